%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Builds the library as a user does: from a package, in another directory, without the variables of the test run.
%%%
%%% All builds share the cargo directory `target/packaging', so that they do not undo the build of the checkout. Only
%%% dependencies are optimised, so that `make test-slow' can start the directory as a copy of its own build.
%%%
%%% No build downloads a library unless its case says from where.
%%%
%%% Runs in the process of the test case.
-module(user_build).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

%% The directory of a case
-export([make_dir/2, text/3, read/1]).
%% Packages
-export([package/1, unpack_package/1, unpack_package/2, small_checkout/2, archive/2, write_sums/4, platform/1]).
%% Commands
-export([command/4, rebar3/4, script/2, environment/1, without_rust/2, bare_path/1, link_tools/2, kill/1, assert_contains/2, quote/1]).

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
    [File] = filelib:wildcard(filename:join(Dir, "barrel_p2p_native-*.tar")),
    File.

unpack_package(Config) ->
    unpack_package(Config, "").

unpack_package(Config, Libraries) ->
    {ok, Entries} = erl_tar:extract(package(Config, Libraries), [memory]),
    {_, Contents} = lists:keyfind("contents.tar.gz", 1, Entries),
    Dir = filename:join(?config(dir, Config), "unpacked"),
    ok = erl_tar:extract({binary, Contents}, [compressed, {cwd, Dir}]),
    Dir.

%% Returns a directory with the real build scripts around one module and a crate without dependencies. The library of
%% that crate contains Name and the checksum of its sources.
small_checkout(Config, Name) ->
    Root = ?config(root, Config),
    Dir = filename:join(?config(dir, Config), Name),
    Patterns = ["LICENSE", "rebar.config", "native/*.{sh,escript}", "tools/*.{sh,c}", "erlang_src/*.{sh,src}", "priv/*.args"],
    [text(Dir, File, read(filename:join(Root, File))) || Pattern <- Patterns, File <- filelib:wildcard(Pattern, Root)],
    Files = [
        {"erlang_src/barrel_p2p.erl", "-module(barrel_p2p).\n"},
        {"include/barrel_p2p.hrl", ""},
        {"Cargo.toml", "[workspace]\nresolver = '3'\nmembers = ['native/barrel_*']\n[workspace.package]\nversion = \"1.2.3\"\nrust-version = \"1.85\"\n"},
        {"Cargo.lock", "version = 4\n\n[[package]]\nname = \"barrel_nif\"\nversion = \"1.2.3\"\n"},
        {"native/barrel_nif/Cargo.toml",
            "[package]\nname = 'barrel_nif'\nversion = '1.2.3'\nedition = '2021'\n[lib]\nname = 'barrel_p2p_nif'\ncrate-type = ['cdylib']\n"},
        {"native/barrel_nif/src/lib.rs", [
            "#[no_mangle] pub extern \"C\" fn nif_init() -> *const u8 { concat!(\"", Name, " \", env!(\"BARREL_P2P_SOURCES\")).as_ptr() }\n"
        ]}
    ],
    [text(Dir, File, Text) || {File, Text} <- Files],
    Dir.

%% Returns an archive as tools/prebuilt.sh makes it.
archive(Config, Library) ->
    File = filename:join(?config(dir, Config), "archive.tar.gz"),
    ok = erl_tar:create(File, [{"barrel_p2p_nif.so", Library}, {"barrel_p2p_nif.NOTICES", <<"notices">>}], [compressed]),
    read(File).

%% Writes SHA256SUMS into Dir, for the checkout Sources and a list of `{Name, Archive}'.
write_sums(Config, Dir, Sources, Archives) ->
    {0, Sum} = command(Config, Sources, "sh native/build.sh --sources", []),
    Lines = [[string:lowercase(binary:encode_hex(crypto:hash(sha256, Bytes))), "  ", Name, "\n"] || {Name, Bytes} <- Archives],
    text(Dir, "SHA256SUMS", [string:trim(Sum), "  sources\n" | Lines]).

%% The platform of the library of this test run, as in the name of an archive.
platform(Config) ->
    {0, Platform} = command(Config, ?config(root, Config), "sh native/build.sh --platform " ++ quote(test_os:library()), []),
    string:trim(Platform).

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
        {env, environment(Environment ++ Target)},
        exit_status,
        stderr_to_stdout,
        binary
    ]),
    {Status, Output} = collect(Port, []),
    ct:log("~ts~n~ts~nexit ~b", [Command, Output, Status]),
    {Status, Output}.

%% A rebar3 that was compiled for OTP 25 does not load on every later release.
rebar3(Config, Dir, Arguments, Environment) ->
    Rebar3 = quote(os:find_executable("rebar3")),
    case command(Config, Dir, Rebar3 ++ " " ++ Arguments, Environment) of
        {0, _} ->
            ok;
        {Status, Output} ->
            case command(Config, ?config(dir, Config), Rebar3 ++ " version", []) of
                {0, _} -> error({rebar3, Arguments, Status, Output});
                {_, _} -> throw({skip, "rebar3 does not run on this release of OTP"})
            end
    end.

%% Replaces the file, which may be a link to a program of the system.
script(File, Body) ->
    _ = file:delete(File),
    ok = file:write_file(File, ["#!/bin/sh\n", Body, "\n"]),
    ok = file:change_mode(File, 8#755).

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

%% The first entry of a name counts. Clears the variables of the test run. BARREL_P2P_PREBUILT is kept: it replaces Rust on machines without a toolchain.
environment(Given) ->
    Cleared = [
        "REBAR_BASE_DIR", "REBAR_PROFILE", "REBAR_BUILD_DIR", "REBAR_CONFIG", "ERL_LIBS", "ERL_FLAGS",
        "ERL_AFLAGS", "ERL_ZFLAGS", "BINDIR", "ROOTDIR", "EMU", "PROGNAME", "MAKEFLAGS", "MAKELEVEL",
        "BARREL_P2P_NIF", "BARREL_P2P_NIF_OUT", "BARREL_P2P_FEATURES", "XDG_CACHE_HOME"
    ],
    Defaults = [{"BARREL_P2P_FROM_SOURCE", "yes"}, {"BARREL_P2P_DOWNLOAD_URL", "none:"} | [{Name, false} || Name <- Cleared]],
    lists:ukeysort(1, Given ++ Defaults).

%% The environment of a machine without Rust. Bin is the result of bare_path/1.
without_rust(Config, Bin) ->
    [{"PATH", Bin}, {"CARGO_HOME", false}, {"HOME", ?config(dir, Config)}, {"BARREL_P2P_PREBUILT", false}].

%% A PATH with the tools of build.sh and no cargo.
bare_path(Config) ->
    Bin = filename:join(?config(dir, Config), "bin"),
    ok = filelib:ensure_dir(filename:join(Bin, "x")),
    link_tools(Bin, [
        "sh", "sed", "awk", "head", "cat", "dirname", "uname", "cmp", "cp", "mv", "rm", "chmod", "mkdir", "getconf", "grep", "sha256sum",
        "shasum", "find", "sort", "mktemp", "od", "tr", "tar", "gzip", "ln", "touch", "printenv", "ldd"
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
