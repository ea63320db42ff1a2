%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc No wait of node A outlasts its verdict on node B, although their channel stays open and full.
%%%
%%% B stops reading, and a process of A fills the channel. The cases then write the verdict into the
%%% directory of A, so they wait for no failure detection. Afterwards B returns with the same channel.
-module(lost_node_SUITE).
-tier(fast).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

-compile([export_all, nowarn_export_all]).

-define(REMOTE, barrel_p2p_remote).
-define(PG, barrel_p2p_pg).
-define(WAIT_MS, 20000).

suite() ->
    [prove:timetrap(3, 10)].

all() ->
    [{group, pair}].

groups() ->
    [
        {pair, [sequence], [
            results_and_errors_are_those_of_otp,
            calls_end_with_the_verdict_and_leave_no_message,
            a_call_after_the_verdict_sends_nothing,
            ten_thousand_calls_end_with_the_verdict,
            a_timeout_holds_on_a_full_channel,
            a_call_to_a_node_that_is_no_member_waits_for_its_reply,
            a_publisher_continues_at_the_verdict_and_keeps_its_order,
            a_full_channel_holds_up_no_server,
            a_claim_and_a_reservation_end_with_the_verdict_on_their_holder,
            a_reservation_that_the_verdict_has_ended_does_not_stay,
            a_call_to_a_child_fails_with_the_verdict_and_runs_once,
            a_call_to_an_entity_spawns_no_process,
            a_call_to_an_entity_fails_with_the_verdict_and_runs_once,
            a_full_channel_holds_up_no_entity,
            a_relay_that_is_killed_or_idle_is_replaced
        ]}
    ].

init_per_group(pair, Config) ->
    Cluster = cluster:new(Config),
    Options = #{start_app => true, kernel => [{net_ticktime, 600}]},
    [A, B] = cluster:parallel([fun() -> cluster:start(Cluster, Name, Options) end || Name <- [a, b]]),
    late_entries_SUITE:join(A, B),
    true = cluster:call(A, net_kernel, connect_node, [B]),
    lists:foreach(fun(Node) -> {ok, _} = cluster:call(Node, ?PG, start, [pg]) end, [A, B]),
    [{nodes, {A, B}} | Config].

end_per_group(pair, _Config) ->
    ok.

results_and_errors_are_those_of_otp(Config) ->
    {A, B} = ?config(nodes, Config),
    Calls = [{abs, [-1]}, {abs, [a]}, {throw, [a]}, {exit, [a]}, {none, []}],
    Results = fun(Module, CallServer) ->
        [
            [try_call(fun() -> Module:call(B, erlang, F, Args, ?WAIT_MS) end) || {F, Args} <- Calls],
            [Module:multicall([A, B], erlang, F, Args, ?WAIT_MS) || {F, Args} <- Calls],
            [try_call(fun() -> CallServer({Name, B}, a, ?WAIT_MS) end) || Name <- [none, barrel_p2p_grantor]]
        ]
    end,
    ?assertEqual(
        cluster:run(A, Results, [erpc, fun gen_server:call/3]),
        cluster:run(A, Results, [?REMOTE, fun ?REMOTE:call_server/3])
    ).

calls_end_with_the_verdict_and_leave_no_message(Config) ->
    {A, B} = ?config(nodes, Config),
    Server = {barrel_p2p_grantor, B},
    Calls = [
        fun() -> ?REMOTE:call(B, erlang, node, [], infinity) end,
        fun() -> ?REMOTE:multicall([B, A], erlang, node, [], infinity) end,
        fun() -> ?REMOTE:call_server(Server, a, infinity) end
    ],
    Expected = [
        {error, {erpc, noconnection}},
        {ok, [{error, {erpc, noconnection}}, {ok, A}]},
        {exit, {{nodedown, B}, {gen_server, call, [Server, a, infinity]}}}
    ],
    Reader = stop_reading(B),
    Sent = [start_waiting(A, Call) || Call <- Calls],
    ok = fill_channel(A, B),
    Suspended = [start_waiting(A, Call) || Call <- Calls],
    ok = set_status(A, B, unreachable),
    ?assertEqual(Expected ++ Expected, [await_result(A, Pid) || Pid <- Sent ++ Suspended]),
    ok = resume(A, B, Reader),
    {error, unknown_call} = cluster:call(A, gen_server, call, [Server, a, ?WAIT_MS]),
    ?assertEqual([], lists:append([mailbox(A, Pid) || Pid <- Sent ++ Suspended])).

