%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Compares barrel_p2p_pg with OTP's `pg' on the same five nodes: joining, and publishing to 1,000 members.
%%%
%%% `pg' needs a full mesh, so the nodes run with `connect_all true'. `pg' has no publish, so its sender loops over
%%% the members. A time ends when the sender has a confirmation from each node.
-module(barrel_p2p_bench_groups).

-export([main/0]).
%% On the nodes
-export([is_ready/0, join_rate/2, start_listener/2, join_times/2, start_members/1, has_all_members/1, publish_times/1]).

-define(NODES, 5).
-define(JOINS, 5000).
-define(CALLERS, 20).
-define(MEMBERS, 1000).
-define(SAMPLES, 200).
-define(WAIT_MS, 60000).

-spec main() -> no_return().
main() ->
    barrel_p2p_bench_services:main(fun run/0).

run() ->
    Args = ["-kernel", "connect_all", "true", "prevent_overlapping_partitions", "false"],
    {ok, Cluster} = barrel_p2p_test_cluster:start(?NODES, #{args => Args, name => groups}),
    [First | Others] = Nodes = barrel_p2p_test_cluster:nodes(Cluster),
    Call = fun(Node, Function, Arguments) -> barrel_p2p_test_cluster:call(Cluster, Node, ?MODULE, Function, Arguments) end,
    Await = fun(Node, Function, Arguments) -> ok = barrel_p2p_test_cluster:await(Cluster, Node, {?MODULE, Function, Arguments}, ?WAIT_MS) end,
    Modules = [barrel_p2p_pg, pg],
    _ = [{ok, _} = barrel_p2p_test_cluster:call(Cluster, Node, Module, start, [pg]) || Node <- Nodes, Module <- Modules],
    _ = [Await(Node, is_ready, []) || Node <- Nodes],
    _ = [Call(Node, start_members, [Module]) || Node <- Nodes, Module <- Modules],
    _ = [Await(Node, has_all_members, [Module]) || Node <- Nodes, Module <- Modules],
    io:format("Erlang/OTP ~s, ~b nodes~n~n", [erlang:system_info(otp_release), ?NODES]),
    io:format("~-24s ~12s ~12s~n", ["to 1,000 members", "p50, us", "p99, us"]),
    _ = [
        io:format("~-24s ~12b ~12b~n", [Label | Call(First, publish_times, [Way])])
     || {Label, Way} <- [{"barrel_p2p_pg, direct", direct}, {"barrel_p2p_pg, tree", tree}, {"pg, a loop", pg}]
    ],
    io:format("~n~-24s ~12s ~12s ~12s ~12s~n", ["joins", "a second, 1", integer_to_list(?CALLERS) ++ " callers", "seen p50, us", "p99, us"]),
    Times = [
        Call(First, join_times, [Module, length([Call(Node, start_listener, [Module, First]) || Node <- Others])])
     || Module <- Modules
    ],
    _ = [
        io:format("~-24s ~12b ~12b ~12b ~12b~n", [Module, Call(First, join_rate, [Module, 1]), Call(First, join_rate, [Module, ?CALLERS]) | Seen])
     || {Module, Seen} <- lists:zip(Modules, Times)
    ],
    barrel_p2p_test_cluster:stop(Cluster).

%%%===================================================================
%%% On the nodes
%%%===================================================================

is_ready() ->
    length(nodes()) =:= ?NODES - 1 andalso length(barrel_p2p:members()) =:= ?NODES.

%% Joins per second. Each join is to another group.
join_rate(Module, Callers) ->
    Holder = whereis(init),
    Join = fun(First) -> [ok = Module:join({Callers, N}, Holder) || N <- lists:seq(First, ?JOINS, Callers)] end,
    {Us, _} = timer:tc(fun() ->
        Running = [spawn_monitor(fun() -> Join(First) end) || First <- lists:seq(1, Callers)],
        [receive {'DOWN', Monitor, process, Pid, Reason} -> normal = Reason end || {Pid, Monitor} <- Running]
    end),
    ?JOINS * 1000000 div Us.

%% Starts a process that confirms each join of the group `timed' to the sender.
start_listener(Module, Sender) ->
    Caller = self(),
    Pid = spawn(fun() ->
        Caller ! {self(), Module:monitor(timed)},
        confirm_joins(Sender)
    end),
    receive
        {Pid, {_, []}} -> Pid
    end.

confirm_joins(Sender) ->
    receive
        {_, join, timed, _} -> {?MODULE, Sender} ! confirmed
    end,
    confirm_joins(Sender).

join_times(Module, Listeners) ->
    sample(fun() -> ok = Module:join(timed, whereis(init)) end, Listeners).

%% The last member of this node that gets a message confirms it.
start_members(Module) ->
    Received = atomics:new(1, []),
    ok = Module:join(members, [spawn(fun() -> count_messages(Received) end) || _ <- lists:seq(1, ?MEMBERS div ?NODES)]).

count_messages(Received) ->
    receive
        {Sender, _Payload} -> _ = atomics:add_get(Received, 1, 1) rem (?MEMBERS div ?NODES) =:= 0 andalso (Sender ! confirmed)
    end,
    count_messages(Received).

has_all_members(Module) ->
    length(Module:get_members(members)) =:= ?MEMBERS.

publish_times(Way) ->
    Message = {self(), <<0:100/unit:8>>},
    sample(fun() -> publish(Way, Message) end, ?NODES).

publish(pg, Message) -> lists:foreach(fun(Pid) -> Pid ! Message end, pg:get_members(members));
publish(Via, Message) -> ok = barrel_p2p_pg:publish(pg, members, Message, #{via => Via}).

%% The median and the 99th percentile of the microseconds from the action until all confirmations have arrived.
sample(Action, Confirmations) ->
    true = register(?MODULE, self()),
    Once = fun() ->
        Action(),
        [receive confirmed -> ok end || _ <- lists:seq(1, Confirmations)]
    end,
    Times = lists:sort([element(1, timer:tc(Once)) || _ <- lists:seq(1, ?SAMPLES)]),
    true = unregister(?MODULE),
    [lists:nth(?SAMPLES div 2, Times), lists:nth(?SAMPLES * 99 div 100, Times)].
