%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The child of one partition of a kind of entities. It is the parent of their processes, runs none
%%% of their code, and never blocks. It is a cooperative child of {@link barrel_p2p_child}.
%%%
%%% <pre>
%%%   syncing ---> on_trial ---> confirming ---> serving ---> moving ---> stopped
%%%                                                 ^            |           |
%%%                                                 +------------+-----------+
%%% </pre>
%%%
%%% With `keep_running', keys have processes only under a {@link barrel_p2p_entity_lease}, in any mode.
%%%
%%% A partition is <em>on trial</em> until an entity of this node has started from a state of its
%%% predecessor. It starts the keys that ran there. If all fail, so does its own start, and it goes back.
%%% Only the trial has a time limit: the sync before it depends on other nodes, and says nothing about this one.
%%% No request runs before `serving', because until then the predecessor may continue with its copy.
%%%
%%% The reply to each request that it has queued passes this process, and it answers all begun ones before it
%%% exits. So a caller that sees its orderly exit knows that the request has not run, and sends it to the successor.
%%% Only in `serving' does it let callers go straight to an idle key ({@link barrel_p2p_entity_latch}).
%%%
%%% The states of a partition that loses to a rival go there, because most keys were not used on both.
%%% Until they have arrived, the requests to keys without a state wait ({@link barrel_p2p_entity_key}).
%%% With a store, the winner loads its keys again instead.
-module(barrel_p2p_entity_partition).
-behaviour(gen_server).

%% API. barrel_p2p_entity_partition_client has the messages.
-export([start_link/2]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2, terminate/2, format_status/1]).

-export_type([request/0]).

-type key() :: barrel_p2p_entity:key().
-type callers() :: barrel_p2p_entity_trace:callers().
-type request() ::
    {call, callers(), barrel_p2p_entity_server:depth(), term()}
    | {cast, callers(), term()}
    | {wake, callers(), if_due | now}
    | {delete | delete_next, callers()}
    | load | whereis
    %% these concern the whole partition
    | {adopt, barrel_p2p_entity_parcel:states()}
    | {list_keys, barrel_p2p_entity_page:cursor(), Limit :: pos_integer()}.

-record(state, {
    spec :: barrel_p2p_entity_spec:spec(),
    index :: non_neg_integer(),
    mode :: syncing | on_trial | confirming | serving | {moving, barrel_p2p_entity_move:move()} | stopped,
    lease = none :: barrel_p2p_entity_lease:lease() | none,
    %% each key is in at most one of these two
    keys = #{} :: #{key() => barrel_p2p_entity_key:life()},
    asleep = #{} :: barrel_p2p_entity_parcel:states(),
    pids = #{} :: #{pid() => key()},
    %% the last keys that have stopped with a state, for the trial of a successor
    sample = [] :: [key()],
    %% the hashes of the last deleted keys, which must not return from a rival
    deleted :: [non_neg_integer()],
    %% the predecessor, and the keys of the trial that have not failed
    origin :: barrel_p2p_entity_trials:origin(),
    candidates = #{} :: #{key() => used | running},
    %% until then, the predecessor may run the queued casts from its copy
    has_served = false :: boolean(),
    %% the runner, while it waits for the start or the move
    runner :: {pid(), reference()} | undefined,
    timer :: reference() | undefined
}).

-type result() :: {noreply, #state{}} | {stop, term(), #state{}}.

-define(TICK_MS, 25).
%% A trial needs one key, but that key may be deleted.
-define(SAMPLE_SIZE, 8).
-define(REMEMBERED_DELETIONS, 1000).
-define(HIBERNATE_MS, 5000).

%%%===================================================================
%%% API
%%%===================================================================

-spec start_link(barrel_p2p_entity_spec:spec(), Partition :: non_neg_integer()) -> gen_server:start_ret().
start_link(Spec, Partition) ->
    %% each request replaces the record of its key, so an old heap would mostly hold garbage
    Options = [{hibernate_after, ?HIBERNATE_MS}, {spawn_opt, [{fullsweep_after, 0}]}],
    gen_server:start_link(?MODULE, {Spec, Partition}, Options).

%%%===================================================================
%%% gen_server
%%%===================================================================

-spec init({barrel_p2p_entity_spec:spec(), non_neg_integer()}) -> {ok, #state{}} | {stop, term()}.
init({Spec, Index}) ->
    _ = process_flag(trap_exit, true),
    ok = barrel_p2p_entity_spec:ensure_registered(Spec),
    case barrel_p2p_entity_parcel:open(barrel_p2p_child_kept_state:take_over(), Spec) of
        {ok, Parcel} ->
            ok = barrel_p2p_entity_waker:add_partition(Index, Spec),
            {ok, sync(ask_for_lease(restore(Parcel, Index, add_flags(Spec))))};
        {error, Reason} ->
            {stop, {shutdown, Reason}}
    end.

-spec handle_call(term(), gen_server:from(), #state{}) -> {reply, term(), #state{}} | {noreply, #state{}}.
%% From a node of the previous release.
handle_call({entity, Key, Request}, From, State) ->
    {noreply, handle_request(Key, barrel_p2p_entity_request:from_previous_release(Request), {gate, From}, State)};
handle_call(states, _From, #state{keys = Keys, asleep = Asleep} = State) ->
    {reply, barrel_p2p_entity_parcel:collect_states(Keys, Asleep), State};
handle_call(is_empty, _From, #state{keys = Keys, asleep = Asleep} = State) ->
    {reply, map_size(Keys) + map_size(Asleep) =:= 0, State};
handle_call(stats, _From, #state{keys = Keys, asleep = Asleep} = State) ->
    Infos = lists:map(fun barrel_p2p_entity_key:info/1, maps:values(Keys)),
    {reply, barrel_p2p_entity_stats:summarize(Infos, map_size(Asleep), blocking_keys(State)), State};
handle_call(_Request, _From, State) ->
    {reply, {error, unknown_call}, State}.

-spec handle_cast(term(), #state{}) -> {noreply, #state{}}.
handle_cast(restart_keys, State) ->
    {noreply, restart_keys(State)};
handle_cast({keep, Keys}, State) ->
    {noreply, keep(Keys, State)};
handle_cast(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

-spec handle_info(term(), #state{}) -> result().
handle_info({?MODULE, Key, Request, Caller}, #state{spec = #{flags := Flags}} = State) ->
    ok = barrel_p2p_child_context:set(answered, Flags),
    {noreply, handle_request(Key, Request, Caller, State)};
handle_info({barrel_p2p_entity_server, Pid, Event}, #state{pids = Pids} = State) when is_map_key(Pid, Pids) ->
    Key = map_get(Pid, Pids),
    Applied = apply_event(Key, Event, State),
    note_start(Key, Event, note_deletion(Key, Event, Applied));
handle_info({'EXIT', Pid, Exit}, #state{pids = Pids} = State) when is_map_key(Pid, Pids) ->
    Reason = barrel_p2p_entity_store:unwrap_exit(Exit),
    {Key, Others} = maps:take(Pid, Pids),
    Exited = apply_event(Key, {exit, Reason}, update_sample(Key, State#state{pids = Others})),
    note_exit(Key, Reason, Exited);
handle_info({timeout, Timer, {barrel_p2p_entity_key, Key}}, State) ->
    {noreply, apply_event(Key, {timeout, Timer}, State)};
handle_info({{barrel_p2p_entity_key, Key, From}, _Monitor, process, _, _}, State) ->
    {noreply, apply_event(Key, {gave_up, From}, State)};
handle_info({barrel_p2p_child, Message}, State) ->
    {noreply, handle_runner(Message, State)};
handle_info({barrel_p2p_grant, _Grant} = Message, #state{lease = Lease} = State) when Lease =/= none ->
    {noreply, handle_lease(Message, State)};
handle_info({timeout, _Timer, barrel_p2p_entity_lease} = Message, State) ->
    {noreply, handle_lease(Message, State)};
handle_info({timeout, Timer, tick}, #state{timer = Timer} = State) ->
    {noreply, tick(State)};
handle_info(Message, #state{spec = #{adapter := Adapter} = Spec, mode = Mode, keys = Keys} = State) ->
    case Adapter:handle_partition_message(Message, Keys, Spec) of
        synced when Mode =:= syncing -> {noreply, begin_trial(State)};
        {reload, Key} -> {noreply, adopt(Key, undefined, State)};
        _ -> {noreply, State}
    end.

-spec terminate(term(), #state{}) -> ok | {error, term()}.
terminate(_Reason, #state{spec = Spec, pids = Pids} = State) ->
    lists:foreach(fun barrel_p2p_entity_server:interrupt/1, maps:keys(Pids)),
    #state{keys = Keys, asleep = Asleep} = Stopped = await_exits(State#state{mode = stopped}),
    ok = barrel_p2p_entity_lease:release(State#state.lease),
    Notes = #{sample => Stopped#state.sample, deleted => Stopped#state.deleted, has_served => Stopped#state.has_served},
    barrel_p2p_child_kept_state:hand_over(barrel_p2p_entity_parcel:pack(Keys, Asleep, Notes, Spec)).

-spec format_status(Status) -> Status when Status :: #{state | message | reason => term(), log => list()}.
format_status(#{state := #state{spec = #{name := Name}, keys = Keys}} = Status) ->
    Status#{state := #{entities => Name, keys => map_size(Keys)}}.

%% After a crash of this process, an exit message may already have been read.
await_exits(#state{pids = Pids} = State) ->
    Monitors = [erlang:monitor(process, Pid) || Pid <- maps:keys(Pids)],
    await_exits(length(Monitors), State).

await_exits(0, State) ->
    State;
await_exits(Count, #state{pids = Pids} = State) ->
    receive
        {barrel_p2p_entity_server, Pid, Event} when is_map_key(Pid, Pids) ->
            await_exits(Count, apply_event(map_get(Pid, Pids), Event, State));
        {'DOWN', _, process, Pid, _} when is_map_key(Pid, Pids) ->
            await_exits(Count - 1, apply_event(map_get(Pid, Pids), {exit, interrupted}, State));
        _Unanswered ->
            await_exits(Count, State)
    end.

%%%===================================================================
%%% Keys
%%%===================================================================

handle_request(_Key, {adopt, States}, Caller, State) ->
    Absorbed = absorb_rival(States, State),
    ok = barrel_p2p_entity_caller:reply(Caller, {ok, ok}),
    Absorbed;
handle_request(_Key, {list_keys, Cursor, Limit}, Caller, #state{keys = Keys, asleep = Asleep} = State) ->
    Running = [Key || {Key, Life} <- maps:to_list(Keys), barrel_p2p_entity_key:has_state(Life)],
    Page = barrel_p2p_entity_page:of_keys(Running ++ maps:keys(Asleep), Cursor, Limit),
    ok = barrel_p2p_entity_caller:reply(Caller, {ok, Page}),
    State;
handle_request(Key, Request, Caller, State) ->
    case barrel_p2p_entity_caller:has_given_up(Caller) of
        true ->
            ok = barrel_p2p_entity_caller:reply(Caller, {error, timeout}),
            State;
        false ->
            apply_event(Key, {request, Caller, Request}, State)
    end.

apply_event(Key, Event, #state{spec = Spec, keys = Keys} = State) ->
    case Keys of
        #{Key := Life} ->
            Handled = barrel_p2p_entity_key:handle(Event, Spec, barrel_p2p_entity_key:reclaim(Life)),
            poll_move(advance(Handled, State));
        _ ->
            apply_event(Key, Event, add_key(Key, State))
    end.

add_key(Key, #state{keys = Keys, asleep = Asleep} = State) ->
    Life = barrel_p2p_entity_key:new(Key, maps:get(Key, Asleep, undefined)),
    State#state{keys = Keys#{Key => Life}, asleep = maps:remove(Key, Asleep)}.

advance(Life, #state{spec = Spec, mode = serving} = State) ->
    Advanced = barrel_p2p_entity_key:advance({serve, 0}, Spec, Life),
    store(barrel_p2p_entity_key:open_if_idle(Advanced), State);
advance(Life, #state{spec = Spec, mode = {moving, Before}} = State) ->
    {Advanced, Move} = barrel_p2p_entity_move:advance(Life, Spec, Before),
    store(Advanced, State#state{mode = {moving, Move}});
advance(Life, #state{spec = Spec, mode = on_trial} = State) ->
    store(barrel_p2p_entity_key:advance(start, Spec, Life), State);
advance(Life, State) ->
    store(Life, State).

advance_all(#state{keys = Keys} = State) ->
    lists:foldl(fun advance/2, State, lists:map(fun barrel_p2p_entity_key:reclaim/1, maps:values(Keys))).

store(Life, #state{keys = Keys, pids = Pids} = State) ->
    Key = barrel_p2p_entity_key:key(Life),
    case barrel_p2p_entity_key:pid(Life) of
        undefined -> store_stopped(Key, Life, State);
        Pid -> State#state{keys = Keys#{Key := Life}, pids = Pids#{Pid => Key}}
    end.

store_stopped(Key, Life, #state{keys = Keys, asleep = Asleep} = State) ->
    case {barrel_p2p_entity_key:status(Life), barrel_p2p_entity_key:saved(Life)} of
        {asleep, undefined} -> State#state{keys = maps:remove(Key, Keys)};
        {asleep, Saved} -> State#state{keys = maps:remove(Key, Keys), asleep = Asleep#{Key => Saved}};
        _ -> State#state{keys = Keys#{Key := Life}}
    end.

%% Another node may have written any key.
find_keys(#state{spec = Spec, index = Index, asleep = Asleep} = State) ->
    ok = barrel_p2p_entity_scan:request(Index, Spec),
    case Spec of
        #{keep_running := true, store := memory} -> keep(maps:keys(Asleep) ++ maps:keys(State#state.keys), State);
        #{} -> State
    end.

keep(Keys, State) ->
    lists:foldl(fun(Key, Acc) -> apply_event(Key, keep, Acc) end, State, Keys).

%%%===================================================================
%%% The lease
%%%===================================================================

ask_for_lease(#state{spec = Spec, index = Index} = State) ->
    case barrel_p2p_entity_lease:new(Index, Spec) of
        none -> State;
        Lease -> State#state{lease = Lease, spec = Spec#{awaits_lease => true}}
    end.

handle_lease(Message, #state{lease = Before} = State) ->
    {Event, Lease} = barrel_p2p_entity_lease:handle_message(Message, Before),
    apply_lease_event(Event, State#state{lease = Lease}).

apply_lease_event(acquired, #state{spec = Spec, has_served = false} = State) ->
    poll_move(advance_all(State#state{spec = Spec#{awaits_lease := false}}));
apply_lease_event(acquired, #state{spec = Spec} = State) ->
    poll_move(advance_all(find_keys(State#state{spec = Spec#{awaits_lease := false}})));
%% The lack of a lease says nothing about the version of this node.
apply_lease_event(Event, #state{mode = on_trial} = State) when Event =:= ended; Event =:= overdue ->
    apply_lease_event(Event, end_trial(State));
apply_lease_event(ended, #state{spec = Spec} = State) ->
    ok = barrel_p2p_entity_stats:record_lease_end(Spec),
    poll_move(advance_all(State#state{spec = Spec#{awaits_lease := true}}));
apply_lease_event(overdue, #state{pids = Pids} = State) ->
    lists:foreach(fun barrel_p2p_entity_server:interrupt/1, maps:keys(Pids)),
    %% the calls that have timed out leave their queues
    advance_all(State);
apply_lease_event(none, State) ->
    State.

%%%===================================================================
%%% Rivals
%%%===================================================================

absorb_rival(States, #state{spec = #{adapter := Adapter} = Spec} = State) ->
    case Adapter:handle_rival(Spec) of
        adopt_states -> maps:fold(fun adopt/3, State, States);
        reload_keys -> restart_keys(State);
        ignore -> State
    end.

restart_keys(#state{keys = Keys} = State) ->
    find_keys(maps:fold(fun(Key, _Life, Acc) -> adopt(Key, undefined, Acc) end, State, Keys)).

adopt(Key, Saved, #state{deleted = Deleted} = State) ->
    case lists:member(erlang:phash2(Key), Deleted) of
        true -> State;
        false -> apply_event(Key, {adopt, Saved}, State)
    end.

%% A key that looks new may have a state on a rival.
note_deletion(Key, {deleted, changed}, #state{spec = #{store := memory}, deleted = Deleted} = State) ->
    State#state{deleted = lists:sublist([erlang:phash2(Key) | Deleted], ?REMEMBERED_DELETIONS)};
note_deletion(_Key, _Event, State) ->
    State.

%%%===================================================================
%%% The start
%%%===================================================================

%% There is no context after the application has stopped.
add_flags(Spec) ->
    case barrel_p2p_child_context:find() of
        {ok, #{flags := Flags}} -> Spec#{flags => Flags};
        error -> Spec
    end.

restore(#{states := States, keys := Exported, sample := Sample, candidates := Candidates} = Parcel, Index, Spec) ->
    RestoreKey = fun(Key, Export) ->
        Life = barrel_p2p_entity_key:new(Key, maps:get(Key, States, undefined)),
        barrel_p2p_entity_key:restore(Export, Spec, Life)
    end,
    #state{
        spec = Spec,
        index = Index,
        mode = syncing,
        keys = maps:map(RestoreKey, Exported),
        asleep = maps:without(maps:keys(Exported), States),
        sample = Sample,
        deleted = map_get(deleted, Parcel),
        origin = map_get(origin, Parcel),
        candidates = Candidates
    }.

sync(#state{spec = #{adapter := Adapter} = Spec, origin = {From, _}} = State) ->
    case Adapter:sync(From, Spec) of
        synced -> begin_trial(State);
        pending -> State
    end.

begin_trial(#state{candidates = Candidates} = State) when map_size(Candidates) =:= 0 ->
    end_trial(State);
begin_trial(#state{origin = Origin, spec = Spec} = State) ->
    %% until it has passed, because a start that hangs is killed
    ok = barrel_p2p_entity_trials:record(failed, Origin, Spec),
    tick(advance_all(State#state{mode = on_trial})).

end_trial(State) ->
    answer_runner(State#state{mode = confirming, candidates = #{}}).

update_sample(Key, #state{keys = Keys, sample = Sample} = State) ->
    Others = Sample -- [Key],
    case barrel_p2p_entity_key:is_restartable(map_get(Key, Keys)) of
        true -> State#state{sample = lists:sublist([Key | Others], ?SAMPLE_SIZE)};
        false -> State#state{sample = Others}
    end.

note_start(Key, {started, Given}, #state{spec = Spec} = State) ->
    ok = barrel_p2p_entity_stats:record_start(Spec),
    judge_start(Key, Given, State);
note_start(Key, skipped, State) ->
    judge_start(Key, new, State);
%% The other entity may be in a partition that is on trial too.
note_start(_Key, start_waits, #state{mode = on_trial} = State) ->
    {noreply, end_trial(State)};
note_start(_Key, _Event, State) ->
    {noreply, State}.

judge_start(Key, Given, #state{spec = Spec, mode = Mode, candidates = Candidates} = State) ->
    case {Mode, Given, Candidates} of
        {on_trial, saved, _} ->
            ok = barrel_p2p_entity_trials:record(passed, State#state.origin, Spec),
            {noreply, end_trial(State)};
        {on_trial, new, #{Key := running}} ->
            {noreply, end_trial(State)};
        _ ->
            drop_candidate(Key, missing_in_store, State)
    end.

%% A store that is unavailable says nothing about this node, and must not make it unready.
note_exit(Key, {load_failed, Cause} = Reason, #state{mode = on_trial, spec = #{adapter := Adapter}} = State) ->
    case Adapter:is_outage(Cause) of
        true -> {noreply, end_trial(State)};
        false -> drop_candidate(Key, Reason, State)
    end;
note_exit(Key, Reason, State) ->
    drop_candidate(Key, Reason, State).

%% A key is killed at `start_timeout'. All keys of the trial have begun together, so none has started in time.
drop_candidate(Key, killed, #state{mode = on_trial, candidates = Candidates} = State) when
    is_map_key(Key, Candidates)
->
    {stop, {shutdown, start_timeout}, State};
drop_candidate(Key, Reason, #state{mode = on_trial, candidates = Candidates} = State) ->
    case maps:remove(Key, Candidates) of
        Left when map_size(Left) =:= 0 -> {stop, {shutdown, {entities_do_not_start, Reason}}, State};
        Left -> {noreply, State#state{candidates = Left}}
    end;
drop_candidate(_Key, _Reason, State) ->
    {noreply, State}.

%%%===================================================================
%%% The runner
%%%===================================================================

handle_runner({probe, Runner}, #state{mode = confirming} = State) ->
    answer_runner(State#state{runner = Runner});
handle_runner({probe, Runner}, State) ->
    State#state{runner = Runner};
handle_runner(serve, #state{has_served = false} = State) ->
    find_keys(handle_runner(serve, State#state{has_served = true}));
handle_runner(serve, State) ->
    advance_all(State#state{mode = serving, runner = undefined});
handle_runner(access_changed, State) ->
    poll_move(advance_all(State));
handle_runner({finish, _Kind, Runner}, #state{mode = stopped} = State) ->
    answer_runner(State#state{runner = Runner});
handle_runner({finish, Kind, Runner}, #state{spec = #{shutdown := Shutdown}} = State) ->
    tick(State#state{mode = {moving, barrel_p2p_entity_move:new(Kind, Shutdown)}, runner = Runner}).

answer_runner(#state{runner = {Pid, Tag}} = State) ->
    Pid ! {Tag, ok},
    State#state{runner = undefined};
answer_runner(State) ->
    State.

tick(#state{mode = on_trial, spec = Spec} = State) ->
    case barrel_p2p_entity_trials:has_passed(State#state.origin, Spec) of
        true -> end_trial(State);
        false -> schedule_tick(State)
    end;
tick(#state{mode = {moving, Move}, keys = Keys} = State) ->
    Busy = maps:with(barrel_p2p_entity_move:busy_keys(Move), Keys),
    Advanced = lists:foldl(fun advance/2, State, maps:values(Busy)),
    schedule_tick(poll_move(Advanced));
tick(State) ->
    State.

schedule_tick(State) ->
    State#state{timer = erlang:start_timer(?TICK_MS, self(), tick)}.

poll_move(#state{mode = {moving, Move}, keys = Keys} = State) ->
    case barrel_p2p_entity_move:poll(Keys, Move) of
        unchanged -> State;
        {changed, Next} -> poll_move(advance_all(State#state{mode = {moving, Next}}));
        stopped -> answer_runner(State#state{mode = stopped})
    end;
poll_move(State) ->
    State.

blocking_keys(#state{mode = {moving, Move}}) ->
    barrel_p2p_entity_move:blocking_keys(Move);
blocking_keys(#state{keys = Keys}) ->
    [Key || {Key, Life} <- maps:to_list(Keys), barrel_p2p_entity_key:is_stuck(Life)].
