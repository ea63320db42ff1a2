%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% A node works only when it has its data, and goes only when another node has it.
-module(joining_SUITE).
-tier(slow).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

-compile([export_all, nowarn_export_all]).

-define(SOON, 60000).
-define(MAP, state).
-define(MAPS, {replicated_maps, [{?MAP, #{}}]}).
-define(DAY_MS, 86400000).

suite() ->
    [{timetrap, {minutes, 5}}].

all() ->
    [
        a_new_node_is_ready_with_its_data_and_an_old_one_goes_without_loss,
        a_mark_is_visible_in_the_table_when_the_wait_ends,
        nodes_that_all_drain_report_their_last_copies,
        a_stale_node_waits_for_the_members_that_it_remembers,
        a_refused_node_does_not_work,
        a_node_does_nothing_until_it_has_seen_min_members,
        only_work_waits_for_a_silent_contact
    ] ++ [a_member_that_opens_a_persistent_map_late_is_awaited || prove:is_full()].

%%%===================================================================
%%% Cases
%%%===================================================================

a_new_node_is_ready_with_its_data_and_an_old_one_goes_without_loss(Config) ->
    case impaired:unavailable(udp) of
        {true, Why} -> {skip, Why};
        false -> replace_over_a_slow_line(Config)
    end.

%% The first sync takes longer than the 2 s after which a map accepts writes.
replace_over_a_slow_line(Config) ->
    Old = start(Config, old, [?MAPS]),
    ok = cluster:run(Old, fun() ->
        put_values(first, 30),
        lists:foreach(fun(Key) -> ok = barrel_p2p:remind_after(Key, ?DAY_MS, payload()) end, lists:seq(1, 60))
    end),
    New = cluster:start(?config(cluster, Config), new, #{env => [?MAPS, {contact_nodes, [Old]}]}),
    _ = impaired:between(Old, New, #{settings => [{both, rate, 8000000}]}),
    {ok, _} = cluster:call(New, application, ensure_all_started, [barrel_p2p]),
    Sizes = fun() -> [length(barrel_p2p_map:keys(Map)) || Map <- [?MAP, barrel_p2p_reminders]] end,
    When = fun(Condition) -> fun() -> cluster:await(New, fun() -> Condition() andalso {ok, Sizes()} end, ?SOON) end end,
    ?assertEqual(
        [{ok, [30, 60]}, {ok, [30, 60]}],
        cluster:parallel([When(fun() -> barrel_p2p:ready() =:= ok end), When(fun barrel_p2p_lifecycle:can_work/0)])
    ),
    Write = fun(Tag, Then) -> cluster:run(Old, fun() -> put_values(Tag, 25), Then() end) end,
    %% the line may be faster than the writer, so the last write goes to a paused node
    ok = Write(hurried, fun() -> ok end),
    ok = cluster:signal(New, "STOP"),
    {ok, #{maps := Unconfirmed}} = cluster:run(Old, fun() ->
        put_values(hurried, 1),
        barrel_p2p:drain(#{timeout => 0})
    end),
    ok = cluster:signal(New, "CONT"),
    ?assert(lists:member(?MAP, Unconfirmed)),
    ?assertEqual({ok, #{calls => [], streams => []}}, Write(drained, fun() -> barrel_p2p:drain(#{timeout => ?SOON}) end)),
    ?assertEqual([80, 60], cluster:run(New, fun() -> await_tables(), Sizes() end)),
    ok = cluster:call(Old, barrel_p2p, undrain, []),
    ok = Write(left, fun barrel_p2p:leave/0),
    cluster:await_equal(New, Sizes, [105, 60], ?SOON),
    ok = cluster:call(Old, barrel_p2p, join, [New, #{await => ?SOON}]),
    await_work(Old),
    ok = Write(stopped, fun() -> ok end),
    ok = cluster:stop(Old, init_stop),
    cluster:await_equal(New, Sizes, [130, 60], ?SOON).

a_mark_is_visible_in_the_table_when_the_wait_ends(Config) ->
    A = start(Config, a, [?MAPS]),
    B = start(Config, b, [?MAPS, {contact_nodes, [A]}]),
    await_work(B),
    Await = fun(Mark, Ms) -> cluster:call(B, barrel_p2p_map_mark, await, [A, Mark, Ms]) end,
    {ok, Server} = cluster:call(B, barrel_p2p_map, new, [?MAP]),
    ok = cluster:call(B, sys, suspend, [Server]),
    Mark = cluster:run(A, fun() ->
        {ok, _} = barrel_p2p_map:new(only_here),
        ok = barrel_p2p_map:put(only_here, key, value),
        put_values(first, 20),
        barrel_p2p_map_mark:new()
    end),
    ?assertEqual({error, timeout}, Await(Mark, 0)),
    ok = cluster:call(B, sys, resume, [Server]),
    ?assertEqual({ok, 20}, cluster:run(B, fun() -> {barrel_p2p_map_mark:await(A, Mark, ?SOON), length(barrel_p2p_map:keys(?MAP))} end)),
    Id = cluster:call(B, barrel_p2p_map_sup, id, [?MAP]),
    _ = [?assertEqual({error, bad_mark}, Await(Bad, ?SOON)) || Bad <- [mark, [{Id, <<1>>}], [{Id, ranges}], [{Id, <<>>} | tail]]],
    ok = cluster:call(A, barrel_p2p, leave, []),
    Later = cluster:run(A, fun() -> put_values(later, 1), barrel_p2p_map_mark:new() end),
    ?assertEqual([ok, {error, unreachable}], [Await(Mark, ?SOON), Await(Later, infinity)]).

nodes_that_all_drain_report_their_last_copies(Config) ->
    A = start(Config, a, [?MAPS]),
    B = start(Config, b, [?MAPS, {contact_nodes, [A]}]),
    await_work(B),
    ok = cluster:run(A, fun() -> put_values(first, 1) end),
    Drain = fun(Node) -> cluster:call(Node, barrel_p2p, drain, [#{timeout => infinity}]) end,
    ?assertEqual({ok, #{calls => [], streams => []}}, Drain(A)),
    cluster:await(B, fun() -> barrel_p2p:place(key) =:= B andalso length(maps:get(nodes, barrel_p2p_shard:info())) =:= 1 end, ?SOON),
    ?assertEqual({ok, #{calls => [], streams => [], last_copies => [?MAP]}}, Drain(B)),
    ?assertMatch({ok, [#{open := last_copy, detail := ?MAP}]}, cluster:call(B, barrel_p2p_admin_cluster, drain, [[], ?SOON])).

a_stale_node_waits_for_the_members_that_it_remembers(Config) ->
    Cluster = ?config(cluster, Config),
    Env = [{replicated_maps, [{?MAP, #{persist => true}}]}],
    [Stale, Current] = [start(Config, Name, Env) || Name <- [stale, current]],
    ok = cluster:call(Stale, barrel_p2p, join, [Current, #{await => ?SOON}]),
    ok = cluster:run(Stale, fun() -> put_values(first, 1) end),
    cluster:await_equal(Current, {barrel_p2p_map, keys, [?MAP]}, [{first, 1}], ?SOON),
    ok = cluster:stop(Stale, init_stop),
    cluster:await_equal(Current, {barrel_p2p, members, []}, [Current], ?SOON),
    ok = cluster:call(Current, barrel_p2p_map, remove, [?MAP, {first, 1}]),
    ok = cluster:stop(Current, init_stop),
    %% the other node has left in good order, so it is not remembered
    Current = cluster:restart(Cluster, Current),
    Remembered = fun() -> barrel_p2p_gossip:write(fun barrel_p2p_nif:gossip_remembered/2) end,
    ?assertEqual({ok, []}, cluster:run(Current, Remembered)),
    await_work(Current),
    ok = cluster:signal(Current, "STOP"),
    Stale = cluster:restart(Cluster, Stale),
    cluster:await_equal(Stale, {barrel_p2p, ready, []}, {error, [{searching, [Current]}, {syncing, [?MAP]}]}, ?SOON),
    Waits = fun() -> {barrel_p2p_lifecycle:can_work(), findings()} end,
    ?assertEqual({false, [work_waits]}, cluster:run(Stale, Waits)),
    ok = cluster:signal(Current, "CONT"),
    Keys = fun() -> barrel_p2p_lifecycle:can_work() andalso {ok, barrel_p2p_map:keys(?MAP)} end,
    ?assertEqual({ok, []}, cluster:await(Stale, Keys, ?SOON)).

%% Only in the long run, because the map must be opened within 5 s.
a_member_that_opens_a_persistent_map_late_is_awaited(Config) ->
    A = start(Config, a, []),
    B = start(Config, b, [{replicated_maps, [{?MAP, #{persist => true}}]}, {contact_nodes, [A]}]),
    cluster:await_equal(B, {barrel_p2p_lifecycle, waits_for, []}, [], ?SOON),
    ?assertEqual([{syncing, [?MAP]}], cluster:call(B, barrel_p2p_coordination, waits_for, [])),
    {ok, _} = cluster:call(A, barrel_p2p_map, new, [?MAP, #{persist => true}]),
    await_work(B).

a_refused_node_does_not_work(Config) ->
    A = start(Config, a, []),
    B = cluster:start(?config(cluster, Config), b, #{start_app => true, cookie => "another", env => [{contact_nodes, [A]}]}),
    ok = cluster:run(B, fun start_singleton/0),
    cluster:await_equal(B, fun findings/0, [work_refused], ?SOON),
    {failed, #{reasons := [Text]}} = cluster:call(B, barrel_p2p_admin_cluster, ready, [[], ?SOON]),
    ?assertNotEqual(nomatch, string:find(Text, "a cookie that changes with each build")),
    cluster:await_equal(B, {barrel_p2p_coordination, status, []}, active, ?SOON),
    %% five refusals take longer than the wait for a contact that does not answer
    ok = cluster:run(B, fun await_refusals/1, [prove:rounds(1, 5)]),
    ?assertEqual({false, undefined}, cluster:run(B, fun() -> {barrel_p2p_lifecycle:can_work(), whereis(job)} end)),
    _ = prove:is_full() andalso ok =:= cluster:kill(A) andalso cluster:await(B, fun() -> is_pid(whereis(job)) end, ?SOON).

a_node_does_nothing_until_it_has_seen_min_members(Config) ->
    A = start(Config, a, []),
    B = start(Config, b, [{min_members, 2}]),
    _ = [ok = cluster:run(Node, fun start_singleton/0) || Node <- [A, B]],
    cluster:await(A, fun() -> is_pid(whereis(job)) end, ?SOON),
    {Candidate, follower} = cluster:start_candidate(B, plain, #{}),
    cluster:await_equal(B, {barrel_p2p, ready, []}, ok, ?SOON),
    View = fun() -> {barrel_p2p_lifecycle:can_work(), whereis(job), barrel_p2p:place(key), findings()} end,
    ?assertEqual({false, undefined, undefined, [too_few_members]}, cluster:run(B, View)),
    ?assertEqual({true, ok}, cluster:run(B, fun() -> {barrel_p2p:connect_node(A), barrel_p2p:ready()} end)),
    cluster:await_equal(B, {barrel_p2p, leader, [plain]}, {ok, B, Candidate}, ?SOON),
    await_work(B),
    ?assertMatch({true, undefined, _, []}, cluster:run(B, View)),
    ok = cluster:stop(A, init_stop),
    cluster:await(B, fun() -> is_pid(whereis(job)) end, ?SOON).

only_work_waits_for_a_silent_contact(Config) ->
    Start = fun(Name, Contact) ->
        Env = [?MAPS, {contact_nodes, [Contact]}],
        Options = #{longnames => true, start_app => true, awaits_contact => true, env => Env},
        cluster:start(?config(cluster, Config), Name, Options)
    end,
    Nodes = [Joined, Forced] = cluster:parallel([
        fun() -> Start(joined, 'late@127.0.0.1') end,
        fun() -> Start(forced, 'gone@127.0.0.1') end
    ]),
    lists:foreach(fun assert_has_maps_and_services/1, Nodes),
    lists:foreach(fun(Node) -> ok = cluster:run(Node, fun start_singleton/0) end, Nodes),
    Reason = {no_majority, {silent_contacts, [<<"late@127.0.0.1">>]}},
    cluster:await_equal(Joined, {barrel_p2p, ready, []}, {error, [Reason]}, ?SOON),
    _ = cluster:await_log(Joined, cluster:has_text(["none answers: late@127.0.0.1"]), ?SOON),
    View = fun() -> {barrel_p2p_lifecycle:can_work(), whereis(job), findings()} end,
    [?assertEqual({false, undefined, [start_awaits_majority]}, cluster:run(Node, View)) || Node <- Nodes],
    {ok, #{without := [<<"gone@127.0.0.1">>]}} =
        cluster:call(Forced, barrel_p2p_admin_cluster, force_start, [[], ?SOON]),
    await_work(Start(late, 'late@127.0.0.1')),
    Status = fun() -> {barrel_p2p:ready(), is_pid(barrel_p2p_singleton:whereis(job))} end,
    [cluster:await_equal(Node, Status, {ok, true}, ?SOON) || Node <- Nodes].

assert_has_maps_and_services(Node) ->
    cluster:run(Node, fun() ->
        ok = barrel_p2p:register_service(greeter),
        ?assertEqual(self(), barrel_p2p:whereis_name(greeter)),
        ok = barrel_p2p_map:await(?MAP, ?SOON),
        ok = barrel_p2p_map:put(?MAP, key, value)
    end),
    cluster:await_equal(Node, {barrel_p2p, ready, []}, ok, ?SOON).

%%%===================================================================
%%% Internal
%%%===================================================================

start(Config, Name, Env) ->
    cluster:start(?config(cluster, Config), Name, #{start_app => true, env => Env}).

await_work(Node) ->
    true = cluster:await(Node, {barrel_p2p_lifecycle, can_start, []}, ?SOON).

%% The following functions run on the nodes.

payload() ->
    rand:bytes(40000).

put_values(Tag, Count) ->
    lists:foreach(fun(Number) -> ok = barrel_p2p_map:put(?MAP, {Tag, Number}, payload()) end, lists:seq(1, Count)).

await_tables() ->
    ok = barrel_p2p_map_mark:await(node(), barrel_p2p_map_mark:new(), ?SOON).

findings() ->
    [Id || #{id := Id} <- barrel_p2p_doctor_joining:findings(barrel_p2p_doctor_joining:facts())].

start_singleton() ->
    Caller = self(),
    Holder = spawn(fun() ->
        {ok, _} = barrel_p2p_singleton:start_link(#{
            name => job, quorum => none, start => {gen_event, start_link, [{local, job}]}
        }),
        Caller ! {self(), started},
        receive after infinity -> ok end
    end),
    receive
        {Holder, started} -> ok
    end.

await_refusals(Count) ->
    ok = barrel_p2p:subscribe(),
    lists:foreach(fun(_) -> receive {barrel_p2p_event, {join_failed, _, {auth, _}}} -> ok end end, lists:seq(1, Count)).
