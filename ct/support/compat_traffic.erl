%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% Numbered messages between a released node and a current one. The functions run on the nodes, and use only OTP.
-module(compat_traffic).

-export([start_receiver/1, stop_receiver/1, start_sender/2, stop_sender/1, send/3]).

%% With `mixed', one message in three has 4 kB.
-type kind() :: tiny | mixed | bulk.

-define(WAIT_MS, 60000).
%% The time between two small messages, so that each has a datagram of its own.
-define(GAP_US, 100).

%% @doc Starts a process that checks the order and the content of the messages.
-spec start_receiver(kind()) -> pid().
start_receiver(Kind) ->
    spawn(fun() -> check(Kind, 0) end).

%% @doc Returns the result of a receiver. Call it on the node of the sender, after the last message.
-spec stop_receiver(pid()) -> {in_order, Count :: non_neg_integer()} | term().
stop_receiver(Receiver) ->
    Monitor = monitor(process, Receiver),
    Receiver ! stop,
    receive
        {'DOWN', Monitor, process, Receiver, Result} -> Result
    after ?WAIT_MS -> timeout
    end.

%% @doc Starts a process that sends until it is stopped.
-spec start_sender(kind(), Receiver :: pid()) -> pid().
start_sender(Kind, Receiver) ->
    spawn(fun() -> send_until_stopped(Kind, Receiver, 0) end).

%% @doc Returns the number of messages sent.
-spec stop_sender(pid()) -> non_neg_integer().
stop_sender(Sender) ->
    Sender ! {stop, self()},
    receive
        {Sender, Count} -> Count
    after ?WAIT_MS -> error(the_sender_stays_suspended)
    end.

-spec send(kind(), Receiver :: pid(), Count :: pos_integer()) -> ok.
send(Kind, Receiver, Count) ->
    lists:foreach(fun(Number) -> send_one(Kind, Receiver, Number) end, lists:seq(0, Count - 1)).

send_until_stopped(Kind, Receiver, Number) ->
    receive
        {stop, Caller} -> Caller ! {self(), Number}
    after 0 ->
        ok = send_one(Kind, Receiver, Number),
        send_until_stopped(Kind, Receiver, Number + 1)
    end.

send_one(Kind, Receiver, Number) ->
    Receiver ! {Number, payload(Kind, Number)},
    case Kind of
        bulk -> ok;
        _ -> yield_until(erlang:monotonic_time(microsecond) + ?GAP_US)
    end.

yield_until(Time) ->
    true = erlang:yield(),
    case erlang:monotonic_time(microsecond) < Time of
        true -> yield_until(Time);
        false -> ok
    end.

check(Kind, Expected) ->
    Payload = payload(Kind, Expected),
    receive
        stop -> exit({in_order, Expected});
        {Expected, Payload} -> check(Kind, Expected + 1);
        {Number, _} -> await_stop({wrong_message, #{expected => Expected, number => Number}})
    end.

await_stop(Result) ->
    receive
        stop -> exit(Result);
        _ -> await_stop(Result)
    end.

payload(bulk, Number) -> binary:copy(binary:copy(<<Number:32>>, 250), 1 + erlang:phash2(Number, 500));
payload(mixed, Number) when Number rem 3 =:= 0 -> binary:copy(<<Number:32>>, 1000);
payload(_Kind, _Number) -> <<>>.
