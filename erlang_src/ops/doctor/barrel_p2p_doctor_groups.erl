%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Findings about process groups: memberships that do not fit the registry, or are not shown on this node.
-module(barrel_p2p_doctor_groups).

-behaviour(barrel_p2p_finding).

%% Callbacks
-export([facts/0, findings/1]).

-export_type([facts/0]).

-type facts() :: #{
    %% of this node
    memberships := non_neg_integer(),
    services := non_neg_integer(),
    unpublished := non_neg_integer(),
    %% the entries of all nodes; a service that several nodes have counts once
    total := non_neg_integer(),
    max_names := pos_integer(),
    %% memberships of other nodes that exceed the atom budget
    hidden := [{barrel_p2p_pg:scope(), pos_integer()}],
    max_remote_atoms := non_neg_integer()
}.

-define(WARN_PERCENT, 90).

-spec facts() -> facts().
facts() ->
    #{own := Own, unpublished := Unpublished} = barrel_p2p_entries:stats(),
    #{
        memberships => Own,
        services => length(barrel_p2p_services:own()),
        unpublished => Unpublished,
        total => maps:get(names, barrel_p2p_services:stats()) + barrel_p2p_entries_table:count() + Own,
        max_names => barrel_p2p_config:get(max_names),
        hidden => [{Scope, Hidden} || {Scope, #{hidden := Hidden}} <- barrel_p2p_pg_scope:running(), Hidden > 0],
        max_remote_atoms => barrel_p2p_config:get(max_remote_atoms)
    }.

%% @doc Evaluates the facts.
-spec findings(facts()) -> [barrel_p2p_finding:finding()].
findings(Facts) ->
    room(Facts) ++ hidden(Facts).

room(#{unpublished := Unpublished}) when Unpublished > 0 ->
    [
        barrel_p2p_finding:new(
            memberships_unpublished,
            error,
            io_lib:format("other nodes do not see ~b services, memberships or candidacies of this node, because the registry is full", [Unpublished]),
            "let processes leave groups or unregister services; they appear within seconds when there is room",
            #{unpublished => Unpublished}
        )
    ];
room(#{memberships := Memberships, services := Services, total := Total, max_names := Max}) when Total * 100 >= Max * ?WARN_PERCENT ->
    [
        barrel_p2p_finding:new(
            memberships_near_limit,
            warning,
            io_lib:format("the cluster has about ~b services and memberships of groups; beyond ~b, joins and registrations fail", [Total, Max]),
            "raise max_names on all nodes; barrel_p2p groups shows the largest groups",
            #{memberships => Memberships, services => Services}
        )
    ];
room(_) ->
    [].

hidden(#{hidden := []}) ->
    [];
hidden(#{hidden := Scopes, max_remote_atoms := Limit}) ->
    [
        barrel_p2p_finding:new(
            memberships_hidden,
            warning,
            [
                "members of groups are not shown here, because they need more new atoms than max_remote_atoms allows: ",
                lists:join(", ", [[integer_to_list(Count), " of the scope ", barrel_p2p_text:term(Scope)] || {Scope, Count} <- Scopes])
            ],
            io_lib:format(
                "raise the limit: application:set_env(barrel_p2p, max_remote_atoms, ~b), and in the configuration; the "
                "members appear within seconds. Binaries in the names of groups do not count",
                [max(1000, 2 * Limit)]
            ),
            #{scopes => maps:from_list(Scopes)}
        )
    ].
