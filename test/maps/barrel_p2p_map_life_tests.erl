%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The state machine of a map.
-module(barrel_p2p_map_life_tests).

-include_lib("eunit/include/eunit.hrl").

-define(REPLAY, [{opened, ok}, replayed, sorted]).

ready_counts_at_any_step_of_the_replay_test() ->
    lists:foreach(
        fun(Steps) ->
            {Before, After} = lists:split(Steps, ?REPLAY),
            {Effects, Life} = run([open | Before] ++ [ready | After], unreported, new()),
            ?assertEqual([open, begin_replay, finish_replay, settled], Effects),
            ?assertEqual(accept, barrel_p2p_map_life:writes(Life))
        end,
        lists:seq(0, length(?REPLAY))
    ).

writes_are_held_until_the_map_is_open_and_ready_test() ->
    ?assertEqual(hold, writes_after([open, ready])),
    ?assertEqual(hold, writes_after([open | ?REPLAY])),
    ?assertEqual(request, writes_after([open, ready, {opened, ok}])),
    ?assertEqual(hold, writes_after([open, ready | ?REPLAY] ++ [open])).

a_failed_open_refuses_writes_until_it_is_repeated_test() ->
    Failed = [open, {opened, {error, not_listening}}],
    ?assertEqual({refuse, not_listening}, writes_after(Failed)),
    ?assertEqual(accept, writes_after(Failed ++ [open, ready | ?REPLAY])).

rows_in_doubt_are_recalled_when_no_node_has_supplied_them_test() ->
    {Waited, Confirming} = run([{restarted, in_touch}, ready | ?REPLAY], unreported, new()),
    ?assertEqual([open, await_confirmation, begin_replay, settled], Waited),
    ?assertEqual(request, barrel_p2p_map_life:writes(Confirming)),
    ?assertEqual({[], Confirming}, run([{confirmed, 7}], unreported, Confirming)),
    ?assertMatch({[finish_replay, settled], _}, run([{confirmed, 1}], all_reported, Confirming)),
    ?assertMatch(
        {[settled, {recall, in_touch}, finish_replay, settled], _},
        run([{confirmed, 1}, recalled], unreported, Confirming)
    ).

rows_whose_writers_matter_are_not_recalled_test() ->
    {_, Confirming} = run([{restarted, in_touch}, ready | ?REPLAY], unreported, barrel_p2p_map_life:new(read, delete)),
    ?assertMatch({[finish_replay, settled], _}, run([{confirmed, 1}], unreported, Confirming)).

an_isolation_counts_while_its_rows_are_in_doubt_test() ->
    Restarts = [{restarted, isolated}, {restarted, in_touch}, open, {confirmed, 2}, ready | ?REPLAY],
    {Effects, _} = run(Restarts, unreported, new()),
    ?assertEqual({recall, isolated}, lists:last(Effects)).

opening_waits_only_for_a_readable_file_test() ->
    Result = fun(Events) ->
        {_, Life} = run([open | Events], all_reported, barrel_p2p_map_life:new(reading, recall)),
        barrel_p2p_map_life:open_result(Life)
    end,
    ?assertEqual(waiting, Result([{opened, ok}, replayed])),
    ?assertEqual(ok, Result(?REPLAY)),
    ?assertEqual(ok, Result([{file, unreadable}, {opened, ok}])),
    ?assertEqual({error, {disk, <<>>}}, Result([{file, unreadable}, {opened, {error, {disk, <<>>}}}])).

an_unreadable_file_is_read_when_it_has_been_loaded_test() ->
    Events = [open, {file, unreadable} | ?REPLAY],
    {Effects, Life} = run(Events, all_reported, barrel_p2p_map_life:new(reading, recall)),
    ?assertEqual([open, begin_replay], Effects),
    ?assertMatch({[mark_file_read], _}, run([{file, loaded}], all_reported, Life)).

a_closing_map_opens_again_only_if_closing_fails_test() ->
    {_, Closing} = run([open, close], all_reported, new()),
    ?assertMatch({[], _}, run([open, {opened, ok}, {closed, ok}, open], all_reported, Closing)),
    ?assertMatch({[open], _}, run([{closed, failed}], all_reported, Closing)),
    ?assertEqual({refuse, no_such_map}, writes_after([open, close, {closed, ok}])).

new() ->
    barrel_p2p_map_life:new(read, recall).

writes_after(Events) ->
    {_, Life} = run(Events, all_reported, new()),
    barrel_p2p_map_life:writes(Life).

run(Events, Rows, Life) ->
    Handle = fun(Event, Acc) -> barrel_p2p_map_life:handle_event(Event, Rows, Acc) end,
    {Effects, Last} = lists:mapfoldl(Handle, Life, Events),
    {lists:append(Effects), Last}.
