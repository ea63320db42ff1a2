%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The file of a backup of a Raft group.
-module(barrel_p2p_raft_backup_tests).

-include_lib("eunit/include/eunit.hrl").
-include_lib("kernel/include/file.hrl").

-import(barrel_p2p_raft_backup, [write/2]).

a_backup_is_read_as_it_was_written_test() ->
    Check = fun(Content) ->
        with_backup(Content, fun(File) -> ?assert({ok, Content} =:= read(File)) end)
    end,
    Claims = [{claim, carts, {cart, undefined}, [rooms]}],
    lists:foreach(Check, [content(#{}), small(), large(), (small())#{claims := Claims}]).

a_backup_is_private_and_replaces_no_file_test() ->
    with_backup(small(), fun(File) ->
        {ok, #file_info{mode = Mode}} = file:read_file_info(File),
        ?assertEqual(8#600, Mode band 8#777),
        ?assertMatch({error, {file, File, _}}, write(File, content(#{}))),
        ?assertEqual({ok, small()}, read(File))
    end).

the_backup_of_another_group_is_refused_test() ->
    with_backup(small(), fun(File) ->
        ?assertEqual({error, {file, File, {other_group, shop}}}, barrel_p2p_raft_backup:read(bank, File))
    end).

every_cut_and_every_changed_byte_is_refused_test() ->
    with_backup(small(), fun(File) ->
        {ok, Whole} = file:read_file(File),
        Damage = fun(Offset) ->
            <<Head:Offset/binary, Byte, Tail/binary>> = Whole,
            [refusal(File, Head), refusal(File, [Head, Byte bxor 1, Tail])]
        end,
        Causes = lists:flatmap(Damage, lists:seq(0, byte_size(Whole) - 1)),
        ?assertEqual([not_a_backup, damaged], lists:uniq(Causes)),
        ?assertEqual(damaged, refusal(File, [Whole, 0]))
    end).

a_missing_or_zeroed_frame_is_refused_test() ->
    with_backup(large(), fun(File) ->
        {ok, Whole} = file:read_file(File),
        [Header, <<Size:32, _:32, _:Size/binary, Rest/binary>>] = binary:split(Whole, <<"\n">>),
        ?assertEqual(damaged, refusal(File, [Header, $\n, Rest])),
        ?assertEqual(damaged, refusal(File, [Header, $\n, <<0:(Size + 8)/unit:8>>, Rest]))
    end).

%% Users keep such files, so this test spells the format out.
the_first_format_stays_readable_test() ->
    Rows = [{<<"key">>, {2, 1, <<"state">>}}],
    #{group := Group} = Content = content(#{carts => maps:from_list(Rows)}),
    Terms = [term_to_binary({rows, carts, Rows}), term_to_binary({complete, shop, Group, 1})],
    Frames = [[<<(byte_size(Term)):32, (erlang:crc32(Term)):32>>, Term] || Term <- Terms],
    with_backup(small(), fun(File) ->
        ok = file:write_file(File, ["barrel_p2p raft backup 1\n", Frames]),
        ?assertEqual({ok, Content}, read(File))
    end).

a_batch_fits_an_entry_of_the_log_test() ->
    Batches = barrel_p2p_raft_backup:to_batches(map_get(tables, large())),
    ?assertEqual(200, lists:sum([length(Rows) || {carts, Rows} <- Batches])),
    ?assert(lists:max(lists:map(fun erlang:external_size/1, Batches)) < 1 bsl 20).

%%%===================================================================
%%% Internal
%%%===================================================================

read(File) ->
    barrel_p2p_raft_backup:read(shop, File).

small() ->
    content(#{carts => rows(2, 3), {rooms, <<"eu">>} => rows(1, 0)}).

large() ->
    content(#{carts => rows(200, 10000)}).

rows(Count, Bytes) ->
    maps:from_list([{<<N>>, {N + 1, N, binary:copy(<<N>>, Bytes)}} || N <- lists:seq(1, Count)]).

content(Tables) ->
    #{name => shop, group => [[{barrel_p2p_raft_1, a@host}]], tables => Tables, claims => []}.

refusal(File, Bytes) ->
    ok = file:delete(File),
    ok = file:write_file(File, Bytes),
    {error, {file, File, Cause}} = read(File),
    Cause.

with_backup(Content, Test) ->
    Dir = string:trim(test_os:command(["mktemp", "-d"])),
    File = filename:join(Dir, "backup"),
    try
        ok = write(File, Content),
        Test(File)
    after
        file:del_dir_r(Dir)
    end.
