%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Findings about maps that lack or have refused data because of a limit.
-module(barrel_p2p_doctor_map_limits).

-behaviour(barrel_p2p_finding).

%% Callbacks
-export([facts/0, findings/1]).

-type fact() :: {barrel_p2p_map_sup:label(), barrel_p2p_map:limit() | barrel_p2p_map_limits:incident()}.

%% @doc Collects the limits and the recent incidents of the open and the loaded maps.
-spec facts() -> [fact()].
facts() ->
    Open =
        case barrel_p2p_map_sup:pids() of
            [] -> [];
            _ -> barrel_p2p_map_sup:names()
        end,
    [{Map, Subject} || Map <- Open ++ barrel_p2p_map_sup:unnamed(), Subject <- subjects(Map)].

subjects(Name) ->
    Incidents = [One || One <- barrel_p2p_map_limits:recent(Name), needs_finding(Name, One)],
    barrel_p2p_map_limits:current(Name) ++ Incidents.

needs_finding(Name, silent) -> not barrel_p2p_map_mark:is_synced(Name);
needs_finding(Name, source_awaited) -> not barrel_p2p_map_mark:is_synced(Name);
%% `map_nearly_full' and `map_file' report the cause for as long as it lasts.
needs_finding(_Name, writes_full) -> false;
needs_finding(_Name, _Incident) -> true.

%% @doc Evaluates the facts.
-spec findings([fact()]) -> [barrel_p2p_finding:finding()].
findings(Facts) ->
    lists:map(fun finding/1, Facts).

finding({Name, Subject}) ->
    {Level, What, Remedy} = barrel_p2p_map_limits:explain(Subject),
    Text = io_lib:format("the map ~tw ~ts", [Name, What]),
    barrel_p2p_finding:new(id(Subject), Level, Text, Remedy, #{map => Name, cause => Subject}).

id(registry) -> map_unannounced;
id(removals) -> map_removals_forgotten;
id(writes_busy) -> map_busy;
id(_LacksEntries) -> map_incomplete.
