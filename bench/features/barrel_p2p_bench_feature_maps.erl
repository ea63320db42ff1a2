%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Maps beside Mnesia's dirty operations. A write to `on_disk' is synced on the node of its caller.
-module(barrel_p2p_bench_feature_maps).

%% API
-export([start/2, scenes/0]).

-define(READS, 200000).

-spec start(barrel_p2p_bench_features:side(), [node()]) -> ok.
start(ours, Nodes) ->
    barrel_p2p_bench_libraries:on_each(Nodes, fun() ->
        {ok, _} = barrel_p2p_map:new(in_memory),
        {ok, _} = barrel_p2p_map:new(on_disk, #{persist => true})
    end);
start(peers, Nodes) ->
    barrel_p2p_bench_libraries:start_mnesia(Nodes).

-spec scenes() -> [barrel_p2p_bench_features:scene()].
scenes() ->
    [
        scene(200, [(put_step(in_memory, 200, 1, 9600))#{target => {cost, 1.5}}, get_step(200)]),
        scene(200, [(put_step(in_memory, 200, 24, 400))#{target => {cost, 1.5}}]),
        scene(24576, [(put_step(in_memory, 24576, 1, 500))#{target => {cost, 2}}, get_step(24576)]),
        scene(200, [put_step(on_disk, 200, 1, 300)])
    ].

scene(Bytes, Steps) ->
    #{
        subjects => [{"ours", ours, map}, {"Mnesia", peers, mnesia}],
        prepare => fun(_Library, Round) -> {Round, rand:bytes(Bytes)} end,
        steps => Steps
    }.

%% Each round replaces the values of the one before.
put_step(Table, Bytes, Callers, Times) ->
    All = lists:seq(1, Callers),
    HasAll = fun(Library, Round, Numbers) ->
        Keys = [{Bytes, Callers, Caller, Number} || Caller <- All, Number <- Numbers],
        lists:all(fun(Key) -> read_round(Library, Table, Key) =:= Round end, Keys)
    end,
    #{
        title => [describe(Table), barrel_p2p_bench_callers:describe_bytes(Bytes), ", ", barrel_p2p_bench_callers:describe(Callers)],
        operations => Callers * Times,
        run => fun(Library, Value) ->
            Put = fun(Caller, Number) -> ok = write(Library, Table, {Bytes, Callers, Caller, Number}, Value) end,
            barrel_p2p_bench_callers:run(All, Times, Put)
        end,
        is_visible => fun(Library, Round) -> HasAll(Library, Round, [Times]) end,
        is_complete => fun(Library, Round) -> HasAll(Library, Round, lists:seq(1, Times)) end
    }.

get_step(Bytes) ->
    #{
        title => ["get ", barrel_p2p_bench_callers:describe_bytes(Bytes)],
        operations => ?READS,
        run => fun(Library, {Round, _Filler}) ->
            Get = fun(Number) -> Round = read_round(Library, in_memory, {Bytes, 1, 1, 1 + Number rem 500}) end,
            barrel_p2p_bench_callers:repeat(?READS, Get)
        end
    }.

describe(in_memory) -> "put ";
describe(on_disk) -> "put with `persist`, ".

write(map, Table, Key, Value) ->
    barrel_p2p_map:put(Table, Key, Value);
write(mnesia, in_memory, Key, Value) ->
    mnesia:dirty_write({in_memory, Key, Value});
write(mnesia, on_disk, Key, Value) ->
    ok = mnesia:dirty_write({on_disk, Key, Value}),
    mnesia:sync_log().

read_round(map, Table, Key) ->
    case barrel_p2p_map:get(Table, Key) of
        {ok, {Round, _Filler}} -> Round;
        not_found -> none
    end;
read_round(mnesia, Table, Key) ->
    case mnesia:dirty_read(Table, Key) of
        [{_, _, {Round, _Filler}}] -> Round;
        [] -> none
    end.
