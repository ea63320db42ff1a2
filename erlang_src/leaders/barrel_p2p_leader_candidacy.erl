%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The process of one local candidacy. It applies {@link barrel_p2p_leader_election} after each change of the candidates,
%%% holds the lease if there is a quorum, and notifies the candidate. It exits with the candidate, and outlives the
%%% restart of each server that it uses.
-module(barrel_p2p_leader_candidacy).
-behaviour(gen_server).

%% API
-export([start_link/1, enter/1, resign/1, rest/2, await_exit/1, confirm_stopped/1]).
%% Internal
-export([run/1]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2, terminate/2]).

-export_type([args/0]).

-type args() :: #{
    name := term(),
    key := barrel_p2p_leader_candidates:key(),
    pid := pid(),
    priority := integer(),
    quorum := barrel_p2p_leader_election:quorum(),
    %% if present, a revoked candidate calls confirm_stopped/1 within this time
    stop_ms => timeout(),
    %% With `stop_ms': the process that stops the work if the candidate is killed, and then exits. It gets
    %% `{barrel_p2p_lease, Expiry}' for each extension of a term, and must end the work at that monotonic time.
    supervisor => pid(),
    %% enter/1 waits for a lease that is within reach
    awaits_lease => boolean(),
    %% if there are other members, the candidate waits this long for candidacies that began at the same moment
    delay_ms => non_neg_integer(),
    %% A singleton, which takes office only if this node can work. In a voluntary move it gets the event
    %% `{move, leave | resign}', and leads until it calls confirm_stopped/1. `stay' calls the move off.
    tenured => true,
    %% with `tenured': runs before the call of resign/1 returns
    on_resign => fun(() -> ok)
}.

%% Times are monotonic milliseconds.
-record(state, {
    args :: args(),
    own :: barrel_p2p_leader_election:candidate(),
    %% the candidacy is in the table, and the candidate has the result of `enter/1'
    entered = false :: boolean() | {pending, gen_server:from(), Deadline :: integer()},
    %% the candidacy ends when the work of the candidate has stopped
    ending = false :: boolean(),
    %% a singleton that leads only until its child has moved
    moving = false :: boolean(),
    not_before :: integer(),
    %% the timer that ends `rest/2'
    resting :: reference() | undefined,
    %% since when this candidate has waited for its predecessor; `forced' after the time limit
    awaiting :: integer() | forced | undefined,
    lease :: barrel_p2p_leader_lease:lease() | undefined,
    %% from the first request for a lease until a quorum has granted one, or the candidate follows without yielding
    standing :: barrel_p2p_leader_standing:standing() | undefined,
    %% what the last request needs
    needed = unfounded :: barrel_p2p_quorum:quorum(),
    next_request = 0 :: integer(),
    timer :: reference() | undefined
}).

%% A term lasts 8 s, so six requests in a row may be lost.
-define(REQUEST_MS, 1000).
%% How long enter/1 waits for a lease. A founding of the voters and a lost request fit into this time.
-define(ENTER_MS, (3 * ?REQUEST_MS)).
%% The pause before a call is repeated to a server that restarts.
-define(RETRY_MS, 10).
-define(MIN_PRIORITY, -(1 bsl 63)).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Starts the process without waiting for it. That wait would search the mailbox of the supervisor, which has a request
%% for each further name.
-spec start_link(args()) -> {ok, pid()}.
start_link(Args) ->
    {ok, proc_lib:spawn_link(?MODULE, run, [Args])}.

%% @private
-spec run(args()) -> no_return().
run(Args) ->
    {ok, State} = init(Args),
    gen_server:enter_loop(?MODULE, [], State).

%% @doc Publishes the candidacy, and takes office if it can at once. After an error the process exits.
-spec enter(pid()) -> {ok, {leader, barrel_p2p_fences:fence()} | follower} | {error, full | {exists, Candidacy :: pid()}}.
enter(Candidacy) ->
    gen_server:call(Candidacy, enter, infinity).

%% @doc Ends the candidacy, and waits for the exit of the process.
%%
%% A leading singleton moves its child first. The call does not wait for that, because the caller may be the child.
-spec resign(pid()) -> ok.
resign(Candidacy) ->
    try gen_server:call(Candidacy, resign, infinity) of
        stopping -> ok;
        ended -> await_exit(Candidacy)
    catch
        exit:{_, {gen_server, call, _}} -> ok
    end.

