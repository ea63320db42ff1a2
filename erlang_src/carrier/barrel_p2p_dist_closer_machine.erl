%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The state machine of a closer. It is pure, and {@link barrel_p2p_dist_closer} drives it.
%%%
%%% While the channel runs, the closer performs the effects of {@link barrel_p2p_dist_sleep} on streams.
%%% So whenever the channel is killed, the closer knows which stream the peer will read to its end.
%%%
%%% <pre>
%%%    ┌──────┐   send AGREED or ASLEEP   ┌────────┐     send RESUME     ┌─────────┐
%%%    │ open │ ────────────────────────► │ parted │ ──────────────────► │ offered │
%%%    └──────┘ ◄──────────────────────── └────────┘ ◄────────────────── └─────────┘
%%%        ▲          send RESUMED                     no answer              │
%%%        └──────────────────────────── RESUMED ─────────────────────────────┘
%%% </pre>
%%%
%%% After the exit of the channel, `open' puts the backlog on its stream, and closes that. `parted' wakes
%%% the peer's end for the backlog, or accepts the peer's wake, by the rules of a running channel.
%%% Without a backlog it sends GONE. It pauses between two attempts, and stops after a refusal.
%%%
%%% A closer that is refused or *overdue* announces the end through the other members. It never does so
%%% while it has a backlog, which the announcement would overtake.
-module(barrel_p2p_dist_closer_machine).

%% API
-export([new/2, handle_event/2, may_deliver/1]).

-export_type([machine/0, event/0, effect/0, ending/0]).

-type stream() :: term().
-type ticket() :: barrel_p2p_dist_sleep:ticket().
-type word() :: barrel_p2p_dist_word:word().
-type request() :: {request, resume | gone, ticket(), stream(), Lost :: term()}.
%% `peer_gone': the peer has said that its end has exited.
-type ending() :: backlog | no_backlog | peer_gone.

-record(machine, {
    side :: barrel_p2p_dist_sleep:side(),
    ticket :: ticket() | undefined,
    channel = running :: running | backlog | no_backlog,
    phase ::
        {open, stream()}
        | {parted, Former :: stream() | none}
        | {offered, stream(), resume | gone}
        | dialling
        | paused,
    %% the streams of requests that the running channel has not answered
    requests = [] :: [stream()],
    is_overdue = false :: boolean()
}).

-opaque machine() :: #machine{}.

-type event() ::
    %% Effects of the running channel.
    {send, word(), ticket()}
    | release
    | {offer, stream(), ticket()}
    | {reply, stream(), resumed | gone, ticket()}
    | {close, stream()}
    | {exited, ending()}
    %% The peer has opened a stream, or has answered the offer.
    | request()
    | {answer, resumed | gone | closed | failed}
    %% The outcomes of the effects `dial' and `pause'. `unneeded': the peer learns of the end anyway.
    | {dialled, stream()}
    | {dial_failed, barrel_p2p_dist_wake:failure()}
    | {paused, needed | unneeded}
    | overdue.

-type effect() ::
    %% Pass this to the running channel.
    {forward, request() | {answer, stream(), resumed | gone | closed | failed}}
    | {send, stream(), word(), ticket()}
    | {await_answer, stream()}
    | {send_backlog, stream()}
    | report_backlog
    | {close, stream()}
    | dial
    | pause
    | {announce, ticket()}
    %% This node no longer trusts the key that has answered.
    | alert
    | stop.

%% @doc `Stream' is that of the channel, which is about to fall asleep.
-spec new(barrel_p2p_dist_sleep:side(), stream()) -> machine().
new(Side, Stream) ->
    #machine{side = Side, phase = {open, Stream}}.

