%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
-module(barrel_p2p_doctor_maps_tests).

-include_lib("eunit/include/eunit.hrl").

limits_are_found_before_they_are_reached_test_() ->
    [
        {lists:flatten(io_lib:format("~p", [Used])), ?_assertEqual(Expected, findings(Used))}
     || {Used, Expected} <- [
            {#{}, []},
            {#{values => 799999, removals => 799999}, []},
            {#{values => 800000}, [{map_nearly_full, warning}]},
            {#{value_bytes => 250 bsl 20}, [{map_nearly_full, warning}]},
            {#{removals => 1000000, forgotten => 5}, [{map_removals, notice}]},
            {#{removal_bytes => 60 bsl 20}, [{map_removals, notice}]}
        ]
    ].

each_map_has_findings_of_its_own_test() ->
    Full = stats(#{values => 1000000}),
    Findings = barrel_p2p_doctor_maps:findings(#{b => Full, a => Full, c => stats(#{})}),
    ?assertEqual([a, b], [Map || #{details := #{map := Map}} <- Findings]),
    [#{what := What} | _] = Findings,
    ?assertMatch({match, _}, re:run(What, "the map a uses 100 % .*1000000 entries, 256 MiB")).

replicas_that_stay_different_are_named_test() ->
    ?assertEqual([], findings(#{full_comparisons => 3})),
    Divergent = [{<<"c@host">>, 31000}, {<<"b\e@host">>, 95500}],
    [#{id := map_divergent, level := warning, what := What, details := #{map := m}}] =
        barrel_p2p_doctor_maps:findings(#{m => stats(#{divergent => Divergent})}),
    ?assertMatch({match, _}, re:run(What, "the map m has differed from its replica on b[^\e]+@host, c@host for 95 s")).

a_clock_that_was_ahead_is_named_on_its_node_and_on_the_others_test() ->
    ?assertEqual([], findings(#{clock_lead_ms => 0, far_ahead => []})),
    ?assertEqual([{map_clock_ahead, warning}], findings(#{clock_lead_ms => 3600000})),
    Writers = [{<<"c\e@host">>, 3600000}, {<<>>, 70000}],
    [#{id := map_future_entries, what := What}] =
        barrel_p2p_doctor_maps:findings(#{m => stats(#{far_ahead => Writers})}),
    ?assertMatch({match, _}, re:run(What, "3600 s, .* a former member, c[^\e]+@host was ahead")).

every_limit_that_keeps_entries_from_a_node_is_an_error_test() ->
    Facts = [{m, Limit} || Limit <- [full, logs, clock_ahead, registry]],
    ?assertEqual(
        [map_incomplete, map_incomplete, map_incomplete, map_unannounced],
        [Id || #{id := Id, level := error} <- barrel_p2p_doctor_map_limits:findings(Facts)]
    ).

a_return_is_an_error_until_its_keys_are_settled_test() ->
    Return = #{map => m, node => <<"c\e@host">>, since_ms => 0, at_ms => 0, count => 2, keys => [a, {b, 1}]},
    Findings = fun(NowMs, One) ->
        barrel_p2p_doctor_map_returns:findings(#{now_ms => NowMs, returns => [One], entity_maps => [states]})
    end,
    [#{id := map_removals_missed, level := error, what := What}] =
        barrel_p2p_redact:with_details(fun() -> Findings(3600000, Return) end),
    ?assertMatch([#{details := #{keys := [<<_:12/binary>>, <<_:12/binary>>]}}], Findings(3600000, Return)),
    ?assertMatch({match, _}, re:run(What, "^c[^\e]+@host has returned .* 2 keys .* such as a, {b,1}")),
    Settled = Return#{count := 0, keys := []},
    ?assertMatch([#{level := error}], Findings(1000, Settled)),
    ?assertEqual([], Findings(3600000, Settled)),
    [#{level := error, what := OfEntities}] = Findings(3600000, Settled#{map := states}),
    ?assertMatch({match, _}, re:run(OfEntities, "since 1970-01-01T00:00:00Z; an entity .* may be back")).

findings(Used) ->
    [{Id, Level} || #{id := Id, level := Level} <- barrel_p2p_doctor_maps:findings(#{m => stats(Used)})].

stats(Used) ->
    maps:merge(
        #{
            values => 0,
            max_values => 1000000,
            value_bytes => 0,
            max_value_bytes => 256 bsl 20,
            removals => 0,
            max_removals => 1000000,
            removal_bytes => 0,
            max_removal_bytes => 64 bsl 20,
            forgotten => 0,
            full_comparisons => 0,
            divergent => []
        },
        Used
    ).
