%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The process of reminders. It follows their map, the subscribers and the partitions of this node, and decides when
%%% {@link barrel_p2p_reminder_firing} may deliver.
%%%
%%% The reminders without a queue belong to the default ring. For each queue with a local worker this process is the
%%% parent of a ring ({@link barrel_p2p_reminder_partition}). It passes a partition on when its deliveries have ended.
%%%
%%% A node that uses reminders publishes an internal entry ({@link barrel_p2p_entries}). A node that sees such an entry opens
%%% the map and publishes one too, so that new nodes fetch the reminders also when the last node that used them is gone.
%%% A node that had the map open does the same at its next start.
-module(barrel_p2p_reminder_server).
-behaviour(gen_server).

%% API
-export([start_link/1, find/2, subscribe/3, unsubscribe/1, ack/2, counts/0]).
-export([open_pool/2, close_pool/1, end_job/3]).
-export([reserve/2, end_reservation/2]).
%% Internal: other nodes call these
-export([find_fences/1, find_fences/2]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2, terminate/2]).

-export_type([counts/0]).

-type partition() :: barrel_p2p_ring_rendezvous:partition().
-type queue() :: barrel_p2p_reminder_store:queue().
-type fence() :: barrel_p2p_fences:fence().
-type counts() :: #{
    subscribers := non_neg_integer(),
    unread := non_neg_integer(),
    %% the longest time that a job may take
    job_ms := non_neg_integer(),
    pools := #{queue() => barrel_p2p_reminder_pools:counts()},
    quorums := #{queue() => barrel_p2p_leader:quorum()},
    queues := #{queue() => {Workers :: non_neg_integer(), Unacknowledged :: non_neg_integer()}}
}.

-record(state, {
    subscription :: barrel_p2p_entries:subscription(),
    %% this node has published its entry
    announced = false :: boolean(),
    %% `failed' is retried by a timer
    map = closed :: closed | failed | {open, pid()},
    %% their monitors; barrel_p2p_reminder_subscriptions has their queues
    subscribers :: barrel_p2p_subscribers:subscribers([]),
    %% the processes that have just unsubscribed, perhaps in the `terminate' of a crash, by their monitors
    former = #{} :: #{reference() => {pid(), [queue()]}},
    firing :: barrel_p2p_reminder_firing:firing(),
    %% the partitions of the default ring during ?SETTLE_MS
    settling = #{} :: #{partition() => Timer :: reference()},
    %% a ring that has failed is started again by a timer
    rings = #{} :: #{queue() => {running | stopping, pid()} | failed},
    %% the queues whose jobs a process runs itself; they get no ring meanwhile
    reserved = #{} :: #{queue() => {pid(), barrel_p2p_remote:monitor()}},
    children = #{} :: #{{queue(), partition()} => pid()},
    moves = barrel_p2p_reminder_moves:new() :: barrel_p2p_reminder_moves:moves(),
    %% the released partitions that are not confirmed yet
    releasing = [] :: [{{queue(), partition()}, Child :: pid() | default}],
    %% the next step: a message that is on its way, or a timer with its time in milliseconds since 1970
    wake = none :: none | sent | {reference(), At :: integer()},
    %% the clocks at the last step while there are subscribers, and the sum of the pauses
    stepped :: {barrel_p2p_pause:clocks(), TimeMs :: integer()} | undefined,
    paused_ms = 0 :: non_neg_integer(),
    %% the process that syncs after a pause
    catching_up :: pid() | undefined
}).

%% {counts, counts()}, so that metrics and a drain need no call to this process
-define(COUNTS, barrel_p2p_reminder_counts).
%% The removals of a partition's former owner arrive within this time, so that its last reminders do not fire again.
-define(SETTLE_MS, 1000).
%% The wall clock can be set and the VM can pause, so the clocks are read at least this often while there is a subscriber.
-define(MAX_SLEEP_MS, 1000).
%% A longer time between two steps is a pause. A cancel on another node waits 3 s for this one.
-define(PAUSE_MS, 2500).
-define(RETRY_MS, 1000).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Takes the implementation of {@link barrel_p2p_reminder_pools}.
-spec start_link(Pools :: module()) -> {ok, pid()} | {error, term()}.
start_link(Pools) ->
    gen_server:start_link({local, ?MODULE}, ?MODULE, Pools, []).

