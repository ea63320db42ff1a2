%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The stored cluster of a release, `cluster.tgz' in its folder of `compat_SUITE_data'.
%%%
%%% The archive has the `node_dir' of a, b and c at 127.0.0.1. They ran OTP 27 and ra 2.17.2. Their
%%% keys were made for this test. Those of c83933a had `{min_members, majority}', and were stopped in
%%% that order. Those of eae519a had `{mode, production}', and were killed while c was cut off.
%%% <ul>
%%% <li>The entities `accounts' in `{raft, shop}', whose servers are all three nodes, and `carts' in
%%% `{map, cart_states}'. Key K has the state `[K, tea]' for 11 to 50. The keys 1 to 10 were deleted,
%%% and are stored again with the initial state `[]'.</li>
%%% <li>In the queue `work', the jobs 1 to 5, which have their key as payload and are snoozed until
%%% February 2027, and the cron key `nightly' for 02:00 in Paris.</li>
%%% <li>`shop.backup', a backup of the Raft group.</li>
%%% <li>From eae519a on, the entities `merging' of {@link compat_merging} in `{map, merging_states}',
%%% and `plain' in `{map, plain_states}'. In both, a has written `[left]' and c `[right]' to the keys 1
%%% to 20. The conflicts of 1 to 10 are resolved, and the others are open.</li>
%%% </ul>
-module(compat_sample).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

%% API
-export([unpack/1, path/2, options/2, assert_entities/2]).

-define(WAIT_MS, 60000).

%% @doc Unpacks the archive of the group's release into the directory of the case's cluster.
-spec unpack(Config :: list()) -> ok.
unpack(Config) ->
    Samples = filename:join(test_os:source_root(), "ct/releases/compat_SUITE_data"),
    Archive = filename:join([Samples, ?config(release, Config), "cluster.tgz"]),
    {0, _} = test_os:command(["tar", "--no-same-owner", "-xzf", Archive, "-C", path(Config, [])], []),
    ok.

%% @doc Returns the path of an unpacked file.
-spec path(Config :: list(), Parts :: [file:name()]) -> file:filename().
path(Config, Parts) ->
    filename:join([cluster:dir(?config(cluster, Config)) | Parts]).

%% @doc Returns the options of a current node on one of the disks.
-spec options(Config :: list(), a | b | c) -> cluster:options().
options(Config, Name) ->
    Contacts = ['a@127.0.0.1', 'b@127.0.0.1', 'c@127.0.0.1'],
    (compat_nodes:new())#{
        cookie => "released_fixture_cookie",
        env => [start_rule(?config(release, Config)), {contact_nodes, Contacts}],
        os_env => [{"BARREL_P2P_NODE_DIR", path(Config, [Name, disk])}]
    }.

start_rule("c83933a") -> {min_members, majority};
start_rule(_Later) -> {mode, production}.

%% @doc Asserts that running entities of {@link compat_callbacks} have the stored states.
-spec assert_entities(node(), accounts | carts) -> ok.
assert_entities(Node, Name) ->
    Stored = lists:duplicate(10, []) ++ [[Key, tea] || Key <- lists:seq(11, 50)],
    Read = fun(Key) -> cluster:call(Node, barrel_p2p_entity, call, [Name, Key, items, ?WAIT_MS]) end,
    ?assertEqual(Stored, lists:map(Read, lists:seq(1, 50))).
