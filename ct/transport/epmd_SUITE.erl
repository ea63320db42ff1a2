%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% Nodes beside an epmd daemon, which each case starts on 127.0.0.1 with a port of its own.
-module(epmd_SUITE).
-tier(slow).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

%% common_test
-export([suite/0, all/0, init_per_testcase/2]).
%% Cases
-export([
    a_node_with_the_epmd_module_of_otp_is_registered/1,
    a_node_is_found_through_epmd_alone/1,
    a_node_is_registered_again_with_another_daemon/1,
    without_a_daemon_the_node_runs/1,
    no_daemon_is_asked_unless_that_is_configured/1,
    nodes_without_volumes_move_from_tcp_and_back/1
]).

-define(WAIT_MS, 60000).

suite() ->
    [{timetrap, {minutes, 2}}].

all() ->
    [
        a_node_with_the_epmd_module_of_otp_is_registered,
        a_node_is_found_through_epmd_alone,
        a_node_is_registered_again_with_another_daemon,
        without_a_daemon_the_node_runs,
        no_daemon_is_asked_unless_that_is_configured,
        nodes_without_volumes_move_from_tcp_and_back
    ].

init_per_testcase(_Case, Config) ->
    [{epmd_port, cluster:free_port()} | Config].

%%%===================================================================
%%% Cases
%%%===================================================================

