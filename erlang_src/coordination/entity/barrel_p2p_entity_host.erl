%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The process that a user supervises for one kind of entities. It is the parent of their ring, and
%%% of the processes for their map. With a map, the ring starts after the first sync, when the map is
%%% granted to this name and has a history.
%%%
%%% <pre>
%%% barrel_p2p_entity_host
%%%   barrel_p2p_entity_loss_list
%%%   barrel_p2p_entity_losses
%%%   barrel_p2p_entity_map_audit         these five with the map store
%%%   barrel_p2p_entity_map_splits
%%%   barrel_p2p_entity_map_history
%%%   barrel_p2p_entity_map_index
%%%   barrel_p2p_entity_map_claim
%%%   barrel_p2p_raft_claim               with the Raft store
%%%   barrel_p2p_shard_children
%%%     barrel_p2p_runner                 one for each local partition
%%%       barrel_p2p_entity_partition
%%%         barrel_p2p_entity_server      one for each running key
%%% </pre>
-module(barrel_p2p_entity_host).
-behaviour(gen_server).

%% API
-export([start_link/1, fetch/2, publish/3]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2, terminate/2]).

-export_type([spec/0, shared/0]).

%% The options, and what all local partitions share. `backend' is `store' with a module for a map or Raft.
-type spec() :: #{
    name := barrel_p2p_entity:name(),
    module := module(),
    store := barrel_p2p_entity:store(),
    idle := timeout(),
    start_timeout := pos_integer(),
    shutdown := pos_integer(),
    partitions := 1..8192,
    pid := Host :: pid(),
    started_at := WallClockMs :: integer(),
    backend := memory | {module(), Arg :: term()},
    %% for `barrel_p2p_losses'
    handle_loss := fun(),
    counters := barrel_p2p_entity_stats:counters(),
    table := ets:table()
}.
%% At least the part of a spec that each key has.
-type shared() :: #{store := barrel_p2p_entity:store(), table := ets:table(), _ => _}.
%% A module stands for its process.
-type item() :: claim | histories | is_merging | serves | served | module().

-record(state, {
    spec :: spec(),
    is_granted = false :: boolean(),
    helpers = [] :: [pid()],
    %% `undefined' while the map cannot be served
    ring :: pid() | undefined
}).

-define(COUNTS_MS, 10000).
-define(POLL_MS, 20).
%% A partition keeps its own deadlines. Those of the ring add the time to encode its states on a busy node.
-define(EXTRA_STOP_MS, 15000).

%% @doc See {@link barrel_p2p_entity:start_link/1}.
-spec start_link(barrel_p2p_entity_options:options()) -> gen_server:start_ret().
start_link(Options) ->
    case barrel_p2p_slots:exists() andalso barrel_p2p_entity_store_file:check(Options) of
        ok -> gen_server:start_link(?MODULE, Options, []);
        {error, _} = Error -> Error;
        false -> {error, not_started}
    end.

