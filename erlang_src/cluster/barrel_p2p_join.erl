%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Joining and leaving a cluster, and explaining why a join failed.
%%%
%%% This module has no process. Functions that wait do so in a temporary process, so that no membership
%%% events are left in the caller's mailbox. {@link explain/2} is pure, except that it looks up keys.
-module(barrel_p2p_join).

%% API
-export([join/1, parse_contact/1, await/2, await_found/1, connect_node/1, disconnect_node/1, leave/0, forget/1]).
-export([join_connected/1, is_contact/1, identify/1, report/2, report_refused/2, explain/2]).

-type refusal() :: cannot_join_self | not_distributed | not_listening | busy.
-type tcp_contact() :: barrel_p2p:tcp_contact().
-type contact() :: barrel_p2p:contact().
-type address() :: barrel_p2p_discovery:address() | {tcp, barrel_p2p_discovery:address()}.
-export_type([refusal/0, contact/0, tcp_contact/0, address/0]).

%% Timeout of automatic joins. Libcluster joins one node at a time, so a join must not block for long.
-define(CONNECT_MS, 15000).
%% Ample time for a leave, which the gossip node handles in its next turn.
-define(LEAVE_MS, 5000).
-define(LOOKUP_MS, 5000).
%% Extra time to wait for the result of a dial, which has a time limit of its own.
-define(REPLY_MARGIN_MS, 5000).

%% @doc Starts a join. The outcome is reported by events. Raises `badarg' for an invalid contact.
-spec join(contact()) -> ok | {error, refusal()}.
join(Given) ->
    Contact = parse_contact(Given),
    _ = is_contact(Contact) orelse error(badarg, [Given]),
    join(Contact, fun start_join/1).

start_join({tcp, _} = Contact) -> start_identify(Contact, fun join_identified/1);
start_join(Contact) -> barrel_p2p_gossip:join(Contact).

join_identified({identified, _Contact, Node}) -> join(Node);
join_identified({join_failed, _Contact, _Reason}) -> ok.

%% @doc Like {@link barrel_p2p_gossip:join_connected/1}, also just after this node has got its name.
-spec join_connected(barrel_p2p_gossip:contact()) -> ok | {error, left | refusal()}.
join_connected(Contact) ->
    join(Contact, fun barrel_p2p_gossip:join_connected/1).

%% @doc Returns whether a result of {@link parse_contact/1} can be joined.
-spec is_contact(term()) -> boolean().
is_contact(Contact) ->
    barrel_p2p_config:is_contact(Contact) orelse barrel_p2p_config_types:is_tcp_contact(Contact).

%% @doc Reads a text as `contact_nodes' does. Returns the argument unchanged unless it stands for exactly one contact.
-spec parse_contact(term()) -> term().
parse_contact(Given) ->
    case barrel_p2p_config_types:check(contacts, [Given]) of
        {ok, [Contact]} -> Contact;
        _ -> Given
    end.

join(Contact, Join) ->
    case {node(), event_name(Contact)} of
        {'nonode@nohost', _} -> {error, not_distributed};
        {Node, Node} -> {error, cannot_join_self};
        _ ->
            ok = await_endpoint(barrel_p2p_endpoint:handle()),
            Join(Contact)
    end.

%% How `join_failed' names a contact.
event_name({tcp, _} = Contact) -> Contact;
event_name(Contact) -> barrel_p2p_contacts:name(Contact).

%% A node that has just got its name may still be opening its endpoint. The listener that opens it
%% answers `sync' afterwards.
await_endpoint({ok, _}) ->
    ok;
await_endpoint({error, closed}) ->
    lists:foreach(fun await_listener/1, barrel_p2p_listeners:find(?MODULE)).

await_listener(Pid) ->
    try
        gen_server:call(Pid, sync, ?CONNECT_MS)
    catch
        exit:{_, {gen_server, call, _}} -> ok
    end.

%% @doc Joins and waits until this node has the contact's members and services. With several contacts, the
%% first success is enough.
-spec await([barrel_p2p_gossip:contact() | tcp_contact()], timeout()) -> ok | {error, timeout | no_contact | refusal() | term()}.
await([], _Timeout) ->
    {error, no_contact};
