%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% `{min_members, majority}' in deploys, power cuts and restarts, and with contacts from DNS.
-module(majority_restarts_SUITE).
-tier(slow).

-include_lib("stdlib/include/assert.hrl").

-import(majority_nodes, [contacts/2, boot/4, start/3, start/4, start_all/2, start_all/3]).
-import(majority_nodes, [start_carts/1, stop/1, cut_power/1]).
-import(majority_nodes, [add/2, assert_carts/2, await_working/1, assert_waits/3, tool/5]).

%% common_test
-export([suite/0, all/0, init_per_testcase/2]).
%% Cases
-export([
    a_single_instance_is_replaced_without_its_disk/1,
    a_map_that_opens_after_its_last_keeper_has_stopped_waits/1,
    a_rolling_deploy_needs_no_disks/1,
    two_of_three_begin_after_a_power_cut/1,
    all_nodes_restart_under_new_names/1,
    after_stops_in_turn_all_wait_for_the_last_node/1,
    force_start_takes_the_newest_data_that_is_reachable/1,
    a_wait_outlasts_crashes/1,
    an_application_that_adds_a_job_in_its_start_waits/1,
    a_silent_name_server_is_not_an_empty_answer/1,
    each_address_of_a_name_must_answer_before_a_founding/1,
    in_production_a_single_name_without_an_address_is_awaited/1,
    a_name_without_an_address_is_a_missing_contact_beside_others/1,
    no_cluster_is_founded_beside_the_data_of_another_name/1,
    a_node_that_is_no_voter_waits_and_is_not_awaited/1,
    a_forgotten_disk_is_not_awaited/1,
    a_node_that_leaves_and_rejoins_counts_again/1
]).
%% Callbacks of the application `shop'
-export([start/2]).

