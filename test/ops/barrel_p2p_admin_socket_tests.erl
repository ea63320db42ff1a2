%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
-module(barrel_p2p_admin_socket_tests).

-include_lib("eunit/include/eunit.hrl").
-include_lib("kernel/include/file.hrl").

only_a_private_directory_of_this_user_is_accepted_test() ->
    Good = #file_info{type = directory, uid = 7, mode = 8#40700},
    ?assertEqual(ok, barrel_p2p_admin_socket:check_permissions(Good, 7)),
    Bad = [Good#file_info{uid = 8}, Good#file_info{mode = 8#40710}, Good#file_info{type = symlink}],
    [?assertMatch({error, _}, barrel_p2p_admin_socket:check_permissions(Info, 7)) || Info <- Bad].

a_node_listens_and_is_found_however_long_the_temporary_directory_is_test_() ->
    test_vm:test(["+S", "1", "-pa", filename:dirname(code:which(?MODULE))], fun(Vm) ->
        Base = "/tmp/bp2p." ++ os:getpid() ++ ".",
        [?assertEqual({Length, ok}, {Length, test_vm:call(Vm, erlang, apply, [listen_below(Base, Length), []])}) || Length <- lists:seq(55, 80) ++ [200]]
    end).

%% The tool searches the directories of `socket_dirs/0'.
listen_below(Base, Length) ->
    Tmp = lists:flatten(string:pad(Base, Length, trailing, $x)),
    fun() ->
        ok = file:make_dir(Tmp),
        true = os:putenv("TMPDIR", Tmp),
        true = os:unsetenv("XDG_RUNTIME_DIR"),
        try
            {ok, Listen, File} = barrel_p2p_admin_socket:listen(),
            {ok, Socket} = gen_tcp:connect({local, File}, 0, []),
            ok = gen_tcp:close(Socket),
            ok = barrel_p2p_admin_socket:close(Listen, File),
            ?assertEqual(hd(barrel_p2p_config_dirs:socket_dirs()), filename:dirname(File)),
            ?assert(Length > 55 orelse string:prefix(File, Tmp) =/= nomatch)
        after
            file:del_dir_r(Tmp)
        end
    end.
