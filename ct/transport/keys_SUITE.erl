%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Keys of maps between real nodes: entries that another node encoded differently, and entries that wait for atoms.
%%%
%%% `data-otp28.tgz' is the data of a node of version 0.1.0 on OTP 28. The keys of its map `nested' contain maps whose
%%% keys are maps, encoded in the atom order of that VM.
-module(keys_SUITE).
-tier(slow).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

-export([suite/0, all/0]).
%% On the nodes
-export([put_bytes/2]).
-export([
    differently_encoded_keys_are_found_replaced_and_removed/1,
    after_a_sync_all_nodes_read_the_latest_write_of_a_key/1,
    entries_that_wait_for_atoms_appear_when_the_bound_is_raised/1
]).

-define(WAIT_MS, 60000).

suite() ->
    [{timetrap, {minutes, 4}}].

all() ->
    [
        differently_encoded_keys_are_found_replaced_and_removed,
        after_a_sync_all_nodes_read_the_latest_write_of_a_key,
        entries_that_wait_for_atoms_appear_when_the_bound_is_raised
    ].

%%%===================================================================
%%% Cases
%%%===================================================================

differently_encoded_keys_are_found_replaced_and_removed(Config) ->
    Cluster = ?config(cluster, Config),
    Archive = filename:join(?config(data_dir, Config), "data-otp28.tgz"),
    {0, _} = test_os:command(["tar", "-xzf", Archive, "-C", cluster:dir(Cluster), "--strip-components=1"], []),
    Options = #{longnames => true, start_app => true, env => [{replicated_maps, [{nested, #{persist => true}}]}]},
    Keeper = cluster:start(Cluster, keeper28, Options),
    Entries = [{One, _}, {Two, _}, {Three, _}] = nested(),
    [?assertEqual({ok, Value}, cluster:call(Keeper, barrel_p2p, map_get, [nested, Key])) || {Key, Value} <- Entries],
    Other = cluster:start(Cluster, other, Options),
    ok = cluster:call(Other, barrel_p2p, join, [Keeper, #{await => ?WAIT_MS}]),
    [await(Other, Key, {ok, Value}) || {Key, Value} <- Entries],
    %% on the node that did not write them
    ok = cluster:call(Other, barrel_p2p, map_remove, [nested, One]),
    await(Keeper, One, not_found),
    ok = cluster:call(Other, barrel_p2p, map_put, [nested, Two, changed]),
    await(Keeper, Two, {ok, changed}),
    ok = cluster:call(Keeper, barrel_p2p, map_put, [nested, One, again]),
    await(Other, One, {ok, again}),
    ok = cluster:call(Other, barrel_p2p, map_remove, [nested, One]),
    await(Keeper, One, not_found),
    %% the old entries do not return after a restart
    ok = cluster:await_disk(Keeper),
    Again = [cluster:restart(Cluster, Node) || Node <- [Keeper, Other]],
    Left = lists:sort([{Two, changed}, {Three, three}]),
    [?assertEqual(Left, lists:sort(cluster:call(Node, barrel_p2p, map_to_list, [nested]))) || Node <- Again].

%% Before they join, two nodes write the same keys in different encodings. One of them receives the earlier write last.
after_a_sync_all_nodes_read_the_latest_write_of_a_key(Config) ->
    Cluster = ?config(cluster, Config),
    Start = fun(Name) -> cluster:start(Cluster, Name, #{start_app => true, env => [{replicated_maps, [{nested, #{}}]}]}) end,
    [A, B] = [Start(Name) || Name <- [a, b]],
    %% returns when the map is open; without `persist' the application start does not wait for that
    [{ok, _} = cluster:call(Node, barrel_p2p, new_map, [nested]) || Node <- [A, B]],
    {First, FirstBytes} = {#{a => 1, b => 2}, <<131, 116, 2:32, 119, 1, "b", 97, 2, 119, 1, "a", 97, 1>>},
    {Second, SecondBytes} = {#{a => 3, b => 4}, <<131, 116, 2:32, 119, 1, "b", 97, 4, 119, 1, "a", 97, 3>>},
    ok = cluster:call(B, ?MODULE, put_bytes, [FirstBytes, earlier]),
    ok = cluster:call(A, barrel_p2p, map_put, [nested, Second, earlier]),
    await_next_millisecond(),
    ok = cluster:call(A, barrel_p2p, map_put, [nested, First, later]),
    ok = cluster:call(B, ?MODULE, put_bytes, [SecondBytes, later]),
    ok = cluster:call(B, barrel_p2p, join, [A, #{await => ?WAIT_MS}]),
    %% both nodes have all four entries
    Entries = fun() ->
        #{nested := #{values := Values}} = barrel_p2p_map_stats:all(),
        Values
    end,
    [cluster:await_equal(Node, Entries, 4, ?WAIT_MS) || Node <- [A, B]],
    [ok = cluster:call(Node, barrel_p2p, map_put, [nested, Node, 1]) || Node <- [A, B]],
    [await(Node, Other, {ok, 1}) || {Node, Other} <- [{A, B}, {B, A}]],
    Expected = lists:sort([{First, later}, {Second, later}, {A, 1}, {B, 1}]),
    [?assertEqual(Expected, lists:sort(cluster:call(Node, barrel_p2p, map_to_list, [nested]))) || Node <- [A, B]].

%% Timestamps have millisecond resolution.
await_next_millisecond() ->
    Now = os:system_time(millisecond),
    Wait = fun Wait() -> os:system_time(millisecond) > Now orelse Wait() end,
    true = Wait().

entries_that_wait_for_atoms_appear_when_the_bound_is_raised(Config) ->
    Cluster = ?config(cluster, Config),
    Start = fun(Name, Env) ->
        cluster:start(Cluster, Name, #{start_app => true, env => [{replicated_maps, [{nested, #{}}]} | Env]})
    end,
    Writer = Start(writer, []),
    Reader = Start(reader, [{max_remote_atoms, 5}]),
    ok = cluster:call(Reader, barrel_p2p, join, [Writer, #{await => ?WAIT_MS}]),
    Names = [iolist_to_binary(["key_of_the_writer_", integer_to_list(N)]) || N <- lists:seq(1, 50)],
    cluster:run(Writer, fun() -> [ok = barrel_p2p:map_put(nested, binary_to_atom(Name), 1) || Name <- Names], ok end),
    true = cluster:await(Reader, fun() -> barrel_p2p_map_sup:hidden() =:= [{nested, 45}] end, ?WAIT_MS),
    ?assertEqual(5, length(cluster:call(Reader, barrel_p2p, map_keys, [nested]))),
    %% doctor counts them, and its remedy works
    Findings = cluster:run(Reader, fun() -> barrel_p2p_doctor_terms:findings(barrel_p2p_doctor_terms:facts()) end),
    [#{remedy := Remedy}] = [Finding || #{id := entries_hidden, details := #{maps := #{nested := 45}}} = Finding <- Findings],
    {match, [Limit]} = re:run(Remedy, "set_env\\(barrel_p2p, max_remote_atoms, ([0-9]+)\\)", [{capture, all_but_first, list}]),
    ok = cluster:call(Reader, application, set_env, [barrel_p2p, max_remote_atoms, list_to_integer(Limit)]),
    true = cluster:await(Reader, fun() -> length(barrel_p2p:map_keys(nested)) =:= 50 end, ?WAIT_MS),
    cluster:await_equal(Reader, {barrel_p2p_map_sup, hidden, []}, [{nested, 0}], ?WAIT_MS).

%%%===================================================================
%%% On the nodes
%%%===================================================================

%% Writes an entry as another encoder would.
put_bytes(Key, Value) ->
    Map = barrel_p2p_nif:map_id(<<"nested">>),
    barrel_p2p_gossip:write(fun(Node, Id) -> barrel_p2p_nif:map_put(Node, Id, Map, Key, barrel_p2p_term:encode(Value)) end).

%%%===================================================================
%%% Internal
%%%===================================================================

nested() ->
    [
        {#{#{xa1 => 2, xz1 => 1} => 1, #{xa1 => 2, xb1 => 1} => 2}, one},
        {[#{#{zz9 => a} => 1, #{aa9 => b} => 2}], two},
        {#{plain => 1, other => 2}, three}
    ].

await(Node, Key, Expected) ->
    true = cluster:await(Node, fun() -> barrel_p2p:map_get(nested, Key) =:= Expected end, ?WAIT_MS).
