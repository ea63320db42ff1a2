%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The collector of idle distribution channels, and the settings that disable it.
%%%
%%% A channel counts as idle after a few milliseconds here. A long period disables automatic sweeps; the cases call
%%% `sweep_now/0'. To check that a channel stays open, a case waits until it is idle and sweeps on both ends. When a
%%% sweep returns, it has sent all its close requests.
-module(idle_SUITE).
-tier(slow).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

%% Common Test
-export([all/0, groups/0, suite/0, init_per_group/2, end_per_group/2, init_per_testcase/2]).
%% Two nodes
-export([
    an_idle_channel_is_closed_by_agreement/1,
    a_link_keeps_the_channel/1,
    a_monitor_keeps_the_channel/1,
    a_monitor_by_name_keeps_the_channel/1,
    a_scope_of_pg_keeps_the_channel/1,
    the_minimum_age_of_both_ends_applies/1,
    both_ends_may_ask_at_once/1,
    a_message_that_is_lost_in_a_close_is_logged/1,
    closes_race_with_messages_from_both_sides/1
]).
%% Cases with their own nodes
-export([
    only_channels_in_use_stay_open/1,
    with_connect_all_nothing_is_closed_and_global_and_pg_work/1,
    with_dist_auto_connect_nothing_is_closed/1
]).
%% On the nodes
-export([hold/2, counts_if_old/1, was_asked/0, is_connected_to/1, sink/0, race/2, has_members/1]).

-define(SOON, 60000).
%% An hour: only sweep_now/0 sweeps.
-define(MANUAL_SWEEP, [{dist_gc_sweep_period_ms, 3600000}]).
-define(OLD, 20).
-define(FIRST_SPAN_US, 2000).

suite() ->
    [prove:timetrap(5, 30)].

all() ->
    [{group, two}, {group, process_controller}, {group, more}].

groups() ->
    [
        {two, [], [
            an_idle_channel_is_closed_by_agreement,
            a_link_keeps_the_channel,
            a_monitor_keeps_the_channel,
            a_monitor_by_name_keeps_the_channel,
            a_scope_of_pg_keeps_the_channel,
            the_minimum_age_of_both_ends_applies,
            both_ends_may_ask_at_once,
            a_message_that_is_lost_in_a_close_is_logged,
            closes_race_with_messages_from_both_sides
        ]},
        {process_controller, [], [
            an_idle_channel_is_closed_by_agreement,
            a_link_keeps_the_channel,
            both_ends_may_ask_at_once,
            a_message_that_is_lost_in_a_close_is_logged,
            closes_race_with_messages_from_both_sides
        ]},
        {more, [], [
            only_channels_in_use_stay_open,
            with_connect_all_nothing_is_closed_and_global_and_pg_work,
            with_dist_auto_connect_nothing_is_closed
        ]}
    ].

init_per_group(Group, Config) when Group =/= more ->
    Cluster = cluster:new(Config),
    [A, B] = start(Cluster, [a, b], [{dist_gc_min_age_ms, ?OLD} | ?MANUAL_SWEEP], []),
    [{cluster, Cluster}, {nodes, [A, B]} | Config];
init_per_group(more, Config) ->
    Config.

end_per_group(_Group, _Config) ->
    ok.

init_per_testcase(_Case, Config) ->
    case ?config(nodes, Config) of
        undefined ->
            Config;
        [A, B] ->
            ok = cluster:connect(A, B),
            _ = [ok = cluster:forget_events(Node) || Node <- [A, B]],
            Config
    end.

%%%===================================================================
%%% Two nodes
%%%===================================================================

an_idle_channel_is_closed_by_agreement(Config) ->
    [A, B] = ?config(nodes, Config),
    ok = await_both_old(A, B),
    ok = cluster:call(A, barrel_p2p_dist_gc, sweep_now, []),
    ?assertEqual(idle, cluster:await_nodedown(A, B, ?SOON)),
    ?assertEqual(idle, cluster:await_nodedown(B, A, ?SOON)),
    %% the next message from either side opens a new channel
    ?assertEqual(pong, cluster:ping(B, A)),
    ?assertEqual([B], cluster:call(A, erlang, nodes, [])).

a_link_keeps_the_channel(Config) ->
    [A, B] = ?config(nodes, Config),
    [assert_kept_while_held(Config, From, To, link) || {From, To} <- [{A, B}, {B, A}]].

a_monitor_keeps_the_channel(Config) ->
    [A, B] = ?config(nodes, Config),
    [assert_kept_while_held(Config, From, To, monitor) || {From, To} <- [{A, B}, {B, A}]].

a_monitor_by_name_keeps_the_channel(Config) ->
    [A, B] = ?config(nodes, Config),
    [assert_kept_while_held(Config, From, To, monitor_by_name) || {From, To} <- [{A, B}, {B, A}]].

%% The processes of a scope monitor each other, so an idle channel stays open and its members stay in the group.
a_scope_of_pg_keeps_the_channel(Config) ->
    Nodes = [A, B] = ?config(nodes, Config),
    Scopes = [element(2, {ok, _} = cluster:call(Node, pg, start, [pg_of_two])) || Node <- Nodes],
    Member = cluster:call(B, erlang, whereis, [init]),
    ok = cluster:call(B, pg, join, [pg_of_two, group, Member]),
    true = cluster:await_equal(A, {pg, get_members, [pg_of_two, group]}, [Member], ?SOON),
    ok = await_both_old(A, B),
    ?assertEqual([[B], [A]], [cluster:call(Asker, barrel_p2p_dist_usage, nodes_in_use, [[Peer]]) || {Asker, Peer} <- [{A, B}, {B, A}]]),
    [ok = cluster:call(Node, barrel_p2p_dist_gc, sweep_now, []) || Node <- Nodes ++ Nodes],
    ?assertEqual([Member], cluster:call(A, pg, get_members, [pg_of_two, group])),
    ?assertEqual([], [Event || {nodedown, _, _} = Event <- cluster:events(A)]),
    [true = cluster:call(Node, erlang, exit, [Scope, kill]) || {Node, Scope} <- lists:zip(Nodes, Scopes)].

%% The holder's node refuses to close while the link or monitor exists, whichever end asks. Afterwards the channel is
%% closed.
assert_kept_while_held(Config, From, To, How) ->
    [A, B] = ?config(nodes, Config),
    Holder = cluster:call(From, ?MODULE, hold, [How, To]),
    ok = await_both_old(A, B),
    ?assertEqual([To], cluster:call(From, barrel_p2p_dist_usage, nodes_in_use, [[To]])),
    ok = cluster:call(From, barrel_p2p_dist_gc, sweep_now, []),
    %% a link is seen from both sides
    case cluster:call(To, barrel_p2p_dist_usage, nodes_in_use, [[From]]) of
        [From] when How =:= link -> ok = cluster:call(To, barrel_p2p_dist_gc, sweep_now, []);
        [] -> ok = request_close(To, From)
    end,
    ?assertEqual([], [E || {nodedown, _, _} = E <- cluster:events(A) ++ cluster:events(B)]),
    true = cluster:call(From, erlang, exit, [Holder, kill]),
    true = cluster:await(From, fun() -> barrel_p2p_dist_usage:nodes_in_use([To]) =:= [] end, ?SOON),
    true = cluster:await(To, fun() -> barrel_p2p_dist_usage:nodes_in_use([From]) =:= [] end, ?SOON),
    ok = await_both_old(A, B),
    ok = cluster:call(B, barrel_p2p_dist_gc, sweep_now, []),
    ?assertEqual(idle, cluster:await_nodedown(A, B, ?SOON)),
    ?assertEqual(idle, cluster:await_nodedown(B, A, ?SOON)),
    ok = cluster:connect(A, B),
    _ = [ok = cluster:forget_events(Node) || Node <- [A, B]],
    ok.

%% Makes `Asker' request a close. Returns when `Peer' has handled the request.
request_close(Asker, Peer) ->
    ok = cluster:call(Peer, sys, log, [barrel_p2p_dist_gc, true]),
    ok = cluster:call(Asker, barrel_p2p_dist_gc, sweep_now, []),
    true = cluster:await(Peer, {?MODULE, was_asked, []}, ?SOON),
    ok = cluster:call(Peer, sys, log, [barrel_p2p_dist_gc, false]),
    %% a sweep may be running already, in which case only the next one handles the request
    _ = [ok = cluster:call(Peer, barrel_p2p_dist_gc, sweep_now, []) || _ <- [1, 2]],
    ok.

