%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc A short orderly seed of the application soak.
-module(soak_SUITE).
-tier(slow).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

-export([suite/0, all/0, an_application_loses_nothing_in_orderly_events/1]).

suite() ->
    [{timetrap, {minutes, 20}}].

all() ->
    [an_application_loses_nothing_in_orderly_events].

an_application_loses_nothing_in_orderly_events(Config) ->
    Dir = filename:join(?config(priv_dir, Config), "nodes"),
    Load = #{counters => true, entities => false},
    Verdicts = barrel_p2p_soak_deploys:run(#{kind => orderly, load => Load, seed => 1, ms => 15000, dir => Dir}),
    ?assertEqual([], [{Invariant, lists:sublist(Broken, 5)} || {Invariant, _, [_ | _] = Broken} <- Verdicts]).
