%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Which lookups wait for the first join of a node, and for how long.
-module(first_join_SUITE).
-tier(slow).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

-export([all/0, suite/0]).
-export([
    two_hosts_need_only_three_flags_and_a_cookie/1,
    each_kind_of_contact_is_awaited/1,
    the_contacts_of_a_token_are_awaited/1,
    an_empty_or_silent_contact_does_not_hide_a_name/1,
    a_silent_seed_delays_many_callers_once/1,
    a_failed_or_cancelled_join_ends_the_wait/1,
    hits_via_names_and_library_processes_do_not_wait/1
]).

-define(FLAGS, "-proto_dist barrel_p2p -epmd_module barrel_p2p_epmd -start_epmd false").
-define(PERIOD_MS, 2000).
-define(WAIT_MS, 30000).
-define(LOOPBACK, {127, 0, 0, 1}).

suite() ->
    [{timetrap, {minutes, 3}}].

all() ->
    [
        two_hosts_need_only_three_flags_and_a_cookie,
        each_kind_of_contact_is_awaited,
        the_contacts_of_a_token_are_awaited,
        an_empty_or_silent_contact_does_not_hide_a_name,
        a_silent_seed_delays_many_callers_once,
        a_failed_or_cancelled_join_ends_the_wait,
        hits_via_names_and_library_processes_do_not_wait
    ].