await(_Contacts, Timeout) when Timeout =/= infinity, not (is_integer(Timeout) andalso Timeout < 1 bsl 32) ->
    {error, {invalid_option, {await, Timeout}}};
await(Contacts, Timeout) ->
    _ = lists:all(fun is_contact/1, Contacts) orelse error(badarg, [Contacts, Timeout]),
    run_isolated(fun() -> join_and_wait(Contacts, fun join_and_notify/1, Timeout) end).

join_and_notify({tcp, _} = Contact) ->
    Caller = self(),
    start_identify(Contact, fun(Outcome) -> Caller ! Outcome end);
join_and_notify(Contact) ->
    barrel_p2p_gossip:join_and_notify(Contact).

%% @doc Like {@link await/2}, for a node that the library discovered. Returns `time_left' if this node has left its cluster.
-spec await_found(node()) -> ok | {error, timeout | left | refusal() | term()}.
await_found(Node) ->
    run_isolated(fun() -> join_and_wait([Node], fun barrel_p2p_gossip:join_found/1, ?CONNECT_MS) end).

%% @doc Joins a node unless it is a member. The result has the form that libcluster expects.
-spec connect_node(node()) -> true | false | ignored.
connect_node(Node) when Node =:= node() ->
    true;
connect_node(Node) ->
    case barrel_p2p_directory:is_member(Node) orelse await([Node], ?CONNECT_MS) of
        true -> true;
        ok -> true;
        {error, Reason} when Reason =:= not_distributed; Reason =:= not_listening -> ignored;
        {error, _} -> false
    end.

%% @doc Forgets a node if it is unreachable. The result has the form that libcluster expects.
-spec disconnect_node(node()) -> true | false | ignored.
disconnect_node(Node) ->
    case forget(Node) of
        ok -> true;
        {error, not_found} -> true;
        {error, up} -> true;
        {error, busy} -> false;
        {error, not_listening} -> ignored
    end.

%% @doc Leaves the cluster and waits for the `time_left' event, for at most 5 seconds.
-spec leave() -> ok.
leave() ->
    run_isolated(fun() ->
        ok = barrel_p2p_events:subscribe(self()),
        case barrel_p2p_gossip:leave() of
            ok -> await_left();
            {error, _} -> ok
        end
    end).

%% @doc Makes all members forget an unreachable member.
-spec forget(node()) -> ok | {error, not_found | up | not_listening | busy}.
forget(Node) when Node =:= node() ->
    {error, up};
forget(Node) when is_atom(Node) ->
    case barrel_p2p_gossip:forget(Node) of
        ok -> ok;
        {error, Reason} when Reason =:= not_found; Reason =:= up; Reason =:= busy -> {error, Reason};
        {error, _} -> {error, not_listening}
    end.

%% @doc Logs a failed join with its cause and remedy.
-spec report(node() | tcp_contact(), Reason :: term()) -> ok.
report(Node, Reason) ->
    {Cause, Remedy} = explain(Node, Reason),
    barrel_p2p_contact_log:report(Node, Reason, "a contact was not joined", #{
        contact => format_contact(Node),
        cause => unicode:characters_to_binary(Cause),
        remedy => unicode:characters_to_binary(Remedy)
    }).

%% @doc Logs that a node which is no contact cannot become a member.
-spec report_refused(node(), Reason :: term()) -> ok.
report_refused(Node, Reason) ->
    {Cause, Remedy} = explain(Node, Reason),
    barrel_p2p_contact_log:report(Node, Reason, "a node is refused as a member", #{
        peer => Node,
        cause => unicode:characters_to_binary(Cause),
        remedy => unicode:characters_to_binary(Remedy)
    }).

format_contact({tcp, _} = Contact) -> address(Contact);
format_contact(Node) -> Node.

