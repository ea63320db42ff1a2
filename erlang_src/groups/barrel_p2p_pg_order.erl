%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Restores the order in which another node made its joins and leaves. Runs in the scope's process; times are
%%% monotonic milliseconds.
%%%
%%% The registry replicates entries, not changes: it reorders them, and omits an entry that was removed at once. So a
%%% scope numbers its changes consecutively. The number of a join is that of its entry. A leave replaces the entry with a
%%% <em>leave note</em>, which has its own number and the membership, and is removed later.
%%%
%%% A change waits for those before it, but only for a limited time, because a missing one may never arrive. The withdrawn
%%% memberships of a draining node are not reported to monitors, so their changes never wait.
-module(barrel_p2p_pg_order).

%% API
-export([first_number/0, leave_note/2, is_note/2, new/0, apply_next/4, apply_update/3, handle_timeout/2, deadline/1]).

-export_type([order/0, event/0, update/0]).

-type id() :: barrel_p2p_entries:id().
%% `leave' stands for a leave note. After `remove' the process may still be a member on its node.
-type event() :: barrel_p2p_entries:event() | {leave, node(), id()}.
-type update() :: barrel_p2p_entries:update() | {events, [event()]}.

%% The changes of one node.
-record(log, {
    %% the number of the next change to report
    next :: id(),
    waiting = #{} :: #{id() => event()},
    %% when the waiting changes are reported despite the gap
    deadline = infinity :: integer() | infinity,
    %% the log began in this update, so its earlier changes are not awaited
    new = true :: boolean()
}).

-opaque order() :: #{node() => #log{}}.

%% The broadcast tree repairs a lost batch within this time.
-define(GAP_MS, 1000).
%% A number this far from the expected one belongs to another run of the node.
-define(MAX_DISTANCE, (1 bsl 44)).
%% Bounds the memory of the changes of one node that wait.
-define(MAX_WAITING, 65536).
%% How the external term format begins a tuple of three. A membership has two elements.
-define(NOTE_PREFIX, 131, 104, 3).

%% @doc Returns a random number from which a scope counts. Numbers below 2^59 are small integers,
%% which are cheaper as keys.
-spec first_number() -> id().
first_number() ->
    {Number, _} = rand:uniform_s((1 bsl 59) - ?MAX_DISTANCE, rand:seed_s(exsss)),
    Number.

%% @doc Returns the value that replaces a membership. The membership stays encoded, so a note creates no atoms.
-spec leave_note(Number :: id(), Membership :: {barrel_p2p_pg:group(), pid()}) -> term().
leave_note(Number, Membership) ->
    {left, Number, barrel_p2p_term:encode(Membership)}.

%% @doc Whether the value of an entry is a leave note.
-spec is_note(id(), Value :: binary()) -> boolean().
is_note(Id, Value) ->
    parse_note(join_number(Id), Value) =/= error.

%% @doc Returns the state without changes.
-spec new() -> order().
new() ->
    #{}.

%% @doc Applies a join or a leave only if it is the next change to report, and returns the changes
%% that are then due. A run of a node begins with any join.
-spec apply_next(Now :: integer(), Number :: id(), event(), order()) -> {[event()], order()} | not_next.
apply_next(Now, Number, Event, Order) ->
    Node = element(2, Event),
    Id = element(3, Event),
    Log = find_log(Node, Id, Order),
    case is_next(Number, Id, Log) of
        true ->
            Added = add_change({Number, Event}, {[], Log}),
            {Due, Stored} = store(Node, finish_log(Now, Added), Order),
            {lists:reverse(Due), Stored};
        false ->
            not_next
    end.

