%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Starts the measured nodes at a *place*: on loopback, or in a network namespace.
%%% Also joins two namespaces by a veth or an impaired path.
-module(barrel_p2p_bench_place).

-export([loopback/0, host/1, command/2, unavailable/0, with_path/2, change_path/2, tcp_has/1]).
-export([veth_unavailable/0, with_veth/1, pin/1, open_namespace/0, in_namespace/2]).
-export([with_two_veths/1, limit_rate/2, add_flags/2]).
-export([boot/4, start_vm/3, carrier_flags/1, token_file/0]).
-export([stop/1, kill/1, terminate/1, signal/2, is_running/1, call/5, name/1, os_pid/1]).

-export_type([place/0, vm/0]).

-opaque place() :: #{
    host := string(),
    %% the command prefix that enters the namespace
    enter := [string()],
    %% a part of the names of log files
    tag := string(),
    %% further flags of erl
    flags => [string()],
    path => impaired:path()
}.
-opaque vm() :: #{peer := pid(), name := node(), os_pid := string()}.

-define(BOOT_MS, 120000).
%% Linux's values.
-define(IPPROTO_TCP, 6).
-define(TCP_CONGESTION, 13).

%%%===================================================================
%%% Places
%%%===================================================================

-spec loopback() -> place().
loopback() ->
    #{host => "127.0.0.1", enter => [], tag => "loopback"}.

