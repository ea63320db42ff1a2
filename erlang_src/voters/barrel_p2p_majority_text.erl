%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Explains the wait of a starting node for its cluster, for `ready', `doctor' and the log. Pure.
-module(barrel_p2p_majority_text).

%% API
-export([explain/1, finding/1, list/1]).

-define(MAX_NAMES, 10).
-define(FORCE, "run barrel_p2p force-start on one node").

%% @doc Returns what the node waits for, and what an operator can do.
-spec explain(barrel_p2p_majority:wait()) ->
    {What :: unicode:chardata(), Remedy :: unicode:chardata()}.
explain({voters, []}) ->
    {"the node is no voter, and waits for a voter that works",
        "start the voters, and check the key voters. To work without them, run barrel_p2p force-start"};
explain({voters, Names}) ->
    {["the node waits for these nodes, whose disks may have newer data: ", list(Names)],
        "start them with their disks, under any names. If one of them runs, its disk was replaced or is "
        "damaged, as its log says. A majority of the voters waits only a minute for the others. "
        "If those disks are lost, " ?FORCE
        ", which gives up what only they have. "
        "To never wait for workers without volumes, name only the other nodes in the key voters"};
explain({contacts, []}) ->
    {"the node has no data and no contacts",
        "restart it with a token that has contacts. To found a new, empty cluster, " ?FORCE};
explain({contacts, Names}) ->
    {["the node has no data, and waits for its contacts, whose disks may have some. It does not reach ",
        list(Names)],
        "start them, or repair the network. Each address of a DNS name must answer, so remove stale ones. "
        "If a name has no address, add its DNS record; in Kubernetes "
        "its service needs publishNotReadyAddresses. "
        "If they are gone for good or have no data, " ?FORCE ", which founds a new, empty cluster"};
explain({silent_contacts, Names}) ->
    {["the node begins no singletons, entities or jobs, because its contacts may run them and "
        "none answers: ", list(Names)],
        "start one of them, or repair the network. In Kubernetes their service needs "
        "publishNotReadyAddresses. If no other node runs, " ?FORCE ". "
        "To always work alone after 15 s, set min_members to 1"};
explain({began_alone, Names}) ->
    {["the node has only worked alone, and waits for its contacts, whose disks may have other data. "
        "It does not reach ", list(Names)],
        "start them, or repair the network. If its data is that of a first try, stop it and empty its "
        "node_dir. To make its data the cluster without them, " ?FORCE};
explain({unresolved, Names}) ->
    {["the node has no data, and waits for an answer of the name server about ", list(Names)],
        "repair the name server. To found a new, empty cluster without it, " ?FORCE};
explain({refusing, Names}) ->
    {["the node waits for these contacts, which run and do not admit it: ", list(Names)],
        "remove the cause of each refusal, which barrel_p2p doctor and the log name. "
        "Only if those nodes belong to another cluster, " ?FORCE};
explain({unused_data, Names}) ->
    {["the node founds no cluster, because these nodes began empty beside unused data: ", list(Names)],
        "barrel_p2p doctor there says how to use that data. To found a new, empty cluster, " ?FORCE};
explain({fetching, []}) ->
    {"the node reads its disk and dials its contacts", "none"};
explain({fetching, Names}) ->
    {["the node waits for the data of ", list(Names)],
        "none while they start or send. If this lasts, run barrel_p2p doctor there, or stop them"}.

%% @doc Returns the same as a finding.
-spec finding(barrel_p2p_majority:wait()) -> barrel_p2p_finding:finding().
finding({Subject, Names} = Wait) ->
    {What, Remedy} = explain(Wait),
    case Subject of
        fetching ->
            barrel_p2p_finding:new(work_waits, notice, What, Remedy, #{});
        _ ->
            Details = #{subject => Subject, count => length(Names)},
            barrel_p2p_finding:new(start_awaits_majority, warning, What, Remedy, Details)
    end.

%% @doc Lists some of these names, which may come from other nodes.
-spec list([binary()]) -> unicode:chardata().
list(Names) when length(Names) > ?MAX_NAMES ->
    [list(lists:sublist(Names, ?MAX_NAMES)), " and ", integer_to_list(length(Names) - ?MAX_NAMES), " more"];
list(Names) ->
    lists:join(", ", lists:map(fun barrel_p2p_text:line/1, Names)).
