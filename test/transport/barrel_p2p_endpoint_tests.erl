%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Tests opening, closing and reopening the endpoint.
-module(barrel_p2p_endpoint_tests).

-include_lib("eunit/include/eunit.hrl").

%%%===================================================================
%%% Backoff
%%%===================================================================

the_backoff_grows_up_to_five_seconds_test() ->
    Pauses = [barrel_p2p_endpoint:backoff(N) || N <- lists:seq(0, 50)],
    ?assertEqual(Pauses, lists:sort(Pauses)),
    ?assertEqual(50, hd(Pauses)),
    ?assertEqual(5000, lists:last(Pauses)).

%%%===================================================================
%%% Without processes
%%%===================================================================

without_the_server_every_call_returns_test() ->
    ?assertEqual(undefined, whereis(barrel_p2p_endpoint)),
    ?assertEqual({error, not_started}, barrel_p2p_endpoint:open(member("x"))),
    ?assertEqual({error, not_started}, barrel_p2p_endpoint:ensure_client('undefined@localhost')),
    ?assertEqual({error, not_started}, barrel_p2p_endpoint:acceptor(self())),
    ?assertEqual(ok, barrel_p2p_endpoint:close()),
    ?assertEqual({error, closed}, barrel_p2p_endpoint:handle()),
    ?assertEqual({error, closed}, barrel_p2p_endpoint:trust()),
    ?assertEqual({error, closed}, barrel_p2p_endpoint:key()),
    ?assertEqual({error, closed}, barrel_p2p_endpoint:info()),
    ?assertEqual(undefined, barrel_p2p_endpoint:port()),
    ?assertEqual([], barrel_p2p_endpoint:links()),
    ?assertEqual(some@node, barrel_p2p_endpoint:name(some@node)).

%%%===================================================================
%%% Members
%%%===================================================================

