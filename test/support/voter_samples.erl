%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Values and views for the tests of the voters. An atom stands for a node and its disk.
-module(voter_samples).

-export([name/1, voters/1, term/1, settled/1, joint/2, member/2, view/1]).

name(Node) ->
    <<(atom_to_binary(Node))/binary, "@h">>.

voters(Nodes) ->
    [{map_get(disk, barrel_p2p_voter_machine:new_disk(Node)), name(Node)} || Node <- Nodes].

term(Round) ->
    {Round, <<"proposer">>, <<Round>>}.

settled(Nodes) ->
    Founding = barrel_p2p_voter_value:presume(voters(Nodes), 0),
    barrel_p2p_voter_value:settle(term(1), barrel_p2p_voter_value:propose(voters(Nodes), term(1), 1000, Founding)).

joint(Old, New) ->
    barrel_p2p_voter_value:propose(voters(New), term(1), 1000, settled(Old)).

member(Node, Phase) ->
    [{Disk, _Name}] = voters([Node]),
    #{
        disk => Disk,
        original => none,
        phase => Phase,
        may_vote => true,
        is_current => true,
        incarnation => 1,
        needs_value => false,
        has_unused_data => false,
        stuck_at => none,
        published => none
    }.

%% @doc Returns the view of the first node. Each has a phase, or the keys that differ from a working member.
view([{Own, _} | _] = Nodes) ->
    Members = maps:from_list([{name(Node), to_member(Node, State)} || {Node, State} <- Nodes]),
    #{name => name(Own), time => 2000, members => Members, unannounced => [], listed => maps:keys(Members)}.

to_member(Node, Phase) when is_atom(Phase) -> member(Node, Phase);
to_member(Node, Changes) -> maps:merge(member(Node, working), Changes).
