%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The protocol between Erlang nodes: each function and registered name that another node uses.
%%%
%%% A node shares a cluster with the previous release, whose tool also connects to it. So an entry of
%%% {@link table/0} keeps its name, arguments and results for as long as that release uses it. To change one,
%%% add another entry. On a node of the previous release, a call to a new entry fails with `undef'.
-module(barrel_p2p_protocol).

%% API
-export([table/0]).

-export_type([entry/0]).

-type entry() :: mfa() | {name, atom()} | {name_prefix, string()}.

%% @doc Returns the entries.
-spec table() -> [entry()].
table() ->
    [
        %% transport, carrier and cluster
        {barrel_p2p, members, 0},
        {barrel_p2p_directory, lookup, 1},
        {barrel_p2p_dist, listen_port, 0},
        {barrel_p2p_dist_keys, store_key, 2},
        {barrel_p2p_reach, ask, 1},
        {barrel_p2p_flags, connect_all, 0},
        {barrel_p2p_revocation, confirm, 1},
        {barrel_p2p_token, status, 0},
        {barrel_p2p_lifecycle, has_joined, 0},
        {name, barrel_p2p_dist_global},

        %% services, groups and maps
        {barrel_p2p_conflict_resolver, evict, 3},
        {barrel_p2p_conflict_resolver, is_current, 2},
        {barrel_p2p_registry, notify_changes, 1},
        {name, barrel_p2p_service_inbox},
        {name_prefix, "barrel_p2p_pg:"},
        {barrel_p2p_map, remove, 2},
        {barrel_p2p_map_mark, await, 3},
        {barrel_p2p_map_mark, is_synced, 1},
        {barrel_p2p_map_mark, new, 0},
        {barrel_p2p_map_expected, awaited, 0},

        %% voters, rings and leaders
        {name, barrel_p2p_grantor},
        {name, barrel_p2p_voter_server},

        %% children
        {name, barrel_p2p_ownership},
        {barrel_p2p_gate, enter, 4},
        {barrel_p2p_transfer, give, 2},
        {barrel_p2p_gate, enter, 5},
        {barrel_p2p_ownership, discard, 2},
        {barrel_p2p_ownership, is_sole_holder, 2},
        {barrel_p2p_transfer, offer, 2},
        {barrel_p2p_transfer, read_piece, 4},

        %% reminders and jobs
        {name, barrel_p2p_reminder_server},
        {barrel_p2p_reminder_server, find_fences, 1},
        {barrel_p2p_reminder_server, find_fences, 2},
        {barrel_p2p_reminder_server, counts, 0},
        {name, barrel_p2p_reminder_claims},
        {barrel_p2p_cron_owner, accept, 4},
        {barrel_p2p_job_quorum, list_local, 0},
        {barrel_p2p_job_quorum, vote, 2},

        %% entities
        {barrel_p2p_entity_relay, start, 0},
        {barrel_p2p_entity_stats, count, 1},
        {barrel_p2p_entity_loss_list, accept, 2},
        {barrel_p2p_entity_losses, accept, 2},
        {barrel_p2p_entity_map_survey, describe, 1},
        {barrel_p2p_raft_listing, run, 4},
        {barrel_p2p_raft_local, status, 1},
        {barrel_p2p_raft_pipeline, run, 3},
        {barrel_p2p_raft_query, run, 4},
        {barrel_p2p_raft_steward, change_members, 2},
        {barrel_p2p_raft_steward, offer_disk, 2},
        {barrel_p2p_raft_steward, refresh, 1},
        {barrel_p2p_raft_steward, wake, 1},

        %% ops
        {barrel_p2p_admin, serve_client, 1},
        {name, barrel_p2p_token_watch}
    ].
