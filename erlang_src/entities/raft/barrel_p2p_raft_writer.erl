%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The process that sends the saves and deletions of this node to a Raft group, in the batches of
%%% {@link barrel_p2p_group_commit}. Each write stays a command of its own, with its own reply.
-module(barrel_p2p_raft_writer).
-behaviour(gen_server).

%% API
-export([start_link/1, write/2]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2]).

-type command() :: barrel_p2p_raft_machine:command().

-record(state, {
    name :: barrel_p2p_raft:name(),
    %% a group has one lane
    lanes = #{} :: barrel_p2p_group_commit:lanes()
}).

%% @doc Runs in the supervisor of the group.
-spec start_link(barrel_p2p_raft:name()) -> gen_server:start_ret().
start_link(Name) ->
    gen_server:start_link(?MODULE, Name, []).

%% @doc Returns the reply of the machine. After another error than `conflict' the command may have
%% taken effect. Runs in the caller.
-spec write(barrel_p2p_raft:name(), command()) -> ok | {error, conflict | barrel_p2p_raft:reason()}.
write(Name, Command) ->
    barrel_p2p_raft_local:call(Name, writer, {write, Command}).

%%%===================================================================
%%% gen_server
%%%===================================================================

-spec init(barrel_p2p_raft:name()) -> {ok, #state{}}.
init(Name) ->
    ok = barrel_p2p_raft_local:put(Name, writer, self()),
    {ok, #state{name = Name}}.

-spec handle_call(term(), gen_server:from(), #state{}) ->
    {noreply, #state{}} | {reply, {error, unknown_call}, #state{}}.
handle_call({write, Command}, From, #state{name = Name, lanes = Before} = State) ->
    {Batch, Lanes} = barrel_p2p_group_commit:add(Name, {From, Command}, barrel_p2p_raft_machine:measure(Command), Before),
    ok = start_sender(Batch),
    {noreply, State#state{lanes = Lanes}};
handle_call(_Request, _From, State) ->
    {reply, {error, unknown_call}, State}.

-spec handle_cast(term(), #state{}) -> {noreply, #state{}}.
handle_cast(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

-spec handle_info(term(), #state{}) -> {noreply, #state{}}.
handle_info({barrel_p2p_group_commit, _} = Message, #state{lanes = Before} = State) ->
    {Batch, Lanes} = barrel_p2p_group_commit:handle_message(Message, Before),
    ok = start_sender(Batch),
    {noreply, State#state{lanes = Lanes}};
handle_info(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

%%%===================================================================
%%% Batches
%%%===================================================================

start_sender(none) ->
    ok;
start_sender(Batch) ->
    Writer = self(),
    _ = barrel_p2p_spawn:linked(fun() -> send_batch(Writer, Batch) end),
    ok.

send_batch(Writer, {Name, Writes, Ended}) ->
    {Callers, Commands} = lists:unzip(Writes),
    Replies =
        case barrel_p2p_raft_client:request(Name, {write, Commands}) of
            {ok, OfMachine} -> OfMachine;
            {error, _} = Error -> [Error || _ <- Commands]
        end,
    Writer ! Ended,
    lists:foreach(fun({From, Reply}) -> gen_server:reply(From, Reply) end, lists:zip(Callers, Replies)).
