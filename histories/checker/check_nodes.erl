%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc A node exits only when the plan ends it, stops in time, and is ready after the repair. It needs
%%% an operator for that only if a disk was destroyed. Without a fault, it stays ready and drains fully.
%%% It is never ready without its token, its directory or an address for its contacts.
-module(check_nodes).

%% API
-export([findings/1]).

-include("check.hrl").

-import(check_timeline, [had/4, had/5, is_calm/3]).

%% The longest time for which a disk that has failed keeps its node unready.
-define(DISK_TRIAL_MS, 300000).

-spec findings(check_history:history()) -> [check_history:finding()].
findings(#history{entries = Entries} = History) ->
    Readiness = [Entry || {_, _, {ready, _}} = Entry <- Entries],
    Changes = [check_history:successive(OfHost) || {_, OfHost} <- check_history:group(2, Readiness)],
    lists:flatmap(fun(Entry) -> judge(Entry, History) end, Entries) ++
        lists:flatmap(fun(Change) -> judge_change(Change, History) end, lists:append(Changes)).

judge({Ms, _Host, {world_broke, Reason}}, _History) ->
    [{{world, broke}, Ms, #{reason => Reason}}];
judge({Ms, Host, stop_hangs}, _History) ->
    [{{node, stop_hangs}, Ms, #{host => Host}}];
judge({Ms, Host, {exited, Status}}, History) ->
    case may_exit(Status, Host, Ms, History) of
        true -> [];
        false -> [{{node, died}, Ms, #{host => Host, status => Status}}]
    end;
judge({Ms, Host, {saw, ready_after_repair, _, Answer}}, History) when Answer =/= {ok, ok} ->
    Since = lists:max([0 | [To || #episode{to = To} <- History#history.episodes, To < Ms]]),
    case had([lost_disk], Since, Ms, History) of
        true -> [];
        false -> [{{node, needs_operator}, Ms, #{host => Host, ready => Answer}}]
    end;
judge({Ms, Host, {saw, ready_after_force, _, Answer}}, _History) when Answer =/= {ok, ok} ->
    [{{node, never_ready}, Ms, #{host => Host, ready => Answer}}];
judge({Ms, Host, {saw, drain, Began, {ok, {Status, Rows}}}}, History) when Status =/= ok ->
    case is_calm(Began, Ms, History) andalso not had([minority, bad_version], Began, Ms, History) of
        true -> [{{node, drain_fails}, Ms, #{host => Host, open => Rows}}];
        false -> []
    end;
judge({Ms, Host, {saw, Command, Began, {error, Reason}}}, History) when Reason =/= down ->
    #life{from = Start} = check_timeline:life_at(Host, Began + 1, History#history.lives),
    case was_serving(Host, Start, Began, History) andalso not had([stop], Host, Ms, Ms, History) of
        true -> [{{node, command_fails}, Ms, #{host => Host, command => Command, reason => Reason}}];
        false -> []
    end;
judge({Ms, Host, {ready, ok}}, #history{plan = #{contacts := Contacts}} = History) ->
    LacksToken = Contacts > 1 andalso had([no_token], Host, Ms, Ms, History),
    case LacksToken orelse had([bad_set_up], Host, Ms, Ms, History) of
        true -> [{{node, works_alone}, Ms, #{host => Host}}];
        false -> []
    end;
judge(_Entry, _History) ->
    [].

may_exit(0, Host, Ms, History) ->
    had([stop, forced_stop], Host, Ms, Ms, History);
may_exit(1, Host, Ms, #history{lives = Lives} = History) ->
    #life{from = Start} = check_timeline:life_at(Host, Ms, Lives),
    MayRefuse = had([token, no_token, bad_set_up, full_disk, stop], Host, Start + 1, Ms, History),
    MayRefuse andalso not was_serving(Host, Start, Ms, History);
may_exit(_Signal, Host, Ms, History) ->
    had([kill, drained_kill], Host, Ms, Ms, History).

was_serving(Host, From, To, #history{entries = Entries}) ->
    [Ms || {Ms, Of, {ready, _}} <- Entries, Of =:= Host, Ms >= From, Ms =< To] =/= [].

%% A netsplit does not make a ready node unready.
judge_change({{Before, Host, {ready, ok}}, {Ms, Host, {ready, {error, Reasons}}}}, History) ->
    HasCause =
        had([stop, forced_stop, kill, bad_version], Host, Before, Ms, History) orelse
            had([full_disk], Host, Ms - ?DISK_TRIAL_MS, Ms, History) orelse
            had([token, clock], Before, Ms, History),
    case HasCause of
        true -> [];
        false -> [{{node, lost_readiness}, Ms, #{host => Host, reasons => Reasons}}]
    end;
judge_change(_Change, _History) ->
    [].
