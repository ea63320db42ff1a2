%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The invariants of the application soak, as functions of its records. Pure.
-module(barrel_p2p_soak_judge).

-export([verdicts/3, is_settled/2, counts/1, follow_children/1]).

-type records() :: [barrel_p2p_soak_records:record()].
-type counters() :: [barrel_p2p_soak_records:counter()].

-define(MIN_HANDOVERS, 10).

%% @doc Judges a run. Only orderly events promise answers, exact counts, one child at a time and all messages.
-spec verdicts(orderly | all, counters(), records()) -> [barrel_p2p_soak_check:verdict()].
verdicts(all, Counters, Records) ->
    Handovers = length(handovers(Records)),
    [
        {deploy_steps, count([x || {_, _, {event, _}} <- Records], "events"), [{Node, What} || {_, Node, {failed, What}} <- Records]},
        {handovers, [integer_to_list(Handovers), " handovers"], [{only, Handovers} || Handovers < ?MIN_HANDOVERS]}
        | settled(Counters, Records)
    ];
verdicts(orderly, Counters, Records) ->
    Calls = [Call || {_, _, {called, Counter, _, _}} = Call <- Records, barrel_p2p_soak_counter:is_healthy(Counter)],
    Failed = [Call || {_, _, {called, _, _, {failed, _}}} = Call <- Calls] ++ [Set || {_, _, {set, _, _, {error, _}}} = Set <- Records],
    Messages = group([{{Listener, Sender}, Number} || {_, _, {received, Listener, Sender, Number}} <- Records]),
    verdicts(all, Counters, Records) ++
        [
            {healthy_calls, count(Calls, "calls"), Failed},
            {counters, count(Counters, "counters"), lists:append([wrong_counts(Counter, Records) || Counter <- Counters])},
            {succession, count([x || {_, _, {starting, _, _}} <- Records], "starts"), element(2, follow_children(Records))},
            {publications, count(lists:append(maps:values(Messages)), "messages"), [
                {Pair, Gap} || {Pair, Numbers} <- maps:to_list(Messages), Gap <- gaps(Numbers)
            ]}
        ].

%% @doc Whether the invariants hold that may need time after the last event.
-spec is_settled(counters(), records()) -> boolean().
is_settled(Counters, Records) ->
    lists:all(fun({_, _, Broken}) -> Broken =:= [] end, settled(Counters, Records)).

settled(Counters, Records) ->
    {_, [{_, _, {settling, Nodes}} | Later]} = lists:splitwith(fun(Record) -> not is_settling(Record) end, Records),
    Jobs = [{Key, Due} || {_, _, {set, Key, Due, ok}} <- Records],
    [Runs, LaterRuns] = [group([{Key, Ms} || {Ms, _, {ran, Key}} <- Part]) || Part <- [Records, Later]],
    {Children, _} = follow_children(Records),
    Reads = maps:from_list([{{Node, Counter}, Answer} || {_, Node, {read, Counter, Answer}} <- Later]),
    Members = maps:from_list([{Node, Seen} || {_, Node, {members, Seen}} <- Later]),
    [
        {jobs, count(Jobs, "jobs"), [{Why, Key} || {Key, Due} <- Jobs, Why <- job_faults(Key, Due, Runs, LaterRuns)]},
        {one_child, count(Counters, "counters"), [
            {Counter, {running, Running}, {answers, Answers}}
         || Counter <- Counters,
            Running <- [[Pid || {Pid, {Of, _}} <- maps:to_list(Children), Of =:= Counter]],
            Answers <- [lists:usort([answering(maps:get({Node, Counter}, Reads, none)) || Node <- Nodes])],
            length(Running) =/= 1 orelse Answers =/= Running
        ]},
        {group, count(Nodes, "nodes"), [{Node, Seen} || Node <- Nodes, Seen <- [maps:get(Node, Members, none)], Seen =/= lists:sort(Nodes)]}
    ].

is_settling({_, _, {settling, _}}) -> true;
is_settling(_) -> false.

answering({ok, _Count, Pid}) -> Pid;
answering(Failed) -> Failed.

job_faults(Key, recurring, _Runs, LaterRuns) -> [stopped_recurring || length(maps:get(Key, LaterRuns, [])) < 2];
job_faults(Key, Due, Runs, _LaterRuns) when is_map_key(Key, Runs) -> [early || lists:min(map_get(Key, Runs)) < Due];
job_faults(_Key, _Due, _Runs, _LaterRuns) -> [never_ran].

