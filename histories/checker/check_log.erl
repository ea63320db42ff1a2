%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The log agrees with the plan. Each error has a fault that can cause it, so any other crash is a
%%% finding. A disk that fails and a job that is set aside are logged. {@link check_memory} and
%%% {@link check_conflicts} require the reports of losses.
-module(check_log).

%% API
-export([may_have_lost_states/3, may_have_missed_removals/2, has_failed_write/4]).
%% Rule
-export([verdicts/1, probes/0]).

-include("check.hrl").

%% A channel ends up to 85 s after its fault began, and a request that it fails is retried for 30 s.
-define(AFTERMATH_MS, 120000).
-define(HUNG_CHILD, "of ring ring,.* reason: start_timeout").
-define(RIVAL, "stopped, because another node has run").
-define(GRAVE_WARNINGS, "end with this node|panic|'global' .* failed to connect|" ?HUNG_CHILD "|" ?RIVAL).
-define(REQUEST_MS, 30000).
-define(SILENCES, [kill, cut, pair_cut, pause, skip, token]).
-define(KIND_WORDS, 6).

-spec probes() -> [check_history:kind()].
probes() ->
    [{log, invents}, {log_omits, full_disk}, {log_omits, set_aside}].

-spec verdicts(check_history:history()) -> check_history:verdicts().
verdicts(#history{logs = Logs} = History) ->
    Grave = [Log || {_, _, Level, Text} = Log <- Logs, is_grave(Level, Text)],
    [[judge_entry(Log, History) || Log <- Grave], judge_disks(History), judge_fatal_jobs(History)].

is_grave(Level, Text) ->
    logger:compare_levels(Level, warning) =:= gt orelse matches(Text, ?GRAVE_WARNINGS).

judge_entry({Ms, Host, _Level, Text}, History) ->
    case has_cause(Text, Host, Ms, History) of
        true -> [{held, {log, invents}}];
        false -> [{{log_invents, name_entry(Text)}, Ms, #{host => Host, text => Text}}]
    end.

has_cause(Text, Host, Ms, History) ->
    From = Ms - ?AFTERMATH_MS,
    case [Cause || {Pattern, Cause} <- causes(), matches(Text, Pattern)] of
        [planned | _] -> true;
        [force | _] -> check_forces:has_forced(Ms, History);
        [loss | _] -> may_have_lost_states(From, Ms, History);
        [long_absence | _] -> may_have_missed_removals(Ms, History);
        [last_states | _] -> has_states_in_memory(History) orelse has_queued_casts(Ms, History);
        [failed_save | _] -> may_fail_saves(Text, Host, Ms, History);
        [{own, Kinds} | _] -> check_timeline:had(Kinds, [Host], From, Ms, History);
        [{any, Kinds} | _] -> check_timeline:had(Kinds, From, Ms, History);
        [] -> false
    end.

%% The first matching row counts.
causes() ->
    [
        {"planned_crash", planned},
        {?HUNG_CHILD, {any, [bad_version]}},
        {?RIVAL, loss},
        {"has met a second set of voters", force},
        {"states? .*(is|are) lost|have lost updates|both sides of a netsplit", loss},
        {"may show removed keys", long_absence},
        {"the states of children end with this node", last_states},
        {"save_failed|delete_failed|load_failed.*database|a cast to an entity has failed", failed_save},
        {"Node .* not responding", {any, [cut, pair_cut, pause, skip]}},
        {"a job is not repeated: three VMs", {any, [fatal_job, kill]}},
        {"a job is not repeated: several VMs", {any, ?SILENCES}},
        {"[Nn]o space left|enospc|\\{disk,'\\.\\.\\.'\\}", {own, [full_disk]}},
        {"clock .* ahead|a time in the future", {any, [clock]}},
        {"start_error|application_master", {own, [stop, token, no_token, bad_set_up, full_disk]}},
        {"it has no node_dir|exit: .*\\{node_dir,", {own, [bad_set_up]}},
        {"this node has no token with contacts", {own, [no_token]}},
        {"the token (of the node|[0-9a-f]+ of this node) (has ended|has expired|is revoked)", {own, [token]}},
        {"'global' .* failed to connect", {any, [stop, no_token | ?SILENCES]}},
        {"global: Name conflict", {any, ?SILENCES}}
    ].

%% A save is repeated for as long as a request lasts.
may_fail_saves(Text, Host, Ms, History) ->
    Need =
        case {matches(Text, "raft_entities"), matches(Text, "database_entities|\\{database,")} of
            {true, _} -> servers;
            {false, true} -> database;
            {false, false} -> worker
        end,
    IsConflict = Need =:= database andalso matches(Text, "conflict|unknown"),
    not check_duty:is_owed(Need, Host, Ms - ?REQUEST_MS, Ms, History) orelse
        (IsConflict andalso check_database:may_conflict(Ms, History)).

%% @doc Whether a loss can have come to light in this period. That may be long after its fault, when a
%% stopped node returns, but not after the next check.
-spec may_have_lost_states(From :: integer(), To :: integer(), check_history:history()) -> boolean().
may_have_lost_states(From, To, #history{episodes = Episodes, lives = Lives} = History) ->
    Since = lists:max([0 | [Checked || #episode{to = Checked} <- Episodes, Checked < From]]),
    Stopped = [Life || #life{leaves = Leaves} = Life <- Lives, Leaves >= Since, Leaves =< To],
    check_timeline:had([full_disk, clock, forced_stop, forced_start | ?SILENCES], Since, To, History) orelse
        lists:any(fun(Life) -> is_last_worker(Life, History) end, Stopped).

%% @doc Whether a node has been away for longer than the others keep their removals for it.
-spec may_have_missed_removals(Ms :: integer(), check_history:history()) -> boolean().
may_have_missed_removals(Ms, History) ->
    Absences = check_timeline:find([missing, stop, forced_stop, drained_kill | ?SILENCES], 0, Ms, History),
    lists:any(fun(#fault{from = From, to = To}) -> min(To, Ms) - From >= ?WEEK_MS end, Absences).

is_last_worker(#life{host = Host, leaves = Leaves, to = Exit}, History) ->
    not check_phases:holds(
        fun(#side{workers = Workers}) -> Workers =/= [] end, Host, Leaves, Exit - 1, History
    ).

has_states_in_memory(#history{plan = #{features := Features}}) ->
    Features -- [memory_entities, ring, singleton, plain_singleton] =/= Features.

%% Only a store that fails keeps a cast waiting.
has_queued_casts(Ms, #history{plan = #{features := Features}} = History) ->
    lists:member(raft_entities, Features) orelse
        check_timeline:had([full_disk, database_outage, lost_replies], Ms, Ms, History).

%% @doc Whether a request on this host has failed for its disk, or the node has become unready for that.
-spec has_failed_write(history_world:host(), integer(), integer(), check_history:history()) -> boolean().
has_failed_write(Host, From, To, #history{requests = Requests, entries = Entries}) ->
    Failed = [Ms || #request{host = Of, ended = Ms, result = {error, {disk, _}}} <- Requests, Of =:= Host],
    Unready = [
        Ms
     || {Ms, Of, {ready, {error, Reasons}}} <- Entries, Of =:= Host, lists:member(disk, Reasons)
    ],
    lists:any(fun(Ms) -> Ms >= From andalso Ms =< To end, Failed ++ Unready).

judge_disks(#history{faults = Faults} = History) ->
    [
        check_history:verdict({log_omits, full_disk}, is_disk_logged(From, To, History), From, #{host => Host})
     || #fault{kind = full_disk, hosts = [Host], from = From, to = To} <- Faults,
        has_failed_write(Host, From, To, History)
    ].

is_disk_logged(From, To, History) ->
    check_history:is_logged("No space left", From - ?AFTERMATH_MS, To + ?AFTERMATH_MS, History).

judge_fatal_jobs(#history{episodes = Episodes} = History) ->
    IsLogged = fun(Key, To) ->
        %% the previous release logs the key itself
        Named = ["key: ", integer_to_list(Key), "|key_id: ", barrel_p2p_redact:id(Key)],
        check_history:is_logged(["set aside.*(", Named, ")"], 0, To, History)
    end,
    [
        check_history:verdict({log_omits, set_aside}, IsLogged(Key, To), To, #{key => Key})
     || #episode{to = To, views = [{_Host, {ok, #{jobs := Jobs}}} | _]} <- Episodes,
        {Key, set_aside} <- Jobs
    ].

matches(Text, Pattern) ->
    re:run(Text, Pattern) =/= nomatch.

name_entry(Text) ->
    Letters = re:replace(Text, "^barrel_p2p|[^A-Za-z]", " ", [global, {return, list}]),
    Words = lists:sublist(string:lexemes(string:lowercase(Letters), " "), ?KIND_WORDS),
    list_to_atom(lists:sublist(lists:append(lists:join("_", Words)), 60)).
