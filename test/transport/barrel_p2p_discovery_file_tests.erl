%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Tests that a node is found by its endpoint file exactly while it runs.
-module(barrel_p2p_discovery_file_tests).

-include_lib("eunit/include/eunit.hrl").

a_published_node_is_found_test() ->
    with_dir(fun(_) ->
        ?assertEqual({error, not_found}, barrel_p2p_discovery_file:lookup('a@localhost', "localhost")),
        ok = barrel_p2p_discovery_file:publish('a@localhost', <<"localhost">>, 4711),
        ?assertEqual({ok, {<<"localhost">>, 4711}}, barrel_p2p_discovery_file:lookup('a@localhost', "localhost")),
        ?assertEqual({ok, 4711}, barrel_p2p_discovery_file:published('a@localhost')),
        ?assertEqual({ok, [{<<"a@localhost">>, 4711}]}, barrel_p2p_discovery_file:list_nodes("localhost")),
        ok = barrel_p2p_discovery_file:unregister('a@localhost'),
        ?assertEqual({error, not_found}, barrel_p2p_discovery_file:lookup('a@localhost', "localhost")),
        ?assertEqual({error, not_found}, barrel_p2p_discovery_file:published('a@localhost')),
        ?assertEqual({ok, []}, barrel_p2p_discovery_file:list_nodes("localhost"))
    end).

unregistering_twice_is_fine_test() ->
    with_dir(fun(_) -> ?assertEqual(ok, barrel_p2p_discovery_file:unregister('a@localhost')) end).

publishing_again_replaces_the_own_file_test() ->
    with_dir(fun(_) ->
        ok = barrel_p2p_discovery_file:publish('a@localhost', <<"localhost">>, 1),
        ok = barrel_p2p_discovery_file:publish('a@localhost', <<"localhost">>, 2),
        ?assertEqual({ok, {<<"localhost">>, 2}}, barrel_p2p_discovery_file:lookup('a@localhost', "localhost")),
        ok = barrel_p2p_discovery_file:unregister('a@localhost')
    end).

register_3_publishes_the_host_of_the_node_name_test() ->
    with_dir(fun(_) ->
        {ok, State} = barrel_p2p_discovery_file:init([]),
        {ok, State} = barrel_p2p_discovery_file:register('a@203.0.113.1', 4711, State),
        ?assertEqual({ok, {<<"203.0.113.1">>, 4711}}, barrel_p2p_discovery_file:lookup('a@203.0.113.1', "203.0.113.1")),
        ok = barrel_p2p_discovery_file:unregister('a@203.0.113.1')
    end).

the_name_of_a_running_vm_is_a_duplicate_until_it_exits_test_() ->
    {timeout, 60, fun() ->
        with_dir(fun(Dir) ->
            {ok, Vm, _} = start_vm(Dir),
            ok = test_vm:call(Vm, barrel_p2p_discovery_file, publish, ['a@localhost', <<"localhost">>, 1]),
            ?assertEqual({ok, {<<"localhost">>, 1}}, barrel_p2p_discovery_file:lookup('a@localhost', "localhost")),
            ?assertEqual(
                {error, duplicate_name}, barrel_p2p_discovery_file:publish('a@localhost', <<"localhost">>, 2)
            ),
            ?assertEqual({error, duplicate_name}, barrel_p2p_discovery:register(a, "localhost", 2, any)),
            kill_vm(Vm),
            ?assertEqual({error, stale}, barrel_p2p_discovery_file:lookup('a@localhost', "localhost")),
            ?assertEqual({ok, []}, barrel_p2p_discovery_file:list_nodes("localhost")),
            ok = barrel_p2p_discovery_file:publish('a@localhost', <<"localhost">>, 2),
            ok = barrel_p2p_discovery_file:unregister('a@localhost')
        end)
    end}.

%% A cleaner of temporary files, or a user, may delete or overwrite the file.
a_file_that_is_gone_is_written_again_test_() ->
    {timeout, 60, fun() ->
        with_dir(fun(Dir) ->
            {ok, Vm, _} = start_vm(Dir),
            File = filename:join(Dir, "a@localhost.endpoint"),
            ok = test_vm:call(Vm, barrel_p2p_discovery_file, publish, ['a@localhost', <<"localhost">>, 1]),
            Renew = fun() -> [{_, Outcome}] = test_vm:call(Vm, barrel_p2p_publisher, renew, []), Outcome end,
            ?assertEqual({ok, intact}, Renew()),
            [
                begin
                    ok = Damage(),
                    ?assertEqual({ok, restored}, Renew()),
                    ?assertEqual({ok, {<<"localhost">>, 1}}, barrel_p2p_discovery_file:lookup('a@localhost', "localhost")),
                    ?assertEqual({error, duplicate_name}, barrel_p2p_discovery_file:publish('a@localhost', <<"localhost">>, 2))
                end
             || Damage <- [fun() -> file:delete(File) end, fun() -> file:del_dir_r(Dir) end, fun() -> file:write_file(File, "x") end]
            ],
            kill_vm(Vm)
        end)
    end}.

