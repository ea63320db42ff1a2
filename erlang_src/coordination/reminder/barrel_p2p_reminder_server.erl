%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Fires the reminders of the partitions that this node owns.
%%%
%%% The process follows the map of {@link barrel_p2p_reminder} in {@link barrel_p2p_reminder_index}, and has one timer,
%%% for the earliest reminder. It sends a reminder to the subscribers, and then removes it from the map.
%%%
%%% A node that uses reminders publishes an internal entry ({@link barrel_p2p_entries}). Every node opens the map when it
%%% has or sees such an entry.
-module(barrel_p2p_reminder_server).
-behaviour(gen_server).

%% API
-export([start_link/0, find_fences/1, subscribe/1, unsubscribe/1, count_subscribers/0]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2]).

-type partition() :: barrel_p2p_ring:partition().

-record(state, {
    subscription :: barrel_p2p_entries:subscription(),
    %% this node has published its entry
    announced = false :: boolean(),
    %% `failed' is retried by a timer
    map = closed :: closed | failed | {open, pid()},
    %% the acquired partitions, before and after ?SETTLE_MS
    settling = #{} :: #{partition() => Timer :: reference()},
    active = #{} :: #{partition() => []},
    %% the timer, and the time of the reminder that it waits for
    timer :: {reference(), At :: integer()} | undefined,
    subscribers = barrel_p2p_subscribers:new() :: barrel_p2p_subscribers:subscribers([]),
    removals :: gen_server:request_id_collection()
}).

%% {count, Subscribers}, so that metrics need no call to this process
-define(SUBSCRIBERS, barrel_p2p_reminder_subscribers).
%% The removals of a partition's former owner arrive within this time, so that its last reminders do not fire again.
-define(SETTLE_MS, 1000).
%% The wall clock can be set, so it is read at least this often while a reminder is pending.
-define(MAX_SLEEP_MS, 1000).
%% No reminder fires while this many removals are in flight, which limits how many fire again after a crash. Maps
%% refuse writes when 4096 wait.
-define(MAX_REMOVALS, 512).
-define(RETRY_MS, 1000).

%%%===================================================================
%%% API
%%%===================================================================

-spec start_link() -> {ok, pid()} | {error, term()}.
start_link() ->
    gen_server:start_link({local, ?MODULE}, ?MODULE, [], []).

%% @doc Opens the map if needed, and returns the fences of a key. They include the caller's earlier writes.
-spec find_fences(Key :: term()) -> {ok, [barrel_p2p_fences:fence()]} | {error, not_started | not_listening}.
find_fences(Key) ->
    try
        gen_server:call(?MODULE, {find_fences, Key}, infinity)
    catch
        exit:{_, {gen_server, call, _}} -> {error, not_started}
    end.

%% @doc Subscribes a process. The map is opened after the return.
-spec subscribe(pid()) -> ok.
subscribe(Pid) ->
    gen_server:call(?MODULE, {subscribe, Pid}, infinity).

%% @doc Unsubscribes a process.
-spec unsubscribe(pid()) -> ok.
unsubscribe(Pid) ->
    gen_server:call(?MODULE, {unsubscribe, Pid}, infinity).

%% @doc Returns the number of subscribers.
-spec count_subscribers() -> non_neg_integer().
count_subscribers() ->
    lists:sum(barrel_p2p_ets:select(?SUBSCRIBERS, [{{count, '$1'}, [], ['$1']}])).

%%%===================================================================
%%% gen_server
%%%===================================================================

-spec init([]) -> {ok, #state{}}.
init([]) ->
    %% a sync can deliver a million events, and a long mailbox on the heap would slow every garbage collection
    _ = process_flag(message_queue_data, off_heap),
    ?SUBSCRIBERS = ets:new(?SUBSCRIBERS, [named_table, protected]),
    ok = barrel_p2p_reminder_index:create(),
    {ok, Subscription, _Monitor} = barrel_p2p_entries:subscribe(barrel_p2p_entries:space(reminders, <<>>), []),
    {ok, #state{subscription = Subscription, removals = gen_server:reqids_new()}}.

-spec handle_call(term(), gen_server:from(), #state{}) -> {reply, term(), #state{}} | {noreply, #state{}}.
handle_call({find_fences, Key}, _From, State) ->
    case open_map(announce(State)) of
        #state{map = {open, _}} = Opened -> {reply, {ok, barrel_p2p_reminder_index:fences(Key)}, Opened};
        Failed -> {reply, {error, not_listening}, Failed}
    end;
handle_call({subscribe, Pid}, From, #state{subscribers = Subscribers} = State) ->
    Added = set_subscribers(barrel_p2p_subscribers:put(Pid, [], Subscribers), State),
    gen_server:reply(From, ok),
    {noreply, schedule(open_map(announce(Added)))};
handle_call({unsubscribe, Pid}, _From, #state{subscribers = Subscribers} = State) ->
    {reply, ok, set_subscribers(barrel_p2p_subscribers:remove(Pid, Subscribers), State)};
handle_call(_Request, _From, State) ->
    {reply, {error, unknown_call}, State}.

-spec handle_cast(term(), #state{}) -> {noreply, #state{}}.
handle_cast(_Message, State) ->
    {noreply, State}.

-spec handle_info(term(), #state{}) -> {noreply, #state{}}.
handle_info({barrel_p2p_map, _Map, Change}, State) ->
    ok = index(Change, State),
    {noreply, schedule(State)};
handle_info({timeout, Timer, fire}, #state{timer = {Timer, _}} = State) ->
    {noreply, schedule(fire_due(os:system_time(millisecond), State#state{timer = undefined}))};
handle_info({barrel_p2p_shard, {acquired, Partition}}, #state{settling = Settling} = State) ->
    Timer = erlang:start_timer(settle_ms(), self(), {settled, Partition}),
    {noreply, State#state{settling = Settling#{Partition => Timer}}};
handle_info({timeout, Timer, {settled, Partition}}, #state{settling = Settling, active = Active} = State) when
    map_get(Partition, Settling) =:= Timer
->
    ok = barrel_p2p_reminder_index:activate(Partition),
    {noreply, schedule(State#state{settling = maps:remove(Partition, Settling), active = Active#{Partition => []}})};
handle_info({barrel_p2p_shard, {released, Partition}}, #state{settling = Settling, active = Active} = State) ->
    ok = barrel_p2p_reminder_index:deactivate(Partition),
    {noreply, State#state{settling = maps:remove(Partition, Settling), active = maps:remove(Partition, Active)}};
handle_info({barrel_p2p_entries, Update}, #state{subscription = Subscription} = State) ->
    ok = barrel_p2p_entries:ack(Subscription),
    case lists:keymember(put, 1, barrel_p2p_entries:to_events(Update, fun() -> [] end)) of
        true -> {noreply, open_map(State)};
        false -> {noreply, State}
    end;
handle_info({subscriber_down, _Monitor, process, Pid, _Reason}, #state{subscribers = Subscribers} = State) ->
    {noreply, set_subscribers(barrel_p2p_subscribers:remove(Pid, Subscribers), State)};
handle_info({map_down, _Monitor, process, Map, _Reason}, #state{map = {open, Map}} = State) ->
    ok = barrel_p2p_reminder_index:clear(),
    {noreply, open_map(State#state{map = closed})};
handle_info(open_map, #state{map = failed} = State) ->
    {noreply, open_map(State#state{map = closed})};
handle_info({remove, MapKey}, State) ->
    {noreply, request_removal(MapKey, State)};
handle_info(Message, #state{removals = Removals} = State) ->
    case gen_server:check_response(Message, Removals, true) of
        {Response, MapKey, Rest} ->
            _ = is_removed(Response) orelse erlang:send_after(?RETRY_MS, self(), {remove, MapKey}),
            {noreply, schedule(State#state{removals = Rest})};
        _ ->
            {noreply, State}
    end.

%%%===================================================================
%%% The map
%%%===================================================================

announce(#state{announced = true} = State) ->
    State;
announce(#state{subscription = Subscription} = State) ->
    ok = barrel_p2p_entries:set(Subscription, [{0, true}]),
    State#state{announced = true}.

open_map(#state{map = closed} = State) ->
    Map = barrel_p2p_reminder:map(),
    case barrel_p2p_coordination_map:open(Map) of
        {ok, Pid} ->
            _ = erlang:monitor(process, Pid, [{tag, map_down}]),
            _ = barrel_p2p_map:subscribe(Map),
            ok = barrel_p2p_map:foreach(Map, fun(MapKey, Value) -> index({put, MapKey, Value}, State) end),
            ok = barrel_p2p_shard:subscribe(self()),
            schedule(State#state{map = {open, Pid}});
        {error, _} ->
            _ = erlang:send_after(?RETRY_MS, self(), open_map),
            State#state{map = failed}
    end;
open_map(State) ->
    State.

index({put, MapKey, Value}, #state{active = Active} = State) ->
    case barrel_p2p_reminder:decode(MapKey, Value) of
        {ok, At, _Payload} -> barrel_p2p_reminder_index:put(MapKey, At, Active);
        error -> index({remove, MapKey}, State)
    end;
index({remove, {_Key, _Fence} = MapKey}, _State) ->
    barrel_p2p_reminder_index:remove(MapKey);
index({remove, _Unknown}, _State) ->
    ok.

request_removal(MapKey, #state{removals = Removals} = State) ->
    State#state{removals = barrel_p2p_map:request_remove(barrel_p2p_reminder:map(), MapKey, MapKey, Removals)}.

%% After a disk error the removal is made, and the map repeats the write to its file.
is_removed({reply, ok}) -> true;
is_removed({reply, {error, {disk, _}}}) -> true;
is_removed(_) -> false.

%%%===================================================================
%%% Firing
%%%===================================================================

settle_ms() ->
    case barrel_p2p_directory:size() of
        0 -> 0;
        _ -> ?SETTLE_MS
    end.

schedule(#state{timer = Timer} = State) ->
    case {barrel_p2p_reminder_index:next_at(), Timer} of
        {undefined, _} -> State;
        {At, {_, Awaited}} when Awaited =< At -> State;
        {At, _} -> start_timer(At, State)
    end.

start_timer(At, #state{timer = Timer} = State) ->
    _ = [erlang:cancel_timer(Ref) || {Ref, _} <- [Timer]],
    case count_subscribers() > 0 andalso has_room(State) of
        true ->
            Ms = max(0, min(At - os:system_time(millisecond), ?MAX_SLEEP_MS)),
            State#state{timer = {erlang:start_timer(Ms, self(), fire), At}};
        false ->
            State#state{timer = undefined}
    end.

has_room(#state{removals = Removals}) ->
    gen_server:reqids_size(Removals) < ?MAX_REMOVALS.

fire_due(Now, State) ->
    %% `undefined' compares greater than any number
    case barrel_p2p_reminder_index:next_at() =< Now andalso has_room(State) andalso live_subscribers(State) of
        [_ | _] = Subscribers ->
            {Kind, Taken} = barrel_p2p_reminder_index:take_next(),
            _ = Kind =:= current andalso deliver(lists:last(Taken), Subscribers),
            fire_due(Now, lists:foldl(fun request_removal/2, State, Taken));
        _ ->
            State
    end.

set_subscribers(Subscribers, State) ->
    true = ets:insert(?SUBSCRIBERS, {count, barrel_p2p_subscribers:count(Subscribers)}),
    State#state{subscribers = Subscribers}.

%% The exit of a subscriber may still be in the mailbox.
live_subscribers(#state{subscribers = Subscribers}) ->
    [Pid || {Pid, _} <- barrel_p2p_subscribers:to_list(Subscribers), node(Pid) =/= node() orelse is_process_alive(Pid)].

%% The map is ahead of the index, so a reminder that has just been cancelled is not found.
deliver({Key, Fence} = MapKey, Subscribers) ->
    _ = [
        begin
            lists:foreach(fun(Pid) -> Pid ! {barrel_p2p_reminder, Key, Payload, Fence} end, Subscribers),
            barrel_p2p_coordination:count(fired_reminders)
        end
     || {ok, Value} <- [barrel_p2p_map:get(barrel_p2p_reminder:map(), MapKey)],
        {ok, _At, Payload} <- [barrel_p2p_reminder:decode(MapKey, Value)]
    ],
    ok.
