%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The process that sends the local keys of a kind their wakes. It runs no code of the user, and never blocks.
%%%
%%% <pre>
%%%   the process of a key ---&gt; partition ---- its time ----&gt; waker &lt;---- pages ---- scans &lt;---- store
%%%                        &lt;---           &lt;---- wake --------
%%% </pre>
%%%
%%% The schedule may name a time that is too early, because a key checks its saved state before `handle_wake'.
%%% It must never name a later one. So a key reports an earlier time before its save, and a later one after it.
%%%
%%% If the store is polled, the schedule has only the times up to a <em>horizon</em> of three polls.
-module(barrel_p2p_entity_waker).
-behaviour(gen_server).

%% API
-export([start_link/1]).
%% By a partition. These do nothing for a kind without `wake_at'.
-export([add_partition/2, set_time/3]).
%% By a scan
-export([find_horizon/1, add_times/2]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2, format_status/1]).

-export_type([stats/0]).

-type spec() :: barrel_p2p_entity_spec:spec().
-type key() :: barrel_p2p_entity:key().
-type time() :: barrel_p2p_entity_wake:time().
%% The reply to `stats'. `late_ms' is the longest delay of a wake that waits, or has begun in the last minute or two.
-type stats() :: #{
    wakes | late_ms | failing := non_neg_integer(),
    failing_keys := [barrel_p2p_entity_stats:failure()]
}.

-record(state, {
    spec :: spec(),
    poll_ms :: timeout(),
    schedule :: barrel_p2p_entity_schedule:schedule(),
    partitions = #{} :: #{non_neg_integer() => pid()},
    running = #{} :: #{Alias :: reference() => {key(), Partition :: pid()}},
    %% the running wakes that count towards the limit, and the monotonic times at which they began
    slots = #{} :: #{Alias :: reference() => integer()},
    %% a scan reads its next page when the wakes that were due at this time have begun
    scans = [] :: [{time(), gen_server:from()}],
    wakes = 0 :: non_neg_integer(),
    %% the longest delay in each of the last two minutes that had a wake
    delays = #{} :: #{Minute :: integer() => Ms :: non_neg_integer()}
}).

