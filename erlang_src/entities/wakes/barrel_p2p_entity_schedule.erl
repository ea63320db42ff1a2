%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The wakes that a node knows of, in the order in which they begin. Pure.
%%%
%%% <pre>
%%%            set, lower              take
%%%   (none) -------------> waiting ---------> running
%%%      ^                   |   ^               |
%%%      +-- set to never ---+   +---------------+  finish, or fail with a backoff
%%% </pre>
%%%
%%% A wake that is overdue when it is added waits behind those that are already due. So a backlog that
%%% arrives in pages holds up the other keys for only one page.
-module(barrel_p2p_entity_schedule).

%% API
-export([new/1, set/4, lower/4, take/2, finish/3, fail/4, drop_partition/2]).
%% Reading
-export([next/1, time/2, failures/1]).

-export_type([schedule/0]).

-type key() :: barrel_p2p_entity:key().
-type time() :: barrel_p2p_entity_wake:time().
-type failure() :: barrel_p2p_entity_stats:failure().
%% The keys 1 and 1.0 compare equal, so a number keeps the places apart.
-type place() :: {At :: integer(), Number :: non_neg_integer()}.

-record(schedule, {
    partitions :: pos_integer(),
    entries = #{} :: #{Partition :: non_neg_integer() => #{key() => {time(), place() | running}}},
    order = gb_trees:empty() :: gb_trees:tree(place(), key()),
    number = 0 :: non_neg_integer(),
    %% of the keys whose last wake has failed
    failures = #{} :: #{key() => failure()}
}).

-opaque schedule() :: #schedule{}.

%% @doc Returns a schedule for a ring of this size.
-spec new(Partitions :: pos_integer()) -> schedule().
new(Partitions) ->
    #schedule{partitions = Partitions}.

%% @doc Applies the time that the process of a key has reported. A new time ends a backoff.
-spec set(key(), time(), Now :: integer(), schedule()) -> schedule().
set(Key, Time, Now, Schedule) ->
    case find(Key, Schedule) of
        {_Time, running} -> put_entry(Key, {Time, running}, Schedule);
        {Time, _Place} -> Schedule;
        _OtherOrNone -> add(Key, Time, Now, remove(Key, Schedule))
    end.

%% @doc Applies a time from a scan. That may be out of date, so it postpones no wake and ends no backoff.
-spec lower(key(), time(), Now :: integer(), schedule()) -> schedule().
lower(Key, Time, Now, #schedule{failures = Failures} = Schedule) ->
    case find(Key, Schedule) of
        {_Time, running} -> Schedule;
        {Known, _Place} when Known =< Time; is_map_key(Key, Failures) -> Schedule;
        _LaterOrNone -> add(Key, Time, Now, remove(Key, Schedule))
    end.

%% @doc Begins the first wake, if it is due.
-spec take(Now :: integer(), schedule()) -> {key(), schedule()} | none.
take(Now, #schedule{order = Order} = Schedule) ->
    case next(Schedule) =< Now of
        true ->
            {_Place, Key, Later} = gb_trees:take_smallest(Order),
            {Key, put_entry(Key, {time(Key, Schedule), running}, Schedule#schedule{order = Later})};
        false ->
            none
    end.

%% @doc Ends a running wake. The key then waits for the last time that it has reported.
-spec finish(key(), Now :: integer(), schedule()) -> schedule().
finish(Key, Now, Schedule) ->
    add(Key, time(Key, Schedule), Now, remove(Key, Schedule)).

%% @doc Like {@link finish/3}, but the next wake also waits for a backoff.
-spec fail(key(), failure(), Now :: integer(), schedule()) -> schedule().
fail(Key, #{failures := Count, backoff := Limits} = Failure, Now, #schedule{failures = Failures} = Schedule) ->
    case time(Key, Schedule) of
        never ->
            remove(Key, Schedule);
        Time ->
            NotBefore = Now + barrel_p2p_backoff:exact_delay(Count, Limits),
            add(Key, Time, NotBefore, Schedule#schedule{failures = Failures#{Key => Failure}})
    end.

%% @doc Forgets the keys of a partition, also the running ones.
-spec drop_partition(non_neg_integer(), schedule()) -> schedule().
drop_partition(Partition, #schedule{entries = Entries} = Schedule) ->
    lists:foldl(fun remove/2, Schedule, maps:keys(maps:get(Partition, Entries, #{}))).

%% @doc Returns when the first waiting wake may begin.
-spec next(schedule()) -> time().
next(#schedule{order = Order}) ->
    case gb_trees:is_empty(Order) of
        true ->
            never;
        false ->
            {{At, _Number}, _Key} = gb_trees:smallest(Order),
            At
    end.

%% @doc Returns the time of a key.
-spec time(key(), schedule()) -> time().
time(Key, Schedule) ->
    case find(Key, Schedule) of
        {Time, _PlaceOrRunning} -> Time;
        none -> never
    end.

%% @doc Returns the keys whose last wake has failed.
-spec failures(schedule()) -> #{key() => failure()}.
failures(#schedule{failures = Failures}) ->
    Failures.

add(_Key, never, _NotBefore, Schedule) ->
    Schedule;
add(Key, Time, NotBefore, #schedule{order = Order, number = Number} = Schedule) ->
    Place = {max(Time, NotBefore), Number},
    put_entry(Key, {Time, Place}, Schedule#schedule{order = gb_trees:insert(Place, Key, Order), number = Number + 1}).

remove(Key, #schedule{order = Order, failures = Failures} = Schedule) ->
    Left =
        case find(Key, Schedule) of
            {_Time, {_, _} = Place} -> gb_trees:delete(Place, Order);
            _RunningOrNone -> Order
        end,
    Entries = maps:remove(Key, get_entries(Key, Schedule)),
    put_entries(Key, Entries, Schedule#schedule{order = Left, failures = maps:remove(Key, Failures)}).

find(Key, Schedule) ->
    maps:get(Key, get_entries(Key, Schedule), none).

put_entry(Key, Entry, Schedule) ->
    put_entries(Key, (get_entries(Key, Schedule))#{Key => Entry}, Schedule).

get_entries(Key, #schedule{partitions = Size, entries = Entries}) ->
    maps:get(erlang:phash2(Key, Size), Entries, #{}).

put_entries(Key, OfPartition, #schedule{partitions = Size, entries = Entries} = Schedule) ->
    Schedule#schedule{entries = Entries#{erlang:phash2(Key, Size) => OfPartition}}.
