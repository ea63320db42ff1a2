%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The requests and jobs that the application soak sends to its entities. Runs on the nodes.
%%%
%%% Most requests go to a window of keys that advances with the clock. So callers meet at the same
%%% keys, and no state outgrows the map in a long run.
-module(barrel_p2p_soak_entity_load).

%% API
-export([child_spec/0, update_all/0, read_all/0, send_request/0, start_burst/0, stop_burst/1]).
%% Callbacks
-export([run_job/3]).

-define(ENTITY, barrel_p2p_soak_entity).
-define(RECORDS, barrel_p2p_soak_records).
-define(WINDOW_KEYS, 150).
-define(WINDOW_STEP_MS, 200).
-define(MAX_CHAIN, 4).
-define(MAX_DISTANCE, 20).
-define(MAX_DELAY_MS, 8000).
-define(SWEEP_CALLERS, 200).
-define(BURST_CALLERS, 16).

%% @doc Returns the worker of the jobs.
-spec child_spec() -> supervisor:child_spec().
child_spec() ->
    barrel_p2p_queue:child_spec(#{queue => updates, run => {?MODULE, run_job}, backoff => {100, 2000}}).

%% @doc Gives each entity a state that it can lose.
-spec update_all() -> ok.
update_all() ->
    sweep_keys(fun(Key) -> ?ENTITY:update([{call, Key}]) end).

-spec read_all() -> ok.
read_all() ->
    sweep_keys(fun ?ENTITY:read/1).

%% A caller ends at its first timeout, which keeps a failed run short.
sweep_keys(Request) ->
    IsAnswered = fun(Key) -> Request(Key) =/= {failed, timeout} end,
    Shares = [lists:seq(First, ?ENTITY:count(), ?SWEEP_CALLERS) || First <- lists:seq(1, ?SWEEP_CALLERS)],
    _ = barrel_p2p_test_cluster:in_parallel([fun() -> lists:all(IsAnswered, Keys) end || Keys <- Shares]),
    ok.

%% @doc Updates or crashes a random entity, or adds a job for it.
-spec send_request() -> ok | {failed, term()}.
send_request() ->
    Key = choose_key(),
    case rand:uniform(100) of
        1 -> send_before_call(Key, fun() -> ?ENTITY:crash(Key, now) end);
        2 -> send_before_call(Key, fun() -> ?ENTITY:crash(Key, later) end);
        N when N =< 6 -> add_job(Key);
        N when N =< 30 -> send_before_call(Key, fun() -> send_chain(cast, Key) end);
        _ -> send_chain(call, Key)
    end.

%% The call races the crash, or must stay behind the cast.
send_before_call(Key, Send) ->
    _ = Send(),
    %% the judge knows no order within one millisecond
    timer:sleep(1),
    ?ENTITY:update([{call, Key}]).

send_chain(How, Key) ->
    ?ENTITY:update([{How, Key} | choose_chain(Key, rand:uniform(?MAX_CHAIN) - 1)]).

choose_chain(Key, Length) ->
    Next = Key + rand:uniform(?MAX_DISTANCE),
    case Length > 0 andalso Next =< ?ENTITY:count() of
        true -> [{element(rand:uniform(3), {call, call, cast}), Next} | choose_chain(Next, Length - 1)];
        false -> []
    end.

choose_key() ->
    Window = os:system_time(millisecond) div ?WINDOW_STEP_MS,
    case rand:uniform(5) of
        1 -> rand:uniform(?ENTITY:count());
        _ -> 1 + (Window + rand:uniform(?WINDOW_KEYS)) rem ?ENTITY:count()
    end.

add_job(Key) ->
    Job = {update, node(), os:system_time()},
    Due = os:system_time(millisecond) + rand:uniform(?MAX_DELAY_MS),
    ?RECORDS:write({set, Job, Due, barrel_p2p_queue:add(updates, Job, Key, #{at => Due})}).

%% @private A job may be repeated, so each attempt is an update of its own.
-spec run_job(term(), ?ENTITY:key(), barrel_p2p_queue:info()) -> ok | {failed, term()}.
run_job(Job, Key, _Info) ->
    case send_chain(call, Key) of
        ok -> ?RECORDS:write({ran, Job});
        Failed -> Failed
    end.

%% @doc Starts callers that update the map store without a pause. Returns when each has had an answer.
-spec start_burst() -> [pid()].
start_burst() ->
    Start = fun() ->
        _ = update_map(),
        spawn(fun run_burst/0)
    end,
    barrel_p2p_test_cluster:in_parallel(lists:duplicate(?BURST_CALLERS, Start)).

%% @doc The callers exit after their current call.
-spec stop_burst([pid()]) -> ok.
stop_burst(Callers) ->
    lists:foreach(fun(Caller) -> Caller ! stop end, Callers).

run_burst() ->
    _ = update_map(),
    receive
        stop -> ok
    after 0 -> run_burst()
    end.

update_map() ->
    Key = choose_key(),
    case ?ENTITY:store(Key) of
        map -> ?ENTITY:update([{call, Key}]);
        memory -> update_map()
    end.
