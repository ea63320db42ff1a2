%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The state that a partition of entities hands over. Nodes of different versions exchange it.
%%% The functions run in the caller.
-module(barrel_p2p_entity_parcel).

%% API
-export([pack/4, collect_states/2, open/2, decode/1]).

-export_type([parcel/0, states/0]).

-type key() :: barrel_p2p_entity:key().
-type spec() :: barrel_p2p_entity_spec:spec().
-type states() :: #{key() => barrel_p2p_entity_saver:saved()}.
-type parcel() :: #{
    origin := barrel_p2p_entity_trials:origin(),
    store := Id :: term(),
    states := states(),
    keys := #{key() => barrel_p2p_entity_key:exported()},
    sample := [key()],
    deleted := [Hash :: non_neg_integer()],
    has_served => boolean(),
    %% after `open/2': the keys of which one must start, if there are any
    candidates => #{key() => used | running}
}.

-define(FORMAT, {entities, 1}).

%% @doc Returns the term to hand over. No key may have a process.
-spec pack(Keys, Asleep :: states(), Notes, spec()) -> {Format :: term(), parcel()} when
    Keys :: #{key() => barrel_p2p_entity_key:life()},
    Notes :: #{sample | deleted := list(), has_served => boolean()}.
pack(Keys, Asleep, Notes, Spec) ->
    {?FORMAT, Notes#{
        origin => {node(), map_get(started_at, Spec)},
        store => identify_store(Spec),
        states => collect_states(Keys, Asleep),
        keys => maps:map(fun(_Key, Life) -> barrel_p2p_entity_key:export(Life) end, Keys)
    }}.

%% @doc Returns the states in `memory' that no process has.
-spec collect_states(#{key() => barrel_p2p_entity_key:life()}, Asleep :: states()) -> states().
collect_states(Keys, Asleep) ->
    maps:fold(fun add_state/3, Asleep, Keys).

add_state(Key, Life, States) ->
    case barrel_p2p_entity_key:saved(Life) of
        undefined -> States;
        Saved -> States#{Key => Saved}
    end.

%% @doc Reads the result of `take_over/0'. A change of the store is refused, because the keys would look
%% new, at the latest after a rollback.
-spec open(#{state => term(), _ => _}, spec()) ->
    {ok, parcel()} | {error, {store_changed, From :: term(), To :: term()} | not_a_state_of_entities}.
open(#{state := {?FORMAT, #{origin := {From, _} = Origin, store := Before} = Parcel}}, Spec) ->
    Store = identify_store(Spec),
    %% a test may start the entities again with another store
    IsEmptyRestart = From =:= node() andalso map_get(states, Parcel) =:= #{},
    case Before =:= Store orelse IsEmptyRestart of
        true ->
            {ok, choose_candidates(Parcel, Spec)};
        false ->
            ok = barrel_p2p_entity_trials:record(failed, Origin, Spec),
            {error, {store_changed, Before, Store}}
    end;
open(#{state := _}, _Spec) ->
    {error, not_a_state_of_entities};
open(#{}, Spec) ->
    open(#{state => pack(#{}, #{}, #{sample => [], deleted => []}, Spec)}, Spec).

%% @doc Returns the parcel in a kept state.
-spec decode(barrel_p2p_child_kept_state:kept()) -> {ok, parcel()} | error.
decode({_Ref, Bytes}) ->
    case binary_to_term(Bytes) of
        {?FORMAT, Parcel} -> {ok, Parcel};
        _ -> error
    end;
decode(undefined) ->
    error.

identify_store(#{store := Store, adapter := Adapter}) ->
    map_get(id, Adapter:traits(Store)).

choose_candidates(#{origin := Origin, sample := Sample} = Parcel, Spec) ->
    case {barrel_p2p_entity_trials:has_passed(Origin, Spec), select_keys(used, Parcel)} of
        {true, _} ->
            Parcel#{candidates => #{}};
        {false, Used} when map_size(Used) > 0 ->
            Parcel#{candidates => Used};
        {false, _} ->
            WithSample = add_running(lists:sublist(Sample, 1), Parcel),
            WithSample#{candidates => select_keys(running, WithSample)}
    end.

select_keys(Wanted, #{keys := Keys}) ->
    maps:from_keys([Key || {Key, {Status, _}} <- maps:to_list(Keys), Status =:= Wanted], Wanted).

add_running(Further, #{keys := Keys} = Parcel) ->
    Parcel#{keys := maps:merge(maps:from_keys(Further, {running, []}), Keys)}.
