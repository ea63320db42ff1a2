%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% The logs and backups of the Raft store open, in each `cluster' of {@link compat_sample}.
-module(sample_raft_SUITE).
-tier(ra).

-include_lib("stdlib/include/assert.hrl").

%% common_test
-export([suite/0, all/0, groups/0]).
%% Cases
-export([the_group_opens_with_its_servers_and_states/1, the_backup_is_restored_into_a_new_group/1]).

-define(WAIT_MS, 60000).

suite() ->
    [{timetrap, {minutes, 10}}].

all() ->
    [{group, Group} || {Group, _, _} <- groups()].

groups() ->
    compat_sample:groups(fun
        ({_, cluster}) -> [the_group_opens_with_its_servers_and_states, the_backup_is_restored_into_a_new_group];
        (_) -> []
    end).

the_group_opens_with_its_servers_and_states(Config) ->
    Sample = compat_sample:from_group(Config),
    [_, B, _] = compat_sample:start(Sample, #{}),
    ok = compat_contents:assert_whole(Sample),
    ?assertMatch({3, _}, cluster:call(B, barrel_p2p_entity, call, [accounts, 11, {add, milk}, ?WAIT_MS])).

the_backup_is_restored_into_a_new_group(Config) ->
    Sample = compat_sample:from_group(Config),
    Node = raft_nodes:boot(Config, new, #{}),
    ok = compat_contents:start_accounts(Node, [new]),
    ok = raft_nodes:await_voters(Node, [new]),
    Backup = compat_sample:path(Sample, ["shop.backup"]),
    ?assertEqual({ok, 50}, raft_nodes:raft(Node, restore, [Backup])),
    ok = compat_contents:assert_entities(Node, accounts).
