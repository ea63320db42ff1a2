%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Reports a cron job whose next time has replaced it before it was done. The functions run in the
%%% caller.
%%%
%%% The map of reminders has the last such job of each queue, so that `doctor' finds it on any node.
-module(barrel_p2p_cron_replaced).

%% API
-export([report/3, find/1]).

-export_type([cause/0, replaced/0]).

-type cause() :: waiting | snoozed | failed.
%% `count' is the number of replaced jobs since the last day without one.
-type replaced() :: #{key := term(), scheduled_at := Ms :: integer(), count := pos_integer()}.

-define(FORMAT, 1).
%% A nightly job is replaced once a day.
-define(SHOWN_MS, 86400000).

%% @doc Logs and stores that the run for this time will not happen again.
-spec report({barrel_p2p_reminder:queue(), Key :: term()}, ScheduledAt :: integer(), cause()) -> ok.
report({Queue, Key}, ScheduledAt, Cause) ->
    barrel_p2p_log:report(warning, "a cron job was not done, and its next time has replaced it", #{
        queue => Queue,
        key => Key,
        scheduled_at => ScheduledAt,
        cause => describe(Cause),
        remedy => <<"if each time needs a run, add a job for that one with barrel_p2p_queue:add">>
    }),
    Count =
        case find(Queue) of
            {ok, #{count := Earlier}} -> Earlier + 1;
            error -> 1
        end,
    Value = {?FORMAT, barrel_p2p_clock:now(millisecond), Count, ScheduledAt, Key},
    %% the map reports its limits and its disk
    _ = barrel_p2p_map:put(barrel_p2p_reminder_store:map(), map_key(Queue), Value),
    ok.

describe(waiting) -> <<"it still waited for a worker">>;
describe(snoozed) -> <<"it has snoozed">>;
describe(failed) -> <<"it has failed">>.

%% @doc Returns the last job of a queue that was replaced, if that was within a day.
-spec find(barrel_p2p_reminder:queue()) -> {ok, replaced()} | error.
find(Queue) ->
    Since = barrel_p2p_clock:now(millisecond) - ?SHOWN_MS,
    case barrel_p2p_map:get(barrel_p2p_reminder_store:map(), map_key(Queue)) of
        {ok, {?FORMAT, At, Count, ScheduledAt, Key}} when
            is_integer(At), At > Since, is_integer(Count), Count > 0, is_integer(ScheduledAt)
        ->
            {ok, #{key => Key, scheduled_at => ScheduledAt, count => Count}};
        _ ->
            error
    end.

%% No key of a reminder has five elements.
map_key(Queue) ->
    {cron, Queue, [], replaced, 0}.
