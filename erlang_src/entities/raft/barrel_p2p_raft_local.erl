%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc What this node knows of its Raft groups. The functions
%%% run in the caller, so a busy steward delays no survey.
-module(barrel_p2p_raft_local).

%% API
-export([names/0, find/1, publish/2, get/2, put/3, remove/3, reset/1, known/1, learn/2, rivals/1, note_rivals/2]).
-export([route/1, remove_route/2, call/3]).
%% Called by other nodes, also of other versions
-export([status/1]).

-export_type([row/0, status/0]).

-type name() :: barrel_p2p_raft:name().
%% Written by the steward. Without a readable record, `disk' has only a phase.
-type row() :: #{
    supervisor := pid(),
    steward := pid(),
    listed := [node()],
    dir := binary() | undefined,
    disk := barrel_p2p_raft_disk:disk() | #{phase := client | unreadable},
    is_running := boolean(),
    failure := barrel_p2p_raft:reason() | undefined,
    readiness := barrel_p2p_raft_rule:readiness()
}.
%% `group' is that of the disk, and `known' the one that the node last saw at work.
-type status() :: #{
    phase := barrel_p2p_raft_disk:phase() | client | unreadable,
    id => barrel_p2p_raft_disk:id(),
    group => barrel_p2p_raft_disk:group() | undefined,
    listed := [node()],
    known := barrel_p2p_raft_view:known(),
    failure := barrel_p2p_raft:reason() | undefined,
    is_draining := boolean(),
    may_stop := boolean(),
    sees_leader := boolean(),
    is_replacing := boolean(),
    rivals := [node()],
    sync_ms := non_neg_integer() | undefined,
    log => barrel_p2p_raft_ra:log()
}.
-type item() ::
    known | rivals | route | locator | reader | writer | may_stop | spare | last_status
    | has_only_learners | operator | sync_ms.

%% @doc Returns the groups whose child runs.
-spec names() -> [name()].
names() ->
    [Name || {{Name, row}, _} <- barrel_p2p_rows:list(?MODULE), find(Name) =/= error].

%% @doc Returns the row of a group whose child runs.
-spec find(name()) -> {ok, row()} | error.
find(Name) ->
    case barrel_p2p_rows:get(?MODULE, {Name, row}) of
        #{supervisor := Supervisor} = Row ->
            case is_process_alive(Supervisor) of
                true -> {ok, Row};
                false -> error
            end;
        undefined ->
            error
    end.

%% @doc Writes that row.
-spec publish(name(), row()) -> ok.
publish(Name, Row) ->
    barrel_p2p_rows:put(?MODULE, {Name, row}, Row).

%% @doc Calls the reader or the writer of a group, without a timeout.
-spec call(name(), reader | writer, Request :: term()) -> term() | {error, {not_started, name()}}.
call(Name, Process, Request) ->
    try
        gen_server:call(get(Name, Process), Request, infinity)
    catch
        exit:_ -> {error, {not_started, Name}}
    end.

%% @doc Reads an item.
-spec get(name(), item()) -> term() | undefined.
get(Name, Item) ->
    barrel_p2p_rows:get(?MODULE, {Name, Item}).

%% @doc Writes an item.
-spec put(name(), item(), term()) -> ok.
put(Name, Item, Value) ->
    barrel_p2p_rows:put(?MODULE, {Name, Item}, Value).

%% @doc Removes an item if it still has this value.
-spec remove(name(), item(), term()) -> ok.
remove(Name, Item, Value) ->
    barrel_p2p_rows:remove(?MODULE, {Name, Item}, Value).

%% @doc Forgets the group, for a new child or a new name of the node.
-spec reset(name()) -> ok.
reset(Name) ->
    Items = [known, rivals, route, spare, last_status, sync_ms],
    lists:foreach(fun(Item) -> put(Name, Item, undefined) end, Items).

%% @doc Returns the group that this node last saw at work.
-spec known(name()) -> barrel_p2p_raft_view:known().
known(Name) ->
    case get(Name, known) of
        undefined -> #{group => undefined, servers => []};
        Known -> Known
    end.

%% @doc Replaces that knowledge. A successor has other states, so the hosts of its entities then get
%% `{barrel_p2p_raft, replaced}'.
-spec learn(name(), barrel_p2p_raft_view:known()) -> ok.
learn(Name, #{group := Group} = Known) ->
    #{group := Before} = known(Name),
    ok = put(Name, known, Known),
    case Before of
        undefined -> ok;
        Group -> ok;
        _Replaced -> announce_successor(Name)
    end,
    notify_steward(Name, store_known).

%% @doc Returns the last route that was found, unless it leads to a group that has been replaced since.
%% That group may still answer, and entities that load again must not get its states.
-spec route(name()) -> barrel_p2p_raft_locator:route() | undefined.
route(Name) ->
    #{group := Group} = known(Name),
    case get(Name, route) of
        {Group, Route} -> Route;
        _NoneOrReplaced -> undefined
    end.

%% @doc Removes that route, unless another one has been found.
-spec remove_route(name(), barrel_p2p_raft_locator:route()) -> ok.
remove_route(Name, Route) ->
    #{group := Group} = known(Name),
    remove(Name, route, {Group, Route}).

%% @doc Returns the reachable nodes that know another group with this name. No request is served meanwhile.
-spec rivals(name()) -> [node()].
rivals(Name) ->
    case get(Name, rivals) of
        undefined -> [];
        Nodes -> Nodes
    end.

%% @doc Replaces those nodes.
-spec note_rivals(name(), [node()]) -> ok.
note_rivals(Name, Nodes) ->
    Before = rivals(Name),
    ok = put(Name, rivals, Nodes),
    case {Before, Nodes} of
        {[], [_ | _]} -> notify_steward(Name, rivals_found);
        _ -> ok
    end.

notify_steward(Name, Event) ->
    case find(Name) of
        {ok, #{steward := Pid}} -> gen_server:cast(Pid, Event);
        error -> ok
    end.

announce_successor(Name) ->
    Specs = barrel_p2p_entity_spec:list(),
    Hosts = [Host || {_Entities, #{store := {raft, Of}, pid := Host}} <- Specs, Of =:= Name],
    lists:foreach(fun(Host) -> Host ! {barrel_p2p_raft, replaced} end, Hosts).

%% @doc Answers a survey.
-spec status(name()) -> status() | not_started.
status(Name) ->
    case find(Name) of
        {ok, #{disk := Disk, listed := Listed, failure := Failure} = Row} ->
            IsDraining = barrel_p2p_lifecycle:is_draining(),
            Operator = get(Name, operator),
            Status = (maps:with([phase, id, group], Disk))#{
                listed => Listed,
                known => known(Name),
                rivals => rivals(Name),
                sync_ms => get(Name, sync_ms),
                failure => Failure,
                sees_leader => get(Name, last_status) =:= ok,
                is_replacing => is_pid(Operator) andalso is_process_alive(Operator),
                is_draining => IsDraining,
                may_stop => IsDraining andalso get(Name, may_stop) =/= undefined
            },
            add_log(Row, Status);
        error ->
            not_started
    end.

add_log(#{is_running := true, disk := #{id := Id}}, Status) ->
    case barrel_p2p_raft_ra:read_log(Id) of
        {ok, Log} -> Status#{log => Log};
        error -> Status
    end;
add_log(#{}, Status) ->
    Status.