%% @doc Whether packets of the channel may still be sent.
-spec may_deliver(machine()) -> boolean().
may_deliver(#machine{channel = Channel}) ->
    Channel =/= no_backlog.

%% @doc Returns the effects in the order in which the driver must perform them.
-spec handle_event(event(), machine()) -> {[effect()], machine()}.
handle_event({exited, Ending}, #machine{requests = Requests} = Machine) ->
    %% The peer repeats a request whose stream is closed.
    {Effects, Next} = handle_exit(Ending, Machine#machine{requests = []}),
    {[{close, Stream} || Stream <- Requests] ++ Effects, Next};
handle_event(Event, #machine{channel = running, phase = Phase} = Machine) ->
    running(Phase, Event, Machine);
handle_event(Event, #machine{phase = Phase} = Machine) ->
    exited(Phase, Event, Machine).

%%%===================================================================
%%% While the channel runs
%%%===================================================================

%% The peer reads on after SLEEP, whether it agrees or not.
running({open, Stream}, {send, sleep, Ticket}, Machine) ->
    {[{send, Stream, sleep, Ticket}], Machine#machine{ticket = Ticket}};
running({open, Stream}, {send, Word, Ticket}, Machine) when Word =:= agreed; Word =:= asleep ->
    {[{send, Stream, Word, Ticket}], Machine#machine{ticket = Ticket, phase = {parted, Stream}}};
running({parted, none}, {offer, Stream, _Ticket}, Machine) ->
    offer(Stream, resume, Machine);
running({parted, Former}, release, Machine) ->
    {[{close, Former}], Machine#machine{phase = {parted, none}}};
running({offered, Stream, resume}, {answer, resumed}, Machine) ->
    {[{forward, {answer, Stream, resumed}}], Machine#machine{phase = {open, Stream}}};
running({offered, Stream, resume}, {answer, Answer}, Machine) ->
    {[{forward, {answer, Stream, Answer}}, {close, Stream}], Machine#machine{phase = {parted, none}}};
running(_Phase, {request, _Word, _Ticket, Stream, _Lost} = Request, #machine{requests = Requests} = Machine) ->
    {[{forward, Request}], Machine#machine{requests = [Stream | Requests]}};
%% An offer ends only here. A peer whose request stayed unanswered could still accept it.
running(Phase, {reply, Stream, resumed, Ticket}, Machine) ->
    {close(Phase) ++ [{send, Stream, resumed, Ticket}], forget(Stream, Machine#machine{phase = {open, Stream}})};
running(_Phase, {reply, Stream, gone, Ticket}, Machine) ->
    {[{send, Stream, gone, Ticket}], Machine};
running(_Phase, {close, Stream}, Machine) ->
    {[{close, Stream}], forget(Stream, Machine)}.

forget(Stream, #machine{requests = Requests} = Machine) ->
    Machine#machine{requests = lists:delete(Stream, Requests)}.

handle_exit(peer_gone, #machine{phase = Phase} = Machine) ->
    {close(Phase) ++ [stop], Machine#machine{channel = no_backlog}};
handle_exit(Backlog, #machine{phase = {open, Stream}} = Machine) ->
    finish(Stream, Machine#machine{channel = Backlog});
handle_exit(Backlog, #machine{phase = {parted, _Former} = Phase} = Machine) ->
    {close(Phase) ++ [dial], Machine#machine{channel = Backlog, phase = dialling}};
%% The peer accepts only one stream, which may be this one.
handle_exit(Backlog, #machine{phase = {offered, _Stream, resume}} = Machine) ->
    {[], Machine#machine{channel = Backlog}}.

%%%===================================================================
%%% After the exit of the channel
%%%===================================================================

exited(dialling, {dialled, Stream}, #machine{channel = backlog} = Machine) ->
    offer(Stream, resume, Machine);
exited(dialling, {dialled, Stream}, #machine{channel = no_backlog} = Machine) ->
    offer(Stream, gone, Machine);
exited(dialling, {dial_failed, Failure}, Machine) ->
    handle_failure(Failure, Machine);
exited({offered, Stream, _Word}, {answer, resumed}, Machine) ->
    finish(Stream, Machine);
exited({offered, Stream, _Word}, {answer, gone}, Machine) ->
    drop_backlog([{close, Stream}, stop], Machine);
exited({offered, Stream, _Word}, {answer, _ClosedOrFailed}, Machine) ->
    {[{close, Stream}, pause], Machine#machine{phase = paused}};
exited(paused, {paused, _}, #machine{channel = backlog, is_overdue = false} = Machine) ->
    {[dial], Machine#machine{phase = dialling}};
exited(paused, {paused, unneeded}, Machine) ->
    drop_backlog([stop], Machine);
exited(paused, {paused, needed}, Machine) ->
    {announcement(Machine) ++ [dial], Machine#machine{phase = dialling}};
exited(_Phase, overdue, Machine) ->
    Overdue = Machine#machine{is_overdue = true},
    {announcement(Overdue), Overdue};
exited(Phase, {request, Word, Ticket, Stream, _Lost}, #machine{ticket = Ticket} = Machine) ->
    handle_request(Phase, Word, Stream, Machine);
exited(_Phase, {request, _Word, Other, Stream, _Lost}, Machine) ->
    {[{send, Stream, gone, Other}, {close, Stream}], Machine}.

%% Of two RESUMEs that cross, that of the smaller name counts.
handle_request({offered, _Own, resume}, resume, Stream, #machine{side = smaller} = Machine) ->
    {[{close, Stream}], Machine};
handle_request(Phase, resume, Stream, #machine{channel = backlog, ticket = Ticket} = Machine) ->
    {Effects, Next} = finish(Stream, Machine),
    {close(Phase) ++ [{send, Stream, resumed, Ticket} | Effects], Next};
handle_request(Phase, _Word, Stream, #machine{ticket = Ticket} = Machine) ->
    drop_backlog(close(Phase) ++ [{send, Stream, gone, Ticket}, {close, Stream}, stop], Machine).

%% A firewall of the peer can look like a closed port.
handle_failure(Failure, Machine) when Failure =:= timeout; Failure =:= closed_port ->
    drop_backlog([pause], Machine#machine{phase = paused});
handle_failure({auth, Code}, #machine{ticket = Ticket} = Machine) when
    Code =:= unknown_key; Code =:= changed_key; Code =:= distrusted
->
    drop_backlog([alert, {announce, Ticket}, stop], Machine);
handle_failure({auth, _Code}, #machine{ticket = Ticket} = Machine) ->
    drop_backlog([{announce, Ticket}, stop], Machine);
%% One of the nodes has a new start, whose record wakes the channels to the former one.
handle_failure(Failure, Machine) when Failure =:= restarted; Failure =:= endpoint_closed ->
    drop_backlog([stop], Machine).

announcement(#machine{channel = no_backlog, is_overdue = true, ticket = Ticket}) -> [{announce, Ticket}];
announcement(#machine{}) -> [].

finish(Stream, #machine{channel = backlog} = Machine) ->
    {[{send_backlog, Stream}, {close, Stream}, stop], Machine#machine{channel = no_backlog}};
finish(Stream, #machine{channel = no_backlog} = Machine) ->
    {[{close, Stream}, stop], Machine}.

drop_backlog(Effects, #machine{channel = backlog} = Machine) ->
    {[report_backlog | Effects], Machine#machine{channel = no_backlog}};
drop_backlog(Effects, #machine{channel = no_backlog} = Machine) ->
    {Effects, Machine}.

%%%===================================================================
%%% Internal
%%%===================================================================

offer(Stream, Word, #machine{ticket = Ticket} = Machine) ->
    {[{send, Stream, Word, Ticket}, {await_answer, Stream}], Machine#machine{phase = {offered, Stream, Word}}}.

close({parted, none}) -> [];
close({parted, Stream}) -> [{close, Stream}];
close({open, Stream}) -> [{close, Stream}];
close({offered, Stream, _Word}) -> [{close, Stream}];
close(dialling) -> [];
close(paused) -> [].
