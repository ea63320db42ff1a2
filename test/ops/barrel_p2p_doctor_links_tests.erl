%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
-module(barrel_p2p_doctor_links_tests).

-include_lib("eunit/include/eunit.hrl").

one_crash_of_each_peer_is_no_finding_test() ->
    ?assertEqual([], barrel_p2p_doctor_links:findings([{<<"a@h">>, unanswered, 1, <<"x">>}, {<<"b@h">>, reset, 1, <<"y">>}])).

one_timeout_is_a_notice_test() ->
    [
        ?assertMatch([#{level := notice, remedy := <<"raise it">>}], barrel_p2p_doctor_links:findings([{<<"a@h">>, Cause, 1, <<"raise it">>}]))
     || Cause <- [idle_timeout, peer_timeout]
    ].

repeated_losses_are_a_warning_with_the_remedy_of_the_most_frequent_cause_test() ->
    Losses = [{<<"a@h">>, reset, 1, <<"rare">>}, {<<"a@h">>, transport, 2, <<"frequent">>}, {<<"b@h">>, reset, 2, <<"rare">>}],
    ?assertMatch(
        [
            #{
                level := warning,
                what := <<"the connection to a@h was lost 3 times in the last hour (2 transport, 1 reset)">>,
                remedy := <<"frequent">>
            },
            #{level := notice, details := #{peer := <<"b@h">>, causes := #{reset := 2}}}
        ],
        barrel_p2p_doctor_links:findings(Losses)
    ).
