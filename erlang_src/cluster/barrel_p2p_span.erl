%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Emits the events of `telemetry:span/3' around work of the user. Unlike the events of
%%% {@link barrel_p2p_telemetry}, their handlers run in the working process, where a tracer keeps its context.
%%%
%%% `telemetry:span/3' itself would pass on the reason of a crash and the arguments in its stack, which have the
%%% data of users.
-module(barrel_p2p_span).

%% API
-export([run/3]).

%% @doc Runs a function between `start', and `stop' or `exception'. `Metadata' is a result of
%% {@link barrel_p2p_telemetry:redact/2}. `telemetry' must be running.
-spec run(Name :: [atom()], Metadata :: map(), fun(() -> Result)) -> Result.
run(Name, Metadata, Fun) ->
    Began = erlang:monotonic_time(),
    OfSpan = Metadata#{telemetry_span_context => make_ref()},
    ok = execute(Name, start, #{monotonic_time => Began, system_time => Began + erlang:time_offset()}, OfSpan),
    try Fun() of
        Result ->
            ok = execute(Name, stop, measure(Began), OfSpan),
            Result
    catch
        Class:Reason:Stack ->
            Failure = #{kind => Class, reason => Reason, stacktrace => Stack},
            ok = execute(Name, exception, measure(Began), add_failure(Failure, OfSpan)),
            erlang:raise(Class, Reason, Stack)
    end.

measure(Began) ->
    Now = erlang:monotonic_time(),
    #{monotonic_time => Now, duration => Now - Began}.

add_failure(Failure, #{details := Details} = Metadata) ->
    Shown = maps:map(fun(_Item, Value) -> barrel_p2p_redact:term(Value) end, Failure),
    maps:merge(Metadata, Shown#{details => fun() -> maps:merge(Details(), Failure) end}).

execute(Name, Moment, Measurements, Metadata) ->
    barrel_p2p_telemetry:execute([barrel_p2p | Name] ++ [Moment], Measurements, Metadata).
