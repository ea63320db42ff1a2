%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Findings about the mesh: neighbours that disagree on `connect_all', members that are missing from a
%%% full mesh, and connected nodes that are not members. Other nodes are queried over distribution.
-module(barrel_p2p_doctor_mesh).

-behaviour(barrel_p2p_finding).

%% Callbacks
-export([facts/0, local_facts/0, findings/1]).
%% Internal: runs in one process per neighbour
-export([query_neighbour/1]).

-export_type([facts/0]).

-type facts() :: #{
    connect_all := boolean(),
    %% the setting of each neighbour that answered
    theirs := [{node(), boolean()}],
    %% members that a full mesh should connect, and that were not connected for some seconds
    missing := [node()],
    %% connected nodes that run the application in another cluster
    unjoined => [node()]
}.

-define(CALL_TIMEOUT_MS, 5000).
%% Longer than the delay with which a new member is connected.
-define(MISSING_MS, 3000).

%% @doc Queries the neighbours. Takes a few seconds if one does not answer or members are not connected.
-spec facts() -> facts().
facts() ->
    Requests = [{Node, erpc:send_request(node(), ?MODULE, query_neighbour, [Node])} || Node <- barrel_p2p:active_view()],
    #{
        connect_all => barrel_p2p_flags:connect_all(),
        theirs => [{Node, Theirs} || {Node, Request} <- Requests, {ok, Theirs} <- [erpc:receive_response(Request)]],
        missing => missing(barrel_p2p_mesh:is_full()),
        unjoined => unjoined(barrel_p2p_mesh:unjoined())
    }.

%% @doc Finds only the members that are not connected.
-spec local_facts() -> facts().
local_facts() ->
    Missing = missing(barrel_p2p_mesh:is_full()),
    #{connect_all => barrel_p2p_flags:connect_all(), theirs => [], missing => Missing}.

%% A shell without the application, and a node that is joining or has left, are no finding.
unjoined(Nodes) ->
    Answers = barrel_p2p_remote:multicall(Nodes, barrel_p2p_lifecycle, has_joined, [], ?CALL_TIMEOUT_MS),
    [Node || {Node, {ok, true}} <- lists:zip(Nodes, Answers), not barrel_p2p_directory:is_member(Node)].

missing(false) ->
    [];
missing(true) ->
    case barrel_p2p_mesh:missing() of
        [] ->
            [];
        First ->
            ok = timer:sleep(?MISSING_MS),
            Now = barrel_p2p_mesh:missing(),
            [Node || Node <- First, lists:member(Node, Now)]
    end.

%% @private Returns a neighbour's `connect_all'.
-spec query_neighbour(node()) -> {ok, boolean()} | unknown.
query_neighbour(Node) ->
    try
        {ok, barrel_p2p_remote:call(Node, barrel_p2p_flags, connect_all, [], ?CALL_TIMEOUT_MS)}
    catch
        _:_ -> unknown
    end.

%% @doc Evaluates the facts.
-spec findings(facts()) -> [barrel_p2p_finding:finding()].
findings(Facts) ->
    differs(Facts) ++ incomplete(Facts) ++ [barrel_p2p_mesh:unjoined_finding(Nodes) || #{unjoined := [_ | _] = Nodes} <- [Facts]].

differs(#{connect_all := Own, theirs := Theirs}) ->
    case [Node || {Node, Value} <- Theirs, Value =/= Own] of
        [] ->
            [];
        Others ->
            [
                barrel_p2p_finding:new(
                    connect_all_differs,
                    warning,
                    io_lib:format("connect_all is ~w here and ~w on ~ts: global and pg see different names on each", [
                        Own, not Own, names(Others)
                    ]),
                    "give all nodes the same: -kernel connect_all false, or true for a full mesh",
                    #{connect_all => Own, others => Others}
                )
            ]
    end.

incomplete(#{missing := []}) ->
    [];
incomplete(#{missing := Nodes}) ->
    [
        barrel_p2p_finding:new(
            mesh_incomplete,
            warning,
            ["connect_all is true, and these members are not connected: ", names(Nodes)],
            "let UDP pass between all nodes; barrel_p2p ping NODE and the log on both sides say why",
            #{nodes => Nodes}
        )
    ].

names(Nodes) ->
    lists:join(", ", [atom_to_list(Node) || Node <- Nodes]).
