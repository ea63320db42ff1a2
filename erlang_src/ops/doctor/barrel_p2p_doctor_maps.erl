%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Findings about replicated maps that are at or near their limits, whose replicas stay
%%% different, or whose entries have a time in the future.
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
    Maps = lists:sort(maps:to_list(Stats)),
    Checks = [fun values/2, fun removals/2, fun divergence/2, fun future_entries/2],
    own_clock(Maps) ++ lists:append([Check(Name, Map) || {Name, Map} <- Maps, Check <- Checks]).

%% All maps have the same clock.
own_clock([{_Name, #{clock_lead_ms := Ms}} | _]) when Ms > 0 ->
    What = io_lib:format(
        "the clock of this node has gone back, and its maps are ~b s ahead of it. If the clock was "
        "ahead, other nodes do not see the keys that this node wrote meanwhile for that long",
        [Ms div 1000]
    ),
    Remedy =
        "correct the clock if it is wrong now. Otherwise wait; or, if other nodes report "
        "map_incomplete and keep all its maps, stop this node, move its stores.redb away and start "
        "it, which drops the writes that they lack",
    [barrel_p2p_finding:new(map_clock_ahead, warning, What, Remedy, #{ahead_ms => Ms})];
own_clock(_Maps) ->
    [].

future_entries(Name, #{far_ahead := [_ | _] = Writers}) ->
    {Names, Times} = lists:unzip(Writers),
    Nodes = lists:usort(Names),
    What = io_lib:format(
        "entries of the map ~tw take effect only in up to ~b s, because the clock of ~ts was ahead "
        "of this node's when it wrote them",
        [Name, lists:max(Times) div 1000, lists:join(", ", lists:map(fun describe_writer/1, Nodes))]
    ),
    Remedy =
        "run NTP on both machines, and doctor on the writer. When their time has come, write those "
        "keys again that you have changed since",
    Details = #{map => Name, nodes => lists:delete(<<>>, Nodes)},
    [barrel_p2p_finding:new(map_future_entries, warning, What, Remedy, Details)];
future_entries(_Name, _Stats) ->
    [].

describe_writer(<<>>) -> "a former member";
describe_writer(Node) -> barrel_p2p_text:line(Node).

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
            "run doctor on those nodes too: remove entries if the map is full on one of them,"
            " and correct a clock that is wrong. The nodes repeat the comparison by themselves",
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
                    "removals stay for up to a week while a member is away: bring it back, or run barrel_p2p forget"
                    " if it is listed as unreachable and gone for good. If none was away in that week, give the map"
                    " a shorter tombstone_ttl_ms on all nodes and start them again, one after the other",
                    maps:put(map, Name, Stats)
                )
            ]
    end.

percent(Part, Whole) ->
    100 * Part div Whole.
