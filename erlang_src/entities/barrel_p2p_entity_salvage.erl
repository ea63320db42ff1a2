%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Handles a parcel of entities that this node drops, or has not got. Runs in the caller of
%%% {@link barrel_p2p_child_losses}.
-module(barrel_p2p_entity_salvage).

%% API
-export([handle_loss/3]).

-define(SEND_MS, 60000).
%% A partition runs no callback of the user. One that is slower than this counts as having states.
-define(REPLY_MS, 100).

%% @doc Returns whether the store has the states, or there are none. With `salvage' it sends the states
%% and casts of a partition that has lost to the winner, and blocks until they have arrived or are given up.
-spec handle_loss(
    barrel_p2p_entity_spec:spec(),
    barrel_p2p_child_losses:cause() | {running, pid()} | salvage,
    barrel_p2p_child_kept_state:kept()
) -> boolean().
handle_loss(#{store := memory}, {running, Partition}, _Kept) ->
    Request = gen_server:send_request(Partition, is_empty),
    gen_server:receive_response(Request, ?REPLY_MS) =:= {reply, true};
handle_loss(Spec, {running, _Partition}, Kept) ->
    handle_loss(Spec, node_stops, Kept);
handle_loss(#{store := Store}, rival, _Kept) ->
    Store =/= memory;
handle_loss(#{name := Name, store := Store}, salvage, Kept) ->
    ok = send_to_winner(Name, barrel_p2p_entity_parcel:decode(Kept)),
    Store =/= memory;
handle_loss(#{store := Store}, Cause, Kept) when Cause =:= node_stops; Cause =:= resized ->
    case barrel_p2p_entity_parcel:decode(Kept) of
        {ok, #{states := States} = Parcel} -> States =:= #{} andalso list_casts(Parcel) =:= [];
        error -> Store =/= memory andalso Kept =:= undefined
    end;
handle_loss(#{store := Store}, Cause, _Kept) ->
    Store =/= memory andalso Cause =:= node_gone.

list_casts(#{keys := Keys}) ->
    [{Key, {cast, [], Message}} || {Key, {_Status, Requests}} <- maps:to_list(Keys), {cast, Message} <- Requests].

%% A node that has got a partition, and has not served it, has the same casts as its predecessor. The
%% winner may have continued from that copy.
list_own_casts(#{origin := {Node, _}, has_served := true} = Parcel) when Node =:= node() -> list_casts(Parcel);
list_own_casts(#{}) -> [].

%% With three rivals, a partition can lose while the states of another loser are still in its queues.
list_adoptions(#{keys := Keys}) ->
    [
        {Key, {adopt, #{Key => Saved}}}
     || {Key, {_Status, Requests}} <- maps:to_list(Keys), {adopt, {_, _} = Saved} <- Requests
    ].

send_to_winner(Name, {ok, #{sample := Sample, keys := Keys, states := States} = Parcel}) ->
    case Sample ++ maps:keys(Keys) ++ maps:keys(States) of
        [AnyKey | _] ->
            Adoptions = [{AnyKey, {adopt, States}} | list_adoptions(Parcel)],
            send(Name, Adoptions ++ list_own_casts(Parcel));
        [] ->
            ok
    end;
send_to_winner(_Name, error) ->
    ok.

send(_Name, []) ->
    ok;
send(Name, [{Key, Request} | Later] = Requests) ->
    case barrel_p2p_entity_request:send(Name, Key, Request, barrel_p2p_time:deadline(?SEND_MS)) of
        {ok, ok} ->
            send(Name, Later);
        {error, Reason} ->
            barrel_p2p_log:report(error, "states or casts of entities are lost after a pause or a netsplit", #{
                entities => Name,
                requests => length(Requests),
                reason => barrel_p2p_redact:to_text(Reason),
                remedy => <<"use calls, and Raft or a database, for updates that must not be lost">>
            })
    end.
