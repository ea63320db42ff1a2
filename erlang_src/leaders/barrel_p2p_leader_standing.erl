%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Whether a candidate that waits for a lease stands or <em>yields</em> to the others. Pure.
%%%
%%% Only the candidate that ranks first asks for a lease. If it reaches too few nodes, it must yield, or none would lead.
%%% Missing grants do not show that, because a node that is silent or has leased the name does not answer. So each round
%%% of requests has a probe, which all nodes answer. Rounds are counted, and not time, so that a pause makes no
%%% candidate yield.
%%%
%%% A leader whose lease has expired may be unable to hear the voters, and its requests would keep their grants from
%%% a successor. So it asks again only after a quorum has answered a probe, as with the pre-vote of Raft.
-module(barrel_p2p_leader_standing).

%% API
-export([new/1, after_expiry/1, next_round/1, handle_answer/3, yields/2, may_ask/1]).

-export_type([standing/0]).

-record(standing, {
    attempt :: integer(),
    round = 0 :: non_neg_integer(),
    %% the last round whose probe a quorum has answered, and the last that each node has
    reached = 1 :: pos_integer(),
    answered = #{} :: #{barrel_p2p_quorum:vote() => pos_integer()},
    phase = asking :: pre_vote | asking
}).

-opaque standing() :: #standing{}.

%% A round lasts a second.
-define(ROUNDS, 3).

%% @doc Returns the state of a candidate that begins to ask. `Attempt' must differ from that of each lease.
-spec new(Attempt :: integer()) -> standing().
new(Attempt) ->
    #standing{attempt = Attempt}.

%% @doc Like {@link new/1}, for a leader whose lease has expired. Its next round has a probe.
-spec after_expiry(Attempt :: integer()) -> standing().
after_expiry(Attempt) ->
    #standing{attempt = Attempt, round = 1, phase = pre_vote}.

%% @doc Whether the candidate may request a lease.
-spec may_ask(standing() | undefined) -> boolean().
may_ask(#standing{phase = pre_vote}) -> false;
may_ask(_Standing) -> true.

%% @doc Begins a round, and returns its probes. The first has none, because most elections end in it.
-spec next_round(standing()) -> {[barrel_p2p_leader_lease:request()], standing()}.
next_round(#standing{attempt = Attempt, round = Round} = Standing) ->
    {[{Attempt, renew, Round + 1} || Round > 0], Standing#standing{round = Round + 1}}.

%% @doc Counts the answer to a probe. Ignores all other terms.
-spec handle_answer(barrel_p2p_leader_lease:grant() | term(), barrel_p2p_quorum:quorum(), standing()) -> standing().
handle_answer({Vote, {Attempt, renew, Round}, _}, Quorum, #standing{attempt = Attempt} = Standing) when
    is_integer(Round), Round > Standing#standing.reached, Round =< Standing#standing.round
->
    case barrel_p2p_quorum:is_vote(Vote) of
        true -> count_answer(Vote, Round, Quorum, Standing);
        false -> Standing
    end;
handle_answer(_Other, _Quorum, Standing) ->
    Standing.

count_answer(Vote, Round, Quorum, #standing{answered = Before} = Standing) ->
    Answered = maps:update_with(Vote, fun(Known) -> max(Known, Round) end, Round, Before),
    case barrel_p2p_quorum:find_latest(Answered, Quorum) of
        {ok, Common} ->
            Later = maps:filter(fun(_Vote, Known) -> Known > Common end, Answered),
            Standing#standing{reached = Common, answered = Later, phase = asking};
        error ->
            Standing#standing{answered = Answered}
    end.

%% @doc Whether the candidate yields: it has not reached a quorum for three rounds, and another one with a quorum stands.
-spec yields(standing() | undefined, Others :: [barrel_p2p_leader_election:candidate()]) -> boolean().
yields(#standing{round = Round, reached = Reached}, Others) when Round - Reached >= ?ROUNDS ->
    lists:any(fun is_standing/1, Others);
yields(_Standing, _Others) ->
    false.

is_standing(#{yielded := true}) -> false;
is_standing(#{status := Status, quorum := Quorum}) -> Status =/= stopping andalso Quorum =/= none.
