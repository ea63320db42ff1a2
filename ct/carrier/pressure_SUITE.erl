%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The distribution under load: message order, back-pressure, and the first and last messages of a connection.
%%% Cases start a pair of nodes and run funs of this module on them.
-module(pressure_SUITE).
-tier(slow).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

%% Common Test
-export([all/0, groups/0, suite/0]).
%% Order and pressure
-export([
    order_is_kept_over_pid_name_and_alias/1,
    a_receiver_that_does_not_read_suspends_senders/1,
    a_stopped_peer_suspends_senders_and_loses_nothing/1,
    small_messages_get_through_beside_bulk/1
]).
%% Connecting and disconnecting
-export([
    first_messages_open_the_connection_and_all_arrive/1,
    last_messages_arrive_before_the_end/1
]).

-import(traffic_helpers, [answer/2, ask/2, pair/1, pair/2, poll/1]).

%% Deadline for an expected event. The tests do not measure how long it takes.
-define(SOON, 60000).
%% The design's limit for the bytes between a sender and a receiver that does not read. The default windows and budgets
%% add up to less.
-define(IN_FLIGHT, 16 * 1024 * 1024).

suite() ->
    [{timetrap, {minutes, 3}}].

all() ->
    [{group, pressure}, {group, connections}, {group, process_controller}].

groups() ->
    [
        {process_controller, [], [
            a_receiver_that_does_not_read_suspends_senders,
            small_messages_get_through_beside_bulk,
            last_messages_arrive_before_the_end
        ]},
        {pressure, [], [
            order_is_kept_over_pid_name_and_alias,
            a_receiver_that_does_not_read_suspends_senders,
            a_stopped_peer_suspends_senders_and_loses_nothing,
            small_messages_get_through_beside_bulk
        ]},
        {connections, [], [
            first_messages_open_the_connection_and_all_arrive,
            last_messages_arrive_before_the_end
        ]}
    ].

%%%===================================================================
%%% Order and pressure
%%%===================================================================

