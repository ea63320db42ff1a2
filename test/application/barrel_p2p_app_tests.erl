%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The application on another carrier and without one.
-module(barrel_p2p_app_tests).

-include_lib("eunit/include/eunit.hrl").

without_a_name_it_starts_and_opens_nothing_test_() ->
    with_vm([], fun(Vm, _) ->
        ?assertMatch({ok, _}, start(Vm)),
        ?assertEqual({error, closed}, test_vm:call(Vm, barrel_p2p_endpoint, handle, [])),
        ?assertMatch(#{endpoint := closed, links := []}, test_vm:call(Vm, barrel_p2p, info, [])),
        ?assertEqual({error, not_distributed}, test_vm:call(Vm, barrel_p2p, join, [a@b])),
        ?assertEqual(['nonode@nohost'], test_vm:call(Vm, barrel_p2p, members, [])),
        %% Writes succeed and stay local to this VM.
        ?assertEqual(ok, test_vm:call(Vm, barrel_p2p_plumtree, broadcast, [tag, payload])),
        ?assertEqual(ok, test_vm:call(Vm, application, stop, [barrel_p2p])),
        ?assertEqual(undefined, test_vm:call(Vm, erlang, whereis, [barrel_p2p_dist_sup])),
        ?assertMatch({ok, _}, start(Vm))
    end).

on_another_carrier_it_opens_the_endpoint_and_closes_it_test_() ->
    with_vm(distributed(), fun(Vm, _) ->
        ?assertMatch({ok, _}, start(Vm)),
        Node = test_vm:call(Vm, erlang, node, []),
        ?assertMatch(#{endpoint := #{mode := member, node := Node}}, test_vm:call(Vm, barrel_p2p, info, [])),
        {ok, Port} = test_vm:call(Vm, barrel_p2p_endpoint, port, []),
        Host = barrel_p2p_host:host_of(Node),
        ?assertMatch({ok, {_, Port}}, test_vm:call(Vm, barrel_p2p_discovery_file, lookup, [Node, Host])),
        ?assertEqual(ok, test_vm:call(Vm, application, stop, [barrel_p2p])),
        ?assertEqual({error, closed}, test_vm:call(Vm, barrel_p2p_endpoint, handle, [])),
        ?assertMatch({error, _}, test_vm:call(Vm, barrel_p2p_discovery_file, lookup, [Node, Host]))
    end).

the_start_fails_with_an_invalid_configuration_test_() ->
    with_vm(["-barrel_p2p", "listen_prot", "1"], fun(Vm, _) ->
        {error, Reason} = start(Vm),
        ?assertMatch({barrel_p2p, {{{invalid_configuration, [#{key := listen_prot, nearest := listen_port}]}, _}, _}}, wrap(Reason)),
        ?assertEqual(undefined, test_vm:call(Vm, erlang, whereis, [barrel_p2p_dist_sup]))
    end).

%% As with two -proto_dist flags on OTP 25: this carrier is requested, but another one runs.
the_start_fails_if_the_requested_carrier_is_not_in_use_test_() ->
    with_vm(["-proto_dist", "inet_tcp", "-proto_dist", "barrel_p2p" | distributed()], fun(Vm, _) ->
        {error, Reason} = start(Vm),
        ?assertMatch({barrel_p2p, {{{unsafe, #{id := carrier_not_used}}, _}, _}}, wrap(Reason)),
        ?assertEqual({error, closed}, test_vm:call(Vm, barrel_p2p_endpoint, handle, []))
    end).

the_start_fails_with_the_c_stub_test_() ->
    with_vm([], fun(Vm, Dir) ->
        File = filename:join(Dir, "stub.so"),
        Script = filename:join([test_os:source_root(), "c_src_stub", "build.sh"]),
        ok = filelib:ensure_dir(File),
        "" = os:cmd("sh " ++ Script ++ " " ++ File ++ " 2>&1"),
        true = test_vm:call(Vm, os, putenv, ["BARREL_P2P_NIF", File]),
        {error, Reason} = start(Vm),
        ?assertMatch({barrel_p2p, {{{native, {stub, _}}, _}, _}}, wrap(Reason))
    end).

%% A distribution that starts later needs these processes.
processes_survive_the_application_when_the_carrier_uses_them_test_() ->
    with_vm([], fun(Vm, _) ->
        {ok, _} = start(Vm),
        ignore = test_vm:call(Vm, barrel_p2p_dist_sup, start_link, []),
        ok = test_vm:call(Vm, persistent_term, put, [{barrel_p2p_dist, active}, true]),
        ok = test_vm:call(Vm, application, stop, [barrel_p2p]),
        ?assert(is_pid(test_vm:call(Vm, erlang, whereis, [barrel_p2p_dist_sup]))),
        ?assertMatch({ok, _}, start(Vm))
    end).

%%%===================================================================
%%% Internal
%%%===================================================================

start(Vm) ->
    test_vm:call(Vm, application, ensure_all_started, [barrel_p2p]).

%% ensure_all_started and the application master each add a layer.
wrap({barrel_p2p, {{_, _} = Inner, _}}) -> {barrel_p2p, {{Inner, x}, x}};
wrap(Other) -> Other.

%% Flags for a node on OTP's carrier that needs neither epmd nor a port.
distributed() ->
    Name = lists:concat(["app_", os:getpid(), "_", erlang:unique_integer([positive])]),
    ["-sname", Name, "-start_epmd", "false", "-dist_listen", "false", "-setcookie", "a_cookie_of_the_test"].

%% Each VM has its own directories.
with_vm(Args, Fun) ->
    {timeout, 60, fun() ->
        with_dir(fun(Dir) ->
            Settings = lists:append([
                ["-barrel_p2p", Key, lists:flatten(io_lib:format("\"~ts\"", [filename:join(Dir, Key)]))]
             || Key <- ["discovery_dir", "auth_key_dir", "quic_cert_dir"]
            ]),
            test_vm:run(["-barrel_p2p_dist_port", "0" | Settings ++ Args], fun(Vm) -> Fun(Vm, Dir) end)
        end)
    end}.

with_dir(Fun) ->
    Name = lists:concat(["barrel_p2p_app_", os:getpid(), "_", erlang:unique_integer([positive])]),
    Dir = filename:join(os:getenv("TMPDIR", "/tmp"), Name),
    try
        Fun(Dir)
    after
        _ = file:del_dir_r(Dir)
    end.
