%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The changes that an operator makes to a Raft group. See {@link barrel_p2p_raft}. The functions
%%% run in the caller, on any node of the group.
-module(barrel_p2p_raft_admin).

%% API
-export([add/3, remove/3, backup/2, restore/2, recover/1, drop/2, check_unused/1]).

-type name() :: barrel_p2p_raft:name().
-type error() :: {error, barrel_p2p_raft:reason()}.

-define(POLL_MS, 100).
%% A steward may first finish a survey, and then begin another.
-define(STEWARD_MS, 15000).
%% The wait of a backup for the local server, and that of a restore for each other server.
-define(CATCH_UP_MS, 30000).

%% @doc Adds a node, and waits until it votes.
-spec add(name(), node(), barrel_p2p_time:deadline()) -> ok | error().
add(Name, Node, Deadline) ->
    repeat(Name, Deadline, fun(View) -> advance_addition(Name, Node, View) end).

advance_addition(Name, Node, #{group := Group} = View) ->
    case list_healths(Node, View) of
        [ok] ->
            ok;
        [Health] when Health =:= behind; Health =:= starting ->
            ok = barrel_p2p_remote:cast(Node, barrel_p2p_raft_steward, wake, [Name]),
            {again, {catching_up, Node}};
        _ ->
            case call_steward(Node, offer_disk, [Name, Group]) of
                {ok, Id} -> propose(Name, {add, Id}, View);
                {error, {unreachable, _}} = Error -> Error;
                {error, Reason} -> {error, {on_node, Node, Reason}}
            end
    end.

%% @doc Removes all ids of a node, and waits until that is committed.
-spec remove(name(), node(), barrel_p2p_time:deadline()) -> ok | error().
remove(Name, Node, Deadline) ->
    case repeat(Name, Deadline, fun(View) -> {ok, list_healths(Node, View)} end) of
        {ok, []} -> {error, {not_a_server, Node}};
        {ok, _} -> repeat(Name, Deadline, fun(View) -> advance_removal(Name, Node, View) end);
        {error, _} = Error -> Error
    end.

advance_removal(Name, Node, #{log := #{is_settled := IsSettled}} = View) ->
    case list_healths(Node, View) of
        [] when IsSettled -> refresh(Name, [Node]);
        _ -> propose(Name, {remove, Node}, View)
    end.

%% @doc Writes the rows of the local server, when it has every update from before this call.
-spec backup(name(), file:filename_all()) -> {ok, non_neg_integer()} | error().
backup(Name, File) ->
    case barrel_p2p_raft_local:find(Name) of
        {ok, #{failure := Failure}} when Failure =/= undefined ->
            {error, Failure};
        {ok, #{disk := #{phase := member, id := Id, group := Group}}} ->
            case read_current_content(Name, Id, Group) of
                {ok, Content} -> write_backup(File, Content#{name => Name, group => Group});
                {error, _} = Error -> Error
            end;
        _ ->
            {error, {not_a_server, node()}}
    end.

read_current_content(Name, Id, Group) ->
    case barrel_p2p_raft_client:request(Name, barrier) of
        {ok, {ok, Index}} ->
            Read = fun
                (#{group := Current}) when Current =:= Group -> read_content_from(Index, Id);
                (#{}) -> {error, {not_a_server, node()}}
            end,
            repeat(Name, barrel_p2p_time:deadline(?CATCH_UP_MS), Read);
        {error, _} = Error ->
            Error
    end.

read_content_from(Index, Id) ->
    Result =
        case barrel_p2p_raft_ra:read_log(Id) of
            {ok, #{applied := Applied}} when Applied >= Index -> barrel_p2p_raft_ra:read_content(Id, applied);
            _ -> error
        end,
    case Result of
        {ok, Content} -> {ok, Content};
        error -> {again, {catching_up, node()}}
    end.

write_backup(File, #{tables := Tables} = Content) ->
    case barrel_p2p_raft_backup:write(File, Content) of
        ok -> {ok, barrel_p2p_raft_machine:count_keys(Tables)};
        {error, _} = Error -> Error
    end.

%% @doc Founds a successor from a file, and adds the servers of the present group.
-spec restore(name(), file:filename_all()) -> {ok, non_neg_integer()} | error().
restore(Name, File) ->
    case barrel_p2p_raft_backup:read(Name, File) of
        {ok, Content} ->
            Servers = barrel_p2p_raft_view:servers(barrel_p2p_raft_survey:run(Name, cluster)),
            Present = [Node || #{node := Node, health := Health} <- Servers, Health =/= unreachable],
            replace_group(Name, Content, lists:usort(Present));
        {error, _} = Error ->
            Error
    end.

%% @doc Founds a successor from the local log.
-spec recover(name()) -> {ok, non_neg_integer()} | error().
recover(Name) ->
    replace_group(Name, own_log, []).

%% Old servers that retire during this call need not keep their states.
replace_group(Name, Source, Servers) ->
    ok = barrel_p2p_raft_local:put(Name, operator, self()),
    try
        found_and_add(Name, Source, Servers)
    after
        barrel_p2p_raft_local:remove(Name, operator, self())
    end.

%% The old servers must have retired on return, or they would still acknowledge updates.
found_and_add(Name, Source, Servers) ->
    case barrel_p2p_raft_steward:replace_group(Name, Source) of
        {ok, Keys} ->
            ok = refresh(Name, lists:usort([node() | nodes()] ++ Servers)),
            IsAdded = fun(Node) -> add(Name, Node, barrel_p2p_time:deadline(?CATCH_UP_MS)) =:= ok end,
            case lists:partition(IsAdded, Servers) of
                {_Added, []} -> {ok, Keys};
                {_Added, Missing} -> {error, {restored_without, Missing}}
            end;
        {error, _} = Error ->
            Error
    end.

%% @doc Deletes the table of entities that are unused.
-spec drop(name(), barrel_p2p_entity:name()) -> ok | error().
drop(Name, Entities) ->
    Deadline = barrel_p2p_time:deadline(?STEWARD_MS),
    case check_unused(Entities) of
        ok -> repeat(Name, Deadline, fun(View) -> drop_table(Name, Entities, View) end);
        {error, _} = Error -> Error
    end.

%% @doc Checks that no member has these entities. A node sees them only on members that it reaches,
%% and only once those have begun to work. Asks no other node.
-spec check_unused(barrel_p2p_entity:name()) -> ok | error().
check_unused(Entities) ->
    Local = [Name || #{name := Name} <- barrel_p2p_entity_stats:specs()],
    IsInUse = barrel_p2p_rings:find(Entities) =/= error orelse lists:member(Entities, Local),
    case {IsInUse, barrel_p2p_lifecycle:can_work(), barrel_p2p_voters:unreachable()} of
        {true, _, _} -> {error, {in_use, Entities}};
        {false, false, _} -> {error, {may_be_in_use, Entities, []}};
        {false, true, [_ | _] = Unreachable} -> {error, {may_be_in_use, Entities, Unreachable}};
        {false, true, []} -> ok
    end.

drop_table(Name, Entities, #{log := #{entities := Stored}}) when is_map_key(Entities, Stored) ->
    case barrel_p2p_raft_client:request(Name, {drop, Entities}) of
        {ok, Reply} -> Reply;
        {error, _} = Error -> Error
    end;
drop_table(_Name, Entities, _View) ->
    {error, {no_states, Entities}}.

%%%===================================================================
%%% Internal
%%%===================================================================

%% Calls `Advance' with views that have a leader, while it returns `{again, ErrorAtTheDeadline}'.
repeat(Name, Deadline, Advance) ->
    View = barrel_p2p_raft_survey:run(Name, servers),
    Outcome =
        case barrel_p2p_raft_view:status(View) of
            ok -> Advance(View);
            {error, no_leader} -> {again, no_leader};
            {error, _} = Error -> Error
        end,
    case {Outcome, barrel_p2p_time:time_left(Deadline)} of
        {{again, Reason}, 0} ->
            {error, Reason};
        {{again, _}, Left} ->
            timer:sleep(min(Left, ?POLL_MS)),
            repeat(Name, Deadline, Advance);
        {Result, _} ->
            Result
    end.

propose(Name, Change, #{leader := {_, Leader}}) ->
    case call_steward(Leader, change_members, [Name, Change]) of
        ok -> {again, timeout};
        {error, {Gone, _}} when Gone =:= unreachable; Gone =:= not_started -> {again, no_leader};
        {error, _} = Error -> Error
    end.

list_healths(Node, View) ->
    [Health || #{node := Of, health := Health} <- barrel_p2p_raft_view:servers(View), Of =:= Node].

%% A node that is down learns of the change at its start.
refresh(Name, Nodes) ->
    Connected = [Node || Node <- Nodes, lists:member(Node, [node() | nodes()])],
    _ = barrel_p2p_remote:multicall(Connected, barrel_p2p_raft_steward, refresh, [Name], ?STEWARD_MS),
    ok.

call_steward(Node, Function, Arguments) ->
    try
        barrel_p2p_remote:call(Node, barrel_p2p_raft_steward, Function, Arguments, ?STEWARD_MS)
    catch
        error:{erpc, _} -> {error, {unreachable, Node}}
    end.
