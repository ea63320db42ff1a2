%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The rules of ownership. Pure.
%%%
%%% A <em>slot</em> is a singleton or one partition of a ring. Its child runs only on a node that holds its
%%% <em>tenure</em>. When the child has stopped, the tenure is parked, until a successor takes it with the child's state.
%%% The predecessor keeps a <em>copy</em> of both until a child works with that state, in case the successor is killed.
%%% A node creates a tenure only if it sees none, so two exist only after the nodes were separated. Each of the
%%% nodes then publishes a rank, and all compare the same numbers.
%%%
%%% The first of these rules that tells two ranks apart decides:
%%% <ol>
%%% <li>A used child wins, and then one that has inherited a state.</li>
%%% <li>The side with the majority of the voters wins, and then the one with more members.</li>
%%% <li>A node that had met a member wins against one that was always alone.</li>
%%% <li>The higher fence wins. If both nodes were always alone, the older tenure wins instead.</li>
%%% </ol>
%%% A newcomer has created its tenure only because its contacts were silent. That tenure wins only if its child
%%% was used, and the older one was neither used nor started with a state. For a singleton with a
%%% quorum, only the side and the fence count. A tenure loses only to numbers that its rival has
%%% published, so that both cannot lose.
%%%
%%% The winner restarts with its state, to get a higher fence, if it has won only by use. It also does
%%% if the loser had the higher fence, and the winner is a singleton or has called `take_over/0'.
-module(barrel_p2p_child_tenure).

%% API
-export([new/1, succeed/2, record_creation/2, claim/1, meet/4, rivals/2, contenders/2, needs_use/2]).
-export([without_copies/1, nodes_in/2, has_running_child/1, is_tenure/1]).

-export_type([tenure/0, others/0, history/0]).

-type fence() :: barrel_p2p_fences:fence().
-type tenure() :: #{
    %% `given': a copy. `lost': another tenure continues, or has made the copy outdated.
    phase := held | parked | given | lost,
    fence := fence(),
    %% the last fence under which a child has worked, or 0; handovers keep it, so it is the version of the state
    started := fence(),
    %% the fence with which the tenure was created; handovers keep it
    origin := fence(),
    %% the past of the node that has created the tenure; handovers keep it, because a successor may have started later
    created => past(),
    %% for each rival and its origin, the side and the fence of this tenure when the two met
    sides := #{{node(), Origin :: fence()} => {Side :: pos_integer(), fence()}},
    %% `false' for a singleton with a quorum. Unless all rivals are `ranked', `sides' decides.
    ranked := boolean(),
    %% fixed while the tenure has contenders
    rank => rank(),
    %% `used': this child, or one whose state it got, was called or wrote a map. `inherited': it only got a state.
    use => unused | inherited | used,
    %% the child may have a state; the size of that state, in a parked tenure and a copy
    stateful := boolean(),
    bytes => non_neg_integer(),
    _ => _
}.
-type rank() :: {Use :: 0..2, Side :: non_neg_integer(), HadMember :: boolean(), Tiebreak :: integer()}.
%% For the time of a fence: the fewest members that this node has reached since, and whether it had met one by then.
%% If a contact was silent then, also the nodes that it had met.
-type history() :: fun((fence()) -> past()).
-type past() :: {Side :: pos_integer(), HadMember :: boolean()} | {pos_integer(), boolean(), Met :: [node()]}.
%% The tenures of one slot on other reachable nodes.
-type others() :: #{node() => tenure()}.

%% @doc Returns a held tenure without a predecessor.
-spec new(fence()) -> tenure().
new(Fence) ->
    #{
        phase => held, fence => Fence, started => 0, origin => Fence, sides => #{},
        ranked => true, use => unused, stateful => false
    }.

