%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
-module(barrel_p2p_doctor_token_tests).

-include_lib("eunit/include/eunit.hrl").

a_valid_token_and_no_token_have_no_finding_test() ->
    ?assertEqual({[], []}, {findings(#{}, #{}), barrel_p2p_doctor_token:findings(none)}).

each_state_of_the_own_token_has_one_finding_test() ->
    ?assertEqual(
        [[{token_expiring, warning}], [{token_expired, error}], [{token_revoked, error}], [{token_refused, error}], [{token_expired, error}]],
        [
            [{Id, Level} || #{id := Id, level := Level} <- findings(Own, #{})]
         || Own <- [
                #{state => expiring}, #{state => expired}, #{state => revoked}, #{refused_as => token_name},
                #{state => expired, refused_as => token_expired}
            ]
        ]
    ).

a_refusal_of_a_valid_token_as_expired_points_to_the_clocks_test() ->
    Own = #{refused_as => token_expired, grant => #{id => <<"own">>, expires => 1 bsl 62}},
    ?assertMatch([#{id := token_refused, remedy := <<"compare the clocks", _/binary>>}], findings(Own, #{})).

the_expiring_token_of_other_members_names_a_few_of_them_test() ->
    Nodes = [list_to_atom("n" ++ integer_to_list(I) ++ "@host") || I <- lists:seq(1, 1000)],
    Used = [#{id => Id, state => expiring, expires => 1 bsl 62, members => Nodes} || Id <- [<<"own">>, <<"other">>]],
    [#{id := member_token_expiring, what := What}] = findings(#{}, #{used => Used}),
    ?assertMatch({match, _}, re:run(What, "^the token other of n1@host, .*n5@host and 995 more expires at 9999-")).

a_revocation_in_memory_names_the_error_of_the_disk_test() ->
    [#{id := revocation_in_memory, what := What}] = findings(#{only_in_memory => [<<"ab">>], store_error => <<"disk full">>}, #{}),
    ?assertMatch({match, _}, re:run(What, "revocation of ab .*: disk full")).

every_refusal_has_a_notice_test() ->
    Codes = [no_token, bad_token, other_authority, other_cluster,
        token_expired, token_revoked, token_name, client_token],
    Findings = findings(#{}, #{refusals => [{Code, 1} || Code <- Codes]}),
    ?assertEqual(Codes, [Code || #{level := notice, details := #{code := Code}} <- Findings]).

a_taken_port_is_the_cause_only_if_another_application_has_answered_test() ->
    Port = barrel_p2p_doctor_port:findings({taken, 9100, 40123}),
    Causes = fun(Code) ->
        Incidents = barrel_p2p_doctor_causes:fold(Port ++ findings(#{refused_as => Code}, #{})),
        [Id || #{cause := #{id := Id}} <- Incidents]
    end,
    ?assertEqual([port_taken], Causes(other_authority)),
    ?assertEqual([token_refused, port_taken], Causes(token_name)).

findings(Own, Facts) ->
    Good = #{
        grant => #{id => <<"own">>, expires => 1800000000},
        source => variable,
        state => valid,
        accept_without_token => false,
        only_in_memory => [],
        store_error => undefined,
        file_error => undefined,
        refused_as => undefined
    },
    barrel_p2p_doctor_token:findings(maps:merge(#{own => maps:merge(Good, Own), used => [], without => [], refusals => []}, Facts)).
