%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The child of the soak's singleton and of each partition: a counter that is slow to start, to answer and to stop.
%%%
%%% One start in ten fails. The counter of partition 0 is not healthy: it also exits instead of answering.
%%% The singleton and partition 1 have states of 20 MiB. Some partitions call others, without a cycle.
-module(barrel_p2p_soak_counter).
-behaviour(gen_server).

%% API
-export([start_link/1, is_healthy/1, large_partition/0]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2, terminate/2]).

-export_type([request/0]).

%% All but `read' increment the counter. A pair blocks the child for that time.
-type request() :: read | add | {long_call | burst_call | nested_call, Ms :: pos_integer()}.

-define(RECORDS, barrel_p2p_soak_records).
-define(START_STOP_MS, 1000).
-define(ANSWER_MS, 100).
%% Short, so that a chain of children catches up soon after a move.
-define(NESTED_MS, 5).
-define(LARGE_PARTITION, 1).
-define(BLOCKS, 320).
-define(BLOCK_BYTES, 65536).
-define(CALLEES, #{10 => 12, 11 => 13, 12 => 14, 15 => 13}).

-record(state, {
    counter :: ?RECORDS:counter(),
    count = 0 :: non_neg_integer(),
    padding :: binary(),
    checksum :: non_neg_integer(),
    node = node() :: node()
}).

-spec start_link(?RECORDS:counter()) -> {ok, pid()} | {error, term()}.
start_link(Counter) ->
    gen_server:start_link(?MODULE, Counter, []).

-spec is_healthy(?RECORDS:counter()) -> boolean().
is_healthy(Counter) ->
    Counter =/= 0.

-spec large_partition() -> non_neg_integer().
large_partition() ->
    ?LARGE_PARTITION.

init(Counter) ->
    _ = process_flag(trap_exit, true),
    ok = ?RECORDS:write({starting, Counter, self()}),
    Child = self(),
    _ = spawn(fun() -> record_kill(Counter, Child) end),
    State =
        case barrel_p2p:take_over() of
            #{state := Taken} -> check_state(Counter, Taken);
            #{} -> new_state(Counter)
        end,
    timer:sleep(rand:uniform(?START_STOP_MS)),
    case rand:uniform(10) of
        1 ->
            ok = ?RECORDS:write({stopped, Counter, self()}),
            {stop, {shutdown, failed_start}};
        _ ->
            ok = ?RECORDS:write({started, Counter, self()}),
            {ok, State}
    end.

%% A killed child cannot record its own end.
record_kill(Counter, Child) ->
    Monitor = monitor(process, Child),
    receive
        {'DOWN', Monitor, process, Child, killed} -> ?RECORDS:write({stopped, Counter, Child});
        {'DOWN', Monitor, process, Child, _Reason} -> ok
    end.

new_state(Counter) ->
    Padding = make_padding(Counter),
    #state{counter = Counter, padding = Padding, checksum = erlang:crc32(Padding)}.

%% zlib cannot compress the blocks, and their numbers reveal a change of their order.
make_padding(Counter) when Counter =:= singleton; Counter =:= ?LARGE_PARTITION ->
    Block = rand:bytes(?BLOCK_BYTES - 4),
    iolist_to_binary([[<<N:32>>, Block] || N <- lists:seq(1, ?BLOCKS)]);
make_padding(_Counter) ->
    <<>>.

check_state(Counter, #state{counter = Of, padding = Padding, checksum = Checksum} = State) ->
    case {Of, erlang:crc32(Padding)} of
        {Counter, Checksum} when Padding =:= <<>>; State#state.node =:= node() -> ok;
        {Counter, Checksum} -> ?RECORDS:write({condition, large_state, Counter});
        _ -> ?RECORDS:write({failed, {damaged_state, Counter}})
    end,
    State#state{node = node()}.

%% The answer comes later, as from a database, so a stop that does not wait for admitted calls loses it.
handle_call(add, From, #state{counter = Counter} = State) ->
    ok = maybe_call_other(Counter),
    _ = erlang:send_after(rand:uniform(?ANSWER_MS), self(), {add, From}),
    {noreply, State};
handle_call({Condition, Ms}, _From, #state{counter = Counter, count = Count} = State) ->
    ok = ?RECORDS:write({condition, Condition, Counter}),
    timer:sleep(Ms),
    case Condition of
        nested_call -> maybe_call_other(Counter);
        _ -> ok
    end,
    {reply, {ok, Count + 1}, State#state{count = Count + 1}};
handle_call(read, _From, #state{count = Count} = State) ->
    {reply, {ok, Count, self()}, State}.

maybe_call_other(Counter) ->
    case ?CALLEES of
        #{Counter := Callee} -> barrel_p2p_soak_client:add(Callee, {nested_call, ?NESTED_MS});
        #{} -> ok
    end.

handle_cast(_Message, State) ->
    {noreply, State}.

handle_info({add, From}, #state{counter = Counter, count = Count} = State) ->
    case is_healthy(Counter) orelse rand:uniform(30) > 1 of
        true ->
            ok = gen_server:reply(From, {ok, Count + 1}),
            {noreply, State#state{count = Count + 1}};
        false ->
            {stop, {shutdown, crashed}, State}
    end.

terminate(_Reason, #state{counter = Counter} = State) ->
    timer:sleep(rand:uniform(?START_STOP_MS)),
    %% the counts show a refused state
    _ = barrel_p2p:hand_over(State),
    ?RECORDS:write({stopped, Counter, self()}).
