%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Delivers one request to a key on this node. Runs in a local caller, or in
%%% {@link barrel_p2p_entity_relay} for a remote one.
%%%
%%% An attempt takes one <em>way</em>, and monitors the process at its end:
%%%
%%% <pre>
%%%   direct   the process of an idle key; `not_run' if that refuses the call, or exits before it
%%%     |
%%%     +---&gt;  begun: the call is deferred or has failed, and the partition answers it
%%%   queue    the partition, which answers all begun requests before an orderly exit
%%%   gate     the runner, while the gate is shut; `not_run' when it opens
%%% </pre>
%%%
%%% After `not_run' the next attempt takes the way of {@link find_queue/1}.
-module(barrel_p2p_entity_delivery).

%% API
-export([find_direct/3, find_queue/1, run/4]).
%% For a process that waits for many requests
-export([start/4, handle_message/2, finish/2]).

-export_type([way/0, result/0]).

-type key() :: barrel_p2p_entity:key().
-type request() :: barrel_p2p_entity_partition:request().
-type deadline() :: barrel_p2p_time:deadline().
%% After `refused' the request has not run, and may be repeated on any node.
-type result() :: {reply, barrel_p2p_entity_caller:result()} | {failed, Reason :: term()} | refused.

-opaque way() ::
    {direct, pid(), barrel_p2p_entity_latch:latch(), barrel_p2p_entity_saver:stamp()}
    | {begun, Monitor :: reference()}
    | {queue, Partition :: pid()}
    | {gate, Runner :: pid(), barrel_p2p_child_slots:slot()}.

%%%===================================================================
%%% Ways
%%%===================================================================

%% @doc Takes the latch of an idle key for a call. An attempt must follow `ok'.
-spec find_direct(barrel_p2p_entity:name(), key(), request()) -> {ok, way()} | error.
find_direct(Name, Key, {call, _Callers, _Depth, _Request}) ->
    case barrel_p2p_entity_latch:take(Name, Key) of
        {ok, Pid, Latch} -> {ok, {direct, Pid, Latch, barrel_p2p_entity_saver:stamp()}};
        error -> error
    end;
find_direct(_Name, _Key, _Request) ->
    error.

%% @doc Returns the way to a partition.
-spec find_queue(barrel_p2p_child_call:target()) -> {ok, way()} | refused.
find_queue({Set, Index}) ->
    case barrel_p2p_child_admission:find_child(Set, Index) of
        {ok, Partition} -> {ok, {queue, Partition}};
        shut -> find_gate(barrel_p2p_child_slots:slot(Set, Index));
        refused -> refused
    end.

find_gate(Slot) ->
    case barrel_p2p_child_slots:get_runner(Slot) of
        #{pid := Runner} -> {ok, {gate, Runner, Slot}};
        undefined -> refused
    end.

process({direct, Pid, _Latch, _Stamp}) -> Pid;
process({queue, Partition}) -> Partition;
process({gate, Runner, _Slot}) -> Runner.

%%%===================================================================
%%% Attempts
%%%===================================================================

%% @doc Makes an attempt, and waits for its result. It leaves no message behind.
-spec run(way(), key(), request(), deadline()) -> result() | not_run.
run(Way, Key, Request, Deadline) ->
    %% made here, so that a long mailbox is not searched
    Alias = erlang:monitor(process, process(Way), [{alias, explicit_unalias}]),
    ok = send(Way, Key, Request, {Alias, Deadline}),
    Result = await(Alias, Way, Deadline),
    ok = flush(Alias),
    Result.

await(Alias, Way, Deadline) ->
    Step =
        receive
            {Alias, _Answer} = Message -> handle_message(Message, Way);
            {'DOWN', Alias, process, _, _} = Message -> handle_message(Message, Way);
            {Alias, _Monitor, process, _, _} = Message -> handle_message(Message, Way)
        after barrel_p2p_time:time_left(Deadline) ->
            {done, expire(Way)}
        end,
    case Step of
        {wait, Next} ->
            await(Alias, Next, Deadline);
        {done, Result} ->
            ok = finish(Alias, Way),
            Result
    end.

expire({gate, _Runner, _Slot}) -> refused;
expire(_Way) -> {failed, timeout}.

flush(Alias) ->
    receive
        {Alias, _Answer} -> flush(Alias)
    after 0 -> ok
    end.

%% @doc Begins an attempt. Its messages are the `DOWN' of the returned alias, and tuples that begin with that.
-spec start(way(), key(), request(), deadline()) -> Alias :: reference().
start(Way, Key, Request, Deadline) ->
    Alias = erlang:monitor(process, process(Way), [{alias, explicit_unalias}]),
    ok = send(Way, Key, Request, {Alias, Deadline}),
    Alias.

