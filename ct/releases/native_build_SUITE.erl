%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc `native/build.sh': the choice of a Rust toolchain or a prebuilt library, and its messages. No case compiles Rust.
-module(native_build_SUITE).

-include_lib("common_test/include/ct.hrl").
-include_lib("kernel/include/file.hrl").
-include_lib("stdlib/include/assert.hrl").

%% Common Test
-export([all/0, suite/0, init_per_testcase/2]).
%% Cases
-export([
    a_machine_without_rust_gets_instructions/1,
    an_old_rust_is_reported/1,
    a_library_for_musl_is_shared/1,
    the_library_uses_no_static_tls/1,
    a_packaged_library_is_used_only_where_it_fits/1,
    a_packaged_library_is_used_only_with_matching_checksums/1,
    features_never_reach_the_library_of_the_application/1,
    an_unchanged_library_is_not_copied_again/1
]).

-import(user_build, [bare_path/1, command/4, link_tools/2, quote/1, read/1, assert_contains/2, text/3]).

suite() ->
    [{timetrap, {minutes, 3}}].

all() ->
    [
        a_machine_without_rust_gets_instructions,
        an_old_rust_is_reported,
        a_library_for_musl_is_shared,
        the_library_uses_no_static_tls,
        a_packaged_library_is_used_only_where_it_fits,
        a_packaged_library_is_used_only_with_matching_checksums,
        features_never_reach_the_library_of_the_application,
        an_unchanged_library_is_not_copied_again
    ].

init_per_testcase(Case, Config) ->
    user_build:make_dir(Case, Config).

%%%===================================================================
%%% Cases
%%%===================================================================

a_machine_without_rust_gets_instructions(Config) ->
    Bin = bare_path(Config),
    {1, Printed} = native_build(Config, [{"PATH", Bin}, {"HOME", ?config(dir, Config)}, {"CARGO_HOME", false}]),
    assert_contains(Printed, ["needed", rust_version(Config), "no cargo in PATH", "rustup", "make toolchain"]),
    ?assertEqual(1, length(string:split(Printed, "cannot be built", all)) - 1).

an_old_rust_is_reported(Config) ->
    Bin = bare_path(Config),
    Cargo = filename:join(Bin, "cargo"),
    script(Cargo, "echo 'cargo must not run' >&2; exit 70"),
    script(filename:join(Bin, "rustc"), "echo 'rustc 1.63.0 (4b91a6ea7 2022-08-08)'"),
    {1, Printed} = native_build(Config, [{"PATH", Bin}, {"HOME", ?config(dir, Config)}, {"CARGO_HOME", false}]),
    assert_contains(Printed, [rust_version(Config), Cargo, "rustc 1.63.0", "rustup update"]),
    ?assertEqual(nomatch, string:find(Printed, "must not run")),
    %% a suitable toolchain later in the search order is used
    Home = filename:join(?config(dir, Config), "cargo_home"),
    Good = filename:join([Home, "bin", "cargo"]),
    ok = filelib:ensure_dir(Good),
    script(Good, "exit 0"),
    script(filename:join([Home, "bin", "rustc"]), "echo 'rustc 99.0.0 (000000000 2999-01-01)'"),
    Environment = [{"PATH", Bin}, {"HOME", ?config(dir, Config)}, {"CARGO_HOME", Home}],
    ?assertEqual({0, Good ++ "\n"}, native_build(Config, Environment, "--find-cargo")).

%% Checks only the arguments of cargo. `make package LIBRARIES=yes' builds and loads such a library.
a_library_for_musl_is_shared(Config) ->
    Bin = bare_path(Config),
    link_tools(Bin, ["tr", "printenv"]),
    Target = filename:join(?config(dir, Config), "cargo_target"),
    Built = fun(Triple) ->
        text(Target, filename:join([Triple, "release", "libbarrel_p2p_nif.so"]), "a library")
    end,
    script(filename:join(Bin, "cargo"), "echo \"cargo $*; $RUSTFLAGS\""),
    Rustc = fun(Host) ->
        script(filename:join(Bin, "rustc"), "[ \"$1\" = -vV ] && echo 'host: " ++ Host ++ "' || echo 'rustc 99.0.0 (0 2999-01-01)'")
    end,
    Build = fun(More) ->
        Output = filename:join(?config(dir, Config), "barrel_p2p_nif.so"),
        Environment = [{"PATH", Bin}, {"CARGO_HOME", false}, {"HOME", ?config(dir, Config)}, {"BARREL_P2P_PREBUILT", false}],
        Command = "BARREL_P2P_TARGET_DIR=" ++ quote(Target) ++ " sh native/build.sh",
        command(Config, ?config(root, Config), Command, [{"BARREL_P2P_NIF_OUT", Output} | More ++ Environment])
    end,
    ok = Built("."),
    ok = Rustc("x86_64-alpine-linux-musl"),
    {0, Alpine} = Build([{"RUSTFLAGS", false}]),
    assert_contains(Alpine, ["--config target.x86_64-alpine-linux-musl.rustflags=\"-C target-feature=-crt-static\""]),
    {0, Flags} = Build([{"RUSTFLAGS", "-C debuginfo=1"}]),
    assert_contains(Flags, ["; -C debuginfo=1 -C target-feature=-crt-static"]),
    %% from a system with glibc
    ok = Rustc("x86_64-unknown-linux-gnu"),
    Cross = [{"CARGO_BUILD_TARGET", "x86_64-unknown-linux-musl"}, {"RUSTFLAGS", false}],
    {1, Refused} = Build(Cross),
    assert_contains(Refused, ["x86_64-unknown-linux-musl needs the linker x86_64-linux-musl-gcc"]),
    ok = Built("x86_64-unknown-linux-musl"),
    script(filename:join(Bin, "x86_64-linux-musl-gcc"), "exit 0"),
    {0, Linked} = Build(Cross),
    assert_contains(Linked, ["target-feature=-crt-static"]),
    {0, Own} = Build([{"CARGO_TARGET_X86_64_UNKNOWN_LINUX_MUSL_LINKER", "mine"} | Cross]),
    assert_contains(Own, ["target-feature=-crt-static"]).

