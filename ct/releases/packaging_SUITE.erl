%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The package, and an application outside the tree that depends on the library by git or in `_checkouts'. Two
%%% nodes of its release boot in embedded mode and connect. `make foreign' tests start scripts, shells and Elixir.
%%%
%%% `make prove' builds the native library of the releases from its sources. `make test-slow' gives them the one of this run.
-module(packaging_SUITE).
-tier(slow).

-include_lib("common_test/include/ct.hrl").
-include_lib("kernel/include/file.hrl").
-include_lib("stdlib/include/assert.hrl").

%% Common Test
-export([all/0, suite/0, init_per_testcase/2]).
%% Cases
-export([
    the_package_has_its_programs_and_no_tests_or_build_output/1,
    the_package_has_the_tracked_files_of_its_folders_with_their_modes/1,
    the_checksum_of_the_package_is_that_of_hex/1,
    cargo_resolves_the_workspace_of_the_package/1,
    the_stub_library_stays_out_of_the_sources/1,
    two_nodes_of_a_release_with_a_git_dependency_talk/1,
    a_release_from_the_package_holds_the_library/1,
    a_package_with_the_library_needs_no_rust/1
]).

-import(user_build, [bare_path/1, command/4, kill/1, link_tools/2, package/1, quote/1, read/1, rebar3/4, assert_contains/2, text/3, unpack_package/1]).

%% Time for a release to boot and print its next line.
-define(BOOT_MS, 60000).

suite() ->
    [{timetrap, {minutes, 20}}].

all() ->
    [
        the_package_has_its_programs_and_no_tests_or_build_output,
        the_package_has_the_tracked_files_of_its_folders_with_their_modes,
        the_checksum_of_the_package_is_that_of_hex,
        cargo_resolves_the_workspace_of_the_package,
        the_stub_library_stays_out_of_the_sources,
        two_nodes_of_a_release_with_a_git_dependency_talk,
        a_package_with_the_library_needs_no_rust
        %% each build compiles the library again
        | [a_release_from_the_package_holds_the_library || prove:is_full()]
    ].

init_per_testcase(Case, Config) ->
    user_build:make_dir(Case, Config).

%%%===================================================================
%%% The package
%%%===================================================================

the_package_has_its_programs_and_no_tests_or_build_output(Config) ->
    Dir = unpack_package(Config),
    ?assertEqual([], ["LICENSE", "README.md"] -- filelib:wildcard("*", Dir)),
    ?assertEqual([], filelib:wildcard("{ct,histories,test,tools}", Dir)),
    [_ | _] = Programs = filelib:wildcard("priv/{bin,relx}/*", Dir),
    ?assertEqual([], [Name || Name <- Programs, file_kind(filename:join(Dir, Name)) =/= program]),
    Files = filelib:fold_files(Dir, ".*", true, fun(F, Acc) -> [F | Acc] end, []),
    Built = "(\\.so|\\.beam|\\.o|\\.rlib|\\.tmp|\\.tar)$|/(target|_build|\\.git)/",
    ?assertEqual([], [F || F <- Files, re:run(string:prefix(F, Dir), Built, [{capture, none}]) =:= match]).

%% The cases that compile the package show that it lacks no folder.
the_package_has_the_tracked_files_of_its_folders_with_their_modes(Config) ->
    Dir = unpack_package(Config),
    Folders = [quote(Name) || Name <- filelib:wildcard("*", Dir)],
    Paths = lists:join(" ", ["'rebar.*'", "'Cargo.*'" | Folders]),
    case git(Config, lists:flatten(["ls-files -- ", Paths])) of
        {ok, Lines} ->
            [_ | _] = Tracked = string:lexemes(Lines, "\n"),
            Describe = fun(Root) -> [{Name, file_kind(filename:join(Root, Name))} || Name <- Tracked] end,
            ?assertEqual([], Describe(?config(root, Config)) -- Describe(Dir));
        no_git ->
            {skip, "needs a git checkout"}
    end.

