%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The hidden entries of a replicated map: those whose key or value needs more new atoms than
%%% `max_remote_atoms' still allows.
%%%
%%% They are stored encoded, so they use no more memory than visible entries. This code runs in the map's
%%% process. While there are hidden entries, that process gets `show_hidden' every five seconds and calls
%%% {@link next/1}. The number of hidden entries is published through {@link barrel_p2p_map_sup}.
-module(barrel_p2p_map_hidden).

%% API
-export([new/1, add/3, remove/2, clear/1, next/1]).

-export_type([hidden/0]).

-record(hidden, {
    map :: barrel_p2p_map:name(),
    entries = #{} :: #{Key :: binary() => Value :: binary()},
    %% whether a `show_hidden' message is pending
    is_scheduled = false :: boolean(),
    %% the entries that the current pass has not tried yet, and its start in monotonic milliseconds
    pass = none :: none | {maps:iterator(binary(), binary()), Started :: integer()}
}).

-opaque hidden() :: #hidden{}.

-define(PERIOD_MS, 5000).
%% Entries tried per message, which takes about a millisecond.
-define(BATCH, 500).
%% A pass over a million entries takes seconds. The pause after a pass is at least its duration times this factor.
-define(PAUSE_FACTOR, 20).

-spec new(barrel_p2p_map:name()) -> hidden().
new(Map) ->
    publish(#hidden{map = Map}).

%% @doc Hides an entry, or changes the value of a hidden one.
-spec add(Key :: binary(), Value :: binary(), hidden()) -> hidden().
add(Key, Value, #hidden{entries = Entries} = Hidden) ->
    schedule_retry(publish(Hidden#hidden{entries = Entries#{Key => Value}})).

%% @doc Drops an entry that was removed or has become visible.
-spec remove(Key :: binary(), hidden()) -> hidden().
remove(Key, #hidden{entries = Entries} = Hidden) when is_map_key(Key, Entries) ->
    publish(Hidden#hidden{entries = maps:remove(Key, Entries)});
remove(_Key, Hidden) ->
    Hidden.

%% @doc Drops all entries, before a replay.
-spec clear(hidden()) -> hidden().
clear(Hidden) ->
    publish(Hidden#hidden{entries = #{}}).

%% @doc Tries the next batch and returns the entries that now fit the atom budget. They stay hidden until
%% {@link remove/2} is called.
-spec next(hidden()) -> {[{Key :: binary(), Value :: binary()}], hidden()}.
next(#hidden{entries = Entries} = Hidden) when map_size(Entries) =:= 0 ->
    {[], Hidden#hidden{is_scheduled = false, pass = none}};
next(#hidden{entries = Entries, pass = none} = Hidden) ->
    next(Hidden#hidden{pass = {maps:iterator(Entries), now_ms()}});
next(#hidden{entries = Entries, pass = {Iterator, Started}} = Hidden) ->
    {Tried, Rest} = take(?BATCH, Iterator, []),
    Found = [
        Entry
     || {Key, Value} = Entry <- Tried,
        maps:find(Key, Entries) =:= {ok, Value},
        barrel_p2p_term:is_affordable(Key),
        barrel_p2p_term:is_affordable(Value)
    ],
    case Rest of
        none ->
            Pause = max(?PERIOD_MS, ?PAUSE_FACTOR * (now_ms() - Started)),
            _ = erlang:send_after(Pause, self(), show_hidden),
            {Found, Hidden#hidden{pass = none}};
        _ ->
            self() ! show_hidden,
            {Found, Hidden#hidden{pass = {Rest, Started}}}
    end.

take(0, Iterator, Taken) ->
    {Taken, Iterator};
take(Left, Iterator, Taken) ->
    case maps:next(Iterator) of
        {Key, Value, Next} -> take(Left - 1, Next, [{Key, Value} | Taken]);
        none -> {Taken, none}
    end.

schedule_retry(#hidden{is_scheduled = true} = Hidden) ->
    Hidden;
schedule_retry(Hidden) ->
    _ = erlang:send_after(?PERIOD_MS, self(), show_hidden),
    Hidden#hidden{is_scheduled = true}.

publish(#hidden{map = Map, entries = Entries} = Hidden) ->
    ok = barrel_p2p_map_sup:set_hidden(Map, map_size(Entries)),
    Hidden.

now_ms() ->
    erlang:monotonic_time(millisecond).
