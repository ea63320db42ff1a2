%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Writes that return before the gossip node has applied them, in a single VM. A request of the test
%%% stands for the write of another node.
-module(barrel_p2p_map_edits_tests).

-include_lib("eunit/include/eunit.hrl").

-define(WAIT_MS, 30000).

edits_test_() ->
    Tests = [
        {"writes return while no event is read, up to a limit", fun without_events/1},
        {"a change that precedes an edit does not replace it", fun earlier_change/1},
        {"a change that follows an edit replaces it", fun later_change/1},
        {"an edit does not overtake a request", fun after_request/1},
        {"a mark covers a put that has returned", fun mark/1},
        {"a put outlasts the process of its map", fun killed_process/1},
        {"a full map refuses exactly the puts that do not fit", fun full/1}
    ],
    {timeout, 300,
        {setup, fun barrel_p2p_map_tests:start_vm/0, fun barrel_p2p_map_tests:stop_vm/1, fun(Vm) ->
            [{Title, {timeout, 120, fun() -> with_map(Vm, Test) end}} || {Title, Test} <- Tests]
        end}}.

without_events(Server) ->
    ok = sys:suspend(barrel_p2p_gossip),
    ok = barrel_p2p_map:put(m, k, 1),
    ?assertEqual({ok, 1}, barrel_p2p_map:get(m, k)),
    ok = barrel_p2p_map:remove(m, k),
    ?assertEqual([{put, k, 1}, {remove, k}], take_events()),
    Puts = [gen_server:send_request(Server, to_put(k, N)) || N <- lists:seq(1, 20000)],
    _ = sys:get_state(Server),
    {ok, Shown} = barrel_p2p_map:get(m, k),
    ?assert(Shown < 5000),
    ok = sys:resume(barrel_p2p_gossip),
    ?assertEqual([{reply, ok}], lists:usort([gen_server:receive_response(Put, ?WAIT_MS) || Put <- Puts])),
    ?assertEqual([{put, k, N} || N <- lists:seq(1, Shown)], lists:sublist(take_events(), Shown)),
    assert_value(k, {ok, 20000}).

earlier_change(Server) ->
    ok = sys:suspend(Server),
    Put = gen_server:send_request(Server, to_put(k, own)),
    Remove = gen_server:send_request(Server, {remove, barrel_p2p_canonical:encode(l), if_present}),
    lists:foreach(fun(Key) -> put_directly(Key, other) end, [k, l, untouched]),
    ok = sys:resume(Server),
    ?assertEqual([{reply, ok}, {reply, ok}], [gen_server:receive_response(Each, ?WAIT_MS) || Each <- [Put, Remove]]),
    assert_value(k, {ok, own}),
    assert_value(l, not_found),
    ?assertEqual([{put, k, own}, {put, untouched, other}], take_events()).

later_change(_Server) ->
    ok = barrel_p2p_map:put(m, k, own),
    put_directly(k, other),
    assert_value(k, {ok, other}),
    %% the gossip node must not take this value for the one that it has reported last
    ok = barrel_p2p_map:put(m, k, own),
    put_directly(k, other),
    assert_value(k, {ok, other}),
    ?assertEqual([{put, k, Value} || Value <- [own, other, own, other]], take_events()).

after_request(Server) ->
    ok = barrel_p2p_map:put(m, k, 1),
    ok = sys:suspend(barrel_p2p_gossip),
    {put, Key, Value} = Put = to_put(k, 1),
    Requests = [gen_server:send_request(Server, Write) || Write <- [{remove, Key, {exactly, Value}}, Put]],
    _ = sys:get_state(Server),
    ok = sys:resume(barrel_p2p_gossip),
    ?assertEqual([{reply, ok}, {reply, ok}], [gen_server:receive_response(Each, ?WAIT_MS) || Each <- Requests]),
    assert_value(k, {ok, 1}),
    ?assertEqual([{put, k, 1}, {remove, k}, {put, k, 1}], take_events()).

mark(_Server) ->
    PutAndMark = fun(N) ->
        ok = barrel_p2p_map:put(m, k, N),
        barrel_p2p_map_mark:select(m, barrel_p2p_map_mark:new())
    end,
    Marks = lists:map(PutAndMark, lists:seq(1, 200)),
    ?assertEqual(200, length(lists:usort(Marks) -- [[]])).

killed_process(Server) ->
    lists:foreach(fun(N) -> ok = barrel_p2p_map:put(m, k, N) end, lists:seq(1, 200)),
    true = exit(Server, kill),
    barrel_p2p_map_tests:await(fun() -> barrel_p2p_map:put(m, l, 1) =:= ok end),
    assert_value(k, {ok, 200}).

full(_Server) ->
    ok = barrel_p2p_map:unsubscribe(m),
    Value = binary:copy(<<0>>, 60000),
    Put = fun(N) -> barrel_p2p_map:put(m, <<N:32>>, Value) end,
    {put, KeyBytes, ValueBytes} = to_put(<<0:32>>, Value),
    Fitting = (256 bsl 20) div (byte_size(KeyBytes) + byte_size(ValueBytes)),
    ?assertEqual([ok], lists:usort(lists:map(Put, lists:seq(1, Fitting)))),
    ?assertEqual({error, full}, Put(0)),
    ?assertEqual(not_found, barrel_p2p_map:get(m, <<0:32>>)),
    ok = barrel_p2p_map:remove(m, <<1:32>>),
    ?assertEqual(ok, Put(0)).

%%%===================================================================
%%% Internal
%%%===================================================================

with_map(Vm, Test) ->
    Run = fun() ->
        {ok, Server} = barrel_p2p_map:new(m),
        ok = barrel_p2p_map:await(m, ?WAIT_MS),
        ok = barrel_p2p_map:subscribe(m),
        try
            Test(Server)
        after
            ok = sys:resume(barrel_p2p_gossip),
            ok = barrel_p2p_map:delete_map(m)
        end
    end,
    peer:call(Vm, erlang, apply, [Run, []], infinity).

to_put(Key, Value) ->
    {put, barrel_p2p_canonical:encode(Key), barrel_p2p_term:encode(Value)}.

put_directly(Key, Value) ->
    {put, KeyBytes, ValueBytes} = to_put(Key, Value),
    ok = barrel_p2p_map_tests:put_bytes(m, KeyBytes, ValueBytes).

%% Compares both the gossip node and, after all its events, the table.
assert_value(Key, Expected) ->
    {Map, Bytes} = {barrel_p2p_map_sup:id(m), barrel_p2p_canonical:encode(Key)},
    case barrel_p2p_gossip:write(fun(Node, Id) -> barrel_p2p_nif:map_stamp(Node, Id, Map, Bytes) end) of
        {ok, {_Stamp, Value}} -> ?assertEqual(Expected, {ok, binary_to_term(Value)});
        {ok, none} -> ?assertEqual(Expected, not_found)
    end,
    {ok, Server} = barrel_p2p_map_sup:find_pid(Map),
    _ = sys:get_state(Server),
    ?assertEqual(Expected, barrel_p2p_map:get(m, Key)).

take_events() ->
    receive
        {barrel_p2p_map, m, Event} -> [Event | take_events()]
    after 0 -> []
    end.
