%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Concurrent `gen_server:call's, inside the measured nodes. Each caller on node A has its own server on node B.
-module(barrel_p2p_bench_calls).

-behaviour(gen_server).

%% API
-export([start_servers/1, stop_servers/1, run/3, times/1, await_period/1]).
%% Callbacks
-export([init/1, handle_call/3, handle_cast/2]).

%% A call that takes longer means that the channel is stuck.
-define(STALL_MS, 120000).

%%%===================================================================
%%% API
%%%===================================================================

-spec start_servers(pos_integer()) -> [pid()].
start_servers(Count) ->
    [Pid || _ <- lists:seq(1, Count), {ok, Pid} <- [gen_server:start(?MODULE, [], [])]].

-spec stop_servers([pid()]) -> ok.
stop_servers(Servers) ->
    lists:foreach(fun gen_server:stop/1, Servers).

%% @doc Calls all servers for `RunMs', each once in `PeriodMs', or without a pause if that is 0. `first' is the first
%% caller, which waits for {@link times/1}, so that sorting its times does not count as processor time of the calls.
%% A node in place of a server is called with `erpc'.
-spec run([pid() | node(), ...], PeriodMs :: non_neg_integer(), RunMs :: pos_integer()) ->
    #{calls := pos_integer(), micros := pos_integer(), first := pid()}.
run([First | Others], PeriodMs, RunMs) ->
    {Self, Begin} = {self(), now_ns()},
    Start = fun(Server, Times) -> spawn_monitor(fun() -> run_caller(Self, Server, PeriodMs, Begin + RunMs * 1000000, Times) end) end,
    [{Timed, _} | _] = Callers = [Start(First, []) | [Start(Server, none) || Server <- Others]],
    Calls = lists:sum([await_count(Caller) || Caller <- Callers]),
    #{calls => Calls, micros => (now_ns() - Begin) div 1000, first => Timed}.

%% @doc Ends the first caller of a run, and returns the sorted times of its calls in nanoseconds.
-spec times(pid()) -> [non_neg_integer(), ...].
times(First) ->
    First ! {times, self()},
    receive
        {First, Times} -> lists:sort(Times)
    end.

%% @doc Waits for the next multiple of `Ms' on the monotonic clock.
-spec await_period(Ms :: non_neg_integer()) -> ok.
await_period(0) ->
    ok;
await_period(Ms) ->
    Now = erlang:monotonic_time(millisecond),
    Timer = erlang:start_timer(Now + Ms - (Now rem Ms + Ms) rem Ms, self(), period, [{abs, true}]),
    receive
        {timeout, Timer, period} -> ok
    end.

%%%===================================================================
%%% Callbacks
%%%===================================================================

%% @private
-spec init([]) -> {ok, none}.
init([]) ->
    {ok, none}.

%% @private
-spec handle_call(map(), gen_server:from(), none) -> {reply, map(), none}.
handle_call(Request, _From, none) ->
    {reply, Request#{status := done}, none}.

%% @private
-spec handle_cast(term(), none) -> {stop, {unexpected, term()}, none}.
handle_cast(Request, none) ->
    {stop, {unexpected, Request}, none}.

%%%===================================================================
%%% Internal
%%%===================================================================

await_count({Pid, Monitor}) ->
    receive
        {Pid, Count} when is_integer(Count) ->
            true = erlang:demonitor(Monitor, [flush]),
            Count;
        {'DOWN', Monitor, process, Pid, Reason} ->
            exit({call_failed, Reason})
    end.

run_caller(Parent, Server, PeriodMs, End, Initial) ->
    {Count, Times} = call_until(Server, PeriodMs, End, 1, Initial),
    Parent ! {self(), Count},
    Times =/= none andalso
        receive
            {times, Asker} -> Asker ! {self(), Times}
        end.

call_until(Server, PeriodMs, End, Number, Times) ->
    ok = await_period(PeriodMs),
    Begin = now_ns(),
    #{id := Number, status := done} = call(Server, request(Number)),
    case now_ns() of
        Now when Now < End -> call_until(Server, PeriodMs, End, Number + 1, add_time(Now - Begin, Times));
        Now -> {Number, add_time(Now - Begin, Times)}
    end.

add_time(_Time, none) -> none;
add_time(Time, Times) -> [Time | Times].

call(Node, Request) when is_atom(Node) ->
    erpc:call(Node, maps, update, [status, done, Request], ?STALL_MS);
call(Server, Request) ->
    gen_server:call(Server, Request, ?STALL_MS).

%% About 250 bytes in the external term format.
request(Number) ->
    #{
        id => Number,
        status => new,
        user => <<"7f3c9a52-1d4e-4b8a-9c60-2e5f8b7a1d03">>,
        path => <<"/shop/orders/2041/items">>,
        items => [{apple, 3, 1.25}, {pear, 12, 0.8}],
        note => <<"leave the parcel at the second door on the left">>
    }.

now_ns() ->
    erlang:monotonic_time(nanosecond).
