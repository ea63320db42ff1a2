%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc A registered server that finds the servers of the same name on other nodes, in the two ways that cluster libraries
%%% use: a message on `nodeup' followed by a monitor (syn, Horde), and a `pg' group (Phoenix.PubSub).
%%%
%%% The call `servers' returns the sorted result of the first way, {@link group/1} that of the second.
-module(mesh_server).
-behaviour(gen_server).

%% API
-export([start/1, group/1]).
%% Callbacks
-export([init/1, handle_call/3, handle_cast/2, handle_info/2]).

-type state() :: {Name :: atom(), Servers :: ordsets:ordset(pid())}.

-spec start(atom()) -> pid().
start(Name) ->
    _ = pg:start(?MODULE),
    {ok, Pid} = gen_server:start({local, Name}, ?MODULE, Name, []),
    Pid.

-spec group(atom()) -> [pid()].
group(Name) ->
    lists:sort(pg:get_members(?MODULE, Name)).

-spec init(atom()) -> {ok, state()}.
init(Name) ->
    ok = pg:join(?MODULE, Name, self()),
    ok = net_kernel:monitor_nodes(true, [{node_type, visible}]),
    abcast = gen_server:abcast(nodes(), Name, {announce, self()}),
    {ok, {Name, [self()]}}.

-spec handle_call(servers, gen_server:from(), state()) -> {reply, [pid()], state()}.
handle_call(servers, _From, {_, Servers} = State) ->
    {reply, Servers, State}.

-spec handle_cast({announce | add, pid()}, state()) -> {noreply, state()}.
handle_cast({announce, Pid}, State) ->
    gen_server:cast(Pid, {add, self()}),
    handle_cast({add, Pid}, State);
handle_cast({add, Pid}, {Name, Servers}) ->
    _ = ordsets:is_element(Pid, Servers) orelse monitor(process, {Name, node(Pid)}),
    {noreply, {Name, ordsets:add_element(Pid, Servers)}}.

-spec handle_info(term(), state()) -> {noreply, state()}.
handle_info({nodeup, Node, _}, {Name, _} = State) ->
    gen_server:cast({Name, Node}, {announce, self()}),
    {noreply, State};
handle_info({nodedown, _, _}, State) ->
    {noreply, State};
handle_info({'DOWN', _, process, {Name, Node}, _}, {Name, Servers}) ->
    {noreply, {Name, [Pid || Pid <- Servers, node(Pid) =/= Node]}};
handle_info({ping, From}, State) ->
    From ! {pong, self()},
    {noreply, State}.
