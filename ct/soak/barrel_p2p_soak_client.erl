%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The client of each node of the application soak, and the node's member of the group. Both record all that they get.
%%%
%%% The client starts requests at a fixed rate, each in its own process, so that one which waits delays no other.
-module(barrel_p2p_soak_client).
-behaviour(gen_server).

%% API
-export([start_link/1, start_listener/0, set_recurring_jobs/0, read_all/1, add/2, keep_busy/2]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2, terminate/2]).

-define(RECORDS, barrel_p2p_soak_records).
-define(TICK_MS, 60).
-define(ENTITY_TICK_MS, 100).
%% Long enough for a job to wait through the replacement of some nodes.
-define(MAX_DELAY_MS, 8000).
-define(RECURRING_JOBS, 8).
-define(EVERY_MS, 2000).
-define(BURST_CALLS, 400).

-spec start_link(barrel_p2p_soak_app:load()) -> {ok, pid()}.
start_link(Load) ->
    gen_server:start_link(?MODULE, Load, []).

-spec start_listener() -> {ok, pid()}.
start_listener() ->
    Pid = spawn_link(fun listen/0),
    ok = barrel_p2p_pg:join(listeners, Pid),
    {ok, Pid}.

listen() ->
    receive
        {news, Sender, Number} -> ok = ?RECORDS:write({received, self(), Sender, Number})
    end,
    listen().

%% @doc Sets the recurring jobs. They are set only once, so that a lost one stays lost.
-spec set_recurring_jobs() -> ok.
set_recurring_jobs() ->
    Set = fun(Key) -> ?RECORDS:write({set, Key, recurring, barrel_p2p:remind_after(Key, 0, job, #{queue => jobs, every => ?EVERY_MS})}) end,
    lists:foreach(Set, [{recurring, N} || N <- lists:seq(1, ?RECURRING_JOBS)]).

%% @doc Records each counter and the members of the group, as this node sees them.
-spec read_all([?RECORDS:counter()]) -> ok.
read_all(Counters) ->
    Read = fun(Counter) -> ?RECORDS:write({read, Counter, barrel_p2p_soak_app:call(Counter, read)}) end,
    _ = barrel_p2p_test_cluster:in_parallel([fun() -> Read(Counter) end || Counter <- Counters]),
    ?RECORDS:write({members, lists:sort([node(Pid) || Pid <- barrel_p2p_pg:get_members(listeners)])}).

%% @doc Increments a counter with this request, and records the answer.
-spec add(?RECORDS:counter(), barrel_p2p_soak_counter:request()) -> ok.
add(Counter, Request) ->
    Began = os:system_time(millisecond),
    ?RECORDS:write({called, Counter, Began, barrel_p2p_soak_app:call(Counter, Request)}).

%% @doc Gives a counter more work than a forced stop waits for, which is twice its `shutdown'.
%% Returns when all calls have ended.
-spec keep_busy(?RECORDS:counter(), long_call | burst_call) -> ok.
keep_busy(Counter, long_call) ->
    add(Counter, {long_call, busy_ms()});
keep_busy(Counter, burst_call) ->
    Add = fun() -> add(Counter, {burst_call, busy_ms() div ?BURST_CALLS}) end,
    _ = barrel_p2p_test_cluster:in_parallel(lists:duplicate(?BURST_CALLS, Add)),
    ok.

busy_ms() ->
    round(2.4 * barrel_p2p_soak_app:shutdown_ms()).

%% The state is the number of requests in progress.
init(Load) ->
    _ = process_flag(trap_exit, true),
    case Load of
        #{counters := true} -> self() ! {tick, 0};
        #{counters := false} -> ok
    end,
    case Load of
        #{entities := true} -> self() ! entity_tick;
        #{entities := false} -> ok
    end,
    {ok, 0}.

handle_call(_Request, _From, Open) ->
    {reply, {error, unknown_call}, Open}.

handle_cast(_Message, Open) ->
    {noreply, Open}.

handle_info({tick, N}, Open) ->
    _ = erlang:send_after(?TICK_MS, self(), {tick, N + 1}),
    _ = [ok = barrel_p2p_pg:publish(listeners, {news, self(), N div 8 + 1}) || N rem 8 =:= 0],
    _ = spawn_link(fun() -> request(N rem 8) end),
    {noreply, Open + 1};
handle_info(entity_tick, Open) ->
    _ = erlang:send_after(?ENTITY_TICK_MS, self(), entity_tick),
    _ = spawn_link(fun barrel_p2p_soak_entity_load:send_request/0),
    {noreply, Open + 1};
handle_info({'EXIT', _Request, Reason}, Open) ->
    ok = record_exit(Reason),
    {noreply, Open - 1}.

terminate(_Reason, Open) ->
    lists:foreach(fun(_) -> receive {'EXIT', _Request, Reason} -> record_exit(Reason) end end, lists:seq(1, Open)).

record_exit(normal) -> ok;
record_exit(Reason) -> ?RECORDS:write({failed, {request, Reason}}).

request(0) ->
    Key = {once, node(), os:system_time()},
    Due = os:system_time(millisecond) + rand:uniform(?MAX_DELAY_MS),
    ?RECORDS:write({set, Key, Due, barrel_p2p:remind(Key, Due, job, #{queue => jobs})});
request(1) ->
    add(singleton, add);
request(_) ->
    Counters = barrel_p2p_soak_app:counters(),
    add(lists:nth(rand:uniform(length(Counters)), Counters), add).
