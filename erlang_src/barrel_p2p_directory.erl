%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Who is in the cluster: name, key, addresses and incarnation of each other member.
%%%
%%% The truth is in Rust, where the records are that members sign themselves. This is
%%% the picture of it for readers: a table that any process reads without asking
%%% anybody, so that a connection being set up finds the way to a member that nobody
%%% has configured. It is empty on a node that does not gossip.
%%%
%%% A member that cannot be reached stays in the table as `unreachable' until its
%%% record ends: its addresses may be out of date, its key is not.
%%%
%%% Who may call: `barrel_p2p_gossip' writes; anybody reads.
-module(barrel_p2p_directory).

%% Reading
-export([lookup/1, members/0, is_member/1, ways/1, rows/0]).
%% Writing, for barrel_p2p_gossip
-export([put/2, delete/1, clear/0]).
%% Internal, for barrel_p2p_sup
-export([create_table/0]).

-export_type([card/0]).

-type card() :: #{
    key := barrel_p2p_nif:public_key(),
    %% as the member says, the most useful first
    addresses := [barrel_p2p_discovery:address()],
    incarnation := non_neg_integer(),
    %% others do not connect to it by themselves
    hidden := boolean(),
    status := up | unreachable
}.

-define(TABLE, barrel_p2p_members).

%%%===================================================================
%%% Reading
%%%===================================================================

%% @doc What is known of a member, other than this node.
-spec lookup(node()) -> {ok, card()} | {error, not_found}.
lookup(Node) ->
    try ets:lookup(?TABLE, Node) of
        [{Node, Card}] -> {ok, Card};
        [] -> {error, not_found}
    catch
        error:badarg -> {error, not_found}
    end.

%% @doc The members that can be reached, other than this node.
-spec members() -> [node()].
members() ->
    try
        ets:select(?TABLE, [{{'$1', #{status => up}}, [], ['$1']}])
    catch
        error:badarg -> []
    end.

%% @doc Whether a node is a member that can be reached, other than this node.
-spec is_member(node()) -> boolean().
is_member(Node) ->
    case lookup(Node) of
        {ok, #{status := up}} -> true;
        _ -> false
    end.

%% @doc So many members and where each is, at most; those that can be reached come first.
-spec ways(pos_integer()) -> [{node(), barrel_p2p_discovery:address()}].
ways(Most) ->
    {Up, Unreachable} = lists:partition(fun({_Node, #{status := Status}}) -> Status =:= up end, rows()),
    lists:sublist([{Node, Address} || {Node, #{addresses := [Address | _]}} <- Up ++ Unreachable], Most).

%% @doc Everything.
-spec rows() -> [{node(), card()}].
rows() ->
    case ets:whereis(?TABLE) of
        undefined -> [];
        Table -> ets:tab2list(Table)
    end.

%%%===================================================================
%%% Writing
%%%===================================================================

%% @private
-spec put(node(), card()) -> ok.
put(Node, Card) ->
    true = ets:insert(?TABLE, {Node, Card}),
    ok.

%% @private
-spec delete(node()) -> ok.
delete(Node) ->
    true = ets:delete(?TABLE, Node),
    ok.

%% @private
-spec clear() -> ok.
clear() ->
    true = ets:delete_all_objects(?TABLE),
    ok.

%% @private Called by the supervisor, which owns the table: readers find it while its
%% writer is started again.
-spec create_table() -> ok.
create_table() ->
    case ets:whereis(?TABLE) of
        undefined ->
            ?TABLE = ets:new(?TABLE, [named_table, public, {read_concurrency, true}]),
            ok;
        _ ->
            ok
    end.
