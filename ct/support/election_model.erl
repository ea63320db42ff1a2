%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc A node of {@link trace_replay} with one candidate and a grantor. It calls the rules of elections and leases as
%%% {@link barrel_p2p_leader_candidacy} and {@link barrel_p2p_grantor} do.
%%%
%%% Options: `quorum'; `candidates', a map from a node to the `since' of its first candidacy, or to `clock'; `grantors',
%%% the nodes to ask instead of those that are up; `defect', a deliberate violation of one rule.
%%%
%%% The entry is the candidate, or `no_candidate'. The notes are `{elected, Fence}', `revoked', and `{valid_until, Ms}' with
%%% the true time at which the lease ends. The disk has the highest fence, and the leases that were open at an orderly stop.
-module(election_model).

-export([init/1, handle/3]).

-record(state, {
    own :: barrel_p2p_leader_election:candidate() | no_candidate,
    %% stands for the pid of the candidacy, which differs after a restart
    id :: integer(),
    awaiting :: integer() | undefined,
    lease :: barrel_p2p_leader_lease:lease() | undefined,
    standing :: barrel_p2p_leader_standing:standing() | undefined,
    next_request = 0 :: integer(),
    grants :: barrel_p2p_leader_grants:grants(),
    %% in reverse order
    outputs = [] :: [trace_replay:output()]
}).

-define(REQUEST_MS, 1000).

