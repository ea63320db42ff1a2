%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Tests when idle channels may be closed, and the replies to close requests. `ct/carrier/idle_SUITE' tests real channels.
-module(barrel_p2p_dist_gc_tests).

-include_lib("eunit/include/eunit.hrl").

a_full_mesh_manual_connects_or_not_listening_disable_closing_test() ->
    Good = #{connect_all => false, dist_auto_connect => undefined, listens => true},
    ?assert(barrel_p2p_dist_gc:is_allowed(Good)),
    ?assertNot(barrel_p2p_dist_gc:is_allowed(Good#{connect_all := true})),
    ?assertNot(barrel_p2p_dist_gc:is_allowed(Good#{dist_auto_connect := never})),
    ?assertNot(barrel_p2p_dist_gc:is_allowed(Good#{dist_auto_connect := once})),
    ?assertNot(barrel_p2p_dist_gc:is_allowed(Good#{listens := false})).

without_the_server_every_channel_is_in_use_test() ->
    undefined = whereis(barrel_p2p_dist_gc),
    ok = barrel_p2p_dist_gc:request_check(self(), 'a@h', 7),
    ?assertEqual(in_use, await_checked(7)).

a_sweep_returns_and_an_unknown_channel_is_in_use_test() ->
    {ok, Pid} = barrel_p2p_dist_gc:start_link(),
    ?assertEqual(ok, barrel_p2p_dist_gc:sweep_now()),
    ok = barrel_p2p_dist_gc:request_check(self(), 'a@h', 8),
    ?assertEqual(in_use, await_checked(8)),
    ?assertEqual(ok, gen_server:stop(Pid)).

await_checked(N) ->
    receive
        {idle, {checked, N, Usage}} -> Usage
    end.
