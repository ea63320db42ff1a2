%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% Simulated machines: network namespaces, veth cables between them, and nodes in them. Needs root.
%%%
%%% ```
%%% {ok, Machines} = netns:create([a, router, b]),
%%% ok = netns:connect(Machines, {a, "10.91.1.2/24"}, {router, "10.91.1.1/24"}),
%%% ok = netns:connect(Machines, {b, "10.91.2.2/24"}, {router, "10.91.2.1/24"}),
%%% ok = netns:route(Machines, [{a, "10.91.1.1"}, {b, "10.91.2.1"}]),
%%% A = netns:start_node(Config, Machines, a, "a@10.91.1.2", [])
%%% '''
%%%
%%% Each test has its own namespaces, so all tests may use the same addresses.
-module(netns).

-include_lib("common_test/include/ct.hrl").

-export([create/1, create_lan/1, delete/1, connect/3, connect/4, route/2, ip/3, interface/1, sysctl/4, has_rules/0, rules/3, start_node/5]).
-export([count_packets/2, start_member/5, join/2, await/2, await_members/1]).

-export_type([machines/0]).

-define(WAIT_MS, 30000).

%% The namespace of each machine.
-type machines() :: #{Machine :: atom() => string()}.

%% @doc Creates machines that have only a loopback interface.
-spec create([atom()]) -> {ok, machines()} | {error, string()}.
create(Names) ->
    create(Names, #{}).

create([], Machines) ->
    {ok, Machines};
create([Name | Names], Machines) ->
    case test_os:create_namespace("bp") of
        {ok, Ns} ->
            create(Names, Machines#{Name => Ns});
        {error, _} = Error ->
            ok = delete(Machines),
            Error
    end.

%% @doc Creates machines connected to the machine `switch'. The Nth has the addresses 10.91.0.N and fd91::N.
-spec create_lan([atom()]) -> {ok, machines()} | {error, string()}.
create_lan(Names) ->
    case create([switch | Names]) of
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

%% @doc Removes the machines with their cables, and stops the members that this process has started.
-spec delete(machines()) -> ok.
delete(Machines) ->
    [test_os:stop(Vm) || {{?MODULE, Vm}, member} <- get()],
    lists:foreach(fun test_os:delete_namespace/1, maps:values(Machines)).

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

%% @doc Returns the sum of the `counter' statements in the rules of a machine.
-spec count_packets(machines(), atom()) -> non_neg_integer().
count_packets(Machines, Name) ->
    Rules = test_os:command(["ip", "netns", "exec", maps:get(Name, Machines), "nft", "list ruleset"]),
    {match, Counts} = re:run(Rules, "counter packets ([0-9]+)", [global, {capture, all_but_first, list}]),
    lists:sum([list_to_integer(Count) || [Count] <- Counts]).

%% @doc Starts a node with the default configuration on a machine. If the same case starts it again, on any machine, it
%% keeps its files.
-spec start_node(Config :: list(), machines(), atom(), Name :: string(), Args :: [string()]) -> {pid(), node()}.
start_node(Config, Machines, Machine, Name, Args) ->
    Case = integer_to_list(erlang:phash2(self())),
    Dir = filename:join([?config(priv_dir, Config), Case, Name]),
    ok = filelib:ensure_dir(filename:join(Dir, "x")),
    ok = file:change_mode(Dir, 8#700),
    %% directories are relative to the current one, so each node has its own
    Erl = "cd '" ++ Dir ++ "' && exec erl \"$@\"",
    test_os:start(#{
        name => Name,
        exec => {os:find_executable("ip"), ["netns", "exec", maps:get(Machine, Machines), "sh", "-c", Erl, "sh"]},
        env => [{"XDG_RUNTIME_DIR", Dir}, {"TMPDIR", Dir}, {"BARREL_P2P_NIF", test_os:library()}],
        pa => filename:dirname(code:which(barrel_p2p)),
        args => ["-pa", filename:dirname(code:which(?MODULE)), filename:dirname(code:which(test_dns)) | Args]
    }).

%% @doc Starts a node and the application with the environment `Env'. {@link delete/1} stops it.
-spec start_member(Config :: list(), machines(), atom(), node(), Env :: [{atom(), term()}]) -> {pid(), node()}.
start_member(Config, Machines, Machine, Name, Env) ->
    Args = [["-barrel_p2p", atom_to_list(Key), lists:flatten(io_lib:format("~0p", [Value]))] || {Key, Value} <- Env],
    Vm = start_node(Config, Machines, Machine, atom_to_list(Name), lists:append(Args)),
    put({?MODULE, Vm}, member),
    {ok, _} = test_os:call(Vm, application, ensure_all_started, [barrel_p2p]),
    Vm.

%% @doc Joins `Contact' and waits for the join to complete.
-spec join({pid(), node()}, Contact :: term()) -> ok.
join(Vm, Contact) ->
    ok = test_os:call(Vm, barrel_p2p, join, [Contact, #{await => ?WAIT_MS}]).

%% @doc Waits until a condition holds on a node.
-spec await({pid(), node()}, barrel_p2p_test_node:condition()) -> ok.
await(Vm, Condition) ->
    ok = test_os:call(Vm, barrel_p2p_test_node, await, [Condition, ?WAIT_MS]).

%% @doc Waits until the members of each node are exactly the given nodes.
-spec await_members([{pid(), node()}]) -> ok.
await_members(Vms) ->
    lists:foreach(fun(Vm) -> await(Vm, {barrel_p2p_test_node, knows, [[Node || {_, Node} <- Vms]]}) end, Vms).