was_asked() ->
    {ok, Log} = sys:log(barrel_p2p_dist_gc, get),
    [] =/= [Event || {in, {'$gen_cast', {asked, _, _, _}}} = Event <- Log].

%% One end is configured to keep the channel longer.
the_minimum_age_of_both_ends_applies(Config) ->
    [A, B] = ?config(nodes, Config),
    _ = [
        begin
            ok = cluster:call(B, application, set_env, [barrel_p2p, dist_gc_min_age_ms, MinAge]),
            ?assertEqual(MinAge, cluster:call(B, barrel_p2p_config, get, [dist_gc_min_age_ms])),
            ok = await_both_old(A, B),
            ok = request_close(A, B)
        end
     || MinAge <- [3600000, infinity]
    ],
    ?assertEqual([], [E || {nodedown, _, _} = E <- cluster:events(A) ++ cluster:events(B)]),
    ok = cluster:call(B, application, set_env, [barrel_p2p, dist_gc_min_age_ms, ?OLD]),
    %% the refused request does not block the next one
    ok = await_both_old(A, B),
    ok = cluster:call(A, barrel_p2p_dist_gc, sweep_now, []),
    ?assertEqual(idle, cluster:await_nodedown(A, B, ?SOON)).

both_ends_may_ask_at_once(Config) ->
    [A, B] = ?config(nodes, Config),
    [
        begin
            ok = cluster:connect(A, B),
            ok = await_both_old(A, B),
            _ = cluster:parallel([
                fun() -> cluster:call(Node, barrel_p2p_dist_gc, sweep_now, []) end
             || Node <- [A, B]
            ]),
            ?assertEqual(idle, cluster:await_nodedown(A, B, ?SOON)),
            ?assertEqual(idle, cluster:await_nodedown(B, A, ?SOON))
        end
     || _ <- lists:seq(1, prove:rounds(10, 200))
    ].

