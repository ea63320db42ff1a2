%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% `{min_members, majority}' in first starts, and the command `force-start'.
-module(majority_SUITE).
-tier(fast).

-include_lib("stdlib/include/assert.hrl").

-import(majority_nodes, [contacts/2, boot/4, start/4, start_all/3, start_carts/1, stop/1]).
-import(majority_nodes, [add/2, assert_carts/2, await_working/1, assert_waits/3, tool/5]).

%% common_test
-export([suite/0, all/0, init_per_testcase/2]).
%% Cases
-export([
    a_single_instance_starts_and_is_deployed_with_its_disk/1,
    empty_nodes_wait_for_the_contact_that_has_the_data/1,
    only_coordination_waits_until_force_start/1
]).

-define(WAIT_MS, 60000).

suite() ->
    [{timetrap, {minutes, 4}}].

all() ->
    [
        a_single_instance_starts_and_is_deployed_with_its_disk,
        empty_nodes_wait_for_the_contact_that_has_the_data,
        only_coordination_waits_until_force_start
    ].

init_per_testcase(_Case, Config) ->
    majority_nodes:init(Config).

%%%===================================================================
%%% Cases
%%%===================================================================

a_single_instance_starts_and_is_deployed_with_its_disk(Config) ->
    Env = [contacts(Config, [1])],
    [Old] = start_all(Config, [old], Env),
    add(Old, tea),
    stop(Old),
    [New] = start_all(Config, [new], Env),
    assert_carts(New, [tea]).

empty_nodes_wait_for_the_contact_that_has_the_data(Config) ->
    Env = [named_contacts(Config, [a, b, c])],
    [A, B, C] = start_all(Config, [a, b, c], Env),
    add(A, tea),
    lists:foreach(fun majority_nodes:stop/1, [A, B, C]),
    lists:foreach(fun(Machine) -> majority_nodes:wipe(Config, Machine) end, [1, 2]),
    A = start(Config, a, 1, Env),
    assert_waits(A, contacts, [B, C]),
    B = start(Config, b, 2, Env),
    lists:foreach(fun(Node) -> assert_waits(Node, contacts, [C]) end, [A, B]),
    tool(Config, B, ["ready"], 1, "does not reach c@127.0.0.1"),
    C = start(Config, c, 3, Env),
    await_working([A, B, C]),
    assert_carts(A, [tea]).

only_coordination_waits_until_force_start(Config) ->
    Env = [named_contacts(Config, [a, b, c, d])],
    [A, B] = [boot(Config, Name, Machine, Env) || {Name, Machine} <- [{a, 1}, {b, 2}]],
    token_cluster:await_members([A, B]),
    cluster:await_equal(A, {barrel_p2p, ready, []}, ok, ?WAIT_MS),
    ?assertEqual(B, cluster:call(A, erpc, call, [B, erlang, node, []])),
    [start_carts(Node) || Node <- [A, B]],
    assert_waits(B, contacts, ["c@127.0.0.1", "d@127.0.0.1"]),
    tool(Config, B, ["force-start", "--timeout", "60"], 0, "without.*c@127.0.0.1.*d@127.0.0.1"),
    await_working([A, B]),
    add(A, tea),
    assert_carts(B, [tea]),
    tool(Config, B, ["force-start"], 1, "does not wait").

%%%===================================================================
%%% Steps
%%%===================================================================

named_contacts(Config, Names) ->
    {contact_nodes, [
        lists:concat([Name, "@127.0.0.1:", majority_nodes:port(Config, Machine)])
     || {Machine, Name} <- lists:enumerate(Names)
    ]}.
