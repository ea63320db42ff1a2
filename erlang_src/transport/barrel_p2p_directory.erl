%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The cluster directory: name, key, addresses and incarnation of every other member.
%%%
%%% The gossip node holds the authoritative records, each signed by its member. This ETS table is a copy that
%%% any process can read, for example to find a member's address during connection setup. Only
%%% `barrel_p2p_gossip' writes it. It is empty on a node that does not gossip.
%%%
%%% An unreachable member stays in the table until its record expires. Its addresses may be out of date,
%%% but its key is still valid.
-module(barrel_p2p_directory).

%% Reading
-export([lookup/1, members/0, is_member/1, is_unreachable/1, contacts/1, rows/0, size/0, batch_ms/0]).
-export([endpoint_incarnation/1, to_public/1, await_change/3]).
%% Writing
-export([put/2, delete/2, clear/0]).
%% Internal
-export([create_table/0]).

-export_type([member/0]).

-type member() :: #{
    key := barrel_p2p_nif:public_key(),
    %% as announced by the member, the preferred one first
    addresses := [barrel_p2p_discovery:address()],
    incarnation := non_neg_integer(),
    endpoint_incarnation => non_neg_integer(),
    %% other nodes do not connect to a hidden member automatically
    hidden := boolean(),
    %% verified only if this node has a token
    token => barrel_p2p_nif:grant() | none,
    status := up | unreachable
}.

-define(TABLE, barrel_p2p_members).

%%%===================================================================
%%% Reading
%%%===================================================================

%% @doc Returns the record of another member.
-spec lookup(node()) -> {ok, member()} | {error, not_found}.
lookup(Node) ->
    try ets:lookup(?TABLE, Node) of
        [{Node, Member}] -> {ok, Member};
        [] -> {error, not_found}
    catch
        error:badarg -> {error, not_found}
    end.

%% @doc Returns the reachable members, without this node.
-spec members() -> [node()].
members() ->
    barrel_p2p_ets:select(?TABLE, [{{'$1', #{status => up}}, [], ['$1']}]).

%% @doc Whether a node is a reachable member other than this node.
-spec is_member(node()) -> boolean().
is_member(Node) ->
    case lookup(Node) of
        {ok, #{status := up}} -> true;
        _ -> false
    end.

%% @doc Whether the cluster has given a member up. Its channel may stay open until the idle timeout.
-spec is_unreachable(node()) -> boolean().
is_unreachable(Node) ->
    case lookup(Node) of
        {ok, #{status := unreachable}} -> true;
        _ -> false
    end.

%% @doc Returns at most `Max' members, each with its first address. Reachable members come first.
-spec contacts(pos_integer()) -> [{node(), barrel_p2p_discovery:address()}].
contacts(Max) ->
    {Up, Unreachable} = lists:partition(fun({_Node, #{status := Status}}) -> Status =:= up end, rows()),
    lists:sublist([{Node, Address} || {Node, #{addresses := [Address | _]}} <- Up ++ Unreachable], Max).

%% @doc Returns the number of other members, including the unreachable ones.
-spec size() -> non_neg_integer().
size() ->
    case ets:info(?TABLE, size) of
        undefined -> 0;
        Size -> Size
    end.

%% @doc How long a process that reads all members for each change should collect changes. Both the cost
%% of a reading and the rate of changes grow with the cluster: 0 ms for up to 6 nodes, 2 s from 250.
-spec batch_ms() -> non_neg_integer().
batch_ms() ->
    Size = size(),
    min(Size * Size div 32, 2000).

%% @doc Returns all records. Other nodes read `status', `incarnation' and `addresses', also from
%% {@link lookup/1}.
-spec rows() -> [{node(), member()}].
rows() ->
    case ets:whereis(?TABLE) of
        undefined -> [];
        Table -> ets:tab2list(Table)
    end.

%% @doc Returns what {@link barrel_p2p_endpoint:incarnation/0} returns on a member. Unlike the
%% `incarnation' of its record, this number stays when a running node rejoins its cluster.
-spec endpoint_incarnation(member()) -> non_neg_integer().
endpoint_incarnation(#{endpoint_incarnation := Incarnation}) ->
    Incarnation.

%% @doc Returns a record as the API shows it.
-spec to_public(member()) -> member().
to_public(Member) ->
    maps:remove(endpoint_incarnation, Member).

%% @doc Waits until the record of a node is written, unless {@link lookup/1} no longer returns `Seen'.
%% It serves the set-up of a channel: one process at a time may wait for a node, and that process
%% must ignore a late message. It also waits in the boot, before the application has started.
-spec await_change(node(), Seen :: {ok, member()} | {error, not_found}, timeout()) -> ok | timeout.
await_change(Node, Seen, Timeout) ->
    ok = barrel_p2p_endpoint_table:insert({awaits_record, Node}, self()),
    Result =
        case lookup(Node) of
            Seen -> await_write(Node, Timeout);
            _Changed -> ok
        end,
    ok = barrel_p2p_endpoint_table:delete({awaits_record, Node}),
    Result.

await_write(Node, Timeout) ->
    receive
        {?MODULE, written, Node} -> ok
    after Timeout -> timeout
    end.

%%%===================================================================
%%% Writing
%%%===================================================================

%% @private
-spec put(node(), member()) -> ok.
put(Node, #{incarnation := Incarnation} = Member) ->
    ok = barrel_p2p_remembered:put(Node, Incarnation),
    true = ets:insert(?TABLE, {Node, Member}),
    ok = maybe_notify_verdict(Node, Member),
    notify_waiter(barrel_p2p_endpoint_table:lookup({awaits_record, Node}), Node).

maybe_notify_verdict(Node, #{status := unreachable}) -> barrel_p2p_verdict:notify(Node);
maybe_notify_verdict(_Node, _Member) -> ok.

notify_waiter(undefined, _Node) ->
    ok;
notify_waiter(Waiter, Node) ->
    Waiter ! {?MODULE, written, Node},
    ok.

%% @private
-spec delete(node(), barrel_p2p_remembered:fate()) -> ok.
delete(Node, Fate) ->
    true = ets:delete(?TABLE, Node),
    ok = barrel_p2p_verdict:notify(Node),
    barrel_p2p_remembered:handle_removal(Node, Fate).

%% @private
-spec clear() -> ok.
clear() ->
    true = ets:delete_all_objects(?TABLE),
    ok = barrel_p2p_verdict:notify_all(),
    barrel_p2p_remembered:mark_absent().

%% @private The supervisor calls this and owns the table, so reads keep working while the writer restarts.
-spec create_table() -> ok.
create_table() ->
    case ets:whereis(?TABLE) of
        undefined ->
            ?TABLE = ets:new(?TABLE, [named_table, public, {read_concurrency, true}]),
            barrel_p2p_remembered:create_table();
        _ ->
            ok
    end.
