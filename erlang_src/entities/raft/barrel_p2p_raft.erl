%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc A Raft group that keeps the states of entities, and loses no update in a netsplit.
%%%
%%% Supervise {@link child_spec/1} on every node, before the entities that have
%%% `store => {raft, Name}'. One, three or five nodes are the servers of the group, and all others are
%%% its clients. The consensus is that of the library `ra', which you add to your dependencies. See
%%% <a href="how-to-entities-in-raft.md">docs/how-to/entities-in-raft.md</a> for operating a group, and
%%% <a href="concepts-entities.md">docs/concepts/entities.md</a> for the set-up.
%%%
%%% ```
%%% Children = [
%%%     barrel_p2p_raft:child_spec(#{name => shop, servers => [shop@a, shop@b, shop@c]}),
%%%     barrel_p2p_entity:child_spec(#{name => carts, module => cart, store => {raft, shop}})
%%% ].
%%% '''
%%%
%%% The other functions are those of the command `barrel_p2p raft'. They run in the caller.
%%%
%%% To see the `info' and `debug' entries of a server, call `logger:set_application_level(ra, debug)'.
-module(barrel_p2p_raft).

%% The terms of this folder:
%% - steward: the process that keeps a node in its Raft group.
%% - survey: one round of questions to the servers of a Raft group. Its result is a view.
%% - learner: a server of a Raft group that does not vote yet.
%% - retire: to give up the id of a disk in a Raft group. Its files stay.
%% - successor of a group: the group that a recovery or a restore founds.
%% - founder of a group: one of its first disks.

%% API
-export([child_spec/1, start_link/1, groups/0, info/1, add_server/3, remove_server/3]).
-export([backup/2, restore/2, recover/1, drop/2, format_error/1]).

-export_type([name/0, options/0, info/0, server/0, health/0, unavailable/0, reason/0]).

-type name() :: atom().

-type options() :: #{name := name(), servers => [node()]}.
%% `servers' are one, three or five nodes with stable names and disks. They found the group when all
%% of them run. Afterwards the list only locates the group. A node without a name ignores the list,
%% and runs one server. A named node in the mode `development' runs no group, and its entities use maps.

-type info() :: #{
    name := name(),
    status := ok | {error, unavailable()},
    listed := [node()],
    servers := [server()],
    spare := integer(),
    entities := #{barrel_p2p_entity:name() => Keys :: pos_integer()},
    bytes := non_neg_integer(),
    rivals := [node()],
    local := client | server | {failed, reason()},
    directory := binary() | undefined
}.
%% <ul>
%% <li>`listed' is the option `servers' of this node, and `servers' are those that the group has.</li>
%% <li>`spare' is the number of voters that may still fail. It is negative without a majority.</li>
%% <li>`entities' and `bytes' describe the stored states.</li>
%% <li>`rivals' are the nodes of another group with the same name.</li>
%% <li>`local' and `directory' describe this node.</li>
%% </ul>

-type server() :: #{
    node := node(),
    disk := binary() | undefined,
    role := leader | follower | learner | founder,
    health := health(),
    is_draining := boolean(),
    sync_ms => non_neg_integer()
}.
%% A `learner' does not vote until it has caught up. A `founder' waits for the founding. `sync_ms' is
%% the time of a sync of its disk, as the server last measured it.

-type health() :: ok | behind | starting | unreachable | not_started | wiped | {failed, reason()}.
%% `not_started': the node runs without the child of this group. `wiped': it has another disk now.

-type unavailable() ::
    {not_founded, Missing :: [node()]}
    | {servers_differ, [node()]}
    | {no_majority, Missing :: [node()]}
    | {not_voting, [node()]}
    | no_leader
    | {disks_lost, Witnesses :: [node()]}
    | {two_groups, [node()]}
    | unnamed.
%% Why a group serves no request. {@link format_error/1} explains each.

-type reason() ::
    unavailable()
    | {not_started, name()}
    | {missing_dependency, ra, Remedy :: binary()}
    | {unsafe_dependency, ra, Cause :: binary(), Remedy :: binary()}
    | {invalid_option, term()}
    | {missing_option, name | servers}
    | {disk, Path :: binary(), Cause :: term()}
    | {renamed, Before :: node()}
    | {crashed, Cause :: term()}
    | {unreachable | not_a_server | catching_up | newer_log, node()}
    | {restored_without, [node()]}
    | {on_node, node(), reason()}
    | {needed_for_majority, Missing :: [node()]}
    | {file, file:filename_all(), Cause :: term()}
    | {in_use | no_states, barrel_p2p_entity:name()}
    | {may_be_in_use, barrel_p2p_entity:name(), Unreachable :: [node()]}
    | {entities_renamed, From :: barrel_p2p_entity:name(), To :: barrel_p2p_entity:name()}
    | last_server
    | has_majority
    | no_disk
    | timeout.