%% @doc Reads the table that the processes of these entities share.
-spec fetch(item(), shared()) -> term().
fetch(Item, #{table := Table}) ->
    ets:lookup_element(Table, Item, 2).

%% @doc Writes that table.
-spec publish(item(), term(), shared()) -> ok.
publish(Item, Value, #{table := Table}) ->
    true = ets:insert(Table, {Item, Value}),
    ok.

-spec init(barrel_p2p_entity_options:options()) -> {ok, #state{}} | {stop, term()}.
init(#{name := Name} = Options) ->
    _ = process_flag(trap_exit, true),
    _ = barrel_p2p_routine:send_within(?COUNTS_MS, emit_counts),
    Table = ets:new(?MODULE, [public, {read_concurrency, true}]),
    Spec = Options#{
        pid => self(),
        started_at => os:system_time(millisecond),
        backend => prepare_backend(Options, Table),
        table => Table,
        handle_loss => fun barrel_p2p_entity_salvage:handle_loss/3,
        counters => barrel_p2p_entity_stats:new_counters()
    },
    Former = barrel_p2p_slots:get({entities, Name}),
    case barrel_p2p_slots:register({entities, Name}, Spec) of
        ok -> start_registered(Spec, Former);
        {error, Reason} -> {stop, Reason}
    end.

%% On OTP 25, a failed `start_link' returns while this process still lives. Its row would refuse
%% the caller's next start.
start_registered(#{name := Name} = Spec, Former) ->
    case start_children(Spec) of
        {ok, State} ->
            {ok, State};
        {stop, Reason} ->
            ok = restore_row(Name, Former),
            {stop, Reason}
    end.

restore_row(Name, undefined) -> barrel_p2p_slots:remove({entities, Name});
restore_row(Name, Former) -> barrel_p2p_slots:put({entities, Name}, Former).

start_children(#{store := {map, Map}} = Spec) ->
    open_map(Map, Spec);
start_children(Spec) ->
    start_ring(start_helpers(Spec)).

start_helpers(Spec) ->
    Helpers = [barrel_p2p_entity_loss_list, barrel_p2p_entity_losses | list_store_helpers(Spec)],
    lists:foldl(fun start_helper/2, #state{spec = Spec}, Helpers).

list_store_helpers(#{store := {map, _}}) ->
    [barrel_p2p_entity_map_audit, barrel_p2p_entity_map_splits, barrel_p2p_entity_map_history];
list_store_helpers(#{backend := {barrel_p2p_raft_store, _}, store := {raft, _}}) ->
    [barrel_p2p_raft_claim];
list_store_helpers(#{}) ->
    [].

prepare_backend(#{store := {map, Map} = Store}, Table) ->
    Served = barrel_p2p_entity_map_stamp:read(Map),
    Rows = [{claim, waiting}, {histories, []}, {is_merging, false}, {serves, none}, {served, Served}],
    true = ets:insert(Table, Rows),
    {barrel_p2p_entity_map_store, #{store => Store, table => Table}};
prepare_backend(#{store := Store, name := Name}, _Table) ->
    case {barrel_p2p_entity_options:is_raft(Store), Store} of
        {true, {raft, Group}} -> {barrel_p2p_raft_store, {Group, Name}};
        {false, _} -> Store
    end.

-spec handle_call(term(), gen_server:from(), #state{}) -> {reply, {error, unknown_call}, #state{}}.
handle_call(_Request, _From, State) ->
    {reply, {error, unknown_call}, State}.

-spec handle_cast(term(), #state{}) -> {noreply, #state{}}.
handle_cast(_Message, State) ->
    {noreply, State}.

-spec handle_info(term(), #state{}) -> {noreply, #state{}} | {stop, term(), #state{}}.
handle_info({barrel_p2p_entity_map_index, prepared}, State) ->
    {noreply, start_helper(barrel_p2p_entity_map_claim, State)};
handle_info({barrel_p2p_entity_map_claim, granted}, #state{spec = Spec} = State) ->
    ok = barrel_p2p_entity_map_history:begin_serving(Spec),
    {noreply, State#state{is_granted = true}};
handle_info({barrel_p2p_entity_map_claim, revoked}, State) ->
    ok = stop_ring(State),
    {noreply, State#state{is_granted = false, ring = undefined}};
handle_info({barrel_p2p_entity_map_history, serving}, #state{is_granted = true, ring = undefined} = State) ->
    ok = barrel_p2p_entity_store_file:write(State#state.spec),
    case start_ring(State) of
        {ok, Started} -> {noreply, Started};
        {stop, Reason} -> {stop, Reason, State}
    end;
handle_info({barrel_p2p_raft_claim, granted}, #state{spec = Spec} = State) ->
    ok = barrel_p2p_entity_store_file:write(Spec),
    {noreply, State};
handle_info({barrel_p2p_raft, replaced}, #state{spec = Spec} = State) ->
    ok = barrel_p2p_raft_claim:renew(fetch(barrel_p2p_raft_claim, Spec)),
    ok = barrel_p2p_entity_partition:reload_keys(Spec),
    {noreply, State};
handle_info(emit_counts, #state{spec = Spec} = State) ->
    _ = barrel_p2p_routine:send_within(?COUNTS_MS, emit_counts),
    ok = barrel_p2p_entity_stats:emit_counts(Spec),
    {noreply, State};
handle_info({'EXIT', _RingOrHelper, Reason}, State) ->
    {stop, Reason, State};
handle_info(_Message, State) ->
    {noreply, State}.

%% The row of the entities stays, because their kept states outlast this process.
-spec terminate(term(), #state{}) -> ok.
terminate(_Reason, #state{ring = undefined, helpers = Helpers}) ->
    lists:foreach(fun stop_child/1, Helpers);
terminate(Reason, #state{spec = #{shutdown := Shutdown} = Spec} = State) ->
    ok = await_casts(Spec, infinity, barrel_p2p_time:deadline(Shutdown)),
    ok = stop_ring(State),
    ok = barrel_p2p_entity_map_history:write_stamp(Spec),
    terminate(Reason, State#state{ring = undefined}).

stop_ring(#state{ring = undefined}) ->
    ok;
stop_ring(#state{spec = #{name := Name}, ring = Ring}) ->
    ok = stop_child(Ring),
    barrel_p2p_entity_trials:reset(Name).

stop_child(Pid) ->
    true = exit(Pid, shutdown),
    ok = barrel_p2p_candidacy:await_exit(Pid),
    true = unlink(Pid),
    receive
        {'EXIT', Pid, _} -> ok
    after 0 -> ok
    end.

start_helper(Module, #state{spec = Spec} = State) ->
    {ok, Pid} = Module:start_link(Spec),
    add_helper(Module, Pid, State).

add_helper(Module, Pid, #state{spec = Spec, helpers = Helpers} = State) ->
    ok = publish(Module, Pid, Spec),
    State#state{helpers = [Pid | Helpers]}.

%% A partition that moved here before the first sync would not serve until its end.
open_map(Map, #{name := Name} = Spec) ->
    Others = [Other || #{name := Other, store := {map, Same}} <- barrel_p2p_entity_stats:specs(), Same =:= Map],
    case Others -- [Name] of
        [] -> start_index(Map, Spec);
        [Other | _] -> {stop, {unusable_map, Map, {used_by, Other}}}
    end.

start_index(Map, Spec) ->
    State = start_helpers(Spec),
    case barrel_p2p_entity_map_index:start_link(Spec) of
        {ok, Index} ->
            Started = add_helper(barrel_p2p_entity_map_index, Index, State),
            ok = barrel_p2p_entity_map_index:prepare(Spec),
            {ok, Started};
        {error, Cause} ->
            {stop, {unusable_map, Map, Cause}}
    end.

start_ring(#state{spec = #{name := Name, partitions := Size, shutdown := Shutdown} = Spec} = State) ->
    ok = barrel_p2p_entity_trials:reset(Name),
    Options = #{
        ring => Name,
        partitions => Size,
        start => {barrel_p2p_entity_partition, start_link, [Spec]},
        start_timeout => map_get(start_timeout, Spec),
        shutdown => 2 * Shutdown + ?EXTRA_STOP_MS,
        cooperative => true
    },
    case barrel_p2p_shard_children:start_link(Options) of
        {ok, Ring} -> {ok, State#state{ring = Ring}};
        {error, Reason} -> {stop, Reason}
    end.

%% There may be no node to take the casts. They may call other keys, so all partitions keep serving.
%% If further casts arrive, the cluster is still at work.
await_casts(#{name := Name} = Spec, Before, Deadline) ->
    case {barrel_p2p_entity_stats:read(Spec), barrel_p2p_time:time_left(Deadline)} of
        {#{casts := 0}, _} ->
            ok;
        {#{casts := Casts}, 0} ->
            barrel_p2p_log:report(warning, "entities stop with casts, which are lost unless another node takes them", #{
                entities => Name,
                casts => Casts,
                remedy => <<"drain a node before it stops, or raise shutdown">>
            });
        {#{casts := Casts}, _} ->
            case Casts > Before andalso has_other_node(Name) of
                true ->
                    ok;
                false ->
                    timer:sleep(?POLL_MS),
                    await_casts(Spec, Casts, Deadline)
            end
    end.

has_other_node(Name) ->
    barrel_p2p_rings:list_nodes(Name) -- [node()] =/= [].
