%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Follows the name of this node, which `net_kernel:start/2' and `stop/0' can change while the application runs.
%%%
%%% This library's carrier opens and closes the endpoint by itself. With another carrier the application does that: at its
%%% start, and in this process for later changes. A node that gets its name late also gets the start-up check.
-module(barrel_p2p_naming).
-behaviour(gen_server).

%% API
-export([start_link/0, is_member/0, open_endpoint/0, close_endpoint/0]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2]).

%%%===================================================================
%%% API
%%%===================================================================

-spec start_link() -> {ok, pid()} | {error, term()}.
start_link() ->
    gen_server:start_link({local, ?MODULE}, ?MODULE, [], []).

%% @doc Whether this node accepts links, or will when the application has opened its endpoint.
-spec is_member() -> boolean().
is_member() ->
    HasOtherCarrier = is_alive() andalso not barrel_p2p_dist:is_active(),
    barrel_p2p_endpoint:name(undefined) =/= undefined orelse HasOtherCarrier.

%% @doc Opens the endpoint if this node has a name and another carrier. With this carrier, a listening node already has an
%% endpoint and a client opens one with its first connection. Errors are logged.
-spec open_endpoint() -> ok | {error, term()}.
open_endpoint() ->
    case {node(), barrel_p2p_dist:is_active(), barrel_p2p_endpoint:handle()} of
        {Node, false, {error, closed}} when Node =/= 'nonode@nohost' ->
            case barrel_p2p_endpoint:open(#{name => Node, host => barrel_p2p_host:host_of(Node), mode => member, dist => false}) of
                {ok, _} -> ok;
                {error, _} = Error -> Error
            end;
        _ ->
            ok
    end.

%% @doc Closes the endpoint if {@link open_endpoint/0} has opened it.
-spec close_endpoint() -> ok.
close_endpoint() ->
    case barrel_p2p_endpoint_table:lookup(wanted) of
        #{spec := #{dist := false}} -> barrel_p2p_endpoint:close();
        _ -> ok
    end.

%%%===================================================================
%%% gen_server
%%%===================================================================

%% The state is the name that was handled last. `net_kernel' reports this node itself as up and down.
-spec init([]) -> {ok, node()}.
init([]) ->
    ok = barrel_p2p_listeners:add(barrel_p2p_join, ?MODULE),
    ok = net_kernel:monitor_nodes(true, [{node_type, all}]),
    %% the name may have come since the application began to start
    _ = is_alive() andalso barrel_p2p_endpoint_table:exists() andalso barrel_p2p_endpoint_table:lookup(wanted) =:= undefined andalso
        not barrel_p2p_dist:is_active() andalso (self() ! {nodeup, node(), []}),
    {ok, node()}.

%% A join calls `sync', because it may follow `net_kernel:start/2' at once.
-spec handle_call(term(), gen_server:from(), node()) -> {reply, ok | {error, unknown_call}, node()}.
handle_call(sync, _From, Name) ->
    {reply, ok, Name};
handle_call(_Request, _From, Name) ->
    {reply, {error, unknown_call}, Name}.

-spec handle_cast(term(), node()) -> {noreply, node()}.
handle_cast(Message, Name) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, Name}.

-spec handle_info(term(), node()) -> {noreply, node()}.
handle_info({nodeup, Node, _Info}, _Name) when Node =:= node(), Node =/= 'nonode@nohost' ->
    %% A dynamic name lasts only as long as a connection. A fatal finding keeps the endpoint closed.
    _ = maps:get(name_type, net_kernel:get_state(), none) =:= static andalso barrel_p2p_check:run() =:= ok andalso
        open_endpoint() =:= ok andalso finish_opening(),
    {noreply, Node};
handle_info({nodedown, Name, _Info}, Name) ->
    ok = close_endpoint(),
    {noreply, 'nonode@nohost'};
handle_info({Change, _Node, _Info}, Name) when Change =:= nodeup; Change =:= nodedown ->
    {noreply, Name};
handle_info(Message, Name) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, Name}.

%% The writer logs a failure, and tries again.
finish_opening() ->
    _ = barrel_p2p_key_writer:write_key(),
    ok = barrel_p2p_node_dir:record_origin(),
    ok = barrel_p2p_unused_data:report(),
    barrel_p2p_endpoint_report:opened(notice).
