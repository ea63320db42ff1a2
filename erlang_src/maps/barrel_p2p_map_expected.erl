%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The maps that the cluster had when this node joined it, and that this node has not fetched yet.
%%%
%%% The members that keep such a map may stop before the application opens it here. It must not look
%%% like a new, empty map then. An empty file `expected-ID' beside the maps carries that over restarts.
%%% The functions run in the caller, and wait for the disk.
-module(barrel_p2p_map_expected).

%% API
-export([learn/1, is_expected/1, remove/1]).

-define(REPLY_MS, 5000).
%% Limits the files that other nodes can cause.
-define(MAX_MAPS, 1000).

%% @doc Asks members for their maps, after {@link barrel_p2p_map_stored:fetch/2} from them.
-spec learn([node()]) -> ok.
learn(Nodes) ->
    Replies = erpc:multicall(Nodes, barrel_p2p_map_mark, new, [], ?REPLY_MS),
    Maps = lists:usort([Map || {ok, Mark} <- Replies, is_list(Mark), {Map, _} <- Mark, is_integer(Map)]),
    {Fetched, Others} = lists:partition(fun barrel_p2p_map_stored:was_fetched/1, Maps),
    lists:foreach(fun remove/1, Fetched),
    lists:foreach(fun add/1, lists:sublist(Others, ?MAX_MAPS)).

%% @doc Whether a map is one of these.
-spec is_expected(Map :: non_neg_integer()) -> boolean().
is_expected(Map) ->
    barrel_p2p_endpoint:name(undefined) =/= undefined andalso filelib:is_regular(file_of(Map)).

%% @doc Reports that a map has had its first sync, or is deleted.
-spec remove(Map :: non_neg_integer()) -> ok.
remove(Map) ->
    case is_expected(Map) of
        true -> ignore_failure(file:delete(file_of(Map), [raw]));
        false -> ok
    end.

add(Map) ->
    ignore_failure(file:write_file(file_of(Map), <<>>, [raw, sync])).

%% The maps report a disk that fails.
ignore_failure(_Result) ->
    ok.

file_of(Map) ->
    filename:join(barrel_p2p_config:get(barrel_p2p_map_data_dir), "expected-" ++ integer_to_list(Map)).
