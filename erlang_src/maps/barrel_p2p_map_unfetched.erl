%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Tracks the open maps whose entries this node's disk may lack. The functions run in the caller.
%%%
%%% With `{min_members, majority}', a node fetches the maps that it has before it begins its work. A
%%% persistent map that it opens later is <em>unfetched</em> until its first sync. If that takes long,
%%% the map is <em>partial</em>, and the listeners of this module get the cast `refresh'.
-module(barrel_p2p_map_unfetched).

%% API
-export([all/0, partial/0, is_unfetched/1, awaits_keepers/1, mark_partial/1]).

%% @doc Returns the unfetched maps.
-spec all() -> [barrel_p2p_map:name()].
all() ->
    lists:filter(fun is_unfetched/1, barrel_p2p_map_sup:names()).

%% @doc Returns the partial maps.
-spec partial() -> [barrel_p2p_map:name()].
partial() ->
    [Name || Name <- all(), barrel_p2p_map_sup:find_note(Name, is_slow) =/= error].

%% @doc Whether a map is unfetched.
-spec is_unfetched(barrel_p2p_map:name()) -> boolean().
is_unfetched(Name) ->
    Map = barrel_p2p_map_sup:id(Name),
    awaits_keepers(Name) andalso barrel_p2p_map_sup:is_persistent(Name) andalso
        (not barrel_p2p_map_stored:was_fetched(Map) orelse barrel_p2p_map_expected:is_expected(Map)).

%% @doc Whether a map that opens without entries must wait for unreachable members that keep it.
-spec awaits_keepers(barrel_p2p_map:name()) -> boolean().
awaits_keepers(Name) ->
    barrel_p2p_mode:min_members() =:= majority andalso
        barrel_p2p_map_sup:find_synced(Name) =:= error.

%% @doc Records that the first sync of an unfetched map takes long.
-spec mark_partial(barrel_p2p_map:name()) -> ok.
mark_partial(Name) ->
    ok = barrel_p2p_map_sup:set_note(Name, is_slow, true),
    barrel_p2p_listeners:cast(?MODULE, refresh).
