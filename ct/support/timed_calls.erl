%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc A process on a node that calls another node five times a second, and measures the calls.
-module(timed_calls).

%% API
-export([start/2, take_report/1, stop/1]).

-export_type([caller/0]).

-type caller() :: {From :: node(), To :: node(), pid()}.

-define(PAUSE_MS, 200).
-define(CALL_MS, 20000).
-define(EMPTY, #{longest_ms => 0, errors => []}).

-spec start(From :: node(), To :: node()) -> caller().
start(From, To) ->
    {From, To, cluster:call(From, erlang, spawn, [fun() -> loop(To, ?EMPTY) end])}.

%% @doc Waits for one more call, and describes the calls since the last report.
-spec take_report(caller()) -> #{longest_ms := non_neg_integer(), errors := [term()]}.
take_report({From, _To, Pid}) ->
    cluster:run(From, fun() ->
        Pid ! {report, self()},
        receive
            {Pid, Report} -> Report
        end
    end).

-spec stop(caller()) -> true.
stop({From, _To, Pid}) ->
    cluster:call(From, erlang, exit, [Pid, kill]).

loop(To, Report) ->
    receive
        {report, Pid} ->
            Pid ! {self(), call(To, Report)},
            loop(To, ?EMPTY)
    after ?PAUSE_MS -> loop(To, call(To, Report))
    end.

call(To, #{longest_ms := Longest, errors := Errors} = Before) ->
    {Us, Result} = timer:tc(rpc, call, [To, erlang, node, [], ?CALL_MS]),
    Report = Before#{longest_ms := max(Longest, Us div 1000)},
    case Result of
        To -> Report;
        {badrpc, Reason} -> Report#{errors := lists:usort([Reason | Errors])}
    end.
