%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The main API of barrel_p2p: Erlang clusters over authenticated QUIC.
%%%
%%% ```
%%% ok = barrel_p2p:join(Peer, #{await => 5000}),     % Peer is the name of any member
%%% true = lists:member(Peer, barrel_p2p:members()),
%%% Peer = erpc:call(Peer, erlang, node, []).         % ordinary distribution
%%% '''
%%%
%%% The installer sets up your release. Start other nodes with this application's
%%% `-args_file priv/barrel_p2p_drop_in.args', and then start the application `barrel_p2p'.
%%% Messages, links, monitors and `erpc' then work as over TCP.
%%%
%%% In production, give each machine a token from `barrel_p2p token create', with `--cluster' and
%%% `--contact'. Its node then joins by itself. See
%%% <a href="how-to-tokens.md">docs/how-to/tokens.md</a>.
%%%
%%% These are the recommended ways. <a href="overview-choosing.md">docs/overview/choosing.md</a>
%%% compares them with the alternatives.
%%%
%%% <ul>
%%% <li>One process in the cluster: a singleton, with {@link barrel_p2p_singleton:call/3}.</li>
%%% <li>State by key: entities, with {@link barrel_p2p_entity:call/4}.</li>
%%% <li>Later work: a job of {@link barrel_p2p_queue}.</li>
%%% <li>Sending to many processes: a group of {@link barrel_p2p_pg}.</li>
%%% </ul>
%%%
%%% Where to begin for other subjects:
%%%
%%% <ul>
%%% <li>Membership: {@link join/2}, {@link members/0}, {@link subscribe/1}.</li>
%%% <li>Services, which are processes found by name: {@link register_service/3},
%%% {@link whereis_service/1}, and `{via, barrel_p2p, Name}' as the name of a `gen_server'.</li>
%%% <li>The same data on every node: {@link barrel_p2p_map}.</li>
%%% <li>Byte streams between nodes: {@link barrel_p2p_streams}.</li>
%%% <li>Operation: {@link info/0}, {@link ready/0}, {@link drain/1}.</li>
%%% <li>Clusters for your tests: {@link barrel_p2p_test_cluster}.</li>
%%% </ul>
%%%
%%% Options, metadata and tags are maps or keyword lists.
%%%
%%% Reads use the copy on this node. A write is visible on this node when it returns, and on other
%%% nodes shortly after.
%%%
%%% In the shell, `h(barrel_p2p, join)' describes a function. The manual begins at
%%% <a href="manual.md">docs/README.md</a>.
-module(barrel_p2p).

-include("barrel_p2p.hrl").

%% Membership
-export([
    join/1,
    join/2,
    connect_node/1,
    disconnect_node/1,
    leave/0,
    forget/1,
    active_view/0,
    passive_view/0,
    members/0,
    members/1,
    member_info/1,
    set_member_tags/1,
    subscribe/0,
    subscribe/1,
    unsubscribe/0,
    unsubscribe/1
]).
%% Services
-export([
    register_service/1,
    register_service/2,
    register_service/3,
    update_service/2,
    unregister_service/1,
    lookup/1,
    lookup_local/1,
    list_services/0,
    whereis_service/1,
    whereis_service/2,
    resolve_name_conflicts/0,
    subscribe_services/0,
    subscribe_services/1,
    subscribe_services/2,
    unsubscribe_services/0,
    unsubscribe_services/1
]).
%% For `{via, barrel_p2p, Name}'
-export([register_name/2, unregister_name/1, whereis_name/1, send/2]).
%% Replicated maps
-export([
    new_map/1, new_map/2,
    delete_map/1,
    map_put/3,
    map_remove/2,
    map_get/2,
    map_keys/1,
    map_to_list/1,
    subscribe_map/1, subscribe_map/2,
    unsubscribe_map/1, unsubscribe_map/2
]).
%% Groups, in the default scope of barrel_p2p_pg
-export([join_group/2, leave_group/2, group_members/1, publish/2]).
%% Leadership
-export([lead/1, lead/2, resign/1, leader/1, is_leader/1, fence/1]).
%% Placement
-export([place/1, owners/2, is_owner/1, partition/1, subscribe_shard/0, subscribe_shard/1, unsubscribe_shard/0, unsubscribe_shard/1]).
%% In the child of a singleton or a partition
-export([hand_over/1, take_over/0]).
%% Reminders
-export([
    remind/3, remind/4,
    remind_after/3, remind_after/4,
    ack_reminder/2,
    cancel_reminder/1,
    subscribe_reminders/0, subscribe_reminders/1, subscribe_reminders/2,
    unsubscribe_reminders/0, unsubscribe_reminders/1
]).
%% Links
-export([migrate_peer/1, migrate_peer/2]).
%% Operation
-export([info/0, ready/0, drain/0, drain/1, undrain/0, set_log_level/1]).

-export_type([
    or_list/1, contact/0, tcp_contact/0, member_info/0, member_event/0, service_entry/0,
    service_event/0, service_filter/0, whereis_options/0, fence/0, migration_options/0,
    migration_error/0, unready_reason/0, open_work/0, open_call/0, child/0, child_set/0, handover/0,
    handover_step/0, lost_state/0, loss_cause/0, log_level/0
]).

-type or_list(Map) :: Map | [{Key :: term(), Value :: term()}].
%% A map, or a keyword list with the same keys.

-type contact() ::
    node() | binary() | string()
    | {node() | binary() | string(), {inet:hostname() | inet:ip_address(), inet:port_number()}}
    | tcp_contact().
%% A node to join through: its name, or its name and address. See {@link join/1}.

-type tcp_contact() :: {tcp, {inet:hostname() | binary() | inet:ip_address(), inet:port_number()}}.
%% Whichever member has its `tcp_port' at this address.

-type member_info() :: #{
    node := node(),
    key := barrel_p2p_dist_keys:public_key(),
    addresses := [barrel_p2p_discovery:address()],
    incarnation := non_neg_integer(),
    status := up | unreachable,
    tags := #{atom() | binary() => binary()},
    hidden := boolean(),
    connected := boolean(),
    rtt_us := non_neg_integer() | undefined,
    active := boolean(),
    distribution := boolean()
}.
%% What this node knows about a member.
%% <ul>
%% <li>`tags' is empty for an unreachable member. A key is a binary if its
%% atom does not exist on this node.</li>
%% <li>`hidden': other nodes do not connect to the member automatically.</li>
%% <li>`connected': an authenticated link to it is up.</li>
%% <li>`rtt_us': the round-trip time of that link, in microseconds.</li>
%% <li>`active': it is in the active view.</li>
%% <li>`distribution': a distribution channel to it is up.</li>
%% </ul>

-type member_event() ::
    {peer_up, node()}
    | {peer_down, node(), graceful | nodedown | connect_failed | dropped | blocked}
    | joined
    | left
    | {join_failed, Contact :: node() | tcp_contact(), Reason :: term()}
    | {node_up, node()}
    | {node_down, node(), left | unreachable}
    | {partitioned, boolean()}.
%% `node_up' and `node_down' report members. `peer_up' and `peer_down' report neighbours.
%% <a href="concepts-membership.md">docs/concepts/membership.md</a> describes each event.

