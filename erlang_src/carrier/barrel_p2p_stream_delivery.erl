%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Lets the streams whose sending direction has ended deliver their data before this node goes,
%%% and logs those that do not. Runs in the caller.
-module(barrel_p2p_stream_delivery).

%% API
-export([finish/1]).

-type stream() :: barrel_p2p_nif:pipe().
-type cause() :: timeout | unreachable | link_lost.
-type failure() :: #{
    stream := stream(),
    peer := node(),
    tag := barrel_p2p_streams:tag(),
    cause := cause(),
    bytes := non_neg_integer()
}.

%% @doc Waits until each such stream is delivered, has ended, or has an unreachable peer. If the VM
%% is stopping, it then resets the rest, so that the halt does not wait for them again.
-spec finish(barrel_p2p_time:deadline()) -> ok.
finish(Deadline) ->
    Failures = barrel_p2p_backoff:poll(fun check_streams/1, [], Deadline),
    case init:get_status() of
        {stopping, _} ->
            lists:foreach(fun cut_stream/1, Failures),
            log_failures("the stop has cut closed streams", Failures);
        {_, _} ->
            log_failures("this node goes before closed streams are delivered", Failures)
    end.

%% A stream that has ended is no longer listed, so those of the last check are examined again.
-spec check_streams([failure()]) -> {again | done, [failure()]}.
check_streams(Before) ->
    Listed = [Stream || #{stream := Stream} <- barrel_p2p_streams:list()],
    Streams = lists:usort(Listed ++ [Stream || #{stream := Stream} <- Before]),
    Failures = lists:filtermap(fun find_failure/1, Streams),
    case lists:any(fun(#{cause := Cause}) -> Cause =:= timeout end, Failures) of
        true -> {again, Failures};
        false -> {done, Failures}
    end.

%% Returns what to report if the wait ended now.
-spec find_failure(stream()) -> {true, failure()} | false.
find_failure(Stream) ->
    #{name := Name, tag := Tag} = Info = barrel_p2p_nif:stream_info(Stream),
    case read_delivery(Info) of
        {Progress, Bytes} when is_binary(Name) ->
            Peer = binary_to_atom(Name),
            Cause = find_cause(Progress, Peer),
            {true, #{stream => Stream, peer => Peer, tag => Tag, cause => Cause, bytes => Bytes}};
        _ ->
            false
    end.

%% The watcher of an owner that has just exited may not have closed its stream yet.
read_delivery(#{delivery := Delivery, owner := Owner, queued := Bytes}) when
    Delivery =:= open; Delivery =:= unused
->
    case is_process_alive(Owner) of
        true -> open;
        false -> {pending, Bytes}
    end;
read_delivery(#{delivery := Delivery}) ->
    Delivery.

find_cause(lost, _Peer) ->
    link_lost;
find_cause(pending, Peer) ->
    case barrel_p2p_directory:is_unreachable(Peer) of
        true -> unreachable;
        false -> timeout
    end.

%% The reader gets the same code as after a crash of the owner.
cut_stream(#{stream := Stream}) ->
    barrel_p2p_streams:reset(Stream, 16#ffffffff).

%% Thousands of entries would exceed the burst limit of the handler.
log_failures(What, Failures) ->
    ToKey = fun(Failure) -> maps:with([peer, tag, cause], Failure) end,
    Groups = maps:groups_from_list(ToKey, fun(#{bytes := Bytes}) -> Bytes end, Failures),
    maps:foreach(fun(Key, Counts) -> log_group(What, Key, Counts) end, Groups).

log_group(What, #{cause := Cause} = Key, Counts) ->
    {Text, Remedy} = explain(Cause),
    barrel_p2p_log:report(warning, What, Key#{
        streams => length(Counts),
        bytes => lists:sum(Counts),
        cause := Text,
        remedy => Remedy
    }).

explain(timeout) ->
    {<<"the peer has not taken the data in time">>,
        <<"run barrel_p2p drain before a stop; it waits for streams as long as you allow">>};
explain(unreachable) ->
    {<<"the peer is unreachable">>, <<"send the data again when the peer is back">>};
explain(link_lost) ->
    {<<"the link to the peer has ended">>, <<"send the data again when the peer is back">>}.
