%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc No request fails in orderly events. In a single fault of a minority, the other nodes serve
%%% again after a failover of 15 s.
-module(check_service).

%% API
-export([findings/1, duty/4]).

-include("check.hrl").

-define(FAILOVER_MS, 15000).
%% A request that must be served takes less than this, so a later fault or repair does not excuse it.
-define(REPLY_MS, 10000).

-spec findings(check_history:history()) -> [check_history:finding()].
findings(#history{requests = Requests} = History) ->
    Failed = [Request || Request <- Requests, has_failed(Request)],
    lists:flatmap(fun(Request) -> judge(Request, History) end, Failed).

has_failed(#request{result = unanswered}) ->
    false;
%% The crash of a child also ends the calls that it has accepted.
has_failed(#request{result = {error, planned_crash}, action = Action, subject = {Kind, _}}) ->
    Action =/= crash andalso not lists:member(Kind, [ring, singleton, plain_singleton]);
has_failed(#request{result = {error, {shutdown, bad_version}}}) ->
    false;
has_failed(Request) ->
    not check_history:is_acknowledged(Request).

judge(#request{host = Host, began = Began, ended = Ended} = Request, History) ->
    Details = check_history:describe(Request),
    case duty(Host, Began, min(Ended, Began + ?REPLY_MS), History) of
        calm -> [{{feature(Request), fails_without_fault}, Began, Details}];
        majority -> [{{feature(Request), fails_on_majority}, Began, Details}];
        none -> []
    end.

feature(#request{subject = {Kind, _Key}}) -> Kind;
feature(#request{action = Action}) when Action =:= put; Action =:= remove -> map;
feature(#request{}) -> jobs.

%% @doc Says why a host, or some host, must serve throughout a period.
-spec duty(history_world:host() | any, integer(), integer(), check_history:history()) ->
    calm | majority | none.
duty(Host, From, To, History) ->
    IsShort = check_timeline:had([minority, outage], From - ?FAILOVER_MS, To, History),
    IsCalm = check_timeline:is_calm(From, To, History),
    if
        IsShort -> none;
        IsCalm -> calm;
        true -> duty_in_fault(Host, From, To, History)
    end.

%% Several faults of the same hosts, as in a power loss, count as one.
duty_in_fault(Host, From, To, History) ->
    Faults = check_timeline:find(check_timeline:disorder(), From, To, History),
    Spares = fun(#fault{kind = Kind, hosts = Victims} = Fault) ->
        lists:member(Kind, [kill, cut, pause, full_disk]) andalso
            Fault#fault.from + ?FAILOVER_MS =< From andalso
            Fault#fault.to >= To andalso
            not lists:member(Host, Victims) andalso
            check_timeline:is_minority(Fault, History)
    end,
    Start = lists:min([From | [Fault#fault.from || Fault <- Faults]]),
    Others = History#history{faults = History#history.faults -- Faults},
    IsSingle = length(lists:ukeysort(#fault.hosts, Faults)) =:= 1,
    case IsSingle andalso lists:all(Spares, Faults) andalso check_timeline:is_calm(Start, To, Others) of
        true -> majority;
        false -> none
    end.
