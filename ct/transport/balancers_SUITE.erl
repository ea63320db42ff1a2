%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% Four devices that reach three backends only through one address of a load balancer. Only
%%% `make prove' runs this suite. Needs root, nftables and haproxy.
%%%
%%% All pairs of nodes call each other throughout. After each step of a case, no call has failed or
%%% waited more than 5 s, and no node has had a `nodedown' for a node that still runs.
-module(balancers_SUITE).
-tier(slow).

-include_lib("common_test/include/ct.hrl").

%% common_test
-export([suite/0, all/0, init_per_testcase/2]).
%% Cases
-export([
    calls_survive_a_deploy_behind_haproxy/1,
    calls_survive_kills_behind_haproxy/1,
    calls_survive_a_deploy_behind_a_udp_balancer/1,
    calls_survive_a_deploy_behind_a_sticky_balancer/1,
    calls_survive_restarts_of_haproxy/1
]).

-define(LONGEST_CALL_MS, 5000).
-define(WAIT_MS, 120000).
-define(DEVICES, [1, 2, 3, 4]).

-record(scene, {
    config :: list(),
    balancer :: balancer:balancer(),
    %% the oldest first
    backends :: [pos_integer()],
    callers = [] :: [timed_calls:caller()]
}).

suite() ->
    [{timetrap, {minutes, 6}}].

all() ->
    case prove:is_full() of
        true ->
            [
                calls_survive_a_deploy_behind_haproxy,
                calls_survive_kills_behind_haproxy,
                calls_survive_a_deploy_behind_a_udp_balancer,
                calls_survive_a_deploy_behind_a_sticky_balancer,
                calls_survive_restarts_of_haproxy
            ];
        false ->
            []
    end.

init_per_testcase(_Case, Config) ->
    Names = [machine(app, N) || N <- lists:seq(1, 6)] ++ [balancer],
    case netns:has_rules() andalso balancer:has_haproxy() andalso netns:create_lan(Config, Names) of
        {ok, Lan} -> [{machines, connect_devices(Config, Lan)} | Config];
        {error, Why} -> {skip, Why};
        false -> {skip, "needs nft and haproxy"}
    end.

%%%===================================================================
%%% Cases
%%%===================================================================

calls_survive_a_deploy_behind_haproxy(Config) ->
    Scene = start(Config, {haproxy, roundrobin}),
    three_times("haproxy: a backend is replaced", fun(S) -> replace(S, sigterm) end, Scene),
    [] = lists:append([cluster:run(device(N), fun findings/0) || N <- ?DEVICES]).

calls_survive_kills_behind_haproxy(Config) ->
    Scene = start(Config, {haproxy, roundrobin}),
    three_times("haproxy: a backend is killed", fun(S) -> replace(S, sigkill) end, Scene).

calls_survive_a_deploy_behind_a_udp_balancer(Config) ->
    Scene = start(Config, udp),
    three_times("UDP balancer: a backend is replaced", fun(S) -> replace(S, sigterm) end, Scene).

calls_survive_a_deploy_behind_a_sticky_balancer(Config) ->
    Scene = start(Config, {haproxy, source}),
    [cluster:await_equal(device(N), fun findings/0, [sticky_balancer], ?WAIT_MS) || N <- ?DEVICES],
    three_times("sticky haproxy: a backend is replaced", fun(S) -> replace(S, sigterm) end, Scene).

calls_survive_restarts_of_haproxy(Config) ->
    Scene = start(Config, {haproxy, roundrobin}),
    three_times("haproxy restarts", fun restart_balancer/1, Scene).

%%%===================================================================
%%% The network
%%%===================================================================

%% The balancer is the router of all machines, and forwards only what it has translated.
connect_devices(Config, Lan) ->
    {ok, Devices} = netns:create(Config, [machine(device, N) || N <- ?DEVICES]),
    Machines = maps:merge(Lan, Devices),
    Routes = [connect_device(Machines, N) || N <- ?DEVICES],
    ok = netns:route(Machines, Routes ++ [{machine(app, N), "10.91.0.7"} || N <- lists:seq(1, 6)]),
    netns:ip(Machines, balancer, ["addr", "add", "198.51.100.2/32", "dev", "lo"]),
    ok = netns:rules(Machines, balancer,
        "table ip wall { chain passing { type filter hook forward priority 0; policy drop; "
        "ct status dnat accept; }; }"),
    Machines.

connect_device(Machines, N) ->
    Net = lists:concat(["192.168.", N]),
    ok = netns:connect(Machines, {machine(device, N), Net ++ ".2/24"}, {balancer, Net ++ ".1/24"}),
    {machine(device, N), Net ++ ".1"}.

machine(Kind, N) ->
    list_to_atom(lists:concat([Kind, N])).

backend(N) ->
    list_to_atom(lists:concat([app, N, "@10.91.0.", N])).

