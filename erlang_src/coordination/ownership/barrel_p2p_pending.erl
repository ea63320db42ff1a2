%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The handovers that must finish before this node, which drains or leaves, may stop. Runs in the caller.
-module(barrel_p2p_pending).

%% API
-export([handovers/0]).

-export_type([handover/0]).

%% `stopping': the child still runs here. `parked': the successor has not taken over. `starting': it has, and its child has
%% not started. `failing': the child has not started on any node that stays, so this node keeps it.
-type step() :: stopping | parked | starting | failing.
-type handover() :: #{set := barrel_p2p_slots:set(), index := non_neg_integer(), step := step(), to := node() | undefined}.

%% The next owner on the default ring may run no children, so a stop waits for it only this long.
-define(DEFAULT_RING_MS, 5000).

%% @doc Returns the unfinished handovers. That of a child which has failed on this node too ends when its state has moved.
-spec handovers() -> [handover()].
handovers() ->
    %% any reply shows that the server has seen the status of this node
    _ = [gen_server:receive_response(gen_server:send_request(Server, read), infinity) || Server <- [barrel_p2p_shard_server, barrel_p2p_rings]],
    [
        #{set => Set, index => Index, step => Step, to => To}
     || {{_, Index} = Slot, #{set := Set, failed := Failed} = Own} <- barrel_p2p_slots:list(tenure),
        {Step, To} <- find_step(Own, barrel_p2p_assignment:successor(Set, Index), Failed orelse barrel_p2p_slots:has_failed(Slot))
    ].

find_step(#{tenure := #{phase := given}}, _Successor, true) -> [];
find_step(#{tenure := #{phase := given}, successors := [Node | _]}, _Successor, false) -> [{starting, Node}];
find_step(_Own, {failing, Node}, HasFailed) -> [{failing, Node} || not HasFailed];
find_step(_Own, Node, _HasFailed) when Node =:= node() -> [];
find_step(#{holder := Runner}, Node, _HasFailed) when is_pid(Runner) -> [{stopping, Node}];
find_step(_Own, undefined, _HasFailed) -> [];
find_step(#{set := {default, _, _}, holder := Since}, Node, _HasFailed) -> [{parked, Node} || barrel_p2p_time:now_ms() - Since < ?DEFAULT_RING_MS];
find_step(_Own, Node, _HasFailed) -> [{parked, Node}].
