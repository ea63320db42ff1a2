%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% The stored samples of all releases open whole, and their nodes go on working. Each sample of
%%% {@link compat_sample} has a group. `sample_maps_SUITE' opens the maps with a long history, and
%%% `sample_raft_SUITE' the Raft groups.
-module(stored_samples_SUITE).
-tier(slow).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

%% common_test
-export([suite/0, all/0, groups/0]).
%% Cases
-export([
    the_sample_is_whole_also_after_a_restart/1,
    the_removal_of_a_stored_entry_survives_a_restart/1,
    pins_keep_the_time_of_their_last_use/1,
    an_overdue_reminder_fires_and_fences_grow/1,
    a_recurring_reminder_keeps_its_time_of_day/1,
    stored_entities_are_updated_and_deleted/1,
    a_job_that_was_set_aside_is_retried/1,
    the_authority_keeps_its_grants_and_makes_new_ones/1,
    the_name_of_the_cluster_holds/1,
    the_stored_voters_are_awaited/1,
    a_cluster_updates_its_entities_and_runs_its_jobs/1,
    a_majority_waits_for_the_stored_peers/1
]).

-define(WAIT_MS, 30000).

suite() ->
    [{timetrap, {minutes, 10}}].

all() ->
    [{group, Group} || {Group, _, _} <- groups()].

groups() ->
    compat_sample:groups(fun list_cases/1).

list_cases({"3a7d25a", data}) ->
    [the_sample_is_whole_also_after_a_restart, the_removal_of_a_stored_entry_survives_a_restart];
list_cases({"84335d5", data}) ->
    list_cases({"3a7d25a", data}) ++
        [pins_keep_the_time_of_their_last_use, an_overdue_reminder_fires_and_fences_grow];
list_cases({"c2d19ad", data}) ->
    list_cases({"84335d5", data}) ++ [a_recurring_reminder_keeps_its_time_of_day];
list_cases({"a35b11c", data}) ->
    list_cases({"c2d19ad", data}) ++
        [stored_entities_are_updated_and_deleted, a_job_that_was_set_aside_is_retried];
list_cases({"c2d19ad", tokens}) ->
    [the_sample_is_whole_also_after_a_restart, the_authority_keeps_its_grants_and_makes_new_ones];
list_cases({"a35b11c", tokens}) ->
    [the_sample_is_whole_also_after_a_restart, the_name_of_the_cluster_holds];
list_cases({_Release, cluster}) ->
    [
        the_sample_is_whole_also_after_a_restart,
        the_stored_voters_are_awaited,
        a_cluster_updates_its_entities_and_runs_its_jobs
    ];
list_cases({_Release, moved_values}) ->
    [a_majority_waits_for_the_stored_peers];
list_cases({_Release, partial_replica}) ->
    [].

