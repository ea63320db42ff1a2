%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The tenures as internal entries ({@link barrel_p2p_entries}). Runs in {@link barrel_p2p_ownership}.
%%%
%%% An entry has the tenures of one node in a block of neighbouring slots, so a handover sends only its block.
%%% It also marks the slots whose state that node salvages.
-module(barrel_p2p_child_tenure_entries).

%% API
-export([subscribe/1, apply_update/2, others/2, salvagers/2, nodes/1, publish/3]).
%% API: in any process
-export([holders/1]).

-export_type([entries/0]).

-type slot() :: barrel_p2p_child_slots:slot().
-type tenure() :: barrel_p2p_child_tenure:tenure().
-type published() :: {tenure() | undefined, IsSalvaging :: boolean()}.
-type block() :: {Digest :: binary(), Number :: non_neg_integer()}.

-record(entries, {
    subscription :: barrel_p2p_entries:subscription(),
    others = #{} :: #{slot() => barrel_p2p_child_tenure:others()},
    %% the tenures in each entry of another node
    remote = #{} :: #{{node(), barrel_p2p_entries:id()} => #{slot() => tenure()}},
    %% the salvages in each entry of another node that has any
    salvages = #{} :: #{{node(), barrel_p2p_entries:id()} => #{slot() => []}}
}).

-opaque entries() :: #entries{}.

-define(BLOCK, 32).
%% The keys of a tenure that an entry has by their names.
-define(COMMON_KEYS, [phase, fence, started, origin, sides]).
%% Marks a salvage, with or without a tenure. The previous release ignores this key.
-define(SALVAGE_KEY, 2).

