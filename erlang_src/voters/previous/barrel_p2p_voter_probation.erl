%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Delays the votes of new nodes that have waited beside a minority. Pure; times are monotonic
%%% milliseconds.
%%%
%%% When the netsplit heals, such nodes are admitted together. With the minority they can form a majority
%%% that shares no node with the former one, whose leases still run. So they vote only when those have
%%% ended. A node that joins a majority needs no delay here, because it grants no lease just after its start.
-module(barrel_p2p_voter_probation).

%% API
-export([new/0, update/3, list/2]).

-export_type([probation/0]).

-opaque probation() :: #{node() => {refused_since | waits_until, integer()}}.

%% Longer than a lease, with time for the former majority to learn of the new voters.
-define(WAIT_MS, 12000).
%% Any new node can be refused for this time, until the entries of the others have arrived.
-define(ARRIVAL_MS, 1000).

-spec new() -> probation().
new() ->
    #{}.

%% @doc Applies the new nodes that are refused now.
-spec update(Now :: integer(), Refused :: [node()], probation()) -> probation().
update(Now, Refused, Before) ->
    Advance = fun(Node, State) -> advance(Now, lists:member(Node, Refused), State) end,
    maps:merge(maps:from_keys(Refused, {refused_since, Now}), maps:filtermap(Advance, Before)).

advance(_Now, true, {refused_since, _}) -> true;
advance(Now, true, {waits_until, _}) -> {true, {refused_since, Now - ?ARRIVAL_MS}};
advance(Now, false, {refused_since, Since}) when Now - Since < ?ARRIVAL_MS -> false;
advance(Now, false, {refused_since, _}) -> {true, {waits_until, Now + ?WAIT_MS}};
advance(Now, false, {waits_until, Until}) -> Now < Until.

%% @doc Returns the nodes that are no longer refused, and do not vote yet.
-spec list(Now :: integer(), probation()) -> [node()].
list(Now, Probation) ->
    [Node || {Node, {waits_until, Until}} <- maps:to_list(Probation), Now < Until].
