%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The process that a user supervises for one kind of entities. It is the parent of their ring, and
%%% of the helpers of their store. {@link barrel_p2p_entity_adapter} says when the ring runs.
%%%
%%% <pre>
%%% barrel_p2p_entity_host
%%%   barrel_p2p_entity_loss_list
%%%   barrel_p2p_entity_losses
%%%   barrel_p2p_entity_waker             with `wake_at'
%%%   barrel_p2p_entity_scan              with that, or with `keep_running'
%%%   the helpers of the store
%%%   barrel_p2p_shard_children
%%%     barrel_p2p_child_runner           one for each local partition
%%%       barrel_p2p_entity_partition
%%%         barrel_p2p_entity_server      one for each running key
%%% </pre>
-module(barrel_p2p_entity_host).
-behaviour(gen_server).

%% API
-export([start_link/1]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2, terminate/2]).

-record(state, {
    spec :: barrel_p2p_entity_spec:spec(),
    %% `undefined' while the store cannot serve
    ring :: pid() | undefined,
    %% see barrel_p2p_entity_lease:announce/2
    candidacy :: pid() | undefined
}).

-define(COUNTS_MS, 10000).
-define(POLL_MS, 20).
%% A partition keeps its own deadlines. Those of the ring add the time to encode its states on a busy node.
-define(EXTRA_STOP_MS, 15000).

%% @doc See {@link barrel_p2p_entity:start_link/1}.
-spec start_link(barrel_p2p_entity_options:options()) -> gen_server:start_ret().
start_link(Options) ->
    case barrel_p2p_child_slots:exists() andalso barrel_p2p_entity_store_file:check(Options) of
        ok -> unwrap_start(gen_server:start_link(?MODULE, Options, []));
        {error, _} = Error -> Error;
        false -> {error, not_started}
    end.

%% The node may stop while the entities open their store. OTP would log that as a crash.
wrap_failure(not_started) -> {shutdown, not_started};
wrap_failure(Reason) -> Reason.

unwrap_start({error, {shutdown, not_started}}) -> {error, not_started};
unwrap_start(Result) -> Result.

-spec init(barrel_p2p_entity_options:options()) -> {ok, #state{}} | {stop, term()}.
init(#{name := Name, store := Store} = Options) ->
    _ = process_flag(trap_exit, true),
    %% Elixir's `Logger' may have started after the application
    ok = barrel_p2p_crash_filter:install(),
    _ = barrel_p2p_routine:send_within(?COUNTS_MS, emit_counts),
    Table = ets:new(?MODULE, [public, {read_concurrency, true}]),
    Shared = #{store => Store, table => Table},
    ok = barrel_p2p_entity_spec:publish(helpers, [], Shared),
    Adapter = barrel_p2p_entity_adapter:find(Store),
    Spec = Options#{
        pid => self(),
        started_at => barrel_p2p_clock:now(millisecond),
        adapter => Adapter,
        backend => Adapter:open(Name, Shared),
        table => Table,
        handle_loss => fun barrel_p2p_entity_salvage:handle_loss/3,
        counters => barrel_p2p_entity_stats:new_counters()
    },
    Former = barrel_p2p_entity_spec:find(Name),
    case barrel_p2p_entity_spec:register(Spec) of
        ok -> start_registered(Spec, Former);
        {error, Reason} -> {stop, wrap_failure(Reason)}
    end.

%% On OTP 25, a failed `start_link' returns while this process still lives. Its row would refuse
%% the caller's next start.
start_registered(#{name := Name} = Spec, Former) ->
    case start_children(Spec) of
        {ok, State} ->
            {ok, State};
        {error, Reason} ->
            ok = stop_helpers(Spec),
            ok = barrel_p2p_entity_spec:restore(Name, Former),
            {stop, wrap_failure(Reason)}
    end.

start_children(#{adapter := Adapter} = Spec) ->
    ok = barrel_p2p_entity_spec:start_helper(barrel_p2p_entity_loss_list, Spec),
    ok = barrel_p2p_entity_spec:start_helper(barrel_p2p_entity_losses, Spec),
    Helpers = #{waker => start_waker(Spec), scans => barrel_p2p_entity_scan:start_all(Spec)},
    case Adapter:start(Spec) of
        {ok, Actions} -> perform(Actions, #state{spec = maps:merge(Spec, Helpers)});
        {error, _} = Error -> Error
    end.

start_waker(#{wakes := false}) ->
    none;
start_waker(Spec) ->
    ok = barrel_p2p_entity_spec:start_helper(barrel_p2p_entity_waker, Spec),
    barrel_p2p_entity_spec:fetch(barrel_p2p_entity_waker, Spec).

-spec handle_call(term(), gen_server:from(), #state{}) -> {reply, {error, unknown_call}, #state{}}.
handle_call(_Request, _From, State) ->
    {reply, {error, unknown_call}, State}.

-spec handle_cast(term(), #state{}) -> {noreply, #state{}}.
handle_cast(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

-spec handle_info(term(), #state{}) -> {noreply, #state{}} | {stop, term(), #state{}}.
handle_info(emit_counts, #state{spec = Spec} = State) ->
    _ = barrel_p2p_routine:send_within(?COUNTS_MS, emit_counts),
    ok = barrel_p2p_entity_stats:emit_counts(Spec),
    {noreply, State};
handle_info({barrel_p2p_entity_lease, announce}, #state{spec = Spec, candidacy = Candidacy} = State) ->
    {noreply, State#state{candidacy = barrel_p2p_entity_lease:announce(Candidacy, Spec)}};
handle_info({'EXIT', _RingOrHelper, Reason}, State) ->
    {stop, Reason, State};
handle_info(Message, #state{spec = #{adapter := Adapter} = Spec} = State) ->
    case perform(Adapter:handle_host_message(Message, Spec), State) of
        {ok, Next} -> {noreply, Next};
        {error, Reason} -> {stop, Reason, State}
    end.

%% The row of the entities stays, because their kept states outlast this process.
-spec terminate(term(), #state{}) -> ok.
terminate(_Reason, #state{ring = undefined, spec = Spec}) ->
    stop_helpers(Spec);
terminate(Reason, #state{spec = #{shutdown := Shutdown, adapter := Adapter} = Spec} = State) ->
    ok = await_casts(Spec, infinity, barrel_p2p_time:deadline(Shutdown)),
    ok = stop_ring(State),
    ok = Adapter:stop(Spec),
    terminate(Reason, State#state{ring = undefined}).

perform([], State) ->
    {ok, State};
perform([start_ring | Actions], #state{ring = undefined} = State) ->
    case start_ring(State) of
        {ok, Started} -> perform(Actions, Started);
        {error, _} = Error -> Error
    end;
perform([start_ring | Actions], State) ->
    perform(Actions, State);
perform([stop_ring | Actions], State) ->
    ok = stop_ring(State),
    perform(Actions, State#state{ring = undefined});
perform([note_store | Actions], #state{spec = Spec} = State) ->
    ok = barrel_p2p_entity_store_file:write(Spec),
    perform(Actions, State);
perform([reload_keys | Actions], #state{spec = Spec} = State) ->
    ok = barrel_p2p_entity_partition_client:reload_keys(Spec),
    perform(Actions, State).

stop_helpers(Spec) ->
    lists:foreach(fun stop_child/1, barrel_p2p_entity_spec:fetch(helpers, Spec)).

stop_ring(#state{ring = undefined}) ->
    ok;
stop_ring(#state{spec = #{name := Name}, ring = Ring}) ->
    ok = stop_child(Ring),
    barrel_p2p_entity_trials:reset(Name).

stop_child(Pid) ->
    true = exit(Pid, shutdown),
    ok = barrel_p2p_leader_candidacy:await_exit(Pid),
    true = unlink(Pid),
    receive
        {'EXIT', Pid, _} -> ok
    after 0 -> ok
    end.

start_ring(#state{spec = #{name := Name, partitions := Size, shutdown := Shutdown} = Spec} = State) ->
    ok = barrel_p2p_entity_trials:reset(Name),
    Options = #{
        ring => Name,
        partitions => Size,
        start => {barrel_p2p_entity_partition, start_link, [Spec]},
        shutdown => 2 * Shutdown + ?EXTRA_STOP_MS,
        cooperative => true
    },
    case barrel_p2p_shard_children:start_link(Options) of
        {ok, Ring} -> {ok, State#state{ring = Ring}};
        {error, _} = Error -> Error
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
