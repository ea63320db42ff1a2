%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Each key of the map has its last acknowledged write, or one that was not finished before that
%%% began. A removal is a write, and a failed write may have been made. Only a wrong clock changes the
%%% order. A value that was written behind a cut may outlast its removal, if the tombstone expires first.
-module(check_map).

%% API
-export([findings/1]).

-include("check.hrl").

%% A clock that was ahead may have pulled the stamps of other nodes along by this much.
-define(DRIFT_MS, 500).
%% The default of `tombstone_ttl_ms'.
-define(TOMBSTONE_MS, 3600000).

-spec findings(check_history:history()) -> [check_history:finding()].
findings(#history{episodes = Episodes, requests = Requests} = History) ->
    Writes = [Write || #request{action = Action} = Write <- Requests, lists:member(Action, [put, remove])],
    lists:append([
        judge_key(proplists:get_value(Key, Entries, removed), OfKey, Episode, History)
     || #episode{views = [{_Host, {ok, #{map := Entries}}} | _]} = Episode <- Episodes,
        {Key, OfKey} <- check_history:group(#request.subject, Writes)
    ]).

judge_key(Value, AllWrites, #episode{read = Read}, History) ->
    Writes = [Write || #request{began = Began} = Write <- AllWrites, Began < Read],
    Binding = [Write || Write <- Writes, is_binding(Write, Read, History)],
    IsCurrent = fun(Write) -> not lists:any(fun(Later) -> replaces(Later, Write, History) end, Binding) end,
    Sources = [Write || Write <- lists:reverse(Writes), value(Write) =:= Value],
    case {lists:any(IsCurrent, Sources), lists:reverse(Binding)} of
        {true, _} ->
            [];
        {false, []} when Value =:= removed ->
            [];
        {false, []} ->
            [{{map, value_never_written}, Read, #{found => Value}}];
        {false, [#request{action = Action, began = Began} = Last | _]} ->
            Details = check_history:describe(Last),
            [{{map, problem(Action)}, Began, Details#{found => Value}}]
    end.

is_binding(Write, Read, #history{plan = Plan, episodes = Episodes} = History) ->
    Copies = history_plan:copies(Plan),
    Passed = [Episode || #episode{read = Ms} = Episode <- Episodes, Ms > Write#request.began, Ms =< Read],
    MayLose = fun(Episode) -> check_losses:may_lose_copies(Copies, Write, Episode, History) end,
    check_history:is_acknowledged(Write) andalso not lists:any(MayLose, Passed).

replaces(#request{began = Began, host = Host} = Later, #request{host = Writer} = Earlier, History) ->
    Began > Earlier#request.ended andalso
        not check_timeline:had([clock], Host, Began - ?DRIFT_MS, Began, History) andalso
        not check_timeline:had([clock], Writer, Began - ?DRIFT_MS, Began, History) andalso
        not is_forgotten(Later, Earlier, History).

is_forgotten(#request{began = Began} = Later, #request{began = Written, ended = Ended}, History) ->
    Absences = check_timeline:find([cut, pause, kill, stop], Began, Began + ?TOMBSTONE_MS, History),
    is_followed_by_removal(Later, History) andalso
        check_timeline:had([netsplit], Written, Ended + ?SPREAD_MS, History) andalso
        lists:any(fun(#fault{to = To}) -> To >= Began + ?TOMBSTONE_MS end, Absences).

is_followed_by_removal(#request{subject = Key, began = Began}, #history{requests = Requests}) ->
    Removals = [Ms || #request{action = remove, subject = Of, began = Ms} <- Requests, Of =:= Key],
    lists:any(fun(Ms) -> Ms >= Began end, Removals).

value(#request{action = put, id = Id}) -> Id;
value(#request{action = remove}) -> removed.

problem(put) -> lost_write;
problem(remove) -> lost_removal.
