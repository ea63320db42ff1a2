%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The operations for a store that keeps each version of a value under its own key of a map. They
%%% run in the caller.
-module(barrel_p2p_map_versions).

%% API
-export([remove_exact/4, newest_first/2, send_put/3, send_remove/2]).

-type name() :: barrel_p2p_map:name().
-type key() :: barrel_p2p_map:key().

%% @doc Removes a key if it has this value. A later write survives, also one that has not arrived yet.
-spec remove_exact(name(), key(), barrel_p2p_map:value(), barrel_p2p_map:write_options()) ->
    ok | {error, barrel_p2p_map:copies_error()}.
remove_exact(Name, Key, Value, Options) ->
    KeyBytes = barrel_p2p_canonical:encode(Key),
    Result = remove_bytes(Name, KeyBytes, barrel_p2p_term:encode(Value), Options),
    case {Result, barrel_p2p_map:get(Name, Key)} of
        {ok, {ok, Value}} -> remove_as_stored(Name, KeyBytes, Value, Options);
        _ -> Result
    end.

%% @doc Sorts keys by the time of their last write. Those without a value come last.
-spec newest_first(name(), [key()]) -> {ok, [key()]} | {error, term()}.
newest_first(Name, Keys) ->
    Map = barrel_p2p_map_sup:id(Name),
    ByBytes = maps:from_list([{barrel_p2p_canonical:encode(Key), Key} || Key <- Keys]),
    case barrel_p2p_gossip:write(fun(Node, Id) -> barrel_p2p_nif:map_sort(Node, Id, Map, maps:keys(ByBytes)) end) of
        {sorted, Sorted} -> {ok, lists:uniq([map_get(Bytes, ByBytes) || Bytes <- Sorted] ++ Keys)};
        {error, _} = Error -> Error
    end.

%% @doc Writes a value before the caller's next write, and does not wait for the result.
-spec send_put(name(), key(), barrel_p2p_map:value()) -> ok.
send_put(Name, Key, Value) ->
    send(Name, {put, barrel_p2p_canonical:encode(Key), barrel_p2p_term:encode(Value)}).

%% @doc The same for a removal.
-spec send_remove(name(), key()) -> ok.
send_remove(Name, Key) ->
    send(Name, {remove, barrel_p2p_canonical:encode(Key), if_present}).

%%%===================================================================
%%% Internal
%%%===================================================================

send(Name, Write) ->
    case barrel_p2p_map_sup:find(Name) of
        {ok, #{pid := Pid}} ->
            _Abandoned = gen_server:receive_response(gen_server:send_request(Pid, Write), 0),
            ok;
        error ->
            ok
    end.

remove_bytes(Name, KeyBytes, ValueBytes, Options) ->
    barrel_p2p_map:write_with_copies(Name, {remove, KeyBytes, {exactly, ValueBytes}}, Options).

%% Another release of OTP may have encoded the value differently.
remove_as_stored(Name, KeyBytes, Value, Options) ->
    Map = barrel_p2p_map_sup:id(Name),
    Prefix = binary:part(KeyBytes, 0, byte_size(KeyBytes) - 1),
    case barrel_p2p_gossip:write(fun(Node, Id) -> barrel_p2p_nif:map_show(Node, Id, Map, Prefix) end) of
        {error, _} ->
            {error, busy};
        {_OkOrMore, Page} ->
            Stored = proplists:get_value(KeyBytes, Page),
            case is_binary(Stored) andalso barrel_p2p_term:decode(Stored) of
                {ok, Value} -> remove_bytes(Name, KeyBytes, Stored, Options);
                _Changed -> ok
            end
    end.
