%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% Each state without a quorum has one cause in `doctor', and the remedy of that cause ends the state.
-module(voter_findings_SUITE).
-tier(fast).

-include_lib("stdlib/include/assert.hrl").

%% Common Test
-export([all/0, suite/0, end_per_testcase/2]).
%% Cases
-export([
    jobs_get_their_majority_back_from_each_remedy/1,
    a_confirmation_waits_for_the_roster_entry_of_a_new_voter/1,
    a_voter_that_was_replaced_behind_a_netsplit_stays_a_warning/1,
    a_missing_voter_outside_the_directory_is_shown_and_can_be_forgotten/1,
    too_few_members_for_the_first_voters_can_forget_the_others/1,
    a_number_for_min_members_asks_for_further_nodes/1,
    a_number_for_quorum_counts_the_members/1,
    a_cluster_without_a_matching_node_asks_for_one/1
]).
%% The job
-export([run/3]).

-define(CLUSTER, barrel_p2p_test_cluster).
-define(WAIT_MS, 60000).
-define(FORGET, "barrel_p2p forget --unreachable --force").

suite() ->
    [{timetrap, {minutes, 4}}].

all() ->
    [
        jobs_get_their_majority_back_from_each_remedy,
        a_confirmation_waits_for_the_roster_entry_of_a_new_voter,
        a_voter_that_was_replaced_behind_a_netsplit_stays_a_warning,
        a_missing_voter_outside_the_directory_is_shown_and_can_be_forgotten,
        too_few_members_for_the_first_voters_can_forget_the_others,
        a_number_for_min_members_asks_for_further_nodes,
        a_number_for_quorum_counts_the_members,
        a_cluster_without_a_matching_node_asks_for_one
    ].

end_per_testcase(_Case, _Config) ->
    ?CLUSTER:stop(get(cluster)).

jobs_get_their_majority_back_from_each_remedy(Config) ->
    [A, B] = start_cluster(2, [], Config),
    start_child(A, barrel_p2p_queue:child_spec(#{queue => reports, run => {?MODULE, run}, quorum => majority})),
    await_voters(A, [A, B]),
    {ok, [#{id := two_voters}]} = await_doctor(A, [two_voters]),
    C = add_node(),
    await_voters(A, [A, B, C]),
    {ok, []} = await_doctor(A, []),
    ?assertMatch(#{A := {up, yes}, C := {up, yes}, majority := #{voters := 3, spare := 1}}, read_members(A)),

    ok = ?CLUSTER:partition(get(cluster), [[A], [B, C]]),
    await_incident(A, members_unreachable, [no_majority], "check the network"),
    ok = ?CLUSTER:heal(get(cluster)),
    await_voters(A, [A, B, C]),

    ok = ?CLUSTER:kill_node(get(cluster), C),
    await_incident(A, members_unreachable, [majority_at_risk], "start a new one"),
    ?assertMatch(#{C := {unreachable, missing}, majority := #{spare := 0}}, read_members(A)),
    D = add_node(),
    await_voters(A, [A, B, D]),
    ?assertMatch(#{C := {unreachable, no}, majority := #{spare := 1}}, read_members(A)),
    [await_unreachable(Node, [notice], 1) || Node <- [A, B, D]],
    ?assertMatch({ok, _}, command(A, "doctor", [])),
    ?assertMatch(#{members := #{total := 3, unreachable := 0}}, call(A, barrel_p2p_page_state, read, [])),

    ok = ?CLUSTER:kill_node(get(cluster), [B, D]),
    await_incident(A, members_unreachable, [no_majority], "have ended"),
    E = add_node(),
    await_incident(A, members_unreachable, [no_majority], ?FORGET),
    ?assertMatch(#{E := {up, no}, majority := #{spare := -1}}, read_members(A)),
    forget_unreachable(A),
    await_voters(A, [A, E]),
    ?assertMatch({ok, _}, call(A, barrel_p2p_job_quorum, confirm, [majority])).

a_confirmation_waits_for_the_roster_entry_of_a_new_voter(Config) ->
    [A] = start_cluster(1, [], Config),
    start_child(A, barrel_p2p_queue:child_spec(#{queue => reports, run => {?MODULE, run}, quorum => majority})),
    await_voters(A, [A]),
    ok = call(A, sys, suspend, [barrel_p2p_voter_roster]),
    B = add_node(),
    await_voters(A, [A, B]),
    ConfirmAndResume = fun() ->
        Test = self(),
        Pid = spawn(fun() -> Test ! {confirmed, barrel_p2p_job_quorum:confirm(majority)} end),
        IsWaiting = fun() -> lists:member(process_info(Pid, status), [{status, waiting}, undefined]) end,
        true = cluster:poll(IsWaiting, ?WAIT_MS, 1),
        ok = sys:resume(barrel_p2p_voter_roster),
        receive
            {confirmed, Result} -> Result
        end
    end,
    ?assertMatch({ok, _}, call(A, erlang, apply, [ConfirmAndResume, []])).

a_voter_that_was_replaced_behind_a_netsplit_stays_a_warning(Config) ->
    [A, B, C] = start_cluster(3, [], Config),
    start_singleton(A, majority),
    D = add_node(),
    await_voters(A, [A, B, C, D]),
    ok = ?CLUSTER:partition(get(cluster), [[A, B, D], [C]]),
    await_voters(A, [A, B, D]),
    await_unreachable(A, [warning], 0).

a_missing_voter_outside_the_directory_is_shown_and_can_be_forgotten(Config) ->
    [A, B] = start_cluster(2, [{min_members, 1}], Config),
    Entities = barrel_p2p_entity:child_spec(#{name => carts, module => test_entity, store => {map, states}}),
    start_child(A, Entities),
    await_voters(A, [A, B]),
    ok = ?CLUSTER:kill_node(get(cluster), [A, B]),
    ok = ?CLUSTER:restart_node(get(cluster), A),
    await_incident(A, no_majority, [], ?FORGET),
    ?assertMatch(#{A := {up, yes}, B := {unreachable, missing}, majority := #{spare := -1}}, read_members(A)),
    #{voters := #{spare := -1, rows := [Missing, _]}} = call(A, barrel_p2p_page_state, read, []),
    ?assertEqual(#{name => atom_to_binary(B), state => missing}, Missing),
    forget_unreachable(A),
    await_voters(A, [A]),
    ?assertNot(is_map_key(B, read_members(A))).

too_few_members_for_the_first_voters_can_forget_the_others(Config) ->
    [A, B] = start_cluster(2, [], Config),
    ?assertMatch(#{B := {up, yes}, majority := undefined}, read_members(A)),
    {ok, []} = await_doctor(A, []),
    ok = ?CLUSTER:kill_node(get(cluster), B),
    start_singleton(A, majority),
    await_incident(A, members_unreachable, [leader_no_quorum, no_majority], ?FORGET),
    forget_unreachable(A),
    await_leader(A).

a_number_for_min_members_asks_for_further_nodes(Config) ->
    [A, B] = start_cluster(2, [{min_members, 2}], Config),
    start_singleton(A, majority),
    await_leader(A),
    ok = ?CLUSTER:stop_node(get(cluster), B),
    await_incident(A, no_majority, [leader_no_quorum], "until 2 match the key voters"),
    _ = add_node(),
    await_leader(A).

a_number_for_quorum_counts_the_members(Config) ->
    [A, B] = start_cluster(2, [], Config),
    ok = ?CLUSTER:stop_node(get(cluster), B),
    start_singleton(A, 2),
    await_incident(A, leader_no_quorum, [], "start or reconnect the missing nodes"),
    _ = add_node(),
    await_leader(A).

a_cluster_without_a_matching_node_asks_for_one(Config) ->
    [A] = start_cluster(1, [{voters, "node02@*"}], Config),
    start_singleton(A, majority),
    await_incident(A, no_voters, [leader_no_quorum, no_majority], "start the voters"),
    B = add_node(),
    await_leader(A),
    ?assertMatch(#{A := {up, no}, B := {up, yes}}, read_members(A)).

run(_Key, _Payload, _Info) ->
    ok.

%%%===================================================================
%%% Helpers
%%%===================================================================

start_cluster(Size, Env, Config) ->
    Dir = filename:join(proplists:get_value(priv_dir, Config), integer_to_list(erlang:unique_integer([positive]))),
    Detection = [{idle_timeout_ms, 2000}, {keep_alive_ms, 500}, {probe_period_ms, 1000}, {suspect_timeout_ms, 1000}],
    {ok, Cluster} = ?CLUSTER:start(Size, #{dir => Dir, env => Env ++ Detection}),
    put(cluster, Cluster),
    ?CLUSTER:nodes(Cluster).

add_node() ->
    {ok, Node} = ?CLUSTER:add_node(get(cluster)),
    Node.

start_singleton(Node, Quorum) ->
    Options = #{name => poller, start => {gen_event, start_link, []}, quorum => Quorum},
    start_child(Node, barrel_p2p_singleton:child_spec(Options)).

start_child(Node, Spec) ->
    {ok, _} = call(Node, supervisor, start_child, [kernel_safe_sup, Spec]).

forget_unreachable(Node) ->
    {ok, [_ | _]} = command(Node, "forget", [#{unreachable => true, force => true}]).

read_members(Node) ->
    {ok, [#{majority := Majority} | _] = Rows} = command(Node, "members", []),
    States = [{Member, {Status, Voter}} || #{node := Member, status := Status, voter := Voter} <- Rows],
    maps:from_list([{majority, Majority} | States]).

await_leader(Node) ->
    await(Node, fun() -> element(1, barrel_p2p:leader(poller)) end, ok).

await_voters(Node, Voters) ->
    Read = fun() ->
        #{rules := Rules, voters := Listed, spare := Spare} = barrel_p2p_voters:describe(),
        {Rules, lists:sort(Listed), Spare}
    end,
    Expected = [{atom_to_binary(Voter), reachable} || Voter <- Voters],
    await(Node, Read, {agreed, Expected, (length(Voters) - 1) div 2}).

%% Waits for these findings about a quorum, and returns them with the verdict of the command.
await_doctor(Node, Ids) ->
    Read = fun() ->
        {Verdict, Findings} = barrel_p2p_admin_commands:run("doctor", [], ?WAIT_MS),
        {Verdict, lists:filter(fun is_about_quorum/1, Findings)}
    end,
    await(Node, fun() -> [Id || #{id := Id} <- element(2, Read())] end, Ids),
    ?CLUSTER:call(get(cluster), Node, Read, []).

%% Waits until one cause explains all findings about a quorum, and has this text in its remedy.
await_incident(Node, Cause, Consequences, Remedy) ->
    Read = fun() ->
        [
            {Id, lists:sort([Other || #{id := Other} = Finding <- Others, is_about_quorum(Finding)]), contains(Text, Remedy)}
         || #{cause := #{id := Id, remedy := Text} = Root, consequences := Others} <- barrel_p2p_doctor:local_incidents(),
            lists:any(fun is_about_quorum/1, [Root | Others])
        ]
    end,
    await(Node, Read, [{Cause, Consequences, true}]).

%% Waits for the level of the finding about unreachable members, and the number of replaced ones.
await_unreachable(Node, Levels, Replaced) ->
    Read = fun() ->
        Findings = barrel_p2p_doctor_members:findings(barrel_p2p_doctor_members:local_facts()),
        #{barrel_p2p_replaced_members := [{[], Count}]} = barrel_p2p_metrics:samples(),
        {[Level || #{id := members_unreachable, level := Level} <- Findings], Count}
    end,
    await(Node, Read, {Levels, Replaced}).

contains(Text, Part) ->
    string:find(Text, Part) =/= nomatch.

is_about_quorum(#{id := Id}) ->
    lists:member(Id, [no_majority, leader_no_quorum, restart_needs_absent, majority_at_risk, two_voters]).

await(Node, Read, Expected) ->
    IsExpected = fun() ->
        case Read() of
            Expected -> true;
            Other -> Other
        end
    end,
    ok = ?CLUSTER:await(get(cluster), Node, IsExpected, ?WAIT_MS).

command(Node, Name, Arguments) ->
    call(Node, barrel_p2p_admin_commands, run, [Name, Arguments, ?WAIT_MS]).

call(Node, Module, Function, Arguments) ->
    ?CLUSTER:call(get(cluster), Node, Module, Function, Arguments).
