%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Which members this node has met before all its contacts had answered. Until then it may have been
%%% beside its cluster, and not in it. Runs in {@link barrel_p2p_ownership}; times are milliseconds of the
%%% wall clock.
-module(barrel_p2p_newcomer).

%% API
-export([sample/2, met_by/1]).

%% {Until :: integer() | infinity, FirstSeen :: #{node() => integer()}}
-define(ROW, {node, newcomer}).
%% A node that has met this many members is in its cluster, even if one contact never answers.
-define(MAX_MET, 1000).

%% @doc Records the reachable members.
-spec sample(Now :: integer(), Members :: [node()]) -> ok.
sample(Now, Members) ->
    case barrel_p2p_slots:get(?ROW) of
        undefined -> update(0, maps:from_keys(Members, Now));
        {infinity, Met} -> update(Now, maps:merge(maps:from_keys(Members, Now), Met));
        {_Until, _Met} -> ok
    end.

update(Until, Met) ->
    case map_size(Met) < ?MAX_MET andalso barrel_p2p_lifecycle:has_silent_contacts() of
        true -> barrel_p2p_slots:put(?ROW, {infinity, Met});
        false -> barrel_p2p_slots:put(?ROW, {Until, Met})
    end.

%% @doc Returns the nodes that this one had met by a time, or `error' if it had its contacts then.
-spec met_by(Time :: integer()) -> {ok, [node()]} | error.
met_by(Time) ->
    case barrel_p2p_slots:get(?ROW) of
        {Until, Met} when Time < Until -> {ok, [Node || {Node, At} <- maps:to_list(Met), At =< Time]};
        _ -> error
    end.
