%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Tests loading the native library and its error texts. Each case has its own VM, because a VM loads a library
%%% only once.
-module(barrel_p2p_native_tests).

-include_lib("eunit/include/eunit.hrl").

loading_test_() ->
    {setup, fun() -> scratch("native") end, fun delete/1, fun(Dir) ->
        Stub = build_stub(Dir),
        Tests = [
            {"a missing file is named", ?_test(a_missing_file_is_named(Dir))},
            {"a garbage file is named", ?_test(a_garbage_file_is_named(Dir))},
            {"a library of another module is named", ?_test(a_foreign_library_is_named(Dir))},
            {"the platform of a foreign file is named", ?_test(the_platform_of_a_foreign_file_is_named(Dir))},
            {"the library kept for this platform is loaded", ?_test(the_kept_library_is_loaded(Dir, Stub))},
            {"a library of other sources is noticed", ?_test(a_library_of_other_sources_is_noticed(Dir))},
            {"the stub is refused", ?_test(the_stub_is_refused(Stub))},
            {"the stub is accepted on request", ?_test(the_stub_is_accepted_on_request(Stub))},
            {"concurrent loads succeed", ?_test(concurrent_loads_succeed(Stub))},
            {"a reload is refused after loading", ?_test(a_reload_is_refused_after_loading(Stub))},
            {"an older library is incomplete", ?_test(an_older_library_is_incomplete(Dir))},
            {"an archive is explained", ?_test(an_archive_is_explained())},
            {"priv is found beside any ebin", ?_test(priv_is_found_beside_any_ebin(Dir))}
        ],
        %% Each test starts VMs.
        [{Title, {timeout, 60, Test}} || {Title, Test} <- Tests]
    end}.

a_missing_file_is_named(Dir) ->
    File = filename:join(Dir, "missing.so"),
    with_vm([{"BARREL_P2P_NIF", File}], fun(Vm) ->
        ?assertEqual(File, test_vm:call(Vm, barrel_p2p_native, file, [])),
        {error, Reason} = test_vm:call(Vm, barrel_p2p_native, ensure_loaded, []),
        ?assertEqual({not_found, File}, Reason),
        assert_text(Reason, [File, nif_version(), "no such file", "rebar3 compile", "BARREL_P2P_NIF"])
    end).

a_garbage_file_is_named(Dir) ->
    File = filename:join(Dir, "garbage.so"),
    ok = file:write_file(File, <<"not an object file">>),
    with_vm([{"BARREL_P2P_NIF", File}], fun(Vm) ->
        {error, Reason} = test_vm:call(Vm, barrel_p2p_native, ensure_loaded, []),
        ?assertMatch({load_failed, File, _}, Reason),
        assert_text(Reason, [File, nif_version(), element(3, Reason), "operating system and processor"]),
        ?assertMatch({error, {load_failed, File, _}}, test_vm:call(Vm, barrel_p2p_native, ensure_loaded, []))
    end).

a_foreign_library_is_named(Dir) ->
    File = compile(
        Dir,
        "foreign",
        "static ERL_NIF_TERM f(ErlNifEnv *e, int c, const ERL_NIF_TERM v[])\n"
        "{ (void)c; (void)v; return enif_make_atom(e, \"ok\"); }\n"
        "static ErlNifFunc fs[] = {{\"f\", 0, f, 0}};\n"
        "ERL_NIF_INIT(some_other_module, fs, NULL, NULL, NULL, NULL)\n"
    ),
    with_vm([{"BARREL_P2P_NIF", File}], fun(Vm) ->
        {error, Reason} = test_vm:call(Vm, barrel_p2p_native, ensure_loaded, []),
        ?assertMatch({bad_lib, File, _}, Reason),
        assert_text(Reason, [File, element(3, Reason), "another version of barrel_p2p"])
    end).

