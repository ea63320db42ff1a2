%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Validates the arguments of {@link barrel_p2p_map:new/2}, which `replicated_maps' also holds.
-module(barrel_p2p_map_options).

%% API
-export([check/2]).

%% One year, the same limit as in the configuration.
-define(MAX_MS, 31536000000).

%% @doc Validates a map's name and options.
-spec check(term(), term()) -> ok | {error, invalid_map_name | {invalid_option, term()}}.
check(Name, _Options) when not is_atom(Name); Name =:= '' ->
    {error, invalid_map_name};
check(_Name, Options) ->
    Keys = [validator, tombstone_ttl_ms, prune_on_peer_down, persist, scan_ms],
    IsValid = fun({Key, Value}) -> is_option(Key, Value) end,
    barrel_p2p_options:check({"barrel_p2p_map:new", Keys}, IsValid, Options).

is_option(validator, {Module, Function}) -> is_atom(Module) andalso is_atom(Function);
is_option(validator, Fun) -> is_function(Fun, 1);
is_option(tombstone_ttl_ms, Ms) -> is_integer(Ms) andalso Ms > 0 andalso Ms =< ?MAX_MS;
is_option(prune_on_peer_down, Value) -> is_boolean(Value);
is_option(persist, Value) -> is_boolean(Value);
%% from the published 0.1 API
is_option(scan_ms, _) -> true.
