%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The writes that end runs: removals, attempts, and the progress of recurring reminders. Runs in
%%% {@link barrel_p2p_reminder_server}, which passes the messages that it does not know to {@link handle_info/2}.
%%%
%%% No function blocks. A write that fails is repeated.
-module(barrel_p2p_reminder_writes).

%% API
-export([new/0, finish/4, remove/2, remove_replaced/2, remove_extras/2, put_attempts/5]).
-export([handle_info/2, has_room/1, is_counting/2, count/1, ids/1]).

-export_type([writes/0]).

-type id() :: barrel_p2p_reminder_store:id().

-record(writes, {
    %% each label is {id(), MapKey}
    removals :: gen_server:request_id_collection(),
    %% the processes that compute and write a next run
    advancing = #{} :: #{Monitor :: reference() => {id(), barrel_p2p_reminder_store:run(), SentAt :: integer() | undefined}},
    %% the processes that write attempts
    counting = #{} :: #{Monitor :: reference() => id()}
}).

-opaque writes() :: #writes{}.

%% No reminder fires while this many writes are in flight, which limits how many fire again after a crash. Maps
%% refuse writes when 4096 wait.
-define(MAX_WRITES, 512).
-define(RETRY_MS, 1000).

%% @doc Returns the state without writes.
-spec new() -> writes().
new() ->
    #writes{removals = gen_server:reqids_new()}.

