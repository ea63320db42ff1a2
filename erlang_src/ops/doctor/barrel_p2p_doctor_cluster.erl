%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Findings about the name of the cluster, and about what the disk remembers.
-module(barrel_p2p_doctor_cluster).

-behaviour(barrel_p2p_finding).

%% Callbacks
-export([facts/0, findings/1]).

-export_type([facts/0]).

-type facts() :: #{
    names := [{node(), binary() | undefined}],
    disk := barrel_p2p_token:disk() | undefined
}.

%% Members that one finding names.
-define(MAX_NODES, 10).

%% @doc Reads the names of all reachable members, and the state of the disk.
-spec facts() -> facts().
facts() ->
    case barrel_p2p_token:status() of
        #{cluster := Own, disk := Disk} ->
            #{names => [{node(), Own} | barrel_p2p_cluster_name:of_members()], disk => Disk};
        none ->
            #{names => [], disk => undefined}
    end.

%% @doc Evaluates the facts.
-spec findings(facts()) -> [barrel_p2p_finding:finding()].
findings(#{names := Members, disk := Disk}) ->
    Names = lists:usort([Name || {_, Name} <- Members, Name =/= undefined]),
    Unnamed = [Node || {Node, undefined} <- Members],
    names(Names, Unnamed) ++ other_authority(Disk) ++ not_stored(Disk).

names([Name], [_ | _] = Unnamed) ->
    What = ["these members do not have the name ", Name, " of the cluster: ", list_nodes(Unnamed)],
    Remedy = ["give them tokens with --cluster ", Name],
    [barrel_p2p_finding:new(cluster_name_missing, notice, What, Remedy, #{nodes => Unnamed})];
names([_, _ | _] = Names, Unnamed) ->
    What = ["members of different clusters share their data: ", lists:join(", ", Names)],
    Remedy = [
        "stop the members without a name, which connect the clusters, and check the data: ",
        list_nodes(Unnamed)
    ],
    Details = #{clusters => Names, nodes => Unnamed},
    [barrel_p2p_finding:new(clusters_merged, error, What, Remedy, Details)];
names(_Names, _Unnamed) ->
    [].

other_authority(#{other_authority := Id, dir := Dir}) ->
    What = [
        ["the data in ", Dir, " was written under the authority ", Id],
        ", which is not that of the token, and is merged into this cluster"
    ],
    Remedy = [
        ["if you have replaced the authority, remove the file ", Dir, "/authority. "],
        "If the data is of another cluster, stop this node, remove that directory, "
        "and check the maps and jobs of this cluster"
    ],
    [barrel_p2p_finding:new(data_of_other_authority, warning, What, Remedy, #{authority => Id})];
other_authority(_Disk) ->
    [].

not_stored(#{store_error := Error, dir := Dir}) ->
    What = ["the disk cannot remember the cluster of its data: ", Error],
    Remedy = ["make ", Dir, " writable, or remove a damaged file; the node keeps trying"],
    [barrel_p2p_finding:new(cluster_not_stored, warning, What, Remedy, #{})];
not_stored(_Disk) ->
    [].

list_nodes([]) ->
    "none is reachable now";
list_nodes(Nodes) when length(Nodes) > ?MAX_NODES ->
    {Shown, Others} = lists:split(?MAX_NODES, Nodes),
    [list_nodes(Shown), io_lib:format(" and ~b more", [length(Others)])];
list_nodes(Nodes) ->
    lists:join(", ", [atom_to_list(Node) || Node <- Nodes]).