%% @doc Returns readable texts for the reason of a `join_failed' event.
-spec explain(node() | tcp_contact(), Reason :: term()) -> {Cause :: unicode:chardata(), Remedy :: unicode:chardata()}.
explain({tcp, _}, Reason) ->
    explain('NAME@HOST', Reason);
explain(_Node, no_address) ->
    {"it is not running yet, or no discovery backend knows its address",
        "start it, with the same discovery_dir on this machine; or join({Node, {Host, Port}})"};
explain(_Node, {connect, {unreachable, []}}) ->
    {"there was no answer", "start it, and let UDP pass; where UDP is blocked, set tcp_port there and join tcp:HOST:PORT"};
explain(_Node, {connect, {unreachable, Tried}}) ->
    {["there was no answer at ", lists:join(", ", [address(A) || A <- Tried])],
        "start it, correct its address, and let UDP pass to this port in both directions; "
        "where UDP is blocked, set tcp_port there and join tcp:HOST:PORT"};
explain(_Node, {connect, {tcp, Text}}) ->
    Remedy =
        case string:find(Text, "does not relay to") of
            nomatch -> "start it with tcp_port, correct the address, and check what forwards or filters that port";
            _ -> "correct its name; it must be a running member, and the member at that address must have relay true"
        end,
    {["it was not reached over TCP: ", Text], Remedy};
explain(_Node, {connect, {econnrefused, Address}}) ->
    {["nothing listens at UDP ", address(Address)], "start it, or correct its address"};
explain(_Node, {connect, {no_route, Address}}) ->
    {["no route leads to ", address(Address)], "correct its address, or the routes of this machine and the firewalls between"};
explain(_Node, {connect, {own_address, Address}}) ->
    {[address(Address), " is an address of this node"], "correct its address"};
explain(_Node, {connect, {handshake, Text}}) ->
    {["it does not speak this protocol: ", Text], "correct its address, or run compatible versions on both nodes"};
explain(_Node, {auth, no_secret}) ->
    {"this node has no secret for it", "configure cluster_secret, or set a cookie"};
explain(_Node, {auth, older_release}) ->
    {barrel_p2p_older:describe(contact), barrel_p2p_older:remedy()};
explain(_Node, {mode, production}) ->
    {"it is in the mode production, and takes no node in development, which would ignore its quorums",
        "for a shell or a test, remove the contacts of production from this node; to inspect production, "
        "use a remote shell. For a release, set mode to production"};
explain(_Node, {mode, development}) ->
    {"it is in the mode development, so it would ignore the quorums of this cluster",
        "if it is a shell or a test, remove the contacts of this cluster there; "
        "if it belongs here, start it with the mode production"};
explain(Node, {auth, {refused, Code}}) ->
    case barrel_p2p_token:is_refusal(Code) of
        true -> refused_token("it refused this node: ", Code);
        false -> refused_by_peer(Node, Code)
    end;
explain(Node, {auth, Code}) ->
    case barrel_p2p_token:is_refusal(Code) of
        true -> refused_token("this node refused it: ", Code);
        false -> refused_locally(Node, Code)
    end;
explain(_Node, cannot_join_self) ->
    {"it is this node", "name another one"};
explain(_Node, not_distributed) ->
    {"this node has no name", "start it with -name or -sname"};
explain(_Node, no_acceptor) ->
    {"it runs without the application barrel_p2p, or is connecting to this node itself",
        "unless it becomes a member within seconds, start the application there"};
explain(_Node, left) ->
    {"it is stopping or has left its cluster, and accepts no joins",
        "start it if it was stopped; else join through another node, or let it join first"};
explain(_Node, timeout) ->
    {"it did not answer in time", "check whether it is frozen, or configure a larger auth_handshake_timeout"};
explain(_Node, closed) ->
    {"the endpoint of this node is closing", "start the node again"};
explain(_Node, Reason) ->
    {io_lib:format("~0tp", [Reason]), "see its log"}.

%%%===================================================================
%%% Contacts without a name
%%%===================================================================

%% @doc Opens a link to the node at an address, and returns its name. That may be the name of this node.
-spec identify(address()) -> {ok, node()} | {error, Reason :: term()}.
identify(Address) ->
    Dial = fun(Handle, Tag) ->
        case barrel_p2p_secret:find_secret(node()) of
            {ok, Secret} -> barrel_p2p_secret:call_redacted(fun() -> barrel_p2p_nif:node_identify(Handle, Tag, Address, Secret) end);
            {error, no_secret} -> {error, {auth, no_secret}}
        end
    end,
    case barrel_p2p_endpoint:request(Dial, barrel_p2p_settings:longest_dial_ms() + ?REPLY_MARGIN_MS) of
        %% the peer has proven the secret, so its name may become an atom
        {ok, {identified, _, {ok, Name}}} -> {ok, binary_to_atom(Name, utf8)};
        {ok, {identified, _, {error, {connect, {own_address, _}}}}} -> {ok, node()};
        {ok, {identified, _, {error, _} = Error}} -> Error;
        {error, _} = Error -> Error
    end.

%% A new process calls `Then' with the outcome, and reports a failed join.
start_identify(Contact, Then) ->
    case barrel_p2p_endpoint:info() of
        #{mode := member} ->
            ok = report_dial({dialling, Contact, stranger}),
            Identify = fun() ->
                try
                    finish_identify(identify_host(Contact), Contact, Then)
                after
                    report_dial({join_ended, Contact})
                end
            end,
            _ = barrel_p2p_spawn:when_possible(fun() -> proc_lib:spawn(Identify) end),
            ok;
        _ ->
            {error, not_listening}
    end.

