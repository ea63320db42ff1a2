%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Names in `global' and in the library's registry. Each node has one name of its own in both.
%%% Customers also open and close <em>rooms</em>, whose via names all nodes compete for.
-module(shop_names).
-behaviour(gen_server).

%% API
-export([start_link/0, request/0, list_nodes/0, view/0]).
%% Callbacks
-export([init/1, handle_continue/2, handle_call/3, handle_cast/2, handle_info/2]).

-type room() :: {Registry :: global | barrel_p2p, {room, pos_integer()}}.
-type local_rooms() :: #{pid() => room()}.

-define(ROOMS, 4).

-spec start_link() -> gen_server:start_ret().
start_link() ->
    gen_server:start_link({local, ?MODULE}, ?MODULE, node, []).

%% @doc Opens a random room, or closes it if it exists. `global' can block for as long as a
%% node is silent, so the customer does not wait.
-spec request() -> ok.
request() ->
    gen_server:cast(?MODULE, {toggle, shop:pick(rooms())}).

%% @doc Returns the nodes whose own name this node finds in the registry.
-spec list_nodes() -> [node()].
list_nodes() ->
    lists:sort([Node || {shop, Node} <- barrel_p2p:list_services()]).

-spec view() -> #{atom() => term()}.
view() ->
    Local = gen_server:call(?MODULE, list_rooms),
    Holders = [{Room, Registry:whereis_name(Name)} || {Registry, Name} = Room <- rooms()],
    View = #{
        services => list_nodes(),
        rooms => lists:sort([{Room, node(Pid)} || {Room, Pid} <- Holders, is_pid(Pid)]),
        local_rooms => [{Room, node()} || Room <- lists:sort(Local)]
    },
    case shop:has(partial_mesh) of
        true -> View;
        false -> View#{global => lists:sort([Node || {shop, Node} <- global:registered_names()])}
    end.

rooms() ->
    Registries =
        case shop:has(partial_mesh) of
            true -> [barrel_p2p];
            false -> [barrel_p2p, global]
        end,
    [{Registry, {room, N}} || Registry <- Registries, N <- lists:seq(1, ?ROOMS)].

%% A room only holds its name.
-spec init(room | node) -> {ok, local_rooms()} | {ok, local_rooms(), {continue, register}}.
init(room) ->
    {ok, #{}};
init(node) ->
    ok = barrel_p2p:register_service({shop, node()}),
    case shop:has(partial_mesh) of
        true -> {ok, #{}};
        false -> {ok, #{}, {continue, register}}
    end.

%% A peer may still have this name for the former VM of the node.
-spec handle_continue(register, local_rooms()) -> {noreply, local_rooms()}.
handle_continue(register, Rooms) ->
    yes = global:re_register_name({shop, node()}, self()),
    {noreply, Rooms}.

-spec handle_call(list_rooms, gen_server:from(), local_rooms()) -> {reply, [room()], local_rooms()}.
handle_call(list_rooms, _From, Rooms) ->
    {reply, maps:values(Rooms), Rooms}.

-spec handle_cast({toggle, room()}, local_rooms()) -> {noreply, local_rooms()}.
handle_cast({toggle, {Registry, Name} = Room}, Rooms) ->
    case gen_server:start_monitor({via, Registry, Name}, ?MODULE, room, []) of
        {ok, {Pid, _Monitor}} ->
            {noreply, Rooms#{Pid => Room}};
        {error, {already_started, Pid}} when is_pid(Pid) ->
            exit(Pid, kill),
            {noreply, Rooms};
        {error, _} ->
            {noreply, Rooms}
    end.

-spec handle_info({'DOWN', reference(), process, pid(), term()}, local_rooms()) ->
    {noreply, local_rooms()}.
handle_info({'DOWN', _Monitor, process, Pid, _Reason}, Rooms) ->
    {noreply, maps:remove(Pid, Rooms)}.
