%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Stands in for the ticks of sleeping channels.
%%%
%%% Membership watches their peers, and `barrel_p2p_gossip' wakes a channel at any doubt. This server
%%% stops with that process, so a channel monitors it and wakes at its exit.
%%%
%%% Membership runs in Rust, and goes on when the VM is stuck. So while channels sleep, this server
%%% keeps postponing a watchdog there. If that expires, the peers wake their channels, and ticks decide.
-module(barrel_p2p_dist_watch).
-behaviour(gen_server).

%% API
-export([start_link/0, can_watch/1, watch/1, alert_members/0, handle_death_report/2]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2]).

-type state() :: idle | {watching, Timer :: reference()}.

%% The watchdog expires after this part of `net_ticktime', and is postponed at least twice as often.
-define(PARTS, 8).
%% Long enough for Rust to find an expired watchdog.
-define(ALERT_MS, 3000).
%% The time for a link to a member that is reported as dead. A link gives its peer a little less.
-define(REPORTED_DEAD_MS, 2000).

%%%===================================================================
%%% API
%%%===================================================================

-spec start_link() -> {ok, pid()} | {error, term()}.
start_link() ->
    gen_server:start_link({local, ?MODULE}, ?MODULE, [], [{spawn_opt, [{priority, high}]}]).

%% @doc Whether membership would notice a failure of this node.
-spec can_watch(node()) -> boolean().
can_watch(Node) ->
    whereis(?MODULE) =/= undefined andalso barrel_p2p_directory:is_member(Node).

%% @doc Reports that the calling channel is no longer awake. Returns a monitor of this server.
-spec watch(node()) -> reference().
watch(Node) ->
    Monitor = erlang:monitor(process, ?MODULE),
    ok = gen_server:cast(?MODULE, {watch, Node}),
    Monitor.

%% @doc Lets the watchdog expire, so that all members wake their channels to this node.
-spec alert_members() -> ok.
alert_members() ->
    gen_server:cast(?MODULE, alert_members).

%% @doc Handles a member's report that this start of a node has shut down, or has a closed port.
-spec handle_death_report(node(), Incarnation :: non_neg_integer()) -> ok.
handle_death_report(Node, Incarnation) ->
    case barrel_p2p_directory:lookup(Node) of
        {ok, #{incarnation := Incarnation}} ->
            barrel_p2p_dist_ctrl:wake_within(Node, ?REPORTED_DEAD_MS, reported_dead);
        _ ->
            ok
    end.

%%%===================================================================
%%% gen_server
%%%===================================================================

-spec init([]) -> {ok, state()}.
init([]) ->
    {ok, idle}.

-spec handle_call(term(), gen_server:from(), state()) -> {reply, {error, unknown_call}, state()}.
handle_call(_Request, _From, State) ->
    {reply, {error, unknown_call}, State}.

-spec handle_cast(term(), state()) -> {noreply, state()}.
handle_cast({watch, Node}, State) ->
    case {can_watch(Node), State} of
        {true, idle} ->
            {noreply, postpone()};
        {true, {watching, _Timer}} ->
            {noreply, State};
        {false, _} ->
            ok = barrel_p2p_dist_ctrl:wake(Node),
            {noreply, State}
    end;
handle_cast(alert_members, _State) ->
    _ = set_watchdog(1),
    {noreply, {watching, erlang:start_timer(?ALERT_MS, self(), postpone)}};
handle_cast(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

-spec handle_info(term(), state()) -> {noreply, state()}.
handle_info({timeout, Timer, postpone}, {watching, Timer}) ->
    case barrel_p2p_dist_ctrl:all_awake() of
        true ->
            _ = set_watchdog(infinity),
            {noreply, idle};
        false ->
            {noreply, postpone()}
    end;
handle_info(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

postpone() ->
    Ms = barrel_p2p_ticktime:seconds() * 1000 div ?PARTS,
    _ = set_watchdog(Ms),
    {watching, barrel_p2p_routine:start_timer(Ms div 2, postpone)}.

set_watchdog(Ms) ->
    case barrel_p2p_endpoint:handle() of
        {ok, Endpoint} -> barrel_p2p_nif:gossip_watchdog(Endpoint, Ms);
        {error, closed} -> {error, closed}
    end.
