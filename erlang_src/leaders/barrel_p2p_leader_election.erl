%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The rules of an election. Pure.
%%%
%%% Each candidate publishes its state and applies {@link decide/2} to the states that it sees. Candidates that see the
%%% same states choose the same winner, so no votes are exchanged.
%%%
%%% The first of these rules that tells two candidates apart decides:
%%% <ol>
%%% <li>A candidate that has yielded, because it reaches no quorum, loses.</li>
%%% <li>A candidate on a draining node loses.</li>
%%% <li>The higher priority wins.</li>
%%% <li>The current leader wins, so that a node that joins does not take the leadership away.</li>
%%% <li>The older candidacy wins.</li>
%%% </ol>
%%% The winner takes office when the former leader has stepped down or is unreachable, or after a time
%%% limit. For a singleton, that limit includes the time that the old child may take to stop.
-module(barrel_p2p_leader_election).

%% API
-export([decide/2, leader/1, sort/1, highest_fence/1, is_candidate/1]).

-export_type([candidate/0, quorum/0, decision/0]).

-type quorum() :: barrel_p2p_leader:quorum().
-type candidate() :: #{
    pid := pid(),
    priority := integer(),
    quorum := quorum(),
    %% when the candidacy began, in microseconds; see since/2
    since := non_neg_integer(),
    %% `stopping': revoked, but its work has not ended yet
    status := waiting | leading | stopping,
    %% of its current or last term
    fence := barrel_p2p_fences:fence(),
    %% the longest time in `stopping'
    stop_ms := timeout(),
    %% its node drains
    draining := boolean(),
    %% a singleton whose tenure decides between two leaders, see barrel_p2p_child_tenure
    tenured => true,
    %% it reaches too few nodes for its quorum, see barrel_p2p_leader_standing
    yielded => boolean(),
    %% its last lease was from a node that had always been the only voter
    alone => boolean(),
    %% a singleton whose node would lead, but waits because the child keeps failing there
    failing => boolean(),
    _ => _
}.
-type decision() ::
    %% for a leader. `raise_fence': it stays, but another candidate has led with a fence that is not lower.
    stay | raise_fence | step_down
    %% for the others. `await': take office when these nodes are done, or after this time.
    | follow | take_office | {await, [node()], Ms :: timeout()}.

%% The time for a former leader to learn of its successor and to publish that it is done.
-define(HANDOVER_MS, 5000).

%% @doc Returns what a candidate must do, given the other candidates that it sees.
-spec decide(Own :: candidate(), Others :: [candidate()]) -> decision().
decide(#{status := stopping}, _Others) ->
    follow;
%% A lease proves that no other candidate of the same voters leads. One that seems to has not published the end
%% of its term yet. If a rival has led with a higher fence, only a new lease gives a fence above that.
decide(#{status := leading, quorum := Quorum, fence := Fence} = Own, Others) when Quorum =/= none ->
    {Rivals, Excluded} = lists:partition(fun(Other) -> is_rival(Own, Other) end, Others),
    Waiting = [Other#{status := waiting} || #{status := Status} = Other <- Excluded, Status =/= stopping],
    IsOutbid = leader(Rivals) =:= error andalso highest_fence(Rivals) >= Fence,
    case is_winner(Own, Rivals ++ Waiting) andalso not IsOutbid of
        true -> stay;
        false -> step_down
    end;
decide(#{status := leading, fence := Fence} = Own, All) ->
    Others = without_contested(Own, All),
    case {is_winner(Own, Others), highest_fence(Others) >= Fence} of
        {true, false} -> stay;
        {true, true} -> raise_fence;
        {false, _} -> step_down
    end;
decide(#{status := waiting} = Own, Others) ->
    case is_winner(Own, Others) andalso [Other || #{status := Status} = Other <- Others, Status =/= waiting] of
        false -> follow;
        [] -> take_office;
        Busy -> {await, [node(Pid) || #{pid := Pid} <- Busy], handover_ms(lists:max([Ms || #{stop_ms := Ms} <- Busy]))}
    end.

%% Whether a candidate can lead in spite of this lease, and no tenure decides between the two.
is_rival(#{tenured := true}, #{tenured := true}) -> false;
is_rival(_Own, #{quorum := none}) -> true;
is_rival(#{alone := true}, _Other) -> true;
is_rival(_Own, #{alone := true}) -> true;
is_rival(_Own, _Other) -> false.

%% Of two leading singletons, the one that loses its tenure resigns. A candidate of lead/2 has none, and needs the rank.
without_contested(Own, Others) ->
    case lists:all(fun(Candidate) -> is_map_key(tenured, Candidate) end, [Own | Others]) of
        true -> [Other || #{status := Status} = Other <- Others, Status =/= leading];
        false -> Others
    end.

handover_ms(infinity) -> infinity;
handover_ms(StopMs) -> StopMs + ?HANDOVER_MS.

%% @doc Returns the candidate in office. Of several it returns the one that will stay.
-spec leader([candidate()]) -> {ok, candidate()} | error.
leader(Candidates) ->
    case [{rank(Candidate), Candidate} || #{status := leading} = Candidate <- Candidates] of
        [] -> error;
        Leaders -> {ok, element(2, lists:max(Leaders))}
    end.

%% @doc Sorts candidates by their rank, the winner first.
-spec sort([candidate()]) -> [candidate()].
sort(Candidates) ->
    lists:sort(fun(First, Second) -> rank(First) >= rank(Second) end, Candidates).

%% @doc Returns the highest fence of the candidates, or 0.
-spec highest_fence([candidate()]) -> barrel_p2p_fences:fence().
highest_fence(Candidates) ->
    lists:max([0 | [Fence || #{fence := Fence} <- Candidates]]).

%% @doc Whether a term of another node is a candidate. Unknown keys are allowed.
-spec is_candidate(term()) -> boolean().
is_candidate(#{
    pid := Pid, priority := Priority, quorum := Quorum, since := Since, status := Status, fence := Fence, stop_ms := StopMs,
    draining := Draining
}) when
    is_pid(Pid), is_integer(Priority), is_boolean(Draining),
    is_integer(Since), Since >= 0, Since < 1 bsl 64,
    (Quorum =:= none orelse Quorum =:= majority orelse is_integer(Quorum) andalso Quorum > 0),
    (Status =:= waiting orelse Status =:= leading orelse Status =:= stopping),
    (StopMs =:= infinity orelse is_integer(StopMs) andalso StopMs >= 0 andalso StopMs < 1 bsl 32)
->
    barrel_p2p_fences:is_fence(Fence);
is_candidate(_) ->
    false.

%% A candidate that is stopping cannot take office. If it outranked the others, none would lead while it hangs.
is_winner(Own, Others) ->
    Rank = rank(Own),
    lists:all(fun(#{status := Status} = Other) -> Status =:= stopping orelse rank(Other) < Rank end, Others).

%% The greatest rank wins.
rank(#{draining := Draining, priority := Priority, status := Status, since := Since, pid := Pid} = Candidate) ->
    {maps:get(yielded, Candidate, false) =/= true, not Draining, Priority, Status =:= leading, -Since, node(Pid)}.
