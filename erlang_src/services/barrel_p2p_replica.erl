%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Replicated state with an application-defined merge.
%%%
%%% This callback module keeps a set that only grows:
%%%
%%% ```
%%% -module(badges).
%%% -behaviour(barrel_p2p_replica).
%%% -export([replica_merge_delta/2, replica_apply_full_sync/2]).
%%% -export([replica_full_sync_snapshot/1, replica_remove_node/2]).
%%%
%%% replica_merge_delta(Name, Delta) ->
%%%     replica_apply_full_sync(Name, [{Key} || Key <- maps:keys(Delta)]).
%%%
%%% replica_apply_full_sync(Name, Rows) ->
%%%     true = ets:insert(Name, Rows),
%%%     ok.
%%%
%%% replica_full_sync_snapshot(Name) -> {sync, ets:tab2list(Name)}.
%%% replica_remove_node(_Name, _Node) -> ok.
%%% '''
%%%
%%% Create its table and start a replica on each node. Then any of them can add to the set:
%%%
%%% ```
%%% badges = ets:new(badges, [ordered_set, named_table, public]),
%%% {ok, _} = barrel_p2p_replica:start_link(#{name => badges, callback => badges}),
%%% ok = barrel_p2p_replica:broadcast_update(badges, {add, {ada, gold}, true}).
%%% '''
%%%
%%% Use this behaviour if you need another merge rule or data structure than {@link barrel_p2p_map} has.
%%% The state lives in your own process or table. The replica process exchanges it with the nodes that run
%%% a replica of the same name:
%%%
%%% <ul>
%%% <li>{@link broadcast_update/2} and {@link broadcast_custom/2} send a change at once. Each replica gets
%%%   it at most once.</li>
%%% <li>A replica pulls a snapshot from a random replica when it starts, when its node has joined again, and
%%%   about every `replica_anti_entropy_ms'. It also pulls one from each replica that appears later.</li>
%%% </ul>
%%%
%%% A broadcast may be lost, and a snapshot may contain known or older data. The merge must therefore be
%%% commutative, associative and idempotent (a CRDT). {@link merge/2} is such a merge: the last writer wins.
%%%
%%% Callbacks run one at a time in the replica process and must be short. If a callback raises, the
%%% exception is logged and the message is lost.
%%%
%%% <dl>
%%% <dt>`replica_merge_delta(Name, Delta)'</dt>
%%%   <dd>Merges a change from {@link broadcast_update/2}. Called on all nodes, including the writer's.</dd>
%%% <dt>`replica_merge_custom(Name, Term)'</dt>
%%%   <dd>Merges a term from {@link broadcast_custom/2}. Called on all other nodes. Optional.</dd>
%%% <dt>`replica_full_sync_snapshot(Name)'</dt>
%%%   <dd>Returns `{sync, Snapshot}' with the whole state, or `empty'. The snapshot is sent over Erlang
%%%   distribution, unless the other replica has an equal one.</dd>
%%% <dt>`replica_apply_full_sync(Name, Snapshot)'</dt>
%%%   <dd>Merges the snapshot of another replica.</dd>
%%% <dt>`replica_remove_node(Name, Node)'</dt>
%%%   <dd>Called once each time a member leaves or becomes unreachable. That node's data may be dropped: a
%%%   snapshot is pulled when the node returns.</dd>
%%% <dt>`replica_anti_entropy()'</dt>
%%%   <dd>Returns whether to pull snapshots periodically. Optional; the default is `true'.</dd>
%%% </dl>
%%%
%%% Start the replica under your own supervisor, after the process that holds the state. It exits when the
%%% application `barrel_p2p' stops.
-module(barrel_p2p_replica).
-behaviour(gen_server).

-include("barrel_p2p.hrl").

%% API
-export([start_link/1, broadcast_update/2, broadcast_custom/2, merge/2]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2]).
%% Internal, exported for tests
-export([digest/1]).

-export_type([config/0, delta/0, entry/0]).

-type config() :: #{name := atom(), callback := module()}.
-type delta() :: #{Key :: term() => entry()}.
-type entry() ::
    {put, Value :: term(), barrel_p2p_hlc:timestamp(), Writer :: node()}
    | {remove, barrel_p2p_hlc:timestamp(), Writer :: node()}.

-callback replica_merge_delta(Name :: atom(), delta()) -> ok.
-callback replica_apply_full_sync(Name :: atom(), Snapshot :: term()) -> ok.
-callback replica_full_sync_snapshot(Name :: atom()) -> {sync, Snapshot :: term()} | empty.
-callback replica_remove_node(Name :: atom(), node()) -> ok.
-callback replica_merge_custom(Name :: atom(), Payload :: term()) -> ok.
-callback replica_anti_entropy() -> boolean().
-optional_callbacks([replica_merge_custom/2, replica_anti_entropy/0]).

-record(state, {
    name :: atom(),
    callback :: module(),
    %% the process that is pulling a snapshot, and its monitor
    pull :: {pid(), reference()} | undefined,
    %% nodes with a replica from which a snapshot must still be pulled
    new_nodes = [] :: [node()]
}).

%% Replicas appear together when a partition heals. They are collected for this long and then pulled from one
%% at a time, so most later pulls find equal snapshots. The value is an estimate: the time of a few broadcasts.
-define(GATHER_MS, 200).
%% Delay after a failed pull. It gives the failed replica time to disappear from the registry.
-define(PULL_RETRY_MS, 1000).
%% How long the start waits for the library's processes to restart.
-define(RESTART_MS, 5000).
%% Allows for a large snapshot over a slow path.
-define(PULL_TIMEOUT_MS, 60000).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Starts a replica and registers it locally as `name'. One `callback' module can serve several
%% replicas. Returns an error if the library's processes are not running within 5 seconds.
-spec start_link(barrel_p2p:or_list(config())) -> {ok, pid()} | {error, term()}.
start_link(Config) ->
    #{name := Name, callback := Module} = barrel_p2p_options:to_map(Config),
    gen_server:start_link({local, Name}, ?MODULE, {Name, Module}, []).

%% @doc Sends a change with a new timestamp to all replicas of this name, including the local one. The errors
%% are those of {@link barrel_p2p_plumtree:broadcast/2}.
-spec broadcast_update(Name :: atom(), {add, Key :: term(), Value :: term()} | {remove, Key :: term()}) ->
    ok | {error, busy | too_large | not_listening | not_distributed}.
broadcast_update(Name, Update) ->
    barrel_p2p_plumtree:broadcast(tag(Name), {delta, delta(Update, barrel_p2p_hlc:now())}).

%% @doc Sends any term to the replicas of this name on all other nodes. The errors are those of
%% {@link barrel_p2p_plumtree:broadcast/2}.
-spec broadcast_custom(Name :: atom(), term()) ->
    ok | {error, busy | too_large | not_listening | not_distributed}.
broadcast_custom(Name, Payload) ->
    barrel_p2p_plumtree:broadcast(tag(Name), {custom, node(), Payload}).

%% @doc Merges a delta into a map of entries. The later timestamp wins. If the timestamps are equal, the
%% greater node name wins.
-spec merge(delta(), delta()) -> delta().
merge(Delta, Map) ->
    maps:fold(fun merge_entry/3, Map, Delta).

%%%===================================================================
%%% gen_server
%%%===================================================================

%% @private
-spec init({atom(), module()}) -> {ok, #state{}} | {stop, term()}.
init({Name, Module}) ->
    Tag = tag(Name),
    %% function_exported/3 returns false for a module that is not loaded
    _ = code:ensure_loaded(Module),
    case attach(Tag, erlang:monotonic_time(millisecond) + ?RESTART_MS) of
        ok ->
            schedule_sync(Module),
            {ok, pull(other_replicas(Name), #state{name = Name, callback = Module})};
        {error, Reason} ->
            {stop, Reason}
    end.

%% @private
-spec handle_call(term(), gen_server:from(), #state{}) -> {reply, term(), #state{}} | {noreply, #state{}}.
handle_call({pull, Known}, From, State) ->
    Snapshot = snapshot(State),
    Answer =
        case digest(Snapshot) of
            Known -> same;
            _ -> Snapshot
        end,
    ok = barrel_p2p_remote:reply(From, Answer),
    {noreply, State};
handle_call(_Request, _From, State) ->
    {reply, {error, unknown_call}, State}.

%% @private
-spec handle_cast(term(), #state{}) -> {noreply, #state{}}.
handle_cast(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

%% @private
-spec handle_info(term(), #state{}) -> {noreply, #state{}} | {stop, term(), #state{}}.
handle_info({plumtree_broadcast, {_Tag, {delta, #{} = Delta}}}, State) ->
    advance_clock(Delta),
    _ = callback(replica_merge_delta, [Delta], State),
    {noreply, State};
handle_info({plumtree_broadcast, {_Tag, {custom, From, Payload}}}, State) when From =/= node() ->
    _ = has_callback(replica_merge_custom, 2, State) andalso callback(replica_merge_custom, [Payload], State),
    {noreply, State};
handle_info({barrel_p2p_event, {node_down, Node, _Reason}}, State) ->
    _ = callback(replica_remove_node, [Node], State),
    {noreply, State};
handle_info({barrel_p2p_service_event, {service_registered, _Tag, Node}}, State) when Node =/= node() ->
    {noreply, add_new_node(Node, State)};
%% A restarted gossip node has missed broadcasts, and the replicas that stayed visible cause no event.
handle_info({barrel_p2p_event, joined}, #state{name = Name} = State) ->
    case other_replicas(Name) of
        [] -> {noreply, State};
        Pids -> {noreply, add_new_node(node(choose_replica(Pids)), State)}
    end;
handle_info(pull_next, #state{pull = Pull} = State) when Pull =/= undefined ->
    %% the next pull is scheduled when the current one ends
    {noreply, State};
handle_info(pull_next, #state{new_nodes = NewNodes, name = Name} = State) ->
    New = [Pid || Pid <- other_replicas(Name), lists:member(node(Pid), NewNodes)],
    {noreply, pull(New, State#state{new_nodes = [node(Pid) || Pid <- New]})};
handle_info(sync, #state{callback = Module, name = Name} = State) ->
    schedule_sync(Module),
    {noreply, pull(other_replicas(Name), State)};
handle_info({pulled, Pid, Answer}, #state{pull = {Pid, Monitor}} = State) ->
    true = erlang:demonitor(Monitor, [flush]),
    apply_snapshot(Answer, State),
    {noreply, schedule_pull(0, State#state{pull = undefined})};
handle_info({'DOWN', Monitor, process, Pid, _Gone}, #state{pull = {Pid, Monitor}, name = Name, new_nodes = NewNodes} = State) ->
    %% the pull failed, so any other replica is a candidate
    Others = lists:usort([node(Other) || Other <- other_replicas(Name)] ++ NewNodes),
    {noreply, schedule_pull(?PULL_RETRY_MS, State#state{pull = undefined, new_nodes = Others})};
handle_info({'DOWN', _Monitor, process, {Dependency, _}, _Reason}, State) ->
    {stop, {shutdown, {ended, Dependency}}, State};
handle_info({Source, _OtherEvent}, State) when Source =:= barrel_p2p_event; Source =:= barrel_p2p_service_event ->
    {noreply, State};
handle_info({plumtree_broadcast, _Own}, State) ->
    {noreply, State};
handle_info({pulled, _FormerPid, _Answer}, State) ->
    {noreply, State};
handle_info(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

%%%===================================================================
%%% Startup
%%%===================================================================

%% Retries until the deadline. The user's supervisor often restarts the replica before the library's
%% processes are back, and must not reach its restart limit. The subscriptions and the registration last as long as
%% the library's supervisor.
attach(Tag, Deadline) ->
    Monitor = erlang:monitor(process, barrel_p2p_vm:supervisor()),
    try
        ok = barrel_p2p_events:subscribe(self()),
        ok = barrel_p2p_plumtree:subscribe(self(), Tag),
        ok = barrel_p2p_registry:subscribe(self(), {name, Tag}),
        barrel_p2p_registry:register_service(Tag, self(), #{})
    catch
        exit:{_Gone, {gen_server, call, _}} = Reason ->
            true = erlang:demonitor(Monitor, [flush]),
            case erlang:monotonic_time(millisecond) < Deadline of
                true ->
                    receive
                    after 50 -> attach(Tag, Deadline)
                    end;
                false ->
                    {error, Reason}
            end
    end.

%%%===================================================================
%%% Snapshots
%%%===================================================================

%% The pids of the known replicas on other nodes.
other_replicas(Name) ->
    case barrel_p2p_registry:lookup(tag(Name)) of
        {ok, Entries} -> [Pid || #service_entry{pid = Pid} <- Entries, node(Pid) =/= node()];
        {error, not_found} -> []
    end.

%% Pulls from a random one of `Pids'. Does nothing while a pull is running; the next periodic sync catches up.
pull([], State) ->
    State;
pull(_Pids, #state{pull = Pull} = State) when Pull =/= undefined ->
    State;
pull(Pids, #state{new_nodes = NewNodes} = State) ->
    Pid = choose_replica(Pids),
    Known = digest(snapshot(State)),
    Replica = self(),
    Pull = barrel_p2p_spawn:monitored(fun() ->
        Answer = barrel_p2p_remote:call_server(Pid, {pull, Known}, ?PULL_TIMEOUT_MS),
        Replica ! {pulled, self(), Answer}
    end),
    State#state{pull = Pull, new_nodes = lists:delete(node(Pid), NewNodes)}.

choose_replica(Pids) ->
    lists:nth(rand:uniform(length(Pids)), Pids).

add_new_node(Node, #state{new_nodes = NewNodes} = State) ->
    _ = NewNodes =:= [] andalso erlang:send_after(?GATHER_MS, self(), pull_next),
    State#state{new_nodes = [Node | lists:delete(Node, NewNodes)]}.

%% Schedules a pull if some new replica has not been pulled from.
schedule_pull(_Ms, #state{new_nodes = []} = State) ->
    State;
schedule_pull(Ms, State) ->
    _ = erlang:send_after(Ms, self(), pull_next),
    State.

apply_snapshot({sync, Snapshot}, State) ->
    advance_clock(Snapshot),
    callback(replica_apply_full_sync, [Snapshot], State);
apply_snapshot(_SameOrEmpty, _State) ->
    ok.

%% Advances the clock past the received timestamps, so that later local changes win regardless of the wall
%% clocks. For a snapshot that is not shaped like a delta, the callback module must do this.
advance_clock(#{} = Entries) ->
    Stamps = lists:flatmap(fun stamps/1, maps:values(Entries)),
    lists:foreach(fun barrel_p2p_hlc:update/1, lists:filter(fun barrel_p2p_hlc:is_timestamp/1, Stamps));
advance_clock(_Snapshot) ->
    ok.

%% Entries from other nodes may be malformed.
stamps({put, _Value, Stamp, _Writer}) -> [Stamp];
stamps({remove, Stamp, _Writer}) -> [Stamp];
stamps(_) -> [].

snapshot(State) ->
    case callback(replica_full_sync_snapshot, [], State) of
        {sync, _} = Snapshot -> Snapshot;
        _ -> empty
    end.

%% @private Returns a digest that is the same on all nodes for equal snapshots.
-spec digest(term()) -> binary().
digest(Snapshot) ->
    case barrel_p2p_canonical:has_map_keys(Snapshot) of
        true -> erlang:md5(barrel_p2p_canonical:encode(Snapshot));
        false -> erlang:md5(term_to_binary(Snapshot, [deterministic, {minor_version, 2}]))
    end.

schedule_sync(Module) ->
    case not erlang:function_exported(Module, replica_anti_entropy, 0) orelse Module:replica_anti_entropy() of
        true ->
            Period = barrel_p2p_config:get(replica_anti_entropy_ms),
            %% 25% jitter, so that nodes that started together do not sync in lockstep
            _ = erlang:send_after(Period * 3 div 4 + rand:uniform(max(1, Period div 2)), self(), sync),
            ok;
        false ->
            ok
    end.

%%%===================================================================
%%% Internal
%%%===================================================================

%% Both the broadcast tag and the service name by which replicas find each other.
tag(Name) ->
    {?MODULE, Name}.

delta({add, Key, Value}, Stamp) -> #{Key => {put, Value, Stamp, node()}};
delta({remove, Key}, Stamp) -> #{Key => {remove, Stamp, node()}}.

merge_entry(Key, Entry, Map) ->
    case Map of
        #{Key := Known} ->
            case wins(Entry, Known) of
                true -> Map#{Key := Entry};
                false -> Map
            end;
        _ ->
            Map#{Key => Entry}
    end.

wins(Entry, Known) ->
    {Stamp, Writer} = stamp(Entry),
    {OldStamp, OldWriter} = stamp(Known),
    case barrel_p2p_hlc:compare(Stamp, OldStamp) of
        gt -> true;
        lt -> false;
        eq -> Writer > OldWriter
    end.

stamp({put, _Value, Stamp, Writer}) -> {Stamp, Writer};
stamp({remove, Stamp, Writer}) -> {Stamp, Writer}.

has_callback(Function, Arity, #state{callback = Module}) ->
    erlang:function_exported(Module, Function, Arity).

%% Data from another node must not crash the replica.
callback(Function, Args, #state{callback = Module, name = Name}) ->
    try
        apply(Module, Function, [Name | Args])
    catch
        Class:Reason:Stack ->
            barrel_p2p_log:report(error, "a callback of a replica failed; what it was given is lost here", #{
                replica => Name,
                callback => {Module, Function},
                reason => barrel_p2p_redact:term({Class, Reason}),
                stacktrace => barrel_p2p_redact:term(Stack)
            }),
            failed
    end.