%% For libraries loaded at run time, glibc reserves little static TLS and musl none.
the_library_uses_no_static_tls(_Config) ->
    case os:find_executable("readelf") of
        false ->
            {skip, "needs readelf"};
        _ ->
            Dynamic = test_os:command(["readelf", "-dW", test_os:library()]),
            assert_contains(Dynamic, ["(FLAGS_1)"]),
            ?assertEqual(nomatch, string:find(Dynamic, "STATIC_TLS"))
    end.

a_packaged_library_is_used_only_where_it_fits(Config) ->
    {_Sources, Bin, Build} = package_without_rust(Config),
    {1, Wanted} = Build([{"BARREL_P2P_FROM_SOURCE", "yes"}]),
    assert_contains(Wanted, ["no cargo in PATH"]),
    Getconf = filename:join(Bin, "getconf"),
    ok = file:delete(Getconf),
    BuildOn = fun(Bits, Glibc) ->
        script(Getconf, ["[ $1 = LONG_BIT ] && echo ", Bits, " || echo glibc ", Glibc]),
        Build([])
    end,
    ?assertEqual({1, Wanted}, BuildOn("64", "2.9")),
    ?assertEqual({1, Wanted}, BuildOn("32", "2.99")),
    ?assertEqual({0, ""}, BuildOn("64", "2.99")).

