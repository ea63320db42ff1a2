%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The state machine of a channel that sleeps: ERTS keeps the connection, while its stream is
%%% closed. It is pure, and {@link barrel_p2p_dist_output} drives it for both controllers.
%%%
%%% <pre>
%%%               silent: send SLEEP, or                 AGREED: send ASLEEP,
%%%               SLEEP: send AGREED                     or ASLEEP
%%%    ┌───────┐ ───────────────────► ┌────────────────┐ ─────────────────► ┌────────┐
%%%    │ awake │                      │ falling asleep │                    │ asleep │
%%%    └───────┘ ◄─────────────────── └────────────────┘                    └────────┘
%%%      ▲   ▲         DECLINED               │ agreed, and the               │    │
%%%      │   │                                ▼ stream ends                   │    │
%%%      │   │     RESUMED, or RESUME    ┌────────┐    needed: dial,          │    │
%%%      │   └────────────────────────── │ waking │ ◄──── send RESUME ────────┘    │
%%%      │                               └────────┘                                │
%%%      └──────────────────────── RESUME: send RESUMED ───────────────────────────┘
%%% </pre>
%%%
%%% The capitals are words ({@link barrel_p2p_dist_word}). Each carries the *ticket* of its sleep.
%%% After SLEEP or AGREED an end writes its packets to a *backlog*, which goes first on the next stream.
%%%
%%% No packet is skipped, because an end reads a new stream only if it has read the peer's SLEEP or
%%% AGREED on the old one, and only one stream for each ticket. A stream that fails before that word
%%% ends the channel. So do a failed wake, and GONE, the answer of an end that lacks the ticket.
%%% An end that has exited goes on as its closer ({@link barrel_p2p_dist_closer_machine}).
%%%
%%% The end that has agreed leaves the stream open until ASLEEP, because a closed stream gets only
%%% seconds to deliver the rest. If two SLEEPs or two RESUMEs cross, that of the smaller name counts.
%%% A stream that is closed without an answer to its RESUME makes its opener try again.
-module(barrel_p2p_dist_sleep).

%% API
-export([new/1, handle_event/2, state/1]).

-export_type([machine/0, state/0, side/0, ticket/0, event/0, effect/0]).

-type state() :: awake | falling_asleep | asleep | waking.
-type ticket() :: non_neg_integer().
-type stream() :: term().
%% The name of this node, compared with that of the peer.
-type side() :: smaller | greater.

-type phase() ::
    awake
    | {falling_asleep, ticket(), asked | agreed, Then :: rest | wake}
    | {asleep, ticket()}
    | {waking, ticket(), dialling | {offered, stream()}}.

-opaque machine() :: {side(), phase()}.

