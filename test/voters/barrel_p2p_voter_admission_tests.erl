%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Nodes that start beside missing voters. They exchange their entries until nothing changes.
-module(barrel_p2p_voter_admission_tests).

-include_lib("eunit/include/eunit.hrl").

-import(barrel_p2p_voter_admission, [new/0, restore/3, update/2, encode/1, decode/1]).

no_number_of_new_nodes_makes_a_minority_count_test() ->
    Names = [n1, n2, n3, n4, n5],
    [
        ?assertEqual([Names], refused(join(Names, minority([a], [b, c], Status), #{b => Status, c => Status})))
     || Status <- [unreachable, absent]
    ].

half_admits_test() ->
    Nodes = join([n1], minority([a], [b], unreachable), #{b => unreachable}),
    ?assertEqual([[]], refused(Nodes)),
    ?assertEqual([], barrel_p2p_voter_admission:unadmitted(n1, map_get(n1, Nodes))).

forgetting_or_reaching_the_missing_admits_test() ->
    Refused = join([n1, n2], minority([a], [b, c], unreachable), #{b => unreachable, c => unreachable}),
    ?assertEqual([[]], refused(settle(Refused, #{}))),
    Returned = maps:merge(Refused, minority([b], [a, c], unreachable)),
    ?assertEqual([[]], refused(settle(Returned, #{c => unreachable}))).

a_newcomer_keeps_the_absent_voters_of_its_sponsor_test() ->
    Sponsor = minority([a], [b, c], absent),
    Beside = update(view(n1, Sponsor, #{}), new()),
    Alone = update(view(n1, #{}, #{}), Beside),
    ?assertEqual([b, c], barrel_p2p_voter_admission:inherited(Alone)),
    ?assertEqual([[n1]], refused(#{beside => Beside, alone => Alone})).

a_voter_that_restarts_without_a_disk_counts_by_its_name_test() ->
    Nodes = join([d, e], minority([a], [b, c, d, e], unreachable), #{b => unreachable, c => unreachable}),
    ?assertEqual([[]], refused(Nodes)).

a_node_that_had_left_is_new_despite_its_disk_test() ->
    Retired = #{d => restore(d, [a, b, c, e], []), e => restore(e, [a, b, c], [])},
    Nodes = maps:merge(minority([a], [b, c], unreachable), Retired),
    ?assertEqual([[d, e]], refused(settle(Nodes, #{b => unreachable, c => unreachable}))).

a_restart_of_all_admits_only_the_former_voters_test() ->
    Missing = #{b => absent, c => absent},
    Restart = fun(Node, Admission) ->
        restore(Node, [a, b, c, n1, n2] -- [Node], barrel_p2p_voter_admission:unadmitted(Node, Admission))
    end,
    Restarted = maps:map(Restart, join([n1, n2], minority([a], [b, c], absent), Missing)),
    ?assertEqual([[n1, n2]], refused(settle(Restarted, Missing))).

an_invalid_entry_names_no_voter_test() ->
    Values = [1, <<>> | lists:map(fun erlang:term_to_binary/1, [[a | b], [1], lists:duplicate(51, a)])],
    [
        ?assertEqual(#{phase => new, absent => [], recognized => []}, decode(#{<<"admission">> => [V, V, V]}))
     || V <- Values
    ].

%% Founds a cluster, and returns the part of it that has lost the others.
minority(Staying, Lost, Status) ->
    Founded = join(Staying ++ Lost, #{}, #{}),
    settle(maps:with(Staying, Founded), maps:from_keys(Lost, Status)).

join(Names, Nodes, Missing) ->
    settle(maps:merge(Nodes, maps:from_keys(Names, new())), Missing).

settle(Nodes, Missing) ->
    case maps:map(fun(Node, Admission) -> update(view(Node, Nodes, Missing), Admission) end, Nodes) of
        Nodes -> Nodes;
        Changed -> settle(Changed, Missing)
    end.

view(Node, Nodes, Missing) ->
    Peers = maps:map(fun(_, Admission) -> decode(encode(Admission)) end, maps:remove(Node, Nodes)),
    Voters = maps:merge(Missing, maps:from_keys(maps:keys(Peers), up)),
    #{node => Node, is_voter => true, can_work => true, voters => Voters, peers => Peers}.

%% Has one element if all nodes agree.
refused(Nodes) ->
    lists:usort([lists:sort(barrel_p2p_voter_admission:refused(Own)) || Own <- maps:values(Nodes)]).
