%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Tracks the keys of a replicated map that have entries in a non-canonical encoding.
%%%
%%% The gossip node identifies an entry by the bytes of its key. If a key contains an Erlang map, stored data
%%% may have it in a different order than {@link barrel_p2p_canonical}, so one key can have several entries.
%%% Readers must see the value that was written last, but the gossip node reports changes in order of
%%% arrival. A key whose entries differ is therefore <em>undecided</em> until the gossip node has sorted them
%%% ({@link take_undecided/2}, {@link sort/2}). Until then readers see the previous value.
%%%
%%% Writing the value that an entry already has is not a change and does not make that entry the newest.
%%%
%%% All functions are pure. Keys with only a canonical entry use no memory here.
-module(barrel_p2p_map_keys).

%% API
-export([new/0, put/5, remove/3, take_undecided/2, sort/2, finish_replay/2, encodings/2, is_empty/1]).

-export_type([keys/0, encoding/0, visible/0]).

-record(keys, {
    %% the entries of each key, newest first once sorted; `Replay' is an epoch of barrel_p2p_map_life
    entries = #{} :: #{barrel_p2p_map:key() => [{encoding(), visible(), Replay :: non_neg_integer()}]},
    %% `asked': the entries have not changed since the sort was requested
    undecided = #{} :: #{barrel_p2p_map:key() => asked | changed}
}).

-opaque keys() :: #keys{}.
-type encoding() :: canonical | binary().
-type entry() :: {barrel_p2p_map:key(), encoding()}.
%% The visible value of an entry. `none': its value cannot be decoded or was rejected.
-type visible() :: {ok, barrel_p2p_map:value()} | none.
%% The new visible value of a key. `undecided': the previous value stays.
-type outcome() :: visible() | undecided.

-spec new() -> keys().
new() -> #keys{}.