-type service_entry() :: #service_entry{}.
%% One registration of a service. The record is in `barrel_p2p/include/barrel_p2p.hrl'.

-type service_event() ::
    {service_registered | service_unregistered | service_updated, Name :: term(), node()}
    | {service_down, Name :: term(), node(), Reason :: term()}
    | {service_conflict, Name :: term(), node(),
        #{older := pid(), younger := pid(), winner := pid() | none}}.
%% A change of a service. <a href="concepts-services.md">docs/concepts/services.md</a> describes
%% each event. The `winner' of a conflict is `none' if both processes keep the name.
%%
%% For a local process, the reason of `service_down' is its exit reason. For a remote one it is:
%% <ul>
%% <li>`normal', `shutdown', `killed', `noproc': the process has exited with that reason.</li>
%% <li>`died': the process has exited with any other reason.</li>
%% <li>`noconnection', `left', `restarted': its node is unreachable, has left or has restarted.</li>
%% <li>`replaced': another process has the name, and `service_registered' follows.</li>
%% <li>`hidden': its new metadata needs more atoms than `max_remote_atoms' allows.</li>
%% </ul>

-type service_filter() :: all | {name, term()} | {match, ets:match_pattern() | term()}.
%% The names that a subscriber gets events for. See {@link subscribe_services/2}.

-type whereis_options() :: #{
    retries => non_neg_integer(),
    strategy => local_first | random | nearest,
    prefer => [TagKey :: atom()]
}.
%% See {@link whereis_service/2}.

-type fence() :: non_neg_integer().
%% A fencing token. Send it with each write, so that the receiver can refuse the writes of a former
%% leader or child, which has a lower one.

-type migration_options() :: #{
    timeout => pos_integer(),
    local => barrel_p2p_discovery:address()
}.
%% The options of {@link migrate_peer/2}.
%% <ul>
%% <li>`timeout' is in milliseconds, and at most one hour. The default is 5000.</li>
%% <li>`local' is the new local address. Port 0 means any port. The default is another port on the
%% address of the endpoint.</li>
%% </ul>

-type migration_error() ::
    not_connected
    | timeout
    | migration_disabled
    | peer_migration_disabled
    | tunnelled
    | {bind, Cause :: binary()}.
%% Why a link did not move.
%% <ul>
%% <li>`timeout': the new path did not work in both directions.</li>
%% <li>`migration_disabled': `migration_enabled' is false on this node.</li>
%% <li>`peer_migration_disabled': `migration_enabled' is false on the peer.</li>
%% <li>`tunnelled': the link uses a relay or TCP, and finds the direct path by itself.</li>
%% <li>`bind': the address is not local, or the port is in use.</li>
%% </ul>

-type unready_reason() ::
    starting
    | stopping
    | not_distributed
    | endpoint_closed
    | {token, expired | revoked | refused}
    | {rejoining, Unrenewed :: [node()] | strangers}
    | not_started
    | {joining | refused | older_nodes, [node()]}
    | {dns, joining | refused | unresolved}
    | {searching, [node() | string()]}
    | {no_majority, {Subject :: atom(), Names :: [binary()]}}
    | syncing | {syncing, [barrel_p2p_map:name()]}
    | no_leases
    | disk
    | {no_channel, [node()]}
    | {failing, Rings :: [term()]}
    | {raft, barrel_p2p_raft:name(), Why :: term()}
    | draining.
%% Why a node is not ready.
%% <ul>
%% <li>`starting': other applications have not started yet.</li>
%% <li>`raft': the node is a server of this group, and has failed or has not caught up. Or its
%% entities were renamed.</li>
%% <li>`joining': these contacts have not answered yet.</li>
%% <li>`refused': authentication with these contacts has failed, and no other contact was
%% joined.</li>
%% <li>`dns': the same for `dns:' and `tcp:' contacts. They are `unresolved' until their lookup has
%% succeeded once.</li>
%% <li>`older_nodes': these nodes run a version that is too old to share a cluster with this one.</li>
%% <li>`searching': these contacts and remembered members may have the entries of this node's
%% maps.</li>
%% <li>`no_majority': with `{min_members, majority}', the node waits for these nodes. The subject is
%% `voters', `contacts', `began_alone', `unresolved', `refusing', `unused_data' or `fetching'.
%% Without `mode' and `min_members' it is `silent_contacts'.</li>
%% <li>`syncing': the node fetches the members and services, or the entries of the listed maps.</li>
%% <li>`disk': this node cannot save, or could not a moment ago, and other nodes take its work.</li>
%% <li>`no_leases': the cluster has a candidate with a quorum, and this node cannot grant a lease
%% yet.</li>
%% <li>`no_channel': during a move to tokens, no channel has opened to these members, which have no
%% token.</li>
%% <li>`failing': the children of these rings start on another node, but not on this one.</li>
%% </ul>

-type open_work() :: #{
    calls := [open_call()],
    streams := [barrel_p2p_streams:info()],
    handovers => [handover(), ...],
    last_states => [child(), ...],
    lost_states => [lost_state(), ...],
    reminders => Unread :: pos_integer(),
    maps => [barrel_p2p_map:name(), ...],
    last_copies => [barrel_p2p_map:name(), ...],
    quorum => AwaitedVoters :: [node(), ...],
    raft => [{barrel_p2p_raft:name(), barrel_p2p_raft:reason()}, ...]
}.
%% The work that was still open when {@link drain/1} returned. An optional key is present only if it
%% has something to report.

-type open_call() :: #{caller := pid(), process := pid() | atom()}.
%% A remote process that is waiting for a reply from a local process.

