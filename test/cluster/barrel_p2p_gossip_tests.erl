%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Tests of a single node with its own endpoint and no peers.
-module(barrel_p2p_gossip_tests).

-include_lib("eunit/include/eunit.hrl").

-define(NAME, 'gossip_test@localhost').
-define(CONTACT, 'missing@localhost').
-define(WAIT_MS, 10000).

a_configured_contact_is_joined_after_each_gossip_restart_test_() ->
    {timeout, 60, fun() ->
        with_member([{contact_nodes, [?CONTACT]}], fun() ->
            ?assertMatch({join_failed, ?CONTACT, _}, event()),
            restart_gossip(),
            ?assertMatch({join_failed, ?CONTACT, _}, event())
        end)
    end}.

a_node_that_left_does_not_rejoin_after_a_gossip_restart_test_() ->
    {timeout, 60, fun() ->
        with_member([{contact_nodes, [?CONTACT]}, {contact_retry_ms, 60000}], fun() ->
            ?assertMatch({join_failed, ?CONTACT, _}, event()),
            ok = barrel_p2p:leave(),
            ?assertEqual(left, event()),
            restart_gossip(),
            ?assertEqual(left, event()),
            ok = barrel_p2p_gossip:join(?CONTACT),
            ?assertMatch({join_failed, ?CONTACT, _}, event()),
            restart_gossip(),
            ?assertMatch({join_failed, ?CONTACT, _}, event())
        end)
    end}.

a_node_announces_its_bound_address_test_() ->
    {timeout, 60, fun() ->
        ok = application:set_env(kernel, inet_dist_use_interface, {127, 0, 0, 1}),
        try
            with_member([], fun() ->
                {ok, Port} = barrel_p2p_endpoint:port(),
                ?assertEqual([{{127, 0, 0, 1}, Port}], barrel_p2p_addresses:announced())
            end)
        after
            application:unset_env(kernel, inet_dist_use_interface)
        end
    end}.

