%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% A node whose wall clock was far ahead for a moment. The cases need libfaketime.
-module(clock_step_SUITE).
-tier(slow).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

-export([suite/0, all/0, init_per_testcase/2]).
-export([
    later_jobs_run_and_the_node_can_be_stopped_and_reset/1
]).
%% on the nodes
-export([run_job/3]).

suite() ->
    [{timetrap, {minutes, 4}}].

all() ->
    [
        later_jobs_run_and_the_node_can_be_stopped_and_reset
    ].

init_per_testcase(_Case, Config) ->
    case token_fleet:has_clocks() of
        true -> Config;
        false -> {skip, "libfaketime is not installed"}
    end.

later_jobs_run_and_the_node_can_be_stopped_and_reset(Config) ->
    Fleet = token_fleet:start(filename:join(?config(priv_dir, Config), "fleet"), 3),
    try
        [A, _, Ahead] = Nodes = token_fleet:nodes(Fleet),
        [call(Fleet, Node, fun start_worker/0) || Node <- Nodes],
        assert_jobs_run(Fleet, Ahead, before),
        %% the tokens last for an hour
        set_clock(Fleet, Ahead, 1800),
        %% more entries than a peer parks
        call(Fleet, Ahead, fun() -> add_jobs(during, #{delay => 86400000}) end),
        token_fleet:await(Fleet, [A], fun findings/0, [map_future_entries, map_incomplete]),
        set_clock(Fleet, Ahead, 0),
        ?assertEqual([map_clock_ahead], call(Fleet, Ahead, fun findings/0)),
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

set_clock(Fleet, Node, Seconds) ->
    ok = token_fleet:set_clock(Fleet, Node, "+" ++ integer_to_list(Seconds)),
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
    {ok, Pid} = barrel_p2p_queue:start_link(#{queue => mail, run => {?MODULE, run_job}}),
    unlink(Pid).

run_job(_Key, _Payload, _Info) ->
    ok.

add_jobs(Tag, Options) ->
    [ok = barrel_p2p_queue:add(mail, {Tag, N}, receipt, Options) || N <- lists:seq(1, 100)].

%% Whether replicas have differed for long enough depends on the speed of the machine.
findings() ->
    Subjects = [barrel_p2p_doctor_maps, barrel_p2p_doctor_map_limits],
    Ids = [Id || Subject <- Subjects, #{id := Id} <- Subject:findings(Subject:facts())],
    lists:usort(Ids) -- [map_divergent].
