%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% Simulated machines: network namespaces, veth cables between them, and nodes in them. Needs root.
%%%
%%% ```
%%% {ok, Machines} = netns:create(Config, [a, router, b]),
%%% ok = netns:connect(Machines, {a, "10.91.1.2/24"}, {router, "10.91.1.1/24"}),
%%% ok = netns:connect(Machines, {b, "10.91.2.2/24"}, {router, "10.91.2.1/24"}),
%%% ok = netns:route(Machines, [{a, "10.91.1.1"}, {b, "10.91.2.1"}]),
%%% A = netns:start_node(Config, Machines, a, "a@10.91.1.2", [])
%%% '''
%%%
%%% Each test has its own namespaces, so all tests may use the same addresses.
-module(netns).

-include_lib("common_test/include/ct.hrl").

-export([machine/1, host/1]).
-export([create/2, create_lan/2, connect/3, connect/4, route/2, ip/3, interface/1, sysctl/4]).
-export([has_rules/0, rules/3, filter_input/3, reject_input/3, filter/4, start_node/5]).
-export([masquerade/4, count_packets/2, start/4, start_member/5, join/2, await/2, await_members/1, path/1]).

-export_type([machines/0]).

-define(WAIT_MS, 30000).

%% The namespace of each machine.
-type machines() :: #{Machine :: atom() => string()}.

%% @doc Creates machines that have only a loopback interface. They are removed when the case ends.
-spec create(Config :: list(), [atom()]) -> {ok, machines()} | {error, string()}.
create(Config, Names) ->
    create(Config, Names, #{}).

create(_Config, [], Machines) ->
    {ok, Machines};
create(Config, [Name | Names], Machines) ->
    %% with the OS pid of this VM, so that concurrent runs do not collide
    Ns = lists:concat([bp, os:getpid(), x, erlang:unique_integer([positive])]),
    case test_os:is_root() andalso test_os:command(["ip", "netns", "add", Ns], []) of
        false ->
            {error, "needs root"};
        {0, _} ->
            ok = suite_hook:on_exit(Config, fun() -> test_os:command(["ip", "netns", "delete", Ns]) end),
            "" = test_os:command(["ip", "-n", Ns, "link", "set", "lo", "up"]),
            create(Config, Names, Machines#{Name => Ns});
        {_, Output} ->
            {error, "network namespaces are not available: " ++ Output}
    end.

%% @doc Creates machines connected to the machine `switch'. The Nth has the addresses 10.91.0.N and fd91::N.
-spec create_lan(Config :: list(), [atom()]) -> {ok, machines()} | {error, string()}.
create_lan(Config, Names) ->
    case create(Config, [switch | Names]) of
        {ok, Machines} ->
            ip(Machines, switch, ["link", "add", "lan", "up", "type", "bridge"]),
            [plug(Machines, Name, integer_to_list(N)) || {N, Name} <- lists:enumerate(Names)],
            {ok, Machines};
        {error, _} = Error ->
            Error
    end.

plug(Machines, Name, N) ->
    ok = connect(Machines, {Name, ["10.91.0." ++ N ++ "/24", "fd91::" ++ N ++ "/64"]}, {switch, []}),
    ip(Machines, switch, ["link", "set", interface(Name), "master", "lan"]).

%% @doc Like {@link connect/4}, with packets of up to 1500 bytes.
-spec connect(machines(), {atom(), string() | [string()]}, {atom(), string() | [string()]}) -> ok.
connect(Machines, A, B) ->
    connect(Machines, A, B, 1500).

%% @doc Connects two machines with a cable. Addresses include their prefix length.
-spec connect(machines(), {atom(), string() | [string()]}, {atom(), string() | [string()]}, Mtu :: pos_integer()) -> ok.
connect(Machines, {NameA, _} = A, {NameB, _} = B, Mtu) ->
    #{NameA := NsA, NameB := NsB} = Machines,
    "" = test_os:command(
        ["ip", "link", "add", interface(NameB), "netns", NsA, "type", "veth", "peer", "name", interface(NameA), "netns", NsB]
    ),
    [
        begin
            In = fun(Words) -> ip(Machines, Name, Words) end,
            In(["link", "set", interface(To), "mtu", integer_to_list(Mtu)]),
            [In(["addr", "add", Address, "dev", interface(To) | nodad(Address)]) || Address <- addresses(Addresses)],
            In(["link", "set", interface(To), "up"])
        end
     || {{Name, Addresses}, To} <- [{A, NameB}, {B, NameA}]
    ],
    ok.

