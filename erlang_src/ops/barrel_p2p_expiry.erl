%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Predicts whether an expiry is about to separate this node from members that keep working.
%%%
%%% Each end of a link judges both tokens by its own clock. Two neighbours therefore compare their
%%% clocks when one of them sees the end of the other's token coming. The functions are pure.
-module(barrel_p2p_expiry).

%% API
-export([will_lose_links/1, judge_clock/1, to_compare/1]).

-export_type([view/0]).

-type view() :: #{
    %% this node's clock, in seconds
    now := integer(),
    own := barrel_p2p_token:grant(),
    %% the tokens of the neighbours, and of the members whose clock was compared recently
    peers := #{node() => barrel_p2p_token:grant() | none},
    %% reads the tokens of all reachable members
    members := fun(() -> [{node(), barrel_p2p_token:grant() | none}]),
    %% the least seconds by which each compared clock is ahead; negative if it is behind
    offsets := #{node() => integer()}
}.

%% A node drains for the last twentieth of a token's life, within these bounds.
-define(MIN_DRAIN_S, 5).
-define(MAX_DRAIN_S, 600).
%% Smaller differences between clocks are ignored.
-define(TOLERANCE_S, 1).

%% @doc Whether this node should hand its work over now.
-spec will_lose_links(view()) -> boolean().
will_lose_links(#{now := Now, own := Own, members := Members} = View) ->
    IsSuccessor = fun({Node, Grant}) -> outlasts(Grant, offset(Node, View), Own) end,
    (ends_soon(Own, Now) andalso lists:any(IsSuccessor, Members())) orelse
        is_most(refusing(View), View) orelse
        judge_clock(View) =:= ahead.

%% @doc Returns `ahead' if this node's clock ends the tokens of most peers early. A pair cannot tell
%% which clock is wrong, so there the holder of the token drains instead, unless both tokens end.
-spec judge_clock(view()) -> barrel_p2p_token:clock().
judge_clock(#{now := Now, own := Own, peers := Peers} = View) ->
    %% with a smaller offset, the peer's own drain comes in time
    IsOutrun = fun(Node) -> -offset(Node, View) > drain_seconds(map_get(Node, Peers)) div 2 end,
    Outrun = lists:filter(IsOutrun, ending(View)),
    case (map_size(Peers) > 1 orelse ends_soon(Own, Now)) andalso is_most(Outrun, View) of
        true -> ahead;
        false -> agrees
    end.

%% @doc Returns the peers whose clocks matter now.
-spec to_compare(view()) -> [node()].
to_compare(View) ->
    lists:usort(ending(View) ++ refusing(View)).

%% The peers whose token ends soon by this node's clock.
ending(#{now := Now, peers := Peers}) ->
    [Node || {Node, Grant} <- maps:to_list(Peers), ends_soon(Grant, Now)].

%% The peers whose clock soon ends this node's token, and not yet their own.
refusing(#{now := Now, own := Own, peers := Peers} = View) ->
    [
        Node
     || {Node, Grant} <- maps:to_list(Peers),
        offset(Node, View) > 0,
        ends_soon(Own, Now + offset(Node, View)),
        outlasts(Grant, 0, Own),
        not ends_soon(Grant, Now + offset(Node, View))
    ].

is_most(Nodes, #{peers := Peers}) ->
    2 * length(Nodes) > map_size(Peers).

offset(Node, #{offsets := Offsets}) ->
    case Offsets of
        #{Node := Seconds} when abs(Seconds) > ?TOLERANCE_S -> Seconds;
        _ -> 0
    end.

ends_soon(#{expires := Expires} = Grant, Now) when is_integer(Expires) ->
    Expires - Now =< drain_seconds(Grant);
ends_soon(_WithoutExpiry, _Now) ->
    false.

drain_seconds(#{created := Created, expires := Expires}) ->
    max(?MIN_DRAIN_S, min(?MAX_DRAIN_S, (Expires - Created) div 20)).

outlasts(#{expires := Expires}, Offset, #{expires := Own}) when is_integer(Expires) ->
    Expires - Offset > Own;
outlasts(_WithoutExpiry, _Offset, _Own) ->
    true.
