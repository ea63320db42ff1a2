%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Saves the finished calls of a batch while the entity is in a slow callback of a later one. Their replies
%%% would otherwise wait for a call that was queued behind them.
%%%
%%% The save runs in a linked process, with a copy of the entity's process dictionary, because a store may keep its
%%% context there. The entity must call {@link finish/1} before it uses the store itself.
-module(barrel_p2p_entity_early_save).

%% API
-export([start/2, finish/1]).

%% @doc Starts a process that runs `Save' after `Ms', unless it is finished earlier.
-spec start(Ms :: non_neg_integer(), Save :: fun(() -> term())) -> pid().
start(Ms, Save) ->
    Entity = self(),
    barrel_p2p_spawn:linked(fun() -> wait(Entity, erlang:monitor(process, Entity), Ms, Save) end).

%% @doc Ends the process. If it has begun its save, waits for the result, or raises its failure.
-spec finish(pid()) -> {ok, Result :: term()} | not_begun.
finish(Pid) ->
    Alias = erlang:monitor(process, Pid, [{alias, reply_demonitor}]),
    Pid ! {finish, Alias},
    receive
        {Alias, {failed, Class, Reason, Stack}} -> erlang:raise(Class, Reason, Stack);
        {Alias, Outcome} -> Outcome;
        {'DOWN', Alias, process, Pid, _Reason} -> exit({save_failed, unknown})
    end.

wait(Entity, Monitor, Ms, Save) ->
    receive
        {finish, Alias} -> reply(Entity, Alias, not_begun);
        {'DOWN', Monitor, process, Entity, _Reason} -> ok
    after Ms ->
        Outcome = save(Entity, Save),
        receive
            {finish, Alias} -> reply(Entity, Alias, Outcome);
            {'DOWN', Monitor, process, Entity, _Reason} -> ok
        end
    end.

%% With `$callers', Ecto's sandbox gives this process the connection of the entity.
save(Entity, Save) ->
    try
        {dictionary, Dictionary} = process_info(Entity, dictionary),
        lists:foreach(fun({Key, Value}) -> put(Key, Value) end, Dictionary),
        _ = put('$callers', [Entity | proplists:get_value('$callers', Dictionary, [])]),
        {ok, Save()}
    catch
        Class:Reason:Stack -> {failed, Class, Reason, Stack}
    end.

%% The callbacks of the entity must get no exit message.
reply(Entity, Alias, Outcome) ->
    true = unlink(Entity),
    Alias ! {Alias, Outcome},
    ok.
