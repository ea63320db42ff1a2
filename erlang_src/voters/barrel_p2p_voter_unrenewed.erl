%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Finds the members whose tokens may have ended, for {@link barrel_p2p_lifecycle_renewal}. The
%%% functions run in the caller.
-module(barrel_p2p_voter_unrenewed).

%% API
-export([at_return/0, at_start/0, check/0, broadcast/0]).

%% @doc For a node with a new token: awaits all missing members, because their records may be outdated.
-spec at_return() -> barrel_p2p_lifecycle_renewal:event().
at_return() ->
    {await, missing_members(), count_refusals()}.

%% @doc For a node that has just started: awaits them only if it has met an ended token.
-spec at_start() -> barrel_p2p_lifecycle_renewal:event().
at_start() ->
    MayWait = barrel_p2p_lifecycle:may_await_renewals() andalso barrel_p2p_token:is_configured(),
    case MayWait andalso has_met_unrenewed() of
        true -> {await, or_strangers(missing_members(), barrel_p2p_token:status()), count_refusals()};
        false -> {await, [], 0}
    end.

%% @doc Reads the facts for a node that waits.
-spec check() -> barrel_p2p_lifecycle_renewal:event().
check() ->
    {check, #{
        refusals => count_refusals(),
        known => [Node || {Node, _} <- barrel_p2p_directory:rows()] ++ barrel_p2p_voters:lost(),
        missing => missing_members(),
        working => barrel_p2p_voter_roster:working(),
        contacts => barrel_p2p_contacts:names() -- barrel_p2p_directory:members()
    }}.

%% @doc Notifies the other waiting nodes that an unrenewed one still answers. Does not block.
-spec broadcast() -> ok.
broadcast() ->
    _ = barrel_p2p_spawn:unlinked(
        barrel_p2p_entries, broadcast, [barrel_p2p_entries:space(leaders, <<>>), "unrenewed"]
    ),
    ok.

missing_members() ->
    lists:usort(expired_members() ++ barrel_p2p_voters:unreachable()).

has_met_unrenewed() ->
    count_refusals([token_expired]) > 0 orelse
        expired_members() =/= [] orelse
        (count_refusals([token_revoked]) > 0 andalso is_newer_than_revocations()).

%% A token that was valid before a revocation shows that the cluster has gone on without that node.
is_newer_than_revocations() ->
    case {barrel_p2p_token:show(configured), barrel_p2p_token:status()} of
        {{ok, #{revocations := InToken}}, #{revoked := Known}} -> Known -- InToken =:= [];
        _ -> false
    end.

%% If tokens are in variables, the other nodes need a restart too. That loses their states anyway, and
%% a wait would only stall the rolling deploy.
or_strangers([], #{source := {file, _}}) -> strangers;
or_strangers(Nodes, _Status) -> Nodes.

expired_members() ->
    Rows = barrel_p2p_directory:rows(),
    [Node || {Node, #{token := #{} = Grant}} <- Rows, barrel_p2p_token:state(Grant) =:= expired].

%% These include the dials of members that cannot be dialled.
count_refusals() ->
    count_refusals([token_expired, token_revoked]).

count_refusals(Codes) ->
    case barrel_p2p_token:is_configured() andalso barrel_p2p_endpoint:info() of
        #{handshakes := Counts} -> lists:sum([proplists:get_value(Code, Counts, 0) || Code <- Codes]);
        _ -> 0
    end.
