%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% Leaders, children and reminders when tokens expire, are revoked and are renewed.
-module(token_end_SUITE).
-tier(slow).
-behaviour(gen_server).

-include_lib("stdlib/include/assert.hrl").

-import(token_fleet, [await/4, await_state/3, await_whole/2, call/3, give/3, revoke/3]).

-export([suite/0, all/0]).
-export([
    a_node_hands_over_before_its_expiry_and_syncs_after_its_renewal/1,
    states_and_voters_outlast_the_end_of_all_tokens/1,
    a_revoked_voter_counts_until_a_majority_removes_it/1,
    a_node_that_is_refused_as_expired_keeps_its_work_and_starts_none/1,
    a_corrected_clock_ends_a_shut_out_and_delays_no_write/1,
    a_node_whose_clock_ends_all_other_tokens_takes_no_work/1,
    a_node_whose_clock_is_behind_hands_over_before_it_is_refused/1,
    a_node_that_restarts_with_a_new_token_waits_for_the_others/1,
    a_node_that_remembers_no_voters_waits_too/1,
    a_retired_machine_that_still_runs_delays_no_restart/1,
    a_cancellation_that_waited_for_the_clock_precedes_the_reminder/1
]).
-export([start_link/0, init/1, handle_call/3, handle_cast/2, terminate/2]).

