%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Selects among the reachable members by their announcements. Pure.
-module(barrel_p2p_majority_peers).

%% Members
-export([voters/2, sponsors/1, remembering/1, to_sources/1]).
%% Their disks
-export([to_disks/1, working/1, fetched/1, staying/1, current/1, leaving/1]).

-export_type([peers/0]).

-type name() :: barrel_p2p_majority_memory:name().
-type disks() :: barrel_p2p_majority_memory:disks().
%% An announcement with two further keys. A restart changes the incarnation.
-type peer() :: #{is_voter := boolean(), incarnation := non_neg_integer(), atom() => term()}.
-type peers() :: #{name() => peer()}.

%% All voters store each disk. Only these confirm it, so that a start in a large cluster stays cheap.
-define(MAX_SPONSORS, 5).

%% @doc Returns the voters that are in one of these phases.
-spec voters([barrel_p2p_majority_entry:phase()], peers()) -> peers().
voters(Phases, Peers) ->
    IsWanted = fun(_Name, #{is_voter := IsVoter, phase := Phase}) ->
        IsVoter andalso lists:member(Phase, Phases)
    end,
    maps:filter(IsWanted, Peers).

%% @doc Returns the working voters that confirm the disks of starting nodes.
-spec sponsors(peers()) -> peers().
sponsors(Peers) ->
    Working = lists:sort(maps:keys(voters([working], Peers))),
    maps:with(lists:sublist(Working, ?MAX_SPONSORS), Peers).

%% @doc Returns the members that announce a disk which has worked in a cluster.
-spec remembering(peers()) -> peers().
remembering(Peers) ->
    maps:filter(fun(_Name, Peer) -> maps:get(kind, Peer, empty) =/= empty end, Peers).

%% @doc Returns these members as the sources of a fetch.
-spec to_sources(peers()) -> #{name() => Incarnation :: non_neg_integer()}.
to_sources(Peers) ->
    maps:map(fun(_Name, #{incarnation := Incarnation}) -> Incarnation end, Peers).

%% @doc Returns the disks of the members that announce one.
-spec to_disks(peers()) -> disks().
to_disks(Peers) ->
    maps:from_list([{Disk, Name} || {Name, #{disk := Disk}} <- maps:to_list(Peers)]).

%% @doc Returns the disks of the working voters.
-spec working(peers()) -> disks().
working(Peers) ->
    to_disks(voters([working], Peers)).

%% @doc Returns the disks of the starting voters that have the data of their sponsors.
-spec fetched(peers()) -> disks().
fetched(Peers) ->
    HasFetched = fun(_Name, Peer) -> map_get(has_fetched, Peer) end,
    to_disks(maps:filter(HasFetched, voters([waiting], Peers))).

%% @doc Returns the disks of the voters that work, or are about to.
-spec staying(peers()) -> disks().
staying(Peers) ->
    maps:merge(fetched(Peers), working(Peers)).

%% @doc Like {@link staying/1}, without the disks that are full or have only a part of a map. Only
%% those have successors while their nodes work.
-spec current(peers()) -> disks().
current(Peers) ->
    Outdated = [Name || {Name, #{phase := working, kind := succeeded}} <- maps:to_list(Peers)],
    staying(maps:without(Outdated, Peers)).

%% @doc Returns the disks of the members that stop or leave.
-spec leaving(peers()) -> [barrel_p2p_majority_memory:disk()].
leaving(Peers) ->
    [Disk || #{phase := leaving, disk := Disk} <- maps:values(Peers)].
