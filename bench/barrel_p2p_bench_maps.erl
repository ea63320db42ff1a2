%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Measures replicated maps: reads, writes, and the sync of a large map to a new replica.
-module(barrel_p2p_bench_maps).

-export([run/0]).
%% On the nodes
-export([open/1, writes/2, reads/0, fill/0, has_all/0, echo/0, round_trips/1]).

-define(NODES, 3).
-define(WRITES, 2000).
-define(READS, 1000000).
%% Keys and values are small, so the cost for each entry is measured.
-define(ENTRIES, 100000).
-define(WAIT_MS, 300000).

-spec run() -> ok.
run() ->
    {ok, Cluster} = barrel_p2p_test_cluster:start(?NODES, #{name => maps}),
    [A, B, Late] = barrel_p2p_test_cluster:nodes(Cluster),
    Call = fun(Node, Function, Arguments) ->
        barrel_p2p_test_cluster:call(Cluster, Node, ?MODULE, Function, Arguments)
    end,
    _ = [Call(Node, open, [Map]) || Map <- [memory, disk], Node <- [A, B]],
    io:format("~nReplicated maps:~n~n", []),
    [
        begin
            _ = Call(A, writes, [Map, ?WRITES div 10]),
            {P50, P99} = Call(A, writes, [Map, ?WRITES]),
            io:format("~-38s p50 ~b us, p99 ~b us~n", ["map_put, " ++ What, P50, P99])
        end
     || {Map, What} <- [{memory, "in memory"}, {disk, "persist => true"}]
    ],
    [io:format("~-38s ~6.1f ns~n", [What, Ns]) || {What, Ns} <- Call(A, reads, [])],
    ok = Call(A, fill, []),
    ok = barrel_p2p_test_cluster:await(Cluster, B, {?MODULE, has_all, []}, ?WAIT_MS),
    ok = Call(B, echo, []),
    Quiet = Call(A, round_trips, [{echo, B, 2000}]),
    Sampler = spawn_monitor(fun() -> exit({took, Call(A, round_trips, [{echo, B, until_stopped}])}) end),
    Start = erlang:monotonic_time(millisecond),
    _ = Call(Late, open, [memory]),
    ok = barrel_p2p_test_cluster:await(Cluster, Late, {?MODULE, has_all, []}, ?WAIT_MS),
    Took = erlang:monotonic_time(millisecond) - Start,
    _ = barrel_p2p_test_cluster:call(Cluster, A, erlang, send, [round_trips, stop]),
    {Pid, Monitor} = Sampler,
    receive
        {'DOWN', Monitor, process, Pid, {took, Busy}} ->
            io:format("~b entries on a node that comes late: ~b ms~n", [?ENTRIES, Took]),
            [
                io:format("~-38s p50 ~b us, p99 ~b us~n", ["round trip of distribution, " ++ When, P50, P99])
             || {When, {P50, P99}} <- [{"quiet", Quiet}, {"meanwhile", Busy}]
            ]
    end,
    barrel_p2p_test_cluster:stop(Cluster).

%%%===================================================================
%%% On the nodes
%%%===================================================================

open(Map) ->
    {ok, _} = barrel_p2p:new_map(Map, #{persist => Map =:= disk}).

writes(Map, Number) ->
    Took = lists:sort([time_us(fun() -> ok = barrel_p2p:map_put(Map, {write, N rem 100}, N) end) || N <- lists:seq(1, Number)]),
    _ = [ok = barrel_p2p:map_remove(Map, {write, N}) || N <- lists:seq(0, 99)],
    {lists:nth(Number div 2, Took), lists:nth(Number * 99 div 100, Took)}.

reads() ->
    Keys = lists:seq(1, 1000),
    Table = ets:new(bare, [{read_concurrency, true}]),
    _ = [{true, ok} = {ets:insert(Table, {Key, Key}), barrel_p2p:map_put(memory, Key, Key)} || Key <- Keys],
    Rounds = ?READS div length(Keys),
    Measured = [
        {What, 1000 * time_us(fun() -> [lists:foreach(Read, Keys) || _ <- lists:seq(1, Rounds)] end) / ?READS}
     || {What, Read} <- [
            {"ets:lookup", fun(Key) -> [{_, Key}] = ets:lookup(Table, Key) end},
            {"map_get", fun(Key) -> {ok, Key} = barrel_p2p:map_get(memory, Key) end}
        ]
    ],
    _ = [ok = barrel_p2p:map_remove(memory, Key) || Key <- Keys],
    Measured.

%% Uses 100 writers, because each write waits for its result.
fill() ->
    Write = fun(First) -> [ok = barrel_p2p:map_put(memory, N, {value, N}) || N <- lists:seq(First, ?ENTRIES, 100)] end,
    Writers = [spawn_monitor(fun() -> Write(First) end) || First <- lists:seq(1, 100)],
    _ = [
        receive
            {'DOWN', Monitor, process, Pid, Reason} -> normal = Reason
        end
     || {Pid, Monitor} <- Writers
    ],
    ok.

has_all() ->
    length(barrel_p2p:map_keys(memory)) =:= ?ENTRIES.

echo() ->
    Parent = self(),
    Pid = spawn(fun() ->
        true = register(echo, self()),
        Parent ! {self(), listens},
        echo_loop()
    end),
    receive
        {Pid, listens} -> ok
    end.

echo_loop() ->
    receive
        {From, Ref} ->
            From ! Ref,
            echo_loop()
    end.

%% Makes `Number' round trips, or with `until_stopped' runs until the message `stop' arrives.
round_trips({Name, Node, Number}) ->
    true = register(round_trips, self()),
    Took = lists:sort(round_trips({Name, Node}, Number, [])),
    true = unregister(round_trips),
    {lists:nth((length(Took) + 1) div 2, Took), lists:nth((length(Took) * 99 + 99) div 100, Took)}.

round_trips(_To, 0, Took) ->
    Took;
round_trips(To, Number, Took) ->
    receive
        stop -> Took
    after 0 ->
        Left =
            case Number of
                until_stopped -> until_stopped;
                _ -> Number - 1
            end,
        Ref = make_ref(),
        Once = time_us(fun() ->
            To ! {self(), Ref},
            receive
                Ref -> ok
            end
        end),
        round_trips(To, Left, [Once | Took])
    end.

time_us(Fun) ->
    Start = erlang:monotonic_time(),
    _ = Fun(),
    erlang:convert_time_unit(erlang:monotonic_time() - Start, native, microsecond).
