%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The invariants of the application soak, as functions of its records. Pure.
-module(barrel_p2p_soak_judge).

-export([verdicts/3, is_settled/2, is_expected/2, conditions/0, counts/1, follow_children/1, tally/1]).

-export_type([kind/0]).

-type kind() :: orderly | entities | kills | all.
-type records() :: [barrel_p2p_soak_records:entry()].
-type counters() :: [barrel_p2p_soak_records:counter()].

-define(MIN_HANDOVERS, 10).

%% @doc Judges a run. Only orderly events promise answers, exact counts, one child at a time and all messages.
-spec verdicts(kind(), counters(), records()) -> [barrel_p2p_soak_check:verdict()].
verdicts(kills, Counters, Records) ->
    Events = [Event || {_, _, {event, Event}} <- Records],
    Failures = [{Node, What} || {_, Node, {failed, What}} <- Records],
    Launches = [Node || {_, Node, {launched, _}} <- Records],
    [
        {deploy_steps, count(Events, "events"), Failures},
        {no_halt, count(Launches, "VMs"), halted_nodes(Launches, Records)}
        | settled(Counters, Records)
    ];
verdicts(entities, Counters, Records) ->
    verdicts(kills, Counters, Records) ++ judge_answers(Records);
verdicts(all, Counters, Records) ->
    Missing = conditions() -- [Name || {_, _, {condition, Name, _}} <- Records],
    Handovers = handovers(Records),
    [
        {conditions, count(conditions(), "conditions"), Missing},
        {handovers, count(Handovers, "handovers"), check_handovers(length(Handovers))}
        | verdicts(kills, Counters, Records)
    ];
verdicts(orderly, Counters, Records) ->
    Messages = group([{{Listener, Sender}, Number} || {_, _, {received, Listener, Sender, Number}} <- Records]),
    verdicts(all, Counters, Records) ++ judge_answers(Records) ++
        [
            {counters, count(Counters, "counters"), lists:append([wrong_counts(Counter, Records) || Counter <- Counters])},
            {succession, count([x || {_, _, {starting, _, _}} <- Records], "starts"), element(2, follow_children(Records))},
            {publications, count(lists:append(maps:values(Messages)), "messages"), [
                {Pair, Gap} || {Pair, Numbers} <- maps:to_list(Messages), Gap <- gaps(Numbers)
            ]}
        ].

