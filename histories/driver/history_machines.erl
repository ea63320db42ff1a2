%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The machines of a world. Each has a network namespace on one bridge, and a disk in memory.
%%%
%%% All of that is below a private `/run', so the paths that a VM sees are equal in every run, and
%%% nothing outlives the world.
-module(history_machines).

%% API
-export([create_site/1, create/2, address/1, path/2, code_path/1, block/3, heal/1, change_disk/3]).
-export([start_erl/4, read_output/2, resident_kib/2, max_host/0, cut_power/2, service_name/0, set_name/2]).

-type world() :: history_world:world().
-type host() :: history_world:host().
-type side() :: {only | all_but, [host()]}.

-define(MAX_HOST, 40).
%% Only the contents of a disk take memory.
-define(DISK_SIZE, "1g").
-define(HOSTS_FILE, "/run/hosts").
-define(SERVICE_NAME, "pods.test").

-spec max_host() -> host().
max_host() ->
    ?MAX_HOST.

-spec create_site(world()) -> ok.
create_site(World) ->
    run(World, [
        "mount -t tmpfs -o mode=700,noatime site /run",
        "mkdir /run/code",
        "mount --no-canonicalize --bind . /run/code",
        ["echo '{lookup, [file]}. {hosts_file, \"", ?HOSTS_FILE, "\"}.' >/run/inetrc"],
        "hostname site.test",
        "ip link add lan type bridge mcast_snooping 0",
        "ip link set lan up"
    ]),
    set_name(World, []).

-spec service_name() -> string().
service_name() ->
    ?SERVICE_NAME.

%% @doc Lets the {@link service_name/0} resolve to the addresses of these hosts, on all machines. A running
%% VM sees the change after at most five seconds.
%%
%% `inet_db' reads the file again when any of its attributes differs, and the real clock must not decide
%% that. So each version is a new inode, and `/run' keeps no times of access.
-spec set_name(world(), [host()]) -> ok.
set_name(World, Hosts) ->
    Lines = [[address(Host), " ", ?SERVICE_NAME, "\n"] || Host <- Hosts],
    New = [?HOSTS_FILE, ".new"],
    run(World, [
        ["printf '127.0.0.1 localhost\n", Lines, "' >", New],
        ["mv ", New, " ", ?HOSTS_FILE]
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
        ["mkdir -p ", path(Host, "disk"), " ", path(Host, "undo")],
        ["cd ", path(Host, "")],
        ["mount -t tmpfs -o size=", ?DISK_SIZE, ",mode=700 disk disk"],
        "touch net output",
        ["unshare --net=net sysctl --quiet --ignore ", Sysctls],
        ["printf '", Interface, Neighbours, "' | nsenter --net=net ip -batch -"],
        ["ip link set host", Number, " master lan up"],
        await_output(["ip -details link show host", Number], "state forwarding"),
        await_output("nsenter --net=net ip link show eth0", "state UP")
    ]),
    history_world:add_host(World, Host, address(Host), path(Host, "net")).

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
    run(World, [["cd ", path(Host, "disk")] | disk_commands(Action)]).

%% A disk shrinks before it is filled, so that costs neither time nor memory.
disk_commands(fill) -> [resize_disk(["$((", used_bytes(), " + 1))"]), "! cat /dev/zero >>filler"];
disk_commands(free) -> ["rm -f filler", resize_disk(?DISK_SIZE)];
disk_commands(wipe) -> ["rm -rf node"];
disk_commands(backup) -> ["mkdir -p node", "tar --exclude maps/raft -cf ../backup.tar node"];
disk_commands(restore) -> disk_commands(free) ++ ["rm -rf node", "tar -xpf ../backup.tar"].

%% @doc Returns each file on the disk of a host to its last completed sync. Names, renames and removals
%% stay. The host must have no VM.
-spec cut_power(world(), host()) -> ok.
cut_power(World, Host) ->
    %% The old contents may need more room than a full disk has. That disk is then full again.
    run(World, [
        ["cd ", path(Host, "disk")],
        "size=$(($(stat -f -c '%b * %S' .)))",
        resize_disk(?DISK_SIZE),
        [code_path("power_cut"), " . ../undo"],
        "find ../undo -type f -delete",
        ["used=", used_bytes()],
        resize_disk("$((used > size ? used : size))")
    ]).

resize_disk(Size) ->
    ["mount -o remount,size=", Size, " disk \"$PWD\""].

used_bytes() ->
    "$(($(stat -f -c '(%b - %f) * %S' .)))".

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
        {"VTIME_DISK", path(Host, "disk")},
        {"VTIME_UNDO", path(Host, "undo")},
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
