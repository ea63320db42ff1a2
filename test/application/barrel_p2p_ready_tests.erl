%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
-module(barrel_p2p_ready_tests).

-include_lib("eunit/include/eunit.hrl").

a_node_has_started_when_its_boot_script_has_ended_test() ->
    States = [{starting, applications_loaded}, {starting, started}, {started, started}, {stopping, started}],
    ?assertEqual([[starting], [], [], [stopping]], [barrel_p2p_ready:boot(State) || State <- States]).

%% Containers often start a node this way.
a_function_of_the_command_line_may_never_return_test_() ->
    Wait = "register(waiting, self()), receive never -> ok end.",
    test_vm:test(["-eval", Wait], fun(Vm) ->
        ?assertMatch({error, [not_distributed | _]}, test_vm:call(Vm, barrel_p2p_ready, ready, []))
    end).

every_reason_has_a_text_test() ->
    Reasons = [not_started, starting, stopping, not_distributed, endpoint_closed, {joining, ['a@h']}, {refused, ['a@h', 'b@h']}, draining],
    Texts = [barrel_p2p_ready:format_reason(Reason) || Reason <- Reasons],
    ?assertEqual(length(Reasons), length(lists:usort(Texts))),
    ?assertEqual(<<"the node was not joined with a@h, b@h">>, barrel_p2p_ready:format_reason({refused, ['a@h', 'b@h']})).
