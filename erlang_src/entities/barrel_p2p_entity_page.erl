%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Cuts pages from items that have no order of their own, such as the keys of a map. Pure.
%%%
%%% A page has the least positions after its cursor. So it costs one pass over all items, and an item that
%%% exists during the whole listing is on exactly one page.
-module(barrel_p2p_entity_page).

%% API
-export([new/2, add/3, finish/1, of_keys/3]).

-export_type([page/1, cursor/0, draft/0]).

%% What follows a page, or `first'. Each store has its own form.
-type cursor() :: first | done | term().
-type page(Item) :: {ok, [Item], Next :: cursor()} | {error, Reason :: term()}.

-record(draft, {
    cursor :: cursor(),
    limit :: pos_integer(),
    items = gb_trees:empty() :: gb_trees:tree(),
    %% the greatest position, once an item has not fitted
    last = done :: cursor()
}).

-opaque draft() :: #draft{}.

%% @doc Begins a page of at most `Limit' items.
-spec new(cursor(), Limit :: pos_integer()) -> draft().
new(Cursor, Limit) ->
    #draft{cursor = Cursor, limit = Limit}.

%% @doc Offers an item. Its position is a binary or a tuple, which compares greater than the atoms of a cursor.
-spec add(Position :: binary() | tuple(), Item :: term(), draft()) -> draft().
add(Position, _Item, #draft{cursor = Cursor} = Draft) when Position =< Cursor ->
    Draft;
add(Position, _Item, #draft{last = Last} = Draft) when Last =/= done, Position > Last ->
    Draft;
add(Position, Item, #draft{items = Before, limit = Limit} = Draft) ->
    Items = gb_trees:enter(Position, Item, Before),
    case gb_trees:size(Items) > Limit of
        true ->
            {_Position, _Item, Fitting} = gb_trees:take_largest(Items),
            {Last, _LastItem} = gb_trees:largest(Fitting),
            Draft#draft{items = Fitting, last = Last};
        false ->
            Draft#draft{items = Items}
    end.

%% @doc Returns the items in the order of their positions.
-spec finish(draft()) -> {ok, list(), Next :: cursor()}.
finish(#draft{items = Items, last = Last}) ->
    {ok, gb_trees:values(Items), Last}.

%% @doc Returns a page of keys, whose positions are their canonical encodings.
-spec of_keys([barrel_p2p_entity:key()], cursor(), Limit :: pos_integer()) ->
    {ok, [barrel_p2p_entity:key()], Next :: cursor()}.
of_keys(Keys, Cursor, Limit) ->
    Add = fun(Key, Draft) -> add(barrel_p2p_canonical:encode(Key), Key, Draft) end,
    finish(lists:foldl(Add, new(Cursor, Limit), Keys)).
