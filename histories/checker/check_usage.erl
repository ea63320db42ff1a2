%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The resources of a VM level off. For a VM that was measured often enough, the peak in the last
%%% third of its measurements is hardly above that in the middle third.
-module(check_usage).

%% Rule
-export([verdicts/1, probes/0]).

-include("check.hrl").

-define(MIN_SAMPLES, 9).
%% A Raft server keeps its log in memory and on disk. A request adds less than 1 KiB, up to this size.
-define(RAFT_LOG_KIB, 16384).

-spec probes() -> [check_history:kind()].
probes() ->
    [{growth, Resource} || {Resource, _Slack} <- slacks()].

-spec verdicts(check_history:history()) -> check_history:verdicts().
verdicts(#history{entries = Entries, lives = Lives} = History) ->
    Samples = [{check_timeline:life_at(Host, Ms, Lives), Ms, Usage} || {Ms, Host, {usage, Usage}} <- Entries],
    [
        judge(Resource, Slack, OfVm, History)
     || {_Life, OfVm} <- check_history:group(1, Samples),
        length(OfVm) >= ?MIN_SAMPLES,
        {Resource, Slack} <- slacks()
    ].

%% What requests in progress and the lists of the shop can add.
slacks() ->
    [
        {resident_kib, 1024},
        {erlang_kib, 128},
        {processes, 20},
        {atoms, 20},
        {descriptors, 2},
        {files, 2},
        {disk_kib, 1024}
    ].

judge(Resource, Slack, Samples, History) ->
    Values = [map_get(Resource, Usage) || {_, _, Usage} <- Samples],
    Third = length(Values) div 3,
    {Middle, Last} = lists:split(Third, lists:nthtail(Third, Values)),
    {_, From, _} = lists:nth(2 * Third, Samples),
    {#life{host = Host}, To, _} = lists:last(Samples),
    Log =
        case lists:member(Resource, [resident_kib, erlang_kib, disk_kib]) of
            true -> estimate_raft_log(Host, From, To, History);
            false -> 0
        end,
    IsLevel = lists:max(Last) =< lists:max(Middle) + Slack + Log,
    check_history:verdict({growth, Resource}, IsLevel, To, #{host => Host, values => Values}).

%% Returns the KiB that the requests of a period can add to the log of this host.
estimate_raft_log(Host, From, To, #history{plan = Plan, requests = Requests}) ->
    case lists:member(Host, history_plan:raft_servers(Plan)) of
        true ->
            Times = [Began || #request{subject = {raft_entities, _Key}, began = Began} <- Requests],
            min(?RAFT_LOG_KIB, length([Ms || Ms <- Times, Ms > From, Ms =< To]));
        false ->
            0
    end.
