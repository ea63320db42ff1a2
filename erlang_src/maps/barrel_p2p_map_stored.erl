%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Fetches the maps of a starting node from chosen members. The functions run in the caller.
-module(barrel_p2p_map_stored).

%% API
-export([load/0, fetch/2]).

%% @doc Waits until the open maps are announced.
-spec load() -> ok | {error, Text :: binary()}.
load() ->
    lists:foreach(fun barrel_p2p_map_server:await_open/1, barrel_p2p_map_sup:pids()).

%% @doc Waits until the open maps have the entries of the given members.
-spec fetch(Preferred :: [node()], Others :: [node()]) -> ok | {error, term()}.
fetch(Preferred, Others) ->
    Maps = lists:map(fun barrel_p2p_map_sup:id/1, barrel_p2p_map_sup:names()),
    lists:foreach(fun barrel_p2p_map_goal:fetch_from_all/1, Maps),
    case lists:all(fun barrel_p2p_directory:is_member/1, Preferred ++ Others) of
        true -> ok;
        false -> {error, source_lost}
    end.
