%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The maps that the cluster had when this node joined it, and that this node has not fetched yet.
%%%
%%% The members that keep such a map may stop before the application opens it here. It must not look
%%% like a new, empty map then. A file `expected-ID' beside the maps carries that over restarts.
%%% It holds a member's mark of the map, which tells the entries of the cluster from the writes of
%%% nodes that still wait. The functions run in the caller, and wait for the disk.
-module(barrel_p2p_map_expected).

%% API
-export([learn/1, is_expected/1, has_arrived/1, remove/1]).
%% Internal, called by other nodes
-export([awaited/0]).

-define(REPLY_MS, 5000).
%% Limits the files that other nodes can cause.
-define(MAX_MAPS, 1000).

%% @doc Asks members for their maps, after {@link barrel_p2p_map_stored:fetch/2} from them.
-spec learn([node()]) -> ok.
learn(Nodes) ->
    %% A fetch from a member that waits for a map does not complete it.
    Awaited = ask_marks(Nodes, ?MODULE, awaited),
    Written = ask_marks(Nodes, barrel_p2p_map_mark, new),
    Maps = maps:keys(maps:merge(Written, Awaited)),
    Fetched = lists:filter(fun barrel_p2p_map_stored:was_fetched/1, Maps),
    Expected = maps:merge(maps:without(Fetched, Written), Awaited),
    lists:foreach(fun add/1, lists:sublist(maps:to_list(Expected), ?MAX_MAPS)),
    lists:foreach(fun remove/1, lists:filter(fun has_arrived/1, Fetched)).

ask_marks(Nodes, Module, Function) ->
    Replies = barrel_p2p_remote:multicall(Nodes, Module, Function, [], ?REPLY_MS),
    Pairs = lists:append([Mark || {ok, Mark} <- Replies, is_list(Mark)]),
    maps:from_list([Pair || {Map, Ranges} = Pair <- Pairs, is_integer(Map), is_binary(Ranges)]).

%% @private Returns the marks of the expected maps that are open or have entries here. The other
%% maps may be retired, and must not pass from node to node for ever.
-spec awaited() -> barrel_p2p_map_mark:mark().
awaited() ->
    Open = lists:map(fun barrel_p2p_map_sup:id/1, barrel_p2p_map_sup:names()),
    Written = [Map || {Map, _Ranges} <- barrel_p2p_map_mark:new()],
    Marks = [{Map, read_ranges(Map)} || Map <- lists:usort(Open ++ Written)],
    [Mark || {_Map, Ranges} = Mark <- Marks, Ranges =/= <<>>].

%% @doc Whether a map is one of these.
-spec is_expected(Map :: non_neg_integer()) -> boolean().
is_expected(Map) ->
    barrel_p2p_endpoint:name(undefined) =/= undefined andalso filelib:is_regular(file_of(Map)).

%% @doc Whether an expected map, which is open or loaded, has the writes of its mark. If not, it
%% syncs with the reachable replicas.
-spec has_arrived(Map :: non_neg_integer()) -> boolean().
has_arrived(Map) ->
    case read_ranges(Map) of
        <<>> -> false;
        Ranges -> barrel_p2p_map_stored:covers(Map, Ranges)
    end.

%% @doc Reports that a map has had its first sync, or is deleted.
-spec remove(Map :: non_neg_integer()) -> ok.
remove(Map) ->
    case is_expected(Map) of
        true -> ignore_failure(file:delete(file_of(Map), [raw]));
        false -> ok
    end.

%% An earlier mark stays, because the member that gave the new one may lack the entries too.
add({Map, Ranges}) ->
    case read_ranges(Map) of
        <<>> -> ignore_failure(file:write_file(file_of(Map), Ranges, [raw, sync]));
        _Earlier -> ok
    end.

%% A full disk leaves the file empty.
read_ranges(Map) ->
    case prim_file:read_file(file_of(Map)) of
        {ok, Ranges} -> barrel_p2p_map_mark:listed_ranges(Ranges);
        {error, _} -> <<>>
    end.

%% The maps report a disk that fails.
ignore_failure(_Result) ->
    ok.

file_of(Map) ->
    filename:join(barrel_p2p_config:get(barrel_p2p_map_data_dir), "expected-" ++ integer_to_list(Map)).
