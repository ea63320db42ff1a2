%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The findings of `doctor' for the live page. One process checks the node for all viewers, and
%%% exits with {@link barrel_p2p_page_feed}. It sends nothing to other nodes.
-module(barrel_p2p_page_health).

%% API
-export([start_link/0]).
%% Internal, exported for tests
-export([describe/1]).

-export_type([findings/0]).

-type findings() :: #{counts := #{barrel_p2p_finding:level() => pos_integer()}, rows := [row()]}.
-type row() :: #{
    level := barrel_p2p_finding:level(),
    what := binary(),
    remedy := binary(),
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

%% @doc Starts a process that sends `{findings, findings()}' to the caller after each check.
-spec start_link() -> pid().
start_link() ->
    Feed = self(),
    barrel_p2p_spawn:linked(fun() ->
        ok = barrel_p2p_text:set_syntax(barrel_p2p_text:node_syntax()),
        repeat_check(Feed)
    end).

repeat_check(Feed) ->
    {Microseconds, Findings} = timer:tc(fun check/0),
    Feed ! {findings, Findings},
    timer:sleep(max(?MIN_PAUSE_MS, min(?MAX_PAUSE_MS, ?PAUSE_FACTOR * Microseconds div 1000))),
    repeat_check(Feed).

%% A check fails if a process that it calls is overloaded or restarts. The page must stay open then.
check() ->
    try barrel_p2p_doctor:local_facts() of
        Facts -> describe(Facts)
    catch
        _:_ ->
            What = "this node could not be checked",
            Remedy = "run barrel_p2p doctor for the cause; this page keeps trying",
            list([barrel_p2p_finding:new(checks_failed, warning, What, Remedy, #{})], #{})
    end.

%% @private
-spec describe(barrel_p2p_doctor:facts()) -> findings().
describe(#{subjects := Subjects} = Facts) ->
    Tables = maps:from_list([
        {Finding, table(Subject)}
     || {Subject, Found} <- Subjects, Subject =/= late, Finding <- Subject:findings(Found)
    ]),
    list(barrel_p2p_doctor:findings(Facts), Tables).

list(Findings, Tables) ->
    ByLevel = maps:groups_from_list(fun(#{level := Level}) -> Level end, Findings),
    #{
        counts => maps:map(fun(_Level, Group) -> length(Group) end, ByLevel),
        rows => [row(Finding, Tables) || Finding <- lists:sublist(Findings, ?MAX_ROWS)]
    }.

row(#{level := Level, remedy := Remedy} = Finding, Tables) ->
    #{
        level => Level,
        what => cut(public_text(Finding)),
        remedy => cut(Remedy),
        table => maps:get(Finding, Tables, undefined)
    }.

cut(Text) ->
    case string:length(Text) > ?MAX_CHARS of
        true -> unicode:characters_to_binary([string:slice(Text, 0, ?MAX_CHARS), "..."]);
        false -> unicode:characters_to_binary(Text)
    end.

%% Every local user can read the page, and only the user of the node can run `doctor'.
public_text(#{id := Id, what := What, details := Details}) ->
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
    {"the next function fails for ~b recurring reminders of the queue ~ts", [Count, Queue]};
summarize(queue_runs_crash, #{queue := Queue, reminders := Count}) ->
    {"~b runs of the queue ~ts have failed, and are repeated", [Count, Queue]};
summarize(queue_set_aside, #{queue := Queue, reminders := Count}) ->
    {"~b runs of the queue ~ts have reached max_attempts, and are set aside", [Count, Queue]};
summarize(queue_job_deaths, #{queue := Queue, reminders := Count}) ->
    {"~b jobs of the queue ~ts are set aside, because VMs died while they ran", [Count, Queue]};
summarize(reminders_overdue, #{owner := Owner, overdue_s := Seconds}) ->
    {"a reminder has been due on ~ts for ~b s", [Owner, Seconds]};
summarize(configuration_invalid, #{keys := Keys}) ->
    {"the configuration is invalid: ~0tp", [Keys]};
summarize(_Id, _Details) ->
    public.

table(barrel_p2p_doctor_token) -> tokens;
table(barrel_p2p_doctor_cluster) -> tokens;
table(barrel_p2p_doctor_members) -> members;
table(barrel_p2p_doctor_joining) -> members;
table(barrel_p2p_doctor_allow) -> members;
table(barrel_p2p_doctor_mesh) -> members;
table(barrel_p2p_doctor_links) -> links;
table(barrel_p2p_doctor_paths) -> links;
table(barrel_p2p_doctor_path_faults) -> links;
table(barrel_p2p_doctor_map_file) -> maps;
table(barrel_p2p_doctor_maps) -> maps;
table(barrel_p2p_doctor_map_limits) -> maps;
table(barrel_p2p_doctor_names) -> services;
table(barrel_p2p_doctor_groups) -> groups;
table(barrel_p2p_doctor_leaders) -> leaders;
table(barrel_p2p_doctor_placement) -> rings;
table(barrel_p2p_doctor_entities) -> entities;
table(barrel_p2p_doctor_raft) -> entities;
table(barrel_p2p_doctor_reminders) -> queues;
table(barrel_p2p_doctor_queues) -> queues;
table(barrel_p2p_doctor_workers) -> queues;
table(_AboutTheNode) -> undefined.
