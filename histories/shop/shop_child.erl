%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The child of a singleton or of a partition, which has one of the lists of {@link shop_lists}.
%%% It is slow to start, to answer and to stop, and some of its starts fail.
-module(shop_child).
-behaviour(gen_server).

%% API
-export([start_link/2]).
%% Callbacks
-export([init/1, handle_continue/2, handle_call/3, handle_cast/2, handle_info/2, terminate/2]).

-define(START_STOP_MS, 500).
-define(REPLY_MS, 50).
-define(PROBE_MS, 1000).
-define(STARTS_PER_FAILURE, 20).
-define(BALLAST_BYTES, (2 * 1024 * 1024)).

-record(state, {
    list :: shop_lists:name(),
    fence :: barrel_p2p:fence(),
    ids :: [shop:id()]
}).

-spec start_link(shop_lists:kind(), non_neg_integer()) -> gen_server:start_ret().
start_link(Kind, Key) ->
    gen_server:start_link(?MODULE, {Kind, Key}, []).

-spec init(shop_lists:name()) -> {ok, #state{}, {continue, shop:version()}} | {stop, term()}.
init(List) ->
    process_flag(trap_exit, true),
    #{fence := Fence} = Predecessor = barrel_p2p:take_over(),
    record_life(List, Fence),
    Ballast = make_ballast(List),
    {Ids, Ballast} = maps:get(state, Predecessor, {[], Ballast}),
    timer:sleep(rand:uniform(?START_STOP_MS)),
    case {version(List), rand:uniform(?STARTS_PER_FAILURE)} of
        {init_hangs, _} -> receive after infinity -> ok end;
        {init_crashes, _} -> {stop, {shutdown, bad_version}};
        {_, 1} -> {stop, {shutdown, failed_start}};
        {Version, _} -> {ok, #state{list = List, fence = Fence, ids = Ids}, {continue, Version}}
    end.

version({ring, _Key}) -> shop:setting(version);
version(_Singleton) -> current.

%% One state takes many datagrams, and zlib cannot shorten it.
make_ballast({ring, 0}) ->
    crypto:crypto_one_time(aes_128_ctr, <<0:128>>, <<0:128>>, <<0:?BALLAST_BYTES/unit:8>>, true);
make_ballast(_List) ->
    <<>>.

record_life(List, Fence) ->
    Id = shop:new_id(),
    shop_journal:record({child_began, Id, List, Fence}),
    _Recorder = shop_journal:record_exit({child_ended, Id}),
    ok.

-spec handle_continue(shop:version(), #state{}) -> {noreply, #state{}} | {stop, term(), #state{}}.
handle_continue(continue_crashes, State) -> {stop, {shutdown, bad_version}, State};
handle_continue(_Version, #state{list = {singleton, _}} = State) -> handle_info(probe, State);
handle_continue(_Version, State) -> {noreply, State}.

%% The work comes later, as from a database, so a move that does not wait for open calls loses it.
-spec handle_call(shop_lists:request(), gen_server:from(), #state{}) -> {noreply, #state{}}.
handle_call({add, _Id, {sleep, _Ms}} = Request, From, State) ->
    handle_info({work, Request, From}, State);
handle_call(Request, From, State) ->
    erlang:send_after(rand:uniform(?REPLY_MS), self(), {work, Request, From}),
    {noreply, State}.

-spec handle_cast(term(), #state{}) -> {noreply, #state{}}.
handle_cast(_Message, State) ->
    {noreply, State}.

-spec handle_info(probe | {work, shop_lists:request(), gen_server:from()}, #state{}) ->
    {noreply, #state{}}.
handle_info({work, Request, From}, #state{list = List, ids = Ids} = State) ->
    {Reply, NewIds} = shop_lists:apply_request(Request, List, Ids),
    gen_server:reply(From, Reply),
    {noreply, State#state{ids = NewIds}};
handle_info(probe, #state{fence = Fence} = State) ->
    erlang:send_after(?PROBE_MS, self(), probe),
    case {barrel_p2p:fence(singleton), barrel_p2p:is_leader(singleton)} of
        {{ok, Fence}, true} -> shop_journal:record({leads, Fence});
        _ -> ok
    end,
    {noreply, State}.

-spec terminate(term(), #state{}) -> term().
terminate({shutdown, bad_version}, _State) ->
    ok;
terminate(_Reason, #state{list = List, ids = Ids}) ->
    timer:sleep(rand:uniform(?START_STOP_MS)),
    barrel_p2p:hand_over({Ids, make_ballast(List)}).
