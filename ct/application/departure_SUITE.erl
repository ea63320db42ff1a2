%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% A node that departs gives up its vote and its children first, whatever its application waits for.
-module(departure_SUITE).
-tier(slow).

-include_lib("stdlib/include/assert.hrl").

-import(majority_nodes, [add/2, assert_carts/2, cut_power/1]).
-import(departure_app, [begin_held_job/1, next_ticket/1, release/2]).

%% common_test
-export([suite/0, all/0, init_per_testcase/2]).
%% Cases
-export([
    a_stop_hands_everything_over_before_a_slow_child_has_stopped/1,
    only_a_stop_of_the_node_costs_its_vote/1,
    drained_nodes_can_be_switched_off/1,
    stopping_nodes_wait_for_a_successor_that_still_starts/1,
    a_node_that_cannot_retire_says_so/1,
    only_the_last_node_logs_the_jobs_that_depend_on_its_disk/1,
    a_stop_of_all_nodes_loses_nothing/1
]).
%% On the nodes
-export([note_shutdown/1, init/1, handle_event/2]).

-define(WAIT_MS, 60000).
-define(CHILDREN, [carts, tickets, jobs]).

suite() ->
    [{timetrap, {minutes, 4}}].

all() ->
    [
        a_stop_hands_everything_over_before_a_slow_child_has_stopped,
        only_a_stop_of_the_node_costs_its_vote,
        drained_nodes_can_be_switched_off,
        stopping_nodes_wait_for_a_successor_that_still_starts,
        a_node_that_cannot_retire_says_so,
        only_the_last_node_logs_the_jobs_that_depend_on_its_disk,
        a_stop_of_all_nodes_loses_nothing
    ].

init_per_testcase(_Case, Config) ->
    majority_nodes:init(Config).

%%%===================================================================
%%% Cases
%%%===================================================================

%% The first node waits for a job, and ends by itself. The second waits for a child that is not of
%% the library, and is killed.
a_stop_hands_everything_over_before_a_slow_child_has_stopped(Config) ->
    Nodes = start_all(Config, [a, b, c], [server | ?CHILDREN]),
    add(hd(Nodes), tea),
    {1, First} = next_ticket(hd(Nodes)),
    Held = begin_held_job(First),
    Others = Nodes -- [First],
    cluster:signal(First, "TERM"),
    await_takeover(Others),
    {2, Second} = next_ticket(hd(Others)),
    release(First, held_job),
    release(First, server),
    _ = cluster:await_exit(First, ?WAIT_MS),
    await_jobs(Config, Second, [Held, {sequel, Held}]),
    ?assertEqual([First], [Node || {began, Key, Node} <- read_journal(Config), Key =:= Held]),

    [Last] = Others -- [Second],
    ok = cluster:run(Second, fun() ->
        ok = application:load({application, web, [{mod, {departure_app, {web_sup, [server]}}}]}),
        ok = application:start(web),
        init:stop()
    end),
    await_takeover([Last]),
    cut_power([Second]),
    ?assertEqual({3, Last}, next_ticket(Last)),
    assert_works(Config, Last, [tea]).

only_a_stop_of_the_node_costs_its_vote(Config) ->
    [A | Others] = Nodes = start_all(Config, [a, b, c], ?CHILDREN),
    ?assertEqual(none, cluster:run(A, fun() ->
        [ok = supervisor:terminate_child(shop_sup, Child) || Child <- ?CHILDREN],
        [{ok, _} = supervisor:restart_child(shop_sup, Child) || Child <- ?CHILDREN],
        ok = application:stop(shop),
        ok = application:start(shop),
        barrel_p2p_lifecycle:departure()
    end)),
    await_voters(Nodes),

    %% this handler blocks, and then does not stop the VM
    ok = cluster:call(A, gen_event, swap_handler, [erl_signal_server, {erl_signal_handler, []}, {?MODULE, []}]),
    cluster:signal(A, "TERM"),
    await_voters(Others),
    ?assertEqual(working, cluster:call(A, barrel_p2p_lifecycle, state, [])),
    release(A, erl_signal_server),
    ok = cluster:call(A, barrel_p2p, undrain, []),
    await_voters(Nodes),

    %% a release upgrade brings the parameter of the user back
    ok = cluster:run(A, fun() ->
        ok = application:set_env(kernel, shutdown_func, {?MODULE, note_shutdown}),
        barrel_p2p_app:config_change([], [], [])
    end),
    ReadFunc = {application, get_env, [kernel, shutdown_func]},
    cluster:await_equal(A, ReadFunc, {ok, {barrel_p2p_vm_stop, handle_shutdown}}, ?WAIT_MS),
    ok = cluster:stop(A, init_stop),
    ?assertMatch([{shutdown, stop, A}], read_journal(Config)),
    await_voters(Others).