-spec init(trace_replay:context()) -> #state{}.
init(#{now := Now, disk := Disk, options := Options} = Context) ->
    Grants =
        case {Options, Disk} of
            {#{defect := no_silent_start}, _} -> barrel_p2p_leader_grants:new(Now - 12000);
            {#{defect := open_leases_lost}, {_, {ok, _}}} -> barrel_p2p_leader_grants:resume(Now, []);
            {_, {_, {ok, Open}}} -> barrel_p2p_leader_grants:resume(Now, Open);
            _ -> barrel_p2p_leader_grants:new(Now)
        end,
    #state{own = new_candidate(Context), id = erlang:unique_integer(), grants = Grants}.

%% A node that starts sees no other candidate, so a clock that is behind makes its candidacy the oldest.
new_candidate(#{node := Node, wall := Wall, disk := Disk, options := #{candidates := Candidates, quorum := Quorum}}) when
    is_map_key(Node, Candidates)
->
    Since =
        case Candidates of
            #{Node := First} when is_integer(First), Disk =:= undefined -> First;
            _ -> barrel_p2p_voter_roster:since(Wall * 1000, [])
        end,
    Pid = test_groups:remote_pid(Node, 1),
    #{pid => Pid, priority => 0, quorum => Quorum, since => Since, status => waiting, fence => 0, stop_ms => 0, draining => false};
new_candidate(_Context) ->
    no_candidate.

-spec handle(evaluate | stop | {message, node(), term()}, trace_replay:context(), #state{}) -> {[trace_replay:output()], #state{}}.
handle(Input, #{disk := undefined} = Context, State) ->
    handle(Input, Context#{disk := {0, unknown}}, State);
handle(stop, #{now := Now, disk := {Fence, _}}, #state{grants = Grants} = State) ->
    {[{disk, {Fence, barrel_p2p_leader_grants:close(Now, Grants)}}], State};
handle(Input, #{disk := {Fence, _}} = Context, State) ->
    #state{own = Own, outputs = Outputs} = Next = handle_input(Input, Context#{disk := Fence}, output({disk, Fence}, State)),
    {lists:map(fun without_record/1, lists:reverse(Outputs, [{publish, Own}])), Next#state{outputs = []}}.

%% The record is deleted before the first grant.
without_record({disk, Fence}) -> {disk, {Fence, unknown}};
without_record(Output) -> Output.

handle_input(evaluate, _Context, #state{own = no_candidate} = State) ->
    State;
handle_input(evaluate, Context, State) ->
    evaluate(Context, State);
handle_input({message, From, {request, Id, {Attempt, _, _} = Request}}, #{now := Now} = Context, #state{grants = Grants} = State) ->
    case barrel_p2p_leader_grants:grant(Now, name, {Id, Attempt}, Grants) of
        {ok, Granted} -> answer(From, Request, Context, State#state{grants = Granted});
        refused -> State
    end;
handle_input({message, _, {release, Id, _}}, #{now := Now, options := #{defect := release_of_any_attempt}}, #state{grants = Grants} = State) ->
    State#state{grants = barrel_p2p_leader_grants:release(Now, name, {Id, 1 bsl 64}, Grants)};
handle_input({message, _, {release, Id, Attempt}}, #{now := Now}, #state{grants = Grants} = State) ->
    State#state{grants = barrel_p2p_leader_grants:release(Now, name, {Id, Attempt}, Grants)};
handle_input({message, From, {probe, Request}}, #{node := Node}, State) ->
    output({send, From, {answer, {Node, Request, 0}}}, State);
handle_input({message, _, {answer, _}}, _Context, #state{standing = undefined} = State) ->
    State;
handle_input({message, _, {answer, Answer}}, Context, #state{own = #{quorum := Quorum} = Own, standing = Standing} = State) ->
    Counted = State#state{standing = barrel_p2p_leader_standing:handle_answer(Answer, {members, Quorum}, Standing)},
    case Own of
        #{yielded := true} -> evaluate(Context, Counted);
        _ -> Counted
    end;
handle_input({message, _, {grant, _}}, _Context, #state{lease = undefined} = State) ->
    State;
handle_input({message, _, {grant, Grant}}, #{now := Now} = Context, #state{own = #{quorum := Quorum}, lease = Lease} = State) ->
    {Outcome, Counted} = barrel_p2p_leader_lease:handle_grant(Now, Grant, {members, Quorum}, Lease),
    apply_outcome(Outcome, Context, State#state{lease = Counted}).

%%%===================================================================
%%% The grantor
%%%===================================================================

answer(To, {_, Phase, _} = Request, #{node := Node, disk := Stored, options := Options}, State) ->
    Highest =
        case {Phase, Options} of
            {_, #{defect := no_disk}} -> 0;
            {{store, Fence}, _} -> max(Fence, Stored);
            _ -> Stored
        end,
    output({send, To, {grant, {Node, Request, Highest}}}, output({disk, Highest}, State)).

%%%===================================================================
%%% The candidate
%%%===================================================================

evaluate(#{now := Now} = Context, #state{own = #{status := Status}, lease = Lease} = State) ->
    case Lease =/= undefined andalso barrel_p2p_leader_lease:is_expired(Now, Lease) of
        true when Status =:= leading -> apply_decision(step_down, Context, State);
        true -> evaluate(Context, State#state{lease = undefined});
        false -> stand(barrel_p2p_leader_standing:yields(State#state.standing, others(Context)), Context, State)
    end.

stand(true, Context, #state{own = Own} = State) ->
    request(Context, release(Context, State#state{own = Own#{yielded => true}, awaiting = undefined}));
stand(false, Context, #state{own = Own} = State) ->
    Standing = State#state{own = maps:remove(yielded, Own)},
    apply_decision(decide(Context, Standing), Context, Standing).

decide(#{joining := true, options := Options}, _State) when not is_map_key(defect, Options); map_get(defect, Options) =/= no_joining ->
    follow;
decide(#{options := #{defect := office_ignored}} = Context, #state{own = Own}) ->
    case {barrel_p2p_leader_election:decide(Own#{status := waiting}, [Other#{status := waiting} || Other <- others(Context)]), Own} of
        {take_office, #{status := leading}} -> stay;
        {follow, #{status := leading}} -> step_down;
        {Decision, _} -> Decision
    end;
decide(#{options := #{defect := never_steps_down}}, #state{own = #{status := leading}}) ->
    stay;
decide(Context, #state{own = Own}) ->
    barrel_p2p_leader_election:decide(Own, others(Context)).

apply_decision(follow, Context, State) ->
    release(Context, State#state{awaiting = undefined, standing = undefined});
apply_decision(stay, _Context, #state{lease = undefined} = State) ->
    State;
apply_decision(stay, Context, State) ->
    request(Context, State);
apply_decision(step_down, Context, #state{own = Own} = State) ->
    evaluate(Context, release(Context, output({note, revoked}, State#state{own = Own#{status := waiting}})));
apply_decision({await, _, _} = Decision, #{now := Now} = Context, #state{awaiting = undefined} = State) ->
    apply_decision(Decision, Context, State#state{awaiting = Now});
apply_decision({await, _, Ms}, #{now := Now} = Context, #state{awaiting = Since} = State) when Now < Since + Ms ->
    output({timer, Since + Ms}, release(Context, State));
apply_decision({await, _, _}, Context, State) ->
    campaign(Context, State);
apply_decision(Decision, Context, State) when Decision =:= take_office; Decision =:= raise_fence ->
    campaign(Context, State#state{awaiting = undefined}).

campaign(#{disk := Stored} = Context, #state{own = #{quorum := none, fence := Own}} = State) ->
    Fence = next_fence(max(Own, Stored), Context),
    take_office(Fence, output({disk, Fence}, State));
campaign(#{now := Now} = Context, #state{lease = undefined} = State) ->
    request(Context, State#state{lease = barrel_p2p_leader_lease:new(erlang:unique_integer([monotonic])), next_request = Now});
campaign(Context, State) ->
    request(Context, State).

apply_outcome(none, _Context, State) ->
    State;
apply_outcome({learned, Highest}, #{now := Now} = Context, #state{lease = Lease} = State) ->
    evaluate(Context, State#state{lease = barrel_p2p_leader_lease:propose(next_fence(Highest, Context), Lease), standing = undefined, next_request = Now});
apply_outcome({acquired, Fence}, Context, State) ->
    evaluate(Context, apply_outcome(renewed, Context, take_office(Fence, State)));
apply_outcome(renewed, #{clock := Clock}, #state{lease = Lease} = State) ->
    output({note, {valid_until, trace_replay:to_true_time(barrel_p2p_leader_lease:expiry(Lease), Clock)}}, State).

take_office(Fence, #state{own = Own} = State) ->
    output({note, {elected, Fence}}, State#state{own = Own#{status := leading, fence := Fence}, awaiting = undefined, standing = undefined}).

next_fence(Highest, #{wall := Wall} = Context) ->
    lists:max([barrel_p2p_hlc:pack({hlc, Wall, 0}), Highest + 1, barrel_p2p_leader_election:highest_fence(others(Context)) + 1]).

request(#{now := Now} = Context, #state{id = Id, lease = Lease, next_request = Next} = State) when Now >= Next ->
    Requests = [{request, Id, barrel_p2p_leader_lease:request(Now, Lease)} || Lease =/= undefined],
    evaluate(Context, probe(Context, send_each(Requests, Context, State#state{next_request = Now + ?REQUEST_MS})));
request(_Context, #state{lease = undefined, next_request = Next} = State) ->
    output({timer, Next}, State);
request(_Context, #state{lease = Lease, next_request = Next} = State) ->
    output({timer, min(Next, barrel_p2p_leader_lease:expiry(Lease))}, State).

probe(_Context, #state{own = #{status := leading}} = State) ->
    State;
probe(Context, #state{standing = undefined} = State) ->
    probe(Context, State#state{standing = barrel_p2p_leader_standing:new(erlang:unique_integer([monotonic]))});
probe(Context, #state{standing = Before} = State) ->
    {Probes, Standing} = barrel_p2p_leader_standing:next_round(Before),
    send_each([{probe, Probe} || Probe <- Probes], Context, State#state{standing = Standing}).

send_each(Messages, Context, State) ->
    lists:foldl(fun(Message, Acc) -> send_all(Message, Context, Acc) end, State, Messages).

release(_Context, #state{lease = undefined} = State) ->
    State;
release(Context, #state{id = Id, lease = Lease} = State) ->
    send_all({release, Id, barrel_p2p_leader_lease:attempt(Lease)}, Context, State#state{lease = undefined}).

send_all(Message, #{node := Node, others := Others, options := Options}, State) ->
    Grantors = maps:get(grantors, Options, lists:sort([Node | maps:keys(Others)])),
    lists:foldl(fun(To, Acc) -> output({send, To, Message}, Acc) end, State, Grantors).

others(#{others := Others}) ->
    [Other || #{} = Other <- maps:values(Others)].

output(Output, #state{outputs = Outputs} = State) ->
    State#state{outputs = [Output | Outputs]}.
