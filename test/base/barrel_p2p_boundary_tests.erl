%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Checks the rule of ARCHITECTURE.md about the folders that never call `barrel_p2p_nif'.
-module(barrel_p2p_boundary_tests).

-include_lib("eunit/include/eunit.hrl").

coordination_groups_and_ops_do_not_call_the_nif_module_test_() ->
    {timeout, 60, fun() ->
        Folders = "{entities,jobs,reminders,children,leaders,rings,voters,groups,ops}",
        Files = filelib:wildcard("erlang_src/" ++ Folders ++ "/**/*.erl", test_os:source_root()),
        Excluded = [list_to_atom(filename:basename(File, ".erl")) || File <- Files],
        Callers = actual_callers(),
        ?assert(lists:member(barrel_p2p_leader, Excluded)),
        ?assert(lists:member(barrel_p2p_native, Callers)),
        ?assertEqual([], [Module || Module <- Callers, lists:member(Module, Excluded)])
    end}.

actual_callers() ->
    {ok, Server} = xref:start([]),
    try
        ok = xref:set_default(Server, [{warnings, false}, {verbose, false}]),
        {ok, _} = xref:add_directory(Server, filename:dirname(code:which(barrel_p2p_nif))),
        {ok, Modules} = xref:q(Server, "domain (ME || \"barrel_p2p_nif\" : Mod)"),
        lists:sort(Modules -- [barrel_p2p_nif])
    after
        xref:stop(Server)
    end.
