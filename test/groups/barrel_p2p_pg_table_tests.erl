%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The tables of a scope, without its process. The test is the writer.
-module(barrel_p2p_pg_table_tests).

-include_lib("eunit/include/eunit.hrl").

-define(TABLE, barrel_p2p_pg_table).

table_test_() ->
    Cases = [
        fun random_changes_give_the_members_of_a_list_and_leave_no_rows/0,
        fun a_group_that_has_shrunk_has_few_chunks/0,
        fun a_reader_finds_each_lasting_member_once_while_others_change/0,
        fun a_chain_has_no_members_when_its_tables_are_gone/0
    ],
    [{spawn, {timeout, 120, Case}} || Case <- Cases].

%% The sizes are around those of one chunk, and far above. A process has many memberships.
random_changes_give_the_members_of_a_list_and_leave_no_rows() ->
    Writer = create(random),
    Pids = remote_pids(40),
    Resize = fun(Size, Members) -> resize(Writer, Size, Pids, Members) end,
    lists:foreach(
        fun(_) -> [] = lists:foldl(Resize, [], [15, 17, 3, 0, 16, 600, 40, 300, 1, 100, 0]) end,
        lists:seq(1, 10)
    ),
    ?assertEqual(0, count_rows()).

resize(_Writer, Size, _Pids, Members) when length(Members) =:= Size ->
    Members;
resize(Writer, Size, Pids, Members) ->
    Count = rand:uniform(min(20, abs(Size - length(Members)))),
    Extra = rand:uniform(3) - 1,
    {Joins, Leaves} =
        case Size > length(Members) of
            true -> {Count + Extra, Extra};
            false -> {Extra, Count + Extra}
        end,
    Joined = [lists:nth(rand:uniform(length(Pids)), Pids) || _ <- lists:seq(1, Joins)],
    {Left, Kept} = lists:split(Leaves, shuffle(Joined ++ Members)),
    _ = ?TABLE:apply_changes(Writer, remote, changes(join, Joined) ++ changes(leave, Left)),
    ?assertEqual(lists:sort(Kept), lists:sort(?TABLE:members(random, g))),
    resize(Writer, Size, Pids, Kept).

%% A read needs a lookup for each chunk.
a_group_that_has_shrunk_has_few_chunks() ->
    Writer = create(shrunk),
    Pids = remote_pids(10000),
    _ = ?TABLE:apply_changes(Writer, remote, changes(join, Pids)),
    {Kept, Left} = lists:split(500, shuffle(Pids)),
    apply_each(Writer, changes(leave, Left)),
    ?assertEqual(lists:sort(Kept), lists:sort(?TABLE:members(shrunk, g))),
    %% the index has a row for each member
    Chunks = count_rows() - length(Kept),
    ?assert(Chunks =< length(Kept) div 4).

%% The lasting members are spread over the chunks, so each round of leaves merges them.
a_reader_finds_each_lasting_member_once_while_others_change() ->
    Writer = create(changing),
    Round = fun(Number) ->
        Pids = remote_pids(2000),
        {Lasting, Passing} = lists:split(Number * 4, shuffle(Pids)),
        _ = ?TABLE:apply_changes(Writer, remote, changes(join, Pids)),
        Expected = lists:sort(Lasting),
        {Reader, Monitor} = spawn_monitor(fun() -> read_until_stopped(Expected) end),
        apply_each(Writer, changes(leave, Passing) ++ changes(join, Passing) ++ changes(leave, Passing)),
        Reader ! stop,
        ?assertEqual(normal, receive {'DOWN', Monitor, process, _, Reason} -> Reason end),
        apply_each(Writer, changes(leave, Lasting))
    end,
    lists:foreach(Round, lists:seq(1, 30)).

read_until_stopped(Expected) ->
    Lasting = maps:from_keys(Expected, []),
    Found = [Pid || Pid <- ?TABLE:members(changing, g), is_map_key(Pid, Lasting)],
    ?assertEqual(Expected, lists:sort(Found)),
    receive
        stop -> ok
    after 0 -> read_until_stopped(Expected)
    end.

a_chain_has_no_members_when_its_tables_are_gone() ->
    Chain = barrel_p2p_pg_chunks:from_list(remote_pids(5), 2, barrel_p2p_pg_chunks:create()),
    ?assertEqual(remote_pids(5), lists:sort(barrel_p2p_pg_chunks:to_list(Chain))),
    lists:foreach(fun ets:delete/1, own_tables()),
    ?assertEqual([], barrel_p2p_pg_chunks:to_list(Chain)).

%%%===================================================================
%%% Internal
%%%===================================================================

create(Name) ->
    Seed = erlang:system_time(),
    io:format("seed ~b~n", [Seed]),
    _ = rand:seed(exsss, Seed),
    ?TABLE:create(Name).

remote_pids(Count) ->
    [test_groups:remote_pid(a@h, Number) || Number <- lists:seq(1, Count)].

changes(Verb, Pids) ->
    [{Verb, g, Pid} || Pid <- Pids].

apply_each(Writer, Changes) ->
    lists:foreach(fun(Change) -> ?TABLE:apply_changes(Writer, remote, [Change]) end, Changes).

own_tables() ->
    [Table || Table <- ets:all(), ets:info(Table, owner) =:= self()].

count_rows() ->
    lists:sum([ets:info(Table, size) || Table <- own_tables()]).

shuffle(List) ->
    [Element || {_, Element} <- lists:sort([{rand:uniform(), Element} || Element <- List])].
