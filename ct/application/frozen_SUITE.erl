%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% A peer whose schedulers are all blocked while its I/O thread ("barrel io") keeps acknowledging packets and sending
%%% keep-alives. On the network it looks like a healthy peer.
%%%
%%% QUIC's idle timeout is shorter than a freeze here, so only that thread can have kept a link alive. The cases also
%%% check in /proc that the thread ran.
-module(frozen_SUITE).
-tier(slow).

%% They read /proc.
-linux_only([
    senders_to_a_frozen_peer_wait_and_its_channel_times_out,
    a_peer_that_freezes_while_it_sends_times_out,
    a_short_freeze_loses_nothing
]).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

%% common_test
-export([suite/0, all/0]).
%% Cases
-export([
    senders_to_a_frozen_peer_wait_and_its_channel_times_out/1,
    a_peer_that_thaws_sees_nodedown_and_reconnects/1,
    a_peer_that_freezes_while_it_sends_times_out/1,
    a_short_freeze_loses_nothing/1,
    a_node_stops_though_its_peer_is_frozen/1
]).

-define(WAIT_MS, 30000).
-define(SENDERS, 8).
-define(SIZE, 65536).
%% The largest batch of bytes passed to or from Rust.
-define(BATCH, 262144).
%% A frozen peer is detected after 8 to 10 seconds.
-define(TICKS, [{net_ticktime, 8}]).
%% Longer than the case, even on a loaded machine. No case waits for its end.
-define(NO_THAW_MS, 600000).
%% Longer than the detection time.
-define(LONG_FREEZE_MS, 15000).
%% Longer than the idle timeout, and long enough to fill all buffers on a loaded machine.
-define(SHORT_FREEZE_MS, 10000).
-define(NEVER_IDLE, [{idle_timeout_ms, 600000}]).
-define(SHORT_IDLE, [{idle_timeout_ms, 7000}, {keep_alive_ms, 500}]).

suite() ->
    [{timetrap, {minutes, 3}}].

all() ->
    [
        senders_to_a_frozen_peer_wait_and_its_channel_times_out,
        a_peer_that_thaws_sees_nodedown_and_reconnects,
        a_peer_that_freezes_while_it_sends_times_out,
        a_short_freeze_loses_nothing,
        a_node_stops_though_its_peer_is_frozen
    ].

%%%===================================================================
%%% Cases
%%%===================================================================

