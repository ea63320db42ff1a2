%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Counts what has happened in a history: each action of the operator, and each situation that the
%%% generator aims at. It has only probes, and no findings.
-module(check_scenes).

%% Rule
-export([verdicts/1, probes/0]).

-include("check.hrl").

%% A fault this soon after the first sign of a heal, a sync or a start interrupts it.
-define(MIDDLE_MS, 1000).
-define(FAULTS, [kill, cut, pause]).

-spec probes() -> [check_history:kind()].
probes() ->
    Unrecorded = [ready, meet, stop, debug],
    Verbs = [pair, heal, clock, install, skip, resign | history_plan:host_verbs() -- Unrecorded],
    [{step, Verb} || Verb <- Verbs] ++ [{scene, Scene} || {Scene, _Count} <- scenes()].

-spec verdicts(check_history:history()) -> check_history:verdicts().
verdicts(#history{entries = Entries} = History) ->
    [
        [{held, {step, Verb}} || {_, _, {did, Verb, _}} <- Entries],
        [[{held, {scene, Scene}} || _ <- Cases(History)] || {Scene, Cases} <- scenes()]
    ].

scenes() ->
    [
        {requests_in_flight_at_a_kill, fun list_kills_in_requests/1},
        {fault_in_a_heal, fun(History) -> list_faults_after(meeting, reunion, History) end},
        {fault_in_a_sync, fun(History) -> list_faults_after(sync, reunion, History) end},
        {fault_in_a_start, fun(History) -> list_faults_after(meeting, start, History) end},
        {fault_in_a_move, fun list_faults_in_moves/1},
        {fault_in_a_stop, fun list_faults_in_stops/1},
        {founding_without_a_contact, fun list_early_foundings/1},
        {cold_start, fun list_cold_starts/1},
        {half_that_gains_a_quorum, fun list_grown_halves/1},
        {quorum_of_fewer_than_half, fun list_shrunk_quorums/1},
        {replacement_of_a_killed_node, fun list_replacements/1},
        {kill_in_a_stop, fun list_killed_stops/1},
        {kill_in_a_stop_with_a_job, fun list_jobs_in_killed_stops/1},
        {kill_in_a_stop_on_a_slow_disk, fun list_slow_killed_stops/1},
        {kill_in_a_stop_of_all, fun list_killed_stops_of_all/1},
        {end_of_all_but_drained_nodes, fun list_drained_remainders/1},
        {stop_beside_a_starting_successor, fun list_starting_successors/1},
        {scale_to_one, fun list_last_workers/1},
        {twelve_nodes, fun(History) -> list_sides_of(12, History) end},
        {both_releases, fun list_mixed_lives/1},
        {deleted_entity, fun list_orders/1},
        {statement_sent_twice_to_the_database, fun(History) -> list_fates(closed_after_commit, History) end},
        {lost_reply_of_the_database_to_several_keys, fun(History) -> list_fates(shared_commit, History) end},
        {lost_reply_of_the_database, fun(History) -> list_fates(reply_lost, History) end},
        {database_for_one_side, fun list_sides_with_the_database/1},
        {equal_counters, fun list_equal_counters/1},
        {short_step_forward, fun list_short_steps/1},
        {listed_loss, fun list_losses/1},
        {woken_channel, fun list_wakes/1},
        {raft_snapshot, fun list_snapshots/1}
    ].

list_orders(#history{requests = Requests}) ->
    [Order || #request{action = order, result = {ok, _}} = Order <- Requests].

list_short_steps(#history{faults = Faults} = History) ->
    [
        Fault
     || #fault{kind = held_clock, hosts = [Host], from = From, to = To} = Fault <- Faults,
        check_timeline:clock_error(Host, From, History) * 1000 > To - From
    ].

list_fates(Fate, #history{entries = Entries}) ->
    [Host || {_, _, {database, Recorded, Host}} <- Entries, Recorded =:= Fate].

list_sides_with_the_database(#history{phases = Phases}) ->
    [
        Phase
     || #phase{sides = Sides} = Phase <- Phases,
        lists:usort([HasDatabase || #side{has_database = HasDatabase} <- Sides]) =:= [false, true]
    ].

%% At a heal, the last increments on two hosts have left the same count in a map.
list_equal_counters(#history{faults = Faults} = History) ->
    [
        Counter
     || {Counter, Served} <- check_counters:list_servings([map_entities], History),
        #fault{kind = cut, from = From, to = To} <- Faults,
        has_equal_counts([S || {#serving{ms = Ms, effect = append} = S, _} <- Served, Ms > From, Ms < To])
    ].

has_equal_counts(Increments) ->
    Last = maps:from_list([{Host, Count} || #serving{host = Host, count = Count} <- Increments]),
    map_size(Last) > 1 andalso length(lists:usort(maps:values(Last))) =:= 1.

list_losses(#history{entries = Entries}) ->
    [Row || {_, _, {saw, losses, _, {ok, Rows}}} <- Entries, Row <- Rows].

list_wakes(#history{entries = Entries}) ->
    [Session || {_, _, {sent, Session, _, asleep}} <- Entries].

list_snapshots(#history{entries = Entries}) ->
    [Count || {_, _, {saw, snapshots, _, {ok, Count}}} <- Entries, Count > 0].

%% The killed node has begun a request of another node, and has not answered it.
list_kills_in_requests(#history{requests = Requests, faults = Faults}) ->
    Remote = [
        {On, Ms, Ended}
     || #request{host = Host, ended = Ended, servings = Servings} <- Requests,
        #serving{host = On, ms = Ms} <- Servings,
        On =/= Host
    ],
    IsInFlight = fun(Host, At) ->
        lists:any(fun({On, From, To}) -> On =:= Host andalso From =< At andalso At < To end, Remote)
    end,
    [Fault || #fault{kind = kill, hosts = [Host], from = Ms} = Fault <- Faults, IsInFlight(Host, Ms)].

list_faults_after(Label, Occasion, #history{entries = Entries} = History) ->
    IsOccasion = fun(Host, Ms) ->
        case Occasion of
            reunion -> check_duty:find_shocks([reunion], Host, Ms, Ms, History) =/= [];
            start -> (check_timeline:life_at(Host, Ms, History#history.lives))#life.ready > Ms
        end
    end,
    [
        Fault
     || {Ms, Host, {saw, Seen, _, {ok, ok}}} <- Entries,
        Seen =:= Label,
        IsOccasion(Host, Ms - 1),
        #fault{from = From} = Fault <- check_timeline:find(?FAULTS, Ms, Ms + 2 * ?MIDDLE_MS, History),
        From >= Ms
    ].

%% A child has just ended, while a node starts or leaves.
list_faults_in_moves(#history{entries = Entries, faults = Faults} = History) ->
    Changes = [{Ms, Host} || {Ms, Host, {child_ended, _}} <- Entries],
    IsMove = fun({Ms, Host}, From) ->
        Ms =< From andalso Ms > From - ?MIDDLE_MS div 2 andalso check_duty:has_moves(Host, Ms, Ms, History)
    end,
    [
        F
     || #fault{kind = Kind, from = From} = F <- Faults,
        lists:member(Kind, ?FAULTS),
        lists:any(fun(C) -> IsMove(C, From) end, Changes)
    ].

list_faults_in_stops(#history{lives = Lives} = History) ->
    [
        Fault
     || #life{stops = Stops, to = Exit} <- Lives,
        #fault{from = From} = Fault <- check_timeline:find(?FAULTS, Stops, Exit, History),
        From > Stops
    ].

list_early_foundings(#history{lives = Lives, plan = #{contacts := Contacts}}) ->
    Founded = lists:min([?FOR_EVER | [Ready || #life{ready = Ready} <- Lives]]),
    Started = [Host || #life{host = Host, from = From} <- Lives, From < Founded],
    [Host || Founded < ?FOR_EVER, Host <- lists:seq(1, Contacts) -- Started].

list_cold_starts(#history{phases = Phases, lives = Lives}) ->
    Founded = lists:min([?FOR_EVER | [Ready || #life{ready = Ready} <- Lives]]),
    [
        To
     || {#phase{sides = [], from = From, to = To}, #phase{sides = [_ | _]}} <- check_history:successive(
            Phases
        ),
        From > Founded
    ].

%% A node has started beside a side without a quorum, while another side has none either.
list_grown_halves(#history{phases = Phases}) ->
    [
        Side
     || {#phase{sides = [A, B]}, #phase{sides = [_, _] = Sides}} <- check_history:successive(Phases),
        {A#side.voters, B#side.voters} =:= {none, none},
        #side{voters = Voters, hosts = Hosts} = Side <- Sides,
        Voters =/= none,
        Hosts -- (A#side.hosts ++ B#side.hosts) =/= []
    ].

%% A quorum has at most half of the nodes that have once worked together.
list_shrunk_quorums(#history{phases = Phases}) ->
    Sides = [{From, Side} || #phase{from = From, sides = OfPhase} <- Phases, Side <- OfPhase],
    HadTwice = fun(Count, Ms) ->
        lists:any(fun({From, #side{fit = Fit}}) -> From < Ms andalso length(Fit) >= 2 * Count end, Sides)
    end,
    [Side || {Ms, #side{voters = certain, fit = [_ | _] = Fit} = Side} <- Sides, HadTwice(length(Fit), Ms)].

list_replacements(#history{lives = Lives} = History) ->
    [
        New
     || {_Host, OfHost} <- check_history:group(#life.host, Lives),
        {#life{host = Host, to = Exit} = Old, New} <- check_history:successive(OfHost),
        New#life.name =/= Old#life.name,
        New#life.disk =/= Old#life.disk,
        check_timeline:had([kill], [Host], Exit, Exit, History)
    ].

list_killed_stops(#history{lives = Lives} = History) ->
    [
        Life
     || #life{host = Host, stops = Stops, to = Exit} = Life <- Lives,
        Stops + ?SPREAD_MS < Exit,
        check_timeline:had([kill], [Host], Exit, Exit, History)
    ].

list_jobs_in_killed_stops(History) ->
    Exits = [{Host, Exit} || #life{host = Host, to = Exit} <- list_killed_stops(History)],
    Runs = lists:append(maps:values(check_runs:by_key(History))),
    [Run || #run{result = died, host = Host, ended = Ended} = Run <- Runs, lists:member({Host, Ended}, Exits)].

list_slow_killed_stops(History) ->
    [
        Life
     || #life{host = Host, stops = Stops} = Life <- list_killed_stops(History),
        check_timeline:had([slow_disk], [Host], Stops, Stops, History)
    ].

list_killed_stops_of_all(History) ->
    [
        Life
     || #life{to = Exit} = Life <- list_killed_stops(History),
        #phase{sides = []} <- check_phases:within(Exit, Exit, History)
    ].

%% The last workers have ended beside a node that is undrained later.
list_drained_remainders(#history{lives = Lives} = History) ->
    [
        Life
     || #life{host = Host, undone = Undone} = Life <- Lives,
        {_From, To} <- Undone,
        #side{workers = []} <- [check_phases:side_at(Host, To - 1, History)]
    ].

list_starting_successors(#history{lives = Lives}) ->
    [
        New
     || #life{met = Met, ready = Ready} = New <- Lives,
        lists:any(fun(#life{stops = Stops}) -> Met =< Stops andalso Stops < Ready end, Lives)
    ].

%% One of at least three workers remains, and must serve.
list_last_workers(#history{phases = Phases}) ->
    Sides = [Side || #phase{sides = [Side]} <- Phases],
    Later = lists:dropwhile(fun(#side{workers = Workers}) -> length(Workers) < 3 end, Sides),
    [Side || #side{hosts = [_], workers = [_], voters = certain} = Side <- Later].

list_sides_of(Size, #history{phases = Phases}) ->
    lists:sublist(
        [Side || #phase{sides = Sides} <- Phases, #side{fit = Fit} = Side <- Sides, length(Fit) >= Size], 1
    ).

list_mixed_lives(#history{lives = Lives}) ->
    Old = [Life || #life{version = released} = Life <- Lives],
    [
        New
     || #life{version = current, ready = Ms} = New <- Lives,
        lists:any(fun(#life{from = From, to = To}) -> From < Ms andalso Ms < To end, Old)
    ].
