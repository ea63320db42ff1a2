%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Finds what keeps an edited project from building, or from forming a safe cluster.
%%%
%%% Each check looks at the lines of one file, and returns a manual step of
%%% {@link barrel_p2p_install}. The step disappears when the user has followed its instruction.
-module(barrel_p2p_install_review).

%% API
-export([steps/1, port/1, has_key/2]).

-define(DEFAULT_PORT, "9100").
-define(IMAGE, "(?i)dockerfile|containerfile").
-define(LAUNCHER, ?IMAGE "|procfile|entry|\\.service|fly\\.toml|\\b(start|run|server)[^/]*$").
-define(NUMBER, "[\\s,:]+([1-9]\\d*)\\b").

%% @doc Returns the changes that the user must make.
-spec steps(barrel_p2p_install_files:files()) -> [barrel_p2p_install:step()].
steps(Files) ->
    Checks = [
        fun check_rust/2,
        fun check_carrier/2,
        fun check_runner/2,
        fun check_name/2,
        fun check_auto_stop/2,
        fun check_cookie/2,
        fun check_port/2,
        fun check_published_port/2
    ],
    Project = #{port => port(Files), has_listen_port => listen_ports(Files) =/= []},
    [
        {manual, Name, Instruction, Lines}
     || {Name, _} = File <- Files,
        Check <- Checks,
        {Instruction, Lines} <- Check(File, Project)
    ].

%% @doc Returns the UDP port of the nodes, or `unknown' if the project computes it or has several.
-spec port(barrel_p2p_install_files:files()) -> string() | unknown.
port(Files) ->
    case {listen_ports(Files), values("inet_dist_listen_min", Files)} of
        {[], []} -> ?DEFAULT_PORT;
        {[], [Port]} -> Port;
        {[Port], _} -> Port;
        _ -> unknown
    end.

%% @doc Whether a flag or a configuration file sets a key of this library.
-spec has_key(Key :: string(), barrel_p2p_install_files:files()) -> boolean().
has_key(Key, Files) ->
    values(key_pattern(Key), Files) =/= [].

listen_ports(Files) ->
    values(["-barrel_p2p_dist_port|", key_pattern("listen_port")], Files).

%% Other applications may have a key with the same name.
key_pattern(Key) ->
    Prefixes = [
        "-barrel_p2p +",
        "config :barrel_p2p,(?:(?!\\nconfig )[\\s\\S])*?\\b",
        "\\{barrel_p2p,\\s*\\[(?:[^][]|\\[[^][]*\\])*?\\{"
    ],
    ["(?:", lists:join("|", Prefixes), ")", Key, "\\b"].

values(Key, Files) ->
    Pattern = ["(?:", Key, ")(?:", ?NUMBER, ")?"],
    Find = fun({_File, Lines}) ->
        case re:run(lists:join("\n", Lines), Pattern, [global, {capture, [1], list}]) of
            {match, Matches} -> lists:map(fun number_or_unknown/1, Matches);
            nomatch -> []
        end
    end,
    lists:usort(lists:flatmap(Find, Files)).

number_or_unknown([""]) -> unknown;
number_or_unknown([Number]) -> Number.

%%%===================================================================
%%% The build
%%%===================================================================

check_rust({File, Lines}, _Project) ->
    Build = "\\bmix\\b.*\\b(compile|release)\\b|\\brebar3\\b.*\\b(compile|release|tar)\\b|"
        "(^RUN|&&) +make\\b|\\bgleam +(build|export)\\b",
    Rust = "(?i)\\b(rust|rustup|cargo)\\b|BARREL_P2P_(PREBUILT|DOWNLOAD_URL)",
    Builds = is_named(File, ?IMAGE) andalso has(Build, Lines),
    case Builds andalso not has(Rust, Lines) andalso not can_download_library() of
        true ->
            Instruction =
                "the build of barrel_p2p needs Rust. In the stage that compiles, install git, "
                "curl and a C compiler, and add these lines",
            [{Instruction, [
                "RUN curl -sSf https://sh.rustup.rs | sh -s -- -y --profile minimal",
                "ENV PATH=/root/.cargo/bin:$PATH"
            ]}];
        false ->
            []
    end.

can_download_library() ->
    filelib:file_size(filename:join(barrel_p2p_native:priv_dir(), "../native/SHA256SUMS")) > 0.

%%%===================================================================
%%% The start
%%%===================================================================

check_carrier({_File, Lines}, _Project) ->
    Other = "(?<![\\w-])-(proto_dist|epmd_module)\\b(?![\\s\"',]+barrel_p2p)",
    report("remove -proto_dist, -epmd_module and -start_epmd with their values", grep(Other, Lines)).

check_runner({File, Lines}, _Project) ->
    OtherFile = "\\b(RELEASE_(REMOTE_)?VM_ARGS|VMARGS_PATH)(=|: | = | /)",
    OwnVm =
        "\\bmix[\\s\"',]+(phx\\.server|run\\b.*--no-halt)|\\brebar3\\b.*\\bshell\\b|"
        "\\b(erl|erlexec|elixir)\\b.*[ \"']--?(s?name|boot|config)\\b",
    Starts =
        case is_named(File, ?LAUNCHER) andalso not has("vm\\.args", Lines) of
            true -> grep(OwnVm, Lines);
            false -> []
        end,
    Flags = lists:join(" ", barrel_p2p_install_flags:node_flags(".", [])),
    Ignoring =
        case has("barrel_p2p(_epmd|\\w*\\.args)", Lines) of
            true -> [];
            false -> grep(OtherFile, Lines) ++ Starts
        end,
    report(["this VM does not read the vm.args of the release; give it ", Flags], Ignoring).

%% Other scripts, such as one for migrations, need no name.
check_name({File, Lines}, _Project) ->
    case is_named(File, ?LAUNCHER "|env|\\.ya?ml$") of
        true ->
            Unnamed = grep("RELEASE_DISTRIBUTION[\\s=:\"'-]+none", Lines),
            report("a node without a name joins no cluster; use sname or name", Unnamed);
        false ->
            []
    end.

check_auto_stop({File, Lines}, _Project) ->
    case is_named(File, "\\bfly[^/]*\\.toml$") of
        true ->
            report(
                "Fly stops idle machines in turn and wakes only one, which then waits for the others; "
                "set this to \"off\"",
                grep("^auto_stop_machines\\s*=\\s*[\"']?(true|stop|suspend)", Lines)
            );
        false ->
            []
    end.

%% In the configuration of an application, a `cookie' is usually one of HTTP.
check_cookie({File, Lines}, _Project) ->
    case is_named(File, "^config/.*\\.exs$|(sys|app)\\.config") of
        true ->
            [];
        false ->
            report(
                "a node without its token admits every host that guesses this cookie; "
                "replace it on all nodes with the output of: openssl rand -hex 32",
                lists:filter(fun barrel_p2p_install_cookie:is_guessable_in/1, Lines)
            )
    end.

