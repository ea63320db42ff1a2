%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Keeps one {@link barrel_p2p_child_runner} for each wanted slot, and watches the starts in which runners
%%% block. Runs in the process of {@link barrel_p2p_singleton} or {@link barrel_p2p_shard_children},
%%% which must trap exits and pass unknown messages to {@link handle_info/2}.
%%%
%%% Only {@link terminate/1} blocks, so children start and stop in parallel.
-module(barrel_p2p_children).

%% The terms of this folder:
%% - holder: the node that has a tenure and runs its child.
%% - copy: what a predecessor keeps of a tenure and its state.
%% - runner: the process that runs the child of a slot.
%% - probe: the system message that shows that a child works, or has read its requests.
%% - wish: what a ring or an election wants of a slot.
%% - order: what the slot's state machine wants of the runner.
%% - report: what the runner has done.
%% - inquiry: the questions by which a node confirms that no other node has the tenure of a slot.
%% - referee: a member that every inquiry asks.
%% - decline: to pass on a partition whose child does not start.
%% - cooperative child: a child that tells its runner when it works and when it can stop.

%% API
-export([new/2, start/3, move/3, stop/2, has_runner/2, is_starting/1, list/1, handle_info/2, terminate/1]).

-export_type([children/0, event/0]).

-type index() :: non_neg_integer().
-type event() ::
    %% the runner has exited after `move/3' or `stop/2'
    {stopped, index()}
    %% it has exited by itself or at `start_timeout'; the slot is then no longer wanted
    | {exited, index(), Reason :: term()}
    %% with `on_failure => exit': the caller must exit
    | {child_failed, Reason :: term()}
    | stable | {outbid, barrel_p2p_fences:fence()}
    | {failing, index(), Failures :: pos_integer()} | {recovered, index()}
    | none.

-record(runner, {
    pid :: pid(),
    %% `stopping': it has its exit signal. `timed_out': it was killed at `start_timeout'.
    status = running :: running | moving | stopping | timed_out,
    %% the result of the last start
    child = not_started :: pid() | undefined | not_started,
    %% How long the child has been starting when the timer fires. It counts timers, so that a pause
    %% of the VM does not count.
    start :: pos_integer() | undefined,
    has_worked = false :: boolean(),
    timer :: reference() | undefined
}).

