%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The findings of `doctor' for the live page. One process checks the node for all viewers, and
%%% exits with {@link barrel_p2p_page_feed}. It sends nothing to other nodes.
-module(barrel_p2p_page_health).

%% API
-export([start_link/0]).
%% Internal, exported for tests
-export([describe/2]).

-export_type([findings/0]).

-type findings() :: #{counts := #{barrel_p2p_finding:level() => pos_integer()}, rows := [row()]}.
-type row() :: #{
    level := barrel_p2p_finding:level(),
    what := binary(),
    remedy := binary(),
    consequences := [binary()],
    %% the id of a section of the page, or `undefined'
    table := atom()
}.

%% The pause after a check is this many times its duration, within the limits below.
-define(PAUSE_FACTOR, 5).
-define(MIN_PAUSE_MS, 5000).
-define(MAX_PAUSE_MS, 30000).
%% Each frame repeats the rows.
-define(MAX_ROWS, 50).
-define(MAX_CHARS, 1000).

%% @doc Starts a process that sends `{findings, #{Access => findings()}}' to the caller after each check.
-spec start_link() -> pid().
start_link() ->
    Feed = self(),
    barrel_p2p_spawn:linked(fun() ->
        ok = barrel_p2p_text:set_syntax(barrel_p2p_text:node_syntax()),
        repeat_check(Feed)
    end).

repeat_check(Feed) ->
    {Microseconds, Incidents} = timer:tc(fun barrel_p2p_doctor:local_incidents/0),
    Feed ! {findings, #{summary => describe(Incidents, summary), details => describe(Incidents, details)}},
    timer:sleep(max(?MIN_PAUSE_MS, min(?MAX_PAUSE_MS, ?PAUSE_FACTOR * Microseconds div 1000))),
    repeat_check(Feed).

%% @private
-spec describe([barrel_p2p_doctor_causes:incident()], barrel_p2p_page:access()) -> findings().
describe(Incidents, Access) ->
    ByLevel = maps:groups_from_list(fun(#{level := Level}) -> Level end, Incidents),
    #{
        counts => maps:map(fun(_Level, Group) -> length(Group) end, ByLevel),
        rows => [row(Incident, Access) || Incident <- lists:sublist(Incidents, ?MAX_ROWS)]
    }.

row(#{level := Level, cause := #{remedy := Remedy, subject := Subject} = Cause, consequences := Others}, Access) ->
    #{
        level => Level,
        what => cut(to_text(Cause, Access)),
        remedy => cut(Remedy),
        consequences => [cut(to_text(Finding, Access)) || Finding <- lists:sublist(Others, ?MAX_ROWS)],
        table => table(Subject)
    }.

cut(Text) ->
    case string:length(Text) > ?MAX_CHARS of
        true -> unicode:characters_to_binary([string:slice(Text, 0, ?MAX_CHARS), "..."]);
        false -> unicode:characters_to_binary(Text)
    end.

to_text(#{what := What}, details) ->
    What;
to_text(#{id := Id, what := What, details := Details}, summary) ->
    case summarize(Id, Details) of
        public -> What;
        {Format, Values} -> [io_lib:format(Format, Values), "; barrel_p2p doctor has the details"]
    end.

%% The texts of these findings can quote keys, exit reasons or configured values.
summarize(entities_failing, #{count := Count}) ->
    {"~b keys of entities keep failing on this node", [Count]};
summarize(entities_stuck, _) ->
    {"callbacks of entities hold up requests or a move", []};
summarize(raft_local_failed, #{group := Group}) ->
    {"the Raft group ~0tp has failed on this node", [Group]};
summarize(states_lost, #{count := Count}) ->
    {"~b states were lost in the last hour", [Count]};
summarize(children_failing, #{count := Count}) ->
    {"~b children keep failing on this node", [Count]};
summarize(queue_next_failed, #{queue := Queue, reminders := Count}) ->
    {"the next function fails for ~b recurring jobs of the queue ~ts", [Count, Queue]};
summarize(queue_runs_crash, #{queue := Queue, reminders := Count}) ->
    {"~b runs of the queue ~ts have failed, and are repeated", [Count, Queue]};
summarize(queue_set_aside, #{queue := Queue, reminders := Count}) ->
    {"~b runs of the queue ~ts have reached max_attempts, and are set aside", [Count, Queue]};
summarize(queue_cron_replaced, #{queue := Queue, reminders := Count}) ->
    {"~b cron jobs of the queue ~ts were replaced by their next time", [Count, Queue]};
summarize(map_entries_damaged, #{map := Map}) ->
    {"the disk has damaged entries of the map ~0tp", [Map]};
summarize(map_removals_missed, #{map := Map}) ->
    {"a node has returned after the map ~0tp had forgotten removals that it missed", [Map]};
summarize(queue_job_deaths, #{queue := Queue, reminders := Count}) ->
    {"~b jobs of the queue ~ts are set aside, because VMs died while they ran", [Count, Queue]};
summarize(reminders_overdue, #{owner := Owner, overdue_s := Seconds}) ->
    {"a reminder has been due on ~ts for ~b s", [Owner, Seconds]};
summarize(configuration_invalid, #{keys := Keys}) ->
    {"the configuration is invalid: ~0tp", [Keys]};
summarize(_Id, _Details) ->
    public.

table(token) -> tokens;
table(cluster) -> tokens;
table(members) -> members;
table(voters) -> voters;
table(joining) -> members;
table(allow) -> members;
table(mesh) -> members;
table(links) -> links;
table(paths) -> links;
table(path_faults) -> links;
table(map_file) -> maps;
table(maps) -> maps;
table(map_limits) -> maps;
table(map_returns) -> maps;
table(names) -> services;
table(groups) -> groups;
table(leaders) -> leaders;
table(placement) -> rings;
table(entities) -> entities;
table(raft) -> raft;
table(reminders) -> queues;
table(queues) -> queues;
table(workers) -> queues;
table(_AboutTheNode) -> undefined.
