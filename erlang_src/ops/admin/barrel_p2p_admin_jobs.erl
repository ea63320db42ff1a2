%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The admin commands that list, retry and cancel jobs. They run in the command's process.
-module(barrel_p2p_admin_jobs).

%% Commands
-export([list/2, schedules/2, retry/2, cancel/2]).

-define(DEFAULT_LIMIT, 20).
%% The rows are sent in one reply.
-define(MAX_LIMIT, 1000).

%% @doc Lists the earliest jobs of one queue, or of all.
-spec list([term()], Timeout :: pos_integer()) -> barrel_p2p_admin_commands:answer().
list([], Timeout) ->
    list([#{}], Timeout);
list([#{queue := Name} = Options], _) ->
    with_queue(Name, fun(Queue) -> list_rows({queue, Queue}, Options) end);
list([Options], _) ->
    {slow, fun() -> list_rows(all, Options) end}.

%% @doc Lists the cron schedules of the local workers. A schedule has no job until its time has come.
-spec schedules([term()], Timeout :: pos_integer()) -> barrel_p2p_admin_commands:answer().
schedules([], _) ->
    {slow, fun() -> {ok, lists:map(fun to_schedule_row/1, barrel_p2p_cron_timer:list())} end}.

%% @doc Makes a failed or snoozed job due, or all that are set aside.
-spec retry([term()], Timeout :: pos_integer()) -> barrel_p2p_admin_commands:answer().
retry([Name | Selection], _) ->
    with_queue(Name, fun(Queue) -> change(retried, Queue, Selection) end).

%% @doc Cancels a job, or all that are set aside.
-spec cancel([term()], Timeout :: pos_integer()) -> barrel_p2p_admin_commands:answer().
cancel([Name | Selection], _) ->
    with_queue(Name, fun(Queue) -> change(cancelled, Queue, Selection) end).

with_queue(Name, Fun) ->
    #{queues := Served} = barrel_p2p_reminder_server:counts(),
    Queues = lists:usort(maps:keys(Served) ++ barrel_p2p_reminder_index:queues(infinity)),
    case barrel_p2p_admin_text:find_name(Name, Queues) of
        {ok, Queue} -> {slow, fun() -> Fun(Queue) end};
        error -> {error, ["no queue called ", Name, " has jobs; barrel_p2p queues lists the names"]}
    end.

%%%===================================================================
%%% Listing
%%%===================================================================

list_rows(_Queues, #{limit := Limit}) when Limit > ?MAX_LIMIT ->
    {error, io_lib:format("--limit is at most ~b; barrel_p2p_queue:list/2 returns more", [?MAX_LIMIT])};
list_rows(Queues, Options) ->
    Limit = maps:get(limit, Options, ?DEFAULT_LIMIT),
    case parse_state(Options) of
        {ok, State} ->
            Jobs = barrel_p2p_job_list:list(Queues, State, Limit + 1),
            Rows = lists:map(fun to_row/1, lists:sublist(Jobs, Limit)),
            {ok, #{jobs => Rows, listed => length(Rows), more => length(Jobs) > Limit}};
        error ->
            Names = lists:map(fun erlang:atom_to_list/1, barrel_p2p_job_list:states()),
            {error, ["--state is one of ", lists:join(", ", Names)]}
    end.

parse_state(#{state := Text}) ->
    barrel_p2p_admin_text:find_name(binary:replace(Text, <<"-">>, <<"_">>), barrel_p2p_job_list:states());
parse_state(_Options) ->
    {ok, any}.

to_row(#{queue := Queue, key := Key, at := At} = Job) ->
    (maps:with([state, node, attempts], Job))#{
        queue => barrel_p2p_admin_text:short_term(Queue),
        id => barrel_p2p_job_list:to_id(Key),
        key => barrel_p2p_admin_text:short_term(Key),
        time => barrel_p2p_admin_reminders:format_time(At),
        at_ms => At,
        deaths => maps:get(deaths, Job, 0),
        last_error => maps:get(last_error, Job, undefined)
    }.

to_schedule_row({Queue, #{key := Key} = Entry}) ->
    Now = barrel_p2p_clock:now(millisecond),
    #{last := Last} = barrel_p2p_cron_times:read(Queue, Key, Now),
    (maps:with([schedule, timezone], Entry))#{
        queue => barrel_p2p_admin_text:short_term(Queue),
        key => barrel_p2p_admin_text:short_term(Key),
        last => format_last(Last),
        next => format_next(barrel_p2p_cron_entry:times(Entry, Now))
    }.

format_last(0) -> undefined;
format_last(Time) -> barrel_p2p_admin_reminders:format_time(Time).

format_next({ok, {_Due, Next}}) -> barrel_p2p_admin_reminders:format_time(Next);
format_next({error, _}) -> undefined.

%%%===================================================================
%%% Changes
%%%===================================================================

change(Change, Queue, [#{set_aside := true}]) ->
    Ids = barrel_p2p_reminder_index:earliest({queue, Queue}, set_aside, barrel_p2p_reminder_index:size()),
    change_each(Change, Ids, 0);
change(Change, Queue, [Text]) when is_binary(Text) ->
    case find_jobs(Queue, Text) of
        [Id] ->
            change_each(Change, [Id], 0);
        [] ->
            {error, ["the queue has no job ", Text, "; barrel_p2p jobs lists the ids and keys"]};
        Several ->
            Choices = [
                [barrel_p2p_job_list:to_id(Key), " for ", barrel_p2p_admin_text:short_term(Key)]
             || {_, Key, _} <- Several
            ],
            {error, ["several keys are written ", Text, "; give ", lists:join(", or ", Choices)]}
    end;
change(_Change, _Queue, _Selection) ->
    {error, "give either the id or key of one job, or --set-aside"}.

find_jobs(Queue, Text) ->
    case barrel_p2p_job_list:select(Queue, fun(Key) -> barrel_p2p_job_list:to_id(Key) =:= Text end) of
        [] -> barrel_p2p_job_list:select(Queue, barrel_p2p_admin_text:matcher(Text));
        Ids -> Ids
    end.

change_each(Change, [], Count) ->
    {ok, #{Change => Count}};
change_each(Change, [Id | Ids], Count) ->
    case change_job(Change, barrel_p2p_reminder:read(Id)) of
        ok ->
            change_each(Change, Ids, Count + 1);
        not_found ->
            change_each(Change, Ids, Count);
        not_delayed ->
            {error, "the job has not failed or snoozed; to change its time, add it again"};
        {error, {unconfirmed, Why}} ->
            Format =
                "~b jobs were ~s. The next change is made here, but other nodes have not confirmed it (~ts); "
                "restore the nodes that barrel_p2p members shows as missing, or forget them",
            {error, io_lib:format(Format, [Count, Change, barrel_p2p_text:term(Why)])};
        {error, Reason} ->
            Format = "~b jobs were ~s, and the next change failed with ~ts; run barrel_p2p doctor",
            {error, io_lib:format(Format, [Count, Change, barrel_p2p_text:term(Reason)])}
    end.

change_job(_Change, []) ->
    not_found;
change_job(cancelled, [#{queue := Queue, key := Key}]) ->
    barrel_p2p_queue:cancel(Queue, Key);
change_job(retried, [#{queue := Queue, key := Key} = Job]) ->
    case is_map_key(retry_at, Job) orelse is_map_key(set_aside, Job) of
        true -> barrel_p2p_reminder:retry(Queue, Key);
        false -> not_delayed
    end.
