%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Findings about the links and channels that ended without an orderly close in the last hour.
-module(barrel_p2p_doctor_links).

-behaviour(barrel_p2p_finding).

%% Callbacks
-export([facts/0, findings/1]).

-export_type([facts/0]).

-type facts() :: [{Peer :: binary(), Cause :: atom(), Count :: pos_integer(), Remedy :: binary()}].

%% One crash of a peer can end two links, so a warning needs more.
-define(WARNING_FROM, 3).

%% @doc Returns the recent losses of the endpoint.
-spec facts() -> facts().
facts() ->
    case barrel_p2p_endpoint:info() of
        #{recent_losses := Losses} ->
            without_ended_refusals(without_replaced(Losses), barrel_p2p_token:status());
        {error, closed} ->
            []
    end.

without_replaced(Losses) ->
    Replaced = lists:map(fun erlang:atom_to_binary/1, barrel_p2p_replaced:list()),
    [Loss || {Peer, _, _, _} = Loss <- Losses, not lists:member(Peer, Replaced)].

%% After a renewal, their remedy would be to renew the token.
without_ended_refusals(Losses, #{state := valid, refused_as := undefined}) ->
    Up = lists:map(fun erlang:atom_to_binary/1, barrel_p2p_directory:members()),
    [Loss || {Peer, Cause, _, _} = Loss <- Losses, Cause =/= refused orelse not lists:member(Peer, Up)];
without_ended_refusals(Losses, _Token) ->
    Losses.

%% @doc Names each peer that was lost repeatedly, or once by a timeout, which a setting can prevent.
-spec findings(facts()) -> [barrel_p2p_finding:finding()].
findings(Losses) ->
    Peers = lists:usort([Peer || {Peer, _, _, _} <- Losses]),
    lists:append([of_peer(Peer, [{Count, Cause, Remedy} || {P, Cause, Count, Remedy} <- Losses, P =:= Peer]) || Peer <- Peers]).

of_peer(_Peer, [{1, Cause, _}]) when Cause =/= idle_timeout, Cause =/= peer_timeout ->
    [];
of_peer(Peer, Losses) ->
    [{_, _, Remedy} | _] = ByCount = lists:reverse(lists:sort(Losses)),
    Total = lists:sum([Count || {Count, _, _} <- Losses]),
    Causes = lists:join(", ", [io_lib:format("~b ~ts", [Count, Cause]) || {Count, Cause, _} <- ByCount]),
    [
        barrel_p2p_finding:new(
            links_lost,
            case Total >= ?WARNING_FROM of
                true -> warning;
                false -> notice
            end,
            io_lib:format("the connection to ~ts was lost ~ts in the last hour (~ts)", [Peer, times(Total), Causes]),
            Remedy,
            #{peer => Peer, causes => maps:from_list([{Cause, Count} || {Count, Cause, _} <- Losses])}
        )
    ].

times(1) -> "once";
times(Count) -> [integer_to_list(Count), " times"].
