%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The steps of a soak on {@link barrel_p2p_soak_machines}, whatever its application is.
%%% They run in the driver, and raise if they do not end in time.
-module(barrel_p2p_soak_steps).

-export([record/3, run_rounds/3, run_event/2, begin_fault/3, end_fault/3]).
-export([await_cluster/1, await/3, for_all/2, now_ms/0]).

-export_type([fault/0]).

-import(barrel_p2p_soak_deploys, [announce/1, measure/3, shuffle/1]).

-define(MACHINES, barrel_p2p_soak_machines).
-define(RECORDS, barrel_p2p_soak_records).

-define(START_GAP_MS, 3000).
%% The limit of each step. Most of it is a margin for a loaded machine.
-define(WAIT_MS, 100000).
-define(POLL_MS, 250).

-type machines() :: ?MACHINES:machines().
-type fault() :: netsplit | cut_inbound | cut_outbound | pause | kill.

%%%===================================================================
%%% A run
%%%===================================================================

%% @doc Runs the phases, stops the machines, writes `journal.txt', and returns the records.
-spec record([fun(() -> ok)], machines(), Dir :: file:filename()) -> [?RECORDS:entry()].
record(Phases, Machines, Dir) ->
    ok = ?RECORDS:open(Dir),
    lists:foreach(fun record_failure/1, Phases),
    record_failure(fun() -> ?MACHINES:stop(Machines) end),
    ok = ?RECORDS:write_text(filename:join(Dir, "journal.txt")),
    ?RECORDS:read().

%% The records are judged also after a failed step.
record_failure(Step) ->
    try
        Step()
    catch
        Class:Reason:Stack -> ?RECORDS:write({failed, {Class, Reason, Stack}})
    end.

%% @doc Runs the event `start', and then rounds with each event once. The first round always ends.
-spec run_rounds([atom()], Ms :: pos_integer(), fun((atom()) -> ok)) -> ok.
run_rounds(Events, Ms, RunEvent) ->
    Deadline = now_ms() + Ms,
    lists:foreach(RunEvent, [start | shuffle(Events)]),
    run_until(Deadline, [], Events, RunEvent).

run_until(Deadline, Round, Events, RunEvent) ->
    case {now_ms() < Deadline, Round} of
        {false, _} ->
            ok;
        {true, []} ->
            run_until(Deadline, shuffle(Events), Events, RunEvent);
        {true, [Event | Rest]} ->
            ok = RunEvent(Event),
            run_until(Deadline, Rest, Events, RunEvent)
    end.

%%%===================================================================
%%% Events of all nodes
%%%===================================================================

-spec run_event(start | kill_all | stop_all | restart_together | deploy, machines()) -> ok.
run_event(start, Machines) ->
    with_gaps(announce_order(start, Machines), fun(Node) -> ?MACHINES:boot(Machines, Node) end);
run_event(kill_all, Machines) ->
    announce({kill_all}),
    begin_fault(kill, ?MACHINES:nodes(Machines), Machines),
    run_event(start, Machines);
run_event(stop_all, Machines) ->
    with_gaps(announce_order(stop_all, Machines), fun stop/1),
    run_event(start, Machines);
run_event(restart_together, Machines) ->
    announce({restart_together}),
    begin_fault(kill, ?MACHINES:nodes(Machines), Machines),
    end_fault(kill, ?MACHINES:nodes(Machines), Machines);
run_event(deploy, Machines) ->
    lists:foreach(fun(Node) -> redeploy(Node, Machines) end, announce_order(deploy, Machines)).

announce_order(Event, Machines) ->
    Order = shuffle(?MACHINES:nodes(Machines)),
    announce({Event, Order}),
    Order.

stop(Node) ->
    measure(stop, Node, fun() -> cluster:stop(Node, sigterm) end).

