%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The driver of {@link barrel_p2p_child_slot_life}: it passes each slot of this node its events, and
%%% runs the effects.
%%%
%%% The slots and the reports of their runners are in {@link barrel_p2p_child_slots}, where a restarted
%%% process finds them. Entries, transfers and stops are begun for all events in the mailbox together.
-module(barrel_p2p_ownership).
-behaviour(gen_server).

%% API
-export([start_link/0, read_report/1, sample_side/0, run_elsewhere/2, nodes_with_tenures/0, stop_ms/0]).
%% Internal: also called by other nodes
-export([discard/2, is_sole_holder/2]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2]).

-type slot() :: barrel_p2p_child_slots:slot().

-record(state, {
    entries :: barrel_p2p_child_tenure_entries:entries(),
    %% the highest fence of any other node
    highest = 0 :: barrel_p2p_fences:fence(),
    members = [] :: [node()],
    side = barrel_p2p_child_side:new() :: barrel_p2p_child_side:history(),
    sample_timer :: reference() | undefined,
    pace = barrel_p2p_child_pace:new() :: barrel_p2p_child_pace:pace(),
    %% for each predecessor, the running transfers and the waiting slots
    takes = #{} :: #{node() => {non_neg_integer(), queue:queue(barrel_p2p_transfer:request())}},
    %% the running transfers to successors, by the monitor of the taking process
    gives = #{} :: #{reference() => {Taker :: pid(), [slot()]}},
    %% the questions of this batch
    questions = #{} :: #{node() => [{slot(), barrel_p2p_child_inquiry:round()}]},
    %% the slots that have a tenure or are getting one
    active = #{} :: #{slot() => []},
    %% the garbage of this process may keep large states in memory
    has_garbage = false :: boolean(),
    %% the slots to publish; a list while the message `flush' is in the mailbox
    changed :: [slot()] | undefined
}).

-define(SAMPLE_MS, 1000).
-define(SUPERSEDED_MS, 60000).
%% Calls wait this long for a predecessor that does not confirm the end of its copy.
-define(DROP_COPIES_MS, 1000).
%% More transfers from one node would only lengthen the queue of its channel.
-define(MAX_TRANSFERS, 8).

%%%===================================================================
%%% API
%%%===================================================================

-spec start_link() -> {ok, pid()} | {error, term()}.
start_link() ->
    gen_server:start_link({local, ?MODULE}, ?MODULE, [], []).

%% @doc Makes the server read the report of a slot's runner. Asynchronous.
-spec read_report(slot()) -> ok.
read_report(Slot) ->
    gen_server:cast(?MODULE, {report, Slot}).

%% @doc Records how many members this node reaches now. A netsplit can heal between two periodic
%% samples, and the children of a lone node would then win against the larger side. Asynchronous.
-spec sample_side() -> ok.
sample_side() ->
    gen_server:cast(?MODULE, {side, weigh_side(barrel_p2p_directory:members())}).

%% @doc Returns those of the partitions whose child has started on another node.
-spec run_elsewhere(barrel_p2p_child_slots:set(), [Index]) -> [Index] when Index :: non_neg_integer().
run_elsewhere(Set, Indexes) ->
    {Digest, _} = barrel_p2p_child_slots:slot(Set, 0),
    try
        gen_server:call(?MODULE, {run_elsewhere, Digest, Indexes}, infinity)
    catch
        exit:{_, {gen_server, call, _}} -> []
    end.

%% @doc Returns the other nodes that have a tenure or a copy.
-spec nodes_with_tenures() -> [node()].
nodes_with_tenures() ->
    gen_server:call(?MODULE, nodes_with_tenures, infinity).

%% @doc Returns the longest time that a child of this node may need in a forced stop.
-spec stop_ms() -> timeout().
stop_ms() ->
    lists:max([0 | [Ms || {_, #{stop_ms := Ms}} <- barrel_p2p_child_slots:list_runners()]]).

%% @private Drops the states that this node keeps.
-spec discard(barrel_p2p_child_slots:name(), Index :: non_neg_integer() | all) -> ok.
discard(Name, Index) ->
    gen_server:call(?MODULE, {discard, Name, Index}, infinity).

%% @private Whether this node sees the tenure of `Node' for each slot, and no rival.
-spec is_sole_holder(node(), [slot()]) -> boolean().
is_sole_holder(Node, Slots) when length(Slots) >= 0 ->
    gen_server:call(?MODULE, {is_sole_holder, Node, Slots}, infinity).

%%%===================================================================
%%% gen_server
%%%===================================================================

-spec init([]) -> {ok, #state{}}.
init([]) ->
    ok = barrel_p2p_coordination:add_server(?MODULE),
    ok = barrel_p2p_map:set_write_guard(fun barrel_p2p_child_pause:check_write/0),
    ok = barrel_p2p_conflict_resolver:set_child_test(fun barrel_p2p_child_processes:is_part_of_child/1),
    Lives = barrel_p2p_child_slots:list_lives(),
    Tenures = maps:from_list([{Slot, barrel_p2p_child_slot_life:tenure(Life)} || {Slot, Life} <- Lives]),
    Entries = barrel_p2p_child_tenure_entries:subscribe(maps:filter(fun(_, Own) -> is_map(Own) end, Tenures)),
    %% the snapshot was sent before the reply
    receive
        {barrel_p2p_entries, Snapshot} ->
            {_Changes, Synced} = apply_update(Snapshot, #state{entries = Entries}),
            Resumed = lists:foldl(fun resume_slot/2, Synced, Lives),
            Runners = [Slot || {Slot, _} <- barrel_p2p_child_slots:list_runners()],
            {ok, lists:foldl(fun apply_report/2, Resumed, Runners)}
    end.

-spec handle_call(term(), gen_server:from(), #state{}) ->
    {reply, term(), #state{}} | {noreply, #state{}}.
handle_call({give, Wanted, {Taker, StandIn}}, _From, State) ->
    Free = [Request || {Slot, _} = Request <- Wanted, lists:member(find_state(Slot), [parked, given])],
    Next = apply_events([{Slot, {give, Fence, Taker}} || {Slot, Fence} <- Free], State),
    Slots = [Slot || {Slot, _} <- Free, find_state(Slot) =:= giving],
    Monitor = erlang:monitor(process, StandIn, [{tag, given}]),
    Parcels = [{Slot, find_tenure(Slot), barrel_p2p_child_kept_state:find(Slot)} || Slot <- Slots],
    {reply, Parcels, Next#state{gives = maps:put(Monitor, {Taker, Slots}, Next#state.gives)}};
handle_call({release, {_, _} = Slot, Fence, Taker}, _From, State) ->
    {reply, ok, apply_event(Slot, {successor_works, Taker, Fence}, State)};
handle_call({inquire, Slots}, {Asker, _} = From, State) when length(Slots) >= 0 ->
    Answer = fun(Slot, Acc) -> answer_question(Slot, node(Asker), Acc) end,
    {Answers, Next} = lists:mapfoldl(Answer, State, [Slot || {_, _} = Slot <- Slots]),
    ok = barrel_p2p_remote:reply(From, Answers),
    {noreply, Next};
handle_call({taken, Parcels}, _From, State) ->
    Events = [{Slot, {taken, Tenure, Bytes}} || {{_, _} = Slot, Tenure, Bytes} <- Parcels],
    {reply, ok, apply_events(Events, State)};
handle_call({run_elsewhere, Digest, Indexes}, _From, State) ->
    Runs = fun(Index) -> barrel_p2p_child_tenure:has_running_child(others({Digest, Index}, State)) end,
    {reply, lists:filter(Runs, Indexes), State};
handle_call(nodes_with_tenures, _From, #state{entries = Entries} = State) ->
    {reply, barrel_p2p_child_tenure_entries:nodes(Entries), State};
handle_call({discard, Name, Wanted}, _From, #state{active = Active} = State) ->
    Slots = [
        Slot
     || {_, Index} = Slot <- maps:keys(Active),
        Wanted =:= all orelse Wanted =:= Index,
        barrel_p2p_child_slots:name(barrel_p2p_child_slot_life:set(find_life(Slot))) =:= Name
    ],
    {reply, ok, lists:foldl(fun discard_state/2, State, Slots)};
handle_call({is_sole_holder, Node, Slots}, _From, State) ->
    IsSole = fun(Slot) ->
        All = (others(Slot, State))#{node() => find_tenure(Slot)},
        barrel_p2p_child_tenure:nodes_in([held, parked], All) =:= [Node]
    end,
    {reply, lists:all(IsSole, Slots), State};
handle_call(_Request, _From, State) ->
    {reply, {error, unknown_call}, State}.

-spec handle_cast(term(), #state{}) -> {noreply, #state{}}.
handle_cast({report, Slot}, State) ->
    {noreply, apply_report(Slot, State)};
handle_cast({side, Count}, #state{active = Active, side = Side} = State) when Active =/= #{} ->
    Now = barrel_p2p_clock:now(millisecond),
    {noreply, State#state{side = barrel_p2p_child_side:sample(Now, Count, Side)}};
handle_cast(refresh, State) ->
    {noreply, apply_events([{Slot, tick} || {Slot, _} <- barrel_p2p_child_slots:list_lives()], begin_batch(State))};
handle_cast(connected, State) ->
    {noreply, apply_events([{Slot, tick} || {Slot, #{wish := leave}} <- barrel_p2p_child_slots:list_runners()], State)};
handle_cast({side, _Count}, State) ->
    {noreply, State};
handle_cast(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

-spec handle_info(term(), #state{}) -> {noreply, #state{}}.
handle_info({barrel_p2p_entries, Update}, State) ->
    {Changes, Applied} = apply_update(Update, State),
    {noreply, apply_events([{Slot, {others_changed, Before}} || {Slot, Before} <- Changes], Applied)};
handle_info({{runner_down, Slot}, _Monitor, process, Pid, _Reason}, State) ->
    {noreply, remove_runner(Slot, Pid, State)};
handle_info({given, Monitor, process, _StandIn, {shutdown, taken}}, #state{gives = Gives} = State) ->
    {Taker, _Slots} = map_get(Monitor, Gives),
    {noreply, end_give(Monitor, {ok, node(Taker)}, State)};
handle_info({given, Monitor, process, _StandIn, _Reason}, State) ->
    {noreply, end_give(Monitor, error, State)};
handle_info({{took, Node, Wanted}, _Monitor, process, _Taker, Reason}, #state{takes = Takes} = State) ->
    Result =
        case Reason of
            {shutdown, taken} -> ok;
            _ -> error
        end,
    #{Node := {Running, Queue}} = Takes,
    Ended = State#state{takes = Takes#{Node := {Running - 1, Queue}}},
    Next = apply_events([{Slot, {take_ended, Result}} || {Slot, _} <- Wanted], Ended),
    {noreply, Next#state{has_garbage = true}};
handle_info({{copies_dropped, Slot}, _Monitor, process, _Pid, _Reason}, State) ->
    {noreply, apply_event(Slot, copies_dropped, State)};
handle_info({{salvage_ended, Slot}, _Monitor, process, _Pid, _Reason}, State) ->
    {noreply, apply_event(Slot, salvage_ended, State)};
handle_info({answers, Node, Answers}, State) ->
    Events = [{Slot, {answer, Node, Round, Answer}} || {{Slot, Round}, Answer} <- Answers],
    {noreply, apply_events(Events, State)};
handle_info({remove_context, Runner}, State) ->
    ok = barrel_p2p_child_context:remove(Runner),
    {noreply, State};
handle_info({tick, Slot}, State) ->
    {noreply, apply_event(Slot, tick, State)};
handle_info({timeout, _, sample} = Timeout, #state{has_garbage = true} = State) ->
    true = garbage_collect(),
    handle_info(Timeout, State#state{has_garbage = false});
handle_info({timeout, Timer, sample}, #state{sample_timer = Timer} = State) ->
    {noreply, begin_batch(State#state{sample_timer = undefined})};
handle_info(flush, State) ->
    {noreply, end_batch(State)};
handle_info(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

%%%===================================================================
%%% Events
%%%===================================================================

resume_slot({Slot, Life}, State) ->
    case barrel_p2p_child_slot_life:runner(Life) of
        #{pid := Pid} -> watch_runner(Slot, Pid);
        undefined -> ok
    end,
    apply_event(Slot, restarted, track_slot(Slot, barrel_p2p_child_slot_life:new(), Life, begin_batch(State))).

apply_update(Update, #state{entries = Before, highest = Highest} = State) ->
    {Slots, Entries} = barrel_p2p_child_tenure_entries:apply_update(Update, Before),
    Applied = State#state{entries = Entries, members = barrel_p2p_directory:members()},
    Fences = [Fence || Slot <- Slots, #{fence := Fence} <- maps:values(others(Slot, Applied))],
    {[{Slot, others(Slot, State)} || Slot <- Slots], Applied#state{highest = lists:max([Highest | Fences])}}.

apply_report(Slot, State) ->
    case {barrel_p2p_child_slots:get_runner(Slot), find_runner(Slot)} of
        {Report, Known} when Report =:= undefined; Report =:= Known ->
            State;
        {#{pid := Pid} = Report, #{pid := Pid}} ->
            apply_event(Slot, {runner, Report}, State);
        {#{pid := Pid} = Report, undefined} ->
            ok = watch_runner(Slot, Pid),
            apply_event(Slot, {runner, Report}, State);
        {_, #{pid := Exited}} ->
            apply_report(Slot, remove_runner(Slot, Exited, State))
    end.

watch_runner(Slot, Pid) ->
    _ = erlang:monitor(process, Pid, [{tag, {runner_down, Slot}}]),
    ok.

%% A runner that was killed has left its rows behind.
remove_runner({_, Index} = Slot, Pid, State) ->
    case barrel_p2p_child_slots:get_runner(Slot) of
        #{pid := Pid} = Last -> barrel_p2p_child_slots:remove_runner(Slot, Last);
        _ -> ok
    end,
    case find_runner(Slot) of
        #{pid := Pid, set := Set, flags := Flags} ->
            ok = barrel_p2p_child_admission:remove(Set, Index, Pid),
            ok = barrel_p2p_child_kept_state:restore(Pid),
            ok = remove_context(Pid, barrel_p2p_child_context:access(Flags)),
            ok = barrel_p2p_child_kept_state:reset_writer(Slot),
            apply_unread_discard(Slot, Flags, apply_event(Slot, runner_down, State));
        _ ->
            State
    end.

%% The runner of a failing child may give up with that message in its mailbox.
apply_unread_discard(Slot, Flags, State) ->
    case barrel_p2p_child_context:is_set(discarding, Flags) andalso barrel_p2p_child_failures:has_failed(Slot) of
        true -> apply_event(Slot, discard, State);
        false -> State
    end.

%% The descendants of a child that has lost may outlive it, and must not write maps while they stop.
remove_context(Runner, superseded) ->
    _ = erlang:send_after(?SUPERSEDED_MS, ?MODULE, {remove_context, Runner}),
    ok;
remove_context(Runner, _Access) ->
    barrel_p2p_child_context:remove(Runner).

%% The caller may have seen the exit of the runner before this process has.
discard_state(Slot, State) ->
    Runner = find_runner(Slot),
    case Runner =:= undefined orelse is_process_alive(map_get(pid, Runner)) of
        true -> apply_event(Slot, discard, State);
        false -> apply_event(Slot, discard, remove_runner(Slot, map_get(pid, Runner), State))
    end.

end_give(Monitor, Result, #state{gives = Before} = State) ->
    {{Taker, Slots}, Gives} = maps:take(Monitor, Before),
    Events = [{Slot, {give_ended, Taker, Result}} || Slot <- Slots],
    apply_events(Events, State#state{gives = Gives, has_garbage = true}).

answer_question(Slot, Asker, Before) ->
    State = apply_event(Slot, {question, Asker}, Before),
    Life = find_life(Slot),
    {barrel_p2p_child_slot_life:answer(read_env(Slot, Life, State), Life), State}.

apply_events(Events, State) ->
    lists:foldl(fun({Slot, Event}, Acc) -> apply_event(Slot, Event, Acc) end, State, Events).

apply_event(Slot, Event, Previous) ->
    State = begin_batch(Previous),
    Before = find_life(Slot),
    {Life, Effects} = barrel_p2p_child_slot_life:handle(Event, read_env(Slot, Before, State), Before),
    %% a restarted process must not find a tenure without its state, or a child without its tenure
    {Keeping, Others} = lists:splitwith(fun is_keep_state/1, Effects),
    Run = fun(Effect, Acc) -> run_effect(Effect, Slot, Life, Acc) end,
    Kept = lists:foldl(Run, State, Keeping),
    ok = barrel_p2p_child_slots:update_life(Slot, Before, Life),
    track_slot(Slot, Before, Life, lists:foldl(Run, Kept, Others)).

is_keep_state({keep_state, _}) -> true;
is_keep_state(_Effect) -> false.

read_env({_, Index} = Slot, Life, #state{highest = Highest, side = Side} = State) ->
    IsUsed =
        case barrel_p2p_child_slot_life:runner(Life) of
            #{flags := Flags} -> barrel_p2p_child_context:is_used(Flags);
            undefined -> false
        end,
    #{
        node => node(),
        now => barrel_p2p_time:now_ms(),
        others => others(Slot, State),
        salvagers => barrel_p2p_child_tenure_entries:salvagers(Slot, State#state.entries),
        members => State#state.members,
        referees => fun barrel_p2p_child_referees:choose/0,
        can_start => barrel_p2p_lifecycle:can_start(),
        has_parent => fun() -> barrel_p2p_child_slots:has_parent(Slot) end,
        destination => fun(Set) -> barrel_p2p_child_assignment:destination(Set, Index) end,
        keeps_share => fun barrel_p2p_child_assignment:keeps_share/1,
        drain => barrel_p2p_child_pending:current_drain(),
        bytes => barrel_p2p_child_kept_state:bytes(barrel_p2p_child_kept_state:find(Slot)),
        is_used => IsUsed,
        next_fence => fun(Above) -> barrel_p2p_fences:successor(max(Above, Highest)) end,
        history => fun(Fence) -> read_history(Fence, Side) end
    }.

read_history(Fence, Side) ->
    Time = barrel_p2p_fences:to_ms(Fence),
    FirstMember = barrel_p2p_child_slots:get_first_member(),
    HadMember = is_integer(FirstMember) andalso FirstMember =< Time,
    case barrel_p2p_child_newcomer:met_by(Time) of
        {ok, Met} -> {barrel_p2p_child_side:smallest(Time, Side), HadMember, Met};
        error -> {barrel_p2p_child_side:smallest(Time, Side), HadMember}
    end.

%%%===================================================================
%%% Effects
%%%===================================================================

run_effect({take, Node, Fence, Bytes}, Slot, _Life, #state{takes = Takes} = State) ->
    {Running, Queue} = maps:get(Node, Takes, {0, queue:new()}),
    State#state{takes = Takes#{Node => {Running, queue:in({{Slot, Fence}, Bytes}, Queue)}}};
run_effect({ask, Node, Round}, Slot, _Life, #state{questions = Questions} = State) ->
    State#state{questions = Questions#{Node => [{Slot, Round} | maps:get(Node, Questions, [])]}};
run_effect(Effect, Slot, Life, State) ->
    _ = run_effect(Effect, Slot, Life),
    State.

run_effect({to_runner, discard}, _Slot, Life) ->
    #{pid := Runner, flags := Flags} = barrel_p2p_child_slot_life:runner(Life),
    ok = barrel_p2p_child_context:set(discarding, Flags),
    Runner ! {?MODULE, discard};
run_effect({to_runner, Message}, _Slot, Life) ->
    map_get(pid, barrel_p2p_child_slot_life:runner(Life)) ! {?MODULE, Message};
run_effect({access, Access}, _Slot, Life) ->
    #{pid := Runner, flags := Flags} = barrel_p2p_child_slot_life:runner(Life),
    ok = barrel_p2p_child_context:set_access(Access, Flags),
    Runner ! {?MODULE, access_changed};
run_effect({drop_copies, Nodes, Fence}, Slot, _Life) ->
    Members = lists:filter(fun barrel_p2p_directory:is_member/1, Nodes),
    Request = {release, Slot, Fence, node()},
    Monitor = {monitor, [{tag, {copies_dropped, Slot}}]},
    Release = fun() ->
        barrel_p2p_remote:multicall(Members, gen_server, call, [?MODULE, Request, infinity], ?DROP_COPIES_MS)
    end,
    spawn_opt(Release, [Monitor]);
run_effect({connect, Node}, _Slot, _Life) ->
    barrel_p2p_child_connector:start(Node);
run_effect({keep_state, Bytes}, Slot, _Life) ->
    barrel_p2p_child_kept_state:put(Slot, Bytes);
run_effect(drop_state, Slot, _Life) ->
    barrel_p2p_child_kept_state:put(Slot, undefined);
run_effect({state_lost, Cause}, {_, Index}, Life) ->
    barrel_p2p_child_losses:record(barrel_p2p_child_slot_life:set(Life), Index, Cause);
run_effect(salvage, Slot, Life) ->
    barrel_p2p_child_losses:start_salvage(barrel_p2p_child_slot_life:set(Life), Slot, {salvage_ended, Slot});
run_effect(state_found, {_, Index}, Life) ->
    barrel_p2p_child_losses:withdraw(barrel_p2p_child_slot_life:set(Life), Index);
run_effect({tick_at, Time}, Slot, _Life) ->
    erlang:send_after(Time, self(), {tick, Slot}, [{abs, true}]).

track_slot(Slot, Before, Life, #state{changed = Changed, active = Active, pace = Pace} = State) ->
    Marked =
        case to_published(Before) =:= to_published(Life) of
            true -> State;
            false -> State#state{changed = [Slot | Changed]}
        end,
    case {barrel_p2p_child_slot_life:state(Before), barrel_p2p_child_slot_life:state(Life)} of
        {Same, Same} ->
            Marked;
        {From, vacant} ->
            Marked#state{active = maps:remove(Slot, Active), pace = update_pace(From, vacant, Slot, Life, Pace)};
        {From, To} ->
            Marked#state{active = Active#{Slot => []}, pace = update_pace(From, To, Slot, Life, Pace)}
    end.

update_pace(_From, queued, Slot, Life, Pace) ->
    barrel_p2p_child_pace:enqueue(Slot, map_get(memory, barrel_p2p_child_slot_life:runner(Life)), Pace);
update_pace(_From, To, _Slot, _Life, Pace) when To =:= stopping; To =:= releasing ->
    Pace;
update_pace(_From, parked, Slot, _Life, Pace) ->
    Bytes = barrel_p2p_child_kept_state:bytes(barrel_p2p_child_kept_state:find(Slot)),
    barrel_p2p_child_pace:handle_parked(Slot, Bytes, barrel_p2p_time:now_ms(), Pace);
update_pace(_From, giving, Slot, _Life, Pace) ->
    barrel_p2p_child_pace:handle_giving(Slot, Pace);
update_pace(giving, _To, Slot, _Life, Pace) ->
    barrel_p2p_child_pace:handle_given(Slot, barrel_p2p_time:now_ms(), Pace);
update_pace(_From, _To, Slot, _Life, Pace) ->
    barrel_p2p_child_pace:remove(Slot, Pace).

%%%===================================================================
%%% Batches
%%%===================================================================

begin_batch(#state{changed = undefined, side = Side} = State) ->
    self() ! flush,
    Now = barrel_p2p_clock:now(millisecond),
    Members = barrel_p2p_directory:members(),
    ok = maybe_record_first_member(Members, Now),
    ok = barrel_p2p_child_newcomer:sample(Now, Members),
    ok = barrel_p2p_child_pause:sample(),
    State#state{changed = [], members = Members, side = barrel_p2p_child_side:sample(Now, weigh_side(Members), Side)};
begin_batch(State) ->
    State.

weigh_side(Members) ->
    barrel_p2p_child_side:weigh(length(Members) + 1, barrel_p2p_quorum:side()).

maybe_record_first_member([], _Now) ->
    ok;
maybe_record_first_member(_Members, Now) ->
    _ = barrel_p2p_child_slots:init_first_member(Now),
    ok.

end_batch(#state{pace = Before} = State) ->
    {Slots, Pace} = barrel_p2p_child_pace:admit(barrel_p2p_time:now_ms(), Before),
    Next = apply_events([{Slot, may_stop} || Slot <- Slots], State#state{pace = Pace}),
    ok = barrel_p2p_dist_drain:need_channels(handovers, Next#state.active =/= #{}),
    ok = barrel_p2p_child_tenure_entries:publish(Next#state.changed, fun find_published/1, Next#state.entries),
    Takes = maps:filtermap(fun start_transfers/2, Next#state.takes),
    maps:foreach(fun send_questions/2, Next#state.questions),
    schedule_sample(Next#state{changed = undefined, takes = Takes, questions = #{}}).

send_questions(Node, Questions) ->
    Server = self(),
    spawn(fun() ->
        Answers = barrel_p2p_child_referees:ask(Node, [Slot || {Slot, _Round} <- Questions]),
        Server ! {answers, Node, lists:zip(Questions, Answers)}
    end).

start_transfers(Node, {Running, Queue}) ->
    case queue:is_empty(Queue) orelse Running >= ?MAX_TRANSFERS of
        true when Running =:= 0 ->
            false;
        true ->
            {true, {Running, Queue}};
        false ->
            {{_, Wanted} = Batch, Rest} = barrel_p2p_transfer:next_batch(Queue),
            Monitor = {monitor, [{tag, {took, Node, Wanted}}]},
            _ = spawn_opt(barrel_p2p_transfer, take, [self(), Node, Batch], [Monitor]),
            start_transfers(Node, {Running + 1, Rest})
    end.

schedule_sample(#state{active = Active} = State) when Active =:= #{} ->
    ok = barrel_p2p_child_pause:stop(),
    State#state{side = barrel_p2p_child_side:new()};
schedule_sample(#state{sample_timer = undefined} = State) ->
    State#state{sample_timer = barrel_p2p_routine:start_timer(?SAMPLE_MS, sample)};
schedule_sample(State) ->
    State.

%%%===================================================================
%%% Reading
%%%===================================================================

find_life(Slot) ->
    case barrel_p2p_child_slots:get_life(Slot) of
        undefined -> barrel_p2p_child_slot_life:new();
        Life -> Life
    end.

find_state(Slot) -> barrel_p2p_child_slot_life:state(find_life(Slot)).

find_tenure(Slot) -> barrel_p2p_child_slot_life:tenure(find_life(Slot)).

find_published(Slot) -> to_published(find_life(Slot)).

to_published(Life) ->
    {barrel_p2p_child_slot_life:tenure(Life), barrel_p2p_child_slot_life:is_salvaging(Life)}.

find_runner(Slot) -> barrel_p2p_child_slot_life:runner(find_life(Slot)).

others(Slot, #state{entries = Entries}) ->
    barrel_p2p_child_tenure_entries:others(Slot, Entries).
