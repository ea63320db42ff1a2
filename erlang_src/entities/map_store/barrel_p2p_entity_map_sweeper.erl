%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The process that does for a map what no request asks for. It has the local partitions load each
%%% key with a conflict, which resolves it, and it removes expired entries.
-module(barrel_p2p_entity_map_sweeper).
-behaviour(gen_server).

%% API
-export([start_link/1]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2]).

-record(state, {
    spec :: barrel_p2p_entity_spec:spec(),
    %% the next expiry is due at this time, or with this many entries
    expire_at :: integer(),
    expire_above = 0 :: non_neg_integer()
}).

-define(SWEEP_MS, 1000).
-define(EXPIRY_MS, 600000).
-define(EXPIRY_GROWTH, 2000).
%% The keys that share a sync and a wait for the disk.
-define(BATCH, 100).

-spec start_link(barrel_p2p_entity_spec:spec()) -> gen_server:start_ret().
start_link(Spec) ->
    gen_server:start_link(?MODULE, Spec, []).

-spec init(barrel_p2p_entity_spec:spec()) -> {ok, #state{}}.
init(Spec) ->
    _ = barrel_p2p_routine:send_within(?SWEEP_MS, sweep),
    {ok, #state{spec = Spec, expire_at = barrel_p2p_time:now_ms()}}.

-spec handle_call(term(), gen_server:from(), #state{}) -> {reply, {error, unknown_call}, #state{}}.
handle_call(_Request, _From, State) ->
    {reply, {error, unknown_call}, State}.

-spec handle_cast(term(), #state{}) -> {noreply, #state{}}.
handle_cast(_Message, State) ->
    {noreply, State}.

-spec handle_info(term(), #state{}) -> {noreply, #state{}}.
handle_info(sweep, State) ->
    Swept = barrel_p2p_entity_map_survey:attempt(fun() -> sweep(State) end, State),
    _ = barrel_p2p_routine:send_within(?SWEEP_MS, sweep),
    {noreply, Swept};
handle_info(_Message, State) ->
    {noreply, State}.

sweep(#state{spec = Spec} = State) ->
    %% a netsplit must lower the standing also if no key is saved in it
    _ = barrel_p2p_entity_map_standing:check(Spec),
    case load_all(barrel_p2p_entity_map_index:take_forked(Spec), [], Spec, none_loaded) of
        none_loaded -> maybe_expire(State);
        loaded -> expire(State)
    end.

load_all([], [], _Spec, Outcome) ->
    Outcome;
load_all(Keys, Requests, #{start_timeout := Ms} = Spec, _Outcome) when Keys =:= []; length(Requests) =:= ?BATCH ->
    Deadline = {abs, barrel_p2p_time:deadline(Ms)},
    lists:foreach(fun(Request) -> gen_server:receive_response(Request, Deadline) end, Requests),
    load_all(Keys, [], Spec, loaded);
load_all([Key | Keys], Requests, Spec, Outcome) ->
    load_all(Keys, check_key(Key, Spec) ++ Requests, Spec, Outcome).

%% Returns the request that it has sent, if any. A key of another node may move here.
check_key(Key, Spec) ->
    case find_conflict(Key, Spec) of
        none ->
            [];
        later ->
            ok = barrel_p2p_entity_map_index:note_forked(Spec, Key),
            [];
        {local, Partition} ->
            ok = barrel_p2p_entity_map_index:note_forked(Spec, Key),
            [gen_server:send_request(Partition, {entity, Key, load})]
    end.

find_conflict(Key, Spec) ->
    Fences = barrel_p2p_entity_map_index:fences(Spec, Key),
    case barrel_p2p_entity_map_entries:count_live(Spec, Key, Fences) of
        Count when Count < 2 -> none;
        _ -> find_resolver(Key, Fences, Spec)
    end.

find_resolver(Key, Fences, Spec) ->
    IsDisputed = barrel_p2p_entity_map_history:is_disputed(Fences, Spec),
    case barrel_p2p_entity_map_index:find_gate(Key, Spec) of
        {ok, Gate} when not IsDisputed -> find_partition(Gate);
        _ -> later
    end.

find_partition(Gate) ->
    case barrel_p2p_child_admission:is_open(Gate) of
        true -> {local, barrel_p2p_child_admission:child(Gate)};
        false -> later
    end.

maybe_expire(#state{spec = Spec, expire_at = At, expire_above = Limit} = State) ->
    case barrel_p2p_time:time_left(At) =:= 0 orelse barrel_p2p_entity_map_expiry:count(Spec) > Limit of
        true -> expire(State);
        false -> State
    end.

expire(#state{spec = Spec} = State) ->
    ok = barrel_p2p_entity_map_expiry:remove_expired(Spec),
    Limit = barrel_p2p_entity_map_expiry:count(Spec) + ?EXPIRY_GROWTH,
    State#state{expire_at = barrel_p2p_time:deadline(?EXPIRY_MS), expire_above = Limit}.
