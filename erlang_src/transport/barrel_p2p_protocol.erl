%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The protocol between Erlang nodes: each function and registered name that another node uses.
%%%
%%% A node shares a cluster with the previous release, and the tools of all releases connect to it. So an
%%% entry of {@link table/0} keeps its name, arguments and results. To change one, add another entry
%%% with the next version, and use it through {@link call/5}. docs/reference/wire.md maps the versions to
%%% releases. The functions run in the caller.
-module(barrel_p2p_protocol).

%% API
-export([table/0, call/5, multicall/5]).

-export_type([version/0, entry/0]).

-type version() :: pos_integer().
%% A `retired' function is gone. Neither a tool nor the previous release calls it on this version.
-type entry() :: mfa() | {retired, mfa()} | {name, atom()} | {name_prefix, string()}.

%% @doc Returns each entry with the first version that has it.
-spec table() -> #{entry() => version()}.
table() ->
    #{
        %% transport, carrier and cluster
        {barrel_p2p, members, 0} => 1,
        {barrel_p2p_directory, lookup, 1} => 1,
        {barrel_p2p_directory, rows, 0} => 1,
        {barrel_p2p_dist, listen_port, 0} => 1,
        {barrel_p2p_dist_keys, store_key, 2} => 1,
        {barrel_p2p_reach, ask, 1} => 1,
        {barrel_p2p_flags, connect_all, 0} => 2,
        {barrel_p2p_revocation, confirm, 1} => 3,
        {barrel_p2p_token, status, 0} => 3,
        {retired, {barrel_p2p_join_status, status, 0}} => 3,
        {barrel_p2p_lifecycle, has_joined, 0} => 5,
        {name, barrel_p2p_dist_global} => 5,

        %% services, groups and maps
        {barrel_p2p_conflict_resolver, evict, 3} => 2,
        {barrel_p2p_conflict_resolver, is_current, 2} => 2,
        {barrel_p2p_registry, notify_changes, 1} => 2,
        {name_prefix, "barrel_p2p_pg:"} => 2,
        {barrel_p2p_map, remove, 2} => 1,
        {barrel_p2p_map_mark, await, 3} => 3,
        {barrel_p2p_map_mark, is_synced, 1} => 3,
        {barrel_p2p_map_mark, new, 0} => 3,
        {barrel_p2p_map_expected, awaited, 0} => 5,

        %% voters, rings and leaders
        {name, barrel_p2p_voters} => 3,
        {barrel_p2p_remembered, all, 0} => 4,
        {barrel_p2p_shard, info, 0} => 2,
        {name, barrel_p2p_grantor} => 2,
        {name, barrel_p2p_voter_server} => 7,

        %% children
        {name, barrel_p2p_ownership} => 3,
        {barrel_p2p_gate, enter, 4} => 3,
        {barrel_p2p_transfer, give, 2} => 3,
        {barrel_p2p_gate, enter, 5} => 4,
        {barrel_p2p_ownership, discard, 2} => 4,
        {barrel_p2p_ownership, is_sole_holder, 2} => 4,
        {barrel_p2p_transfer, offer, 2} => 4,
        {barrel_p2p_transfer, read_piece, 4} => 4,

        %% reminders and jobs
        {name, barrel_p2p_reminder_server} => 2,
        {barrel_p2p_reminder_server, find_fences, 1} => 2,
        {barrel_p2p_reminder_server, find_fences, 2} => 3,
        {barrel_p2p_reminder_server, counts, 0} => 3,
        {name, barrel_p2p_reminder_claims} => 5,
        {barrel_p2p_cron_owner, accept, 4} => 5,
        {barrel_p2p_job_quorum, list_local, 0} => 6,
        {barrel_p2p_job_quorum, vote, 2} => 7,

        %% entities
        {barrel_p2p_entity_stats, count, 1} => 4,
        {barrel_p2p_entity_stats, specs, 0} => 4,
        {barrel_p2p_entity_loss_list, accept, 2} => 5,
        {barrel_p2p_entity_losses, accept, 2} => 5,
        {retired, {barrel_p2p_entity_map_audit, judge, 2}} => 5,
        {barrel_p2p_entity_map_survey, describe, 1} => 5,
        {barrel_p2p_raft_local, status, 1} => 5,
        {barrel_p2p_raft_query, run, 4} => 6,
        {barrel_p2p_raft_steward, change_members, 2} => 5,
        {barrel_p2p_raft_steward, offer_disk, 2} => 5,
        {barrel_p2p_raft_steward, refresh, 1} => 5,
        {barrel_p2p_raft_steward, wake, 1} => 5,

        %% ops
        {barrel_p2p_admin, serve_client, 1} => 3,
        {name, barrel_p2p_token_watch} => 3
    }.

%% @doc Like {@link barrel_p2p_remote:call/5}, for a function that the other node may lack.
-spec call(node(), module(), atom(), [term()], timeout()) -> {ok, term()} | unsupported.
call(Node, Module, Function, Arguments, Timeout) ->
    try
        {ok, barrel_p2p_remote:call(Node, Module, Function, Arguments, Timeout)}
    catch
        error:{exception, undef, _} -> unsupported
    end.

%% @doc Like {@link barrel_p2p_remote:multicall/5}, for such a function. Returns each node with its
%% result.
-spec multicall([node()], module(), atom(), [term()], timeout()) -> [{node(), Result}] when
    Result :: {ok, term()} | unsupported | {error | exit | throw, term()}.
multicall(Nodes, Module, Function, Arguments, Timeout) ->
    Replies = barrel_p2p_remote:multicall(Nodes, Module, Function, Arguments, Timeout),
    lists:zip(Nodes, lists:map(fun to_result/1, Replies)).

to_result({error, {exception, undef, _}}) -> unsupported;
to_result(Reply) -> Reply.