report_dial(Event) ->
    try
        barrel_p2p_lifecycle:report(Event)
    catch
        %% the endpoint outlives the application
        error:badarg -> ok
    end.

finish_identify({ok, Node}, Contact, Then) when Node =:= node() ->
    finish_identify({error, cannot_join_self}, Contact, Then);
finish_identify({ok, Node}, Contact, Then) ->
    Then({identified, Contact, Node});
finish_identify({error, Reason}, Contact, Then) ->
    ok = report(Contact, Reason),
    ok = barrel_p2p_events:notify({join_failed, Contact, Reason}),
    Then({join_failed, Contact, Reason}).

identify_host({tcp, {Host, Port}}) ->
    #{groups := Groups} = barrel_p2p_discovery:resolve_dns(barrel_p2p_host:text(Host), Port, ?LOOKUP_MS),
    identify_first(lists:append(Groups)).

%% If all addresses fail, returns the failure of the first one.
identify_first([]) ->
    {error, {connect, {tcp, <<"its host name has no address">>}}};
identify_first([Address | Others]) ->
    case identify({tcp, Address}) of
        {error, {connect, _}} = Error when Others =/= [] ->
            case identify_first(Others) of
                {error, {connect, _}} -> Error;
                Result -> Result
            end;
        Result ->
            Result
    end.

%%%===================================================================
%%% Refusals
%%%===================================================================

refused_token(Who, Code) ->
    {Cause, Remedy} = barrel_p2p_token:explain(Code),
    {[Who, Cause], Remedy}.

refused_by_peer(_Node, refused) ->
    case barrel_p2p_token:is_required() of
        true ->
            {"it refused this node, most likely because the node at that address has another name, "
                "or the same name as this one",
                "check both names, and net_kernel:allow/1 there"};
        false ->
            {"it refused this node, most likely for another secret, "
                "or because the node at that address has another name",
                "give both the same cookie or cluster_secret, not a cookie that changes with each build, "
                "and check the name; its log says more"}
    end;
refused_by_peer(Node, changed_key) ->
    {[atom_to_list(Node), " has pinned another key for this node than ", own_fingerprint()],
        "if the key changed on purpose, its log has the command that accepts this one"};
refused_by_peer(_Node, unknown_key) ->
    {["it admits placed keys only, and not ", own_fingerprint()],
        ["place node.pub of this node there as trusted/", atom_to_list(node()), ".pub"]};
refused_by_peer(_Node, wrong_name) ->
    {"another node answers at this address", "correct the address"};
refused_by_peer(_Node, conflict) ->
    {"another node that runs has the name or the key of this one",
        "give each node a name and a key directory of its own, or end the other one; "
        "if that was just killed, a later attempt succeeds"};
