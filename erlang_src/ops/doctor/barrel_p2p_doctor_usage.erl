%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Findings about features that the application uses and the settings defeat: `global' and
%%% Mnesia in a partial mesh, and a quorum without voters.
%%%
%%% {@link barrel_p2p_usage_watch} also logs them, so the facts must be local and cheap.
-module(barrel_p2p_doctor_usage).

-behaviour(barrel_p2p_finding).

%% Callbacks
-export([facts/0, findings/1]).

-type fact() :: {global, Names :: [term()]} | {mnesia, [node()]} | {no_voters, Pattern :: binary()}.

%% The examples in one finding.
-define(MAX_SHOWN, 5).
-define(FULL_MESH, "start all nodes with -kernel connect_all true").

%% @doc Collects the data.
-spec facts() -> [fact()].
facts() ->
    mesh_facts() ++ voter_facts().

mesh_facts() ->
    case barrel_p2p_flags:connect_all() of
        true -> [];
        false -> [{global, global_names()}, {mnesia, mnesia_peers()}]
    end.

%% On a single node, a local name is unique.
global_names() ->
    case barrel_p2p_directory:size() of
        0 -> [];
        _ -> global:registered_names()
    end.

%% A Mnesia that is stopped would read its schema from the disk.
mnesia_peers() ->
    case whereis(mnesia_controller) of
        undefined -> [];
        _ -> mnesia_nodes() -- [node()]
    end.

%% Not a direct call, because Mnesia is no dependency. It may stop at any moment.
mnesia_nodes() ->
    case rpc:call(node(), mnesia, system_info, [db_nodes]) of
        {badrpc, _} -> [];
        Nodes -> Nodes
    end.

%% A node that still joins may not have met the voters yet.
voter_facts() ->
    try barrel_p2p_lifecycle:can_start() andalso barrel_p2p_voters:count() =:= 0 andalso uses_quorum() of
        true -> [{no_voters, barrel_p2p_config:get(voters)}];
        false -> []
    catch
        %% the application is not running
        error:badarg -> []
    end.

uses_quorum() ->
    Candidates = lists:append([All || #{candidates := All} <- barrel_p2p_leader:list()]),
    lists:any(fun(#{quorum := Quorum}) -> Quorum =/= none end, Candidates).

%% @doc Evaluates the facts.
-spec findings([fact()]) -> [barrel_p2p_finding:finding()].
findings(Facts) ->
    [finding(Kind, Found) || {Kind, Found} <- Facts, Found =/= []].

finding(global, Names) ->
    What = [
        "connect_all is false, so global is local to this node, and other nodes can register the "
        "same names: ",
        format_examples(Names)
    ],
    Remedy = ?FULL_MESH ", or replace global with a singleton or {via, barrel_p2p, Name}",
    barrel_p2p_finding:new(global_is_local, warning, What, Remedy, #{count => length(Names)});
finding(mnesia, Nodes) ->
    What = [
        "connect_all is false, and Mnesia needs a full mesh with its peers: ",
        format_examples(Nodes)
    ],
    barrel_p2p_finding:new(mnesia_without_mesh, warning, What, ?FULL_MESH, #{nodes => Nodes});
finding(no_voters, Pattern) ->
    What = [
        "no singleton or leader with a quorum can start, because no member matches the key voters: ",
        barrel_p2p_text:value(Pattern)
    ],
    Remedy = "correct voters on all nodes (barrel_p2p members lists their names), or start the voters",
    barrel_p2p_finding:new(no_voters, warning, What, Remedy, #{voters => Pattern}).

format_examples(Terms) ->
    Shown = lists:sublist(Terms, ?MAX_SHOWN),
    lists:join(", ", lists:map(fun barrel_p2p_admin_text:short_term/1, Shown)).
