%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The table of hidden entries, and the passes that retry them.
-module(barrel_p2p_hidden_tests).

-include_lib("eunit/include/eunit.hrl").

hidden_test_() ->
    Cases = [
        fun an_entry_is_affordable_when_all_its_terms_are/0,
        fun one_timer_runs_while_there_are_entries/0,
        fun a_pass_returns_the_entries_in_batches_and_in_order/0,
        fun a_pass_returns_no_removed_entry_and_no_replaced_value/0,
        fun a_table_without_its_owner_counts_as_empty/0
    ],
    {foreach, fun start/0, fun stop/1, [{spawn, Case} || Case <- Cases]}.

an_entry_is_affordable_when_all_its_terms_are() ->
    Name = new_name(),
    Table = table([{1, [known(), encoded(Name)]}, {2, [encoded(new_name()), known()]}, {3, [known()]}]),
    ?assertEqual([3], ids(barrel_p2p_hidden:affordable(Table))),
    _ = binary_to_atom(Name),
    ?assertEqual([1, 3], ids(barrel_p2p_hidden:affordable(Table))),
    ?assertEqual([1, 2, 3], barrel_p2p_hidden:ids(Table)).

one_timer_runs_while_there_are_entries() ->
    Table = table([]),
    ?assertEqual(undefined, barrel_p2p_hidden:schedule(Table, undefined)),
    ok = barrel_p2p_hidden:add(Table, 1, [encoded(new_name())]),
    Timer = barrel_p2p_hidden:schedule(Table, undefined),
    ?assertEqual(Timer, barrel_p2p_hidden:schedule(Table, Timer)),
    {Batches, Next} = pass(Table, retry_hidden),
    ?assertEqual({[], true}, {lists:append(Batches), is_reference(Next)}),
    ok = barrel_p2p_hidden:remove(Table, 1),
    ?assertEqual({[], undefined}, barrel_p2p_hidden:next(Table, retry_hidden)).

a_pass_returns_the_entries_in_batches_and_in_order() ->
    Table = table([{Id, [known()]} || Id <- lists:seq(1200, 1, -1)]),
    {Batches, Timer} = pass(Table, retry_hidden),
    ?assertEqual([500, 500, 200], [length(Batch) || [_ | _] = Batch <- Batches]),
    ?assertEqual({lists:seq(1, 1200), undefined}, {ids(lists:append(Batches)), Timer}).

a_pass_returns_no_removed_entry_and_no_replaced_value() ->
    Table = table([{Id, [known()]} || Id <- lists:seq(1, 503)]),
    {First, Timer} = barrel_p2p_hidden:next(Table, retry_hidden),
    [ok = barrel_p2p_hidden:remove(Table, Id) || Id <- ids(First) ++ [501]],
    ok = barrel_p2p_hidden:add(Table, 502, [term_to_binary(2)]),
    {Batches, _} = pass(Table, receive {timeout, Timer, Step} -> Step end),
    ?assertEqual([{502, [term_to_binary(2)]}, {503, [known()]}], lists:append(Batches)).

a_table_without_its_owner_counts_as_empty() ->
    {_, Monitor} = spawn_monitor(fun() -> exit(table([{1, [known()]}])) end),
    ?assertEqual(0, barrel_p2p_hidden:count(receive {'DOWN', Monitor, process, _, Table} -> Table end)).

%%%===================================================================
%%% Internal
%%%===================================================================

start() ->
    ok = barrel_p2p_term:create_counters(),
    application:set_env(barrel_p2p, max_remote_atoms, 0).

stop(ok) ->
    application:unset_env(barrel_p2p, max_remote_atoms).

table(Entries) ->
    Table = barrel_p2p_hidden:new(),
    [ok = barrel_p2p_hidden:add(Table, Id, Terms) || {Id, Terms} <- Entries],
    Table.

%% Runs a pass to its end as a writer does, and returns its batches and the timer of the next pass.
pass(Table, Step) ->
    {Entries, Timer} = barrel_p2p_hidden:next(Table, Step),
    [ok = barrel_p2p_hidden:remove(Table, Id) || Id <- ids(Entries)],
    receive
        {timeout, Timer, Next} when Next =/= retry_hidden ->
            {Batches, Last} = pass(Table, Next),
            {[Entries | Batches], Last}
    after 0 -> {[Entries], Timer}
    end.

ids(Entries) -> [Id || {Id, _} <- Entries].

known() -> term_to_binary(1).

new_name() -> <<"hidden_", (integer_to_binary(erlang:unique_integer([positive])))/binary>>.

encoded(Name) -> <<131, 119, (byte_size(Name)), Name/binary>>.