device(N) ->
    list_to_atom(lists:concat([device, N, "@192.168.", N, ".2"])).

members(#scene{backends = Backends}) ->
    [backend(N) || N <- Backends] ++ [device(N) || N <- ?DEVICES].

%%%===================================================================
%%% Steps
%%%===================================================================

start(Config, Kind) ->
    Backends = [1, 2, 3],
    netns:await_members([start_backend(Config, N, [1]) || N <- Backends]),
    Balancer = balancer:start(Config, Kind, Backends),
    [start_device(Config, N, contact(Kind)) || N <- ?DEVICES],
    Scene = #scene{config = Config, balancer = Balancer, backends = Backends},
    check("the first calls", start_callers(Scene)).

contact(udp) -> "dns:198.51.100.2:9100";
contact({haproxy, _}) -> "tcp:198.51.100.2:9100".

start_backend(Config, N, Contacts) ->
    Env = [{tcp_port, 9100}, {contact_nodes, [backend(Contact) || Contact <- Contacts]}],
    netns:start_member(Config, ?config(machines, Config), machine(app, N), backend(N), Env).

start_device(Config, N, Contact) ->
    Env = [{contact_nodes, Contact}],
    netns:start_member(Config, ?config(machines, Config), machine(device, N), device(N), Env).

%% Adds a caller for each direction of each pair that has none.
start_callers(#scene{callers = Callers} = Scene) ->
    Members = members(Scene),
    netns:await_members(Members),
    Pairs = [{From, To} || From <- Members, To <- Members, From =/= To],
    Missing = Pairs -- [{From, To} || {From, To, _} <- Callers],
    Scene#scene{callers = Callers ++ [timed_calls:start(From, To) || {From, To} <- Missing]}.

three_times(Kind, Step, Scene) ->
    prove:check(Kind, 3, fun() ->
        _ = lists:foldl(fun(_, Before) -> Step(Before) end, Scene, [1, 2, 3]),
        {0, []}
    end).

replace(Scene, Signal) ->
    stop_oldest_backend(add_backend(Scene), Signal).

add_backend(#scene{config = Config, balancer = Balancer, backends = Before} = Scene) ->
    New = lists:last(Before) + 1,
    Node = start_backend(Config, New, Before),
    ok = balancer:set_backends(Balancer, Before, Before ++ [New]),
    check(lists:concat(["the start of ", Node]), start_callers(Scene#scene{backends = Before ++ [New]})).

%% The balancer learns of the stop only afterwards.
stop_oldest_backend(#scene{backends = [Oldest | Others], callers = Callers} = Before, Signal) ->
    Node = backend(Oldest),
    Ending = [Caller || {From, To, _} = Caller <- Callers, From =:= Node orelse To =:= Node],
    lists:foreach(fun timed_calls:stop/1, Ending),
    ok = cluster:stop(Node, Signal),
    ok = balancer:set_backends(Before#scene.balancer, [Oldest | Others], Others),
    Scene = Before#scene{backends = Others, callers = Callers -- Ending},
    check(lists:concat([Signal, " of ", Node]), Scene).

restart_balancer(#scene{balancer = Balancer, backends = Backends} = Scene) ->
    check("a restart of haproxy", Scene#scene{balancer = balancer:restart(Balancer, Backends)}).

%% Waits for one more call of each caller, and raises if the step has disturbed a pair.
check(Step, #scene{callers = Callers} = Scene) ->
    Members = members(Scene),
    Reports = cluster:parallel([
        fun() -> {From, To, timed_calls:take_report(Caller)} end
     || {From, To, _} = Caller <- Callers
    ]),
    Longest = lists:max([{Ms, From, To} || {From, To, #{longest_ms := Ms}} <- Reports]),
    ct:pal("~s: the longest call took ~b ms, from ~s to ~s", [Step | tuple_to_list(Longest)]),
    ct:log("links: ~p", [[{Node, cluster:run(Node, fun links/0)} || Node <- Members]]),
    Disturbed = [
        Report
     || {_, _, #{longest_ms := Ms, errors := Errors}} = Report <- Reports,
        Ms > ?LONGEST_CALL_MS orelse Errors =/= []
    ],
    Downs = [
        {Node, Event}
     || Node <- Members,
        {nodedown, Peer, _} = Event <- cluster:events(Node),
        lists:member(Peer, Members)
    ],
    case Disturbed ++ Downs of
        [] -> Scene;
        Faults -> error({disturbed, Step, Faults})
    end.

findings() ->
    Facts = barrel_p2p_doctor_path_faults:facts(),
    [Id || #{id := Id} <- barrel_p2p_doctor_path_faults:findings(Facts)].

links() ->
    Links = barrel_p2p_endpoint:links(),
    lists:sort([{Name, Path, Relay} || #{name := Name, path := Path, relay := Relay} <- Links]).
