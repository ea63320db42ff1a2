%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Writes to the map `shared' on nodes of {@link map_history}, and compares it with a model, which
%%% is the right content of the map. Each write returns the next model.
-module(shared_map).

-include_lib("stdlib/include/assert.hrl").

-export([put/3, remove/3, await_content/2, assert_content/2, count_rows/3, await_equal_files/2]).

-type model() :: #{Key :: term() => Value :: term()}.

-define(MAP, shared).
%% Several periodic syncs.
-define(WAIT_MS, 120000).
-define(FILE_POLL_MS, 500).

-spec put(node(), [{Key :: term(), Value :: term()}], model()) -> model().
put(Node, Pairs, Model) ->
    Put = fun({Key, Value}) -> ok = cluster:call(Node, barrel_p2p, map_put, [?MAP, Key, Value]) end,
    lists:foreach(Put, Pairs),
    maps:merge(Model, maps:from_list(Pairs)).

-spec remove(node(), Keys :: [term()], model()) -> model().
remove(Node, Keys, Model) ->
    Remove = fun(Key) -> ok = cluster:call(Node, barrel_p2p, map_remove, [?MAP, Key]) end,
    lists:foreach(Remove, Keys),
    maps:without(Keys, Model).

-spec await_content([node()], model()) -> ok.
await_content(Nodes, Model) ->
    Compare = fun() -> compare_content(Model) end,
    lists:foreach(fun(Node) -> cluster:await_equal(Node, Compare, [], ?WAIT_MS) end, Nodes).

%% @doc Also checks that no node has found a corrupt file or a violation of the protocol.
-spec assert_content([node()], model()) -> ok.
assert_content(Nodes, Model) ->
    lists:foreach(
        fun(Node) ->
            ?assertEqual({Node, []}, {Node, cluster:run(Node, fun compare_content/1, [Model])}),
            ?assertEqual({Node, []}, {Node, lists:filter(fun is_complaint/1, cluster:logs(Node))})
        end,
        Nodes
    ).

is_complaint(Event) ->
    Has = fun(Text) -> (cluster:has_text([Text]))(Event) end,
    Has("corrupt") orelse Has("does not keep to the protocol").

compare_content(Model) ->
    compare(maps:to_list(Model), barrel_p2p:map_to_list(?MAP)).

compare(Expected, Found) ->
    [{missing, One} || One <- Expected -- Found] ++ [{surplus, One} || One <- Found -- Expected].

%% @doc Counts one kind of the rows of {@link map_history:read/3}.
-spec count_rows(Config :: list(), node(), Kind :: atom()) -> non_neg_integer().
count_rows(Config, Node, Kind) ->
    length(proplists:lookup_all(Kind, map_history:read(Config, Node, ?MAP))).

%% @doc Equal replicas have the same logs, and each value and removal at the same place in them.
-spec await_equal_files(Config :: list(), [node(), ...]) -> ok.
await_equal_files(Config, [First | Others]) ->
    Read = fun(Node) ->
        Rows = map_history:read(Config, Node, ?MAP),
        [Row || {Kind, _} = Row <- Rows, Kind =/= floor, Kind =/= other]
    end,
    await_none(fun() ->
        Expected = Read(First),
        [{Node, Difference} || Node <- Others, Difference <- compare(Expected, Read(Node))]
    end).

await_none(ListFaults) ->
    Condition = fun() ->
        case ListFaults() of
            [] -> true;
            Faults -> Faults
        end
    end,
    ?assertEqual(true, cluster:poll(Condition, ?WAIT_MS, ?FILE_POLL_MS)).