-define(CLUSTER, barrel_p2p_test_cluster).
-define(WAIT_MS, 60000).
-define(SHORT, #{ttl => 10}).

suite() ->
    [{timetrap, {minutes, 6}}].

all() ->
    [
        a_node_hands_over_before_its_expiry_and_syncs_after_its_renewal,
        states_and_voters_outlast_the_end_of_all_tokens,
        a_revoked_voter_counts_until_a_majority_removes_it,
        a_node_that_is_refused_as_expired_keeps_its_work_and_starts_none,
        a_corrected_clock_ends_a_shut_out_and_delays_no_write,
        a_node_whose_clock_ends_all_other_tokens_takes_no_work,
        a_node_whose_clock_is_behind_hands_over_before_it_is_refused,
        a_node_that_restarts_with_a_new_token_waits_for_the_others,
        a_node_that_remembers_no_voters_waits_too,
        a_retired_machine_that_still_runs_delays_no_restart,
        a_cancellation_that_waited_for_the_clock_precedes_the_reminder
    ].

a_node_hands_over_before_its_expiry_and_syncs_after_its_renewal(Config) ->
    {Fleet, [A, B, Retired]} = start(Config, 3),
    start_counter(Fleet, [B]),
    ?assertEqual(1, call(Fleet, B, fun add/0)),
    start_counter(Fleet, [A]),
    ok = call(Fleet, A, fun() -> barrel_p2p:remind_after(key, 3600000, payload) end),
    await(Fleet, [B], fun() -> barrel_p2p_reminder:get(key) =/= not_found end, true),
    give(Fleet, [B], ?SHORT),
    await_state(Fleet, [B], shut_out),
    await(Fleet, [A], fun barrel_p2p_voters:unreachable/0, [B]),
    ?assertEqual(2, call(Fleet, A, fun add/0)),
    {error, {unconfirmed, {no_answer, [B]}}} = call(Fleet, A, fun() -> barrel_p2p:cancel_reminder(key) end),
    await(Fleet, [B], fun barrel_p2p:members/0, [B]),
    ok = ?CLUSTER:stop_node(token_fleet:cluster(Fleet), Retired),
    AtFirstWork = fun() ->
        true = cluster:poll(fun barrel_p2p_lifecycle:can_start/0, ?WAIT_MS, 1),
        barrel_p2p_reminder:get(key)
    end,
    Steps = [fun() -> call(Fleet, B, AtFirstWork) end, fun() -> give(Fleet, [B], #{}) end],
    ?assertEqual([not_found, ok], cluster:parallel(Steps)),
    await(Fleet, [A, B], fun barrel_p2p_voters:count/0, 2),
    await_whole(Fleet, [A, B]).

states_and_voters_outlast_the_end_of_all_tokens(Config) ->
    {Fleet, [A, B, C] = Nodes} = start(Config, 3),
    start_counter(Fleet, [C]),
    ?assertEqual(1, call(Fleet, C, fun add/0)),
    start_counter(Fleet, [A, B]),
    Expire = fun() -> give(Fleet, Nodes, ?SHORT) end,
    Revoke = fun() ->
        give(Fleet, Nodes, #{}),
        revoke(Fleet, A, A)
    end,
    EndAndRenew = fun({Count, Cause, End}) ->
        End(),
        await_state(Fleet, Nodes, shut_out),
        AddJob = fun() -> barrel_p2p_queue:add(mail, ada, receipt) end,
        ?assertEqual({error, {token, Cause}}, call(Fleet, A, AddJob)),
        await(Fleet, Nodes, fun() -> {length(barrel_p2p:members()), barrel_p2p_voters:count()} end, {1, 3}),
        Drain = fun() ->
            {ok, Open} = barrel_p2p:drain(#{timeout => 0}),
            ok = barrel_p2p:undrain(),
            maps:get(handovers, Open, [])
        end,
        ?assertMatch([_ | _], lists:append([call(Fleet, Node, Drain) || Node <- Nodes])),
        give(Fleet, [A, B], #{contacts => []}),
        await(Fleet, [A, B], fun barrel_p2p:members/0, [A, B]),
        await(Fleet, [A, B], fun barrel_p2p:ready/0, {error, [{rejoining, [C]}]}),
        give(Fleet, [C], #{contacts => []}),
        await_whole(Fleet, Nodes),
        ?assertEqual(Count, call(Fleet, A, fun add/0))
    end,
    lists:foreach(EndAndRenew, [{2, expired, Expire}, {3, revoked, Revoke}]).

a_revoked_voter_counts_until_a_majority_removes_it(Config) ->
    {Fleet, [A, B, C, New]} = start(Config, 4),
    Cluster = token_fleet:cluster(Fleet),
    ok = ?CLUSTER:stop_node(Cluster, New),
    await(Fleet, [A, B, C], fun barrel_p2p_voters:count/0, 3),
    start_candidate(Fleet, A, #{quorum => majority}),
    Voters = fun() ->
        #{rules := Rules, voters := Listed, spare := Spare} = barrel_p2p_voters:describe(),
        {Rules, lists:sort([binary_to_atom(Name) || {Name, _} <- Listed]), Spare}
    end,
    await(Fleet, [A, B, C], Voters, {agreed, [A, B, C], 1}),
    ok = ?CLUSTER:partition(Cluster, [[A, New], [B, C]]),
    revoke(Fleet, C, A),
    await(Fleet, [A], fun() -> barrel_p2p_directory:lookup(C) end, {error, not_found}),
    ok = token_fleet:boot(Fleet, New),
    await(Fleet, [New, A], Voters, {agreed, [A, B, C], -1}),
    ok = ?CLUSTER:heal(Cluster),
    await(Fleet, [A, B, New], Voters, {agreed, [A, B, New], 1}),
    await(Fleet, [A, B, New], fun barrel_p2p_voters:unreachable/0, []),
    await_whole(Fleet, [A, B, New]).

a_node_that_is_refused_as_expired_keeps_its_work_and_starts_none(Config) ->
    with_clocks(Config, fun refuse_as_expired/1).

refuse_as_expired({Fleet, [A, B]}) ->
    start_counter(Fleet, [B]),
    ?assertEqual(1, call(Fleet, B, fun add/0)),
    start_candidate(Fleet, A, #{}),
    await(Fleet, [B], fun() -> element(2, barrel_p2p:leader(job)) end, A),
    start_candidate(Fleet, B, #{}),
    token_fleet:set_clock(Fleet, B, "-2h"),
    give(Fleet, [B], ?SHORT),
    View = fun() -> {barrel_p2p_lifecycle:reasons(), barrel_p2p:members(), barrel_p2p:leader(job)} end,
    await(Fleet, [B], View, {[{token, refused}], [B], {error, no_leader}}),
    ?assertMatch({error, [{token, refused} | _]}, call(Fleet, B, fun barrel_p2p:ready/0)),
    ?assertEqual(2, call(Fleet, B, fun add/0)),
    give(Fleet, [B], #{}),
    await_whole(Fleet, [A, B]).

a_corrected_clock_ends_a_shut_out_and_delays_no_write(Config) ->
    with_clocks(Config, fun({Fleet, [A, B]}) ->
        [{ok, _} = call(Fleet, Node, fun() -> barrel_p2p:new_map(m) end) || Node <- [A, B]],
        token_fleet:set_clock(Fleet, B, "+2h"),
        await_state(Fleet, [B], shut_out),
        ok = call(Fleet, B, fun() -> barrel_p2p:map_put(m, key, value) end),
        token_fleet:set_clock(Fleet, B, "+0"),
        await_whole(Fleet, [A, B]),
        await(Fleet, [A], fun() -> barrel_p2p:map_get(m, key) end, {ok, value})
    end).

a_node_whose_clock_ends_all_other_tokens_takes_no_work(Config) ->
    with_clocks(Config, fun({Fleet, [A, B]}) ->
        give(Fleet, [B], #{ttl => 86400}),
        token_fleet:set_clock(Fleet, B, "+2h"),
        await(Fleet, [B], fun() -> barrel_p2p_token:has_clock_outrun_members(agrees) end, true),
        %% otherwise a link checks the clock only once a minute
        give(Fleet, [B], #{ttl => 86400}),
        await(Fleet, [B], fun barrel_p2p:ready/0, {error, [{token, refused}]}),
        token_fleet:set_clock(Fleet, B, "+0"),
        await_whole(Fleet, [A, B])
    end).

a_node_whose_clock_is_behind_hands_over_before_it_is_refused(Config) ->
    with_clocks(Config, fun({Fleet, [A, B]}) ->
        start_counter(Fleet, [B]),
        ?assertEqual(1, call(Fleet, B, fun add/0)),
        start_counter(Fleet, [A]),
        give(Fleet, [A], #{ttl => 86400}),
        give(Fleet, [B], #{ttl => 4 * 3600}),
        token_fleet:set_clock(Fleet, A, "+230m"),
        await_state(Fleet, [B], draining),
        await(Fleet, [A], fun() -> element(2, barrel_p2p:leader(counter)) end, A),
        ?assertEqual(2, call(Fleet, A, fun add/0)),
        token_fleet:set_clock(Fleet, B, "+230m"),
        give(Fleet, [B], #{ttl => 86400}),
        await_whole(Fleet, [A, B])
    end).

a_node_that_remembers_no_voters_waits_too(Config) ->
    {Fleet, [A, B]} = start(Config, 2),
    start_counter(Fleet, [A]),
    ?assertEqual(1, call(Fleet, A, fun add/0)),
    give(Fleet, [A, B], ?SHORT),
    await_state(Fleet, [A, B], shut_out),
    give(Fleet, [B], #{}),
    ok = token_fleet:boot(Fleet, B),
    start_counter(Fleet, [B]),
    await(Fleet, [B], fun barrel_p2p_lifecycle:reasons/0, [{rejoining, strangers}]),
    give(Fleet, [A], #{}),
    await_whole(Fleet, [A, B]),
    ?assertEqual(2, call(Fleet, B, fun add/0)).

a_retired_machine_that_still_runs_delays_no_restart(Config) ->
    {Fleet, [Retired, B]} = start(Config, 2),
    revoke(Fleet, Retired, B),
    await_state(Fleet, [Retired], shut_out),
    await(Fleet, [B], fun() -> maps:get(only_in_memory, barrel_p2p_token:status()) end, []),
    %% the retired machine is its only contact
    ok = token_fleet:boot(Fleet, B, ["-barrel_p2p", "min_members", "1"]),
    await_state(Fleet, [B], working).

a_node_that_restarts_with_a_new_token_waits_for_the_others(Config) ->
    {Fleet, [A, B]} = start(Config, 2),
    start_candidate(Fleet, B, #{quorum => majority}),
    give(Fleet, [A, B], ?SHORT),
    await(Fleet, [B], fun barrel_p2p:members/0, [B]),
    give(Fleet, [B], #{}),
    ok = token_fleet:boot(Fleet, B),
    await(Fleet, [B], fun barrel_p2p_lifecycle:reasons/0, [{rejoining, [A]}]),
    give(Fleet, [A], #{}),
    await_whole(Fleet, [A, B]).

a_cancellation_that_waited_for_the_clock_precedes_the_reminder(Config) ->
    with_clocks(Config, fun({Fleet, [A, B]}) ->
        Map = barrel_p2p_reminder_store:map(),
        Remind = fun(Key, Ms) -> barrel_p2p:remind_after(Key, Ms, job, #{queue => jobs}) end,
        Worker = call(Fleet, B, fun() -> spawn(timer, sleep, [infinity]) end),
        ok = call(Fleet, B, fun() -> barrel_p2p:subscribe_reminders(Worker, #{queue => jobs, quorum => none}) end),
        [ok, ok] = call(Fleet, A, fun() -> [Remind(cancelled, 600000), Remind(kept, 700000)] end),
        await(Fleet, [B], fun() -> length(barrel_p2p_reminder:list(3)) end, 2),
        token_fleet:set_clock(Fleet, A, "+15m"),
        ok = token_fleet:boot(Fleet, A),
        await(Fleet, [A], fun() -> length(barrel_p2p_reminder:list(3)) end, 2),
        %% `cancel/2' would also remove it on its owner, which a node that is cut off misses
        [ok] = call(Fleet, A, fun() ->
            [barrel_p2p_map:remove(Map, Key) || {jobs, cancelled, _} = Key <- barrel_p2p_map:keys(Map)]
        end),
        await(Fleet, [B], fun() -> maps:get(parked, maps:get(Map, barrel_p2p_map_stats:all())) end, 1),
        token_fleet:set_clock(Fleet, B, "+15m"),
        Fired = fun() ->
            {messages, Messages} = process_info(Worker, messages),
            [Key || {barrel_p2p_reminder, Key, _, _} <- Messages]
        end,
        await(Fleet, [B], Fired, [kept])
    end).

with_clocks(Config, Test) ->
    case token_fleet:has_clocks() of
        true -> Test(start(Config, 2));
        false -> {skip, "libfaketime is not installed"}
    end.

%% The fleet stops with the process of the case.
start(Config, Count) ->
    Fleet = token_fleet:start(token_cluster:path(Config, "fleet"), Count),
    {Fleet, token_fleet:nodes(Fleet)}.

start_candidate(Fleet, Node, Options) ->
    Candidate = fun() ->
        {ok, _} = barrel_p2p:lead(job, maps:merge(#{quorum => none}, Options)),
        timer:sleep(infinity)
    end,
    call(Fleet, Node, fun() -> spawn(Candidate) end).

start_counter(Fleet, Nodes) ->
    Spec = barrel_p2p_singleton:child_spec(#{name => counter, quorum => none, start => {?MODULE, start_link, []}}),
    [{ok, _} = call(Fleet, Node, fun() -> supervisor:start_child(kernel_safe_sup, Spec) end) || Node <- Nodes].

add() ->
    barrel_p2p_singleton:call(counter, add, ?WAIT_MS).

start_link() ->
    gen_server:start_link(?MODULE, [], []).

init([]) ->
    process_flag(trap_exit, true),
    {ok, maps:get(state, barrel_p2p:take_over(), 0)}.

handle_call(add, _From, Count) ->
    {reply, Count + 1, Count + 1}.

handle_cast(_Message, Count) ->
    {noreply, Count}.

terminate(_Reason, Count) ->
    barrel_p2p:hand_over(Count).
