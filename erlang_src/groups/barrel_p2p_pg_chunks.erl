%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The members of a large group. Any process reads them, and only the scope's process writes
%%% them.
%%%
%%% They form an unrolled linked list in ETS, called a <em>chain</em>. Each row is a <em>chunk</em>
%%% of a few members, so a change copies the same amount in a group of any size. An index has the
%%% chunk of each membership. A chunk that is almost empty is merged into the one before it.
%%%
%%% A reader takes no lock, and finds once each membership that lasts while it runs:
%%% <ul>
%%% <li>Chunks keep their order, and the first one stays until the chain is deleted.</li>
%%% <li>In a merge, one write gives the previous chunk both the members and the next link.</li>
%%% <li>A reader that has the old link finds the merged chunk unchanged, or deleted. If it is
%%% deleted, the reader begins again.</li>
%%% </ul>
-module(barrel_p2p_pg_chunks).

%% API: reading
-export([to_list/1]).
%% API: writing
-export([create/0, from_list/3, add/3, remove/3, delete/1]).

-export_type([tables/0, chain/0]).

-type id() :: pos_integer().

-record(chunk, {
    id :: id(),
    previous :: id() | none,
    next :: id() | none,
    pids = [] :: [pid()]
}).

-record(chain, {
    chunks :: ets:table(),
    chunk_size :: pos_integer(),
    first :: id(),
    %% New members go to the chunk that changed last, to fill the places of those that left.
    last_changed :: id()
}).

%% The index has the row `{{First, Pid, Chunk, Unique}}' for each membership.
-opaque tables() :: {Chunks :: ets:table(), Index :: ets:table()}.
-opaque chain() :: #chain{}.

%%%===================================================================
%%% Reading
%%%===================================================================

%% @doc Returns the members of a chain. A chain that no longer exists has none.
-spec to_list(chain()) -> [pid()].
to_list(#chain{chunks = Chunks, first = First}) ->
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
-spec from_list([pid()], ChunkSize :: pos_integer(), tables()) -> chain().
from_list(Pids, ChunkSize, {Chunks, _Index} = Tables) ->
    First = unique(),
    true = ets:insert(Chunks, #chunk{id = First, previous = none, next = none}),
    Empty = #chain{chunks = Chunks, chunk_size = ChunkSize, first = First, last_changed = First},
    add(Pids, Empty, Tables).

%% @doc Adds a membership for each process.
-spec add([pid()], chain(), tables()) -> chain().
add([], Chain, _Tables) ->
    Chain;
add(Pids, #chain{first = First, last_changed = Id} = Chain, {Chunks, Index} = Tables) ->
    [#chunk{pids = Old} = Chunk] = ets:lookup(Chunks, Id),
    case Chain#chain.chunk_size - length(Old) of
        0 ->
            add(Pids, Chain#chain{last_changed = link_new_chunk(Chunks, First)}, Tables);
        Room ->
            {Fitting, Rest} = barrel_p2p_batch:take(Room, Pids),
            true = ets:insert(Index, [{{First, Pid, Id, unique()}} || Pid <- Fitting]),
            true = ets:insert(Chunks, Chunk#chunk{pids = Fitting ++ Old}),
            add(Rest, Chain, Tables)
    end.

%% @doc Removes a membership of each process, which must have one.
-spec remove([pid()], chain(), tables()) -> chain().
remove(Pids, #chain{first = First} = Chain, {_Chunks, Index} = Tables) ->
    ByChunk = maps:groups_from_list(fun(Pid) -> take_from_index(Index, First, Pid, 0) end, Pids),
    Remove = fun(Id, Gone, Acc) ->
        Acc#chain{last_changed = remove_from_chunk(Id, Gone, Chain, Tables)}
    end,
    maps:fold(Remove, Chain, ByChunk).

%% @doc Deletes a chain whose members have all been removed.
-spec delete(chain()) -> ok.
delete(#chain{chunks = Chunks, first = First}) ->
    [#chunk{next = none, pids = []}] = ets:take(Chunks, First),
    ok.

link_new_chunk(Chunks, First) ->
    Id = unique(),
    Next = ets:lookup_element(Chunks, First, #chunk.next),
    true = ets:insert(Chunks, #chunk{id = Id, previous = First, next = Next}),
    true = ets:update_element(Chunks, First, {#chunk.next, Id}),
    ok = set_previous(Chunks, Next, Id),
    Id.

%% Returns the chunk that has the remaining members.
remove_from_chunk(Id, Gone, #chain{chunk_size = Size, first = First}, {Chunks, _} = Tables) ->
    [#chunk{pids = Old} = Stored] = ets:lookup(Chunks, Id),
    Chunk = Stored#chunk{pids = Old -- Gone},
    case find_merge_target(Chunk, Size, Chunks) of
        {ok, Previous} ->
            ok = merge(Chunk, Previous, First, Tables),
            Previous#chunk.id;
        none ->
            true = ets:insert(Chunks, Chunk),
            Id
    end.

%% An empty chunk always fits. The limit of a quarter keeps merges rare.
find_merge_target(#chunk{previous = Id, pids = Pids}, Size, Chunks) when
    Id =/= none, length(Pids) =< Size div 4
->
    [#chunk{pids = Others} = Previous] = ets:lookup(Chunks, Id),
    case length(Pids) + length(Others) =< Size of
        true -> {ok, Previous};
        false -> none
    end;
find_merge_target(_Chunk, _Size, _Chunks) ->
    none.

merge(#chunk{id = Id, next = Next, pids = Pids}, Previous, First, {Chunks, Index}) ->
    #chunk{id = Target, pids = Others} = Previous,
    true = ets:insert(Chunks, Previous#chunk{next = Next, pids = Pids ++ Others}),
    true = ets:delete(Chunks, Id),
    ok = set_previous(Chunks, Next, Target),
    Move = fun(Pid) ->
        Id = take_from_index(Index, First, Pid, Id),
        true = ets:insert(Index, {{First, Pid, Target, unique()}})
    end,
    lists:foreach(Move, Pids).

set_previous(_Chunks, none, _Previous) ->
    ok;
set_previous(Chunks, Id, Previous) ->
    true = ets:update_element(Chunks, Id, {#chunk.previous, Previous}),
    ok.

%% Takes the membership whose chunk has the lowest id from `MinId' on, and returns that id.
take_from_index(Index, First, Pid, MinId) ->
    {First, Pid, Id, _} = Key = ets:next(Index, {First, Pid, MinId, 0}),
    true = ets:delete(Index, Key),
    Id.

unique() ->
    erlang:unique_integer([positive]).
