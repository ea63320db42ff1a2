%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The collector of idle distribution channels, and the full mesh that knows none.
%%%
%%% A channel is old after some milliseconds here. What the collector does by itself is
%%% switched off by a long period; the cases call `sweep_now/0'. Where a channel has to
%%% stay, it is looked at after it was old and both ends have swept: a sweep that has
%%% answered has asked whom it wanted to ask, and nobody may have been asked.
-module(idle_SUITE).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

%% Common Test
-export([all/0, groups/0, suite/0, init_per_group/2, end_per_group/2, init_per_testcase/2, end_per_testcase/2]).
%% Two nodes
-export([
    an_idle_channel_is_closed_by_agreement/1,
    a_link_keeps_the_channel/1,
    a_monitor_keeps_the_channel/1,
    a_monitor_by_name_keeps_the_channel/1,
    a_scope_of_pg_keeps_the_channel/1,
    the_age_of_both_ends_counts/1,
    both_ends_may_ask_at_once/1,
    closes_race_with_messages_from_both_sides/1
]).
%% More
-export([
    nodes_are_bounded_by_who_is_addressed/1,
    with_connect_all_nothing_is_closed_and_global_and_pg_work/1,
    with_dist_auto_connect_nothing_is_closed/1
]).
%% On the nodes
-export([hold/2, is_old/1, was_asked/0, sees/1, sink/0, race/2, knows/1]).

-define(SOON, 60000).
%% An hour: only sweep_now/0 sweeps.
-define(BY_HAND, [{dist_gc_sweep_period_ms, 3600000}]).
-define(OLD, 20).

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
            the_age_of_both_ends_counts,
            both_ends_may_ask_at_once,
            closes_race_with_messages_from_both_sides
        ]},
        {process_controller, [], [
            an_idle_channel_is_closed_by_agreement,
            a_link_keeps_the_channel,
            both_ends_may_ask_at_once,
            closes_race_with_messages_from_both_sides
        ]},
        {more, [], [
            nodes_are_bounded_by_who_is_addressed,
            with_connect_all_nothing_is_closed_and_global_and_pg_work,
            with_dist_auto_connect_nothing_is_closed
        ]}
    ].

init_per_group(Group, Config) when Group =/= more ->
    Cluster = cluster:new(Config),
    [A, B] = start(Cluster, [a, b], [{dist_gc_min_age_ms, ?OLD} | ?BY_HAND], []),
    [{cluster, Cluster}, {nodes, [A, B]} | Config];
init_per_group(more, Config) ->
    Config.

end_per_group(Group, Config) when Group =/= more ->
    cluster:stop(?config(cluster, Config));
end_per_group(more, _Config) ->
    ok.

init_per_testcase(_Case, Config) ->
    case ?config(nodes, Config) of
        undefined ->
            [{of_case, cluster:new(Config)} | Config];
        [A, B] ->
            ok = cluster:connect(A, B),
            _ = [ok = cluster:forget_events(Node) || Node <- [A, B]],
            Config
    end.

end_per_testcase(_Case, Config) ->
    case ?config(of_case, Config) of
        undefined -> ok;
        Cluster -> cluster:stop(Cluster)
    end.

%%%===================================================================
%%% Two nodes
%%%===================================================================

an_idle_channel_is_closed_by_agreement(Config) ->
    [A, B] = ?config(nodes, Config),
    ok = old(A, B),
    ok = cluster:call(A, barrel_p2p_dist_gc, sweep_now, []),
    ?assertEqual(idle, cluster:await_nodedown(A, B, ?SOON)),
    ?assertEqual(idle, cluster:await_nodedown(B, A, ?SOON)),
    %% whoever addresses the other opens another one
    ?assertEqual(pong, cluster:ping(B, A)),
    ?assertEqual([B], cluster:call(A, erlang, nodes, [])).

a_link_keeps_the_channel(Config) ->
    [A, B] = ?config(nodes, Config),
    [kept_while(Config, From, To, link) || {From, To} <- [{A, B}, {B, A}]].

a_monitor_keeps_the_channel(Config) ->
    [A, B] = ?config(nodes, Config),
    [kept_while(Config, From, To, monitor) || {From, To} <- [{A, B}, {B, A}]].

a_monitor_by_name_keeps_the_channel(Config) ->
    [A, B] = ?config(nodes, Config),
    [kept_while(Config, From, To, monitor_by_name) || {From, To} <- [{A, B}, {B, A}]].

%% The processes of a scope monitor each other, so an idle channel stays open and its members stay in the group.
a_scope_of_pg_keeps_the_channel(Config) ->
    Nodes = [A, B] = ?config(nodes, Config),
    Scopes = [element(2, {ok, _} = cluster:call(Node, pg, start, [pg_of_two])) || Node <- Nodes],
    Member = cluster:call(B, erlang, whereis, [init]),
    ok = cluster:call(B, pg, join, [pg_of_two, group, Member]),
    true = cluster:await_equal(A, {pg, get_members, [pg_of_two, group]}, [Member], ?SOON),
    ok = old(A, B),
    ?assertEqual([[B], [A]], [cluster:call(Who, barrel_p2p_dist_look, held, [[Whom]]) || {Who, Whom} <- [{A, B}, {B, A}]]),
    [ok = cluster:call(Node, barrel_p2p_dist_gc, sweep_now, []) || Node <- Nodes ++ Nodes],
    ?assertEqual([Member], cluster:call(A, pg, get_members, [pg_of_two, group])),
    ?assertEqual([], [Event || {nodedown, _, _} = Event <- cluster:events(A)]),
    [true = cluster:call(Node, erlang, exit, [Scope, kill]) || {Node, Scope} <- lists:zip(Nodes, Scopes)].

%% Whoever holds on finds the tie, also when the other end asks; the channel goes with the tie.
kept_while(Config, From, To, How) ->
    [A, B] = ?config(nodes, Config),
    Holder = cluster:call(From, ?MODULE, hold, [How, To]),
    ok = old(A, B),
    ?assertEqual([To], cluster:call(From, barrel_p2p_dist_look, held, [[To]])),
    ok = cluster:call(From, barrel_p2p_dist_gc, sweep_now, []),
    %% a link is seen from both sides
    case cluster:call(To, barrel_p2p_dist_look, held, [[From]]) of
        [From] when How =:= link -> ok = cluster:call(To, barrel_p2p_dist_gc, sweep_now, []);
        [] -> ok = ask(To, From)
    end,
    ?assertEqual([], [E || {nodedown, _, _} = E <- cluster:events(A) ++ cluster:events(B)]),
    true = cluster:call(From, erlang, exit, [Holder, kill]),
    true = cluster:await(From, fun() -> barrel_p2p_dist_look:held([To]) =:= [] end, ?SOON),
    true = cluster:await(To, fun() -> barrel_p2p_dist_look:held([From]) =:= [] end, ?SOON),
    ok = old(A, B),
    ok = cluster:call(B, barrel_p2p_dist_gc, sweep_now, []),
    ?assertEqual(idle, cluster:await_nodedown(A, B, ?SOON)),
    ?assertEqual(idle, cluster:await_nodedown(B, A, ?SOON)),
    ok = cluster:connect(A, B),
    _ = [ok = cluster:forget_events(Node) || Node <- [A, B]],
    ok.

%% Returns when the other end has looked.
ask(Who, Whom) ->
    ok = cluster:call(Whom, sys, log, [barrel_p2p_dist_gc, true]),
    ok = cluster:call(Who, barrel_p2p_dist_gc, sweep_now, []),
    true = cluster:await(Whom, {?MODULE, was_asked, []}, ?SOON),
    ok = cluster:call(Whom, sys, log, [barrel_p2p_dist_gc, false]),
    %% a round may be under way, and the question is for the next
    _ = [ok = cluster:call(Whom, barrel_p2p_dist_gc, sweep_now, []) || _ <- [1, 2]],
    ok.

was_asked() ->
    {ok, Log} = sys:log(barrel_p2p_dist_gc, get),
    [] =/= [Event || {in, {'$gen_cast', {asked, _, _, _}}} = Event <- Log].

%% The operator of one end wants to keep it.
the_age_of_both_ends_counts(Config) ->
    [A, B] = ?config(nodes, Config),
    ok = cluster:call(B, application, set_env, [barrel_p2p, dist_gc_min_age_ms, 3600000]),
    ok = old(A, B),
    ok = ask(A, B),
    ?assertEqual([], [E || {nodedown, _, _} = E <- cluster:events(A) ++ cluster:events(B)]),
    ok = cluster:call(B, application, set_env, [barrel_p2p, dist_gc_min_age_ms, ?OLD]),
    %% and nobody is left waiting for an answer
    ok = old(A, B),
    ok = cluster:call(A, barrel_p2p_dist_gc, sweep_now, []),
    ?assertEqual(idle, cluster:await_nodedown(A, B, ?SOON)).

both_ends_may_ask_at_once(Config) ->
    [A, B] = ?config(nodes, Config),
    [
        begin
            ok = cluster:connect(A, B),
            ok = old(A, B),
            _ = cluster:at_once([
                fun() -> cluster:call(Node, barrel_p2p_dist_gc, sweep_now, []) end
             || Node <- [A, B]
            ]),
            ?assertEqual(idle, cluster:await_nodedown(A, B, ?SOON)),
            ?assertEqual(idle, cluster:await_nodedown(B, A, ?SOON))
        end
     || _ <- lists:seq(1, prove:rounds(10, 200))
    ].

%% In each round each side sends one message at a random moment around the close. What may
%% be lost is a message that entered the queue of ERTS on the side that asked, in the
%% round trip between its last look into that queue and the end. Nothing comes twice,
%% nothing that was handed over before is lost, and the next message always arrives.
closes_race_with_messages_from_both_sides(Config) ->
    [A, B] = ?config(nodes, Config),
    _ = [ok = cluster:call(Node, ?MODULE, sink, []) || Node <- [A, B]],
    Closes = prove:rounds(15, 500),
    Results = [
        cluster:call(From, ?MODULE, race, [To, Closes], 1000000)
     || {From, To} <- [{A, B}, {B, A}]
    ],
    Sum = fun(Key) -> lists:sum([maps:get(Key, Result) || Result <- Results]) end,
    Text = io_lib:format("~b closes, ~b messages, ~b lost (~b of who asked, ~b of the other), ~b came twice", [
        Sum(closes), Sum(sent), Sum(lost_here) + Sum(lost_there), Sum(lost_here), Sum(lost_there), Sum(twice)
    ]),
    %% the other end decides, with an empty queue: what enters it in the microseconds before the
    %% process ends is one message in a hundred closes, at most; of a few closes chance may take more
    Allowed = max(3, Sum(closes) div 100),
    Failed = Sum(twice) + max(0, Sum(lost_there) - Allowed),
    ok = prove:check("closes that race with messages", Sum(closes), fun() -> {Failed, [Text]} end),
    {comment, lists:flatten(Text)}.

%%%===================================================================
%%% More
%%%===================================================================

%% All are called from one, and after a while it is connected to those that it still calls.
nodes_are_bounded_by_who_is_addressed(Config) ->
    Cluster = ?config(of_case, Config),
    Env = [{dist_gc_min_age_ms, 500}, {dist_gc_sweep_period_ms, 100}, {active_size, 3}, {small_cluster_size, 0}],
    [A, B | _] = Nodes = start(Cluster, [a, b, c, d, e, f], Env, []),
    Others = Nodes -- [A],
    {Holder, [_ | _]} =
        {cluster:call(A, ?MODULE, hold, [monitor, B]), [pong = cluster:ping(A, Node) || Node <- Others]},
    ?assert(is_pid(Holder)),
    %% the one that is held on to stays, the others go, on both sides
    true = cluster:await(A, fun() -> nodes(connected) =:= [B] end, ?SOON),
    _ = [true = cluster:await(Node, fun() -> nodes(connected) =:= [] end, ?SOON) || Node <- Others -- [B]],
    %% the cluster is as it was
    ?assertEqual(lists:sort(Nodes), cluster:call(A, barrel_p2p, members, [])),
    ?assertEqual([pong || _ <- Others], [cluster:ping(A, Node) || Node <- Others]).

with_connect_all_nothing_is_closed_and_global_and_pg_work(Config) ->
    Cluster = ?config(of_case, Config),
    Kernel = [{connect_all, true}, {prevent_overlapping_partitions, false}],
    [A, B, C, D] = Nodes = start(Cluster, [a, b, c, d], [{dist_gc_min_age_ms, ?OLD} | ?BY_HAND], Kernel),
    %% one connection each is enough: global makes the rest
    _ = [ok = cluster:connect(Node, A) || Node <- [B, C, D]],
    _ = [true = cluster:await(Node, {?MODULE, sees, [lists:sort(Nodes -- [Node])]}, ?SOON) || Node <- Nodes],
    _ = [ok = old(Node, Other) || Node <- Nodes, Other <- Nodes, Node < Other],
    _ = [ok = cluster:call(Node, barrel_p2p_dist_gc, sweep_now, []) || Node <- Nodes ++ Nodes],
    ?assertEqual([], [E || Node <- Nodes, {nodedown, _, _} = E <- cluster:events(Node)]),
    Pid = cluster:call(B, erlang, whereis, [kernel_sup]),
    _ = [ok = cluster:call(Node, global, sync, []) || Node <- Nodes],
    yes = cluster:call(B, global, register_name, [somebody, Pid]),
    _ = [{ok, _} = cluster:call(Node, pg, start, [pg_of_test]) || Node <- Nodes],
    ok = cluster:call(C, pg, join, [pg_of_test, group, cluster:call(C, erlang, whereis, [init])]),
    [
        begin
            ?assertEqual(Pid, cluster:call(Node, global, whereis_name, [somebody])),
            true = cluster:await(Node, fun() -> length(pg:get_members(pg_of_test, group)) =:= 1 end, ?SOON)
        end
     || Node <- Nodes
    ],
    %% it says so once
    [_] = [E || #{msg := {report, #{finding := full_mesh}}} = E <- cluster:logs(A)].

with_dist_auto_connect_nothing_is_closed(Config) ->
    Cluster = ?config(of_case, Config),
    Env = [{dist_gc_min_age_ms, ?OLD} | ?BY_HAND],
    [A, B] = start(Cluster, [a, b], Env, [{dist_auto_connect, once}]),
    ok = cluster:connect(A, B),
    ok = old(A, B),
    _ = [ok = cluster:call(Node, barrel_p2p_dist_gc, sweep_now, []) || Node <- [A, B, A, B]],
    ?assertEqual([B], cluster:call(A, erlang, nodes, [])),
    [_] = [E || #{msg := {report, #{finding := auto_connect}}} = E <- cluster:logs(A)].

%%%===================================================================
%%% On the nodes
%%%===================================================================

%% @doc A process that holds on to a node.
-spec hold(link | monitor | monitor_by_name, node()) -> pid().
hold(How, Node) ->
    Parent = self(),
    {Pid, Monitor} = spawn_monitor(fun() ->
        %% not rpc: its call would be a monitor as well
        ok = tie(How, Node),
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

tie(link, Node) ->
    Other = spawn_link(Node, timer, sleep, [infinity]),
    true = is_pid(Other),
    ok;
tie(monitor, Node) ->
    Other = spawn(Node, timer, sleep, [infinity]),
    _ = erlang:monitor(process, Other),
    ok;
tie(monitor_by_name, Node) ->
    _ = erlang:monitor(process, {init, Node}),
    ok.

-spec is_old(node()) -> boolean().
is_old(Node) ->
    [] =/= [C || #{node := N, silent_ms := Silent} = C <- barrel_p2p_dist_ctrl:channels(), N =:= Node, Silent >= ?OLD].

-spec sees([node()]) -> boolean().
sees(Nodes) ->
    lists:sort(nodes()) =:= Nodes.

-spec knows([node()]) -> boolean().
knows(Members) ->
    barrel_p2p:members() =:= Members.

%% @doc A server that keeps the numbers that it was sent, and sends one when it is told to.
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
            %% what was sent before this is there by now, or lost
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

%% @doc Closes the channel to a node so often, each time with a message from here and one from there.
-spec race(node(), pos_integer()) -> map().
race(Other, Closes) ->
    ok = net_kernel:monitor_nodes(true, [nodedown_reason]),
    Zero = #{closes => 0, sent => 0, lost_here => 0, lost_there => 0, twice => 0},
    Result = race(Other, Closes, erlang:unique_integer([positive]), Zero),
    ok = net_kernel:monitor_nodes(false, [nodedown_reason]),
    Result.

race(_Other, Closes, _N, #{closes := Done} = Result) when Done >= Closes ->
    Result;
race(Other, Closes, N, #{closes := Done, sent := Sent} = Result) ->
    %% how long an undisturbed close takes now says when a message meets one
    Us = undisturbed(Other),
    ok = certain({sink, Other}, {go, N, ?OLD * 1000 + rand:uniform(2 * Us)}),
    ok = await_old(Other),
    ok = barrel_p2p_dist_gc:sweep_now(),
    spin(rand:uniform(2 * Us)),
    {sink, Other} ! {number, N},
    Arrived = certain({sink, Other}, {taken, N}),
    ok = certain({sink, Other}, {sent, N}),
    Came = certain(sink, {taken, N}),
    race(Other, Closes, N + 1, Result#{
        closes := Done + closed(Other, 0),
        sent := Sent + 2,
        lost_here := maps:get(lost_here, Result) + max(0, 1 - Arrived),
        lost_there := maps:get(lost_there, Result) + max(0, 1 - Came),
        twice := maps:get(twice, Result) + max(0, Arrived - 1) + max(0, Came - 1)
    }).

%% Microseconds from the end of a sweep to the end of the channel.
undisturbed(Other) ->
    _ = certain({sink, Other}, {taken, 0}),
    %% of rounds before
    _ = closed(Other, 0),
    ok = await_old(Other),
    ok = barrel_p2p_dist_gc:sweep_now(),
    Began = erlang:monotonic_time(microsecond),
    case await_idle(Other) of
        idle -> max(200, erlang:monotonic_time(microsecond) - Began);
        %% the other end found it young, by some milliseconds
        kept -> undisturbed(Other)
    end.

await_idle(Other) ->
    receive
        {nodedown, Other, Info} ->
            idle = proplists:get_value(nodedown_reason, Info),
            idle
    after 1000 -> kept
    end.

closed(Other, Count) ->
    receive
        {nodedown, Other, Info} ->
            idle = proplists:get_value(nodedown_reason, Info),
            closed(Other, Count + 1);
        {nodeup, Other, _} ->
            closed(Other, Count)
    after 0 -> Count
    end.

%% A call that meets the end of a channel is told so.
certain(Name, Request) ->
    try
        gen_server:call(Name, Request, infinity)
    catch
        exit:{{nodedown, _}, _} -> certain(Name, Request);
        exit:{noconnection, _} -> certain(Name, Request)
    end.

%% Or gone, or used by the message of the other side.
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

%% Members of one cluster that know each other.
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
    _ = [true = cluster:await(Node, {?MODULE, knows, [Members]}, ?SOON) || Node <- Nodes],
    Nodes.

%% The channel between them has been silent for long enough, as both ends see it.
old(A, B) ->
    ok = cluster:introduced(A, B),
    true = cluster:await(A, {?MODULE, is_old, [B]}, ?SOON),
    true = cluster:await(B, {?MODULE, is_old, [A]}, ?SOON),
    ok.