drained_nodes_can_be_switched_off(Config) ->
    Old = start_all(Config, [a, b, c], ?CHILDREN),
    add(hd(Old), tea),
    {1, _} = next_ticket(hd(Old)),
    D = start(Config, d, 4, ?CHILDREN),
    await_voters(Old ++ [D]),
    Drain = fun(Node) -> cluster:call(Node, barrel_p2p, drain, [#{timeout => ?WAIT_MS}], 2 * ?WAIT_MS) end,
    Results = cluster:parallel([fun() -> Drain(Node) end || Node <- Old]),
    ?assertEqual([{ok, #{calls => [], streams => []}}], lists:usort(Results)),
    cut_power(Old),
    ?assertEqual({2, D}, next_ticket(D)),
    assert_works(Config, D, [tea]).

stopping_nodes_wait_for_a_successor_that_still_starts(Config) ->
    [A | _] = Old = start_all(Config, [a, b, c], ?CHILDREN),
    add(A, tea),
    D = majority_nodes:boot(Config, d, 4, [majority_nodes:contacts(Config, [5])]),
    ok = departure_app:start_on(D, ?CHILDREN, journal(Config)),
    cluster:await(D, fun() -> element(1, barrel_p2p_lifecycle:majority_wait()) =:= contacts end, ?WAIT_MS),
    ok = cluster:call(D, sys, suspend, [barrel_p2p_voter_server]),
    Address = {"127.0.0.1", majority_nodes:port(Config, 1)},
    ok = cluster:call(D, barrel_p2p, join, [{A, Address}, #{await => ?WAIT_MS}]),
    [cluster:await_equal(Node, {barrel_p2p, members, []}, Old ++ [D], ?WAIT_MS) || Node <- Old],
    lists:foreach(fun(Node) -> cluster:signal(Node, "TERM") end, Old),
    [cluster:await_equal(Node, {barrel_p2p_lifecycle, state, []}, left, ?WAIT_MS) || Node <- Old],
    ok = cluster:call(D, sys, resume, [barrel_p2p_voter_server]),
    lists:foreach(fun(Node) -> cluster:await_exit(Node, ?WAIT_MS) end, Old),
    ?assertEqual({1, D}, next_ticket(D)),
    assert_works(Config, D, [tea]).

a_node_that_cannot_retire_says_so(Config) ->
    [A | Lost] = start_all(Config, [a, b, c], [tickets]),
    cut_power(Lost),
    cluster:await_equal(A, {barrel_p2p_voters, unreachable, []}, Lost, ?WAIT_MS),
    {ok, #{quorum := Missing}} = cluster:call(A, barrel_p2p, drain, [#{timeout => 1000}]),
    ?assertEqual(Lost, Missing),
    majority_nodes:tool(Config, A, ["drain", "--timeout", "1"], 1, "quorum .* b@.*barrel_p2p forget"),
    ok = cluster:call(A, application, stop, [shop]),
    ok = cluster:call(A, application, stop, [barrel_p2p]),
    _ = cluster:await_log(A, cluster:has_text(["goes while it is a voter"]), ?WAIT_MS).

only_the_last_node_logs_the_jobs_that_depend_on_its_disk(Config) ->
    [A, B, C] = start_all(Config, [a, b, c], [jobs]),
    Add = fun(Key) -> barrel_p2p_queue:add(jobs, Key, none, #{delay => 3600000}) end,
    [ok] = cluster:run(A, fun() -> lists:usort(lists:map(Add, lists:seq(1, 20))) end),
    Stop = fun(Node) ->
        ok = cluster:call(Node, application, stop, [shop]),
        ok = cluster:call(Node, application, stop, [barrel_p2p]),
        lists:filter(cluster:has_text(["no node that stays has these"]), cluster:logs(Node))
    end,
    ?assertEqual([], Stop(C) ++ Stop(B)),
    ok = cluster:run(A, fun() -> Add(21) end),
    [Entry] = Stop(A),
    ?assert((cluster:has_text(["these jobs", "queue", "21"]))(Entry), Entry).

%% The jobs end after their nodes have got the signal, or are killed with them.
a_stop_of_all_nodes_loses_nothing(Config) ->
    Nodes = start_all(Config, [a, b, c], ?CHILDREN),
    add(hd(Nodes), tea),
    Finished = begin_stop_of_all(Nodes),
    lists:foreach(fun(Node) -> release(Node, held_job) end, Nodes),
    lists:foreach(fun(Node) -> cluster:await_exit(Node, ?WAIT_MS) end, Nodes),
    [A | _] = Nodes = start_all(Config, [a, b, c], ?CHILDREN),
    assert_carts(A, [tea]),
    await_jobs(Config, A, Finished ++ [{sequel, Key} || Key <- Finished]),
    ?assertEqual(Finished, lists:sort(cluster:call(A, barrel_p2p_entity, call, [carts, last, items, ?WAIT_MS]))),

    ok = file:delete(journal(Config)),
    Killed = begin_stop_of_all(Nodes),
    add(A, milk),
    cut_power(Nodes),
    Nodes = start_all(Config, [a, b, c], ?CHILDREN),
    await_jobs(Config, A, Killed),
    ?assertMatch({1, _}, next_ticket(A)),
    assert_works(Config, A, [tea, milk]).

begin_stop_of_all(Nodes) ->
    {1, _} = next_ticket(hd(Nodes)),
    Held = lists:map(fun departure_app:begin_held_job/1, Nodes),
    _ = cluster:parallel([fun() -> cluster:signal(Node, "TERM") end || Node <- Nodes]),
    [cluster:await_equal(Node, {barrel_p2p_lifecycle, state, []}, draining, ?WAIT_MS) || Node <- Nodes],
    Held.

%%%===================================================================
%%% Steps
%%%===================================================================

start(Config, Name, Machine, Children) ->
    Node = majority_nodes:boot(Config, Name, Machine, []),
    ok = departure_app:start_on(Node, Children, journal(Config)),
    Node.

start_all(Config, Names, Children) ->
    Starts = [fun() -> start(Config, Name, Machine, Children) end || {Machine, Name} <- lists:enumerate(Names)],
    Nodes = cluster:parallel(Starts),
    [cluster:await_equal(Node, {barrel_p2p_lifecycle, state, []}, working, ?WAIT_MS) || Node <- Nodes],
    await_voters(Nodes),
    Nodes.

await_voters(Nodes) ->
    Names = lists:map(fun erlang:atom_to_binary/1, Nodes),
    Read = fun() ->
        case barrel_p2p_quorum:read_voters() of
            #{value := #{old := Set, new := Set}} -> lists:sort([Name || {_Disk, Name} <- Set]);
            _ -> unsettled
        end
    end,
    lists:foreach(fun(Node) -> cluster:await_equal(Node, Read, Names, ?WAIT_MS) end, Nodes).

%% Waits until only these nodes vote, and run the singleton and the carts.
await_takeover([Node | _] = Nodes) ->
    await_voters(Nodes),
    IsTakenOver = fun() ->
        Carts = [barrel_p2p_entity:whereis(carts, Key) || Key <- lists:seq(1, 12)],
        IsHere = fun(Pid) -> is_pid(Pid) andalso lists:member(node(Pid), Nodes) end,
        lists:all(IsHere, [barrel_p2p_singleton:whereis(tickets) | Carts])
    end,
    cluster:await(Node, IsTakenOver, ?WAIT_MS).

assert_works(Config, Node, Items) ->
    assert_carts(Node, Items),
    ok = cluster:call(Node, barrel_p2p_queue, add, [jobs, check, none]),
    await_jobs(Config, Node, [check]).

%% Waits until no job is left, and asserts that each of these has ended once.
await_jobs(Config, Node, Keys) ->
    cluster:await_equal(Node, fun() -> map_get(stored, barrel_p2p_reminder:stats()) end, 0, ?WAIT_MS),
    Ended = [Key || {ended, Key, _Node} <- read_journal(Config), lists:member(Key, Keys)],
    ?assertEqual(lists:sort(Keys), lists:sort(Ended)).

read_journal(Config) ->
    departure_app:read_journal(journal(Config)).

journal(Config) ->
    token_cluster:path(Config, "journal").

%%%===================================================================
%%% On the nodes
%%%===================================================================

note_shutdown(_Reason) ->
    departure_app:write_journal(shutdown, barrel_p2p_lifecycle:departure()).

init(_Swapped) ->
    {ok, none}.

handle_event(sigterm, State) ->
    receive
        release -> {ok, State}
    end.
