%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Moves parked tenures, their states and the predecessor's map writes to the successor, over distribution.
%%%
%%% {@link take/3} runs in a process of the successor, and {@link give/2} in one of the predecessor, so that neither
%%% server waits for the network. The predecessor monitors the taking process: its exit reason is the acknowledgement.
%%% Each end gives a transfer up when the other is unreachable, because their channel can last much longer.
%%%
%%% Small states travel together. A large one travels alone and in pieces, one at a time, so that other
%%% messages of the channel wait for at most one piece.
-module(barrel_p2p_transfer).

%% API
-export([next_batch/1, take/3, is_sending/0]).
%% Internal: called by other nodes
-export([give/2, offer/2, read_piece/4]).

-export_type([parcel/0, request/0, batch/0]).

-type slot() :: barrel_p2p_child_slots:slot().
-type wanted() :: {slot(), barrel_p2p_fences:fence()}.
-type parcel() :: {slot(), barrel_p2p_child_tenure:tenure(), State :: binary() | undefined}.
%% The size is that of the predecessor's entry.
-type request() :: {wanted(), Bytes :: non_neg_integer()}.
-type batch() :: {whole | pieces, [wanted()]}.

%% Enough for the largest map on a line of 4 Mbit/s.
-define(MAPS_MS, 600000).
-define(MIN_PIECE, (16 bsl 10)).
-define(MAX_PIECE, (2 bsl 20)).
%% A piece should occupy the channel for about this long beyond two round trips.
-define(PIECE_MS, 100).
%% A batch has at most 64 slots.
-define(BATCH_BYTES, (64 bsl 10)).
-define(SLOT_BYTES, 1024).
-define(STALLED_MS, 10000).
%% A successor that waits checks at this interval whether it was paused.
-define(CHECK_MS, 250).

%%%===================================================================
%%% On the successor
%%%===================================================================

%% @doc Takes the slots for one process from a queue that is not empty.
-spec next_batch(queue:queue(request())) -> {batch(), queue:queue(request())}.
next_batch(Queue) ->
    case queue:get(Queue) of
        {Wanted, Bytes} when Bytes > ?MIN_PIECE -> {{pieces, [Wanted]}, queue:drop(Queue)};
        _ -> fill_batch(Queue, ?BATCH_BYTES, [])
    end.

fill_batch(Queue, Room, Batch) ->
    case queue:out(Queue) of
        {{value, {Wanted, Bytes}}, Rest} when Room > 0, Bytes =< ?MIN_PIECE ->
            fill_batch(Rest, Room - max(Bytes, ?SLOT_BYTES), [Wanted | Batch]);
        _ ->
            {{whole, lists:reverse(Batch)}, Queue}
    end.

%% @doc Takes those of the tenures that `Node' still has parked, and passes them to `Server'.
-spec take(Server :: pid(), node(), batch()) -> no_return().
take(Server, Node, Batch) ->
    try fetch(Node, Batch) of
        {[], _Mark} ->
            exit({shutdown, taken});
        {Parcels, Mark} ->
            ok = await_maps(Node, Mark),
            ok = gen_server:call(Server, {taken, lists:filter(fun is_parcel/1, Parcels)}, infinity),
            exit({shutdown, taken})
    catch
        _:Reason -> exit({shutdown, {failed, Reason}})
    end.

is_parcel({_Slot, Tenure, Bytes}) when Bytes =:= undefined; is_binary(Bytes) ->
    barrel_p2p_child_tenure:is_tenure(Tenure);
is_parcel(_) ->
    false.

fetch(Node, {whole, Wanted}) ->
    call_predecessor(Node, give, [Wanted, self()]);
fetch(Node, {pieces, Wanted}) ->
    {Us, {Offers, Mark}} = timer:tc(fun() -> call_predecessor(Node, offer, [Wanted, self()]) end),
    %% the round trip may include the pieces of other transfers
    TargetMs = ?PIECE_MS + min(2 * Us div 1000, 4 * ?PIECE_MS),
    {[{Slot, Tenure, fetch_state(Node, Slot, State, TargetMs)} || {Slot, Tenure, State} <- Offers], Mark}.

fetch_state(_Node, _Slot, undefined, _TargetMs) ->
    undefined;
fetch_state(Node, Slot, {Ref, Total}, TargetMs) ->
    Read = fun(Offset, Size) -> call_predecessor(Node, read_piece, [Slot, Ref, Offset, Size]) end,
    iolist_to_binary(fetch_pieces(Read, 0, Total, ?MIN_PIECE, TargetMs)).

fetch_pieces(_Read, Total, Total, _Size, _TargetMs) ->
    [];