a_packaged_library_is_used_only_with_matching_checksums(Config) ->
    {Sources, _Bin, Build} = package_without_rust(Config),
    [Library] = filelib:wildcard("prebuilt/*.so", Sources),
    Installed = filename:join(Sources, "priv/barrel_p2p_nif.so"),
    Changes = [
        {Library, fun(Bytes) -> binary:part(Bytes, 0, byte_size(Bytes) div 2) end},
        {Library, fun(<<Head:4096/binary, Byte, Tail/binary>>) -> [Head, Byte bxor 1, Tail] end},
        {"native/barrel_nif/src/lib.rs", fun(Bytes) -> [Bytes, "// changed\n"] end},
        {"prebuilt/SHA256SUMS", fun(Bytes) -> re:replace(Bytes, ".*\\.so\n", "") end},
        %% sha256sum skips a malformed line and succeeds
        {"prebuilt/SHA256SUMS", fun(Bytes) -> re:replace(Bytes, ".(.*\\.so\n)", "\\1") end}
    ],
    lists:foreach(
        fun({Name, Change}) ->
            Original = read(filename:join(Sources, Name)),
            text(Sources, Name, Change(Original)),
            {1, Printed} = Build([]),
            assert_contains(Printed, [Library ++ " is not used", "no cargo in PATH"]),
            ?assertNot(filelib:is_file(Installed)),
            text(Sources, Name, Original)
        end,
        Changes
    ),
    ?assertEqual({0, ""}, Build([])),
    ?assert(read(test_os:library()) =:= read(Installed)).

features_never_reach_the_library_of_the_application(Config) ->
    {1, Printed} = native_build(Config, [{"BARREL_P2P_FEATURES", "faults"}, {"BARREL_P2P_NIF_OUT", false}]),
    assert_contains(Printed, ["BARREL_P2P_FEATURES=faults", "BARREL_P2P_NIF_OUT"]).

an_unchanged_library_is_not_copied_again(Config) ->
    Dir = ?config(dir, Config),
    Source = filename:join(Dir, "prebuilt.so"),
    Output = filename:join([Dir, "deep", "priv", "barrel_p2p_nif.so"]),
    Environment = [{"BARREL_P2P_PREBUILT", Source}, {"BARREL_P2P_NIF_OUT", Output}],
    ok = file:write_file(Source, <<"one">>),
    {0, ""} = native_build(Config, Environment),
    First = inode(Output),
    {0, ""} = native_build(Config, Environment),
    ?assertEqual(First, inode(Output)),
    ok = file:write_file(Source, <<"two">>),
    {0, ""} = native_build(Config, Environment),
    %% the file was replaced, not overwritten in place
    ?assertNotEqual(First, inode(Output)),
    ?assertEqual(<<"two">>, read(Output)),
    ?assertEqual({ok, ["barrel_p2p_nif.so"]}, file:list_dir(filename:dirname(Output))).

%%%===================================================================
%%% Internal
%%%===================================================================

%% An unpacked package with a library, a PATH without cargo, and a fun that runs the script there with more variables.
package_without_rust(Config) ->
    Sources = user_build:unpack_package_with_library(Config),
    Bin = bare_path(Config),
    {Sources, Bin, fun(More) -> command(Config, Sources, "sh native/build.sh", More ++ user_build:without_rust(Config, Bin)) end}.

native_build(Config, Environment) ->
    native_build(Config, Environment, "").

native_build(Config, Environment, Arguments) ->
    Command = "sh native/build.sh " ++ Arguments,
    Unset = [{"BARREL_P2P_PREBUILT", false} || not lists:keymember("BARREL_P2P_PREBUILT", 1, Environment)],
    command(Config, ?config(root, Config), Command, Unset ++ Environment).

rust_version(Config) ->
    {ok, Toml} = file:read_file(filename:join(?config(root, Config), "Cargo.toml")),
    {match, [Version]} = re:run(Toml, "^rust-version *= *\"(.*)\"", [multiline, {capture, all_but_first, list}]),
    Version.

script(File, Body) ->
    ok = file:write_file(File, ["#!/bin/sh\n", Body, "\n"]),
    ok = file:change_mode(File, 8#755).

inode(File) ->
    {ok, Info} = file:read_file_info(File),
    Info#file_info.inode.
