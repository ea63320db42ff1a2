%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The code that runs inside the measured nodes: senders, sinks and round trips.
%%%
%%% Node B counts, because only the receiver knows what has arrived. It has one *sink*
%%% for each sender of node A. The sinks count messages in a shared array, which the
%%% *counter* process reads at the start and the end of a window. A sender that stops
%%% asks its sink for the total and checks that no message is missing.
-module(barrel_p2p_bench_node).

%% Node B
-export([start_echo/0, start_sinks/1, window/3, memory/0, store_answer/1]).
%% Both
-export([compute/1]).
%% Node A
-export([first_contact/1, round_trips/3, start_senders/2, stop_senders/1, send_to_all/4]).
-export([paced_round_trips/3, paced_multicalls/3]).

%% A round trip that takes longer means that the channel is stuck.
-define(STALL_MS, 120000).
%% Small messages that a sender sends between two checks for `stop'.
-define(BURST, 64).

%%%===================================================================
%%% Node B
%%%===================================================================

%% @doc Starts a process that echoes messages.
-spec start_echo() -> pid().
start_echo() ->
    restart(bench_echo, fun echo/0).

echo() ->
    receive
        {From, Term} ->
            From ! Term,
            echo()
    end.

%% @doc Starts the sinks and the counter process. Returns the sinks.
-spec start_sinks(pos_integer()) -> [pid()].
start_sinks(Count) ->
    Counts = counters:new(2 * Count, []),
    _ = restart(bench_counter, fun() -> counter(Counts) end),
    [
        spawn_opt(fun() -> sink(Counts, 2 * N - 1, 0, 0) end, [{message_queue_data, off_heap}])
     || N <- lists:seq(1, Count)
    ].

sink(Counts, Index, Messages, Bytes) ->
    receive
        Data when is_binary(Data) ->
            Size = byte_size(Data),
            counters:add(Counts, Index, 1),
            counters:add(Counts, Index + 1, Size),
            sink(Counts, Index, Messages + 1, Bytes + Size);
        {how_much, Sender} ->
            Sender ! {got, self(), Messages, Bytes}
    end.

%% @doc Returns what the sinks receive during `RunMs' after `WarmMs', and the processor time that the
%% given OS processes use meanwhile.
-spec window(WarmMs :: non_neg_integer(), RunMs :: pos_integer(), OsPids :: [string()]) ->
    #{
        messages := non_neg_integer(),
        bytes := non_neg_integer(),
        micros := pos_integer(),
        cpu_micros := non_neg_integer() | unknown
    }.
window(WarmMs, RunMs, OsPids) ->
    bench_counter ! {window, self(), WarmMs, RunMs, OsPids},
    receive
        {window, Window} -> Window
    end.

counter(Counts) ->
    receive
        {window, Asker, WarmMs, RunMs, OsPids} ->
            timer:sleep(WarmMs),
            First = read_counts(Counts, OsPids),
            timer:sleep(RunMs),
            Last = read_counts(Counts, OsPids),
            Asker ! {window, maps:map(fun(Key, Value) -> minus(Value, maps:get(Key, First)) end, Last)},
            counter(Counts)
    end.

read_counts(Counts, OsPids) ->
    #{size := Size} = counters:info(Counts),
    #{
        micros => erlang:monotonic_time(microsecond),
        messages => lists:sum([counters:get(Counts, N) || N <- lists:seq(1, Size, 2)]),
        bytes => lists:sum([counters:get(Counts, N) || N <- lists:seq(2, Size, 2)]),
        cpu_micros => barrel_p2p_bench_usage:cpu_micros(OsPids)
    }.

minus(unknown, _) -> unknown;
minus(_, unknown) -> unknown;
minus(A, B) -> A - B.

%% @doc Starts or stops one busy process for each scheduler. Meanwhile each of the two nodes uses half
%% of the processors; otherwise the time slices of the operating system would be measured.
-spec compute(boolean()) -> ok.
compute(On) ->
    All = persistent_term:get({?MODULE, schedulers}, erlang:system_info(schedulers_online)),
    ok = persistent_term:put({?MODULE, schedulers}, All),
    _ = erlang:system_flag(schedulers_online, if On -> max(1, All div 2); true -> All end),
    _ = restart(bench_compute, fun() ->
        _ = [spawn_link(fun() -> spin(0) end) || On, _ <- lists:seq(1, erlang:system_info(schedulers_online))],
        timer:sleep(infinity)
    end),
    ok.

-spec spin(integer()) -> no_return().
spin(N) ->
    spin(erlang:phash2(N)).

%% @doc Collects all garbage and returns `erlang:memory(total)'.
-spec memory() -> non_neg_integer().
memory() ->
    lists:foreach(fun erlang:garbage_collect/1, processes()),
    erlang:memory(total).

%% @doc Stores the binary with which this node answers {@link paced_multicalls/3}.
-spec store_answer(Size :: pos_integer()) -> ok.
store_answer(Size) ->
    persistent_term:put(bench_answer, binary:copy(<<"b">>, Size)).

%%%===================================================================
%%% Node A
%%%===================================================================

%% @doc Pings a node that this one may not know yet.
-spec first_contact(node()) -> {Micros :: non_neg_integer(), pong | pang}.
first_contact(Node) ->
    timer:tc(net_adm, ping, [Node]).

%% @doc Makes round trips to these processes in rotation, and returns the sorted times in nanoseconds. The last
%% round trip counts even if it ends after `RunMs'.
-spec round_trips(Echoes :: [pid(), ...], WarmMs :: non_neg_integer(), RunMs :: non_neg_integer()) ->
    [non_neg_integer(), ...].
