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

a_netsplit_does_not_change_the_silent_contacts_test_() ->
    {setup, fun test_groups:start/0, fun test_groups:stop/1, fun check_netsplit/0}.

check_netsplit() ->
    ok = application:set_env(barrel_p2p, contact_nodes, [a@h, b@h, c@h, d@h, e@h]),
    ListSilent = fun(Status) ->
        Member = #{key => <<0:256>>, addresses => [], incarnation => 1, hidden => false, status => Status},
        lists:foreach(fun(Node) -> barrel_p2p_directory:put(Node, Member) end, [a@h, b@h, c@h]),
        barrel_p2p_majority_contacts:list_silent()
    end,
    try
        ?assertEqual([<<"d@h">>, <<"e@h">>], ListSilent(up)),
        ?assertEqual([<<"d@h">>, <<"e@h">>], ListSilent(unreachable))
    after
        application:unset_env(barrel_p2p, contact_nodes)
    end.

contacts() ->
    [[Name] || Name <- ?NAMES].

subsets([]) -> [[]];
subsets([First | Rest]) -> subsets(Rest) ++ [[First | Subset] || Subset <- subsets(Rest)].
