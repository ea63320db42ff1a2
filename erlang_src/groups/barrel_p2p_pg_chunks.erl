%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The members of a large group. Any process reads them, and only the scope's process writes them.
%%%
%%% They form an unrolled linked list in ETS, called a <em>chain</em>. Each row is a <em>chunk</em>
%%% of a few members, so a change copies the same amount in a group of any size. An index has the
%%% chunk of each membership.
%%%
%%% A reader takes no lock, and finds every membership that lasts while it runs: a membership never
%%% moves, and chunks keep their order. An empty chunk is unlinked and then deleted. A reader that
%%% arrives at a deleted chunk begins again. The first chunk stays until the chain is empty.
-module(barrel_p2p_pg_chunks).

%% API: reading
-export([to_list/1]).
%% API: writing
-export([create/0, from_list/3, add/4, remove/3]).

-export_type([tables/0, chain/0]).

-type id() :: pos_integer().

-record(chunk, {
    id :: id(),
    previous :: id() | none,
    next :: id() | none,
    pids = [] :: [pid()]
}).

%% The index has the row `{{First, Pid, Chunk, Unique}}' for each membership.
-opaque tables() :: {Chunks :: ets:table(), Index :: ets:table()}.
%% New members go to the chunk that changed last, so that they fill the places of those that left.
-opaque chain() :: {Chunks :: ets:table(), First :: id(), LastChanged :: id()}.

%%%===================================================================
%%% Reading
%%%===================================================================

%% @doc Returns the members of a chain. A chain that no longer exists has none.
-spec to_list(chain()) -> [pid()].
to_list({Chunks, First, _}) ->
    lists:append(read_chain(Chunks, First, First, [])).

read_chain(_Chunks, _First, none, Read) ->
    Read;
read_chain(Chunks, First, Id, Read) ->
    case barrel_p2p_ets:lookup(Chunks, Id) of
        [#chunk{next = Next, pids = Pids}] -> read_chain(Chunks, First, Next, [Pids | Read]);
        [] when Id =:= First -> [];
        [] -> read_chain(Chunks, First, First, [])
    end.

%%%===================================================================
%%% Writing
%%%===================================================================

%% @doc Creates the tables for all chains of a scope, owned by the caller.
-spec create() -> tables().
create() ->
    Chunks = ets:new(?MODULE, [protected, {keypos, #chunk.id}, {read_concurrency, true}]),
    {Chunks, ets:new(?MODULE, [ordered_set])}.

%% @doc Returns a new chain with a membership for each process.
-spec from_list([pid(), ...], ChunkSize :: pos_integer(), tables()) -> chain().
from_list(Pids, ChunkSize, {Chunks, _Index} = Tables) ->
    First = unique(),
    true = ets:insert(Chunks, #chunk{id = First, previous = none, next = none}),
    add(Pids, ChunkSize, {Chunks, First, First}, Tables).

%% @doc Adds a membership for each process.
-spec add([pid()], ChunkSize :: pos_integer(), chain(), tables()) -> chain().
add([], _ChunkSize, Chain, _Tables) ->
    Chain;
add(Pids, ChunkSize, {Chunks, First, Id} = Chain, {_, Index} = Tables) ->
    [#chunk{pids = Old} = Chunk] = ets:lookup(Chunks, Id),
    case ChunkSize - length(Old) of
        0 ->
            add(Pids, ChunkSize, {Chunks, First, link_new_chunk(Chunks, First)}, Tables);
        Room ->
            {Fitting, Rest} = barrel_p2p_batch:take(Room, Pids),
            true = ets:insert(Index, [{{First, Pid, Id, unique()}} || Pid <- Fitting]),
            true = ets:insert(Chunks, Chunk#chunk{pids = Fitting ++ Old}),
            add(Rest, ChunkSize, Chain, Tables)
    end.

%% @doc Removes a membership of each process, which must have one. Returns `empty' if no member is
%% left; the chain is then deleted.
-spec remove([pid()], chain(), tables()) -> chain() | empty.
remove(Pids, {_, First, _} = Chain, {_, Index}) ->
    ByChunk = maps:groups_from_list(fun(Pid) -> take_from_index(Pid, First, Index) end, Pids),
    maps:fold(fun remove_from_chunk/3, Chain, ByChunk).

take_from_index(Pid, First, Index) ->
    {First, Pid, Id, _} = Key = ets:next(Index, {First, Pid, 0, 0}),
    true = ets:delete(Index, Key),
    Id.

remove_from_chunk(Id, Gone, {Chunks, First, _}) ->
    [#chunk{pids = Old} = Chunk] = ets:lookup(Chunks, Id),
    case Old -- Gone of
        [] when Id =/= First ->
            ok = unlink_chunk(Chunks, Chunk),
            delete_if_empty({Chunks, First, Chunk#chunk.previous});
        [] ->
            true = ets:insert(Chunks, Chunk#chunk{pids = []}),
            delete_if_empty({Chunks, First, First});
        Kept ->
            true = ets:insert(Chunks, Chunk#chunk{pids = Kept}),
            {Chunks, First, Id}
    end.

delete_if_empty({Chunks, First, _} = Chain) ->
    case ets:lookup(Chunks, First) of
        [#chunk{next = none, pids = []}] ->
            true = ets:delete(Chunks, First),
            empty;
        [_] ->
            Chain
    end.

link_new_chunk(Chunks, First) ->
    Id = unique(),
    Next = ets:lookup_element(Chunks, First, #chunk.next),
    true = ets:insert(Chunks, #chunk{id = Id, previous = First, next = Next}),
    ok = set_link(Chunks, First, #chunk.next, Id),
    ok = set_link(Chunks, Next, #chunk.previous, Id),
    Id.

unlink_chunk(Chunks, #chunk{id = Id, previous = Previous, next = Next}) ->
    ok = set_link(Chunks, Previous, #chunk.next, Next),
    ok = set_link(Chunks, Next, #chunk.previous, Previous),
    true = ets:delete(Chunks, Id),
    ok.

set_link(_Chunks, none, _Field, _Target) ->
    ok;
set_link(Chunks, Id, Field, Target) ->
    true = ets:update_element(Chunks, Id, {Field, Target}),
    ok.

unique() ->
    erlang:unique_integer([positive]).