%% @doc Sets the value of an entry. `Current' is the key's visible value, or `stale' if this replay has not
%% reported the key yet.
-spec put(entry(), visible(), Current :: visible() | stale, Replay :: non_neg_integer(), keys()) -> {outcome(), keys()}.
put({Key, canonical}, Shown, _Current, _Replay, #keys{entries = All} = Keys) when not is_map_key(Key, All) ->
    {Shown, Keys};
put({Key, Encoding}, Shown, Current, Replay, #keys{entries = All} = Keys) ->
    Entry = {Encoding, Shown, Replay},
    case {All, Current} of
        {#{Key := Entries}, _} -> resolve(Key, lists:keystore(Encoding, 1, Entries, Entry), Keys);
        {_, {ok, _}} -> resolve(Key, [{canonical, Current, Replay}, Entry], Keys);
        {_, none} -> resolve(Key, [Entry], Keys);
        {_, stale} -> {undecided, add_undecided(Key, [Entry], Keys)}
    end.

%% @doc Removes an entry. `Current' is as in {@link put/5}.
-spec remove(entry(), Current :: visible() | stale, keys()) -> {outcome(), keys()}.
remove({Key, Encoding}, Current, #keys{entries = All} = Keys) ->
    case All of
        #{Key := Entries} -> resolve_remaining(Key, lists:keydelete(Encoding, 1, Entries), Keys);
        _ when Encoding =:= canonical -> {none, Keys};
        _ when Current =:= stale -> {undecided, Keys};
        _ -> {Current, Keys}
    end.

%% @doc Returns all encodings of at most `Max' undecided keys, for `barrel_p2p_nif:map_sort/4'.
-spec take_undecided(Max :: pos_integer(), keys()) -> {[binary()], keys()}.
take_undecided(_Most, #keys{undecided = Undecided} = Keys) when map_size(Undecided) =:= 0 ->
    {[], Keys};
take_undecided(Max, #keys{entries = All, undecided = Undecided} = Keys) ->
    Taken = lists:sublist(maps:keys(Undecided), Max),
    Bytes = [bytes(Key, Encoding) || Key <- Taken, {Encoding, _, _} <- maps:get(Key, All)],
    {Bytes, Keys#keys{undecided = maps:merge(Undecided, maps:from_keys(Taken, asked))}}.

%% @doc Applies the result of `map_sort' (newest first) and returns the new visible value of each decided
%% key. A key that has changed since the request stays undecided.
-spec sort(Sorted :: [binary()], keys()) -> {[{barrel_p2p_map:key(), visible()}], keys()}.
sort(Sorted, #keys{entries = All, undecided = Undecided} = Keys) ->
    Ranks = maps:from_list(lists:zip(Sorted, lists:seq(1, length(Sorted)))),
    %% entries that the gossip node does not have sort last, because atoms compare greater than numbers
    Rank = fun(Key, {Encoding, _, _}) -> maps:get(bytes(Key, Encoding), Ranks, none) end,
    Decide = fun(Key, {Changes, Left}) ->
        Entries = lists:keysort(1, [{Rank(Key, Entry), Entry} || Entry <- maps:get(Key, All)]),
        {Shown, Next} = select_newest(Key, [Entry || {_, Entry} <- Entries], Left),
        {[{Key, Shown} | Changes], Next}
    end,
    lists:foldl(Decide, {[], Keys}, [Key || {Key, asked} <- maps:to_list(Undecided)]).

%% @doc Removes the entries that this replay did not report. Returns the outcome for each affected key.
-spec finish_replay(Replay :: non_neg_integer(), keys()) -> {[{barrel_p2p_map:key(), outcome()}], keys()}.
finish_replay(Replay, #keys{entries = All} = Keys) ->
    Update = fun(Key, Entries, {Changes, Left}) ->
        case [Entry || {_, _, Last} = Entry <- Entries, Last >= Replay] of
            Entries ->
                {Changes, Left};
            Confirmed ->
                {Outcome, Next} = resolve_remaining(Key, Confirmed, Left),
                {[{Key, Outcome} | Changes], Next}
        end
    end,
    maps:fold(Update, {[], Keys}, All).

%% @doc Returns the encodings of a key's entries, oldest first, or `[]' if it has only a canonical entry.
-spec encodings(barrel_p2p_map:key(), keys()) -> [encoding()].
encodings(Key, #keys{entries = All}) ->
    lists:reverse([Encoding || {Encoding, _, _} <- maps:get(Key, All, [])]).

%% @doc Whether no key has a non-canonical entry.
-spec is_empty(keys()) -> boolean().
is_empty(#keys{entries = All}) ->
    map_size(All) =:= 0.

%%%===================================================================
%%% Internal
%%%===================================================================

bytes(Key, canonical) -> barrel_p2p_canonical:encode(Key);
bytes(_Key, Bytes) -> Bytes.

%% After a change. No sort is needed if all entries have the same value.
resolve(Key, [{_, Shown, _} | Others] = Entries, Keys) ->
    case lists:all(fun({_, Other, _}) -> Other =:= Shown end, Others) of
        true -> select_newest(Key, Entries, Keys);
        false -> {undecided, add_undecided(Key, Entries, Keys)}
    end.

%% After a removal, which keeps the order of the remaining entries.
resolve_remaining(Key, [_ | _] = Entries, #keys{undecided = Undecided} = Keys) when is_map_key(Key, Undecided) ->
    resolve(Key, Entries, Keys);
resolve_remaining(Key, Entries, Keys) ->
    select_newest(Key, Entries, Keys).

add_undecided(Key, Entries, #keys{entries = All, undecided = Undecided} = Keys) ->
    Keys#keys{entries = All#{Key => Entries}, undecided = Undecided#{Key => changed}}.

select_newest(Key, Entries, #keys{entries = All, undecided = Undecided} = Keys) ->
    Decided = Keys#keys{undecided = maps:remove(Key, Undecided)},
    case Entries of
        [] -> {none, Decided#keys{entries = maps:remove(Key, All)}};
        [{canonical, Shown, _}] -> {Shown, Decided#keys{entries = maps:remove(Key, All)}};
        [{_, Shown, _} | _] -> {Shown, Decided#keys{entries = All#{Key => Entries}}}
    end.
