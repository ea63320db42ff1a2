%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Causes conflicts of `via' names without a netsplit.
-module(test_names).

-export([register_beside_others/2]).

%% @doc Registers like a caller that has looked for holders just before their entries arrived.
register_beside_others(Name, Pid) ->
    Key = barrel_p2p_canonical:encode(Name),
    gen_server:call(barrel_p2p_registry, {register, Name, Key, Pid, via}, infinity).
