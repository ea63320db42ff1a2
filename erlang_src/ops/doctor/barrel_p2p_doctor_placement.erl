%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Findings about rings and children: other numbers of partitions, partitions without a child, children that
%%% fail or cannot move, and lost states.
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
    failing := [barrel_p2p_child_failures:failure()],
    stuck := [{barrel_p2p_child_pending:child(), barrel_p2p_child_pending:step()}],
    losses := [barrel_p2p_child_losses:loss()]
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
        failing => barrel_p2p_child_failures:list(),
        stuck => barrel_p2p_child_pending:stuck_moves(),
        losses => barrel_p2p_child_losses:list()
    }.

%% @doc Evaluates the facts.
-spec findings(facts()) -> [barrel_p2p_finding:finding()].
findings(#{rings := Rings, childless := Childless, failing := Failing} = Facts) ->
    Sizes = ring_size(Facts) ++ lists:flatmap(fun partitions/1, Rings),
    Sizes ++ childless(Childless) ++ failing(Failing) ++ stuck_moves(Facts) ++ lost_states(Facts).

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
failing([#{reason := Reason, summary := Summary} | _] = Failing) ->
    Shown = barrel_p2p_redact:choose(Summary, Reason),
    What = ["children keep failing on this node: ", join(fun describe/1, Failing), "; the first with ", Shown],
    Remedy =
        "remove the cause, which barrel_p2p failing and the log show; the children are then started again by themselves. "
        "If the state of a child is the cause, drop it with barrel_p2p_singleton:discard_state(Name) or "
        "barrel_p2p_shard_children:discard_state(Ring, Partition)",
    OnlyTimeouts = lists:all(fun(#{reason := Each}) -> Each =:= <<"start_timeout">> end, Failing),
    Details = #{count => length(Failing), only_timeouts => OnlyTimeouts},
    [barrel_p2p_finding:new(children_failing, warning, What, Remedy, Details)].

stuck_moves(#{stuck := Stuck}) ->
    ByStep = maps:groups_from_list(fun({_, Step}) -> Step end, fun({Child, _}) -> Child end, Stuck),
    [stuck_moves(Step, Children) || {Step, Children} <- lists:sort(maps:to_list(ByStep))].

stuck_moves(Step, Children) ->
    {Cause, Remedy} = explain_step(Step),
    What = ["children stay on this node, because ", Cause, ": ", join(fun describe/1, Children)],
    barrel_p2p_finding:new(moves_stuck, warning, What, Remedy, #{count => length(Children)}).

explain_step(stopping) ->
    {"they are busy or do not stop", "wait, or see what those children are doing; a stop of the node may lose their states"};
explain_step(too_large) ->
    {"their states exceed 256 MiB", "make the states smaller, then drain"};
explain_step(no_successor) ->
    {"no other node can take their states", "start or undrain a node that runs these children"};
explain_step(no_channel) ->
    {"no channel to their next node opens", "make net_adm:ping/1 to that node work; check its cookie and its addresses"}.

lost_states(#{losses := Losses}) ->
    ByCause = maps:groups_from_list(fun(#{cause := Cause}) -> Cause end, Losses),
    %% `barrel_p2p_doctor_entities' reports these by key
    OfChildren = maps:remove(unread_write, ByCause),
    [lost_states(Cause, Children) || {Cause, Children} <- lists:sort(maps:to_list(OfChildren))].

lost_states(Cause, Children) ->
    {Text, Remedy} = barrel_p2p_child_losses:explain(Cause),
    What = ["states were lost in the last hour: ", join(fun describe/1, Children), "; for each, ", Text],
    barrel_p2p_finding:new(states_lost, warning, What, Remedy, #{count => length(Children), cause => Cause}).

describe(#{set := Set, index := Index}) ->
    barrel_p2p_child_slots:describe(Set, Index).

sizes(Others) ->
    join(fun({Node, Size}) -> [barrel_p2p_text:term(Size, 80), " on ", barrel_p2p_text:value(Node)] end, Others).

join(Format, Items) ->
    lists:join(", ", lists:map(Format, lists:sublist(Items, ?MAX_NAMED)) ++ ["..." || length(Items) > ?MAX_NAMED]).