the_checksum_of_the_package_is_that_of_hex(Config) ->
    File = package(Config),
    {ok, Entries} = erl_tar:extract(File, [memory]),
    Parts = maps:from_list(Entries),
    ?assertEqual(<<"3">>, maps:get("VERSION", Parts)),
    Signed = [maps:get(P, Parts) || P <- ["VERSION", "metadata.config", "contents.tar.gz"]],
    ?assertEqual(
        binary_to_integer(maps:get("CHECKSUM", Parts), 16),
        binary:decode_unsigned(crypto:hash(sha256, Signed))
    ),
    Metadata = filename:join(?config(dir, Config), "metadata.config"),
    ok = file:write_file(Metadata, maps:get("metadata.config", Parts)),
    {ok, Terms} = file:consult(Metadata),
    ?assertEqual([<<"rebar3">>], proplists:get_value(<<"build_tools">>, Terms)),
    ?assertEqual(<<"barrel_p2p">>, proplists:get_value(<<"app">>, Terms)),
    ?assertEqual(<<"barrel_p2p_native">>, proplists:get_value(<<"name">>, Terms)),
    {ok, Contents} = erl_tar:extract({binary, maps:get("contents.tar.gz", Parts)}, [memory, compressed]),
    ?assertEqual(
        lists:sort(proplists:get_value(<<"files">>, Terms)),
        lists:sort([list_to_binary(Name) || {Name, _} <- Contents])
    ),
    ?assertEqual(read(File), read(package(Config))).

%% Nix and vendoring need --locked. The published libraries fit only sources with the checksum of the checkout.
cargo_resolves_the_workspace_of_the_package(Config) ->
    Sources = unpack_package(Config),
    Sum = fun(Dir) -> {0, _} = command(Config, Dir, "sh native/build.sh --sources", []) end,
    ?assertEqual(Sum(?config(root, Config)), Sum(Sources)),
    case command(Config, Sources, "sh native/build.sh --find-cargo", []) of
        {0, Found} ->
            Cargo = string:trim(Found),
            Path = filename:dirname(Cargo) ++ ":" ++ os:getenv("PATH"),
            {0, Output} = command(Config, Sources, quote(Cargo) ++ " tree --locked --package barrel_nif", [{"PATH", Path}]),
            assert_contains(Output, ["barrel_nif", "barrel_quic", "barrel_node"]);
        {_, _} ->
            {skip, "needs a Rust toolchain"}
    end.

the_stub_library_stays_out_of_the_sources(Config) ->
    Sources = unpack_package(Config),
    Bin = bare_path(Config),
    %% no Rust on this machine
    link_tools(Bin, ["rebar3", "erl", "escript", "cc", "gcc", "as", "ld", "env", "id", "ls", "readlink", "git"]),
    Environment = [{"PATH", Bin}, {"CARGO_HOME", false}, {"HOME", ?config(dir, Config)}],
    [_ | _] = Packaged = filelib:wildcard("priv/**", Sources),
    ok = rebar3(Config, Sources, "as stub compile", Environment),
    ?assertEqual(Packaged, filelib:wildcard("priv/**", Sources)),
    Private = filename:join([Sources, "_build", "stub", "lib", "barrel_p2p", "priv"]),
    ?assert(filelib:is_regular(filename:join(Private, "barrel_p2p_nif.so"))),
    Options = #{
        env => [{"BARREL_P2P_NIF", ""}],
        args => ["-pa", filename:join([Sources, "_build", "stub", "lib", "barrel_p2p", "ebin"])]
    },
    test_vm:run(Options, fun(Vm) ->
        ?assertMatch({error, {stub, _}}, test_vm:call(Vm, barrel_p2p_native, ensure_loaded, []))
    end).

%%%===================================================================
%%% A user's application
%%%===================================================================

two_nodes_of_a_release_with_a_git_dependency_talk(Config) ->
    case git(Config, "rev-parse HEAD") of
        {ok, Line} ->
            Ref = string:trim(Line),
            Url = "file://" ++ ?config(root, Config),
            App = application(Config, {git, Url, {ref, Ref}}),
            two_nodes_talk(Config, build_release("a release with a git dependency", Config, App));
        no_git ->
            {skip, "needs a git checkout"}
    end.

a_release_from_the_package_holds_the_library(Config) ->
    Sources = unpack_package(Config),
    %% fresh modification times, as after an install by a package manager
    {0, _} = command(Config, Sources, "find . -type f -exec touch {} +", []),
    App = application(Config, checkouts),
    Checkout = filename:join([App, "_checkouts", "barrel_p2p"]),
    ok = filelib:ensure_dir(Checkout),
    ok = file:rename(Sources, Checkout),
    build_release("a release from the package", Config, App).