%% @doc Returns a child specification. Elixir's supervisors call this for `{:barrel_p2p_raft, options}'.
-spec child_spec(barrel_p2p:or_list(options())) -> supervisor:child_spec().
child_spec(Options) ->
    Id =
        case barrel_p2p_options:to_map(Options) of
            #{name := Name} -> {?MODULE, Name};
            _ -> ?MODULE
        end,
    #{id => Id, start => {?MODULE, start_link, [Options]}, type => supervisor, shutdown => infinity}.

%% @doc Makes this node a server or a client of a group. It does not wait for the group.
%% Outside the mode `development', a `ra' before 3.1.10 is refused with `unsafe_dependency'.
-spec start_link(barrel_p2p:or_list(options())) ->
    {ok, pid()} | {error, reason() | {already_started, pid()} | not_started | {node_dir, binary()}}.
start_link(Options) ->
    case barrel_p2p_raft_options:parse(Options) of
        {ok, Parsed} -> barrel_p2p_raft_sup:start_link(Parsed);
        {error, _} = Error -> Error
    end.

%% @doc Returns the groups whose child runs on this node.
-spec groups() -> [name()].
groups() ->
    barrel_p2p_raft_local:names().

%% @doc Asks the servers for the state of a group. That takes 2 s if a node is silent.
-spec info(name()) -> {ok, info()} | {error, reason()}.
info(Name) ->
    with_group(Name, fun() -> {ok, barrel_p2p_raft_health:info(Name)} end).

%% @doc Makes a client a server, and waits until it votes. After `catching_up' it goes on by itself.
-spec add_server(name(), node(), timeout()) -> ok | {error, reason()}.
add_server(Name, Node, Timeout) when is_atom(Node) ->
    Deadline = barrel_p2p_time:deadline(Timeout),
    with_group(Name, fun() -> barrel_p2p_raft_admin:add(Name, Node, Deadline) end).

%% @doc Makes a server a client, also one that is down. The remaining servers must have a majority.
-spec remove_server(name(), node(), timeout()) -> ok | {error, reason()}.
remove_server(Name, Node, Timeout) when is_atom(Node) ->
    Deadline = barrel_p2p_time:deadline(Timeout),
    with_group(Name, fun() -> barrel_p2p_raft_admin:remove(Name, Node, Deadline) end).

%% @doc On a server: writes all states, as of one moment during this call, to a new private file.
-spec backup(name(), file:filename_all()) -> {ok, Keys :: non_neg_integer()} | {error, reason()}.
backup(Name, File) ->
    with_group(Name, fun() -> barrel_p2p_raft_admin:backup(Name, File) end).

%% @doc Replaces all states with those of a backup. This node becomes a server, and adds the other
%% servers that it can reach. <b>Every update since the backup is lost.</b> After `restored_without'
%% the states are restored too.
-spec restore(name(), file:filename_all()) -> {ok, Keys :: non_neg_integer()} | {error, reason()}.
restore(Name, File) ->
    with_group(Name, fun() -> barrel_p2p_raft_admin:restore(Name, File) end).

%% @doc Makes this server the only one of a group that has lost its majority for good.
%% <b>Updates that have not reached this server are lost.</b>
-spec recover(name()) -> {ok, Keys :: non_neg_integer()} | {error, reason()}.
recover(Name) ->
    with_group(Name, fun() -> barrel_p2p_raft_admin:recover(Name) end).

%% @doc Deletes all states of entities that no member runs any more. Refuses while a member is
%% unreachable, or this node has not begun its work.
-spec drop(name(), barrel_p2p_entity:name()) -> ok | {error, reason()}.
drop(Name, Entities) ->
    with_group(Name, fun() -> barrel_p2p_raft_admin:drop(Name, Entities) end).

%% @doc Returns the cause of an error and its remedy, as one line.
-spec format_error(reason()) -> binary().
format_error(Reason) ->
    {What, Remedy} = barrel_p2p_raft_text:explain(Reason),
    <<What/binary, "; ", Remedy/binary>>.

with_group(Name, Run) ->
    case barrel_p2p_raft_local:find(Name) of
        {ok, _} -> Run();
        error -> {error, {not_started, Name}}
    end.