%% The output processes are suspended in turn, so that the message is sent between `commit' and FIN.
a_message_that_is_lost_in_a_close_is_logged(Config) ->
    [A, B] = ?config(nodes, Config),
    IsLoss = cluster:has_text(["a message was lost", atom_to_list(B), "dist_gc_min_age_ms"]),
    ok = await_both_old(A, B),
    ?assertEqual([], lists:filter(IsLoss, cluster:logs(A))),
    ok = cluster:call(B, sys, suspend, [barrel_p2p_dist_gc]),
    ok = cluster:run(A, fun() -> await_idle_event({collect, '_'}, fun barrel_p2p_dist_gc:sweep_now/0) end),
    HoldsA = cluster:run(A, fun suspend_output/0),
    ok = cluster:run(B, fun() -> await_idle_event({checked, '_', unused}, fun() -> sys:resume(barrel_p2p_dist_gc) end) end),
    HoldsB = cluster:run(B, fun suspend_output/0),
    late = cluster:run(A, fun() -> ok = await_idle_event({word, '_', '_'}, fun() -> exit(HoldsA, kill) end), {absent, B} ! late end),
    true = cluster:call(B, erlang, exit, [HoldsB, kill]),
    ?assertEqual(idle, cluster:await_nodedown(A, B, ?SOON)),
    ?assertEqual(idle, cluster:await_nodedown(B, A, ?SOON)),
    ?assertMatch(#{level := warning}, cluster:await_log(A, IsLoss, ?SOON)).

%% Calls `Action', and waits until the only output process of this node has handled an event of this pattern.
await_idle_event(Pattern, Action) ->
    [{_, Output}] = barrel_p2p_dist_ctrl:outputs(),
    1 = erlang:trace_pattern({barrel_p2p_dist_idle, handle_event, 3}, [{[Pattern, '_', '_'], [], [{return_trace}]}], []),
    1 = erlang:trace(Output, true, [call]),
    _ = Action(),
    receive
        {trace, Output, return_from, _, _} -> 1 = erlang:trace(Output, false, [call])
    end,
    ok.

%% The output process stays suspended until the returned process exits.
suspend_output() ->
    [{_, Output}] = barrel_p2p_dist_ctrl:outputs(),
    suspension:start_holder(fun() -> erlang:suspend_process(Output) end).

