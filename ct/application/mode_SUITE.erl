%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% The rules of the modes `production' and `development'.
-module(mode_SUITE).
-tier(fast).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

-import(majority_nodes, [contacts/2, add/2, assert_carts/2, await_working/1]).

-compile([export_all, nowarn_export_all]).

-define(WAIT_MS, 60000).

suite() ->
    [{timetrap, {minutes, 3}}].

all() ->
    [
        production_needs_contacts_or_a_number,
        production_refuses_a_guessable_cookie_until_its_remedy_is_followed,
        production_is_ready_only_in_its_cluster,
        production_stores_nothing_without_a_lasting_directory,
        production_without_a_name_fails_calls_at_once,
        production_names_a_taken_port_and_a_readable_token,
        production_takes_no_member_in_development,
        production_waits_for_its_contacts_after_a_first_try,
        production_names_a_name_that_exists_twice,
        development_without_a_name_keeps_persistent_maps_in_memory,
        development_refuses_the_token_and_the_disk_of_a_cluster,
        development_shells_work_together_and_alone
    ].

init_per_testcase(_Case, Config) ->
    majority_nodes:init(Config).

%%%===================================================================
%%% Production
%%%===================================================================

production_needs_contacts_or_a_number(Config) ->
    WithoutToken = boot(Config, a, 1, [], [{mode, production}]),
    WithoutContacts = boot(Config, b, 2, token(Config), [{mode, production}]),
    [assert_refuses(Node, no_contacts) || Node <- [WithoutToken, WithoutContacts]],
    ok = cluster:call(WithoutToken, application, set_env, [barrel_p2p, min_members, 2]),
    start(WithoutToken),
    cluster:await_equal(WithoutToken, {barrel_p2p, ready, []}, ok, ?WAIT_MS),
    ?assertNot(cluster:call(WithoutToken, barrel_p2p_lifecycle, can_work, [])).

