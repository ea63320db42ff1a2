%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The ETS tables of one scope. Any process reads them, and only the scope's process writes them.
%%%
%%% A group with members has one row, `{Group, Local, Remote, Nodes}'. `Nodes' counts the memberships of each other
%%% node, including the withdrawn ones of draining or paused nodes. These are not in `Remote', and a group
%%% that has no others is not listed.
%%%
%%% Writing a row copies it, so `Local' and `Remote' each list a limited number of members. The others are in
%%% <em>chunks</em> in the <em>overflow</em> table. A membership never moves, so a read finds all that last
%%% while it runs.
-module(barrel_p2p_pg_table).

%% Reading
-export([members/2, local_members/2, remote_nodes/2, remote_counts/2, groups/1, local_groups/1, to_map/1, sizes/1, sizes/2]).
%% Writing
-export([create/1, apply_changes/3]).

-export_type([writer/0, change/0, notice/0]).

-type group() :: barrel_p2p_pg:group().
-type change() :: {join | leave | {withdrawn, join | leave}, group(), pid()}.
%% Consecutive changes of one group with the same verb.
-type notice() :: {join | leave, group(), [pid(), ...]}.
-type size() :: {group(), Members :: pos_integer(), Local :: non_neg_integer(), OtherNodes :: non_neg_integer()}.

-opaque writer() :: {atom(), Overflow :: ets:table()}.
%% The local or the remote memberships of a group.
-type side() :: {Count :: non_neg_integer(), Listed :: [pid()], others() | none}.
%% A chunk is the row `{{Id, Chunk}, Pids}', and each of its memberships has the row `{{Id, Pid, Chunk, Unique}}'. New members
%% go to the chunk that changed last, so that they fill the places of those that left.
-type others() :: {Overflow :: ets:table(), Id :: integer(), LastChunk :: pos_integer()}.

%% Copying this many members takes a few microseconds. A pid of another node costs about four times as much as a local one.
-define(MAX_LOCAL, 1024).
-define(MAX_REMOTE, 256).
-define(MAX_CHUNK, 256).
-define(EMPTY, {0, [], none}).
-define(ROW, {'$1', {'$2', '_', '_'}, {'$3', '_', '_'}, '$4'}).
-define(IS_LISTED, {'>', {'+', '$2', '$3'}, 0}).
-define(SIZES, [{?ROW, [?IS_LISTED], [{{'$1', {'+', '$2', '$3'}, '$2', {map_size, '$4'}}}]}]).

%%%===================================================================
%%% Reading
%%%===================================================================

%% @doc Returns the members of a group, or `[]' if the table does not exist.
-spec members(atom(), group()) -> [pid()].
members(Table, Group) ->
    try ets:lookup(Table, Group) of
        [{_, Local, Remote, _}] -> list_side(Local, list_side(Remote, []));
        [] -> []
    catch
        error:badarg -> []
    end.

%% @doc Like {@link members/2}, for the members on this node.
-spec local_members(atom(), group()) -> [pid()].
local_members(Table, Group) ->
    list_side(lookup(Table, Group, 2, ?EMPTY), []).

list_side({_, Listed, none}, []) ->
    Listed;
list_side({_, Listed, none}, Tail) ->
    Listed ++ Tail;
list_side({_, Listed, {Overflow, Id, _}}, Tail) ->
    %% ETS copies a whole row faster than a part of it
    Chunks = barrel_p2p_ets:select(Overflow, [{{{Id, '_'}, '_'}, [], ['$_']}]),
    Listed ++ lists:foldl(fun({_, Pids}, Later) -> prepend(Pids, tuple_size(Pids), Later) end, Tail, Chunks).

prepend(_Tuple, 0, List) -> List;
prepend(Tuple, Position, List) -> prepend(Tuple, Position - 1, [element(Position, Tuple) | List]).

%% @doc Returns the other nodes that have members of a group, also those that drain.
-spec remote_nodes(atom(), group()) -> [node()].
remote_nodes(Table, Group) ->
    maps:keys(remote_counts(Table, Group)).

%% @doc Like {@link remote_nodes/2}, with the number of memberships on each node.
-spec remote_counts(atom(), group()) -> #{node() => pos_integer()}.
remote_counts(Table, Group) ->
    lookup(Table, Group, 4, #{}).

lookup(Table, Group, Position, Default) ->
    try
        ets:lookup_element(Table, Group, Position)
    catch
        error:badarg -> Default
    end.

%% @doc Returns all groups.
-spec groups(atom()) -> [group()].
groups(Table) ->
    ets:select(Table, [{?ROW, [?IS_LISTED], ['$1']}]).

%% @doc Returns the groups with members on this node.
-spec local_groups(atom()) -> [group()].
local_groups(Table) ->
    ets:select(Table, [{?ROW, [{'>', '$2', 0}], ['$1']}]).

%% @doc Returns all groups with their members.
-spec to_map(atom()) -> #{group() => [pid()]}.
to_map(Table) ->
    maps:from_list([{Group, members(Table, Group)} || Group <- groups(Table)]).

%% @doc Returns the size of each group without copying its members, or `[]' if the table does not exist.
-spec sizes(atom()) -> [size()].
sizes(Table) ->
    barrel_p2p_ets:select(Table, ?SIZES).

