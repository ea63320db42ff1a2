%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% Nodes whose wall clocks jump. The cases need libfaketime.
-module(clock_step_SUITE).
-tier(slow).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

-export([suite/0, all/0, init_per_testcase/2]).
-export([
    a_step_is_followed_only_when_the_neighbours_show_it/1,
    a_node_without_members_follows_a_step_alone/1,
    after_a_start_in_the_future_later_jobs_run_and_the_node_can_be_reset/1
]).
%% on the nodes
-export([run_job/3]).

suite() ->
    [{timetrap, {minutes, 4}}].

all() ->
    [
        a_step_is_followed_only_when_the_neighbours_show_it,
        a_node_without_members_follows_a_step_alone,
        after_a_start_in_the_future_later_jobs_run_and_the_node_can_be_reset
    ].

init_per_testcase(_Case, Config) ->
    case token_fleet:has_clocks() of
        true -> Config;
        false -> {skip, "libfaketime is not installed"}
    end.

a_step_is_followed_only_when_the_neighbours_show_it(Config) ->
    Fleet = start_fleet(Config, 3),
    [A | _] = Nodes = token_fleet:nodes(Fleet),
    [call(Fleet, Node, fun start_worker/0) || Node <- Nodes],
    [{ok, _} = call(Fleet, Node, fun() -> barrel_p2p:new_map(m) end) || Node <- Nodes],
    Pending = fun() -> length(barrel_p2p_reminder:list(1000)) end,
    call(Fleet, A, fun() -> add_jobs(later, #{delay => 900000}) end),
    lists:foreach(
        fun(Seconds) ->
            set_clock(Fleet, A, Seconds),
            ?assertEqual([clock_not_followed], call(Fleet, A, fun findings/0)),
            await_time(Fleet, [A], 0),
            assert_writes_arrive(Fleet, A, Seconds),
            assert_jobs_run(Fleet, A, Seconds),
            token_fleet:await(Fleet, Nodes, Pending, 100)
        end,
        [-1800, 1800]
    ),
    [set_clock(Fleet, Node, 1800) || Node <- Nodes -- [A]],
    await_time(Fleet, Nodes, 1800),
    token_fleet:await(Fleet, Nodes, Pending, 0),
    assert_writes_arrive(Fleet, A, followed),
    token_fleet:await(Fleet, Nodes, fun findings/0, []).

a_node_without_members_follows_a_step_alone(Config) ->
    Fleet = start_fleet(Config, 2),
    [A, B] = token_fleet:nodes(Fleet),
    ok = barrel_p2p_test_cluster:kill_node(token_fleet:cluster(Fleet), B),
    token_fleet:await(Fleet, [A], fun barrel_p2p:members/0, [A]),
    set_clock(Fleet, A, 1800),
    ?assertEqual([clock_not_followed], call(Fleet, A, fun findings/0)),
    ok = call(Fleet, A, fun() -> barrel_p2p_join:forget(B) end),
    await_time(Fleet, [A], 1800).

after_a_start_in_the_future_later_jobs_run_and_the_node_can_be_reset(Config) ->
    Fleet = token_fleet:start(filename:join(?config(priv_dir, Config), "fleet"), 3),
    try
        [A, _, Ahead] = Nodes = token_fleet:nodes(Fleet),
        [call(Fleet, Node, fun start_worker/0) || Node <- Nodes],
        assert_jobs_run(Fleet, Ahead, before),
        %% the tokens last for an hour
        set_clock(Fleet, Ahead, 1800),
        ok = token_fleet:boot(Fleet, Ahead),
        call(Fleet, Ahead, fun start_worker/0),
        token_fleet:await_whole(Fleet, Nodes),
        %% more entries than a peer parks
        call(Fleet, Ahead, fun() -> add_jobs(during, #{delay => 86400000}) end),
        token_fleet:await(Fleet, [A], fun findings/0, [map_future_entries, map_incomplete]),
        set_clock(Fleet, Ahead, 0),
        token_fleet:await(Fleet, [Ahead], fun findings/0, [map_clock_ahead]),
        assert_jobs_run(Fleet, Ahead, afterwards),

        Dir = call(Fleet, Ahead, fun() -> filename:absname(barrel_p2p_map_internal:dir()) end),
        {Us, ok} = call(Fleet, Ahead, fun() -> timer:tc(application, stop, [barrel_p2p]) end),
        ?assert(Us < 25000000, Us),
        ok = barrel_p2p_test_cluster:stop_node(token_fleet:cluster(Fleet), Ahead),
        ok = file:delete(filename:join(Dir, "stores.redb")),
        ok = token_fleet:boot(Fleet, Ahead),
        call(Fleet, Ahead, fun start_worker/0),
        token_fleet:await_whole(Fleet, Nodes),
        assert_jobs_run(Fleet, Ahead, reset),
        token_fleet:await(Fleet, Nodes, fun findings/0, [map_future_entries])
    after
        token_fleet:stop(Fleet)
    end.

start_fleet(Config, Count) ->
    Dir = filename:join(?config(priv_dir, Config), "fleet" ++ integer_to_list(Count)),
    Fleet = token_fleet:start(Dir, Count),
    ok = suite_hook:on_exit(Config, fun() -> token_fleet:stop(Fleet) end),
    Fleet.

%% Waits until the time and the stamps of these nodes are ahead by about `Seconds'.
await_time(Fleet, Nodes, Seconds) ->
    Expected = os:system_time(second) + Seconds,
    IsExpected = fun() ->
        Stamp = barrel_p2p_hlc:wall_time(barrel_p2p_hlc:now()) div 1000,
        [abs(Time - Expected) < 600 || Time <- [barrel_p2p_clock:now(second), Stamp]]
    end,
    token_fleet:await(Fleet, Nodes, IsExpected, [true, true]).

assert_writes_arrive(Fleet, Node, Value) ->
    ok = call(Fleet, Node, fun() -> barrel_p2p:map_put(m, key, Value) end),
    Read = fun() -> barrel_p2p:map_get(m, key) end,
    token_fleet:await(Fleet, token_fleet:nodes(Fleet), Read, {ok, Value}).

set_clock(Fleet, Node, Seconds) ->
    Sign = [$+ || Seconds >= 0],
    ok = token_fleet:set_clock(Fleet, Node, Sign ++ integer_to_list(Seconds)),
    Expected = os:system_time(second) + Seconds,
    token_fleet:await(Fleet, [Node], fun() -> abs(os:system_time(second) - Expected) < 600 end, true).

%% A job leaves the map when it has run.
assert_jobs_run(Fleet, Node, Tag) ->
    Members = fun() -> [Nodes || #{nodes := Nodes} <- barrel_p2p_reminder:queues(1)] end,
    token_fleet:await(Fleet, [Node], Members, [token_fleet:nodes(Fleet)]),
    call(Fleet, Node, fun() -> add_jobs(Tag, #{}) end),
    Open = fun() -> [N || #{key := {Of, N}} <- barrel_p2p_reminder:list(1000), Of =:= Tag] end,
    token_fleet:await(Fleet, [Node], Open, []).

call(Fleet, Node, Fun) ->
    token_fleet:call(Fleet, Node, Fun).

%%%===================================================================
%%% On the nodes
%%%===================================================================

start_worker() ->
    {ok, Pid} = barrel_p2p_queue:start_link(#{queue => mail, run => {?MODULE, run_job}, quorum => none}),
    unlink(Pid).

run_job(_Key, _Payload, _Info) ->
    ok.

add_jobs(Tag, Options) ->
    [ok = barrel_p2p_queue:add(mail, {Tag, N}, receipt, Options#{copies => 1}) || N <- lists:seq(1, 100)].

%% Whether replicas have differed for long enough depends on the speed of the machine.
findings() ->
    Subjects = [barrel_p2p_doctor_clock, barrel_p2p_doctor_maps, barrel_p2p_doctor_map_limits],
    Ids = [Id || Subject <- Subjects, #{id := Id} <- Subject:findings(Subject:facts())],
    lists:usort(Ids) -- [map_divergent].