%% @doc Ends the current run of a reminder, which was delivered at `SentAt', if at all.
-spec finish(id(), barrel_p2p_reminder_store:reminder(), SentAt :: integer() | undefined, writes()) -> writes().
finish(Id, #{repeat := none}, _SentAt, Writes) ->
    remove(Id, Writes);
finish(Id, #{run := Run} = Reminder, SentAt, #writes{advancing = Advancing} = Writes) ->
    ok = barrel_p2p_reminder_index:set_done(Id),
    {_, Monitor} = barrel_p2p_spawn:with_options(
        advance_fun(self(), Id, Reminder, SentAt), [{monitor, [{tag, ?MODULE}]}]
    ),
    Writes#writes{advancing = Advancing#{Monitor => {Id, Run, SentAt}}}.

advance_fun(Server, Id, #{run := Run} = Reminder, SentAt) ->
    fun() ->
        case barrel_p2p_reminder_repeat:advance(Id, Reminder, SentAt) of
            ok -> ok;
            stop -> Server ! {?MODULE, remove, Id};
            {error, _} -> erlang:send_after(?RETRY_MS, Server, {?MODULE, finish, Id, Run, SentAt})
        end
    end.

%% @doc Removes a reminder and those that it has replaced. They go first, so that none becomes the current one again.
-spec remove(id(), writes()) -> writes().
remove(Id, Writes) ->
    remove_entry(Id, remove_replaced(Id, Writes)).

%% @doc Removes the reminders with the same key and a lower fence.
-spec remove_replaced(id(), writes()) -> writes().
remove_replaced({Queue, Key, Fence}, Writes) ->
    lists:foldl(fun remove_entry/2, Writes, [{Queue, Key, Lower} || {Lower, _, _} <- barrel_p2p_reminder_index:find(Queue, Key), Lower < Fence]).

%% @doc Removes the progress and the attempts of a reminder that no longer exists.
-spec remove_extras(id(), writes()) -> writes().
remove_extras(Id, Writes) ->
    request_removals(Id, barrel_p2p_reminder_store:extra_keys(Id), Writes).

%% @doc Writes the attempts of a run, unless the index has other ones by now.
-spec put_attempts(id(), barrel_p2p_fences:fence(), barrel_p2p_reminder_store:attempts(), binary(), writes()) ->
    writes().
put_attempts(Id, Run, Attempts, Reason, #writes{counting = Counting} = Writes) ->
    Server = self(),
    Write = fun() ->
        case barrel_p2p_reminder_store:put_attempts(Id, Run, Attempts, Reason) of
            {error, Error} when is_atom(Error), Error =/= too_large, Error =/= too_deep ->
                erlang:send_after(?RETRY_MS, Server, {?MODULE, attempts, {Id, Run, Attempts, Reason}});
            _ ->
                ok
        end
    end,
    case barrel_p2p_reminder_index:attempts(Id) of
        Attempts ->
            {_, Monitor} = barrel_p2p_spawn:with_options(
                Write, [{monitor, [{tag, {?MODULE, counted}}]}]
            ),
            Writes#writes{counting = Counting#{Monitor => Id}};
        _ ->
            Writes
    end.

remove_entry(Id, Writes) ->
    ok = barrel_p2p_reminder_index:set_done(Id),
    request_removals(Id, barrel_p2p_reminder_store:map_keys(Id), Writes).

request_removals(Id, MapKeys, Writes) ->
    lists:foldl(fun(MapKey, Acc) -> request_removal({Id, MapKey}, Acc) end, Writes, MapKeys).

request_removal({_, MapKey} = Label, #writes{removals = Removals} = Writes) ->
    Writes#writes{removals = barrel_p2p_map:request_remove(barrel_p2p_reminder_store:map(), MapKey, Label, Removals)}.

%% @doc Handles the results and the timers of writes, and ignores other messages.
-spec handle_info(term(), writes()) -> writes().
handle_info({?MODULE, Monitor, process, _Pid, Reason}, #writes{advancing = Advancing} = Writes) ->
    {{Id, Run, SentAt}, Rest} = maps:take(Monitor, Advancing),
    _ = Reason =:= normal orelse erlang:send_after(?RETRY_MS, self(), {?MODULE, finish, Id, Run, SentAt}),
    Writes#writes{advancing = Rest};
handle_info({?MODULE, finish, Id, Run, SentAt}, Writes) ->
    case barrel_p2p_reminder_store:read(Id) of
        {ok, #{run := Run} = Reminder} -> finish(Id, Reminder, SentAt, Writes);
        _ -> Writes
    end;
handle_info({{?MODULE, counted}, Monitor, process, _Pid, _Reason}, #writes{counting = Counting} = Writes) ->
    Writes#writes{counting = maps:remove(Monitor, Counting)};
handle_info({?MODULE, attempts, {Id, Run, Attempts, Reason}}, Writes) ->
    put_attempts(Id, Run, Attempts, Reason, Writes);
handle_info({?MODULE, remove, Id}, Writes) ->
    remove(Id, Writes);
handle_info({?MODULE, request, Label}, Writes) ->
    request_removal(Label, Writes);
handle_info(Message, #writes{removals = Removals} = Writes) ->
    case gen_server:check_response(Message, Removals, true) of
        {Response, Label, Rest} ->
            _ = is_removed(Response) orelse erlang:send_after(?RETRY_MS, self(), {?MODULE, request, Label}),
            Writes#writes{removals = Rest};
        _ ->
            Writes
    end.

%% After a disk error the removal is made, and the map repeats the write to its file.
is_removed({reply, ok}) -> true;
is_removed({reply, {error, {disk, _}}}) -> true;
is_removed(_) -> false.

%% @doc Whether further reminders may fire.
-spec has_room(writes()) -> boolean().
has_room(Writes) ->
    count(Writes) < ?MAX_WRITES.

%% @doc Whether the attempts of a reminder are being written.
-spec is_counting(id(), writes()) -> boolean().
is_counting(Id, #writes{counting = Counting}) ->
    lists:member(Id, maps:values(Counting)).

%% @doc Returns the number of writes in flight.
-spec count(writes()) -> non_neg_integer().
count(#writes{removals = Removals, advancing = Advancing, counting = Counting}) ->
    gen_server:reqids_size(Removals) + map_size(Advancing) + map_size(Counting).

%% @doc Returns the reminders with a write in flight. One whose `next' function is only retried has no run to repeat.
-spec ids(writes()) -> [id()].
ids(#writes{removals = Removals, advancing = Advancing, counting = Counting}) ->
    Removed = [Id || {_, {Id, _}} <- gen_server:reqids_to_list(Removals)],
    Advanced = [Id || {Id, Run, _} <- maps:values(Advancing), is_integer(Run)],
    Removed ++ Advanced ++ maps:values(Counting).
