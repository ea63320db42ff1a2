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
