%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Counting by a value, its order, and the checks of what other nodes send.
-module(barrel_p2p_voter_value_tests).

-include_lib("eunit/include/eunit.hrl").

-import(barrel_p2p_voter_value, [id/1, compare/2, has_majority/2, has_consent/2]).
-import(voter_samples, [voters/1, settled/1, joint/2, term/1]).

a_quorum_is_more_than_half_of_both_sets_test() ->
    Value = joint([a, b, c], [c, d, e]),
    Results = [has_majority(voters(Names), Value) || Names <- [[a, b], [d, e], [a, c], [a, c, d]]],
    ?assertEqual([false, false, false, true], Results).

exactly_half_consents_only_with_the_oldest_voter_test() ->
    Value = settled([c, a, b, d]),
    ?assertEqual([true, false], [has_consent(voters(Names), Value) || Names <- [[c, d], [a, b]]]),
    ?assertNot(has_majority(voters([c, d]), Value)).

an_interrupted_founding_can_be_finished_under_new_names_test() ->
    Known = voters([a, b]),
    Presumed = barrel_p2p_voter_value:presume([{Name, Name} || {_Disk, Name} <- voters([a, b, c])], 1),
    Joint = barrel_p2p_voter_value:propose(Known, term(1), 2, Presumed),
    Renamed = [{Disk, <<"new_", Name/binary>>} || {Disk, Name} <- Known],
    ?assertEqual([true, false], [has_consent(Some, Joint) || Some <- [Renamed, tl(Renamed)]]).

half_of_a_presumed_set_founds_nothing_test() ->
    Value = barrel_p2p_voter_value:presume([{Name, Name} || {_Disk, Name} <- voters([a, b])], 0),
    ?assertEqual([false, true], [has_consent(voters(Names), Value) || Names <- [[a], [a, b]]]).

a_disk_counts_once_under_any_name_and_a_name_not_at_all_test() ->
    [{Disk, Name}, _, _] = voters([a, b, c]),
    Others = [[{Disk, <<"x@h">>}], [{<<"other disk">>, Name}], [{Disk, Name}, {Disk, <<"x@h">>}]],
    ?assertEqual([-1, -3, -1], [barrel_p2p_voter_value:margin(Voters, settled([a, b, c])) || Voters <- Others]).

values_are_ordered_only_within_a_lineage_test() ->
    First = settled([a]),
    Next = barrel_p2p_voter_value:propose(voters([a, b]), term(2), 0, First),
    Forced = barrel_p2p_voter_value:force(voters([b]), term(1), 0, Next),
    Presumed = barrel_p2p_voter_value:presume(voters([a]), 1 bsl 50),
    Orders = [compare(id(Value), id(Next)) || Value <- [First, Next, Forced, Presumed]],
    ?assertEqual([older, same, rival, older], Orders),
    ?assert(barrel_p2p_voter_value:rank(Forced, working) > barrel_p2p_voter_value:rank(Next, working)).

a_voter_refuses_older_and_unknown_tickets_test() ->
    [Voter] = voters([a]),
    Older = settled([a]),
    Value = barrel_p2p_voter_value:propose(voters([a]), term(2), 0, Older),
    Own = barrel_p2p_quorum:to_own(Value, Voter, informed),
    Rival = barrel_p2p_voter_value:force([Voter], term(3), 0, Value),
    Results = [barrel_p2p_quorum:check_ticket(Ticket, Own) || Ticket <- [id(Older), id(Rival), previous, {1, 2, 3}]],
    ?assertEqual([outdated, refused, refused, refused], Results),
    ?assertEqual({ok, {id(Value), Voter}, informed}, barrel_p2p_quorum:check_ticket(id(Value), Own)),
    ?assertEqual(refused, barrel_p2p_quorum:check_ticket(id(Value), Own#{voter := none})),
    ?assertEqual({ok, node(), restarted}, barrel_p2p_quorum:check_ticket(members, Own)).

votes_for_another_ticket_do_not_count_test() ->
    Older = settled([a, b, c]),
    Value = barrel_p2p_voter_value:propose(voters([a, b, c]), term(2), 0, Older),
    [A, B, _] = voters([a, b, c]),
    Rounds = #{{id(Value), A} => 5, {id(Older), B} => 5, node() => 5},
    ?assertEqual(error, barrel_p2p_quorum:find_latest(Rounds, {majority, Value, 1})),
    ?assertEqual({ok, 3}, barrel_p2p_quorum:find_latest(Rounds#{{id(Value), B} => 3}, {majority, Value, 1})),
    ?assertEqual(error, barrel_p2p_quorum:find_latest(Rounds#{{id(Value), B} => 3}, {majority, Value, 3})).

each_damaged_part_of_a_message_is_refused_test() ->
    Value = joint([a], [a, b]),
    Duties = #{leases => [{<<"name">>, {self(), 1}, 5}], silent_ms => 0, fence => 1, marks => []},
    [{Disk, _}] = voters([a]),
    Messages = [{prepare, term(1), id(Value)}, {joint, Value}, {refusal, term(1), Value}],
    ?assert(lists:all(fun barrel_p2p_voter_wire:is_message/1, [{carry, Value, Duties} | Messages])),
    Damaged =
        [{answer, {term(1), joint}, Disk, none}] ++
            [{carry, Value, Duties#{Key := [1 | 2]}} || Key <- maps:keys(Duties)] ++
            lists:flatmap(fun damage/1, Messages),
    ?assertEqual([], lists:filter(fun barrel_p2p_voter_wire:is_message/1, Damaged)).

an_announcement_survives_its_encoding_and_no_damage_test() ->
    Member = (voter_samples:member(a, working))#{published := joint([a], [a, b])},
    Entry = barrel_p2p_voter_wire:encode_own(voter_samples:view([{a, Member}])),
    ?assertEqual({ok, maps:without([may_vote, incarnation], Member)}, barrel_p2p_voter_wire:decode_member(Entry)),
    %% the key `phase' is only for the previous release
    Damaged = damage(maps:remove(phase, Entry)),
    ?assertEqual([error], lists:usort(lists:map(fun barrel_p2p_voter_wire:decode_member/1, Damaged))).

%% Returns the terms in which one part is replaced by an improper list.
damage(Term) when is_tuple(Term) ->
    [[1 | 2] | lists:map(fun erlang:list_to_tuple/1, damage_elements(tuple_to_list(Term)))];
damage(Term) when is_map(Term) ->
    [[1 | 2] | [Term#{Key := Damaged} || {Key, Part} <- maps:to_list(Term), Damaged <- damage(Part)]];
damage(Term) when is_list(Term) ->
    [[1 | 2] | damage_elements(Term)];
damage(_Term) ->
    [[1 | 2]].

damage_elements([]) -> [];
damage_elements([First | Rest]) -> [[Damaged | Rest] || Damaged <- damage(First)] ++ [[First | Damaged] || Damaged <- damage_elements(Rest)].