production_refuses_a_guessable_cookie_until_its_remedy_is_followed(Config) ->
    Cluster = ?config(cluster, Config),
    Options = #{cookie => "my_app_cookie"},
    Running = cluster:start(Cluster, a, Options#{start_app => true}),
    Node = cluster:start(Cluster, b, Options#{env => [{mode, production}, {min_members, 1}]}),
    assert_refuses(Node, cookie_guessable),
    Secret = barrel_p2p_install_cookie:random(),
    ok = cluster:call(Running, application, set_env, [barrel_p2p, accepted_secrets, [Secret]]),
    Env = [{cluster_secret, Secret}, {accepted_secrets, [cookie]}],
    ok = cluster:call(Node, application, set_env, [[{barrel_p2p, Env}]]),
    ?assertEqual(ok, cluster:call(start(Node), barrel_p2p, join, [Running, #{await => ?WAIT_MS}])).

production_is_ready_only_in_its_cluster(Config) ->
    Hosts = [lists:concat(["127.0.0.1:", majority_nodes:port(Config, N)]) || N <- [1, 2, 3]],
    Token = token_cluster:create([{ports, []} | Config], ["--contact", string:join(Hosts, ",")]),
    Stored = lists:map(fun list_to_binary/1, Hosts),
    ?assertMatch({ok, #{contacts := Stored}}, barrel_p2p_token:show({text, list_to_binary(Token)})),
    Variables = [{"BARREL_P2P_TOKEN", Token}],
    A = start(boot(Config, a, 1, Variables, [{mode, production}])),
    Missing = lists:sort(lists:map(fun list_to_binary/1, tl(Hosts))),
    cluster:await_equal(A, {barrel_p2p, ready, []}, {error, [{no_majority, {contacts, Missing}}]}, ?WAIT_MS),
    %% without a node_dir, the third contact has no data
    await_working([A, start(boot(Config, b, 2, Variables, [{mode, production}]))]).

production_waits_for_its_contacts_after_a_first_try(Config) ->
    Tried = majority_nodes:start(Config, a, 1, [{mode, production}, {min_members, 1}, {contact_nodes, []}]),
    await_working([Tried]),
    add(Tried, first_try),
    majority_nodes:stop(Tried),
    A = majority_nodes:start(Config, a, 1, [{mode, production}]),
    Missing = [lists:concat(["127.0.0.1:", majority_nodes:port(Config, Machine)]) || Machine <- [2, 3]],
    majority_nodes:assert_waits(A, began_alone, Missing),
    B = majority_nodes:start(Config, b, 2, [{mode, production}]),
    majority_nodes:assert_waits(A, began_alone, tl(Missing)),
    await_working([A, B, majority_nodes:start(Config, c, 3, [{mode, production}])]),
    assert_carts(B, [first_try]).

production_names_a_name_that_exists_twice(Config) ->
    Env = [{mode, production}, contacts(Config, [1, 2])],
    Boot = fun(Machine) -> boot([{cluster, cluster:new(Config)} | Config], a, Machine, token(Config), Env) end,
    First = cluster:peer(start(Boot(1))),
    _Second = start(Boot(2)),
    ListCauses = fun() ->
        Incidents = barrel_p2p_doctor_causes:fold(barrel_p2p_doctor:findings(barrel_p2p_doctor:facts())),
        [Id || #{cause := #{id := Id}, level := warning} <- Incidents]
    end,
    cluster:await_equal(First, ListCauses, [name_exists_twice], ?WAIT_MS).

production_takes_no_member_in_development(Config) ->
    A = start(boot(Config, a, 1, [], [{mode, production}, {min_members, 1}])),
    Shell = start(boot(Config, shell, 2, [], [{mode, development}, {contact_nodes, [A]}])),
    _ = cluster:await_log(Shell, cluster:has_text(["it is in the mode production"]), ?WAIT_MS),
    _ = cluster:await_log(A, cluster:has_text(["it is in the mode development"]), ?WAIT_MS),
    Join = fun(Node, Contact) -> cluster:call(Node, barrel_p2p, join, [Contact, #{await => ?WAIT_MS}]) end,
    ?assertEqual({error, {mode, production}}, Join(Shell, A)),
    ?assertEqual({error, {mode, development}}, Join(A, Shell)),
    Findings = cluster:run(Shell, fun() -> barrel_p2p_doctor:findings(barrel_p2p_doctor:facts()) end),
    [Cause] = [What || #{id := contact_refused, what := What} <- Findings],
    ?assertNotEqual(nomatch, string:find(Cause, "mode production")),
    ?assertEqual([A], cluster:call(Shell, erpc, call, [A, barrel_p2p, members, []])),
    ?assertEqual([Shell], cluster:call(Shell, barrel_p2p, members, [])),
    ?assertEqual(ok, cluster:call(A, barrel_p2p, ready, [])),
    WithoutMode = start(boot(Config, b, 3, [], [])),
    ?assertEqual(ok, Join(WithoutMode, A)),
    _ = Join(Shell, WithoutMode),
    _ = cluster:await_log(Shell, cluster:has_text(["this node has left that cluster"]), ?WAIT_MS),
    ?assertEqual([A, WithoutMode], cluster:call(A, barrel_p2p, members, [])).

production_stores_nothing_without_a_lasting_directory(Config) ->
    Single = [{mode, production}, {min_members, 1}],
    Maps = {replicated_maps, [{prices, #{persist => true}}]},
    assert_refuses(boot(Config, a, 1, [], [Maps | Single]), node_dir_needed),
    B = start(boot(Config, b, 2, [], Single)),
    cluster:run(B, fun assert_stores_nothing/0),
    WithJobs = start(boot(Config, d, 4, [], [{node_dir, token_cluster:path(Config, "disk")} | Single])),
    ok = cluster:call(WithJobs, barrel_p2p_queue, add, [mail, key, payload, #{}]),
    ok = cluster:call(B, barrel_p2p, join, [WithJobs, #{await => ?WAIT_MS}]),
    cluster:await_equal(B, {barrel_p2p_check_mode, facts, []}, [{node_dir, unset}], ?WAIT_MS),
    cluster:run(start(boot(Config, c, 3, [], [{node_dir, "here"} | Single])), fun assert_stores_nothing/0).

assert_stores_nothing() ->
    process_flag(trap_exit, true),
    Worker = #{queue => mail, run => {?MODULE, run_job}},
    Carts = #{name => carts, module => compat_callbacks},
    ?assertMatch({error, {node_dir, _}}, barrel_p2p_map:new(prices, #{persist => true})),
    ?assertMatch({error, {node_dir, _}}, barrel_p2p_queue:add(mail, key, payload, #{})),
    ?assertMatch({error, {node_dir, _}}, barrel_p2p_queue:start_link(Worker)),
    ?assertMatch({error, {node_dir, _}}, barrel_p2p_raft:start_link(#{name => shop, servers => [node()]})),
    ?assertMatch(
        {error, {unusable_map, _, {node_dir, _}}}, barrel_p2p_entity:start_link(Carts#{store => {map, carts}})
    ),
    ?assertMatch({ok, _}, barrel_p2p_map:new(cache)).

production_without_a_name_fails_calls_at_once(Config) ->
    Node = start_nameless(Config, [{mode, production}, {replicated_maps, [{prices, #{}}]}]),
    ok = compat_callbacks:start_entities(Node, carts, memory),
    ok = compat_callbacks:start_entities(Node, orders, {map, order_states}),
    cluster:run(Node, fun() ->
        ?assertExit({not_distributed, _}, barrel_p2p_entity:call(carts, ada, items)),
        ?assertExit({not_distributed, _}, barrel_p2p_entity:call(orders, ada, items)),
        ?assertExit({not_distributed, _}, barrel_p2p_entity:count(carts)),
        ?assertExit({not_distributed, _}, barrel_p2p_singleton:call(billing, ping, infinity)),
        assert_boots_in_a_task(),
        Answered = [{Call, apply(M, F, A)} || {M, F, A} = Call <- list_calls_that_need_the_cluster()],
        ?assertEqual([], [Answer || {_Call, Result} = Answer <- Answered, Result =/= {error, not_distributed}])
    end).

%% A task often starts the whole application.
assert_boots_in_a_task() ->
    {ok, _} = barrel_p2p_map:new(stock),
    ok = barrel_p2p_map:subscribe(stock),
    ok = barrel_p2p:register_service(mailer),
    ?assertEqual({ok, self()}, barrel_p2p:whereis_service(mailer)),
    {ok, _} = barrel_p2p_pg:start(games),
    ok = barrel_p2p_pg:join(games, table, self()),
    {ok, follower} = barrel_p2p:lead(report).

list_calls_that_need_the_cluster() ->
    OfMap = [
        {await, [0]}, {put, [tea, 1]}, {put, [tea, 1, #{}]}, {remove, [tea]}, {remove, [tea, #{}]},
        {get, [tea]}, {keys, []}, {to_list, []}, {size, []}, {select, [[{'_', [], ['$_']}]]},
        {fold, [fun(_Key, _Value, Acc) -> Acc end, 0]}, {delete_map, []}
    ],
    Publications = [[games, table, turn, #{via => Via}] || Via <- [direct, tree, prefer_tree]],
    [{barrel_p2p_map, Function, [prices | Arguments]} || {Function, Arguments} <- OfMap] ++
        [{barrel_p2p_pg, publish, Arguments} || Arguments <- [[games, table, turn] | Publications]] ++
        [
            {barrel_p2p_plumtree, broadcast, [evict, all]},
            {barrel_p2p_replica, broadcast_custom, [cache, all]},
            {barrel_p2p, lookup, [billing]},
            {barrel_p2p, whereis_service, [billing]},
            {barrel_p2p, leader, [report]},
            {barrel_p2p, join, [a@localhost]},
            {barrel_p2p_entity, stored_keys, [orders]},
            {barrel_p2p_entity, losses, [orders]}
        ].

production_names_a_taken_port_and_a_readable_token(Config) ->
    Host = "127.0.0.91",
    {ok, Ip} = inet:parse_address(Host),
    %% another program may have the port already
    _ = gen_udp:open(9100, [{ip, Ip}]),
    File = token_cluster:path(Config, "token"),
    ok = file:write_file(File, token_cluster:create([{ports, []} | Config], ["--contact", Host])),
    ok = file:change_mode(File, 8#644),
    Env = [{mode, production}, {listen_ip, Ip}, {listen_port, auto}],
    Variables = token_cluster:environment(Config, [{"BARREL_P2P_TOKEN_FILE", File}]),
    Node = cluster:start(?config(cluster, Config), a, #{longnames => true, start_app => true, os_env => Variables, env => Env}),
    ListFindings = fun() -> [Id || #{id := Id} <- barrel_p2p_doctor:findings(barrel_p2p_doctor:local_facts())] end,
    ?assertEqual([], [port_taken, token_file_readable] -- cluster:run(Node, ListFindings)),
    ok = file:change_mode(File, 8#440),
    ?assertNot(lists:member(token_file_readable, cluster:run(Node, ListFindings))).

%%%===================================================================
%%% Development
%%%===================================================================

development_without_a_name_keeps_persistent_maps_in_memory(Config) ->
    Node = start_nameless(Config, [{mode, development}, {replicated_maps, [{prices, #{persist => true}}]}]),
    cluster:run(Node, fun() ->
        {ok, _} = barrel_p2p_map:new(stock, #{persist => true}),
        [ok = barrel_p2p_map:put(Map, tea, 450) || Map <- [prices, stock]],
        ?assertEqual({{ok, 450}, not_found}, {barrel_p2p_map:get(prices, tea), barrel_p2p_map:get(stock, milk)})
    end).

development_refuses_the_token_and_the_disk_of_a_cluster(Config) ->
    assert_refuses(boot(Config, a, 1, token(Config), [{mode, development}]), development_token),
    Disk = {node_dir, token_cluster:path(Config, "disk")},
    majority_nodes:stop(start(boot(Config, b, 2, token(Config), [Disk]))),
    assert_refuses(boot(Config, b, 2, [], [{mode, development}, Disk]), development_disk).

development_shells_work_together_and_alone(Config) ->
    [A, B] = [start_shell(Config, Name) || Name <- [a, b]],
    use_shop(A, tea),
    ok = cluster:call(B, barrel_p2p, join, [A, #{await => ?WAIT_MS}]),
    await_working([A, B]),
    use_shop(B, milk),
    majority_nodes:stop(B),
    cluster:kill(A),
    B = start_shell(Config, b),
    use_shop(B, bread),
    assert_carts(B, [tea, milk, bread]),
    await_working([B]).

%% The settings and the options are those of a cluster of other nodes.
start_shell(Config, Name) ->
    Env = [{mode, development}, {min_members, 3}, {voters, "db*@*"}, contacts(Config, [5, 6, 7])],
    Node = cluster:start(?config(cluster, Config), Name, #{start_app => true, env => Env}),
    Group = barrel_p2p_raft:child_spec(#{name => shop, servers => [db@web1, db@web2, db@web3]}),
    {ok, _} = cluster:call(Node, supervisor, start_child, [kernel_safe_sup, Group]),
    ok = compat_callbacks:start_entities(Node, carts, {raft, shop}),
    ok = compat_callbacks:start_worker(Node, mail, #{quorum => 3, run => {?MODULE, run_job}}),
    Node.

use_shop(Node, Item) ->
    add(Node, Item),
    cluster:run(Node, fun() ->
        {ok, _} = barrel_p2p_map:new(prices, #{persist => true}),
        ok = barrel_p2p_map:put(prices, Item, 1, #{copies => 3}),
        {ok, _} = barrel_p2p:lead(Item, #{quorum => 3}),
        ?assertMatch([#{candidates := [#{quorum := none}]}], list_elections(Item)),
        ok = barrel_p2p_queue:add(mail, Item, self(), #{copies => 3}),
        receive
            {ran, Item} -> ok
        end
    end).

list_elections(Name) ->
    [Election || #{name := {ok, Same}} = Election <- barrel_p2p_leader:list(), Same =:= Name].

run_job(Key, Caller, _Info) ->
    Caller ! {ran, Key},
    ok.

%%%===================================================================
%%% Nodes
%%%===================================================================

token(Config) ->
    [{"BARREL_P2P_TOKEN", ?config(token, Config)}].

%% Starts a VM without the application.
boot(Config, Name, Machine, Variables, Env) ->
    cluster:start(?config(cluster, Config), Name, #{
        longnames => true,
        start_app => false,
        os_env => token_cluster:environment(Config, Variables),
        env => [{listen_port, majority_nodes:port(Config, Machine)}, {contact_retry_ms, 200} | Env]
    }).

start_nameless(Config, Env) ->
    cluster:start(?config(cluster, Config), a, #{nameless => true, start_app => true, env => Env}).

start(Node) ->
    {ok, _} = cluster:call(Node, application, ensure_all_started, [barrel_p2p]),
    Node.

assert_refuses(Node, Id) ->
    Result = cluster:call(Node, application, ensure_all_started, [barrel_p2p]),
    ?assertMatch({error, {barrel_p2p, {{unsafe, #{id := Id}}, _}}}, Result).
