%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The contacts that a founding needs, and those that count for its first value.
-module(barrel_p2p_majority_contacts_tests).

-include_lib("eunit/include/eunit.hrl").

-import(barrel_p2p_majority_contacts, [count/3, select_silent/2]).

-define(NAMES, [<<"a@h">>, <<"b@h">>, <<"c@h">>, <<"d@h">>, <<"e@h">>]).

nodes_that_store_wait_for_each_silent_contact_test() ->
    Check = fun(Silent) -> ?assertEqual({contacts, Silent}, count(contacts(), ?NAMES -- Silent, all)) end,
    lists:foreach(Check, subsets(?NAMES) -- [[]]),
    ?assertEqual(enough, count(contacts(), ?NAMES, all)).

nodes_that_store_nothing_need_more_than_half_test() ->
    [A, B, C, D, _] = ?NAMES,
    Four = [[A], [B], [C], [D]],
    ?assertEqual({contacts, [C, D]}, count(Four, [A, B, <<"worker@h">>], most)),
    ?assertEqual(enough, count(Four, [A, B, C], most)).

a_name_has_answered_when_all_its_addresses_have_test() ->
    [A, B | _] = ?NAMES,
    Address = <<"192.0.2.3:9100">>,
    ?assertEqual({contacts, [Address]}, count([[A, B, Address]], [A, B], most)).

each_founding_by_most_contacts_presumes_all_of_them_test() ->
    Founders = [Nodes || Nodes <- subsets(?NAMES), count(contacts(), Nodes, most) =:= enough],
    Presumed = [lists:sort(Nodes ++ select_silent(contacts(), Nodes)) || Nodes <- Founders],
    ?assertEqual([?NAMES], lists:usort(Presumed)).

a_forced_founding_counts_no_silent_contact_test() ->
    ?assertEqual([], select_silent(contacts(), lists:sublist(?NAMES, 2))).

five_contacts_test_() ->
    {foreach, fun start/0, fun stop/1, [
        fun one_node_that_can_store_makes_all_wait/0,
        fun a_netsplit_does_not_change_the_silent_contacts/0
    ]}.

start() ->
    Started = test_groups:start(),
    ok = application:set_env(barrel_p2p, contact_nodes, lists:map(fun erlang:binary_to_atom/1, ?NAMES)),
    Started.

stop(Started) ->
    ok = application:unset_env(barrel_p2p, contact_nodes),
    test_groups:stop(Started).

one_node_that_can_store_makes_all_wait() ->
    Reached = [<<"worker@h">> | lists:sublist(?NAMES, 3)],
    Check = fun(Storing) ->
        Members = [{Name, #{stores_nothing => not lists:member(Name, Storing)}} || Name <- Reached],
        barrel_p2p_majority_contacts:check(#{members => maps:from_list(Members), unannounced => []})
    end,
    ?assertEqual(enough, Check([])),
    ?assertEqual([{contacts, [<<"d@h">>, <<"e@h">>]}], lists:usort(lists:map(Check, subsets(Reached) -- [[]]))).

a_netsplit_does_not_change_the_silent_contacts() ->
    ListSilent = fun(Status) ->
        Member = #{key => <<0:256>>, addresses => [], incarnation => 1, hidden => false, status => Status},
        lists:foreach(fun(Node) -> barrel_p2p_directory:put(Node, Member) end, [a@h, b@h, c@h]),
        barrel_p2p_majority_contacts:list_silent()
    end,
    ?assertEqual([<<"d@h">>, <<"e@h">>], ListSilent(up)),
    ?assertEqual([<<"d@h">>, <<"e@h">>], ListSilent(unreachable)).

contacts() ->
    [[Name] || Name <- ?NAMES].

subsets([]) -> [[]];
subsets([First | Rest]) -> subsets(Rest) ++ [[First | Subset] || Subset <- subsets(Rest)].
