%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Messages arrive once and in order until the sender's monitor fires. That monitor fires soon after
%%% the end of the peer, and otherwise only after a long silence. A group misses news only in a fault.
-module(check_messages).

%% API
-export([findings/1]).

-include("check.hrl").

%% For a peer that ends on a sound network.
-define(DOWN_MS, 15000).
%% A channel may end this long after the silence that has caused it.
-define(AFTERMATH_MS, 90000).
%% In the installer's set-up, an open channel survives a silence of 45 s. This leaves time to resume.
-define(SURVIVED_MS, 30000).

-spec findings(check_history:history()) -> [check_history:finding()].
findings(#history{entries = Entries} = History) ->
    Facts = [
        {element(2, Fact), Ms, Host, Fact}
     || {Ms, Host, Fact} <- Entries,
        is_tuple(Fact),
        lists:member(element(1, Fact), [session_began, sent, received, session_ended, session_closed])
    ],
    Sessions = [judge_session(OfSession, History) || {_Id, OfSession} <- check_history:group(1, Facts)],
    lists:flatten([Sessions, judge_news(History)]).

judge_session([{Id, Began, Host, {session_began, _, Peer}} | Facts], #history{lives = Lives} = History) ->
    #life{to = Exit} = check_timeline:life_at(Host, Began, Lives),
    Downs = [{Ms, Reason} || {_, Ms, _, {session_ended, _, Reason}} <- Facts],
    Ended = lists:min([Exit | [Ms || {Ms, _} <- Downs]]),
    Arrivals = [{Ms, On, N} || {_, Ms, On, {received, _, N}} <- Facts],
    Numbers = [N || {_, _, N} <- Arrivals],
    Covered = [N || {Ms, _, N} <- Arrivals, Ms < Ended],
    Checks = [To || #episode{to = To} <- History#history.episodes, To > Began, To < Ended],
    Owed = [N || {_, Ms, _, {sent, _, N, _}} <- Facts, Ms < lists:max([0 | Checks])],
    Watched = lists:min([Ended | [Ms || {_, Ms, _, {session_closed, _}} <- Facts]]),
    Rules = [
        {out_of_order, Numbers =/= lists:usort(Numbers)},
        {lost, Covered =/= lists:seq(1, length(Covered)) orelse Owed -- Numbers =/= []}
        | judge_monitor(Arrivals, Downs, Watched, Checks, Host, History)
    ],
    Details = #{session => Id, host => Host, peer => Peer, down => Downs},
    [{{messages, Problem}, Began, Details} || {Problem, true} <- Rules].

%% The first arrival shows which VM the monitor watches.
judge_monitor([{First, On, _} | _], Downs, Ended, Checks, Host, History) when First < Ended ->
    #life{to = Exit} = check_timeline:life_at(On, First, History#history.lives),
    Deadline = Exit + ?DOWN_MS,
    IsSound = not check_timeline:had([cut, bridged_cut, pause, skip], Exit - ?DOWN_MS, Deadline, History),
    IsChecked = lists:any(fun(Ms) -> Ms > Deadline end, Checks),
    Early = [Ms || {Ms, Reason} <- Downs, Reason =/= noproc, Ms < Exit],
    [
        {late_down, Ended > Deadline andalso (IsSound orelse IsChecked)},
        {false_down, not lists:all(fun(Ms) -> may_disconnect([Host, On], Ms, History) end, Early)}
    ];
judge_monitor(_Arrivals, _Downs, _Ended, _Checks, _Host, _History) ->
    [].

may_disconnect(Hosts, Ms, #history{plan = #{features := Features}} = History) ->
    From = Ms - ?AFTERMATH_MS,
    Silences = check_timeline:find([cut, pause, skip], From, Ms, History),
    Start = lists:min([Ms | [Silence#fault.from || Silence <- Silences]]),
    End = lists:max([Start | [min(Ms, Silence#fault.to) || Silence <- Silences]]),
    Survived =
        case lists:member(partial_mesh, Features) of
            true -> 0;
            false -> ?SURVIVED_MS
        end,
    IsLeaving = fun(Host) ->
        check_timeline:had([stop, forced_stop], Host, Ms, Ms, History) orelse
            check_timeline:had([token], Host, From, Ms, History)
    end,
    End - Start > Survived orelse lists:any(IsLeaving, Hosts).

judge_news(#history{entries = Entries, lives = Lives} = History) ->
    News = [
        {{check_timeline:life_at(Host, Ms, Lives), Publisher}, Ms, N}
     || {Ms, Host, {news, Publisher, N}} <- Entries
    ],
    [
        {{groups, wrong_sequence}, Ms, #{host => Host, publisher => Publisher, numbers => [Last, N]}}
     || {{#life{host = Host}, Publisher}, Arrivals} <- check_history:group(1, News),
        {{_, Before, Last}, {_, Ms, N}} <- check_history:successive(Arrivals),
        N =< Last orelse (N > Last + 1 andalso check_timeline:is_calm(Before, Ms, History))
    ].