the_sample_is_whole_also_after_a_restart(Config) ->
    Sample = compat_sample:from_group(Config),
    Nodes = compat_sample:start(Sample, #{}),
    ok = compat_contents:assert_whole(Sample),
    ok = compat_sample:stop(Sample),
    Nodes = compat_sample:start(Sample, #{}),
    ok = compat_contents:assert_still_whole(Sample).

%%%===================================================================
%%% data.tgz
%%%===================================================================

the_removal_of_a_stored_entry_survives_a_restart(Config) ->
    [Keeper, Other] = compat_sample:start(compat_sample:from_group(Config), #{}),
    Read = fun() -> maps:from_list(barrel_p2p:map_to_list(prices)) end,
    Prices = compat_contents:prices(),
    ?assertEqual(Prices, cluster:run(Keeper, Read)),
    ok = cluster:call(Other, barrel_p2p, join, [Keeper, #{await => ?WAIT_MS}]),
    cluster:await_equal(Other, Read, Prices, ?WAIT_MS),
    ok = cluster:call(Other, barrel_p2p, map_remove, [prices, {n, 51}]),
    Left = maps:remove({n, 51}, Prices),
    cluster:await_equal(Keeper, Read, Left, ?WAIT_MS),
    ok = cluster:await_disk(Keeper),
    ok = cluster:stop(Other, halt),
    Keeper = cluster:restart(?config(cluster, Config), Keeper),
    ?assertEqual(Left, cluster:run(Keeper, Read)).

%% One node runs at a time, so that no link changes a record.
pins_keep_the_time_of_their_last_use(Config) ->
    #{release := Release} = Sample = compat_sample:from_group(Config),
    #{keeper_pinned := KeeperAt, other_pinned := OtherAt} = compat_contents:stored_values(Release),
    ListPins = fun(Name) ->
        Node = compat_sample:start_node(Sample, Name, #{}),
        Pins = cluster:call(Node, barrel_p2p_dist_keys, list_pins, []),
        ok = cluster:stop(Node, halt),
        Pins
    end,
    ?assertMatch([#{name := <<"keeper@127.0.0.1">>, last_seen := KeeperAt}], ListPins(other)),
    ?assertMatch([#{name := <<"other@127.0.0.1">>, last_seen := OtherAt}], ListPins(keeper)).

an_overdue_reminder_fires_and_fences_grow(Config) ->
    #{release := Release} = Sample = compat_sample:from_group(Config),
    Keeper = compat_sample:start_node(Sample, keeper, #{}),
    Receive = fun() ->
        ok = barrel_p2p:subscribe_reminders(),
        receive
            Fired -> Fired
        after ?WAIT_MS -> timeout
        end
    end,
    ?assertMatch({barrel_p2p_reminder, <<"overdue">>, late, _}, cluster:run(Keeper, Receive)),
    List = {compat_contents, list_reminders, [none]},
    cluster:await_equal(Keeper, List, compat_contents:invoices(), ?WAIT_MS),
    #{fence := Stored} = compat_contents:stored_values(Release),
    _ = cluster:start_candidate(Keeper, importer, #{}),
    {ok, Fence} = cluster:await(Keeper, {barrel_p2p, fence, [importer]}, ?WAIT_MS),
    ?assert(Fence > Stored).

a_recurring_reminder_keeps_its_time_of_day(Config) ->
    Keeper = start_keeper(Config),
    ok = cluster:run(Keeper, fun() ->
        ok = barrel_p2p:subscribe_reminders(self(), #{queue => mails, quorum => none}),
        receive
            {barrel_p2p_reminder, digest, daily, Fence} -> barrel_p2p:ack_reminder(digest, Fence)
        after ?WAIT_MS -> timeout
        end
    end),
    List = fun() -> compat_contents:list_reminders(mails) end,
    %% the list omits a finished run until the next one is written
    cluster:await(Keeper, fun() -> [At || {digest, At, daily} <- List(), At > 1000] =/= [] end, ?WAIT_MS),
    [{digest, Next, daily} | Rest] = cluster:run(Keeper, List),
    ?assertEqual({1000, compat_contents:mails()}, {Next rem 86400000, Rest}).

stored_entities_are_updated_and_deleted(Config) ->
    Keeper = start_keeper(Config),
    ok = majority_nodes:start_carts(Keeper),
    Call = fun(K, Request) ->
        cluster:call(Keeper, barrel_p2p_entity, call, [carts, {cart, K}, Request, ?WAIT_MS])
    end,
    ?assertEqual([{1, Keeper}, {3, Keeper}], [Call(K, {add, milk}) || K <- [10, 11]]),
    ok = cluster:call(Keeper, barrel_p2p_entity, delete, [carts, {cart, 12}]),
    Keeper = cluster:restart(?config(cluster, Config), Keeper),
    ok = majority_nodes:start_carts(Keeper),
    ?assertEqual([[milk], [milk, 11, tea], [], [13, tea]], [Call(K, items) || K <- [10, 11, 12, 13]]).

a_job_that_was_set_aside_is_retried(Config) ->
    Keeper = start_keeper(Config),
    ok = compat_callbacks:start_worker(Keeper, work, #{quorum => none}),
    SetAside = fun compat_contents:list_set_aside/0,
    cluster:await_equal(Keeper, SetAside, [{{bad, I}, I, 1} || I <- [1, 2, 3]], ?WAIT_MS),
    ok = cluster:call(Keeper, barrel_p2p_reminder, retry, [work, {bad, 2}]),
    cluster:await_equal(Keeper, {barrel_p2p_reminder, get, [work, {bad, 2}]}, not_found, ?WAIT_MS),
    ?assertEqual([{{bad, I}, I, 1} || I <- [1, 3]], cluster:run(Keeper, SetAside)).

%% The keeper runs without its former peer, and so has no majority.
start_keeper(Config) ->
    compat_sample:start_node(compat_sample:from_group(Config), keeper, #{}).

%%%===================================================================
%%% tokens.tgz
%%%===================================================================

the_authority_keeps_its_grants_and_makes_new_ones(Config) ->
    Sample = compat_sample:from_group(Config),
    Show = fun(File) -> barrel_p2p_token:show({file, compat_sample:path(Sample, [File])}) end,
    {ok, #{id := RevokedId}} = Show("revoked.token"),
    {ok, [_, _, _] = Grants} = barrel_p2p_authority:list(compat_sample:path(Sample, ["authority"])),
    ?assertEqual([RevokedId], [Id || #{id := Id, revoked := true} <- Grants]),
    ?assertMatch({ok, #{client := true}}, Show("client.token")),
    [Holder] = compat_sample:start(Sample, #{}),
    New = cluster:start(?config(cluster, Config), new, with_new_token(Sample, "named")),
    ok = cluster:call(New, barrel_p2p, join, [Holder, #{await => ?WAIT_MS}]),
    compat_nodes:await_members([Holder, New]).

the_name_of_the_cluster_holds(Config) ->
    Cluster = ?config(cluster, Config),
    Sample = compat_sample:from_group(Config),
    {1, Refusal} = cluster:boot_fails(Cluster, holder, with_new_token(Sample, "staging")),
    ?assertMatch({match, _}, re:run(Refusal, "cluster sample"), Refusal),
    [Holder] = compat_sample:start(Sample, #{}),
    Same = cluster:start(Cluster, same, with_new_token(Sample, "sample")),
    Other = cluster:start(Cluster, other, with_new_token(Sample, "staging")),
    ?assertEqual([pong, pang], [cluster:ping(Node, Holder) || Node <- [Same, Other]]).

with_new_token(Sample, ClusterName) ->
    Authority = compat_sample:path(Sample, ["authority"]),
    {ok, Token, _Grant} = barrel_p2p_authority:create(Authority, #{cluster => ClusterName}),
    (compat_nodes:new())#{os_env => [{"BARREL_P2P_TOKEN", binary_to_list(Token)}]}.

%%%===================================================================
%%% cluster.tgz
%%%===================================================================

the_stored_voters_are_awaited(Config) ->
    #{release := Release} = Sample = compat_sample:from_group(Config),
    Start = fun(Name) -> compat_sample:start_node(Sample, Name, #{}) end,
    {Waiting, Awaited} = order_of_start(Release),
    Early = lists:map(Start, Waiting),
    compat_nodes:await_members(Early),
    Wait = {voters, [atom_to_binary(raft_nodes:name(Name)) || Name <- Awaited]},
    AssertWaits = fun(Node) ->
        cluster:await_equal(Node, {barrel_p2p_lifecycle, majority_wait, []}, Wait, ?WAIT_MS)
    end,
    lists:foreach(AssertWaits, Early),
    majority_nodes:await_working(Early ++ lists:map(Start, Awaited)).

%% Two nodes wait for a third that has stopped last. After a kill of all nodes, any two begin.
order_of_start("c83933a") -> {[a, b], [c]};
order_of_start(_Killed) -> {[a], [b, c]}.

a_cluster_updates_its_entities_and_runs_its_jobs(Config) ->
    [A, B, _] = Nodes = compat_sample:start(compat_sample:from_group(Config), #{}),
    majority_nodes:await_working(Nodes),
    lists:foreach(fun majority_nodes:start_carts/1, Nodes),
    ?assertMatch({3, _}, cluster:call(B, barrel_p2p_entity, call, [carts, 11, {add, milk}, ?WAIT_MS])),
    AwaitJobs = fun(Count) ->
        Read = fun() -> length(barrel_p2p_queue:list(work)) end,
        lists:foreach(fun(Node) -> cluster:await_equal(Node, Read, Count, ?WAIT_MS) end, Nodes)
    end,
    AwaitJobs(5),
    Worker = #{queue => work, run => {compat_callbacks, run_job}},
    {ok, Outcomes} = cluster:call(A, barrel_p2p_queue, run_now, [Worker, #{scheduled => true}]),
    ?assertEqual([{Key, done} || Key <- lists:seq(1, 5)], lists:sort(Outcomes)),
    AwaitJobs(0).

%%%===================================================================
%%% moved_values.tgz
%%%===================================================================

%% These releases have stored no voters, but the names of their neighbours. `away' has stopped first.
a_majority_waits_for_the_stored_peers(Config) ->
    Sample = compat_sample:from_group(Config),
    Nodes = compat_sample:node_names(Sample),
    Options = #{env => [{min_members, majority}, {contact_nodes, Nodes}]},
    Start = fun(Name) -> compat_sample:start_node(Sample, Name, Options) end,
    Away = Start(away),
    Wait = {voters, [<<"one@127.0.0.1">>, <<"witness@127.0.0.1">>]},
    cluster:await_equal(Away, {barrel_p2p_lifecycle, majority_wait, []}, Wait, ?WAIT_MS),
    lists:foreach(Start, [one, two, witness]),
    majority_nodes:await_working(Nodes),
    ok = compat_contents:assert_whole(Sample).
