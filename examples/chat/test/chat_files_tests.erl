%%% SPDX-License-Identifier: Apache-2.0
-module(chat_files_tests).
-include_lib("eunit/include/eunit.hrl").

a_received_name_is_one_plain_file_name_test_() ->
    Cases = [
        {<<"notes-1.txt">>, "notes-1.txt"},
        {<<"../../keys/node.key">>, "keys_node.key"},
        {<<"/etc/passwd">>, "etc_passwd"},
        {<<"..">>, "file"},
        {<<>>, "file"},
        {<<".partial-1">>, "partial-1"},
        {<<"-rf">>, "rf"},
        {<<"a\e[2J", 0, 255, "\n">>, "a_2J_"},
        {<<(binary:copy(<<"x">>, 500))/binary, ".txt">>, lists:duplicate(96, $x) ++ ".txt"}
    ],
    [?_assertEqual(Safe, chat_files:safe_name(Name)) || {Name, Safe} <- Cases].
