%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Reports that this node is draining. If the planned stop never happens, its services stay hidden.
-module(barrel_p2p_doctor_drain).

-behaviour(barrel_p2p_finding).

%% Callbacks
-export([facts/0, findings/1]).

%% @doc Why this node is draining.
-spec facts() -> none | request | expiry.
facts() ->
    barrel_p2p_lifecycle:drain_cause().

%% @doc Evaluates the fact.
-spec findings(none | request | expiry) -> [barrel_p2p_finding:finding()].
findings(none) ->
    [];
findings(expiry) ->
    What = "this node is draining, because an expiry is about to end its links",
    Remedy = "write a new token to its token file, or correct the clocks; that ends the drain",
    [barrel_p2p_finding:new(draining, warning, What, Remedy, #{})];
findings(request) ->
    [
        barrel_p2p_finding:new(
            draining,
            notice,
            "this node is draining: other nodes do not find its services, and it accepts no streams",
            "stop it, or end draining with barrel_p2p undrain",
            #{}
        )
    ].
