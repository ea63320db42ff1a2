%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The table of members.
-module(barrel_p2p_directory_tests).

-include_lib("eunit/include/eunit.hrl").

table_test_() ->
    {foreach,
        fun() ->
            ok = barrel_p2p_directory:create_table(),
            ok = barrel_p2p_directory:clear()
        end,
        fun(_) -> ok = barrel_p2p_directory:clear() end, [
            fun members_lists_only_reachable_nodes/0,
            fun contacts_lists_reachable_members_first/0,
            fun a_wait_ends_with_a_new_record_of_its_node/0,
            fun the_table_is_created_once/0
        ]}.

without_a_table_there_are_no_members_test() ->
    case ets:whereis(barrel_p2p_members) of
        undefined ->
            ?assertEqual({error, not_found}, barrel_p2p_directory:lookup('a@h')),
            ?assertEqual([], barrel_p2p_directory:rows()),
            ?assertNot(barrel_p2p_directory:is_member('a@h'));
        _ ->
            ?assertEqual({error, not_found}, barrel_p2p_directory:lookup('a@h'))
    end.

members_lists_only_reachable_nodes() ->
    ok = barrel_p2p_directory:put('a@h', member(up)),
    ok = barrel_p2p_directory:put('b@h', member(unreachable)),
    ?assertEqual(['a@h'], barrel_p2p_directory:members()),
    ?assert(barrel_p2p_directory:is_member('a@h')),
    ?assertNot(barrel_p2p_directory:is_member('b@h')),
    ?assertEqual({ok, member(unreachable)}, barrel_p2p_directory:lookup('b@h')),
    ok = barrel_p2p_directory:put('b@h', member(up)),
    ?assertEqual(['a@h', 'b@h'], lists:sort(barrel_p2p_directory:members())),
    ok = barrel_p2p_directory:delete('a@h', gone),
    ?assertEqual({error, not_found}, barrel_p2p_directory:lookup('a@h')).

a_wait_ends_with_a_new_record_of_its_node() ->
    ok = barrel_p2p_endpoint_table:create(),
    Missing = barrel_p2p_directory:lookup('a@h'),
    spawn_link(fun() -> barrel_p2p_directory:put('b@h', member(up)) end),
    ?assertEqual(timeout, barrel_p2p_directory:await_change('a@h', Missing, 20)),
    spawn_link(fun() -> barrel_p2p_directory:put('a@h', member(up)) end),
    ?assertEqual(ok, barrel_p2p_directory:await_change('a@h', Missing, infinity)),
    ?assertEqual(ok, barrel_p2p_directory:await_change('a@h', Missing, 0)),
    ?assertEqual([], ets:tab2list(barrel_p2p_endpoint_table)),
    true = ets:delete(barrel_p2p_endpoint_table).

contacts_lists_reachable_members_first() ->
    Dead = [list_to_atom(lists:concat([N, "@dead"])) || N <- lists:seq(1, 20)],
    [ok = barrel_p2p_directory:put(Node, member(unreachable)) || Node <- Dead],
    [ok = barrel_p2p_directory:put(Node, member(up)) || Node <- ['a@h', 'b@h']],
    ok = barrel_p2p_directory:put('nowhere@h', (member(up))#{addresses := []}),
    Contacts = barrel_p2p_directory:contacts(5),
    ?assertEqual(5, length(Contacts)),
    Address = {{127, 0, 0, 1}, 9100},
    ?assertEqual([{'a@h', Address}, {'b@h', Address}], lists:sort(lists:sublist(Contacts, 2))).

the_table_is_created_once() ->
    ok = barrel_p2p_directory:put('a@h', member(up)),
    ok = barrel_p2p_directory:create_table(),
    ?assertEqual(['a@h'], barrel_p2p_directory:members()).

member(Status) ->
    #{key => <<0:256>>, addresses => [{{127, 0, 0, 1}, 9100}], incarnation => 1, status => Status}.
