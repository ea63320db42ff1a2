%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The unreachable members that need no operator, for `doctor', the alerts and the live page.
%%%
%%% A member is <em>replaced</em> if its VM has ended, the agreed voters go on without it, and a
%%% successor runs. Without the first it may be behind a netsplit, and without the last the cluster
%%% has lost a node. The functions run in the caller.
-module(barrel_p2p_replaced).

%% API
-export([list/0, select/1]).

-export_type([facts/0]).

%% Times are milliseconds since 1970. The incarnation of an endpoint is the time of its start.
-type facts() :: #{
    %% the unreachable members whose VM has ended
    ended := [{node(), StartedAt :: integer(), LostAt :: integer()}],
    %% the start of the youngest reachable node that matches the key `voters'
    youngest := integer(),
    voters := barrel_p2p_voters:description()
}.

%% A deploy starts a successor up to this long before it ends the former node.
-define(OVERLAP_MS, 600000).

%% @doc Returns the replaced members, sorted.
-spec list() -> [node()].
list() ->
    case barrel_p2p_deaths:of_unreachable() of
        [] ->
            [];
        Ended ->
            Voters = barrel_p2p_voters:describe(),
            select(#{ended => Ended, youngest => read_youngest(), voters => Voters})
    end.

%% @doc Evaluates the facts. Pure.
-spec select(facts()) -> [node()].
select(#{voters := #{rules := agreed, spare := Spare, voters := Voters}} = Facts) when Spare >= 0 ->
    #{ended := Ended, youngest := Youngest} = Facts,
    lists:sort([
        Node
     || {Node, StartedAt, LostAt} <- Ended,
        not lists:keymember(atom_to_binary(Node), 1, Voters),
        Youngest > max(StartedAt, LostAt - ?OVERLAP_MS)
    ]);
select(_WithoutAgreedMajority) ->
    [].

read_youngest() ->
    Others = [
        {Node, barrel_p2p_directory:endpoint_incarnation(Member)}
     || {Node, #{status := up} = Member} <- barrel_p2p_directory:rows()
    ],
    Starts = [{node(), barrel_p2p_endpoint:incarnation()} | Others],
    lists:max([0 | [At || {Node, At} <- Starts, barrel_p2p_remembered:is_voter(Node)]]).
