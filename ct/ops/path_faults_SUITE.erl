%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% What `ping' and `doctor' say about paths that do not work. The machines `a' and `b' drop each
%%% other's packets, and both reach `middle'. Needs root and nftables.
-module(path_faults_SUITE).
-tier(slow).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

%% common_test
-export([suite/0, all/0, init_per_testcase/2]).
%% Cases
-export([
    a_member_without_a_path_is_named_until_one_works/1,
    a_member_that_answers_no_neighbour_is_not_named/1,
    a_narrow_hop_is_named_with_the_mtu/1
]).

-define(A, 'a@10.91.0.1').
-define(B, 'b@10.91.0.2').
-define(MIDDLE, 'middle@10.91.0.3').
-define(WAIT_MS, 30000).

suite() ->
    [{timetrap, {minutes, 3}}].

all() ->
    [
        a_member_without_a_path_is_named_until_one_works,
        a_member_that_answers_no_neighbour_is_not_named,
        a_narrow_hop_is_named_with_the_mtu
    ].

init_per_testcase(_Case, Config) ->
    case netns:has_rules() andalso netns:create_lan(Config, [a, b, middle]) of
        {ok, Machines} -> [{machines, Machines} | Config];
        {error, Why} -> {skip, Why};
        false -> {skip, "needs nft"}
    end.

%%%===================================================================
%%% Cases
%%%===================================================================

a_member_without_a_path_is_named_until_one_works(Config) ->
    start(Config, [{relay, false}, {tcp_port, 9100}]),
    Paths = "UDP 10.91.0.2:9100 \\(no answer\\).* TCP 10.91.0.2:9100 \\(no answer\\)",
    {error, Why} = ping(),
    assert_text("^b@10.91.0.2 is not reached: no answer at UDP .*" ++ Paths, Why),
    [#{id := no_path, what := What}] = cluster:run(?A, fun findings/0),
    assert_text("^b@10.91.0.2 is up .*" ++ Paths, What),
    [ok = netns:rules(?config(machines, Config), Name, "delete table inet wall") || Name <- [a, b]],
    ?assertEqual([], cluster:run(?A, fun findings/0)),
    ?assertMatch({ok, #{node := ?B}}, ping()).

%% The idle timeout keeps the link of `middle' to the paused member.
a_member_that_answers_no_neighbour_is_not_named(Config) ->
    start(Config, [{relay, false}, {idle_timeout_ms, 60000}]),
    {error, _} = ping(),
    ok = cluster:signal(?B, "STOP"),
    ?assertEqual([], cluster:run(?A, fun findings/0)).

a_narrow_hop_is_named_with_the_mtu(Config) ->
    start(Config, []),
    ?assertMatch({ok, #{path := relay, relay := <<"middle@10.91.0.3">>}}, ping()),
    ?assertEqual([], cluster:run(?A, fun findings/0)),
    drop(Config, a, "ip length > 1230"),
    drop(Config, middle, "ip saddr 10.91.0.1 ip length > 1230"),
    _ = cluster:call(?A, erpc, cast, [?B, erlang, byte_size, [<<0:100000/unit:8>>]]),
    IsNamed = fun() -> lists:member(narrow_path, [Id || #{id := Id} <- findings()]) end,
    true = cluster:await(?A, IsNamed, 2 * ?WAIT_MS).

%%%===================================================================
%%% Steps
%%%===================================================================

start(Config, Env) ->
    drop(Config, a, "ip saddr 10.91.0.2"),
    drop(Config, b, "ip saddr 10.91.0.1"),
    Start = fun({Machine, Node}) ->
        Own = [{contact_nodes, [?MIDDLE]}, {listen_ip, barrel_p2p_host:host_of(Node)}],
        netns:start_member(Config, ?config(machines, Config), Machine, Node, Own ++ Env)
    end,
    netns:await_members(lists:map(Start, [{middle, ?MIDDLE}, {a, ?A}, {b, ?B}])).

drop(Config, Machine, Match) ->
    ok = netns:filter_input(?config(machines, Config), Machine, Match ++ " drop").

ping() ->
    cluster:call(?A, barrel_p2p_admin_commands, run, ["ping", [atom_to_binary(?B)], ?WAIT_MS]).

findings() ->
    barrel_p2p_doctor_path_faults:findings(barrel_p2p_doctor_path_faults:facts()).

assert_text(Pattern, Text) ->
    ct:pal("~ts", [Text]),
    ?assertMatch({match, _}, re:run(Text, Pattern)).
