%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The open rooms: each session registers itself as the service `{chat_room, Room}'.
%%%
%%% Many nodes can register one name, so a room has no owner. The library removes an entry when its
%%% session exits, and hides it while its node is unreachable. A room is open while it has an entry.
%%%
%%% All functions run in the caller.
-module(chat_rooms).

-include_lib("barrel_p2p/include/barrel_p2p.hrl").

%% API
-export([enter/1, subscribe/0, list/0, sessions/1]).

%% @doc Makes `Room' the only room of the caller. Does nothing if it is that already.
-spec enter(Room :: binary()) -> ok.
enter(Room) ->
    case [Open || Open <- list(), lists:member(self(), sessions(Open))] of
        [Room] ->
            ok;
        Former ->
            lists:foreach(fun leave/1, Former),
            ok = barrel_p2p:register_service({chat_room, Room})
    end.

%% @doc Sends the caller `{barrel_p2p_service_event, Event}' when a room gains or loses a session.
-spec subscribe() -> ok.
subscribe() ->
    barrel_p2p:subscribe_services(self(), {match, {chat_room, '_'}}).

%% @doc Returns the open rooms, sorted. The registry has no validator, so this checks the names.
-spec list() -> [binary()].
list() ->
    [Room || {chat_room, Room} <- barrel_p2p:list_services(), chat_people:is_name(Room)].

%% @doc Returns the sessions in a room, on all reachable nodes.
-spec sessions(Room :: binary()) -> [pid()].
sessions(Room) ->
    case barrel_p2p:lookup({chat_room, Room}) of
        {ok, Entries} -> [Pid || #service_entry{pid = Pid} <- Entries];
        {error, not_found} -> []
    end.

leave(Room) ->
    barrel_p2p:unregister_service({chat_room, Room}).
