%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc An acknowledged job or reminder runs, and never early. A refused one does not, nor one
%%% that any node has cancelled.
%%%
%%% It runs within 15 s on each side that must serve and must have it: when it is due, and again after a
%%% run has failed, or its node was killed or cut off. A job waits at most 3 s for a node that has room.
%%% It is lost only with the last disk that had it, and set aside only after three of its VMs have died.
-module(check_jobs).

%% API
-export([may_wait/5, has_room/5]).
%% Rule
-export([verdicts/1, probes/0]).

-include("check.hrl").

-import(check_history, [verdict/4, is_acknowledged/1]).
-import(check_timeline, [had/4, had/5]).

-define(LATE_MS, 15000).
-define(WAIT_MS, 3000).
-define(CONCURRENCY, 10).
%% Three periods of the recurring reminder.
-define(RECUR_MS, 30000).

-record(job, {
    queue :: jobs | reminders,
    request :: #request{},
    write :: #write{},
    due :: integer(),
    runs :: [#run{}],
    cancels :: [#request{}]
}).

-spec probes() -> [check_history:kind()].
probes() ->
    Both = [cancelled_but_ran, early, late, not_repeated, repeated, lost],
    [
        {jobs, Problem}
     || Problem <- [refused_but_ran, waited_beside_room, not_taken_over, innocent_set_aside | Both]
    ] ++
        [{reminders, Problem} || Problem <- [late_on_minority, stopped_recurring | Both]].

-spec verdicts(check_history:history()) -> check_history:verdicts().
verdicts(#history{requests = Requests} = History) ->
    Runs = check_runs:by_key(History),
    Cancellations = [R || #request{action = A} = R <- Requests, A =:= cancel_job orelse A =:= cancel_reminder],
    Cancels = maps:from_list(check_history:group(#request.subject, Cancellations)),
    Jobs = [
        to_job(Request, Runs, Cancels, History)
     || #request{subject = #{work := _}} = Request <- Requests
    ],
    Reminders = [Id || #job{queue = reminders, request = #request{id = Id}} <- Jobs],
    OfQueue = maps:without(Reminders, Runs),
    [[judge_runs(Job, History), judge_duties(Job, OfQueue, History)] || Job <- Jobs].

to_job(
    #request{id = Id, action = Action, subject = #{delay := DelayMs}, began = Began} = Request,
    Runs,
    Cancels,
    History
) ->
    {Queue, Copies} =
        case Action of
            job -> {jobs, count_copies(Request, History)};
            reminder -> {reminders, 1}
        end,
    #job{
        queue = Queue,
        request = Request,
        write = check_spread:to_write(Request, Copies),
        due = Began + DelayMs + clock_lead_ms(Request, History),
        runs = maps:get(Id, Runs, []),
        cancels = maps:get(Id, Cancels, [])
    }.

%% By default a job has two copies, or one on the only voter.
count_copies(#request{host = Host, began = Began, ended = Ended}, #history{plan = Plan} = History) ->
    Sides = check_phases:sides(Host, Began, Ended, History),
    MayBeOnlyVoter = lists:keymember(true, #side.may_have_one_voter, Sides),
    case check_timeline:is_released(Host, Began, History) of
        true -> history_plan:copies(Plan);
        false when MayBeOnlyVoter -> 1;
        false -> 2
    end.

%% A delay counts from the time of the node that adds the job.
clock_lead_ms(#request{host = Host, began = Began}, History) ->
    case had([clock], [Host], Began, Began, History) of
        true -> max(0, round(1000 * check_timeline:clock_error(Host, Began, History)));
        false -> 0
    end.

judge(Problem, Holds, Ms, #job{queue = Queue, request = Request, runs = Runs}) ->
    Details = check_history:describe(Request),
    verdict({Queue, Problem}, Holds, Ms, Details#{runs => check_runs:describe(Runs)}).

%%%===================================================================
%%% What must not run
%%%===================================================================

judge_runs(#job{queue = Queue, request = Request, runs = Runs} = Job, History) ->
    #request{began = Began, subject = #{work := Work}, result = Result} = Request,
    [
        [judge(refused_but_ran, Runs =:= [], Began, Job) || is_refusal(Result)],
        [
            judge(early, Start >= Job#job.due, Start, Job)
         || #run{began = Start} <- Runs, not had([clock], Began, Start, History)
        ],
        [judge_cancel(Cancel, Job, History) || #request{result = ok} = Cancel <- Job#job.cancels],
        [check_runs:judge_repetitions(Queue, Runs, History) || Work =/= recur]
    ].

is_refusal({error, {Reason, _}}) -> not lists:member(Reason, [unconfirmed, disk]);
is_refusal({error, Reason}) -> not lists:member(Reason, [not_listening, not_started]);
is_refusal(_Result) -> false.

judge_cancel(#request{ended = Cancelled} = Cancel, #job{runs = Runs} = Job, History) ->
    Later = [Run || #run{began = Began} = Run <- Runs, Began > Cancelled + ?SPREAD_MS],
    IsIgnored = lists:any(fun(Run) -> must_know_cancel(Run, Cancel, Job, History) end, Later),
    judge(cancelled_but_ran, not IsIgnored, Cancelled, Job).

%% The previous release confirms a cancellation only for a worker with a quorum, and only in memory.
must_know_cancel(#run{host = Host, began = Began}, Cancel, #job{queue = Queue} = Job, History) ->
    #request{host = Canceller, ended = Cancelled} = Cancel,
    #life{version = Version} = check_timeline:life_at(Canceller, Cancelled, History#history.lives),
    IsConfirmed =
        not check_timeline:is_released(Canceller, Cancel#request.began, History) orelse
            (Queue =:= jobs andalso Version =/= client andalso
                not had([kill, token], [Canceller], Cancelled, Cancelled + ?SPREAD_MS, History)),
    not had([clock, forced_start, rivals], (Job#job.request)#request.began, Began, History) andalso
        (IsConfirmed orelse check_spread:has_arrived(check_spread:to_write(Cancel, 1), Host, Began, History)).

%%%===================================================================
%%% What must run
%%%===================================================================

judge_duties(
    #job{request = #request{result = ok, subject = #{work := Work}}, cancels = []} = Job, All, History
) ->
    Occasions =
        case lists:member(Work, [crash, halt, recur]) of
            true -> [];
            false -> list_occasions(Job, History)
        end,
    [
        [judge_occasion(Occasion, Job, All, History) || Occasion <- Occasions],
        judge_outcomes(History#history.episodes, Job, History)
    ];
judge_duties(_Job, _All, _History) ->
    [].

%% Returns the times from which on the job needs a run, unless it has had one. A node whose clock is ahead
%% begins a job before its time, but the other nodes repeat it only then.
list_occasions(#job{request = #request{ended = Added}, due = Due, runs = Runs} = Job, History) ->
    Ends = [{not_repeated, Ended} || #run{result = Result, ended = Ended} <- Runs, Result =/= ok],
    Cuts = [
        {not_taken_over, From}
     || #run{host = Host, began = Began, ended = Ended} <- Runs,
        #shock{kind = loss, victims = Victims, from = From} <- History#history.shocks,
        From > Began,
        From < Ended,
        lists:member(Host, Victims)
    ],
    Occasions = [{late, Added} | Ends ++ lists:usort(Cuts)],
    SetAside = find_set_aside(Job, History),
    [{Problem, max(Due, Ms)} || {Problem, Ms} <- Occasions, Ms < SetAside].

%% Returns the end of the last run of a job that is set aside. judge_outcome/3 checks the reason for that.
find_set_aside(#job{runs = []}, _History) ->
    ?FOR_EVER;
find_set_aside(#job{queue = Queue, request = #request{id = Id}, runs = Runs}, #history{episodes = Episodes}) ->
    Stored = [map_get(Queue, View) || #episode{views = Views} <- Episodes, {_Host, {ok, View}} <- Views],
    case lists:member({Id, set_aside}, lists:append(Stored)) of
        true -> (lists:last(Runs))#run.ended;
        false -> ?FOR_EVER
    end.

%% Workers of one side have the same turn, so the first one stands for it.
judge_occasion({Problem, Since}, #job{queue = Queue, write = Write} = Job, All, History) ->
    Need =
        case Queue of
            jobs -> voters;
            reminders -> worker
        end,
    HasJob = fun({Ms, Host}) -> check_spread:must_see(Write, Host, Ms, History) end,
    Turns = check_runs:list_turns(Need, Since, ?WAIT_MS, HasJob, History),
    Sides = lists:uniq(fun({Ms, Host}) -> {Ms, check_phases:peers(Host, Ms, Ms, History)} end, Turns),
    [judge_turn({Problem, Since}, Turn, Need, Job, All, History) || Turn <- Sides].

judge_turn({Problem, Since}, {Ms, Host}, Need, #job{queue = Queue, runs = Runs} = Job, All, History) ->
    Late = Ms + check_duty:allow(?LATE_MS, Host, Ms, Ms + ?LATE_MS, History),
    Soon = Ms + ?WAIT_MS,
    IsDoneBy = fun(Deadline) ->
        lists:any(fun(Run) -> counts(Run, Since, Host, Deadline, History) end, Runs)
    end,
    Lateness = name_lateness(Problem, Queue, check_phases:side_at(Host, Ms, History)),
    case IsDoneBy(Soon) of
        true ->
            [{held, {Queue, Lateness}}, {held, {Queue, waited_beside_room}}];
        false ->
            IsOwed = Late < History#history.ended andalso check_duty:is_owed(Need, Host, Ms, Late, History),
            MayWait = may_wait(Queue, Ms, Late, All, History),
            [
                [judge(Lateness, IsDoneBy(Late), Ms, Job) || IsOwed, not MayWait],
                [
                    judge(waited_beside_room, false, Ms, Job)
                 || not MayWait, Queue =:= jobs, had_room(Host, Ms, Job, All, History)
                ]
            ]
    end.

name_lateness(late, reminders, #side{voters = none}) -> late_on_minority;
name_lateness(Problem, _Queue, _Side) -> Problem.

%% A run counts for a side that can know of it: if it has begun since, has succeeded, or goes on there.
counts(#run{began = Began}, _Since, _Host, Deadline, _History) when Began > Deadline ->
    false;
counts(#run{host = On, began = Began, ended = Ended, result = Result}, Since, Host, Deadline, History) ->
    MayKnow = fun(Ms) -> check_spread:may_know(On, Host, Ms, Deadline, History) end,
    (Began >= Since andalso MayKnow(Began)) orelse
        (Result =:= ok andalso MayKnow(min(Ended, Deadline))) orelse
        (Ended > Deadline andalso MayKnow(Deadline)).

%% @doc Whether a queue may pause: a reminder has crashed its worker, or a job that has lost two VMs runs alone.
-spec may_wait(
    jobs | reminders,
    From :: integer(),
    To :: integer(),
    Runs :: #{term() => [#run{}]},
    check_history:history()
) ->
    boolean().
may_wait(reminders, From, To, _All, History) ->
    had([bad_reminders], From, To, History);
may_wait(jobs, From, To, All, History) ->
    RunsAlone = fun(Runs) ->
        case [Ended || #run{ended = Ended} = Run <- Runs, is_interrupted(Run, History)] of
            [_, Second | _] -> Second =< To andalso (lists:last(Runs))#run.ended + ?LATE_MS >= From;
            _ -> false
        end
    end,
    lists:any(RunsAlone, [Runs || [_, _ | _] = Runs <- maps:values(All)]).

%% The other nodes cannot tell a minority or a paused node from a dead one.
is_interrupted(#run{host = Host, began = Began, ended = Ended}, History) ->
    Known = Ended + ?SPREAD_MS,
    HasQuorum = fun(#side{voters = Voters}) -> Voters =:= certain end,
    had([kill, pause, pair_cut, token], [Host], Began, Known, History) orelse
        (had([cut], Began, Known, History) andalso
            not check_phases:holds(HasQuorum, Host, Began, Known, History)).

%% Unless the job may have moved, the node that has run it is the one that it has waited for.
had_room(Host, From, #job{runs = Runs}, All, History) ->
    To = From + ?WAIT_MS,
    Runners = [On || #run{host = On, began = Began} <- Runs, Began >= From],
    Owners =
        case {Runners, check_duty:has_moves(Host, From, To, History)} of
            {[Runner | _], false} -> [Runner];
            _ -> lists:sublist(Runners, 1) ++ check_phases:peers(Host, From, To, History)
        end,
    has_room(Owners, From, To, All, History).

%% @doc Whether each of these hosts can begin a job at once, throughout a period.
-spec has_room([history_world:host()], integer(), integer(), Runs, check_history:history()) -> boolean() when
    Runs :: #{term() => [#run{}]}.
has_room(Hosts, From, To, All, History) ->
    Runs = lists:append(maps:values(All)),
    IsHindered = fun(Host) ->
        check_duty:is_slowed(Host, From, To, History) orelse is_full(Host, From, To, Runs)
    end,
    not lists:any(IsHindered, Hosts).

is_full(Host, From, To, Runs) ->
    Spans = [
        {max(From, Began), Ended}
     || #run{host = On, began = Began, ended = Ended} <- Runs, On =:= Host, Ended > From
    ],
    CountAt = fun(Ms) -> length([Began || {Began, Ended} <- Spans, Began =< Ms, Ended > Ms]) end,
    lists:any(fun({Ms, _}) -> Ms < To andalso CountAt(Ms) >= ?CONCURRENCY end, Spans).

%%%===================================================================
%%% What each check finds
%%%===================================================================

judge_outcomes([], _Job, _History) ->
    [];
judge_outcomes([#episode{read = Read} | Later], #job{request = #request{ended = Added}} = Job, History) when
    Added >= Read
->
    judge_outcomes(Later, Job, History);
judge_outcomes([Episode | Later], #job{write = Write} = Job, History) ->
    case check_spread:survives(Write, Episode, History) of
        true -> [judge_outcome(Job, Episode, History) | judge_outcomes(Later, Job, History)];
        false -> []
    end.

judge_outcome(
    #job{queue = Queue, request = Request, runs = Runs} = Job, #episode{views = Views, to = To}, History
) ->
    #request{id = Id, began = Began, subject = #{work := Work}} = Request,
    Stored = lists:append([map_get(Queue, View) || {_Host, {ok, View}} <- lists:sublist(Views, 1)]),
    Done = [Ended || #run{result = ok, ended = Ended} <- Runs, Ended =< To],
    case {Work, proplists:get_value(Id, Stored, absent)} of
        {crash, _} ->
            [];
        {recur, _} ->
            judge(stopped_recurring, lists:any(fun(Ended) -> Ended > To - ?RECUR_MS end, Done), To, Job);
        {_, set_aside} ->
            Deaths = lists:usort([find_vm(Run, History) || Run <- Runs, has_died(Run, To, History)]),
            judge(innocent_set_aside, Work =:= halt orelse length(Deaths) >= 3, Began, Job);
        {_, State} ->
            judge(lost, State =/= absent orelse Done =/= [], Began, Job)
    end.

%% A cut or a pause is a death only if the VM then ends before it could report the end of the run.
has_died(#run{host = Host, ended = Ended} = Run, Until, History) ->
    #life{to = Exit} = find_vm(Run, History),
    Duties = check_duty:periods(voters, Host, recovered, History),
    CouldReport = fun({From, To}) -> min(To, Exit) - max(From, Ended) > ?SPREAD_MS end,
    Exit =< Until andalso is_interrupted(Run, History) andalso not lists:any(CouldReport, Duties).

find_vm(#run{host = Host, began = Began}, #history{lives = Lives}) ->
    check_timeline:life_at(Host, Began, Lives).
