%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc An entity of the application soak. Its state lists the ids of its updates, the newest first.
%%%
%%% Odd keys have the store `memory', and even keys a map. An update may cause one of a greater key,
%%% so entities have no cycle, although their partitions and the two rings do.
-module(barrel_p2p_soak_entity).
-behaviour(barrel_p2p_entity).

%% API
-export([child_specs/0, count/0, store/1, update/1, crash/2, read/1]).
%% barrel_p2p_entity
-export([init/2, handle_call/3, handle_cast/2, terminate/2]).

-export_type([key/0, id/0, chain/0]).

-type key() :: pos_integer().
-type id() :: pos_integer().
%% Each entity sends the next update while it handles its own.
-type chain() :: [{call | cast, key()}].
-type update() :: {update, id(), chain()}.
-type state() :: {key(), [id()]}.

%% About the time between two requests to a busy key, so that requests race idle stops.
-define(IDLE_MS, 1500).
-define(PARTITIONS, 32).
-define(CALL_MS, 120000).
-define(WORK_MS, 10).

-spec child_specs() -> [supervisor:child_spec()].
child_specs() ->
    Shutdown = barrel_p2p_soak_app:shutdown_ms(),
    Options = #{module => ?MODULE, idle => ?IDLE_MS, partitions => ?PARTITIONS, shutdown => Shutdown},
    [
        barrel_p2p_entity:child_spec(Options#{name => memory, store => memory}),
        barrel_p2p_entity:child_spec(Options#{name => map, store => {map, entity_states}})
    ].

%% @doc Returns the greatest key.
-spec count() -> key().
count() ->
    10000.

%% @doc Returns the store of a key, which is also the name of its ring.
-spec store(key()) -> memory | map.
store(Key) when Key rem 2 =:= 1 -> memory;
store(_Key) -> map.

%% @doc Sends the first update of a chain, with a new id, and records the answer.
-spec update(chain()) -> ok | {failed, term()}.
update([]) ->
    ok;
update([{How, Key} | Rest]) ->
    Id = binary:decode_unsigned(crypto:strong_rand_bytes(7)) + 1,
    request(How, Key, {update, Id, Rest}, {How, Id}).

%% @doc Crashes an entity in this call, or soon after it by the exit of a linked process.
-spec crash(key(), now | later) -> ok | {failed, term()}.
crash(Key, When) ->
    request(call, Key, {planned_crash, When}, {crash, When}).

%% @doc Records the updates that an entity has, the oldest first.
-spec read(key()) -> [id()] | {failed, term()}.
read(Key) ->
    request(call, Key, read, read).

request(How, Key, Request, Label) ->
    Began = os:system_time(millisecond),
    Answer =
        try
            case How of
                call -> barrel_p2p_entity:call(store(Key), Key, Request, ?CALL_MS);
                cast -> barrel_p2p_entity:cast(store(Key), Key, Request)
            end
        catch
            exit:{Reason, _Location} -> {failed, Reason}
        end,
    ok = barrel_p2p_soak_records:write(entities, {requested, Key, Label, Began, Answer}),
    Answer.

-spec init(key(), new | {saved, state()}) -> {ok, state()}.
init(Key, new) -> {ok, {Key, []}};
init(Key, {saved, {Key, _Ids} = State}) -> {ok, State}.

-spec handle_call(update() | read | {planned_crash, now | later}, gen_server:from(), state()) ->
    {reply, ok | [id()], state()}.
handle_call({update, _, _} = Update, _From, State) ->
    {reply, ok, apply_update(Update, State)};
handle_call(read, _From, {_Key, Ids} = State) ->
    {reply, lists:reverse(Ids), State};
handle_call({planned_crash, now}, _From, _State) ->
    exit(planned_crash);
handle_call({planned_crash, later}, _From, State) ->
    _ = spawn_link(fun() ->
        timer:sleep(rand:uniform(?WORK_MS)),
        exit(planned_crash)
    end),
    {reply, ok, State}.

-spec handle_cast(update(), state()) -> {noreply, state()}.
handle_cast(Update, State) ->
    {noreply, apply_update(Update, State)}.

-spec terminate(term(), state()) -> ok.
terminate(Reason, {Key, _Ids}) ->
    barrel_p2p_soak_records:write(entities, {terminated, Key, Reason}).

apply_update({update, Id, Chain}, {Key, Ids}) ->
    timer:sleep(rand:uniform(?WORK_MS)),
    _ = update(Chain),
    {Key, [Id | Ids]}.
