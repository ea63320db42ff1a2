%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Carries the end of a sleeping channel to a peer that only other members reach.
%%%
%%% That peer is a healthy member, so nothing else would wake its end. This process publishes one
%%% internal entry for each {@link barrel_p2p_dist_closer} that asks for it. A node that finds its name in
%%% an entry ends that channel. No other channel wakes.
%%%
%%% An entry outlasts its closer by the idle timeout. A peer that the gossip has not reached by then
%%% is unreachable, and checks all its channels when it returns.
-module(barrel_p2p_ended_channels).
-behaviour(gen_server).

%% API
-export([start_link/0]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2]).

-define(SPACE, barrel_p2p_entries:space(tags, <<"channels">>)).

-record(state, {
    subscription :: barrel_p2p_entries:subscription(),
    own = #{} :: #{Closer :: pid() => barrel_p2p_entries:id()}
}).

-spec start_link() -> {ok, pid()} | {error, term()}.
start_link() ->
    gen_server:start_link({local, ?MODULE}, ?MODULE, [], [{hibernate_after, 1000}]).

%%%===================================================================
%%% gen_server
%%%===================================================================

%% The supervisor restarts this process with `barrel_p2p_entries'. Closers repeat their announcements.
-spec init([]) -> {ok, #state{}}.
init([]) ->
    {ok, Subscription, _Monitor} = barrel_p2p_entries:subscribe(?SPACE, []),
    ok = barrel_p2p_listeners:add(barrel_p2p_dist_closer, ?MODULE),
    {ok, #state{subscription = Subscription}}.

-spec handle_call(term(), gen_server:from(), #state{}) -> {reply, {error, unknown_call}, #state{}}.
handle_call(_Request, _From, State) ->
    {reply, {error, unknown_call}, State}.

-spec handle_cast(term(), #state{}) -> {noreply, #state{}}.
handle_cast({announce, Closer, _Node, _Ticket}, #state{own = Own} = State) when is_map_key(Closer, Own) ->
    {noreply, State};
handle_cast({announce, Closer, Node, Ticket}, #state{subscription = Subscription, own = Own} = State) ->
    _ = erlang:monitor(process, Closer),
    Id = erlang:unique_integer([positive]),
    ok = barrel_p2p_entries:set(Subscription, [{Id, {atom_to_binary(Node), Ticket}}]),
    {noreply, State#state{own = Own#{Closer => Id}}};
handle_cast(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

-spec handle_info(term(), #state{}) -> {noreply, #state{}}.
handle_info({barrel_p2p_entries, Update}, #state{subscription = Subscription} = State) ->
    lists:foreach(fun apply_entry/1, barrel_p2p_entries:to_events(Update, fun() -> [] end)),
    ok = barrel_p2p_entries:ack(Subscription),
    {noreply, State};
handle_info({'DOWN', _Monitor, process, Closer, _Why}, #state{own = Own} = State) when is_map_key(Closer, Own) ->
    {Id, Rest} = maps:take(Closer, Own),
    _ = erlang:send_after(barrel_p2p_ticktime:applied_timeout_ms(), self(), {remove, Id}),
    {noreply, State#state{own = Rest}};
handle_info({remove, Id}, #state{subscription = Subscription} = State) ->
    ok = barrel_p2p_entries:remove(Subscription, [Id]),
    {noreply, State};
handle_info(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

apply_entry({put, Peer, _Id, Value}) ->
    Name = atom_to_binary(node()),
    case barrel_p2p_term:decode(Value) of
        {ok, {Name, Ticket}} when is_integer(Ticket) -> barrel_p2p_dist_ctrl:end_sleep(Peer, Ticket);
        _OtherNodeOrForm -> ok
    end;
apply_entry(_RemovalOrBroadcast) ->
    ok.