-spec host(place()) -> string().
host(#{host := Host}) ->
    Host.

%% @doc Gives all nodes of a place further flags of erl.
-spec add_flags(place(), [string()]) -> place().
add_flags(Place, Flags) ->
    Place#{flags => maps:get(flags, Place, []) ++ Flags}.

%% @doc Returns the executable and the leading arguments that run a program at this place.
-spec command(place(), file:filename()) -> barrel_p2p_bench_bare:command().
command(#{enter := []}, Program) ->
    {Program, []};
command(#{enter := [Enter | Words]}, Program) ->
    {Enter, Words ++ [Program]}.

%%%===================================================================
%%% Nodes
%%%===================================================================

%% @doc Starts a node of a carrier.
-spec boot(place(), Carrier :: atom(), Role :: string(), Flags :: [string()]) -> vm().
boot(#{tag := Tag} = Place, Carrier, Role, Flags) ->
    Common = [
        "-epmd_module", "barrel_p2p_epmd",
        "-start_epmd", "false",
        "-kernel", "connect_all", "false",
        "-barrel_p2p", "listen_port", "0",
        "-pa", os:getenv("BARREL_P2P_BENCH_EBIN")
    ],
    OfCarrier = carrier_flags(Carrier) ++ tcp_flags(Tag, Carrier),
    OfUser = string:lexemes(os:getenv("BARREL_P2P_BENCH_FLAGS", ""), " "),
    All = OfCarrier ++ maps:get(flags, Place, []) ++ Flags ++ OfUser ++ Common,
    Vm = start_vm(Place, Role ++ "_" ++ atom_to_list(Carrier), All),
    {module, _} = call(Vm, code, ensure_loaded, [barrel_p2p_bench_node], ?BOOT_MS),
    Vm.

%% @doc Starts a node with the cookie of the run and a log file. `Flags' select its carrier and library.
-spec start_vm(place(), Short :: string(), Flags :: [string()]) -> vm().
start_vm(#{host := Host, tag := Tag} = Place, Short, Flags) ->
    %% The periodic sync would wake an idle node.
    Config = #{file => Short ++ "_" ++ Tag ++ ".log", filesync_repeat_interval => no_repeat},
    Log = io_lib:format("~w", [[{handler, default, logger_std_h, #{config => Config}}]]),
    Common = [
        "-kernel", "logger", lists:flatten(Log),
        "-setcookie", os:getenv("BARREL_P2P_BENCH_COOKIE"),
        "-boot", "no_dot_erlang",
        "+Bi",
        "-pa", filename:absname("ebin")
    ],
    {ok, Peer, Name} = peer:start(test_vm:options(#{
        wait_boot => ?BOOT_MS,
        name => Short,
        host => Host,
        longnames => true,
        exec => exec(command(Place, os:getenv("BARREL_P2P_BENCH_ERL"))),
        args => Flags ++ Common
    })),
    #{peer => Peer, name => Name, os_pid => peer:call(Peer, os, getpid, [], ?BOOT_MS)}.

exec({Program, []}) -> Program;
exec(Command) -> Command.

%% @doc The flags that select a carrier. `barrel_p2p_1452' has datagrams of the size that Ethernet carries.
-spec carrier_flags(Carrier :: atom()) -> [string()].
carrier_flags(inet_tls) -> ["-proto_dist", "inet_tls", "-ssl_dist_optfile", tls_options()];
carrier_flags(barrel_p2p_1452) -> ["-proto_dist", "barrel_p2p", "-barrel_p2p", "max_datagram", "1452"];
carrier_flags(barrel_p2p_process) -> ["-proto_dist", "barrel_p2p", "-barrel_p2p", "dist_controller", "process"];
carrier_flags(barrel_p2p_token) -> ["-proto_dist", "barrel_p2p", "-env", "BARREL_P2P_TOKEN_FILE", token_file()];
carrier_flags(barrel_p2p_nopoll) -> ["-proto_dist", "barrel_p2p", "-barrel_p2p", "busy_poll_us", "0"];
carrier_flags(barrel_p2p_cubic) -> ["-proto_dist", "barrel_p2p", "-barrel_p2p", "congestion_control", "cubic"];
carrier_flags(barrel_p2p_bbr) -> ["-proto_dist", "barrel_p2p", "-barrel_p2p", "congestion_control", "bbr"];
carrier_flags(barrel_p2p_relay) -> ["-proto_dist", "barrel_p2p", "-barrel_p2p", "listen_ip", "{127,0,0,1}"];
carrier_flags(barrel_p2p_tcp) -> carrier_flags(barrel_p2p_relay);
carrier_flags(inet_tcp_bbr) -> ["-proto_dist", "inet_tcp"];
carrier_flags(Carrier) -> ["-proto_dist", atom_to_list(Carrier)].

%% Between namespaces the congestion controller of TCP is set explicitly, because the default differs between machines.
tcp_flags("loopback", _Carrier) -> [];
tcp_flags(_Tag, inet_tcp_bbr) -> tcp_congestion("bbr");
tcp_flags(_Tag, Carrier) when Carrier =:= inet_tcp; Carrier =:= inet_tls -> tcp_congestion("cubic");
tcp_flags(_Tag, _Carrier) -> [].

tcp_congestion(Name) ->
    Options = lists:flatten(io_lib:format("[{raw,~b,~b,<<\"~s\">>}]", [?IPPROTO_TCP, ?TCP_CONGESTION, Name])),
    ["-kernel", "inet_dist_connect_options", Options, "inet_dist_listen_options", Options].

-spec stop(vm()) -> ok.
stop(#{peer := Peer}) ->
    peer:stop(Peer).

%% @doc Kills a node. A node with a stuck connection may never finish a normal stop.
-spec kill(vm()) -> ok.
kill(Vm) ->
    end_by("KILL", Vm).

%% @doc Stops a node as a deploy does, and waits for its exit.
-spec terminate(vm()) -> ok.
terminate(Vm) ->
    end_by("TERM", Vm).

-spec signal(Name :: string(), [vm()]) -> ok.
signal(Name, Vms) ->
    _ = os:cmd(lists:flatten(["kill -", Name, [[" ", os_pid(Vm)] || Vm <- Vms]])),
    ok.

end_by(Signal, #{peer := Peer} = Vm) ->
    Monitor = erlang:monitor(process, Peer),
    ok = signal(Signal, [Vm]),
    receive
        {'DOWN', Monitor, process, Peer, _} -> ok
    end.

-spec is_running(vm()) -> boolean().
is_running(#{peer := Peer}) ->
    is_process_alive(Peer).

-spec call(vm(), module(), Function :: atom(), Args :: [term()], timeout()) -> term().
call(#{peer := Peer}, Module, Function, Args, Timeout) ->
    peer:call(Peer, Module, Function, Args, Timeout).

-spec name(vm()) -> node().
name(#{name := Name}) ->
    Name.

-spec os_pid(vm()) -> string().
os_pid(#{os_pid := OsPid}) ->
    OsPid.

%% @doc A token that is made once for each run.
-spec token_file() -> file:filename().
token_file() ->
    File = filename:absname("token"),
    case filelib:is_regular(File) of
        true ->
            File;
        false ->
            true = code:add_pathz(os:getenv("BARREL_P2P_BENCH_EBIN")),
            {ok, _} = barrel_p2p_authority:init("authority", #{}),
            {ok, Token, _} = barrel_p2p_authority:create("authority", #{}),
            ok = file:write_file(File, Token),
            File
    end.

%% Options for TLS 1.3 only, with a self-signed certificate that is made once for each run.
tls_options() ->
    File = filename:absname("tls.config"),
    case filelib:is_regular(File) of
        true -> ok;
        false -> make_tls_options(File)
    end,
    File.

make_tls_options(File) ->
    #{cert := Cert, key := Key} = public_key:pkix_test_root_cert("barrel_p2p bench", [
        {key, {namedCurve, secp256r1}}, {digest, sha256}
    ]),
    Pem = filename:absname("tls.pem"),
    ok = file:write_file(Pem, public_key:pem_encode([
        {'Certificate', Cert, not_encrypted},
        public_key:pem_entry_encode('ECPrivateKey', Key)
    ])),
    Common = [{versions, ['tlsv1.3']}, {verify, verify_none}],
    Options = [{server, [{certfile, Pem}, {keyfile, Pem} | Common]}, {client, Common}],
    ok = file:write_file(File, io_lib:format("~p.~n", [Options])).

%%%===================================================================
%%% A veth between two namespaces
%%%===================================================================

%% @doc Returns the reason if this machine cannot join two namespaces, or cannot give each a processor.
-spec veth_unavailable() -> false | {true, string()}.
veth_unavailable() ->
    try with_veth(fun pin/1) of
        _ -> false
    catch
        error:Reason -> {true, lists:flatten(io_lib:format("it needs root, util-linux, iproute2 and two processors (~0tp)", [Reason]))}
    end.

%% @doc Runs a function with the two ends of a veth whose MTU is 1500 bytes. Each namespace belongs to a program that
%% ends with its port, so none outlives this node.
-spec with_veth(fun(({place(), place()}) -> Result)) -> Result.
with_veth(Fun) ->
    with_namespaces(2, fun([A, B]) -> Fun(add_veth(A, "eth0", B, "10.91.0")) end).

%% @doc Like {@link with_veth/1}, with a third place behind a second interface of the first.
-spec with_two_veths(fun(({place(), place(), place()}) -> Result)) -> Result.
with_two_veths(Fun) ->
    with_namespaces(3, fun([A, B, C]) ->
        {First, Second} = add_veth(A, "eth0", B, "10.91.0"),
        {_, Third} = add_veth(A, "eth1", C, "10.91.1"),
        Fun({First, Second, Third})
    end).

%% @doc Limits what a place sends on its first interface, whose queue then holds 1,000 full packets.
-spec limit_rate(place(), Mbit :: pos_integer()) -> ok.
limit_rate(Place, Mbit) ->
    Bucket = ["rate", integer_to_list(Mbit) ++ "mbit", "burst", "70000", "limit", "1500000"],
    run(Place, "tc", ["qdisc", "add", "dev", "eth0", "root", "tbf" | Bucket]).

with_namespaces(Count, Fun) ->
    {Ports, OsPids} = lists:unzip([open_namespace() || _ <- lists:seq(1, Count)]),
    try
        Fun(OsPids)
    after
        lists:foreach(fun erlang:port_close/1, Ports)
    end.

%% @doc Makes a network namespace. The program that holds it ends when the port closes.
-spec open_namespace() -> {port(), OsPid :: string()}.
open_namespace() ->
    Arguments = ["--net", "sh", "-c", "echo $$; exec cat"],
    Port = open_port({spawn_executable, test_os:executable("unshare")}, [{args, Arguments}, {line, 80}, exit_status]),
    receive
        {Port, {data, {eol, OsPid}}} -> {Port, OsPid};
        {Port, {exit_status, _}} -> error(no_namespace)
    end.

%% @doc The place with this address in the namespace of a process.
-spec in_namespace(OsPid :: string(), Host :: string()) -> place().
in_namespace(OsPid, Host) ->
    Enter = [test_os:executable("nsenter"), "--net=/proc/" ++ OsPid ++ "/ns/net"],
    #{host => Host, enter => Enter, tag => "veth"}.

add_veth(PidA, Interface, PidB, Subnet) ->
    Peer = ["peer", "name", "eth0", "netns", PidB],
    "" = test_os:command(["ip", "link", "add", Interface, "netns", PidA, "type", "veth" | Peer]),
    {set_up_veth(PidA, Interface, Subnet ++ ".1"), set_up_veth(PidB, "eth0", Subnet ++ ".2")}.

set_up_veth(OsPid, Interface, Host) ->
    Place = in_namespace(OsPid, Host),
    ok = run(Place, "ip", ["link", "set", "lo", "up"]),
    ok = run(Place, "ip", ["addr", "add", Host ++ "/24", "dev", Interface]),
    ok = run(Place, "ip", ["link", "set", Interface, "mtu", "1500", "up"]),
    Place.

run(#{enter := Enter}, Program, Words) ->
    _ = test_os:command(Enter ++ [test_os:executable(Program) | Words]),
    ok.

%% @doc Gives the nodes of each place one scheduler, on a processor that the other place does not use.
-spec pin({place(), place()}) -> {place(), place()}.
pin({PlaceA, PlaceB}) ->
    [First, Second | _] = barrel_p2p_bench_usage:allowed_processors(),
    {pin(PlaceA, First), pin(PlaceB, Second)}.

pin(#{enter := Enter} = Place, Processor) ->
    Place#{enter := Enter ++ [test_os:executable("taskset"), "-c", integer_to_list(Processor)], flags => ["+S", "1:1"]}.

%%%===================================================================
%%% A path between two namespaces
%%%===================================================================

%% @doc Returns the reason if this machine cannot make a path.
-spec unavailable() -> false | {true, string()}.
unavailable() ->
    case os:getenv("BARREL_P2P_IMPAIR") of
        "" -> {true, "barrel_impair was not built"};
        _ -> impaired:unavailable(tun)
    end.

%% @doc Whether the kernel offers this TCP congestion controller.
-spec tcp_has(string()) -> boolean().
tcp_has(Name) ->
    case file:read_file("/proc/sys/net/ipv4/tcp_available_congestion_control") of
        {ok, Text} -> lists:member(Name, string:lexemes(binary_to_list(Text), " \n"));
        {error, _} -> false
    end.

%% @doc Makes a path, runs a function with its two ends, and removes the path. The MTU is 1500 bytes, as
%% in wide-area networks.
-spec with_path([impaired:setting()], fun(({place(), place()}) -> Result)) -> Result.
with_path(Settings, Fun) ->
    Path = impaired:start(tun, #{mtu => 1500, settings => Settings}),
    {Near, Far} = impaired:places(Path),
    Result = Fun({(inside(Near))#{path => Path}, (inside(Far))#{path => Path}}),
    ok = impaired:stop(Path),
    Result.

%% @doc Changes a setting of the path that ends at this place.
-spec change_path(place(), impaired:setting()) -> ok.
change_path(#{path := Path}, {Direction, Key, Value}) ->
    impaired:set(Path, Direction, Key, Value).

inside(#{v4 := Host} = Place) ->
    {Program, Words} = impaired:inside(Place),
    #{host => Host, enter => [Program | Words], tag => "path"}.