%%%===================================================================
%%% The port
%%%===================================================================

check_port(_File, #{has_listen_port := true}) ->
    [];
check_port({_File, Lines}, #{port := Port}) ->
    Remedy = "; choose one UDP port for all nodes, with -barrel_p2p listen_port PORT in vm.args",
    Computed =
        case Port of
            unknown -> grep("inet_dist_listen_min", Lines);
            _ -> []
        end,
    Ignored = grep("\\b(ERL_DIST_PORT|erl_epmd_port|erl_epmd_node_listen_port)\\b", Lines),
    report(["without epmd, other nodes do not learn this port", Remedy], Computed) ++
        report(["this port has no effect on barrel_p2p", Remedy], Ignored -- Computed).

%% A file that publishes the port of epmd was written for distribution over TCP.
check_published_port({File, Lines}, _Project) ->
    case is_named(File, ?IMAGE "|\\.ya?ml$") andalso not has("(?i)\\budp\\b", Lines) of
        true -> report("publish the UDP port of the node instead", grep("\\b4369\\b", Lines));
        false -> []
    end.

%%%===================================================================
%%% Internal
%%%===================================================================

report(_Instruction, []) -> [];
report(Instruction, Lines) -> [{Instruction, Lines}].

is_named(File, Pattern) ->
    re:run(File, Pattern, [unicode]) =/= nomatch.

has(Pattern, Lines) ->
    grep(Pattern, Lines) =/= [].

grep(Pattern, Lines) ->
    {ok, Compiled} = re:compile(Pattern),
    [Line || Line <- Lines, re:run(Line, Compiled) =/= nomatch].
