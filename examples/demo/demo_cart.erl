%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc A shopping cart for each customer, as an entity. It runs inside the nodes of {@link demo}.
-module(demo_cart).
-behaviour(barrel_p2p_entity).

%% API
-export([start/0, add/2, items/1, count_on/2, run_on/2]).
%% Callbacks
-export([init/2, handle_call/3]).

-type customer() :: pos_integer().

-define(WAIT_MS, 30000).

%% @doc Makes this node run its share of the carts. The demo has no application, and borrows a supervisor.
-spec start() -> ok.
start() ->
    Options = #{name => carts, module => ?MODULE, store => {map, carts}, partitions => 32},
    {ok, _} = supervisor:start_child(kernel_safe_sup, barrel_p2p_entity:child_spec(Options)),
    ok.

%% @doc Adds an item to the cart of each customer.
-spec add([customer()], Item :: term()) -> ok.
add(Customers, Item) ->
    lists:foreach(fun(Customer) -> ok = call(Customer, {add, Item}) end, Customers).

%% @doc Returns the items of each cart, the oldest first.
-spec items([customer()]) -> [[term()]].
items(Customers) ->
    [call(Customer, items) || Customer <- Customers].

%% @doc Returns the number of these carts that run on a node.
-spec count_on([customer()], node()) -> non_neg_integer().
count_on(Customers, Node) ->
    length([Customer || Customer <- Customers, call(Customer, node) =:= Node]).

%% @doc Whether exactly these nodes run carts.
-spec run_on([customer()], [node()]) -> boolean().
run_on(Customers, Nodes) ->
    lists:usort([call(Customer, node) || Customer <- Customers]) =:= lists:sort(Nodes).

call(Customer, Request) ->
    barrel_p2p_entity:call(carts, Customer, Request, ?WAIT_MS).

-spec init(customer(), new | {saved, list()}) -> {ok, list()}.
init(_Customer, new) -> {ok, []};
init(_Customer, {saved, Items}) -> {ok, Items}.

-spec handle_call({add, term()} | items | node, gen_server:from(), list()) -> {reply, term(), list()}.
handle_call({add, Item}, _From, Items) -> {reply, ok, [Item | Items]};
handle_call(items, _From, Items) -> {reply, lists:reverse(Items), Items};
handle_call(node, _From, Items) -> {reply, node(), Items}.