a_call_after_the_verdict_sends_nothing(Config) ->
    {A, B} = ?config(nodes, Config),
    Sink = start_sink(B),
    Send = fun(Message) -> try_call(fun() -> ?REMOTE:call(B, erlang, send, [Sink, Message], infinity) end) end,
    ok = set_status(A, B, unreachable),
    ?assertEqual({error, {erpc, noconnection}}, cluster:run(A, Send, [refused])),
    ok = set_status(A, B, up),
    ?assertEqual({ok, returned}, cluster:run(A, Send, [returned])),
    ?assertEqual([returned], mailbox(B, Sink)).

ten_thousand_calls_end_with_the_verdict(Config) ->
    {A, B} = ?config(nodes, Config),
    Reader = stop_reading(B),
    ok = fill_channel(A, B),
    Results = cluster:run(A, fun() ->
        Call = fun() -> exit(try_call(fun() -> ?REMOTE:call(B, erlang, node, [], infinity) end)) end,
        Callers = [spawn_monitor(Call) || _ <- lists:seq(1, 10000)],
        lists:foreach(fun({Pid, _}) -> await_watching(Pid) end, Callers),
        ok = put_status(B, unreachable),
        lists:usort([receive {'DOWN', _, process, _, Result} -> Result end || _ <- Callers])
    end),
    ?assertEqual([{error, {erpc, noconnection}}], Results),
    resume(A, B, Reader).

a_timeout_holds_on_a_full_channel(Config) ->
    {A, B} = ?config(nodes, Config),
    Reader = stop_reading(B),
    ok = fill_channel(A, B),
    ?assertEqual(
        [{error, {erpc, timeout}}, {ok, A}],
        cluster:call(A, ?REMOTE, multicall, [[B, A], erlang, node, [], 1000])
    ),
    Call = fun() -> ?REMOTE:call_server({barrel_p2p_grantor, B}, a, 100) end,
    ?assertMatch({exit, {timeout, _}}, cluster:run(A, fun try_call/1, [Call])),
    resume(A, B, Reader).

a_call_to_a_node_that_is_no_member_waits_for_its_reply(Config) ->
    {A, B} = ?config(nodes, Config),
    {ok, Member} = cluster:call(A, barrel_p2p_directory, lookup, [B]),
    Reader = stop_reading(B),
    true = cluster:call(A, ets, delete, [barrel_p2p_members, B]),
    Caller = start_waiting(A, fun() -> ?REMOTE:call(B, erlang, node, [], infinity) end),
    ok = cluster:call(A, barrel_p2p_directory, put, [B, Member]),
    ok = resume(A, B, Reader),
    ?assertEqual({ok, B}, await_result(A, Caller)).

a_publisher_continues_at_the_verdict_and_keeps_its_order(Config) ->
    {A, B} = ?config(nodes, Config),
    Member = start_sink(B),
    ok = cluster:call(B, ?PG, join, [room, Member]),
    cluster:await_equal(A, {?PG, get_members, [room]}, [Member], ?WAIT_MS),
    Reader = stop_reading(B),
    ok = cluster:call(A, ?PG, publish, [room, {first, <<>>}]),
    ok = fill_channel(A, B),
    Publisher = start_waiting(A, fun() ->
        %% in many fragments, which a small message could overtake
        ok = ?PG:publish(room, {waiting, binary:copy(<<0>>, 4 bsl 20)}),
        ok = ?PG:publish(room, {dropped, <<>>}),
        put(result, continued),
        receive
            returned -> ?PG:publish(room, {last, <<>>})
        end
    end),
    ok = set_status(A, B, unreachable),
    continued = await_result(A, Publisher),
    #{level := warning} = cluster:await_log(A, cluster:has_text(["messages are dropped"]), ?WAIT_MS),
    ok = set_status(A, B, up),
    returned = cluster:call(A, erlang, send, [Publisher, returned]),
    ok = resume(A, B, Reader),
    Names = fun() -> [Name || {Name, _} <- element(2, process_info(Member, messages))] end,
    cluster:await_equal(B, Names, [first, waiting, last], ?WAIT_MS).