%% @doc Returns the name of the interface whose cable leads to machine `Name'.
-spec interface(atom()) -> string().
interface(Name) ->
    "to_" ++ atom_to_list(Name).

addresses([First | _] = Address) when is_integer(First) -> [Address];
addresses(Addresses) -> Addresses.

%% An IPv6 address is usable immediately only without duplicate address detection.
nodad(Address) ->
    case lists:member($:, Address) of
        true -> ["nodad"];
        false -> []
    end.

%% @doc Gives machines a default route. The gateways forward packets.
-spec route(machines(), [{atom(), Gateway :: string()}]) -> ok.
route(Machines, Routes) ->
    [ip(Machines, Name, ["route", "add", "default", "via", Gateway]) || {Name, Gateway} <- Routes],
    [sysctl(Machines, Name, "ip_forward", "1") || Name <- maps:keys(Machines), not lists:keymember(Name, 1, Routes)],
    ok.

%% @doc Runs `ip' on a machine.
-spec ip(machines(), atom(), [string()]) -> string().
ip(Machines, Name, Words) ->
    test_os:command(["ip", "-n", maps:get(Name, Machines) | Words]).

%% @doc Sets a value below `net.ipv4'.
-spec sysctl(machines(), atom(), Key :: string(), Value :: string()) -> ok.
sysctl(Machines, Name, Key, Value) ->
    Set = "echo " ++ Value ++ " >/proc/sys/net/ipv4/" ++ Key,
    "" = test_os:command(["ip", "netns", "exec", maps:get(Name, Machines), "sh", "-c", Set]),
    ok.

%% @doc Whether machines can have packet filters and address translation.
-spec has_rules() -> boolean().
has_rules() ->
    lists:any(fun(Dir) -> filelib:is_regular(filename:join(Dir, "nft")) end, ["/usr/sbin", "/sbin", "/usr/bin"]).

%% @doc Runs `nft' on a machine.
-spec rules(machines(), atom(), string()) -> ok.
rules(Machines, Name, Command) ->
    "" = test_os:command(["ip", "netns", "exec", maps:get(Name, Machines), "nft", Command]),
    ok.

%% @doc Adds a rule for the packets that arrive at a machine, in the table `inet wall'.
-spec filter_input(machines(), Machine :: atom(), Rule :: string()) -> ok.
filter_input(Machines, Machine, Rule) ->
    filter(Machines, Machine, input, Rule).

%% @doc Adds a rule to the chain `on_input' or `on_output' of that table.
-spec filter(machines(), Machine :: atom(), input | output, Rule :: iodata()) -> ok.
filter(Machines, Machine, Hook, Rule) ->
    Format = "table inet wall { chain on_~s { type filter hook ~s priority 0; ~s; }; }",
    rules(Machines, Machine, lists:flatten(io_lib:format(Format, [Hook, Hook, Rule]))).

%% @doc Lets a machine reject and count all UDP and TCP that arrives. The kernel ends that on time.
-spec reject_input(machines(), Machine :: atom(), Ms :: pos_integer()) -> ok.
reject_input(Machines, Machine, Ms) ->
    Format =
        "table inet wall { set rejected { type inet_proto; timeout ~bms; elements = { 6, 17 }; }; "
        "chain on_input { type filter hook input priority 0; meta l4proto @rejected counter reject; }; }",
    rules(Machines, Machine, lists:flatten(io_lib:format(Format, [Ms]))).

%% @doc The machine of a node that is named after it.
-spec machine(node()) -> atom().
machine(Node) ->
    list_to_atom(hd(string:split(atom_to_list(Node), "@"))).

-spec host(node()) -> string().
host(Node) ->
    lists:last(string:split(atom_to_list(Node), "@")).

