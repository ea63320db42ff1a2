%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Sends membership events to subscribers.
%%%
%%% A subscriber gets `{barrel_p2p_event, Event}' for each event after {@link subscribe/1} has returned,
%%% in the order in which this node observed them, until it unsubscribes or exits. Subscribing again has
%%% no effect.
-module(barrel_p2p_events).
-behaviour(gen_server).

%% API
-export([start_link/0, subscribe/1, unsubscribe/1, notify/1, counts/0]).
%% Internal
-export([create_counters/0]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2]).

-export_type([event/0]).

-type event() :: barrel_p2p:member_event().

-define(COUNTERS, {?MODULE, counters}).
-define(COUNTED, [{peer_up, 1}, {peer_down, 2}, {node_up, 3}, {node_down, 4}]).

-type state() :: barrel_p2p_subscribers:subscribers([]).

%%%===================================================================
%%% API
%%%===================================================================

-spec start_link() -> {ok, pid()} | {error, term()}.
start_link() ->
    gen_server:start_link({local, ?MODULE}, ?MODULE, [], []).

%% @doc Subscribes a process.
-spec subscribe(pid()) -> ok.
subscribe(Pid) when is_pid(Pid) ->
    gen_server:call(?MODULE, {subscribe, Pid}).

%% @doc Unsubscribes a process. No event is sent after this returns, but earlier ones may be in its mailbox.
-spec unsubscribe(pid()) -> ok.
unsubscribe(Pid) ->
    gen_server:call(?MODULE, {unsubscribe, Pid}).

%% @doc Returns the number of up and down events since the application first started in this VM.
-spec counts() -> [{peer_up | peer_down | node_up | node_down, non_neg_integer()}].
counts() ->
    Counters = persistent_term:get(?COUNTERS),
    [{Kind, counters:get(Counters, Index)} || {Kind, Index} <- ?COUNTED].

%% @private Creates the counters unless they exist.
-spec create_counters() -> ok.
create_counters() ->
    case persistent_term:get(?COUNTERS, undefined) of
        undefined -> persistent_term:put(?COUNTERS, counters:new(length(?COUNTED), []));
        _ -> ok
    end.

%% @private
-spec notify(event()) -> ok.
notify(Event) ->
    count(Event),
    gen_server:cast(?MODULE, {notify, Event}).

count(Event) when is_tuple(Event) ->
    case lists:keyfind(element(1, Event), 1, ?COUNTED) of
        {_, Index} -> counters:add(persistent_term:get(?COUNTERS), Index, 1);
        false -> ok
    end;
count(_) ->
    ok.

%%%===================================================================
%%% gen_server
%%%===================================================================

-spec init([]) -> {ok, state()}.
init([]) ->
    {ok, barrel_p2p_subscribers:restore(?MODULE)}.

-spec handle_call(term(), gen_server:from(), state()) -> {reply, ok | {error, unknown_call}, state()}.
handle_call({subscribe, Pid}, _From, State) ->
    {reply, ok, barrel_p2p_subscribers:put(Pid, [], State)};
handle_call({unsubscribe, Pid}, _From, State) ->
    {reply, ok, barrel_p2p_subscribers:remove(Pid, State)};
handle_call(_Request, _From, State) ->
    {reply, {error, unknown_call}, State}.

-spec handle_cast(term(), state()) -> {noreply, state()}.
handle_cast({notify, Event}, State) ->
    ok = barrel_p2p_subscribers:send({barrel_p2p_event, Event}, State),
    {noreply, State};
handle_cast(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

-spec handle_info(term(), state()) -> {noreply, state()}.
handle_info({subscriber_down, _Monitor, process, Pid, _Reason}, State) ->
    {noreply, barrel_p2p_subscribers:remove(Pid, State)};
handle_info(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.
