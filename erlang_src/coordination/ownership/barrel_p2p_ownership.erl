%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Gives the runners of this node their tenures, by the rules of {@link barrel_p2p_tenure}.
%%%
%%% A {@link barrel_p2p_runner} exists while its slot is assigned to this node. It gets `{granted, Fence}' when its child
%%% may start, `lost' when another tenure continues, and `{outbid, Theirs, Raised}' when one with a higher fence has lost.
%%% Its exit parks the tenure. The own tenures are in {@link barrel_p2p_slots}, where a restarted process finds them.
-module(barrel_p2p_ownership).
-behaviour(gen_server).

%% API
-export([start_link/0, add_runner/1, confirm_start/2, run_elsewhere/2, stop_ms/0]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2]).

-type slot() :: barrel_p2p_slots:slot().
-type fence() :: barrel_p2p_fences:fence().
-type own() :: #{
    set := barrel_p2p_slots:set(),
    tenure := barrel_p2p_tenure:tenure(),
    %% the runner, or since when the tenure has had none, in monotonic milliseconds
    holder := pid() | integer(),
    %% the highest fence of a rival
    outbid := fence(),
    %% the other nodes that have a copy, and those that hold the tenure
    copies := [node()],
    successors := [node()],
    %% the child had failed when its last runner on this node exited
    failed := boolean()
}.

-record(state, {
    entries :: barrel_p2p_tenure_entries:entries(),
    own :: #{slot() => own()},
    runners = #{} :: #{slot() => #{pid := pid(), set := barrel_p2p_slots:set(), _ => _}},
    %% the slots whose tenure is on its way to another node, and to this one
    giving = #{} :: #{slot() => fence()},
    taking = #{} :: #{slot() => barrel_p2p_slots:set()},
    %% since when the transfers of a slot have failed
    unreachable = #{} :: #{slot() => integer()},
    %% the slots whose tenure has vanished lately, with the timer that ends the wait for its successor
    vanished = #{} :: #{slot() => reference()},
    highest = 0 :: fence(),
    side = barrel_p2p_side:new() :: barrel_p2p_side:history(),
    tick :: reference() | undefined,
    %% collected during one evaluation
    changed = [] :: [slot()],
    takes = [] :: [{node(), {slot(), fence()}}]
}).

-define(TICK_MS, 1000).
%% The entry of a successor, or that of a restarted server, may arrive this much after the removal of the previous one.
-define(VANISHED_MS, 3000).
%% The node that gave a tenure away knows that there is a successor, so it waits this many times as long for a congested line.
-define(TAKEN_ROUNDS, 10).
%% Calls wait this long for a predecessor that does not confirm the end of its copy.
-define(RELEASE_MS, 1000).
-define(RETRY_MS, 100).
%% A parked tenure is given up if no channel to its node can be opened for this long.
-define(UNREACHABLE_MS, 10000).
%% The states of one transfer have at most 64 MiB.
-define(MAX_TRANSFER, 16).
%% A parked tenure without a state only orders map writes, which have spread after this time.
-define(STATELESS_MS, 60000).

%%%===================================================================
%%% API
%%%===================================================================

-spec start_link() -> {ok, pid()} | {error, term()}.
start_link() ->
    gen_server:start_link({local, ?MODULE}, ?MODULE, [], []).

%% @doc Reports that the caller has registered as the runner of a slot. Asynchronous.
-spec add_runner(slot()) -> ok.
add_runner(Slot) ->
    gen_server:cast(?MODULE, {runner, Slot}).

%% @doc Reports that the child of the calling runner has started, which makes all copies outdated. Copies with a state are
%% removed before the return, so that none is used after this child has answered a call.
-spec confirm_start(slot(), HasState :: boolean()) -> ok.
confirm_start(Slot, HasState) ->
    case barrel_p2p_slots:get({tenure, Slot}) of
        #{tenure := #{phase := held, fence := Fence, started := Started}, copies := Nodes} when Started < Fence ->
            Members = [Node || HasState, Node <- Nodes, barrel_p2p_directory:is_member(Node)],
            _ = Members =:= [] orelse erpc:multicall(Members, gen_server, call, [?MODULE, {release, Slot, Fence, node()}, infinity], ?RELEASE_MS),
            gen_server:cast(?MODULE, {started, Slot, self()});
        _ ->
            ok
    end.

