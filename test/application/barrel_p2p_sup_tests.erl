%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The supervisor of the application.
-module(barrel_p2p_sup_tests).

-include_lib("eunit/include/eunit.hrl").

the_child_specifications_are_valid_test() ->
    %% In a separate process, so that the tables are deleted when it exits.
    {Pid, Monitor} = spawn_monitor(fun() -> exit(barrel_p2p_sup:init([])) end),
    receive
        {'DOWN', Monitor, process, Pid, {ok, {_, Children}}} ->
            ?assertEqual(ok, supervisor:check_childspecs(Children))
    end.

a_second_start_fails_test_() ->
    {timeout, 60, fun a_second_start_fails/0}.

a_second_start_fails() ->
    {ok, Sup} = barrel_p2p_sup:start_link(),
    ?assertMatch({error, {already_started, Sup}}, barrel_p2p_sup:start_link()),
    unlink(Sup),
    Monitor = erlang:monitor(process, Sup),
    exit(Sup, shutdown),
    receive
        {'DOWN', Monitor, process, Sup, Reason} -> ?assertEqual(shutdown, Reason)
    end.
