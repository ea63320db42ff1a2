%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The machines of a world. Each has a network namespace on one bridge, and a small disk in memory.
%%%
%%% All of that is below a private `/run', so the paths that a VM sees are equal in every run, and
%%% nothing outlives the world.
-module(history_machines).

%% API
-export([create_site/1, create/2, address/1, path/2, code_path/1, block/3, heal/1, change_disk/3]).
-export([start_erl/4, read_output/2, resident_kib/2, max_host/0]).

-type world() :: history_world:world().
-type host() :: history_world:host().
-type side() :: {only | all_but, [host()]}.

-define(MAX_HOST, 20).

-spec max_host() -> host().
max_host() ->
    ?MAX_HOST.

-spec create_site(world()) -> ok.
create_site(World) ->
    run(World, [
        "mount -t tmpfs -o mode=700 site /run",
        "mkdir /run/code",
        "mount --no-canonicalize --bind . /run/code",
        "echo '{lookup, [file]}.' >/run/inetrc",
        "hostname site.test",
        "ip link add lan type bridge mcast_snooping 0",
        "ip link set lan up"
    ]).

%% @doc Creates a machine. It has no ARP, IPv6 or limit of ICMP, whose timers follow the real clock.
-spec create(world(), host()) -> ok.
create(World, Host) ->
    Number = integer_to_list(Host),
    Neighbours = [
        ["neighbour add ", address(Peer), " lladdr ", mac(Peer), " dev eth0\n"]
     || Peer <- lists:seq(1, ?MAX_HOST) -- [Host]
    ],
    Interface = [
        "link set lo up\n",
        ["link add eth0 index 100 address ", mac(Host), " type veth peer name host", Number, " netns 1\n"],
        ["address add ", address(Host), "/24 dev eth0\n"],
        "link set eth0 up\n"
    ],
    Sysctls = "net.ipv6.conf.default.disable_ipv6=1 net.ipv4.icmp_ratemask=0",
    run(World, [
        ["mkdir -p ", path(Host, "disk")],
        ["cd ", path(Host, "")],
        "mount -t tmpfs -o size=96m,mode=700 disk disk",
        "touch net output",
        ["unshare --net=net sysctl --quiet --ignore ", Sysctls],
        ["printf '", Interface, Neighbours, "' | nsenter --net=net ip -batch -"],
        ["ip link set host", Number, " master lan up"],
        await_output(["ip -details link show host", Number], "state forwarding"),
        await_output("nsenter --net=net ip link show eth0", "state UP")
    ]).

await_output(Command, Text) ->
    ["until ", Command, " | grep -q '", Text, "'; do sleep 0.01; done"].

-spec address(host()) -> string().
address(Host) ->
    "10.9.0." ++ integer_to_list(100 + Host).

mac(Host) ->
    io_lib:format("02:00:00:00:00:~2..0b", [Host]).

-spec path(host(), string()) -> string().
path(Host, Name) ->
    lists:concat(["/run/", Host, "/", Name]).

%% @doc The place of a file of the working directory inside the world.
-spec code_path(string()) -> string().
code_path(Name) ->
    "/run/code/" ++ Name.

%% @doc Drops all packets in one direction.
-spec block(world(), From :: side(), To :: side()) -> ok.
block(World, From, To) ->
    Rule = ["ip saddr ", match(From), " ip daddr ", match(To), " drop"],
    Chain = ["chain cuts { type filter hook forward priority 0; ", Rule, "; }"],
    run(World, [["nft 'table bridge faults { ", Chain, "; }'"]]).

match({only, Hosts}) -> ["{", lists:join(",", lists:map(fun address/1, Hosts)), "}"];
match({all_but, Hosts}) -> ["!= ", match({only, Hosts})].

-spec heal(world()) -> ok.
heal(World) ->
    run(World, ["nft flush ruleset"]).

%% @doc `backup' and `restore' are the commands of the manual.
-spec change_disk(world(), host(), fill | free | wipe | backup | restore) -> ok.
change_disk(World, Host, Action) ->
    run(World, [["cd ", path(Host, "disk")], disk_command(Action)]).

disk_command(fill) -> "! cat /dev/zero >>filler";
disk_command(free) -> "rm -f filler";
disk_command(wipe) -> "rm -rf node";
disk_command(backup) -> "mkdir -p node; tar --exclude maps/raft -cf ../backup.tar node";
disk_command(restore) -> "rm -rf node filler; tar -xpf ../backup.tar".

%% @doc Starts a small VM that runs {@link shop_console}, and returns its number.
-spec start_erl(world(), host(), Variables :: [{string(), iodata()}], Flags :: [iodata()]) ->
    pos_integer().
start_erl(World, Host, Variables, Flags) ->
    Home = path(Host, ""),
    Common = [
        {"PATH", "/usr/bin:/bin"},
        {"HOME", Home},
        {"TMPDIR", Home},
        {"XDG_RUNTIME_DIR", Home},
        {"TZ", "UTC"},
        {"ERL_INETRC", "/run/inetrc"},
        {"ERL_CRASH_DUMP_SECONDS", "0"},
        {"LD_PRELOAD", [code_path("preload.so"), ":", code_path("ordinary_buffers.so")]}
    ],
    Words = [
        "exec nsenter --net=net env -i",
        [[Name, "=", Value, " "] || {Name, Value} <- Common ++ Variables],
        code_path("otp/bin/erl"),
        "+S 1:1 +SDcpu 1:1 +SDio 2 +sbwt none +sbwtdcpu none +sbwtdio none +Q 1024 +P 32768",
        ["-noinput -boot no_dot_erlang -pa ", code_path("ebin"), " -s shop_console"]
        | Flags
    ],
    Script = ["umask 077; ulimit -n 1024; cd ", Home, "; ", lists:join(" ", Words), " >>output 2>&1"],
    history_world:start_vm(World, Host, Script).

%% @doc Returns the end of what the VMs of a host have printed, which is nothing unless one has failed.
-spec read_output(world(), host()) -> binary().
read_output(World, Host) ->
    history_world:shell(World, "tail -c 4000 ~s", [path(Host, "output")]).

-spec resident_kib(world(), OsPid :: pos_integer()) -> pos_integer().
resident_kib(World, OsPid) ->
    Command = "awk '/^Anonymous:/ { printf $2 }' /proc/~b/smaps_rollup",
    binary_to_integer(history_world:shell(World, Command, [OsPid])).

run(World, Commands) ->
    _Output = history_world:shell(World, "~s", [lists:join("\n", Commands)]),
    ok.
