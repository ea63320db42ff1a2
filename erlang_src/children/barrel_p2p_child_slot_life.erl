%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The life of one slot on one node. Pure: {@link handle/3} takes an event and returns effects.
%%% {@link barrel_p2p_ownership} is the driver. Times are monotonic milliseconds.
%%%
%%% <pre>
%%%   vacant -----> taking -----> parked -----> giving -----> given -----> vacant
%%%     |                          |  ^                         |    a successor works
%%%     | no tenure exists         |  | the runner has exited   | the successor is gone
%%%     v                          v  |                         v
%%%   +------------------------------------------------------------------+
%%%   | starting --> confirming --> running --> closing --> queued       |
%%%   |                                ^                      |          |
%%%   |        the move is called off, |                      v          |
%%%   |     or the state cannot follow +------------------ stopping      |
%%%   |                                                       |          |
%%%   | the tenure is held                                    v          |
%%%   |                             aborting (forced)     releasing      |
%%%   +------------------------------------------------------------------+
%%%     | a rival continues
%%%     v
%%%   lost -----> vacant
%%% </pre>
%%%
%%% In `vacant' and `given', a {@link barrel_p2p_child_inquiry} confirms that no tenure exists.
%%%
%%% When a member is lost, a ring also moves partitions between the nodes that stay. The destination
%%% of such a move may be lost too, and get its verdict later. So the slot sends it a <em>ping</em>,
%%% and stays in `running' until the answer has arrived.
%%%
%%% The state of a tenure that has lost is <em>salvaged</em>: entities send it to the winner. The node
%%% publishes that from the event that drops the tenure until the salvage has ended. So the winner sees the
%%% loser without a gap, and its access is `open' only when no state can still arrive. A salvage is no
%%% tenure and delays no start, because it needs a running child.
%%%
%%% Each state has one {@type order()} for the {@link barrel_p2p_child_runner} of the slot, which answers
%%% with a {@type report()}. Both describe a condition and not a change, so they can be repeated
%%% after a restart of the driver.
-module(barrel_p2p_child_slot_life).

%% API
-export([new/0, handle/3, answer/2, is_idle/1, state/1, tenure/1, is_salvaging/1, runner/1, set/1, info/1]).

-export_type([life/0, state/0, event/0, env/0, effect/0, order/0, report/0, wish/0]).
-export_type([destination/0, info/0]).

-type fence() :: barrel_p2p_fences:fence().
-type tenure() :: barrel_p2p_child_tenure:tenure().
-type state() ::
    vacant | taking | parked | giving | given | lost
    | starting | confirming | running | closing | queued | stopping | releasing | aborting.
-type order() ::
    %% run no child, and let calls wait, or refuse them because another node has the child
    wait | refuse
    %% run the child with a shut gate, or with an open one
    | start | serve
    %% in a voluntary move: make the child quiet; also stop it; also exit
    | close | stop | release
    %% exit within the deadlines of `shutdown'
    | abort | lost.
%% What the ring or the election wants. A child that resigns needs no destination.
-type wish() :: stay | leave | resign.
-type report() :: #{
    pid := term(),
    set := barrel_p2p_child_slots:set(),
    wish := wish(),
    %% `quiet' answers the order `close', and `stopped' the order `stop'
    child := none | starting | working | preparing | quiet | stopped,
    %% `unknown': the child may hand a state over, and has not had the occasion
    stateful := boolean() | unknown,
    failing := boolean(),
    has_quorum := boolean(),
    _ => _
}.
-type destination() ::
    {node, node(), MaxBytes :: pos_integer()}
    | {no_channel, node()}
    %% the slot is assigned to this node; it should leave, and no node can take a state
    | here | nowhere
    %% this node may not work; the next child cannot get a state, and does not wait
    | forced | {abandoned, resized}.
-type event() ::
    {runner, report()} | runner_down
    | {others_changed, Before :: barrel_p2p_child_tenure:others()}
    %% the environment may have changed; the driver has restarted
    | tick | restarted
    | copies_dropped | may_stop | discard | salvage_ended
    | {question, Asker :: node()}
    | {answer, node(), barrel_p2p_child_inquiry:round(), barrel_p2p_child_inquiry:answer()}
    %% on the successor
    | {taken, tenure(), Bytes :: term()} | {take_ended, ok | error}
    %% on the predecessor
    | {give, fence(), Taker :: term()} | {give_ended, Taker :: term(), {ok, node()} | error}
    | {successor_works, node(), fence()}.
-type env() :: #{
    node := node(),
    now := integer(),
    others := barrel_p2p_child_tenure:others(),
    %% the other reachable nodes that salvage a state of this slot
    salvagers := [node()],
    %% the other reachable members
    members := [node()],
    referees := fun(() -> [node()]),
    can_start := boolean(),
    %% whether the singleton or the ring of the slot runs on this node, also without a child
    has_parent := fun(() -> boolean()),
    destination := fun((barrel_p2p_child_slots:set()) -> destination()),
    %% whether this node stays in the ring, so that a move only evens out the shares
    keeps_share := fun((barrel_p2p_child_slots:set()) -> boolean()),
    %% identifies the last drain of this node, or `undefined' if it does not drain
    drain := term(),
    %% the size of the state that this node keeps, or 0
    bytes := non_neg_integer(),
    %% the child was called through its gate, or has written a map
    is_used := boolean(),
    next_fence := fun((Above :: fence()) -> fence()),
    history := barrel_p2p_child_tenure:history()
}.
-type message() ::
    {order, order(), fence()}
    | {outbid, Theirs :: fence(), Raised :: fence(), restart | restart_if_read}
    | {no_channel, node()}
    | discard.
