%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Hidden entries: services, memberships and map entries of other nodes that need more new atoms than
%%% `max_remote_atoms' still allows.
%%%
%%% The services, each scope and each map have a table, which holds the entries encoded. Its writer retries them, all at
%%% once with {@link affordable/1}, or in batches with {@link schedule/2} and {@link next/2}. These return the entries
%%% that now fit the atom budget, ordered by id. An entry stays hidden until the writer removes it.
-module(barrel_p2p_hidden).

%% API
-export([new/0, new/1, add/3, remove/2, remove_matching/2, ids/1, count/1, affordable/1, schedule/2, next/2]).

-export_type([table/0, timer/0]).

-type table() :: ets:table().
-type entry() :: {Id :: term(), EncodedTerms :: [binary()]}.
%% `undefined' while no retry is pending.
-type timer() :: reference() | undefined.
%% The start of a pass, or its continuation and its start in monotonic milliseconds.
-type step() :: retry_hidden | {retry_hidden, Continuation :: term(), Started :: integer()}.

-define(PERIOD_MS, 5000).
%% Entries tried per message, which takes about a millisecond.
-define(BATCH, 500).
%% A pass over a million entries takes seconds. The pause after a pass is at least its duration times this factor.
-define(PAUSE_FACTOR, 20).

%% @doc Creates a table that the caller owns and writes.
-spec new() -> table().
new() ->
    ets:new(?MODULE, [ordered_set]).

%% @doc Creates a named table, which another process than its owner may write.
-spec new(atom()) -> table().
new(Name) ->
    ets:new(Name, [ordered_set, named_table, public]).

%% @doc Hides an entry, or changes a hidden one.
-spec add(table(), Id :: term(), EncodedTerms :: [binary()]) -> ok.
add(Table, Id, Terms) ->
    true = ets:insert(Table, {Id, Terms}),
    ok.

%% @doc Drops an entry that was removed or has become visible.
-spec remove(table(), Id :: term()) -> ok.
remove(Table, Id) ->
    true = ets:delete(Table, Id),
    ok.

%% @doc Drops the entries whose id matches an ETS pattern.
-spec remove_matching(table(), Pattern :: ets:match_pattern()) -> ok.
remove_matching(Table, Pattern) ->
    true = ets:match_delete(Table, {Pattern, '_'}),
    ok.

%% @doc Returns the ids of all entries.
-spec ids(table()) -> [term()].
ids(Table) ->
    ets:select(Table, [{{'$1', '_'}, [], ['$1']}]).

%% @doc Returns the number of entries, or 0 if the table has ended with its owner. Any process may call this.
-spec count(table()) -> non_neg_integer().
count(Table) ->
    barrel_p2p_ets:size(Table).

%% @doc Tries all entries.
-spec affordable(table()) -> [entry()].
affordable(Table) ->
    lists:filter(fun is_affordable/1, ets:tab2list(Table)).

%% @doc Starts a timer if there are entries and none runs. The caller passes `Step' of the message
%% `{timeout, Timer, Step}' to {@link next/2}.
-spec schedule(table(), timer()) -> timer().
schedule(Table, undefined) -> start_timer(Table, ?PERIOD_MS);
schedule(_Table, Timer) -> Timer.

%% @doc Tries the next batch, and returns the timer of the following step.
-spec next(table(), step()) -> {[entry()], timer()}.
next(Table, retry_hidden) ->
    Started = barrel_p2p_time:now_ms(),
    continue(Table, ets:match_object(Table, '_', ?BATCH), Started);
next(Table, {retry_hidden, Continuation, Started}) ->
    continue(Table, ets:match_object(Continuation), Started).

continue(_Table, {Entries, Continuation}, Started) ->
    Timer = make_ref(),
    self() ! {timeout, Timer, {retry_hidden, Continuation, Started}},
    {lists:filter(fun is_affordable/1, Entries), Timer};
continue(Table, '$end_of_table', Started) ->
    {[], start_timer(Table, max(?PERIOD_MS, ?PAUSE_FACTOR * (barrel_p2p_time:now_ms() - Started)))}.

start_timer(Table, Ms) ->
    case count(Table) of
        0 -> undefined;
        _ -> erlang:start_timer(Ms, self(), retry_hidden)
    end.

is_affordable({_Id, Terms}) ->
    lists:all(fun barrel_p2p_term:is_affordable/1, Terms).
