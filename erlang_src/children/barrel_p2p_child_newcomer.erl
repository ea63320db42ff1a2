%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Which members this node has met before all its contacts had answered. Until then it may have been
%%% beside its cluster, and not in it. Runs in {@link barrel_p2p_ownership}; times are milliseconds of the
%%% node's time.
-module(barrel_p2p_child_newcomer).

%% API
-export([sample/2, met_by/1]).

-export_type([state/0]).

-type met() :: #{node() => FirstSeen :: integer()}.
-type state() :: had_contacts | {contacts_silent, met()} | {contacts_answered, At :: integer(), met()}.

%% A node that has met this many members is in its cluster, even if one contact never answers.
-define(MAX_MET, 1000).

%% @doc Records the reachable members.
-spec sample(Now :: integer(), Members :: [node()]) -> ok.
sample(Now, Members) ->
    case barrel_p2p_child_slots:get_newcomer() of
        undefined ->
            update(maps:from_keys(Members, Now), had_contacts);
        {contacts_silent, Earlier} ->
            Met = maps:merge(maps:from_keys(Members, Now), Earlier),
            update(Met, {contacts_answered, Now, Met});
        _Final ->
            ok
    end.

update(Met, Final) ->
    case map_size(Met) < ?MAX_MET andalso barrel_p2p_lifecycle:has_silent_contacts() of
        true -> barrel_p2p_child_slots:set_newcomer({contacts_silent, Met});
        false -> barrel_p2p_child_slots:set_newcomer(Final)
    end.

%% @doc Returns the nodes that this one had met by a time, or `error' if it had its contacts then.
-spec met_by(Time :: integer()) -> {ok, [node()]} | error.
met_by(Time) ->
    case barrel_p2p_child_slots:get_newcomer() of
        {contacts_silent, Met} -> {ok, select_until(Time, Met)};
        {contacts_answered, At, Met} when Time < At -> {ok, select_until(Time, Met)};
        _ -> error
    end.

select_until(Time, Met) ->
    [Node || {Node, At} <- maps:to_list(Met), At =< Time].
