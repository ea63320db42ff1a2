%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc An impaired network path between two nodes or two network namespaces. Wraps the `barrel_impair' program.
%%%
%%% A path is a process that owns the program. Both end on {@link stop/1} or when the owner of the path exits, so a
%%% failed case leaves nothing behind. The program cleans up when its standard input closes, which also covers a killed
%%% test VM.
%%%
%%% A `udp' path relays datagrams between any two nodes and does not need root. See {@link between/3}:
%%%
%%% ```
%%% Path = impaired:between(A, B, #{settings => [{both, loss, 0.03}]}),
%%% cluster:connect(A, B),
%%% ok = impaired:set(Path, forward, delay, 20)
%%% '''
%%%
%%% A `tun' path creates two namespaces and carries IP packets of any protocol between them. It needs root. Start nodes
%%% in the namespaces with {@link start_node/4}, and other programs with {@link inside/1}:
%%%
%%% ```
%%% Path = impaired:start(tun, #{mtu => 9000, settings => [{both, delay, 20}]}),
%%% {Near, Far} = impaired:places(Path),
%%% A = impaired:start_node(Config, Near, "a", []),
%%% B = impaired:start_node(Config, Far, "b", [])
%%% '''
%%%
%%% native/barrel_impair/src/settings.rs explains the settings. The program is built, unless `BARREL_P2P_IMPAIR' names one.
-module(impaired).

%% Paths
-export([start/2, stop/1, set/4, blackout/2, rebind/1, strand/1, stats/1, addresses/1, os_pid/1]).
%% Between nodes of a cluster
-export([between/3]).
%% Between namespaces
-export([places/1, inside/1, start_node/4]).
%% The program
-export([program/0, unavailable/1]).

-export_type([path/0, place/0, direction/0, setting/0, options/0, parse_address/0]).

-type path() :: pid().
%% A namespace, and the addresses in it.
-type place() :: #{ns := string(), v4 := string(), v6 := string()}.
-type direction() :: forward | backward | both.
-type setting() :: {direction(), Key :: atom(), Value :: number() | boolean() | off}.
-type parse_address() :: {inet:ip_address(), inet:port_number()}.
-type options() :: #{
    %% udp: targets of the near side; each gets its own relay port
    forward => [parse_address()],
    %% udp: targets of the far side
    backward => [parse_address()],
    %% tun: MTU of the devices; default 9000
    mtu => pos_integer(),
    seed => non_neg_integer(),
    settings => [setting()],
    %% the path ends when this process exits; default: the caller
    owner => pid()
}.

%% The program replies immediately, except on a loaded machine.
-define(ANSWER_MS, 30000).
%% A clean build on a slow machine.
-define(BUILD_MS, 600000).

%%%===================================================================
%%% Paths
%%%===================================================================

%% @doc Starts a path; packets pass when this returns.
-spec start(udp | tun, options()) -> path().
start(Mode, Opts) ->
    {ok, Program} = program(),
    Arguments = [atom_to_list(Mode) | arguments(Mode, Opts)],
    Starter = self(),
    Owner = maps:get(owner, Opts, Starter),
    {Path, Monitor} = spawn_monitor(fun() -> init(Starter, Owner, Program, Arguments) end),
    receive
        {Path, ready} ->
            true = erlang:demonitor(Monitor, [flush]),
            Path;
        {'DOWN', Monitor, process, Path, Reason} ->
            error({no_path, Reason})
    end.

%% @doc Stops a path. Returns when its namespaces and devices are removed.
-spec stop(path()) -> ok.
stop(Path) ->
    Monitor = erlang:monitor(process, Path),
    Path ! stop,
    receive
        {'DOWN', Monitor, process, Path, Reason} when Reason =:= normal; Reason =:= noproc -> ok;
        {'DOWN', Monitor, process, Path, Reason} -> error({path_ended, Reason})
    end.

-spec set(path(), direction(), Key :: atom(), Value :: number() | boolean() | off) -> ok.
set(Path, Direction, Key, Value) ->
    {ok, ""} = request(Path, "set " ++ setting({Direction, Key, Value})),
    ok.