%% In each round each side sends one message at a random moment around the close. A message may be lost if it enters
%% the ERTS queue of the requesting side during the round trip between the last check of that queue and the close. No
%% message arrives twice, no message handed over earlier is lost, and the next message always arrives.
closes_race_with_messages_from_both_sides(Config) ->
    [A, B] = ?config(nodes, Config),
    _ = [ok = cluster:call(Node, ?MODULE, sink, []) || Node <- [A, B]],
    Closes = prove:rounds(15, 500),
    Results = [
        cluster:call(From, ?MODULE, race, [To, Closes], 1000000)
     || {From, To} <- [{A, B}, {B, A}]
    ],
    Sum = fun(Key) -> lists:sum([maps:get(Key, Result) || Result <- Results]) end,
    Text = io_lib:format("~b closes, ~b messages, ~b lost (~b from the requester, ~b from its peer), ~b duplicated", [
        Sum(closes), Sum(sent), Sum(lost_here) + Sum(lost_there), Sum(lost_here), Sum(lost_there), Sum(twice)
    ]),
    %% The other end decides when its queue is empty. A message that enters in the microseconds before the process
    %% exits is lost: at most one per hundred closes, with a floor for short runs.
    Allowed = max(3, Sum(closes) div 100),
    Failed = Sum(twice) + max(0, Sum(lost_there) - Allowed),
    ok = prove:check("closes that race with messages", Sum(closes), fun() -> {Failed, [Text]} end),
    {comment, lists:flatten(Text)}.

%%%===================================================================
%%% Cases with their own nodes
%%%===================================================================

%% One node calls all others. After a while only the channel that it still uses is open.
only_channels_in_use_stay_open(Config) ->
    Cluster = ?config(cluster, Config),
    Env = [{dist_gc_min_age_ms, 500}, {dist_gc_sweep_period_ms, 100}, {active_size, 3}, {small_cluster_size, 0}],
    [A, B | _] = Nodes = start(Cluster, [a, b, c, d, e, f], Env, []),
    Others = Nodes -- [A],
    {Holder, [_ | _]} =
        {cluster:call(A, ?MODULE, hold, [monitor, B]), [pong = cluster:ping(A, Node) || Node <- Others]},
    ?assert(is_pid(Holder)),
    %% the monitored node stays connected; the other channels close on both sides
    true = cluster:await(A, fun() -> nodes(connected) =:= [B] end, ?SOON),
    _ = [true = cluster:await(Node, fun() -> nodes(connected) =:= [] end, ?SOON) || Node <- Others -- [B]],
    %% membership is unchanged
    ?assertEqual(lists:sort(Nodes), cluster:call(A, barrel_p2p, members, [])),
    ?assertEqual([pong || _ <- Others], [cluster:ping(A, Node) || Node <- Others]).

