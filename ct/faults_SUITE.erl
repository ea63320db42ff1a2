%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% A panic in Rust on a real node: it closes what it served, it is reported, and
%%% the node goes on; and a node that lies. Needs a library with the feature `faults', which it builds, unless
%%% BARREL_P2P_NIF_FAULTS names one.
-module(faults_SUITE).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").
-include("barrel_p2p.hrl").

-export([all/0, suite/0, init_per_suite/1, end_per_suite/1, init_per_testcase/2, end_per_testcase/2]).
-export([
    a_panic_while_reading_closes_the_channel_and_is_reported/1,
    a_panic_while_writing_closes_the_channel_and_is_reported/1,
    a_panic_under_the_lock_of_a_link_ends_that_link_only/1,
    a_panic_in_the_port_ends_its_channel_only/1,
    a_panic_of_a_link_harms_no_other_link/1,
    a_panic_of_the_gossip_is_a_new_life_with_all_that_was_in_the_old/1,
    a_forged_record_is_refused_and_named/1
]).
%% Run on nodes
-export([pour/1, offer/1, count/2, asked/2]).

-define(WAIT_MS, 20000).
%% Bursts that pass before the panic: more than the handshake of the distribution has.
-define(PASSES, "200").
%% Frames of the gossip that pass: more than joining needs.
-define(FRAMES, "300").

all() ->
    [
        a_panic_while_reading_closes_the_channel_and_is_reported,
        a_panic_while_writing_closes_the_channel_and_is_reported,
        a_panic_under_the_lock_of_a_link_ends_that_link_only,
        a_panic_in_the_port_ends_its_channel_only,
        a_panic_of_a_link_harms_no_other_link,
        a_panic_of_the_gossip_is_a_new_life_with_all_that_was_in_the_old,
        a_forged_record_is_refused_and_named
    ].

suite() ->
    [{timetrap, {minutes, 10}}].

init_per_suite(Config) ->
    test_build:init(Config).

end_per_suite(_Config) ->
    ok.

init_per_testcase(_Case, Config) ->
    [{cluster, cluster:new(Config)} | Config].

end_per_testcase(_Case, Config) ->
    cluster:stop(?config(cluster, Config)).

a_panic_while_reading_closes_the_channel_and_is_reported(Config) ->
    panics("panic_read", Config).

a_panic_while_writing_closes_the_channel_and_is_reported(Config) ->
    panics("panic_write", Config).

a_panic_under_the_lock_of_a_link_ends_that_link_only(Config) ->
    panics("panic_quic", Config).

a_panic_in_the_port_ends_its_channel_only(Config) ->
    panics("panic_port", Config).

%% The second stream that a peer opens to the node is the first of its link.
a_panic_of_a_link_harms_no_other_link(Config) ->
    Cluster = ?config(cluster, Config),
    [Sound, Other] = [cluster:start(Cluster, Name, #{}) || Name <- [sound, other]],
    Faulty = faulty(Config, "panic_link:2"),
    ok = cluster:connect(Sound, Faulty),
    ?assertEqual(false, cluster:call(Other, net_kernel, connect_node, [Faulty])),
    #{level := error} = cluster:await_log(Faulty, fun panicked/1, ?WAIT_MS),
    ?assertError({no_nodedown, _, _, _}, cluster:await_nodedown(Faulty, Sound, 1)),
    ?assertEqual(Faulty, cluster:call(Sound, erpc, call, [Faulty, erlang, node, []])),
    ?assertEqual(pong, cluster:call(Other, net_adm, ping, [Faulty])).

%% Members, services and maps are all in the node that panics. Nobody restarts the application:
%% what this VM holds is registered again, and what others hold is heard again.
a_panic_of_the_gossip_is_a_new_life_with_all_that_was_in_the_old(Config) ->
    Cluster = ?config(cluster, Config),
    Options = #{start_app => true, env => [{replicated_maps, [{plain, #{}}, {kept, #{persist => true}}]}]},
    [A, B] = [cluster:start(Cluster, Name, Options) || Name <- [a, b]],
    Fault = [{"BARREL_P2P_FAULT", "panic_gossip:" ++ ?FRAMES}],
    Faulty = cluster:start(Cluster, faulty, Options#{os_env => test_build:env(Fault, Config)}),
    Nodes = lists:sort([A, B, Faulty]),
    _ = [ok = cluster:call(Node, barrel_p2p, join, [A, #{await => ?WAIT_MS}]) || Node <- [B, Faulty]],
    _ = [ok = cluster:call(Node, ?MODULE, offer, [{service, Node}]) || Node <- Nodes],
    _ = [ok = cluster:call(Faulty, barrel_p2p, map_put, [Map, Key, 1]) || Map <- [plain, kept], Key <- [one, two]],
    _ = [
        true = cluster:await(Node, fun() -> barrel_p2p:map_get(Map, Key) =:= {ok, 1} end, ?WAIT_MS)
     || Node <- [A, B], Map <- [plain, kept], Key <- [one, two]
    ],
    Counter = cluster:call(A, erlang, spawn, [?MODULE, count, [plain, 1]]),
    #{level := error} = cluster:await_log(Faulty, fun panicked/1, ?WAIT_MS),
    %% not in the middle of its coming back, so that something is left to be heard
    {last, Last} = cluster:call(A, ?MODULE, asked, [Counter, stop]),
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
    %% and it is heard
    ok = cluster:call(Faulty, ?MODULE, offer, [later]),
    ok = cluster:call(Faulty, barrel_p2p, map_put, [kept, one, 2]),
    await_service(B, later, Faulty),
    true = cluster:await(B, fun() -> barrel_p2p:map_get(kept, one) =:= {ok, 2} end, ?WAIT_MS).

%% Distribution has keys of its own, from the handshake; only the directory refuses it.
a_forged_record_is_refused_and_named(Config) ->
    Cluster = ?config(cluster, Config),
    [A, B] = [cluster:start(Cluster, Name, #{start_app => true}) || Name <- [a, b]],
    Pose = [{"BARREL_P2P_POSE", "record:forged"}],
    Forger = cluster:start(Cluster, forger, #{start_app => true, os_env => test_build:env(Pose, Config)}),
    ok = cluster:call(B, barrel_p2p, join, [A, #{await => ?WAIT_MS}]),
    ok = cluster:call(Forger, barrel_p2p, join, [A]),
    Named = cluster:says([atom_to_list(Forger), "a record that is not by its key"]),
    #{level := warning} = cluster:await_log(A, Named, ?WAIT_MS),
    ok = cluster:call(A, barrel_p2p, join, [Forger]),
    _ = cluster:await_log(A, cluster:says([atom_to_list(Forger), "a gossip link is ended"]), ?WAIT_MS),
    ok = cluster:call(A, ?MODULE, offer, [honest]),
    await_service(B, honest, A),
    _ = [?assertEqual(lists:sort([A, B]), cluster:call(Node, barrel_p2p, members, [])) || Node <- [A, B]],
    ?assertEqual({error, not_found}, cluster:call(B, barrel_p2p, member_info, [Forger])),
    ?assertEqual(pong, cluster:call(Forger, net_adm, ping, [A])).

panics(Fault, Config) ->
    Cluster = ?config(cluster, Config),
    Sound = cluster:start(Cluster, sound, #{}),
    Other = cluster:start(Cluster, other, #{}),
    Faulty = faulty(Config, Fault ++ ":" ++ ?PASSES),
    ok = cluster:connect(Sound, Faulty),
    _ = cluster:call(Sound, erlang, spawn, [?MODULE, pour, [Faulty]]),
    ?assertEqual(connection_closed, cluster:await_nodedown(Sound, Faulty, ?WAIT_MS)),
    ?assertEqual(connection_closed, cluster:await_nodedown(Faulty, Sound, ?WAIT_MS)),
    #{level := error} = cluster:await_log(Faulty, fun panicked/1, ?WAIT_MS),
    %% it serves others, and the same peer again
    ?assertEqual(pong, cluster:call(Other, net_adm, ping, [Faulty])),
    ?assertEqual(pong, cluster:call(Sound, net_adm, ping, [Faulty])).

faulty(Config, Fault) ->
    cluster:start(?config(cluster, Config), faulty, #{
        os_env => test_build:env([{"BARREL_P2P_FAULT", Fault}], Config)
    }).

await_service(Node, Name, Where) ->
    Of = fun() -> [N || {ok, Entries} <- [barrel_p2p:lookup(Name)], #service_entry{node = N} <- Entries] end,
    true = cluster:await(Node, fun() -> Of() =:= [Where] end, ?WAIT_MS).

panicked(#{msg := Message}) ->
    string:find(io_lib:format("~tp", [Message]), "panicked") =/= nomatch.

%% Calls, one after the other, so that each is a burst of its own in both directions.
pour(Node) ->
    case rpc:call(Node, erlang, node, []) of
        Node -> pour(Node);
        {badrpc, _} -> ok
    end.

offer(Name) ->
    barrel_p2p:register_service(Name, spawn(fun() -> receive stop -> ok end end), #{}).

%% Writes one value after the other, until it is asked for the last one.
count(Map, N) ->
    ok = barrel_p2p:map_put(Map, counter, N),
    receive
        {From, stop} -> From ! {last, N}
    after 0 -> count(Map, N + 1)
    end.

asked(Pid, Question) ->
    Pid ! {self(), Question},
    receive
        {last, _} = Answer -> Answer
    end.