a_full_channel_holds_up_no_server(Config) ->
    {A, B} = ?config(nodes, Config),
    Sink = start_sink(B),
    Scope = barrel_p2p_pg_scope:name(pg),
    Requests = [
        {Scope, confirm},
        {barrel_p2p_ownership, {inquire, []}},
        {barrel_p2p_reminder_claims, {claim, <<"hash">>, Sink}},
        {barrel_p2p_reminder_claims, {release, <<"hash">>, Sink, unchanged}},
        {barrel_p2p_reminder_server, {reserve, Sink, full}}
    ],
    Reader = stop_reading(B),
    ok = fill_channel(A, B),
    Marker = start_sink(A),
    cluster:run(B, fun() ->
        lists:foreach(fun({Name, Request}) -> gen_server:send_request({Name, A}, Request) end, Requests),
        {Scope, A} ! {announce, Sink, []},
        Marker ! sent
    end),
    cluster:await_equal(A, {erlang, process_info, [Marker, messages]}, {messages, [sent]}, ?WAIT_MS),
    ok = cluster:run(A, fun() ->
        lists:foreach(fun({Name, _}) -> {ok, _} = sys:statistics(Name, get, ?WAIT_MS) end, Requests),
        {ok, _} = barrel_p2p:new_map(watched),
        ok = barrel_p2p:subscribe_map(watched, Sink),
        lists:foreach(fun(Key) -> ok = barrel_p2p:map_put(watched, Key, 0) end, [1, 2, 3])
    end),
    ok = set_status(A, B, unreachable),
    ok = resume(A, B, Reader),
    Keys = fun() ->
        [Key || {barrel_p2p_map, watched, {put, Key, _}} <- element(2, process_info(Sink, messages))]
    end,
    cluster:await_equal(B, Keys, [1, 2, 3], ?WAIT_MS).

a_claim_and_a_reservation_end_with_the_verdict_on_their_holder(Config) ->
    {A, B} = ?config(nodes, Config),
    Holder = start_sink(B),
    Acquire = fun(Pid) ->
        {Claim, _Write} = gen_server:call(barrel_p2p_reminder_claims, {claim, <<"held">>, Pid}),
        {Claim, gen_server:call(barrel_p2p_reminder_server, {reserve, Pid, held})}
    end,
    {granted, ok} = cluster:run(A, Acquire, [Holder]),
    ?assertEqual({taken, {error, {reserved, Holder}}}, cluster:run(A, fun() -> Acquire(self()) end)),
    ok = set_status(A, B, unreachable),
    cluster:await_equal(A, fun() -> in_process(fun() -> Acquire(self()) end) end, {granted, ok}, ?WAIT_MS),
    set_status(A, B, up).

a_reservation_that_the_verdict_has_ended_does_not_stay(Config) ->
    {A, B} = ?config(nodes, Config),
    Reader = stop_reading(B),
    ok = fill_channel(A, B),
    Reserver = start_waiting(A, fun() -> barrel_p2p_reminder_server:reserve(B, late) end),
    ok = set_status(A, B, unreachable),
    ?assertEqual({ok, {error, unreachable}}, await_result(A, Reserver)),
    ok = resume(A, B, Reader),
    HasProxy = fun() ->
        {dictionary, Dictionary} = process_info(Reserver, dictionary),
        is_process_alive(proplists:get_value({?REMOTE, B}, Dictionary))
    end,
    cluster:await_equal(A, HasProxy, false, ?WAIT_MS),
    ?assertEqual(ok, cluster:call(A, barrel_p2p_reminder_server, reserve, [B, late])).

