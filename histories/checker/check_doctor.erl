%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc `doctor' agrees with the plan. Each of its findings has a cause on the side of its node, and ends
%%% after the repair. It names each fault that has lasted for a while, and says why a node waits or refuses.
-module(check_doctor).

%% API
-export([outlasts_its_cause/1]).
%% Rule
-export([verdicts/1, probes/0]).

-include("check.hrl").

-import(check_history, [verdict/4]).
-import(check_timeline, [had/4, had/5]).

%% How long a finding may follow its cause. `doctor' reports some failures for a minute, a channel ends
%% up to 85 s after its peer, and lost states and links are reported for an hour.
-define(STATE_MS, 25000).
-define(FAILURE_MS, 65000).
-define(CHANNEL_MS, 150000).
-define(LOSS_MS, (3600000 + ?CHANNEL_MS)).
%% A token of the step `expire' ends after 15 s, and a member is unreachable after 8 s.
-define(NOTICE_MS, 25000).
-define(SLOW_SYNC_US, 200000).

-spec probes() -> [check_history:kind()].
probes() ->
    Named = [kill, cut, pause, token, held_clock, full_disk, wait, no_quorum, no_majority, no_raft_majority],
    [{doctor, invents}, {doctor, keeps} | [{doctor_omits, Fault} || Fault <- Named]].

-spec verdicts(check_history:history()) -> check_history:verdicts().
verdicts(#history{entries = Entries} = History) ->
    [
        [
            [judge_finding(Label, Finding, Host, Began, History) || Finding <- Findings],
            judge_omissions([Id || {Id, _Text} <- Findings], Host, Began, History)
        ]
     || {_, Host, {saw, Label, Began, {ok, Findings}}} <- Entries,
        Label =:= doctor orelse Label =:= doctor_at_rest
    ] ++ [{held, {doctor, keeps}} || _Episode <- History#history.episodes].

%% @doc Whether a finding may remain after the repair.
-spec outlasts_its_cause(Id :: atom()) -> boolean().
outlasts_its_cause(Id) ->
    lists:member(Id, [
        states_lost,
        losses_unknown,
        map_removals_missed,
        links_lost,
        version_differs,
        raft_slow_disk,
        queue_job_deaths,
        queue_set_aside,
        queue_cron_replaced,
        queue_runs_crash,
        queue_node_failing,
        unused_data
    ]).

%%%===================================================================
%%% Causes
%%%===================================================================

judge_finding(Label, {Id, Text}, Host, Ms, History) ->
    Details = #{host => Host, text => Text},
    Causes = [
        {Cause, Ms - Memory}
     || {Cause, Memory, Ids} <- causes(), lists:member(classify(Id, Text), Ids)
    ],
    HasCause =
        is_of_shop(Id, Text) orelse
            lists:any(fun({Cause, From}) -> holds(Cause, Host, From, Ms, History) end, Causes),
    case {HasCause, Label, outlasts_its_cause(Id)} of
        {false, _, _} -> [{{doctor_invents, Id}, Ms, Details}];
        {true, doctor_at_rest, false} -> [{{doctor_keeps, Id}, Ms, Details}];
        {true, _, _} -> [{held, {doctor, invents}}]
    end.

%% Entities must not start while their map lacks entries that have a time in the future. A partition
%% that has moved starts only when it can load a key.
classify(children_failing, Text) ->
    case {binary:match(Text, <<"{limit,clock_ahead}">>), binary:match(Text, <<"database_entities">>)} of
        {nomatch, nomatch} -> children_failing;
        {nomatch, _} -> entity_store_fails;
        _ -> map_future_entries
    end;
classify(entities_failing, Text) ->
    case re:run(Text, "database_entities .* with {(save|delete)_failed,conflict}") of
        {match, _} -> entities_in_conflict;
        nomatch -> entities_failing
    end;
classify(Id, _Text) ->
    Id.

%% The shop's own jobs, children and entities fail now and then.
is_of_shop(Id, Text) when Id =:= children_failing; Id =:= entities_failing ->
    re:run(Text, "failed_start|planned_crash") =/= nomatch;
is_of_shop(Id, _Text) ->
    Id =:= queue_runs_crash.

%% Each row has a cause, the time for which it may show, and its findings. No plan causes a finding
%% that is not listed, such as one about a setting or an address.
causes() ->
    [
        {silent_member, ?STATE_MS, [members_unreachable, restart_needs_absent, majority_at_risk, split]},
        {{any, [missing]}, ?STATE_MS, [members_replaced]},
        {silent_member, ?CHANNEL_MS, [neighbour_silent, mesh_incomplete]},
        {silent_member, ?LOSS_MS, [links_lost]},
        {absent_contact, ?FAILURE_MS, [contact_unreachable]},
        {alone, ?STATE_MS, [alone]},
        {starting, 0, [work_waits, start_awaits_majority, leader_joining, queue_no_worker]},
        {{lacks, voters}, ?STATE_MS, [
            no_majority, leader_no_quorum, leader_not_elected, queue_no_quorum, queue_job_withheld
        ]},
        {{lacks, voters}, ?FAILURE_MS, [queue_behind]},
        {{lacks, voters}, timer:hours(24), [queue_cron_replaced]},
        {{lacks, worker}, ?STATE_MS, [
            partitions_without_child, moves_stuck, queue_no_worker, map_divergent, map_incomplete
        ]},
        {{lacks, worker}, ?FAILURE_MS, [reminders_stalled, reminders_overdue, entities_stuck]},
        {failed_store, ?FAILURE_MS, [entity_store_fails, entities_failing]},
        {failed_database, ?FAILURE_MS, [entity_store_fails, entities_failing, entities_stuck, moves_stuck]},
        {database_conflict, ?FAILURE_MS, [entities_in_conflict]},
        {{lacks, servers}, ?STATE_MS, [raft_unavailable]},
        {absent_server, ?STATE_MS, [raft_server_unhealthy, raft_no_spare]},
        {slow_syncs, ?STATE_MS, [raft_slow_disk]},
        {lost_states, ?LOSS_MS, [states_lost, losses_unknown]},
        {expired_removals, 0, [map_removals_missed]},
        {both_releases, ?CHANNEL_MS, [version_differs]},
        {{own, [stop, forced_stop, token]}, ?STATE_MS, [draining, left, leader_left]},
        {{own, [bad_set_up]}, 0, [dns_empty, alone]},
        %% such a start leaves a directory behind
        {{own, [bad_set_up]}, ?FOR_EVER, [unused_data]},
        {{own, [full_disk, disk_trial]}, ?FAILURE_MS, [
            map_file, not_writable, work_yielded, raft_local_failed, key_not_kept
        ]},
        {{own, [token]}, ?STATE_MS, [token_expiring, token_expired, token_revoked, token_refused]},
        {{any, [token]}, ?CHANNEL_MS, [
            member_token_expiring, contact_refused, work_refused, work_awaits_renewal
        ]},
        {disputed_token, ?STATE_MS, [no_path]},
        {{any, [clock]}, ?CHANNEL_MS, [map_clock_ahead, map_future_entries]},
        {{any, [clock, held_clock]}, ?CHANNEL_MS, [clock_skew, own_clock_skew, clock_not_followed]},
        {{any, [raft_change]}, ?STATE_MS, [raft_servers_differ, raft_even_voters]},
        {{any, [fatal_job]}, 0, [queue_job_deaths]},
        {{deaths_in_one_job, 3}, 0, [queue_job_deaths]},
        {silent_runners, ?STATE_MS, [queue_job_withheld]},
        {{any, [bad_reminders]}, 0, [queue_set_aside, queue_node_failing]},
        {{any, [bad_version, busy]}, ?FAILURE_MS, [children_failing, moves_stuck]}
    ].

holds({own, Kinds}, Host, From, To, History) ->
    had(Kinds, [Host], From, To, History);
holds({any, Kinds}, _Host, From, To, History) ->
    had(Kinds, From, To, History);
holds({lacks, Need}, Host, From, To, History) ->
    not check_duty:is_owed(Need, Host, From, To, History);
holds(silent_member, _Host, From, To, History) ->
    is_split(From, To, History) orelse had([missing, token, pair_cut, blip], From, To, History);
%% The name of the pods lists each running one as a contact.
holds(absent_contact, Host, From, To, #history{plan = #{contacts := Count}} = History) ->
    not has_all(lists:seq(1, Count), #side.hosts, Host, From, To, History) orelse
        (check_history:has(pods, History) andalso is_split(From, To, History));
holds(absent_server, Host, From, To, #history{plan = Plan} = History) ->
    not has_all(history_plan:raft_servers(Plan), #side.workers, Host, From, To, History) orelse
        had([raft_change, raft_restore, slow_disk], From, To, History);
holds(alone, Host, From, To, History) ->
    not check_phases:holds(fun(#side{hosts = Hosts}) -> Hosts =/= [Host] end, Host, From, To, History) orelse
        had([token, pair_cut], From, To, History);
holds(starting, Host, _From, To, #history{lives = Lives} = History) ->
    MayWait = fun(#side{waiting = Waiting}) -> lists:member(Host, Waiting) end,
    (check_timeline:life_at(Host, To + 1, Lives))#life.ready >= To orelse
        lists:any(MayWait, check_phases:sides(Host, To - ?STATE_MS, To, History)) orelse
        had([token], [Host], To - ?STATE_MS, To, History);
holds(failed_store, Host, From, To, History) ->
    Need =
        case check_history:has(raft_entities, History) of
            true -> servers;
            false -> worker
        end,
    holds({lacks, Need}, Host, From, To, History) orelse had([full_disk], From, To, History);
holds(failed_database, Host, From, To, History) ->
    check_history:has(database_entities, History) andalso holds({lacks, database}, Host, From, To, History);
holds(database_conflict, Host, From, To, History) ->
    check_database:had_conflict(Host, From, To, History);
%% A node whose clock is behind still admits a token that the others refuse.
holds(disputed_token, _Host, From, To, History) ->
    had([token], From, To, History) andalso had([clock], From, To, History);
holds(slow_syncs, _Host, From, To, #history{plan = #{delays := [_, SyncUs, _]}} = History) ->
    SyncUs >= ?SLOW_SYNC_US orelse had([slow_disk], From, To, History);
holds({deaths_in_one_job, Count}, _Host, _From, To, History) ->
    HasDied = fun(#run{result = Result, ended = Ended}) -> Result =:= died andalso Ended =< To end,
    HasEnough = fun(Runs) -> length(lists:filter(HasDied, Runs)) >= Count end,
    lists:any(HasEnough, maps:values(check_runs:by_key(History)));
%% A job that has lost two VMs waits for one that may still run it.
holds(silent_runners, Host, From, To, History) ->
    holds(silent_member, Host, From, To, History) andalso
        holds({deaths_in_one_job, 2}, Host, From, To, History);
holds(lost_states, _Host, From, To, History) ->
    check_log:may_have_lost_states(From, To, History);
holds(expired_removals, _Host, _From, To, History) ->
    check_log:may_have_missed_removals(To, History);
holds(both_releases, _Host, From, To, #history{lives = Lives}) ->
    AreReleased = [
        Version =:= released
     || #life{version = Version, from = Start, to = Exit} <- Lives, Start =< To, Exit >= From
    ],
    lists:usort(AreReleased) =:= [false, true].

is_split(From, To, History) ->
    lists:any(fun(#phase{sides = Sides}) -> length(Sides) > 1 end, check_phases:within(From, To, History)).

has_all(Hosts, Field, Host, From, To, History) ->
    check_phases:holds(fun(Side) -> Hosts -- element(Field, Side) =:= [] end, Host, From, To, History) andalso
        not had([token, pair_cut], From, To, History).

%%%===================================================================
%%% Omissions
%%%===================================================================

judge_omissions(Ids, Host, Ms, #history{faults = Faults} = History) ->
    From = Ms - ?NOTICE_MS,
    Lasting = [Fault || #fault{from = Start, to = End} = Fault <- Faults, Start =< From, End > Ms],
    Expected = [{Kind, expect_fault(Fault, Host, Ms, History)} || #fault{kind = Kind} = Fault <- Lasting],
    IsAwake = not had([pause, skip, stop, forced_stop], [Host], From, Ms, History),
    [
        verdict({doctor_omits, Kind}, Alternatives -- Ids =/= Alternatives, Ms, #{host => Host, found => Ids})
     || IsAwake, {Kind, [_ | _] = Alternatives} <- Expected ++ expect_shortages(Host, From, Ms, History)
    ].

%% Returns the findings of which one must name this fault.
expect_fault(#fault{kind = Kind} = Fault, Host, Ms, #history{lives = Lives} = History) when
    Kind =:= kill; Kind =:= pause; Kind =:= cut
->
    Missed = [Life || Life <- Lives, misses(Host, Life, Fault, Ms, History)],
    case {Missed, lists:all(fun(Life) -> may_be_replaced(Life, Host, Ms, History) end, Missed)} of
        {[], _} -> [];
        {_, true} -> [members_unreachable, members_replaced];
        {_, false} -> [members_unreachable]
    end;
expect_fault(#fault{kind = token, hosts = [Host]} = Fault, Host, Ms, History) ->
    case has_healthy_peers(Fault, Ms, History) of
        true -> [token_expired, token_revoked];
        false -> []
    end;
expect_fault(#fault{kind = Kind, hosts = [Host]} = Fault, Host, Ms, History) when
    Kind =:= clock; Kind =:= held_clock
->
    Offset = check_timeline:clock_error(Host, Ms, History),
    case Offset =/= 0 andalso has_healthy_peers(Fault, Ms, History) of
        true -> [clock_skew, own_clock_skew, clock_not_followed];
        false -> []
    end;
expect_fault(#fault{kind = full_disk, hosts = [Host], from = From}, Host, Ms, History) ->
    #life{from = Start} = check_timeline:life_at(Host, Ms + 1, History#history.lives),
    case check_log:has_failed_write(Host, max(From, Start), Ms, History) of
        true -> [map_file, not_writable, work_yielded];
        false -> []
    end;
expect_fault(_Fault, _Host, _Ms, _History) ->
    [].

%% The node has known this VM when the fault began, and has not reached its host since.
misses(Host, #life{host = Other, leaves = Leaves} = Life, #fault{from = From}, Ms, History) ->
    IsApart = fun(#side{hosts = Hosts}) -> not lists:member(Other, Hosts) end,
    #life{from = Start} = check_timeline:life_at(Host, Ms + 1, History#history.lives),
    max(Start, Life#life.from) < From andalso Life#life.to >= From andalso Leaves > From andalso
        check_spread:is_linked(Other, Host, From - ?SPREAD_MS, From - 1, History) andalso
        check_phases:holds(IsApart, Host, From, Ms, History) andalso
        not had([skip, token], From, Ms, History).

%% The VM has ended, and the side has a younger one and a quorum.
may_be_replaced(#life{from = Start, to = Exit}, Host, Ms, #history{lives = Lives} = History) ->
    #side{hosts = Hosts, voters = Voters} = check_phases:side_at(Host, Ms, History),
    Running = [check_timeline:life_at(Peer, Ms + 1, Lives) || Peer <- Hosts],
    Exit =< Ms andalso Voters =/= none andalso
        lists:any(fun(#life{ready = Ready}) -> Ready > Start end, Running).

%% A node learns of a revocation or of its wrong clock only from a healthy peer.
has_healthy_peers(#fault{hosts = [Host], from = From} = Fault, Ms, History) ->
    Disorder = [kill, cut, pair_cut, pause, skip, stop, forced_stop, token, clock, held_clock, bad_set_up],
    check_phases:holds(fun(#side{fit = Fit}) -> Fit -- [Host] =/= [] end, Host, From - 1, Ms, History) andalso
        check_timeline:find(Disorder, From - ?MERGE_MS, Ms, History) =:= [Fault].

expect_shortages(Host, From, To, History) ->
    Lacks = fun(Field) ->
        check_phases:holds(fun(Side) -> element(Field, Side) =:= none end, Host, From, To, History)
    end,
    #life{ready = Ready, version = Version} = check_timeline:life_at(Host, To + 1, History#history.lives),
    Uses = fun(Feature) ->
        Ready < From andalso Version =/= client andalso check_history:has(Feature, History)
    end,
    NamesMajority = Uses(singleton) orelse Uses(jobs),
    Rows = [
        {wait, Lacks(#side.start), [start_awaits_majority]},
        {no_quorum, Uses(singleton) andalso Lacks(#side.voters), [leader_no_quorum]},
        {no_quorum, Uses(jobs) andalso Lacks(#side.voters), [queue_no_quorum]},
        {no_majority, NamesMajority andalso Lacks(#side.voters), [no_majority]},
        {no_raft_majority, Uses(raft_entities) andalso Lacks(#side.servers), [raft_unavailable]}
    ],
    [{Kind, Alternatives} || {Kind, true, Alternatives} <- Rows, not had([token], [Host], From, To, History)].
