%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The way of one request to a key on this node. Runs in a local caller, or in
%%% {@link barrel_p2p_entity_relay} for a remote one.
%%%
%%% <pre>
%%%            a call takes the latch               it is deferred, or has failed
%%%   start ---------------------------> direct --------------------------------> begun
%%%     |                                  | it has not run
%%%     +<---------------------------------+
%%%     |  the gate is open
%%%     +--------------------> queued
%%%     |  it is shut
%%%     +--------------------> at_gate ---> start
%%% </pre>
%%%
%%% Each stage monitors one process: that of the key, the partition, or one that waits for the gate.
%%% A partition answers all begun requests before it exits, so its orderly exit refuses a queued one.
-module(barrel_p2p_entity_delivery).

%% API
-export([run/2, start/3, handle_message/2]).
%% Internal: the body of a process
-export([await_gate/2]).

-export_type([envelope/0, delivery/0, result/0]).

-type deadline() :: barrel_p2p_time:deadline().
-type target() :: barrel_p2p_child_call:target().
%% Without a target, only a direct call is tried.
-type envelope() ::
    {barrel_p2p_entity:name(), barrel_p2p_entity:key(), barrel_p2p_entity_request:send(), target()}.
%% After `refused' the request has not run, and may be repeated.
-type result() :: {reply, barrel_p2p_entity_caller:result()} | {failed, Reason :: term()} | refused.

-record(delivery, {
    envelope :: envelope(),
    caller :: {Alias :: reference(), deadline()},
    stage ::
        {direct, barrel_p2p_entity_server:stamp(), barrel_p2p_entity_latch:latch()} | begun | queued | at_gate,
    monitor :: reference()
}).

-opaque delivery() :: #delivery{}.

-type step() :: {wait, delivery()} | {done, result()}.

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Delivers a request, and waits for its result. It leaves no message behind.
-spec run(envelope(), deadline()) -> result().
run(Envelope, Deadline) ->
    Alias = alias(),
    Result = await(Alias, start(Envelope, Alias, Deadline), Deadline),
    true = unalias(Alias),
    ok = flush(Alias),
    Result.

await(_Alias, {done, Result}, _Deadline) ->
    Result;
await(Alias, {wait, Delivery}, Deadline) ->
    receive
        {Alias, _Answer} = Message -> await(Alias, handle_message(Message, Delivery), Deadline);
        {Alias, _, process, _, _} = Message -> await(Alias, handle_message(Message, Delivery), Deadline)
    after barrel_p2p_time:time_left(Deadline) ->
        ok = end_stage(Delivery),
        expire(Delivery)
    end.

expire(#delivery{stage = at_gate}) -> refused;
expire(#delivery{}) -> {failed, timeout}.

flush(Alias) ->
    receive
        {Alias, _Answer} -> flush(Alias)
    after 0 -> ok
    end.

%% @doc Begins a delivery. Until `done', pass each tuple that begins with `Alias' to {@link handle_message/2}.
-spec start(envelope(), Alias :: reference(), deadline()) -> step().
start({Name, Key, {call, Pid, Depth, Request}, _Target} = Envelope, Alias, Deadline) ->
    Caller = {Alias, Deadline},
    case barrel_p2p_entity_latch:take(Name, Key, barrel_p2p_time:now_ms()) of
        {ok, Process, Latch} ->
            Stamp = barrel_p2p_entity_server:stamp(),
            Step = enter({direct, Stamp, Latch}, Process, Envelope, Caller),
            ok = barrel_p2p_entity_server:call_directly(Process, {Depth, Caller, {Pid, Stamp}, Request}),
            Step;
        error ->
            pass_gate(Envelope, Caller)
    end;
start(Envelope, Alias, Deadline) ->
    pass_gate(Envelope, {Alias, Deadline}).

%% @doc Takes the next step.
-spec handle_message(tuple(), delivery()) -> step().
handle_message({_Alias, Answer}, Delivery) ->
    ok = end_stage(Delivery),
    handle_answer(Answer, Delivery);
handle_message({_Alias, _Monitor, process, _, Reason}, #delivery{stage = Stage} = Delivery) ->
    handle_exit(Stage, Reason, Delivery).

%%%===================================================================
%%% Stages
%%%===================================================================

handle_answer(not_run, #delivery{envelope = Envelope, caller = Caller}) ->
    pass_gate(Envelope, Caller);
handle_answer({begun, Partition}, #delivery{envelope = Envelope, caller = Caller}) ->
    enter(begun, Partition, Envelope, Caller);
handle_answer(Result, _Delivery) ->
    {done, {reply, Result}}.

handle_exit({direct, Stamp, Latch}, Reason, #delivery{envelope = Envelope, caller = Caller}) ->
    case barrel_p2p_entity_latch:has_begun(Stamp, Latch) of
        true -> {done, {reply, {error, barrel_p2p_entity_store:unwrap_exit(Reason)}}};
        false -> pass_gate(Envelope, Caller)
    end;
%% `noproc' would tell the caller that the call has not run.
handle_exit(begun, noproc, _Delivery) ->
    {done, {reply, {error, interrupted}}};
handle_exit(begun, Reason, _Delivery) ->
    {done, {reply, {error, Reason}}};
handle_exit(queued, noproc, _Delivery) ->
    {done, refused};
handle_exit(queued, Reason, _Delivery) ->
    {done, {failed, Reason}};
handle_exit(at_gate, open, #delivery{envelope = Envelope, caller = Caller}) ->
    pass_gate(Envelope, Caller);
handle_exit(at_gate, _EndedOrRefused, _Delivery) ->
    {done, refused}.

pass_gate({_Name, _Key, _Request, undefined}, _Caller) ->
    {done, refused};
pass_gate({_Name, Key, Request, {Set, Index}} = Envelope, Caller) ->
    case barrel_p2p_child_admission:find_child(Set, Index) of
        {ok, Partition} ->
            Step = enter(queued, Partition, Envelope, Caller),
            ok = barrel_p2p_entity_partition:send(Partition, Key, Request, Caller),
            Step;
        shut ->
            wait_at_gate(Envelope, Caller);
        refused ->
            {done, refused}
    end.

%% The runner forgets a waiter when that exits, so the waiter must not be the caller.
wait_at_gate({_Name, _Key, _Request, Target} = Envelope, {Alias, Deadline} = Caller) ->
    try spawn_opt(?MODULE, await_gate, [Target, Deadline], [{monitor, [{tag, Alias}]}]) of
        {_Waiter, Monitor} -> {wait, #delivery{envelope = Envelope, caller = Caller, stage = at_gate, monitor = Monitor}}
    catch
        error:system_limit -> {done, {failed, overloaded}}
    end.

%% @private
-spec await_gate(target(), deadline()) -> no_return().
await_gate({Set, Index}, Deadline) ->
    Slot = barrel_p2p_child_slots:slot(Set, Index),
    exit(barrel_p2p_child_runner:await_gate(Slot, barrel_p2p_time:time_left(Deadline))).

enter(Stage, Process, Envelope, {Alias, _Deadline} = Caller) ->
    Monitor = erlang:monitor(process, Process, [{tag, Alias}]),
    {wait, #delivery{envelope = Envelope, caller = Caller, stage = Stage, monitor = Monitor}}.

end_stage(#delivery{monitor = Monitor}) ->
    true = erlang:demonitor(Monitor, [flush]),
    ok.
