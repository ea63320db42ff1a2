%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The reader behind the commands, the live page and the metrics, on a single node.
-module(barrel_p2p_node_state_tests).

-include_lib("eunit/include/eunit.hrl").

node_state_test_() ->
    Cases = [
        fun members_reads_links_and_views_once/0,
        fun the_command_members_agrees_with_member_info/0,
        fun a_member_has_its_own_connections/0,
        fun the_limit_of_groups_spans_all_scopes/0
    ],
    {foreach, fun test_groups:start/0, fun test_groups:stop/1, [{spawn, {timeout, 60, Case}} || Case <- Cases]}.

a_draining_link_counts_if_its_peer_has_no_other_test() ->
    Preferred = #{name => <<"a@h">>, client => false, draining => false},
    Draining = Preferred#{draining := true},
    Chosen = fun(Links) -> maps:values(barrel_p2p_endpoint:index_links(Links)) end,
    ?assertEqual([Draining], Chosen([Draining])),
    ?assertEqual([Draining], Chosen([Draining, Draining#{path => relay}])),
    ?assertEqual([Preferred], Chosen([Preferred, Draining])),
    ?assertEqual([Preferred], Chosen([Draining, Preferred])).

members_reads_links_and_views_once() ->
    _ = put_members(50),
    Sources = [{barrel_p2p_endpoint, links, 0}, {barrel_p2p_gossip, views, 0}],
    {{ok, Rows}, Calls} = test_calls:during(fun() -> barrel_p2p_admin_commands:run("members", [], 1000) end, Sources),
    ?assertEqual({50, Sources}, {length(Rows), lists:sort(Calls)}).

%% Without an endpoint this node is no member.
the_command_members_agrees_with_member_info() ->
    Expected = [
        #{
            node => Node,
            status => Status,
            neighbour => Active,
            link => Connected,
            channel => Distribution,
            rtt_us => Rtt,
            path => undefined,
            relay => undefined,
            channel_state => undefined,
            tags => maps:get(tags, Info),
            address => [<<"127.0.0.1:9100">>],
            fingerprint => barrel_p2p_dist_keys:fingerprint_text(Key)
        }
     || Node <- lists:sort([node() | put_members(12)]),
        {ok, Info} <- [barrel_p2p:member_info(Node)],
        #{status := Status, active := Active, connected := Connected, distribution := Distribution, rtt_us := Rtt, key := Key} <- [Info]
    ],
    ?assertEqual(12, length(Expected)),
    {ok, Rows} = barrel_p2p_admin_commands:run("members", [], 1000),
    ?assertEqual(Expected, [maps:without([voter, majority], Row) || Row <- Rows]),
    ?assertEqual([{up, 8}, {unreachable, 4}], barrel_p2p_node_state:count_members()).

a_member_has_its_own_connections() ->
    [A, B, C] = put_members(3),
    Link = #{rtt_us => 70},
    [Own | Others] = barrel_p2p_node_state:members(#{
        neighbours => #{A => true},
        channels => #{B => asleep},
        links => #{atom_to_binary(A) => Link},
        rtts => #{atom_to_binary(A) => 70, atom_to_binary(B) => 90}
    }),
    ?assertMatch(#{node := Node, status := up, key := undefined} when Node =:= node(), Own),
    ?assertEqual([B], [N || #{node := N, channel_state := asleep} <- Others]),
    ?assertEqual(
        [{A, true, false, Link, 70}, {B, false, true, undefined, 90}, {C, false, false, undefined, undefined}],
        lists:sort([{N, Near, Open, L, Rtt} || #{node := N, neighbour := Near, channel := Open, link := L, rtt_us := Rtt} <- Others])
    ).

the_limit_of_groups_spans_all_scopes() ->
    [{ok, _} = barrel_p2p_pg:start(Scope) || Scope <- [a, b, c]],
    [ok = barrel_p2p_pg:join(Scope, Group, self()) || Scope <- [a, b, c], Group <- [1, 2, 3]],
    Sizes = fun(Limit) -> [{Scope, length(Groups), Total} || #{scope := Scope, groups := Groups, total := Total} <- barrel_p2p_node_state:scopes(Limit)] end,
    ?assertEqual([{a, 3, 3}, {b, 1, 3}, {c, 0, 3}], Sizes(4)),
    ?assertEqual([{a, 3, 3}, {b, 3, 3}, {c, 3, 3}], Sizes(infinity)).

%% Every third member is unreachable.
put_members(Count) ->
    [
        begin
            Node = list_to_atom("n" ++ integer_to_list(N) ++ "@localhost"),
            Record = #{key => <<N:256>>, addresses => [{{127, 0, 0, 1}, 9100}], incarnation => 1, hidden => false},
            ok = barrel_p2p_directory:put(Node, Record#{status => element(N rem 3 + 1, {unreachable, up, up})}),
            Node
        end
     || N <- lists:seq(1, Count)
    ].
