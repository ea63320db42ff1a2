%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The ETS table of a map: decodes and validates entries, writes the rows, and notifies subscribers of
%%% each change. The functions run in the process of the map.
-module(barrel_p2p_map_table).

%% API: entries
-export([new/4, put_entry/3, remove_entry/2, apply_write/2, retry_hidden/3, add_validated/2, forget_validated/2]).
%% API: keys with several encodings
-export([is_canonical/1, encodings/2, take_undecided/2, sort/2]).
%% API: replays
-export([begin_replay/2, rows/1, unreported_keys/1, find_unreported/2, delete_unreported/2, finish_replay/1]).
%% API: subscribers
-export([subscribe/2, unsubscribe/2]).

-export_type([table/0]).

-type write() :: barrel_p2p_map_server:write().

-record(table, {
    name :: barrel_p2p_map:name(),
    id :: non_neg_integer(),
    ets :: ets:table(),
    options :: barrel_p2p_map:options(),
    %% the epoch of the last replay, and the keys of the table that it has not reported
    replay = 0 :: non_neg_integer(),
    unreported = #{} :: #{barrel_p2p_map:key() => []},
    %% local writes in flight; their values need no second validation
    validated = #{} :: #{Key :: binary() => Value :: binary()},
    %% entries with a non-canonical key encoding, and entries that exceed the atom budget
    keys = barrel_p2p_map_keys:new() :: barrel_p2p_map_keys:keys(),
    hidden :: barrel_p2p_hidden:table(),
    hidden_timer :: barrel_p2p_hidden:timer(),
    subscribers :: barrel_p2p_subscribers:subscribers([])
}).

-opaque table() :: #table{}.

%%%===================================================================
%%% Entries
%%%===================================================================

%% @doc Takes over the rows and the subscribers that an earlier process of the map may have left.
-spec new(barrel_p2p_map:name(), Id :: non_neg_integer(), ets:table(), barrel_p2p_map:options()) -> table().
new(Name, Id, Ets, Options) ->
    Hidden = barrel_p2p_hidden:new(),
    ok = barrel_p2p_map_sup:set_hidden(Name, Hidden),
    Add = fun(Pid, Acc) -> barrel_p2p_subscribers:put(Pid, [], Acc) end,
    Subscribers = lists:foldl(Add, barrel_p2p_subscribers:new(), barrel_p2p_map_sup:subscribers(Name)),
    #table{name = Name, id = Id, ets = Ets, options = Options, hidden = Hidden, subscribers = Subscribers}.

