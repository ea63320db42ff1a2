%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc A node waits until it reaches a working node, all contacts of a new cluster, or a quorum of the
%%% newest voters, as {@link check_voters} describes. It never works without its token, its directory or an
%%% address for its contacts. When its side has what it needs, it becomes ready in time and without an operator.
%%% Nor does a quorum need one.
-module(check_starts).

%% Rule
-export([verdicts/1, probes/0]).

-include("check.hrl").

-import(check_history, [verdict/4]).

-define(START_MS, 45000).
%% A node that does not wait would be ready after this time.
-define(WAITED_MS, 15000).

-spec probes() -> [check_history:kind()].
probes() ->
    Problems = [
        founds_too_early, cold_start_too_early, second_cluster, works_alone, late_start, needs_operator
    ],
    [{voters, needs_operator} | [{node, Problem} || Problem <- Problems]].

-spec verdicts(check_history:history()) -> check_history:verdicts().
verdicts(#history{entries = Entries, lives = Lives, episodes = Episodes, ended = End} = History) ->
    [
        [[judge_wait(Life, End, History), judge_delay(Life, End, History)] || Life <- Lives],
        [judge_operator(Entry, History) || {_, _, {saw, _, _, _}} = Entry <- Entries],
        [{held, {Subject, needs_operator}} || _Episode <- Episodes, Subject <- [node, voters]]
    ].

judge_wait(#life{host = Host, from = From, ready = Ready, to = Exit} = Life, End, History) ->
    Until = lists:min([Ready, Exit - 1, End]),
    case check_phases:sides(Host, From, Until, History) of
        [] ->
            judge_set_up(Life, History);
        Sides ->
            Waits = check_phases:stretches(fun(#side{start = Start}) -> Start =:= none end, Host, History),
            IsEarly =
                Ready < ?FOR_EVER andalso lists:all(fun(#side{start = Start}) -> Start =:= none end, Sides),
            IsTested = IsEarly orelse check_periods:covers(Waits, From, From + ?WAITED_MS),
            [verdict({node, name_wait(Life, History)}, not IsEarly, Until, #{host => Host}) || IsTested]
    end.

name_wait(#life{from = From}, #history{lives = Lives}) ->
    Earlier = [Life || #life{ready = Ready} = Life <- Lives, Ready < From],
    case {Earlier, [Life || #life{to = Exit} = Life <- Earlier, Exit > From]} of
        {[], _} -> founds_too_early;
        {_, []} -> cold_start_too_early;
        _ -> second_cluster
    end.

%% The only contact is a cluster of its own.
judge_set_up(
    #life{host = Host, from = From, ready = Ready}, #history{plan = #{contacts := Contacts}} = History
) ->
    case Contacts =:= 1 andalso check_timeline:had([no_token], [Host], From, From, History) of
        true -> [];
        false -> verdict({node, works_alone}, Ready =:= ?FOR_EVER, min(From, Ready), #{host => Host})
    end.

judge_delay(#life{host = Host, from = From, ready = Ready} = Life, End, History) ->
    Until = lists:min([Life#life.leaves, Life#life.to, End]),
    Able = check_phases:stretches(fun(Side) -> can_start(Side, History) end, Host, History),
    Settled = check_periods:intersect(Able, check_duty:periods(member, Host, in_failover, History)),
    Hindered = check_timeline:find(
        [full_disk, disk_trial, bad_version, pause, skip], [Host], From, Until, History
    ),
    Periods = check_periods:subtract(
        check_periods:intersect(Settled, [{From, Until}]), [{F#fault.from, F#fault.to} || F <- Hindered]
    ),
    Limits = [
        {Start + check_duty:allow(?START_MS, Host, Start, Stop, History), Stop}
     || {Start, Stop} <- Periods
    ],
    case [Deadline || {Deadline, Stop} <- Limits, Deadline < Stop] of
        [First | _] -> verdict({node, late_start}, Ready =< First, First, #{host => Host, ready => Ready});
        [] -> []
    end.

%% A Raft server is ready when it has caught up with its group.
can_start(#side{start = Start, servers = Servers}, History) ->
    Start =:= certain andalso (Servers =/= none orelse not check_history:has(raft_entities, History)).

judge_operator({Ms, Host, {saw, ready_after_repair, Began, Answer}}, History) when Answer =/= {ok, ok} ->
    case check_phases:side_at(Host, Began - 1, History) of
        #side{start = Start} when Start =/= certain -> [];
        _ -> verdict({node, needs_operator}, false, Ms, #{host => Host, ready => Answer})
    end;
judge_operator({Ms, Host, {saw, quorum_after_repair, Began, {ok, false}}}, History) ->
    case check_duty:is_owed(voters, Host, Began - 1, Began - 1, History) of
        true -> verdict({voters, needs_operator}, false, Ms, #{host => Host});
        false -> []
    end;
judge_operator({Ms, Host, {saw, ready_after_force, _, Answer}}, _History) ->
    verdict({node, never_ready}, Answer =:= {ok, ok}, Ms, #{host => Host, ready => Answer});
judge_operator(_Entry, _History) ->
    [].