%% download_SUITE has rebar3 find a library without Rust, so the build script suffices here.
a_package_with_the_library_needs_no_rust(Config) ->
    Libraries = filename:join(?config(dir, Config), "libraries"),
    Name = user_build:platform(Config) ++ ".tar.gz",
    Archive = user_build:archive(Config, <<"a library">>),
    text(Libraries, Name, Archive),
    user_build:write_sums(Config, Libraries, ?config(root, Config), [{Name, Archive}]),
    Sources = user_build:unpack_package(Config, quote(Libraries)),
    Offline = [{"BARREL_P2P_FROM_SOURCE", false}, {"HEX_OFFLINE", "1"} | user_build:without_rust(Config, bare_path(Config))],
    ?assertEqual({0, ""}, command(Config, Sources, "sh native/build.sh", Offline)),
    ?assertEqual(<<"a library">>, read(filename:join(Sources, "priv/barrel_p2p_nif.so"))).

two_nodes_talk(Config, Release) ->
    Suffix = integer_to_list(erlang:unique_integer([positive])) ++ "_" ++ os:getpid(),
    NameA = "downstream_a" ++ Suffix ++ "@127.0.0.1",
    NameB = "downstream_b" ++ Suffix ++ "@127.0.0.1",
    A = start_node(Config, Release, NameA, ""),
    try
        {ready, embedded, {ok, PortA}} = await_line(A, ready),
        ?assert(is_integer(PortA)),
        %% the tool is part of a release
        {0, Status} = command(Config, Release, "lib/barrel_p2p-*/priv/bin/barrel_p2p status --node " ++ NameA, []),
        assert_contains(Status, [NameA]),
        Script = fun(Arguments) -> command(Config, Release, "bin/downstream " ++ Arguments, node_environment(Config, NameA, "")) end,
        ?assertEqual({0, "42\n"}, Script("eval 'downstream:multiply(6, 7).'")),
        B = start_node(Config, Release, NameB, NameA),
        try
            {ready, embedded, {ok, PortB}} = await_line(B, ready),
            ?assertNotEqual(PortA, PortB),
            ?assertEqual({talked, pong, 42, list_to_atom(NameA)}, await_line(B, talked)),
            %% B has stopped A by rpc and then itself, both cleanly
            ?assertEqual(0, await_exit(A)),
            ?assertEqual(0, await_exit(B))
        after
            kill(B)
        end
    after
        kill(A)
    end.

%%%===================================================================
%%% Internal: the application
%%%===================================================================

