%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The ETS tables of one scope. Any process reads them, and only the scope's process writes them.
%%%
%%% A group with members has one row, `{Group, Local, Remote, Nodes}'. `Nodes' counts the memberships of each other
%%% node, including the withdrawn ones of draining or paused nodes. These are not in `Remote', and a group
%%% that has no others is not listed.
%%%
%%% Writing a row copies it, so `Local' and `Remote' each list only as many members as fit one chunk. With
%%% more, all of them move to a chain of {@link barrel_p2p_pg_chunks}, which the row names from then on.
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

-opaque writer() :: {atom(), barrel_p2p_pg_chunks:tables()}.
%% The local or the remote memberships of a group.
-type side() :: {Count :: non_neg_integer(), [pid()] | {chain, barrel_p2p_pg_chunks:chain()}}.

%% A change copies one chunk, in about a microsecond, and a read needs a lookup for each chunk.
%% A pid of another node takes about ten times as long to copy as a local one.
-define(LOCAL_CHUNK, 128).
-define(REMOTE_CHUNK, 16).
-define(EMPTY, {0, []}).
-define(ROW, {'$1', {'$2', '_'}, {'$3', '_'}, '$4'}).
-define(IS_LISTED, {'>', {'+', '$2', '$3'}, 0}).
-define(SIZES, [{?ROW, [?IS_LISTED], [{{'$1', {'+', '$2', '$3'}, '$2', {map_size, '$4'}}}]}]).

%%%===================================================================
%%% Reading
%%%===================================================================

%% @doc Returns the members of a group, or `[]' if the table does not exist.
-spec members(atom(), group()) -> [pid()].
members(Table, Group) ->
    try ets:lookup(Table, Group) of
        [{_, Local, ?EMPTY, _}] -> list_side(Local);
        [{_, Local, Remote, _}] -> list_side(Local) ++ list_side(Remote);
        [] -> []
    catch
        error:badarg -> []
    end.

%% @doc Like {@link members/2}, for the members on this node.
-spec local_members(atom(), group()) -> [pid()].
local_members(Table, Group) ->
    list_side(lookup(Table, Group, 2, ?EMPTY)).

list_side({_Count, {chain, Chain}}) -> barrel_p2p_pg_chunks:to_list(Chain);
list_side({_Count, Pids}) -> Pids.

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
    {Table, barrel_p2p_pg_chunks:create()}.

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

write_row({Table, Chunks}, Where, Group, Notices) ->
    {_, Local, Remote, Nodes} =
        case ets:lookup(Table, Group) of
            [Row] -> Row;
            [] -> {Group, ?EMPTY, ?EMPTY, #{}}
        end,
    case Where of
        local ->
            Changed = change_side(Notices, ?LOCAL_CHUNK, Chunks, Local),
            store_row(Table, {Group, Changed, Remote, Nodes});
        remote ->
            Changed = change_side(Notices, ?REMOTE_CHUNK, Chunks, Remote),
            store_row(Table, {Group, Local, Changed, count_nodes(Notices, Nodes)})
    end.

change_side(Notices, ChunkSize, Chunks, Side) ->
    Added = add_members(pids(join, Notices), ChunkSize, Chunks, Side),
    remove_members(pids(leave, Notices), Chunks, Added).

-spec add_members([pid()], ChunkSize :: pos_integer(), barrel_p2p_pg_chunks:tables(), side()) -> side().
add_members(Pids, _ChunkSize, Chunks, {Count, {chain, Chain}}) ->
    {Count + length(Pids), {chain, barrel_p2p_pg_chunks:add(Pids, Chain, Chunks)}};
add_members(Pids, ChunkSize, Chunks, {Count, Old}) ->
    case Count + length(Pids) of
        Total when Total =< ChunkSize -> {Total, Pids ++ Old};
        Total -> {Total, {chain, barrel_p2p_pg_chunks:from_list(Pids ++ Old, ChunkSize, Chunks)}}
    end.

-spec remove_members([pid()], barrel_p2p_pg_chunks:tables(), side()) -> side().
remove_members([], _Chunks, Side) ->
    Side;
remove_members(Pids, Chunks, {Count, {chain, Chain}}) ->
    Changed = barrel_p2p_pg_chunks:remove(Pids, Chain, Chunks),
    case Count - length(Pids) of
        0 ->
            ok = barrel_p2p_pg_chunks:delete(Changed),
            ?EMPTY;
        Left ->
            {Left, {chain, Changed}}
    end;
remove_members(Pids, _Chunks, {Count, Old}) ->
    {Count - length(Pids), Old -- Pids}.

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
