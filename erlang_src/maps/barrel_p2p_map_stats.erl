%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Sizes and limits of the replicated maps on this node.
-module(barrel_p2p_map_stats).

%% API
-export([all/0]).

-export_type([stats/0]).

%% Values are counted in encoded form and include hidden ones. `forgotten' counts removals that were
%% dropped before `tombstone_ttl_ms' because there were too many. `divergent' lists the nodes whose replica
%% has stayed different from this one in spite of a full comparison, each with the time for which it has.
-type stats() :: #{
    values := non_neg_integer(),
    max_values := pos_integer(),
    value_bytes := non_neg_integer(),
    max_value_bytes := pos_integer(),
    removals := non_neg_integer(),
    max_removals := pos_integer(),
    removal_bytes := non_neg_integer(),
    max_removal_bytes := pos_integer(),
    forgotten := non_neg_integer(),
    %% entries that wait for the clock of this node
    parked := non_neg_integer(),
    %% the writers of those that wait for more than a minute, with the time left; a name may be empty
    far_ahead := [{Node :: binary(), Ms :: pos_integer()}],
    %% how far the stamps of this node are ahead of a wall clock that has gone back, or 0
    clock_lead_ms := non_neg_integer(),
    full_comparisons := non_neg_integer(),
    divergent := [{Node :: binary(), Ms :: non_neg_integer()}]
}.

-define(REPLY_TIMEOUT_MS, 5000).

%% @doc Returns the statistics of each map. Empty if the application is not running or the gossip node does not reply.
-spec all() -> #{barrel_p2p_map:name() => stats()}.
all() ->
    case barrel_p2p_map_sup:pids() of
        [] -> #{};
        _ -> fetch_stats(barrel_p2p_map_sup:names())
    end.

fetch_stats(Names) ->
    case barrel_p2p_endpoint:request(fun barrel_p2p_nif:map_stats/2, ?REPLY_TIMEOUT_MS) of
        {ok, {map_stats, _, AllStats}} ->
            ById = maps:from_list(AllStats),
            maps:from_list([{Name, Stats} || Name <- Names, #{} = Stats <- [maps:get(barrel_p2p_map_sup:id(Name), ById, none)]]);
        {error, _} ->
            #{}
    end.