-type result() :: {noreply, #state{}, timeout()}.

%% A call waits behind at most this many wakes for the store and the processor.
-define(SLOTS, 64).
%% A wake that takes longer frees its slot, so that slow callbacks hold up no other key.
-define(SLOT_MS, 1000).
%% The time of the node can follow a step of the wall clock, which no timer does.
-define(CLOCK_MS, 1000).
-define(HORIZON_POLLS, 3).
-define(MINUTE_MS, 60000).
-define(HIBERNATE_MS, 5000).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Runs in the host.
-spec start_link(spec()) -> gen_server:start_ret().
start_link(Spec) ->
    gen_server:start_link(?MODULE, Spec, [{hibernate_after, ?HIBERNATE_MS}]).

%% @doc Makes the caller get the wakes of a partition, until it exits.
-spec add_partition(non_neg_integer(), spec()) -> ok.
add_partition(Index, Spec) ->
    cast({partition, Index, self()}, Spec).

%% @doc Replaces the time of a key.
-spec set_time(key(), time(), spec()) -> ok.
set_time(Key, Time, Spec) ->
    cast({time, Key, Time}, Spec).

cast(_Message, #{waker := none}) -> ok;
cast(Message, #{waker := Waker}) -> gen_server:cast(Waker, Message).

%% @doc Returns the last time that the schedule keeps, for a store with this interval of polls.
-spec find_horizon(PollMs :: timeout()) -> time().
find_horizon(infinity) -> never;
find_horizon(PollMs) -> barrel_p2p_clock:now(millisecond) + ?HORIZON_POLLS * PollMs.

%% @doc Adds a page of a scan, except for the keys of other nodes. Returns when its due wakes have begun.
-spec add_times([{key(), time()}], spec()) -> ok.
add_times([], _Spec) ->
    ok;
add_times(Times, Spec) ->
    gen_server:call(barrel_p2p_entity_spec:fetch(?MODULE, Spec), {times, Times}, infinity).

%%%===================================================================
%%% gen_server
%%%===================================================================

-spec init(spec()) -> {ok, #state{}}.
init(#{partitions := Size, store := Store, adapter := Adapter} = Spec) ->
    #{poll_ms := PollMs} = Adapter:traits(Store),
    {ok, #state{spec = Spec, poll_ms = PollMs, schedule = barrel_p2p_entity_schedule:new(Size)}}.

-spec handle_call(term(), gen_server:from(), #state{}) -> result().
handle_call({times, Times}, From, #state{schedule = Before, scans = Scans} = State) ->
    Now = barrel_p2p_clock:now(millisecond),
    Lower = fun({Key, Time}, Schedule) -> barrel_p2p_entity_schedule:lower(Key, Time, Now, Schedule) end,
    Local = [Pair || {Key, _Time} = Pair <- Times, find_partition(Key, State) =/= error],
    dispatch(State#state{schedule = lists:foldl(Lower, Before, Local), scans = [{Now, From} | Scans]});
handle_call(stats, From, State) ->
    ok = gen_server:reply(From, summarize(barrel_p2p_clock:now(millisecond), State)),
    dispatch(State).

-spec handle_cast(term(), #state{}) -> result().
handle_cast({time, Key, Time}, #state{schedule = Before, poll_ms = PollMs} = State) ->
    Kept =
        case Time =< find_horizon(PollMs) andalso find_partition(Key, State) =/= error of
            true -> Time;
            false -> never
        end,
    Schedule = barrel_p2p_entity_schedule:set(Key, Kept, barrel_p2p_clock:now(millisecond), Before),
    dispatch(State#state{schedule = Schedule});
handle_cast({partition, Index, Pid}, Before) ->
    _ = erlang:monitor(process, Pid, [{tag, {partition_down, Index}}]),
    #state{partitions = Partitions} = State = drop_partition(Index, Before),
    dispatch(State#state{partitions = Partitions#{Index => Pid}}).

-spec handle_info(term(), #state{}) -> result().
handle_info({Alias, Result}, #state{running = Running, slots = Slots} = State) when is_map_key(Alias, Running) ->
    {{Key, _Partition}, Others} = maps:take(Alias, Running),
    dispatch(finish(Result, Key, State#state{running = Others, slots = maps:remove(Alias, Slots)}));
handle_info({{partition_down, Index}, _Monitor, process, Pid, _Reason}, #state{partitions = Partitions} = State) when
    map_get(Index, Partitions) =:= Pid
->
    dispatch(drop_partition(Index, State));
handle_info(_TimeoutOrOutdated, State) ->
    dispatch(State).

-spec format_status(Status) -> Status when Status :: #{state | message | reason => term(), log => list()}.
format_status(#{state := #state{spec = #{name := Name}, running = Running}} = Status) ->
    Status#{state := #{entities => Name, running => map_size(Running)}}.

%%%===================================================================
%%% Beginning wakes
%%%===================================================================

dispatch(State) ->
    Now = barrel_p2p_clock:now(millisecond),
    #state{schedule = Schedule, scans = Scans} = Begun = begin_due(Now, free_slots(State)),
    Next = barrel_p2p_entity_schedule:next(Schedule),
    {Served, Waiting} = lists:partition(fun({Time, _From}) -> Time < Next end, Scans),
    lists:foreach(fun({_Time, From}) -> gen_server:reply(From, ok) end, Served),
    {noreply, Begun#state{scans = Waiting}, choose_timeout(Next, Now, Begun)}.

free_slots(#state{slots = Slots} = State) when map_size(Slots) < ?SLOTS ->
    State;
free_slots(#state{slots = Slots} = State) ->
    Oldest = barrel_p2p_time:now_ms() - ?SLOT_MS,
    State#state{slots = maps:filter(fun(_Alias, Began) -> Began > Oldest end, Slots)}.

begin_due(Now, #state{slots = Slots, schedule = Before} = State) ->
    case map_size(Slots) < ?SLOTS andalso barrel_p2p_entity_schedule:take(Now, Before) of
        {Key, Schedule} -> begin_due(Now, begin_wake(Key, State#state{schedule = Schedule}));
        _FullOrNone -> State
    end.

begin_wake(Key, #state{running = Running, slots = Slots} = State) ->
    {ok, Partition} = find_partition(Key, State),
    Alias = alias([reply]),
    ok = barrel_p2p_entity_partition_client:send(Partition, Key, {wake, [], if_due}, {Alias, infinity}),
    State#state{running = Running#{Alias => {Key, Partition}}, slots = Slots#{Alias => barrel_p2p_time:now_ms()}}.

choose_timeout(never, _Now, _State) ->
    infinity;
choose_timeout(Next, Now, _State) when Next > Now ->
    min(Next - Now, ?CLOCK_MS);
choose_timeout(_Due, _Now, #state{slots = Slots}) ->
    barrel_p2p_time:time_left(lists:min(maps:values(Slots)) + ?SLOT_MS).

find_partition(Key, #state{spec = #{partitions := Size}, partitions = Partitions}) ->
    maps:find(erlang:phash2(Key, Size), Partitions).

%% The successor finds the times in the store.
drop_partition(Index, #state{partitions = Partitions, running = Running} = State) ->
    Gone = maps:get(Index, Partitions, none),
    Aliases = [Alias || {Alias, {_Key, Partition}} <- maps:to_list(Running), Partition =:= Gone],
    lists:foreach(fun erlang:unalias/1, Aliases),
    State#state{
        partitions = maps:remove(Index, Partitions),
        schedule = barrel_p2p_entity_schedule:drop_partition(Index, State#state.schedule),
        running = maps:without(Aliases, Running),
        slots = maps:without(Aliases, State#state.slots)
    }.

%%%===================================================================
%%% Results
%%%===================================================================

%% A time that has advanced may still be in the past, as when a periodic wake catches up.
finish({ok, {woken, Time, LateMs}}, Key, #state{schedule = Schedule} = State) ->
    Counted = count_wake(LateMs, State),
    case barrel_p2p_entity_schedule:time(Key, Schedule) > Time of
        true -> finish({ok, not_due}, Key, Counted);
        false -> finish({ok, {failed, time_stays_in_past}}, Key, Counted)
    end;
finish({ok, not_due}, Key, #state{schedule = Schedule} = State) ->
    State#state{schedule = barrel_p2p_entity_schedule:finish(Key, barrel_p2p_clock:now(millisecond), Schedule)};
finish({ok, {failed, Reason}}, Key, #state{spec = Spec} = State) ->
    case describe(Key, Reason, State) of
        %% `handle_continue' may yet set the next time
        #{failures := 1, reason := time_stays_in_past} -> finish({error, Reason}, Key, State);
        Facts -> fail(barrel_p2p_entity_stats:record_failure(Spec, Facts), State)
    end;
%% The partition has reported this failure.
finish({error, Reason}, Key, #state{spec = Spec} = State) ->
    fail(barrel_p2p_entity_stats:describe_failure(Spec, describe(Key, Reason, State)), State).

describe(Key, Reason, #state{schedule = Schedule}) ->
    Failures =
        case barrel_p2p_entity_schedule:failures(Schedule) of
            #{Key := #{failures := Before}} -> Before + 1;
            #{} -> 1
        end,
    #{key => Key, step => find_step(Reason), reason => Reason, failures => Failures}.

find_step({start_failed, _Cause}) -> start;
find_step(_Reason) -> wake.

fail(#{key := Key} = Failure, #state{schedule = Schedule} = State) ->
    State#state{schedule = barrel_p2p_entity_schedule:fail(Key, Failure, barrel_p2p_clock:now(millisecond), Schedule)}.

%%%===================================================================
%%% Figures
%%%===================================================================

count_wake(LateMs, #state{wakes = Wakes, delays = Delays} = State) ->
    Minute = barrel_p2p_clock:now(millisecond) div ?MINUTE_MS,
    Longest = max(LateMs, maps:get(Minute, Delays, 0)),
    State#state{wakes = Wakes + 1, delays = maps:put(Minute, Longest, maps:with([Minute - 1], Delays))}.

%% The partitions list the keys that do not start.
summarize(Now, #state{schedule = Schedule, wakes = Wakes, delays = Delays}) ->
    Minute = Now div ?MINUTE_MS,
    Recent = maps:values(maps:with([Minute - 1, Minute], Delays)),
    Waited = Now - min(Now, barrel_p2p_entity_schedule:next(Schedule)),
    Failures = [Failure || #{step := wake} = Failure <- maps:values(barrel_p2p_entity_schedule:failures(Schedule))],
    (barrel_p2p_entity_stats:summarize_failures(Failures))#{wakes => Wakes, late_ms => lists:max([Waited | Recent])}.