is_next(Number, Id, #log{new = true}) -> Number =:= Id;
is_next(Number, _Id, #log{next = Next}) -> Number =:= Next.

%% @doc Returns an update that has the changes that are due, in their order, and no notes.
-spec apply_update(Now :: integer(), barrel_p2p_entries:update(), order()) -> {update(), order()}.
apply_update(Now, {snapshot, Entries}, _Order) ->
    {_, Order} = apply_update(Now, {events, [{put, Node, Id, Value} || {Node, Id, Value} <- Entries]}, new()),
    {{snapshot, [Entry || {_, Id, Value} = Entry <- Entries, not is_note(Id, Value)]}, Order};
apply_update(Now, {events, Events}, Order) ->
    finish(Now, lists:foldl(fun apply_event/2, {[], Order}, Events)).

%% @doc Returns the changes that have waited until the {@link deadline/1}.
-spec handle_timeout(Now :: integer(), order()) -> {update(), order()}.
handle_timeout(Now, Order) ->
    finish(Now, {[], Order}).

%% @doc Returns when {@link handle_timeout/2} must be called.
-spec deadline(order()) -> integer() | infinity.
deadline(Order) ->
    lists:min([infinity | [Deadline || #log{deadline = Deadline} <- maps:values(Order)]]).

%%%===================================================================
%%% Internal. `Due' has the events to report, newest first.
%%%===================================================================

apply_event({put, Node, Id, Value} = Put, {Due, Order}) ->
    case barrel_p2p_entries:from_withdrawn(Id) of
        error ->
            apply_put(Put, Due, Order);
        {ok, _} ->
            case is_note(Id, Value) of
                true -> {[{leave, Node, Id} | Due], Order};
                false -> {[Put | Due], Order}
            end
    end;
%% A removal has no number: a note has expired, or the node is unreachable, drains or has ended its drain. In the
%% last case the join must not wait any longer, or publishers would miss the member meanwhile.
apply_event({remove, Node, Id} = Remove, {Due, Order}) ->
    Number = join_number(Id),
    case Order of
        #{Node := #log{waiting = #{Number := _}} = Log} ->
            {Earlier, Flushed} = flush({Due, Log}),
            {[Remove | Earlier], Order#{Node := Flushed}};
        _ ->
            {[Remove | Due], Order}
    end;
apply_event({broadcast, _}, Unchanged) ->
    Unchanged.

apply_put({put, Node, Id, Value} = Put, Due, Order) ->
    Log = find_log(Node, Id, Order),
    Changes =
        case parse_note(Id, Value) of
            {ok, Number, Membership} when Id >= Log#log.next ->
                [{Id, {put, Node, Id, Membership}}, {Number, {leave, Node, Id}}];
            {ok, Number, _} ->
                [{Number, {leave, Node, Id}}];
            error ->
                [{Id, Put}]
        end,
    store(Node, lists:foldl(fun add_change/2, {Due, Log}, Changes), Order).

join_number(Id) ->
    case barrel_p2p_entries:from_withdrawn(Id) of
        {ok, Number} -> Number;
        error -> Id
    end.

parse_note(Id, <<?NOTE_PREFIX, _/binary>> = Value) ->
    case barrel_p2p_term:decode(Value) of
        {ok, {left, Number, Membership}} when is_integer(Number), Number > Id, Number < 1 bsl 64, is_binary(Membership) ->
            {ok, Number, Membership};
        _ ->
            error
    end;
parse_note(_Id, _Membership) ->
    error.

%% A new log expects no number, so all its changes wait until the end of the update.
find_log(Node, Id, Order) ->
    case Order of
        #{Node := #log{new = true} = Log} -> Log;
        #{Node := #log{next = Next} = Log} when abs(Id - Next) < ?MAX_DISTANCE -> Log;
        #{Node := Log} -> Log#log{next = 0, new = true};
        _ -> #log{next = 0}
    end.

%% The logs of former members are dropped when one is added.
store(Node, {Due, Log}, Order) when is_map_key(Node, Order) ->
    {Due, Order#{Node := Log}};
store(Node, {Due, Log}, Order) ->
    IsNeeded = fun(Other, #log{waiting = Waiting}) -> map_size(Waiting) > 0 orelse barrel_p2p_directory:lookup(Other) =/= {error, not_found} end,
    {Due, (maps:filter(IsNeeded, Order))#{Node => Log}}.

add_change({Number, Event}, {Due, #log{next = Next} = Log}) when Number < Next ->
    {[Event | Due], Log};
add_change({Next, Event}, {Due, #log{next = Next} = Log}) ->
    take_consecutive([Event | Due], Log#log{next = Next + 1, deadline = infinity});
add_change({Number, Event}, {Due, #log{waiting = Waiting} = Log}) when map_size(Waiting) >= ?MAX_WAITING ->
    flush({Due, Log#log{waiting = Waiting#{Number => Event}}});
add_change({Number, Event}, {Due, #log{waiting = Waiting} = Log}) ->
    {Due, Log#log{waiting = Waiting#{Number => Event}}}.

take_consecutive(Due, #log{next = Next, waiting = Waiting} = Log) ->
    case maps:take(Next, Waiting) of
        {Event, Rest} -> take_consecutive([Event | Due], Log#log{next = Next + 1, waiting = Rest, deadline = infinity});
        error -> {Due, Log}
    end.

flush({Due, #log{waiting = Waiting} = Log}) when map_size(Waiting) =:= 0 ->
    {Due, Log#log{new = false}};
flush({Due, #log{waiting = Waiting}}) ->
    {Numbers, Events} = lists:unzip(lists:keysort(1, maps:to_list(Waiting))),
    {lists:reverse(Events, Due), #log{next = lists:last(Numbers) + 1, new = false}}.

finish(Now, {Events, Before}) ->
    Finish = fun(Node, Log, {Due, Order}) ->
        case finish_log(Now, {Due, Log}) of
            {_, Log} -> {Due, Order};
            {AllDue, Finished} -> {AllDue, Order#{Node := Finished}}
        end
    end,
    {Due, Order} = maps:fold(Finish, {Events, Before}, Before),
    {{events, lists:reverse(Due)}, Order}.

finish_log(Now, {Due, #log{new = New, deadline = Deadline} = Log}) when New; Deadline =< Now ->
    flush({Due, Log});
finish_log(Now, {Due, #log{waiting = Waiting, deadline = infinity} = Log}) when map_size(Waiting) > 0 ->
    {Due, Log#log{deadline = Now + ?GAP_MS}};
finish_log(_Now, Unchanged) ->
    Unchanged.