judge_answers(Records) ->
    Calls = [Call || {_, _, Fact} = Call <- Records, is_healthy_call(Fact)],
    Failed = [Call || {_, _, {called, _, _, {failed, _}}} = Call <- Calls],
    Refused = [Set || {_, _, {set, _, _, {error, _}}} = Set <- Records],
    Drains = [{Node, maps:remove(last_copies, Open)} || {_, _, {drained, Node, Open}} <- Records],
    Unclean = [Drain || {_, Open} = Drain <- Drains, Open =/= #{calls => [], streams => []}],
    [{healthy_calls, count(Calls, "calls"), Failed ++ Refused}, {drains, count(Drains, "drains"), Unclean}].

%% @doc Returns the conditions that must occur in every run of the kinds `orderly' and `all'.
-spec conditions() -> [atom()].
conditions() ->
    [burst_call, long_call, large_state, nested_call, bad_job, start_together] ++
        barrel_p2p_soak_bad_counter:faults().

%% @doc Whether an error in a log is a planned crash, or the report of a state that a fault has lost.
-spec is_expected(kind(), {File :: term(), Report :: iodata()}) -> boolean().
is_expected(Kind, {_File, Report}) when Kind =:= orderly; Kind =:= entities ->
    re:run(Report, "reason: bad_job|planned_crash") =/= nomatch;
is_expected(kills, {_File, Report} = Error) ->
    is_expected(orderly, Error) orelse re:run(Report, "the state of a child is lost") =/= nomatch;
is_expected(all, {_File, Report} = Error) ->
    %% after a network partition or a pause, two nodes have run the same entity
    Patterns = [
        "cause: unread_write",
        "{save_failed, ?(conflict|superseded)}",
        "a cast to an entity has failed.*reason: interrupted",
        %% this report is cut before its reason, which the crash report repeats
        "Last message in was {{barrel_p2p_entity,map,"
    ],
    is_expected(kills, Error) orelse re:run(Report, lists:join("|", Patterns)) =/= nomatch.

check_handovers(Count) when Count < ?MIN_HANDOVERS -> [{only, Count}];
check_handovers(_Count) -> [].

%% Each VM was ended by the driver, or runs at the end.
halted_nodes(Launches, Records) ->
    Ended = [Node || {_, _, {ended, Node}} <- Records],
    Running = lists:last([Nodes || {_, _, {running, Nodes}} <- Records]),
    Launches -- (Ended ++ Running).

is_healthy_call({called, _, _, {failed, {shutdown, bad_version}}}) -> false;
is_healthy_call({called, Counter, _, _}) -> barrel_p2p_soak_counter:is_healthy(Counter);
is_healthy_call(_Fact) -> false.

%% @doc Whether the invariants hold that may need time after the last event.
-spec is_settled(counters(), records()) -> boolean().
is_settled(Counters, Records) ->
    lists:all(fun({_, _, Broken}) -> Broken =:= [] end, settled(Counters, Records)).

%% A run that a failed step has ended does not settle.
settled(Counters, Records) ->
    case lists:dropwhile(fun(Record) -> not is_settling(Record) end, Records) of
        [{_, _, {settling, Nodes}} | Later] -> settled(Counters, Records, Nodes, Later);
        [] -> []
    end.

settled(Counters, Records, Nodes, Later) ->
    %% a job is acknowledged when it is on the disk of one node
    Losses = maps:from_list([{Node, Ms} || {Ms, _, {lost_disk, Node}} <- Records]),
    Jobs = [
        {Key, Due}
     || {Ms, Node, {set, Key, Due, ok}} <- Records, Due =:= recurring orelse Ms > maps:get(Node, Losses, 0)
    ],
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

%% The answers to the increments are 1 to N, and the counter ends at N. A counter that was
%% never read breaks `one_child' or `deploy_steps'.
wrong_counts(Counter, Records) ->
    Answers = lists:sort([Count || {_, _, {called, Of, _, {ok, Count}}} <- Records, Of =:= Counter]),
    Last = lists:last([none | [Count || {_, _, {read, Of, {ok, Count, _}}} <- Records, Of =:= Counter]]),
    Acknowledged = length(Answers),
    case gaps([0 | Answers]) of
        [] when Last =:= Acknowledged; Last =:= none -> [];
        Gaps -> [{Counter, {acknowledged, Acknowledged}, {count, Last}, lists:sublist(Gaps, 3)}]
    end.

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
    Waits = [{call, Ms - Began} || {Ms, _, {called, _, Began, {ok, _}}} <- Records],
    Times = group(Waits ++ [{Step, Ms} || {_, _, {took, Step, _, Ms}} <- Records]),
    [
        {"events", tally([element(1, Event) || {_, _, {event, Event}} <- Records])},
        {"conditions", tally([Name || {_, _, {condition, Name, _}} <- Records])},
        {"handovers under calls", tally([kind_of(Counter) || Counter <- handovers(Records)])},
        {"calls", tally([outcome(Answer) || {_, _, {called, _, _, Answer}} <- Records])},
        {"jobs", tally([set || {_, _, {set, _, _, ok}} <- Records] ++ [element(1, Key) || {_, _, {ran, Key}} <- Records])},
        {"longest, ms", lists:sort([{Step, lists:max(All)} || {Step, All} <- maps:to_list(Times)])}
    ].

%% @doc Counts how often each term occurs.
-spec tally([Term]) -> [{Term, pos_integer()}].
tally(Terms) ->
    lists:sort([{Term, length(All)} || {Term, All} <- maps:to_list(group([{Term, x} || Term <- Terms]))]).

kind_of(singleton) -> singleton;
kind_of(_Partition) -> partitions.

outcome({ok, _}) -> ok;
outcome({failed, {nodedown, _}}) -> nodedown;
outcome({failed, {shutdown, Reason}}) -> Reason;
outcome({failed, Reason}) -> Reason.

group(Pairs) ->
    maps:groups_from_list(fun({Key, _}) -> Key end, fun({_, Value}) -> Value end, Pairs).

count(List, What) ->
    [integer_to_list(length(List)), " ", What].
