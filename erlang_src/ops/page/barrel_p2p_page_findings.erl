%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The findings whose texts the live page shows to every viewer. Pure.
%%%
%%% A finding belongs here if it formats each term of the application with {@link barrel_p2p_redact},
%%% and quotes no configured value and no error of another library. Of all others the page shows the id.
-module(barrel_p2p_page_findings).

%% API
-export([is_public/1]).

%% These subjects read no term of the application.
-define(SUBJECTS, [
    port, namesake, token, cluster, older, unused_data, machine, clock, members, voters, joining, links,
    paths, path_faults, allow, files, drain, migration, refusals, neighbours, mesh, trust
]).

-define(IDS, [
    %% the node
    auth_disabled, auto_connect, bbr, carrier_not_preferred, carrier_not_used, checks_failed,
    checks_late, clear_text, cookie_generated, cookie_guessable, cookie_trivial, development,
    development_disk, development_token, empty_node_dir, endpoint_closed, epmd_module,
    epmd_not_registered, full_mesh, hidden, key_file_readable, key_not_kept, key_readable,
    mnesia_idle_timeout, net_ticktime, no_contacts, node_dir_needed, not_distributed, not_writable,
    other_carrier, port_ignored, proto_dist_repeated, secret_has_bom, secrets_accepted,
    settings_not_in_effect, socket_option_ignored, task, token_empty, token_file_readable, unnamed,
    unused_data,
    %% maps, services and groups
    duplicate_names, entries_hidden, global_is_local, map_busy, map_clock_ahead, map_divergent,
    map_entries_damaged, map_file, map_file_damaged, map_future_entries, map_incomplete,
    map_nearly_full, map_removals, map_removals_forgotten, map_removals_missed, map_unannounced,
    memberships_hidden, memberships_near_limit, memberships_unpublished, mnesia_without_mesh,
    work_yielded,
    %% leaders and children
    children_failing, leader_joining, leader_left, leader_no_quorum, leader_not_elected,
    leader_not_stopped, moves_stuck, no_voters, partitions_differ, partitions_without_child,
    quorum_too_small, quorums_differ, ring_size_differs, states_lost,
    %% entities
    entities_failing, entities_stuck, entity_map_in_use, entity_store_fails, ra_outdated,
    raft_client_runs_ra, raft_entities_renamed, raft_replaced, raft_even_voters, raft_no_spare,
    raft_not_started, raft_rivals, raft_server_unhealthy, raft_servers_differ, raft_slow_disk,
    raft_states_unused, raft_unavailable,
    %% jobs and reminders
    queue_behind, queue_cron_replaced, queue_job_deaths, queue_job_withheld, queue_next_failed,
    queue_no_quorum, queue_no_worker, queue_node_failing, queue_runs_crash, queue_set_aside,
    reminders_no_subscriber, reminders_overdue, reminders_stalled
]).

%% @doc Whether a viewer without details may read the texts of a finding.
-spec is_public(barrel_p2p_finding:finding()) -> boolean().
is_public(#{id := Id, subject := Subject}) ->
    lists:member(Subject, ?SUBJECTS) orelse lists:member(Id, ?IDS).
