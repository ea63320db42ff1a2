%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Decides when revoked members no longer count for a majority. Runs in {@link barrel_p2p_previous_voters}.
%%%
%%% Behind a netsplit they may not know of the revocation, and still get leases. That has ended
%%% when more than half of the former voters refuse them, and the last lease has run out. A node that
%%% joins meanwhile never gets their records, so the nodes that count them send it their names.
-module(barrel_p2p_voter_revocation).

%% API
-export([new/0, add/3, merge/2, export/1, counted/1, advance/2, confirm/3, poll/1]).

-export_type([pending/0, stored/0]).

-record(revocation, {
    nodes = [] :: [node()],
    %% the voters before the revocation, and those that are known to have it
    former :: [node()],
    confirmed = [node()] :: [node()],
    %% when those were first more than half, in monotonic milliseconds
    since :: integer() | undefined,
    %% the starts of members that were sent this revocation
    informed = [] :: [{node(), Incarnation :: non_neg_integer()}]
}).

-opaque pending() :: #{barrel_p2p_token:id() => #revocation{}}.
-type stored() :: {barrel_p2p_token:id(), Revoked :: [node()], Former :: [node()]}.

%% A grantor keeps a lease for this long.
-define(LEASE_MS, 10000).
%% The members that one poll asks and informs, each, because that opens channels.
-define(MAX_POLLED, 16).
-define(REPLY_MS, 5000).

%% @doc Returns the state without a revocation.
-spec new() -> pending().
new() ->
    #{}.

%% @doc Adds a voter that a revocation has just removed from the directory.
-spec add(barrel_p2p_token:id(), node(), pending()) -> pending().
add(Id, Node, Pending) ->
    merge({Id, [Node], voters()}, Pending).

%% @doc Adds a revocation from the disk or from another node.
-spec merge(stored(), pending()) -> pending().
merge({Id, Nodes, Former}, Pending) ->
    lists:foreach(fun barrel_p2p_remembered:add_revoked/1, Nodes),
    #revocation{nodes = Known} = Revocation = maps:get(Id, Pending, #revocation{former = Former}),
    Pending#{Id => Revocation#revocation{nodes = lists:usort(Nodes ++ Known)}}.

%% @doc Returns the arguments for {@link merge/2}.
-spec export(pending()) -> [stored()].
export(Pending) ->
    [to_stored(Id, Revocation) || {Id, Revocation} <- maps:to_list(Pending)].

%% @doc Returns the revoked members that still count.
-spec counted(pending()) -> [node()].
counted(Pending) ->
    lists:flatmap(fun still_revoked/1, maps:values(Pending)).

%% @doc Records the revocations that a node has.
-spec confirm(node(), [barrel_p2p_token:id()], pending()) -> pending().
confirm(Node, Ids, Pending) ->
    Add = fun(_Id, #revocation{confirmed = Nodes} = Revocation) ->
        Revocation#revocation{confirmed = lists:usort([Node | Nodes])}
    end,
    maps:merge(Pending, maps:map(Add, maps:with(Ids, Pending))).

%% @doc Removes the voters whose time has come.
-spec advance(Now :: integer(), pending()) -> pending().
advance(Now, Pending) ->
    maps:filtermap(fun(_Id, Revocation) -> advance_one(Now, Revocation) end, Pending).

advance_one(Now, #revocation{since = Since} = Revocation) ->
    case {still_revoked(Revocation), has_majority(Revocation)} of
        {[], _} ->
            false;
        {Nodes, _} when is_integer(Since), Now - Since >= ?LEASE_MS ->
            lists:foreach(fun barrel_p2p_remembered:delete/1, Nodes),
            false;
        {_, true} when Since =:= undefined ->
            {true, Revocation#revocation{since = Now}};
        _ ->
            true
    end.

%% A former voter that has left since without a confirmation counts on neither side.
has_majority(#revocation{former = Former, confirmed = Confirmed}) ->
    Unconfirmed = intersection(Former -- Confirmed, voters()),
    length(intersection(Former, Confirmed)) > length(Unconfirmed).

%% @doc Informs members, and asks voters. Each answer is a message `{has_revoked, Node, Ids}'.
-spec poll(pending()) -> pending().
poll(Pending) ->
    maps:map(fun poll_one/2, Pending).

poll_one(Id, #revocation{since = undefined, informed = Informed} = Revocation) ->
    Starts = [{Node, Start} || {Node, #{status := up, incarnation := Start}} <- barrel_p2p_directory:rows()],
    New = choose(Starts -- Informed),
    Unconfirmed = Revocation#revocation.former -- Revocation#revocation.confirmed,
    Asked = choose(lists:filter(fun barrel_p2p_directory:is_member/1, Unconfirmed)),
    {Server, Message} = {self(), {revocation, to_stored(Id, Revocation)}},
    Inform = fun({Node, _Start}) -> barrel_p2p_remote:cast({barrel_p2p_voters, Node}, Message) end,
    lists:foreach(Inform, New),
    Ask = fun(Node) -> barrel_p2p_spawn:unlinked(fun() -> ask_voter(Node, Server) end) end,
    lists:foreach(Ask, Asked),
    Revocation#revocation{informed = New ++ intersection(Informed, Starts)};
poll_one(_Id, Revocation) ->
    Revocation.

ask_voter(Node, Server) ->
    try barrel_p2p_remote:call(Node, barrel_p2p_token, status, [], ?REPLY_MS) of
        #{revoked := Ids} when length(Ids) > 0 -> Server ! {has_revoked, Node, Ids};
        _ -> ok
    catch
        _:_NoAnswer -> ok
    end.

to_stored(Id, #revocation{former = Former} = Revocation) ->
    {Id, still_revoked(Revocation), Former}.

%% A member may have returned with another token, or have been forgotten.
still_revoked(#revocation{nodes = Nodes}) ->
    intersection(Nodes, barrel_p2p_remembered:revoked()).

voters() ->
    lists:filter(fun barrel_p2p_remembered:is_voter/1, [node()]) ++ barrel_p2p_remembered:all().

choose(Items) ->
    Shuffled = lists:sort([{rand:uniform(), Item} || Item <- Items]),
    [Item || {_, Item} <- lists:sublist(Shuffled, ?MAX_POLLED)].

intersection(One, Other) ->
    One -- (One -- Other).
