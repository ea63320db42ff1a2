%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The protocol by which both ends agree to close an idle channel. {@link barrel_p2p_dist_gc} decides which
%%% channels are idle, and starts it.
%%%
%%% It runs in the channel's output process, which controls the channel for ERTS. The ends exchange words
%%% ({@link barrel_p2p_dist_word}).
%%%
%%% <pre>
%%% the closing end                                  its peer
%%%   no process link or monitor needs the channel
%%%   ask N ───────────────────────────────────────► checks the same
%%%   no message has passed since ◄─────── ready N
%%%   stops fetching packets from ERTS
%%%   commit N ────────────────────────────────────► ERTS has nothing to send
%%%   exits ◄──────────────────────────────── FIN    exits
%%% </pre>
%%%
%%% The words `ready', `no' and `commit' carry the number of their `ask'.
%%% With any other number, `no' is ignored and the others get the reply `no'. After `commit' an end sends nothing until it
%%% receives `no'. If both ends ask at the same time, only the node with the smaller name counts. Unknown words are ignored.
%%%
%%% Any message in between cancels the attempt with the word `no N'. ERTS cannot close a queue to new messages, so a
%%% message is lost if the closing end sends it between `commit' and FIN, or if either end sends it in the microseconds
%%% before its output process exits. A monitor or a call detects that loss, and also keeps the channel open.
-module(barrel_p2p_dist_idle).

%% API
-export([new/3, set_stream/2, handle_event/3, is_committed/1, report_loss/1]).

-export_type([state/0, event/0]).

%% How long to wait for the reply to `commit'. A slower peer is stuck, and the tick timeout will end the channel.
-define(COMMIT_TIMEOUT_MS, 5000).

-record(state, {
    node :: node(),
    stream :: barrel_p2p_nif:stream(),
    handle :: erlang:dist_handle(),
    phase = none :: none | {asked | checking | ready | committed, N :: non_neg_integer()},
    %% Sequence number of the latest `ask' that this end sent.
    asked = 0 :: non_neg_integer(),
    %% Message counts at the start of the attempt.
    counts :: barrel_p2p_dist_ctrl:counts() | undefined
}).

-opaque state() :: #state{}.
%% A word from the peer, a message from `barrel_p2p_dist_gc', or the timeout of a commit.
-type event() ::
    {word, barrel_p2p_dist_word:word() | unknown, N :: non_neg_integer()}
    | {collect, barrel_p2p_dist_ctrl:counts()}
    | {checked, N :: non_neg_integer(), unused | in_use}
    | {commit_timeout, N :: non_neg_integer()}.

-spec new(node(), barrel_p2p_nif:stream(), erlang:dist_handle()) -> state().
new(Node, Stream, DHandle) ->
    #state{node = Node, stream = Stream, handle = DHandle}.

%% @doc Sets the stream or backlog that takes the words.
-spec set_stream(barrel_p2p_nif:stream(), state()) -> state().
set_stream(Stream, State) ->
    State#state{stream = Stream}.

%% @doc Handles an event. The caller must not fetch packets from ERTS between reading `Counts' and the
%% return. Exits with `idle' when this end accepts a commit.
-spec handle_event(event(), barrel_p2p_dist_ctrl:counts(), state()) -> state().
handle_event(Event, Counts, State) ->
    step(Event, Counts, cancel_if_used(Counts, State)).

%% @doc While this holds, the caller must not fetch packets. If the stream finishes, it exits with `idle'.
-spec is_committed(state()) -> boolean().
is_committed(#state{phase = {committed, _}}) -> true;
is_committed(#state{}) -> false.

%% @doc Logs a warning if ERTS holds packets, which the exit of the caller will discard. The closing end calls it after FIN.
-spec report_loss(state()) -> ok.
report_loss(#state{node = Node, handle = DHandle}) ->
    Fields = #{peer => Node, remedy => "set dist_gc_min_age_ms to infinity, or monitor a process of the peer"},
    %% Another process logs, because further messages are lost until the caller exits.
    case barrel_p2p_dist_ctrl:has_pending(DHandle) of
        true ->
            What = "a message was lost, because it was sent while its idle channel closed",
            barrel_p2p_log:report_later(warning, What, Fields);
        false ->
            ok
    end.

%%%===================================================================
%%% Internal
%%%===================================================================

cancel_if_used(_Counts, #state{phase = {committed, _}} = State) -> State;
cancel_if_used(Counts, #state{counts = Counts} = State) -> State;
cancel_if_used(_Counts, State) -> State#state{phase = none}.

%% Also repeats an unanswered `ask', which is lost if the peer's barrel_p2p_dist_gc restarts.
step({collect, Counts}, Counts, #state{phase = Phase, asked = Asked} = State) when
    Phase =:= none; element(1, Phase) =:= asked
->
    send_word(ask, Asked + 1, State#state{phase = {asked, Asked + 1}, asked = Asked + 1, counts = Counts});
step({collect, _}, _Counts, State) ->
    State;
step({checked, N, unused}, _Counts, #state{phase = {checking, N}} = State) ->
    send_word(ready, N, State#state{phase = {ready, N}});
step({checked, N, in_use}, _Counts, #state{phase = {checking, N}} = State) ->
    refuse(N, State);
step({checked, N, _}, _Counts, State) ->
    send_word(no, N, State);
step({commit_timeout, N}, _Counts, #state{phase = {committed, N}} = State) ->
    State#state{phase = none};
step({commit_timeout, _}, _Counts, State) ->
    State;
step({word, Word, N}, Counts, State) ->
    handle_word(Word, N, Counts, State).

handle_word(no, N, _Counts, #state{phase = {Phase, N}} = State) when Phase =:= asked; Phase =:= committed ->
    State#state{phase = none};
handle_word(_Word, _N, _Counts, #state{phase = {committed, _}} = State) ->
    State;
%% Both ends asked at once: the request of the node with the smaller name wins.
handle_word(ask, _N, _Counts, #state{phase = {asked, _}, node = Node} = State) when node() < Node ->
    State;
handle_word(ask, N, Counts, #state{node = Node} = State) ->
    ok = barrel_p2p_dist_gc:request_check(self(), Node, N),
    State#state{phase = {checking, N}, counts = Counts};
handle_word(Word, N, _Counts, #state{phase = Phase} = State) when Word =:= ready; Word =:= commit ->
    case {Word, Phase, barrel_p2p_dist_ctrl:has_pending(State#state.handle)} of
        {ready, {asked, N}, false} ->
            _ = erlang:send_after(?COMMIT_TIMEOUT_MS, self(), {idle, {commit_timeout, N}}),
            send_word(commit, N, State#state{phase = {committed, N}});
        {commit, {ready, N}, false} ->
            ok = barrel_p2p_nif:dist_close(State#state.stream),
            exit(idle);
        _ ->
            refuse(N, State)
    end;
%% An outdated word, or one from a newer protocol version.
handle_word(_Word, _N, _Counts, State) ->
    State.

refuse(N, State) ->
    send_word(no, N, State#state{phase = none}).

send_word(Word, N, #state{stream = Stream} = State) ->
    ok = barrel_p2p_dist_word:send(Stream, Word, N),
    State.