a_call_to_a_child_fails_with_the_verdict_and_runs_once(Config) ->
    {A, B} = ?config(nodes, Config),
    true = cluster:call(B, late_entries_SUITE, start_counter, [ring]),
    Call = fun(Request) -> barrel_p2p_shard_children:call(name, key, Request, infinity) end,
    0 = cluster:run(A, Call, [count]),
    Reader = stop_reading(B),
    Caller = start_waiting(A, fun() -> Call(add) end),
    ok = set_status(A, B, unreachable),
    ?assertMatch({exit, {{nodedown, B}, _}}, await_result(A, Caller)),
    ok = resume(A, B, Reader),
    cluster:await_equal(A, fun() -> Call(count) end, 1, ?WAIT_MS),
    ?assertEqual([], mailbox(A, Caller)).

a_call_to_an_entity_spawns_no_process(Config) ->
    {A, B} = ?config(nodes, Config),
    Child = barrel_p2p_entity:child_spec(#{name => carts, module => test_entity, store => memory, partitions => 1}),
    {ok, _} = cluster:call(B, supervisor, start_child, [kernel_safe_sup, Child]),
    Relay = find_relay(A, B),
    CountSpawns = fun(Pid, Work) ->
        Tracer = spawn_link(timer, sleep, [infinity]),
        1 = erlang:trace(Pid, true, [procs, {tracer, Tracer}]),
        Work(),
        1 = erlang:trace(Pid, false, [procs]),
        Delivered = erlang:trace_delivered(Pid),
        receive {trace_delivered, _, Delivered} -> process_info(Tracer, message_queue_len) end
    end,
    Call = fun() -> [call_entity(get) || _ <- lists:seq(1, 100)] end,
    ?assertEqual({message_queue_len, 0}, cluster:run(A, fun() -> CountSpawns(self(), Call) end)),
    ?assertEqual({message_queue_len, 0}, cluster:run(B, CountSpawns, [Relay, fun() -> erpc:call(A, Call) end])),
    Echo = fun() -> Large = rand:bytes(5 bsl 20), call_entity({run, fun() -> Large end}) =:= Large end,
    ?assert(cluster:run(A, Echo)).

%% The first call is in the channel, and the second waits for room in it.
a_call_to_an_entity_fails_with_the_verdict_and_runs_once(Config) ->
    {A, B} = ?config(nodes, Config),
    0 = cluster:run(A, fun call_entity/1, [get]),
    Reader = stop_reading(B),
    Sent = start_waiting(A, fun() -> call_entity(add) end, {barrel_p2p_entity_relay_client, await_slow}),
    ok = fill_channel(A, B),
    Blocked = start_waiting(A, fun() -> call_entity(get) end),
    Timed = fun() -> barrel_p2p_entity:call(carts, key, get, 100) end,
    ?assertMatch({exit, {timeout, _}}, cluster:run(A, fun try_call/1, [Timed])),
    ok = set_status(A, B, unreachable),
    ?assertMatch([{exit, {{nodedown, B}, _}}, {exit, {{nodedown, B}, _}}], [await_result(A, Pid) || Pid <- [Sent, Blocked]]),
    ok = resume(A, B, Reader),
    cluster:await_equal(A, fun() -> call_entity(get) end, 1, ?WAIT_MS),
    ?assertEqual([[], []], [mailbox(A, Pid) || Pid <- [Sent, Blocked]]).

a_full_channel_holds_up_no_entity(Config) ->
    {A, B} = ?config(nodes, Config),
    ok = cluster:run(A, fun call_entity/1, [{set, 0}]),
    Reader = stop_reading(A),
    ok = fill_channel(B, A),
    Await = {barrel_p2p_entity_relay_client, await_slow},
    Callers = [start_waiting(A, fun() -> call_entity(add) end, Await) || _ <- [1, 2, 3]],
    cluster:await_equal(B, fun() -> call_entity(get) end, 3, ?WAIT_MS),
    ok = resume(B, A, Reader),
    ?assertEqual([{ok, 1}, {ok, 2}, {ok, 3}], [await_result(A, Pid) || Pid <- Callers]).

a_relay_that_is_killed_or_idle_is_replaced(Config) ->
    {A, B} = ?config(nodes, Config),
    Killed = find_relay(A, B),
    Defer = fun() -> call_entity(fun(_From, State) -> {noreply, State} end) end,
    Caller = start_waiting(A, Defer, {barrel_p2p_entity_relay_client, await_slow}),
    true = cluster:call(B, erlang, exit, [Killed, kill]),
    ?assertMatch({exit, {{nodedown, B}, _}}, await_result(A, Caller)),
    Idle = find_relay(A, B),
    cluster:await_equal(B, {erlang, is_process_alive, [Idle]}, false, 3 * ?WAIT_MS),
    ?assertEqual(3, length(lists:usort([Killed, Idle, find_relay(A, B)]))).

%%%===================================================================
%%% Helpers
%%%===================================================================

find_relay(A, B) ->
    cluster:run(A, fun() ->
        _ = call_entity(get),
        {relay, Relay, _StandIn} = barrel_p2p_rows:get(barrel_p2p_entity_relay_client, B),
        Relay
    end).

stop_reading(Node) ->
    {Holder, _Readers} = cluster:stop_reading(Node),
    Holder.

%% The sender stays suspended, and takes any room that appears.
fill_channel(A, B) ->
    Fill = fun() ->
        true = register(filler, self()),
        Bytes = binary:copy(<<0>>, 1 bsl 20),
        lists:foreach(fun(_) -> {nobody, B} ! Bytes end, lists:seq(1, 1000))
    end,
    Filler = cluster:call(A, erlang, spawn, [Fill]),
    IsStuck = fun() ->
        Before = process_info(Filler, [status, reductions]),
        timer:sleep(200),
        {status, suspended} =:= hd(Before) andalso Before =:= process_info(Filler, [status, reductions])
    end,
    true = cluster:await(A, IsStuck, ?WAIT_MS),
    ok.

%% Returns when B has read what was queued.
resume(A, B, Reader) ->
    _ = cluster:run(A, fun() -> [exit(Pid, kill) || Pid <- [whereis(filler)], is_pid(Pid)] end),
    ok = set_status(A, B, up),
    true = cluster:call(B, erlang, exit, [Reader, kill]),
    B = cluster:call(A, erpc, call, [B, erlang, node, []]),
    ok.

set_status(A, B, Status) ->
    cluster:run(A, fun() -> put_status(B, Status) end).

start_sink(Node) ->
    cluster:call(Node, erlang, spawn, [timer, sleep, [infinity]]).

mailbox(Node, Pid) ->
    {messages, Messages} = cluster:call(Node, erlang, process_info, [Pid, messages]),
    Messages.

%% Returns a process that waits in `Fun' for the verdict. It lives on with its result.
start_waiting(Node, Fun) ->
    start_waiting(Node, Fun, {?REMOTE, await_verdict}).

start_waiting(Node, Fun, Place) ->
    cluster:run(Node, fun() ->
        Pid = spawn(fun() -> put(result, try_call(Fun)), timer:sleep(infinity) end),
        ok = await_function(Pid, Place),
        Pid
    end).

await_result(Node, Pid) ->
    Read = fun() -> lists:keyfind(result, 1, element(2, process_info(Pid, dictionary))) end,
    true = cluster:await(Node, fun() -> Read() =/= false end, ?WAIT_MS),
    {result, Result} = cluster:run(Node, Read),
    Result.

%% The next functions run on a node.

call_entity(Request) ->
    barrel_p2p_entity:call(carts, key, Request, infinity).

put_status(Node, Status) ->
    {ok, Member} = barrel_p2p_directory:lookup(Node),
    barrel_p2p_directory:put(Node, Member#{status := Status}).

await_watching(Pid) ->
    await_function(Pid, {?REMOTE, await_verdict}).

await_function(Pid, {Module, Function}) ->
    Check = fun() ->
        case process_info(Pid, current_function) of
            {current_function, {Module, Function, _}} -> {done, ok};
            Other -> {again, Other}
        end
    end,
    ok = barrel_p2p_backoff:poll(Check, barrel_p2p_time:deadline(?WAIT_MS)).

in_process(Fun) ->
    erpc:call(node(), Fun, ?WAIT_MS).

try_call(Fun) ->
    try
        {ok, Fun()}
    catch
        Class:Reason -> {Class, Reason}
    end.
