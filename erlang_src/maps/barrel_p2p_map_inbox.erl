%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Passes the changes of the gossip node to the process of their map in batches, and counts those that it
%%% has not applied. Its mailbox cannot tell that number, because it also has the calls of writers.
-module(barrel_p2p_map_inbox).

%% API
-export([new/0, send/2, find_unread/1, mark_read/2]).

-export_type([inbox/0]).

-opaque inbox() :: {pid(), Unread :: atomics:atomics_ref()}.

%% @doc Returns the inbox of the calling process.
-spec new() -> inbox().
new() ->
    {self(), atomics:new(1, [])}.

%% @doc Sends `{gossip_changes, Changes}' to the process of a map, if it is open.
-spec send(Map :: non_neg_integer(), Changes :: [barrel_p2p_nif:gossip_event()]) -> ok.
send(Map, Changes) ->
    case barrel_p2p_map_sup:find_inbox(Map) of
        {ok, {Pid, Unread}} ->
            ok = atomics:add(Unread, 1, length(Changes)),
            Pid ! {gossip_changes, Changes},
            ok;
        error ->
            ok
    end.

%% @doc Returns the process of a map, and the number of changes that it has not applied.
-spec find_unread(Map :: non_neg_integer()) -> {ok, pid(), non_neg_integer()} | error.
find_unread(Map) ->
    case barrel_p2p_map_sup:find_inbox(Map) of
        {ok, {Pid, Unread}} -> {ok, Pid, atomics:get(Unread, 1)};
        error -> error
    end.

-spec mark_read(Changes :: [barrel_p2p_nif:gossip_event()], inbox()) -> ok.
mark_read(Changes, {_Pid, Unread}) ->
    atomics:sub(Unread, 1, length(Changes)).