%% @doc Like {@link sizes/1}, for at most `Limit' groups.
-spec sizes(atom(), Limit :: pos_integer()) -> [size()].
sizes(Table, Limit) ->
    barrel_p2p_ets:select(Table, ?SIZES, Limit).

%%%===================================================================
%%% Writing
%%%===================================================================

%% @doc Creates the tables, owned by the caller.
-spec create(atom()) -> writer().
create(Table) ->
    Table = ets:new(Table, [named_table, protected, {read_concurrency, true}]),
    {Table, ets:new(?MODULE, [ordered_set, protected, {read_concurrency, true}])}.

%% @doc Applies changes of local or of remote processes. Each `leave' must have an earlier `join'. Returns the notices
%% for monitors, which keep the order within each group.
-spec apply_changes(writer(), local | remote, [change()]) -> [notice()].
apply_changes(Writer, Where, [{Verb, Group, Pid}]) when is_atom(Verb) ->
    Notices = [{Verb, Group, [Pid]}],
    true = write_row(Writer, Where, Group, Notices),
    Notices;
apply_changes(Writer, Where, Changes) ->
    {Shown, Withdrawn} = lists:partition(fun({Verb, _, _}) -> is_atom(Verb) end, Changes),
    ByGroup = maps:to_list(lists:foldr(fun add_to_group/2, #{}, Shown ++ Withdrawn)),
    lists:foreach(fun({Group, Notices}) -> write_row(Writer, Where, Group, Notices) end, ByGroup),
    [Notice || {_, Notices} <- ByGroup, {Verb, _, _} = Notice <- Notices, is_atom(Verb)].

add_to_group({Verb, Group, Pid}, ByGroup) ->
    case maps:get(Group, ByGroup, []) of
        [{Verb, _, Pids} | Later] -> ByGroup#{Group => [{Verb, Group, [Pid | Pids]} | Later]};
        Later -> ByGroup#{Group => [{Verb, Group, [Pid]} | Later]}
    end.

write_row({Table, Overflow}, Where, Group, Notices) ->
    {_, Local, Remote, Nodes} =
        case ets:lookup(Table, Group) of
            [Row] -> Row;
            [] -> {Group, ?EMPTY, ?EMPTY, #{}}
        end,
    case Where of
        local -> store_row(Table, {Group, change_side(Notices, ?MAX_LOCAL, Overflow, Local), Remote, Nodes});
        remote -> store_row(Table, {Group, Local, change_side(Notices, ?MAX_REMOTE, Overflow, Remote), count_nodes(Notices, Nodes)})
    end.

change_side(Notices, MaxListed, Overflow, Side) ->
    remove_members(pids(leave, Notices), add_members(pids(join, Notices), MaxListed, Overflow, Side)).

-spec add_members([pid()], MaxListed :: pos_integer(), ets:table(), side()) -> side().
add_members([], _MaxListed, _Overflow, Side) ->
    Side;
add_members(Pids, MaxListed, Overflow, {Count, Listed, Others}) ->
    case split(MaxListed - length(Listed), Pids, []) of
        {_, []} ->
            {Count + length(Pids), Pids ++ Listed, Others};
        {Fitting, Rest} when Others =:= none ->
            {Count + length(Pids), Fitting ++ Listed, add_to_chunks(Rest, {Overflow, unique(), unique()})};
        {Fitting, Rest} ->
            {Count + length(Pids), Fitting ++ Listed, add_to_chunks(Rest, Others)}
    end.

add_to_chunks(Pids, {Overflow, Id, Chunk} = Others) ->
    Old = read_chunk(Others),
    {Fitting, Rest} = split(?MAX_CHUNK - length(Old), Pids, []),
    true = ets:insert(Overflow, [{{Id, Pid, Chunk, unique()}} || Pid <- Fitting]),
    _ = Fitting =:= [] orelse write_chunk(Others, Fitting ++ Old),
    case Rest of
        [] -> Others;
        _ -> add_to_chunks(Rest, {Overflow, Id, unique()})
    end.

-spec remove_members([pid()], side()) -> side().
remove_members([], Side) ->
    Side;
remove_members(Pids, {Count, Listed, none}) ->
    {Count - length(Pids), Listed -- Pids, none};
remove_members(Pids, {Count, Listed, {Overflow, Id, _} = Others}) ->
    ByChunk = maps:groups_from_list(fun(Pid) -> take_chunk_number(Pid, Overflow, Id) end, Pids),
    Remove = fun(Chunk, Gone, _Previous) ->
        Changed = {Overflow, Id, Chunk},
        true = write_chunk(Changed, read_chunk(Changed) -- Gone),
        Changed
    end,
    Last = maps:fold(Remove, Others, maps:remove(listed, ByChunk)),
    Kept = Listed -- maps:get(listed, ByChunk, []),
    case Count - length(Pids) of
        Left when Left =:= length(Kept) -> {Left, Kept, none};
        Left -> {Left, Kept, Last}
    end.

take_chunk_number(Pid, Overflow, Id) ->
    case ets:next(Overflow, {Id, Pid, 0, 0}) of
        {Id, Pid, Chunk, _} = Key -> true = ets:delete(Overflow, Key), Chunk;
        _ -> listed
    end.

read_chunk({Overflow, Id, Chunk}) ->
    lists:append([tuple_to_list(Pids) || {_, Pids} <- ets:lookup(Overflow, {Id, Chunk})]).

write_chunk({Overflow, Id, Chunk}, []) -> ets:delete(Overflow, {Id, Chunk});
write_chunk({Overflow, Id, Chunk}, Pids) -> ets:insert(Overflow, {{Id, Chunk}, list_to_tuple(Pids)}).

%% Takes at most `Count' elements.
split(Count, [First | Rest], Taken) when Count > 0 -> split(Count - 1, Rest, [First | Taken]);
split(_Count, Rest, Taken) -> {lists:reverse(Taken), Rest}.

unique() ->
    erlang:unique_integer([positive]).

pids(Verb, Notices) ->
    [Pid || {Actual, _, Pids} <- Notices, Actual =:= Verb, Pid <- Pids].

store_row(Table, {Group, ?EMPTY, ?EMPTY, Nodes}) when map_size(Nodes) =:= 0 -> true = ets:delete(Table, Group);
store_row(Table, Row) -> true = ets:insert(Table, Row).

count_nodes([{Verb, _, Pids} | Notices], Nodes) when Verb =:= join; Verb =:= {withdrawn, join} -> count_nodes(Notices, count_nodes(1, Pids, Nodes));
count_nodes([{_, _, Pids} | Notices], Nodes) -> count_nodes(Notices, count_nodes(-1, Pids, Nodes));
count_nodes([], Nodes) -> Nodes.

count_nodes(Step, [Pid | Pids], Nodes) ->
    case maps:get(node(Pid), Nodes, 0) + Step of
        0 -> count_nodes(Step, Pids, maps:remove(node(Pid), Nodes));
        Sum -> count_nodes(Step, Pids, Nodes#{node(Pid) => Sum})
    end;
count_nodes(_Step, [], Nodes) ->
    Nodes.
