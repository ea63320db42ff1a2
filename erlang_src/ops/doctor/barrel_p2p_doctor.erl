%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Diagnoses a running node and suggests remedies.
%%%
%%% It repeats the start-up checks ({@link barrel_p2p_check}) and adds the findings of one module per subject
%%% ({@link subjects/0}). {@link facts/0} collects the data. {@link findings/1} evaluates it and is pure.
%%%
%%% To add a finding, extend the `barrel_p2p_doctor_*' module of its subject, or list a new one in {@link subjects/0}.
%%% Its `facts/0' reads the node, and its pure `findings/1' turns those facts into a list of
%%% `barrel_p2p_finding:new(Id, Level, What, Remedy, Details)', as `endpoint/1' below does. An `error' or a `warning'
%%% makes the command `doctor' fail, and a `notice' does not.
%%%
%%% The live page shows findings too. A subject that asks other nodes must also have `local_facts/0', and
%%% a text that quotes data of the application needs a summary in {@link barrel_p2p_page_health}.
-module(barrel_p2p_doctor).

%% API
-export([facts/0, local_facts/0, findings/1, subjects/0]).
%% Internal, exported for tests
-export([collect/2]).

-export_type([facts/0]).

-type facts() :: #{
    check := barrel_p2p_check:facts(),
    endpoint := open | closed,
    %% the facts of each subject; `late' if they did not come in time
    subjects := [{module(), Facts :: term()} | {late, module()}]
}.

%% A call can wait for a busy channel before its timeout begins. The tool waits longer than this.
-define(SUBJECTS_MS, 25000).

%% @doc The modules that examine one subject each, in the order of their findings.
-spec subjects() -> [module()].
subjects() ->
    [
        barrel_p2p_doctor_token,
        barrel_p2p_doctor_cluster,
        barrel_p2p_unused_data,
        barrel_p2p_doctor_settings,
        barrel_p2p_doctor_machine,
        barrel_p2p_doctor_members,
        barrel_p2p_doctor_joining,
        barrel_p2p_doctor_links,
        barrel_p2p_doctor_paths,
        barrel_p2p_doctor_path_faults,
        barrel_p2p_doctor_allow,
        barrel_p2p_doctor_files,
        barrel_p2p_doctor_drain,
        barrel_p2p_doctor_map_file,
        barrel_p2p_doctor_maps,
        barrel_p2p_doctor_map_limits,
        barrel_p2p_doctor_map_history,
        barrel_p2p_doctor_terms,
        barrel_p2p_doctor_names,
        barrel_p2p_doctor_groups,
        barrel_p2p_doctor_refusals,
        barrel_p2p_doctor_leaders,
        barrel_p2p_doctor_placement,
        barrel_p2p_doctor_raft,
        barrel_p2p_doctor_entities,
        barrel_p2p_doctor_reminders,
        barrel_p2p_doctor_workers,
        barrel_p2p_doctor_queues,
        barrel_p2p_doctor_neighbours,
        barrel_p2p_doctor_mesh,
        barrel_p2p_doctor_usage,
        barrel_p2p_doctor_trust
    ].

%% @doc Collects the data. Takes a few seconds if addresses or neighbours do not answer, and up to 25 s during an
%% election or with a busy channel.
-spec facts() -> facts().
facts() ->
    add_node_facts(collect(subjects(), ?SUBJECTS_MS)).

%% @doc Like {@link facts/0}, but suits polling: it sends nothing to other nodes, rewrites no file and
%% scans no map.
-spec local_facts() -> facts().
local_facts() ->
    Skipped = [barrel_p2p_doctor_neighbours, barrel_p2p_doctor_files, barrel_p2p_doctor_map_history],
    Readers = [{Subject, local_reader(Subject)} || Subject <- subjects() -- Skipped],
    add_node_facts(run_readers(Readers, ?SUBJECTS_MS)).

local_reader(Subject) ->
    case lists:member({local_facts, 0}, Subject:module_info(exports)) of
        true -> local_facts;
        false -> facts
    end.

add_node_facts(Subjects) ->
    #{
        check => barrel_p2p_check:facts(),
        endpoint =>
            case barrel_p2p_endpoint:info() of
                #{} -> open;
                {error, closed} -> closed
            end,
        subjects => Subjects
    }.

%% @private Reads all subjects at the same time.
-spec collect([module()], Ms :: non_neg_integer()) -> [{module(), Facts :: term()} | {late, module()}].
collect(Subjects, Ms) ->
    run_readers([{Subject, facts} || Subject <- Subjects], Ms).

run_readers(Readers, Ms) ->
    Deadline = barrel_p2p_time:deadline(Ms),
    Requests = [{Subject, erpc:send_request(node(), Subject, Read, [])} || {Subject, Read} <- Readers],
    [
        try
            {Subject, erpc:receive_response(Request, barrel_p2p_time:time_left(Deadline))}
        catch
            error:{erpc, timeout} -> {late, Subject}
        end
     || {Subject, Request} <- Requests
    ].