a_member_opens_and_closes_test() ->
    with_processes([{listen_port, 0}], fun(Dir) ->
        {ok, #{port := Port, key := Key, incarnation := Incarnation}} = barrel_p2p_endpoint:open(member("m")),
        ?assert(Port > 0),
        ?assertEqual(32, byte_size(Key)),
        ?assert(is_integer(Incarnation)),
        {ok, Handle} = barrel_p2p_endpoint:handle(),
        ?assertEqual({ok, Port}, barrel_p2p_endpoint:port()),
        ?assertEqual({ok, Key}, barrel_p2p_endpoint:key()),
        ?assertEqual('m@localhost', barrel_p2p_endpoint:name(nonode@nohost)),
        ?assertMatch(#{mode := member, node := 'm@localhost', port := Port}, barrel_p2p_endpoint:info()),
        ?assertEqual([], barrel_p2p_endpoint:links()),
        ?assertEqual({ok, {<<"localhost">>, Port}}, barrel_p2p_discovery_file:lookup('m@localhost', "localhost")),
        %% A new key stays in memory until write_key/0.
        ?assertEqual(false, filelib:is_file(filename:join(Dir, "keys"))),
        ok = barrel_p2p_key_writer:write_key(),
        ?assertEqual({ok, Key}, file:read_file(filename:join([Dir, "keys", "node.pub"]))),
        ok = barrel_p2p_endpoint:close(),
        ?assertEqual({error, closed}, barrel_p2p_endpoint:handle()),
        ?assertEqual({error, closed}, barrel_p2p_nif:node_info(Handle)),
        ?assertMatch({error, _}, barrel_p2p_discovery_file:lookup('m@localhost', "localhost")),
        ?assertEqual(ok, barrel_p2p_endpoint:close())
    end).

opening_again_is_a_new_incarnation_test() ->
    with_processes([{listen_port, 0}], fun(_) ->
        {ok, #{key := Key, incarnation := First}} = barrel_p2p_endpoint:open(member("m")),
        {ok, Old} = barrel_p2p_endpoint:handle(),
        {ok, #{key := Key, incarnation := Second}} = barrel_p2p_endpoint:open(member("m")),
        ?assert(Second > First),
        ?assertEqual({error, closed}, barrel_p2p_nif:node_info(Old)),
        {ok, #{key := Key}} = barrel_p2p_endpoint:open(member("other")),
        ?assertEqual('other@localhost', barrel_p2p_endpoint:name(nonode@nohost)),
        ?assertMatch({error, _}, barrel_p2p_discovery_file:lookup('m@localhost', "localhost"))
    end).

a_whole_node_name_is_accepted_test() ->
    with_processes([{listen_port, 0}], fun(_) ->
        {ok, _} = barrel_p2p_endpoint:open(#{name => 'm@localhost', host => "localhost", mode => member}),
        ?assertEqual('m@localhost', barrel_p2p_endpoint:name(nonode@nohost))
    end).

a_name_that_is_taken_closes_the_endpoint_again_test_() ->
    {timeout, 60, fun() ->
        with_processes([{listen_port, 0}], fun(Dir) ->
            {ok, Vm, _} = start_vm(Dir),
            try
                ok = test_vm:call(Vm, barrel_p2p_discovery_file, publish, ['m@localhost', <<"localhost">>, 1]),
                ?assertEqual({error, duplicate_name}, barrel_p2p_endpoint:open(member("m"))),
                ?assertEqual({error, closed}, barrel_p2p_endpoint:handle())
            after
                peer:stop(Vm)
            end,
            %% The OS process exits a little later.
            await(fun() ->
                element(1, barrel_p2p_discovery_file:lookup('m@localhost', "localhost")) =:= error
            end),
            ?assertMatch({ok, _}, barrel_p2p_endpoint:open(member("m")))
        end)
    end}.

a_port_that_is_taken_is_an_error_test() ->
    {ok, Socket} = gen_udp:open(0, [{ip, {127, 0, 0, 1}}]),
    {ok, Port} = inet:port(Socket),
    with_processes([{listen_port, Port}, {listen_ip, {127, 0, 0, 1}}], fun(_) ->
        ?assertMatch({error, {bind, <<_/binary>>}}, barrel_p2p_endpoint:open(member("m"))),
        ?assertEqual({error, closed}, barrel_p2p_endpoint:handle()),
        ok = gen_udp:close(Socket),
        ?assertMatch({ok, #{port := Port}}, barrel_p2p_endpoint:open(member("m")))
    end).

a_key_that_others_may_read_is_refused_test() ->
    with_processes([{listen_port, 0}], fun(Dir) ->
        {ok, _} = barrel_p2p_endpoint:open(member("m")),
        ok = barrel_p2p_key_writer:write_key(),
        ok = barrel_p2p_endpoint:close(),
        File = filename:join([Dir, "keys", "node.key"]),
        {ok, Info} = file:read_file_info(File),
        ?assertEqual(8#600, element(8, Info) band 8#777),
        ok = file:change_mode(File, 8#644),
        ?assertMatch({error, _}, barrel_p2p_endpoint:open(member("m"))),
        ok = file:change_mode(File, 8#600),
        ?assertMatch({ok, _}, barrel_p2p_endpoint:open(member("m")))
    end).

an_invalid_configuration_opens_nothing_test() ->
    with_processes([{listen_prot, 0}], fun(_) ->
        ?assertMatch(
            {error, {invalid_configuration, [#{key := listen_prot}]}}, barrel_p2p_endpoint:open(member("m"))
        )
    end).

the_identity_outlives_the_endpoint_test() ->
    with_processes([{listen_port, 0}], fun(_) ->
        {ok, #{key := Key}} = barrel_p2p_endpoint:open(member("m")),
        ok = barrel_p2p_endpoint:close(),
        ?assertMatch({ok, #{key := Key}}, barrel_p2p_endpoint:open(member("m")))
    end).

%%%===================================================================
%%% Failure
%%%===================================================================

a_crash_of_the_owner_opens_the_same_port_again_test() ->
    with_processes([{listen_port, 0}], fun(_) ->
        {ok, #{port := Port, key := Key}} = barrel_p2p_endpoint:open(member("m")),
        {ok, Old} = barrel_p2p_endpoint:handle(),
        exit(whereis(barrel_p2p_endpoint), kill),
        await(fun() -> barrel_p2p_endpoint:handle() =/= {ok, Old} andalso barrel_p2p_endpoint:port() =:= {ok, Port} end),
        _ = sys:get_state(barrel_p2p_endpoint),
        ?assertEqual({ok, Key}, barrel_p2p_endpoint:key()),
        ?assertEqual({ok, {<<"localhost">>, Port}}, barrel_p2p_discovery_file:lookup('m@localhost', "localhost"))
    end).

a_failure_of_the_endpoint_opens_it_again_without_a_restart_test() ->
    with_processes([{listen_port, 0}], fun(_) ->
        {ok, #{port := Port}} = barrel_p2p_endpoint:open(member("m")),
        {ok, Old} = barrel_p2p_endpoint:handle(),
        Owner = whereis(barrel_p2p_endpoint),
        ok = barrel_p2p_nif:node_close(Old, 0),
        Owner ! {barrel_p2p, Old, {down, test}},
        await(fun() -> barrel_p2p_endpoint:handle() =/= {ok, Old} andalso barrel_p2p_endpoint:port() =:= {ok, Port} end),
        ?assertEqual(Owner, whereis(barrel_p2p_endpoint))
    end).

a_signal_of_an_older_endpoint_is_ignored_test() ->
    with_processes([{listen_port, 0}], fun(_) ->
        {ok, _} = barrel_p2p_endpoint:open(member("m")),
        {ok, Old} = barrel_p2p_endpoint:handle(),
        {ok, _} = barrel_p2p_endpoint:open(member("m")),
        {ok, New} = barrel_p2p_endpoint:handle(),
        barrel_p2p_endpoint ! {barrel_p2p, Old, {down, test}},
        %% A call returns only after the message was handled.
        {ok, _} = barrel_p2p_endpoint:ensure_client('undefined@localhost'),
        {error, unknown_call} = gen_server:call(barrel_p2p_endpoint, sync),
        ?assertEqual({ok, New}, barrel_p2p_endpoint:handle())
    end).

a_closed_endpoint_stays_closed_after_a_crash_test() ->
    with_processes([{listen_port, 0}], fun(_) ->
        {ok, _} = barrel_p2p_endpoint:open(member("m")),
        ok = barrel_p2p_endpoint:close(),
        Owner = whereis(barrel_p2p_endpoint),
        exit(Owner, kill),
        await(fun() -> not lists:member(whereis(barrel_p2p_endpoint), [undefined, Owner]) end),
        {error, unknown_call} = gen_server:call(barrel_p2p_endpoint, sync),
        ?assertEqual({error, closed}, barrel_p2p_endpoint:handle())
    end).

a_shutdown_closes_the_endpoint_and_unpublishes_the_name_test() ->
    with_processes([{listen_port, 0}], fun(_) ->
        {ok, _} = barrel_p2p_endpoint:open(member("m")),
        {ok, Handle} = barrel_p2p_endpoint:handle(),
        ok = supervisor:terminate_child(barrel_p2p_dist_sup, barrel_p2p_endpoint),
        ?assertEqual({error, closed}, barrel_p2p_nif:node_info(Handle)),
        ?assertMatch({error, _}, barrel_p2p_discovery_file:lookup('m@localhost', "localhost"))
    end).

%%%===================================================================
%%% Clients
%%%===================================================================

concurrent_callers_share_one_client_endpoint_test() ->
    with_processes([], fun(Dir) ->
        Self = self(),
        Ask = fun() -> Self ! {handle, barrel_p2p_endpoint:ensure_client('undefined@localhost')} end,
        [spawn_link(Ask) || _ <- lists:seq(1, 8)],
        Handles = [receive {handle, H} -> H end || _ <- lists:seq(1, 8)],
        ?assertMatch([{ok, _}], lists:usort(Handles)),
        ?assertMatch(#{mode := client, node := undefined}, barrel_p2p_endpoint:info()),
        ?assertEqual(nonode@nohost, barrel_p2p_endpoint:name(nonode@nohost)),
        %% A client publishes nothing.
        ?assertEqual({ok, []}, barrel_p2p_discovery_file:list_nodes("localhost")),
        ?assert(filelib:is_dir(Dir) =:= false orelse not filelib:is_file(filename:join([Dir, "quic", "node.key"])))
    end).

a_client_has_an_identity_in_memory_test() ->
    with_processes([{auth_key_dir, unset}], fun(_) ->
        {ok, _} = barrel_p2p_endpoint:ensure_client('undefined@localhost'),
        {ok, First} = barrel_p2p_endpoint:key(),
        ok = barrel_p2p_endpoint:close(),
        {ok, _} = barrel_p2p_endpoint:ensure_client('undefined@localhost'),
        {ok, Second} = barrel_p2p_endpoint:key(),
        ?assertNotEqual(First, Second)
    end).

a_client_with_a_configured_directory_keeps_its_identity_test() ->
    with_processes([], fun(_) ->
        {ok, _} = barrel_p2p_endpoint:ensure_client('undefined@localhost'),
        {ok, Key} = barrel_p2p_endpoint:key(),
        ok = barrel_p2p_endpoint:close(),
        {ok, _} = barrel_p2p_endpoint:ensure_client('undefined@localhost'),
        ?assertEqual({ok, Key}, barrel_p2p_endpoint:key())
    end).

ensure_client_returns_the_endpoint_of_a_member_test() ->
    with_processes([{listen_port, 0}], fun(_) ->
        {ok, _} = barrel_p2p_endpoint:open(member("m")),
        ?assertEqual(barrel_p2p_endpoint:handle(), barrel_p2p_endpoint:ensure_client('m@localhost'))
    end).

%%%===================================================================
%%% The acceptor
%%%===================================================================

an_acceptor_is_kept_for_the_next_endpoint_test() ->
    with_processes([{listen_port, 0}], fun(_) ->
        Acceptor = spawn(fun() -> receive stop -> ok end end),
        ?assertEqual({error, closed}, barrel_p2p_endpoint:acceptor(Acceptor)),
        {ok, _} = barrel_p2p_endpoint:open(member("m")),
        ?assertEqual(ok, barrel_p2p_endpoint:acceptor(Acceptor)),
        %% The exit of the acceptor is harmless.
        Acceptor ! stop,
        ?assertMatch({ok, _}, barrel_p2p_endpoint:open(member("m")))
    end).

%%%===================================================================
%%% Internal
%%%===================================================================

member(Name) ->
    #{name => list_to_atom(Name), host => "localhost", mode => member}.

with_processes(Env, Fun) ->
    ok = barrel_p2p_native:ensure_loaded(),
    Unique = lists:concat(["barrel_p2p_endpoint_", os:getpid(), "_", erlang:unique_integer([positive])]),
    Dir = filename:join(os:getenv("TMPDIR", "/tmp"), Unique),
    All =
        [
            {discovery_dir, filename:join(Dir, "discovery")},
            {auth_key_dir, filename:join(Dir, "keys")},
            {quic_cert_dir, filename:join(Dir, "quic")}
        ] ++ Env,
    [ok = application:set_env(barrel_p2p, Key, Value) || {Key, Value} <- maps:to_list(maps:from_list(All)), Value =/= unset],
    {ok, Sup} = barrel_p2p_dist_sup:start_link(),
    unlink(Sup),
    try
        Fun(Dir)
    after
        Monitor = erlang:monitor(process, Sup),
        exit(Sup, shutdown),
        receive
            {'DOWN', Monitor, process, Sup, _} -> ok
        end,
        [application:unset_env(barrel_p2p, Key) || {Key, _} <- All],
        _ = file:del_dir_r(Dir)
    end.

start_vm(Dir) ->
    Path = filename:absname(filename:dirname(code:which(barrel_p2p_nif))),
    {ok, Vm, Node} = peer:start_link(test_vm:options(#{
        args => ["-pa", Path, "-barrel_p2p", "discovery_dir", "\"" ++ filename:join(Dir, "discovery") ++ "\""]
    })),
    ok = test_vm:call(Vm, application, load, [barrel_p2p]),
    ok = test_vm:call(Vm, barrel_p2p_native, ensure_loaded, []),
    {ok, Vm, Node}.

%% Polls a condition every 5 ms, for at most 20 seconds.
await(Condition) ->
    await(Condition, erlang:monotonic_time(millisecond) + 20000).

await(Condition, Deadline) ->
    case Condition() of
        true ->
            ok;
        false ->
            erlang:monotonic_time(millisecond) < Deadline orelse error(deadline),
            _ = erlang:send_after(5, self(), poll),
            receive
                poll -> await(Condition, Deadline)
            end
    end.