-type effect() ::
    {to_runner, message()}
    | {access, barrel_p2p_child_context:access()}
    | {ask, node(), barrel_p2p_child_inquiry:round()}
    | {take, node(), fence(), Bytes :: non_neg_integer()}
    | {drop_copies, [node()], fence()}
    | {connect, node()}
    | {keep_state, Bytes :: term()} | drop_state
    | {state_lost, barrel_p2p_child_losses:cause()} | state_found
    %% answered by `salvage_ended'
    | salvage
    | {tick_at, integer()}.
-type obstacle() :: too_large | no_successor | no_channel.
-type info() :: #{
    set := barrel_p2p_child_slots:set() | undefined,
    state := state(),
    has_child := boolean(),
    since := integer(),
    stateful := boolean() | unknown,
    obstacle := obstacle() | undefined,
    successors := [node()],
    failed := boolean()
}.

-record(life, {
    state = vacant :: state(),
    since = 0 :: integer(),
    set :: barrel_p2p_child_slots:set() | undefined,
    %% in `taking' it is a copy or `undefined'
    tenure :: tenure() | undefined,
    runner :: report() | undefined,
    %% what the runner was last sent
    order = wait :: order() | undefined,
    access = open :: barrel_p2p_child_context:access(),
    %% the child was failing when its last runner on this node exited
    failed = false :: boolean(),
    %% the other nodes that hold the tenure
    successors = [] :: [node()],
    %% the entry of a successor may be on its way since this time
    awaited :: {Since :: integer(), Taker :: node() | undefined} | undefined,
    %% the last tenure has vanished, with or without the state of its child
    vanished :: {At :: integer(), with_state | no_state} | undefined,
    inquiry = barrel_p2p_child_inquiry:new() :: barrel_p2p_child_inquiry:inquiry(),
    %% in `taking' and `giving'
    transfer :: keep | discard | {taker, term()} | undefined,
    %% in `taking': the phase in the entry of the predecessor
    expected = parked :: parked | given,
    %% the earliest time of the next transfer, and since when transfers have failed
    retry :: {At :: integer(), FailingSince :: integer() | undefined} | undefined,
    %% in `running'
    ping :: {sent, node(), barrel_p2p_child_inquiry:round(), RepeatAt :: integer()} | {answered, node()} | undefined,
    %% why the child does not move, and the size of the state that could not follow
    obstacle :: obstacle() | undefined,
    refused :: {Bytes :: non_neg_integer(), Drain :: term(), wish()} | undefined,
    %% the highest fence of a rival, and whether only use can let this tenure win
    outbid = 0 :: fence(),
    needs_use = false :: boolean(),
    %% the running salvages of this node, which can outlast its next tenure
    salvages = 0 :: non_neg_integer(),
    tick_at :: integer() | undefined,
    %% collected during one event, the newest first
    effects = [] :: [effect()]
}).

-opaque life() :: #life{}.

-define(IS_MOVING(State), (State =:= closing orelse State =:= queued orelse State =:= stopping)).

%% A condition that no event reports is checked at this interval.
-define(TICK_MS, 1000).
%% Nodes that start a ring together usually see each other within this time, which saves moves.
-define(TOGETHER_MS, 500).
%% The entry of a successor, or that of a restarted driver, may arrive this much after the removal
%% of the previous one.
-define(AWAIT_MS, 3000).
%% The node that gave a tenure away knows that there is a successor, and allows for a congested line.
-define(AWAIT_TAKER_MS, 30000).
-define(RETRY_MS, 100).
%% After transfers have failed for this long, the start of the child counts as failing.
-define(NO_CHANNEL_MS, 10000).
%% A parked tenure without a state only orders map writes, which have spread after this time.
-define(FORGET_MS, 60000).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Returns a vacant slot.
-spec new() -> life().
new() ->
    #life{}.

