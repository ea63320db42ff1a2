%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc A network of machines around one router, each in its own namespace. The namespaces end with
%%% the process that has made them.
%%%
%%% The counters of a machine's `eth0' show only what its node sends and receives: the cables have
%%% no ARP, no IPv6 and no segmentation offload. All namespaces share the kernel's neighbour table,
%%% which holds 1,024 entries by default. A router needs two for a machine, a bridge two for a pair.
-module(barrel_p2p_bench_network).

%% API
-export([start_router/0, add_machine/3, cut/3, heal/3]).

-export_type([router/0]).

%% The process that holds the namespace.
-type router() :: OsPid :: string().

%% Without ARP an interface sends to its own hardware address, so both ends have the same.
-define(CABLE, "address 02:00:00:00:00:01 mtu 1500 gso_max_segs 1").

-spec start_router() -> router().
start_router() ->
    {_Port, Router} = barrel_p2p_bench_place:open_namespace(),
    ok = run(Router, ["sh", "-c", "echo 1 >/proc/sys/net/ipv4/ip_forward"]),
    Router.

%% @doc Adds a machine. With `nat' it is behind a router of its own, which admits only replies.
-spec add_machine(router(), Number :: 1..255, direct | nat) -> barrel_p2p_bench_place:place().
add_machine(Router, Number, direct) ->
    attach_machine(Router, subnet(Number));
add_machine(Router, Number, nat) ->
    Nat = start_router(),
    ok = connect(Router, Nat, subnet(Number)),
    Rules =
        "add table ip home; "
        "add chain ip home leaving { type nat hook postrouting priority 100; }; "
        "add rule ip home leaving oifname eth0 masquerade; "
        "add chain ip home arriving { type filter hook input priority 0; policy drop; }",
    ok = run(Nat, [test_os:executable("nft"), Rules]),
    %% As on the internet, a packet for the private address gets no answer.
    ok = ip(Router, ["route replace blackhole 192.168.0.0/24"]),
    attach_machine(Nat, "192.168.0").

%% @doc Drops all packets between two sets of machines, without an ICMP error.
-spec cut(router(), Numbers, Numbers) -> ok when Numbers :: [1..255].
cut(Router, These, Those) ->
    change_rules(Router, "add", These, Those).

%% @doc Ends a cut.
-spec heal(router(), Numbers, Numbers) -> ok when Numbers :: [1..255].
heal(Router, These, Those) ->
    change_rules(Router, "delete", These, Those).

%%%===================================================================
%%% Internal
%%%===================================================================

subnet(Number) ->
    "10.92." ++ integer_to_list(Number).

attach_machine(Router, Subnet) ->
    {_Port, Machine} = barrel_p2p_bench_place:open_namespace(),
    ok = connect(Router, Machine, Subnet),
    barrel_p2p_bench_place:in_namespace(Machine, Subnet ++ ".2").

connect(Router, Machine, Subnet) ->
    Name = "to" ++ Subnet,
    Add = ["link add ", Name, " " ?CABLE " type veth peer name eth0 " ?CABLE " netns ", Machine],
    ok = ip(Router, [Add | set_up(Name, Subnet ++ ".1")]),
    Route = ["route add default via ", Subnet, ".1"],
    ip(Machine, set_up("eth0", Subnet ++ ".2") ++ ["link set lo up", Route]).

set_up(Interface, Address) ->
    [
        ["link set ", Interface, " arp off addrgenmode none"],
        ["address add ", Address, "/24 dev ", Interface],
        ["link set ", Interface, " up"]
    ].

change_rules(Router, Verb, These, Those) ->
    ip(Router, [
        ["rule ", Verb, " from ", subnet(From), ".2 to ", subnet(To), ".2 blackhole"]
     || A <- These, B <- Those, {From, To} <- [{A, B}, {B, A}]
    ]).

ip(Namespace, Commands) ->
    File = filename:absname(Namespace ++ ".ip"),
    ok = file:write_file(File, [[Command, $\n] || Command <- Commands]),
    run(Namespace, [test_os:executable("ip"), "-batch", File]).

run(Namespace, Words) ->
    _ = test_os:command(["nsenter", "--net", "--target", Namespace | Words]),
    ok.
