%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
-module(barrel_p2p_doctor_trust_tests).

-include_lib("eunit/include/eunit.hrl").

a_store_is_reported_from_80_percent_full_test_() ->
    [
        {integer_to_list(Pins), ?_assertEqual(Levels, [Level || #{id := trust_store_full, level := Level} <- findings(tofu, Pins)])}
     || {Pins, Levels} <- [{0, []}, {79, []}, {80, [notice]}, {94, [notice]}, {95, [warning]}, {100, [warning]}, {150, [warning]}]
    ].

a_full_store_is_not_reported_without_authentication_test() ->
    ?assertEqual([], findings(off, 100)).

a_store_that_cannot_be_read_is_an_error_test() ->
    Facts = #{mode => tofu, counts => {error, {permission_denied, <<"cannot read /x">>}}},
    [#{level := error, what := What}] = barrel_p2p_doctor_trust:findings(Facts),
    ?assertNotEqual(nomatch, string:find(What, "/x")).

findings(Mode, Pins) ->
    barrel_p2p_doctor_trust:findings(#{mode => Mode, counts => {ok, #{pins => Pins, held => 0, max_pins => 100}}}).