-type child() :: #{set := child_set(), index := non_neg_integer()}.
%% The child of a singleton or a ring. `index' is its partition, or 0 for a singleton.

-type child_set() ::
    {singleton, Name :: term()}
    | {ring, Name :: term(), Size :: pos_integer()}
    | {default, Tag :: term(), Size :: pos_integer()}.
%% The children of one child specification. The tag tells those on the default ring apart.

-type handover() :: #{
    set := child_set(), index := non_neg_integer(), step := handover_step(), to := node() | undefined
}.
%% A child that has not finished its move.

-type handover_step() ::
    stopping | parked | starting | failing | too_large | no_successor | no_channel.
%% How far a move has come. <a href="how-to-deploy.md">docs/how-to/deploy.md</a> says what you can
%% do.
%% <ul>
%% <li>`stopping': the child still runs on this node.</li>
%% <li>`parked': the successor has not taken over.</li>
%% <li>`starting': the successor has taken over, but its child does not work yet.</li>
%% <li>`failing': the child works on no node that stays.</li>
%% <li>`too_large', `no_successor', `no_channel': the state stays on this node.</li>
%% </ul>

-type lost_state() :: #{
    set := child_set(),
    index := non_neg_integer(),
    cause := loss_cause(),
    at := integer()
}.
%% A child whose state was lost. `at' is in monotonic milliseconds.

-type loss_cause() ::
    node_gone | node_stops | not_handed_over | killed | crashed | no_trap_exit | not_taken
    | second_state | rival | resized | entity_killed | unread_write.
%% Why a state was lost.

-type log_level() :: none | error | warning | notice | info | debug.
%% See {@link set_log_level/1}.

%%%===================================================================
%%% Membership
%%%===================================================================

%% @doc Starts joining the cluster of a contact: a node name, `{Node, {Host, Port}}', or `{tcp, {Host, Port}}' for
%% whichever member has that `tcp_port'. Each may be a string, as in `contact_nodes'.
%%
%% Subscribers get `joined' when the first neighbour is up, and `{join_failed, Contact, Reason}' for each failed
%% attempt. Attempts continue while this node is alone and, for a node in `contact_nodes', until that node is a
%% member. A TCP address at which no member answers is tried once.
%%
%% Errors: `not_distributed' if this node has no name, `not_listening' if it has no open member endpoint, `busy'
%% if the gossip node is overloaded. Raises `badarg' for an invalid contact.
-spec join(contact()) -> ok | {error, cannot_join_self | not_distributed | not_listening | busy}.
join(Contact) ->
    barrel_p2p_join:join(Contact).

