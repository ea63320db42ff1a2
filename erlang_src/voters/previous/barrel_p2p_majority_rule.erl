%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Decides whether a node with `{min_members, majority}' may begin its work. Pure.
%%%
%%% If voters work, a few of them are the <em>sponsors</em> of a starting node. When it has their data,
%%% they store its disk, so that they will not restart without it. Only then does it begin.
%%%
%%% Otherwise one node begins first, and then sponsors the others. It needs the <em>consent</em> of each
%%% voter that remembers a cluster. A consent names the disks that its node reaches, because the first
%%% node must fetch from all of those. If no node remembers a cluster, one that reaches most of its
%%% contacts founds it. The others first store the disk of that <em>founder</em>, so that they will not
%%% found a second cluster without it.
-module(barrel_p2p_majority_rule).

-import(barrel_p2p_majority_peers, [voters/2, sponsors/1, remembering/1, to_disks/1, to_sources/1]).

%% API
-export([announce/2, decide/2, unconfirmed/2]).

-export_type([view/0, plan/0, wait/0]).

-type name() :: barrel_p2p_majority_memory:name().
-type wait() :: barrel_p2p_lifecycle_machine:majority_wait().
-type view() :: #{
    name := name(),
    incarnation := non_neg_integer(),
    is_voter := boolean(),
    time := WallMs :: integer(),
    %% the disk takes writes, and has no map only in part
    is_current := boolean(),
    status := barrel_p2p_lifecycle_machine:start_status(),
    %% the other reachable members
    peers := barrel_p2p_majority_peers:peers(),
    %% only while the node waits: why its contacts allow no new cluster, and whether it began empty
    %% beside the data of another name
    contacts => enough | wait(),
    has_unused_data => boolean()
}.
%% The node fetches from one of its sponsors, or else from all sources.
-type plan() :: {sponsored | first | forced, Sources :: #{name() => Incarnation :: non_neg_integer()}}.

%% The missing nodes that an announcement names.
-define(MAX_NAMES, 10).

%% @doc Returns the announcement of a node that waits.
-spec announce(view(), barrel_p2p_majority_memory:memory()) -> barrel_p2p_majority_entry:announcement().
announce(#{peers := Peers, has_unused_data := HasUnusedData} = View, Memory) ->
    Own = #{
        phase => waiting,
        disk => map_get(disk, Memory),
        kind => barrel_p2p_majority_memory:kind(Memory),
        voters => map_size(map_get(voters, Memory)),
        has_unused_data => HasUnusedData,
        founders => founders(Memory),
        has_fetched => false,
        supersedes_until => 0,
        missing => [],
        consent => <<>>
    },
    case map_size(sponsors(Peers)) of
        0 -> add_consent(Own, View, Memory);
        _ -> Own
    end.

founders(#{voters := Voters, successors := Founders}) when map_size(Voters) =:= 0 -> Founders;
founders(_Memory) -> #{}.

add_consent(Own, #{peers := Peers} = View, Memory) ->
    Reached = reached(Own, Peers),
    Identified = barrel_p2p_majority_memory:identify(to_disks(voters([waiting], Peers)), Memory),
    Missing = find_missing(Reached, Identified, Peers),
    Dated = Own#{supersedes_until := barrel_p2p_majority_memory:supersedes_until(Reached, Identified)},
    case Missing =:= [] andalso check_contacts(Own, View) =:= enough of
        true -> Dated#{consent := digest(Reached)};
        false -> Dated#{missing := lists:sublist(Missing, ?MAX_NAMES)}
    end.

find_missing(Reached, #{changed_at := At} = Memory, Peers) ->
    Later = [Until || #{supersedes_until := Until} <- maps:values(voters([waiting], Peers)), Until > At],
    case {barrel_p2p_majority_memory:kind(Memory), Later} of
        {succeeded, [_ | _]} -> [];
        _ -> lists:usort(maps:values(barrel_p2p_majority_memory:missing(Reached, Memory)))
    end.

reached(Own, Peers) ->
    Waiting = [Own | maps:values(voters([waiting], Peers))],
    maps:from_list([{Disk, Kind} || #{disk := Disk, kind := Kind} <- Waiting]).

digest(Reached) ->
    erlang:md5([[Disk, atom_to_binary(Kind)] || {Disk, Kind} <- lists:sort(maps:to_list(Reached))]).

%% A contact that has yet to answer, or that refuses this node, may belong to a working cluster.
check_contacts(_Own, #{contacts := {unresolved, _}, status := {waiting, _, dialling}}) -> {fetching, []};
check_contacts(#{kind := empty}, #{contacts := {_, _} = Wait}) -> Wait;
check_contacts(_Own, #{contacts := {refusing, _} = Wait, peers := Peers}) when map_size(Peers) =:= 0 -> Wait;
check_contacts(_Own, #{status := {waiting, _, dialling}}) -> {fetching, []};
check_contacts(_Own, _View) -> enough.

%% @doc Returns how the node gets its data, or what it waits for. `Own' is from {@link announce/2}.
-spec decide(Own :: barrel_p2p_majority_entry:announcement(), view()) ->
    {fetch, plan()} | {wait, wait()} | {store_founder, barrel_p2p_majority_memory:disks()}.
