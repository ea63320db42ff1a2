%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The commands of the replicated machine, without `ra'.
-module(barrel_p2p_raft_machine_tests).

-include_lib("eunit/include/eunit.hrl").

-define(KEY, <<"key">>).
-define(LOAD, {load, carts, ?KEY}).
-define(CONFLICT, {error, conflict}).
-define(MIB, (1 bsl 20)).

a_write_needs_the_current_version_test() ->
    expect([
        {?LOAD, not_found},
        {save(7, 1), ?CONFLICT},
        {save(undefined, 1), ok},
        {save(undefined, 2), ?CONFLICT},
        {save(1, 3), ok},
        {save(1, 4), ?CONFLICT},
        {delete(1), ?CONFLICT},
        {?LOAD, {ok, <<3>>, 3}},
        {delete(3), ok},
        {{delete, carts, ?KEY, 3, 6}, ?CONFLICT},
        {save(3, 5), ?CONFLICT},
        {?LOAD, not_found}
    ]).

a_repeated_write_succeeds_test() ->
    expect([
        {save(undefined, 1), ok},
        {save(undefined, 1), ok},
        {save(1, 2), ok},
        {save(1, 2), ok},
        {delete(2), ok},
        {delete(2), ok}
    ]).

a_late_copy_of_any_write_changes_nothing_test() ->
    Writes = [save(undefined, 1), save(1, 2), delete(2), save(undefined, 3), save(3, 4), delete(4)],
    Histories = [lists:sublist(Writes, Length) || Length <- lists:seq(1, length(Writes))],
    [?assertEqual(tables(Done), tables(Done ++ [Late]), Late) || Done <- Histories, Late <- Done].

the_memory_of_deletions_is_long_and_bounded_test() ->
    Cycles = fun(Count) ->
        lists:append([[save(undefined, N), delete(N)] || N <- lists:seq(1, Count)])
    end,
    ?assertEqual(#{}, tables(Cycles(40000) ++ [save(undefined, 20000)])),
    ?assert(erlang:external_size(run(Cycles(100000))) < 600000).

a_command_of_another_term_is_not_applied_test() ->
    Meta = #{index => 1, term => 2},
    {State, Reply, _} = barrel_p2p_raft_machine:apply(Meta, {1, save(undefined, 1)}, run([])),
    ?assertEqual({other_term, #{}}, {Reply, barrel_p2p_raft_machine:tables(State)}).

kinds_are_kept_apart_test() ->
    expect([
        {save(undefined, 1), ok},
        {{save, rooms, ?KEY, undefined, 2, <<"room">>}, ok},
        {{drop, carts}, ok},
        {?LOAD, not_found},
        {{load, rooms, ?KEY}, {ok, <<"room">>, 2}}
    ]).

an_imported_row_keeps_its_version_test() ->
    #{carts := Rows} = tables([save(undefined, 1), save(1, 2)]),
    expect([{{import, carts, maps:to_list(Rows)}, ok}, {?LOAD, {ok, <<2>>, 2}}, {save(2, 3), ok}]).

the_overview_has_sizes_and_no_states_test() ->
    Overview = fun(Commands) -> barrel_p2p_raft_machine:overview(run(Commands)) end,
    #{bytes := Small} = Overview([save(undefined, 1)]),
    Grown = [save(undefined, 1), {save, carts, ?KEY, 1, 2, <<0:101/unit:8>>}],
    ?assertEqual(#{entities => #{carts => 1}, bytes => Small + 100}, Overview(Grown)),
    Empty = #{entities => #{}, bytes => 0},
    [?assertEqual(Empty, Overview(Grown ++ [Removal])) || Removal <- [delete(2), {drop, carts}]].

a_snapshot_is_due_when_the_log_outgrows_the_rows_test() ->
    Large = <<0:?MIB/unit:8>>,
    Refused = lists:duplicate(40, {save, carts, ?KEY, 7, 8, Large}),
    ?assertEqual(10, count_snapshots(Refused, run([]))),
    Filled = run([{import, rooms, [{<<N>>, {N, N, Large}} || N <- lists:seq(1, 20)]}]),
    ?assertEqual(2, count_snapshots(Refused, Filled)),
    ?assertEqual(1, count_snapshots(lists:duplicate(30000, ?LOAD), run([]))).

every_version_has_a_module_and_unknown_entries_do_no_harm_test() ->
    Versions = lists:seq(0, barrel_p2p_raft_machine:version()),
    [{module, _} = code:ensure_loaded(barrel_p2p_raft_machine:which_module(V)) || V <- Versions],
    State = run([save(undefined, 1)]),
    Meta = #{index => 2, term => 1},
    ?assertEqual({State, ok, []}, barrel_p2p_raft_machine:apply(Meta, {machine_version, 0, 1}, State)),
    expect([{{rename, carts, baskets}, {error, unknown_command}}, {barrier, {ok, 9}}]).

%% After a restart, the log names processes of the former VM.
a_command_of_a_batch_gets_no_reply_if_its_process_has_ended_test() ->
    Reply = fun(Pid) ->
        Meta = #{index => 2, term => 1, reply_mode => {notify, 1, Pid}},
        element(2, barrel_p2p_raft_machine:apply(Meta, {1, save(undefined, 1)}, run([])))
    end,
    {Ended, Monitor} = spawn_monitor(fun() -> ok end),
    receive
        {'DOWN', Monitor, process, _, _} -> ?assertEqual([ok, '$ra_no_reply'], [Reply(self()), Reply(Ended)])
    end.

%%%===================================================================
%%% Internal
%%%===================================================================

save(Expected, Version) ->
    {save, carts, ?KEY, Expected, Version, <<Version>>}.

delete(Expected) ->
    {delete, carts, ?KEY, Expected, 1000000 + Expected}.

expect(Steps) ->
    Check = fun({Command, Expected}, State) ->
        {Next, Reply, _Effects} = step(Command, State),
        ?assertEqual({Command, Expected}, {Command, Reply}),
        Next
    end,
    lists:foldl(Check, run([]), Steps).

tables(Commands) ->
    barrel_p2p_raft_machine:tables(run(Commands)).

run(Commands) ->
    Step = fun(Command, State) -> element(1, step(Command, State)) end,
    lists:foldl(Step, barrel_p2p_raft_machine:init(#{}), Commands).

%% A snapshot must equal the state, or a server that starts from it would differ from the others.
count_snapshots([], _State) ->
    0;
count_snapshots([Command | Commands], State) ->
    case step(Command, State) of
        {Next, _, []} -> count_snapshots(Commands, Next);
        {Next, _, [{release_cursor, 9, Next}]} -> 1 + count_snapshots(Commands, Next)
    end.

step(Command, State) ->
    barrel_p2p_raft_machine:apply(#{index => 9, term => 1}, {1, Command}, State).
