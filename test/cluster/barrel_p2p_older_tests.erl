%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The texts with which a node of an older release is refused.
-module(barrel_p2p_older_tests).

-include_lib("eunit/include/eunit.hrl").

a_failed_join_names_the_release_and_both_remedies_test() ->
    {Cause, Remedy} = barrel_p2p_join:explain(old@h, {auth, older_release}),
    assert_contains(Cause, ["before 0.6.0"]),
    assert_contains(Remedy, ["stop all nodes", "pass through 0.6.0"]).

ready_and_doctor_name_the_nodes_and_both_remedies_test() ->
    Parts = ["before 0.6.0", "a@h, b@h", "stop all nodes", "pass through 0.6.0"],
    assert_contains(barrel_p2p_ready:format_reason({older_nodes, [a@h, b@h]}), Parts),
    [#{what := What, remedy := Remedy}] = barrel_p2p_doctor_older:findings([a@h, b@h]),
    assert_contains([What, Remedy], Parts).

the_log_of_the_transport_has_the_same_text_test() ->
    File = filename:join(test_os:source_root(), "native/barrel_quic/src/link/refusal.rs"),
    {ok, Source} = file:read_file(File),
    Joined = re:replace(Source, "\\\\\n *", "", [global, {return, binary}]),
    assert_contains(Joined, [[barrel_p2p_older:describe(contact), "; ", barrel_p2p_older:remedy()]]).

assert_contains(Text, Parts) ->
    ?assertEqual([], [Part || Part <- Parts, string:find(Text, Part) =:= nomatch]).
