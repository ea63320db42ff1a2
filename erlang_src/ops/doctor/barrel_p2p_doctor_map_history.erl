%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Warns before a map outgrows a member of an older version, which would miss entries and log nothing.
-module(barrel_p2p_doctor_map_history).

-behaviour(barrel_p2p_finding).

%% Callbacks
-export([facts/0, findings/1]).

-type facts() :: #{
    maps := non_neg_integer(),
    histories := [{barrel_p2p_map:name(), barrel_p2p_nif:map_history()}]
}.

%% The usage of a limit from which it is reported.
-define(THRESHOLD_PERCENT, 80).

%% @doc Collects the number of open maps, and the histories of those that an older member keeps.
-spec facts() -> facts().
facts() ->
    #{maps => length(barrel_p2p_map_sup:pids()), histories => barrel_p2p_map_stats:histories()}.

%% @doc Evaluates the facts.
-spec findings(facts()) -> [barrel_p2p_finding:finding()].
findings(#{maps := Maps, histories := Histories}) ->
    Older = lists:usort([Replica || {_, #{older := Replicas}} <- Histories, Replica <- Replicas]),
    check("this node", maps, Maps, Older, #{}) ++ lists:flatmap(fun check_map/1, Histories).

check_map({Name, #{older := Older} = History}) ->
    Subject = io_lib:format("the map ~tw", [Name]),
    Check = fun(Kind) -> check(Subject, Kind, map_get(Kind, History), Older, #{map => Name}) end,
    lists:flatmap(Check, [departed_logs, logs, writer_logs]).

check(Subject, Kind, Count, Older, Details) ->
    Limits = lists:sort([{limit(Kind, Version), Node} || {Node, Version} <- Older]),
    case lists:filter(fun({Limit, _}) -> 100 * Count >= ?THRESHOLD_PERCENT * Limit end, Limits) of
        [] ->
            [];
        [{Lowest, _} | _] = Near ->
            Nodes = [Node || {_, Node} <- Near],
            Names = lists:join(", ", lists:map(fun barrel_p2p_text:line/1, Nodes)),
            What = io_lib:format(
                "~ts has ~b ~ts; from ~b on, the older version on ~ts can miss entries",
                [Subject, Count, unit(Kind), Lowest, Names]
            ),
            Remedy = "upgrade those members before you deploy or restart other nodes again",
            All = Details#{nodes => Nodes, Kind => Count},
            [barrel_p2p_finding:new(map_history, warning, What, Remedy, All)]
    end.

%% By the version of the wire format. Both releases of 0.1.0 have version 1, so the lower limit counts.
limit(writer_logs, 1) -> 16;
limit(writer_logs, _Version) -> 514;
limit(departed_logs, _Version) -> 4096;
limit(logs, _Version) -> 16000;
limit(maps, _Version) -> 1024.

unit(writer_logs) -> "logs from the starts of one node";
unit(departed_logs) -> "logs of nodes that are no longer members";
unit(logs) -> "logs, one for each start of a node that wrote";
unit(maps) -> "maps".
