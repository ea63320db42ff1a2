%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Tests a failed boot, and waiting without the application. `ct/cluster/membership_SUITE' tests running nodes.
-module(barrel_p2p_test_node_tests).

-include_lib("eunit/include/eunit.hrl").

a_vm_that_does_not_boot_is_an_error_test_() ->
    {timeout, 60, fun() ->
        Dir = filename:join(os:getenv("TMPDIR", "/tmp"), "test_node_" ++ os:getpid()),
        ok = filelib:ensure_dir(filename:join(Dir, "x")),
        Keeper = barrel_p2p_test_node:start(#{
            node => 'x@127.0.0.1',
            dir => Dir,
            discovery_dir => Dir,
            cookie => "c",
            carrier => barrel_p2p,
            kernel => [],
            %% An unknown key.
            env => [{listen_prot, 0}],
            args => [],
            boot_ms => 60000
        }),
        ?assertMatch({error, _}, barrel_p2p_test_node:await_up(Keeper)),
        ok = file:del_dir_r(Dir)
    end}.

a_condition_is_polled_while_the_application_is_down_test() ->
    ?assertEqual(undefined, whereis(barrel_p2p_events)),
    Calls = atomics:new(1, []),
    ?assertEqual(ok, barrel_p2p_test_node:await(fun() -> atomics:add_get(Calls, 1, 1) =:= 2 end, infinity)),
    ?assertEqual({error, {timeout, false}}, barrel_p2p_test_node:await(fun() -> false end, 0)).
