%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Reads boot flags of the VM, and interprets OTP's flags as OTP does.
%%%
%%% The functions work in early boot.
-module(barrel_p2p_flags).

%% API
-export([last/1, has_value/2, connect_all/0, is_hidden/0]).

%% @doc The last value of a flag that may be given more than once.
-spec last(Flag :: atom()) -> {ok, string()} | undefined.
last(Flag) ->
    case init:get_argument(Flag) of
        {ok, Occurrences} ->
            case [Last || [_ | _] = Values <- Occurrences, Last <- [lists:last(Values)]] of
                [] -> undefined;
                Found -> {ok, lists:last(Found)}
            end;
        error ->
            undefined
    end.

%% @doc Whether any occurrence of a flag has this value.
-spec has_value(Flag :: atom(), string()) -> boolean().
has_value(Flag, Value) ->
    case init:get_argument(Flag) of
        {ok, Occurrences} -> lists:member(Value, lists:append(Occurrences));
        error -> false
    end.

%% @doc Returns whether `global' connects all nodes. As in `global:init/1', the kernel parameter overrides the flag.
%% Other nodes call this function remotely.
-spec connect_all() -> boolean().
connect_all() ->
    case application:get_env(kernel, connect_all) of
        {ok, Value} when is_boolean(Value) ->
            Value;
        _ ->
            case init:get_argument(connect_all) of
                {ok, [["false" | _] | _]} -> false;
                _ -> true
            end
    end.

%% @doc Returns whether this node is hidden. Uses the decision of `net_kernel' if the distribution runs, and otherwise
%% the flags. A node that does not listen is hidden.
-spec is_hidden() -> boolean().
is_hidden() ->
    case persistent_term:get({net_kernel, publish_type}, undefined) of
        undefined -> not listens() orelse hidden_flag();
        Type -> Type =:= hidden
    end.

listens() ->
    case init:get_argument(dist_listen) of
        {ok, [["false" | _] | _]} -> false;
        _ -> true
    end.

hidden_flag() ->
    case init:get_argument(hidden) of
        {ok, [[] | _]} -> true;
        {ok, [["true" | _] | _]} -> true;
        _ -> false
    end.