a_file_that_could_not_be_written_is_written_later_test() ->
    with_dir(fun(Dir) ->
        ok = file:write_file(Dir, "in the way"),
        ?assertMatch({error, {not_a_directory, _}}, barrel_p2p_discovery_file:publish('a@localhost', <<"localhost">>, 1)),
        ?assertEqual({error, not_found}, barrel_p2p_discovery_file:published('a@localhost')),
        ?assertMatch([{_, {error, {not_a_directory, _}}}], barrel_p2p_publisher:renew()),
        ok = file:delete(Dir),
        ?assertMatch([{_, {ok, new}}], barrel_p2p_publisher:renew()),
        ?assertEqual({ok, {<<"localhost">>, 1}}, barrel_p2p_discovery_file:lookup('a@localhost', "localhost")),
        ok = barrel_p2p_discovery_file:unregister('a@localhost'),
        ?assertEqual([], barrel_p2p_publisher:renew())
    end).

%% One node has the environment of a service, the other that of a login session.
nodes_are_found_whatever_their_environment_is_test_() ->
    {timeout, 60, fun() ->
        with_dir(fun(Dir) ->
            ok = filelib:ensure_dir(filename:join([Dir, "run", "x"])),
            ok = file:change_mode(filename:join(Dir, "run"), 8#700),
            Vms = [Login, Service] = [start_user_vm(Dir, Runtime) || Runtime <- [filename:join(Dir, "run"), ""]],
            Publish = fun(Vm, Node, Port) -> test_vm:call(Vm, barrel_p2p_discovery_file, publish, [Node, <<"localhost">>, Port]) end,
            ok = Publish(Login, 'a@localhost', 1),
            ok = Publish(Service, 'b@localhost', 2),
            [
                ?assertEqual({ok, [{"a", 1}, {"b", 2}]}, test_vm:call(Vm, barrel_p2p_epmd, names, []))
             || Vm <- Vms
            ],
            ?assertEqual({error, duplicate_name}, Publish(Service, 'a@localhost', 3)),
            ?assertEqual({error, duplicate_name}, Publish(Login, 'b@localhost', 3)),
            %% One of the two files is enough.
            ok = file:del_dir_r(filename:join([Dir, "run", "barrel_p2p"])),
            ?assertEqual({error, duplicate_name}, Publish(Service, 'a@localhost', 3)),
            lists:foreach(fun kill_vm/1, Vms)
        end)
    end}.

the_chain_dials_a_local_node_at_the_loopbacks_test() ->
    with_dir(fun(_) ->
        ok = barrel_p2p_discovery:register(a, "localhost", 4711, any),
        ?assertEqual(
            {ok, [{{127, 0, 0, 1}, 4711}, {{0, 0, 0, 0, 0, 0, 0, 1}, 4711}]},
            barrel_p2p_discovery:resolve('a@localhost', 1000)
        ),
        ?assertEqual({ok, [{"a", 4711}]}, barrel_p2p_discovery:names("localhost")),
        ok = barrel_p2p_discovery:unregister('a@localhost')
    end).

a_node_bound_to_one_address_is_dialled_there_test() ->
    with_dir(fun(_) ->
        ok = barrel_p2p_discovery:register(a, "localhost", 4711, {127, 0, 0, 9}),
        ?assertEqual({ok, [{{127, 0, 0, 9}, 4711}]}, barrel_p2p_discovery:resolve('a@localhost', 1000)),
        ok = barrel_p2p_discovery:unregister('a@localhost')
    end).

%% Two network namespaces may share the directory.
a_node_of_another_host_is_dialled_at_its_own_address_test() ->
    with_dir(fun(_) ->
        ok = barrel_p2p_discovery:register(a, "203.0.113.1", 4711, any),
        ?assertEqual({ok, [{{203, 0, 113, 1}, 4711}]}, barrel_p2p_discovery:resolve('a@203.0.113.1', 1000)),
        ok = barrel_p2p_discovery:unregister('a@203.0.113.1')
    end).

%%%===================================================================
%%% Internal
%%%===================================================================

with_dir(Fun) ->
    ok = barrel_p2p_native:ensure_loaded(),
    Name = lists:concat(["barrel_p2p_file_", os:getpid(), "_", erlang:unique_integer([positive])]),
    Dir = filename:join(os:getenv("TMPDIR", "/tmp"), Name),
    ok = application:set_env(barrel_p2p, discovery_dir, Dir),
    try
        Fun(Dir)
    after
        application:unset_env(barrel_p2p, discovery_dir),
        _ = file:del_dir_r(Dir)
    end.

start_vm(Dir) ->
    Path = filename:absname(filename:dirname(code:which(barrel_p2p_nif))),
    {ok, Vm, Node} = peer:start(test_vm:options(#{
        args => ["-pa", Path, "-barrel_p2p", "discovery_dir", "\"" ++ Dir ++ "\""]
    })),
    ok = test_vm:call(Vm, application, load, [barrel_p2p]),
    ok = test_vm:call(Vm, barrel_p2p_native, ensure_loaded, []),
    {ok, Vm, Node}.

%% Starts a VM whose discovery directories come from its environment.
start_user_vm(Dir, Runtime) ->
    Path = filename:absname(filename:dirname(code:which(barrel_p2p_nif))),
    {ok, Vm, _} = peer:start(test_vm:options(#{
        args => ["-pa", Path], env => [{"XDG_RUNTIME_DIR", Runtime}, {"TMPDIR", Dir}]
    })),
    Vm.

%% Like a crash: the VM releases nothing itself.
kill_vm(Vm) ->
    Pid = test_vm:call(Vm, os, getpid, []),
    Monitor = erlang:monitor(process, Vm),
    "" = os:cmd("kill -9 " ++ Pid),
    receive
        {'DOWN', Monitor, process, Vm, _} -> ok
    after 10000 -> error(still_alive)
    end.