round_trips(Echoes, WarmMs, RunMs) ->
    _ = WarmMs > 0 andalso round_trips_until(Echoes, now_ns() + WarmMs * 1000000, []),
    lists:sort(round_trips_until(Echoes, now_ns() + RunMs * 1000000, [])).

round_trips_until([Echo | Others], End, Times) ->
    Begin = now_ns(),
    Echo ! {self(), Begin},
    receive
        Begin ->
            Now = now_ns(),
            case Now < End of
                true -> round_trips_until(Others ++ [Echo], End, [Now - Begin | Times]);
                false -> [Now - Begin | Times]
            end
    after ?STALL_MS -> exit({no_round_trip_within_ms, ?STALL_MS})
    end.

%% @doc Like {@link round_trips/3}, with a pause before each round trip.
-spec paced_round_trips(Echo :: pid(), PauseMs :: pos_integer(), RunMs :: pos_integer()) ->
    [integer(), ...].
paced_round_trips(Echo, PauseMs, RunMs) ->
    time_until(fun() -> round_trips([Echo], 0, 0) end, PauseMs, now_ns() + RunMs * 1000000, []).

%% @doc Like {@link paced_round_trips/3}, for multicalls that fetch the answers of these nodes.
-spec paced_multicalls([node()], PauseMs :: pos_integer(), RunMs :: pos_integer()) ->
    [integer(), ...].
paced_multicalls(Nodes, PauseMs, RunMs) ->
    Fetch = fun() ->
        Answers = erpc:multicall(Nodes, persistent_term, get, [bench_answer], ?STALL_MS),
        lists:foreach(fun({ok, _}) -> ok end, Answers)
    end,
    time_until(Fetch, PauseMs, now_ns() + RunMs * 1000000, []).

time_until(Fun, PauseMs, End, Times) ->
    timer:sleep(PauseMs),
    Begin = now_ns(),
    _ = Fun(),
    case now_ns() of
        Now when Now < End -> time_until(Fun, PauseMs, End, [Now - Begin | Times]);
        Now -> lists:sort([Now - Begin | Times])
    end.

now_ns() ->
    erlang:monotonic_time(nanosecond).

%% @doc Starts one sender for each sink. It sends binaries of this size until it is stopped.
-spec start_senders([pid()], Size :: pos_integer()) -> ok.
start_senders(Sinks, Size) ->
    _ = restart(bench_senders, fun() -> senders(Sinks, Size) end),
    ok.

%% @doc Sends `Count' binaries to each sink: one in `PeriodMs', or without a pause if that is 0. Raises unless all arrive.
-spec send_to_all([pid()], Size :: pos_integer(), PeriodMs :: non_neg_integer(), Count :: pos_integer()) -> ok.
send_to_all(Sinks, Size, PeriodMs, Count) ->
    Data = binary:copy(<<"b">>, Size),
    SendOnce = fun(_Number) ->
        ok = barrel_p2p_bench_calls:await_period(PeriodMs),
        lists:foreach(fun(Sink) -> Sink ! Data end, Sinks)
    end,
    lists:foreach(SendOnce, lists:seq(1, Count)),
    lists:foreach(fun(Sink) -> {Count, _Bytes} = stop_sink(Sink) end, Sinks).

%% @doc Stops the senders and checks that all their messages have arrived.
-spec stop_senders(timeout()) -> ok | {error, term()}.
stop_senders(Timeout) ->
    bench_senders ! {stop, self()},
    receive
        {stopped, Result} -> Result
    after Timeout -> {error, {not_all_arrived_within_ms, Timeout}}
    end.

senders(Sinks, Size) ->
    Data = binary:copy(<<"b">>, Size),
    Burst =
        case Size > 4096 of
            true -> 1;
            false -> ?BURST
        end,
    Self = self(),
    Senders = [spawn_link(fun() -> Self ! {self(), send(Sink, Data, Burst, 0)} end) || Sink <- Sinks],
    receive
        {stop, Asker} ->
            [Sender ! stop || Sender <- Senders],
            Asker ! {stopped, all_arrived(Senders, Size)}
    end.

all_arrived([Sender | Senders], Size) ->
    receive
        {Sender, {Sent, Sent, Bytes}} when Bytes =:= Sent * Size -> all_arrived(Senders, Size);
        {Sender, {Sent, Got, Bytes}} -> {error, {sent, Sent, got, Got, bytes, Bytes}}
    end;
all_arrived([], _Size) ->
    ok.

send(Sink, Data, Burst, Sent) ->
    receive
        stop ->
            {Messages, Bytes} = stop_sink(Sink),
            {Sent, Messages, Bytes}
    after 0 ->
        send_burst(Sink, Data, Burst),
        send(Sink, Data, Burst, Sent + Burst)
    end.

stop_sink(Sink) ->
    Sink ! {how_much, self()},
    receive
        {got, Sink, Messages, Bytes} -> {Messages, Bytes}
    end.

send_burst(_Sink, _Data, 0) ->
    ok;
send_burst(Sink, Data, Left) ->
    Sink ! Data,
    send_burst(Sink, Data, Left - 1).

%%%===================================================================
%%% Internal
%%%===================================================================

%% Starts a registered process, and kills the one of the previous measurement first.
restart(Name, Fun) ->
    case whereis(Name) of
        undefined ->
            ok;
        Old ->
            Monitor = erlang:monitor(process, Old),
            exit(Old, kill),
            receive
                {'DOWN', Monitor, process, Old, _} -> ok
            end
    end,
    Pid = spawn(Fun),
    true = register(Name, Pid),
    Pid.
