%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
-module(barrel_p2p_death_rule_tests).

-include_lib("eunit/include/eunit.hrl").

-define(NAME, <<"a@host">>).
-define(RUN, {?NAME, 100}).
-define(NEXT_RUN, {?NAME, 200}).
-define(UP, {member, ?RUN, 100, up}).
-define(UNREACHABLE, {member, ?RUN, 100, unreachable}).
-define(SUCCESSOR, {member, ?NEXT_RUN, 200, up}).
-define(VACANCY, {vacancy, ?RUN}).
-define(ENDED, [{?RUN, 100}]).
-define(DAY_MS, (24 * 3600 * 1000)).

%% The ways in which membership gives up a run.
losses() ->
    [[?UNREACHABLE], [{gone, ?NAME}], [?SUCCESSOR], [?UNREACHABLE, {gone, ?NAME}, ?SUCCESSOR]].

silence_or_a_namesake_is_no_evidence_test() ->
    [?assertEqual([], ended([?UP | Loss] ++ [{wait, ?DAY_MS}])) || Loss <- losses()].

a_vacancy_of_a_run_that_stays_up_is_no_evidence_test() ->
    ?assertEqual([], ended([?UP, ?VACANCY, {wait, 5000}, ?UP])).

a_vacancy_counts_before_and_at_any_time_after_the_loss_test() ->
    [?assertEqual(?ENDED, ended([?UP, ?VACANCY, {wait, 29000} | Loss])) || Loss <- losses()],
    [?assertEqual(?ENDED, ended([?UP | Loss] ++ [{wait, ?DAY_MS}, ?VACANCY])) || Loss <- losses()].

only_a_vacancy_before_the_loss_is_witnessed_test() ->
    Witnessed = fun(Events) -> maps:keys(barrel_p2p_death_rule:witnessed(play(Events))) end,
    [?assertEqual([?RUN], Witnessed([?UP, ?VACANCY | Loss])) || Loss <- losses()],
    [?assertEqual([], Witnessed([?UP | Loss] ++ [?VACANCY])) || Loss <- losses()],
    ?assertEqual([], Witnessed([?UP, ?VACANCY, ?UNREACHABLE, {life, ?RUN}, ?VACANCY])).

a_vacancy_does_not_count_for_a_later_netsplit_test() ->
    Outdating = [{wait, 30000}, {life, ?RUN}, {member, ?RUN, 101, up}],
    [?assertEqual([], ended([?UP, ?VACANCY, Event, {gone, ?NAME}])) || Event <- Outdating].

a_vacancy_does_not_count_for_another_run_of_the_name_test() ->
    Lost = {member, ?NEXT_RUN, 200, unreachable},
    ?assertEqual(?ENDED, ended([?UP, ?VACANCY, ?SUCCESSOR, ?VACANCY, Lost])),
    ?assertEqual([], ended([?SUCCESSOR, Lost, ?VACANCY])).

a_vacancy_may_precede_the_record_test() ->
    ?assertEqual([], ended([?VACANCY])),
    ?assertEqual(?ENDED, ended([?VACANCY, ?UNREACHABLE])).

evidence_outlasts_the_row_and_the_directory_test() ->
    Later = [?UNREACHABLE, {gone, ?NAME}, ?SUCCESSOR, {life, ?NEXT_RUN}, cleared, {wait, ?DAY_MS}],
    ?assertEqual(?ENDED, ended([?UP, ?VACANCY, ?UNREACHABLE | Later])).

each_sign_of_life_ends_the_evidence_for_good_test() ->
    Signs = [{life, ?RUN}, ?UP, {member, ?RUN, 101, up}, {member, ?RUN, 101, unreachable}],
    Dead = [[?UP, ?VACANCY | Loss] || Loss <- losses()],
    [?assertEqual([], ended(Events ++ [Sign, {gone, ?NAME}])) || Events <- Dead, Sign <- Signs].

a_run_that_has_rejoined_ends_with_its_last_incarnation_test() ->
    ?assertEqual([{?RUN, 101}], ended([?UP, {member, ?RUN, 101, up}, ?VACANCY, {gone, ?NAME}])).

a_lost_directory_ends_no_run_test() ->
    ?assertEqual([], ended([?UP, ?VACANCY, cleared])),
    ?assertEqual(?ENDED, ended([?UP, cleared, ?VACANCY])).

evidence_expires_after_a_week_test() ->
    Dead = [?UP, ?VACANCY, ?UNREACHABLE],
    ?assertEqual(?ENDED, ended(Dead ++ [{wait, 6 * ?DAY_MS}, expire])),
    ?assertEqual([], ended(Dead ++ [{wait, 7 * ?DAY_MS}, expire])).

a_crash_loop_keeps_only_the_newest_runs_test() ->
    Crash = fun(N) -> [{member, {?NAME, N}, N, up}, {vacancy, {?NAME, N}}, {wait, 1000}] end,
    Ended = ended(lists:flatmap(Crash, lists:seq(1, 10000))),
    ?assert(length(Ended) =< 2048),
    ?assertEqual([], [{{?NAME, N}, N} || N <- lists:seq(9000, 9999)] -- Ended).

ended(Events) ->
    Ended = maps:to_list(barrel_p2p_death_rule:ended(play(Events))),
    lists:sort([{Run, Incarnation} || {Run, {_Since, Incarnation}} <- Ended]).

play(Events) ->
    {_Now, State} = lists:foldl(fun step/2, {0, barrel_p2p_death_rule:new(#{})}, Events),
    State.

step({wait, Ms}, {Now, State}) -> {Now + Ms, State};
step(Event, {Now, State}) -> {Now, barrel_p2p_death_rule:handle_event(Event, Now, State)}.
