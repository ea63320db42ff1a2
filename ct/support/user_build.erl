%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Builds the library as a user does: from a package, in another directory, without the variables of the test run.
%%%
%%% All builds share the cargo directory `target/packaging'. It is separate from that of the checkout, because cargo
%%% distinguishes workspaces of the same name only by time stamps. Only dependencies are optimised, so that
%%% `make test' can start the directory as a copy of its own build.
%%%
%%% Runs in the process of the test case.
-module(user_build).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

%% The directory of a case
-export([make_dir/2, text/3, read/1]).
%% Packages
-export([package/1, unpack_package/1, unpack_package_with_library/1]).
%% Commands
-export([command/4, environment/1, without_rust/2, bare_path/1, link_tools/2, kill/1, assert_contains/2, quote/1]).

%% A cold build of all crates on a slow machine.
-define(BUILD_MS, 900000).

%%%===================================================================
%%% The directory of a case
%%%===================================================================

%% Adds `dir', the new directory, and `root', the checkout, to the configuration.
make_dir(Case, Config) ->
    Dir = filename:join(?config(priv_dir, Config), Case),
    ok = filelib:ensure_dir(filename:join(Dir, "x")),
    %% Releases with their own ERTS are large; the logs stay.
    ok = suite_hook:on_exit(Config, fun() -> file:del_dir_r(Dir) end),
    [{dir, Dir}, {root, test_os:source_root()} | Config].

text(Dir, Name, Text) ->
    File = filename:join(Dir, Name),
    ok = filelib:ensure_dir(File),
    ok = file:write_file(File, Text).

read(File) ->
    {ok, Bytes} = file:read_file(File),
    Bytes.

%%%===================================================================
%%% Packages
%%%===================================================================

package(Config) ->
    package(Config, "").

package(Config, Libraries) ->
    Dir = filename:join(?config(dir, Config), "package"),
    Command = "sh tools/package.sh " ++ quote(Dir) ++ " " ++ Libraries,
    {0, _} = command(Config, ?config(root, Config), Command, []),
    [File] = filelib:wildcard(filename:join(Dir, "barrel_p2p-*.tar")),
    File.

unpack_package(Config) ->
    unpack_package(Config, "").

unpack_package(Config, Libraries) ->
    {ok, Entries} = erl_tar:extract(package(Config, Libraries), [memory]),
    {_, Contents} = lists:keyfind("contents.tar.gz", 1, Entries),
    Dir = filename:join(?config(dir, Config), "unpacked"),
    ok = erl_tar:extract({binary, Contents}, [compressed, {cwd, Dir}]),
    Dir.

%% The package contains the native library of this test run.
unpack_package_with_library(Config) ->
    Libraries = filename:join(?config(dir, Config), "libraries"),
    Library = test_os:library(),
    [Machine, _] = string:split(os:cmd("uname -m"), "\n"),
    Prepare = "sh tools/prebuilt.sh " ++ quote(Libraries) ++ " " ++ Machine ++ "-unknown-linux-gnu",
    {0, _} = command(Config, ?config(root, Config), Prepare, [{"BARREL_P2P_PREBUILT", Library}]),
    unpack_package(Config, quote(Libraries)).

%%%===================================================================
%%% Commands
%%%===================================================================

%% Returns the exit status and the output, and logs both.
command(Config, Dir, Command, Environment) ->
    Crates = filelib:wildcard("barrel_*", filename:join(?config(root, Config), "native")),
    text(?config(dir, Config), ".cargo/config.toml", [["profile.release.package.", Crate, ".opt-level = 0\n"] || Crate <- Crates]),
    Target = [
        {"BARREL_P2P_TARGET_DIR", filename:join(?config(root, Config), "target/packaging")},
        {"CARGO_PROFILE_RELEASE_LTO", "off"},
        {"CARGO_PROFILE_RELEASE_CODEGEN_UNITS", "16"}
        | [{"ERL_COMPILER_OPTIONS", "[no_copt, no_ssa_opt, no_postopt]"} || not prove:is_full()]
    ],
    Port = open_port({spawn_executable, "/bin/sh"}, [
        {args, ["-c", Command]},
        {cd, Dir},
        {env, environment(Target ++ Environment)},
        exit_status,
        stderr_to_stdout,
        binary
    ]),
    {Status, Output} = collect(Port, []),
    ct:log("~ts~n~ts~nexit ~b", [Command, Output, Status]),
    {Status, Output}.

collect(Port, Acc) ->
    receive
        {Port, {data, Bytes}} ->
            collect(Port, [Acc, Bytes]);
        {Port, {exit_status, Status}} ->
            Bytes = iolist_to_binary(Acc),
            case unicode:characters_to_list(Bytes) of
                Text when is_list(Text) -> {Status, Text};
                _ -> {Status, binary_to_list(Bytes)}
            end
    after ?BUILD_MS ->
        kill(Port),
        error({command_hangs, Acc})
    end.

%% Clears the variables of the test run. BARREL_P2P_PREBUILT is kept: it replaces Rust on machines without a toolchain.
environment(Given) ->
    Cleared = [
        "REBAR_BASE_DIR", "REBAR_PROFILE", "REBAR_BUILD_DIR", "REBAR_CONFIG", "ERL_LIBS", "ERL_FLAGS",
        "ERL_AFLAGS", "ERL_ZFLAGS", "BINDIR", "ROOTDIR", "EMU", "PROGNAME", "MAKEFLAGS", "MAKELEVEL",
        "BARREL_P2P_NIF", "BARREL_P2P_NIF_OUT", "BARREL_P2P_FEATURES", "BARREL_P2P_FROM_SOURCE"
    ],
    Given ++ [{Name, false} || Name <- Cleared, not lists:keymember(Name, 1, Given)].

%% The environment of a machine without Rust. Bin is the result of bare_path/1.
without_rust(Config, Bin) ->
    [{"PATH", Bin}, {"CARGO_HOME", false}, {"HOME", ?config(dir, Config)}, {"BARREL_P2P_PREBUILT", false}].

%% A PATH with the tools of build.sh and no cargo.
bare_path(Config) ->
    Bin = filename:join(?config(dir, Config), "bin"),
    ok = filelib:ensure_dir(filename:join(Bin, "x")),
    link_tools(Bin, [
        "sh", "sed", "awk", "head", "cat", "dirname", "uname", "cmp", "cp", "mv", "rm", "chmod", "mkdir", "getconf", "grep", "sha256sum"
    ]),
    Bin.

link_tools(Bin, Names) ->
    [
        ok = file:make_symlink(os:find_executable(Name), filename:join(Bin, Name))
     || Name <- Names, os:find_executable(Name) =/= false
    ],
    ok.

kill(Port) ->
    case erlang:port_info(Port, os_pid) of
        {os_pid, Pid} -> os:cmd("kill -9 " ++ integer_to_list(Pid));
        undefined -> ok
    end.

assert_contains(Output, Parts) ->
    [?assert(is_list(string:find(Output, Part)), {missing, Part, in, Output}) || Part <- Parts],
    ok.

quote(Word) ->
    lists:flatten(["'", string:replace(Word, "'", "'\\''", all), "'"]).