%% @doc Joins through one or more contacts. One success is enough.
%%
%% With `await' it waits up to that many milliseconds for the first sync with a contact. After `ok',
%% {@link members/0} includes the contact's members and {@link whereis_service/1} finds its services. If all
%% contacts fail, the error is the reason of the last failure. Without `await' it returns at once, like
%% {@link join/1}. An empty list gives `{error, no_contact}'.
-spec join(contact() | [contact()], or_list(#{await => Milliseconds :: timeout()})) ->
    ok | {error, timeout | cannot_join_self | not_distributed | not_listening | term()}.
join(Contact, Options) when not is_list(Contact); is_integer(hd(Contact)) ->
    join([Contact], Options);
join(Given, Options) ->
    Contacts = [barrel_p2p_join:parse_contact(Contact) || Contact <- Given],
    AreValid = lists:all(fun barrel_p2p_join:is_contact/1, Contacts),
    case barrel_p2p_options:warn_unknown({"barrel_p2p:join", [await]}, Options) of
        #{await := Timeout} ->
            barrel_p2p_join:await(Contacts, Timeout);
        #{} when Contacts =:= [] ->
            {error, no_contact};
        #{} when AreValid ->
            Results = [join(Contact) || Contact <- Contacts],
            case lists:member(ok, Results) of
                true -> ok;
                false -> hd(Results)
            end;
        _ ->
            error(badarg, [Given, Options])
    end.

%% @doc Joins a node, for libcluster: `connect: {:barrel_p2p, :connect_node, []}'. Waits up to 15 seconds.
%%
%% Returns `true' if the node is a member afterwards, `false' if the join failed (the log has the reason), and
%% `ignored' if this node has no name or accepts no connections.
-spec connect_node(node()) -> true | false | ignored.
connect_node(Node) ->
    barrel_p2p_join:connect_node(Node).

%% @doc Makes the cluster forget a node, for libcluster: `disconnect: {:barrel_p2p, :disconnect_node, []}'.
%%
%% Returns `true' if the node is not a member afterwards. It also returns `true' for a reachable node, which stays
%% a member until it stops or leaves. `false' means try again. `ignored' means the gossip node is not running.
-spec disconnect_node(node()) -> true | false | ignored.
disconnect_node(Node) ->
    barrel_p2p_join:disconnect_node(Node).

%% @doc Leaves the cluster. Neighbours are notified, the services of this node disappear from all other nodes, and
%% automatic joins stop. First the node gives up its vote. It then hands over its work and its maps, and
%% delivers its closed streams, for at most 10 s beyond its children's `shutdown'.
%%
%% This node is then the only member of its own cluster and keeps its own services and its maps. Subscribers get
%% `{node_down, Node, unreachable}' for every other node. Distribution channels stay open. Returns `ok' also if
%% this node is not in a cluster.
-spec leave() -> ok | {error, busy}.
leave() ->
    case barrel_p2p_departure:leave() of
        {error, not_listening} -> ok;
        Answer -> Answer
    end.

%% @doc Makes all members forget a member that will not return: its record and its services are removed.
%%
%% Its map entries and its pinned key stay. If it returns anyway, it is a new member. Errors: `up' if the member
%% is reachable, `not_found' if the node is not a member.
-spec forget(node()) -> ok | {error, not_found | up | not_listening | busy}.
forget(Node) ->
    barrel_p2p_forget:forget(Node).

%% @doc Returns the neighbours, with which this node exchanges gossip.
-spec active_view() -> [node()].
active_view() ->
    element(1, barrel_p2p_gossip:views()).

%% @doc Returns the members that are kept as replacements for lost neighbours.
-spec passive_view() -> [node()].
passive_view() ->
    element(2, barrel_p2p_gossip:views()).

%% @doc Returns the live members of the cluster including this node, sorted.
-spec members() -> [node()].
members() ->
    barrel_p2p_gossip:members().

%% @doc Returns the live members that have all the given tags, sorted. This node is included if it has them. Raises
%% `badarg' for any other option, and for a value of a tag that is not a binary or a string.
-spec members(or_list(#{tags => or_list(#{atom() | binary() => binary() | string()})})) -> [node()].
members(Options) ->
    Subject = {"barrel_p2p:members", [tags]},
    Map = barrel_p2p_options:warn_unknown(Subject, Options),
    case is_map(Map) andalso {barrel_p2p_tags:to_stored(maps:get(tags, Map, #{})), maps:keys(Map) -- [tags]} of
        {{ok, Wanted}, []} -> [Node || Node <- members(), barrel_p2p_member_tags:has(Node, Wanted)];
        _ -> error(badarg, [Options])
    end.

%% @doc Replaces the tags of this node, which are at first those of the key `member_tags'. The library adds `version'
%% and `otp'. The tags are visible on this node on return, and on other nodes shortly after.
%%
%% Errors: `invalid_tags' unless the keys are atoms and the values UTF-8 binaries or strings, `reserved_key' for
%% `version' and `otp', `too_large' if keys and values together exceed 512 bytes, `not_started' if the application is
%% not running.
-spec set_member_tags(or_list(#{atom() => binary() | string()})) ->
    ok | {error, invalid_tags | reserved_key | too_large | not_started}.
set_member_tags(Tags) ->
    barrel_p2p_member_tags:set(Tags).

%% @doc Returns a member's signed record, its status, its tags and its connections with this node.
-spec member_info(node()) -> {ok, member_info()} | {error, not_found}.
member_info(Node) when Node =:= node() ->
    case barrel_p2p_endpoint:info() of
        #{mode := member, key := Key, incarnation := Incarnation} ->
            Record = #{
                key => Key,
                addresses => barrel_p2p_addresses:announced(),
                incarnation => Incarnation,
                hidden => barrel_p2p_flags:is_hidden(),
                status => up,
                tags => tags(Node)
            },
            {ok, Record#{node => Node, connected => false, rtt_us => undefined, active => false, distribution => false}};
        _ ->
            {error, not_found}
    end;
member_info(Node) ->
    case barrel_p2p_directory:lookup(Node) of
        {ok, Member} ->
            Record = barrel_p2p_directory:to_public(Member),
            {ok, maps:merge(Record#{tags => tags(Node)}, connection(Node))};
        {error, not_found} = Error ->
            Error
    end.

%% @doc Subscribes the calling process to membership events, see {@link subscribe/1}.
-spec subscribe() -> ok.
subscribe() ->
    subscribe(self()).

%% @doc Sends `Pid' the message `{barrel_p2p_event, Event}' for each membership event, until it unsubscribes or
%% exits. See {@link member_event()}.
-spec subscribe(pid()) -> ok.
subscribe(Pid) ->
    barrel_p2p_events:subscribe(Pid).

%% @doc Unsubscribes the calling process, see {@link unsubscribe/1}.
-spec unsubscribe() -> ok.
unsubscribe() ->
    unsubscribe(self()).

%% @doc Stops membership events to `Pid'. Earlier events may still be in its mailbox.
-spec unsubscribe(pid()) -> ok.
unsubscribe(Pid) ->
    barrel_p2p_events:unsubscribe(Pid).

%%%===================================================================
%%% Services
%%%===================================================================

%% @doc Registers the calling process with empty metadata, see {@link register_service/3}.
-spec register_service(Name :: term()) -> ok | {error, already_registered | too_large | too_deep | full | not_listening}.
register_service(Name) ->
    register_service(Name, self(), #{}).

%% @doc Registers the calling process, see {@link register_service/3}.
-spec register_service(Name :: term(), Meta :: or_list(map())) ->
    ok | {error, already_registered | too_large | too_deep | reserved_key | full | not_listening}.
register_service(Name, Meta) ->
    register_service(Name, self(), Meta).

%% @doc Registers a local process under `Name' until it exits or is unregistered. All nodes can read `Meta'.
%%
%% The name is visible on this node on return, and on other nodes shortly after. A name is unique per node, but
%% several nodes may register the same one. Names are compared with `=:=', except that -0.0 becomes
%% 0.0. On a client, and on a node without distribution, services are local to that node.
%%
%% Errors: `already_registered' if this node has the name, `not_local' if `Pid' is remote, `too_large' if name and
%% metadata exceed 60 KiB encoded, `too_deep' if the name nests more than 128 maps or funs,
%% `reserved_key' if `Meta' has the key `<<"$barrel_p2p_via">>', `full' if the
%% registry has no room (`max_names'), `not_listening' if the gossip node could not be started.
-spec register_service(Name :: term(), pid(), Meta :: or_list(map())) ->
    ok | {error, already_registered | not_local | too_large | too_deep | reserved_key | full | not_listening}.
register_service(Name, Pid, Meta) ->
    barrel_p2p_registry:register_service(Name, Pid, barrel_p2p_options:to_map(Meta)).

%% @doc Replaces the metadata of a local service. Returns `not_found' if this node has not registered `Name'. The
%% other errors are those of {@link register_service/3}.
-spec update_service(Name :: term(), Meta :: or_list(map())) ->
    ok | {error, not_found | too_large | too_deep | reserved_key | full | not_listening}.
update_service(Name, Meta) ->
    barrel_p2p_registry:update_service(Name, barrel_p2p_options:to_map(Meta)).

%% @doc Removes this node's registration of `Name', if there is one.
-spec unregister_service(Name :: term()) -> ok.
unregister_service(Name) ->
    barrel_p2p_registry:unregister_service(Name).

%% @doc Returns all entries with this name: at most one per node, the local one first. Like the other
%% lookups, it returns `too_large' or `too_deep' for a name that no registration accepts.
-spec lookup(Name :: term()) -> {ok, [service_entry()]} | {error, not_found | too_large | too_deep | not_distributed}.
lookup(Name) ->
    explain_absence(barrel_p2p_registry:lookup(Name)).

%% @doc Returns the process that this node has registered under `Name'.
-spec lookup_local(Name :: term()) -> {ok, pid()} | {error, not_found | too_large | too_deep}.
lookup_local(Name) ->
    barrel_p2p_registry:lookup_local(Name).

%% @doc Returns all service names in the cluster, sorted.
-spec list_services() -> [Name :: term()].
list_services() ->
    barrel_p2p_registry:list_services().

%% @doc Returns a process with this name, preferring the local one: `{ok, Pid}' if it is local, `{ok, Node, Pid}'
%% otherwise. This is an ETS lookup.
%%
%% Only during the first join of this node does it wait for an unknown name: until the name arrives or each
%% contact has synced or failed, and at most until 2 seconds after that join began.
-spec whereis_service(Name :: term()) ->
    {ok, pid()} | {ok, node(), pid()} | {error, not_found | too_large | too_deep | not_distributed}.
whereis_service(Name) ->
    whereis_service(Name, #{}).

%% @doc Like {@link whereis_service/1}, with options.
%% <dl>
%% <dt>`retries'</dt>
%%   <dd>If the name is unknown, waits up to this many times 500 ms for a registration, instead of
%%   waiting for the first join. With 0 the call never waits.</dd>
%% <dt>`strategy'</dt>
%%   <dd>`local_first' (the default) picks the local process, else a random one. `random' picks a random one.
%%   `nearest' picks the local process, else the one on the linked node with the shortest round trip.</dd>
%% <dt>`prefer'</dt>
%%   <dd>A list of keys of member tags. If some holders have the same values for them as this node, picks one of these,
%%   at random unless `strategy' is given. Keys that this node has no tag for are ignored.</dd>
%% </dl>
-spec whereis_service(Name :: term(), or_list(whereis_options())) ->
    {ok, pid()} | {ok, node(), pid()} | {error, not_found | too_large | too_deep | not_distributed}.
whereis_service(Name, Options) ->
    Subject = {"barrel_p2p:whereis_service", [retries, strategy, prefer]},
    explain_absence(barrel_p2p_registry:whereis_service(Name, barrel_p2p_options:warn_unknown(Subject, Options))).

%% @doc Applies the key `name_conflict' again to the `via' names that this node has kept beside an older holder. Call
%% it on every node after a change of that key. It returns at once, and each decision is a `service_conflict' event.
-spec resolve_name_conflicts() -> ok.
resolve_name_conflicts() ->
    barrel_p2p_registry:resolve_conflicts().

%% @doc Subscribes the calling process to all service events, see {@link subscribe_services/2}.
-spec subscribe_services() -> ok.
subscribe_services() ->
    subscribe_services(self(), all).

%% @doc Subscribes `Pid' to all service events, see {@link subscribe_services/2}.
-spec subscribe_services(pid()) -> ok.
subscribe_services(Pid) ->
    subscribe_services(Pid, all).

%% @doc Sends `Pid' the message `{barrel_p2p_service_event, Event}' for each change of a matching service, see
%% {@link service_event()}.
%%
%% `Filter' is `all', `{name, Name}', or `{match, Pattern}' with a match specification pattern for the name. Each
%% call adds a filter. An event that matches several filters is sent once.
-spec subscribe_services(pid(), service_filter()) -> ok.
subscribe_services(Pid, Filter) ->
    barrel_p2p_registry:subscribe(Pid, Filter).

%% @doc Unsubscribes the calling process, see {@link unsubscribe_services/1}.
-spec unsubscribe_services() -> ok.
unsubscribe_services() ->
    unsubscribe_services(self()).

%% @doc Removes all service filters of `Pid'. Earlier events may still be in its mailbox.
-spec unsubscribe_services(pid()) -> ok.
unsubscribe_services(Pid) ->
    barrel_p2p_registry:unsubscribe(Pid).

%% @doc Like `global:register_name/2', for `{via, barrel_p2p, Name}'. Returns `no' if this node sees
%% a holder of the `via' name on any node, or if `Pid' is remote. Exits with `too_large', `too_deep', `full' or
%% `not_listening', see {@link register_service/3}. The start of a `gen_server' then fails with that reason.
%%
%% This is not a lock: another node can hold the same name, for example after a netsplit. Subscribers then get a
%% `service_conflict' event, and the older process keeps the name, unless the key `name_conflict' says otherwise.
-spec register_name(Name :: term(), pid()) -> yes | no.
register_name(Name, Pid) ->
    case barrel_p2p_registry:register_name(Name, Pid) of
        ok -> yes;
        {error, Reason} when Reason =:= already_registered; Reason =:= not_local -> no;
        %% OTP would report `no' as `{already_started, undefined}'
        {error, Reason} -> exit(Reason)
    end.

%% @doc Same as {@link unregister_service/1}, for `{via, barrel_p2p, Name}'.
-spec unregister_name(Name :: term()) -> ok.
unregister_name(Name) ->
    unregister_service(Name).

%% @doc Like `global:whereis_name/1', for `{via, barrel_p2p, Name}'. Returns the local process if it is alive,
%% else a random remote one.
-spec whereis_name(Name :: term()) -> pid() | undefined.
whereis_name(Name) ->
    barrel_p2p_registry:whereis_name(Name).

%% @doc Sends a message to the process that {@link whereis_name/1} returns, and returns its pid. Raises the error
%% `{badarg, {Name, Message}}' if there is none.
-spec send(Name :: term(), Message :: term()) -> pid().
send(Name, Message) ->
    case whereis_name(Name) of
        undefined ->
            error({badarg, {Name, Message}});
        Pid ->
            Pid ! Message,
            Pid
    end.

%%%===================================================================
%%% Replicated maps
%%%===================================================================

%% @doc Opens a replicated map with the default options, see {@link new_map/2}.
-spec new_map(barrel_p2p_map:name()) -> {ok, pid()} | {error, invalid_map_name | term()}.
new_map(Name) -> barrel_p2p_map:new(Name).

%% @doc Opens the replicated map `Name', an atom, on this node and returns its process. Each node that opens a map holds a
%% full copy and may write to it. The last write wins. A map that is already open keeps its options.
%%
%% Options: `persist' stores the entries on this node's disk, `validator' rejects values, `prune_on_peer_down' hides
%% values whose writer is not a live member, and `tombstone_ttl_ms' is the least time that a removal stays.
%% See {@link barrel_p2p_map:new/2}.
-spec new_map(barrel_p2p_map:name(), or_list(barrel_p2p_map:options())) ->
    {ok, pid()} | {error, invalid_map_name | term()}.
new_map(Name, Options) -> barrel_p2p_map:new(Name, Options).

%% @doc Closes a map on this node and deletes it from the disk. Other nodes keep their copies.
-spec delete_map(barrel_p2p_map:name()) -> ok | {error, barrel_p2p_map:error()}.
delete_map(Name) -> barrel_p2p_map:delete_map(Name).

%% @doc Writes a value. Returns when it is visible on this node and, with `persist', on disk.
%%
%% Errors include `no_such_map' if the map is not open, `invalid_value' if the validator rejects the value, and
%% `too_large' if key and value exceed 61 KiB encoded. See {@link barrel_p2p_map:error()}.
-spec map_put(barrel_p2p_map:name(), barrel_p2p_map:key(), barrel_p2p_map:value()) ->
    ok | {error, invalid_value | barrel_p2p_map:error()}.
map_put(Name, Key, Value) -> barrel_p2p_map:put(Name, Key, Value).

%% @doc Removes a key on all nodes. Succeeds also if the key has no value.
-spec map_remove(barrel_p2p_map:name(), barrel_p2p_map:key()) -> ok | {error, barrel_p2p_map:error()}.
map_remove(Name, Key) -> barrel_p2p_map:remove(Name, Key).

%% @doc Reads a value from the copy on this node.
%% See {@link barrel_p2p_map:get/2} for the error.
-spec map_get(barrel_p2p_map:name(), barrel_p2p_map:key()) ->
    {ok, barrel_p2p_map:value()} | not_found
    | {error, barrel_p2p_map:read_error() | too_large | too_deep | {disk, Text :: binary()}}.
map_get(Name, Key) -> barrel_p2p_map:get(Name, Key).

%% @doc Returns all keys of a map, unordered.
-spec map_keys(barrel_p2p_map:name()) -> [barrel_p2p_map:key()] | {error, barrel_p2p_map:read_error()}.
map_keys(Name) -> barrel_p2p_map:keys(Name).

%% @doc Returns all keys of a map with their values, unordered.
-spec map_to_list(barrel_p2p_map:name()) ->
    [{barrel_p2p_map:key(), barrel_p2p_map:value()}] | {error, barrel_p2p_map:read_error()}.
map_to_list(Name) -> barrel_p2p_map:to_list(Name).

%% @doc Subscribes the calling process, see {@link subscribe_map/2}.
-spec subscribe_map(barrel_p2p_map:name()) -> ok | {error, no_such_map}.
subscribe_map(Name) -> barrel_p2p_map:subscribe(Name).

%% @doc Sends `Pid' the message `{barrel_p2p_map, Name, {put, Key, Value}}' or `{barrel_p2p_map, Name, {remove, Key}}'
%% for each change that becomes visible on this node.
-spec subscribe_map(barrel_p2p_map:name(), pid()) -> ok | {error, no_such_map}.
subscribe_map(Name, Pid) -> barrel_p2p_map:subscribe(Name, Pid).

%% @doc Unsubscribes the calling process, see {@link unsubscribe_map/2}.
-spec unsubscribe_map(barrel_p2p_map:name()) -> ok | {error, no_such_map}.
unsubscribe_map(Name) -> barrel_p2p_map:unsubscribe(Name).

%% @doc Stops the events of a map to `Pid'. Earlier events may still be in its mailbox.
-spec unsubscribe_map(barrel_p2p_map:name(), pid()) -> ok | {error, no_such_map}.
unsubscribe_map(Name, Pid) -> barrel_p2p_map:unsubscribe(Name, Pid).

%%%===================================================================
%%% Groups
%%%===================================================================

%% @doc Adds local processes to a group of the default scope, until they leave or exit. A process may join several
%% times, and must then leave as often. The library starts no scope: add {@link barrel_p2p_pg:start_link/0} to one of
%% your supervisors. See {@link barrel_p2p_pg:join/3} for the errors.
-spec join_group(barrel_p2p_pg:group(), pid() | [pid()]) -> ok | {error, too_large | full}.
join_group(Group, Pids) -> barrel_p2p_pg:join(Group, Pids).

%% @doc Removes one membership of each local process. Returns `not_joined' if none of them is a member.
-spec leave_group(barrel_p2p_pg:group(), pid() | [pid()]) -> ok | not_joined.
leave_group(Group, Pids) -> barrel_p2p_pg:leave(Group, Pids).

%% @doc Returns the members of a group on all nodes, unordered. A process appears once for each join.
-spec group_members(barrel_p2p_pg:group()) -> [pid()].
group_members(Group) -> barrel_p2p_pg:get_members(Group).

%% @doc Sends `Message' unchanged to every member of a group. One copy travels to each node. `ok' does not confirm
%% delivery. {@link barrel_p2p_pg:publish/4} takes options.
-spec publish(barrel_p2p_pg:group(), Message :: term()) -> ok | {error, not_started | not_distributed}.
publish(Group, Message) -> barrel_p2p_pg:publish(Group, Message).

%%%===================================================================
%%% Leadership
%%%===================================================================

%% @doc Makes the caller a candidate for leading `Name', with the default options. See {@link lead/2}.
-spec lead(Name :: term()) ->
    {ok, {leader, fence()} | follower} | {error, barrel_p2p_leader:error()}.
lead(Name) -> barrel_p2p_leader:lead(Name, #{}).

%% @doc Makes the caller a candidate for leading `Name', until it resigns or exits. Returns its current role.
%%
%% For each later change the caller gets `{barrel_p2p_leader, Name, {elected, Fence}}' or
%% `{barrel_p2p_leader, Name, revoked}'. `Fence' is the number of the term. Send it with each write, so that the
%% receiver can refuse the writes of a former leader.
%%
%% Options: `priority' (default 0; the highest wins), and `quorum' (default `majority'), the number of nodes that
%% must grant a lease. With `none', each side of a netsplit elects a leader. See {@link barrel_p2p_leader:lead/2}
%% for the wait of this call and its errors.
%%
%% To run one process in the cluster, prefer {@link barrel_p2p_singleton}.
-spec lead(Name :: term(), or_list(barrel_p2p_leader:options())) ->
    {ok, {leader, fence()} | follower} | {error, barrel_p2p_leader:error()}.
lead(Name, Options) -> barrel_p2p_leader:lead(Name, Options).

%% @doc Ends this node's candidacy for `Name', if it has one. The candidate gets no `revoked' for it.
-spec resign(Name :: term()) -> ok.
resign(Name) -> barrel_p2p_leader:resign(Name).

%% @doc Returns the leader of `Name' as this node sees it.
-spec leader(Name :: term()) -> {ok, node(), pid()} | {error, no_leader | not_distributed | too_large | too_deep}.
leader(Name) -> barrel_p2p_leader:leader(Name).

%% @doc Whether the candidate of this node leads `Name'.
-spec is_leader(Name :: term()) -> boolean().
is_leader(Name) -> barrel_p2p_leader:is_leader(Name).

%% @doc Returns the fence of the current term, if the candidate of this node leads `Name'.
-spec fence(Name :: term()) -> {ok, fence()} | {error, not_leader}.
fence(Name) -> barrel_p2p_leader:fence(Name).

%%%===================================================================
%%% Placement
%%%===================================================================

%% @doc Returns the node that a key is assigned to. Returns `undefined' if the application is not running, or while
%% this node is joining or has left and sees no other node.
%%
%% To keep state by key, prefer {@link barrel_p2p_entity}, which moves the state with the key.
-spec place(Key :: term()) -> node() | undefined.
place(Key) -> barrel_p2p_shard:place(Key).

%% @doc Returns at most `N' nodes for a key: its owner, then the nodes that would succeed it.
-spec owners(Key :: term(), N :: non_neg_integer()) -> [node()].
owners(Key, N) -> barrel_p2p_shard:owners(Key, N).

%% @doc Whether this node has acquired the partition of a key, and not released it since.
-spec is_owner(Key :: term()) -> boolean().
is_owner(Key) -> barrel_p2p_shard:is_owner(Key).

%% @doc Returns the partition of a key, from 0 to `ring_size' - 1.
-spec partition(Key :: term()) -> barrel_p2p_shard:partition().
partition(Key) -> barrel_p2p_shard:partition(Key).

%% @doc Subscribes the calling process, see {@link subscribe_shard/1}.
-spec subscribe_shard() -> ok.
subscribe_shard() -> barrel_p2p_shard:subscribe(self()).

%% @doc Sends `Pid' the message `{barrel_p2p_shard, {acquired | released, Partition}}' for each change on this node,
%% beginning with `acquired' for each partition that it holds.
-spec subscribe_shard(pid()) -> ok.
subscribe_shard(Pid) -> barrel_p2p_shard:subscribe(Pid).

%% @doc Unsubscribes the calling process, see {@link unsubscribe_shard/1}.
-spec unsubscribe_shard() -> ok.
unsubscribe_shard() -> barrel_p2p_shard:unsubscribe(self()).

%% @doc Stops placement events to `Pid'. Earlier events may still be in its mailbox.
-spec unsubscribe_shard(pid()) -> ok.
unsubscribe_shard(Pid) -> barrel_p2p_shard:unsubscribe(Pid).

%%%===================================================================
%%% State that moves
%%%===================================================================

%% @doc Keeps `State' for the next child of this singleton or partition, on any node. Call it in `terminate' of a child that
%% traps exits, or of a process in that child's supervision tree.
%%
%% Errors: `already_handed_over' if another process of this child has handed over, which is also logged, and
%% `not_a_child' in any other process.
-spec hand_over(State :: term()) -> ok | {error, already_handed_over | not_a_child}.
hand_over(State) -> barrel_p2p_child_kept_state:hand_over(State).

%% @doc Returns the fence of this child, and the state that its predecessor handed over, if it did. Call it in `init'
%% or `handle_continue'.
%% In a process that is no such child, as in a unit test, the fence is 0.
-spec take_over() -> #{fence := fence(), state => term()}.
take_over() -> barrel_p2p_child_kept_state:take_over().

%%%===================================================================
%%% Reminders
%%%===================================================================

%% @doc Sets a reminder for a time in milliseconds since 1970, and replaces any other with this key. Returns when it is
%% on the disks of two nodes, or of the only voter. It fires on the node that owns `Key' at that time, see
%% {@link subscribe_reminders/1}. See {@link barrel_p2p_reminder:remind/3} for the waits and errors.
%%
%% For work that must be done, prefer {@link barrel_p2p_queue}. Without a queue, the work is lost if
%% the subscriber crashes before it is done.
-spec remind(Key :: term(), FireAtMs :: integer(), Payload :: term()) ->
    ok | {error, barrel_p2p_reminder:copies_error() | barrel_p2p_reminder:error()}.
remind(Key, FireAtMs, Payload) -> barrel_p2p_reminder:remind(Key, FireAtMs, Payload).

%% @doc Like {@link remind/3}, for `DelayMs' milliseconds after the current time of this node.
-spec remind_after(Key :: term(), DelayMs :: non_neg_integer(), Payload :: term()) ->
    ok | {error, barrel_p2p_reminder:copies_error() | barrel_p2p_reminder:error()}.
remind_after(Key, DelayMs, Payload) -> barrel_p2p_reminder:remind_after(Key, DelayMs, Payload).

%% @doc Like {@link remind/3}, in a queue, recurring or only if absent. See {@link barrel_p2p_reminder:remind/4}.
-spec remind(Key :: term(), FireAtMs :: integer(), Payload :: term(), or_list(barrel_p2p_reminder:options())) ->
    ok
    | {error, exists | barrel_p2p_reminder:copies_error()}
    | {error, barrel_p2p_reminder:option_error() | barrel_p2p_reminder:error()}.
remind(Key, FireAtMs, Payload, Options) -> barrel_p2p_reminder:remind(Key, FireAtMs, Payload, Options).

%% @doc Like {@link remind/4}, for `DelayMs' milliseconds after the current time of this node.
-spec remind_after(Key :: term(), DelayMs :: non_neg_integer(), Payload :: term(), or_list(barrel_p2p_reminder:options())) ->
    ok
    | {error, exists | barrel_p2p_reminder:copies_error()}
    | {error, barrel_p2p_reminder:option_error() | barrel_p2p_reminder:error()}.
remind_after(Key, DelayMs, Payload, Options) -> barrel_p2p_reminder:remind_after(Key, DelayMs, Payload, Options).

%% @doc Reports that a run of a queue is done, so that it is not repeated. `Fence' is that of its message.
-spec ack_reminder(Key :: term(), Fence :: non_neg_integer()) -> ok | {error, not_started}.
ack_reminder(Key, Fence) -> barrel_p2p_reminder:ack(Key, Fence).

%% @doc Cancels the reminder without a queue that has this key, see {@link barrel_p2p_reminder:cancel/1}.
-spec cancel_reminder(Key :: term()) -> ok | {error, barrel_p2p_reminder:unconfirmed() | barrel_p2p_reminder:error()}.
cancel_reminder(Key) -> barrel_p2p_reminder:cancel(Key).

%% @doc Subscribes the calling process, see {@link subscribe_reminders/1}.
-spec subscribe_reminders() -> ok.
subscribe_reminders() -> barrel_p2p_reminder:subscribe(self()).

%% @doc Sends `Pid' the message `{barrel_p2p_reminder, Key, Payload, Fence}' for each reminder that fires on this node.
%% Subscribe on every node, because any node can own a key.
-spec subscribe_reminders(pid()) -> ok.
subscribe_reminders(Pid) -> barrel_p2p_reminder:subscribe(Pid).

%% @doc Makes a local process a worker of a queue. It calls {@link ack_reminder/2} for each reminder that it has handled.
-spec subscribe_reminders(pid(), or_list(barrel_p2p_reminder:worker_options())) ->
    ok | {error, not_local | barrel_p2p_reminder:option_error()}.
subscribe_reminders(Pid, Options) -> barrel_p2p_reminder:subscribe(Pid, Options).

%% @doc Unsubscribes the calling process, see {@link unsubscribe_reminders/1}.
-spec unsubscribe_reminders() -> ok.
unsubscribe_reminders() -> barrel_p2p_reminder:unsubscribe(self()).

%% @doc Ends all subscriptions of `Pid', see {@link barrel_p2p_reminder:unsubscribe/1}.
-spec unsubscribe_reminders(pid()) -> ok.
unsubscribe_reminders(Pid) -> barrel_p2p_reminder:unsubscribe(Pid).

%%%===================================================================
%%% Links
%%%===================================================================

%% @doc Moves this node's end of the link to `Node' to another port, see {@link migrate_peer/2}.
-spec migrate_peer(node()) -> ok | {error, migration_error()}.
migrate_peer(Node) -> barrel_p2p_migration:migrate_peer(Node, #{}).

%% @doc Moves this node's end of the link to `Node' to another address or port, and returns when the peer uses the new
%% path. Channels and streams are not affected.
%%
%% Options: `local', the new `{Ip, Port}', and `timeout' in milliseconds (default 5000). See
%% {@link migration_error()} for the errors.
-spec migrate_peer(node(), or_list(migration_options())) -> ok | {error, migration_error()}.
migrate_peer(Node, Options) ->
    Subject = {"barrel_p2p:migrate_peer", [timeout, local]},
    barrel_p2p_migration:migrate_peer(Node, barrel_p2p_options:warn_unknown(Subject, Options)).

%%%===================================================================
%%% Operation
%%%===================================================================

%% @doc Returns information about the endpoint of this node and its links.
%%
%% The `key_exchange' of a link is the post-quantum `x25519mlkem768'.
-spec info() -> #{endpoint := map() | closed, links := [map()]}.
info() ->
    Endpoint =
        case barrel_p2p_endpoint:info() of
            {error, closed} -> closed;
            Info -> Info
        end,
    #{endpoint => Endpoint, links => barrel_p2p_endpoint:links()}.

%% @doc Whether a load balancer should send work to this node. A node is ready if it has finished booting, its
%% endpoint is open, it has joined one of its `contact_nodes' (if any is reachable), it has its data and can grant
%% leases, and it is not draining. Otherwise the reasons are returned, see {@link unready_reason()}.
%%
%% With `{min_members, majority}', a node in production, or one that has maps or work,
%% is also unready while it waits for
%% its cluster. Without `mode' and that setting, a node with work is unready while no contact answers.
%% With a number, contacts that do not answer are ignored. A contact that refuses
%% the node is never ignored, and neither is a DNS name until one lookup of it has succeeded.
-spec ready() -> ok | {error, [unready_reason(), ...]}.
ready() ->
    barrel_p2p_ready:ready().

%% @doc Prepares this node for a stop and waits up to 10 seconds for open work, see {@link drain/1}.
-spec drain() -> {ok, open_work()} | {error, not_started | cancelled}.
drain() ->
    drain(#{}).

%% @doc Prepares this node for a stop. It becomes not ready, other nodes no longer find its services, and new streams
%% are refused.
%%
%% The call then waits until the node may be killed, for at most `timeout' milliseconds (default 10000). It returns the
%% `calls' from other nodes and the `streams' that are still open. If there are any, it also returns unfinished `handovers',
%% the number of unread `reminders', the `maps' that no remaining node has in full yet, and the `last_copies' of maps that
%% no remaining node has open. The node stays a member until it stops or leaves.
%%
%% A state of a child that no other member can take is an unfinished handover. With `discard_state => true', or without
%% other members, it is listed in `last_states' instead. `lost_states' lists those that were lost during the drain.
%%
%% The `calls' are those of `gen_server', `gen_statem', `rpc' and `erpc'. If both nodes persist a
%% map, its entries must be on the disk of the remaining node. `raft' lists the groups that would
%% have no majority without this server.
%%
%% The node gives up its vote first. If it cannot, `quorum' lists the unreachable voters that are needed.
%% It lists this node if the change of the voters is still under way.
%%
%% Errors: `not_started' if the application is not running, `cancelled' if {@link undrain/0} was called meanwhile,
%% `invalid_option' if `timeout' is neither `infinity' nor 0 to 4294967295. The node then does not begin to drain.
-spec drain(or_list(#{timeout => timeout(), discard_state => boolean()})) ->
    {ok, open_work()} | {error, not_started | cancelled | {invalid_option, term()}}.
drain(Options) ->
    Subject = {"barrel_p2p:drain", [timeout, discard_state]},
    barrel_p2p_drain:drain(barrel_p2p_options:warn_unknown(Subject, Options)).

%% @doc Ends draining. Other nodes find the services of this node again, and it can become ready and a voter.
-spec undrain() -> ok.
undrain() ->
    barrel_p2p_drain:undrain().

%% @doc Sets the minimum level that this library logs, in Erlang and Rust. It takes effect immediately.
%%
%% Entries have the domain `[barrel_p2p]', and those from Rust `[barrel_p2p, native]'. OTP's default
%% handler drops unknown domains, so the library adds the filter `barrel_p2p' to that handler.
-spec set_log_level(log_level()) -> ok | {error, bad_level | {native, term()}}.
set_log_level(Level) ->
    barrel_p2p_log:set_level(Level).

%%%===================================================================
%%% Internal
%%%===================================================================

%% A task sees only its own processes, so it cannot tell that the cluster has none.
explain_absence({error, _} = Absent) -> barrel_p2p_mode:unless_task(fun() -> Absent end);
explain_absence(Found) -> Found.

tags(Node) ->
    barrel_p2p_tags:to_user(barrel_p2p_member_tags:lookup(Node)).

connection(Node) ->
    Name = atom_to_binary(Node),
    Rtts = [Rtt || #{name := N, client := false, rtt_us := Rtt} <- barrel_p2p_endpoint:links(), N =:= Name],
    #{
        node => Node,
        connected => Rtts =/= [],
        rtt_us => lists:min(Rtts ++ [undefined]),
        active => lists:member(Node, active_view()),
        distribution => lists:member(Node, nodes(connected))
    }.
