%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The ETS table of one scope. Any process reads it, and only the scope's process writes it.
%%%
%%% A group with members has one row, `{Group, Members, LocalMembers, Nodes}', so a read is one atomic lookup. `Nodes'
%%% counts the memberships of each other node, including the withdrawn ones of draining nodes. These are not in
%%% `Members', and a group that has no others is not listed. Writing a row copies it, so {@link apply_changes/3} writes
%%% each group once, however many of its members change.
-module(barrel_p2p_pg_table).

%% Reading
-export([members/2, local_members/2, remote_nodes/2, groups/1, local_groups/1, to_map/1, sizes/1, sizes/2]).
%% Writing
-export([create/1, apply_changes/3]).

-export_type([change/0, notice/0]).

-type group() :: barrel_p2p_pg:group().
-type change() :: {join | leave | {withdrawn, join | leave}, group(), pid()}.
%% Consecutive changes of one group with the same verb.
-type notice() :: {join | leave, group(), [pid(), ...]}.
-type size() :: {group(), Members :: pos_integer(), Local :: non_neg_integer(), OtherNodes :: non_neg_integer()}.

-define(IS_LISTED, {'=/=', '$2', []}).
-define(SIZES, [{{'$1', '$2', '$3', '$4'}, [?IS_LISTED], [{{'$1', {length, '$2'}, {length, '$3'}, {map_size, '$4'}}}]}]).

%%%===================================================================
%%% Reading
%%%===================================================================

%% @doc Returns the members of a group, or `[]' if the table does not exist.
-spec members(atom(), group()) -> [pid()].
members(Table, Group) ->
    lookup(Table, Group, 2, []).

%% @doc Like {@link members/2}, for the members on this node.
-spec local_members(atom(), group()) -> [pid()].
local_members(Table, Group) ->
    lookup(Table, Group, 3, []).

%% @doc Returns the other nodes that have members of a group, also those that drain.
-spec remote_nodes(atom(), group()) -> [node()].
remote_nodes(Table, Group) ->
    maps:keys(lookup(Table, Group, 4, #{})).

lookup(Table, Group, Position, Default) ->
    try
        ets:lookup_element(Table, Group, Position)
    catch
        error:badarg -> Default
    end.

%% @doc Returns all groups.
-spec groups(atom()) -> [group()].
groups(Table) ->
    ets:select(Table, [{{'$1', '$2', '_', '_'}, [?IS_LISTED], ['$1']}]).

%% @doc Returns the groups with members on this node.
-spec local_groups(atom()) -> [group()].
local_groups(Table) ->
    ets:select(Table, [{{'$1', '_', '$2', '_'}, [{'=/=', '$2', []}], ['$1']}]).

%% @doc Returns all groups with their members.
-spec to_map(atom()) -> #{group() => [pid()]}.
to_map(Table) ->
    maps:from_list(ets:select(Table, [{{'$1', '$2', '_', '_'}, [?IS_LISTED], [{{'$1', '$2'}}]}])).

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

%% @doc Creates the table, owned by the caller.
-spec create(atom()) -> ok.
create(Table) ->
    Table = ets:new(Table, [named_table, protected, {read_concurrency, true}]),
    ok.

%% @doc Applies changes of local or of remote processes. Each `leave' must have an earlier `join'. Returns the notices
%% for monitors, which keep the order within each group.
-spec apply_changes(atom(), local | remote, [change()]) -> [notice()].
apply_changes(Table, Where, Changes) ->
    {Shown, Withdrawn} = lists:partition(fun({Verb, _, _}) -> is_atom(Verb) end, Changes),
    ByGroup = maps:to_list(lists:foldr(fun add_to_group/2, #{}, Shown ++ Withdrawn)),
    lists:foreach(fun({Group, Notices}) -> write_row(Table, Where, Group, Notices) end, ByGroup),
    [Notice || {_, Notices} <- ByGroup, {Verb, _, _} = Notice <- Notices, is_atom(Verb)].

add_to_group({Verb, Group, Pid}, ByGroup) ->
    case maps:get(Group, ByGroup, []) of
        [{Verb, _, Pids} | Later] -> ByGroup#{Group => [{Verb, Group, [Pid | Pids]} | Later]};
        Later -> ByGroup#{Group => [{Verb, Group, [Pid]} | Later]}
    end.

write_row(Table, Where, Group, Notices) ->
    {Joined, Left} = {pids(join, Notices), pids(leave, Notices)},
    {_, Members, Local, Nodes} =
        case ets:lookup(Table, Group) of
            [Row] -> Row;
            [] -> {Group, [], [], #{}}
        end,
    All = (Joined ++ Members) -- Left,
    case Where of
        local ->
            store_row(Table, {Group, All, (Joined ++ Local) -- Left, Nodes});
        remote ->
            Added = count_nodes(1, pids({withdrawn, join}, Notices) ++ Joined, Nodes),
            store_row(Table, {Group, All, Local, count_nodes(-1, pids({withdrawn, leave}, Notices) ++ Left, Added)})
    end.

pids(Verb, Notices) ->
    lists:append([Pids || {Actual, _, Pids} <- Notices, Actual =:= Verb]).

store_row(Table, {Group, [], _, Nodes}) when map_size(Nodes) =:= 0 -> true = ets:delete(Table, Group);
store_row(Table, Row) -> true = ets:insert(Table, Row).

count_nodes(Step, Pids, Nodes) ->
    Count = fun(Pid, Counts) ->
        case maps:get(node(Pid), Counts, 0) + Step of
            0 -> maps:remove(node(Pid), Counts);
            Sum -> Counts#{node(Pid) => Sum}
        end
    end,
    lists:foldl(Count, Nodes, Pids).
