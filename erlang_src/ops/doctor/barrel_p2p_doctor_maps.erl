%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Findings about replicated maps that are at or near their limits, or whose replicas stay different.
-module(barrel_p2p_doctor_maps).

-behaviour(barrel_p2p_finding).

%% Callbacks
-export([facts/0, findings/1]).

-export_type([facts/0]).

-type facts() :: #{barrel_p2p_map:name() => barrel_p2p_map_stats:stats()}.

%% The usage of a limit from which a map is reported.
-define(THRESHOLD_PERCENT, 80).

%% @doc Collects the statistics of the open maps.
-spec facts() -> facts().
facts() ->
    barrel_p2p_map_stats:all().

%% @doc Evaluates the facts.
-spec findings(facts()) -> [barrel_p2p_finding:finding()].
findings(Stats) ->
    lists:append([values(Name, Map) ++ removals(Name, Map) ++ divergence(Name, Map) || {Name, Map} <- lists:sort(maps:to_list(Stats))]).

divergence(_Name, #{divergent := []}) ->
    [];
divergence(Name, #{divergent := Divergent}) ->
    {Nodes, Times} = lists:unzip(lists:sort(Divergent)),
    [
        barrel_p2p_finding:new(
            map_divergent,
            warning,
            io_lib:format(
                "the map ~tw has differed from its replica on ~ts for ~b s, although the nodes sync and have compared it in full",
                [Name, lists:join(", ", [barrel_p2p_text:line(Node) || Node <- Nodes]), lists:max(Times) div 1000]
            ),
            "run doctor on those nodes too: remove entries if the map is full on one of them, correct a clock that is wrong, and upgrade"
            " a node that runs an older version. The nodes repeat the comparison by themselves",
            #{map => Name, nodes => Nodes}
        )
    ].

values(Name, #{values := Values, max_values := MaxValues, value_bytes := Bytes, max_value_bytes := MaxBytes} = Stats) ->
    case max(percent(Values, MaxValues), percent(Bytes, MaxBytes)) of
        Used when Used < ?THRESHOLD_PERCENT ->
            [];
        Used ->
            [
                barrel_p2p_finding:new(
                    map_nearly_full,
                    warning,
                    io_lib:format(
                        "the map ~tw uses ~b % of what it may hold (~b entries, ~b MiB); then writers get {error, full}",
                        [Name, Used, MaxValues, MaxBytes bsr 20]
                    ),
                    "remove entries that are not needed, or divide them among several maps",
                    maps:put(map, Name, Stats)
                )
            ]
    end.

removals(Name, #{removals := Removals, max_removals := Max, removal_bytes := Bytes, max_removal_bytes := MaxBytes} = Stats) ->
    case max(percent(Removals, Max), percent(Bytes, MaxBytes)) of
        Used when Used < ?THRESHOLD_PERCENT ->
            [];
        Used ->
            [
                barrel_p2p_finding:new(
                    map_removals,
                    notice,
                    io_lib:format(
                        "the map ~tw remembers ~b removals, ~b % of its limit; beyond it the oldest are forgotten early",
                        [Name, Removals, Used]
                    ),
                    "nothing, while no node is cut off for long; otherwise give the map a shorter tombstone_ttl_ms on all nodes"
                    " and start them again, one after the other",
                    maps:put(map, Name, Stats)
                )
            ]
    end.

percent(Part, Whole) ->
    100 * Part div Whole.
