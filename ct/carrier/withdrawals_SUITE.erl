%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Each way to withdraw trust, at once from a peer whose channel sleeps and from an awake one.
%%%
%%% `net_ticktime' is longer than any case, so no timeout can end a channel.
-module(withdrawals_SUITE).
-tier(slow).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

-export([suite/0, all/0, init_per_testcase/2, end_per_testcase/2]).
%% Cases
-export([
    a_removed_pin_and_a_new_secret_shut_out_under_tofu/1,
    a_removed_pin_alone_only_ends_the_channels_under_tofu/1,
    a_replaced_pin_shuts_out/1,
    a_removed_pin_shuts_out_under_strict/1,
    a_change_to_strict_shuts_out_a_peer_whose_file_is_gone/1,
    a_revocation_shuts_out/1,
    an_expiry_shuts_out_and_the_revocation_of_a_former_token_does_not/1
]).

-define(SOON, 40000).

suite() ->
    [{timetrap, {minutes, 5}}].

all() ->
    [
        a_removed_pin_and_a_new_secret_shut_out_under_tofu,
        a_removed_pin_alone_only_ends_the_channels_under_tofu,
        a_replaced_pin_shuts_out,
        a_removed_pin_shuts_out_under_strict,
        a_change_to_strict_shuts_out_a_peer_whose_file_is_gone,
        a_revocation_shuts_out,
        an_expiry_shuts_out_and_the_revocation_of_a_former_token_does_not
    ].

init_per_testcase(_Case, Config) ->
    [{cluster, cluster:new(Config)} | Config].

end_per_testcase(_Case, _Config) ->
    ok.

%%%===================================================================
%%% Cases
%%%===================================================================

a_removed_pin_and_a_new_secret_shut_out_under_tofu(Config) ->
    {Node, Peers, All} = start(Config, secret),
    [ok = set_env(Other, cluster_secret, "the second secret of the cluster") || Other <- All -- Peers],
    [ok = cluster:call(Node, barrel_p2p_dist_keys, delete_key, [Peer]) || Peer <- Peers],
    ok = assert_shut_out(Node, Peers),
    [?assertEqual({error, not_found}, cluster:call(Node, barrel_p2p_dist_keys, lookup_key, [Peer])) || Peer <- Peers].

a_removed_pin_alone_only_ends_the_channels_under_tofu(Config) ->
    {Node, Peers, _All} = start(Config, secret),
    [ok = cluster:call(Node, barrel_p2p_dist_keys, delete_key, [Peer]) || Peer <- Peers],
    ok = await_ends(Node, Peers),
    [?assertEqual(pong, cluster:ping(Peer, Node)) || Peer <- Peers].

a_replaced_pin_shuts_out(Config) ->
    {Node, Peers, _All} = start(Config, secret),
    [ok = cluster:call(Node, barrel_p2p_dist_keys, store_key, [Peer, new_key()]) || Peer <- Peers],
    assert_shut_out(Node, Peers).

a_removed_pin_shuts_out_under_strict(Config) ->
    {Node, Peers, All} = start(Config, secret),
    [ok = place_key(Node, Other) || Other <- All -- [Node]],
    ok = cluster:call(Node, barrel_p2p_dist_keys, set_trust_mode, [strict]),
    ?assertEqual([], cluster:events(Node)),
    [ok = cluster:call(Node, barrel_p2p_dist_keys, delete_key, [Peer]) || Peer <- Peers],
    ok = assert_shut_out(Node, Peers),
    [ok = place_key(Node, Peer) || Peer <- Peers],
    ok = sleeping:join(Peers ++ [Node]).

a_change_to_strict_shuts_out_a_peer_whose_file_is_gone(Config) ->
    {Node, Peers, All} = start(Config, secret),
    [ok = place_key(Node, Other) || Other <- All -- [Node]],
    #{key_dir := Dir} = cluster:call(Node, barrel_p2p_endpoint, info, []),
    [ok = file:delete(filename:join([Dir, trusted, lists:concat([Peer, ".pub"])])) || Peer <- Peers],
    ok = cluster:call(Node, barrel_p2p_dist_keys, set_trust_mode, [strict]),
    assert_shut_out(Node, Peers).

a_revocation_shuts_out(Config) ->
    {Node, Peers, All} = start(Config, token),
    [Third | _] = All -- [Node | Peers],
    [ok = revoke(Config, Third, token_id(Peer)) || Peer <- Peers],
    assert_shut_out(Node, Peers).

%% The sleeping channel has never seen the token that expires.
an_expiry_shuts_out_and_the_revocation_of_a_former_token_does_not(Config) ->
    {Node, Peers, _All} = start(Config, token),
    Former = lists:map(fun token_id/1, Peers),
    [ok = renew(Config, Peer, #{}) || Peer <- Peers],
    [ok = revoke(Config, Node, Id) || Id <- Former],
    [ok = sleeping:assert_survived(Peer, Node) || Peer <- Peers],
    [ok = renew(Config, Peer, #{ttl => 15}) || Peer <- Peers],
    assert_shut_out(Node, Peers).

%%%===================================================================
%%% Helpers
%%%===================================================================

%% Returns a node, two of its peers, and all members. The channel to the first peer sleeps without a
%% link, and the second peer is a neighbour.
start(Config, Kind) ->
    Cluster = ?config(cluster, Config),
    {ok, _} = barrel_p2p_authority:init(path(Config, authority), #{}),
    All = [cluster:start(Cluster, Name, options(Config, Kind, Name)) || Name <- [a, b, c, d, e]],
    ok = sleeping:join(All),
    {Node, Asleep} = sleeping:await_pair(All),
    [Awake | _] = cluster:call(Node, barrel_p2p, active_view, []) -- [Asleep],
    {Node, [Asleep, Awake], All}.

options(_Config, secret, _Name) ->
    options([{cluster_secret, "the first secret of the cluster"}], []);
options(Config, token, Name) ->
    _Id = write_token(Config, Name, #{}),
    options([], [{"BARREL_P2P_TOKEN_FILE", path(Config, Name) ++ ".token"}]).

options(Env, OsEnv) ->
    Kernel = [{net_ticktime, 600}],
    #{env => Env ++ sleeping:sparse_env(), os_env => OsEnv, kernel => Kernel, start_app => true}.

path(Config, Name) ->
    filename:join(cluster:dir(?config(cluster, Config)), Name).

write_token(Config, Name, Request) ->
    {ok, Token, #{id := Id}} = barrel_p2p_authority:create(path(Config, authority), Request),
    New = path(Config, "new"),
    ok = file:write_file(New, Token),
    ok = file:change_mode(New, 8#600),
    ok = file:rename(New, path(Config, Name) ++ ".token"),
    Id.

renew(Config, Node, Request) ->
    File = cluster:call(Node, os, getenv, ["BARREL_P2P_TOKEN_FILE"]),
    Id = write_token(Config, filename:basename(File, ".token"), Request),
    true = cluster:poll(fun() -> token_id(Node) =:= Id end, ?SOON, 100),
    ok.

token_id(Node) ->
    #{grant := #{id := Id}} = cluster:call(Node, barrel_p2p_token, status, []),
    Id.

revoke(Config, Through, Id) ->
    {ok, #{statement := Statement}} = barrel_p2p_authority:revoke(path(Config, authority), Id),
    {ok, _} = cluster:call(Through, barrel_p2p_revocation, revoke, [Statement, ?SOON]),
    ok.

set_env(Node, Key, Value) ->
    cluster:call(Node, application, set_env, [barrel_p2p, Key, Value]).

new_key() ->
    {Public, _Private} = crypto:generate_key(eddsa, ed25519),
    Public.

place_key(Node, Peer) ->
    {ok, Key} = cluster:call(Peer, barrel_p2p_dist_auth, get_public_key, []),
    cluster:call(Node, barrel_p2p_dist_keys, store_key, [Peer, Key]).

await_ends(Node, Peers) ->
    Ends = lists:append([[{Node, Peer}, {Peer, Node}] || Peer <- Peers]),
    [?assertEqual(connection_closed, sleeping:await_down(A, B, ?SOON)) || {A, B} <- Ends],
    lists:foreach(fun sleeping:await_closers/1, [Node | Peers]).

assert_shut_out(Node, Peers) ->
    ok = await_ends(Node, Peers),
    lists:foreach(fun(Peer) -> ?assertEqual(pang, cluster:ping(Peer, Node)) end, Peers).
