%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The stored form of a receipt, which docs/reference/wire.md describes. Pure.
%%%
%%% Each release ignores the items that it does not know. So a receipt names a version by its hash, as
%%% earlier releases expect, and has the stamp in a further item.
-module(barrel_p2p_entity_map_receipt).

%% API
-export([encode/2, decode/2]).

-type version() :: barrel_p2p_entity_map_lineage:version().

%% @doc Returns the value of the entry for the receipt of a version.
-spec encode(version(), WallMs :: integer()) -> barrel_p2p_map:value().
encode(#{receipt := #{replaces := Replaces, life := Life, origin := Origin}} = Version, WallMs) ->
    Digests = lists:usort(lists:map(fun to_digest/1, Replaces)),
    Stamps = [{<<"stamp">>, to_digest(Id), Stamp} || {_, _, Stamp} = Id <- Replaces, Stamp =/= none],
    {WallMs, Digests ++ Stamps ++ encode_life(Life) ++ encode_origin(Origin, Version)}.

to_digest({Fence, Hash, _Stamp}) ->
    {Fence, Hash}.

digest(Version) ->
    to_digest(barrel_p2p_entity_map_lineage:identify(Version)).

encode_life(0) -> [];
encode_life(WallMs) -> [{<<"life">>, WallMs}].

%% Earlier releases overwrite a copy with its first update, and leave the receipt.
encode_origin(none, _Version) -> [];
encode_origin(Origin, Version) -> [{<<"origin">>, to_digest(Origin), digest(Version)}].

%% @doc Returns the receipt of a version, from the result of the lookup of its entry.
-spec decode({ok, barrel_p2p_map:value()} | term(), version()) ->
    barrel_p2p_entity_map_lineage:receipt() | none.
decode({ok, {_WallMs, Items}}, Version) when length(Items) >= 0 ->
    Pairs = [{Digest, Stamp} || {<<"stamp">>, Digest, Stamp} <- Items, is_integer(Stamp)],
    Stamps = maps:from_list(lists:sort(Pairs)),
    Empty = #{replaces => [], life => 0, origin => none},
    lists:foldr(fun(Item, Receipt) -> decode_item(Item, Stamps, Version, Receipt) end, Empty, Items);
decode(_NotFound, _Version) ->
    none.

decode_item({Fence, _Hash} = Digest, Stamps, _Version, Receipt) when is_integer(Fence) ->
    Receipt#{replaces := [to_id(Digest, Stamps) | map_get(replaces, Receipt)]};
decode_item({<<"life">>, WallMs}, _Stamps, _Version, Receipt) when is_integer(WallMs) ->
    Receipt#{life := WallMs};
decode_item({<<"origin">>, {Fence, _} = Origin, Copy}, Stamps, Version, Receipt) when is_integer(Fence) ->
    case digest(Version) of
        Copy -> Receipt#{origin := to_id(Origin, Stamps)};
        _Updated -> Receipt
    end;
decode_item(_Unknown, _Stamps, _Version, Receipt) ->
    Receipt.

to_id({Fence, Hash} = Digest, Stamps) ->
    {Fence, Hash, maps:get(Digest, Stamps, none)}.
