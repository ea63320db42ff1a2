%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc A counter as an entity, and a store for it. A request or message that is a fun replaces the
%%% callback. {@link hook/2} replaces other callbacks on this node.
-module(test_entity).
-behaviour(barrel_p2p_entity).
-behaviour(barrel_p2p_entity_store).

-export([hook/2, unhook/0]).
-export([init/2, handle_call/3, handle_cast/2, handle_info/2, handle_continue/2, terminate/2, dump/1]).
-export([load/2, save/4, delete/3]).

%% @doc `Fun' gets the arguments of the callback, and returns its result or `default'.
hook(Callback, Fun) ->
    persistent_term:put(?MODULE, (persistent_term:get(?MODULE, #{}))#{Callback => Fun}).

unhook() ->
    persistent_term:put(?MODULE, #{}).

run(Callback, Arguments, Default) ->
    case persistent_term:get(?MODULE, #{}) of
        #{Callback := Fun} -> or_default(apply(Fun, Arguments), Default);
        _ -> Default()
    end.

or_default(default, Default) -> Default();
or_default(Result, _Default) -> Result.

init(Key, new) -> run(init, [Key, new], fun() -> {ok, 0} end);
init(Key, {saved, State} = Saved) -> run(init, [Key, Saved], fun() -> {ok, State} end).

handle_call(add, _From, Count) -> {reply, Count + 1, Count + 1};
handle_call(get, _From, State) -> {reply, State, State};
handle_call(pid, _From, State) -> {reply, self(), State};
handle_call({set, State}, _From, _Before) -> {reply, ok, State};
handle_call({run, Fun}, _From, State) -> {reply, Fun(), State};
handle_call(crash, _From, _State) -> exit(on_purpose);
handle_call(Fun, From, State) -> Fun(From, State).

handle_cast(add, Count) -> {noreply, Count + 1};
handle_cast({follow, Count}, Count) -> {noreply, Count + 1};
handle_cast(Fun, State) -> Fun(State).

handle_info(Fun, State) when is_function(Fun) -> Fun(State);
handle_info(Message, _State) -> {noreply, {got, Message}}.

handle_continue(Fun, State) -> Fun(State).

terminate(Reason, State) -> run(terminate, [Reason, State], fun() -> ok end).

dump(State) -> run(dump, [State], fun() -> State end).

load(Table, Key) ->
    run(load, [Key], fun() ->
        case ets:lookup(Table, Key) of
            [{_, Version, Saved}] -> {ok, Saved, Version};
            [] -> not_found
        end
    end).

save(Table, Key, Saved, Version) ->
    Next = make_ref(),
    Write = fun() -> ets:insert(Table, {Key, Next, Saved}), {ok, Next} end,
    run(save, [Key, Saved], fun() -> write_against(Table, Key, Version, Write) end).

delete(Table, Key, Version) ->
    write_against(Table, Key, Version, fun() -> ets:delete(Table, Key), ok end).

write_against(Table, Key, Version, Write) ->
    case ets:lookup(Table, Key) of
        [] when Version =:= undefined -> Write();
        [{_, Version, _}] -> Write();
        _ -> {error, conflict}
    end.
