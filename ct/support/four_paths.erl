%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Four machines, in which each path between `a' and `b' has its own {@link impaired} line. Needs root.
%%%
%%% ```
%%%     +-- direct (UDP) ----------+
%%%     +-- tcp -------------------+
%%% a --+                          +-- b
%%%     +-- relay1 --- relay1 -----+
%%%     +-- relay2 --- relay2 -----+
%%% '''
-module(four_paths).

%% API
-export([create/1, names/0, start_member/4, set/3, current/2, line_bytes/2, tcp_connects/1]).

-export_type([network/0, name/0]).

-type name() :: direct | tcp | relay1 | relay2.
-opaque network() :: #{machines := netns:machines(), name() => impaired:path()}.

%% @doc Creates the machines and their lines. They are removed when the case ends.
-spec create(Config :: list()) -> network().
create(Config) ->
    {ok, Lan} = netns:create_lan(Config, [b, relay1, relay2]),
    {ok, Single} = netns:create(Config, [a]),
    Machines = maps:merge(Lan, Single),
    [netns:ip(Machines, Machine, ["rule", "add", "ipproto", "tcp", "table", table(tcp)]) || Machine <- [a, b]],
    maps:from_list([{machines, Machines} | [{Name, start_line(Machines, Name)} || Name <- names()]]).

-spec names() -> [name()].
names() ->
    [direct, tcp, relay1, relay2].

%% @doc Starts a member that is named after its machine.
-spec start_member(Config :: list(), network(), a | b | relay1 | relay2, Env :: [{atom(), term()}]) -> node().
start_member(Config, #{machines := Machines}, Machine, Env) ->
    Node = list_to_atom(lists:concat([Machine, "@", address(Machine)])),
    netns:start_member(Config, Machines, Machine, Node, Env).

%% @doc Changes both directions of a line.
-spec set(network(), name(), [{atom(), number() | boolean() | off}]) -> ok.
set(Network, Name, Settings) ->
    lists:foreach(fun({Key, Value}) -> impaired:set(maps:get(Name, Network), both, Key, Value) end, Settings).

%% @doc Returns `direct', `tcp', the machine of the relay, or `no_link'.
-spec current(From :: node(), To :: node()) -> atom().
current(From, To) ->
    case cluster:call(From, netns, path, [To]) of
        {relay, Relay} -> list_to_atom(hd(string:split(atom_to_list(Relay), "@")));
        Path -> Path
    end.

%% @doc Returns the bytes of the IP packets that have passed a line in both directions.
-spec line_bytes(network(), name()) -> non_neg_integer().
line_bytes(Network, Name) ->
    File = "/sys/class/net/" ++ device(Name) ++ "/statistics/rx_bytes",
    lists:sum([read_number(Network, Machine, ["cat", File]) || Machine <- [a, far_end(Name)]]).

%% @doc Returns how many TCP connections `a' has tried to open.
-spec tcp_connects(network()) -> non_neg_integer().
tcp_connects(Network) ->
    read_number(Network, a, ["awk", "/^Tcp: [0-9]/ {print $6}", "/proc/net/snmp"]).

read_number(#{machines := Machines}, Machine, Command) ->
    Output = test_os:command(["ip", "netns", "exec", maps:get(Machine, Machines) | Command]),
    list_to_integer(string:trim(Output)).

start_line(Machines, Name) ->
    Line = impaired:start(tun, #{mtu => 1500}),
    {Near, Far} = impaired:places(Line),
    move_device(Machines, Name, Near, {a, far_end(Name)}),
    move_device(Machines, Name, Far, {far_end(Name), a}),
    Line.

move_device(Machines, Name, #{ns := Ns}, {Machine, Peer}) ->
    Device = device(Name),
    "" = test_os:command(["ip", "-n", Ns, "link", "set", "impaired", "netns", maps:get(Machine, Machines), "name", Device]),
    "" = netns:ip(Machines, Machine, ["addr", "add", address(Machine), "dev", Device]),
    "" = netns:ip(Machines, Machine, ["link", "set", Device, "up"]),
    "" = netns:ip(Machines, Machine, ["route", "add", address(Peer), "dev", Device, "table", table(Name)]).

far_end(direct) -> b;
far_end(tcp) -> b;
far_end(Relay) -> Relay.

device(Name) -> "line_" ++ atom_to_list(Name).

table(tcp) -> "6";
table(_Name) -> "main".

address(a) -> "10.91.1.1";
address(b) -> "10.91.0.1";
address(relay1) -> "10.91.0.2";
address(relay2) -> "10.91.0.3".