%% @doc Lets `Router' translate what it sends to machine `Outside', replacing an earlier translation. It keeps the source
%% port if that is free, or chooses a random one for each destination.
-spec masquerade(machines(), Router :: atom(), Outside :: atom(), keep_ports | random_ports) -> ok.
masquerade(Machines, Router, Outside, Ports) ->
    Flags = #{keep_ports => "", random_ports => " fully-random"},
    rules(
        Machines,
        Router,
        "add table ip nat; add chain ip nat leaving { type nat hook postrouting priority 100; }; flush chain ip nat leaving; "
        "add rule ip nat leaving oifname " ++ interface(Outside) ++ " masquerade" ++ maps:get(Ports, Flags)
    ).

%% @doc Returns the sum of the `counter' statements in the rules of a machine.
-spec count_packets(machines(), atom()) -> non_neg_integer().
count_packets(Machines, Name) ->
    Rules = test_os:command(["ip", "netns", "exec", maps:get(Name, Machines), "nft", "list ruleset"]),
    {match, Counts} = re:run(Rules, "counter packets ([0-9]+)", [global, {capture, all_but_first, list}]),
    lists:sum([list_to_integer(Count) || [Count] <- Counts]).

%% @doc Starts a node with the default configuration on a machine, in the {@link cluster} of the case. If the case starts
%% it again, on any machine, it keeps its files.
-spec start_node(Config :: list(), machines(), atom(), Name :: string(), Args :: [string()]) -> node().
start_node(Config, Machines, Machine, Name, Args) ->
    start(Config, maps:get(Machine, Machines), Name, #{args => Args, key_in_memory => true}).

%% @doc Like {@link start_node/5}, and starts the application with the environment `Env'.
-spec start_member(Config :: list(), machines(), atom(), node(), Env :: [{atom(), term()}]) -> node().
start_member(Config, Machines, Machine, Name, Env) ->
    start(Config, maps:get(Machine, Machines), atom_to_list(Name), #{env => Env, start_app => true}).

%% @doc Starts a node with any options in a namespace.
-spec start(Config :: list(), Ns :: string(), Name :: string(), cluster:options()) -> node().
start(Config, Ns, Name, Opts) ->
    [Alive, Host] = string:split(Name, "@"),
    Cluster = cluster:other_machine(?config(cluster, Config), Name),
    Dir = cluster:dir(Cluster),
    OsEnv = [{"XDG_RUNTIME_DIR", Dir}, {"TMPDIR", Dir}, {"BARREL_P2P_NIF", test_os:library()}],
    cluster:start(Cluster, list_to_atom(Alive), Opts#{namespace => Ns, host => Host, longnames => true, os_env => OsEnv}).

%% @doc Joins `Contact' and waits for the join to complete.
-spec join(node(), Contact :: term()) -> ok.
join(Node, Contact) ->
    ok = cluster:call(Node, barrel_p2p, join, [Contact, #{await => ?WAIT_MS}]).

%% @doc Waits until a condition holds on a node.
-spec await(node(), barrel_p2p_test_node:condition()) -> ok.
await(Node, Condition) ->
    ok = cluster:call(Node, barrel_p2p_test_node, await, [Condition, ?WAIT_MS]).

%% @doc Waits until the members of each node are exactly the given nodes.
-spec await_members([node()]) -> ok.
await_members(Nodes) ->
    lists:foreach(fun(Node) -> await(Node, {barrel_p2p_test_node, knows, [Nodes]}) end, Nodes).

%% @doc Runs on a node. Returns the path of its link to `Peer'. A link can outlast its circuit.
-spec path(Peer :: node()) -> direct | tcp | {relay, node()} | closed_circuit | no_link.
path(Peer) ->
    case [Link || #{name := Name} = Link <- barrel_p2p_endpoint:links(), Name =:= atom_to_binary(Peer)] of
        [#{path := relay, relay := undefined} | _] -> closed_circuit;
        [#{path := relay, relay := Relay} | _] -> {relay, binary_to_atom(Relay)};
        [#{path := Path} | _] -> Path;
        [] -> no_link
    end.