send({direct, Process, _Latch, Stamp}, _Key, {call, Callers, Depth, Request}, Caller) ->
    barrel_p2p_entity_server:call_directly(Process, {Depth, Caller, {Callers, Stamp}, Request});
send({queue, Partition}, Key, Request, Caller) ->
    barrel_p2p_entity_partition_client:send(Partition, Key, Request, Caller);
%% The runner forgets a waiter only when that exits, so the waiter must not be the caller.
send({gate, _Runner, Slot}, _Key, _Request, Caller) ->
    case barrel_p2p_spawn:if_possible(fun() -> spawn(fun() -> await_gate(Slot, Caller) end) end) of
        {ok, _Waiter} -> ok;
        {error, system_limit} -> barrel_p2p_entity_caller:reply(Caller, {error, overloaded})
    end.

await_gate(Slot, {_Alias, Deadline} = Caller) ->
    %% the stop of the caller's application would kill this process
    true = group_leader(whereis(init), self()),
    case barrel_p2p_child_runner:await_gate(Slot, barrel_p2p_time:time_left(Deadline)) of
        open -> barrel_p2p_entity_caller:refuse(Caller, not_run);
        _EndedOrRefused -> barrel_p2p_entity_caller:refuse(Caller, refused)
    end.

%% @doc Applies a message of an attempt. {@link finish/2} must follow `done'.
-spec handle_message(tuple(), way()) -> {wait, way()} | {done, result() | not_run}.
handle_message({Alias, {begun, Partition}}, {direct, _Pid, _Latch, _Stamp}) ->
    true = erlang:demonitor(Alias, [flush]),
    {wait, {begun, erlang:monitor(process, Partition, [{tag, Alias}])}};
%% An interruption can repeat the notice.
handle_message({_Alias, {begun, _Partition}}, Way) ->
    {wait, Way};
handle_message({_Alias, Refusal}, _Way) when Refusal =:= not_run; Refusal =:= refused ->
    {done, Refusal};
handle_message({_Alias, Result}, _Way) ->
    {done, {reply, Result}};
handle_message({_Tag, _Monitor, process, _, Reason}, Way) ->
    {done, handle_exit(Reason, Way)}.

handle_exit(Reason, {direct, _Pid, Latch, Stamp}) ->
    case barrel_p2p_entity_latch:has_begun(Stamp, Latch) of
        true -> {reply, {error, barrel_p2p_entity_store:unwrap_exit(Reason)}};
        false -> not_run
    end;
%% `noproc' would tell the caller that the call has not run.
handle_exit(noproc, {begun, _Monitor}) -> {reply, {error, interrupted}};
handle_exit(Reason, {begun, _Monitor}) -> {reply, {error, Reason}};
handle_exit(noproc, {queue, _Partition}) -> refused;
handle_exit(Reason, {queue, _Partition}) -> {failed, Reason};
handle_exit(_Reason, {gate, _Runner, _Slot}) -> refused.

%% @doc Ends an attempt. An answer that has already arrived stays in the mailbox.
-spec finish(Alias :: reference(), way()) -> ok.
finish(Alias, Way) ->
    true = erlang:demonitor(monitor_of(Way, Alias), [flush]),
    true = unalias(Alias),
    ok.

monitor_of({begun, Monitor}, _Alias) -> Monitor;
monitor_of(_Way, Alias) -> Alias.