%% @doc Starts or stops dropping all packets.
-spec blackout(path(), boolean()) -> ok.
blackout(Path, On) ->
    set(Path, both, blackout, On).

%% @doc Changes the address of the near side. Returns the new addresses.
-spec rebind(path()) -> [string()].
rebind(Path) ->
    {ok, Output} = request(Path, "rebind"),
    string:lexemes(Output, " ").

%% @doc Drops all further packets between ports that have already sent. Other ports still work. Only for `udp' paths.
-spec strand(path()) -> ok.
strand(Path) ->
    {ok, ""} = request(Path, "strand"),
    ok.

%% @doc The counts of packets since the start.
-spec stats(path()) ->
    #{forward := #{atom() => non_neg_integer()}, backward := #{atom() => non_neg_integer()}, atom() => non_neg_integer()}.
stats(Path) ->
    {ok, Output} = request(Path, "stats"),
    lists:foldl(fun add_counter/2, #{forward => #{}, backward => #{}}, string:lexemes(Output, " ")).

add_counter(Word, Stats) ->
    [Name, Value] = string:split(Word, "="),
    Count = list_to_integer(Value),
    case [list_to_atom(N) || N <- string:split(Name, ".")] of
        [Direction, Key] -> Stats#{Direction := (maps:get(Direction, Stats))#{Key => Count}};
        [Key] -> Stats#{Key => Count}
    end.

%% @doc Returns the relay addresses of a `udp' path, in the order of its targets, `forward' first.
-spec addresses(path()) -> [parse_address()].
addresses(Path) ->
    {ok, Output} = request(Path, addresses),
    [parse_address(Word) || Word <- string:lexemes(Output, " ")].

%% @doc Returns the OS pid of the program.
-spec os_pid(path()) -> pos_integer().
os_pid(Path) ->
    {ok, OsPid} = request(Path, os_pid),
    OsPid.

%%%===================================================================
%%% Between nodes of a cluster
%%%===================================================================

%% @doc Routes all traffic between two nodes of a cluster through a new path. `A' is on the near side. The nodes must
%% not have contacted each other yet. After a node restarts, create a new path.
-spec between(cluster:node_ref(), cluster:node_ref(), options()) -> path().
between(A, B, Opts) ->
    Path = start(udp, Opts#{forward => [listen_address(B)], backward => [listen_address(A)]}),
    [ToB, ToA] = addresses(Path),
    ok = set_peer_address(A, B, ToB),
    ok = set_peer_address(B, A, ToA),
    Path.

listen_address(Node) ->
    {ok, Port} = cluster:call(Node, barrel_p2p_dist, listen_port, []),
    {{127, 0, 0, 1}, Port}.

%% Replaces all backends, because the discovery directory has the direct address.
set_peer_address(Node, Other, Address) ->
    Backends = [{barrel_p2p_discovery_static, #{nodes => [{Other, Address}]}}],
    cluster:call(Node, application, set_env, [barrel_p2p, discovery_backends, Backends, [{persistent, true}]]).

%%%===================================================================
%%% Between namespaces
%%%===================================================================

%% @doc The near and the far side.
-spec places(path()) -> {Near :: place(), Far :: place()}.
places(Path) ->
    {ok, Output} = request(Path, addresses),
    [Near, Far] = string:lexemes(Output, " "),
    {
        #{ns => Near, v4 => "10.91.0.1", v6 => "fd91::1"},
        #{ns => Far, v4 => "10.91.0.2", v6 => "fd91::2"}
    }.

%% @doc Returns a command and its first arguments that run the following arguments in the namespace.
-spec inside(place()) -> {file:filename(), [string()]}.
inside(#{ns := Ns}) ->
    Ip = os:find_executable("ip", os:getenv("PATH") ++ ":/usr/sbin:/sbin"),
    {Ip, ["netns", "exec", Ns]}.

%% @doc Starts a node with the default configuration, as {@link netns:start_node/5} does.
-spec start_node(Config :: list(), place(), Name :: string(), Arguments :: [string()]) -> node().
start_node(Config, #{ns := Ns, v4 := V4}, Name, Arguments) ->
    netns:start_node(Config, #{place => Ns}, place, Name ++ "@" ++ V4, Arguments).

%%%===================================================================
%%% The program
%%%===================================================================

%% @doc Returns the path of the program. Builds it with cargo if it is out of date.
-spec program() -> {ok, file:filename()} | {error, string()}.
program() ->
    case {os:getenv("BARREL_P2P_IMPAIR"), persistent_term:get(?MODULE, none)} of
        {false, none} -> build();
        {false, Built} -> Built;
        {Given, _} -> {ok, Given}
    end.

%% @doc Returns `{true, Reason}' if paths of this mode cannot run here, so that a suite can skip.
-spec unavailable(udp | tun) -> false | {true, string()}.
unavailable(Mode) ->
    case {program(), Mode} of
        {{error, Output}, _} -> {true, Output};
        {{ok, _}, udp} -> false;
        {{ok, _}, tun} -> tun_unavailable()
    end.

