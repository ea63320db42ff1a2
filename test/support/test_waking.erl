%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc {@link test_entity} with wakes, and a store for it. The state `{at, Time, Fun}' names a time, at which
%%% `Fun(Time)' replaces `handle_wake'. The state `old' crashes `wake_at'.
-module(test_waking).
-behaviour(barrel_p2p_entity).
-behaviour(barrel_p2p_entity_store).

-export([new_store/0]).
-export([init/2, handle_call/3, handle_cast/2, handle_info/2, handle_continue/2, terminate/2, wake_at/2, handle_wake/1]).
-export([load/2, save/4, save/5, delete/3, list_keys/3, list_wakes/3]).

%% @doc Returns a store with a table of rows, and one of the times of versions.
new_store() ->
    {?MODULE, {ets:new(rows, [public]), ets:new(times, [public])}}.

init(Key, Given) -> test_entity:init(Key, Given).
handle_call(Request, From, State) -> test_entity:handle_call(Request, From, State).
handle_cast(Request, State) -> test_entity:handle_cast(Request, State).
handle_info(Message, State) -> test_entity:handle_info(Message, State).
handle_continue(Continue, State) -> test_entity:handle_continue(Continue, State).
terminate(Reason, State) -> test_entity:terminate(Reason, State).

wake_at(_Key, {at, Time, _Fun}) -> Time;
wake_at(_Key, State) when State =/= old -> never.

handle_wake({at, Time, Fun}) -> Fun(Time).

load({Rows, _Times}, Key) -> test_entity:load(Rows, Key).
save({Rows, _Times}, Key, Saved, Version) -> test_entity:save(Rows, Key, Saved, Version).
delete({Rows, _Times}, Key, Version) -> test_entity:delete(Rows, Key, Version).

save({_Rows, Times} = Tables, Key, Saved, Version, Time) ->
    case save(Tables, Key, Saved, Version) of
        {ok, Next} ->
            true = ets:insert(Times, {Next, Time}),
            {ok, Next};
        Failure ->
            Failure
    end.

list_keys({Rows, _Times}, Cursor, Limit) ->
    barrel_p2p_entity_page:of_keys([Key || {Key, _, _} <- ets:tab2list(Rows)], Cursor, Limit).

list_wakes({Rows, Times}, Until, Cursor) ->
    Add = fun({Key, Version, _Saved}, Draft) ->
        case barrel_p2p_ets:get(Times, Version, 0) of
            Time when Time =< Until -> barrel_p2p_entity_page:add({Time, Key}, {Key, Time}, Draft);
            _Later -> Draft
        end
    end,
    barrel_p2p_entity_page:finish(lists:foldl(Add, barrel_p2p_entity_page:new(Cursor, 100), ets:tab2list(Rows))).