refused_by_peer(_Node, version) ->
    {"it speaks no version of the protocol that this node speaks", "upgrade the older one"};
refused_by_peer(_Node, Code) ->
    {["it refused this node: ", atom_to_list(Code)], "its log says more"}.

refused_locally(Node, changed_key) ->
    Pinned =
        case barrel_p2p_dist_keys:lookup_pin(Node) of
            {pinned, Key} -> [" than ", barrel_p2p_dist_keys:fingerprint_text(Key), ", which is pinned"];
            not_pinned -> ""
        end,
    {["it has another key", Pinned],
        "if its key changed on purpose, the log of this node has the command that accepts it"};
refused_locally(Node, unknown_key) ->
    {"this node admits placed keys only, and not its", ["place its node.pub here as trusted/", atom_to_list(Node), ".pub"]};
refused_locally(_Node, not_allowed) ->
    {"net_kernel:allow/1 excludes it on this node", "allow its name here, or do not join it"};
refused_locally(_Node, wrong_name) ->
    {"another node answers at this address", "correct the address"};
refused_locally(_Node, refused) ->
    case barrel_p2p_token:is_required() of
        true ->
            {"it did not prove its key, or net_kernel:allow/1 excludes it",
                "check its address, and allow its name here; the log of this node says more"};
        false ->
            {"it did not prove the secret of this node, or net_kernel:allow/1 excludes it",
                "give both the same cookie or cluster_secret, not a cookie that changes with each build; "
                "the log of this node says more"}
    end;
refused_locally(_Node, Code) ->
    {io_lib:format("this node refused it: ~0tp", [Code]), "the log of this node says more"}.

own_fingerprint() ->
    case barrel_p2p_endpoint:key() of
        {ok, Key} -> barrel_p2p_dist_keys:fingerprint_text(Key);
        {error, closed} -> "this one"
    end.

address(Address) ->
    barrel_p2p_host:format_address(Address).

%%%===================================================================
%%% Waiting
%%%===================================================================

%% Runs `Fun' in a temporary process, whose subscription and unread events end with it.
run_isolated(Fun) ->
    Caller = self(),
    {Pid, Monitor} = barrel_p2p_spawn:monitored(fun() -> Caller ! {self(), Fun()} end),
    receive
        {Pid, Result} ->
            true = erlang:demonitor(Monitor, [flush]),
            Result;
        {'DOWN', Monitor, process, Pid, Reason} ->
            {error, Reason}
    end.

join_and_wait(Contacts, Join, Timeout) ->
    Monitor = erlang:monitor(process, barrel_p2p_gossip),
    Results = [{event_name(Contact), join(Contact, Join)} || Contact <- Contacts],
    case [Node || {Node, ok} <- Results] of
        [] -> element(2, hd(Results));
        Pending -> await_joined(Pending, Monitor, barrel_p2p_time:deadline(Timeout))
    end.

%% If all contacts fail, returns the reason of the last one.
await_joined(Pending, Monitor, Deadline) ->
    receive
        {contact_joined, _Contact} ->
            ok;
        {identified, Contact, Node} ->
            case join_and_notify(Node) of
                ok -> await_joined(lists:usort([Node | lists:delete(Contact, Pending)]), Monitor, Deadline);
                {error, Reason} -> await_others(lists:delete(Contact, Pending), Reason, Monitor, Deadline)
            end;
        {join_failed, Contact, Reason} ->
            await_others(lists:delete(Contact, Pending), Reason, Monitor, Deadline);
        {'DOWN', Monitor, process, _, Reason} ->
            {error, Reason}
    after barrel_p2p_time:time_left(Deadline) -> {error, timeout}
    end.

await_others([], Reason, _Monitor, _Deadline) -> {error, Reason};
await_others(Pending, _Reason, Monitor, Deadline) -> await_joined(Pending, Monitor, Deadline).

await_left() ->
    receive
        {barrel_p2p_event, left} -> ok
    after ?LEAVE_MS -> ok
    end.
