%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The handovers that must finish before this node, which drains or leaves, may stop, and the moves
%%% that do not end. Runs in the caller.
-module(barrel_p2p_child_pending).

%% API
-export([begin_drain/1, end_drain/0, current_drain/0, drain_work/0, stuck_moves/0]).
-export([stop_work/1, has_last_states/0, report_last_states/0]).

-export_type([handover/0, child/0, step/0, work/0, drain/0]).

-type drain() :: #{id := reference(), since := integer(), states := keep_states | discard_states}.
-type step() :: barrel_p2p:handover_step().
-type child() :: barrel_p2p:child().
-type handover() :: barrel_p2p:handover().
-type work() :: #{handovers := [handover()], last_states := [child()], lost_states := [barrel_p2p_child_losses:loss()]}.

%% The next owner on the default ring may run no children, so a stop waits for it only this long.
-define(DEFAULT_RING_MS, 5000).
%% A move that has been in one step for this long is reported.
-define(STUCK_MS, 10000).

%% @doc Records a call of `drain', before the node is marked as draining.
-spec begin_drain(keep_states | discard_states) -> ok.
begin_drain(States) ->
    Since =
        case read_drain() of
            #{since := First} -> First;
            undefined -> barrel_p2p_time:now_ms()
        end,
    barrel_p2p_child_slots:set_drain(#{id => make_ref(), since => Since, states => States}).

%% @doc Records a call of `undrain'. A child that had no state in this drain may have one in the next.
-spec end_drain() -> ok.
end_drain() ->
    lists:foreach(fun({_, #{pid := Runner}}) -> barrel_p2p_child_runner:end_drain(Runner) end, barrel_p2p_child_slots:list_runners()).

%% @doc Returns a term that differs for each call of `drain', or `undefined' if the node does not drain.
-spec current_drain() -> reference() | undefined.
current_drain() ->
    case read_drain() of
        #{id := Id} -> Id;
        undefined -> undefined
    end.

read_drain() ->
    case barrel_p2p_lifecycle:is_draining() of
        true -> barrel_p2p_child_slots:get_drain();
        false -> undefined
    end.

%% @doc Returns what a drain waits for, the states that end with this node, and those that the drain has lost.
-spec drain_work() -> work().
drain_work() ->
    {Moving, Stranded} = list_handovers(),
    case may_discard() of
        true ->
            Last = [
                #{set => Set, index => Index}
             || #{set := Set, index := Index} <- Stranded, not barrel_p2p_child_losses:outlasts_stop(Set, Index)
            ],
            #{handovers => Moving, last_states => Last, lost_states => list_losses()};
        false ->
            #{handovers => Moving ++ Stranded, last_states => [], lost_states => list_losses()}
    end.

may_discard() ->
    case read_drain() of
        #{states := discard_states} -> true;
        _ -> barrel_p2p_directory:size() =:= 0 andalso not has_lost_its_cluster()
    end.

has_lost_its_cluster() ->
    barrel_p2p_lifecycle:is_outside() andalso not barrel_p2p_voters:is_alone().

list_losses() ->
    case read_drain() of
        #{states := keep_states, since := Since} -> [Loss || #{at := At} = Loss <- barrel_p2p_child_losses:list(), At >= Since];
        _ -> []
    end.

%% @doc Returns the handovers that a stop waits for: those that have a successor. One of the `Members' at
%% the beginning of the stop that has become unreachable may be a successor in a short pause.
-spec stop_work(Members :: [node()]) -> [handover()].
stop_work(Members) ->
    {Moving, Stranded} = list_handovers(),
    case [Node || {Node, #{status := unreachable}} <- barrel_p2p_directory:rows(), lists:member(Node, Members)] of
        [] -> Moving;
        _ -> Moving ++ Stranded
    end.

%% @doc Whether this node has a state that no other node has.
-spec has_last_states() -> boolean().
has_last_states() ->
    list_last_states() =/= [].

list_last_states() ->
    [
        {Set, Index}
     || {{_, Index}, #{set := Set, state := State, stateful := true}} <- list_slots(), State =/= given
    ].

%% @doc Logs the states that end with this node, which is about to stop.
-spec report_last_states() -> ok.
report_last_states() ->
    Last = [{Set, Index} || {Set, Index} <- list_last_states(), not barrel_p2p_child_losses:outlasts_stop(Set, Index)],
    case {Last, may_discard()} of
        {[], _} ->
            ok;
        {_, true} ->
            barrel_p2p_log:report(notice, "the states of children end with this node", #{count => length(Last)});
        {_, false} ->
            lists:foreach(fun({Set, Index}) -> barrel_p2p_child_losses:record(Set, Index, node_stops) end, Last)
    end.

%% @doc Returns the children that should leave this node, and have not for some time.
-spec stuck_moves() -> [{child(), step()}].
stuck_moves() ->
    Now = barrel_p2p_time:now_ms(),
    [
        {#{set => Set, index => Index}, running_step(Obstacle)}
     || {{_, Index} = Slot, #{set := Set, state := State, since := Since, obstacle := Obstacle}} <- list_slots(),
        Obstacle =/= undefined orelse State =:= closing orelse State =:= stopping,
        Obstacle =:= too_large orelse Now - Since >= ?STUCK_MS,
        not is_preparing(barrel_p2p_child_slots:get_runner(Slot))
    ].

%% The partition of a queue waits for its runs, within their own limit.
is_preparing(#{child := preparing}) -> true;
is_preparing(_Report) -> false.

running_step(undefined) -> stopping;
running_step(Obstacle) -> Obstacle.

list_slots() ->
    [
        {Slot, barrel_p2p_child_slot_life:info(Life)}
     || {Slot, Life} <- barrel_p2p_child_slots:list_lives(), barrel_p2p_child_slot_life:state(Life) =/= vacant
    ].

%% A stranded handover is that of a state which waiting alone will not move.
list_handovers() ->
    %% any reply shows that the server has seen the status of this node
    Sync = fun(Server) -> gen_server:receive_response(gen_server:send_request(Server, read), infinity) end,
    lists:foreach(Sync, [barrel_p2p_ring_default, barrel_p2p_rings, barrel_p2p_ownership]),
    IsSending = barrel_p2p_transfer:is_sending(),
    All = [classify_slot(Slot, Info#{is_sending => IsSending}) || {Slot, Info} <- list_slots()],
    {[Handover || {moving, Handover} <- All], [Handover || {stranded, Handover} <- All]}.

classify_slot({_, Index} = Slot, #{set := Set, failed := Failed} = Info) ->
    Facts = Info#{failed := Failed orelse barrel_p2p_child_failures:has_failed(Slot)},
    case find_step(Facts, barrel_p2p_child_assignment:successor(Set, Index)) of
        {stranded, _, _} when map_get(stateful, Info) =:= false -> done;
        {Kind, Step, To} -> {Kind, #{set => Set, index => Index, step => Step, to => To}}
    end.

find_step(#{state := given, successors := [Node | _], failed := true}, _Successor) ->
    {stranded, failing, Node};
find_step(#{state := given, successors := [Node | _]}, _Successor) ->
    {moving, starting, Node};
find_step(#{failed := true}, {failing, Node}) ->
    {stranded, failing, Node};
find_step(_Facts, {failing, Node}) ->
    {moving, failing, Node};
find_step(_Facts, Node) when Node =:= node() ->
    {stranded, no_successor, undefined};
find_step(#{state := given, failed := true}, Node) ->
    {stranded, failing, Node};
find_step(#{obstacle := no_successor}, _Node) ->
    {stranded, no_successor, undefined};
find_step(#{obstacle := too_large}, Node) ->
    {stranded, too_large, Node};
find_step(#{has_child := true, obstacle := Obstacle}, Node) ->
    {moving, running_step(Obstacle), Node};
find_step(_Facts, undefined) ->
    {stranded, no_successor, undefined};
find_step(#{set := {default, _, _}, is_sending := false, since := Since}, Node) ->
    case barrel_p2p_time:now_ms() - Since >= ?DEFAULT_RING_MS of
        true -> {stranded, no_successor, undefined};
        false -> {moving, parked, Node}
    end;
find_step(_Facts, Node) ->
    {moving, parked, Node}.