%% Entries written while the node had no name are still there once it has one.
a_node_keeps_its_map_file_when_it_gets_a_name_test_() ->
    {timeout, 60, fun() ->
        with_processes([{replicated_maps, [{kept, #{persist => true}}]}], fun() ->
            await(fun() -> barrel_p2p:map_put(kept, key, value) =:= ok end),
            {ok, _} = barrel_p2p_endpoint:open(member()),
            await(fun() -> is_member() end),
            ?assertEqual(ok, barrel_p2p:map_put(kept, other, value)),
            ?assertEqual([{key, value}, {other, value}], lists:sort(barrel_p2p:map_to_list(kept)))
        end)
    end}.

%% The gossip node without a name is still running, and would lose the write.
a_put_after_the_node_has_got_its_name_reaches_the_new_gossip_node_test_() ->
    {timeout, 60, fun() ->
        with_processes([{replicated_maps, [{met, #{}}]}], fun() ->
            ok = barrel_p2p_map:await(met, ?WAIT_MS),
            {ok, #{pid := Map}} = barrel_p2p_map_sup:find(met),
            ok = sys:suspend(barrel_p2p_gossip),
            {ok, _} = barrel_p2p_endpoint:open(member()),
            Put = gen_server:send_request(Map, {put, barrel_p2p_term:encode(key), barrel_p2p_term:encode(1)}),
            _ = sys:get_state(Map),
            ok = sys:resume(barrel_p2p_gossip),
            ?assertEqual({reply, ok}, gen_server:receive_response(Put, ?WAIT_MS)),
            await(fun() -> is_member() end),
            ?assertMatch([_], barrel_p2p_map_mark:select(met, barrel_p2p_map_mark:new()))
        end)
    end}.

%% The write is queued in barrel_p2p_gossip when a new gossip node without open maps starts.
a_write_during_a_gossip_restart_succeeds_test_() ->
    {timeout, 60, fun() ->
        with_member([{replicated_maps, [{met, #{}}]}], fun() ->
            await(fun() -> barrel_p2p:map_put(met, key, 1) =:= ok end),
            {ok, #{pid := Map}} = barrel_p2p_map_sup:find(met),
            ok = sys:suspend(barrel_p2p_gossip),
            {ok, _} = barrel_p2p_endpoint:open(member()),
            Key = barrel_p2p_term:encode(key),
            Put = gen_server:send_request(Map, {put, Key, barrel_p2p_term:encode(2)}),
            Remove = gen_server:send_request(Map, {remove, barrel_p2p_term:encode(other), if_present}),
            _ = sys:get_state(Map),
            ok = sys:resume(barrel_p2p_gossip),
            ?assertEqual([{reply, ok}, {reply, ok}], [gen_server:receive_response(Request, ?WAIT_MS) || Request <- [Put, Remove]]),
            ?assertEqual({ok, 2}, barrel_p2p:map_get(met, key))
        end)
    end}.

%% After a restart, deleting a map must not require opening it first.
a_map_that_is_not_open_is_deleted_from_the_disk_test_() ->
    {timeout, 60, fun() ->
        with_member([], fun() ->
            await(fun() -> element(1, barrel_p2p:new_map(old, #{persist => true})) =:= ok end),
            ok = barrel_p2p:map_put(old, key, value),
            stop_process(whereis(barrel_p2p_sup)),
            {ok, Sup} = barrel_p2p_sup:start_link(),
            unlink(Sup),
            await(fun() -> is_member() end),
            ?assertEqual([], barrel_p2p_map_sup:names()),
            ?assertEqual(ok, barrel_p2p:delete_map(old)),
            {ok, _} = barrel_p2p:new_map(old, #{persist => true}),
            %% the reply comes after the entries from the disk
            ok = barrel_p2p:map_put(old, other, value),
            ?assertEqual([{other, value}], barrel_p2p:map_to_list(old))
        end)
    end}.

%% The map's process handles `map_behind' after the request to close.
a_map_that_is_being_deleted_is_not_opened_again_test_() ->
    {timeout, 60, fun() ->
        with_member([], fun() ->
            await(fun() -> element(1, barrel_p2p:new_map(old)) =:= ok end),
            {ok, #{pid := Map}} = barrel_p2p_map_sup:find(old),
            Id = barrel_p2p_nif:map_id(<<"old">>),
            ok = sys:suspend(Map),
            Close = gen_server:send_request(Map, close),
            Map ! {gossip_event, {map_behind, Id}},
            ok = sys:resume(Map),
            ?assertEqual({reply, ok}, gen_server:receive_response(Close, ?WAIT_MS)),
            _ = sys:get_state(Map),
            Key = barrel_p2p_term:encode(key),
            Put = fun(Handle, Number) -> barrel_p2p_nif:map_put(Handle, Number, Id, Key, Key) end,
            ?assertEqual({error, no_such_map}, barrel_p2p_gossip:write(Put))
        end)
    end}.

%% Writes report the disk error, and opening the map again does not delete it.
a_map_survives_a_disk_failure_test_() ->
    {timeout, 60, fun() ->
        with_member([], fun() ->
            Options = #{persist => true},
            await(fun() -> element(1, barrel_p2p:new_map(kept, Options)) =:= ok end),
            ok = barrel_p2p:map_put(kept, key, value),
            {ok, Dir} = application:get_env(barrel_p2p, barrel_p2p_map_data_dir),
            File = Dir ++ ".file",
            ok = file:write_file(File, <<>>),
            ok = application:set_env(barrel_p2p, barrel_p2p_map_data_dir, File),
            restart_gossip(),
            await(fun() -> is_disk_error(barrel_p2p:map_put(kept, other, value)) end),
            ?assertMatch({ok, _}, barrel_p2p:new_map(kept, Options)),
            ?assertEqual({ok, value}, barrel_p2p:map_get(kept, key)),
            ok = application:set_env(barrel_p2p, barrel_p2p_map_data_dir, Dir),
            restart_gossip(),
            await(fun() -> barrel_p2p:map_put(kept, other, value) =:= ok end),
            ?assertEqual([{key, value}, {other, value}], lists:sort(barrel_p2p:map_to_list(kept)))
        end)
    end}.

is_disk_error({error, {disk, _}}) -> true;
is_disk_error(_) -> false.

%%%===================================================================
%%% Internal
%%%===================================================================

%% Opens a new endpoint, which restarts the gossip node as a panic would.
restart_gossip() ->
    ok = barrel_p2p_endpoint:renew().

event() ->
    receive
        {barrel_p2p_event, Event} -> Event
    after ?WAIT_MS -> error(no_event)
    end.

with_member(Env, Fun) ->
    with_processes(Env, fun() ->
        {ok, _} = barrel_p2p_endpoint:open(member()),
        Fun()
    end).

member() ->
    #{name => ?NAME, host => "localhost", mode => member}.

%% Whether the gossip node runs on the endpoint.
is_member() ->
    {ok, Handle} = barrel_p2p_endpoint:handle(),
    test_state:gossip_handle() =:= Handle.

await(Condition) ->
    true = poll(Condition, erlang:monotonic_time(millisecond) + ?WAIT_MS).

poll(Condition, Deadline) ->
    case {Condition(), erlang:monotonic_time(millisecond)} of
        {true, _} ->
            true;
        {false, Now} when Now < Deadline ->
            receive
            after 10 -> poll(Condition, Deadline)
            end;
        _ ->
            false
    end.

with_processes(Env, Fun) ->
    ok = barrel_p2p_native:ensure_loaded(),
    Unique = lists:concat(["barrel_p2p_gossip_", os:getpid(), "_", erlang:unique_integer([positive])]),
    Dir = filename:join(os:getenv("TMPDIR", "/tmp"), Unique),
    Dirs = [discovery_dir, auth_key_dir, quic_cert_dir, barrel_p2p_map_data_dir],
    All = [{Key, filename:join(Dir, Key)} || Key <- Dirs] ++ [{listen_port, 0}, {cluster_secret, <<"a secret for tests">>}] ++ Env,
    [ok = application:set_env(barrel_p2p, Key, Value) || {Key, Value} <- All],
    {ok, Carrier} = barrel_p2p_dist_sup:start_link(),
    {ok, Sup} = barrel_p2p_sup:start_link(),
    [unlink(Pid) || Pid <- [Carrier, Sup]],
    ok = barrel_p2p:subscribe(),
    try
        Fun()
    after
        [stop_process(Pid) || Pid <- [whereis(barrel_p2p_sup), Carrier], is_pid(Pid)],
        [application:unset_env(barrel_p2p, Key) || {Key, _} <- All],
        _ = file:del_dir_r(Dir),
        flush_events()
    end.

stop_process(Pid) ->
    Monitor = erlang:monitor(process, Pid),
    exit(Pid, shutdown),
    receive
        {'DOWN', Monitor, process, Pid, _} -> ok
    end.

flush_events() ->
    receive
        {barrel_p2p_event, _} -> flush_events()
    after 0 -> ok
    end.
