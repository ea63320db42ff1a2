%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Compares barrel_p2p_pg with `pg', `global' and the service registry on the same five nodes: joining, and
%%% publishing to 1,000 members.
%%%
%%% `pg' and `global' need a full mesh, so the nodes run with `connect_all true'. In `global' and in the registry each
%%% member has a name of its own. Only barrel_p2p_pg can publish, so the other senders loop over the members. A time
%%% ends when the sender has a confirmation from each node.
-module(barrel_p2p_bench_groups).

-export([main/0]).
%% On the nodes
-export([is_ready/1, join_rate/2, start_listener/2, join_times/2, start_members/2, has_all_members/1, publish_times/1]).

-type kind() :: barrel_p2p_pg | pg | global | registry.

-define(CLUSTER, barrel_p2p_test_cluster).
-define(NODES, 5).
-define(JOINS, 5000).
%% `global' registers only some hundred names a second.
-define(GLOBAL_JOINS, 500).
-define(CALLERS, 20).
-define(MEMBERS, 1000).
-define(PER_NODE, (?MEMBERS div ?NODES)).
-define(WARM_UP, 20).
-define(SAMPLES, 200).
-define(WAIT_MS, 60000).

-spec main() -> no_return().
main() ->
    barrel_p2p_bench_services:main(fun run/0).

