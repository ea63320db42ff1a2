%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Tests key rotation while the node is down, as in a script.
-module(barrel_p2p_rotate_tests).

-include_lib("eunit/include/eunit.hrl").

a_key_is_replaced_and_backed_up_test() ->
    with_dir(fun(Dir) ->
        {Old, Secret} = barrel_p2p_dist_auth:generate_keypair(),
        ok = barrel_p2p_dist_auth:save_keypair(Dir, Old, Secret),
        {ok, Rotated} = barrel_p2p_rotate:rotate_identity(#{key_dir => Dir}),
        #{public_key := New, key_file := File, backup_dir := Backup, restart_required := false} = Rotated,
        ?assertMatch({ok, New, _}, barrel_p2p_dist_auth:load_keypair(Dir)),
        ?assertEqual({ok, Old, Secret}, barrel_p2p_dist_auth:load_keypair(Backup)),
        ?assertEqual(filename:join(list_to_binary(Dir), "node.key"), File)
    end).

a_missing_key_or_certificate_is_not_rotated_test() ->
    with_dir(fun(Dir) ->
        ?assertMatch({error, {not_found, _}}, barrel_p2p_rotate:rotate_identity(#{key_dir => Dir})),
        ?assertMatch({error, {not_found, _}}, barrel_p2p_rotate:rotate_cert(#{cert_dir => Dir})),
        ?assertNot(filelib:is_file(Dir))
    end).

an_unknown_option_raises_badarg_test() ->
    ?assertError(badarg, barrel_p2p_rotate:rotate_identity(#{dir => "x"})).

%%%===================================================================
%%% Internal
%%%===================================================================

with_dir(Fun) ->
    ok = barrel_p2p_native:ensure_loaded(),
    Name = lists:concat(["barrel_p2p_rotate_", os:getpid(), "_", erlang:unique_integer([positive])]),
    Dir = filename:join(os:getenv("TMPDIR", "/tmp"), Name),
    try
        Fun(Dir)
    after
        file:del_dir_r(Dir)
    end.
