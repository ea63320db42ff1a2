%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The <em>edits</em> of a map: writes that the table shows before the gossip node has applied them. The
%%% functions run in the process of the map.
%%%
%%% An edit wins against all that the gossip node has when it applies the edit, and `map_edited' reports that
%%% moment in order with the changes. So a change of the key is obsolete before that event, and newer after it.
-module(barrel_p2p_map_edits).

%% API
-export([new/0, set_handle/3, add/3, confirm/2, supersedes/2]).

-export_type([edits/0]).

-record(edits, {
    gossip = unknown :: unknown | {member | standalone, barrel_p2p_nif:node_handle()},
    %% the numbers of the last edit, and of the last one that the gossip node has reported
    last = 0 :: non_neg_integer(),
    confirmed = 0 :: non_neg_integer(),
    %% the last unconfirmed edit of each key
    keys = #{} :: #{Key :: binary() => pos_integer()}
}).

-opaque edits() :: #edits{}.

%% Twice the queue of the gossip node. This limit is reached only if its events are not being read.
-define(MAX_UNCONFIRMED, 4096).

%% @doc Returns the state before an open. The reply to that open follows the reports of all earlier edits.
-spec new() -> edits().
new() ->
    #edits{}.

-spec set_handle(member | standalone, barrel_p2p_nif:node_handle(), edits()) -> edits().
set_handle(Kind, Handle, Edits) ->
    Edits#edits{gossip = {Kind, Handle}}.

%% @doc Queues a write in the gossip node. `error': its result is not certain, so it needs a request.
-spec add(Map :: non_neg_integer(), barrel_p2p_map_server:write(), edits()) -> {ok, edits()} | error.
add(_Map, {remove, _Key, {exactly, _}}, _Edits) ->
    error;
add(_Map, _Write, #edits{gossip = unknown}) ->
    error;
add(_Map, _Write, #edits{last = Last, confirmed = Confirmed}) when Last - Confirmed >= ?MAX_UNCONFIRMED ->
    error;
add(Map, {_Operation, Key, Change}, #edits{gossip = {Kind, Handle}, last = Last, keys = Keys} = Edits) ->
    Number = Last + 1,
    case is_lasting(Kind) andalso barrel_p2p_nif:map_edit(Handle, Number, Map, Key, Change) of
        ok -> {ok, Edits#edits{last = Number, keys = Keys#{Key => Number}}};
        _ -> error
    end.

%% A standalone gossip node is replaced once the VM has a name. A later write must reach its successor.
is_lasting(member) -> true;
is_lasting(standalone) -> barrel_p2p_endpoint:name(undefined) =:= undefined.

%% @doc Applies the event `map_edited'.
-spec confirm(Number :: pos_integer(), edits()) -> edits().
confirm(Number, #edits{keys = Keys} = Edits) ->
    Edits#edits{confirmed = Number, keys = maps:filter(fun(_Key, Last) -> Last > Number end, Keys)}.

%% @doc Whether a change of this key that arrives now is older than an edit.
-spec supersedes(Key :: binary(), edits()) -> boolean().
supersedes(Key, #edits{keys = Keys}) ->
    is_map_key(Key, Keys).
