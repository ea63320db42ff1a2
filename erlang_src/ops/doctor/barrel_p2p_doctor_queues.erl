%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Findings about queues of reminders: one without a worker, workers that fall behind, runs that
%%% fail, crash their worker or end their VM, and a failing `next' function.
-module(barrel_p2p_doctor_queues).

-behaviour(barrel_p2p_finding).

%% Callbacks
-export([facts/0, local_facts/0, findings/1]).

-export_type([facts/0]).

-type queue() :: barrel_p2p_reminder:queue().
-type facts() :: [
    {no_worker | behind, queue(), OverdueMs :: integer()}
    | {withheld, queue(), Key :: term()}
    | {replaced, queue(), barrel_p2p_cron_replaced:replaced()}
    | {next_failed, queue(), Count :: pos_integer(), Key :: term(), Reason :: binary()}
    | {retrying | set_aside | deaths, queue(), Count :: pos_integer(), Example :: barrel_p2p_reminder:reminder()}
].

-define(MAX_QUEUES, 100).
%% Of the jobs that are set aside, this many are examined for deaths.
-define(MAX_EXAMINED, 1000).
%% Each gets a finding of its own.
-define(MAX_WITHHELD, 5).
%% A worker may take this long to restart.
-define(NO_WORKER_MS, 10000).
%% Twice the default of `retry_ms'.
-define(BEHIND_MS, 60000).

%% @doc Collects the data.
-spec facts() -> facts().
facts() ->
    IsWaiting = fun barrel_p2p_job_deaths:is_waiting/1,
    Waiting = barrel_p2p_reminder_index:earliest(all, delayed, IsWaiting, ?MAX_WITHHELD),
    local_facts() ++ [{withheld, Queue, Key} || {Queue, Key, _} <- Waiting].

%% @doc Like {@link facts/0}, without a scan of all reminders.
-spec local_facts() -> facts().
local_facts() ->
    Now = barrel_p2p_clock:now(millisecond),
    Collect = fun(Queue) ->
        overdue(Queue, Now) ++ failed(Queue) ++ retrying(Queue) ++ set_aside(Queue) ++ replaced(Queue)
    end,
    lists:flatmap(Collect, barrel_p2p_reminder:queues(?MAX_QUEUES)).

