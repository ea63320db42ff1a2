%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Reads the gossip node's record of what the other replicas of a map may lack. Runs in the
%%% caller. All times are milliseconds of `barrel_p2p_clock'.
-module(barrel_p2p_map_absence).

%% API
-export([needed_since/1, note_dropped/2, returns/0]).

-export_type([return/0]).

%% A node has returned after removals that it lacked were forgotten. It wrote the current value of
%% `count' keys while it was away, and `keys' has up to 1,000 of them. The name may be empty.
-type return() :: #{
    map := barrel_p2p_map_sup:label(),
    node := binary(),
    since_ms := non_neg_integer(),
    at_ms := non_neg_integer(),
    count := non_neg_integer(),
    keys := [barrel_p2p_map:key()]
}.

-define(WEEK_MS, (7 * 86400000)).
-define(REPLY_TIMEOUT_MS, 5000).

%% @doc Returns the time since which some member that keeps the map may lack its changes. It is at
%% most a week ago, which is also the answer if it is unknown.
-spec needed_since(barrel_p2p_map:name()) -> integer().
needed_since(Name) ->
    case lists:keyfind(barrel_p2p_map_sup:id(Name), 1, fetch()) of
        {_Map, SinceMs, _Returns} -> SinceMs;
        false -> barrel_p2p_clock:now(millisecond) - ?WEEK_MS
    end.

%% @doc Reports that the caller has dropped entries that stand for removals, of which the newest was
%% written at `WallMs'. The return of a member that may lack them is then reported as an error.
-spec note_dropped(barrel_p2p_map:name(), WallMs :: integer()) -> ok.
note_dropped(Name, WallMs) ->
    case barrel_p2p_endpoint:handle() of
        {ok, Node} ->
            %% A gossip node that is busy or closed gets the report of the next drop.
            _ = barrel_p2p_nif:map_note_dropped(Node, barrel_p2p_map_sup:id(Name), max(WallMs, 0)),
            ok;
        {error, closed} ->
            ok
    end.

%% @doc Returns the returns of the last day. A map that is loaded but not open has its id as its name.
-spec returns() -> [return()].
returns() ->
    [to_return(Map, Return) || {Map, _SinceMs, Returns} <- fetch(), Return <- Returns].

fetch() ->
    case barrel_p2p_endpoint:request(fun barrel_p2p_nif:map_absences/2, ?REPLY_TIMEOUT_MS) of
        {ok, {map_absences, _Tag, Maps}} -> Maps;
        {error, _} -> []
    end.

to_return(Map, {Node, SinceMs, AtMs, Count, Encoded}) ->
    Decoded = lists:map(fun barrel_p2p_canonical:decode/1, Encoded),
    #{
        map => to_label(Map),
        node => Node,
        since_ms => SinceMs,
        at_ms => AtMs,
        count => Count,
        keys => [Key || {ok, Key, _Canonical} <- Decoded]
    }.

to_label(Map) ->
    case [Name || Name <- barrel_p2p_map_sup:names(), barrel_p2p_map_sup:id(Name) =:= Map] of
        [Name | _] -> Name;
        [] -> Map
    end.