%% @doc Subscribes the caller, with its own tenures.
-spec subscribe(Own :: #{slot() => tenure()}) -> entries().
subscribe(Own) ->
    Find = fun(Slot) -> {maps:get(Slot, Own, undefined), false} end,
    lists:foreach(fun({Slot, _}) -> write_holders(Slot, #{}) end, barrel_p2p_child_slots:list_holders()),
    Initial = [entry(Block, Find) || Block <- blocks(maps:keys(Own))],
    {ok, Subscription, _Monitor} = barrel_p2p_entries:subscribe(barrel_p2p_entries:space(tenures, <<>>), Initial),
    #entries{subscription = Subscription}.

%% @doc Returns the tenures of a slot on other nodes.
-spec others(slot(), entries()) -> barrel_p2p_child_tenure:others().
others(Slot, #entries{others = Others}) ->
    maps:get(Slot, Others, #{}).

%% @doc Returns the other nodes that salvage a state of a slot.
-spec salvagers(slot(), entries()) -> [node()].
salvagers(Slot, #entries{salvages = Salvages}) ->
    [Node || {{Node, _Id}, #{Slot := _}} <- maps:to_list(Salvages)].

%% @doc Returns the other nodes that have a tenure of any slot.
-spec nodes(entries()) -> [node()].
nodes(#entries{remote = Remote}) ->
    lists:usort([Node || {Node, _} <- maps:keys(Remote)]).

%% @doc Returns the other nodes that hold the tenure of a slot.
-spec holders(slot()) -> [node()].
holders(Slot) ->
    case barrel_p2p_child_slots:get_holders(Slot) of
        undefined -> [];
        Nodes -> Nodes
    end.

write_holders(Slot, Others) ->
    case barrel_p2p_child_tenure:nodes_in([held], Others) of
        [] -> barrel_p2p_child_slots:remove_holders(Slot);
        Nodes -> barrel_p2p_child_slots:set_holders(Slot, Nodes)
    end.

%% @doc Sends the blocks of these slots. `Find' returns what this node has of a slot.
-spec publish([slot()], Find :: fun((slot()) -> published()), entries()) -> ok.
publish(Slots, Find, #entries{subscription = Subscription}) ->
    {Empty, Filled} = lists:partition(fun({_, {_, Tenures}}) -> Tenures =:= [] end, [entry(Block, Find) || Block <- blocks(Slots)]),
    _ = Filled =:= [] orelse barrel_p2p_entries:set(Subscription, Filled),
    _ = Empty =:= [] orelse barrel_p2p_entries:remove(Subscription, [Id || {Id, _} <- Empty]),
    ok.

-spec blocks([slot()]) -> [block()].
blocks(Slots) ->
    lists:usort([{Digest, Index div ?BLOCK} || {Digest, Index} <- Slots]).

entry({<<Prefix:56, _/binary>> = Digest, Number}, Find) ->
    Indexes = lists:seq(Number * ?BLOCK, (Number + 1) * ?BLOCK - 1),
    Items = [{Index, pack(Find({Digest, Index}))} || Index <- Indexes],
    {Prefix bsl 8 + Number, {Digest, [Item || {_, Packed} = Item <- Items, Packed =/= #{}]}}.

%% @doc Applies and acknowledges an update. Returns the slots that it concerns.
-spec apply_update(barrel_p2p_entries:update(), entries()) -> {[slot()], entries()}.
apply_update(Update, #entries{subscription = Subscription, remote = Remote} = Entries) ->
    ListKnown = fun() -> maps:keys(maps:merge(Remote, Entries#entries.salvages)) end,
    Events = barrel_p2p_entries:to_events(Update, ListKnown),
    {Slots, Applied} = lists:mapfoldl(fun apply_event/2, Entries, Events),
    ok = barrel_p2p_entries:ack(Subscription),
    Changed = lists:usort(lists:append(Slots)),
    lists:foreach(fun(Slot) -> write_holders(Slot, others(Slot, Applied)) end, Changed),
    {Changed, Applied}.

apply_event({put, Node, Id, Value}, Entries) -> replace(Node, Id, decode(Value), Entries);
apply_event({remove, Node, Id}, Entries) -> replace(Node, Id, [], Entries);
apply_event({broadcast, _}, Entries) -> {[], Entries}.

replace(Node, Id, Items, Entries) ->
    {OfTenures, WithTenures} = replace_tenures(Node, Id, select_tenures(Items), Entries),
    {OfSalvages, Replaced} = replace_salvages(Node, Id, select_salvages(Items), WithTenures),
    {OfTenures ++ OfSalvages, Replaced}.

replace_salvages(Node, Id, New, #entries{salvages = Salvages} = Entries) ->
    Old = maps:get({Node, Id}, Salvages, #{}),
    {list_changed(Old, New), Entries#entries{salvages = store({Node, Id}, New, Salvages)}}.

replace_tenures(Node, Id, New, #entries{remote = Remote, others = Others} = Entries) ->
    Old = maps:get({Node, Id}, Remote, #{}),
    Changed = list_changed(Old, New),
    Replace = fun(Slot, Acc) -> store(Slot, store(Node, maps:get(Slot, New, #{}), maps:get(Slot, Acc, #{})), Acc) end,
    {Changed, Entries#entries{remote = store({Node, Id}, New, Remote), others = lists:foldl(Replace, Others, Changed)}}.

list_changed(Old, New) ->
    [Slot || Slot <- maps:keys(maps:merge(Old, New)), maps:find(Slot, Old) =/= maps:find(Slot, New)].

store(Key, Empty, Map) when map_size(Empty) =:= 0 -> maps:remove(Key, Map);
store(Key, Value, Map) -> Map#{Key => Value}.

decode(Value) ->
    %% loaded first, so that the keys of a tenure do not count as new atoms
    {module, _} = code:ensure_loaded(barrel_p2p_child_tenure),
    case barrel_p2p_term:decode(Value) of
        {ok, {<<_:128>> = Digest, Items}} when length(Items) =< ?BLOCK ->
            [{{Digest, Index}, Packed} || {Index, Packed} <- Items, is_integer(Index)];
        _ ->
            []
    end.

select_tenures(Items) ->
    Unpacked = [{Slot, unpack(Packed)} || {Slot, #{1 := {_, _, _, _}} = Packed} <- Items],
    maps:from_list([Item || {_, Tenure} = Item <- Unpacked, barrel_p2p_child_tenure:is_tenure(Tenure)]).

select_salvages(Items) ->
    maps:from_keys([Slot || {Slot, #{?SALVAGE_KEY := true}} <- Items], []).

pack({Tenure, false}) -> pack_tenure(Tenure);
pack({Tenure, true}) -> maps:put(?SALVAGE_KEY, true, pack_tenure(Tenure)).

%% The wire format has the further facts under the key 1.
pack_tenure(undefined) ->
    #{};
pack_tenure(#{ranked := IsRanked, stateful := IsStateful} = Tenure) ->
    Further = {IsRanked, IsStateful, maps:get(bytes, Tenure, undefined), maps:get(rank, Tenure, undefined)},
    maps:put(1, Further, maps:with(?COMMON_KEYS, Tenure)).

unpack(#{1 := {IsRanked, IsStateful, Bytes, Rank}} = Tenure) ->
    Further = #{ranked => IsRanked, stateful => IsStateful, bytes => Bytes, rank => Rank},
    maps:merge(maps:with(?COMMON_KEYS, Tenure), maps:filter(fun is_valid/2, Further)).

is_valid(bytes, Bytes) -> is_integer(Bytes) andalso Bytes >= 0;
is_valid(rank, Rank) -> is_tuple(Rank) andalso tuple_size(Rank) =:= 4;
is_valid(_Flag, Value) -> is_boolean(Value).
