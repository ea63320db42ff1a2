%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Decides which requests to a store are sent together (group commit). Runs in the server that collects
%%% them, which sends the batches and passes on the messages `{barrel_p2p_group_commit, _}'.
%%%
%%% Only the requests of one <em>lane</em> can share a batch:
%%%
%%% <pre>
%%% idle --- a request ---> sending --- has ended, with many callers ---> gathering
%%%   ^                      |    ^                                           |
%%%   +--- nothing waits ----+    +-- as many wait again, or a delay is over -+
%%% </pre>
%%%
%%% While a lane has few callers, each request goes at once. Otherwise it joins the next batch. That also goes
%%% when it is full, or when the last one is overdue, so several can be on their way. No request joins a batch
%%% that has been sent, so a read sees each write that ended before it began.
%%%
%%% The delay begins with the first request that waits, because callers on other nodes need some time to return.
-module(barrel_p2p_group_commit).

%% API
-export([add/4, handle_message/2]).

-export_type([lanes/0, message/0, batch/0]).

-record(lane, {
    phase = idle :: idle | sending | {gathering, Expected :: pos_integer()},
    %% the size of each batch on its way, by its tag
    sent = #{} :: #{reference() => pos_integer()},
    %% unless idle: the tag of the last batch, and the timer at which the next one is due
    tag :: reference() | undefined,
    timer :: reference() | undefined,
    %% the next batch, newest first
    waiting = [] :: [Request :: term()],
    count = 0 :: non_neg_integer(),
    bytes = 0 :: non_neg_integer()
}).

%% The lanes that are not idle.
-type lanes() :: #{Id :: term() => #lane{}}.
-type message() :: {?MODULE, {ended | due, Id :: term(), Tag :: reference()}}.
%% The server must get `Ended' before the callers get their results. So none waits for its own batch.
-type batch() :: {Id :: term(), Requests :: [term(), ...], Ended :: message()}.

%% A batch ends with the request that reaches this size. The overhead of each also limits their number.
-define(BATCH_BYTES, (256 bsl 10)).
-define(REQUEST_BYTES, 256).
%% The longest wait for the batch of other keys, as on a slow disk or a connection that hangs.
-define(OVERDUE_MS, 20).
%% Like `commit_siblings' and `commit_delay' of PostgreSQL. Fewer callers would only take turns.
%% Without the delay, more would form two halves that do so, and need twice the batches.
-define(SIBLINGS, 5).
-define(DELAY_MS, 1).

%% @doc Adds a request to a lane. Returns the batch that must be sent now.
-spec add(Id :: term(), Request :: term(), Bytes :: non_neg_integer(), lanes()) -> {batch() | none, lanes()}.
add(Id, Request, Bytes, Lanes) ->
    #lane{waiting = Waiting, count = Count, bytes = Before} = Found = maps:get(Id, Lanes, #lane{}),
    Lane = Found#lane{waiting = [Request | Waiting], count = Count + 1, bytes = Before + ?REQUEST_BYTES + Bytes},
    case {count_callers(Lane) < ?SIBLINGS, is_due(Lane)} of
        {true, _} -> start_batch(Id, Lane, Lanes);
        {false, true} -> advance(Id, Lane, Lanes);
        {false, false} -> {none, Lanes#{Id => maybe_begin_delay(Id, Lane)}}
    end.

maybe_begin_delay(Id, #lane{phase = {gathering, _}, count = 1} = Lane) -> set_timer(?DELAY_MS, Id, Lane);
maybe_begin_delay(_Id, Lane) -> Lane.

%% @doc Applies the end of a batch, or a timer. Returns the batch that must be sent now.
-spec handle_message(message(), lanes()) -> {batch() | none, lanes()}.
handle_message({?MODULE, {Event, Id, Tag}}, Lanes) ->
    case Lanes of
        #{Id := #lane{tag = Tag} = Lane} -> handle_event(Event, Id, Lane, Lanes);
        #{Id := #lane{sent = Sent} = Lane} -> {none, Lanes#{Id := Lane#lane{sent = maps:remove(Tag, Sent)}}};
        #{} -> {none, Lanes}
    end.

%% The callers of a batch that has ended are expected to come again.
handle_event(Event, Id, #lane{phase = Phase} = Lane, Lanes) ->
    case {Event, Phase, count_callers(Lane)} of
        {ended, sending, Callers} when Callers >= ?SIBLINGS ->
            {none, Lanes#{Id := begin_gathering(Id, Lane#lane{phase = {gathering, Callers}})}};
        _FewOrDue ->
            advance(Id, Lane, Lanes)
    end.

begin_gathering(Id, #lane{waiting = []} = Lane) -> set_timer(?OVERDUE_MS, Id, Lane);
begin_gathering(Id, Lane) -> set_timer(?DELAY_MS, Id, Lane).

count_callers(#lane{phase = {gathering, Expected}}) -> Expected;
count_callers(#lane{sent = Sent, count = Count}) -> Count + lists:sum(maps:values(Sent)).

is_due(#lane{phase = {gathering, Count}, count = Count}) -> true;
is_due(#lane{bytes = Bytes}) -> Bytes >= ?BATCH_BYTES.

%% Forgets the earlier batches, which may never end.
advance(Id, Lane, Lanes) ->
    start_batch(Id, Lane#lane{sent = #{}}, Lanes).

start_batch(Id, #lane{waiting = []} = Lane, Lanes) ->
    ok = cancel_timer(Lane),
    {none, maps:remove(Id, Lanes)};
start_batch(Id, #lane{sent = Sent, waiting = Waiting, count = Count} = Lane, Lanes) ->
    ok = cancel_timer(Lane),
    Tag = make_ref(),
    Sending = #lane{phase = sending, sent = Sent#{Tag => Count}, tag = Tag, timer = start_timer(?OVERDUE_MS, Id, Tag)},
    {{Id, lists:reverse(Waiting), {?MODULE, {ended, Id, Tag}}}, Lanes#{Id => Sending}}.

set_timer(Ms, Id, #lane{tag = Tag} = Lane) ->
    ok = cancel_timer(Lane),
    Lane#lane{timer = start_timer(Ms, Id, Tag)}.

start_timer(Ms, Id, Tag) ->
    erlang:send_after(Ms, self(), {?MODULE, {due, Id, Tag}}).

cancel_timer(#lane{phase = idle}) -> ok;
cancel_timer(#lane{timer = Timer}) -> erlang:cancel_timer(Timer, [{info, false}]).
