%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc What channels do for `global', above all to keep it from disconnecting healthy nodes.
%%%
%%% In a full mesh, `global' reports each lost node to all others, which then disconnect it too. A
%%% node with an outage loses healthy nodes, so it must have no channel that could carry its reports.
%%% Awake channels end at about the same time. Three rules do that for sleeping ones:
%%%
%%% <ul>
%%% <li>A node whose channel has failed tells this server on the others, which cut their wakes short.</li>
%%% <li>A new channel waits for the outcome of the wakes under way.</li>
%%% <li>A wake is refused if its ends were on two sides of a netsplit. Each has then heard of losses
%%% while it waited, and the word LOST before RESUME names a node that the other end still has.</li>
%%% </ul>
-module(barrel_p2p_dist_global).
-behaviour(gen_server).

%% API
-export([start_link/0, handle_end/2, await_wakes/1]).
-export([add_loss/3, loss_to_name/2, is_split/4]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2]).

-export_type([losses/0]).

%% When a channel that is not awake first heard of the loss of each other node.
-type losses() :: #{node() => Ms :: integer()}.

%% Within this time the report of a loss reaches all nodes that are not cut off.
-define(SPREAD_MS, 1000).
%% The time for a link to a node that `global' is about to disconnect.
-define(LOST_MS, 300).
%% Longer than the pause between two packets of a dial, and shorter than the default `net_setuptime'.
-define(WAKES_MS, 3000).
%% `global' may itself be waiting for the channel.
-define(GLOBAL_MS, 500).

%%%===================================================================
%%% API
%%%===================================================================

-spec start_link() -> {ok, pid()} | {error, term()}.
start_link() ->
    gen_server:start_link({local, ?MODULE}, ?MODULE, [], []).

%% @doc Reports why the calling channel is about to end, and lets `global' read what came on it.
%% `global' releases the lock of a lost node only if it had begun to monitor the holder on that channel.
-spec handle_end(node(), Cause :: term()) -> ok.
handle_end(Node, Cause) ->
    ok = await_global(),
    case lists:member(Cause, [failed, timeout]) andalso lists:member(Node, nodes()) of
        true -> gen_server:cast(?MODULE, {failed, Node});
        false -> ok
    end.

%% @doc Returns when the handshake of a new channel to this peer may begin.
-spec await_wakes(barrel_p2p_nif:peer()) -> ok.
await_wakes(#{client := IsClient}) ->
    case not IsClient andalso prevents_overlapping_partitions() of
        true ->
            ok = barrel_p2p_dist_ctrl:await_wakes(?WAKES_MS),
            await_global();
        false ->
            ok
    end.

-spec add_loss(node(), NowMs :: integer(), losses()) -> losses().
add_loss(Node, NowMs, Losses) ->
    maps:merge(#{Node => NowMs}, Losses).

%% @doc Returns the number for LOST: that of the first loss, if the peer should know it by now.
-spec loss_to_name(losses(), NowMs :: integer()) -> {ok, non_neg_integer()} | none.
loss_to_name(Losses, NowMs) ->
    case lists:keysort(2, maps:to_list(Losses)) of
        [{Node, At} | _] when NowMs - At >= ?SPREAD_MS -> {ok, hash(Node)};
        _ -> none
    end.

%% @doc Judges the LOST of a peer. `Nodes' are this node and those that it is connected to.
-spec is_split(non_neg_integer() | none, losses(), Nodes :: [node()], NowMs :: integer()) -> boolean().
is_split(Lost, Losses, Nodes, NowMs) ->
    loss_to_name(Losses, NowMs) =/= none andalso
        lists:any(fun(Node) -> hash(Node) =:= Lost end, Nodes -- maps:keys(Losses)).

hash(Node) ->
    erlang:crc32(atom_to_binary(Node)).

%% A channel has a higher priority than `global', which may not have read its last messages.
await_global() ->
    try sys:statistics(global_name_server, get, ?GLOBAL_MS) of
        _ -> ok
    catch
        exit:_ -> ok
    end.

%%%===================================================================
%%% gen_server
%%%===================================================================

-spec init([]) -> {ok, nothing}.
init([]) ->
    ok = net_kernel:monitor_nodes(true, [nodedown_reason]),
    {ok, nothing}.

-spec handle_call(term(), gen_server:from(), State) -> {reply, {error, unknown_call}, State}.
handle_call(_Request, _From, State) ->
    {reply, {error, unknown_call}, State}.

-spec handle_cast(term(), State) -> {noreply, State}.
handle_cast({failed, Node}, State) ->
    ok = announce_loss(Node),
    {noreply, State};
handle_cast(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

-spec handle_info(term(), State) -> {noreply, State}.
handle_info({nodedown, Node, [{nodedown_reason, net_tick_timeout}]}, State) ->
    ok = announce_loss(Node),
    {noreply, State};
handle_info({lost, Node}, State) when is_atom(Node) ->
    lists:foreach(fun({_Peer, Output}) -> Output ! {lost, Node} end, barrel_p2p_dist_ctrl:outputs()),
    ok = barrel_p2p_dist_ctrl:wake_within(Node, ?LOST_MS, reported_lost),
    {noreply, State};
handle_info({Change, _Node, _Info}, State) when Change =:= nodeup; Change =:= nodedown ->
    {noreply, State};
handle_info(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

announce_loss(Node) ->
    Send = fun(Other) -> erlang:send({?MODULE, Other}, {lost, Node}, [noconnect, nosuspend]) end,
    case prevents_overlapping_partitions() of
        true -> lists:foreach(Send, [node() | lists:delete(Node, nodes())]);
        false -> ok
    end.

prevents_overlapping_partitions() ->
    barrel_p2p_flags:connect_all() andalso
        application:get_env(kernel, prevent_overlapping_partitions, true) =:= true andalso
        application:get_env(kernel, global_groups, []) =:= [].