%% @doc Returns the held tenure that follows a parked one or a copy. The first successor of a copy may still run on an
%% unreachable node, so the second has its own origin.
-spec succeed(fence(), Previous :: tenure()) -> tenure().
succeed(Fence, #{phase := given} = Copy) ->
    succeed(Fence, maps:remove(created, Copy#{phase := parked, origin := Fence}));
succeed(Fence, Previous) ->
    Inherited = maps:with([origin, created, started, ranked, stateful], Previous),
    maps:merge(new(Fence), Inherited#{use => inherit_use(Previous)}).

%% @doc Records the past of this node in a tenure that has none: a new one, or one from the previous release.
-spec record_creation(tenure(), history()) -> tenure().
record_creation(#{created := _} = Tenure, _History) -> Tenure;
record_creation(#{origin := Origin} = Tenure, History) -> Tenure#{created => History(Origin)}.

%% An empty child hands over an empty state, which must not rank with one that has data.
inherit_use(#{use := used}) -> used;
inherit_use(#{stateful := true}) -> inherited;
inherit_use(#{}) -> unused.

%% @doc Returns what a node must do to get a tenure. The newest copy is taken only if there is nothing else.
-spec claim(others()) -> create | {take, node(), fence()} | wait.
claim(Others) ->
    All = maps:values(Others),
    Copies = [{Started, Fence, Node} || {Node, #{phase := given, started := Started, fence := Fence}} <- maps:to_list(Others)],
    case [Other || {_, Tenure} = Other <- maps:to_list(without_copies(Others)), not is_succeeded(Tenure, All)] of
        [] when Copies =:= [] -> create;
        [] -> {_, Fence, Node} = lists:max(Copies), {take, Node, Fence};
        [{Node, #{phase := parked, fence := Fence}}] -> {take, Node, Fence};
        _ -> wait
    end.

%% @doc Returns the tenures that compete with `Own', or whose child still runs.
-spec rivals(Own :: tenure(), others()) -> others().
rivals(Own, Others) ->
    maps:filter(fun(_Node, Other) -> not is_succeeded(Other, [Own]) end, without_copies(Others)).

%% @doc Returns the rivals that have not lost.
-spec contenders(Own :: tenure(), others()) -> [{node(), tenure()}].
contenders(Own, Others) ->
    [Rival || {_, #{phase := Phase}} = Rival <- maps:to_list(rivals(Own, Others)), Phase =/= lost].

%% @doc Returns the nodes whose tenure has one of these phases.
-spec nodes_in([held | parked | given | lost], #{node() => tenure() | undefined}) -> [node()].
nodes_in(Phases, Tenures) ->
    [Node || {Node, #{phase := Phase}} <- maps:to_list(Tenures), lists:member(Phase, Phases)].

%% @doc Whether the child of one of these tenures works.
-spec has_running_child(others()) -> boolean().
has_running_child(Others) ->
    [Fence || #{phase := held, fence := Fence, started := Fence} <- maps:values(Others)] =/= [].

%% @doc Returns the tenures that are not copies.
-spec without_copies(others()) -> others().
without_copies(Others) ->
    maps:filter(fun(_Node, #{phase := Phase}) -> Phase =/= given end, Others).

%% @doc Returns the tenure of node `Self' after it has seen the others. The greatest rank continues.
-spec meet(Self :: node(), Own :: tenure(), others(), history()) -> tenure().
meet(_Self, #{phase := lost} = Own, _Others, _History) ->
    Own;
meet(Self, #{phase := Phase} = Own, Others, History) ->
    case Phase =:= given orelse is_succeeded(Own, maps:values(Others)) of
        true -> end_contest(Own#{phase := copy_phase(Own, Others)});
        false -> compete(Self, Own, contenders(Own, Others), History)
    end.

%% @doc Whether a tenure with a rank would lose if use did not count. A loser may vanish before its rank
%% is seen, so a side of one assumes that it would.
-spec needs_use(Own :: tenure(), others()) -> boolean().
needs_use(#{rank := {0, _, _, _}}, _Others) ->
    false;
needs_use(#{rank := {_, Side, HadMember, Tiebreak}} = Own, Others) ->
    IsGreater = fun
        (#{rank := {_, TheirSide, TheyHadMember, Theirs}}) ->
            {TheirSide, TheyHadMember, Theirs} > {Side, HadMember, Tiebreak};
        (#{}) ->
            Side =:= 1
    end,
    lists:any(IsGreater, maps:values(rivals(Own, Others))).

%% A child that runs with an older version has continued on another side, so its state has diverged from the copy.
copy_phase(#{started := Own}, Others) ->
    IsLater = fun(#{phase := Phase, started := Started}) -> Started > Own orelse Phase =:= held andalso 0 < Started andalso Started < Own end,
    case lists:any(IsLater, maps:values(Others)) of
        true -> lost;
        false -> given
    end.

compete(_Self, Own, [], _History) ->
    end_contest(Own);
compete(Self, #{origin := Origin, fence := Fence, sides := Stated} = Own, Rivals, History) ->
    Pasts = maps:from_list([
        {{Node, Other}, read_past(History(max(Origin, Other)), Own, Rival)}
     || {Node, #{origin := Other}} = Rival <- Rivals
    ]),
    Sides = maps:map(fun(Rival, {Side, _}) -> maps:get(Rival, Stated, state_side(Side, Fence)) end, Pasts),
    Met = Own#{sides := Sides, rank => rank(Own, lists:min(maps:values(Pasts)))},
    Loses =
        case lists:all(fun is_ranked/1, [{Self, Own} | Rivals]) of
            true -> fun(Rival) -> loses_by_rank(Self, Met, Rival) end;
            false -> fun(Rival) -> loses_by_side(Self, Met, Rival) end
        end,
    case lists:any(Loses, Rivals) of
        true -> Met#{phase := lost};
        false -> Met
    end.

%% A newcomer has the side 0.
read_past(Past, Own, Rival) ->
    case {is_newcomer(maps:get(created, Own, Past), Own, Rival), Past} of
        {true, _} -> {0, false};
        {false, {Side, HadMember, _Met}} -> {Side, HadMember};
        {false, {Side, HadMember}} -> {Side, HadMember}
    end.

%% A newcomer has created its tenure only because it had not found the older one.
%% With a quorum of several nodes, it is the rightful successor.
is_newcomer({_Side, HadMember, Met}, #{origin := Origin, ranked := IsRanked}, {Node, #{origin := Other}}) ->
    (IsRanked orelse not HadMember) andalso Other < Origin andalso not lists:member(Node, Met);
is_newcomer(_HadContacts, _Own, _Rival) ->
    false.

state_side(0, _Fence) -> {1, 0};
state_side(Side, Fence) -> {Side, Fence}.

end_contest(Tenure) ->
    maps:remove(rank, Tenure#{sides := #{}}).

is_ranked({_Node, #{ranked := IsRanked}}) ->
    IsRanked.

%% Of two nodes that have always been alone, neither has replaced the other, and the older has more to lose.
rank(#{rank := Fixed}, _Past) -> Fixed;
rank(#{use := Use, origin := Origin}, {0, _}) -> {min(rank_use(Use), rank_use(inherited)), 0, false, -Origin};
rank(#{use := Use, fence := Fence}, {Side, true}) -> {rank_use(Use), Side, true, Fence};
rank(#{use := Use, origin := Origin}, {Side, false}) -> {rank_use(Use), Side, false, -Origin}.

rank_use(unused) -> 0;
rank_use(inherited) -> 1;
rank_use(used) -> 2.

%% The rank of a rival that has not seen this tenure is that of another contest, and may still change.
loses_by_rank(Self, #{origin := Origin, rank := Rank}, {Node, #{rank := Theirs, sides := Seen}}) ->
    is_map_key({Self, Origin}, Seen) andalso {Rank, Self} < {Theirs, Node};
loses_by_rank(_Self, _Own, _RivalWithoutRank) ->
    false.

loses_by_side(Self, #{origin := Origin, sides := Sides}, {Node, #{origin := Other, sides := Stated}}) ->
    case Stated of
        #{{Self, Origin} := Theirs} -> {map_get({Node, Other}, Sides), Self} < {Theirs, Node};
        #{} -> false
    end.

is_succeeded(#{phase := parked, origin := Origin, fence := Fence}, Tenures) ->
    lists:any(fun(#{origin := Other, fence := Later}) -> Other =:= Origin andalso Later > Fence end, Tenures);
is_succeeded(_Tenure, _Tenures) ->
    false.

%% @doc Whether a term of another node is a tenure. Unknown keys are allowed.
-spec is_tenure(term()) -> boolean().
is_tenure(#{fence := Fence, started := Started, origin := Origin, sides := #{}} = Term) ->
    lists:all(fun barrel_p2p_fences:is_fence/1, [Fence, Started, Origin]) andalso
        has_flags(Term) andalso has_phase(Term) andalso has_valid_creation(Term);
is_tenure(_) ->
    false.

has_flags(#{ranked := IsRanked, stateful := IsStateful}) -> is_boolean(IsRanked) andalso is_boolean(IsStateful);
has_flags(#{}) -> false.

has_valid_creation(#{created := {_Side, HadMember, Met}}) when length(Met) >= 0 -> is_boolean(HadMember);
has_valid_creation(#{created := {_Side, HadMember}}) -> is_boolean(HadMember);
has_valid_creation(Term) -> not is_map_key(created, Term).

has_phase(#{phase := Phase}) when Phase =:= held; Phase =:= lost -> true;
has_phase(#{phase := Phase, bytes := Bytes}) when Phase =:= parked; Phase =:= given -> is_integer(Bytes);
has_phase(#{}) -> false.
