%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Calls to entities in `memory', beside calls to a `gen_server' by its name. Each caller has its own key.
-module(barrel_p2p_bench_feature_calls).

%% API
-export([start/2, scenes/0]).

-define(HORDE, 'Elixir.Horde.Registry').
%% Enough for 48 keys on the other two nodes.
-define(KEYS, 150).

-spec start(barrel_p2p_bench_features:side(), [node()]) -> ok.
start(ours, Nodes) ->
    Options = #{name => counters, module => barrel_p2p_bench_server, store => memory},
    ok = barrel_p2p_bench_entity_sets:start(Nodes, counters, barrel_p2p_entity:child_spec(Options)),
    lists:foreach(
        fun(Module) -> ok = barrel_p2p_bench_entity_sets:start(Nodes, Module, Module:child_spec([])) end,
        barrel_p2p_bench_libraries:select([{elixir, 'Elixir.Bench.Counter'}])
    );
start(peers, Nodes) ->
    ok = barrel_p2p_bench_libraries:start_syn(Nodes),
    ok = barrel_p2p_bench_libraries:start_horde(Nodes),
    Registries = barrel_p2p_bench_libraries:select([{kernel, global}, {syn, syn}, {horde, ?HORDE}]),
    lists:foreach(fun(Registry) -> start_servers(Registry, Nodes) end, Registries).

start_servers(Registry, Nodes) ->
    Start = fun(Key) ->
        Node = lists:nth(1 + Key rem length(Nodes), Nodes),
        {ok, _} = erpc:call(Node, gen_server, start, [via(Registry, Key), barrel_p2p_bench_server, [], []])
    end,
    barrel_p2p_bench_callers:repeat(?KEYS, Start).

-spec scenes() -> [barrel_p2p_bench_features:scene()].
scenes() ->
    Erlang = barrel_p2p_bench_libraries:select([
        {barrel_p2p, {"ours", ours, {entity, counters}}},
        {kernel, {"`global`", peers, {gen_server, global}}},
        {syn, {"syn", peers, {gen_server, syn}}}
    ]),
    Elixir = barrel_p2p_bench_libraries:select([
        {elixir, {"ours", ours, {module, 'Elixir.Bench.Counter'}}},
        {elixir, {"`:global`", peers, {'Elixir.GenServer', global}}},
        {horde, {"Horde", peers, {'Elixir.GenServer', ?HORDE}}}
    ]),
    [
        scene("", Erlang, local, 1, 100, 50000, #{target => {cost, 2}}),
        scene("", Erlang, local, 48, 100, 1000, #{}),
        scene("", Erlang, remote, 1, 100, 2000, #{}),
        scene("", Erlang, remote, 48, 100, 200, #{target => {cost, 1.25}}),
        scene("", Erlang, remote, 48, 20000, 30, #{})
        | barrel_p2p_bench_libraries:select([
            {elixir, scene("Elixir: ", Elixir, local, 1, 100, 50000, #{target => {cost, 2}})},
            {elixir, scene("Elixir: ", Elixir, remote, 48, 100, 200, #{target => {cost, 1.25}})}
        ])
    ].

scene(Language, Subjects, Place, Callers, Bytes, Times, Target) ->
    Step = Target#{
        title => [
            Language, atom_to_list(Place), " call, ",
            barrel_p2p_bench_callers:describe_bytes(Bytes), ", ", barrel_p2p_bench_callers:describe(Callers)
        ],
        operations => Callers * Times,
        run => fun(Api, {Keys, Term}) ->
            barrel_p2p_bench_callers:run(Keys, Times, fun(Key, _) -> Term = call(Api, Key, {echo, Term}) end)
        end
    },
    Prepare = fun(Api, _Round) -> {select_keys(Api, Place, Callers), rand:bytes(Bytes)} end,
    #{subjects => Subjects, prepare => Prepare, steps => [Step]}.

%% The keys of the entities are spread by a hash, so there are more of them.
select_keys(Api, Place, Count) ->
    Keys = [Key || Key <- lists:seq(1, count_keys(Api)), locate(Api, Key) =:= Place],
    {Selected, _} = lists:split(Count, Keys),
    Selected.

count_keys({Kind, _}) when Kind =:= entity; Kind =:= module -> 3 * ?KEYS;
count_keys(_Server) -> ?KEYS.

locate(Api, Key) ->
    case node(find(Api, Key)) =:= node() of
        true -> local;
        false -> remote
    end.

find({Kind, Name} = Api, Key) when Kind =:= entity; Kind =:= module ->
    started = call(Api, Key, {echo, started}),
    barrel_p2p_entity:whereis(Name, Key);
find({_Module, Registry}, Key) ->
    {via, Registry, Name} = via(Registry, Key),
    ok = barrel_p2p_bench_callers:await(fun() -> is_pid(Registry:whereis_name(Name)) end),
    Registry:whereis_name(Name).

call({entity, Name}, Key, Request) -> barrel_p2p_entity:call(Name, Key, Request);
call({module, Module}, Key, Request) -> Module:call(Key, Request);
call({Module, Registry}, Key, Request) -> Module:call(via(Registry, Key), Request).

via(global, Key) -> {via, global, Key};
via(syn, Key) -> {via, syn, {bench, Key}};
via(?HORDE, Key) -> {via, ?HORDE, {horde, Key}}.
