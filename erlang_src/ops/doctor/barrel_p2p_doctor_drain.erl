%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Reports that this node is draining. If the planned stop never happens, its services stay hidden.
-module(barrel_p2p_doctor_drain).

-behaviour(barrel_p2p_finding).

%% Callbacks
-export([facts/0, findings/1]).

%% @doc Whether this node is draining.
-spec facts() -> boolean().
facts() ->
    barrel_p2p_drain_flag:is_set().

%% @doc Evaluates the fact.
-spec findings(IsDraining :: boolean()) -> [barrel_p2p_finding:finding()].
findings(false) ->
    [];
findings(true) ->
    [
        barrel_p2p_finding:new(
            draining,
            notice,
            "this node is draining: other nodes do not find its services, and it accepts no streams",
            "stop it, or end draining with barrel_p2p undrain",
            #{}
        )
    ].