%% The path in the overlay does not exist for a dependency in `_checkouts'.
application(Config, Source) ->
    Dir = filename:join(?config(dir, Config), "downstream"),
    Dependency =
        case Source of
            checkouts -> barrel_p2p;
            _ -> {barrel_p2p, Source}
        end,
    ErlCall = {copy, "_build/default/lib/barrel_p2p/priv/relx/erl_call", "erts-{{erts_vsn}}/bin/erl_call"},
    write(Dir, "rebar.config", [
        {deps, [Dependency]},
        {relx, [
            {release, {downstream, "0.1.0"}, [downstream, sasl]},
            {mode, prod},
            {sys_config_src, "config/sys.config.src"},
            {vm_args_src, "config/vm.args.src"}
            | [{overlay, [ErlCall]} || Source =/= checkouts]
        ]}
    ]),
    write(Dir, "src/downstream.app.src", [
        {application, downstream, [
            {description, "An application that uses barrel_p2p"},
            {vsn, "0.1.0"},
            {mod, {downstream, []}},
            {applications, [kernel, stdlib, barrel_p2p]}
        ]}
    ]),
    text(
        Dir,
        "config/vm.args.src",
        "-name ${NODE_NAME}\n"
        "-setcookie packaging_suite_0123456789abcdef\n"
        "-epmd_module barrel_p2p_epmd -proto_dist barrel_p2p\n"
        "-start_epmd false\n"
        "-kernel connect_all false\n"
    ),
    text(
        Dir,
        "config/sys.config.src",
        "[{barrel_p2p, [{listen_port, 0}, {listen_ip, {127,0,0,1}}, {discovery_dir, \"${DISCOVERY_DIR}\"}]}].\n"
    ),
    text(
        Dir,
        "src/downstream.erl",
        "-module(downstream).\n"
        "-behaviour(application).\n"
        "-export([start/2, stop/1, multiply/2]).\n"
        "start(_, _) ->\n"
        "    Pid = spawn_link(fun run/0),\n"
        "    {ok, Pid}.\n"
        "stop(_) -> ok.\n"
        "multiply(A, B) -> A * B.\n"
        "run() ->\n"
        "    report({ready, code:get_mode(), barrel_p2p_dist:listen_port()}),\n"
        "    case os:getenv(\"PEER_NODE\") of\n"
        "        Unset when Unset =:= false; Unset =:= \"\" -> ok;\n"
        "        Name -> talk(list_to_atom(Name))\n"
        "    end,\n"
        "    receive never -> ok end.\n"
        "talk(Peer) ->\n"
        "    Pong = net_adm:ping(Peer),\n"
        "    Product = rpc:call(Peer, ?MODULE, multiply, [6, 7]),\n"
        "    Node = rpc:call(Peer, erlang, node, []),\n"
        "    report({talked, Pong, Product, Node}),\n"
        "    ok = rpc:call(Peer, init, stop, []),\n"
        "    init:stop().\n"
        "report(Term) -> io:format(\"~nREPORT ~0p.~n\", [Term]).\n"
    ),
    Dir.

%% Returns the directory of the release, which must hold the native library.
build_release(Kind, Config, App) ->
    Release = filename:join([App, "_build", "default", "rel", "downstream"]),
    ok = prove:check(Kind, 1, fun() ->
        ok = rebar3(Config, App, "release", [{"BARREL_P2P_PREBUILT", test_os:library()} || not prove:is_full()]),
        ?assert(holds_the_library(Release)),
        {0, []}
    end),
    Release.

holds_the_library(Release) ->
    case filelib:wildcard(filename:join([Release, "lib", "barrel_p2p-*", "priv", "barrel_p2p_nif.so"])) of
        [File] -> filelib:file_size(File) > 0;
        [] -> false
    end.

%%%===================================================================
%%% Internal: nodes
%%%===================================================================

node_environment(Config, Name, Peer) ->
    Dir = filename:join(?config(dir, Config), Name),
    Discovery = filename:join(?config(dir, Config), "discovery"),
    ok = filelib:ensure_dir(filename:join(Dir, "x")),
    ok = filelib:ensure_dir(filename:join(Discovery, "x")),
    ok = file:change_mode(Discovery, 8#700),
    [
        {"NODE_NAME", Name},
        {"PEER_NODE", Peer},
        {"DISCOVERY_DIR", Discovery},
        {"RELX_REPLACE_OS_VARS", "true"},
        {"RELX_OUT_FILE_PATH", Dir}
    ].

start_node(Config, Release, Name, Peer) ->
    open_port({spawn_executable, filename:join([Release, "bin", "downstream"])}, [
        {args, ["foreground"]},
        {cd, Release},
        {env, user_build:environment(node_environment(Config, Name, Peer))},
        {line, 4096},
        exit_status,
        stderr_to_stdout,
        binary
    ]).

%% Returns the term of the node's next `REPORT {Tag, ...}.' line.
await_line(Port, Tag) ->
    receive
        {Port, {data, {_, <<"REPORT ", Text/binary>>}}} ->
            {ok, Tokens, _} = erl_scan:string(binary_to_list(Text)),
            {ok, Term} = erl_parse:parse_term(Tokens),
            case element(1, Term) of
                Tag -> Term;
                _ -> error({unexpected, Term, instead_of, Tag})
            end;
        {Port, {data, {_, Line}}} ->
            ct:log("~p ~ts", [Port, Line]),
            await_line(Port, Tag);
        {Port, {exit_status, Status}} ->
            error({node_ended, Status, before, Tag})
    after ?BOOT_MS ->
        error({no_line, Tag})
    end.

await_exit(Port) ->
    receive
        {Port, {exit_status, Status}} ->
            Status;
        {Port, {data, {_, Line}}} ->
            ct:log("~p ~ts", [Port, Line]),
            await_exit(Port)
    after ?BOOT_MS ->
        error(node_did_not_stop)
    end.

%%%===================================================================
%%% Internal: commands
%%%===================================================================

git(Config, Arguments) ->
    Root = ?config(root, Config),
    case filelib:is_file(filename:join(Root, ".git")) andalso command(Config, Root, "git " ++ Arguments, []) of
        false -> no_git;
        {0, Output} -> {ok, Output};
        {Status, Output} -> error({git, Arguments, Status, Output})
    end.

write(Dir, Name, Terms) ->
    text(Dir, Name, [io_lib:format("~p.~n", [T]) || T <- Terms]).

file_kind(File) ->
    case file:read_file_info(File) of
        {ok, #file_info{mode = Mode}} when Mode band 8#100 =/= 0 -> program;
        {ok, _} -> data;
        {error, enoent} -> missing
    end.
