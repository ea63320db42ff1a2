%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The behaviour of a way to deliver, and the record of the open runs of this node. Runs in
%%% {@link barrel_p2p_reminder_server}; `Now' is in monotonic milliseconds.
%%%
%%% ```
%%% implementation   receiver                      a run is open until
%%% mailboxes        subscribers without a queue   it has left their mailboxes
%%% queues           a subscribed worker           it is acknowledged, or expires
%%% pools            barrel_p2p_queue              its worker reports the result
%%% '''
%%%
%%% An implementation chooses runs and receivers, and turns events into outcomes. It gets every
%%% event, and ignores those of the others.
-module(barrel_p2p_reminder_delivery).

%% API
-export([new/0, choose/4, send/5, handle_event/3, state/2]).
-export([is_crash/4, wanted/2, timeouts/2, sent_at/2, ids/1, count_runs/1]).

-export_type([delivery/0, run/0, source/0, receiver/0, event/0, outcome/0]).

-type id() :: barrel_p2p_reminder_store:id().
-type queue() :: barrel_p2p_reminder_store:queue().
-type lane() :: barrel_p2p_reminder_index:lane().
%% `scheduled_at' and `sent_at' are in milliseconds since 1970, and `started' in native monotonic time.
-type run() :: #{
    id := id(),
    fence := barrel_p2p_fences:fence(),
    attempt := pos_integer(),
    scheduled_at := integer(),
    sent_at := integer(),
    started := integer()
}.
%% The earliest run of a lane, or one that is taken already.
-type source() :: lane() | id().
-type receiver() :: {module(), term()}.
-type event() ::
    {subscribe, pid(), queue(), barrel_p2p_reminder_workers:options() | []}
    | {unsubscribe, pid()}
    | {crash | stop, pid(), Reason :: term()}
    | {pause, queue()}
    | {abandon, queue(), barrel_p2p_ring_rendezvous:partition(), Open :: [id()]}
    | {open_pool, pid(), barrel_p2p_queue:options(), [run()]}
    | {close_pool, pid(), queue()}
    | {end_job, pid(), run(), barrel_p2p_job_attempt:result()}
    | {end_run, id(), acknowledged | obsolete}
    %% precedes the deliveries; a run that waits for its repetition is returned if `IsLeft'
    | {step, IsLeft :: fun((id()) -> boolean())}
    | look
    | starts_changed
    | {sweep_starts, Timer :: reference(), Unwritten :: [id()]}
    | {info, Message :: term()}.
%% `adopted' opens a run of an earlier server, and all others close one. A `returned' run is due
%% again, and a `lost' one with its replacement. After `closed' there is nothing to record.
-type outcome() ::
    {id(),
        {adopted, run()}
        | read
        | returned
        | lost
        | closed
        | {crashed, Reason :: term(), MaxAttempts :: pos_integer() | infinity}
        | {result, run(), barrel_p2p_job_result:result(), barrel_p2p_queue:options()}}.

-callback new() -> State :: term().
-callback choose(queue(), Due :: [lane()], Now :: integer(), State) ->
    {source(), Receiver :: term(), State} | {none, State}.
-callback send(Receiver :: term(), run(), Payload :: term(), Now :: integer(), State) ->
    {[outcome()], State}.
-callback handle_event(event(), Now :: integer(), State) -> {[outcome()], State}.
-callback is_crash(pid(), Reason :: term(), Now :: integer(), State :: term()) -> boolean().
-callback wanted(Now :: integer(), State :: term()) -> [queue()].
-callback timeouts(Now :: integer(), State :: term()) -> [non_neg_integer()].

-record(delivery, {
    states :: #{module() => term()},
    runs = #{} :: #{queue() => #{id() => {module(), run()}}}
}).

-opaque delivery() :: #delivery{}.

%%%===================================================================
%%% Changes
%%%===================================================================

%% @doc Returns the state without receivers.
-spec new() -> delivery().
new() ->
    #delivery{states = maps:from_list([{Module, Module:new()} || Module <- modules()])}.

%% A due run is offered in this order.
modules() ->
    [barrel_p2p_reminder_mailboxes, barrel_p2p_reminder_queues, barrel_p2p_reminder_pools:module()].

%% @doc Returns the next run of a queue with its receiver. `Due' are the lanes with a due run.
-spec choose(queue(), Due :: [lane()], Now :: integer(), delivery()) ->
    {source(), receiver(), delivery()} | {none, delivery()}.
choose(Queue, Due, Now, Delivery) ->
    choose(modules(), Queue, Due, Now, Delivery).

choose([], _Queue, _Due, _Now, Delivery) ->
    {none, Delivery};
choose([Module | Others], Queue, Due, Now, Delivery) ->
    case Module:choose(Queue, Due, Now, state(Module, Delivery)) of
        {none, State} -> choose(Others, Queue, Due, Now, update(Module, [], State, Delivery));
        {Source, Receiver, State} -> {Source, {Module, Receiver}, update(Module, [], State, Delivery)}
    end.

%% @doc Opens a run, and sends it to the receiver that {@link choose/4} has returned.
-spec send(receiver(), run(), Payload :: term(), Now :: integer(), delivery()) ->
    {[outcome()], delivery()}.
send({Module, Receiver}, Run, Payload, Now, #delivery{runs = Runs} = Delivery) ->
    {Outcomes, State} = Module:send(Receiver, Run, Payload, Now, state(Module, Delivery)),
    Opened = Delivery#delivery{runs = open_run(Module, Run, Runs)},
    {Outcomes, update(Module, Outcomes, State, Opened)}.

%% @doc Applies an event, and returns the outcomes that the caller must record.
-spec handle_event(event(), Now :: integer(), delivery()) -> {[outcome()], delivery()}.
handle_event(Event, Now, Delivery) ->
    Handle = fun(Module, {Earlier, Acc}) ->
        {Outcomes, State} = Module:handle_event(Event, Now, state(Module, Acc)),
        {Earlier ++ Outcomes, update(Module, Outcomes, State, Acc)}
    end,
    lists:foldl(Handle, {[], Delivery}, modules()).

update(Module, Outcomes, State, #delivery{states = States, runs = Runs}) ->
    Apply = fun
        ({_Id, {adopted, Run}}, Acc) -> open_run(Module, Run, Acc);
        ({Id, _End}, Acc) -> close_run(Module, Id, Acc)
    end,
    #delivery{states = States#{Module := State}, runs = lists:foldl(Apply, Runs, Outcomes)}.

open_run(Module, #{id := {Queue, _, _} = Id} = Run, Runs) ->
    Open = maps:get(Queue, Runs, #{}),
    Runs#{Queue => Open#{Id => {Module, Run}}}.

close_run(Module, {Queue, _, _} = Id, Runs) ->
    case maps:take(Id, maps:get(Queue, Runs, #{})) of
        {{Module, _}, Rest} when map_size(Rest) =:= 0 -> maps:remove(Queue, Runs);
        {{Module, _}, Rest} -> Runs#{Queue := Rest};
        _ -> Runs
    end.

%%%===================================================================
%%% Reading
%%%===================================================================

%% @doc Returns the state of an implementation.
-spec state(module(), delivery()) -> term().
state(Module, #delivery{states = States}) ->
    map_get(Module, States).

%% @doc Whether a run may have caused the exit of a process.
-spec is_crash(pid(), Reason :: term(), Now :: integer(), delivery()) -> boolean().
is_crash(Pid, Reason, Now, Delivery) ->
    lists:any(fun(Module) -> Module:is_crash(Pid, Reason, Now, state(Module, Delivery)) end, modules()).

%% @doc Returns the queues in whose rings this node belongs.
-spec wanted(Now :: integer(), delivery()) -> [queue()].
wanted(Now, Delivery) ->
    lists:uniq([Queue || Module <- modules(), Queue <- Module:wanted(Now, state(Module, Delivery))]).

%% @doc Returns the milliseconds after which steps are needed.
-spec timeouts(Now :: integer(), delivery()) -> [non_neg_integer()].
timeouts(Now, Delivery) ->
    [Ms || Module <- modules(), Ms <- Module:timeouts(Now, state(Module, Delivery))].

%% @doc Returns the time at which an open run was delivered.
-spec sent_at(id(), delivery()) -> integer() | undefined.
sent_at({Queue, _, _} = Id, #delivery{runs = Runs}) ->
    case Runs of
        #{Queue := #{Id := {_, #{sent_at := At}}}} -> At;
        _ -> undefined
    end.

%% @doc Returns the reminders of the open runs.
-spec ids(delivery()) -> [id()].
ids(#delivery{runs = Runs}) ->
    lists:flatmap(fun maps:keys/1, maps:values(Runs)).

%% @doc Counts the open runs of each queue that has any.
-spec count_runs(delivery()) -> #{queue() => non_neg_integer()}.
count_runs(#delivery{runs = Runs}) ->
    maps:map(fun(_Queue, Open) -> map_size(Open) end, Runs).
