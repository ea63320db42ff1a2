%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Keeps one {@link barrel_p2p_runner} for each wanted slot. Runs in the process of {@link barrel_p2p_singleton}
%%% or {@link barrel_p2p_shard_children}, which must trap exits and pass unknown messages to {@link handle_info/2}.
%%%
%%% Only {@link terminate/1} blocks, so children start and stop in parallel.
-module(barrel_p2p_children).

%% API
-export([new/2, start/3, stop/2, has_runner/2, is_starting/1, list/1, handle_info/2, terminate/1]).

-export_type([children/0, event/0]).

-type index() :: non_neg_integer().
-type event() ::
    %% the runner has exited after `stop/2', or by itself; the slot is then no longer wanted
    {stopped, index()} | {exited, index(), Reason :: term()}
    %% with `on_failure => exit': the caller must exit
    | {child_failed, Reason :: term()}
    | stable | {outbid, barrel_p2p_fences:fence()} | {failing, index(), Failures :: pos_integer()} | {recovered, index()}
    | none.

-record(children, {
    set :: barrel_p2p_slots:set(),
    spec :: barrel_p2p_child_options:spec(),
    %% with further arguments of the runner
    wanted = #{} :: #{index() => map()},
    runners = #{} :: #{index() => pid()},
    indexes = #{} :: #{pid() => index()},
    %% the runners that were asked to stop, with the timer that kills them
    stopping = #{} :: #{index() => reference() | undefined},
    %% the result of the last start, once there was one
    pids = #{} :: #{index() => pid() | undefined},
    %% with `on_failure => exit': the times of the last exits
    exits = [] :: [integer()]
}).

-opaque children() :: #children{}.

%% A runner that needs this much longer than its `stop_ms' hangs in the start of its child.
-define(KILL_MS, 1000).

%% @doc Returns the state without wanted slots.
-spec new(barrel_p2p_slots:set(), barrel_p2p_child_options:spec()) -> children().
new(Set, Spec) ->
    #children{set = Set, spec = Spec}.

%% @doc Wants a slot. `Args' are further ones of {@link barrel_p2p_runner:start_link/1}.
-spec start(index(), Args :: map(), children()) -> children().
start(Index, Args, #children{wanted = Wanted, runners = Runners, stopping = Stopping} = Children) ->
    _ = [barrel_p2p_runner:set_fence(Runner, Fence) || #{fence := Fence} <- [Args], #{Index := Runner} <- [Runners], not is_map_key(Index, Stopping)],
    start_runner(Index, Children#children{wanted = Wanted#{Index => Args}}).

start_runner(Index, #children{wanted = Wanted, runners = Runners} = Children) when is_map_key(Index, Runners); not is_map_key(Index, Wanted) ->
    Children;
start_runner(Index, #children{set = Set, spec = Spec, wanted = Wanted, runners = Runners, indexes = Indexes} = Children) ->
    {ok, Runner} = barrel_p2p_runner:start_link((map_get(Index, Wanted))#{set => Set, index => Index, spec => Spec}),
    Children#children{runners = Runners#{Index => Runner}, indexes = Indexes#{Runner => Index}}.

%% @doc Begins to stop the child of a slot. If the slot has a runner, the event `stopped' follows.
-spec stop(index(), children()) -> children().
stop(Index, #children{spec = Spec, wanted = Wanted, runners = Runners, stopping = Stopping} = Children) ->
    Unwanted = Children#children{wanted = maps:remove(Index, Wanted)},
    case Runners of
        #{Index := Runner} when not is_map_key(Index, Stopping) ->
            true = exit(Runner, shutdown),
            Timers = [erlang:start_timer(Ms + ?KILL_MS, self(), {?MODULE, Runner}) || Ms <- [barrel_p2p_child_options:stop_ms(Spec)], Ms =/= infinity],
            Unwanted#children{stopping = Stopping#{Index => hd(Timers ++ [undefined])}};
        _ ->
            Unwanted
    end.

%% @doc Whether the child of a slot may be running.
-spec has_runner(index(), children()) -> boolean().
has_runner(Index, #children{runners = Runners}) ->
    is_map_key(Index, Runners).

%% @doc Whether a runner has not finished its first start, or is stopping.
-spec is_starting(children()) -> boolean().
is_starting(#children{runners = Runners, pids = Pids, stopping = Stopping}) ->
    map_size(Pids) < map_size(Runners) orelse Stopping =/= #{}.

%% @doc Returns the running children that were not asked to stop, sorted.
-spec list(children()) -> [{index(), pid()}].
list(#children{pids = Pids, stopping = Stopping}) ->
    lists:sort([Child || {Index, Pid} = Child <- maps:to_list(Pids), is_pid(Pid), not is_map_key(Index, Stopping)]).

%% @doc Handles the messages of the runners and the timers, and ignores others.
-spec handle_info(term(), children()) -> {event(), children()}.
handle_info({barrel_p2p_runner, Index, {child, Pid}}, #children{runners = Runners, pids = Pids} = Children) ->
    {none, Children#children{pids = maps:merge(Pids, maps:from_list([{Index, Pid} || is_map_key(Index, Runners)]))}};
handle_info({barrel_p2p_runner, _Index, {failed, start, Reason}}, Children) ->
    {{child_failed, Reason}, Children};
handle_info({barrel_p2p_runner, _Index, {failed, exit, _Reason}}, #children{exits = Exits} = Children) ->
    Now = erlang:monotonic_time(millisecond),
    case [Now | [Time || Time <- Exits, Now - Time < 5000]] of
        [_, _, _, _ | _] -> {{child_failed, reached_max_restart_intensity}, Children};
        Recent -> {none, Children#children{exits = Recent}}
    end;
handle_info({barrel_p2p_runner, _Index, Event}, Children) ->
    {Event, Children};
handle_info({'EXIT', Runner, Reason}, #children{indexes = Indexes, stopping = Stopping} = Children) when is_map_key(Runner, Indexes) ->
    Index = map_get(Runner, Indexes),
    Gone = Children#children{
        runners = maps:remove(Index, Children#children.runners),
        indexes = maps:remove(Runner, Indexes),
        stopping = maps:remove(Index, Stopping),
        pids = maps:remove(Index, Children#children.pids)
    },
    case Stopping of
        #{Index := Timer} ->
            _ = Timer =:= undefined orelse erlang:cancel_timer(Timer),
            {{stopped, Index}, start_runner(Index, Gone)};
        _ ->
            {{exited, Index, Reason}, stop(Index, Gone)}
    end;
handle_info({timeout, _Timer, {?MODULE, Runner}}, Children) ->
    _ = [exit(Pid, kill) || {links, Links} <- [process_info(Runner, links)], Pid <- Links ++ [Runner], is_pid(Pid), is_started_by(Runner, Pid)],
    {none, Children};
handle_info(_Message, Children) ->
    {none, Children}.

is_started_by(Runner, Pid) ->
    Pid =:= Runner orelse node(Pid) =:= node() andalso process_info(Pid, parent) =:= {parent, Runner}.

%% @doc Stops all children, and returns when they have exited.
-spec terminate(children()) -> ok.
terminate(#children{runners = Runners} = Children) ->
    await_runners(lists:foldl(fun stop/2, Children, maps:keys(Runners))).

await_runners(#children{indexes = Indexes}) when map_size(Indexes) =:= 0 ->
    ok;
await_runners(#children{indexes = Indexes} = Children) ->
    receive
        {'EXIT', Runner, _} = Exit when is_map_key(Runner, Indexes) -> await_runners(element(2, handle_info(Exit, Children)));
        {timeout, _, {?MODULE, _}} = Timeout -> await_runners(element(2, handle_info(Timeout, Children)))
    end.