overdue(#{name := Name, nodes := [], workers := 0}, Now) ->
    case barrel_p2p_reminder:list({queue, Name}, pending, 1) of
        [#{at := At}] when Now - At > ?NO_WORKER_MS -> [{no_worker, Name, Now - At}];
        _ -> []
    end;
overdue(#{name := Name, next_at := At}, Now) when is_integer(At), Now - At > ?BEHIND_MS ->
    [{behind, Name, Now - At}];
overdue(_Queue, _Now) ->
    [].

retrying(#{retrying := 0}) ->
    [];
retrying(#{name := Name, retrying := Count}) ->
    with_example(retrying, Name, Count, barrel_p2p_reminder:list({queue, Name}, retrying, 1)).

set_aside(#{set_aside := 0}) ->
    [];
set_aside(#{name := Name, set_aside := Count}) ->
    Examined = barrel_p2p_reminder:list_set_aside(Name, ?MAX_EXAMINED),
    {Died, Failed} = lists:partition(fun has_died/1, Examined),
    with_example(deaths, Name, length(Died), Died) ++
        with_example(set_aside, Name, Count - length(Died), Failed).

replaced(#{name := Name}) ->
    case barrel_p2p_cron_replaced:find(Name) of
        {ok, Replaced} -> [{replaced, Name, Replaced}];
        error -> []
    end.

%% Only deaths set a job aside that has no failed attempt.
has_died(#{attempts := Attempts} = Job) ->
    Attempts =:= 0 orelse is_map_key(deaths, Job).

with_example(Kind, Name, Count, [#{attempts := _} = Example | _]) -> [{Kind, Name, Count, Example}];
with_example(_Kind, _Name, _Count, _Jobs) -> [].

failed(#{name := Name, failed := Count}) ->
    [{next_failed, Name, Count, Key, Reason} || Count > 0, #{key := Key, failed := Reason} <- barrel_p2p_reminder:failed(Name)].

%% @doc Evaluates the facts.
-spec findings(facts()) -> [barrel_p2p_finding:finding()].
findings(Facts) ->
    [finding(Fact, barrel_p2p_admin_text:short_term(element(2, Fact))) || Fact <- Facts].

finding({no_worker, _, Ms}, Queue) ->
    barrel_p2p_finding:new(
        queue_no_worker,
        warning,
        io_lib:format("jobs of the queue ~ts have been due for up to ~b s, because no node has a worker for it", [Queue, Ms div 1000]),
        "start barrel_p2p_queue for this queue on any node, or call barrel_p2p:subscribe_reminders/2; "
        "otherwise cancel its jobs",
        #{queue => Queue, overdue_s => Ms div 1000}
    );
finding({behind, _, Ms}, Queue) ->
    barrel_p2p_finding:new(
        queue_behind,
        warning,
        io_lib:format("jobs of the queue ~ts have waited for a worker of this node for up to ~b s", [Queue, Ms div 1000]),
        "unless the worker lacks its quorum or repeats interrupted jobs one by one, "
        "raise the concurrency of barrel_p2p_queue, or start more workers; check that subscribed workers "
        "call barrel_p2p:ack_reminder/2 for each reminder, and do not crash",
        #{queue => Queue, overdue_s => Ms div 1000}
    );
finding({next_failed, _, Count, Key, Reason}, Queue) ->
    barrel_p2p_finding:new(
        queue_next_failed,
        warning,
        io_lib:format("~b recurring jobs of the queue ~ts have no further run, because their next function fails; for ~ts with ~ts", [
            Count, Queue, barrel_p2p_admin_text:key(Key), format_error(Reason)
        ]),
        "correct the function on the nodes of the queue's workers, or add the jobs again",
        #{queue => Queue, reminders => Count}
    );
finding({retrying, _, Count, #{attempts := Attempts} = Example}, Queue) ->
    barrel_p2p_finding:new(
        queue_runs_crash,
        warning,
        io_lib:format("~b runs of the queue ~ts have failed, and are repeated; ~ts", [
            Count, Queue, format_example(Example)
        ]),
        "remove the cause, or run barrel_p2p jobs cancel; barrel_p2p jobs shows the "
        "attempts, and the worker's option max_attempts limits them",
        #{queue => Queue, reminders => Count, attempts => Attempts}
    );
finding({deaths, Name, Count, #{key := Key}}, Queue) ->
    barrel_p2p_finding:new(
        queue_job_deaths,
        warning,
        io_lib:format("~b jobs of the queue ~ts are set aside, because VMs died while they ran; one has the key ~ts", [
            Count, Queue, barrel_p2p_admin_text:key(Key)
        ]),
        [
            "check whether the job exhausts the memory, crashes a NIF or halts the VM; then run ",
            ["barrel_p2p jobs retry ", barrel_p2p_admin_text:shell_word(Name), " KEY, or jobs cancel"]
        ],
        #{queue => Queue, reminders => Count}
    );
finding({withheld, Name, Key}, Queue) ->
    barrel_p2p_finding:new(
        queue_job_withheld,
        warning,
        io_lib:format("the job ~ts of the queue ~ts waits, because several VMs that ran it are dead or unreachable", [
            barrel_p2p_admin_text:key(Key), Queue
        ]),
        [
            "reconnect those nodes; if they have died, check whether the job exhausts the memory, and run ",
            ["barrel_p2p jobs retry ", barrel_p2p_admin_text:shell_word(Name), " KEY, or jobs cancel"]
        ],
        #{queue => Queue}
    );
finding({replaced, _, #{key := Key, scheduled_at := At, count := Count}}, Queue) ->
    barrel_p2p_finding:new(
        queue_cron_replaced,
        warning,
        io_lib:format(
            "~b cron jobs of the queue ~ts were not done when their next time replaced them; "
            "the last has the key ~ts and scheduled_at ~b",
            [Count, Queue, barrel_p2p_admin_text:key(Key), At]
        ),
        "the log has each time and its cause; if each needs a run, add a job for it with "
        "barrel_p2p_queue:add. This finding ends a day after the last one",
        #{queue => Queue, reminders => Count}
    );
finding({set_aside, _, Count, #{attempts := Attempts} = Example}, Queue) ->
    barrel_p2p_finding:new(
        queue_set_aside,
        warning,
        io_lib:format("~b runs of the queue ~ts have reached max_attempts, and are set aside; ~ts", [
            Count, Queue, format_example(Example)
        ]),
        "list them with barrel_p2p jobs --state set_aside; then run barrel_p2p jobs retry, or jobs cancel",
        #{queue => Queue, reminders => Count, attempts => Attempts}
    ).

%% A job stores its error as text, of which no part is known to be free of data.
format_error(Text) ->
    barrel_p2p_redact:choose("an error that barrel_p2p jobs shows", barrel_p2p_text:line(Text)).

format_example(#{key := Key, attempts := Attempts, last_error := Reason}) ->
    io_lib:format("attempt ~b for the key ~ts ended with ~ts", [
        Attempts, barrel_p2p_admin_text:key(Key), format_error(Reason)
    ]).
