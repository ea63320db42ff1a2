%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Applies the options of a map: their defaults, and the validator. Runs in the caller.
-module(barrel_p2p_map_settings).

%% API
-export([with_defaults/1, is_valid/2]).

%% @doc Adds the defaults of missing options.
-spec with_defaults(barrel_p2p:or_list(barrel_p2p_map:options())) -> barrel_p2p_map:options().
with_defaults(Given) ->
    Options = barrel_p2p_options:to_map(Given),
    Defaults = #{
        tombstone_ttl_ms => barrel_p2p_config:get(barrel_p2p_map_tombstone_ttl_ms),
        prune_on_peer_down => false,
        persist => false
    },
    case Options of
        #{scan_ms := _} ->
            barrel_p2p_config:report_ignored('map option scan_ms', "removed entries are dropped without a scan");
        #{} ->
            ok
    end,
    maybe_drop_persist(maps:merge(Defaults, maps:remove(scan_ms, Options))).

%% A development shell without a node name has no directory, so its maps last as long as the VM.
maybe_drop_persist(#{internal := true} = Options) ->
    Options;
maybe_drop_persist(Options) ->
    HasDirectory = is_alive() orelse barrel_p2p_config:standalone_map_dir() =/= undefined,
    case barrel_p2p_mode:is_development() andalso not HasDirectory of
        true -> Options#{persist := false};
        false -> Options
    end.

%% @doc Whether the validator accepts a value. One that raises an exception refuses it.
-spec is_valid(barrel_p2p_map:options(), barrel_p2p_map:value()) -> boolean().
is_valid(#{validator := Validator}, Value) ->
    try run_validator(Validator, Value) of
        Answer -> Answer =:= true
    catch
        _:_ -> false
    end;
is_valid(#{}, _Value) ->
    true.

run_validator({Module, Function}, Value) -> Module:Function(Value);
run_validator(Fun, Value) -> Fun(Value).
