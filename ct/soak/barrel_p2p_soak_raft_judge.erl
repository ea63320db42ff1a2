%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Judges the records of the Raft soak. The functions are pure.
%%%
%%% The record `must_serve' is a window: each call that begins in it, on one of its nodes, must succeed.
%%% Any other call may fail, and its number may then be in the list or not.
-module(barrel_p2p_soak_raft_judge).

-export([verdicts/2, control_verdicts/2, counts/1]).

-type records() :: [barrel_p2p_soak_records:entry()].
-type key() :: barrel_p2p_soak_raft_entity:key().

-record(call, {
    node :: node(),
    key :: key(),
    number :: pos_integer(),
    began :: integer(),
    %% `none' if the caller was killed
    answer :: {ok, Position :: pos_integer()} | {failed, term()} | none
}).

-spec verdicts([key()], records()) -> [barrel_p2p_soak_check:verdict()].
verdicts(Keys, Records) ->
    Calls = calls(Records),
    Lists = maps:from_list([{Key, Numbers} || {_, _, {numbers, Key, {ok, Numbers}}} <- Records]),
    Events = [Event || {_, _, {event, Event}} <- Records],
    {Deploys, Faults} = lists:partition(fun is_deploy/1, windows(Records)),
    Drains = [{Node, Open} || {_, _, {drained, Node, Open}} <- Records],
    Unclean = [Drain || {_, Open} = Drain <- Drains, Open =/= #{calls => [], streams => []}],
    [
        {recoveries, count(Events, "events"), [Why || {_, _, {failed, Why}} <- Records]},
        {entity_reads, count(Keys, "keys"), Keys -- maps:keys(Lists)},
        {drains, count(Drains, "drains"), Unclean},
        judge_windows(majority_calls, Faults, Calls),
        judge_windows(deploy_calls, Deploys, Calls)
        | judge_lists(Lists, Calls)
    ].

%% @doc The verdicts for a store that loses updates. They hold only if {@link verdicts/2} finds a loss.
-spec control_verdicts([key()], records()) -> [barrel_p2p_soak_check:verdict()].
control_verdicts(Keys, Records) ->
    Verdicts = verdicts(Keys, Records),
    Losses =
        case lists:keyfind(kept_numbers, 1, Verdicts) of
            {_, Checked, []} -> {found_losses, Checked, [nothing_lost]};
            {_, Checked, Lost} -> {found_losses, [count(Lost, "of "), Checked], []}
        end,
    [lists:keyfind(recoveries, 1, Verdicts), lists:keyfind(entity_reads, 1, Verdicts), Losses].

%% @doc Returns how the calls have ended, and for each fault how long after it the last call began
%% that failed on the majority.
-spec counts(records()) -> [{Label :: string(), [{term(), non_neg_integer()}]}].
counts(Records) ->
    Calls = calls(Records),
    ByOutcome = maps:groups_from_list(fun(#call{answer = Answer}) -> outcome(Answer) end, Calls),
    Outcomes = [{Outcome, length(Group)} || {Outcome, Group} <- maps:to_list(ByOutcome)],
    Outages = [measure_outage(Window, Calls) || Window <- windows(Records), not is_deploy(Window)],
    [{"calls", lists:sort(Outcomes)}, {"last failure, ms", Outages}].

outcome({ok, _Position}) -> acknowledged;
outcome(none) -> caller_killed;
outcome({failed, {start_failed, {load_failed, Why}}}) -> {load_failed, tag(Why)};
outcome({failed, {save_failed, Why}}) -> {save_failed, tag(Why)};
outcome({failed, Reason}) -> tag(Reason).

tag(Reason) when is_tuple(Reason) -> element(1, Reason);
tag(Reason) -> Reason.

measure_outage(#{event := Event, began := Began} = Window, Calls) ->
    Since = calls_in(Window#{from := Began}, Calls),
    Failures = [Call#call.began || Call <- Since, not is_acknowledged(Call)],
    {Event, lists:max([Began | Failures]) - Began}.

calls(Records) ->
    Answers = maps:from_list([{N, Answer} || {_, _, {appended, _, N, Answer}} <- Records]),
    [
        #call{node = Node, key = Key, number = N, began = Ms, answer = maps:get(N, Answers, none)}
     || {Ms, Node, {appending, Key, N}} <- Records
    ].

%% A key that could not be read is a violation of its own, and no loss.
judge_lists(Lists, Calls) ->
    Stored = [
        {{Key, Number}, Position}
     || {Key, Numbers} <- maps:to_list(Lists), {Position, Number} <- lists:enumerate(Numbers)
    ],
    Positions = maps:from_list(Stored),
    Entries = [Entry || {Entry, _} <- Stored],
    Acknowledged = [Call || Call <- Calls, is_acknowledged(Call), is_map_key(Call#call.key, Lists)],
    {Kept, Lost} = lists:partition(fun(Call) -> is_map_key(entry(Call), Positions) end, Acknowledged),
    Moved = [Call || Call <- Kept, Call#call.answer =/= {ok, map_get(entry(Call), Positions)}],
    Possible = [entry(Call) || Call <- Calls, may_have_run(Call#call.answer)],
    [
        {kept_numbers, count(Acknowledged, "numbers"), lists:map(fun describe/1, Lost)},
        {number_positions, count(Kept, "numbers"), lists:map(fun describe/1, Moved)},
        {doubled_updates, count(Entries, "numbers"), Entries -- maps:keys(Positions)},
        {stray_numbers, count(Entries, "numbers"), maps:keys(Positions) -- Possible}
    ].

entry(#call{key = Key, number = Number}) ->
    {Key, Number}.

may_have_run({failed, Reason}) -> not lists:member(tag(Reason), [noproc, overloaded, start_failed]);
may_have_run(_Answer) -> true.

is_acknowledged(#call{answer = {ok, _}}) -> true;
is_acknowledged(#call{}) -> false.

windows(Records) ->
    [Window || {_, _, {must_serve, Window}} <- Records].

is_deploy(#{event := Event}) ->
    Event =:= deploy.

judge_windows(Invariant, Windows, Calls) ->
    Checked = lists:append([calls_in(Window, Calls) || Window <- Windows]),
    Broken = lists:append([judge_window(Window, Calls) || Window <- Windows]),
    {Invariant, count(Checked, "calls"), Broken}.

judge_window(#{event := Event, nodes := Nodes} = Window, AllCalls) ->
    Calls = calls_in(Window, AllCalls),
    Silent = [{Event, {no_calls, Node}} || Node <- Nodes -- [Call#call.node || Call <- Calls]],
    Silent ++ [{Event, describe(Call)} || Call <- Calls, not is_acknowledged(Call)].

calls_in(#{nodes := Nodes, from := From, to := To}, Calls) ->
    [
        Call
     || #call{node = Node, began = Ms} = Call <- Calls, Ms >= From, Ms < To, lists:member(Node, Nodes)
    ].

describe(#call{node = Node, key = Key, number = Number, began = Ms, answer = Answer}) ->
    Began = calendar:system_time_to_rfc3339(Ms, [{unit, millisecond}]),
    #{node => Node, key => Key, number => Number, began => Began, answer => Answer}.

count(List, Unit) ->
    lists:concat([length(List), " ", Unit]).