the_platform_of_a_foreign_file_is_named(Dir) ->
    File = filename:join(Dir, "header.so"),
    lists:foreach(
        fun({Header, Platform}) ->
            ok = file:write_file(File, Header),
            assert_text({load_failed, File, "text"}, [Platform, "rebar3 do clean --apps barrel_p2p, compile", "mix deps.compile barrel_p2p"])
        end,
        [
            {<<16#7f, "ELF", 0:112, 183:16/little>>, "built for Linux or BSD on aarch64: text"},
            {<<16#feedfacf:32/little, 16#1000007:32/little>>, "built for macOS on x86_64: text"},
            {<<16#7f, "ELF">>, "problem: text"}
        ]
    ).

the_kept_library_is_loaded(Dir, Stub) ->
    [ok = file:write_file(filename:join(Dir, Name), <<"foreign">>) || Name <- ["shared.so", "shared-a.so"]],
    {ok, _} = file:copy(Stub, filename:join(Dir, "shared-b.so")),
    with_vm([], fun(Vm) ->
        ?assertEqual(ok, test_vm:call(Vm, barrel_p2p_native, ensure_loaded, [#{file => filename:join(Dir, "shared.so"), stub => true}])),
        ?assert(test_vm:call(Vm, code, is_sticky, [barrel_p2p_nif]))
    end).

%% The library of this run has a checksum unless it came from a direct call of cargo.
a_library_of_other_sources_is_noticed(Dir) ->
    Ebin = filename:join([Dir, "sources", "ebin"]),
    File = filename:join([Dir, "sources", "priv", "barrel_p2p_nif.sources"]),
    [ok = filelib:ensure_path(Path) || Path <- [Ebin, filename:dirname(File)]],
    [
        {ok, _} = file:copy(code:which(M), filename:join(Ebin, atom_to_list(M) ++ ".beam"))
     || M <- [barrel_p2p_nif, barrel_p2p_native, barrel_p2p_file]
    ],
    with_vm([{"BARREL_P2P_NIF", test_os:library()}], Ebin, fun(Vm) ->
        ?assertNot(test_vm:call(Vm, barrel_p2p_native, has_other_sources, [])),
        Sum = maps:get(sources, test_vm:call(Vm, barrel_p2p_nif, build_info, []), <<>>),
        ?assert(byte_size(Sum) =:= 64 orelse os:getenv("BARREL_P2P_PREBUILT") =/= false),
        ok = file:write_file(File, [Sum, "\n"]),
        ?assertNot(test_vm:call(Vm, barrel_p2p_native, has_other_sources, [])),
        ok = file:write_file(File, [lists:duplicate(64, $0), "\n"]),
        ?assertEqual(Sum =/= <<>>, test_vm:call(Vm, barrel_p2p_native, has_other_sources, []))
    end).

the_stub_is_refused(Stub) ->
    with_vm([{"BARREL_P2P_NIF", Stub}], fun(Vm) ->
        {error, Reason} = test_vm:call(Vm, barrel_p2p_native, ensure_loaded, []),
        ?assertEqual({stub, Stub}, Reason),
        assert_text(Reason, [Stub, "C stub"]),
        ?assertEqual({error, Reason}, test_vm:call(Vm, barrel_p2p_native, ensure_loaded, []))
    end).

the_stub_is_accepted_on_request(Stub) ->
    with_vm([], fun(Vm) ->
        Options = #{file => Stub, stub => true},
        ?assertEqual(ok, test_vm:call(Vm, barrel_p2p_native, ensure_loaded, [Options])),
        ?assertEqual(ok, test_vm:call(Vm, barrel_p2p_native, ensure_loaded, [Options])),
        ?assertEqual(already_loaded, test_vm:call(Vm, barrel_p2p_nif, load, [Stub]))
    end).

%% The carrier and the application load concurrently at boot. A process that waits for another's load_nif/2 is inside
%% load/1, so the VM crashes if loading overwrites that function.
concurrent_loads_succeed(Stub) ->
    Load = {barrel_p2p_native, ensure_loaded, [#{file => Stub, stub => true}]},
    Boot = fun(Vm) -> ?assertEqual([ok, ok, ok, ok], test_vm:call(Vm, rpc, parallel_eval, [lists:duplicate(4, Load)])) end,
    lists:foreach(fun(_) -> with_vm([], Boot) end, lists:seq(1, 10)).

a_reload_is_refused_after_loading(Stub) ->
    with_vm([], fun(Vm) ->
        Options = #{file => Stub, stub => true},
        ok = test_vm:call(Vm, barrel_p2p_native, ensure_loaded, [Options]),
        ?assertEqual(true, test_vm:call(Vm, code, is_sticky, [barrel_p2p_nif])),
        ?assertEqual({error, sticky_directory}, test_vm:call(Vm, code, load_file, [barrel_p2p_nif])),
        ?assertMatch(#{kind := stub}, test_vm:call(Vm, barrel_p2p_nif, build_info, []))
    end).

an_older_library_is_incomplete(Dir) ->
    File = compile(
        Dir,
        "older",
        "static ERL_NIF_TERM f(ErlNifEnv *e, int c, const ERL_NIF_TERM v[])\n"
        "{ (void)c; (void)v; return enif_make_atom(e, \"ok\"); }\n"
        "static ErlNifFunc fs[] = {{\"build_info\", 0, f, 0}};\n"
        "ERL_NIF_INIT(barrel_p2p_nif, fs, NULL, NULL, NULL, NULL)\n"
    ),
    with_vm([{"BARREL_P2P_NIF", File}], fun(Vm) ->
        {error, {incomplete, File, Missing} = Reason} = test_vm:call(Vm, barrel_p2p_native, ensure_loaded, []),
        ?assert(lists:member({dist_send, 2}, Missing)),
        ?assertNot(lists:member({build_info, 0}, Missing)),
        assert_text(Reason, [File, "dist_send/2"]),
        ?assertEqual({error, Reason}, test_vm:call(Vm, barrel_p2p_native, ensure_loaded, []))
    end).

an_archive_is_explained() ->
    File = "/somewhere/barrel_p2p-0.1.0.ez/barrel_p2p-0.1.0/priv/barrel_p2p_nif.so",
    assert_text({not_found, File}, [File, "archive or escript", "BARREL_P2P_NIF"]).

%% With `-pa checkout/ebin', no directory in the code path is called barrel_p2p.
priv_is_found_beside_any_ebin(Dir) ->
    Ebin = filename:join([Dir, "checkout", "ebin"]),
    ok = filelib:ensure_dir(filename:join(Ebin, "x")),
    [
        {ok, _} = file:copy(code:which(M), filename:join(Ebin, atom_to_list(M) ++ ".beam"))
     || M <- [barrel_p2p_nif, barrel_p2p_native, barrel_p2p_file]
    ],
    with_vm([], Ebin, fun(Vm) ->
        ?assertEqual(
            filename:join([Dir, "checkout", "priv", "barrel_p2p_nif.so"]),
            test_vm:call(Vm, barrel_p2p_native, file, [])
        )
    end).

%%%===================================================================
%%% Internal
%%%===================================================================

assert_text(Reason, Parts) ->
    Text = unicode:characters_to_list(barrel_p2p_native:format_error(Reason)),
    [?assert(is_list(string:find(Text, Part)), {missing, Part, in, Text}) || Part <- Parts].

nif_version() ->
    erlang:system_info(nif_version).

with_vm(Environment, Fun) ->
    with_vm(Environment, filename:dirname(code:which(barrel_p2p_nif)), Fun).

with_vm(Environment, Ebin, Fun) ->
    {ok, Vm, _Node} = peer:start(test_vm:options(#{
        env => [{"BARREL_P2P_NIF", ""} || not lists:keymember("BARREL_P2P_NIF", 1, Environment)] ++ Environment,
        args => ["-pa", Ebin]
    })),
    try
        Fun(Vm)
    after
        peer:stop(Vm)
    end.

build_stub(Dir) ->
    File = filename:join(Dir, "stub.so"),
    Script = filename:join([test_os:source_root(), "c_src_stub", "build.sh"]),
    command("sh " ++ Script ++ " " ++ File),
    File.

compile(Dir, Name, Body) ->
    Source = filename:join(Dir, Name ++ ".c"),
    File = filename:join(Dir, Name ++ ".so"),
    ok = file:write_file(Source, ["#include <erl_nif.h>\n", Body]),
    Headers = filename:join([code:root_dir(), "usr", "include"]),
    Undefined = lists:append([" -undefined dynamic_lookup" || os:type() =:= {unix, darwin}]),
    command("cc -shared -fPIC -I" ++ Headers ++ Undefined ++ " -o " ++ File ++ " " ++ Source),
    File.

command(Command) ->
    Marked = os:cmd("{ " ++ Command ++ "; } 2>&1 && echo DONE"),
    ?assertEqual("DONE\n", Marked, Command).

scratch(Name) ->
    Unique = io_lib:format("barrel_p2p_~s_~s_~b", [Name, os:getpid(), erlang:unique_integer([positive])]),
    Dir = filename:join(os:getenv("TMPDIR", "/tmp"), lists:flatten(Unique)),
    ok = file:make_dir(Dir),
    Dir.

delete(Dir) ->
    ok = file:del_dir_r(Dir).
