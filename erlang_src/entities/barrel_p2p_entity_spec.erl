%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc What the processes of one kind of entities share: their <em>spec</em>, its row among the
%%% entities of this node, and their table. The functions run in the caller.
-module(barrel_p2p_entity_spec).

%% The entities of this node
-export([find/1, list/0, register/1, ensure_registered/1, restore/2]).
%% The shared table
-export([fetch/2, publish/3, start_helper/2, add_helper/2]).

-export_type([spec/0, shared/0]).

-type name() :: barrel_p2p_entity:name().
-type spec() :: #{
    name := name(),
    module := module(),
    store := barrel_p2p_entity:store(),
    reads := confirmed | local,
    idle := timeout(),
    start_timeout := pos_integer(),
    shutdown := pos_integer(),
    partitions := 1..8192,
    wakes := boolean(),
    keep_running := boolean(),
    quorum := barrel_p2p_leader:quorum(),
    pid := Host :: pid(),
    started_at := WallClockMs :: integer(),
    %% implements `barrel_p2p_entity_adapter'
    adapter := module(),
    backend := barrel_p2p_entity_adapter:backend(),
    %% for `barrel_p2p_child_losses'
    handle_loss := fun(),
    counters := barrel_p2p_entity_stats:counters(),
    table := ets:table(),
    %% Only in a partition: the helpers that it notifies, the flags of its runner, and whether it lacks its lease.
    waker => pid() | none,
    scans => [pid()],
    flags => barrel_p2p_child_context:flags(),
    awaits_lease => boolean()
}.
%% At least the part of a spec that each key has.
-type shared() :: #{store := barrel_p2p_entity:store(), table := ets:table(), _ => _}.
%% A module stands for its process. An adapter may add items of its own.
-type item() :: helpers | module() | atom().

%% @doc Returns the last spec with a name. It stays after its host, because the kept states do.
-spec find(name()) -> spec() | undefined.
find(Name) ->
    barrel_p2p_rows:get(?MODULE, Name).

%% @doc Returns all such specs.
-spec list() -> [{name(), spec()}].
list() ->
    barrel_p2p_rows:list(?MODULE).

%% @doc Makes the caller the host of these entities, unless they have a living one.
-spec register(spec()) -> barrel_p2p_rows:registration().
register(#{name := Name} = Spec) ->
    case barrel_p2p_rows:register(?MODULE, Name, Spec) of
        ok -> set_loss_handler(Name, Spec);
        {error, _} = Error -> Error
    end.

%% @doc Writes the row again if a restart of the application has removed it.
-spec ensure_registered(spec()) -> ok.
ensure_registered(#{name := Name} = Spec) ->
    set_loss_handler(Name, barrel_p2p_rows:put_new(?MODULE, Name, Spec)).

%% @doc Undoes {@link register/1}, given the result of an earlier {@link find/1}.
-spec restore(name(), spec() | undefined) -> ok.
restore(Name, undefined) ->
    ok = set_loss_handler(Name, undefined),
    barrel_p2p_rows:remove(?MODULE, Name);
restore(Name, Former) ->
    ok = set_loss_handler(Name, Former),
    barrel_p2p_rows:put(?MODULE, Name, Former).

set_loss_handler(Name, undefined) ->
    barrel_p2p_child_slots:set_loss_handler(Name, undefined);
set_loss_handler(Name, #{handle_loss := HandleLoss} = Spec) ->
    barrel_p2p_child_slots:set_loss_handler(Name, {HandleLoss, Spec}).

%% @doc Reads the shared table.
-spec fetch(item(), shared()) -> term().
fetch(Item, #{table := Table}) ->
    ets:lookup_element(Table, Item, 2).

%% @doc Writes that table.
-spec publish(item(), term(), shared()) -> ok.
publish(Item, Value, #{table := Table}) ->
    true = ets:insert(Table, {Item, Value}),
    ok.

%% @doc Starts the process of a module as a child of the caller, which must be the host.
-spec start_helper(module(), spec()) -> ok | {error, term()}.
start_helper(Module, Spec) ->
    case Module:start_link(Spec) of
        {ok, Pid} ->
            ok = publish(Module, Pid, Spec),
            add_helper(Pid, Spec);
        {error, _} = Error ->
            Error
    end.

%% @doc Makes the host stop a linked process, before the earlier helpers.
-spec add_helper(pid(), spec()) -> ok.
add_helper(Pid, Spec) ->
    publish(helpers, [Pid | fetch(helpers, Spec)], Spec).
