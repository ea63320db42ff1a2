%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Checks the rule of ARCHITECTURE.md about the folders that never call `barrel_p2p_nif'.
-module(barrel_p2p_boundary_tests).

-include_lib("eunit/include/eunit.hrl").

%% For other tests
-export([project_root/0]).

coordination_groups_and_ops_do_not_call_the_nif_module_test_() ->
    {timeout, 60, fun() ->
        Files = filelib:wildcard("erlang_src/{coordination,groups,ops}/**/*.erl", project_root()),
        Excluded = [list_to_atom(filename:basename(File, ".erl")) || File <- Files],
        Callers = actual_callers(),
        ?assert(lists:member(barrel_p2p_leader, Excluded)),
        ?assert(lists:member(barrel_p2p_native, Callers)),
        ?assertEqual([], [Module || Module <- Callers, lists:member(Module, Excluded)])
    end}.

%% @doc Returns the root of the source tree, wherever rebar3 builds and runs.
-spec project_root() -> file:filename().
project_root() ->
    {ok, Cwd} = file:get_cwd(),
    Source = proplists:get_value(source, ?MODULE:module_info(compile), Cwd),
    Starts = [Cwd, filename:dirname(code:which(barrel_p2p_nif)), filename:dirname(Source)],
    case lists:append([search_up(filename:absname(S)) || S <- Starts]) of
        [Root | _] -> Root;
        [] -> error({no_project_root_above, Starts})
    end.

%%%===================================================================
%%% Internal
%%%===================================================================

search_up(Dir) ->
    Marks = ["rebar.config", "Cargo.toml", "erlang_src"],
    case {lists:all(fun(M) -> filelib:is_file(filename:join(Dir, M)) end, Marks), filename:dirname(Dir)} of
        {true, _} -> [Dir];
        {false, Dir} -> [];
        {false, Parent} -> search_up(Parent)
    end.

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