two_hosts_need_only_three_flags_and_a_cookie(Config) ->
    case netns:create_lan(Config, [seed, new]) of
        {ok, #{seed := SeedHost, new := NewHost}} ->
            test_vm:run(vm_options(Config, SeedHost, "seed@10.91.0.1"), fun(Seed) ->
                test_vm:run(vm_options(Config, NewHost, "new@10.91.0.2"), fun(New) ->
                    run_program(Seed, New)
                end)
            end);
        {error, Reason} ->
            {skip, Reason}
    end.

%% The nodes of `cluster' have more flags.
vm_options(Config, Namespace, Name) ->
    #{cookie := Cookie} = Machine = cluster:other_machine(?config(cluster, Config), Name),
    Dir = cluster:dir(Machine),
    Command = [test_os:executable("ip"), "netns", "exec", Namespace, cluster:erl(#{})],
    Path = [filename:absname(filename:dirname(code:which(Module))) || Module <- [barrel_p2p, ?MODULE]],
    #{
        exec => barrel_p2p_test_node:in_directory(Dir, Command),
        args => ["-name", Name, "-setcookie", Cookie, "-pa" | Path] ++ string:lexemes(?FLAGS, " "),
        env => [{"XDG_RUNTIME_DIR", Dir}, {"TMPDIR", Dir}, {"BARREL_P2P_NIF", test_os:library()}]
    }.

run_program(SeedVm, NewVm) ->
    Worker = run(SeedVm, fun() ->
        {ok, _} = application:ensure_all_started(barrel_p2p),
        Pid = spawn(timer, sleep, [infinity]),
        ok = barrel_p2p:register_service(worker_pool, Pid, #{}),
        Pid
    end),
    Seed = node(Worker),
    run(NewVm, fun() ->
        {ok, _} = application:ensure_all_started(barrel_p2p),
        ok = barrel_p2p:join(Seed),
        {ok, Seed, Pid} = barrel_p2p:whereis_service(worker_pool),
        Pid ! work
    end),
    HasWork = fun() -> process_info(Worker, messages) =:= {messages, [work]} end,
    ?assertEqual(ok, test_vm:call(SeedVm, barrel_p2p_test_node, await, [HasWork, ?WAIT_MS])).

run(Vm, Fun) ->
    test_vm:call(Vm, erlang, apply, [Fun, []]).

each_kind_of_contact_is_awaited(Config) ->
    Port = cluster:free_port(),
    Seed = start_seed(Config, [{listen_port, Port}, {tcp_port, Port}]),
    Address = {"127.0.0.1", Port},
    Check = fun({Name, Configured, Joined}) ->
        Node = start(Config, Name, #{env => [{contact_nodes, Configured}]}),
        cluster:run(Node, fun() ->
            {ok, _} = application:ensure_all_started(barrel_p2p),
            lists:foreach(fun barrel_p2p:join/1, Joined),
            ?assertMatch({Name, {ok, Seed, _}}, {Name, barrel_p2p:whereis_service(old)}),
            assert_quick(fun miss/0)
        end)
    end,
    lists:foreach(Check, [
        {named, [Seed], []},
        {dns, [{dns, Address}], []},
        {tcp, [{tcp, Address}], []},
        {joins_address, [], [{Seed, Address}]},
        {joins_tcp, [], [{tcp, Address}]}
    ]).

the_contacts_of_a_token_are_awaited(CaseConfig) ->
    Config = token_cluster:init(CaseConfig),
    Variables = [{"BARREL_P2P_TOKEN", token_cluster:create(Config, [])}],
    Seed = token_cluster:start(Config, seed, 1, Variables, #{}),
    ok = cluster:run(Seed, fun() -> barrel_p2p:register_service(old, whereis(init), #{}) end),
    cluster:run(start(Config, new, #{os_env => Variables}), fun() ->
        {ok, _} = application:ensure_all_started(barrel_p2p),
        ?assertMatch({ok, Seed, _}, barrel_p2p:whereis_service(old))
    end).

an_empty_or_silent_contact_does_not_hide_a_name(Config) ->
    Seed = start_seed(Config, []),
    [Empty, Node] = [start(Config, Name, #{start_app => true}) || Name <- [empty, new]],
    cluster:run(Node, fun() ->
        ok = barrel_p2p:join([silent_contact(), Empty], #{await => ?WAIT_MS}),
        Lookup = start_lookup(old),
        ok = barrel_p2p:join(Seed),
        ?assertMatch({ok, Seed, _}, await_lookup(Lookup)),
        ?assert(barrel_p2p_lifecycle:first_join_ms() > 0)
    end).

a_silent_seed_delays_many_callers_once(Config) ->
    cluster:run(start(Config, new, #{start_app => true}), fun() ->
        assert_quick(fun miss/0),
        Contact = silent_contact(),
        Ms = measure(fun() ->
            ok = barrel_p2p:join(Contact),
            Lookups = [spawn_lookup({name, N rem 100}) || N <- lists:seq(1, 10000)],
            assert_quick(fun() -> yes = barrel_p2p:register_name(own, self()) end),
            %% a busy registry does not prolong the wait
            ok = sys:suspend(barrel_p2p_registry),
            miss(),
            Results = [receive {'DOWN', _, process, _, Result} -> Result end || _ <- Lookups],
            ?assertEqual([{error, not_found}], lists:usort(Results))
        end),
        ?assert(Ms >= ?PERIOD_MS - 1 andalso Ms < 2 * ?PERIOD_MS, Ms),
        ok = barrel_p2p:join(Contact),
        assert_quick(fun miss/0),
        ok = sys:resume(barrel_p2p_registry),
        ok = barrel_p2p:unregister_service(own),
        ?assertEqual({messages, []}, process_info(self(), messages))
    end).

a_failed_or_cancelled_join_ends_the_wait(Config) ->
    Stranger = start(Config, seed, #{cookie => "4f0c9a7e1b6d48e2a35c7d90b1e8f642"}),
    cluster:run(start(Config, new, #{start_app => true}), fun() ->
        Ms = measure(fun() ->
            ok = barrel_p2p:join(Stranger),
            miss(),
            ok = barrel_p2p:join(silent_contact()),
            Lookup = start_lookup(unknown),
            ok = barrel_p2p:leave(),
            ?assertEqual({error, not_found}, await_lookup(Lookup))
        end),
        ?assert(Ms < ?PERIOD_MS, Ms)
    end).

hits_via_names_and_library_processes_do_not_wait(Config) ->
    cluster:run(start(Config, new, #{start_app => true}), fun() ->
        {ok, Map} = barrel_p2p:new_map(prices),
        ok = barrel_p2p:join(silent_contact()),
        {ok, Pid} = gen_event:start({via, barrel_p2p, own}),
        ?assertEqual({ok, Pid}, barrel_p2p:whereis_service(own)),
        ?assertEqual({error, not_found}, barrel_p2p:whereis_service(unknown, #{retries => 0})),
        ?assertEqual({error, not_found}, barrel_p2p:lookup(unknown)),
        Miss = fun(State) ->
            miss(),
            State
        end,
        _ = sys:replace_state(Map, Miss),
        _ = sys:replace_state(barrel_p2p_registry, Miss),
        _ = sys:replace_state(barrel_p2p_gossip, Miss),
        ?assert(barrel_p2p_lifecycle:first_join_ms() > 0)
    end).

start(Config, Name, Opts) ->
    cluster:start(?config(cluster, Config), Name, Opts#{longnames => true}).

start_seed(Config, Env) ->
    Seed = start(Config, seed, #{start_app => true, env => Env}),
    ok = cluster:run(Seed, fun() -> barrel_p2p:register_service(old, whereis(init), #{}) end),
    Seed.

%%%===================================================================
%%% On the nodes
%%%===================================================================

silent_contact() ->
    {ok, Socket} = gen_udp:open(0, [{ip, ?LOOPBACK}, {active, false}]),
    {ok, Port} = inet:port(Socket),
    {'silent@127.0.0.1', {?LOOPBACK, Port}}.

miss() ->
    ?assertEqual({error, not_found}, barrel_p2p:whereis_service(unknown)).

spawn_lookup(Name) ->
    spawn_monitor(fun() -> exit(barrel_p2p:whereis_service(Name)) end).

%% Returns when the lookup waits.
start_lookup(Name) ->
    {Pid, Monitor} = spawn_lookup(Name),
    Waiting = {monitors, [{process, whereis(barrel_p2p_registry)}]},
    true = cluster:poll(fun() -> process_info(Pid, monitors) =:= Waiting end, ?PERIOD_MS, 1),
    Monitor.

await_lookup(Monitor) ->
    receive
        {'DOWN', Monitor, process, _, Result} -> Result
    end.

assert_quick(Fun) ->
    Ms = measure(Fun),
    ?assert(Ms < ?PERIOD_MS div 2, Ms).

measure(Fun) ->
    {Microseconds, _} = timer:tc(Fun),
    Microseconds div 1000.
