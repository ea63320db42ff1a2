%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Membership of one node with an endpoint of its own, and with nobody else there.
-module(barrel_p2p_gossip_tests).

-include_lib("eunit/include/eunit.hrl").

-define(NAME, 'store_test@localhost').
-define(CONTACT, 'nobody@localhost').
-define(WAIT_MS, 10000).

a_configured_contact_is_joined_in_each_life_of_the_gossip_test_() ->
    {timeout, 60, fun() ->
        with_member([{contact_nodes, [?CONTACT]}], fun() ->
            ?assertMatch({join_failed, ?CONTACT, _}, event()),
            begin_anew(),
            ?assertMatch({join_failed, ?CONTACT, _}, event())
        end)
    end}.

who_has_left_joins_nobody_in_the_next_life_of_the_gossip_test_() ->
    {timeout, 60, fun() ->
        with_member([{contact_nodes, [?CONTACT]}, {contact_retry_ms, 60000}], fun() ->
            ?assertMatch({join_failed, ?CONTACT, _}, event()),
            ok = barrel_p2p:leave(),
            ?assertEqual(left, event()),
            begin_anew(),
            ?assertEqual(left, event()),
            ok = barrel_p2p_gossip:join(?CONTACT),
            ?assertMatch({join_failed, ?CONTACT, _}, event()),
            begin_anew(),
            ?assertMatch({join_failed, ?CONTACT, _}, event())
        end)
    end}.

a_node_says_that_it_is_where_it_is_bound_test_() ->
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

