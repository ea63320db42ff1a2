%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Findings about rings and children: other numbers of partitions, partitions without a child, and children that fail.
-module(barrel_p2p_doctor_placement).

-behaviour(barrel_p2p_finding).

%% Callbacks
-export([facts/0, findings/1]).

-export_type([facts/0]).

-type facts() :: #{
    %% the reachable nodes whose `ring_size' differs from that of this node
    other_sizes := [{node(), pos_integer()}],
    established_size := pos_integer(),
    rings := [barrel_p2p_rings:info()],
    childless := [node()],
    failing := [barrel_p2p_slots:failure()]
}.

%% The nodes or children that a text names.
-define(MAX_NAMED, 10).

%% @doc Collects the data.
-spec facts() -> facts().
facts() ->
    #{
        other_sizes => lists:sort(maps:get(other_sizes, barrel_p2p_shard:info())),
        established_size => barrel_p2p_shard:established_size(),
        rings => barrel_p2p_rings:list(),
        childless => barrel_p2p_shard:childless(),
        failing => barrel_p2p_slots:failing()
    }.

%% @doc Evaluates the facts.
-spec findings(facts()) -> [barrel_p2p_finding:finding()].
findings(#{rings := Rings, childless := Childless, failing := Failing} = Facts) ->
    ring_size(Facts) ++ lists:append([partitions(Ring) || Ring <- Rings]) ++ childless(Childless) ++ failing(Failing).

ring_size(#{other_sizes := []}) ->
    [];
ring_size(#{other_sizes := Others, established_size := Size}) ->
    What = ["other nodes have another ring_size than this one, and only nodes with ", integer_to_list(Size), " own partitions: ", sizes(Others)],
    Remedy = "configure the same ring_size on all nodes; the new one takes effect when the last node with the old one has stopped",
    [barrel_p2p_finding:new(ring_size_differs, error, What, Remedy, #{nodes => [Node || {Node, _} <- Others]})].

partitions(#{other_sizes := []}) ->
    [];
partitions(#{name := Name, partitions := Size, other_sizes := Others}) ->
    Ring = [barrel_p2p_admin_text:short_term(Term) || {ok, Term} <- [Name]],
    What = ["the ring ", Ring, " has ", integer_to_list(Size), " partitions, and nodes with another number own nothing: ", sizes(Others)],
    Remedy = "give the ring the same partitions on all nodes, or give the new number a ring with a new name",
    [barrel_p2p_finding:new(partitions_differ, error, What, Remedy, #{nodes => [Node || {Node, _} <- Others]})].

childless([]) ->
    [];
childless(Nodes) ->
    What = ["partitions of the default ring have no child, because their owners run no shard children: ", join(fun barrel_p2p_text:value/1, Nodes)],
    Remedy = "give the children a named ring, or configure {placement, false} on those nodes",
    [barrel_p2p_finding:new(partitions_without_child, warning, What, Remedy, #{nodes => Nodes})].

failing([]) ->
    [];
failing([#{reason := Reason} | _] = Failing) ->
    Describe = fun(#{set := Set, index := Index}) -> barrel_p2p_slots:describe(Set, Index) end,
    What = ["children keep failing on this node: ", join(Describe, Failing), "; the first with ", Reason],
    Remedy = "remove the cause, which barrel_p2p failing and the log show; the children are then started again by themselves",
    [barrel_p2p_finding:new(children_failing, warning, What, Remedy, #{count => length(Failing)})].

sizes(Others) ->
    join(fun({Node, Size}) -> [barrel_p2p_admin_text:short_term(Size), " on ", barrel_p2p_text:value(Node)] end, Others).

join(Format, Items) ->
    lists:join(", ", lists:map(Format, lists:sublist(Items, ?MAX_NAMED)) ++ ["..." || length(Items) > ?MAX_NAMED]).
