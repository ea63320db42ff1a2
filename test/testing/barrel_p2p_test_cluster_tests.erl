%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Tests starting and stopping test clusters. `ct/cluster/membership_SUITE' tests partitions.
-module(barrel_p2p_test_cluster_tests).

-include_lib("eunit/include/eunit.hrl").
-include_lib("kernel/include/file.hrl").

two_nodes_start_stop_and_leave_nothing_behind_test_() ->
    %% These override the cluster's own arguments.
    Args = ["-kernel", "connect_all", "true", "-barrel_p2p", "listen_ip", "\"127.0.0.1\"", "-setcookie", "cookie_of_the_caller"],
    {timeout, 120, fun() ->
        {ok, Cluster} = barrel_p2p_test_cluster:start(2, #{name => pair, args => Args}),
        [A, B] = Nodes = barrel_p2p_test_cluster:nodes(Cluster),
        Dir = barrel_p2p_test_cluster:dir(Cluster),
        Modes = [mode(filename:join(Dir, Name)) || Name <- [".", "discovery", "pair01.config"]],
        ?assertEqual([8#700, 8#700, 8#600], Modes),
        ?assertEqual(['pair01@127.0.0.1', 'pair02@127.0.0.1'], Nodes),
        ?assertEqual(Nodes, barrel_p2p_test_cluster:call(Cluster, A, fun barrel_p2p:members/0, [])),
        ?assertEqual(B, barrel_p2p_test_cluster:call(Cluster, B, erlang, node, [])),
        ?assertEqual({ok, true}, barrel_p2p_test_cluster:call(Cluster, B, application, get_env, [kernel, connect_all])),
        ?assertEqual("127.0.0.1", barrel_p2p_test_cluster:call(Cluster, B, application, get_env, [barrel_p2p, listen_ip, none])),
        ?assertEqual(cookie_of_the_caller, barrel_p2p_test_cluster:call(Cluster, B, erlang, get_cookie, [])),
        ?assertError(badarith, barrel_p2p_test_cluster:call(Cluster, A, fun(N) -> 1 / N end, [0])),
        ok = barrel_p2p_test_cluster:stop_node(Cluster, B),
        ?assertEqual([A], barrel_p2p_test_cluster:running(Cluster)),
        ?assertError({not_running, B}, barrel_p2p_test_cluster:os_pid(Cluster, B)),
        ?assertError({unknown_node, c}, barrel_p2p_test_cluster:os_pid(Cluster, c)),
        Pid = barrel_p2p_test_cluster:os_pid(Cluster, A),
        ok = barrel_p2p_test_cluster:stop(Cluster),
        ?assertNotEqual("", os:cmd("kill -0 " ++ Pid ++ " 2>&1")),
        ?assertNot(filelib:is_dir(Dir))
    end}.

a_suspended_node_ends_with_the_test_vm_test_() ->
    {timeout, 120, fun() ->
        {Pid, Dir} = test_vm:run([], fun(Vm) ->
            Owner = test_vm:call(Vm, erlang, whereis, [init]),
            {ok, Cluster} = test_vm:call(Vm, barrel_p2p_test_cluster, start, [1, #{owner => Owner}]),
            [Node] = test_vm:call(Vm, barrel_p2p_test_cluster, nodes, [Cluster]),
            ok = test_vm:call(Vm, barrel_p2p_test_cluster, suspend_node, [Cluster, Node]),
            {test_vm:call(Vm, barrel_p2p_test_cluster, os_pid, [Cluster, Node]), test_vm:call(Vm, barrel_p2p_test_cluster, dir, [Cluster])}
        end),
        %% a container may have no process that reaps orphans
        HasEnded = fun() -> re:run(os:cmd("ps -o stat= -p " ++ Pid), "^\\s*(Z|$)") =/= nomatch end,
        ?assertEqual(ok, barrel_p2p_test_node:await(HasEnded, 60000)),
        ok = file:del_dir_r(Dir)
    end}.

names_of_more_than_99_nodes_sort_numerically_test() ->
    Names = [barrel_p2p_test_cluster:node_name(node, Number) || Number <- lists:seq(1, 120)],
    ?assertEqual('node01@127.0.0.1', hd(Names)),
    ?assertEqual('node120@127.0.0.1', lists:last(Names)),
    ?assertEqual(Names, barrel_p2p_test_cluster:in_order(lists:sort(Names))).

%% Also checks that an added node uses the running nodes as contacts.
heal_returns_while_a_node_is_suspended_test_() ->
    {timeout, 120, fun() ->
        {ok, Cluster} = barrel_p2p_test_cluster:start(4),
        Nodes = barrel_p2p_test_cluster:nodes(Cluster),
        Last = lists:last(Nodes),
        ok = barrel_p2p_test_cluster:suspend_node(Cluster, Last),
        ok = barrel_p2p_test_cluster:heal(Cluster),
        ok = barrel_p2p_test_cluster:resume_node(Cluster, Last),
        ok = barrel_p2p_test_cluster:stop_node(Cluster, lists:droplast(Nodes)),
        {ok, _} = barrel_p2p_test_cluster:add_node(Cluster),
        ok = barrel_p2p_test_cluster:await_members(Cluster, 30000),
        ok = barrel_p2p_test_cluster:stop(Cluster)
    end}.

a_node_that_does_not_boot_is_an_error_that_names_it_test_() ->
    {timeout, 60, fun() ->
        ?assertMatch(
            {error, {not_booted, [{'node01@127.0.0.1', _}]}},
            barrel_p2p_test_cluster:start(1, #{env => [{listen_prot, 0}]})
        )
    end}.

an_unknown_profile_is_an_error_test() ->
    Result = barrel_p2p_test_cluster:start(1, #{profile => dropin}),
    ?assertEqual({error, {invalid_option, {profile, dropin}}}, Result).

the_drop_in_profile_passes_on_the_configuration_but_no_directory_test_() ->
    in_own_vm(fun() ->
        %% no node could use this directory
        Dir = "/dev/null/real",
        true = os:putenv("BARREL_P2P_NODE_DIR", Dir),
        Paths = [{node_dir, Dir} | [{Key, Dir} || {Key, directory, _, _} <- barrel_p2p_config:schema()]],
        Real = [{token, "real"}, {contact_nodes, ['real@127.0.0.1']}, {listen_port, 1} | Paths],
        Own = [{closure, fun() -> Dir end}, {size, 1}],
        Config = [{barrel_p2p, [{ring_size, 8}, {active_size, 3} | Real]}, {tools, Own}],
        ok = application:set_env(Config, [{persistent, true}]),
        {ok, Cluster} = barrel_p2p_test_cluster:start(2, #{
            profile => drop_in,
            applications => [tools],
            env => [{active_size, 4}],
            args => ["-tools", "size", "2", "-kernel", "net_ticktime", "80"]
        }),
        [A, B] = barrel_p2p_test_cluster:nodes(Cluster),
        Run = fun(Node, Fun) -> barrel_p2p_test_cluster:call(Cluster, Node, Fun, []) end,
        Register = fun() -> global:register_name(one, whereis(init)) end,
        ?assertEqual([yes, no], [Run(Node, Register) || Node <- [B, A]]),
        {ok, Added} = barrel_p2p_test_cluster:add_node(Cluster),
        ok = barrel_p2p_test_cluster:await_members(Cluster, 60000),
        Run(Added, fun() ->
            ?assertEqual([A, B], lists:sort(nodes())),
            ?assertEqual(no, Register()),
            ?assertEqual(false, os:getenv("BARREL_P2P_NODE_DIR")),
            ?assertEqual(Real, Real -- application:get_all_env(barrel_p2p)),
            ?assertEqual([8, 4], lists:map(fun barrel_p2p_config:get/1, [ring_size, active_size])),
            ?assertEqual(Dir, (application:get_env(tools, closure, none))()),
            ?assertEqual({ok, 2}, application:get_env(tools, size)),
            ?assertEqual({ok, false}, application:get_env(kernel, prevent_overlapping_partitions)),
            ?assertEqual(80, net_kernel:get_net_ticktime())
        end),
        barrel_p2p_test_cluster:stop(Cluster)
    end).

a_module_without_a_file_runs_on_the_nodes_after_the_logged_remedy_test_() ->
    in_own_vm(fun() ->
        Source = "-module(in_memory). -export([closure/0]). closure() -> fun() -> true end.",
        {ok, Beam} = merl:compile_and_load(merl:quote(Source)),
        Closure = apply(list_to_atom("in_memory"), closure, []),
        Forward = fun(#{msg := Message}, Test) ->
            Test ! Message,
            stop
        end,
        {ok, Cluster} = barrel_p2p_test_cluster:start(1),
        [Node] = barrel_p2p_test_cluster:nodes(Cluster),
        ok = logger:add_primary_filter(forward, {Forward, self()}),
        ?assertError(undef, barrel_p2p_test_cluster:call(Cluster, Node, Closure, [])),
        ?assertError({undef, _}, barrel_p2p_test_cluster:await(Cluster, Node, Closure, 0)),
        {messages, Logged} = process_info(self(), messages),
        ?assertMatch([{report, #{module := in_memory}}, {report, #{module := in_memory}}], Logged),
        ok = barrel_p2p_test_cluster:'__after_compile__'(#{}, Beam),
        ok = barrel_p2p_test_cluster:restart_node(Cluster, Node),
        ?assertEqual(ok, barrel_p2p_test_cluster:await(Cluster, Node, Closure, 0)),
        barrel_p2p_test_cluster:stop(Cluster)
    end).

mode(Path) ->
    {ok, #file_info{mode = Mode}} = file:read_file_info(Path),
    Mode band 8#777.

in_own_vm(Test) ->
    Path = filename:absname(filename:dirname(code:where_is_file(?MODULE_STRING ".beam"))),
    Run = fun(Vm) -> peer:call(Vm, erlang, apply, [Test, []], infinity) end,
    {timeout, 180, fun() -> test_vm:run(["-pa", Path], Run) end}.
