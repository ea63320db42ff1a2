%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The connectors: entities with `keep_running', which record their lives. They are slow to start and
%%% to stop. Each store of the plan has its own kind of them.
-module(shop_connectors).
-behaviour(barrel_p2p_entity).

%% API
-export([child_specs/0, request/0]).
%% Callbacks
-export([init/2, handle_call/3, terminate/2]).

-type state() :: {shop_lists:name(), Count :: non_neg_integer()}.

-define(KEYS, 6).
-define(START_STOP_MS, 300).
%% Longer than the time between the end of a lease and its next grant.
-define(BUSY_MS, 4000).

-spec child_specs() -> [supervisor:child_spec()].
child_specs() ->
    Options = #{module => ?MODULE, keep_running => true},
    [shop_lists:companion_spec(Store, connectors, Options) || Store <- shop_lists:stores()].

%% @doc Updates or crashes a connector in each store. Most get no request for a long time, so only the
%% library can have started them.
-spec request() -> ok.
request() ->
    _ = shop:in_parallel(fun(Store) -> call({Store, rand:uniform(?KEYS)}, rand:uniform(100)) end, shop_lists:stores()),
    ok.

call(Key, Percent) when Percent =< 2 -> send(Key, crash);
call(Key, Percent) when Percent =< 6 -> send(Key, {update, shop:new_id(), ?BUSY_MS});
call(Key, Percent) when Percent =< 40 -> send(Key, {update, shop:new_id(), 0});
call(_Key, _Percent) -> ok.

send(Key, Request) ->
    try
        shop_journal:record({connector_acknowledged, shop_lists:call_companion(connectors, Key, Request)})
    catch
        exit:{_Reason, {barrel_p2p_entity, call, _}} -> ok
    end.

-spec init(shop_lists:name(), new | {saved, state()}) -> {ok, state()}.
init(Key, new) ->
    init(Key, {saved, {Key, 0}});
init(Key, {saved, State}) ->
    Id = shop:new_id(),
    shop_journal:record({connector_began, Id, Key}),
    _Recorder = shop_journal:record_exit({connector_ended, Id}),
    timer:sleep(rand:uniform(?START_STOP_MS)),
    {ok, State}.

-spec handle_call({update, shop:id(), non_neg_integer()} | crash, gen_server:from(), state()) ->
    {reply, shop:id(), state()}.
handle_call({update, Id, Ms}, _From, {Key, Count}) ->
    timer:sleep(Ms),
    shop_journal:record({connector_updated, Id, Key}),
    {reply, Id, {Key, Count + 1}};
handle_call(crash, _From, _State) ->
    exit(planned_crash).

-spec terminate(term(), state()) -> ok.
terminate(_Reason, _State) ->
    timer:sleep(rand:uniform(?START_STOP_MS)).
