%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The inquiry of node `b', whose referee is `c'. It begins at time 0.
-module(barrel_p2p_inquiry_tests).

-include_lib("eunit/include/eunit.hrl").

-define(INQUIRY, barrel_p2p_child_inquiry).
-define(ROUND, {0, 1}).

the_answer_of_the_referee_decides_test_() ->
    [
        ?_assertMatch({Expected, _}, confirm(100, ?INQUIRY:handle_answer(c, ?ROUND, Answer, env(100), ask())))
     || {Answer, Expected} <- [
            {{undefined, [], infinity}, confirmed},
            {unknown, confirmed},
            {busy, {wait, []}},
            {{barrel_p2p_child_tenure:new(1), [], infinity}, {wait, []}},
            {{undefined, [a, b, c, unreachable], infinity}, {wait, [{a, ?ROUND}]}},
            {{undefined, [], 100}, {wait, []}},
            {{undefined, [], 101}, confirmed}
        ]
    ].

the_lower_name_continues_test() ->
    Answer = fun(Asker) -> ?INQUIRY:answer(undefined, env(1), ?INQUIRY:handle_question(Asker, env(1), ask())) end,
    ?assertEqual({{undefined, [a, {member, a}], infinity}, busy}, {Answer(a), Answer(c)}).

an_answer_of_an_earlier_round_confirms_nothing_test() ->
    {{wait, [{c, _}]}, Second} = confirm(0, ?INQUIRY:cancel(ask())),
    ?assertMatch({{wait, []}, _}, confirm(1, ?INQUIRY:handle_answer(c, ?ROUND, unknown, env(1), Second))).

a_silent_referee_delays_a_failover_less_than_a_first_start_test() ->
    ?assertMatch([{{wait, []}, _}, {confirmed, _}], [confirm(Now, ask()) || Now <- [9999, 10000]]),
    Failover = ?INQUIRY:add_leads([unreachable], 0, ask()),
    ?assertMatch([{{wait, []}, _}, {confirmed, _}], [confirm(Now, Failover) || Now <- [999, 1000]]).

an_unreachable_referee_is_not_awaited_test() ->
    ?assertMatch({confirmed, _}, ?INQUIRY:confirm(create, #{}, (env(1))#{members := [a]}, ask())).

a_lead_whose_record_is_late_is_asked_when_that_arrives_test() ->
    Answer = {undefined, [b, late, {member, b}, {member, late}], infinity},
    Waiting = ?INQUIRY:handle_answer(c, ?ROUND, Answer, env(1), ask()),
    ?assertMatch([{{wait, []}, _}, {confirmed, _}], [confirm(Now, Waiting) || Now <- [9999, 10000]]),
    Arrived = (env(2000))#{members := [a, c, late]},
    ?assertMatch({{wait, [{late, ?ROUND}]}, _}, ?INQUIRY:confirm(create, #{}, Arrived, Waiting)).

an_asker_whose_record_is_late_has_not_failed_test() ->
    Asked = ?INQUIRY:handle_question(late, env(0), ?INQUIRY:new()),
    ?assertEqual({undefined, [late, {member, late}], infinity}, ?INQUIRY:answer(undefined, env(0), Asked)),
    {{wait, [{c, ?ROUND}]}, Asking} = confirm(0, Asked),
    Waiting = ?INQUIRY:handle_answer(c, ?ROUND, {undefined, [], infinity}, env(1), Asking),
    ?assertMatch([{{wait, []}, _}, {confirmed, _}], [confirm(Now, Waiting) || Now <- [9999, 10000]]),
    Arrived = (env(2000))#{members := [a, c, late]},
    ?assertMatch({{wait, [{late, ?ROUND}]}, _}, ?INQUIRY:confirm(create, #{}, Arrived, Waiting)).

such_an_asker_delays_no_failover_when_its_tenure_has_vanished_test() ->
    Vanished = ?INQUIRY:add_leads([late], 0, ?INQUIRY:handle_question(late, env(0), ?INQUIRY:new())),
    {{wait, [{c, ?ROUND}]}, Asking} = confirm(0, Vanished),
    Answer = {undefined, [late, {member, late}], infinity},
    ?assertMatch({confirmed, _}, confirm(1, ?INQUIRY:handle_answer(c, ?ROUND, Answer, env(1), Asking))).

a_referee_that_still_counts_the_failed_owner_delays_no_failover_test() ->
    Failover = ?INQUIRY:add_leads([failed], 0, ask()),
    Answer = {undefined, [failed, {member, failed}], infinity},
    ?assertMatch({confirmed, _}, confirm(1, ?INQUIRY:handle_answer(c, ?ROUND, Answer, env(1), Failover))).

a_referee_forgets_a_question_test() ->
    {At, Asked} = ?INQUIRY:expire_leads(0, ?INQUIRY:handle_question(a, env(0), ?INQUIRY:new())),
    {never, Expired} = ?INQUIRY:expire_leads(At, Asked),
    ?assertEqual({false, true}, {?INQUIRY:is_idle(Asked), ?INQUIRY:is_idle(Expired)}).

ask() ->
    {{wait, [{c, ?ROUND}]}, Inquiry} = confirm(0, ?INQUIRY:new()),
    Inquiry.

confirm(Now, Inquiry) ->
    ?INQUIRY:confirm(create, #{}, env(Now), Inquiry).

env(Now) ->
    #{node => b, now => Now, members => [a, c], others => #{}, referees => fun() -> [c] end}.
