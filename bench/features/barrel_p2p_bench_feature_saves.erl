%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Calls that change the state of an entity, with each durable store. Each caller has its own key, except in
%%% the last scene. A peer writes the same state from the caller's process, so it has no call to pay for.
-module(barrel_p2p_bench_feature_saves).

%% API
-export([start/2, scenes/0]).

-define(ECTO_STORE, {'Elixir.BarrelP2P.EctoStore', 'Elixir.Bench.Repo'}).
-define(WAIT_MS, 60000).

-spec start(barrel_p2p_bench_features:side(), [node()]) -> ok.
start(ours, Nodes) ->
    ok = barrel_p2p_bench_libraries:start_repo(Nodes),
    Stores = [{barrel_p2p, {in_map, {map, states}}}, {ecto_sql, {in_postgresql, ?ECTO_STORE}}, {ra, {in_raft, {raft, states}}}],
    lists:foreach(fun({Name, Store}) -> start_entities(Nodes, Name, Store) end, barrel_p2p_bench_libraries:select(Stores));
start(released, Nodes) ->
    ok = barrel_p2p_bench_libraries:start_repo(Nodes),
    start_entities(Nodes, released, ?ECTO_STORE);
start(peers, Nodes) ->
    ok = barrel_p2p_bench_libraries:start_repo(Nodes),
    ok = barrel_p2p_bench_libraries:start_mnesia(Nodes),
    case barrel_p2p_bench_libraries:has(ra) of
        true -> start_ra(Nodes);
        false -> ok
    end.

start_entities(Nodes, Name, Store) ->
    ok = maybe_start_group(Nodes, Store),
    Child = barrel_p2p_entity:child_spec(#{name => Name, module => barrel_p2p_bench_server, store => Store}),
    barrel_p2p_bench_entity_sets:start(Nodes, Name, Child).

maybe_start_group(Nodes, {raft, Group}) ->
    ok = barrel_p2p_bench_libraries:start_child(Nodes, barrel_p2p_raft:child_spec(#{name => Group, servers => Nodes})),
    barrel_p2p_bench_callers:await(fun() ->
        {ok, #{status := Status}} = barrel_p2p_raft:info(Group),
        Status =:= ok
    end);
maybe_start_group(_Nodes, _Store) ->
    ok.

start_ra(Nodes) ->
    ok = barrel_p2p_bench_libraries:on_each(Nodes, fun() -> {ok, _} = ra:start([{data_dir, "ra"}]) end),
    Servers = [{states, Node} || Node <- Nodes],
    {ok, _, []} = ra:start_cluster(default, states, {module, barrel_p2p_bench_server, #{}}, Servers),
    ok.

-spec scenes() -> [barrel_p2p_bench_features:scene()].
scenes() ->
    Map = [{"ours", ours, {entity, in_map}}, {"Mnesia", peers, mnesia}],
    Raft = [{"ours", ours, {entity, in_raft}}, {"`ra`", peers, ra}],
    Ecto = [{"ours", ours, {entity, in_postgresql}}, {"Ecto", peers, ecto}],
    lists:append(
        barrel_p2p_bench_libraries:select([
            {barrel_p2p, scenes("map", Map, #{})},
            {ra, scenes("Raft", Raft, #{target => {cost, 1}})},
            {ecto_sql, scenes("Ecto", Ecto, #{target => {cost, 0.5}}) ++ [one_key_scene(20, 200000, 10)]}
        ])
    ).

scenes(Store, Subjects, Target) ->
    [
        scene(Store, Subjects, 1, 200, 300, #{}),
        scene(Store, Subjects, 48, 200, 60, Target),
        scene(Store, Subjects, 48, 20000, 15, #{})
    ].

scene(Store, Subjects, Callers, Bytes, Times, Target) ->
    Step = Target#{
        title => title(Store, Bytes, Callers),
        operations => Callers * Times,
        run => fun(Api, {Keys, Filler}) ->
            Save = fun(Key, Count) -> Count = save(Api, Key, Count, Filler) end,
            barrel_p2p_bench_callers:run(Keys, Times, Save)
        end
    },
    #{subjects => Subjects, prepare => fun(Api, _Round) -> fill(Api, lists:seq(1, Callers), Bytes) end, steps => [Step]}.

one_key_scene(Callers, Bytes, Times) ->
    Step = #{
        title => [title("Ecto", Bytes, Callers), " of one key"],
        operations => Callers * Times,
        run => fun({entity, Name}, {[Key], _Filler}) ->
            Add = fun(_Caller, _Number) -> barrel_p2p_entity:call(Name, Key, add, ?WAIT_MS) end,
            ok = barrel_p2p_bench_callers:run(lists:seq(1, Callers), Times, Add),
            true = Add(last, 0) =:= Callers * Times + 1
        end,
        target => {rate, 8}
    },
    #{
        subjects => [{"ours", ours, {entity, in_postgresql}}, {"0.6.0", released, {entity, released}}],
        prepare => fun(Api, _Round) -> fill(Api, [0], Bytes) end,
        steps => [Step]
    }.

title(Store, Bytes, Callers) ->
    [Store, ", ", barrel_p2p_bench_callers:describe_bytes(Bytes), ", ", barrel_p2p_bench_callers:describe(Callers)].

fill(Api, Keys, Bytes) ->
    Filler = rand:bytes(Bytes),
    lists:foreach(fun(Key) -> 0 = reset(Api, Key, Filler) end, Keys),
    {Keys, Filler}.

reset({entity, Name}, Key, Filler) -> barrel_p2p_entity:call(Name, Key, {fill, Filler}, ?WAIT_MS);
reset(ecto, Key, Filler) -> 'Elixir.Bench.Row':insert(Key, Filler);
reset(Api, Key, Filler) -> save(Api, Key, 0, Filler).

%% Returns the stored count.
save({entity, Name}, Key, _Count, _Filler) ->
    barrel_p2p_entity:call(Name, Key, add, ?WAIT_MS);
save(ecto, Key, Count, Filler) ->
    'Elixir.Bench.Row':update(Key, Count, Filler);
save(ra, Key, Count, Filler) ->
    {ok, Stored, _Leader} = ra:process_command(ra_leaderboard:lookup_leader(states), {put, Key, {Count, Filler}}, ?WAIT_MS),
    Stored;
save(mnesia, Key, Count, Filler) ->
    {atomic, ok} = mnesia:sync_transaction(fun() -> mnesia:write({on_disk, Key, {Count, Filler}}) end),
    ok = mnesia:sync_log(),
    Count.