with_connect_all_nothing_is_closed_and_global_and_pg_work(Config) ->
    Cluster = ?config(cluster, Config),
    Kernel = [{connect_all, true}, {prevent_overlapping_partitions, false}],
    [A, B, C, D] = Nodes = start(Cluster, [a, b, c, d], [{dist_gc_min_age_ms, ?OLD} | ?MANUAL_SWEEP], Kernel),
    %% one connection each is enough: global makes the rest
    _ = [ok = cluster:connect(Node, A) || Node <- [B, C, D]],
    _ = [true = cluster:await(Node, {?MODULE, is_connected_to, [lists:sort(Nodes -- [Node])]}, ?SOON) || Node <- Nodes],
    _ = [ok = await_both_old(Node, Other) || Node <- Nodes, Other <- Nodes, Node < Other],
    _ = [ok = cluster:call(Node, barrel_p2p_dist_gc, sweep_now, []) || Node <- Nodes ++ Nodes],
    ?assertEqual([], [E || Node <- Nodes, {nodedown, _, _} = E <- cluster:events(Node)]),
    Pid = cluster:call(B, erlang, whereis, [kernel_sup]),
    _ = [ok = cluster:call(Node, global, sync, []) || Node <- Nodes],
    yes = cluster:call(B, global, register_name, [some_name, Pid]),
    _ = [{ok, _} = cluster:call(Node, pg, start, [pg_of_test]) || Node <- Nodes],
    ok = cluster:call(C, pg, join, [pg_of_test, group, cluster:call(C, erlang, whereis, [init])]),
    [
        begin
            ?assertEqual(Pid, cluster:call(Node, global, whereis_name, [some_name])),
            true = cluster:await(Node, fun() -> length(pg:get_members(pg_of_test, group)) =:= 1 end, ?SOON)
        end
     || Node <- Nodes
    ],
    %% a flag has chosen the full mesh
    [] = [E || #{msg := {report, #{finding := full_mesh}}} = E <- cluster:logs(A)].

with_dist_auto_connect_nothing_is_closed(Config) ->
    Cluster = ?config(cluster, Config),
    Env = [{dist_gc_min_age_ms, ?OLD} | ?MANUAL_SWEEP],
    [A, B] = start(Cluster, [a, b], Env, [{dist_auto_connect, once}]),
    ok = cluster:connect(A, B),
    ok = await_both_old(A, B),
    _ = [ok = cluster:call(Node, barrel_p2p_dist_gc, sweep_now, []) || Node <- [A, B, A, B]],
    ?assertEqual([B], cluster:call(A, erlang, nodes, [])),
    [_] = [E || #{msg := {report, #{finding := auto_connect}}} = E <- cluster:logs(A)].

%%%===================================================================
%%% On the nodes
%%%===================================================================

%% @doc Spawns a process that holds a link or monitor to `Node'.
-spec hold(link | monitor | monitor_by_name, node()) -> pid().
hold(How, Node) ->
    Parent = self(),
    {Pid, Monitor} = spawn_monitor(fun() ->
        %% not rpc: its call would be a monitor as well
        ok = link_or_monitor(How, Node),
        Parent ! {self(), holds},
        receive
            never -> ok
        end
    end),
    receive
        {Pid, holds} ->
            true = erlang:demonitor(Monitor, [flush]),
            Pid;
        {'DOWN', Monitor, process, Pid, Reason} ->
            error(Reason)
    end.

link_or_monitor(link, Node) ->
    Other = spawn_link(Node, timer, sleep, [infinity]),
    true = is_pid(Other),
    ok;
link_or_monitor(monitor, Node) ->
    Other = spawn(Node, timer, sleep, [infinity]),
    _ = erlang:monitor(process, Other),
    ok;
link_or_monitor(monitor_by_name, Node) ->
    _ = erlang:monitor(process, {init, Node}),
    ok.

-spec counts_if_old(node()) -> [barrel_p2p_dist_ctrl:counts()].
counts_if_old(Node) ->
    [
        Counts
     || #{node := N, silent_ms := Silent, counts := Counts} <- barrel_p2p_dist_ctrl:channels(),
        N =:= Node,
        Silent >= ?OLD
    ].

-spec is_connected_to([node()]) -> boolean().
is_connected_to(Nodes) ->
    lists:sort(nodes()) =:= Nodes.

-spec has_members([node()]) -> boolean().
has_members(Members) ->
    barrel_p2p:members() =:= Members.

%% @doc Starts a server that records the numbers it receives, and sends one on request.
-spec sink() -> ok.
sink() ->
    Parent = self(),
    Pid = spawn(fun() ->
        true = register(sink, self()),
        Parent ! {self(), registered},
        sink_loop([], #{})
    end),
    receive
        {Pid, registered} -> ok
    end.

sink_loop(Got, Senders) ->
    receive
        {number, N} ->
            sink_loop([N | Got], Senders);
        {'$gen_call', {Caller, _} = From, {go, N, Us}} ->
            To = {sink, node(Caller)},
            Sender = spawn_monitor(fun() ->
                spin(Us),
                To ! {number, N}
            end),
            gen_server:reply(From, ok),
            sink_loop(Got, Senders#{N => Sender});
        {'$gen_call', From, {taken, N}} ->
            %% by now the number has arrived or is lost
            {Mine, Rest} = lists:partition(fun(Number) -> Number =:= N end, Got),
            gen_server:reply(From, length(Mine)),
            sink_loop(Rest, Senders);
        {'$gen_call', From, {sent, N}} ->
            case Senders of
                #{N := {Pid, Monitor}} ->
                    receive
                        {'DOWN', Monitor, process, Pid, normal} -> ok
                    end;
                #{} ->
                    ok
            end,
            gen_server:reply(From, ok),
            sink_loop(Got, maps:remove(N, Senders))
    end.

%% @doc Closes the channel to `Other' `Closes' times, each time racing with one message in each direction.
-spec race(node(), pos_integer()) -> map().
race(Other, Closes) ->
    ok = net_kernel:monitor_nodes(true, [nodedown_reason]),
    Zero = #{closes => 0, sent => 0, lost_here => 0, lost_there => 0, twice => 0},
    Result = race(Other, Closes, ?FIRST_SPAN_US, Zero),
    ok = net_kernel:monitor_nodes(false, [nodedown_reason]),
    Result.

%% Each message is sent within `SpanUs' after the sweep.
race(_Other, Closes, _SpanUs, #{closes := Done} = Result) when Done >= Closes ->
    Result;
race(Other, Closes, SpanUs, #{closes := Done, sent := Sent} = Result) ->
    N = erlang:unique_integer([positive]),
    ok = call_with_retry({sink, Other}, {go, N, ?OLD * 1000 + rand:uniform(SpanUs)}),
    ok = await_old(Other),
    ok = barrel_p2p_dist_gc:sweep_now(),
    spin(rand:uniform(SpanUs)),
    {sink, Other} ! {number, N},
    Arrived = call_with_retry({sink, Other}, {taken, N}),
    ok = call_with_retry({sink, Other}, {sent, N}),
    Received = call_with_retry(sink, {taken, N}),
    Closed = count_closes(Other, 0),
    race(Other, Closes, adapt_span(SpanUs, Closed), Result#{
        closes := Done + Closed,
        sent := Sent + 2,
        lost_here := maps:get(lost_here, Result) + max(0, 1 - Arrived),
        lost_there := maps:get(lost_there, Result) + max(0, 1 - Received),
        twice := maps:get(twice, Result) + max(0, Arrived - 1) + max(0, Received - 1)
    }).

%% An early message cancels the close. The span follows the time that a close takes on this machine, so that about half
%% of the rounds close.
adapt_span(SpanUs, _Closed = 0) -> ceil(SpanUs * 1.25);
adapt_span(SpanUs, _Closed) -> ceil(SpanUs / 1.25).

count_closes(Other, Count) ->
    receive
        {nodedown, Other, Info} ->
            idle = proplists:get_value(nodedown_reason, Info),
            count_closes(Other, Count + 1);
        {nodeup, Other, _} ->
            count_closes(Other, Count)
    after 0 -> Count
    end.

%% Repeats a call that fails because the channel closes.
call_with_retry(Name, Request) ->
    try
        gen_server:call(Name, Request, infinity)
    catch
        exit:{{nodedown, _}, _} -> call_with_retry(Name, Request);
        exit:{noconnection, _} -> call_with_retry(Name, Request)
    end.

%% Waits until the channel is idle or closed.
await_old(Other) ->
    case [S || #{node := N, silent_ms := S} <- barrel_p2p_dist_ctrl:channels(), N =:= Other] of
        [Silent] when Silent < ?OLD ->
            receive
            after 1 -> await_old(Other)
            end;
        _ ->
            ok
    end.

spin(Us) ->
    spin_until(erlang:monotonic_time(microsecond) + Us).

spin_until(Until) ->
    case erlang:monotonic_time(microsecond) < Until of
        true -> spin_until(Until);
        false -> ok
    end.

%%%===================================================================
%%% Internal
%%%===================================================================

%% Starts nodes and waits until all are members of one cluster.
start(Cluster, [First | Names], Env, Kernel) ->
    A = cluster:start(Cluster, First, #{start_app => true, env => Env, kernel => Kernel}),
    Nodes = [
        A
        | [
            cluster:start(Cluster, Name, #{start_app => true, env => [{contact_nodes, [A]} | Env], kernel => Kernel})
         || Name <- Names
        ]
    ],
    Members = lists:sort(Nodes),
    _ = [true = cluster:await(Node, {?MODULE, has_members, [Members]}, ?SOON) || Node <- Nodes],
    Nodes.

%% Waits until both ends count the channel as idle, and no message is on its way.
await_both_old(A, B) ->
    ok = cluster:await_rpc_hello(A, B),
    AreOld = fun() ->
        case [cluster:call(On, ?MODULE, counts_if_old, [Of]) || {On, Of} <- [{A, B}, {B, A}]] of
            [[{ToA, ToB}], [{ToB, ToA}]] -> true;
            Counts -> Counts
        end
    end,
    true = cluster:poll(AreOld, ?SOON, 10),
    ok.
