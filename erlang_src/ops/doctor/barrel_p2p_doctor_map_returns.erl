%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Findings about nodes that have returned after a map had forgotten removals that they lacked.
-module(barrel_p2p_doctor_map_returns).

-behaviour(barrel_p2p_finding).

%% Callbacks
-export([facts/0, findings/1]).

-type facts() :: #{
    now_ms := integer(),
    returns := [barrel_p2p_map_absence:return()],
    entity_maps := [barrel_p2p_map:name()]
}.

%% A return without keys to check is reported for this long, like the other incidents of a map.
-define(RECENT_MS, 300000).
-define(MAX_SHOWN, 10).

%% @doc Collects the returns of the last day.
-spec facts() -> facts().
facts() ->
    #{
        now_ms => barrel_p2p_clock:now(millisecond),
        returns => barrel_p2p_map_absence:returns(),
        entity_maps => [Map || #{store := {map, Map}} <- barrel_p2p_entity_stats:specs()]
    }.

%% @doc Evaluates the facts.
-spec findings(facts()) -> [barrel_p2p_finding:finding()].
findings(#{now_ms := NowMs, returns := Returns, entity_maps := EntityMaps}) ->
    {OfEntities, Others} = lists:partition(fun(#{map := Map}) -> lists:member(Map, EntityMaps) end, Returns),
    lists:map(fun entity_finding/1, OfEntities) ++ [finding(Return) || Return <- Others, is_open(Return, NowMs)].

is_open(#{count := Count, at_ms := AtMs}, NowMs) ->
    Count > 0 orelse NowMs - AtMs < ?RECENT_MS.

%% Entities write the states of a returned node again at once, so the map no longer shows which they were.
entity_finding(#{map := Map, node := Node} = Return) ->
    What = [describe_return(Return), "; an entity that it had saved, and that was deleted since, may be back"],
    Remedy = "repeat the deletions of entities since that time; this finding ends a day after the return",
    barrel_p2p_finding:new(map_removals_missed, error, What, Remedy, #{map => Map, node => Node}).

finding(#{map := Map, node := Node, count := Count, keys := Keys} = Return) ->
    Texts = lists:map(fun format_key/1, Keys),
    What = [describe_return(Return), "; ", describe_keys(Count, Texts)],
    Details = #{map => Map, node => Node, count => Count, keys => Texts},
    barrel_p2p_finding:new(map_removals_missed, error, What, remedy(Count), Details).

%% The operator needs the whole key to remove it.
format_key(Key) ->
    Whole = unicode:characters_to_binary(barrel_p2p_text:term(barrel_p2p_redact:term(Key))),
    barrel_p2p_redact:choose(barrel_p2p_redact:id(Key), Whole).

describe_return(#{map := Map, node := Node, since_ms := SinceMs}) ->
    Since = calendar:system_time_to_rfc3339(SinceMs div 1000, [{offset, "Z"}]),
    io_lib:format(
        "~ts has returned after the map ~tw had forgotten removals that it missed since ~s",
        [describe_node(Node), Map, Since]
    ).

describe_node(<<>>) -> "a former member";
describe_node(Node) -> barrel_p2p_text:line(Node).

describe_keys(0, _Texts) ->
    "no value that it wrote meanwhile is in the map";
describe_keys(Count, Texts) ->
    Shown = lists:join(", ", lists:sublist(Texts, ?MAX_SHOWN)),
    io_lib:format("~b keys that it wrote meanwhile may have been removed later, such as ~ts", [Count, Shown]).

remedy(0) ->
    "nothing; this finding ends five minutes after the return";
remedy(_Count) ->
    "remove each of these keys again, or write it again if it is to stay;"
    " doctor --details --json lists up to 1,000 at a time".