%% Only `drain' and `ready' pace a deploy.
redeploy(Node, Machines) ->
    Drain = fun() -> cluster:call(Node, barrel_p2p, drain, [#{timeout => ?WAIT_MS}]) end,
    {ok, Open} = measure(drain, Node, Drain),
    ok = ?RECORDS:write({drained, Node, Open}),
    stop(Node),
    ok = ?MACHINES:boot(Machines, Node),
    await_ready(Node).

%% Begins the steps in order, with random gaps. A step does not wait for the previous one.
with_gaps(Nodes, Step) ->
    Schedule = fun(Node, Ms) -> {{Node, Ms}, Ms + rand:uniform(?START_GAP_MS)} end,
    {Delays, _} = lists:mapfoldl(Schedule, 0, Nodes),
    for_all(Delays, fun({Node, Ms}) ->
        timer:sleep(Ms),
        Step(Node)
    end).

%%%===================================================================
%%% Faults
%%%===================================================================

%% @doc Causes a fault, and records the times between which it took effect.
-spec begin_fault(fault(), Victims :: [node()], machines()) -> ok.
begin_fault(Fault, Victims, Machines) ->
    Began = now_ms(),
    apply_fault(Fault, Victims, Machines),
    ?RECORDS:write({fault, Fault, Victims, Began}).

apply_fault(pause, Victims, _Machines) ->
    for_all(Victims, fun(Node) -> cluster:signal(Node, "STOP") end);
apply_fault(kill, Victims, _Machines) ->
    for_all(Victims, fun cluster:kill/1);
apply_fault(Cut, Victims, Machines) ->
    ?MACHINES:cut(Machines, directions(Cut, Victims, ?MACHINES:nodes(Machines) -- Victims)).

-spec end_fault(fault(), Victims :: [node()], machines()) -> ok.
end_fault(pause, Victims, _Machines) ->
    for_all(Victims, fun(Node) -> cluster:signal(Node, "CONT") end);
end_fault(kill, Victims, Machines) ->
    for_all(Victims, fun(Node) -> ?MACHINES:boot(Machines, Node) end);
end_fault(_Cut, _Victims, Machines) ->
    ?MACHINES:heal(Machines).

directions(cut_outbound, Victims, Others) ->
    [{From, To} || From <- Victims, To <- Others];
directions(cut_inbound, Victims, Others) ->
    [{From, To} || From <- Others, To <- Victims];
directions(netsplit, Victims, Others) ->
    directions(cut_outbound, Victims, Others) ++ directions(cut_inbound, Victims, Others).

%%%===================================================================
%%% Waiting
%%%===================================================================

%% @doc Waits until the nodes know each other and are ready.
-spec await_cluster([node()]) -> ok.
await_cluster(Nodes) ->
    for_all(Nodes, fun(Node) -> await(Node, members, {barrel_p2p_test_node, knows, [Nodes]}) end),
    for_all(Nodes, fun await_ready/1).

await_ready(Node) ->
    await(Node, ready, fun() ->
        case barrel_p2p:ready() of
            ok -> true;
            {error, Reasons} -> Reasons
        end
    end).

%% @doc Polls a condition on a node, and records how long that took.
-spec await(node(), What :: atom(), barrel_p2p_test_cluster:condition()) -> true | {ok, term()}.
await(Node, What, Condition) ->
    Poll = fun() -> cluster:call(Node, cluster, poll, [Condition, ?WAIT_MS, ?POLL_MS]) end,
    case measure(What, Node, Poll) of
        {late, Last} -> error({timeout, What, Node, Last});
        Result -> Result
    end.

%% @doc Runs a step for all elements at once.
-spec for_all([Element], fun((Element) -> term())) -> ok.
for_all(Elements, Step) ->
    _ = cluster:parallel([fun() -> Step(Element) end || Element <- Elements]),
    ok.

%% @doc Reads the clock of the records.
-spec now_ms() -> integer().
now_ms() ->
    os:system_time(millisecond).
