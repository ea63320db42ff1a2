%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The ring of a queue, and its child for each partition that this node owns.
%%%
%%% The child sends `{barrel_p2p_reminder_partition, acquired | released, Queue, Partition, Child}' to
%%% {@link barrel_p2p_reminder_server}. After `released' it waits for {@link confirm/1}, and so does the next owner.
%%% Before a voluntary move, a temporary process sends `{barrel_p2p_reminder_partition, moving, Child, Preparer}'
%%% and waits likewise.
-module(barrel_p2p_reminder_partition).
-behaviour(gen_server).

%% API
-export([start_ring/2, stop_rings/1, confirm/1]).
%% Internal
-export([start_link/3]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, terminate/2]).

-type state() :: {Server :: pid(), barrel_p2p_reminder_store:queue(), barrel_p2p_ring_rendezvous:partition()}.

%% The longest wait for acknowledgements when the ring stops. It is the default of `retry_ms'.
-define(SHUTDOWN_MS, 30000).

%% @doc Makes this node a member of the ring of a queue, until the caller sends the linked process the exit signal `shutdown'.
%% The ring then waits `JobMs' longer for its open runs.
-spec start_ring(barrel_p2p_reminder_store:queue(), JobMs :: non_neg_integer()) -> {ok, pid()} | {error, term()}.
start_ring(Queue, JobMs) ->
    Server = self(),
    barrel_p2p_shard_children:start_link(#{
        ring => barrel_p2p_reminder_store:ring(Queue),
        partitions => barrel_p2p_reminder_store:partitions(),
        start => {?MODULE, start_link, [Server, Queue]},
        prepare_move => fun(Child) -> await_confirmation(Server, {?MODULE, moving, Child, self()}) end,
        shutdown => ?SHUTDOWN_MS + JobMs
    }).

%% @doc Stops the rings of the caller, which traps exits, without waiting for acknowledgements.
-spec stop_rings([pid()]) -> ok.
stop_rings(Rings) ->
    _ = [exit(Ring, shutdown) || Ring <- Rings],
    lists:foreach(fun await_exit/1, Rings).

await_exit(Ring) ->
    receive
        {?MODULE, released, _, _, Child} -> ok = confirm(Child), await_exit(Ring);
        {'EXIT', Ring, _} -> ok
    end.

%% @doc Lets the child of a released partition exit, or the preparer of a move return.
-spec confirm(pid()) -> ok.
confirm(Pid) ->
    Pid ! confirmed,
    ok.

%% @private
-spec start_link(Server :: pid(), barrel_p2p_reminder_store:queue(), barrel_p2p_ring_rendezvous:partition()) -> {ok, pid()} | {error, term()}.
start_link(Server, Queue, Partition) ->
    gen_server:start_link(?MODULE, {Server, Queue, Partition}, []).

%% @private
-spec init(state()) -> {ok, state(), hibernate}.
init({Server, Queue, Partition} = State) ->
    _ = process_flag(trap_exit, true),
    Server ! {?MODULE, acquired, Queue, Partition, self()},
    {ok, State, hibernate}.

%% @private
-spec handle_call(term(), gen_server:from(), state()) -> {reply, {error, unknown_call}, state()}.
handle_call(_Request, _From, State) ->
    {reply, {error, unknown_call}, State}.

%% @private
-spec handle_cast(term(), state()) -> {noreply, state()}.
handle_cast(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

%% @private
-spec terminate(term(), state()) -> ok.
terminate(_Reason, {Server, Queue, Partition}) ->
    await_confirmation(Server, {?MODULE, released, Queue, Partition, self()}).

await_confirmation(Server, Message) ->
    Monitor = erlang:monitor(process, Server),
    Server ! Message,
    receive
        confirmed -> ok;
        {'DOWN', Monitor, process, _, _} -> ok
    end.