senders_to_a_frozen_peer_wait_and_its_channel_times_out(Config) ->
    Cluster = ?config(cluster, Config),
    [A, B] = pair(Cluster, #{kernel => ?TICKS, env => ?SHORT_IDLE}),
    C = cluster:start(Cluster, c, #{kernel => [{net_setuptime, 1}], env => ?SHORT_IDLE}),
    Receiver = cluster:run(B, fun() -> spawn(fun() -> count(#{}) end) end),
    Limit = in_flight(A),
    Before = [resident(Node) || Node <- [A, B]],
    Frozen = freezing:freeze(B, ?NO_THAW_MS),
    Wakeups = io_wakeups(B),
    Held = cluster:call(A, erlang, memory, [binary]),
    Senders = start_senders(A, Receiver),
    ok = await_all_suspended(A, Senders, Receiver),
    %% a third node fails to connect within its net_setuptime
    ?assertEqual(false, cluster:call(C, net_kernel, connect_node, [B])),
    Grown = [resident(Node) - Was || {Node, Was} <- lists:zip([A, B], Before)],
    ?assertEqual(net_tick_timeout, cluster:await_nodedown(A, B, ?WAIT_MS)),
    assert_io_thread_ran(B, Wakeups),
    %% the senders resume, and the memory queued for the peer is released
    Ends = sender_results(A, Senders),
    ?assertEqual([noconnect], lists:usort([Why || {Why, _} <- Ends])),
    Taken = lists:sum([Sent || {_, Sent} <- Ends]) * ?SIZE,
    ct:comment("~b bytes taken of at most ~b; the processes grew by ~b and ~b", [Taken, Limit | Grown]),
    ?assert(Taken > 0),
    ?assert(Taken =< Limit, {taken, Taken}),
    %% the factor allows for allocator overhead and for copies in both Erlang and Rust
    ?assert(lists:max(Grown) =< 3 * Limit, {grown, Grown}),
    cluster:await(A, fun() -> binaries() - Held < Limit div 4 end, ?WAIT_MS),
    kill_frozen(B, Frozen).

a_peer_that_thaws_sees_nodedown_and_reconnects(Config) ->
    Cluster = ?config(cluster, Config),
    [A, B] = pair(Cluster, #{kernel => ?TICKS, env => ?SHORT_IDLE}),
    C = cluster:start(Cluster, c, #{env => ?SHORT_IDLE}),
    Receiver = cluster:run(B, fun() -> spawn(fun() -> count(#{}) end) end),
    Frozen = freezing:freeze(B, ?LONG_FREEZE_MS),
    Senders = start_senders(A, Receiver),
    ?assertEqual(net_tick_timeout, cluster:await_nodedown(A, B, ?WAIT_MS)),
    ?assertEqual([noconnect], lists:usort([Why || {Why, _} <- sender_results(A, Senders)])),
    await_thaw(Frozen),
    %% either reason may come first
    ?assert(lists:member(cluster:await_nodedown(B, A, ?WAIT_MS), [connection_closed, net_tick_timeout])),
    ok = cluster:connect(A, B),
    ok = cluster:connect(C, B),
    [?assertEqual(B, cluster:call(Node, erpc, call, [B, erlang, node, []])) || Node <- [A, C]].

%% Data that it has already handed to the carrier arrives, but no more ticks do.
a_peer_that_freezes_while_it_sends_times_out(Config) ->
    [A, B] = pair(?config(cluster, Config), #{kernel => ?TICKS, env => ?SHORT_IDLE}),
    Receiver = cluster:run(A, fun() -> spawn(fun() -> count(#{}) end) end),
    _ = start_senders(B, Receiver),
    cluster:await(A, fun() -> maps:size(counts(Receiver)) =:= ?SENDERS end, ?WAIT_MS),
    Frozen = freezing:freeze(B, ?NO_THAW_MS),
    Wakeups = io_wakeups(B),
    ?assertEqual(net_tick_timeout, cluster:await_nodedown(A, B, ?WAIT_MS)),
    assert_io_thread_ran(B, Wakeups),
    kill_frozen(B, Frozen).

a_short_freeze_loses_nothing(Config) ->
    [A, B] = pair(?config(cluster, Config), #{env => ?SHORT_IDLE}),
    Receiver = cluster:run(B, fun() -> spawn(fun() -> count(#{}) end) end),
    Frozen = freezing:freeze(B, ?SHORT_FREEZE_MS),
    Wakeups = io_wakeups(B),
    Senders = start_senders(A, Receiver),
    ok = await_all_suspended(A, Senders, Receiver),
    ?assert(is_process_alive(Frozen), thawed_too_early),
    await_thaw(Frozen),
    ?assert(io_wakeups(B) > Wakeups),
    %% the senders resume until they are stopped
    cluster:await(B, fun() -> maps:size(counts(Receiver)) =:= ?SENDERS end, ?WAIT_MS),
    cluster:run(A, fun() -> [Pid ! stop || {Pid, _} <- Senders] end),
    Ends = sender_results(A, Senders),
    ?assertEqual([stopped], lists:usort([Why || {Why, _} <- Ends])),
    Sent = lists:sort([Count || {_, Count} <- Ends]),
    cluster:await(B, fun() -> lists:sort(maps:values(counts(Receiver))) =:= Sent end, ?WAIT_MS),
    ?assertError({no_nodedown, _, _, []}, cluster:await_nodedown(A, B, 1)).

%% Data that cannot be sent does not delay the shutdown, and other peers are notified.
a_node_stops_though_its_peer_is_frozen(Config) ->
    Cluster = ?config(cluster, Config),
    [A, B] = pair(Cluster, #{env => ?NEVER_IDLE}),
    C = cluster:start(Cluster, c, #{env => ?NEVER_IDLE}),
    ok = cluster:connect(C, A),
    Receiver = cluster:run(B, fun() -> spawn(fun() -> count(#{}) end) end),
    Frozen = freezing:freeze(B, ?NO_THAW_MS),
    Senders = start_senders(A, Receiver),
    ok = await_all_suspended(A, Senders, Receiver),
    ok = cluster:stop(A, init_stop),
    ?assertEqual(connection_closed, cluster:await_nodedown(C, A, ?WAIT_MS)),
    kill_frozen(B, Frozen).

pair(Cluster, Opts) ->
    [A, B] = Pair = [cluster:start(Cluster, Name, Opts) || Name <- [a, b]],
    ok = cluster:connect(A, B),
    [ok = cluster:await_nodeup(On, Of, ?WAIT_MS) || {On, Of} <- [{A, B}, {B, A}]],
    Pair.

%%%===================================================================
%%% Freezing
%%%===================================================================

%% The I/O thread ran during the freeze. Otherwise the idle timeout would have closed the link.
assert_io_thread_ran(Node, Wakeups) ->
    ?assert(io_wakeups(Node) > Wakeups).

%% Asserts that the node is still frozen, and kills it.
kill_frozen(Node, Frozen) ->
    ?assert(is_process_alive(Frozen), thawed_too_early),
    true = unlink(Frozen),
    ok = cluster:kill(Node).

await_thaw(Frozen) ->
    Monitor = erlang:monitor(process, Frozen),
    receive
        {'DOWN', Monitor, process, Frozen, _} -> ok
    after ?WAIT_MS -> error(still_frozen)
    end.

%% The number of voluntary context switches of the I/O thread.
io_wakeups(Node) ->
    Tasks = filelib:wildcard("/proc/" ++ cluster:os_pid(Node) ++ "/task/*"),
    lists:sum([waits(Task) || Task <- Tasks, file:read_file(Task ++ "/comm") =:= {ok, <<"barrel io\n">>}]).

waits(Task) ->
    {ok, Status} = file:read_file(Task ++ "/status"),
    {match, [Count]} = re:run(Status, "^voluntary_ctxt_switches:\\s+(\\d+)", [multiline, {capture, all_but_first, list}]),
    list_to_integer(Count).

%%%===================================================================
%%% Sending
%%%===================================================================

%% Starts senders that run until the peer is lost or they receive `stop'. Returns each pid together with the process
%% that monitors it.
start_senders(Node, Receiver) ->
    cluster:run(Node, fun() ->
        Parent = self(),
        Collector = spawn(fun() ->
            Pids = [spawn_monitor(fun() -> send(Receiver, 0) end) || _ <- lists:seq(1, ?SENDERS)],
            Parent ! {self(), [Pid || {Pid, _} <- Pids]},
            Ends = [
                receive
                    {'DOWN', Monitor, process, Pid, End} -> End
                end
             || {Pid, Monitor} <- Pids
            ],
            receive
                {ends, From} -> From ! {self(), Ends}
            end
        end),
        receive
            {Collector, Pids} -> [{Pid, Collector} || Pid <- Pids]
        end
    end).

%% Each message has its own binary, so that queued messages show in the memory statistics.
send(Receiver, Sent) ->
    receive
        stop -> exit({stopped, Sent})
    after 0 ->
        Bytes = binary:copy(<<Sent>>, ?SIZE),
        case erlang:send(Receiver, {bytes, self(), Sent + 1, Bytes}, [noconnect]) of
            ok -> send(Receiver, Sent + 1);
            noconnect -> exit({noconnect, Sent})
        end
    end.

sender_results(Node, [{_, Collector} | _]) ->
    cluster:run(Node, fun() ->
        Collector ! {ends, self()},
        receive
            {Collector, Ends} -> Ends
        end
    end).

%% Waits until all senders are suspended and the channel is busy. Suspended senders alone are not enough: ERTS
%% resumes them as long as the controller accepts data.
await_all_suspended(Node, Senders, Receiver) ->
    IsSuspended = fun({Pid, _}) -> erlang:process_info(Pid, status) =:= {status, suspended} end,
    IsBusy = fun() -> erlang:send(Receiver, ignored, [nosuspend]) =:= nosuspend end,
    true = cluster:await(Node, fun() -> lists:all(IsSuspended, Senders) andalso IsBusy() end, ?WAIT_MS),
    ok.

%% Counts the messages of each sender. Crashes on a gap in the numbers.
count(Counts) ->
    receive
        {bytes, From, Number, Bytes} when byte_size(Bytes) =:= ?SIZE ->
            Number = maps:get(From, Counts, 0) + 1,
            count(Counts#{From => Number});
        {counts, From} ->
            From ! {self(), Counts},
            count(Counts)
    end.

counts(Receiver) ->
    Receiver ! {counts, self()},
    receive
        {Receiver, Counts} -> Counts
    end.

%%%===================================================================
%%% Memory
%%%===================================================================

%% The sum of all buffers between a sender and a frozen receiver; see docs/contributing/internals.md.
in_flight(Node) ->
    Get = fun(Key) -> cluster:call(Node, barrel_p2p_config, get, [Key]) end,
    lists:sum([
        %% the queues of ERTS, of the channel and of the receiver may each exceed their limit by one batch
        3 * ?BATCH,
        %% in ERTS: the limit, and one message beyond it for each sender
        cluster:call(Node, erlang, system_info, [dist_buf_busy_limit]),
        ?SENDERS * ?SIZE,
        %% in Rust: bytes pulled from ERTS, and unacknowledged bytes in QUIC
        Get(pull_budget),
        Get(send_window),
        %% at the peer: QUIC's receive buffer and the queue for the VM
        2 * Get(receive_window)
    ]).

resident(Node) ->
    test_os:memory(cluster:os_pid(Node), "VmRSS").

binaries() ->
    _ = [erlang:garbage_collect(Pid) || Pid <- processes()],
    erlang:memory(binary).
