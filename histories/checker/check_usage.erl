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

-spec probes() -> [check_history:kind()].
probes() ->
    [{growth, Resource} || {Resource, _Slack} <- slacks()].

-spec verdicts(check_history:history()) -> check_history:verdicts().
verdicts(#history{entries = Entries, lives = Lives}) ->
    Samples = [{check_timeline:life_at(Host, Ms, Lives), Ms, Usage} || {Ms, Host, {usage, Usage}} <- Entries],
    [
        judge(Resource, Slack, OfVm)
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

judge(Resource, Slack, Samples) ->
    Values = [map_get(Resource, Usage) || {_, _, Usage} <- Samples],
    Third = length(Values) div 3,
    {Middle, Last} = lists:split(Third, lists:nthtail(Third, Values)),
    {#life{host = Host}, Ms, _} = lists:last(Samples),
    IsLevel = lists:max(Last) =< lists:max(Middle) + Slack,
    check_history:verdict({growth, Resource}, IsLevel, Ms, #{host => Host, values => Values}).