-record(children, {
    set :: barrel_p2p_child_slots:set(),
    spec :: barrel_p2p_child_options:spec(),
    %% with further arguments of the runner
    wanted = #{} :: #{index() => map()},
    runners = #{} :: #{index() => #runner{}},
    indexes = #{} :: #{pid() => index()},
    %% with `on_failure => exit': the times of the last exits
    exits = [] :: [integer()]
}).

-opaque children() :: #children{}.

%% A runner that needs this much longer than its `stop_ms' hangs in the start of its child.
-define(KILL_MS, 1000).
%% A start is checked at this interval, and reported as failing after this time.
-define(CHECK_MS, 1000).
-define(SLOW_START_MS, 30000).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Registers the caller as the parent of a set, and returns the state without wanted slots.
-spec new(barrel_p2p_child_slots:set(), barrel_p2p_child_options:spec()) -> children().
new(Set, Spec) ->
    %% the election or the ring refuses a second parent
    _ = barrel_p2p_child_slots:register_parent(Set),
    #children{set = Set, spec = Spec}.

%% @doc Wants a slot, and calls off its move. `Args' are further ones of {@link barrel_p2p_child_runner:start_link/1}.
-spec start(index(), Args :: map(), children()) -> children().
start(Index, Args, #children{wanted = Wanted, runners = Runners} = Before) ->
    Children = Before#children{wanted = Wanted#{Index => Args}},
    case {Runners, Args} of
        {#{Index := #runner{pid = Pid, status = moving} = Runner}, _} ->
            ok = barrel_p2p_child_runner:set_wish(Pid, stay),
            start(Index, Args, put_runner(Index, Runner#runner{status = running}, Children));
        {#{Index := #runner{pid = Pid, status = running}}, #{fence := Fence}} ->
            ok = barrel_p2p_child_runner:set_fence(Pid, Fence),
            Children;
        {#{Index := _}, _} ->
            Children;
        _ ->
            start_if_wanted(Index, Children)
    end.

%% @doc Begins a voluntary move. If the slot has a runner, the event `stopped' follows when the move is possible.
-spec move(index(), leave | resign, children()) -> children().
move(Index, Wish, #children{wanted = Wanted, runners = Runners} = Children) ->
    Unwanted = Children#children{wanted = maps:remove(Index, Wanted)},
    case Runners of
        #{Index := #runner{pid = Pid, status = Status} = Runner} when Status =:= running; Status =:= moving ->
            ok = barrel_p2p_child_runner:set_wish(Pid, Wish),
            put_runner(Index, Runner#runner{status = moving}, Unwanted);
        _ ->
            Unwanted
    end.

%% @doc Begins a forced stop. If the slot has a runner, the event `stopped' follows.
-spec stop(index(), children()) -> children().
stop(Index, #children{wanted = Wanted, runners = Runners} = Children) ->
    Unwanted = Children#children{wanted = maps:remove(Index, Wanted)},
    case Runners of
        #{Index := #runner{pid = Pid, status = Status} = Runner} when Status =/= stopping ->
            true = exit(Pid, shutdown),
            put_runner(Index, set_timer(kill_ms(Children), Runner#runner{status = stopping}), Unwanted);
        _ ->
            Unwanted
    end.

%% @doc Whether the child of a slot may be running.
-spec has_runner(index(), children()) -> boolean().
has_runner(Index, #children{runners = Runners}) ->
    is_map_key(Index, Runners).

%% @doc Whether a runner has not finished its first start, or is moving or stopping.
-spec is_starting(children()) -> boolean().
is_starting(#children{runners = Runners}) ->
    IsChanging = fun(#runner{status = Status, child = Child}) -> Status =/= running orelse Child =:= not_started end,
    lists:any(IsChanging, maps:values(Runners)).

%% @doc Returns the running children that are not in a forced stop, sorted.
-spec list(children()) -> [{index(), pid()}].
list(#children{runners = Runners}) ->
    lists:sort([
        {Index, Pid}
     || {Index, #runner{child = Pid, status = Status}} <- maps:to_list(Runners), is_pid(Pid), Status =/= stopping
    ]).

%% @doc Handles the messages of the runners and the timers, and ignores others.
-spec handle_info(term(), children()) -> {event(), children()}.
handle_info({barrel_p2p_child_runner, Index, Event}, #children{runners = Runners} = Children) when is_map_key(Index, Runners) ->
    handle_event(Event, Index, map_get(Index, Runners), Children);
handle_info({'EXIT', Pid, Reason}, #children{indexes = Indexes} = Children) when is_map_key(Pid, Indexes) ->
    {Index, OtherIndexes} = maps:take(Pid, Indexes),
    {Runner, OtherRunners} = maps:take(Index, Children#children.runners),
    Rest = Children#children{runners = OtherRunners, indexes = OtherIndexes},
    handle_exit(set_timer(infinity, Runner), Reason, Index, Rest);
handle_info({timeout, Timer, {?MODULE, Pid}}, #children{indexes = Indexes} = Children) when is_map_key(Pid, Indexes) ->
    Index = map_get(Pid, Indexes),
    case map_get(Index, Children#children.runners) of
        #runner{timer = Timer} = Runner -> {none, put_runner(Index, check_runner(Index, Runner, Children), Children)};
        _ -> {none, Children}
    end;
handle_info(_Message, Children) ->
    {none, Children}.

%% @doc Stops all children, and returns when they have exited.
-spec terminate(children()) -> ok.
terminate(#children{set = Set, runners = Runners} = Children) ->
    ok = barrel_p2p_child_slots:remove_parent(Set),
    await_runners(lists:foldl(fun stop/2, Children, maps:keys(Runners))).

%%%===================================================================
%%% Runners
%%%===================================================================

start_if_wanted(Index, #children{set = Set, spec = Spec, wanted = Wanted, indexes = Indexes} = Children) ->
    case Wanted of
        #{Index := Args} ->
            {ok, Pid} = barrel_p2p_child_runner:start_link(Args#{set => Set, index => Index, spec => Spec}),
            put_runner(Index, #runner{pid = Pid}, Children#children{indexes = Indexes#{Pid => Index}});
        _ ->
            Children
    end.

handle_event({child, Pid}, Index, Runner, Children) ->
    {none, put_runner(Index, Runner#runner{child = Pid}, Children)};
handle_event(works, Index, Runner, Children) ->
    handle_event(start_ended, Index, Runner#runner{has_worked = true}, Children);
handle_event(Event, _Index, #runner{status = stopping}, Children) when Event =:= starting; Event =:= start_ended ->
    {none, Children};
handle_event(starting, Index, Runner, #children{spec = #{start_timeout := Timeout}} = Children) ->
    Ms = min(Timeout, ?CHECK_MS),
    Starting = set_timer(Ms, Runner#runner{start = Ms}),
    {none, put_runner(Index, Starting, Children)};
handle_event(start_ended, Index, Runner, Children) ->
    {none, put_runner(Index, set_timer(infinity, Runner#runner{start = undefined}), Children)};
handle_event({failed, start, Reason}, _Index, _Runner, Children) ->
    {{child_failed, Reason}, Children};
handle_event({failed, exit, _Reason}, _Index, _Runner, #children{exits = Exits} = Children) ->
    Now = barrel_p2p_time:now_ms(),
    case [Now | [Time || Time <- Exits, Now - Time < 5000]] of
        [_, _, _, _ | _] -> {{child_failed, reached_max_restart_intensity}, Children};
        Recent -> {none, Children#children{exits = Recent}}
    end;
handle_event(Event, _Index, _Runner, Children) ->
    {Event, Children}.

handle_exit(#runner{status = timed_out}, _Reason, _Index, #children{spec = #{on_failure := exit}} = Children) ->
    {{child_failed, start_timeout}, Children};
handle_exit(#runner{status = timed_out} = Runner, _Reason, Index, #children{wanted = Wanted} = Children) when
    is_map_key(Index, Wanted)
->
    #children{set = Set, spec = #{backoff := Backoff}} = Children,
    Failures = barrel_p2p_child_failures:as_failing(maps:get(failures, map_get(Index, Wanted), 0) + 1),
    Ms = barrel_p2p_backoff:delay(Failures, Backoff),
    Failure = #{step => start, reason => start_timeout, failures => Failures, delay_ms => Ms},
    ok = barrel_p2p_child_failures:record(Set, Index, Failure),
    %% the slot could go to a predecessor whose drain has returned, and which may be killed at any moment
    case Runner#runner.has_worked andalso barrel_p2p_voter_roster:draining() =/= [] of
        true ->
            #children{runners = #{Index := Next}} = Restarted = start_if_wanted(Index, Children),
            {none, put_runner(Index, Next#runner{has_worked = true}, Restarted)};
        false ->
            {{exited, Index, {shutdown, {failing, Failures, Failures}}}, stop(Index, Children)}
    end;
handle_exit(#runner{status = running}, Reason, Index, Children) when Reason =/= {shutdown, moved} ->
    {{exited, Index, Reason}, stop(Index, Children)};
handle_exit(_Runner, _Reason, Index, Children) ->
    {{stopped, Index}, start_if_wanted(Index, Children)}.

await_runners(#children{indexes = Indexes}) when map_size(Indexes) =:= 0 ->
    ok;
await_runners(#children{indexes = Indexes} = Children) ->
    Message =
        receive
            {'EXIT', Runner, _} = Exit when is_map_key(Runner, Indexes) -> Exit;
            {timeout, _, {?MODULE, _}} = Timeout -> Timeout;
            {barrel_p2p_child_runner, _, _} = Event -> Event
        end,
    {_Event, Next} = handle_info(Message, Children),
    await_runners(Next).

put_runner(Index, Runner, #children{runners = Runners} = Children) ->
    Children#children{runners = Runners#{Index => Runner}}.

%%%===================================================================
%%% Runners that hang
%%%===================================================================

check_runner(_Index, #runner{status = stopping, pid = Pid} = Runner, _Children) ->
    ok = barrel_p2p_child_processes:kill(Pid),
    Runner;
check_runner(Index, #runner{pid = Pid, status = Status, start = Elapsed} = Runner, Children) ->
    #children{set = Set, spec = #{start_timeout := Timeout}} = Children,
    MustEnd = Elapsed >= Timeout orelse Status =:= moving andalso Elapsed >= kill_ms(Children),
    case MustEnd andalso kill_if_starting(Pid, barrel_p2p_child_slots:slot(Set, Index)) of
        true when Status =:= moving ->
            Runner#runner{status = stopping};
        true ->
            Runner#runner{status = timed_out};
        false when Elapsed >= ?SLOW_START_MS ->
            ok = barrel_p2p_child_failures:record_slow_start(Set, Index, Elapsed),
            set_timer(?CHECK_MS, Runner#runner{start = Elapsed + ?CHECK_MS});
        false ->
            set_timer(?CHECK_MS, Runner#runner{start = Elapsed + ?CHECK_MS})
    end.

%% The state of a child that does not work yet is still kept. The runner is suspended so that this stays true.
kill_if_starting(Pid, Slot) ->
    try
        ok = barrel_p2p_child_processes:suspend(Pid, [barrel_p2p_child_slots, barrel_p2p_rows, barrel_p2p_ets]),
        case barrel_p2p_child_slots:get_runner(Slot) of
            #{child := starting} ->
                ok = barrel_p2p_child_processes:kill(Pid),
                true;
            _ ->
                true = erlang:resume_process(Pid),
                false
        end
    catch
        %% the runner has exited
        error:Reason when Reason =:= badarg; Reason =:= exited -> false
    end.

kill_ms(#children{spec = Spec}) ->
    case barrel_p2p_child_options:stop_ms(Spec) of
        infinity -> infinity;
        Ms -> Ms + ?KILL_MS
    end.

set_timer(Ms, #runner{timer = Timer} = Runner) when is_reference(Timer) ->
    _ = erlang:cancel_timer(Timer),
    set_timer(Ms, Runner#runner{timer = undefined});
set_timer(infinity, Runner) ->
    Runner;
set_timer(Ms, #runner{pid = Pid} = Runner) ->
    Runner#runner{timer = erlang:start_timer(Ms, self(), {?MODULE, Pid})}.