%% @doc Opens the map if needed, and returns the fences of a key, ascending. They include the caller's earlier writes.
%% `IsPending' is false if the last one is only waiting for its removal.
-spec find(queue(), Key :: term()) -> {ok, [fence()], IsPending :: boolean()} | {error, not_started | not_listening}.
find(Queue, Key) ->
    call({find, Queue, Key}).

%% @private Only the previous release calls this form.
-spec find_fences(Key :: term()) -> {ok, [fence()]} | {error, not_started | not_listening}.
find_fences(Key) ->
    find_fences([], Key).

%% @private
-spec find_fences(queue(), Key :: term()) -> {ok, [fence()]} | {error, not_started | not_listening}.
find_fences(Queue, Key) ->
    case find(Queue, Key) of
        {ok, Fences, _} -> {ok, Fences};
        {error, _} = Error -> Error
    end.

%% @doc Subscribes a process. The map is opened after the return.
-spec subscribe(pid(), queue(), barrel_p2p_reminder_workers:options() | []) -> ok.
subscribe(Pid, Queue, Options) ->
    gen_server:call(?MODULE, {subscribe, Pid, Queue, Options}, infinity).

%% @doc Ends all subscriptions of a process.
-spec unsubscribe(pid()) -> ok.
unsubscribe(Pid) ->
    gen_server:call(?MODULE, {unsubscribe, Pid}, infinity).

%% @doc Ends a run. The map is written after the return.
-spec ack(Key :: term(), fence()) -> ok | {error, not_started}.
ack(Key, Fence) ->
    ok = barrel_p2p_child_context:record_work(),
    call({ack, Key, Fence}).

%% @doc Makes the caller the worker of a pool, until it or the returned server exits.
-spec open_pool(barrel_p2p_queue:options(), [barrel_p2p_reminder_delivery:run()]) ->
    {ok, Server :: pid()} | {error, not_started | {already_started, pid()}}.
open_pool(Options, Jobs) ->
    call({open_pool, self(), Options, Jobs}).

%% @doc Ends the deliveries to the caller's pool.
-spec close_pool(queue()) -> ok.
close_pool(Queue) ->
    _ = call({close_pool, self(), Queue}),
    ok.

%% @doc Reports the result of a job of the caller's pool.
-spec end_job(Server :: pid(), barrel_p2p_reminder_delivery:run(), barrel_p2p_job_attempt:result()) -> ok.
end_job(Server, Job, Result) ->
    gen_server:cast(Server, {end_job, self(), Job, Result}).

%% @doc Keeps a node from delivering the jobs of a queue, until the caller ends that, exits or
%% is unreachable.
-spec reserve(node(), queue()) ->
    ok | {error, has_worker | stopping | {reserved, pid()} | unreachable}.
reserve(Node, Queue) ->
    try
        barrel_p2p_remote:call_server({?MODULE, Node}, {reserve, self(), Queue}, infinity)
    catch
        exit:{_, {gen_server, call, _}} ->
            %% a node that returns still gets the request
            ok = end_reservation(Node, Queue),
            {error, unreachable}
    end.

%% @doc Undoes {@link reserve/2}.
-spec end_reservation(node(), queue()) -> ok.
end_reservation(Node, Queue) ->
    barrel_p2p_remote:cast({?MODULE, Node}, {end_reservation, self(), Queue}).

%% @doc Returns the counts of the last step.
-spec counts() -> counts().
counts() ->
    case barrel_p2p_ets:lookup(?COUNTS, counts) of
        [{counts, Counts}] -> Counts;
        [] -> #{subscribers => 0, unread => 0, job_ms => 0, pools => #{}, quorums => #{}, queues => #{}}
    end.

call(Request) ->
    try
        gen_server:call(?MODULE, Request, infinity)
    catch
        exit:{_, {gen_server, call, _}} -> {error, not_started}
    end.

%%%===================================================================
%%% gen_server
%%%===================================================================

-spec init(Pools :: module()) -> {ok, #state{}}.
init(Pools) ->
    _ = process_flag(trap_exit, true),
    ok = barrel_p2p_coordination:add_server(?MODULE),
    ok = barrel_p2p_listeners:add(barrel_p2p_map_sup, ?MODULE),
    %% a sync can deliver a million events, and a long mailbox on the heap would slow every garbage collection
    _ = process_flag(message_queue_data, off_heap),
    ?COUNTS = ets:new(?COUNTS, [named_table, protected]),
    ok = barrel_p2p_reminder_index:create(),
    ok = barrel_p2p_reminder_pools:set_module(Pools),
    {ok, Subscription, _Monitor} = barrel_p2p_entries:subscribe(barrel_p2p_entries:space(reminders, <<>>), []),
    Subscribers = barrel_p2p_subscribers:restore(?MODULE),
    Restored = barrel_p2p_reminder_subscriptions:list(),
    Now = erlang:monotonic_time(millisecond),
    Subscribe = fun({Pid, Queue, Options}, Acc) ->
        barrel_p2p_reminder_firing:handle_event({subscribe, Pid, Queue, Options}, Now, Acc)
    end,
    Firing = lists:foldl(Subscribe, barrel_p2p_reminder_firing:new(), Restored),
    State = publish(#state{subscription = Subscription, subscribers = Subscribers, firing = Firing}),
    case Restored =/= [] orelse barrel_p2p_map_internal:was_used(barrel_p2p_reminder_store:map()) of
        true ->
            self() ! use_map,
            {ok, State};
        false ->
            {ok, State}
    end.

-spec handle_call(term(), gen_server:from(), #state{}) -> {reply, term(), #state{}} | {noreply, #state{}}.
handle_call({find, Queue, Key}, _From, State) ->
    case notice_pause(open_map(announce(State))) of
        #state{map = {open, _}, firing = Before} = Opened ->
            case barrel_p2p_reminder_firing:find(Queue, Key, active_ms(Opened), Before) of
                {Fences, IsPending, Before} -> {reply, {ok, Fences, IsPending}, Opened};
                {Fences, IsPending, Firing} -> {reply, {ok, Fences, IsPending}, set_firing(Firing, Opened)}
            end;
        Failed ->
            {reply, {error, not_listening}, Failed}
    end;
handle_call({ack, Key, Fence}, _From, #state{firing = Firing} = State) ->
    {reply, ok, set_firing(barrel_p2p_reminder_firing:ack(Key, Fence, active_ms(State), Firing), State)};
handle_call({subscribe, Pid, Queue, Options}, From, Before) ->
    #state{subscribers = Subscribers} = State = notice_pause(await_exits(Queue, Before)),
    Added = State#state{subscribers = barrel_p2p_subscribers:put(Pid, [], Subscribers)},
    ok = barrel_p2p_reminder_subscriptions:put(Pid, Queue, Options),
    Subscribed = publish(handle_event({subscribe, Pid, Queue, Options}, Added)),
    gen_server:reply(From, ok),
    {noreply, open_map(announce(Subscribed))};
handle_call({unsubscribe, Pid}, _From, #state{subscribers = Subscribers} = Before) ->
    State = watch_former(Pid, barrel_p2p_reminder_subscriptions:take(Pid), Before),
    Rest =
        case barrel_p2p_reminder_queues:has_runs(Pid, receivers(barrel_p2p_reminder_queues, State)) of
            %% it stays monitored
            true -> Subscribers;
            false -> barrel_p2p_subscribers:remove(Pid, Subscribers)
        end,
    {reply, ok, publish(handle_event({unsubscribe, Pid}, State#state{subscribers = Rest}))};
handle_call({open_pool, Worker, #{queue := Queue} = Options, Jobs}, From, Before) ->
    State = notice_pause(Before),
    Pools = barrel_p2p_reminder_pools:module(),
    case Pools:find_worker(Queue, receivers(Pools, State)) of
        error ->
            Opened = publish(handle_event({open_pool, Worker, Options, Jobs}, State)),
            gen_server:reply(From, {ok, self()}),
            {noreply, open_map(announce(Opened))};
        {ok, Other} ->
            {reply, {error, {already_started, Other}}, State}
    end;
handle_call({close_pool, _Worker, _Queue} = Event, _From, State) ->
    {reply, ok, handle_event(Event, State)};
handle_call({reserve, Pid, Queue}, From, #state{reserved = Reserved} = State) ->
    Result = check_unserved(Queue, State),
    ok = barrel_p2p_remote:reply(From, Result),
    case Result of
        ok ->
            Monitor = barrel_p2p_remote:monitor(Pid, {reserver_down, Queue, Pid}),
            {noreply, State#state{reserved = Reserved#{Queue => {Pid, Monitor}}}};
        {error, _} ->
            {noreply, State}
    end;
handle_call(_Request, _From, State) ->
    {reply, {error, unknown_call}, State}.

-spec handle_cast(term(), #state{}) -> {noreply, #state{}}.
handle_cast(refresh, State) ->
    {noreply, wake(State)};
%% The mark may not have fit on the disk.
handle_cast(disk_changed, #state{map = {open, _}} = State) ->
    ok = barrel_p2p_map_internal:mark_used(barrel_p2p_reminder_store:map()),
    {noreply, State};
handle_cast({end_job, _Worker, _Job, _Result} = Event, State) ->
    {noreply, handle_event(Event, State)};
handle_cast({end_reservation, Pid, Queue}, State) ->
    {noreply, remove_reservation(Pid, Queue, State)};
handle_cast(disk_changed, State) ->
    {noreply, State};
handle_cast(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

-spec handle_info(term(), #state{}) -> {noreply, #state{}}.
handle_info({barrel_p2p_map, _Map, Change}, State) ->
    {noreply, refresh_key(element(2, Change), State)};
handle_info(step, State) ->
    {noreply, step(State)};
handle_info({timeout, Timer, step}, #state{wake = {Timer, _}} = State) ->
    {noreply, step(State)};
handle_info({timeout, _Cancelled, step}, State) ->
    {noreply, State};
handle_info({barrel_p2p_shard, {acquired, Partition}}, #state{settling = Settling} = State) ->
    Timer = erlang:start_timer(settle_ms(), self(), {settled, Partition}),
    {noreply, State#state{settling = Settling#{Partition => Timer}}};
handle_info({timeout, Timer, {settled, Partition}}, #state{settling = Settling, firing = Firing} = State) when map_get(Partition, Settling) =:= Timer ->
    {noreply, set_firing(barrel_p2p_reminder_firing:activate([], Partition, Firing), State#state{settling = maps:remove(Partition, Settling)})};
handle_info({barrel_p2p_shard, {released, Partition}}, #state{settling = Settling} = State) ->
    {noreply, release([], Partition, default, State#state{settling = maps:remove(Partition, Settling)})};
handle_info({barrel_p2p_reminder_partition, acquired, Queue, Partition, Child}, #state{children = Children, firing = Firing} = State) ->
    _ = erlang:monitor(process, Child, [{tag, {child_down, Queue, Partition}}]),
    {noreply, set_firing(barrel_p2p_reminder_firing:activate(Queue, Partition, Firing), State#state{children = Children#{{Queue, Partition} => Child}})};
handle_info({barrel_p2p_reminder_partition, moving, Child, Preparer}, State) ->
    {noreply, start_move(Child, Preparer, State)};
handle_info({{preparer_down, Slot}, _Monitor, process, Preparer, _Reason}, State) ->
    {noreply, call_off_move(Slot, Preparer, State)};
handle_info({barrel_p2p_reminder_partition, released, Queue, Partition, Child}, State) ->
    {noreply, release(Queue, Partition, Child, State)};
handle_info({{child_down, Queue, Partition}, _Monitor, process, Child, _Reason}, #state{children = Children, firing = Firing} = State) when
    map_get({Queue, Partition}, Children) =:= Child
->
    Slot = {Queue, Partition},
    Removed = remove_move(Slot, State#state{children = maps:remove(Slot, Children)}),
    Abandoned = barrel_p2p_reminder_firing:abandon(Queue, Partition, active_ms(State), Firing),
    {noreply, set_firing(Abandoned, Removed)};
handle_info({barrel_p2p_entries, Update}, #state{subscription = Subscription} = State) ->
    ok = barrel_p2p_entries:ack(Subscription),
    case lists:keymember(put, 1, barrel_p2p_entries:to_events(Update, fun() -> [] end)) of
        true -> {noreply, open_map(announce(State))};
        false -> {noreply, State}
    end;
handle_info({subscriber_down, _Monitor, process, Pid, Reason}, Before) ->
    #state{subscribers = Subscribers, firing = Firing} = State = notice_pause(Before),
    _Queues = barrel_p2p_reminder_subscriptions:take(Pid),
    Removed = State#state{subscribers = barrel_p2p_subscribers:remove(Pid, Subscribers)},
    {noreply, set_firing(barrel_p2p_reminder_firing:handle_exit(Pid, Reason, active_ms(State), Firing), Removed)};
handle_info({former_down, Monitor, process, _Pid, Reason}, #state{former = Former} = Before) ->
    {{_, Queues}, Rest} = maps:take(Monitor, Former),
    State = notice_pause(Before#state{former = Rest}),
    Pause = fun(Queue, Acc) -> handle_event({pause, Queue}, Acc) end,
    case barrel_p2p_reminder_pause:classify_exit(Reason) of
        crashed -> {noreply, lists:foldl(Pause, State, Queues)};
        _ -> {noreply, State}
    end;
handle_info({forget_former, Monitor}, #state{former = Former} = State) ->
    true = erlang:demonitor(Monitor, [flush]),
    {noreply, State#state{former = maps:remove(Monitor, Former)}};
handle_info({map_down, _Monitor, process, Map, _Reason}, #state{map = {open, Map}} = State) ->
    {noreply, open_map(State#state{map = closed})};
handle_info({{reserver_down, Queue, Pid}, _Monitor, process, _, _Reason}, State) ->
    {noreply, remove_reservation(Pid, Queue, State)};
handle_info(use_map, State) ->
    {noreply, open_map(announce(State))};
handle_info(open_map, #state{map = failed} = State) ->
    {noreply, open_map(State#state{map = closed})};
handle_info({start_ring, Queue}, #state{rings = Rings} = State) ->
    {noreply, wake(State#state{rings = maps:remove(Queue, Rings)})};
handle_info({'EXIT', Pid, _Reason}, #state{catching_up = Pid} = State) ->
    {noreply, wake(State#state{catching_up = undefined})};
handle_info({'EXIT', Pid, Reason}, #state{rings = Rings} = State) ->
    Exited = fun
        (_Queue, {stopping, Ring}) when Ring =:= Pid -> false;
        (Queue, {running, Ring}) when Ring =:= Pid -> {true, fail_ring(Queue, Reason)};
        (_Queue, _Other) -> true
    end,
    {noreply, wake(State#state{rings = maps:filtermap(Exited, Rings)})};
handle_info(Message, Before) ->
    #state{firing = Firing} = State = notice_pause(Before),
    {noreply, set_firing(barrel_p2p_reminder_firing:handle_info(Message, active_ms(State), Firing), State)}.

-spec terminate(term(), #state{}) -> ok.
terminate(_Reason, #state{rings = Rings, releasing = Releasing}) ->
    lists:foreach(fun confirm/1, Releasing),
    barrel_p2p_reminder_partition:stop_rings([Ring || {_, Ring} <- maps:values(Rings)]).

%%%===================================================================
%%% The map
%%%===================================================================

announce(#state{announced = true} = State) ->
    State;
announce(#state{subscription = Subscription} = State) ->
    ok = barrel_p2p_entries:set(Subscription, [{0, true}]),
    State#state{announced = true}.

%% Members that have no path to each other would otherwise stop for good at the first use of reminders.
keep_working(Map) ->
    case barrel_p2p_lifecycle:can_work() of
        true -> barrel_p2p_map_first_sync:tolerate_silence(Map);
        false -> ok
    end.

open_map(#state{map = closed} = State) ->
    Map = barrel_p2p_reminder_store:map(),
    case open_lasting_map(Map) of
        {ok, Pid} ->
            ok = keep_working(Map),
            ok = barrel_p2p_map_internal:mark_used(Map),
            _ = erlang:monitor(process, Pid, [{tag, map_down}]),
            _ = barrel_p2p_map:subscribe(Map),
            Pools = barrel_p2p_reminder_pools:module(),
            _ = Pools:refresh_starts(all),
            Checked = barrel_p2p_reminder_index:fold(fun refresh/2, wake(State#state{map = {open, Pid}})),
            Loaded = barrel_p2p_map:fold(Map, fun(MapKey, _Value, Acc) -> refresh_key(MapKey, Acc) end, Checked),
            ok = barrel_p2p_ring_default:subscribe(self(), confirming),
            Loaded#state{stepped = undefined};
        {error, {node_dir, Text}} ->
            What = "this node starts no work, because it cannot keep the jobs of its cluster",
            ok = barrel_p2p_log:report(error, What, #{cause => Text}),
            State#state{map = failed};
        {error, _} ->
            _ = erlang:send_after(?RETRY_MS, self(), open_map),
            State#state{map = failed}
    end;
open_map(State) ->
    State.

open_lasting_map(Map) ->
    case barrel_p2p_lasting_dir:check() of
        %% Each finished job is a removal, and a job may run again.
        ok -> barrel_p2p_map_internal:open(Map, #{hold_removals => false});
        {error, _} = Error -> Error
    end.

refresh_key(MapKey, State) ->
    case barrel_p2p_reminder_store:to_id(MapKey) of
        {ok, Id} -> refresh(Id, State);
        error -> refresh_starts(MapKey, State)
    end.

refresh_starts(MapKey, State) ->
    Pools = barrel_p2p_reminder_pools:module(),
    case Pools:refresh_starts({key, MapKey}) of
        changed -> handle_event(starts_changed, State);
        unchanged -> State
    end.

refresh({Queue, _, _} = Id, #state{firing = Before, wake = Wake} = State) ->
    case {barrel_p2p_reminder_firing:refresh(Id, active_ms(State), Before), Wake} of
        {{infinity, Firing}, _} when Queue =:= [] -> State#state{firing = Firing};
        {{At, Firing}, {_, Planned}} when Queue =:= [], Planned =< At -> State#state{firing = Firing};
        %% in a queue the change may also have ended a run
        {{_, Firing}, _} -> set_firing(Firing, State)
    end.

%%%===================================================================
%%% Steps
%%%===================================================================

handle_event(Event, #state{firing = Firing} = State) ->
    set_firing(barrel_p2p_reminder_firing:handle_event(Event, active_ms(State), Firing), State).

delivery(#state{firing = Firing}) ->
    barrel_p2p_reminder_firing:delivery(Firing).

receivers(Module, State) ->
    barrel_p2p_reminder_delivery:state(Module, delivery(State)).

set_firing(Firing, State) ->
    wake(State#state{firing = Firing}).

%% The events that are already in the mailbox share one step.
wake(#state{wake = sent} = State) ->
    State;
wake(#state{wake = Wake} = State) ->
    _ = [erlang:cancel_timer(Timer, [{async, true}, {info, false}]) || {Timer, _} <- [Wake]],
    self() ! step,
    State#state{wake = sent}.

watch_former(Pid, _Queues, State) when node(Pid) =/= node() ->
    State;
watch_former(Pid, Queues, #state{former = Former} = State) ->
    Monitor = erlang:monitor(process, Pid, [{tag, former_down}]),
    _ = erlang:send_after(barrel_p2p_reminder_pause:duration_ms(), self(), {forget_former, Monitor}),
    State#state{former = Former#{Monitor => {Pid, Queues}}}.

%% A supervisor can restart a worker before the monitor has reported the crash that must pause the queue.
await_exits(Queue, #state{former = Former} = State) ->
    Watched =
        [{subscriber_down, Pid} || Pid <- list_pausing(Queue, State)] ++
            [{former_down, Pid} || {Pid, _} <- maps:values(Former)],
    case [Exit || {_, Pid} = Exit <- Watched, node(Pid) =:= node(), not is_process_alive(Pid)] of
        [] -> State;
        Exiting -> await_exits(Queue, lists:foldl(fun await_exit/2, State, Exiting))
    end.

list_pausing([], State) ->
    barrel_p2p_reminder_mailboxes:list_pausing(receivers(barrel_p2p_reminder_mailboxes, State));
list_pausing(Queue, State) ->
    Queues = receivers(barrel_p2p_reminder_queues, State),
    barrel_p2p_reminder_queues:list_pausing(Queue, active_ms(State), Queues).

await_exit({Tag, Pid}, State) ->
    receive
        {Tag, _Monitor, process, Pid, _Reason} = Down ->
            {noreply, Next} = handle_info(Down, State),
            Next
    end.

step(Before) ->
    #state{firing = Firing, subscribers = Subscribers} = State = notice_pause(Before),
    Now = active_ms(State),
    Moves = barrel_p2p_reminder_moves:step(State#state.moves, Firing),
    {Ms, Stepped} = barrel_p2p_reminder_firing:step(Now, may_fire(State), Firing),
    WithRings = update_rings(State#state{firing = Stepped, moves = Moves}),
    Next = publish(confirm_releases(WithRings)),
    case barrel_p2p_subscribers:count(Subscribers) + map_size(Next#state.rings) of
        0 -> Next#state{wake = none, stepped = undefined};
        _ -> sleep(min(Ms, ?MAX_SLEEP_MS), Next#state{stepped = read_clocks()})
    end.

sleep(0, State) ->
    wake(State#state{wake = none});
sleep(Ms, State) ->
    Timer = barrel_p2p_routine:start_timer(Ms, step),
    State#state{wake = {Timer, barrel_p2p_clock:now(millisecond) + Ms}}.

may_fire(#state{map = {open, _}, catching_up = undefined}) ->
    barrel_p2p_lifecycle:can_start() andalso barrel_p2p_map_mark:is_synced(barrel_p2p_reminder_store:map());
may_fire(_State) ->
    false.

notice_pause(#state{stepped = undefined} = State) ->
    State;
notice_pause(#state{stepped = Stepped, paused_ms = PausedMs, firing = Firing} = State) ->
    Clocks = read_clocks(),
    case detect_pause(Stepped, Clocks) of
        {paused, Ms} ->
            true = stop_catching_up(State#state.catching_up),
            State#state{
                stepped = Clocks,
                paused_ms = PausedMs + Ms,
                firing = barrel_p2p_reminder_firing:reset_ownership(Firing),
                catching_up = barrel_p2p_spawn:linked(fun barrel_p2p_reminder_peers:catch_up/0)
            };
        running ->
            State
    end.

read_clocks() ->
    {barrel_p2p_pause:read_clocks(), barrel_p2p_clock:now(millisecond)}.

%% The time of the node can follow a step long after the wall clock has made it. Cancellations that
%% have waited for that time must then take effect before the reminders that it makes due.
detect_pause({{Monotonic, _} = Earlier, Time}, {{LaterMonotonic, _} = Later, LaterTime}) ->
    case barrel_p2p_pause:detect(Earlier, Later, ?PAUSE_MS) of
        running -> barrel_p2p_pause:detect({Monotonic, Time}, {LaterMonotonic, LaterTime}, ?PAUSE_MS);
        Paused -> Paused
    end.

stop_catching_up(undefined) -> true;
stop_catching_up(Pid) -> exit(Pid, kill).

%% The monotonic time without the pauses, in which no subscriber could read.
active_ms(#state{paused_ms = PausedMs}) ->
    erlang:monotonic_time(millisecond) - PausedMs.

publish(#state{firing = Firing} = State) ->
    Runs = barrel_p2p_reminder_delivery:count_runs(delivery(State)),
    Module = barrel_p2p_reminder_pools:module(),
    Pools = Module:counts(receivers(Module, State)),
    Queues = receivers(barrel_p2p_reminder_queues, State),
    Workers = barrel_p2p_reminder_queues:count_workers(Queues),
    Waiting = maps:from_keys(barrel_p2p_reminder_queues:list_without_quorum(Queues), #{quorum => missing}),
    Mailboxes = receivers(barrel_p2p_reminder_mailboxes, State),
    Timeouts = [Module:timeout_ms(Queue, receivers(Module, State)) || Queue <- maps:keys(Pools)],
    Counts = #{
        subscribers => barrel_p2p_reminder_mailboxes:count_subscribers(Mailboxes),
        unread => lists:sum(maps:values(Runs)) + barrel_p2p_reminder_firing:count_writes(Firing),
        job_ms => lists:max([0 | Timeouts]),
        queues => count_queues(Workers, maps:keys(Pools), maps:remove([], Runs)),
        quorums => maps:merge(Module:quorums(receivers(Module, State)), barrel_p2p_reminder_queues:quorums(Queues)),
        pools => maps:merge(Waiting, Pools)
    },
    true = ets:insert(?COUNTS, {counts, Counts}),
    State.

count_queues(Subscribed, Pooled, Runs) ->
    Workers = maps:merge_with(fun(_, A, B) -> A + B end, Subscribed, maps:from_keys(Pooled, 1)),
    Count = fun(Queue, _) -> {maps:get(Queue, Workers, 0), maps:get(Queue, Runs, 0)} end,
    maps:filter(fun(_, Counts) -> Counts =/= {0, 0} end, maps:map(Count, maps:merge(Workers, Runs))).

%%%===================================================================
%%% Partitions
%%%===================================================================

settle_ms() ->
    case barrel_p2p_directory:size() of
        0 -> 0;
        _ -> ?SETTLE_MS
    end.

start_move(Child, Preparer, #state{children = Children, moves = Moves, firing = Firing} = State) ->
    IsReleased = lists:keymember(Child, 2, State#state.releasing),
    case lists:keyfind(Child, 2, maps:to_list(Children)) of
        {{Queue, Partition} = Slot, _} when not IsReleased ->
            _ = erlang:monitor(process, Preparer, [{tag, {preparer_down, Slot}}]),
            Started = barrel_p2p_reminder_moves:start(Slot, Preparer, Moves),
            Closed = barrel_p2p_reminder_firing:deactivate(Queue, Partition, Firing),
            set_firing(Closed, State#state{moves = Started});
        _ ->
            ok = barrel_p2p_reminder_partition:confirm(Preparer),
            State
    end.

call_off_move({Queue, Partition} = Slot, Preparer, #state{moves = Moves, firing = Firing} = State) ->
    case barrel_p2p_reminder_moves:call_off(Slot, Preparer, Moves) of
        {ok, Rest} ->
            Opened = barrel_p2p_reminder_firing:activate(Queue, Partition, Firing),
            set_firing(Opened, State#state{moves = Rest});
        error ->
            State
    end.

remove_move(Slot, #state{moves = Moves} = State) ->
    State#state{moves = barrel_p2p_reminder_moves:remove(Slot, Moves)}.

release(Queue, Partition, Child, #state{releasing = Releasing, firing = Firing} = State) ->
    Slot = {Queue, Partition},
    Released = remove_move(Slot, State#state{releasing = [{Slot, Child} | Releasing]}),
    set_firing(barrel_p2p_reminder_firing:deactivate(Queue, Partition, Firing), Released).

confirm_releases(#state{releasing = []} = State) ->
    State;
confirm_releases(#state{releasing = Releasing, firing = Firing} = State) ->
    Busy = barrel_p2p_reminder_firing:busy_partitions(Firing),
    {Waiting, Ended} = lists:partition(fun({Slot, _}) -> is_map_key(Slot, Busy) end, Releasing),
    lists:foreach(fun confirm/1, Ended),
    State#state{releasing = Waiting}.

confirm({{[], Partition}, default}) -> barrel_p2p_ring_default:confirm(Partition);
confirm({_Slot, Child}) -> barrel_p2p_reminder_partition:confirm(Child).

%% A successor sees the writes of its predecessor only in maps that it has open, so rings start after the map.
update_rings(#state{map = {open, _}, rings = Rings} = State) ->
    Wanted = maps:from_keys(barrel_p2p_reminder_delivery:wanted(active_ms(State), delivery(State)), []),
    Stop = fun
        (Queue, {running, Ring}) when not is_map_key(Queue, Wanted) -> true = exit(Ring, shutdown), {stopping, Ring};
        (_Queue, Ring) -> Ring
    end,
    Missing = maps:without(maps:keys(Rings) ++ maps:keys(State#state.reserved), Wanted),
    Started = maps:map(fun(Queue, []) -> start_ring(Queue, State) end, Missing),
    State#state{rings = maps:merge(maps:map(Stop, Rings), Started)};
update_rings(State) ->
    State.

start_ring(Queue, State) ->
    Pools = barrel_p2p_reminder_pools:module(),
    JobMs = Pools:timeout_ms(Queue, receivers(Pools, State)),
    case barrel_p2p_reminder_partition:start_ring(Queue, JobMs) of
        {ok, Ring} -> {running, Ring};
        {error, Reason} -> fail_ring(Queue, Reason)
    end.

check_unserved(Queue, #state{reserved = Reserved, rings = Rings} = State) ->
    Served = barrel_p2p_reminder_delivery:count_runs(delivery(State)),
    IsWanted = lists:member(Queue, barrel_p2p_reminder_delivery:wanted(active_ms(State), delivery(State))),
    case Reserved of
        #{Queue := {Pid, _}} -> {error, {reserved, Pid}};
        _ when IsWanted -> {error, has_worker};
        _ when is_map_key(Queue, Rings); is_map_key(Queue, Served) -> {error, stopping};
        _ -> ok
    end.

remove_reservation(Pid, Queue, #state{reserved = Reserved} = State) ->
    case maps:take(Queue, Reserved) of
        {{Pid, Monitor}, Rest} ->
            ok = barrel_p2p_remote:demonitor(Monitor),
            wake(State#state{reserved = Rest});
        _ ->
            State
    end.

fail_ring(Queue, Reason) ->
    Fields = #{queue => Queue, reason => barrel_p2p_redact:term(Reason)},
    ok = barrel_p2p_log:report(warning, "the ring of a reminder queue has failed, and is started again", Fields),
    _ = erlang:send_after(?RETRY_MS, self(), {start_ring, Queue}),
    failed.
