%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc A named table of `{Key, Value}' rows, which one module wraps in typed functions.
%%%
%%% The supervisor of the application owns these tables, so a server that restarts finds its rows. The
%%% functions run in the caller. Without the application a table reads as empty, and writes do nothing.
-module(barrel_p2p_rows).

%% API
-export([create/1, get/2, list/1, put/3, put_new/3, remove/2, remove/3, replace/4, register/3]).

-export_type([registration/0]).

-type table() :: atom().
-type registration() :: ok | {error, {already_started, pid()} | not_started}.

%% @doc Creates a table, which the caller owns.
-spec create(table()) -> ok.
create(Table) ->
    Table = ets:new(Table, [named_table, public, ordered_set, {read_concurrency, true}]),
    ok.

-spec get(table(), Key :: term()) -> Value :: term() | undefined.
get(Table, Key) ->
    case barrel_p2p_ets:lookup(Table, Key) of
        [{_, Value}] -> Value;
        [] -> undefined
    end.

%% @doc Returns the rows in the order of their keys.
-spec list(table()) -> [{Key :: term(), Value :: term()}].
list(Table) ->
    barrel_p2p_ets:select(Table, [{'_', [], ['$_']}]).

-spec put(table(), Key :: term(), Value :: term()) -> ok.
put(Table, Key, Value) ->
    write(fun() -> ets:insert(Table, {Key, Value}) end).

%% @doc Writes a row unless it exists, and returns its value.
-spec put_new(table(), Key :: term(), Value :: term()) -> term().
put_new(Table, Key, Value) ->
    try ets:insert_new(Table, {Key, Value}) of
        true -> Value;
        false -> get(Table, Key)
    catch
        error:badarg -> Value
    end.

-spec remove(table(), Key :: term()) -> ok.
remove(Table, Key) ->
    write(fun() -> ets:delete(Table, Key) end).

%% @doc Removes a row if it still has this value.
-spec remove(table(), Key :: term(), Value :: term()) -> ok.
remove(Table, Key, Value) ->
    write(fun() -> ets:delete_object(Table, {Key, Value}) end).

%% @doc Changes a row if it still has the value `Old'.
-spec replace(table(), Key :: term(), Old :: term(), New :: term()) -> ok.
replace(Table, Key, Old, New) ->
    IsOld = {'=:=', '$1', {const, Old}},
    Row = {{{element, 1, '$_'}, {const, New}}},
    write(fun() -> ets:select_replace(Table, [{{Key, '$1'}, [IsOld], [Row]}]) end).

%% @doc Writes a row for the caller, with its pid as `pid', unless another living process has that row.
-spec register(table(), Key :: term(), Value :: map()) -> registration().
register(Table, Key, Value) ->
    try ets:insert_new(Table, {Key, Value#{pid => self()}}) of
        true -> ok;
        false -> take_over(get(Table, Key), Table, Key, Value)
    catch
        error:badarg -> {error, not_started}
    end.

take_over(undefined, Table, Key, Value) ->
    register(Table, Key, Value);
take_over(#{pid := Pid} = Other, Table, Key, Value) ->
    case Pid =/= self() andalso is_process_alive(Pid) of
        true ->
            {error, {already_started, Pid}};
        false ->
            ok = remove(Table, Key, Other),
            register(Table, Key, Value)
    end.

write(Write) ->
    try Write() of
        _ -> ok
    catch
        error:badarg -> ok
    end.
