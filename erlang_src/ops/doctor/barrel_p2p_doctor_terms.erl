%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Findings about services and map entries of other nodes that are hidden on this node.
-module(barrel_p2p_doctor_terms).

-behaviour(barrel_p2p_finding).

%% Callbacks
-export([facts/0, findings/1]).

-export_type([facts/0]).

-type facts() :: #{
    %% entries that exceed the atom budget
    hidden_services := non_neg_integer(),
    hidden_entries := [{barrel_p2p_map:name(), non_neg_integer()}],
    max_remote_atoms := non_neg_integer()
}.

-spec facts() -> facts().
facts() ->
    #{hidden := Services} = barrel_p2p_services:stats(),
    #{
        hidden_services => Services,
        hidden_entries => barrel_p2p_map_sup:hidden(),
        max_remote_atoms => barrel_p2p_config:get(max_remote_atoms)
    }.

%% @doc Evaluates the facts.
-spec findings(facts()) -> [barrel_p2p_finding:finding()].
findings(#{hidden_services := Services, hidden_entries := Maps, max_remote_atoms := Limit}) ->
    case [io_lib:format("~b services", [Services]) || Services > 0] ++ [of_map(Hidden) || {_, Count} = Hidden <- Maps, Count > 0] of
        [] ->
            [];
        Parts ->
            [
                barrel_p2p_finding:new(
                    entries_hidden,
                    warning,
                    [
                        "entries of other nodes are not shown here, because they need more new atoms than max_remote_atoms allows: ",
                        lists:join(", ", Parts)
                    ],
                    io_lib:format(
                        "raise the limit: application:set_env(barrel_p2p, max_remote_atoms, ~b), and in the configuration; the "
                        "entries appear within seconds. Binaries in place of atoms do not count",
                        [max(1000, 2 * Limit)]
                    ),
                    #{services => Services, maps => maps:from_list([Hidden || {_, Count} = Hidden <- Maps, Count > 0])}
                )
            ]
    end.

of_map({Name, Count}) ->
    io_lib:format("~b of the map ~ts", [Count, barrel_p2p_text:term(Name)]).
