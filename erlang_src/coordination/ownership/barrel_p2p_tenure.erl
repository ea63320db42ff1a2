%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The rules of ownership. Pure.
%%%
%%% A <em>slot</em> is a singleton or one partition of a ring. Its child runs only on a node that holds its
%%% <em>tenure</em>. When the child has stopped, the tenure is parked, until a successor takes it with the child's state.
%%% The predecessor keeps a <em>copy</em> of both until a child has started with that state, in case the successor is killed.
%%% A node creates a tenure only if it sees none, so two exist only after the nodes were separated. Each of the two
%%% nodes then publishes the size of its side, and both compare the same numbers.
-module(barrel_p2p_tenure).

%% API
-export([new/1, succeed/2, claim/1, meet/4, rivals/2, without_copies/1, is_tenure/1]).

-export_type([tenure/0, others/0]).

-type fence() :: barrel_p2p_fences:fence().
-type tenure() :: #{
    %% `given': a copy. `lost': another tenure continues, or has made the copy outdated.
    phase := held | parked | given | lost,
    fence := fence(),
    %% the last fence under which a child has started, or 0; handovers keep it, so it is the version of the state
    started := fence(),
    %% the fence with which the tenure was created; handovers keep it
    origin := fence(),
    %% for each rival and its origin, the side and the fence of this tenure when the two met
    sides := #{{node(), Origin :: fence()} => {Side :: pos_integer(), fence()}},
    _ => _
}.
%% The tenures of one slot on other reachable nodes.
-type others() :: #{node() => tenure()}.

%% @doc Returns a held tenure without a predecessor.
-spec new(fence()) -> tenure().
new(Fence) ->
    #{phase => held, fence => Fence, started => 0, origin => Fence, sides => #{}}.

%% @doc Returns the held tenure that follows a parked one or a copy. The first successor of a copy may still run on an
%% unreachable node, so the second has its own origin.
-spec succeed(fence(), Previous :: tenure()) -> tenure().
succeed(Fence, #{phase := given, started := Started}) ->
    (new(Fence))#{started := Started};
succeed(Fence, #{origin := Origin, started := Started}) ->
    (new(Fence))#{origin := Origin, started := Started}.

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

%% @doc Returns the tenures that are not copies.
-spec without_copies(others()) -> others().
without_copies(Others) ->
    maps:filter(fun(_Node, #{phase := Phase}) -> Phase =/= given end, Others).

%% @doc Returns the tenure of node `Self' after it has seen the others. The greater side continues, and of equal ones the
%% higher fence. `Side' returns the fewest members that `Self' has reached since the time of a fence.
-spec meet(Self :: node(), Own :: tenure(), others(), Side :: fun((fence()) -> pos_integer())) -> tenure().
meet(_Self, #{phase := lost} = Own, _Others, _Side) ->
    Own;
meet(Self, #{phase := Phase} = Own, Others, Side) ->
    case Phase =:= given orelse is_succeeded(Own, maps:values(Others)) of
        true -> Own#{phase := copy_phase(Own, Others), sides := #{}};
        false -> compete(Self, Own, Others, Side)
    end.

%% A child that runs with an older version has continued on another side, so its state has diverged from the copy.
copy_phase(#{started := Own}, Others) ->
    IsLater = fun(#{phase := Phase, started := Started}) -> Started > Own orelse Phase =:= held andalso 0 < Started andalso Started < Own end,
    case lists:any(IsLater, maps:values(Others)) of
        true -> lost;
        false -> given
    end.

compete(Self, #{origin := Origin, fence := Fence, sides := Stated} = Own, Others, Side) ->
    Rivals = [Rival || {_, #{phase := Phase}} = Rival <- maps:to_list(rivals(Own, Others)), Phase =/= lost],
    Sides = maps:from_list([
        {{Node, Other}, maps:get({Node, Other}, Stated, {Side(max(Origin, Other)), Fence})}
     || {Node, #{origin := Other}} <- Rivals
    ]),
    Met = Own#{sides := Sides},
    case lists:any(fun(Rival) -> loses(Self, Met, Rival) end, Rivals) of
        true -> Met#{phase := lost};
        false -> Met
    end.

loses(Self, #{origin := Origin, sides := Sides}, {Node, #{origin := Other, fence := Fence, sides := Theirs}}) ->
    %% A rival that has not answered yet has a side of at least one.
    {map_get({Node, Other}, Sides), Self} < {maps:get({Self, Origin}, Theirs, {1, Fence}), Node}.

is_succeeded(#{phase := parked, origin := Origin, fence := Fence}, Tenures) ->
    lists:any(fun(#{origin := Other, fence := Later}) -> Other =:= Origin andalso Later > Fence end, Tenures);
is_succeeded(_Tenure, _Tenures) ->
    false.

%% @doc Whether a term of another node is a tenure. Unknown keys are allowed.
-spec is_tenure(term()) -> boolean().
is_tenure(#{phase := Phase, fence := Fence, started := Started, origin := Origin, sides := #{}}) ->
    lists:member(Phase, [held, parked, given, lost]) andalso lists:all(fun barrel_p2p_fences:is_fence/1, [Fence, Started, Origin]);
is_tenure(_) ->
    false.
