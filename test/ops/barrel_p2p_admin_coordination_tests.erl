%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The commands, metrics and findings of leadership, placement and reminders, on a single node. Entries of other
%%% nodes are passed to the entries process.
-module(barrel_p2p_admin_coordination_tests).

-include_lib("eunit/include/eunit.hrl").

-import(test_groups, [await/1]).

coordination_test_() ->
    Cases = [
        fun leaders_are_listed_and_counted/0,
        fun reminders_are_listed_in_order_and_cut/0,
        fun an_election_is_awaited_and_a_stuck_one_is_reported/0,
        fun a_node_that_has_left_is_the_cause/0,
        fun another_ring_size_is_reported/0,
        fun overdue_reminders_are_reported_until_they_fire/0,
        fun an_overdue_reminder_of_another_owner_is_reported/0
    ],
    {foreach, fun test_groups:start/0, fun test_groups:stop/1, [{spawn, {timeout, 60, Case}} || Case <- Cases]}.

leaders_are_listed_and_counted() ->
    {ok, {leader, Fence}} = barrel_p2p:lead({job, 1}, #{quorum => none}),
    {ok, follower} = barrel_p2p:lead(ledger, #{quorum => 2}),
    put_candidate({job, 1}, #{priority => -1}),
    Job = #{name => {job, 1}, hidden => false, leader => node(), fence => Fence, quorum => none, candidates => 2},
    Ledger = #{name => ledger, hidden => false, leader => undefined, fence => undefined, quorum => 2, candidates => 1},
    {rows, Next} = run("leaders", []),
    ?assertMatch({[Ledger, Job], _}, Next()),
    ?assertEqual({ok, [Job]}, run("leaders", [<<"{job, 1}">>])),
    ?assertEqual([{[led], 1}, {[leaderless], 1}], metric(barrel_p2p_leader_names)),
    ?assertEqual([{[leading], 1}, {[waiting], 1}, {[stopping], 0}], metric(barrel_p2p_leader_candidacies)),
    ?assertEqual([{[], 1}], metric(barrel_p2p_leader_elections_total)).

reminders_are_listed_in_order_and_cut() ->
    ?assertMatch({ok, #{next := [], total := undefined, note := _}}, run("reminders", [])),
    ?assertEqual([], barrel_p2p_map_sup:names()),
    Long = [binary:copy(<<"\e[2J\n">>, 5000), lists:seq(1, 5000), 1 bsl 4000, lists:duplicate(5000, 16#202E)],
    [ok = barrel_p2p:remind(Term, At, Term) || {Term, At} <- lists:zip(Long, [-(1 bsl 62), 0, 253402300799999, 1 bsl 62])],
    [ok = barrel_p2p:remind(N, (1 bsl 62) + N, x) || N <- lists:seq(1, 26)],
    await(fun() -> metric(barrel_p2p_reminders) =:= [{[stored], 30}, {[owned], 30}] end),
    {ok, #{next := Rows, total := 30} = Answer} = run("reminders", []),
    ?assertEqual({20, false}, {length(Rows), is_map_key(note, Answer)}),
    ?assertEqual(
        [<<"-4611686018427387904 ms">>, <<"1970-01-01T00:00:00.000Z">>, <<"9999-12-31T23:59:59.999Z">>, <<"4611686018427387904 ms">>],
        [Time || #{time := Time} <- lists:sublist(Rows, 4)]
    ),
    Texts = [unicode:characters_to_list(Text) || #{key := Key, payload := Payload} <- lists:sublist(Rows, 4), Text <- [Key, Payload]],
    [?assert(length(Text) =< 80 andalso lists:suffix("...", Text) andalso barrel_p2p_text:line(Text) =:= Text, Text) || Text <- Texts],
    ?assertMatch({ok, #{next := [], total := 30}}, run("reminders", [#{limit => 0}])).

an_election_is_awaited_and_a_stuck_one_is_reported() ->
    put_candidate(job, #{}),
    ?assertEqual([leader_not_elected], ids(barrel_p2p_doctor_leaders, barrel_p2p_doctor_leaders:facts(0))),
    Test = self(),
    Doctor = spawn_link(fun() -> Test ! {facts, barrel_p2p_doctor_leaders:facts()} end),
    await(fun() -> process_info(Doctor, current_function) =:= {current_function, {timer, sleep, 1}} end),
    %% this election begins while the doctor waits for the first one
    put_candidate(later, #{}),
    put_candidate(job, #{status => leading}),
    ?assertEqual([], ids(barrel_p2p_doctor_leaders, receive {facts, Facts} -> Facts end)).

a_node_that_has_left_is_the_cause() ->
    ok = barrel_p2p_lifecycle:report(leave),
    {ok, follower} = barrel_p2p:lead(job),
    ?assertEqual([leader_left], ids(barrel_p2p_doctor_leaders, barrel_p2p_doctor_leaders:facts())).

findings_about_candidates_test_() ->
    Rows = [
        {[], #{}, [#{status => leading, quorum => 3}, #{quorum => 3}]},
        {[leader_joining], #{status => joining, node => b@h}, [#{}]},
        {[leader_not_elected], #{status => joining}, [#{}]},
        {[leader_no_quorum], #{voters => voters(-1)}, [#{quorum => majority}]},
        {[leader_not_elected], #{voters => voters(0)}, [#{quorum => majority}]},
        %% a number counts the members, whatever the voters are
        {[leader_not_elected], #{voters => voters(-1)}, [#{quorum => 4}]},
        {[leader_no_quorum], #{granting => 2}, [#{quorum => 3}]},
        {[quorum_too_small], #{members => 6}, [#{status => leading, quorum => 3}]},
        {[leader_no_quorum, quorums_differ], #{}, [#{}, #{quorum => 5, priority => 1}]},
        {[leader_not_elected, quorums_differ], #{}, [#{priority => 1}, #{quorum => 5}]},
        {[], #{}, [#{priority => 1}, #{status => stopping, stop_ms => 60000}]},
        {[leader_not_stopped], #{}, [#{priority => 1}, #{status => stopping, stop_ms => infinity}]},
        {[], #{}, [#{status => leading, quorum => majority}]},
        {[quorum_too_small], #{}, [#{status => leading, quorum => 2}]}
    ],
    [?_assertEqual(Ids, ids(barrel_p2p_doctor_leaders, maps:merge(four_members([job], Changes), Facts))) || {Ids, Facts, Changes} <- Rows].

many_names_share_one_short_finding_test() ->
    Names = [{N, binary:copy(<<"\e">>, 1000)} || N <- lists:seq(1, 1000)],
    [#{what := What, details := #{count := 1000}}] = barrel_p2p_doctor_leaders:findings(four_members(Names, [#{quorum => 5}])),
    ?assert(byte_size(What) < 1000),
    ?assertMatch({_, _}, binary:match(What, <<"and 995 more">>)).

another_ring_size_is_reported() ->
    ?assertEqual([[{[], 64}], [{[], 64}]], [metric(barrel_p2p_partitions), metric(barrel_p2p_partitions_acquired_total)]),
    put_owner(32),
    ?assertMatch(
        [#{id := ring_size_differs, details := #{nodes := [b@h]}}], barrel_p2p_doctor_placement:findings(barrel_p2p_doctor_placement:facts())
    ),
    ?assertEqual([[{[], 1}], [{[], 1}]], [metric(barrel_p2p_partition_size_mismatches), metric(barrel_p2p_partition_nodes)]),
    put_owner(64),
    ?assertEqual([{[], 2}], metric(barrel_p2p_partition_nodes)),
    ?assertEqual([], ids(barrel_p2p_doctor_placement, barrel_p2p_doctor_placement:facts())).

overdue_reminders_are_reported_until_they_fire() ->
    ok = barrel_p2p:remind_after(later, 3600000, x),
    ?assertEqual({[], [{[], 0.0}]}, {reminder_ids(fun() -> ok end), metric(barrel_p2p_reminder_overdue_seconds)}),
    ok = barrel_p2p:remind(late, os:system_time(millisecond) - 60000, x),
    await(fun() -> metric(barrel_p2p_reminder_overdue_seconds) >= [{[], 60}] end),
    Facts = barrel_p2p_doctor_reminders:facts(fun() -> ok end),
    ?assertEqual([reminders_no_subscriber], ids(barrel_p2p_doctor_reminders, Facts)),
    ?assertEqual([reminders_stalled], ids(barrel_p2p_doctor_reminders, Facts#{subscribers := 1})),
    Subscribe = fun() ->
        ok = barrel_p2p:subscribe_reminders(),
        receive {barrel_p2p_reminder, late, x, _} -> ok end
    end,
    ?assertEqual([], reminder_ids(Subscribe)),
    await(fun() -> metric(barrel_p2p_reminders_fired_total) =:= [{[], 1}] end),
    ?assertEqual([{[], 1}], metric(barrel_p2p_reminder_subscribers)).

an_overdue_reminder_of_another_owner_is_reported() ->
    put_owner(64),
    ok = barrel_p2p:subscribe_reminders(),
    Key = hd([N || N <- lists:seq(1, 1000), barrel_p2p:place(N) =:= b@h]),
    ok = barrel_p2p:remind(Key, 0, x),
    await(fun() -> barrel_p2p_reminder:list(1) =/= [] end),
    ?assertMatch({ok, #{next := [#{owner := b@h}]}}, run("reminders", [])),
    ?assertEqual([reminders_overdue], reminder_ids(fun() -> ok end)),
    ?assertEqual([], reminder_ids(fun() -> barrel_p2p:cancel_reminder(Key) end)).

%%%===================================================================
%%% Internal
%%%===================================================================

run(Command, Arguments) ->
    barrel_p2p_admin_commands:run(Command, Arguments, 1000).

metric(Name) ->
    maps:get(Name, barrel_p2p_metrics:samples()).

ids(Subject, Facts) ->
    [Id || #{id := Id} <- Subject:findings(Facts)].

reminder_ids(Pause) ->
    ids(barrel_p2p_doctor_reminders, barrel_p2p_doctor_reminders:facts(Pause)).

candidate(Changes) ->
    Waiting = #{priority => 0, quorum => none, since => 1, status => waiting, fence => 0, stop_ms => 0, draining => false},
    maps:merge(Waiting#{pid => test_groups:remote_pid(b@h, 1)}, Changes).

four_members(Names, Changes) ->
    Candidates = lists:map(fun candidate/1, Changes),
    Leader = hd([Candidate || #{status := leading} = Candidate <- Candidates] ++ [undefined]),
    Infos = [#{name => {ok, Name}, leader => Leader, candidates => Candidates} || Name <- Names],
    #{node => a@h, status => active, members => 4, granting => 4, voters => voters(1), names => Infos}.

voters(Spare) ->
    #{voters => [], needed => 3, spare => Spare, matching => 3 + Spare, min_members => 1}.

put_candidate(Name, Changes) ->
    {ok, Key} = barrel_p2p_leader_candidates:key(Name),
    Candidate = candidate(Changes),
    put_entry(leaders, erlang:phash2(Name), {Key, Candidate}),
    await(fun() -> barrel_p2p_leader_candidates:others(Key) =:= [Candidate] end).

put_owner(Size) ->
    put_entry(placement, 0, #{ring_size => Size, status => active, held => [], since => 0}),
    Expected =
        case Size of
            64 -> #{nodes => lists:sort([node(), b@h]), other_sizes => []};
            _ -> #{nodes => [b@h], other_sizes => [{b@h, Size}]}
        end,
    await(fun() -> maps:with([nodes, other_sizes], barrel_p2p_shard:info()) =:= Expected end).

put_entry(Kind, Id, Value) ->
    test_groups:report([test_groups:entry_up(barrel_p2p_entries:space(Kind, <<>>), b@h, Id, term_to_binary(Value))]).