a_node_with_the_epmd_module_of_otp_is_registered(Config) ->
    Daemon = start_daemon(Config),
    A = start(Config, a, #{epmd_module => erl_epmd}),
    {ok, Port} = cluster:call(A, barrel_p2p_dist, listen_port, []),
    ?assertEqual({ok, [{"a", Port}]}, cluster:call(A, erl_epmd, names, ["127.0.0.1"])),
    ?assertMatch({port, Port, _}, cluster:call(A, erl_epmd, port_please, ["a", "127.0.0.1"])),
    ?assertEqual(registered, cluster:call(A, barrel_p2p_epmd_client, status, [])),
    ?assertEqual([], epmd_findings(A)),
    %% the name is unregistered when the node dies
    B = start(Config, b, #{epmd_module => erl_epmd}),
    ok = cluster:kill(A),
    {ok, PortB} = cluster:call(B, barrel_p2p_dist, listen_port, []),
    cluster:await_equal(B, {erl_epmd, names, ["127.0.0.1"]}, {ok, [{"b", PortB}]}, ?WAIT_MS),
    stop_daemon(Daemon).

%% Follows docs/how-to/migrate.md. Step 0 is TCP alone. The reduced form has the restarts that give a known name a new key.
nodes_without_volumes_move_from_tcp_and_back(Config) ->
    Daemon = start_daemon(Config),
    Cluster = ?config(cluster, Config),
    Start = fun(Name, Step) ->
        Node = start(Config, Name, (migration_step(Step))#{start_app => Step > 0, kernel => [{connect_all, true} | cluster:tcp_ports()]}),
        {Node, Step}
    end,
    Replace = fun({Name, Step}, Running) ->
        {Old, _} = maps:get(Name, Running),
        [{Other, OtherStep}] = maps:values(maps:remove(Name, Running)),
        ok = cluster:stop(Old, init_stop),
        _ = file:del_dir_r(filename:join([cluster:dir(Cluster), "data", atom_to_list(Old)])),
        {New, _} = Started = Start(Name, Step),
        ?assertEqual({Name, Step, pong}, {Name, Step, cluster:ping(New, Other)}),
        _ = min(Step, OtherStep) >= 2 andalso cluster:await(New, fun() -> length(barrel_p2p:members()) =:= 2 end, ?WAIT_MS),
        Running#{Name := Started}
    end,
    {First, Restarts} =
        case prove:is_full() of
            true -> {0, [{Name, Step} || Step <- [1, 2, 3, 2, 1, 0], Name <- [a, b]]};
            false -> {1, [{a, 2}, {b, 2}, {a, 1}]}
        end,
    _ = lists:foldl(Replace, #{a => Start(a, First), b => Start(b, First)}, Restarts),
    stop_daemon(Daemon).

migration_step(0) -> #{carrier => inet_tcp, epmd_module => erl_epmd};
migration_step(1) -> #{carrier => [barrel_p2p, inet_tcp], epmd_module => erl_epmd, env => [{epmd, false}, {auth_enabled, false}]};
migration_step(2) -> (migration_step(1))#{carrier => [inet_tcp, barrel_p2p]};
migration_step(3) -> #{env => [{auth_enabled, false}]}.

%% Like two users of one machine, who cannot see each other's endpoint files.
a_node_is_found_through_epmd_alone(Config) ->
    Daemon = start_daemon(Config),
    Env = [{epmd, true}, {discovery_backends, []}],
    [A, B] = [start(Config, Name, #{env => Env}) || Name <- [a, b]],
    ?assertEqual(pong, cluster:ping(A, B)),
    C = start(Config, c, #{env => [{discovery_backends, []}]}),
    ?assertEqual(pang, cluster:ping(C, A)),
    stop_daemon(Daemon).

a_node_is_registered_again_with_another_daemon(Config) ->
    First = start_daemon(Config),
    A = start(Config, a, #{env => [{epmd, true}]}),
    stop_daemon(First),
    true = cluster:await(A, fun() -> barrel_p2p_epmd_client:status() =:= {failed, closed} end, ?WAIT_MS),
    Second = start_daemon(Config),
    ?assertEqual(registered, cluster:call(A, barrel_p2p_epmd_client, renew, [])),
    %% the endpoint may have another port when it is opened again
    ok = cluster:call(A, barrel_p2p_endpoint, renew, []),
    {ok, Port} = cluster:call(A, barrel_p2p_dist, listen_port, []),
    ?assertEqual({ok, [{"a", Port}]}, cluster:call(A, erl_epmd, names, ["127.0.0.1"])),
    stop_daemon(Second).

without_a_daemon_the_node_runs(Config) ->
    A = start(Config, a, #{env => [{epmd, true}], start_app => true}),
    ?assertEqual({failed, econnrefused}, cluster:call(A, barrel_p2p_epmd_client, status, [])),
    IsWarning = cluster:has_text(["this node is not registered with epmd"]),
    _ = cluster:await_log(A, IsWarning, ?WAIT_MS),
    ?assertEqual([epmd_not_registered], epmd_findings(A)),
    %% without the key `epmd' there is a finding, and no warning
    B = start(Config, b, #{epmd_module => erl_epmd, start_app => true}),
    ?assertEqual([epmd_module], epmd_findings(B)),
    ?assertEqual([], lists:filter(IsWarning, cluster:logs(B))),
    ?assertEqual(pong, cluster:ping(A, B)).

no_daemon_is_asked_unless_that_is_configured(Config) ->
    Daemon = start_daemon(Config),
    Nodes = [start(Config, a, #{}), start(Config, b, #{epmd_module => erl_epmd, env => [{epmd, false}]})],
    [?assertEqual(off, cluster:call(Node, barrel_p2p_epmd_client, status, [])) || Node <- Nodes],
    ?assertEqual({ok, []}, cluster:call(hd(Nodes), erl_epmd, names, ["127.0.0.1"])),
    stop_daemon(Daemon).

%%%===================================================================
%%% Internal
%%%===================================================================

start(Config, Name, Opts) ->
    Port = integer_to_list(?config(epmd_port, Config)),
    cluster:start(?config(cluster, Config), Name, Opts#{longnames => true, os_env => [{"ERL_EPMD_PORT", Port}]}).

epmd_findings(Node) ->
    Findings = cluster:call(Node, barrel_p2p_check, findings, [cluster:call(Node, barrel_p2p_check, facts, [])]),
    [Id || #{id := Id} <- Findings, lists:member(Id, [epmd_module, epmd_not_registered])].

%% Returns when the daemon answers requests.
start_daemon(Config) ->
    Port = ?config(epmd_port, Config),
    Daemon = open_port({spawn_executable, os:find_executable("epmd")}, [
        {args, ["-port", integer_to_list(Port), "-address", "127.0.0.1"]}, exit_status
    ]),
    ok = await_daemon(Port, erlang:monotonic_time(millisecond) + ?WAIT_MS),
    Daemon.

await_daemon(Port, Deadline) ->
    case gen_tcp:connect({127, 0, 0, 1}, Port, [binary, {active, false}]) of
        {ok, Socket} ->
            %% NAMES_REQ; no name is registered yet
            ok = gen_tcp:send(Socket, <<1:16, $n>>),
            {ok, <<Port:32>>} = gen_tcp:recv(Socket, 4, ?WAIT_MS),
            gen_tcp:close(Socket);
        {error, econnrefused} ->
            ?assert(erlang:monotonic_time(millisecond) < Deadline),
            receive after 10 -> await_daemon(Port, Deadline) end
    end.

stop_daemon(Daemon) ->
    {os_pid, Pid} = erlang:port_info(Daemon, os_pid),
    "" = os:cmd("kill " ++ integer_to_list(Pid)),
    receive
        {Daemon, {exit_status, _}} -> ok
    after ?WAIT_MS -> error({still_runs, Pid})
    end.