-type event() ::
    %% This end may sleep.
    {silent, ticket()}
    %% Words on the channel's stream, and the end of that stream.
    | {sleep, ticket(), willing | unwilling}
    | {agreed | declined | asleep, ticket()}
    | {stream_ended, finished | failed}
    %% The backlog has a packet, or the peer must be checked.
    | needed
    %% One node no longer trusts the other.
    | {withdrawn, Code :: atom()}
    %% The outcome of the effect `dial'.
    | {dialled, stream()}
    | {dial_failed, Cause :: term()}
    %% The outcome of the effect `offer'.
    | {answer, resumed | gone | closed | failed}
    %% The peer has opened a stream. With `abort' the channel must not continue.
    | {resume | abort, ticket(), stream()}
    %% The peer has announced through other members that its end has exited.
    | {gone, ticket()}.

-type effect() ::
    %% Write further packets to a backlog.
    divert
    %% Write the backlog and further packets to the channel's stream.
    | undivert
    | {send, barrel_p2p_dist_word:word(), ticket()}
    %% Close the channel's stream.
    | release
    | dial
    | redial
    %% Send RESUME, and read the answer.
    | {offer, stream(), ticket()}
    %% Give up the dial or the offer.
    | withdraw
    | {reply, stream(), resumed | gone, ticket()}
    | {close, stream()}
    %% Make this the channel's stream.
    | {attach, stream()}
    | {exit, Cause :: term()}.

-spec new(side()) -> machine().
new(Side) ->
    {Side, awake}.

-spec state(machine()) -> state().
state({_Side, awake}) -> awake;
state({_Side, Phase}) -> element(1, Phase).

%% @doc Returns the effects in the order in which the driver must perform them.
-spec handle_event(event(), machine()) -> {[effect()], machine()}.
handle_event(Event, {Side, Phase}) ->
    {Effects, Next} = step(Phase, Event, Side),
    {Effects, {Side, Next}}.

%% Awake
step(awake, {silent, Ticket}, _Side) ->
    {[divert, {send, sleep, Ticket}], {falling_asleep, Ticket, asked, rest}};
step(awake, {sleep, Ticket, willing}, _Side) ->
    agree([divert], Ticket, rest);
step(awake, {sleep, Ticket, unwilling}, _Side) ->
    {[{send, declined, Ticket}], awake};
step(awake, {stream_ended, How}, _Side) ->
    {[{exit, How}], awake};
%% The link of an awake channel closes by itself.
step(awake, {withdrawn, _Code}, _Side) ->
    {[], awake};
%% Falling asleep
step({falling_asleep, Ticket, Role, _Then}, needed, _Side) ->
    {[], {falling_asleep, Ticket, Role, wake}};
step({falling_asleep, Ticket, asked, Then}, {agreed, Ticket}, _Side) ->
    fall_asleep([{send, asleep, Ticket}, release], Ticket, Then);
step({falling_asleep, Ticket, asked, _Then}, {declined, Ticket}, _Side) ->
    {[undivert], awake};
step({falling_asleep, _Own, asked, Then}, {sleep, Ticket, _}, greater) ->
    agree([], Ticket, Then);
step({falling_asleep, _Own, asked, _Then} = Phase, {sleep, _Ticket, _}, smaller) ->
    {[], Phase};
step({falling_asleep, Ticket, asked, _Then} = Phase, {Request, Ticket, Stream}, _Side) when
    Request =:= resume; Request =:= abort
->
    {[{close, Stream}], Phase};
%% The announcement has overtaken AGREED, and the packets before that.
step({falling_asleep, Ticket, asked, _Then}, {gone, Ticket}, _Side) ->
    {[], {falling_asleep, Ticket, asked, wake}};
step({falling_asleep, _Ticket, asked, _Then} = Phase, {stream_ended, How}, _Side) ->
    {[{exit, How}], Phase};
step({falling_asleep, Ticket, agreed, Then}, {asleep, Ticket}, _Side) ->
    fall_asleep([release], Ticket, Then);
%% Only the peer knows whether AGREED has arrived.
step({falling_asleep, Ticket, agreed, _Then}, {stream_ended, _How}, _Side) ->
    fall_asleep([release], Ticket, wake);
step({falling_asleep, Ticket, agreed, _Then}, {resume, Ticket, Stream}, _Side) ->
    {[release | accept(Stream, Ticket)], awake};
%% Asleep
step({asleep, Ticket}, needed, _Side) ->
    {[dial], {waking, Ticket, dialling}};
step({asleep, Ticket}, {resume, Ticket, Stream}, _Side) ->
    {accept(Stream, Ticket), awake};
%% Waking
step({waking, Ticket, dialling}, {dialled, Stream}, _Side) ->
    {[{offer, Stream, Ticket}], {waking, Ticket, {offered, Stream}}};
step({waking, _Ticket, dialling} = Phase, {dial_failed, Cause}, _Side) ->
    {[{exit, Cause}], Phase};
step({waking, _Ticket, {offered, Stream}}, {answer, resumed}, _Side) ->
    {[{attach, Stream}, undivert], awake};
step({waking, Ticket, {offered, _Stream}}, {answer, closed}, _Side) ->
    {[withdraw, redial], {waking, Ticket, dialling}};
step({waking, _Ticket, {offered, _Stream}} = Phase, {answer, gone}, _Side) ->
    {[{exit, gone}], Phase};
step({waking, _Ticket, {offered, _Stream}} = Phase, {answer, failed}, _Side) ->
    {[{exit, failed}], Phase};
step({waking, Ticket, {offered, _Own}} = Phase, {resume, Ticket, Stream}, smaller) ->
    {[{close, Stream}], Phase};
step({waking, Ticket, _Attempt}, {resume, Ticket, Stream}, _Side) ->
    {[withdraw | accept(Stream, Ticket)], awake};
%% Any state
step(Phase, {abort, Ticket, Stream}, _Side) when element(2, Phase) =:= Ticket ->
    {[{reply, Stream, gone, Ticket}, {close, Stream}, {exit, gone}], Phase};
step(Phase, {Request, Ticket, Stream}, _Side) when Request =:= resume; Request =:= abort ->
    {[{reply, Stream, gone, Ticket}, {close, Stream}], Phase};
step(Phase, {gone, Ticket}, _Side) when element(2, Phase) =:= Ticket ->
    {[{exit, gone}], Phase};
step(Phase, {gone, _Other}, _Side) ->
    {[], Phase};
step(Phase, {withdrawn, _Code} = Cause, _Side) ->
    {[{exit, Cause}], Phase};
step(Phase, needed, _Side) ->
    {[], Phase};
%% The peer's RESUME has overtaken it.
step(Phase, {asleep, _Ticket}, _Side) ->
    {[], Phase};
step(Phase, Event, _Side) ->
    {[{exit, {unexpected, Event}}], Phase}.

agree(Effects, Ticket, Then) ->
    {Effects ++ [{send, agreed, Ticket}], {falling_asleep, Ticket, agreed, Then}}.

fall_asleep(Effects, Ticket, rest) -> {Effects, {asleep, Ticket}};
fall_asleep(Effects, Ticket, wake) -> {Effects ++ [dial], {waking, Ticket, dialling}}.

accept(Stream, Ticket) ->
    [{reply, Stream, resumed, Ticket}, {attach, Stream}, undivert].