%% @doc Ends the term of a singleton whose child keeps failing. The candidate ranks last and takes no office for this
%% time, and is then the youngest. It stays visible, so a draining node knows that it has a successor. Asynchronous.
-spec rest(pid(), Ms :: non_neg_integer()) -> ok.
rest(Candidacy, Ms) ->
    gen_server:cast(Candidacy, {rest, Ms}).

%% @doc Waits for the exit of a process.
-spec await_exit(pid()) -> ok.
await_exit(Pid) ->
    Monitor = erlang:monitor(process, Pid),
    receive
        {'DOWN', Monitor, process, _, _} -> ok
    end.

%% @doc Reports that the work of a revoked candidate has ended, so that its successor may begin.
-spec confirm_stopped(pid()) -> ok.
confirm_stopped(Candidacy) ->
    gen_server:cast(Candidacy, stopped).

%%%===================================================================
%%% gen_server
%%%===================================================================

-spec init(args()) -> {ok, #state{}}.
init(#{key := Key, pid := Pid} = Args) ->
    _ = process_flag(trap_exit, true),
    _ = erlang:monitor(process, Pid),
    ok = maybe_require_voters(Args),
    Own = (maps:with([pid, priority, quorum, tenured], Args))#{
        since => since(Key),
        status => waiting,
        fence => 0,
        alone => false,
        stop_ms => maps:get(stop_ms, Args, 0),
        draining => is_unwilling(Args)
    },
    {ok, #state{args = Args, own = Own, not_before = barrel_p2p_time:now_ms() + maps:get(delay_ms, Args, 0)}}.

maybe_require_voters(#{quorum := majority}) -> barrel_p2p_voters:require();
maybe_require_voters(_Args) -> ok.

-spec handle_call(term(), gen_server:from(), #state{}) ->
    {reply, term(), #state{}} | {noreply, #state{}} | {stop, normal, term(), #state{}}.
handle_call(enter, From, #state{args = #{key := Key}, own = Own} = State) ->
    case add(Key, Own) of
        ok ->
            Pending = {pending, From, barrel_p2p_time:now_ms() + ?ENTER_MS},
            {noreply, evaluate(State#state{entered = Pending})};
        {error, _} = Error ->
            {stop, normal, Error, State}
    end;
handle_call(resign, _From, #state{ending = true} = State) ->
    {reply, stopping, State};
handle_call(resign, _From, #state{args = #{on_resign := OnResign}, own = #{status := leading}} = State) ->
    ok = OnResign(),
    {reply, stopping, begin_move(resign, State#state{ending = true})};
handle_call(resign, _From, #state{own = #{status := stopping}} = State) ->
    {reply, stopping, State#state{ending = true}};
handle_call(resign, _From, State) ->
    {stop, normal, ended, State};
handle_call(_Request, _From, State) ->
    {reply, {error, unknown_call}, State}.

add(Key, Own) ->
    try
        barrel_p2p_leader_candidates:add(Key, Own)
    catch
        exit:{_, {gen_server, call, _}} ->
            receive
                {'EXIT', _Supervisor, Reason} -> exit(Reason)
            after ?RETRY_MS -> add(Key, Own)
            end
    end.

-spec handle_cast(term(), #state{}) -> {noreply, #state{}} | {stop, normal, #state{}}.
handle_cast(stopped, #state{moving = true, own = #{status := leading}} = State) ->
    ok = log_revoked(State),
    handle_cast(stopped, show(#{status => stopping}, State));
handle_cast(stopped, #state{ending = true} = State) ->
    {stop, normal, State};
handle_cast(stopped, #state{own = #{status := stopping}} = State) ->
    Waiting = end_move(#{status => waiting}, State),
    {noreply, evaluate(release_lease(Waiting))};
handle_cast({rest, Ms}, State) ->
    {noreply, evaluate(State#state{resting = erlang:start_timer(Ms, self(), rested)})};
handle_cast(stopped, State) ->
    {noreply, State};
handle_cast(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

-spec handle_info(term(), #state{}) -> {noreply, #state{}} | {stop, normal, #state{}}.
handle_info(changed, State) ->
    {noreply, evaluate(State)};
handle_info({timeout, Timer, evaluate}, #state{timer = Timer} = State) ->
    {noreply, evaluate(State)};
handle_info({timeout, Timer, rested}, #state{args = #{key := Key, priority := Priority} = Args, resting = Timer} = State) ->
    Standing = #{since => since(Key), priority => Priority, draining => is_unwilling(Args), failing => false},
    {noreply, evaluate(update(Standing, State#state{resting = undefined}))};
handle_info({barrel_p2p_grant, Grant}, #state{own = #{quorum := Quorum}} = State) when Quorum =/= none ->
    {noreply, count_grant(Grant, count_answer(Grant, State))};
%% A candidate that was killed has not stopped its work.
handle_info({'DOWN', _, process, Pid, _}, #state{args = #{pid := Pid, supervisor := Supervisor}, own = #{status := Status}} = State) when
    Status =/= waiting
->
    _ = erlang:monitor(process, Supervisor),
    {noreply, update(#{status => stopping}, State)};
handle_info({'DOWN', _Monitor, process, _CandidateOrSupervisor, _Reason}, State) ->
    {stop, normal, State};
handle_info({barrel_p2p_grant, _Unneeded}, State) ->
    {noreply, State};
handle_info(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

%% The lease of a candidate that was not asked to stop is left to expire, because its work may still be running.
-spec terminate(term(), #state{}) -> ok.
terminate(normal, #state{entered = {pending, _From, _Deadline}} = State) ->
    terminate(normal, answer_enter(follower, State));
terminate(Reason, #state{own = #{status := Status}} = State) ->
    Ended =
        case Status of
            leading -> update(#{status => stopping}, State);
            _ -> State
        end,
    _ = [notify(revoked, Ended) || Status =:= leading, Reason =/= normal],
    _ = [release_lease(Ended) || Status =:= waiting orelse Reason =:= normal],
    ok.

%%%===================================================================
%%% The election
%%%===================================================================

evaluate(#state{timer = Timer} = State) ->
    _ = Timer =:= undefined orelse erlang:cancel_timer(Timer),
    Current = update(rank(State), update_standing(end_expired_lease(State#state{timer = undefined}))),
    maybe_answer_enter(apply_decision(decide(Current), Current)).

maybe_answer_enter(#state{entered = {pending, _, _}, own = #{status := leading, fence := Fence}} = State) ->
    answer_enter({leader, Fence}, State);
maybe_answer_enter(#state{entered = {pending, _From, Deadline}} = State) ->
    case barrel_p2p_time:now_ms() < Deadline andalso expects_lease(State) of
        true -> State;
        false -> answer_enter(follower, State)
    end;
maybe_answer_enter(State) ->
    State.

expects_lease(#state{args = #{awaits_lease := true}, lease = Lease}) ->
    Lease =/= undefined andalso barrel_p2p_voters:standing() =:= majority;
expects_lease(_State) ->
    false.

answer_enter(Role, #state{entered = {pending, From, _Deadline}} = State) ->
    gen_server:reply(From, {ok, Role}),
    State#state{entered = true}.

since(Key) ->
    Now = barrel_p2p_clock:now(microsecond),
    barrel_p2p_voter_roster:since(Now, barrel_p2p_leader_candidates:others(Key)).

%% A candidate that cannot take office must rank last, or it would keep the others from it. One that rests must also rank
%% below the draining ones.
rank(#state{args = Args, resting = undefined}) ->
    #{draining => is_unwilling(Args) orelse barrel_p2p_ring_disk_health:is_yielding()};
rank(#state{args = Args}) -> #{draining => true, priority => ?MIN_PRIORITY, failing => not is_unwilling(Args)}.

is_unwilling(Args) ->
    case node_status(Args) of
        left -> true;
        joining when is_map_key(tenured, Args) -> true;
        _ -> barrel_p2p_lifecycle:is_handing_over()
    end.

node_status(Args) ->
    case {barrel_p2p_coordination:status(), is_map_key(tenured, Args) andalso not barrel_p2p_lifecycle:can_work()} of
        {Status, true} when Status =/= left -> joining;
        {Status, _} -> Status
    end.

decide(#state{args = #{key := Key} = Args, own = #{status := Status} = Own, resting = Resting}) ->
    IsRefused = barrel_p2p_lifecycle:is_refused(),
    case node_status(Args) of
        _ when IsRefused, Status =/= leading -> follow;
        Outside when Outside =:= left orelse Resting =/= undefined, Status =:= leading -> step_down;
        Outside when Outside =:= left orelse Outside =:= joining orelse Resting =/= undefined, Status =/= leading -> follow;
        _ -> decide_among(Own, barrel_p2p_leader_candidates:others(Key))
    end.

%% A singleton may postpone its move, unless a leader without a tenure already runs a second child.
decide_among(#{quorum := Quorum} = Own, Others) ->
    HasRival = Quorum =:= none andalso barrel_p2p_leader_election:leader(Others) =/= error,
    case barrel_p2p_leader_election:decide(Own, Others) of
        step_down when is_map_key(tenured, Own) ->
            case HasRival andalso not lists:all(fun(Other) -> is_map_key(tenured, Other) end, Others) of
                true -> step_down;
                false -> move
            end;
        Decision ->
            Decision
    end.

%% The work may take longer to stop than a term lasts.
apply_decision(follow, #state{own = #{status := stopping}, lease = Lease} = State) ->
    case Lease =:= undefined orelse barrel_p2p_leader_lease:is_expired(barrel_p2p_time:now_ms(), Lease) of
        true -> State;
        false -> request_lease(State)
    end;
apply_decision(_Decision, #state{own = #{yielded := true}} = State) ->
    request_lease(release_lease(State#state{awaiting = undefined}));
apply_decision(follow, State) ->
    release_lease(State#state{awaiting = undefined, standing = undefined});
apply_decision(move, #state{moving = false} = State) ->
    renew_lease(begin_move(leave, State));
apply_decision(move, State) ->
    renew_lease(State);
apply_decision(Decision, #state{moving = true, ending = true} = State) when Decision =/= step_down ->
    renew_lease(State);
apply_decision(Decision, #state{moving = true} = State) when Decision =/= step_down ->
    ok = notify(stay, State),
    apply_decision(Decision, end_move(#{}, State));
apply_decision(stay, State) ->
    renew_lease(State);
apply_decision(raise_fence, State) ->
    take_office_alone(raise_fence, State);
apply_decision(step_down, State) ->
    evaluate(step_down(State));
apply_decision({await, _, _} = Decision, #state{awaiting = forced} = State) ->
    campaign(Decision, State);
apply_decision({await, _, _} = Decision, #state{awaiting = undefined} = State) ->
    apply_decision(Decision, State#state{awaiting = barrel_p2p_time:now_ms()});
apply_decision({await, _, infinity}, State) ->
    release_lease(State#state{awaiting = undefined});
apply_decision({await, Nodes, Ms} = Decision, #state{awaiting = Since} = State) ->
    case barrel_p2p_time:now_ms() >= Since + Ms of
        true ->
            ok = log_forced(Nodes, Ms, State),
            campaign(Decision, State#state{awaiting = forced});
        false ->
            evaluate_at(Since + Ms, release_lease(State))
    end;
apply_decision(take_office, #state{not_before = NotBefore} = State) ->
    case barrel_p2p_time:now_ms() < NotBefore andalso barrel_p2p_directory:members() =/= [] of
        true -> evaluate_at(NotBefore, State);
        false -> campaign(take_office, State#state{awaiting = undefined})
    end.

campaign(Decision, #state{own = #{quorum := none}} = State) ->
    take_office_alone(Decision, State);
campaign(_Decision, #state{lease = undefined, standing = Standing} = State) ->
    case barrel_p2p_leader_standing:may_ask(Standing) of
        true ->
            Lease = barrel_p2p_leader_lease:new(erlang:unique_integer([monotonic])),
            request_lease(State#state{lease = Lease, next_request = barrel_p2p_time:now_ms()});
        false ->
            request_lease(State)
    end;
campaign(_Decision, State) ->
    request_lease(State).

%% The candidates may change while the fence is written, so the decision is checked afterwards.
take_office_alone(Decision, #state{args = #{key := Key}, own = Own} = State) ->
    try barrel_p2p_fences:issue(barrel_p2p_leader_election:highest_fence([Own | barrel_p2p_leader_candidates:others(Key)])) of
        Fence ->
            case decide(State) of
                Decision -> take_office(Fence, State);
                Changed -> apply_decision(Changed, State)
            end
    catch
        exit:{_, {gen_server, call, _}} -> evaluate_at(barrel_p2p_time:now_ms() + ?RETRY_MS, State)
    end.

take_office(Fence, #state{args = #{name := Name}} = State) ->
    Leading = update(#{status => leading, fence => Fence}, State#state{awaiting = undefined, standing = undefined}),
    ok = barrel_p2p_coordination:count(elections),
    ok = barrel_p2p_log:report(info, "this node has become the leader", #{name => Name, fence => Fence}),
    ok = notify({elected, Fence}, Leading),
    Leading.

%% With `infinity' the winner waits without a limit.
begin_move(Wish, State) ->
    ok = notify({move, Wish}, State),
    update(#{stop_ms => infinity}, State#state{moving = true}).

end_move(Changes, #state{args = Args} = State) ->
    update(Changes#{stop_ms => maps:get(stop_ms, Args, 0)}, State#state{moving = false}).

%% The candidate is notified first, because a log handler can block.
step_down(#state{args = Args} = State) ->
    ok = notify(revoked, show(#{status => stopping}, State)),
    ok = log_revoked(State),
    case Args of
        #{stop_ms := _} -> update(#{status => stopping}, State);
        _ -> release_lease(update(#{status => waiting}, State))
    end.

%%%===================================================================
%%% The lease
%%%===================================================================

renew_lease(#state{lease = undefined} = State) -> State;
renew_lease(State) -> request_lease(State).

%% A candidate that has yielded or may not ask has no lease, and only probes.
%% The voters refuse an outdated ticket, so a new one is sent at once.
request_lease(#state{own = #{quorum := Quorum}, needed = Before, lease = Lease, next_request = Next} = State) ->
    Needed = barrel_p2p_quorum:new(Quorum),
    IsOutdated = barrel_p2p_quorum:ticket(Needed) =/= barrel_p2p_quorum:ticket(Before),
    Current = State#state{needed = Needed},
    case barrel_p2p_time:now_ms() of
        Now when Now >= Next ->
            ok = send_request(Now, Current),
            evaluate(probe(Current#state{next_request = Now + ?REQUEST_MS}));
        Now when IsOutdated ->
            ok = send_request(Now, Current),
            request_lease(Current);
        _ when Lease =:= undefined ->
            evaluate_at(Next, Current);
        _ ->
            %% `undefined' compares greater than any number
            evaluate_at(min(Next, barrel_p2p_leader_lease:expiry(Lease)), Current)
    end.

send_request(_Now, #state{lease = undefined}) ->
    ok;
send_request(Now, #state{args = #{key := Key}, needed = Needed, lease = Lease}) ->
    barrel_p2p_grantor:request(Key, barrel_p2p_leader_lease:request(Now, Lease), barrel_p2p_quorum:ticket(Needed)).

probe(#state{own = #{status := Status}} = State) when Status =/= waiting ->
    State;
probe(#state{standing = undefined} = State) ->
    probe(State#state{standing = barrel_p2p_leader_standing:new(erlang:unique_integer([monotonic]))});
probe(#state{standing = Before, needed = Needed} = State) ->
    {Probes, Standing} = barrel_p2p_leader_standing:next_round(Before),
    lists:foreach(fun(Probe) -> barrel_p2p_grantor:probe(Probe, barrel_p2p_quorum:ticket(Needed)) end, Probes),
    State#state{standing = Standing}.

update_standing(#state{args = #{key := Key}, own = Own, standing = Standing} = State) ->
    case {barrel_p2p_leader_standing:yields(Standing, barrel_p2p_leader_candidates:others(Key)), maps:get(yielded, Own, false)} of
        {Same, Same} -> State;
        {true, false} -> log_yielded(update(#{yielded => true}, State));
        {false, true} -> update(#{yielded => false}, State)
    end.

count_answer(_Answer, #state{standing = undefined} = State) ->
    State;
count_answer(Answer, #state{lease = Lease, needed = Needed, standing = Standing} = State) ->
    Counted = State#state{standing = barrel_p2p_leader_standing:handle_answer(Answer, Needed, Standing)},
    case Lease of
        undefined -> evaluate(Counted);
        _ -> Counted
    end.

count_grant(_Grant, #state{lease = undefined} = State) ->
    State;
count_grant(Grant, #state{lease = Lease, needed = Needed} = State) ->
    {Outcome, Counted} = barrel_p2p_leader_lease:handle_grant(barrel_p2p_time:now_ms(), Grant, Needed, Lease),
    apply_outcome(Outcome, State#state{lease = Counted}).

apply_outcome(none, State) ->
    State;
apply_outcome({learned, Highest}, #state{args = #{key := Key}, lease = Lease} = State) ->
    Seen = barrel_p2p_leader_election:highest_fence(barrel_p2p_leader_candidates:others(Key)),
    Proposed = barrel_p2p_leader_lease:propose(barrel_p2p_fences:successor(max(Highest, Seen)), Lease),
    evaluate(State#state{lease = Proposed, standing = undefined, next_request = barrel_p2p_time:now_ms()});
apply_outcome({acquired, Fence}, State) ->
    evaluate(take_office(Fence, extend_term(State)));
apply_outcome(renewed, State) ->
    extend_term(State).

extend_term(#state{args = Args, lease = Lease, needed = Needed} = State) ->
    ok = notify_supervisor(barrel_p2p_leader_lease:expiry(Lease), Args),
    update(#{alone => barrel_p2p_quorum:is_alone(Needed)}, State).

notify_supervisor(Expiry, #{supervisor := Supervisor}) ->
    Supervisor ! {barrel_p2p_lease, Expiry},
    ok;
notify_supervisor(_Expiry, _Args) ->
    ok.

end_expired_lease(#state{lease = undefined} = State) ->
    State;
end_expired_lease(#state{lease = Lease, own = #{status := Status}} = State) ->
    case barrel_p2p_leader_lease:is_expired(barrel_p2p_time:now_ms(), Lease) of
        true when Status =:= leading ->
            Revoked = step_down(State),
            ok = log_expired(Revoked),
            Revoked#state{standing = barrel_p2p_leader_standing:after_expiry(erlang:unique_integer([monotonic]))};
        true when Status =:= waiting ->
            State#state{lease = undefined};
        _ ->
            State
    end.

release_lease(#state{lease = undefined} = State) ->
    State;
release_lease(#state{args = #{key := Key}, lease = Lease} = State) ->
    ok = barrel_p2p_grantor:release(Key, barrel_p2p_leader_lease:attempt(Lease)),
    State#state{lease = undefined}.

%%%===================================================================
%%% Output
%%%===================================================================

%% Changes the state of the candidate on all nodes.
update(Changes, #state{args = #{key := Key}, own = Before} = State) ->
    #state{own = Own} = Shown = show(Changes, State),
    _ = Own =:= Before orelse barrel_p2p_leader_candidates:publish(Key, Own),
    Shown.

%% Changes the state of the candidate on this node.
show(Changes, #state{args = #{key := Key}, own = Before, lease = Lease} = State) ->
    Own = maps:merge(Before, Changes),
    Expiry =
        case Lease =/= undefined andalso barrel_p2p_leader_lease:expiry(Lease) of
            Time when is_integer(Time) -> Time;
            _ -> infinity
        end,
    ok = barrel_p2p_leader_candidates:set_own(Key, Own, Expiry),
    ok = emit_change(Before, Own, State),
    State#state{own = Own}.

emit_change(#{status := Status}, #{status := Status}, _State) ->
    ok;
emit_change(_Before, #{status := leading, fence := Fence}, #state{args = #{name := Name}}) ->
    barrel_p2p_telemetry:emit([leader, elected], #{}, #{name => Name, fence => Fence});
emit_change(#{status := leading, fence := Fence}, _Own, #state{args = #{name := Name}}) ->
    barrel_p2p_telemetry:emit([leader, revoked], #{}, #{name => Name, fence => Fence});
emit_change(_Before, _Own, _State) ->
    ok.

notify(_Event, #state{entered = Entered}) when Entered =/= true ->
    ok;
notify(Event, #state{args = #{name := Name, pid := Pid}}) ->
    Pid ! {barrel_p2p_leader, Name, Event},
    ok.

log_revoked(#state{args = #{name := Name}}) ->
    barrel_p2p_log:report(info, "this node is no longer the leader", #{name => Name}).

log_forced(Nodes, Ms, #state{args = #{name := Name}}) ->
    ok = barrel_p2p_coordination:count(forced_elections),
    barrel_p2p_log:report(warning, "the former leader has not stopped in time, and this node takes over", #{
        name => Name,
        nodes => Nodes,
        waited_ms => Ms,
        remedy => <<"check whether those nodes are overloaded; only the fence protects a resource from both leaders">>
    }).

log_yielded(#state{args = #{name := Name, quorum := Quorum}} = State) ->
    Fields = #{name => Name, quorum => barrel_p2p_quorum:size(Quorum)},
    ok = barrel_p2p_log:report(info, "a candidate reaches too few nodes, and yields", Fields),
    State.

log_expired(#state{args = #{name := Name, quorum := Quorum}}) ->
    ok = barrel_p2p_coordination:count(expired_leases),
    barrel_p2p_log:report(warning, "the lease of a leader has expired", #{
        name => Name,
        quorum => barrel_p2p_quorum:size(Quorum),
        remedy => <<"restore the connection to that many nodes; run barrel_p2p forget for a member that will not return">>
    }).

evaluate_at(Time, State) ->
    State#state{timer = erlang:start_timer(Time, self(), evaluate, [{abs, true}])}.
