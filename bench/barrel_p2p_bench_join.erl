%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc A node joins seven members over a slow line and receives their map. Measures the bytes received, and the
%%% latency of calls meanwhile. For comparison, the same bytes are sent as messages over `inet_tcp' and `inet_tls'.
-module(barrel_p2p_bench_join).

%% API
-export([main/0]).

-define(PLACE, barrel_p2p_bench_place).
-define(ENTRIES, 2300).
-define(VALUE_BYTES, 1000).
-define(WAIT_MS, 300000).
%% The pause between two calls.
-define(PAUSE_MS, 100).

%% @doc Prints one row for each length of the line's queue and each carrier.
-spec main() -> no_return().
main() ->
    case ?PLACE:unavailable() of
        false ->
            io:format("2.3 MB over 1 Mbit/s and 20 ms~n~n"),
            io:format("| queue, KiB | carrier | s | calls p50, ms | longest, ms | received, MB |~n|---|---|---|---|---|---|~n"),
            _ = [row(Queue, Carrier) || Queue <- [32, 256], Carrier <- [barrel_p2p, inet_tcp, inet_tls]],
            halt(0);
        {true, Why} ->
            io:format("bench: ~ts~n", [Why]),
            halt(1)
    end.

row(Queue, Carrier) ->
    Line = [{both, rate, 1000000}, {both, delay, 10}, {both, queue, Queue * 1024}],
    {{Us, Calls}, Received} = ?PLACE:with_path(Line, fun(Places) -> measure(Carrier, integer_to_list(Queue), Places) end),
    Median = lists:nth(length(Calls) div 2 + 1, lists:sort(Calls)),
    io:format("| ~b | ~s | ~.1f | ~b | ~b | ~s |~n", [Queue, Carrier, Us / 1.0e6, Median, lists:max(Calls), Received]).

measure(barrel_p2p, Run, {Near, Far}) ->
    [First | Others] = Members = [start_member(Near, [$a + N | Run]) || N <- lists:seq(0, 6)],
    Contact = ?PLACE:name(First),
    Join = fun() -> ok = barrel_p2p:join(Contact, #{await => ?WAIT_MS}) end,
    HasAll = fun() -> length(barrel_p2p:map_keys(m)) =:= ?ENTRIES end,
    _ = [run(Vm, Join) || Vm <- Others],
    _ = run(First, fun() -> each_value(fun(Key, Value) -> ok = barrel_p2p:map_put(m, Key, Value) end) end),
    _ = [ok = run(Vm, fun() -> barrel_p2p_test_node:await(HasAll, ?WAIT_MS) end) || Vm <- Members],
    New = start_member(Far, "new" ++ Run),
    Times = run(New, fun() -> time_calls(Contact, Join, HasAll) end),
    #{received_bytes := Bytes} = run(New, fun barrel_p2p_endpoint:info/0),
    lists:foreach(fun ?PLACE:kill/1, [New | Members]),
    {Times, io_lib:format("~.2f", [Bytes / 1.0e6])};
measure(Carrier, Run, {Near, Far}) ->
    [Sender, New] = Vms = [?PLACE:boot(Place, Carrier, Role ++ Run, []) || {Place, Role} <- [{Near, "a"}, {Far, "new"}]],
    Times = run(New, fun() ->
        {Self, Node} = {self(), ?PLACE:name(Sender)},
        Send = fun() -> erpc:cast(Node, fun() -> each_value(fun(Key, Value) -> Self ! {Key, Value} end) end) end,
        time_calls(Node, Send, fun() -> process_info(Self, message_queue_len) >= {message_queue_len, ?ENTRIES} end)
    end),
    lists:foreach(fun ?PLACE:kill/1, Vms),
    {Times, ""}.

start_member(Place, Role) ->
    Vm = ?PLACE:boot(Place, barrel_p2p, Role, ["-barrel_p2p", "replicated_maps", "[{m,#{}}]"]),
    {ok, _} = run(Vm, fun() -> application:ensure_all_started(barrel_p2p) end),
    Vm.

each_value(Fun) ->
    lists:foreach(fun(Key) -> Fun(Key, rand:bytes(?VALUE_BYTES)) end, lists:seq(1, ?ENTRIES)).

%% Returns the duration of the transfer in microseconds, and of each call during it in milliseconds.
time_calls(Node, Start, IsDone) ->
    pong = net_adm:ping(Node),
    _ = spawn_link(Start),
    timer:tc(fun() -> call_until(Node, IsDone) end).

call_until(Node, IsDone) ->
    timer:sleep(?PAUSE_MS),
    {Us, Node} = timer:tc(erpc, call, [Node, erlang, node, []]),
    case IsDone() of
        true -> [Us div 1000];
        false -> [Us div 1000 | call_until(Node, IsDone)]
    end.

run(Vm, Fun) ->
    ?PLACE:call(Vm, erlang, apply, [Fun, []], ?WAIT_MS).
