%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The agreement of both ends to close an idle channel. It runs in the output process of the channel.
%%%
%%% The ends exchange *words*, packets that ERTS never sees:
%%%
%%% <pre>
%%% the end that wants to close                      its peer
%%%   no link or monitor needs the channel
%%%   ask N ───────────────────────────────────────► checks the same
%%%   no message has passed since ◄─────── ready N
%%%   takes nothing from ERTS from now on
%%%   commit N ────────────────────────────────────► ERTS has nothing to send
%%%   exits ◄──────────────────────────────── FIN    exits
%%% </pre>
%%%
%%% Any message in between cancels the agreement, with the word `no N'. A message that is sent on the left between
%%% `commit' and FIN is lost with the channel, and so is one that is sent in the microseconds before a process exits:
%%% ERTS cannot close a queue for new messages. A monitor or a call notices that, and also keeps the channel open.
-module(barrel_p2p_dist_idle).

%% API
-export([is_supported/1, new/3, handle_event/3]).

-export_type([state/0, event/0]).

-define(ASK, 1).
-define(READY, 2).
-define(NO, 3).
-define(COMMIT, 4).
%% The feature bit of a peer that knows words.
-define(FEATURE, 1).
%% How long a commit waits for its answer. A peer that is later is stuck, and ticks will end the channel.
-define(DECISION_MS, 5000).

-record(state, {
    node :: node(),
    stream :: barrel_p2p_nif:stream(),
    handle :: erlang:dist_handle(),
    phase = none :: none | {asked | looking | ready | committed, N :: non_neg_integer()},
    %% the number of the latest `ask' of this end
    asked = 0 :: non_neg_integer(),
    %% when the agreement began
    counts :: barrel_p2p_dist_ctrl:counts() | undefined
}).

-opaque state() :: #state{}.
%% A word of the peer, a message of `barrel_p2p_dist_gc', or the timer of this module.
-type event() ::
    {word, Word :: byte(), N :: non_neg_integer()}
    | {collect, barrel_p2p_dist_ctrl:counts()}
    | {looked, N :: non_neg_integer(), free | held}
    | {undecided, N :: non_neg_integer()}.

%% @doc Whether the peer of a stream knows this agreement.
-spec is_supported(barrel_p2p_nif:stream()) -> boolean().
is_supported(Stream) ->
    case barrel_p2p_nif:dist_peer(Stream) of
        #{features := Features, client := false} -> Features band ?FEATURE =/= 0;
        _ -> false
    end.

-spec new(node(), barrel_p2p_nif:stream(), erlang:dist_handle()) -> state().
new(Node, Stream, DHandle) ->
    #state{node = Node, stream = Stream, handle = DHandle}.

%% @doc Handles an event. The caller must take nothing from ERTS between reading `Counts' and the answer, and after
%% `committed' until a later answer is `open'. A stream that finishes in that time ends with the reason `idle'.
%%
%% Exits with `idle' when this end accepts a commit, and with `{unexpected_message, Event}' for an unknown event.
-spec handle_event(event(), barrel_p2p_dist_ctrl:counts(), state()) -> {open | committed, state()}.
handle_event(Event, Counts, State) ->
    case step(Event, Counts, cancel_if_used(Counts, State)) of
        #state{phase = {committed, _}} = Next -> {committed, Next};
        Next -> {open, Next}
    end.

%%%===================================================================
%%% Internal
%%%===================================================================

cancel_if_used(_Counts, #state{phase = {committed, _}} = State) -> State;
cancel_if_used(Counts, #state{counts = Counts} = State) -> State;
cancel_if_used(_Counts, State) -> State#state{phase = none}.

%% An earlier question may have been lost with the peer's collector.
step({collect, Counts}, Counts, #state{phase = Phase, asked = Asked} = State) when
    Phase =:= none; element(1, Phase) =:= asked
->
    send_word(?ASK, Asked + 1, State#state{phase = {asked, Asked + 1}, asked = Asked + 1, counts = Counts});
step({collect, _}, _Counts, State) ->
    State;
step({looked, N, free}, _Counts, #state{phase = {looking, N}} = State) ->
    send_word(?READY, N, State#state{phase = {ready, N}});
step({looked, N, held}, _Counts, #state{phase = {looking, N}} = State) ->
    refuse(N, State);
step({looked, N, _}, _Counts, State) ->
    send_word(?NO, N, State);
step({undecided, N}, _Counts, #state{phase = {committed, N}} = State) ->
    State#state{phase = none};
step({undecided, _}, _Counts, State) ->
    State;
step({word, Word, N}, Counts, State) ->
    handle_word(Word, N, Counts, State);
step(Unexpected, _Counts, _State) ->
    exit({unexpected_message, Unexpected}).

handle_word(?NO, N, _Counts, #state{phase = {Phase, N}} = State) when Phase =:= asked; Phase =:= committed ->
    State#state{phase = none};
handle_word(_Word, _N, _Counts, #state{phase = {committed, _}} = State) ->
    State;
%% Both ends ask at once: the question of the smaller name stands.
handle_word(?ASK, _N, _Counts, #state{phase = {asked, _}, node = Node} = State) when node() < Node ->
    State;
handle_word(?ASK, N, Counts, #state{node = Node} = State) ->
    ok = barrel_p2p_dist_gc:asked(self(), Node, N),
    State#state{phase = {looking, N}, counts = Counts};
handle_word(Word, N, _Counts, #state{phase = Phase} = State) when Word =:= ?READY; Word =:= ?COMMIT ->
    case {Word, Phase, barrel_p2p_dist_ctrl:has_pending(State#state.handle)} of
        {?READY, {asked, N}, false} ->
            _ = erlang:send_after(?DECISION_MS, self(), {undecided, N}),
            send_word(?COMMIT, N, State#state{phase = {committed, N}});
        {?COMMIT, {ready, N}, false} ->
            ok = barrel_p2p_nif:dist_close(State#state.stream),
            exit(idle);
        _ ->
            refuse(N, State)
    end;
%% late, or of a later version
handle_word(_Word, _N, _Counts, State) ->
    State.

refuse(N, State) ->
    send_word(?NO, N, State#state{phase = none}).

%% The end of the stream is reported by a message, so the answer is not needed.
send_word(Word, N, #state{stream = Stream} = State) ->
    Packet = <<0, Word, N:32>>,
    _ = barrel_p2p_nif:dist_send(Stream, [{byte_size(Packet), [Packet]}]),
    State.