%% Signals from one process to another keep their order for every kind of address, and the `DOWN' comes last. Some
%% messages are large enough to be fragmented, and interleave with those of other senders.
order_is_kept_over_pid_name_and_alias(Config) ->
    {A, B} = pair(Config),
    Senders = 20,
    Each = 10000,
    %% both directions at once
    Receivers = [
        {To, cluster:run(From, fun() -> start_ordered(To, Senders, Each) end)}
     || {From, To} <- [{A, B}, {B, A}]
    ],
    Results = [cluster:run(To, fun() -> ask(Receiver, result) end) || {To, Receiver} <- Receivers],
    ?assertEqual([{ok, Senders * Each}, {ok, Senders * Each}], Results).

start_ordered(To, Senders, Each) ->
    Receiver = erpc:call(To, fun() ->
        spawn(fun() ->
            true = register(ordered, self()),
            ordered_init(Senders)
        end)
    end),
    Alias = ask(Receiver, alias),
    Addresses = {Receiver, {ordered, To}, Alias},
    Pids = [spawn(fun() -> ordered_sender(S, Addresses, Each) end) || S <- lists:seq(1, Senders)],
    [true = register(ordered_name(S), Pid) || {S, Pid} <- lists:zip(lists:seq(1, Senders), Pids)],
    Receiver ! {senders, node(), Pids},
    Receiver.

ordered_name(S) ->
    list_to_atom("ordered_" ++ integer_to_list(S)).

ordered_sender(S, Addresses, Each) ->
    receive
        go -> ok
    end,
    Large = binary:copy(<<S>>, 100000),
    lists:foldl(
        fun(I, Random) ->
            {R, Next} = rand:uniform_s(1000, Random),
            Address = element(1 + R rem 3, Addresses),
            case R of
                1 -> Address ! {ordered, self(), I, Large};
                _ -> Address ! {ordered, self(), I, R}
            end,
            Next
        end,
        rand:seed_s(exsss, S),
        lists:seq(1, Each)
    ),
    exit({sent, Each}).

ordered_init(Senders) ->
    Alias = alias(),
    receive
        {ask, From, alias} -> answer(From, Alias)
    end,
    receive
        {senders, Node, Pids} ->
            Senders = length(Pids),
            %% by pid, and by name
            Monitors = [{monitor(process, Pid), Pid} || Pid <- Pids],
            Names = [{monitor(process, {ordered_name(S), Node}), Pid} || {S, Pid} <- lists:zip(lists:seq(1, Senders), Pids)],
            [Pid ! go || Pid <- Pids],
            ordered_loop(maps:from_list([{Pid, 0} || Pid <- Pids]), maps:from_list(Monitors ++ Names), 0, [])
    end.

ordered_loop(_Last, Monitors, Count, Wrong) when map_size(Monitors) =:= 0 ->
    receive
        {ask, From, result} when Wrong =:= [] -> answer(From, {ok, Count});
        {ask, From, result} -> answer(From, {wrong, Count, lists:sublist(lists:reverse(Wrong), 10)})
    end;
ordered_loop(Last, Monitors, Count, Wrong) ->
    receive
        {ordered, Pid, I, _} ->
            #{Pid := Before} = Last,
            Wrong2 = [{Pid, Before, then, I} || I =/= Before + 1] ++ Wrong,
            ordered_loop(Last#{Pid := I}, Monitors, Count + 1, Wrong2);
        {'DOWN', Monitor, process, _, Reason} ->
            {Pid, Left} = maps:take(Monitor, Monitors),
            #{Pid := Before} = Last,
            Wrong2 = [{Pid, Before, then, Reason} || Reason =/= {sent, Before}] ++ Wrong,
            ordered_loop(Last, Left, Count, Wrong2)
    end.

%% A suspended receiver causes no back-pressure: its mailbox grows. Only a controller that does not read does.
a_receiver_that_does_not_read_suspends_senders(Config) ->
    {A, B} = pair(Config),
    {Holder, [_]} = cluster:stop_reading(B),
    pressure(A, B, fun
        (hold) -> ok;
        (release) -> resume_reading(B, Holder)
    end).

resume_reading(Node, Holder) ->
    true = cluster:call(Node, erlang, exit, [Holder, kill]),
    ok.

a_stopped_peer_suspends_senders_and_loses_nothing(Config) ->
    %% longer than the case, so that the stopped peer does not time out
    {A, B} = pair(Config, #{env => [{idle_timeout_ms, 120000}]}),
    pressure(A, B, fun
        (hold) -> cluster:signal(B, "STOP");
        (release) -> cluster:signal(B, "CONT")
    end).

pressure(A, B, Hold) ->
    Senders = 8,
    Size = 64 * 1024,
    Each = 1000,
    Receiver = cluster:run(B, fun() -> spawn(fun() -> count_loop(#{}, Senders * Each, Size) end) end),
    ok = Hold(hold),
    Before = resident(A),
    Count = cluster:run(A, fun() ->
        %% the system monitor is a separate process, because it must outlive this fun
        Sent = counters:new(1, [atomics]),
        Watcher = spawn(fun() -> busy_loop(sets:new(), []) end),
        _ = erlang:system_monitor(Watcher, [busy_dist_port]),
        Pids = [
            spawn(fun() ->
                Bytes = crypto:strong_rand_bytes(Size),
                [
                    begin
                        Receiver ! {count, self(), I, Bytes},
                        counters:add(Sent, 1, 1)
                    end
                 || I <- lists:seq(1, Each)
                ]
            end)
         || _ <- lists:seq(1, Senders)
        ],
        %% wait until every sender is suspended, the channel stays busy, and the monitor has reported each sender
        true = poll(fun() ->
            lists:all(fun(P) -> erlang:process_info(P, status) =:= {status, suspended} end, Pids) andalso
                nosuspend =:= erlang:send(Receiver, ignored, [nosuspend])
        end),
        ok = ask(Watcher, {await, Pids}),
        keep({Sent, Pids}),
        counters:get(Sent, 1)
    end),
    ct:log("~b messages, ~b bytes taken until all were suspended", [Count, Count * Size]),
    ?assert(Count > 0),
    ?assert(Count * Size =< ?IN_FLIGHT, {taken, Count * Size}),
    %% what the sender's VM holds is bounded too, Rust included
    Grown = resident(A) - Before,
    ct:log("the process of the sender grew by ~b bytes", [Grown]),
    ?assert(Grown =< 4 * ?IN_FLIGHT, {grown, Grown}),
    ok = Hold(release),
    ?assertEqual(complete, cluster:run(B, fun() -> ask(Receiver, result) end)),
    cluster:run(A, fun() ->
        {Sent, Pids} = kept(),
        true = poll(fun() -> not lists:any(fun is_process_alive/1, Pids) end),
        Senders * Each =:= counters:get(Sent, 1) orelse error(not_all_sent),
        %% no longer busy
        ok = erlang:send(Receiver, ignored, [nosuspend]),
        ok
    end).

%% Stores a term on the node for a later fun of the same case.
keep(Term) ->
    persistent_term:put(?MODULE, Term).

kept() ->
    persistent_term:get(?MODULE).

resident(Node) ->
    test_os:memory(cluster:os_pid(Node), "VmRSS").

busy_loop(Seen, Waiting) ->
    receive
        {monitor, Pid, busy_dist_port, _Controller} ->
            busy_check(sets:add_element(Pid, Seen), Waiting);
        {ask, From, {await, Pids}} ->
            busy_check(Seen, [{From, Pids} | Waiting])
    end.

busy_check(Seen, Waiting) ->
    {Met, Left} = lists:partition(fun({_, Pids}) -> lists:all(fun(P) -> sets:is_element(P, Seen) end, Pids) end, Waiting),
    [answer(From, ok) || {From, _} <- Met],
    busy_loop(Seen, Left).

count_loop(_Last, 0, _Size) ->
    receive
        {ask, From, result} -> answer(From, complete)
    end;
count_loop(Last, Left, Size) ->
    receive
        {count, Pid, I, Bytes} when byte_size(Bytes) =:= Size ->
            true = I =:= maps:get(Pid, Last, 0) + 1,
            count_loop(Last#{Pid => I}, Left - 1, Size);
        ignored ->
            count_loop(Last, Left, Size)
    end.

%% The bulk transfer runs until all small messages are done.
small_messages_get_through_beside_bulk(Config) ->
    {A, B} = pair(Config),
    Rounds = prove:rounds(100, 300),
    Done = cluster:run(A, fun() ->
        Sink = spawn(B, traffic_helpers, echo, []),
        Echo = spawn(B, traffic_helpers, echo, []),
        Bytes = crypto:strong_rand_bytes(1024 * 1024),
        Bulk = [
            spawn(fun() -> bulk_loop(Sink, Bytes) end)
         || _ <- lists:seq(1, 4)
        ],
        {Longest, Total} = lists:foldl(
            fun(I, {Max, Sum}) ->
                {Micros, I} = timer:tc(fun() -> ask(Echo, {echo, I}) end),
                {max(Max, Micros), Sum + Micros}
            end,
            {0, 0},
            lists:seq(1, Rounds)
        ),
        true = lists:all(fun is_process_alive/1, Bulk),
        [exit(P, kill) || P <- Bulk],
        {Longest, Total div Rounds}
    end),
    {Longest, Mean} = Done,
    ct:comment("~b round trips beside bulk: mean ~b us, longest ~b us", [Rounds, Mean, Longest]).

bulk_loop(Sink, Bytes) ->
    Sink ! {bulk, Bytes},
    bulk_loop(Sink, Bytes).

%%%===================================================================
%%% Connecting and disconnecting
%%%===================================================================

%% Processes on both nodes send without a connection, so both nodes dial.
first_messages_open_the_connection_and_all_arrive(Config) ->
    C = ?config(cluster, Config),
    Nodes = [A, B] = [cluster:start(C, Name, #{}) || Name <- [a, b]],
    Senders = 50,
    Each = 20,
    [
        begin
            [
                cluster:run(N, fun() ->
                    Receiver = spawn(fun() -> first_loop(#{}, Senders * Each) end),
                    true = register(first, Receiver),
                    keep(Receiver)
                end)
             || N <- Nodes
            ],
            At = erlang:system_time(microsecond) + 20000,
            Started = [
                cluster:run(N, fun() ->
                    [
                        spawn(fun() ->
                            spin_until(At),
                            [{first, Other} ! {first, self(), I} || I <- lists:seq(1, Each)]
                        end)
                     || _ <- lists:seq(1, Senders)
                    ]
                end)
             || {N, Other} <- [{A, B}, {B, A}]
            ],
            [?assertEqual(Senders, length(Pids)) || Pids <- Started],
            Results = [cluster:run(N, fun() -> ask(kept(), result) end) || N <- Nodes],
            ?assertEqual({Round, [ok, ok]}, {Round, Results}),
            disconnect(A, B)
        end
     || Round <- lists:seq(1, 20)
    ].

first_loop(_Last, 0) ->
    true = unregister(first),
    receive
        {ask, From, result} -> answer(From, ok)
    end;
first_loop(Last, Left) ->
    receive
        {first, Pid, I} ->
            true = I =:= maps:get(Pid, Last, 0) + 1,
            first_loop(Last#{Pid => I}, Left - 1)
    after ?SOON ->
        receive
            {ask, From, result} -> answer(From, {missing, Left, Last})
        end
    end.

%% Data that the carrier accepted before an orderly stop arrives, even if the receiving VM reads slowly: the end of a
%% stream is ordered after its data.
last_messages_arrive_before_the_end(Config) ->
    C = ?config(cluster, Config),
    Count = 10,
    {A, B} = pair(Config),
    [
        begin
            Receiver = cluster:run(A, fun() -> spawn(fun() -> last_loop(0) end) end),
            Held = [cluster:stop_reading(A) || Slow =:= slow],
            ok = cluster:run(B, fun() ->
                {ok, Before} = net_kernel:node_info(A, out),
                Bytes = crypto:strong_rand_bytes(100000),
                [Receiver ! {last, I, Bytes} || I <- lists:seq(1, Count)],
                %% in two fragments each
                true = poll(fun() -> net_kernel:node_info(A, out) >= {ok, Before + 2 * Count} end),
                ok
            end),
            ok = cluster:stop(B, How),
            _ = [resume_reading(A, Holder) || {Holder, _} <- Held],
            ?assertEqual(connection_closed, cluster:await_nodedown(A, B, ?SOON)),
            ?assertEqual({How, Slow, Count}, {How, Slow, cluster:run(A, fun() -> ask(Receiver, count) end)}),
            B = cluster:restart(C, B),
            ok = cluster:connect(A, B)
        end
     || How <- [halt, init_stop, sigterm],
        Slow <- [slow] ++ [fast || How =:= halt orelse prove:is_full()] ++ [slow || prove:is_full()]
    ].

last_loop(Count) ->
    receive
        {last, I, Bytes} when byte_size(Bytes) =:= 100000, I =:= Count + 1 -> last_loop(I);
        {ask, From, count} -> answer(From, Count)
    end.

disconnect(A, B) ->
    ok = cluster:await_nodeup(A, B, ?SOON),
    ok = cluster:await_nodeup(B, A, ?SOON),
    ok = cluster:await_rpc_hello(A, B),
    true = cluster:call(A, erlang, disconnect_node, [B]),
    disconnect = cluster:await_nodedown(A, B, ?SOON),
    connection_closed = cluster:await_nodedown(B, A, ?SOON),
    %% an extra connection would show here
    [] = cluster:call(A, erlang, nodes, [connected]),
    [] = cluster:call(B, erlang, nodes, [connected]),
    ok.

%% All nodes are on this machine and share its clock.
spin_until(Microseconds) ->
    case erlang:system_time(microsecond) >= Microseconds of
        true -> ok;
        false -> spin_until(Microseconds)
    end.
