%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc `doctor' agrees with the plan. Each of its findings has a fault that can cause it, and ends
%%% after the repair. Each fault that has lasted for a while has its finding.
-module(check_doctor).

%% API
-export([findings/1, outlasts_its_cause/1]).

-include("check.hrl").

%% `doctor' reports some failures for a minute, and a channel ends up to 85 s after its peer.
-define(MEMORY_MS, 150000).
%% It reports lost states and links for an hour after it has found them.
-define(LOSS_MEMORY_MS, (3600000 + ?MEMORY_MS)).
%% A token of the step `expire' ends after 15 s, and a member is unreachable after 8 s.
-define(NOTICE_MS, 25000).

%% The faults that make a member unreachable, and those that also take its work away.
-define(SILENCE, [kill, drained_kill, cut, pause, skip, token, no_token]).
-define(ABSENCE, [bad_set_up, stop, forced_stop, minority, outage, full_disk, clock | ?SILENCE]).

-spec findings(check_history:history()) -> [check_history:finding()].
findings(#history{entries = Entries} = History) ->
    lists:flatten([
        [
            [judge_finding(Label, Finding, Host, Began, History) || Finding <- Findings],
            judge_omissions(Findings, Host, Began, History)
        ]
     || {_, Host, {saw, Label, Began, {ok, Findings}}} <- Entries,
        Label =:= doctor orelse Label =:= doctor_at_rest
    ]).

%% @doc Whether a finding may remain after the repair.
-spec outlasts_its_cause(Id :: atom()) -> boolean().
outlasts_its_cause(Id) ->
    lists:member(Id, [
        states_lost, losses_unknown, links_lost, version_differs, queue_job_deaths, queue_set_aside,
        queue_runs_crash, queue_node_failing
    ]).

judge_finding(Label, {Id, Text}, Host, Ms, History) ->
    Details = #{host => Host, text => Text},
    HasCause = is_of_shop(Id, Text) orelse has_cause(classify(Id, Text), Host, Ms, History),
    case {HasCause, Label, outlasts_its_cause(Id)} of
        {false, _, _} -> [{{doctor_invents, Id}, Ms, Details}];
        {true, doctor_at_rest, false} -> [{{doctor_keeps, Id}, Ms, Details}];
        {true, _, _} -> []
    end.

%% Entities must not start while their map lacks entries that have a time in the future, or those
%% of a replica that is not yet known to be unreachable.
classify(children_failing, Text) ->
    Has = fun(Part) -> binary:match(Text, Part) =/= nomatch end,
    case {Has(<<"{limit,clock_ahead}">>), Has(<<"map_entities; the first with start_timeout">>)} of
        {true, _} -> map_future_entries;
        {false, true} -> start_awaits_replicas;
        {false, false} -> children_failing
    end;
classify(Id, _Text) ->
    Id.

%% The shop's own jobs, children and entities fail now and then.
is_of_shop(Id, Text) when Id =:= children_failing; Id =:= entities_failing ->
    re:run(Text, "failed_start|planned_crash") =/= nomatch;
is_of_shop(Id, _Text) ->
    Id =:= queue_runs_crash.

has_cause(version_differs, _Host, _Ms, #history{plan = Plan}) ->
    lists:member(released, history_plan:needs(Plan));
has_cause(Id, _Host, Ms, History) when Id =:= states_lost; Id =:= losses_unknown ->
    check_log:may_have_lost_states(Ms - ?LOSS_MEMORY_MS, Ms, History);
has_cause(links_lost, _Host, Ms, History) ->
    check_timeline:had(?SILENCE, Ms - ?LOSS_MEMORY_MS, Ms, History);
has_cause(Id, Host, Ms, History) ->
    Matches = fun
        ({own, Kinds, _Ids}) -> check_timeline:had(Kinds, Host, Ms - ?MEMORY_MS, Ms, History);
        ({any, Kinds, _Ids}) -> check_timeline:had(Kinds, Ms - ?MEMORY_MS, Ms, History)
    end,
    lists:any(Matches, [Row || {_, _, Ids} = Row <- causes(), lists:member(Id, Ids)]).

%% Each row has the host of the fault, its kinds, and the findings that these can cause. No plan
%% causes a finding that is not listed, such as one about a setting or an address.
causes() ->
    [
        {any, ?SILENCE, [members_unreachable, neighbour_silent, mesh_incomplete, split, start_awaits_replicas]},
        {any, ?ABSENCE, [
            alone, contact_unreachable, restart_needs_absent, majority_at_risk,
            work_waits, start_awaits_majority,
            leader_no_quorum, leader_not_elected, leader_joining, partitions_without_child, moves_stuck,
            queue_no_quorum, queue_no_worker, queue_behind, queue_job_withheld,
            reminders_stalled, reminders_overdue, map_divergent, map_incomplete,
            entity_store_fails, entities_failing, entities_stuck,
            raft_server_unhealthy, raft_no_spare, raft_unavailable
        ]},
        {own, [stop, forced_stop, token], [draining, left, leader_left]},
        {own, [bad_set_up], [dns_empty]},
        {own, [full_disk], [map_file, not_writable, work_yielded, raft_local_failed, key_not_kept]},
        {own, [token], [token_expiring, token_expired, token_revoked, token_refused]},
        {any, [token, no_token], [member_token_expiring, contact_refused, work_refused, work_awaits_renewal]},
        {any, [clock], [clock_skew, own_clock_skew, map_clock_ahead, map_future_entries]},
        {any, [fatal_job], [queue_job_deaths]},
        {any, [bad_reminders], [queue_set_aside, queue_node_failing]},
        {any, [bad_version, busy], [children_failing, start_awaits_replicas, moves_stuck]}
    ].

judge_omissions(Findings, Host, Ms, #history{faults = Faults} = History) ->
    Ids = [Id || {Id, _Text} <- Findings],
    [
        {{doctor_omits, Kind}, Ms, #{host => Host, found => Ids}}
     || #fault{kind = Kind, from = From, to = To} = Fault <- Faults,
        From + ?NOTICE_MS =< Ms,
        To > Ms,
        has_witnessed(Host, Fault, Ms, History),
        is_omitted(expected(Fault, Host, Ms, History), Ids)
    ].

is_omitted([], _Ids) -> false;
is_omitted(Alternatives, Ids) -> Alternatives -- Ids =:= Alternatives.

%% The node was part of a whole cluster when the fault began, and has run since.
has_witnessed(Host, #fault{from = From}, Ms, History) ->
    #life{from = Start} = check_timeline:life_at(Host, Ms + 1, History#history.lives),
    Start + ?NOTICE_MS div 2 < From andalso
        check_timeline:is_calm(From - 1, From - 1, History) andalso
        not check_timeline:had([pause, skip, stop, forced_stop], Host, From, Ms, History).

%% Returns the findings of which one must name this fault.
expected(#fault{kind = Kind, hosts = Victims, from = From} = Fault, Host, Ms, History) when
    Kind =:= kill; Kind =:= pause; Kind =:= cut
->
    Absent = [
        Other
     || #life{host = Other} = Life <- History#history.lives,
        Life#life.from + ?NOTICE_MS div 2 < From,
        Life#life.to >= From,
        lists:member(Other, Victims) =/= lists:member(Host, Victims),
        not check_timeline:had([stop, forced_stop, token], Other, From, Ms, History)
    ],
    case Absent =:= [] orelse check_timeline:is_pair(Fault, History) of
        true -> [];
        false -> [members_unreachable]
    end;
expected(#fault{kind = token, hosts = [Host]} = Fault, Host, Ms, History) ->
    case is_only_fault(Fault, Ms, History) of
        true -> [token_expired, token_revoked];
        false -> []
    end;
expected(#fault{kind = clock, hosts = [Host]} = Fault, Host, Ms, #history{entries = Entries} = History) ->
    Offset = lists:last([Seconds || {At, Of, {did, clock, [Seconds]}} <- Entries, Of =:= Host, At =< Ms]),
    case Offset =/= 0 andalso is_only_fault(Fault, Ms, History) of
        true -> [clock_skew, own_clock_skew];
        false -> []
    end;
expected(#fault{kind = full_disk, hosts = [Host], from = From}, Host, Ms, History) ->
    case check_log:has_failed_write(Host, From, Ms, History) of
        true -> [map_file, not_writable, work_yielded];
        false -> []
    end;
expected(_Fault, _Host, _Ms, _History) ->
    [].

%% A node learns of a revocation or of its wrong clock only from a healthy peer.
is_only_fault(#fault{from = From} = Fault, Ms, #history{plan = #{contacts := Count}} = History) ->
    Count > 1 andalso check_timeline:find(?ABSENCE, From, Ms, History) =:= [Fault].