%% @doc Applies an event. The driver must run the effects, in their order, before the next event.
-spec handle(event(), env(), life()) -> {life(), [effect()]}.
handle(Event, Env, Life) ->
    Applied = apply_event(Event, Env, Life),
    Located = locate_successors(Env, Applied),
    Compared = compare_tenures(Env, Located),
    Advanced = advance(Env, Compared),
    #life{effects = Effects} = Ordered = send_order(expire_leads(Env, Advanced)),
    {Ordered#life{effects = []}, lists:reverse(Effects)}.

%% @doc Returns the answer to the event `question', which the driver has just applied.
-spec answer(env(), life()) -> barrel_p2p_child_inquiry:answer().
answer(_Env, #life{state = State}) when State =:= taking; State =:= giving ->
    busy;
%% The asker may have started after the loss, and must report it.
answer(Env, #life{vanished = {_, with_state}} = Life) ->
    barrel_p2p_child_inquiry:add_loss(answer(Env, Life#life{vanished = undefined}));
answer(Env, #life{tenure = Tenure, inquiry = Inquiry}) ->
    barrel_p2p_child_inquiry:answer(Tenure, Env, Inquiry).

%% @doc Whether the driver may forget the slot.
-spec is_idle(life()) -> boolean().
is_idle(#life{state = vacant, runner = undefined, awaited = undefined, vanished = undefined} = Life) ->
    not is_salvaging(Life) andalso barrel_p2p_child_inquiry:is_idle(Life#life.inquiry);
is_idle(#life{}) ->
    false.

%% @doc Returns the name of the state.
-spec state(life()) -> state().
state(#life{state = State}) -> State.

%% @doc Returns the tenure that the driver must publish.
-spec tenure(life()) -> tenure() | undefined.
tenure(#life{tenure = Tenure}) -> Tenure.

%% @doc Whether the driver must publish that this node salvages a state.
-spec is_salvaging(life()) -> boolean().
is_salvaging(#life{salvages = Salvages}) -> Salvages > 0.

%% @doc Returns the last report of the runner.
-spec runner(life()) -> report() | undefined.
runner(#life{runner = Runner}) -> Runner.

%% @doc Returns the set of the slot, which is known once it has had a runner.
-spec set(life()) -> barrel_p2p_child_slots:set() | undefined.
set(#life{set = Set}) -> Set.

%% @doc Returns the facts for `drain' and `doctor'.
-spec info(life()) -> info().
info(#life{} = Life) ->
    #{
        set => Life#life.set,
        state => Life#life.state,
        has_child => not lists:member(Life#life.state, [vacant, taking, parked, giving, given]),
        since => Life#life.since,
        stateful => is_stateful(Life),
        obstacle => Life#life.obstacle,
        successors => Life#life.successors,
        failed => Life#life.failed
    }.

is_stateful(#life{tenure = #{phase := held}, runner = #{stateful := Stateful}}) -> Stateful;
is_stateful(#life{state = lost}) -> false;
is_stateful(#life{tenure = #{stateful := Stateful}}) -> Stateful;
is_stateful(#life{}) -> false.

%%%===================================================================
%%% Events
%%%===================================================================

apply_event({runner, #{set := Set} = Report}, #{now := Now}, #life{runner = undefined} = Life) ->
    Life#life{runner = Report, set = Set, since = Now};
apply_event({runner, Report}, _Env, Life) ->
    Life#life{runner = Report};
apply_event(runner_down, Env, Life) ->
    Parked = maybe_park(Env, Life),
    Parked#life{runner = undefined, order = wait, access = open, retry = undefined};
apply_event({others_changed, Before}, #{others := Others} = Env, Life) ->
    case map_size(barrel_p2p_child_tenure:without_copies(Others)) of
        0 -> handle_vanished(maps:to_list(Before) -- maps:to_list(Others), Env, Life);
        _ -> end_waits(Before, Others, Life)
    end;
apply_event(restarted, Env, Life) ->
    repeat_requests(Env, cancel_inquiry(Life#life{order = undefined, tick_at = undefined, salvages = 0}));
apply_event({question, Asker}, Env, #life{inquiry = Inquiry} = Life) ->
    Life#life{inquiry = barrel_p2p_child_inquiry:handle_question(Asker, Env, Inquiry)};
apply_event({answer, Node, Round, Answer}, #{now := Now}, #life{ping = {sent, Node, Round, _}} = Life) ->
    case Answer of
        unknown -> Life#life{ping = {sent, Node, Round, Now + ?TICK_MS}};
        _ -> Life#life{ping = {answered, Node}}
    end;
apply_event({answer, Node, Round, Answer}, Env, #life{inquiry = Inquiry} = Life) ->
    Answered = Life#life{inquiry = barrel_p2p_child_inquiry:handle_answer(Node, Round, Answer, Env, Inquiry)},
    case Life#life.state =:= vacant andalso barrel_p2p_child_inquiry:has_loss(Answer) of
        true -> Answered#life{vanished = {map_get(now, Env), with_state}};
        false -> Answered
    end;
apply_event(copies_dropped, Env, #life{state = confirming} = Life) ->
    enter(running, Env, Life);
apply_event(salvage_ended, _Env, #life{salvages = Salvages} = Life) ->
    Life#life{salvages = Salvages - 1};
apply_event(may_stop, Env, #life{state = queued} = Life) ->
    enter(stopping, Env, Life);
apply_event(discard, _Env, #life{state = taking} = Life) ->
    discard_state(Life#life{transfer = discard});
apply_event(discard, _Env, Life) ->
    discard_state(Life);
%% Another node has taken the tenure first. Only an inquiry can show that the copy is all that is left.
apply_event({taken, #{phase := given}, _Bytes}, _Env, #life{expected = parked} = Life) ->
    Life;
apply_event({taken, Tenure, Bytes}, Env, #life{state = taking} = Life) ->
    accept_tenure(Tenure, Bytes, Env, Life);
apply_event({take_ended, Result}, #{now := Now} = Env, #life{state = taking} = Life) ->
    FailingSince =
        case {Result, Life#life.retry} of
            {ok, _} -> undefined;
            {error, {_, Since}} when is_integer(Since) -> Since;
            {error, _} -> Now
        end,
    end_transfer(Env, Life#life{retry = {Now + ?RETRY_MS, FailingSince}});
apply_event({give, Fence, Taker}, Env, #life{tenure = #{fence := Fence}} = Life) ->
    case can_give(Env, Life) of
        true -> enter(giving, Env, Life#life{transfer = {taker, Taker}});
        false -> Life
    end;
apply_event({give_ended, Taker, {ok, Node}}, Env, #life{transfer = {taker, Taker}} = Life) ->
    Copied = update_tenure(#{phase => given}, Life),
    end_transfer(Env, await_taker(Node, Env, Copied));
apply_event({give_ended, Taker, error}, Env, #life{transfer = {taker, Taker}} = Life) ->
    end_transfer(Env, Life);
apply_event({successor_works, Node, Later}, Env, #life{tenure = #{fence := Fence}} = Life) when
    Fence < Later, Life#life.state =:= giving orelse map_get(phase, Life#life.tenure) =:= given
->
    drop_tenure(Env, await_taker(Node, Env, Life));
apply_event(_TickOrOutdated, _Env, Life) ->
    Life.

maybe_park(#{bytes := Bytes} = Env, #life{tenure = #{phase := held}} = Life) ->
    #{failing := IsFailing} = Life#life.runner,
    Changes = #{phase => parked, stateful => Bytes > 0, bytes => Bytes},
    Parked = update_tenure(Changes, record_use(Env, Life)),
    enter(parked, Env, Parked#life{failed = IsFailing, refused = undefined});
maybe_park(#{bytes := Bytes} = Env, #life{state = lost, tenure = Tenure} = Life) ->
    drop_tenure(Env, report_defeat(Tenure#{stateful := Bytes > 0}, Life));
maybe_park(_Env, Life) ->
    Life.

%% The processes that the previous driver waited for report to no driver any more.
repeat_requests(Env, #life{state = State} = Life) when State =:= taking; State =:= giving ->
    end_transfer(Env, Life);
repeat_requests(Env, #life{state = confirming} = Life) ->
    confirm_start(Env, Life);
repeat_requests(_Env, Life) ->
    Life.

%% The runner decides about the state of a held tenure.
discard_state(#life{tenure = #{phase := Phase}} = Life) when Phase =:= parked; Phase =:= given ->
    emit(drop_state, update_tenure(#{stateful => false, bytes => 0}, Life));
discard_state(#life{tenure = #{phase := held}} = Life) ->
    send(discard, Life);
discard_state(Life) ->
    Life.

%%%===================================================================
%%% States
%%%===================================================================

advance(Env, #life{state = State} = Life) ->
    case step(State, Env, Life) of
        #life{state = State} = Settled -> Settled;
        Changed -> advance(Env, Changed)
    end.

step(vacant, Env, Life) ->
    claim_tenure(Env, expire_waits(Env, Life));
step(parked, #{others := Others} = Env, #life{tenure = Tenure} = Life) ->
    case is_wanted(Env, Life) andalso barrel_p2p_child_tenure:rivals(Tenure, Others) =:= #{} of
        true -> hold_tenure(Env, Life);
        false -> expire_tenure(Env, Life)
    end;
step(given, Env, Life) ->
    case claim_tenure(Env, expire_waits(Env, Life)) of
        #life{state = given} = Unclaimed -> expire_tenure(Env, Unclaimed);
        Claimed -> Claimed
    end;
step(starting, Env, #life{runner = #{child := working}} = Life) ->
    confirm_start(Env, Life);
step(starting, _Env, #life{runner = #{wish := stay}} = Life) ->
    Life;
step(starting, Env, Life) ->
    enter(releasing, Env, Life);
step(running, Env, #life{runner = #{stateful := Stateful}} = Life) ->
    Updated = update_tenure(#{stateful => Stateful =/= false}, Life),
    Current = maybe_raise_fence(Env, expire_waits(Env, Updated)),
    case plan_move(Env, Current) of
        stay -> Current#life{obstacle = undefined, ping = undefined};
        {postpone, Obstacle} -> postpone_move(Obstacle, Env, Current#life{ping = undefined});
        {move, _MaxBytes} -> begin_move(Env, Current);
        abort -> enter(aborting, Env, Current)
    end;
step(State, Env, Life) when ?IS_MOVING(State) ->
    case plan_move(Env, Life) of
        {move, MaxBytes} -> continue_move(State, MaxBytes, Env, tick_later(Env, Life));
        _ -> enter(running, Env, Life)
    end;
step(releasing, Env, Life) ->
    case plan_move(Env, Life) of
        abort -> enter(aborting, Env, Life);
        _ -> Life
    end;
step(_AwaitsAnEvent, _Env, Life) ->
    Life.

order(#life{state = starting}) -> start;
order(#life{state = confirming}) -> start;
order(#life{state = running}) -> serve;
order(#life{state = closing}) -> close;
order(#life{state = queued}) -> close;
order(#life{state = stopping}) -> stop;
order(#life{state = releasing}) -> release;
order(#life{state = aborting}) -> abort;
order(#life{state = lost}) -> lost;
order(#life{runner = #{wish := Wish}}) when Wish =/= stay -> release;
order(#life{successors = []}) -> wait;
order(#life{}) -> refuse.

send_order(#life{runner = undefined} = Life) ->
    Life;
send_order(#life{order = Sent} = Life) ->
    case order(Life) of
        Sent -> Life;
        Order -> send({order, Order, fence(Life)}, Life#life{order = Order})
    end.

%%%===================================================================
%%% Getting a tenure
%%%===================================================================

is_wanted(#{can_start := true}, #life{runner = #{wish := stay}, order = Order}) ->
    Order =/= release;
is_wanted(_Env, _Life) ->
    false.

claim_tenure(#{node := Self, others := Others} = Env, #life{awaited = Awaited} = Life) ->
    case is_wanted(Env, Life) andalso barrel_p2p_child_tenure:claim(all_tenures(Env, Life)) of
        {take, Node, Fence} when map_get(phase, map_get(Node, Others)) =:= parked ->
            take_tenure(Node, Fence, Env, cancel_inquiry(Life));
        {take, Node, _} = Copy when Node =/= Self; Awaited =:= undefined ->
            confirm_claim(Copy, Env, Life);
        create when Awaited =:= undefined ->
            create_tenure(Env, Life);
        _ ->
            cancel_inquiry(Life)
    end.

create_tenure(#{now := Now, members := [_ | _]} = Env, #life{vanished = undefined} = Life) when
    element(1, Life#life.set) =/= singleton, Now < Life#life.since + ?TOGETHER_MS
->
    tick_at(Life#life.since + ?TOGETHER_MS, Env, cancel_inquiry(Life));
create_tenure(Env, Life) ->
    confirm_claim(create, Env, Life).

confirm_claim(Claim, Env, #life{inquiry = Before} = Life) ->
    case barrel_p2p_child_inquiry:confirm(Claim, all_tenures(Env, Life), Env, Before) of
        {confirmed, Inquiry} ->
            apply_claim(Claim, Env, Life#life{inquiry = Inquiry});
        {{wait, Questions}, Inquiry} ->
            Ask = fun({Node, Round}, Acc) -> emit({ask, Node, Round}, Acc) end,
            tick_later(Env, lists:foldl(Ask, Life#life{inquiry = Inquiry}, Questions))
    end.

apply_claim({take, Node, Fence}, #{node := Self} = Env, Life) when Node =/= Self ->
    take_tenure(Node, Fence, Env, Life);
apply_claim(create, Env, #life{vanished = {_, with_state}} = Life) ->
    hold_tenure(Env, emit({state_lost, node_gone}, Life));
apply_claim(_CreateOrOwnCopy, Env, Life) ->
    hold_tenure(Env, Life).

cancel_inquiry(#life{inquiry = Inquiry} = Life) ->
    Life#life{inquiry = barrel_p2p_child_inquiry:cancel(Inquiry)}.

take_tenure(_Node, _Fence, #{now := Now} = Env, #life{retry = {At, _}} = Life) when Now < At ->
    tick_at(At, Env, Life);
take_tenure(Node, Fence, #{now := Now} = Env, #life{retry = {_, Since}} = Life) when
    is_integer(Since), Now - Since >= ?NO_CHANNEL_MS
->
    case Env of
        #{others := #{Node := #{stateful := false}}} ->
            hold_tenure(Env, Life);
        _ ->
            Reported = send({no_channel, Node}, Life#life{retry = undefined}),
            take_tenure(Node, Fence, Env, Reported)
    end;
take_tenure(Node, Fence, #{others := Others} = Env, Life) ->
    #{Node := #{phase := Phase, bytes := Bytes}} = Others,
    Take = {take, Node, Fence, Bytes},
    enter(taking, Env, emit(Take, Life#life{transfer = keep, expected = Phase})).

%% The tenure is parked here first, because the runner that wanted it may have exited.
accept_tenure(Taken, Bytes, Env, #life{transfer = discard} = Life) when Bytes =/= undefined ->
    accept_tenure(Taken, undefined, Env, Life);
accept_tenure(#{state_lost := true} = Taken, undefined, Env, Life) ->
    accept_tenure(Taken#{state_lost := false}, undefined, Env, emit({state_lost, not_handed_over}, Life));
accept_tenure(#{fence := Fence} = Taken, Bytes, #{next_fence := NextFence} = Env, Life) ->
    Next = barrel_p2p_child_tenure:succeed(NextFence(Fence), Taken#{stateful => Bytes =/= undefined}),
    Parked = maps:merge(Next#{phase := parked}, maps:with([bytes], Taken)),
    Accepted = Life#life{tenure = Parked, retry = undefined, failed = false},
    end_transfer(Env, emit({keep_state, Bytes}, Accepted)).

hold_tenure(#{next_fence := NextFence} = Env, #life{tenure = undefined} = Life) ->
    start_child(barrel_p2p_child_tenure:new(NextFence(0)), Env, emit(drop_state, Life));
hold_tenure(#{next_fence := NextFence} = Env, #life{tenure = #{fence := Fence} = Kept} = Life) ->
    start_child(barrel_p2p_child_tenure:succeed(NextFence(Fence), Kept), Env, Life).

start_child(Tenure, #{history := History} = Env, #life{runner = #{has_quorum := HasQuorum}} = Life) ->
    Held = Life#life{
        tenure = barrel_p2p_child_tenure:record_creation(Tenure#{ranked := not HasQuorum}, History),
        vanished = undefined,
        retry = undefined,
        failed = false,
        outbid = 0,
        needs_use = false
    },
    enter(starting, Env, Held).

%% The gate opens when the copies are dropped, so that none is used after a call was answered.
%% The entry of the predecessor may still show its copy as parked.
confirm_start(#{others := Others} = Env, #life{tenure = Tenure} = Life) ->
    #{fence := Fence, stateful := HasState} = Tenure,
    Started = update_tenure(#{started => Fence}, Life),
    case barrel_p2p_child_tenure:nodes_in([parked, given], Others) of
        [_ | _] = Nodes when HasState ->
            enter(confirming, Env, emit({drop_copies, Nodes, Fence}, Started));
        _ ->
            enter(running, Env, Started)
    end.

%%%===================================================================
%%% Moving a child
%%%===================================================================

plan_move(#{drain := undefined}, #life{runner = #{wish := stay}}) ->
    stay;
plan_move(#{destination := Destination} = Env, #life{set = Set, runner = Runner} = Life) ->
    case plan_move_to(Destination(Set), Runner) of
        {move, _} when Life#life.access =/= open -> stay;
        {move, MaxBytes} -> check_last_size(MaxBytes, Env, Life);
        Plan -> Plan
    end.

%% Only a stop shows whether a child hands a state over, which a drain must know.
plan_move_to(nowhere, #{wish := stay, stateful := unknown}) -> {move, 0};
plan_move_to(_Destination, #{wish := stay}) -> stay;
plan_move_to(forced, _Runner) -> abort;
plan_move_to({abandoned, _}, _Runner) -> abort;
plan_move_to({node, _, MaxBytes}, _Runner) -> {move, MaxBytes};
plan_move_to(_Destination, #{wish := resign}) -> {move, infinity};
plan_move_to(_Destination, #{stateful := false}) -> {move, 0};
plan_move_to(nowhere, #{stateful := unknown}) -> {move, 0};
plan_move_to({no_channel, _} = NoChannel, _Runner) -> {postpone, NoChannel};
plan_move_to(_HereOrNowhere, _Runner) -> {postpone, no_successor}.

%% A state that could not follow is tried again at the next drain or resignation.
check_last_size(MaxBytes, #{drain := Drain}, #life{refused = {Bytes, Tried, Wish}} = Life) when
    Bytes > MaxBytes,
    Drain =:= Tried orelse Drain =:= undefined,
    Wish =:= resign orelse map_get(wish, Life#life.runner) =/= resign
->
    {postpone, too_large};
check_last_size(MaxBytes, _Env, _Life) ->
    {move, MaxBytes}.

begin_move(#{keeps_share := KeepsShare, destination := Destination} = Env, #life{set = Set} = Life) ->
    case KeepsShare(Set) andalso Destination(Set) of
        {node, Node, _MaxBytes} -> await_ping(Node, Env, Life);
        {no_channel, Node} -> await_ping(Node, Env, Life);
        _LeavesOrHasNoDestination -> enter(closing, Env, Life)
    end.

%% A ping is the question of an inquiry, which the previous release answers too.
await_ping(Node, Env, #life{ping = {answered, Node}} = Life) ->
    enter(closing, Env, Life);
await_ping(Node, #{now := Now} = Env, #life{ping = {sent, Node, _Round, RepeatAt}} = Life) when Now < RepeatAt ->
    postpone_move(no_channel, Env, Life);
await_ping(Node, #{now := Now} = Env, Life) ->
    Round = {Now, 1},
    Ping = {sent, Node, Round, Now + barrel_p2p_child_inquiry:patience_ms()},
    postpone_move(no_channel, Env, emit({ask, Node, Round}, Life#life{ping = Ping})).

postpone_move({no_channel, Node}, Env, Life) ->
    postpone_move(no_channel, Env, emit({connect, Node}, Life));
postpone_move(Obstacle, Env, #life{obstacle = Obstacle} = Life) ->
    tick_later(Env, Life);
postpone_move(Obstacle, #{now := Now} = Env, Life) ->
    tick_later(Env, Life#life{obstacle = Obstacle, since = Now}).

%% In `queued' the driver decides when the line has room for a further state.
continue_move(closing, _MaxBytes, Env, #life{runner = #{stateful := false}} = Life) ->
    enter(stopping, Env, Life);
continue_move(closing, _MaxBytes, Env, #life{runner = #{child := quiet}} = Life) ->
    enter(queued, Env, Life);
continue_move(stopping, MaxBytes, Env, #life{runner = #{child := stopped, wish := Wish}} = Life) ->
    case Env of
        #{bytes := Bytes, drain := Drain} when Bytes > MaxBytes ->
            enter(running, Env, Life#life{refused = {Bytes, Drain, Wish}});
        _ when Wish =:= stay ->
            enter(running, Env, Life);
        _ ->
            enter(releasing, Env, Life)
    end;
continue_move(_State, _MaxBytes, _Env, Life) ->
    Life.

%%%===================================================================
%%% Parked tenures and copies
%%%===================================================================

can_give(_Env, #life{state = parked}) ->
    true;
can_give(#{node := Self} = Env, #life{state = given, awaited = undefined} = Life) ->
    barrel_p2p_child_tenure:claim(all_tenures(Env, Life)) =:= {take, Self, fence(Life)};
can_give(_Env, _Life) ->
    false.

end_transfer(Env, #life{tenure = undefined} = Life) ->
    enter(vacant, Env, Life#life{transfer = undefined});
end_transfer(Env, #life{tenure = #{phase := Phase}} = Life) ->
    enter(Phase, Env, Life#life{transfer = undefined}).

%% The state of an abandoned slot would be outdated when the slot returns.
expire_tenure(#{now := Now, destination := Destination} = Env, #life{tenure = Tenure} = Life) ->
    IsOld = Life#life.successors =:= [] andalso Now - Life#life.since > ?FORGET_MS,
    case {Destination(Life#life.set), Tenure} of
        {{abandoned, Cause}, #{phase := parked, stateful := true}} ->
            drop_tenure(Env, emit({state_lost, Cause}, Life));
        {{abandoned, _}, _} ->
            drop_tenure(Env, Life);
        {_, #{stateful := false}} when IsOld ->
            drop_tenure(Env, Life);
        _ ->
            tick_later(Env, Life)
    end.

drop_tenure(_Env, #life{state = taking} = Life) ->
    emit(drop_state, Life#life{tenure = undefined});
drop_tenure(#{node := Self, now := Now} = Env, Life) ->
    Dropped = add_leads([Self], Now, Life#life{tenure = undefined}),
    end_transfer(Env, emit(drop_state, Dropped)).

%%%===================================================================
%%% Late entries
%%%===================================================================

locate_successors(#{others := Others, now := Now}, #life{successors = Before} = Life) ->
    case barrel_p2p_child_tenure:nodes_in([held], Others) of
        [] when Before =/= [] -> Life#life{successors = [], since = Now};
        Nodes -> Life#life{successors = Nodes}
    end.

handle_vanished([], _Env, Life) ->
    Life;
handle_vanished(Gone, #{now := Now, members := Members}, #life{awaited = Awaited} = Life) ->
    MayContinue = fun
        ({Node, #{phase := held}}) -> lists:member(Node, Members);
        ({_Node, #{phase := Phase}}) -> Phase =/= lost
    end,
    Vanished = add_leads([Node || {Node, _} <- Gone], Now, Life#life{vanished = {Now, classify_vanished(Gone)}}),
    case Awaited of
        {_, Taker} when Taker =/= undefined ->
            Vanished;
        _ ->
            case lists:any(MayContinue, Gone) of
                true -> Vanished#life{awaited = {Now, undefined}};
                false -> Vanished
            end
    end.

classify_vanished(Gone) ->
    case [Node || {Node, #{stateful := true}} <- Gone] of
        [] -> no_state;
        [_ | _] -> with_state
    end.

%% The late entry of a third node says nothing about the taker.
end_waits(Before, Others, #life{awaited = {_, Taker}} = Life) when Taker =/= undefined ->
    case maps:find(Taker, Before) =:= maps:find(Taker, Others) of
        true -> Life#life{vanished = undefined};
        false -> Life#life{awaited = undefined, vanished = undefined}
    end;
end_waits(_Before, _Others, Life) ->
    Life#life{awaited = undefined, vanished = undefined}.

%% The slot may be assigned to this node again before the entry of the taker has arrived.
await_taker(Taker, #{others := Others, now := Now}, #life{tenure = #{fence := Given}} = Life) ->
    Tenures = maps:values(barrel_p2p_child_tenure:without_copies(Others)),
    case lists:any(fun(#{fence := Fence}) -> Fence > Given end, Tenures) of
        true -> Life;
        false -> add_leads([Taker], Now, Life#life{awaited = {Now, Taker}})
    end.

add_leads(Nodes, Now, #life{inquiry = Inquiry} = Life) ->
    Life#life{inquiry = barrel_p2p_child_inquiry:add_leads(Nodes, Now, Inquiry)}.

expire_leads(#{now := Now} = Env, #life{inquiry = Before} = Life) ->
    case barrel_p2p_child_inquiry:expire_leads(Now, Before) of
        {never, Inquiry} -> Life#life{inquiry = Inquiry};
        {At, Inquiry} -> tick_at(At, Env, Life#life{inquiry = Inquiry})
    end.

expire_waits(#{now := Now, members := Members} = Env, #life{awaited = {Since, Taker}} = Life) ->
    Until =
        case lists:member(Taker, Members) of
            true -> Since + ?AWAIT_TAKER_MS;
            false -> Since + ?AWAIT_MS
        end,
    case Now < Until of
        true -> tick_at(min(Until, Now + ?AWAIT_MS), Env, Life);
        false -> expire_waits(Env, Life#life{awaited = undefined})
    end;
expire_waits(#{now := Now} = Env, #life{state = vacant, vanished = {At, _}} = Life) when
    Now < At + ?FORGET_MS
->
    tick_at(At + ?FORGET_MS, Env, Life);
%% The next start reports the lost state, and may wait for a quorum for any time.
expire_waits(#{now := Now, has_parent := HasParent} = Env, #life{state = vacant, vanished = {_, with_state}} = Life) ->
    case HasParent() of
        true -> tick_at(Now + ?FORGET_MS, Env, Life);
        false -> Life#life{vanished = undefined}
    end;
expire_waits(_Env, Life) ->
    Life#life{vanished = undefined}.

%%%===================================================================
%%% Rivals
%%%===================================================================

compare_tenures(_Env, #life{state = State} = Life) when
    State =:= vacant; State =:= taking; State =:= giving; State =:= lost
->
    Life;
compare_tenures(#{others := Others, now := Now} = Env, #life{tenure = #{phase := held}} = Life) ->
    Fences = [Fence || #{fence := Fence} <- maps:values(Others)],
    Seen = Life#life{outbid = lists:max([Life#life.outbid | Fences])},
    case {barrel_p2p_child_tenure:contenders(Life#life.tenure, Others), Life#life.access} of
        {[], _} ->
            compete(Env, set_access(uncontested_access(Env, Seen), Seen));
        {_, contested} ->
            compete(Env, record_use(Env, Seen));
        {_, _OpenOrWon} ->
            %% `is_used' can change until the effect has closed the gate
            emit({tick_at, Now}, set_access(contested, Seen))
    end;
compare_tenures(Env, Life) ->
    compete(Env, Life).

uncontested_access(#{others := Others, salvagers := Salvagers}, Life) ->
    Losers = barrel_p2p_child_tenure:nodes_in([lost], Others) ++ Salvagers,
    case Losers =/= [] orelse is_salvaging(Life) of
        true -> won;
        false -> open
    end.

compete(#{node := Self, others := Others, history := History} = Env, #life{tenure = Own} = Life) ->
    Met = barrel_p2p_child_tenure:meet(Self, Own, Others, History),
    case {Own, Met} of
        {#{phase := held}, #{phase := lost}} ->
            enter(lost, Env, set_access(superseded, Life#life{tenure = Met}));
        {#{phase := parked}, #{phase := lost, sides := Sides}} when Sides =/= #{} ->
            drop_tenure(Env, report_defeat(Met, Life));
        {_, #{phase := lost}} ->
            drop_tenure(Env, Life);
        {#{phase := parked}, #{phase := given}} ->
            enter(given, Env, Life#life{tenure = Met});
        {_, #{rank := _}} ->
            Life#life{tenure = Met, needs_use = barrel_p2p_child_tenure:needs_use(Met, Others)};
        _ ->
            Life#life{tenure = Met}
    end.

record_use(#{is_used := true}, Life) -> update_tenure(#{use => used}, Life);
record_use(#{is_used := false}, Life) -> Life.

report_defeat(#{stateful := true, use := Use}, #life{salvages = Salvages} = Life) when Use =/= unused ->
    Reported = emit({state_lost, rival}, Life),
    emit(salvage, Reported#life{salvages = Salvages + 1});
report_defeat(_Empty, Life) ->
    emit(state_found, Life).

%% A resource may have seen the fence of the loser, and may have been changed by its child.
maybe_raise_fence(#{others := Others} = Env, #life{awaited = undefined} = Life) when Others =:= #{} ->
    #life{outbid = Outbid, tenure = #{fence := Fence}} = Life,
    if
        Life#life.needs_use -> raise_fence(max(Outbid, Fence), restart, Env, Life);
        Outbid > Fence -> raise_fence(Outbid, restart_if_read, Env, Life);
        true -> Life
    end;
maybe_raise_fence(_Env, Life) ->
    Life.

raise_fence(Above, Restart, #{next_fence := NextFence}, Life) ->
    Fence = NextFence(Above),
    Raised = update_tenure(#{fence => Fence, started => Fence}, Life#life{needs_use = false}),
    send({outbid, Above, Fence, Restart}, Raised).

set_access(Access, #life{access = Access} = Life) -> Life;
set_access(Access, Life) -> emit({access, Access}, Life#life{access = Access}).

%%%===================================================================
%%% Helpers
%%%===================================================================

enter(State, #{now := Now}, Life) ->
    cancel_inquiry(Life#life{state = State, since = Now, obstacle = undefined, ping = undefined}).

emit(Effect, #life{effects = Effects} = Life) ->
    Life#life{effects = [Effect | Effects]}.

send(Message, Life) ->
    emit({to_runner, Message}, Life).

update_tenure(Changes, #life{tenure = Tenure} = Life) ->
    Life#life{tenure = maps:merge(Tenure, Changes)}.

fence(#life{tenure = #{fence := Fence}}) -> Fence;
fence(#life{tenure = undefined}) -> 0.

all_tenures(#{others := Others}, #life{tenure = undefined}) -> Others;
all_tenures(#{others := Others, node := Self}, #life{tenure = Own}) -> Others#{Self => Own}.

tick_later(#{now := Now} = Env, Life) ->
    tick_at(Now + ?TICK_MS, Env, Life).

tick_at(At, #{now := Now}, #life{tick_at = Due} = Life) when is_integer(Due), Now < Due, Due =< At ->
    Life;
tick_at(At, _Env, Life) ->
    emit({tick_at, At}, Life#life{tick_at = At}).
