%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc How much the replicated maps of this node hold, and how much they may hold.
-module(barrel_p2p_map_stats).

%% API
-export([all/0]).

-export_type([stats/0]).

%% Values are counted as encoded, also those that are not shown here. `forgotten' counts removals that were
%% forgotten before `tombstone_ttl_ms', because there were too many.
-type stats() :: #{
    values := non_neg_integer(),
    max_values := pos_integer(),
    value_bytes := non_neg_integer(),
    max_value_bytes := pos_integer(),
    removals := non_neg_integer(),
    max_removals := pos_integer(),
    removal_bytes := non_neg_integer(),
    max_removal_bytes := pos_integer(),
    forgotten := non_neg_integer()
}.

-define(ANSWER_MS, 5000).

%% @doc The figures of each map. Empty when the application does not run, or the gossip does not answer.
-spec all() -> #{barrel_p2p_map:name() => stats()}.
all() ->
    case barrel_p2p_map_sup:pids() of
        [] -> #{};
        _ -> of_maps(barrel_p2p_map_sup:names())
    end.

of_maps(Names) ->
    case barrel_p2p_endpoint:ask(fun barrel_p2p_nif:map_stats/2, ?ANSWER_MS) of
        {ok, {map_stats, _, Figures}} ->
            ById = maps:from_list(Figures),
            Id = fun(Name) -> barrel_p2p_nif:map_id(atom_to_binary(Name, utf8)) end,
            maps:from_list([{Name, Stats} || Name <- Names, #{} = Stats <- [maps:get(Id(Name), ById, none)]]);
        {error, _} ->
            #{}
    end.