%% @doc Applies an entry of the gossip node, or keeps it hidden if it exceeds the atom budget.
-spec put_entry(Key :: binary(), Value :: binary(), table()) -> table().
put_entry(Key, Value, #table{replay = Replay, keys = Keys} = Table) ->
    case {barrel_p2p_canonical:decode(Key), barrel_p2p_term:decode(Value)} of
        {{error, too_many_atoms}, _} ->
            hide(Key, Value, Table);
        {{error, _}, _} ->
            Table;
        {{ok, K, Canonical}, Decoded} ->
            Shown =
                case Decoded of
                    {ok, V} -> validate(K, V, Key, Value, Table);
                    {error, _} -> none
                end,
            Entry = {K, encoding(Key, Canonical)},
            {Outcome, Next} = barrel_p2p_map_keys:put(Entry, Shown, visible_value(Entry, Table), Replay, Keys),
            Updated = update_row(K, Outcome, Table#table{keys = Next}),
            case Decoded of
                {error, too_many_atoms} -> hide(Key, Value, Updated);
                _ -> unhide(Key, Updated)
            end
    end.

%% @doc Applies a removal of the gossip node.
-spec remove_entry(Key :: binary(), table()) -> table().
remove_entry(Key, #table{keys = Keys} = Table) ->
    case barrel_p2p_canonical:decode(Key) of
        {ok, K, Canonical} ->
            Entry = {K, encoding(Key, Canonical)},
            {Outcome, Next} = barrel_p2p_map_keys:remove(Entry, visible_value(Entry, Table), Keys),
            update_row(K, Outcome, unhide(Key, Table#table{keys = Next}));
        {error, _} ->
            unhide(Key, Table)
    end.

%% @doc Applies a write of this node, which its caller has validated.
%% The table must be {@link is_canonical/1. canonical}.
-spec apply_write(write(), table()) -> table().
apply_write({put, Key, Value}, Table) ->
    insert_row(binary_to_term(Key), binary_to_term(Value), unhide(Key, Table));
apply_write({remove, Key, _Mode}, Table) ->
    delete_row(binary_to_term(Key), unhide(Key, Table)).

%% @doc Handles the message `{timeout, Timer, Step}' of {@link barrel_p2p_hidden}.
-spec retry_hidden(reference(), Step :: term(), table()) -> table().
retry_hidden(Timer, Step, #table{hidden = Hidden, hidden_timer = Timer} = Table) ->
    {Entries, Next} = barrel_p2p_hidden:next(Hidden, Step),
    Show = fun({Key, [Key, Value]}, Acc) -> put_entry(Key, Value, Acc) end,
    lists:foldl(Show, Table#table{hidden_timer = Next}, Entries);
retry_hidden(_OtherTimer, _Step, Table) ->
    Table.

%% @doc Has the validator skip the entry that a write of this node will cause.
-spec add_validated(write(), table()) -> table().
add_validated({put, Key, Value}, #table{validated = Validated} = Table) ->
    Table#table{validated = Validated#{Key => Value}}.

%% @doc Undoes {@link add_validated/2}, unless a later write of the key is in flight.
-spec forget_validated(write(), table()) -> table().
forget_validated({put, Key, Value}, #table{validated = Validated} = Table) when map_get(Key, Validated) =:= Value ->
    Table#table{validated = maps:remove(Key, Validated)};
forget_validated(_Write, Table) ->
    Table.

%%%===================================================================
%%% Keys with several encodings
%%%===================================================================

%% @doc Whether each key has only its canonical entry.
-spec is_canonical(table()) -> boolean().
is_canonical(#table{keys = Keys}) ->
    barrel_p2p_map_keys:is_empty(Keys).

%% @doc See {@link barrel_p2p_map_keys:encodings/2}. `Key' was encoded on this node.
-spec encodings(Key :: binary(), table()) -> [barrel_p2p_map_keys:encoding()].
encodings(Key, #table{keys = Keys} = Table) ->
    case is_canonical(Table) of
        true -> [];
        false -> barrel_p2p_map_keys:encodings(binary_to_term(Key), Keys)
    end.

%% @doc See {@link barrel_p2p_map_keys:take_undecided/2}.
-spec take_undecided(Max :: pos_integer(), table()) -> {[binary(), ...], table()} | none.
take_undecided(Max, #table{keys = Keys} = Table) ->
    case barrel_p2p_map_keys:take_undecided(Max, Keys) of
        {[], _} -> none;
        {Entries, Asked} -> {Entries, Table#table{keys = Asked}}
    end.

%% @doc Applies the result of `map_sort'.
-spec sort(Sorted :: [binary()], table()) -> table().
sort(Sorted, #table{keys = Keys} = Table) ->
    {Changes, Next} = barrel_p2p_map_keys:sort(Sorted, Keys),
    update_rows(Changes, Table#table{keys = Next}).

%%%===================================================================
%%% Replays
%%%===================================================================

%% @doc Marks all rows as unreported. The replay reports the hidden entries again too.
-spec begin_replay(Epoch :: non_neg_integer(), table()) -> table().
begin_replay(Epoch, #table{ets = Ets, hidden = Hidden} = Table) ->
    ok = barrel_p2p_hidden:remove_matching(Hidden, '_'),
    Keys = ets:select(Ets, [{{'$1', '_'}, [], ['$1']}]),
    Table#table{replay = Epoch, unreported = maps:from_keys(Keys, [])}.

-spec rows(table()) -> barrel_p2p_map_life:rows().
rows(#table{unreported = Unreported}) when map_size(Unreported) =:= 0 -> all_reported;
rows(#table{}) -> unreported.

-spec unreported_keys(table()) -> [barrel_p2p_map:key()].
unreported_keys(#table{unreported = Unreported}) ->
    maps:keys(Unreported).

%% @doc Returns the value of a row that the replay has not reported.
-spec find_unreported(barrel_p2p_map:key(), table()) -> {ok, barrel_p2p_map:value()} | none.
find_unreported(Key, #table{unreported = Unreported} = Table) when is_map_key(Key, Unreported) ->
    find_row(Key, Table);
find_unreported(_Key, _Table) ->
    none.

%% @doc Deletes a row, unless the replay has reported it.
-spec delete_unreported(barrel_p2p_map:key(), table()) -> table().
delete_unreported(Key, #table{unreported = Unreported} = Table) when is_map_key(Key, Unreported) ->
    delete_row(Key, Table);
delete_unreported(_Key, Table) ->
    Table.

%% @doc Deletes the rows and encodings that the replay has not reported.
-spec finish_replay(table()) -> table().
finish_replay(#table{replay = Replay, keys = Keys} = Table) ->
    {Changes, Confirmed} = barrel_p2p_map_keys:finish_replay(Replay, Keys),
    Updated = update_rows(Changes, Table#table{keys = Confirmed, unreported = #{}}),
    lists:foldl(fun delete_row/2, Updated, unreported_keys(Table)).

%%%===================================================================
%%% Subscribers
%%%===================================================================

-spec subscribe(pid(), table()) -> table().
subscribe(Pid, #table{name = Name, subscribers = Subscribers} = Table) ->
    Added = barrel_p2p_subscribers:put(Pid, [], Subscribers),
    ok = barrel_p2p_map_sup:add_subscriber(Name, Pid),
    Table#table{subscribers = Added}.

-spec unsubscribe(pid(), table()) -> table().
unsubscribe(Pid, #table{name = Name, subscribers = Subscribers} = Table) ->
    ok = barrel_p2p_map_sup:remove_subscriber(Name, Pid),
    Table#table{subscribers = barrel_p2p_subscribers:remove(Pid, Subscribers)}.

%%%===================================================================
%%% Internal
%%%===================================================================

hide(Key, Value, #table{hidden = Hidden, hidden_timer = Timer} = Table) ->
    ok = barrel_p2p_hidden:add(Hidden, Key, [Key, Value]),
    Table#table{hidden_timer = barrel_p2p_hidden:schedule(Hidden, Timer)}.

%% The timer runs while there are hidden entries.
unhide(_Key, #table{hidden_timer = undefined} = Table) ->
    Table;
unhide(Key, #table{hidden = Hidden} = Table) ->
    ok = barrel_p2p_hidden:remove(Hidden, Key),
    Table.

encoding(Key, Key) -> canonical;
encoding(Key, _Canonical) -> Key.

%% The visible value of a key, or `stale' if the replay has not reported it. Not needed for a canonical entry.
visible_value({_Key, canonical}, _Table) ->
    none;
visible_value({Key, _}, Table) ->
    case find_unreported(Key, Table) of
        {ok, _} -> stale;
        none -> find_row(Key, Table)
    end.

%% Skips the validator for a local write (validated by the caller) and for a value that is already visible.
validate(_K, V, _Key, _Value, #table{options = Options}) when not is_map_key(validator, Options) ->
    {ok, V};
validate(K, V, Key, Value, #table{id = Map, options = Options, validated = Validated} = Table) ->
    IsValidated = maps:find(Key, Validated) =:= {ok, Value} orelse find_row(K, Table) =:= {ok, V},
    case IsValidated orelse barrel_p2p_map_settings:is_valid(Options, V) of
        true ->
            {ok, V};
        false ->
            Reject = fun(Node) -> barrel_p2p_nif:map_reject(Node, Map, Key, Value) end,
            ok = barrel_p2p_gossip:run_async(Reject),
            none
    end.

find_row(Key, #table{ets = Ets}) ->
    case ets:lookup(Ets, Key) of
        [{_, Value}] -> {ok, Value};
        [] -> none
    end.

update_row(Key, {ok, Value}, Table) -> insert_row(Key, Value, Table);
update_row(Key, none, Table) -> delete_row(Key, Table);
update_row(Key, undecided, Table) -> mark_reported(Key, Table).

update_rows(Changes, Table) ->
    lists:foldl(fun({Key, Outcome}, Acc) -> update_row(Key, Outcome, Acc) end, Table, Changes).

%% Only a subscriber can tell whether an equal value was written again.
insert_row(Key, Value, #table{ets = Ets, subscribers = Subscribers} = Table) ->
    case barrel_p2p_subscribers:count(Subscribers) > 0 andalso ets:lookup(Ets, Key) of
        [{_, Value}] ->
            ok;
        _ ->
            true = ets:insert(Ets, {Key, Value}),
            notify({put, Key, Value}, Table)
    end,
    mark_reported(Key, Table).

delete_row(Key, #table{ets = Ets} = Table) ->
    case ets:take(Ets, Key) of
        [] -> ok;
        [_] -> notify({remove, Key}, Table)
    end,
    mark_reported(Key, Table).

mark_reported(Key, #table{unreported = Unreported} = Table) when is_map_key(Key, Unreported) ->
    Table#table{unreported = maps:remove(Key, Unreported)};
mark_reported(_Key, Table) ->
    Table.

notify(Event, #table{name = Name, subscribers = Subscribers}) ->
    barrel_p2p_subscribers:send({barrel_p2p_map, Name, Event}, Subscribers).
