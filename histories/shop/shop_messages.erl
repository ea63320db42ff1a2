%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The server that sends numbered messages to its peers, with plain Erlang.
%%%
%%% A <em>session</em> is the life of one monitor. Until that fires, Erlang promises that every message
%%% arrives once and in order.
-module(shop_messages).
-behaviour(gen_server).

%% API
-export([start_link/0, request/0]).
%% Callbacks
-export([init/1, handle_call/3, handle_cast/2, handle_info/2, terminate/2]).

-type sessions() :: #{node() => {shop:id(), Sent :: non_neg_integer()}}.

-define(BURST, 3).

-spec start_link() -> gen_server:start_ret().
start_link() ->
    gen_server:start_link({local, ?MODULE}, ?MODULE, [], []).

-spec request() -> ok.
request() ->
    case barrel_p2p:members() -- [node()] of
        [] -> ok;
        Peers -> gen_server:call(?MODULE, {send, shop:pick(Peers)}, infinity)
    end.

-spec init([]) -> {ok, sessions()}.
init([]) ->
    _ = process_flag(trap_exit, true),
    {ok, #{}}.

-spec handle_call({send, node()}, gen_server:from(), sessions()) -> {reply, ok, sessions()}.
handle_call({send, Peer}, _From, Sessions) ->
    {Session, Sent} =
        case Sessions of
            #{Peer := Open} -> Open;
            #{} -> open_session(Peer)
        end,
    shop_journal:record({sent, Session, Sent + ?BURST, channel_state(Peer)}),
    Send = fun(Number) -> {?MODULE, Peer} ! {number, Session, Number} end,
    lists:foreach(Send, lists:seq(Sent + 1, Sent + ?BURST)),
    {reply, ok, Sessions#{Peer => {Session, Sent + ?BURST}}}.

-spec handle_cast(term(), sessions()) -> {noreply, sessions()}.
handle_cast(_Message, Sessions) ->
    {noreply, Sessions}.

-spec handle_info(term(), sessions()) -> {noreply, sessions()}.
handle_info({number, Session, Number}, Sessions) ->
    shop_journal:record({received, Session, Number}),
    {noreply, Sessions};
handle_info({'DOWN', _Monitor, process, {?MODULE, Peer}, Reason}, Sessions) ->
    {{Session, _Sent}, Others} = maps:take(Peer, Sessions),
    shop_journal:record({session_ended, Session, Reason}),
    {noreply, Others}.

%% The monitors end with this process, and the VM may run for much longer.
-spec terminate(term(), sessions()) -> ok.
terminate(_Reason, Sessions) ->
    Close = fun({Session, _Sent}) -> shop_journal:record({session_closed, Session}) end,
    lists:foreach(Close, maps:values(Sessions)).

open_session(Peer) ->
    Session = shop:new_id(),
    shop_journal:record({session_began, Session, Peer}),
    _ = monitor(process, {?MODULE, Peer}),
    {Session, 0}.

channel_state(Peer) ->
    {ok, Members} = shop_console:command("members", []),
    case [State || #{node := Node, channel_state := State} <- Members, Node =:= Peer] of
        [State] -> State;
        [] -> undefined
    end.