%% @doc Returns the findings: errors first, then warnings, then notices. A cause precedes its consequences, also if it is
%% less severe.
-spec findings(facts()) -> [barrel_p2p_finding:finding()].
findings(#{check := Check, subjects := Subjects} = Facts) ->
    Findings = lists:append([
        barrel_p2p_check:findings(Check),
        carrier(Facts),
        endpoint(Facts),
        late([Subject || {late, Subject} <- Subjects])
        | [Subject:findings(Found) || {Subject, Found} <- Subjects, Subject =/= late]
    ]),
    put_causes_first([Finding || Level <- [error, warning, notice], #{level := Actual} = Finding <- Findings, Actual =:= Level]).

late([]) ->
    [];
late(Subjects) ->
    Names = [string:replace(atom_to_list(Subject), "barrel_p2p_doctor_", "") || Subject <- Subjects],
    [
        barrel_p2p_finding:new(
            checks_late,
            warning,
            ["these checks did not end in time: ", lists:join(", ", Names)],
            "see whether a channel is saturated or this node is overloaded, and run doctor again",
            #{subjects => Subjects}
        )
    ].

put_causes_first([]) ->
    [];
put_causes_first([#{id := Id} = Finding | Rest]) ->
    Ids = all_causes(Id),
    {Causes, Others} = lists:partition(fun(#{id := Other}) -> lists:member(Other, Ids) end, Rest),
    put_causes_first(Causes) ++ [Finding | put_causes_first(Others)].

all_causes(Id) ->
    lists:usort([Found || Cause <- causes(Id), Found <- [Cause | all_causes(Cause)]]).

%% The findings that can lead to a finding. There must be no cycle.
causes(Id) when Id =:= leader_no_quorum; Id =:= leader_not_elected; Id =:= leader_joining; Id =:= majority_at_risk ->
    [too_few_members, work_refused, work_awaits_renewal, work_waits,
        quorums_differ, map_file];
causes(Id) when Id =:= partitions_without_child; Id =:= queue_no_worker; Id =:= reminders_stalled; Id =:= reminders_overdue ->
    [too_few_members, work_refused, work_awaits_renewal, work_waits,
        ring_size_differs, partitions_differ, children_failing, reminders_no_subscriber];
causes(Id) when Id =:= entity_store_fails; Id =:= entities_failing ->
    [raft_unavailable, raft_not_started];
causes(Id) when Id =:= raft_unavailable; Id =:= raft_no_spare -> [raft_server_unhealthy];
causes(raft_server_unhealthy) -> [raft_local_failed, contact_refused, members_unreachable];
causes(queue_behind) -> [queue_no_worker, queue_no_quorum];
causes(queue_no_quorum) -> [members_unreachable];
causes(leader_left) -> [left, name_lost, token_revoked, token_expired];
causes(work_waits) -> [alone, members_unreachable, map_incomplete];
causes(Id) when Id =:= too_few_members; Id =:= work_refused; Id =:= mesh_incomplete ->
    [alone, members_unreachable];
causes(members_unreachable) -> [contact_refused, endpoint_closed, token_revoked, token_expired];
causes(alone) -> [contact_refused, contact_unreachable, dns_empty, dns_failed, split, left, name_lost, connected_not_joined];
causes(contact_refused) ->
    [token_empty, token_revoked, token_expired, token_refused, key_not_kept, cookie_generated,
        trust_store_full, trust_store_unreadable, excluded_members];
causes(contact_unreachable) -> [endpoint_closed, endpoint_file_unwritable];
causes(Id) when Id =:= neighbour_silent; Id =:= links_lost -> [unreachable];
causes(Id) when Id =:= unreachable; Id =:= address_dead -> [endpoint_closed];
causes(no_path) -> [narrow_path];
causes(map_divergent) -> [map_incomplete, map_clock_ahead];
causes(map_incomplete) -> [map_nearly_full, map_future_entries];
causes(map_future_entries) -> [own_clock_skew, clock_skew];
causes(map_file) -> [not_writable];
causes(name_lost) -> [name_taken];
causes(endpoint_closed) -> [configuration_invalid, name_taken];
causes(_) -> [].

%% Configurations that the start-up check accepts as intentional.
carrier(#{check := #{alive := true, carrier_active := false, proto_dist := {ok, _}}}) ->
    [
        barrel_p2p_finding:new(
            other_carrier,
            warning,
            "distribution does not run over this library: messages between nodes are not protected by it",
            "start the node with the flags of priv/barrel_p2p_drop_in.args, unless you want this",
            #{}
        )
    ];
carrier(#{check := #{alive := false}}) ->
    [
        barrel_p2p_finding:new(
            not_distributed,
            warning,
            "this node has no name, so it is in no cluster",
            "start it with -name or -sname and the flags of priv/barrel_p2p_drop_in.args",
            #{}
        )
    ];
carrier(_) ->
    [].

endpoint(#{check := #{carrier_active := true}, endpoint := closed}) ->
    [
        barrel_p2p_finding:new(
            endpoint_closed,
            error,
            "this node has no UDP port open, so it can neither make nor accept connections",
            "the log says why, and the node keeps trying; if another program uses listen_port, stop that program",
            #{}
        )
    ];
endpoint(_) ->
    [].
