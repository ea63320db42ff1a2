%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Finds and starts the compared libraries. Each start runs on one node, and sets up all of them.
-module(barrel_p2p_bench_libraries).

%% API
-export([has/1, select/1, versions/0]).
-export([on_each/2, start_child/2, start_mnesia/1, start_syn/1, start_horde/1, start_repo/1]).

-define(OPTIONAL, [elixir, syn, horde, oban, ecto, postgrex, ra]).

%% @doc Whether an application is in the code path.
-spec has(Application :: atom()) -> boolean().
has(Application) ->
    is_list(code:lib_dir(Application)).

%% @doc Keeps the items whose application is in the code path.
-spec select([{Application :: atom(), Item}]) -> [Item].
select(Items) ->
    [Item || {Application, Item} <- Items, has(Application)].

%% @doc Returns the version of each optional library, or that it is left out.
-spec versions() -> iolist().
versions() ->
    [[", ", describe(Application, has(Application))] || Application <- ?OPTIONAL].

describe(Application, true) ->
    ok = application:load(Application),
    {ok, Version} = application:get_key(Application, vsn),
    [atom_to_list(Application), " ", Version];
describe(Application, false) ->
    ["no ", atom_to_list(Application)].

-spec on_each([node()], fun(() -> term())) -> ok.
on_each(Nodes, Fun) ->
    lists:foreach(fun({ok, _}) -> ok end, erpc:multicall(Nodes, Fun)).

-spec start_child([node()], supervisor:child_spec()) -> ok.
start_child(Nodes, Child) ->
    on_each(Nodes, fun() -> {ok, _} = supervisor:start_child(kernel_safe_sup, Child) end).

%% @doc Creates the tables `in_memory' and `on_disk', with a copy on each node.
-spec start_mnesia([node()]) -> ok.
start_mnesia(Nodes) ->
    ok = mnesia:create_schema(Nodes),
    ok = start_application(Nodes, mnesia),
    {atomic, ok} = mnesia:create_table(in_memory, [{ram_copies, Nodes}]),
    {atomic, ok} = mnesia:create_table(on_disk, [{disc_copies, Nodes}]),
    ok.

%% @doc Starts the scope `bench', if there is syn.
-spec start_syn([node()]) -> ok.
start_syn(Nodes) ->
    maybe_start(Nodes, syn, fun() ->
        ok = syn:add_node_to_scopes([bench]),
        Count = fun(Kind) -> length(syn:subcluster_nodes(Kind, bench)) + 1 end,
        barrel_p2p_bench_callers:await(fun() -> min(Count(registry), Count(pg)) =:= length(Nodes) end)
    end).

%% @doc Starts the registry `horde', if there is Horde.
-spec start_horde([node()]) -> ok.
start_horde(Nodes) ->
    maybe_start(Nodes, horde, fun() ->
        Options = [{name, horde}, {keys, unique}, {members, [{horde, Node} || Node <- Nodes]}],
        start_child([node()], 'Elixir.Horde.Registry':child_spec(Options))
    end).

%% @doc Starts the Repo and creates the tables, if there is Ecto.
-spec start_repo([node()]) -> ok.
start_repo(Nodes) ->
    case has(ecto_sql) of
        true ->
            ok = start_application(Nodes, ecto_sql),
            ok = start_application(Nodes, postgrex),
            ok = start_child(Nodes, 'Elixir.Bench.Repo':child_spec([])),
            'Elixir.Bench.Repo':migrate(1, 'Elixir.Bench.Tables');
        false ->
            ok
    end.

maybe_start(Nodes, Application, SetUp) ->
    case has(Application) of
        true ->
            ok = start_application(Nodes, Application),
            on_each(Nodes, SetUp);
        false ->
            ok
    end.

start_application(Nodes, Application) ->
    on_each(Nodes, fun() -> {ok, _} = application:ensure_all_started(Application) end).
