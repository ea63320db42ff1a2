%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Hands a revocation to the cluster, and finds out which members have it.
%%%
%%% The links spread a revocation by themselves. Asking each member also reaches one whose neighbours were all revoked.
%%% The functions run in the calling process.
-module(barrel_p2p_revocation).

%% API
-export([revoke/2, members/0]).
%% Called by other nodes
-export([confirm/1]).

-export_type([outcome/0]).

-type outcome() :: #{
    ids := [barrel_p2p_token:id()],
    %% The members that used these tokens.
    removed := [node()],
    confirmed := [node()],
    unconfirmed := [{node(), Reason :: timeout | noconnection | no_token | term()}],
    %% The confirmed members on which the revocation survives a restart.
    stored := [node()],
    %% The confirmed members on which it has no effect.
    accept_without_token := [node()]
}.
-type confirmation() :: #{ids := [barrel_p2p_token:id()], stored := boolean(), accept_without_token := boolean()}.

%% @doc Applies a statement on this node, and waits up to `TimeoutMs' for the other members, including unreachable ones.
-spec revoke(Statement :: binary(), TimeoutMs :: non_neg_integer()) -> {ok, outcome()} | barrel_p2p_token:error().
revoke(Statement, TimeoutMs) ->
    %% First, because the revocation removes members from the directory.
    Members = members(),
    case confirm(Statement) of
        {ok, #{ids := Ids} = Own} ->
            Removed = lists:sort([Node || {Node, #{id := Id}} <- maps:to_list(Members), lists:member(Id, Ids)]),
            Others = maps:keys(maps:without([node() | Removed], Members)),
            Results = barrel_p2p_remote:multicall(Others, ?MODULE, confirm, [Statement], TimeoutMs),
            Replies = lists:zip(Others, Results),
            Confirmed = lists:sort([{node(), Own} | [{Node, Theirs} || {Node, {ok, {ok, Theirs}}} <- Replies]]),
            {ok, #{
                ids => Ids,
                removed => Removed,
                confirmed => [Node || {Node, _} <- Confirmed],
                unconfirmed => lists:sort([{Node, reason(Reply)} || {Node, Reply} <- Replies, not lists:keymember(Node, 1, Confirmed)]),
                stored => [Node || {Node, #{stored := true}} <- Confirmed],
                accept_without_token => [Node || {Node, #{accept_without_token := true}} <- Confirmed]
            }};
        {error, _} = Error ->
            Error
    end.

%% @doc Returns the grant of each member, including this node, or `none' for a member without a token. Returns no member
%% if this node has no token, because it cannot verify grants.
-spec members() -> #{node() => barrel_p2p_token:grant() | none}.
members() ->
    case barrel_p2p_token:status() of
        none -> #{};
        #{grant := Own} -> maps:from_list([{Node, maps:get(token, Member, none)} || {Node, Member} <- barrel_p2p_directory:rows()] ++ [{node(), Own}])
    end.

%% @private Applies a statement on this node.
-spec confirm(Statement :: binary()) -> {ok, confirmation()} | barrel_p2p_token:error().
confirm(Statement) ->
    case {barrel_p2p_token:revoke(Statement), barrel_p2p_token:status()} of
        {{ok, Ids}, #{only_in_memory := InMemory, accept_without_token := Accepts}} ->
            {ok, #{ids => Ids, stored => Ids -- InMemory =:= Ids, accept_without_token => Accepts}};
        {{ok, _}, none} ->
            {error, {no_token, <<"the endpoint of this node is closed; run the command on another member">>}};
        {{error, _} = Error, _} ->
            Error
    end.

reason({ok, {error, {Code, _Text}}}) -> Code;
reason({error, {erpc, Reason}}) -> Reason;
reason(Other) -> Other.
