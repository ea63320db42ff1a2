%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Moves parked tenures, their states and the predecessor's map writes to the successor, over distribution.
%%%
%%% {@link take/3} runs in a process of the successor, and {@link give/2} in one of the predecessor, so that neither
%%% server waits for the network. The predecessor monitors the taking process: its exit reason is the acknowledgement.
-module(barrel_p2p_transfer).

%% API
-export([take/3]).
%% Internal: called by other nodes
-export([give/2]).

-export_type([parcel/0]).

-type slot() :: barrel_p2p_slots:slot().
-type parcel() :: {slot(), barrel_p2p_tenure:tenure(), State :: binary() | undefined}.

%% Enough for the largest map on a line of 40 Mbit/s.
-define(MAPS_MS, 60000).

%% @doc Takes those of the tenures that `Node' still has parked, and passes them to `Server'.
-spec take(Server :: pid(), node(), [{slot(), barrel_p2p_fences:fence()}]) -> no_return().
take(Server, Node, Wanted) ->
    try erpc:call(Node, ?MODULE, give, [Wanted, self()]) of
        {Parcels, Mark} ->
            _ = Parcels =:= [] orelse await_maps(Node, Mark),
            ok = gen_server:call(Server, {taken, Parcels}, infinity),
            exit({shutdown, taken})
    catch
        _:Reason -> exit({shutdown, {failed, Reason}})
    end.

await_maps(Node, Mark) ->
    case barrel_p2p_map_mark:await(Node, Mark, ?MAPS_MS) of
        ok ->
            ok;
        {error, Reason} ->
            barrel_p2p_log:report(warning, "children start without the last map writes of their predecessors", #{
                peer => Node,
                reason => Reason,
                remedy => <<"let a drain of that node return before the node is killed">>
            })
    end.

%% @private
-spec give([{slot(), barrel_p2p_fences:fence()}], Taker :: pid()) -> {[parcel()], Mark :: term()}.
give(Wanted, Taker) when length(Wanted) >= 0, is_pid(Taker) ->
    Parcels = gen_server:call(barrel_p2p_ownership, {give, Wanted, Taker}, infinity),
    {Parcels, barrel_p2p_map_mark:new()}.
