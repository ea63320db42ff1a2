%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Checks that the Rust library and the C stub each implement exactly the exports of `barrel_p2p_nif'.
-module(barrel_p2p_nif_contract_tests).

-include_lib("eunit/include/eunit.hrl").

the_stub_test_() ->
    {setup, fun start_stub/0, fun stop/1, fun({_, Vm, _}) ->
        [
            {"it has every export", ?_test(every_export_is_native(Vm))},
            {"build_info reports a stub", ?_assertMatch(#{kind := stub}, build_info(Vm))}
            | [
                {lists:concat(["native_stub from ", F, "/", A]), ?_test(raises_native_stub(Vm, F, A))}
             || {F, A} <- exports() -- [{build_info, 0}]
            ]
        ]
    end}.

the_real_library_test_() ->
    {setup, fun start_real/0, fun stop/1, fun({_, Vm, _}) ->
        [
            {"it has every export", ?_test(every_export_is_native(Vm))},
            {"build_info describes the library", ?_test(build_info_describes_the_library(Vm))},
            {"it is loaded once", ?_test(is_loaded_once(Vm))}
        ]
    end}.

%% Without a library every function raises `native_not_loaded'.
without_a_library_every_function_raises_test_() ->
    {timeout, 60, fun() ->
        {ok, Vm, _} = start_vm(),
        try
            [
                ?assertError(native_not_loaded, test_vm:call(Vm, barrel_p2p_nif, F, arguments(A)), {F, A})
             || {F, A} <- exports()
            ]
        after
            peer:stop(Vm)
        end
    end}.

every_export_is_native(Vm) ->
    ?assertEqual(exports(), lists:sort(test_vm:call(Vm, barrel_p2p_nif, module_info, [nifs]))).

raises_native_stub(Vm, Function, Arity) ->
    ?assertError(native_stub, test_vm:call(Vm, barrel_p2p_nif, Function, arguments(Arity))).

is_loaded_once(Vm) ->
    File = filename:rootname(test_vm:call(Vm, barrel_p2p_native, file, []), ".so"),
    ?assertEqual(already_loaded, test_vm:call(Vm, barrel_p2p_nif, load, [File])).

build_info_describes_the_library(Vm) ->
    Info = build_info(Vm),
    ?assertMatch(
        #{kind := native, name := barrel_p2p_nif, version := <<_/binary>>, rustc := <<"rustc ", _/binary>>, features := []},
        Info
    ),
    {ok, [{application, barrel_p2p, Keys}]} =
        file:consult(filename:join(filename:dirname(code:which(barrel_p2p_nif)), "barrel_p2p.app")),
    {vsn, Version} = lists:keyfind(vsn, 1, Keys),
    ?assertEqual(list_to_binary(Version), maps:get(version, Info)).

%%%===================================================================
%%% Internal
%%%===================================================================

%% The functions that a library must implement. load/1 must stay in Erlang, or it would be overwritten while it runs.
exports() ->
    lists:sort(barrel_p2p_nif:module_info(exports) -- [{load, 1}, {module_info, 0}, {module_info, 1}]).

arguments(Arity) ->
    lists:duplicate(Arity, undefined).

build_info(Vm) ->
    test_vm:call(Vm, barrel_p2p_nif, build_info, []).

start_stub() ->
    Name = lists:concat(["barrel_p2p_contract_", os:getpid(), "_", erlang:unique_integer([positive]), ".so"]),
    File = filename:join(os:getenv("TMPDIR", "/tmp"), Name),
    Script = filename:join([test_os:source_root(), "c_src_stub", "build.sh"]),
    "" = os:cmd("sh " ++ Script ++ " " ++ File ++ " 2>&1"),
    {ok, Vm, Node} = start_vm(),
    ok = test_vm:call(Vm, barrel_p2p_native, ensure_loaded, [#{file => File, stub => true}]),
    {File, Vm, Node}.

start_real() ->
    {ok, Vm, Node} = start_vm(),
    case test_vm:call(Vm, barrel_p2p_native, ensure_loaded, []) of
        ok ->
            {none, Vm, Node};
        {error, Reason} ->
            peer:stop(Vm),
            error({no_native_library, unicode:characters_to_list(barrel_p2p_native:format_error(Reason))})
    end.

start_vm() ->
    peer:start(test_vm:options(#{
        args => ["-pa", filename:dirname(code:which(barrel_p2p_nif))]
    })).

stop({File, Vm, _Node}) ->
    peer:stop(Vm),
    [ok = file:delete(File) || File =/= none],
    ok.