-define(WAIT_MS, 60000).
%% Longer than the 15 s after which a call that waits for the reminders otherwise returns `busy'.
-define(BLOCKED_MS, 16000).

suite() ->
    [{timetrap, {minutes, 4}}].

all() ->
    [
        a_single_instance_is_replaced_without_its_disk,
        a_map_that_opens_after_its_last_keeper_has_stopped_waits,
        a_rolling_deploy_needs_no_disks,
        two_of_three_begin_after_a_power_cut,
        all_nodes_restart_under_new_names,
        after_stops_in_turn_all_wait_for_the_last_node,
        force_start_takes_the_newest_data_that_is_reachable,
        a_wait_outlasts_crashes,
        an_application_that_adds_a_job_in_its_start_waits,
        a_silent_name_server_is_not_an_empty_answer,
        each_address_of_a_name_must_answer_before_a_founding,
        in_production_a_single_name_without_an_address_is_awaited,
        a_name_without_an_address_is_a_missing_contact_beside_others,
        no_cluster_is_founded_beside_the_data_of_another_name,
        a_node_that_is_no_voter_waits_and_is_not_awaited,
        a_forgotten_disk_is_not_awaited,
        a_node_that_leaves_and_rejoins_counts_again
    ].

init_per_testcase(_Case, Config) ->
    majority_nodes:init(Config).

%%%===================================================================
%%% Cases
%%%===================================================================

a_single_instance_is_replaced_without_its_disk(Config) ->
    {Dns, Env} = start_dns(Config, [1]),
    [Old] = start_all(Config, [old], Env),
    add(Old, tea),
    set_answer(Config, Dns, [1, 2]),
    New = start(Config, new, 2, Env),
    await_working([Old, New]),
    stop(Old),
    add(New, milk),
    %% the disk of the old node no longer counts
    stop(New),
    await_working([start(Config, new, 2, Env)]),
    assert_carts(New, [tea, milk]).

a_map_that_opens_after_its_last_keeper_has_stopped_waits(Config) ->
    Env = [contacts(Config, [1])],
    [A] = start_all(Config, [a], Env),
    add(A, tea),
    B = boot(Config, b, 2, Env),
    cluster:await(B, {barrel_p2p_lifecycle, can_start, []}, ?WAIT_MS),
    stop(A),
    start_carts(B),
    Facts = {barrel_p2p_doctor_map_limits, facts, []},
    cluster:await_equal(B, Facts, [{cart_states, source_awaited}], ?WAIT_MS),
    stop(B),
    B = start(Config, b, 2, Env),
    ?assertEqual({error, timeout}, cluster:call(B, barrel_p2p_map, await, [cart_states, 2000])),
    ?assertMatch({error, _}, cluster:call(B, barrel_p2p, ready, [])),
    await_working([start(Config, a, 1, [contacts(Config, [2])]), B]),
    assert_carts(B, [tea]).

a_rolling_deploy_needs_no_disks(Config) ->
    [A, B, C] = Nodes = start_all(Config, [a, b, c]),
    add(A, tea),
    Replace = fun({Old, Name, Machine}, Running) ->
        stop(Old),
        majority_nodes:wipe(Config, Machine),
        New = start(Config, Name, Machine),
        Next = [New | Running -- [Old]],
        await_working(Next),
        add(New, Name),
        Next
    end,
    cut_power(lists:foldl(Replace, Nodes, [{A, a, 1}, {B, d, 2}, {C, e, 3}])),
    [A, _, _] = start_all(Config, [a, d, e]),
    assert_carts(A, [tea, a, d, e]).

two_of_three_begin_after_a_power_cut(Config) ->
    [A, B, C] = start_all(Config, [a, b, c]),
    add(C, tea),
    cut_power([A, B, C]),
    A = start(Config, a, 1),
    assert_waits(A, voters, [B, C]),
    await_working([A, start(Config, b, 2)]),
    assert_carts(A, [tea]).

all_nodes_restart_under_new_names(Config) ->
    First = start_all(Config, [a, b, c]),
    add(hd(First), tea),
    cluster:parallel([fun() -> stop(Node) end || Node <- First]),
    Second = start_all(Config, [d, e, f]),
    add(hd(Second), milk),
    cut_power(Second),
    [G, _, _] = start_all(Config, [g, h, i]),
    assert_carts(G, [tea, milk]).

after_stops_in_turn_all_wait_for_the_last_node(Config) ->
    [A, B, C] = stop_in_turn(start_all(Config, [a, b, c])),
    [A, B] = [start(Config, a, 1), start(Config, b, 2)],
    [assert_waits(Node, voters, [C]) || Node <- [A, B]],
    Text = "newer data: c@127.0.0.1.*barrel_p2p force-start",
    tool(Config, A, ["ready"], 1, Text),
    tool(Config, A, ["doctor"], 1, Text),
    tool(Config, A, ["forget", "c"], 1, Text),
    cluster:await_log(A, cluster:has_text(["newer data: c@127.0.0.1", "force-start"]), ?WAIT_MS),
    %% its application has not opened the map yet
    C = boot(Config, c, 3, []),
    await_working([A, B, C]),
    assert_carts(A, [A, B, C]),
    add(B, tea),
    start_carts(C),
    assert_carts(C, [A, B, C, tea]).

force_start_takes_the_newest_data_that_is_reachable(Config) ->
    [A, B, C] = stop_in_turn(start_all(Config, [a, b, c])),
    majority_nodes:wipe(Config, 3),
    [A, B, C] = [start(Config, Name, Machine) || {Machine, Name} <- lists:enumerate([a, b, c])],
    token_cluster:await_members([A, B, C]),
    [assert_waits(Node, voters, [C]) || Node <- [A, B, C]],
    tool(Config, A, ["force-start", "--timeout", "60"], 0, "without.*c@127.0.0.1"),
    await_working([A, B, C]),
    assert_carts(C, [A, B]).

a_wait_outlasts_crashes(Config) ->
    [A, B] = stop_in_turn(start_all(Config, [a, b], [contacts(Config, [1, 2])])),
    A = start(Config, a, 1),
    assert_waits(A, voters, [B]),
    Crash = fun(Name) ->
        cluster:kill_process(A, Name),
        assert_waits(A, voters, [B])
    end,
    lists:foreach(Crash, [barrel_p2p_voter_server, barrel_p2p_gossip]),
    await_working([A, start(Config, b, 2)]),
    assert_carts(A, [A, B]).

an_application_that_adds_a_job_in_its_start_waits(Config) ->
    [A, B] = start_all(Config, [a, b], [contacts(Config, [1, 2])]),
    ok = cluster:call(B, barrel_p2p_queue, add, [mail, report, stored, #{delay => timer:hours(1)}]),
    stop_in_turn([A, B]),
    A = start(Config, a, 1),
    ?assertEqual(blocked, start_shop(A, 500)),
    stop(A),
    A = start(Config, a, 1),
    ?assertEqual(blocked, start_shop(A, ?BLOCKED_MS)),
    tool(Config, A, ["ready"], 1, "newer data: b@127.0.0.1"),
    ?assertEqual(ok, start_shop(start(Config, b, 2), ?WAIT_MS)),
    cluster:await(A, fun() -> lists:keymember(shop, 1, application:which_applications()) end, ?WAIT_MS),
    ?assertMatch({ok, #{payload := stored}}, cluster:call(A, barrel_p2p_reminder, get, [mail, report])).

a_silent_name_server_is_not_an_empty_answer(Config) ->
    {Dns, Env} = start_dns(Config, silence),
    A = start(Config, a, 1, Env),
    HasFailed = fun() ->
        {error, Reasons} = barrel_p2p:ready(),
        lists:member({dns, unresolved}, Reasons) orelse Reasons
    end,
    cluster:await(A, HasFailed, ?WAIT_MS),
    assert_waits(A, unresolved, ["app.test"]),
    set_answer(Config, Dns, []),
    assert_waits(A, contacts, ["app.test"]),
    set_answer(Config, Dns, [1]),
    await_working([A]),
    assert_carts(A, []).

in_production_a_single_name_without_an_address_is_awaited(Config) ->
    {Dns, Env} = start_dns(Config, []),
    Nodes = [start(Config, Name, N, [{mode, production} | Env]) || {N, Name} <- [{1, a}, {2, b}]],
    [assert_waits(Node, contacts, ["app.test"]) || Node <- Nodes],
    tool(Config, hd(Nodes), ["ready"], 1, "publishNotReadyAddresses.*force-start"),
    set_answer(Config, Dns, [1, 2]),
    await_working(Nodes).

each_address_of_a_name_must_answer_before_a_founding(Config) ->
    {_Dns, Env} = start_dns(Config, [1, 2, 3]),
    A = start(Config, a, 1, Env),
    Addresses = [lists:concat(["127.0.0.1:", majority_nodes:port(Config, Machine)]) || Machine <- [2, 3]],
    assert_waits(A, contacts, Addresses),
    B = start(Config, b, 2, Env),
    [assert_waits(Node, contacts, tl(Addresses)) || Node <- [A, B]],
    await_working([A, B, start(Config, c, 3, Env)]),
    assert_carts(A, []).

%% As the names of the pods of a StatefulSet.
a_name_without_an_address_is_a_missing_contact_beside_others(Config) ->
    {Dns, Defaults} = start_dns(Config, []),
    Pods = [lists:concat(["dns:pod", N, ".test:", majority_nodes:port(Config, N)]) || N <- [1, 2]],
    Env = [{contact_nodes, Pods} | Defaults],
    Zone = #{{"pod1.test", a} => [{127, 0, 0, 1}]},
    ok = test_dns:set_zone(Dns, Zone),
    A = start(Config, a, 1, Env),
    assert_waits(A, contacts, ["pod2.test"]),
    ok = test_dns:set_zone(Dns, Zone#{{"pod2.test", a} => [{127, 0, 0, 1}]}),
    await_working([A, start(Config, b, 2, Env)]),
    assert_carts(A, []).

no_cluster_is_founded_beside_the_data_of_another_name(Config) ->
    Env = [{node_dir, undefined}, contacts(Config, [1])],
    [Old] = start_all(Config, [old], Env),
    add(Old, tea),
    stop(Old),
    New = start(Config, new, 1, Env),
    assert_waits(New, unused_data, [New]),
    await_working([New, start(Config, old, 2, Env)]),
    assert_carts(New, [tea]).

a_node_that_is_no_voter_waits_and_is_not_awaited(Config) ->
    Env = [{voters, "db*@*"}, contacts(Config, [1])],
    [Db, Web] = start_all(Config, [db, web], Env),
    add(Web, tea),
    cut_power([Db, Web]),
    Web = start(Config, web, 2, Env),
    assert_waits(Web, voters, []),
    stop(Web),
    [Db] = start_all(Config, [db], Env),
    assert_carts(Db, [tea]).

a_forgotten_disk_is_not_awaited(Config) ->
    [A, B] = start_all(Config, [a, b], [contacts(Config, [1, 2])]),
    add(A, tea),
    cluster:kill(B),
    cluster:await_equal(A, {barrel_p2p_voters, absent, []}, {awaited, [atom_to_binary(B)]}, ?WAIT_MS),
    tool(Config, A, ["forget", atom_to_list(B)], 0, "b@127.0.0.1"),
    stop(A),
    [A] = start_all(Config, [a]),
    assert_carts(A, [tea]).

a_node_that_leaves_and_rejoins_counts_again(Config) ->
    [A, B] = start_all(Config, [a, b], [contacts(Config, [1, 2])]),
    add(A, tea),
    ok = cluster:call(B, barrel_p2p, leave, []),
    await_working([A]),
    add(A, milk),
    ok = cluster:call(B, barrel_p2p, join, [A, #{await => ?WAIT_MS}]),
    await_working([A, B]),
    assert_carts(B, [tea, milk]),
    cut_power([A, B]),
    assert_waits(start(Config, a, 1), voters, [B]).

%%%===================================================================
%%% Steps
%%%===================================================================

%% Each node adds its name to the carts before it stops.
stop_in_turn([]) ->
    [];
stop_in_turn([Node | Others] = Nodes) ->
    await_working(Nodes),
    add(Node, Node),
    stop(Node),
    [Node | stop_in_turn(Others)].

start_shop(Node, Timeout) ->
    cluster:run(Node, fun() ->
        ok = application:load({application, shop, [{mod, {?MODULE, []}}]}),
        Caller = self(),
        Starter = spawn(fun() -> Caller ! {self(), application:start(shop)} end),
        receive
            {Starter, Result} -> Result
        after Timeout -> blocked
        end
    end).

start(normal, []) ->
    Nightly = #{delay => timer:hours(1), every => timer:hours(24), if_absent => true},
    {error, exists} = barrel_p2p_queue:add(mail, report, new, Nightly),
    gen_event:start_link().

%% Returns a name server that lists these machines, and the settings of nodes that ask it.
start_dns(Config, Answer) ->
    {Server, Address} = test_dns:start({127, 0, 0, 1}, zone(Config, Answer)),
    ok = suite_hook:on_exit(Config, fun() -> exit(Server, kill) end),
    {Server, [
        {contact_nodes, {dns, "app.test"}},
        {discovery_backends, [{barrel_p2p_discovery_dns, #{nameservers => [Address]}}]}
    ]}.

set_answer(Config, Server, Answer) ->
    ok = test_dns:set_zone(Server, zone(Config, Answer)).

zone(_Config, silence) ->
    maps:from_keys([{"_barrel-p2p._udp.app.test", srv}, {"app.test", a}, {"app.test", aaaa}], silence);
zone(Config, Machines) ->
    Records = [{0, 0, majority_nodes:port(Config, Machine), "host.test"} || Machine <- Machines],
    #{{"_barrel-p2p._udp.app.test", srv} => Records, {"host.test", a} => [{127, 0, 0, 1}]}.