%% The answers to the increments are 1 to N, and the counter ends at N.
wrong_counts(Counter, Records) ->
    Answers = lists:sort([Count || {_, _, {called, Of, _, {ok, Count}}} <- Records, Of =:= Counter]),
    Last = lists:last([none | [Count || {_, _, {read, Of, {ok, Count, _}}} <- Records, Of =:= Counter]]),
    Gaps = gaps([0 | Answers]),
    [{Counter, {acknowledged, length(Answers)}, {count, Last}, lists:sublist(Gaps, 3)} || Last =/= length(Answers) orelse Gaps =/= []].

gaps(Numbers) ->
    [{A, followed_by, B} || {A, B} <- lists:zip(lists:droplast(Numbers), tl(Numbers)), B =/= A + 1].

%% @doc Returns the children that still run, and the starts beside another child of the same counter.
-spec follow_children(records()) -> {#{pid() => {barrel_p2p_soak_records:counter(), node()}}, Overlaps :: [term()]}.
follow_children(Records) ->
    lists:foldl(fun follow_child/2, {#{}, []}, Records).

follow_child({Ms, Node, {starting, Counter, Pid}}, {Running, Overlaps}) ->
    Beside = [{Ms, Counter, Node, beside, Other} || {Of, Other} <- maps:values(Running), Of =:= Counter],
    {Running#{Pid => {Counter, Node}}, Overlaps ++ Beside};
follow_child({_, _, {stopped, _, Pid}}, {Running, Overlaps}) ->
    {maps:remove(Pid, Running), Overlaps};
follow_child({_, _, {ended, Node}}, {Running, Overlaps}) ->
    {maps:filter(fun(_, {_, On}) -> On =/= Node end, Running), Overlaps};
follow_child(_Record, Acc) ->
    Acc.

%% The counter of each start on another node than the previous one, for which a successful call has waited.
handovers(Records) ->
    Starts = group([{Counter, {Ms, Node}} || {Ms, Node, {started, Counter, _}} <- Records]),
    Calls = group([{Counter, {Began, Ms}} || {Ms, _, {called, Counter, Began, {ok, _}}} <- Records]),
    [
        Counter
     || {Counter, All} <- maps:to_list(Starts),
        {{_, From}, {Ms, To}} <- lists:zip(lists:droplast(All), tl(All)),
        From =/= To,
        lists:any(fun({Began, Ended}) -> Began =< Ms andalso Ms =< Ended end, maps:get(Counter, Calls, []))
    ].

%% @doc Returns the figures of a run.
-spec counts(records()) -> [{Label :: string(), [{term(), integer()}]}].
counts(Records) ->
    Tally = fun(Terms) -> lists:sort([{Term, length(All)} || {Term, All} <- maps:to_list(group([{Term, x} || Term <- Terms]))]) end,
    Waits = [{call, Ms - Began} || {Ms, _, {called, _, Began, {ok, _}}} <- Records],
    Times = group(Waits ++ [{Step, Ms} || {_, _, {took, Step, _, Ms}} <- Records]),
    [
        {"events", Tally([element(1, Event) || {_, _, {event, Event}} <- Records])},
        {"handovers under calls", Tally([hd([singleton || Counter =:= singleton] ++ [partitions]) || Counter <- handovers(Records)])},
        {"calls", Tally([outcome(Answer) || {_, _, {called, _, _, Answer}} <- Records])},
        {"jobs", Tally([set || {_, _, {set, _, _, ok}} <- Records] ++ [element(1, Key) || {_, _, {ran, Key}} <- Records])},
        {"longest, ms", lists:sort([{Step, lists:max(All)} || {Step, All} <- maps:to_list(Times)])}
    ].

outcome({ok, _}) -> ok;
outcome({failed, {nodedown, _}}) -> nodedown;
outcome({failed, {shutdown, crashed}}) -> crashed;
outcome({failed, Reason}) -> Reason.

group(Pairs) ->
    maps:groups_from_list(fun({Key, _}) -> Key end, fun({_, Value}) -> Value end, Pairs).

count(List, What) ->
    [integer_to_list(length(List)), " ", What].
