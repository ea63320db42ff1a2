%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The two times that the map of reminders has for each cron key. Runs in the caller.
%%%
%%% A map key that was written with a clock far ahead does not replicate until that time. So a cron key
%%% has several slots, and writers avoid those whose write or last job lies in the future.
-module(barrel_p2p_cron_times).

%% API
-export([read/3, write/3]).

-export_type([times/0]).

-type times() :: #{
    %% the last time that has had a job, or 0
    last := integer(),
    %% the time at which the last offer expected the next job
    next := integer() | infinity,
    written_at := integer(),
    %% the last times of clocks that were ahead
    early := [integer()],
    slot := non_neg_integer()
}.

-define(FORMAT, 1).
-define(SLOTS, [0, 1, 2, 3]).

%% @doc Returns the times of a key as of the time `Now'.
-spec read(barrel_p2p_reminder:queue(), Key :: term(), Now :: integer()) -> times().
read(Queue, Key, Now) ->
    Horizon = Now + barrel_p2p_config:get(max_clock_drift_ms),
    Rows = lists:flatmap(fun(Slot) -> read_slot(Queue, Key, Slot) end, ?SLOTS),
    %% The clock may have gone back between the choice of `Time' and its write.
    IsPast = fun({Time, WrittenAt, _, _}) -> max(Time, WrittenAt) =< Horizon end,
    {Past, Future} = lists:partition(IsPast, Rows),
    Early = [Time || {Time, _, _, _} <- Future],
    Empty = #{last => 0, next => infinity, written_at => 0, early => Early, slot => 0},
    case {Past, ?SLOTS -- [Used || {_, _, _, Used} <- Future]} of
        {[], []} ->
            Empty;
        {[], [Free | _]} ->
            Empty#{slot := Free};
        _ ->
            {Last, At, Next, Latest} = lists:max(Past),
            Empty#{last := Last, next := Next, written_at := At, slot := Latest}
    end.

read_slot(Queue, Key, Slot) ->
    case barrel_p2p_map:get(barrel_p2p_reminder_store:map(), map_key(Queue, Key, Slot)) of
        {ok, {?FORMAT, At, Last, Next}} when is_integer(At), is_integer(Last), is_integer(Next) ->
            [{Last, At, Next, Slot}];
        _ ->
            []
    end.

%% @doc Stores `last' and `next'.
-spec write(barrel_p2p_reminder:queue(), Key :: term(), times()) -> ok | {error, term()}.
write(Queue, Key, #{last := Last, next := Next, slot := Slot}) ->
    Value = {?FORMAT, barrel_p2p_clock:now(millisecond), Last, Next},
    barrel_p2p_map:put(barrel_p2p_reminder_store:map(), map_key(Queue, Key, Slot), Value).

%% No key of a reminder has five elements.
map_key(Queue, Key, Slot) ->
    {cron, Queue, Key, times, Slot}.
