%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The facade: what applications call.
-module(barrel_p2p).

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
    member_info/1,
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
%% Links
-export([migrate_peer/1, migrate_peer/2]).
%% Operation
-export([info/0, ready/0, drain/0, drain/1, undrain/0, set_log_level/1]).

-type contact() :: barrel_p2p_gossip:contact().
-type member_info() :: #{
    node := node(),
    key := barrel_p2p_nif:public_key(),
    addresses := [barrel_p2p_discovery:address()],
    incarnation := non_neg_integer(),
    status := up | unreachable,
    %% an authenticated link to it is up
    connected := boolean(),
    %% of that link
    rtt_us := non_neg_integer() | undefined,
    %% it is in the active view
    active := boolean(),
    %% a distribution channel to it is up
    distribution := boolean()
}.
-export_type([contact/0, member_info/0]).

%%%===================================================================
%%% Membership
%%%===================================================================

%% @doc Joins the cluster of a contact. The outcome is told as events: `joined' when the
%% first neighbour is up, `{join_failed, Contact, Reason}' for each attempt that came to
%% nothing; further attempts follow for as long as this node is alone, and of `contact_nodes' for as long as
%% they are no members. What cannot be a contact raises `badarg'.
-spec join(contact()) -> ok | {error, cannot_join_self | not_distributed | not_listening | busy}.
join(Contact) ->
    barrel_p2p_join:join(Contact).

%% @doc Joins and waits for the first exchange with the contact: after `ok' {@link members/0} has its members, and
%% {@link whereis_service/1} finds its services. With several contacts one is enough.
-spec join(contact() | [contact()], #{await => Milliseconds :: timeout()}) ->
    ok | {error, timeout | cannot_join_self | not_distributed | not_listening | term()}.
join(Contact, Options) when not is_list(Contact) ->
    join([Contact], Options);
join(Contacts, #{await := Timeout}) ->
    barrel_p2p_join:await(Contacts, Timeout);
join([], #{}) ->
    {error, no_contact};
join(Contacts, #{}) ->
    Results = [join(Contact) || Contact <- Contacts],
    case lists:member(ok, Results) of
        true -> ok;
        false -> hd(Results)
    end.

%% @doc Joins a node, for libcluster: `connect: {:barrel_p2p, :connect_node, []}'. `true': it is a member, now or before;
%% `false': it was not joined, and the log says why; `ignored': this node has no name, or takes no connections.
-spec connect_node(node()) -> true | false | ignored.
connect_node(Node) ->
    barrel_p2p_join:connect_node(Node).

%% @doc Lets the cluster forget a node, for libcluster: `disconnect: {:barrel_p2p, :disconnect_node, []}'. `true': it is no
%% member, or it can be reached and stays one until it stops or leaves; `false': try again; `ignored': as above.
-spec disconnect_node(node()) -> true | false | ignored.
disconnect_node(Node) ->
    barrel_p2p_join:disconnect_node(Node).

%% @doc Says good-bye to the cluster: neighbours are told, services of this node vanish
%% everywhere, nobody is joined again. This node is the only member of its own cluster then: it
%% shows its own services and its maps, and subscribers are told `{node_down, Node, unreachable}'
%% of all others. Channels of distribution stay. Who is in no cluster has left it.
-spec leave() -> ok | {error, busy}.
leave() ->
    case barrel_p2p_gossip:leave() of
        {error, not_listening} -> ok;
        Answer -> Answer
    end.

%% @doc Lets all members forget one that will not come back: its record, its services and its place among the
%% members. What it wrote into maps stays, and so does its key where it is pinned. A member that can be reached
%% is refused (`up'). A node that comes back all the same is a new member.
-spec forget(node()) -> ok | {error, not_found | up | not_listening | busy}.
forget(Node) ->
    barrel_p2p_join:forget(Node).

%% @doc The neighbours that gossip is sent to.
-spec active_view() -> [node()].
active_view() ->
    element(1, barrel_p2p_gossip:views()).

