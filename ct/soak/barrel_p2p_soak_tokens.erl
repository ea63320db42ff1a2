%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The soak of tokens: they expire, are revoked and are renewed, and clocks are two hours off. A
%%% round has each event once with a network partition and once without.
%%%
%%% The clocks differ, so only the order of the records counts.
-module(barrel_p2p_soak_tokens).

-export([run/1]).

-define(CLUSTER, barrel_p2p_test_cluster).
-define(RECORDS, barrel_p2p_soak_records).
-define(NODES, 5).
-define(SHORT_TOKEN, #{ttl => 8}).
%% From the start of an event until its reminders are due. A second leader would be elected in that time.
-define(DUE_MS, 28000).
%% A cancellation that is this much before the due time has reached all connected nodes.
-define(SPREAD_MS, 3000).
-define(PROBE_MS, 200).

%% @doc Runs at least one round.
run(#{seed := Seed, dir := Dir, ms := Ms}) ->
    _ = rand:seed(exsss, Seed),
    Fleet = token_fleet:start(Dir, ?NODES),
    ok = ?RECORDS:open(Dir),
    try
        [token_fleet:call(Fleet, Node, fun() -> launch(Dir) end) || Node <- token_fleet:nodes(Fleet)],
        run_rounds(Fleet, barrel_p2p_time:deadline(Ms)),
        Records = [{Node, Fact} || {_, Node, Fact} <- ?RECORDS:read()],
        [judge_leases(Records), judge_reminders(Records)]
    after
        ok = token_fleet:stop(Fleet),
        ok = ?RECORDS:write_text(filename:join(Dir, "journal.txt"))
    end.

run_rounds(Fleet, Deadline) ->
    Faults =
        case token_fleet:has_clocks() of
            true -> [expiry, revocation, clock_ahead, clock_behind];
            false -> error("the soak of tokens needs libfaketime; run make setup")
        end,
    Events = shuffle([{Fault, Network} || Fault <- Faults, Network <- [whole, partitioned]]),
    lists:foreach(fun({Fault, Network}) -> run_event(Fault, Network, Fleet) end, Events),
    case barrel_p2p_time:time_left(Deadline) of
        0 -> await_leader(Fleet);
        _ -> run_rounds(Fleet, Deadline)
    end.

%%%===================================================================
%%% Events
%%%===================================================================

run_event(Fault, Network, Fleet) ->
    ok = await_leader(Fleet),
    Nodes = shuffle(token_fleet:nodes(Fleet)),
    {Victims, Others} = lists:split(count_victims(Fault), Nodes),
    Operator = lists:last(Nodes),
    Sides = choose_sides(Network, Victims, Others),
    io:format("~0p~n", [{Fault, Victims, Sides}]),
    ok = ?RECORDS:write({event, {Fault, Victims, Sides}}),
    Due = barrel_p2p_time:deadline(?DUE_MS),
    Keys = token_fleet:call(Fleet, Operator, fun set_reminders/0),
    HasAll = fun() -> barrel_p2p_reminder:get(jobs, lists:last(Keys)) =/= not_found end,
    ok = token_fleet:await(Fleet, Nodes, HasAll, true),
    ok = ?CLUSTER:partition(token_fleet:cluster(Fleet), Sides),
    begin_fault(Fault, Victims, Operator, Fleet),
    ok = token_fleet:call(Fleet, Operator, fun() -> cancel_reminders(Keys) end),
    case barrel_p2p_time:time_left(Due) > ?SPREAD_MS of
        true -> ok = ?RECORDS:write({cancelled, Keys, Operator, cut_off_from(Operator, Sides)});
        false -> ok
    end,
    timer:sleep(barrel_p2p_time:time_left(Due) + ?SPREAD_MS),
    lists:foreach(fun(Step) -> recover(Step, Fleet) end, shuffle([heal | Victims])),
    token_fleet:await_whole(Fleet, Nodes).

count_victims(Fault) when Fault =:= expiry; Fault =:= revocation -> rand:uniform(?NODES);
count_victims(_WrongClock) -> 1.

choose_sides(whole, _Victims, _Others) ->
    [];
choose_sides(partitioned, Victims, Others) ->
    tuple_to_list(lists:split(rand:uniform(?NODES - 1), Victims ++ Others)).

cut_off_from(Node, Sides) ->
    lists:append([Side || Side <- Sides, not lists:member(Node, Side)]).

begin_fault(expiry, Victims, _Operator, Fleet) ->
    ok = token_fleet:give(Fleet, Victims, ?SHORT_TOKEN),
    token_fleet:await_state(Fleet, Victims, shut_out);
begin_fault(revocation, Victims, Operator, Fleet) ->
    [token_fleet:revoke(Fleet, Victim, Operator) || Victim <- Victims];
begin_fault(clock_ahead, [Victim], _Operator, Fleet) ->
    ok = token_fleet:set_clock(Fleet, Victim, "+2h"),
    token_fleet:await_state(Fleet, [Victim], shut_out);
begin_fault(clock_behind, [Victim], _Operator, Fleet) ->
    ok = token_fleet:set_clock(Fleet, Victim, "-2h"),
    ok = token_fleet:give(Fleet, [Victim], ?SHORT_TOKEN),
    token_fleet:await(Fleet, [Victim], fun barrel_p2p:active_view/0, []).

recover(Step, Fleet) ->
    timer:sleep(rand:uniform(4000)),
    ok = ?RECORDS:write({event, {recover, Step}}),
    case Step of
        heal ->
            ?CLUSTER:heal(token_fleet:cluster(Fleet));
        Node ->
            ok = token_fleet:set_clock(Fleet, Node, "+0"),
            ok = token_fleet:give(Fleet, [Node], #{}),
            %% the clock is read once a second, and a reminder set by the former time is due at once
            Now = os:system_time(second),
            token_fleet:await(Fleet, [Node], fun() -> os:system_time(second) >= Now end, true)
    end.

await_leader(Fleet) ->
    token_fleet:await(Fleet, token_fleet:nodes(Fleet), fun() -> element(1, barrel_p2p:leader(ledger)) end, ok).

shuffle(List) ->
    [Item || {_, Item} <- lists:sort([{rand:uniform(), Item} || Item <- List])].

%%%===================================================================
%%% On the nodes
%%%===================================================================

launch(Dir) ->
    ok = ?RECORDS:open(Dir),
    spawn(fun() ->
        {ok, follower} = barrel_p2p:lead(ledger, #{quorum => majority}),
        probe_lease()
    end),
    spawn(fun() ->
        ok = barrel_p2p:subscribe_reminders(self(), #{queue => jobs}),
        run_jobs()
    end).

%% `held' says that the lease was valid after the record `probing'.
probe_lease() ->
    case {barrel_p2p:is_leader(ledger), barrel_p2p:fence(ledger)} of
        {true, {ok, Fence}} ->
            ok = ?RECORDS:write({probing, Fence}),
            IsHeld = barrel_p2p:is_leader(ledger) andalso barrel_p2p:fence(ledger) =:= {ok, Fence},
            ok = ?RECORDS:write({held, Fence, IsHeld});
        _ ->
            ok
    end,
    receive _Election -> probe_lease() after ?PROBE_MS -> probe_lease() end.

run_jobs() ->
    receive
        {barrel_p2p_reminder, Key, _, Fence} ->
            ok = ?RECORDS:write({fired, Key, barrel_p2p:members()}),
            _ = barrel_p2p:ack_reminder(Key, Fence),
            run_jobs()
    end.

set_reminders() ->
    Keys = [{node(), erlang:unique_integer([positive])} || _ <- lists:seq(1, 20)],
    [ok = barrel_p2p:remind_after(Key, ?DUE_MS, job, #{queue => jobs}) || Key <- Keys],
    Keys.

cancel_reminders(Keys) ->
    lists:foreach(fun(Key) -> ok = barrel_p2p_reminder:cancel(jobs, Key) end, Keys).

%%%===================================================================
%%% Verdicts
%%%===================================================================

%% A term overlaps another if it is still held after the other has begun.
judge_leases(Records) ->
    Step = fun
        ({Node, {probing, Fence}}, {Terms, Latest, Broken}) ->
            All = Terms ++ ([Fence] -- Terms),
            {All, Latest#{Node => lists:last(All)}, Broken};
        ({Node, {held, Fence, true}}, {Terms, Latest, Broken}) when map_get(Node, Latest) =/= Fence ->
            {Terms, Latest, [{Node, Fence, beside, map_get(Node, Latest)} | Broken]};
        (_Record, Acc) ->
            Acc
    end,
    {Terms, _, Broken} = lists:foldl(Step, {[], #{}, []}, Records),
    {leases, io_lib:format("~b terms", [length(Terms)]), lists:usort(Broken)}.

%% A node behind a partition reaches the others when that has healed and they are its members again.
judge_reminders(Records) ->
    Step = fun
        ({_, {cancelled, Keys, On, CutOff}}, {Cancelled, _Network, Broken}) ->
            {maps:merge(Cancelled, maps:from_keys(Keys, {On, CutOff})), cut, Broken};
        ({_, {event, {recover, heal}}}, {Cancelled, _Network, Broken}) ->
            {Cancelled, healed, Broken};
        ({Node, {fired, Key, Members}}, {Cancelled, Network, Broken} = Acc) when is_map_key(Key, Cancelled) ->
            {On, CutOff} = map_get(Key, Cancelled),
            IsBack = Network =:= healed andalso lists:member(On, Members),
            case IsBack orelse not lists:member(Node, CutOff) of
                true -> {Cancelled, Network, [{Node, Key} | Broken]};
                false -> Acc
            end;
        (_Record, Acc) ->
            Acc
    end,
    {Cancelled, _, Broken} = lists:foldl(Step, {#{}, healed, []}, Records),
    {cancellations, io_lib:format("~b reminders", [map_size(Cancelled)]), Broken}.
