%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% Injected faults on real nodes. A panic in Rust closes only what the panicking code served, is logged, and the node
%%% keeps running. A forged member record is refused. Builds a library with the feature `faults', unless
%%% BARREL_P2P_NIF_FAULTS names one.
-module(faults_SUITE).
-tier(slow).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").
-include("barrel_p2p.hrl").

-export([all/0, suite/0, init_per_suite/1, end_per_suite/1]).
-export([
    a_panic_while_reading_closes_the_channel_and_is_reported/1,
    a_panic_while_writing_closes_the_channel_and_is_reported/1,
    a_panic_under_the_lock_of_a_link_ends_that_link_only/1,
    a_panic_in_the_port_ends_its_channel_only/1,
    a_panic_of_a_link_harms_no_other_link/1,
    a_gossip_panic_starts_a_new_incarnation_that_keeps_all_state/1,
    a_forged_record_is_refused_and_logged/1
]).
%% Run on nodes
-export([call_in_a_loop/1, register_idle_service/1, write_counter/2, request/2]).

-define(WAIT_MS, 20000).
%% Bursts before the panic: more than the distribution handshake needs.
-define(PASSES, "200").
%% Gossip frames before the panic: more than a join needs.
-define(FRAMES, "300").

all() ->
    [
        a_panic_while_reading_closes_the_channel_and_is_reported,
        a_panic_while_writing_closes_the_channel_and_is_reported,
        a_panic_under_the_lock_of_a_link_ends_that_link_only,
        a_panic_in_the_port_ends_its_channel_only,
        a_panic_of_a_link_harms_no_other_link,
        a_gossip_panic_starts_a_new_incarnation_that_keeps_all_state,
        a_forged_record_is_refused_and_logged
    ].

suite() ->
    [{timetrap, {minutes, 10}}].

init_per_suite(Config) ->
    test_build:init(Config).

end_per_suite(_Config) ->
    ok.

a_panic_while_reading_closes_the_channel_and_is_reported(Config) ->
    assert_panic_is_contained("panic_read", Config).

a_panic_while_writing_closes_the_channel_and_is_reported(Config) ->
    assert_panic_is_contained("panic_write", Config).

a_panic_under_the_lock_of_a_link_ends_that_link_only(Config) ->
    assert_panic_is_contained("panic_quic", Config).

a_panic_in_the_port_ends_its_channel_only(Config) ->
    assert_panic_is_contained("panic_port", Config).

%% The fault hits the second incoming stream of the node, which is the first stream of the second link.
a_panic_of_a_link_harms_no_other_link(Config) ->
    Cluster = ?config(cluster, Config),
    [Healthy, Other] = [cluster:start(Cluster, Name, #{}) || Name <- [healthy, other]],
    Faulty = start_faulty(Config, "panic_link:2"),
    ok = cluster:connect(Healthy, Faulty),
    ?assertEqual(false, cluster:call(Other, net_kernel, connect_node, [Faulty])),
    #{level := error} = cluster:await_log(Faulty, fun is_panic_report/1, ?WAIT_MS),
    ?assertError({no_nodedown, _, _, _}, cluster:await_nodedown(Faulty, Healthy, 1)),
    ?assertEqual(Faulty, cluster:call(Healthy, erpc, call, [Faulty, erlang, node, []])),
    ?assertEqual(pong, cluster:call(Other, net_adm, ping, [Faulty])).

%% The gossip node that panics holds members, services and maps. Without an application restart, local state is
%% registered again and remote state is fetched again.
a_gossip_panic_starts_a_new_incarnation_that_keeps_all_state(Config) ->
    Cluster = ?config(cluster, Config),
    Options = #{start_app => true, env => [{replicated_maps, [{plain, #{}}, {kept, #{persist => true}}]}]},
    [A, B] = [cluster:start(Cluster, Name, Options) || Name <- [a, b]],
    Fault = [{"BARREL_P2P_FAULT", "panic_gossip:" ++ ?FRAMES}],
    Faulty = cluster:start(Cluster, faulty, Options#{os_env => test_build:env(Fault, Config)}),
    Nodes = lists:sort([A, B, Faulty]),
    _ = [ok = cluster:call(Node, barrel_p2p, join, [A, #{await => ?WAIT_MS}]) || Node <- [B, Faulty]],
    _ = [ok = cluster:call(Node, ?MODULE, register_idle_service, [{service, Node}]) || Node <- Nodes],
    _ = [ok = cluster:call(Faulty, barrel_p2p, map_put, [Map, Key, 1]) || Map <- [plain, kept], Key <- [one, two]],
    _ = [
        true = cluster:await(Node, fun() -> barrel_p2p:map_get(Map, Key) =:= {ok, 1} end, ?WAIT_MS)
     || Node <- [A, B], Map <- [plain, kept], Key <- [one, two]
    ],
    Counter = cluster:call(A, erlang, spawn, [?MODULE, write_counter, [plain, 1]]),
    #{level := error} = cluster:await_log(Faulty, fun is_panic_report/1, ?WAIT_MS),
    %% stop the writer now, so that the recovering node still has writes to fetch
    {last, Last} = cluster:call(A, ?MODULE, request, [Counter, stop]),
    _ = [
        begin
            true = cluster:await(Node, fun() -> barrel_p2p:members() =:= Nodes end, ?WAIT_MS),
            _ = [await_service(Node, {service, Of}, Of) || Of <- Nodes],
            true = cluster:await(Node, fun() -> barrel_p2p:map_get(plain, counter) =:= {ok, Last} end, ?WAIT_MS),
            _ = [
                ?assertEqual({Node, Map, Key, {ok, 1}}, {Node, Map, Key, cluster:call(Node, barrel_p2p, map_get, [Map, Key])})
             || Map <- [plain, kept], Key <- [one, two]
            ]
        end
     || Node <- Nodes
    ],
    %% its new writes reach the others
    ok = cluster:call(Faulty, ?MODULE, register_idle_service, [later]),
    ok = cluster:call(Faulty, barrel_p2p, map_put, [kept, one, 2]),
    await_service(B, later, Faulty),
    true = cluster:await(B, fun() -> barrel_p2p:map_get(kept, one) =:= {ok, 2} end, ?WAIT_MS).

%% The distribution uses the key from the handshake, so only the member directory refuses the forger.
a_forged_record_is_refused_and_logged(Config) ->
    Cluster = ?config(cluster, Config),
    [A, B] = [cluster:start(Cluster, Name, #{start_app => true}) || Name <- [a, b]],
    Pose = [{"BARREL_P2P_POSE", "record:forged"}],
    Forger = cluster:start(Cluster, forger, #{start_app => true, os_env => test_build:env(Pose, Config)}),
    ok = cluster:call(B, barrel_p2p, join, [A, #{await => ?WAIT_MS}]),
    ok = cluster:call(Forger, barrel_p2p, join, [A]),
    IsRefusal = cluster:has_text([atom_to_list(Forger), "a record that is not by its key"]),
    #{level := warning} = cluster:await_log(A, IsRefusal, ?WAIT_MS),
    ok = cluster:call(A, barrel_p2p, join, [Forger]),
    _ = cluster:await_log(A, cluster:has_text([atom_to_list(Forger), "a gossip link is ended"]), ?WAIT_MS),
    ok = cluster:call(A, ?MODULE, register_idle_service, [honest]),
    await_service(B, honest, A),
    _ = [?assertEqual(lists:sort([A, B]), cluster:call(Node, barrel_p2p, members, [])) || Node <- [A, B]],
    ?assertEqual({error, not_found}, cluster:call(B, barrel_p2p, member_info, [Forger])),
    ?assertEqual(pong, cluster:call(Forger, net_adm, ping, [A])).

assert_panic_is_contained(Fault, Config) ->
    Cluster = ?config(cluster, Config),
    Healthy = cluster:start(Cluster, healthy, #{}),
    Other = cluster:start(Cluster, other, #{}),
    Faulty = start_faulty(Config, Fault ++ ":" ++ ?PASSES),
    ok = cluster:connect(Healthy, Faulty),
    _ = cluster:call(Healthy, erlang, spawn, [?MODULE, call_in_a_loop, [Faulty]]),
    ?assertEqual(connection_closed, cluster:await_nodedown(Healthy, Faulty, ?WAIT_MS)),
    ?assertEqual(connection_closed, cluster:await_nodedown(Faulty, Healthy, ?WAIT_MS)),
    #{level := error} = cluster:await_log(Faulty, fun is_panic_report/1, ?WAIT_MS),
    %% the node serves other peers, and the same peer again
    ?assertEqual(pong, cluster:call(Other, net_adm, ping, [Faulty])),
    ?assertEqual(pong, cluster:call(Healthy, net_adm, ping, [Faulty])).

start_faulty(Config, Fault) ->
    cluster:start(?config(cluster, Config), faulty, #{
        os_env => test_build:env([{"BARREL_P2P_FAULT", Fault}], Config)
    }).

await_service(Node, Name, Where) ->
    Of = fun() -> [N || {ok, Entries} <- [barrel_p2p:lookup(Name)], #service_entry{node = N} <- Entries] end,
    true = cluster:await(Node, fun() -> Of() =:= [Where] end, ?WAIT_MS).

is_panic_report(#{msg := Message}) ->
    string:find(io_lib:format("~tp", [Message]), "panicked") =/= nomatch.

%% Sequential calls, so that each is a separate burst in both directions.
call_in_a_loop(Node) ->
    case rpc:call(Node, erlang, node, []) of
        Node -> call_in_a_loop(Node);
        {badrpc, _} -> ok
    end.

register_idle_service(Name) ->
    barrel_p2p:register_service(Name, spawn(fun() -> receive stop -> ok end end), #{}).

%% Writes increasing values until it is stopped, then replies with the last one.
write_counter(Map, N) ->
    ok = barrel_p2p:map_put(Map, counter, N),
    receive
        {From, stop} -> From ! {last, N}
    after 0 -> write_counter(Map, N + 1)
    end.

request(Pid, Question) ->
    Pid ! {self(), Question},
    receive
        {last, _} = Answer -> Answer
    end.
