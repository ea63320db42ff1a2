%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Values and views for the tests of the voters. An atom stands for a node and its disk.
-module(voter_samples).

-export([name/1, voters/1, term/1, settled/1, joint/2, member/2, view/1, lose/3]).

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
        departure => none,
        is_uncopied => false,
        has_retired => false,
        awaits_copies => false,
        stores_nothing => false,
        may_vote => true,
        is_current => true,
        incarnation => 1,
        release => this,
        needs_value => false,
        has_unused_data => false,
        stuck_at => none,
        published => none
    }.

%% @doc Returns the view of the first node. Each has a phase, or the keys that differ from a working member.
view([{Own, _} | _] = Nodes) ->
    Members = maps:from_list([{name(Node), to_member(Node, State)} || {Node, State} <- Nodes]),
    View = #{name => name(Own), time => 2000, members => Members, listed => maps:keys(Members)},
    View#{
        unannounced => [],
        ended => [],
        silent => [],
        seen => barrel_p2p_voter_memory:update_seen(settled([Own]), View, #{}),
        awaited => barrel_p2p_voter_memory:no_awaited()
    }.

%% @doc Removes these members from a view, with or without evidence for their end.
lose(Nodes, How, #{members := Members, ended := Ended, silent := Silent} = View) ->
    Names = lists:map(fun name/1, Nodes),
    Smaller = View#{members := maps:without(Names, Members)},
    case How of
        ended -> Smaller#{ended := [{Name, 1} || Name <- Names] ++ Ended};
        silent -> Smaller#{silent := Names ++ Silent}
    end.

to_member(Node, Phase) when is_atom(Phase) -> member(Node, Phase);
to_member(Node, Changes) -> maps:merge(member(Node, working), Changes).