%% @doc The spare neighbours.
-spec passive_view() -> [node()].
passive_view() ->
    element(2, barrel_p2p_gossip:views()).

%% @doc The live members of the whole cluster, this node among them, sorted.
-spec members() -> [node()].
members() ->
    barrel_p2p_gossip:members().

%% @doc What is known of a member: its signed record, how it fares, and what connects us.
-spec member_info(node()) -> {ok, member_info()} | {error, not_found}.
member_info(Node) when Node =:= node() ->
    case barrel_p2p_endpoint:info() of
        #{mode := member, key := Key, incarnation := Incarnation} ->
            Card = #{
                key => Key, addresses => barrel_p2p_addresses:announced(), incarnation => Incarnation, status => up
            },
            {ok, Card#{node => Node, connected => false, rtt_us => undefined, active => false, distribution => false}};
        _ ->
            {error, not_found}
    end;
member_info(Node) ->
    case barrel_p2p_directory:lookup(Node) of
        {ok, Card} -> {ok, maps:merge(Card, connection(Node))};
        {error, not_found} = Error -> Error
    end.

%% @doc The caller gets `{barrel_p2p_event, Event}' from now on, see {@link barrel_p2p_events}.
-spec subscribe() -> ok.
subscribe() ->
    subscribe(self()).

-spec subscribe(pid()) -> ok.
subscribe(Pid) ->
    barrel_p2p_events:subscribe(Pid).

-spec unsubscribe() -> ok.
unsubscribe() ->
    unsubscribe(self()).

-spec unsubscribe(pid()) -> ok.
unsubscribe(Pid) ->
    barrel_p2p_events:unsubscribe(Pid).

%%%===================================================================
%%% Services
%%%===================================================================

%% @doc Gives the caller a name that all nodes find.
-spec register_service(Name :: term()) -> ok | {error, already_registered | too_large | full | not_listening}.
register_service(Name) ->
    register_service(Name, self(), #{}).

%% @doc The same, with something for others to know.
-spec register_service(Name :: term(), Meta :: map()) -> ok | {error, already_registered | too_large | full | not_listening}.
register_service(Name, Meta) ->
    register_service(Name, self(), Meta).

%% @doc Gives a process of this node a name, until it dies. Each node can give a name once;
%% several nodes may give the same one. Name and meta take 60 KiB at most, encoded.
-spec register_service(Name :: term(), pid(), Meta :: map()) ->
    ok | {error, already_registered | not_local | too_large | full | not_listening}.
register_service(Name, Pid, Meta) ->
    barrel_p2p_registry:register_service(Name, Pid, Meta).

%% @doc Changes the meta of a service of this node.
-spec update_service(Name :: term(), Meta :: map()) -> ok | {error, not_found | too_large | full | not_listening}.
update_service(Name, Meta) ->
    barrel_p2p_registry:update_service(Name, Meta).

%% @doc Takes a name that this node gave back.
-spec unregister_service(Name :: term()) -> ok.
unregister_service(Name) ->
    barrel_p2p_registry:unregister_service(Name).

%% @doc All entries with this name, one of each node at most.
-spec lookup(Name :: term()) -> {ok, [barrel_p2p_registry:entry()]} | {error, not_found}.
lookup(Name) ->
    barrel_p2p_registry:lookup(Name).

%% @doc The process to which this node gave the name.
-spec lookup_local(Name :: term()) -> {ok, pid()} | {error, not_found}.
lookup_local(Name) ->
    barrel_p2p_registry:lookup_local(Name).

%% @doc All names of the cluster, sorted.
-spec list_services() -> [Name :: term()].
list_services() ->
    barrel_p2p_registry:list_services().

%% @doc A process with this name, that of this node if there is one. Reads a table: answers
%% at once.
-spec whereis_service(Name :: term()) -> {ok, pid()} | {ok, node(), pid()} | {error, not_found}.
whereis_service(Name) ->
    whereis_service(Name, #{}).

%% @doc The same with options. `retries': waits so often, each time half a second at most, for
%% a registration that is still travelling. `strategy': `local_first' takes the process of
%% this node, else any; `random' any; `nearest' that of this node, else of the node with the
%% shortest round trip among those that there is a link to.
-spec whereis_service(Name :: term(), barrel_p2p_registry:options()) ->
    {ok, pid()} | {ok, node(), pid()} | {error, not_found}.
whereis_service(Name, Options) ->
    barrel_p2p_registry:whereis_service(Name, Options).

%% @doc The caller gets `{barrel_p2p_service_event, Event}' from now on, see {@link
%% barrel_p2p_registry:event()}.
-spec subscribe_services() -> ok.
subscribe_services() ->
    subscribe_services(self(), all).

-spec subscribe_services(pid()) -> ok.
subscribe_services(Pid) ->
    subscribe_services(Pid, all).

%% @doc Only of some services: `{name, Name}', or `{match, Pattern}' for names that match the
%% pattern of a match specification.
-spec subscribe_services(pid(), barrel_p2p_registry:filter()) -> ok.
subscribe_services(Pid, Filter) ->
    barrel_p2p_registry:subscribe(Pid, Filter).

-spec unsubscribe_services() -> ok.
unsubscribe_services() ->
    unsubscribe_services(self()).

-spec unsubscribe_services(pid()) -> ok.
unsubscribe_services(Pid) ->
    barrel_p2p_registry:unsubscribe(Pid).

%% @doc As `global:register_name/2', for `{via, barrel_p2p, Name}'.
-spec register_name(Name :: term(), pid()) -> yes | no.
register_name(Name, Pid) ->
    case register_service(Name, Pid, #{}) of
        ok -> yes;
        {error, _} -> no
    end.

-spec unregister_name(Name :: term()) -> ok.
unregister_name(Name) ->
    unregister_service(Name).

-spec whereis_name(Name :: term()) -> pid() | undefined.
whereis_name(Name) ->
    barrel_p2p_registry:whereis_name(Name).

%% @doc Sends to the process with this name.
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

%% @equiv barrel_p2p_map:new(Name)
-spec new_map(barrel_p2p_map:name()) -> {ok, pid()} | {error, invalid_map_name | term()}.
new_map(Name) -> barrel_p2p_map:new(Name).

%% @equiv barrel_p2p_map:new(Name, Options)
-spec new_map(barrel_p2p_map:name(), barrel_p2p_map:options()) -> {ok, pid()} | {error, invalid_map_name | term()}.
new_map(Name, Options) -> barrel_p2p_map:new(Name, Options).

%% @equiv barrel_p2p_map:delete_map(Name)
-spec delete_map(barrel_p2p_map:name()) -> ok | {error, barrel_p2p_map:error()}.
delete_map(Name) -> barrel_p2p_map:delete_map(Name).

%% @equiv barrel_p2p_map:put(Name, Key, Value)
-spec map_put(barrel_p2p_map:name(), barrel_p2p_map:key(), barrel_p2p_map:value()) ->
    ok | {error, invalid_value | barrel_p2p_map:error()}.
map_put(Name, Key, Value) -> barrel_p2p_map:put(Name, Key, Value).

%% @equiv barrel_p2p_map:remove(Name, Key)
-spec map_remove(barrel_p2p_map:name(), barrel_p2p_map:key()) -> ok | {error, barrel_p2p_map:error()}.
map_remove(Name, Key) -> barrel_p2p_map:remove(Name, Key).

%% @equiv barrel_p2p_map:get(Name, Key)
-spec map_get(barrel_p2p_map:name(), barrel_p2p_map:key()) ->
    {ok, barrel_p2p_map:value()} | not_found | {error, {disk, Text :: binary()}}.
map_get(Name, Key) -> barrel_p2p_map:get(Name, Key).

%% @equiv barrel_p2p_map:keys(Name)
-spec map_keys(barrel_p2p_map:name()) -> [barrel_p2p_map:key()].
map_keys(Name) -> barrel_p2p_map:keys(Name).

%% @equiv barrel_p2p_map:to_list(Name)
-spec map_to_list(barrel_p2p_map:name()) -> [{barrel_p2p_map:key(), barrel_p2p_map:value()}].
map_to_list(Name) -> barrel_p2p_map:to_list(Name).

%% @equiv barrel_p2p_map:subscribe(Name)
-spec subscribe_map(barrel_p2p_map:name()) -> ok | {error, no_such_map}.
subscribe_map(Name) -> barrel_p2p_map:subscribe(Name).

%% @equiv barrel_p2p_map:subscribe(Name, Pid)
-spec subscribe_map(barrel_p2p_map:name(), pid()) -> ok | {error, no_such_map}.
subscribe_map(Name, Pid) -> barrel_p2p_map:subscribe(Name, Pid).

%% @equiv barrel_p2p_map:unsubscribe(Name)
-spec unsubscribe_map(barrel_p2p_map:name()) -> ok | {error, no_such_map}.
unsubscribe_map(Name) -> barrel_p2p_map:unsubscribe(Name).

%% @equiv barrel_p2p_map:unsubscribe(Name, Pid)
-spec unsubscribe_map(barrel_p2p_map:name(), pid()) -> ok | {error, no_such_map}.
unsubscribe_map(Name, Pid) -> barrel_p2p_map:unsubscribe(Name, Pid).

%%%===================================================================
%%% Links
%%%===================================================================

%% @equiv barrel_p2p_migration:migrate_peer(Node, #{})
-spec migrate_peer(node()) -> ok | {error, barrel_p2p_migration:error()}.
migrate_peer(Node) -> barrel_p2p_migration:migrate_peer(Node, #{}).

%% @equiv barrel_p2p_migration:migrate_peer(Node, Options)
-spec migrate_peer(node(), barrel_p2p_migration:options()) -> ok | {error, barrel_p2p_migration:error()}.
migrate_peer(Node, Options) -> barrel_p2p_migration:migrate_peer(Node, Options).

%%%===================================================================
%%% Operation
%%%===================================================================

%% @doc What runs here: the endpoint and its links.
-spec info() -> #{endpoint := map() | closed, links := [map()]}.
info() ->
    Endpoint =
        case barrel_p2p_endpoint:info() of
            {error, closed} -> closed;
            Info -> Info
        end,
    #{endpoint => Endpoint, links => barrel_p2p_endpoint:links()}.

%% @doc Whether a load balancer should send work to this node: its start is finished, its endpoint is open, it has joined
%% one of the `contact_nodes' if any can be reached, and it does not drain. Else all reasons, see {@link
%% barrel_p2p_ready}.
-spec ready() -> ok | {error, [barrel_p2p_ready:reason(), ...]}.
ready() ->
    barrel_p2p_ready:ready().

%% @equiv drain(#{})
-spec drain() -> {ok, barrel_p2p_drain:open()} | {error, not_started | cancelled}.
drain() ->
    drain(#{}).

%% @doc Prepares this node for its stop. It is not ready from now on, lookups on other nodes do not find its services,
%% and new streams are refused. Then waits until calls from other nodes are answered and open streams are closed, for
%% `timeout' milliseconds at most, else 10 seconds. Answers what was still open: `calls' and `streams', two empty lists
%% when all has ended. The node stays a member until it stops or leaves, and {@link undrain/0} takes it back.
-spec drain(#{timeout => timeout()}) -> {ok, barrel_p2p_drain:open()} | {error, not_started | cancelled}.
drain(Options) ->
    barrel_p2p_drain:drain(Options).

%% @doc Ends draining: other nodes find the services of this node again, and it is ready.
-spec undrain() -> ok.
undrain() ->
    barrel_p2p_drain:cancel().

%% @doc Sets the least severe level that this library logs, in Erlang and in Rust, at once.
-spec set_log_level(barrel_p2p_log:level()) -> ok | {error, bad_level | {native, term()}}.
set_log_level(Level) ->
    barrel_p2p_log:set_level(Level).

%%%===================================================================
%%% Internal
%%%===================================================================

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
