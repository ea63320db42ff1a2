%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Reads what {@link barrel_p2p_majority_rule} decides by. The functions run in the caller.
-module(barrel_p2p_majority_view).

%% API
-export([read/0]).

%% @doc Returns the view of this node.
-spec read() -> barrel_p2p_majority_rule:view().
read() ->
    Status = barrel_p2p_lifecycle:start_status(),
    Announcements = barrel_p2p_previous_roster:announcements(),
    Peers = [to_peer(Member, Announcements) || Member <- members()],
    View = #{
        name => atom_to_binary(node()),
        is_voter => barrel_p2p_remembered:is_voter(node()),
        incarnation => barrel_p2p_endpoint:incarnation(),
        time => os:system_time(millisecond),
        is_current => barrel_p2p_map_sup:disk() =:= ok andalso barrel_p2p_map_unfetched:partial() =:= [],
        status => Status,
        peers => maps:from_list(Peers)
    },
    case Status of
        {waiting, _, _} ->
            HasUnusedData = barrel_p2p_unused_data:facts() =/= [],
            View#{contacts => barrel_p2p_majority_contacts:check(), has_unused_data => HasUnusedData};
        _ ->
            View
    end.

members() ->
    [{Node, Incarnation} || {Node, #{status := up, incarnation := Incarnation}} <- barrel_p2p_directory:rows()].

to_peer({Node, Incarnation}, Announcements) ->
    Name = atom_to_binary(Node),
    Announcement = maps:get(Node, Announcements, #{phase => joining}),
    {Name, Announcement#{is_voter => barrel_p2p_remembered:is_voter(Node), incarnation => Incarnation}}.
