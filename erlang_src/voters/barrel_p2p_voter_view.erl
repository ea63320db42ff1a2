%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Reads what the voters decide by. The functions run in the caller.
-module(barrel_p2p_voter_view).

%% API
-export([read/2]).

-export_type([own/0]).

-type own() :: #{
    %% the phase while the node waits for a majority
    start := joining | waiting | fetched,
    departure := barrel_p2p_voter_member:departure(),
    is_uncopied := boolean(),
    has_value := boolean()
}.

%% @doc Returns the view of this node, which {@link barrel_p2p_voter_machine:complete_view/2} completes.
-spec read(Announcements :: #{node() => map()}, own()) -> barrel_p2p_voter_member:view().
read(Announcements, Own) ->
    Name = atom_to_binary(node()),
    Rows = barrel_p2p_directory:rows(),
    Up = [{Node, Incarnation} || {Node, #{status := up, incarnation := Incarnation}} <- Rows],
    {Announced, Unannounced} = lists:partition(fun({Node, _}) -> is_map_key(Node, Announcements) end, Up),
    Others = maps:from_list([to_member(Member, Announcements) || Member <- Announced]),
    Ended = barrel_p2p_deaths:list_witnessed(),
    #{
        name => Name,
        time => barrel_p2p_clock:now(millisecond),
        members => Others#{Name => read_own(Own)},
        unannounced => [atom_to_binary(Node) || {Node, _} <- Unannounced],
        listed => list_names(Own, Rows),
        ended => [{atom_to_binary(Node), Incarnation} || {Node, Incarnation} <- Ended],
        silent => list_silent(Rows, Ended)
    }.

list_silent(Rows, Ended) ->
    Unreachable = [{Node, Incarnation} || {Node, #{status := unreachable, incarnation := Incarnation}} <- Rows],
    [atom_to_binary(Node) || {Node, _} <- Unreachable -- Ended, barrel_p2p_remembered:is_voter(Node)].

to_member({Node, Incarnation}, Announcements) ->
    Announcement = map_get(Node, Announcements),
    Member = Announcement#{may_vote => barrel_p2p_remembered:is_voter(Node), incarnation => Incarnation},
    {atom_to_binary(Node), Member}.

read_own(#{departure := Departure, is_uncopied := IsUncopied} = Own) ->
    Phase = to_phase(barrel_p2p_lifecycle:start_status(), Own),
    AwaitsMajority = barrel_p2p_mode:min_members() =:= majority,
    HasStoredMap = lists:any(fun barrel_p2p_map_sup:is_persistent/1, barrel_p2p_map_sup:names()),
    #{
        disk => <<>>,
        original => none,
        phase => Phase,
        departure => Departure,
        is_uncopied => IsUncopied,
        has_retired => false,
        awaits_copies => false,
        stores_nothing => barrel_p2p_lasting_dir:find_fault() =/= none,
        is_stateless => AwaitsMajority andalso not HasStoredMap,
        may_vote => barrel_p2p_remembered:is_voter(node()),
        is_current => barrel_p2p_map_sup:disk() =:= ok andalso barrel_p2p_map_unfetched:partial() =:= [],
        incarnation => barrel_p2p_endpoint:incarnation(),
        release => this,
        needs_value => barrel_p2p_coordination:uses_majority() orelse (AwaitsMajority andalso HasStoredMap),
        has_unused_data => Phase =:= waiting andalso barrel_p2p_unused_data:facts() =/= [],
        stuck_at => none,
        published => none
    }.

to_phase({waiting, _Round, _Dials}, #{start := Phase}) -> Phase;
to_phase(Status, _Own) -> Status.

list_names(#{has_value := true}, Rows) ->
    Nodes = [node() | [Node || {Node, _Member} <- Rows]],
    [atom_to_binary(Node) || Node <- Nodes, barrel_p2p_remembered:is_voter(Node)];
list_names(#{has_value := false}, _Rows) ->
    lists:map(fun erlang:atom_to_binary/1, barrel_p2p_voter_names:list()) ++ barrel_p2p_voter_names:silent_contacts().