%% What was written without a name is there when the node has one.
a_node_that_gets_a_name_has_the_file_that_it_had_without_one_test_() ->
    {timeout, 60, fun() ->
        with_processes([{replicated_maps, [{kept, #{persist => true}}]}], fun() ->
            await(fun() -> barrel_p2p:map_put(kept, key, value) =:= ok end),
            {ok, _} = barrel_p2p_endpoint:open(member()),
            await(fun() -> is_member() end),
            ?assertEqual(ok, barrel_p2p:map_put(kept, other, value)),
            ?assertEqual([{key, value}, {other, value}], lists:sort(barrel_p2p:map_to_list(kept)))
        end)
    end}.

%% It is on its way to the store when the gossip becomes another one, without maps.
a_write_that_meets_a_new_gossip_is_done_test_() ->
    {timeout, 60, fun() ->
        with_member([{replicated_maps, [{met, #{}}]}], fun() ->
            await(fun() -> barrel_p2p:map_put(met, key, 1) =:= ok end),
            {ok, #{pid := Map}} = barrel_p2p_map_sup:find(met),
            ok = sys:suspend(barrel_p2p_gossip),
            {ok, _} = barrel_p2p_endpoint:open(member()),
            Key = barrel_p2p_term:encode(key),
            Put = gen_server:send_request(Map, {put, Key, barrel_p2p_term:encode(2)}),
            Remove = gen_server:send_request(Map, {remove, barrel_p2p_term:encode(other)}),
            _ = sys:get_state(Map),
            ok = sys:resume(barrel_p2p_gossip),
            ?assertEqual([{reply, ok}, {reply, ok}], [gen_server:receive_response(Asked, ?WAIT_MS) || Asked <- [Put, Remove]]),
            ?assertEqual({ok, 2}, barrel_p2p:map_get(met, key))
        end)
    end}.

%% After a restart nobody has started it, and nobody means to.
what_the_disk_has_of_a_map_is_deleted_without_starting_it_test_() ->
    {timeout, 60, fun() ->
        with_member([], fun() ->
            await(fun() -> element(1, barrel_p2p:new_map(old, #{persist => true})) =:= ok end),
            ok = barrel_p2p:map_put(old, key, value),
            MapSup = whereis(barrel_p2p_map_sup),
            exit(MapSup, kill),
            await(fun() -> not lists:member(whereis(barrel_p2p_map_sup), [MapSup, undefined]) end),
            await(fun() -> whereis(barrel_p2p_gossip) =/= undefined andalso is_member() end),
            ?assertEqual(ok, barrel_p2p:delete_map(old)),
            {ok, _} = barrel_p2p:new_map(old, #{persist => true}),
            %% answered behind what the disk had
            ok = barrel_p2p:map_put(old, other, value),
            ?assertEqual([{other, value}], barrel_p2p:map_to_list(old))
        end)
    end}.

%% It reads that it is far behind when it has been told to close.
a_map_that_is_being_deleted_is_not_opened_again_test_() ->
    {timeout, 60, fun() ->
        with_member([], fun() ->
            await(fun() -> element(1, barrel_p2p:new_map(old)) =:= ok end),
            {ok, #{pid := Map}} = barrel_p2p_map_sup:find(old),
            Id = barrel_p2p_nif:map_id(<<"old">>),
            ok = sys:suspend(Map),
            Close = gen_server:send_request(Map, close),
            Map ! {told, {map_behind, Id}},
            ok = sys:resume(Map),
            ?assertEqual({reply, ok}, gen_server:receive_response(Close, ?WAIT_MS)),
            _ = sys:get_state(Map),
            Key = barrel_p2p_term:encode(key),
            Put = fun(Handle, Number) -> barrel_p2p_nif:map_put(Handle, Number, Id, Key, Key) end,
            ?assertEqual({error, no_such_map}, barrel_p2p_gossip:write(Put))
        end)
    end}.

%% Whoever starts it again hears why it takes no writes, and does not delete it by that.
a_map_outlives_a_disk_that_is_out_of_order_test_() ->
    {timeout, 60, fun() ->
        with_member([], fun() ->
            Options = #{persist => true},
            await(fun() -> element(1, barrel_p2p:new_map(kept, Options)) =:= ok end),
            ok = barrel_p2p:map_put(kept, key, value),
            {ok, Dir} = application:get_env(barrel_p2p, barrel_p2p_map_data_dir),
            File = Dir ++ ".file",
            ok = file:write_file(File, <<>>),
            ok = application:set_env(barrel_p2p, barrel_p2p_map_data_dir, File),
            begin_anew(),
            await(fun() -> is_disk_error(barrel_p2p:map_put(kept, other, value)) end),
            ?assertMatch({ok, _}, barrel_p2p:new_map(kept, Options)),
            ?assertEqual({ok, value}, barrel_p2p:map_get(kept, key)),
            ok = application:set_env(barrel_p2p, barrel_p2p_map_data_dir, Dir),
            begin_anew(),
            await(fun() -> barrel_p2p:map_put(kept, other, value) =:= ok end),
            ?assertEqual([{key, value}, {other, value}], lists:sort(barrel_p2p:map_to_list(kept)))
        end)
    end}.

is_disk_error({error, {disk, _}}) -> true;
is_disk_error(_) -> false.

%%%===================================================================
%%% Internal
%%%===================================================================

%% With another endpoint; after a panic of the gossip the same is done.
begin_anew() ->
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

%% Its gossip has the endpoint.
is_member() ->
    {ok, Handle} = barrel_p2p_endpoint:handle(),
    lists:member(Handle, tuple_to_list(sys:get_state(barrel_p2p_gossip, infinity))).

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
    Unique = lists:concat(["barrel_p2p_store_", os:getpid(), "_", erlang:unique_integer([positive])]),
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
        [finish(Pid) || Pid <- [Sup, Carrier]],
        [application:unset_env(barrel_p2p, Key) || {Key, _} <- All],
        _ = file:del_dir_r(Dir),
        forget_events()
    end.

finish(Pid) ->
    Monitor = erlang:monitor(process, Pid),
    exit(Pid, shutdown),
    receive
        {'DOWN', Monitor, process, Pid, _} -> ok
    end.

forget_events() ->
    receive
        {barrel_p2p_event, _} -> forget_events()
    after 0 -> ok
    end.