fetch_pieces(Read, Offset, Total, Size, TargetMs) ->
    Length = min(Size, Total - Offset),
    {Us, <<Piece:Length/binary>>} = timer:tc(Read, [Offset, Length]),
    Fitting = Size * TargetMs * 1000 div max(1, Us),
    Next = max(?MIN_PIECE, lists:min([Fitting, 4 * Size, ?MAX_PIECE])),
    [Piece | fetch_pieces(Read, Offset + Length, Total, Next, TargetMs)].

call_predecessor(Node, Function, Arguments) ->
    Call = fun() -> erpc:call(Node, ?MODULE, Function, Arguments) end,
    await_response(Node, barrel_p2p_remote:start(Node, Call)).

await_response(Node, Request) ->
    Before = barrel_p2p_pause:read_clocks(),
    Outcome = barrel_p2p_remote:await(Request, ?CHECK_MS),
    Gap = barrel_p2p_pause:detect(Before, barrel_p2p_pause:read_clocks(), barrel_p2p_child_side:pause_ms()),
    case Outcome of
        %% the predecessor may have given this node up, and have changed the state since its response
        _ when Gap =/= running ->
            ok = barrel_p2p_remote:abandon(Request),
            error(paused);
        {ok, Result} ->
            Result;
        timeout ->
            await_response(Node, Request);
        unreachable ->
            ok = barrel_p2p_remote:abandon(Request),
            error({unreachable, Node})
    end.

await_maps(Node, Mark) ->
    case barrel_p2p_map_mark:await(Node, Mark, ?MAPS_MS) of
        ok ->
            ok;
        {error, Reason} ->
            barrel_p2p_log:report(warning, "children start without the last map writes of their predecessors", #{
                peer => Node,
                reason => barrel_p2p_redact:term(Reason),
                remedy => remedy(Reason)
            })
    end.

remedy(clock_ahead) -> <<"a clock is or was wrong; barrel_p2p doctor names it">>;
remedy(_Reason) -> <<"let a drain of that node return before the node is killed">>.

%%%===================================================================
%%% On the predecessor
%%%===================================================================

%% @doc Whether a successor is fetching a state or map writes from this node, or just has.
-spec is_sending() -> boolean().
is_sending() ->
    At = barrel_p2p_child_slots:get_last_transfer(),
    IsGiving = fun({_Slot, Life}) -> barrel_p2p_child_slot_life:state(Life) =:= giving end,
    is_integer(At) andalso barrel_p2p_time:now_ms() - At < ?STALLED_MS orelse
        lists:any(IsGiving, barrel_p2p_child_slots:list_lives()).

%% @private Returns tenures with their states.
-spec give([wanted()], Taker :: pid()) -> {[parcel()], Mark :: term()}.
give(Wanted, Taker) ->
    give(Wanted, Taker, fun({_Ref, Bytes}) -> Bytes end).

%% @private Like {@link give/2}, with the arguments for {@link read_piece/4} in place of each state.
-spec offer([wanted()], Taker :: pid()) -> {[{slot(), barrel_p2p_child_tenure:tenure(), State}], Mark :: term()} when
    State :: {reference(), Size :: pos_integer()} | undefined.
offer(Wanted, Taker) ->
    give(Wanted, Taker, fun({Ref, Bytes}) -> {Ref, byte_size(Bytes)} end).

give(Wanted, Taker, Pack) when length(Wanted) >= 0, is_pid(Taker) ->
    MakeParcel = fun
        %% the metrics and findings of this node may end in a moment
        ({Slot, Tenure, undefined}) ->
            {Slot, Tenure#{state_lost => barrel_p2p_child_losses:was_just_lost(Slot)}, undefined};
        ({Slot, Tenure, Kept}) ->
            ok = record_progress(),
            {Slot, Tenure, Pack(Kept)}
    end,
    Request = {give, Wanted, {Taker, barrel_p2p_remote:stand_in(Taker)}},
    Given = gen_server:call(barrel_p2p_ownership, Request, infinity),
    {lists:map(MakeParcel, Given), barrel_p2p_map_mark:new()}.

%% @private Raises an error if the state was dropped since the offer.
-spec read_piece(slot(), reference(), Offset :: non_neg_integer(), Size :: pos_integer()) -> binary().
read_piece(Slot, Ref, Offset, Size) ->
    case barrel_p2p_child_kept_state:find(Slot) of
        {Ref, Bytes} ->
            ok = record_progress(),
            binary:part(Bytes, Offset, Size);
        _ ->
            error(state_dropped)
    end.

record_progress() ->
    barrel_p2p_child_slots:set_last_transfer(barrel_p2p_time:now_ms()).