run() ->
    Args = ["-kernel", "connect_all", "true", "prevent_overlapping_partitions", "false"],
    {ok, Cluster} = ?CLUSTER:start(?NODES, #{args => Args, name => groups}),
    [First | Others] = Nodes = ?CLUSTER:nodes(Cluster),
    Call = fun(Node, Function, Arguments) -> ?CLUSTER:call(Cluster, Node, ?MODULE, Function, Arguments) end,
    Await = fun(Node, Function, Arguments) -> ok = ?CLUSTER:await(Cluster, Node, {?MODULE, Function, Arguments}, ?WAIT_MS) end,
    Kinds = [pg, barrel_p2p_pg, registry, global],
    _ = [{ok, _} = ?CLUSTER:call(Cluster, Node, Module, start, [pg]) || Node <- Nodes, Module <- [barrel_p2p_pg, pg]],
    %% `global' completes the mesh
    _ = [pong = ?CLUSTER:call(Cluster, Node, net_adm, ping, [First]) || Node <- Others],
    _ = [Await(Node, is_ready, [?NODES]) || Node <- Nodes],
    _ = [Call(Node, start_members, [Kind, Index]) || {Index, Node} <- lists:enumerate(Nodes), Kind <- Kinds],
    _ = [Await(Node, has_all_members, [Kind]) || Node <- Nodes, Kind <- Kinds],
    io:format("Erlang/OTP ~s, ~b nodes~n", [erlang:system_info(otp_release), ?NODES]),
    [{_, [PgP50, _]} | _] = Published = [{Way, Call(First, publish_times, [Way])} || Way <- [pg, direct, tree, registry, global]],
    barrel_p2p_bench_table:print(
        ["a message to 1,000 members", "p50, us", "/ `pg`", "p99, us"],
        [[label(Way), P50, P50 / PgP50, P99] || {Way, [P50, P99]} <- Published]
    ),
    %% `global:register_name/2' returns when all nodes have the name, so it needs no listeners.
    Seen = [Call(First, join_times, [Kind, [Call(Node, start_listener, [Kind, First]) || Kind =/= global, Node <- Others]]) || Kind <- Kinds],
    [[PgOne, PgMany] | _] = Rates = [[Call(First, join_rate, [Kind, Callers]) || Callers <- [1, ?CALLERS]] || Kind <- Kinds],
    barrel_p2p_bench_table:print(
        ["joins", "a second, 1 caller", "/ `pg`", "20 callers", "/ `pg`", "seen by all, p50, us", "p99, us"],
        [[label(Kind), One, One / PgOne, Many, Many / PgMany | Times] || {Kind, [One, Many], Times} <- lists:zip3(Kinds, Rates, Seen)]
    ),
    ?CLUSTER:stop(Cluster).

label(registry) -> "the registry";
label(Via) when Via =:= direct; Via =:= tree -> "`barrel_p2p_pg`, `" ++ atom_to_list(Via) ++ "`";
label(Module) -> "`" ++ atom_to_list(Module) ++ "`".

%%%===================================================================
%%% On the nodes
%%%===================================================================

%% @doc Whether this node has a channel to all others, and knows them as members.
-spec is_ready(Nodes :: pos_integer()) -> boolean().
is_ready(Nodes) ->
    length(nodes()) =:= Nodes - 1 andalso length(barrel_p2p:members()) =:= Nodes.

%% @doc Returns the joins per second. Each join has a process and a group of its own.
-spec join_rate(kind(), Callers :: pos_integer()) -> non_neg_integer().
join_rate(Kind, Callers) ->
    Joins = maps:get(Kind, #{global => ?GLOBAL_JOINS}, ?JOINS),
    Shares = [[{{rate, Callers, N}, spawn_idle()} || N <- lists:seq(First, Joins, Callers)] || First <- lists:seq(1, Callers)],
    {Us, _} = timer:tc(fun() ->
        Running = [spawn_monitor(fun() -> [join(Kind, Group, Pid) || {Group, Pid} <- Share] end) || Share <- Shares],
        [receive {'DOWN', Monitor, process, Pid, Reason} -> normal = Reason end || {Pid, Monitor} <- Running]
    end),
    Joins * 1000000 div Us.

%% @doc Starts a process that confirms each join of {@link join_times/2} to the sender, and then exits.
-spec start_listener(kind(), Sender :: node()) -> pid().
start_listener(Kind, Sender) ->
    Caller = self(),
    Pid = spawn(fun() ->
        Caller ! {self(), subscribe(Kind)},
        [confirm_join({timed, N}, Sender) || N <- lists:seq(1, ?WARM_UP + ?SAMPLES)]
    end),
    receive
        {Pid, _} -> Pid
    end.

subscribe(registry) -> barrel_p2p:subscribe_services();
subscribe(Module) -> Module:monitor_scope().

confirm_join(Group, Sender) ->
    receive
        {_, join, Group, _} -> ok;
        {barrel_p2p_service_event, {service_registered, Group, _}} -> ok
    end,
    {?MODULE, Sender} ! confirmed.

%% @doc Returns p50 and p99 of the microseconds until all listeners have confirmed a join.
-spec join_times(kind(), Listeners :: [pid()]) -> [non_neg_integer()].
join_times(Kind, Listeners) ->
    sample(fun(N) -> join(Kind, {timed, N}, spawn_idle()) end, length(Listeners)).

%% @doc Starts the members of the node with this index. The last of them that gets a message confirms it.
-spec start_members(kind(), Index :: pos_integer()) -> ok.
start_members(Kind, Index) ->
    Received = atomics:new(1, []),
    Join = fun(N) -> join(Kind, member_group(Kind, N), spawn(fun() -> count_messages(Received) end)) end,
    lists:foreach(Join, lists:seq(Index, ?MEMBERS, ?NODES)).

member_group(Kind, N) when Kind =:= global; Kind =:= registry -> {member, N};
member_group(_Module, _N) -> members.

count_messages(Received) ->
    receive
        {Sender, _Payload} -> _ = atomics:add_get(Received, 1, 1) rem ?PER_NODE =:= 0 andalso (Sender ! confirmed)
    end,
    count_messages(Received).

%% @doc Whether this node sees the members of all nodes.
-spec has_all_members(kind()) -> boolean().
has_all_members(Kind) ->
    length([Pid || Pid <- members(Kind), is_pid(Pid)]) =:= ?MEMBERS.

%% @doc Returns p50 and p99 of the microseconds until all members have a message of 100 bytes.
-spec publish_times(direct | tree | pg | global | registry) -> [non_neg_integer()].
publish_times(Way) ->
    Message = {self(), <<0:100/unit:8>>},
    sample(fun(_N) -> publish(Way, Message) end, ?NODES).

publish(Via, Message) when Via =:= direct; Via =:= tree -> ok = barrel_p2p_pg:publish(pg, members, Message, #{via => Via});
publish(Kind, Message) -> lists:foreach(fun(Pid) -> Pid ! Message end, members(Kind)).

members(global) -> [global:whereis_name({member, N}) || N <- lists:seq(1, ?MEMBERS)];
members(registry) -> [barrel_p2p:whereis_name({member, N}) || N <- lists:seq(1, ?MEMBERS)];
members(Module) -> Module:get_members(members).

join(global, Name, Pid) -> yes = global:register_name(Name, Pid);
join(registry, Name, Pid) -> ok = barrel_p2p:register_service(Name, Pid, #{});
join(Module, Group, Pid) -> ok = Module:join(Group, Pid).

spawn_idle() ->
    spawn(timer, sleep, [infinity]).

%% The median and the 99th percentile of the microseconds from the action until all confirmations have arrived.
sample(Action, Confirmations) ->
    true = register(?MODULE, self()),
    Once = fun(N) ->
        _ = Action(N),
        [receive confirmed -> ok after ?WAIT_MS -> error(not_confirmed) end || _ <- lists:seq(1, Confirmations)]
    end,
    Times = lists:sort(lists:nthtail(?WARM_UP, [element(1, timer:tc(Once, [N])) || N <- lists:seq(1, ?WARM_UP + ?SAMPLES)])),
    true = unregister(?MODULE),
    [lists:nth(?SAMPLES div 2, Times), lists:nth(?SAMPLES * 99 div 100, Times)].