%% Tries to start a path: the program reports what is missing.
tun_unavailable() ->
    try
        ok = stop(start(tun, #{})),
        false
    catch
        error:{no_path, {not_ready, Output, _}} -> {true, Output}
    end.

build() ->
    ok = test_build:extend_timetrap(),
    Root = root(),
    Script =
        "cargo=$(sh native/build.sh --find-cargo) && PATH=$(dirname \"$cargo\"):$PATH && export PATH && "
        "\"$cargo\" build --quiet --release --locked --package barrel_impair",
    Built =
        case run(Root, Script) of
            {0, _} -> {ok, filename:join([target(Root), "release", "barrel_impair"])};
            {_, Output} -> {error, "barrel_impair cannot be built: " ++ Output}
        end,
    persistent_term:put(?MODULE, Built),
    Built.

%% Cargo runs in `Root' and resolves a relative directory from there.
target(Root) ->
    case os:getenv("CARGO_TARGET_DIR") of
        false -> filename:join(Root, "target");
        Dir -> filename:absname(Dir, Root)
    end.

run(Dir, Script) ->
    Port = open_port({spawn_executable, "/bin/sh"}, [
        {args, ["-c", Script]}, {cd, Dir}, exit_status, stderr_to_stdout, binary
    ]),
    output(Port, []).

output(Port, Acc) ->
    receive
        {Port, {data, Bytes}} -> output(Port, [Acc, Bytes]);
        {Port, {exit_status, Status}} -> {Status, unicode:characters_to_list(iolist_to_binary(Acc))}
    after ?BUILD_MS -> {timeout, unicode:characters_to_list(iolist_to_binary(Acc))}
    end.

%% rebar3 may have copied the suites away from the sources.
root() ->
    {ok, Cwd} = file:get_cwd(),
    Source = proplists:get_value(source, ?MODULE:module_info(compile)),
    hd(lists:append([search_up(filename:dirname(File)) || File <- [Source, filename:join(Cwd, "x"), code:which(?MODULE)]])).

search_up(Dir) ->
    case {filelib:is_regular(filename:join([Dir, "native", "barrel_impair", "Cargo.toml"])), filename:dirname(Dir)} of
        {true, _} -> [Dir];
        {false, Dir} -> [];
        {false, Parent} -> search_up(Parent)
    end.

%%%===================================================================
%%% The process
%%%===================================================================

init(Starter, Owner, Program, Arguments) ->
    Monitor = erlang:monitor(process, Owner),
    Port = open_port({spawn_executable, Program}, [{args, Arguments}, {line, 65536}, exit_status, stderr_to_stdout]),
    case read_line(Port) of
        "ready " ++ Ready ->
            Starter ! {self(), ready},
            serve(Port, Monitor, Ready);
        Output ->
            exit({not_ready, Output, await_exit(Port)})
    end.

serve(Port, Monitor, Ready) ->
    receive
        {ask, From, addresses} ->
            reply(From, {ok, Ready}),
            serve(Port, Monitor, Ready);
        {ask, From, os_pid} ->
            {os_pid, OsPid} = erlang:port_info(Port, os_pid),
            reply(From, {ok, OsPid}),
            serve(Port, Monitor, Ready);
        {ask, From, Line} ->
            true = port_command(Port, [Line, $\n]),
            reply(From, parse_reply(read_line(Port))),
            serve(Port, Monitor, Ready);
        {Port, Unexpected} ->
            exit({program_ended, Unexpected});
        stop ->
            finish(Port);
        {'DOWN', Monitor, process, _, _} ->
            finish(Port)
    end.

%% The program exits after it has cleaned up.
finish(Port) ->
    true = port_command(Port, "quit\n"),
    case await_exit(Port) of
        {0, []} -> ok;
        Ended -> exit({bad_end, Ended})
    end.

parse_reply("ok") -> {ok, ""};
parse_reply("ok " ++ Output) -> {ok, Output};
parse_reply("error " ++ Output) -> {error, Output}.

read_line(Port) ->
    receive
        {Port, {data, {eol, Line}}} -> Line;
        {Port, {exit_status, Status}} -> exit({program_ended, Status})
    after ?ANSWER_MS -> exit(no_answer)
    end.

%% Returns the exit status and the remaining output.
await_exit(Port) ->
    await_exit(Port, []).

await_exit(Port, Lines) ->
    receive
        {Port, {data, {_, Line}}} -> await_exit(Port, [Line | Lines]);
        {Port, {exit_status, Status}} -> {Status, lists:reverse(Lines)}
    after ?ANSWER_MS -> exit({does_not_end, lists:reverse(Lines)})
    end.

request(Path, Request) ->
    Monitor = erlang:monitor(process, Path),
    Path ! {ask, {self(), Monitor}, Request},
    receive
        {Monitor, Answer} ->
            true = erlang:demonitor(Monitor, [flush]),
            Answer;
        {'DOWN', Monitor, process, Path, Reason} ->
            error({path_ended, Reason})
    end.

reply({Pid, Ref}, Answer) ->
    Pid ! {Ref, Answer}.

%%%===================================================================
%%% Program arguments
%%%===================================================================

arguments(Mode, Opts) ->
    Settings = [["--set", setting(S)] || S <- maps:get(settings, Opts, [])],
    Seed = [["--seed", integer_to_list(N)] || N <- [maps:get(seed, Opts, 1)]],
    lists:append(mode_arguments(Mode, Opts) ++ Seed ++ Settings).

mode_arguments(udp, Opts) ->
    [
        ["--" ++ atom_to_list(Direction), listen(Target) ++ "=" ++ format_address(Target)]
     || Direction <- [forward, backward], Target <- maps:get(Direction, Opts, [])
    ];
mode_arguments(tun, Opts) ->
    Unique = os:getpid() ++ "x" ++ integer_to_list(erlang:unique_integer([positive])),
    [
        ["--create", "yes"],
        ["--near", "near" ++ Unique],
        ["--far", "far" ++ Unique],
        ["--mtu", integer_to_list(maps:get(mtu, Opts, 9000))]
    ].

setting({Direction, Key, Value}) ->
    lists:flatten(io_lib:format("~s ~s ~s", [Direction, Key, value(Value)])).

value(true) -> "on";
value(false) -> "off";
value(off) -> "off";
value(Number) -> io_lib:format("~w", [Number]).

%% The relay listens on the loopback address of the target's address family.
listen({{_, _, _, _}, _}) -> "127.0.0.1:0";
listen({_, _}) -> "[::1]:0".

format_address({{_, _, _, _} = Ip, Port}) -> inet:ntoa(Ip) ++ ":" ++ integer_to_list(Port);
format_address({Ip, Port}) -> "[" ++ inet:ntoa(Ip) ++ "]:" ++ integer_to_list(Port).

parse_address(Word) ->
    [Host, Port] = string:split(Word, ":", trailing),
    {ok, Ip} = inet:parse_address(string:trim(Host, both, "[]")),
    {Ip, list_to_integer(Port)}.
