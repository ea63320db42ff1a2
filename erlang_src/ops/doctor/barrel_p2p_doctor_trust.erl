%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Findings about a trust store that is nearly full or unreadable.
-module(barrel_p2p_doctor_trust).

-behaviour(barrel_p2p_finding).

%% Callbacks
-export([facts/0, findings/1]).

-export_type([facts/0]).

-type facts() :: #{
    mode := tofu | strict | off,
    counts := {ok, barrel_p2p_nif:trust_counts()} | {error, term()}
}.

%% Percentages of max_pins.
-define(NOTICE_PERCENT, 80).
-define(WARNING_PERCENT, 95).

%% @doc Counts the keys.
-spec facts() -> facts().
facts() ->
    #{mode => barrel_p2p_dist_keys:get_trust_mode(), counts => barrel_p2p_dist_keys:counts()}.

%% @doc Evaluates the facts.
-spec findings(facts()) -> [barrel_p2p_finding:finding()].
findings(#{mode := Mode, counts := {ok, #{pins := Pins, max_pins := Limit}}}) when
    Mode =/= off, Pins * 100 >= Limit * ?NOTICE_PERCENT
->
    [
        barrel_p2p_finding:new(
            trust_store_full,
            case Pins * 100 >= Limit * ?WARNING_PERCENT of
                true -> warning;
                false -> notice
            end,
            io_lib:format("the trust store holds ~b keys of the ~b that max_pins allows; beyond that new nodes are refused", [Pins, Limit]),
            "remove the keys of nodes that are gone: barrel_p2p trust prune; or raise max_pins and start the node again",
            #{pins => Pins, max_pins => Limit}
        )
    ];
findings(#{counts := {error, {Code, Text}}}) when is_binary(Text) ->
    [
        barrel_p2p_finding:new(
            trust_store_unreadable,
            error,
            ["the trust store cannot be read, so new nodes are refused: ", Text],
            "do what the text says; nothing has to be started again",
            #{reason => Code}
        )
    ];
findings(_) ->
    [].