decide(Own, #{is_voter := IsVoter, peers := Peers} = View) ->
    Sponsors = sponsors(Peers),
    case map_size(Sponsors) of
        0 when IsVoter -> decide_first(Own, View);
        0 -> {wait, {voters, []}};
        _ -> {fetch, {sponsored, to_sources(Sponsors)}}
    end.

%% @doc Returns the sponsors that have yet to store the disk of this node.
-spec unconfirmed(barrel_p2p_majority_memory:disk(), view()) -> [name()].
unconfirmed(_Disk, #{is_voter := false}) ->
    [];
unconfirmed(Disk, #{peers := Peers}) ->
    Sponsors = sponsors(Peers),
    [Name || {Name, #{stored := Stored}} <- maps:to_list(Sponsors), not is_map_key(Disk, Stored)].

decide_first(Own, #{name := Name, peers := Peers} = View) ->
    Waiting = voters([waiting], Peers),
    All = Waiting#{Name => Own#{is_voter => true, incarnation => 0}},
    Digest = digest(reached(Own, Peers)),
    Remembering = remembering(All),
    case map_size(Remembering) of
        0 -> decide_founding(Own, All, find_first(consenting(Digest, All)), View);
        _ -> begin_unless(waits_to_restart(Own, Remembering, Digest, View), Peers)
    end.

begin_unless(Waits, Peers) ->
    case Waits ++ wait_for(fetching, maps:keys(voters([joining, leaving], Peers))) of
        [] -> {fetch, {first, to_sources(voters([waiting], Peers))}};
        [Wait | _] -> {wait, Wait}
    end.

waits_to_restart(Own, Remembering, Digest, #{name := Name} = View) ->
    Missing = lists:append([Names || #{missing := Names} <- maps:values(Remembering)]),
    Dissenting = maps:keys(Remembering) -- maps:keys(consenting(Digest, Remembering)),
    OwnWaits =
        case Remembering of
            #{Name := _} -> contact_waits(Own, View);
            #{} -> []
        end,
    Ahead = Dissenting ++ lists:delete(Name, find_first(Remembering)),
    wait_for(voters, Missing) ++ OwnWaits ++ wait_for(fetching, Ahead).

decide_founding(#{disk := Disk} = Own, All, First, #{name := Name, peers := Peers} = View) ->
    case {signs_of_a_cluster(All, Peers), First} of
        {[Wait | _], _} ->
            {wait, Wait};
        {[], []} ->
            {wait, hd(contact_waits(Own, View))};
        {[], [Name]} ->
            Others = maps:to_list(maps:remove(Name, All)),
            Unconfirmed = [Other || {Other, #{founders := Stored}} <- Others, not is_map_key(Disk, Stored)],
            begin_unless(wait_for(fetching, Unconfirmed), Peers);
        {[], [_Other]} ->
            {store_founder, to_disks(maps:with(First, All))}
    end.

%% Members that are no voters count here too.
signs_of_a_cluster(All, Peers) ->
    Members = maps:to_list(maps:merge(Peers, All)),
    Founders = lists:foldl(fun maps:merge/2, #{}, [Stored || #{founders := Stored} <- maps:values(All)]),
    lists:append([
        wait_for(unused_data, [Member || {Member, #{has_unused_data := true}} <- Members]),
        wait_for(voters, maps:values(maps:without(maps:keys(to_disks(All)), Founders))),
        wait_for(remembered_by, maps:keys(remembering(Peers))),
        wait_for(fetching, [Member || {Member, #{phase := joining}} <- Members])
    ]).

contact_waits(Own, View) ->
    case check_contacts(Own, View) of
        enough -> [];
        Wait -> [Wait]
    end.

consenting(Digest, Peers) ->
    maps:filter(fun(_Name, #{consent := Consent}) -> Consent =:= Digest end, Peers).

%% The node with the fewest voters could most easily restart without the others. So it goes first, and
%% stores their disks before they work.
find_first(Candidates) ->
    Ranked = [
        {Kind =/= last, Voters, Name}
     || {Name, #{kind := Kind, voters := Voters}} <- maps:to_list(Candidates)
    ],
    case lists:sort(Ranked) of
        [{_, _, First} | _] -> [First];
        [] -> []
    end.

wait_for(_Subject, []) -> [];
wait_for(Subject, Names) -> [{Subject, lists:usort(Names)}].