%% @doc Returns those of the partitions whose child has started on another node.
-spec run_elsewhere(barrel_p2p_slots:set(), [Index]) -> [Index] when Index :: non_neg_integer().
run_elsewhere(Set, Indexes) ->
    {Digest, _} = barrel_p2p_slots:slot(Set, 0),
    try
        gen_server:call(?MODULE, {run_elsewhere, Digest, Indexes}, infinity)
    catch
        exit:{_, {gen_server, call, _}} -> []
    end.

%% @doc Returns the longest time that a child of this node may need to stop.
-spec stop_ms() -> timeout().
stop_ms() ->
    lists:max([0 | [Ms || {_, #{stop_ms := Ms}} <- barrel_p2p_slots:list(runner)]]).

%%%===================================================================
%%% gen_server
%%%===================================================================

-spec init([]) -> {ok, #state{}}.
init([]) ->
    Own = maps:from_list(barrel_p2p_slots:list(tenure)),
    Entries = barrel_p2p_tenure_entries:subscribe(maps:map(fun(_, #{tenure := Tenure}) -> Tenure end, Own)),
    maps:foreach(fun(_Slot, Kept) -> notify(Kept) end, Own),
    Started = lists:foldl(fun watch_runner/2, #state{entries = Entries, own = Own}, [Slot || {Slot, _} <- barrel_p2p_slots:list(runner)]),
    %% the snapshot was sent before the reply
    receive
        {barrel_p2p_entries, Snapshot} -> {ok, evaluate_all(element(2, apply_update(Snapshot, Started)))}
    end.

-spec handle_call(term(), gen_server:from(), #state{}) -> {reply, term(), #state{}}.
handle_call({give, Wanted, Taker}, _From, #state{own = Own, giving = Giving} = State) ->
    Parcels = [
        {Slot, Tenure, find_state(Slot)}
     || {Slot, Fence} <- Wanted, #{Slot := #{tenure := #{fence := Same} = Tenure}} <- [Own], Same =:= Fence, can_give(Slot, Tenure, State)
    ],
    Fences = maps:from_list([{Slot, Fence} || {Slot, #{fence := Fence}, _} <- Parcels]),
    _ = erlang:monitor(process, Taker, [{tag, {given, Fences}}]),
    {reply, Parcels, State#state{giving = maps:merge(Giving, Fences)}};
handle_call({release, Slot, Later, Taker}, _From, #state{own = Own, giving = Giving} = State) ->
    case Own of
        #{Slot := #{tenure := #{phase := Phase, fence := Fence}}} when Fence < Later, Phase =:= given orelse is_map_key(Slot, Giving) ->
            {reply, ok, evaluate([], await_taker(#{Slot => Fence}, Taker, drop(Slot, State)))};
        _ ->
            {reply, ok, State}
    end;
handle_call({run_elsewhere, Digest, Indexes}, _From, State) ->
    IsRunning = fun(#{phase := Phase, fence := Fence, started := Started}) -> Phase =:= held andalso Started =:= Fence end,
    {reply, [Index || Index <- Indexes, lists:any(IsRunning, maps:values(others({Digest, Index}, State)))], State};
handle_call({taken, Parcels}, _From, #state{taking = Taking} = State) ->
    Valid = [
        Parcel
     || {Slot, Tenure, Bytes} = Parcel <- Parcels, is_map_key(Slot, Taking), can_accept(Slot, State),
        barrel_p2p_tenure:is_tenure(Tenure), Bytes =:= undefined orelse is_binary(Bytes)
    ],
    {reply, ok, evaluate([Slot || {Slot, _, _} <- Valid], lists:foldl(fun accept/2, State, Valid))};
handle_call(_Request, _From, State) ->
    {reply, {error, unknown_call}, State}.

-spec handle_cast(term(), #state{}) -> {noreply, #state{}}.
handle_cast({runner, Slot}, State) ->
    {noreply, evaluate([Slot], watch_runner(Slot, State))};
%% The starts that are in the mailbox are published together.
handle_cast({started, Slot, Runner}, #state{own = Own, changed = Changed} = State) ->
    case Own of
        #{Slot := #{tenure := #{fence := Fence} = Tenure, holder := Runner} = Kept} ->
            _ = [self() ! publish || Changed =:= []],
            {noreply, store(Slot, Kept#{tenure := Tenure#{started := Fence}}, State)};
        _ ->
            {noreply, State}
    end;
handle_cast(refresh, State) ->
    {noreply, evaluate_all(State)};
handle_cast(_Message, State) ->
    {noreply, State}.

-spec handle_info(term(), #state{}) -> {noreply, #state{}}.
handle_info({barrel_p2p_entries, Update}, State) ->
    {Slots, Applied} = apply_update(Update, State),
    {noreply, evaluate(Slots, Applied)};
handle_info({{runner_down, Slot}, _Monitor, process, Pid, _Reason}, #state{runners = Runners} = State) ->
    case Runners of
        #{Slot := #{pid := Pid} = Runner} ->
            ok = barrel_p2p_slots:remove({runner, Slot}, Runner),
            {noreply, evaluate([Slot], State#state{runners = maps:remove(Slot, Runners), unreachable = maps:remove(Slot, State#state.unreachable)})};
        _ ->
            {noreply, State}
    end;
handle_info(publish, State) ->
    {noreply, evaluate([], State)};
handle_info({{given, Fences}, _Monitor, process, Taker, Reason}, #state{giving = Giving} = State) ->
    Slots = maps:keys(Fences),
    Ended = State#state{giving = maps:without(Slots, Giving)},
    case Reason of
        {shutdown, taken} -> {noreply, evaluate(Slots, await_taker(Fences, node(Taker), lists:foldl(fun keep_copy/2, Ended, Slots)))};
        _ -> {noreply, evaluate(Slots, Ended)}
    end;
handle_info({{took, Slots}, _Monitor, process, _Taker, Reason}, #state{unreachable = Unreachable} = State) ->
    _ = erlang:send_after(?RETRY_MS, self(), {retry, Slots}),
    case Reason of
        {shutdown, taken} -> {noreply, State#state{unreachable = maps:without(Slots, Unreachable)}};
        _ -> {noreply, State#state{unreachable = maps:merge(maps:from_keys(Slots, barrel_p2p_time:now_ms()), Unreachable)}}
    end;
handle_info({retry, Slots}, #state{taking = Taking} = State) ->
    {noreply, evaluate(Slots, State#state{taking = maps:without(Slots, Taking)})};
handle_info({timeout, Timer, {vanished, Slots, Taker, Rounds}}, #state{vanished = Vanished} = State) ->
    Ended = [Slot || Slot <- Slots, maps:get(Slot, Vanished, none) =:= Timer],
    case Rounds > 1 andalso barrel_p2p_directory:is_member(Taker) of
        true -> {noreply, await_successors(Ended, Taker, Rounds - 1, State)};
        false -> {noreply, evaluate(Ended, State#state{vanished = maps:without(Ended, Vanished)})}
    end;
handle_info({timeout, Timer, tick}, #state{tick = Timer, own = Own} = State) ->
    {noreply, evaluate([Slot || {Slot, #{holder := Since}} <- maps:to_list(Own), is_integer(Since)], State#state{tick = undefined})};
handle_info(_Message, State) ->
    {noreply, State}.

watch_runner(Slot, #state{runners = Runners} = State) ->
    case barrel_p2p_slots:get({runner, Slot}) of
        #{pid := Pid} = Runner ->
            _ = erlang:monitor(process, Pid, [{tag, {runner_down, Slot}}]),
            State#state{runners = Runners#{Slot => Runner}};
        undefined ->
            State
    end.

apply_update(Update, #state{entries = Before, vanished = Vanished, highest = Highest} = State) ->
    {Slots, Entries} = barrel_p2p_tenure_entries:apply_update(Update, Before),
    Fences = [Fence || Slot <- Slots, #{fence := Fence} <- maps:values(barrel_p2p_tenure_entries:others(Slot, Entries))],
    HasTenure = fun(Slot) -> barrel_p2p_tenure:without_copies(barrel_p2p_tenure_entries:others(Slot, Entries)) =/= #{} end,
    {Present, Absent} = lists:partition(HasTenure, Slots),
    Replaced = fun(Slot) -> maps:to_list(barrel_p2p_tenure_entries:others(Slot, Before)) -- maps:to_list(barrel_p2p_tenure_entries:others(Slot, Entries)) end,
    Gone = [Slot || Slot <- Absent, not is_map_key(Slot, Vanished), lists:any(fun may_continue/1, Replaced(Slot))],
    Applied = State#state{entries = Entries, vanished = maps:without(Present, Vanished), highest = lists:max([Highest | Fences])},
    {Slots, await_successors(Gone, undefined, 1, Applied)}.

%% A slot may be assigned to this node again before the entry of the taker has arrived.
await_taker(Fences, Taker, State) ->
    Later = fun(Slot, Given) -> [Fence || #{fence := Fence} <- maps:values(barrel_p2p_tenure:without_copies(others(Slot, State))), Fence > Given] end,
    await_successors([Slot || {Slot, Given} <- maps:to_list(Fences), Later(Slot, Given) =:= []], Taker, ?TAKEN_ROUNDS, State).

await_successors(Slots, Taker, Rounds, #state{vanished = Vanished} = State) ->
    Timer = Slots =/= [] andalso erlang:start_timer(?VANISHED_MS, self(), {vanished, Slots, Taker, Rounds}),
    State#state{vanished = maps:merge(Vanished, maps:from_keys(Slots, Timer))}.

may_continue({Node, #{phase := Phase}}) ->
    Phase =:= parked orelse Phase =:= given orelse Phase =:= held andalso barrel_p2p_directory:is_member(Node).

others(Slot, #state{entries = Entries}) ->
    barrel_p2p_tenure_entries:others(Slot, Entries).

%%%===================================================================
%%% The slots
%%%===================================================================

evaluate_all(#state{own = Own, runners = Runners} = State) ->
    evaluate(lists:usort(maps:keys(Own) ++ maps:keys(Runners)), State).

evaluate(Slots, State) ->
    #state{own = Own, changed = Changed, takes = Takes} = Evaluated = lists:foldl(fun evaluate_slot/2, sample_side(State), Slots),
    Find = fun(Slot) -> maps:get(tenure, maps:get(Slot, Own, #{}), undefined) end,
    ok = barrel_p2p_tenure_entries:publish(Changed, Find, Evaluated#state.entries),
    ok = barrel_p2p_drain_flag:need_channels(handovers, Own =/= #{}),
    maps:foreach(fun start_transfers/2, maps:groups_from_list(fun({Node, _}) -> Node end, fun({_, Wanted}) -> Wanted end, Takes)),
    Evaluated#state{changed = [], takes = []}.

sample_side(#state{own = Own, runners = Runners} = State) when Own =:= #{}, Runners =:= #{} ->
    State#state{side = barrel_p2p_side:new()};
sample_side(#state{tick = undefined} = State) ->
    sample_side(State#state{tick = erlang:start_timer(?TICK_MS, self(), tick)});
sample_side(#state{side = Side} = State) ->
    State#state{side = barrel_p2p_side:sample(os:system_time(millisecond), length(barrel_p2p_directory:members()) + 1, Side)}.

evaluate_slot(Slot, #state{giving = Giving} = State) when is_map_key(Slot, Giving) ->
    State;
evaluate_slot(Slot, #state{own = Own, runners = Runners} = State) ->
    Others = others(Slot, State),
    Runner = maps:get(Slot, Runners, #{pid => undefined}),
    case Own of
        #{Slot := Kept} -> apply_phase(Slot, locate(meet(park(Slot, Kept, Runner), Others, State), Others), Others, Runner, State);
        _ -> claim(Slot, Others, Runner, State)
    end.

park(Slot, #{holder := Holder, tenure := #{phase := Phase} = Tenure} = Kept, #{pid := Runner}) when is_pid(Holder), Holder =/= Runner ->
    Kept#{holder := barrel_p2p_time:now_ms(), failed := barrel_p2p_slots:has_failed(Slot), tenure := Tenure#{phase := maps:get(Phase, #{held => parked}, lost)}};
park(_Slot, Kept, _Runner) ->
    Kept.

%% The entry of the predecessor may still show its copy as parked.
locate(Kept, Others) ->
    In = fun(Phases) -> [Node || {Node, #{phase := Phase}} <- maps:to_list(Others), lists:member(Phase, Phases)] end,
    case Kept#{copies => In([parked, given]), successors => In([held])} of
        #{holder := Since, successors := []} = Located when is_integer(Since), map_get(successors, Kept) =/= [] -> Located#{holder := barrel_p2p_time:now_ms()};
        Located -> Located
    end.

%% The upper bits of a fence are milliseconds of the wall clock.
meet(#{tenure := Tenure, outbid := Outbid} = Kept, Others, #state{side = History}) ->
    Side = fun(Fence) -> barrel_p2p_side:smallest(Fence bsr 16, History) end,
    Kept#{
        tenure := barrel_p2p_tenure:meet(node(), Tenure, Others, Side),
        outbid := lists:max([Outbid | [Fence || #{fence := Fence} <- maps:values(Others)]])
    }.

apply_phase(Slot, #{tenure := #{phase := lost}, holder := Holder}, Others, Runner, State) when not is_pid(Holder) ->
    claim(Slot, Others, Runner, drop(Slot, State));
apply_phase(Slot, #{tenure := #{phase := given}} = Kept, Others, Runner, State) ->
    claim(Slot, Others, Runner, keep_parked(Slot, Kept, State));
apply_phase(Slot, #{tenure := #{phase := parked} = Tenure} = Kept, Others, Runner, State) ->
    case can_start(Runner) andalso barrel_p2p_tenure:rivals(Tenure, Others) =:= #{} of
        true -> grant(Slot, barrel_p2p_tenure:succeed(next_fence(Tenure, State), Tenure), Runner, State);
        false -> keep_parked(Slot, Kept, State)
    end;
apply_phase(Slot, #{tenure := #{phase := held, fence := Fence, started := Started} = Tenure, outbid := Outbid, holder := Holder} = Kept, Others, _Runner, State) when
    Outbid > Fence, Others =:= #{}, not is_map_key(Slot, State#state.vanished)
->
    Raised = next_fence(Tenure, State),
    Holder ! {?MODULE, {outbid, Outbid, Raised}},
    store(Slot, Kept#{tenure := Tenure#{fence := Raised, started := maps:get(Started, #{Fence => Raised}, Started)}}, State);
apply_phase(Slot, #{tenure := #{phase := Phase}} = Kept, _Others, _Runner, #state{own = Own} = State) ->
    _ = [notify(Kept) || Phase =:= lost, #{Slot := #{tenure := #{phase := held}}} <- [Own]],
    store(Slot, Kept, State).

%% A node of 0.1.0 runs the child without a tenure, so the state would be outdated when the slot returns.
keep_parked({_, Index} = Slot, #{set := Set, holder := Since, successors := Successors} = Kept, State) ->
    IsUseless = find_state(Slot) =:= undefined andalso Successors =:= [] andalso barrel_p2p_time:now_ms() - Since > ?STATELESS_MS,
    case IsUseless orelse barrel_p2p_roster:lacks_tenures(barrel_p2p_assignment:owner(Set, Index)) of
        true -> drop(Slot, State);
        false -> store(Slot, Kept, State)
    end.

claim(Slot, Others, Runner, #state{taking = Taking, takes = Takes, vanished = Vanished, unreachable = Unreachable} = State) ->
    case can_start(Runner) andalso not is_map_key(Slot, Taking) andalso barrel_p2p_tenure:claim(with_copy(Slot, Others, State)) of
        Local when Local =:= create orelse element(2, Local) =:= node(), not is_map_key(Slot, Vanished) ->
            create(Slot, Runner, State);
        {take, Node, Fence} when Node =/= node() ->
            case barrel_p2p_time:now_ms() - maps:get(Slot, Unreachable, barrel_p2p_time:now_ms()) < ?UNREACHABLE_MS of
                true -> State#state{taking = Taking#{Slot => map_get(set, Runner)}, takes = [{Node, {Slot, Fence}} | Takes]};
                false -> ok = log_unreachable(Node, Slot, Runner), create(Slot, Runner, State)
            end;
        _ ->
            State
    end.

can_start(#{pid := Pid}) ->
    is_pid(Pid) andalso barrel_p2p_coordination:can_start().

with_copy(Slot, Others, #state{own = Own}) ->
    maps:merge(Others, maps:from_list([{node(), Copy} || #{Slot := #{tenure := Copy}} <- [Own]])).

create(Slot, Runner, #state{own = Own, highest = Highest} = State) ->
    case Own of
        #{Slot := #{tenure := Copy}} ->
            grant(Slot, barrel_p2p_tenure:succeed(next_fence(Copy, State), Copy), Runner, State);
        _ ->
            ok = barrel_p2p_slots:remove({state, Slot}),
            grant(Slot, barrel_p2p_tenure:new(barrel_p2p_fences:successor(Highest)), Runner, State)
    end.

grant(Slot, Tenure, #{pid := Pid, set := Set}, #state{unreachable = Unreachable} = State) ->
    Kept = new_own(Slot, Set, Tenure, Pid, State),
    Stored = store(Slot, Kept, State#state{unreachable = maps:remove(Slot, Unreachable)}),
    ok = notify(Kept),
    Stored.

new_own(Slot, Set, Tenure, Holder, State) ->
    locate(#{set => Set, tenure => Tenure, holder => Holder, outbid => 0, failed => false}, others(Slot, State)).

can_give(Slot, _Tenure, #state{giving = Giving}) when is_map_key(Slot, Giving) ->
    false;
can_give(Slot, #{phase := given, fence := Fence}, #state{vanished = Vanished} = State) ->
    not is_map_key(Slot, Vanished) andalso barrel_p2p_tenure:claim(with_copy(Slot, others(Slot, State), State)) =:= {take, node(), Fence};
can_give(_Slot, #{phase := Phase}, _State) ->
    Phase =:= parked.

keep_copy(Slot, #state{own = Own} = State) ->
    case Own of
        #{Slot := #{tenure := Tenure} = Kept} -> store(Slot, Kept#{tenure := Tenure#{phase := given}, holder := barrel_p2p_time:now_ms()}, State);
        _ -> State
    end.

can_accept(Slot, #state{own = Own, giving = Giving}) ->
    case Own of
        _ when is_map_key(Slot, Giving) -> false;
        #{Slot := #{tenure := #{phase := Phase}}} -> Phase =:= given;
        _ -> true
    end.

%% The tenure is parked here first, because the runner that wanted it may have exited.
accept({Slot, Tenure, Bytes}, #state{taking = Taking} = State) ->
    ok = barrel_p2p_slots:remove({state, Slot}),
    _ = Bytes =:= undefined orelse barrel_p2p_slots:put({state, Slot}, {make_ref(), Bytes}),
    Parked = (barrel_p2p_tenure:succeed(next_fence(Tenure, State), Tenure))#{phase := parked},
    store(Slot, new_own(Slot, map_get(Slot, Taking), Parked, barrel_p2p_time:now_ms(), State), State).

next_fence(#{fence := Fence}, #state{highest = Highest}) ->
    barrel_p2p_fences:successor(max(Fence, Highest)).

notify(#{holder := Pid, tenure := #{phase := held, fence := Fence}}) -> Pid ! {?MODULE, {granted, Fence}}, ok;
notify(#{holder := Pid, tenure := #{phase := lost}}) when is_pid(Pid) -> Pid ! {?MODULE, lost}, ok;
notify(_Parked) -> ok.

store(Slot, Kept, #state{own = Own} = State) when map_get(Slot, Own) =:= Kept ->
    State;
store(Slot, Kept, #state{own = Own, changed = Changed} = State) ->
    ok = barrel_p2p_slots:put({tenure, Slot}, Kept),
    State#state{own = Own#{Slot => Kept}, changed = [Slot | Changed]}.

drop(Slot, #state{own = Own, changed = Changed} = State) ->
    _ = [barrel_p2p_slots:remove({Kind, Slot}) || Kind <- [state, tenure]],
    State#state{own = maps:remove(Slot, Own), changed = [Slot | Changed]}.

find_state(Slot) ->
    case barrel_p2p_slots:get({state, Slot}) of
        {_, Bytes} -> Bytes;
        undefined -> undefined
    end.

start_transfers(_Node, []) ->
    ok;
start_transfers(Node, All) ->
    {Wanted, Rest} = lists:split(min(?MAX_TRANSFER, length(All)), All),
    _ = spawn_opt(barrel_p2p_transfer, take, [self(), Node, Wanted], [{monitor, [{tag, {took, [Slot || {Slot, _} <- Wanted]}}]}]),
    start_transfers(Node, Rest).

log_unreachable(Node, {_, Index}, #{set := Set}) ->
    barrel_p2p_log:report(warning, "a child starts without the state of its predecessor, whose node accepts no channel", #{
        child => barrel_p2p_slots:describe(Set, Index),
        peer => Node,
        remedy => <<"make net_adm:ping/1 to that node work; check its cookie and its addresses">>
    }).
