%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The node's member of the group `listeners'. It publishes numbered news, and records those of all nodes.
-module(shop_groups).
-behaviour(gen_server).

%% API
-export([start_link/0, request/0, list_nodes/0]).
%% Callbacks
-export([init/1, handle_call/3, handle_cast/2, handle_info/2]).

-type published() :: non_neg_integer().

-spec start_link() -> gen_server:start_ret().
start_link() ->
    gen_server:start_link({local, ?MODULE}, ?MODULE, [], []).

-spec request() -> ok.
request() ->
    gen_server:call(?MODULE, publish, infinity).

-spec list_nodes() -> [node()].
list_nodes() ->
    lists:sort([node(Pid) || Pid <- barrel_p2p_pg:get_members(listeners)]).

-spec init([]) -> {ok, published()}.
init([]) ->
    ok = barrel_p2p_pg:join(listeners, self()),
    {ok, 0}.

-spec handle_call(publish, gen_server:from(), published()) -> {reply, ok, published()}.
handle_call(publish, _From, Published) ->
    shop_journal:record({published, shop:setting(vm), Published + 1}),
    ok = barrel_p2p_pg:publish(listeners, {news, shop:setting(vm), Published + 1}),
    {reply, ok, Published + 1}.

-spec handle_cast(term(), published()) -> {noreply, published()}.
handle_cast(_Message, Published) ->
    {noreply, Published}.

-spec handle_info({news, pos_integer(), published()}, published()) -> {noreply, published()}.
handle_info({news, _Publisher, _Number} = News, Published) ->
    shop_journal:record(News),
    {noreply, Published}.
