%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The web server of a node, behind a load balancer that asks `barrel_p2p:ready/0'. It starts
%%% requests at random times, each in its own process, and waits for the open ones when it stops.
-module(shop_customers).
-behaviour(gen_server).

%% API
-export([start_link/0, set_pace/1, serve/3, rush/0, burst/0, load/0, stock/0, clear/0]).
-export([slow_request/0, await_replies/0]).
%% Callbacks
-export([init/1, handle_call/3, handle_cast/2, handle_info/2, terminate/2]).

-define(PROBE_MS, 1000).
-define(RUSH_JOBS, 16).
%% The requests of a burst to each feature that has no lists.
-define(BURST_REQUESTS, 6).
%% Longer than the grace period of most platforms.
-define(SLOW_REQUEST_MS, 35000).

-record(state, {
    pace :: timeout(),
    timer :: reference() | undefined,
    readiness = unknown :: unknown | ok | {error, [term()]},
    open = 0 :: non_neg_integer()
}).

-spec start_link() -> gen_server:start_ret().
start_link() ->
    gen_server:start_link({local, ?MODULE}, ?MODULE, [], []).

%% @doc Sets the mean time between two requests, in milliseconds.
-spec set_pace(timeout()) -> ok.
set_pace(Ms) ->
    gen_server:cast(?MODULE, {set_pace, Ms}).

%% @doc Runs a function as a request, if the node is ready.
-spec serve(module(), atom(), [term()]) -> ok.
serve(Module, Function, Arguments) ->
    gen_server:cast(?MODULE, {serve, fun() -> apply(Module, Function, Arguments) end}).

%% @doc Reads and updates every list, increments every counter, and adds many jobs, all at once.
-spec rush() -> ok.
rush() ->
    lists:foreach(fun(List) -> serve(shop_lists, read_and_update, [List]) end, shop_lists:all()),
    increment_counters(),
    case shop:has(jobs) of
        true -> lists:foreach(fun(_) -> serve(shop_jobs, request, []) end, lists:seq(1, ?RUSH_JOBS));
        false -> ok
    end.

%% @doc Sends requests to every feature, so that a fault in the next moments finds some in flight.
-spec burst() -> ok.
burst() ->
    lists:foreach(fun(List) -> serve(shop_lists, update_twice, [List]) end, shop_lists:all()),
    increment_counters(),
    Others = shop:setting(features) -- shop_lists:kinds(),
    Requests = [Feature || Feature <- Others, _ <- lists:seq(1, ?BURST_REQUESTS)],
    lists:foreach(fun(Feature) -> gen_server:cast(?MODULE, {serve, request(Feature)}) end, Requests).

%% @doc Updates each of the large entities.
-spec load() -> ok.
load() ->
    lists:foreach(fun(List) -> serve(shop_lists, add, [List, none]) end, shop_lists:large()).

%% @doc Writes some keys of the map, and adds an item to each cart.
-spec stock() -> ok.
stock() ->
    lists:foreach(fun(Key) -> serve(shop_prices, write, [local_put, Key]) end, shop_prices:stocked_keys()),
    lists:foreach(fun(Cart) -> serve(shop_lists, add, [Cart, none]) end, list_carts()).

%% @doc Removes the keys that {@link stock/0} writes, and orders each cart.
-spec clear() -> ok.
clear() ->
    lists:foreach(fun(Key) -> serve(shop_prices, write, [remove, Key]) end, shop_prices:stocked_keys()),
    lists:foreach(fun(Cart) -> serve(shop_lists, order, [Cart]) end, list_carts()).

%% @doc Keeps a request open. A stop waits for it before it reaches any child of the library.
-spec slow_request() -> ok.
slow_request() ->
    serve(timer, sleep, [?SLOW_REQUEST_MS]).

list_carts() ->
    [List || {Kind, _Key} = List <- shop_lists:all(), shop_lists:is_entity(Kind)].

increment_counters() ->
    lists:foreach(fun(Counter) -> serve(shop_counters, increment, [Counter]) end, shop_counters:all()).

-spec await_replies() -> ok.
await_replies() ->
    gen_server:call(?MODULE, await_replies, infinity).

-spec init([]) -> {ok, #state{}}.
init([]) ->
    process_flag(trap_exit, true),
    self() ! probe,
    {ok, schedule_request(#state{pace = shop:setting(pace)})}.

-spec handle_call(await_replies, gen_server:from(), #state{}) -> {reply, ok, #state{}}.
handle_call(await_replies, _From, #state{open = Open} = State) ->
    {reply, await_requests(Open), State#state{open = 0}}.

-spec handle_cast({set_pace, timeout()} | {serve, function()}, #state{}) -> {noreply, #state{}}.
handle_cast({set_pace, Ms}, State) ->
    {noreply, schedule_request(State#state{pace = Ms})};
handle_cast({serve, Request}, State) ->
    {noreply, start_request(Request, probe(State))}.

-spec handle_info(term(), #state{}) -> {noreply, #state{}}.
handle_info(probe, State) ->
    erlang:send_after(?PROBE_MS, self(), probe),
    {noreply, probe(State)};
handle_info({timeout, Timer, request}, #state{timer = Timer} = State) ->
    Feature = shop:pick(shop:setting(features)),
    handle_cast({serve, request(Feature)}, schedule_request(State));
handle_info({timeout, _Replaced, request}, State) ->
    {noreply, State};
handle_info({request_ended, _, process, _, _}, #state{open = Open} = State) ->
    {noreply, State#state{open = Open - 1}}.

-spec terminate(term(), #state{}) -> ok.
terminate(_Reason, #state{open = Open}) ->
    await_requests(Open).

await_requests(0) ->
    ok;
await_requests(Open) ->
    receive
        {request_ended, _, process, _, _} -> await_requests(Open - 1)
    end.

probe(#state{readiness = Previous} = State) ->
    case barrel_p2p:ready() of
        Previous ->
            State;
        Readiness ->
            shop_journal:record({ready, Readiness}),
            State#state{readiness = Readiness}
    end.

schedule_request(#state{pace = infinity} = State) ->
    State#state{timer = undefined};
schedule_request(#state{pace = Ms} = State) ->
    State#state{timer = erlang:start_timer(rand:uniform(2 * Ms), self(), request)}.

start_request(Request, #state{readiness = ok, open = Open} = State) ->
    {_, _} = proc_lib:spawn_opt(Request, [{monitor, [{tag, request_ended}]}]),
    State#state{open = Open + 1};
start_request(_Request, State) ->
    State.

request(map) -> fun shop_prices:request/0;
request(jobs) -> fun shop_jobs:request/0;
request(reminders) -> fun shop_reminders:request/0;
request(messages) -> fun shop_messages:request/0;
request(groups) -> fun shop_groups:request/0;
request(names) -> shop:pick([fun shop_names:request/0, fun shop_sales:visit/0]);
request(timers) -> fun shop_timers:request/0;
request(connectors) -> fun shop_connectors:request/0;
request(streams) -> fun shop_streams:request/0;
request(Feature) ->
    case lists:member(Feature, shop_lists:kinds()) of
        true -> fun() -> shop_lists:request(Feature) end;
        false -> fun() -> ok end
    end.
