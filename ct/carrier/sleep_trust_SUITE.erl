%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Secrets and keys that change while a channel sleeps without a link. See also `withdrawals_SUITE'.
%%%
%%% No case waits as long as the idle timeout, so only a proof can end a channel.
-module(sleep_trust_SUITE).
-tier(slow).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

-export([suite/0, all/0, groups/0, init_per_group/2, end_per_group/2]).
%% Cases
-export([
    a_changed_cookie_refuses_no_wake/1,
    a_key_rotation_ends_both_ends/1,
    a_restarted_node_with_the_old_cookie_is_refused/1,
    a_changed_secret_refuses_no_wake/1,
    a_later_allow_list_refuses_no_wake/1,
    a_restart_with_a_new_key_is_noticed/1
]).

-define(SOON, 30000).
-define(NAMES, [a, b, c, d, e]).
-define(SECRET, "the first secret of the cluster").

suite() ->
    [{timetrap, {minutes, 5}}].

all() ->
    [
        {group, cookie},
        {group, cluster_secret},
        {group, tokens}
    ].

groups() ->
    [
        {cookie, [], [
            a_changed_cookie_refuses_no_wake,
            a_key_rotation_ends_both_ends,
            a_restarted_node_with_the_old_cookie_is_refused
        ]},
        {cluster_secret, [], [
            a_changed_secret_refuses_no_wake,
            a_later_allow_list_refuses_no_wake
        ]},
        {tokens, [], [
            a_restart_with_a_new_key_is_noticed
        ]}
    ].

init_per_group(Group, Config) ->
    Cluster = cluster:new(Config),
    Env = [{idle_timeout_ms, 55000} | sleeping:sparse_env()],
    [{cluster, Cluster}, {nodes, start(Group, Cluster, Env)} | Config].

end_per_group(_Group, _Config) ->
    ok.

start(cookie, Cluster, Env) ->
    sleeping:start_members(Cluster, ?NAMES, #{env => Env});
start(cluster_secret, Cluster, Env) ->
    sleeping:start_members(Cluster, ?NAMES, #{env => [{cluster_secret, ?SECRET} | Env]});
start(tokens, Cluster, Env) ->
    {ok, _} = barrel_p2p_authority:init(authority(Cluster), #{}),
    Nodes = [start_with_token(Cluster, Name, Env) || Name <- ?NAMES],
    ok = sleeping:join(Nodes),
    Nodes.

start_with_token(Cluster, Name, Env) ->
    {ok, Token, _Grant} = barrel_p2p_authority:create(authority(Cluster), #{}),
    OsEnv = [{"BARREL_P2P_TOKEN", binary_to_list(Token)}],
    cluster:start(Cluster, Name, #{start_app => true, env => Env, os_env => OsEnv}).

%%%===================================================================
%%% Secrets and pins
%%%===================================================================

a_changed_cookie_refuses_no_wake(Config) ->
    assert_changes_refuse_no_wake(Config, fun set_cookie/2, maps:get(cookie, ?config(cluster, Config))).

a_changed_secret_refuses_no_wake(Config) ->
    assert_changes_refuse_no_wake(Config, fun set_secret/2, ?SECRET).

assert_changes_refuse_no_wake(Config, Set, Old) ->
    {New, Other} = {"the second secret of the cluster", "the third secret of the cluster"},
    Check = fun({OfSender, OfReceiver}) ->
        {A, B} = await_pair(Config),
        ok = Set(A, OfSender),
        ok = Set(B, OfReceiver),
        ok = sleeping:assert_survived(A, B),
        [ok = Set(Node, Old) || Node <- [A, B]]
    end,
    lists:foreach(Check, [{New, Old}, {Old, New}, {New, Other}, {New, New}]).

%% It reopens the endpoint, which ends awake channels too.
a_key_rotation_ends_both_ends(Config) ->
    {A, B} = await_pair(Config),
    {ok, _} = cluster:call(A, barrel_p2p_rotate, rotate_identity, []),
    Others = [B | ?config(nodes, Config) -- [A, B]],
    [connection_closed = sleeping:await_down(Node, A, ?SOON) || Node <- Others],
    [connection_closed = sleeping:await_down(A, Node, ?SOON) || Node <- Others].

a_restarted_node_with_the_old_cookie_is_refused(Config) ->
    {A, B} = await_pair(Config),
    ok = set_cookie(A, "the second secret of the cluster"),
    ok = sleeping:restart_unseen(?config(cluster, Config), B, A, ?config(nodes, Config)),
    ?assertEqual(pang, cluster:ping(B, A)),
    ?assertEqual(connection_closed, sleeping:await_down(A, B, ?SOON)),
    ?assertEqual(no_link, cluster:call(A, netns, path, [B])),
    ok = sleeping:await_closers(A).

a_later_allow_list_refuses_no_wake(Config) ->
    {A, B} = await_pair(Config),
    [ok = cluster:call(Node, net_kernel, allow, [?config(nodes, Config) -- [A, B]]) || Node <- [A, B]],
    ok = sleeping:assert_survived(A, B).

%%%===================================================================
%%% Tokens
%%%===================================================================

a_restart_with_a_new_key_is_noticed(Config) ->
    {A, B} = await_pair(Config),
    Before = key(B),
    Cluster = ?config(cluster, Config),
    #{data := EmptyDisk} = cluster:other_machine(Cluster, "empty"),
    ok = sleeping:restart_unseen(Cluster#{data := EmptyDisk}, B, A, ?config(nodes, Config)),
    ?assertNotEqual(Before, key(B)),
    ?assertEqual(connection_closed, sleeping:await_down(A, B, ?SOON)),
    ok = sleeping:await_closers(A).

%%%===================================================================
%%% Helpers
%%%===================================================================

await_pair(Config) ->
    sleeping:await_pair(?config(nodes, Config)).

authority(Cluster) ->
    filename:join(cluster:dir(Cluster), "authority").

set_cookie(Node, Text) ->
    true = cluster:call(Node, erlang, set_cookie, [list_to_atom(Text)]),
    ok.

set_secret(Node, Text) ->
    cluster:call(Node, application, set_env, [barrel_p2p, cluster_secret, Text]).

key(Node) ->
    {ok, Key} = cluster:call(Node, barrel_p2p_dist_auth, get_public_key, []),
    Key.
