%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The behaviour of a store, which keeps the states of entities in a database.
%%%
%%% This store uses a public ETS table, which suits tests on one node:
%%%
%%% ```
%%% -module(table_store).
%%% -behaviour(barrel_p2p_entity_store).
%%% -export([load/2, save/4, delete/3]).
%%%
%%% load(Table, Key) ->
%%%     case ets:lookup(Table, Key) of
%%%         [{_, Version, Saved}] -> {ok, Saved, Version};
%%%         [] -> not_found
%%%     end.
%%%
%%% save(Table, Key, Saved, undefined) ->
%%%     Next = make_ref(),
%%%     result(ets:insert_new(Table, {Key, Next, Saved}), {ok, Next});
%%% save(Table, Key, Saved, Version) ->
%%%     Next = make_ref(),
%%%     Replace = [{{Key, Version, '_'}, [], [{const, {Key, Next, Saved}}]}],
%%%     result(ets:select_replace(Table, Replace) =:= 1, {ok, Next}).
%%%
%%% delete(Table, Key, Version) ->
%%%     result(ets:select_delete(Table, [{{Key, Version, '_'}, [], [true]}]) =:= 1, ok).
%%%
%%% result(true, Success) -> Success;
%%% result(false, _Success) -> {error, conflict}.
%%% '''
%%%
%%% With `store => {Module, Arg}', each callback gets `Arg' first. The callbacks of different keys run
%%% at the same time, in the processes of those keys.
%%%
%%% A store that serves several kinds of entities exports `for_entities(Arg, Name)'. It runs once, in the process
%%% that starts the entities, and the other callbacks get its result in place of `Arg'.
%%%
%%% `save' and `delete' must compare the version and write in one atomic step. That keeps a key correct
%%% while two nodes run it. `save' gets `undefined' if `load' has returned `not_found'. Return
%%% `not_found' only if the database has said so, and never for a failure.
%%%
%%% `conflict' tells the caller that nothing was saved. If your driver has sent a write twice, and the first
%%% may have taken effect, return `{error, unknown}'. Return `{error, {unsupported_key, Why}}' from `load'
%%% for a key that the store can never hold.
%%%
%%% Before an entity answers from a state that it has not just saved, it confirms that state with the store.
%%% The optional `read_version(Arg, Key)' returns the version that the key has at some time during that call, or
%%% `undefined' if it has none. It must not read a cache or a replica. Without it, `load' reads the whole state.
%%%
%%% == Listing ==
%%%
%%% The optional callbacks below return `{ok, Items, Next}'. The first `Cursor' is `first', and each further one is
%%% the `Next' of the page before, until that is `done'. They run in other processes than those of the keys.
%%%
%%% <ul>
%%% <li>`list_keys(Arg, Cursor, Limit)' returns at most `Limit' keys. `keep_running' and
%%% {@link barrel_p2p_entity:stored_keys/2} need it.</li>
%%% <li>Entities with `wake_at' save with `save(Arg, Key, Saved, Version, Time)'. Keep the `Time' in the same
%%% row. It is milliseconds since 1970, or `never'.</li>
%%% <li>They also need `list_wakes(Arg, Until, Cursor)', which each node calls once a second. It returns
%%% `{Key, Time}' for the times up to `Until', the earliest first, in pages of about 1,000. Give a row the time 0
%%% if `save/4' has written it last. Its key then saves the true one.</li>
%%% </ul>
-module(barrel_p2p_entity_store).

%% Internal: run in the process of a key, and exit on a failure
-export([load/2, save/6, delete/2, delete/3, confirm/4]).
%% Internal
-export([list_keys/3, list_wakes/3, keeps_times/1, is_isolated/1]).
-export([admit/1, for_initial_state/1, unwrap_exit/1, approve_text/2, has_saved_nothing/2, fail/2]).

-export_type([version/0]).

-type version() :: term().
%% Identifies one write of a key. It is not `undefined', and is not used again after a `delete'.

-callback load(Arg :: term(), barrel_p2p_entity:key()) ->
    {ok, Saved :: term(), version()} | not_found | {error, Reason :: term()}.
-callback save(Arg :: term(), barrel_p2p_entity:key(), Saved :: term(), version() | undefined) ->
    {ok, version()} | {error, conflict | term()}.
-callback delete(Arg :: term(), barrel_p2p_entity:key(), version()) ->
    ok | {error, conflict | term()}.
-callback read_version(Arg :: term(), barrel_p2p_entity:key()) ->
    {ok, version() | undefined} | {error, Reason :: term()}.
-callback for_entities(Arg :: term(), barrel_p2p_entity:name()) -> NewArg :: term().
-callback list_keys(Arg :: term(), Cursor :: first | term(), Limit :: pos_integer()) ->
    {ok, [barrel_p2p_entity:key()], Next :: done | term()} | {error, Reason :: term()}.
-callback save(
    Arg :: term(), barrel_p2p_entity:key(), Saved :: term(), version() | undefined, barrel_p2p_entity:time()
) ->
    {ok, version()} | {error, conflict | term()}.
-callback list_wakes(Arg :: term(), Until :: non_neg_integer(), Cursor :: first | term()) ->
    {ok, [{barrel_p2p_entity:key(), Time :: non_neg_integer()}], Next :: done | term()} | {error, Reason :: term()}.

-optional_callbacks([read_version/2, for_entities/2, list_keys/3, save/5, list_wakes/3]).

%% Covers the failover of a database. A state that it never accepts blocks its key for as long.
-define(REPEAT_MS, 30000).
-define(BACKOFF, {50, 2000}).
-define(IS_FINAL(Reason),
    (Reason =:= conflict orelse Reason =:= unknown orelse Reason =:= too_large orelse Reason =:= superseded)
).

%% @private
-spec load(memory | {module(), term()}, barrel_p2p_entity:key()) -> {new | {saved, term()}, version() | undefined}.
load(memory, _Key) ->
    {new, undefined};
load({Module, Arg}, Key) ->
    case run(Module, load, [Arg, Key]) of
        {ok, Saved, Version} when Version =/= undefined -> {{saved, Saved}, Version};
        not_found -> {new, undefined};
        Other -> fail(Module, {load_failed, find_cause({Module, load}, Other)})
    end.

%% @private With `repeated' a failed save is tried again. The version makes that safe.
-spec save({module(), term()}, barrel_p2p_entity:key(), Saved :: term(), version() | undefined, Time, Attempts) ->
    version()
when
    Time :: barrel_p2p_entity:time() | off,
    Attempts :: once | repeated.
save({Module, Arg} = Backend, Key, Saved, Version, Time, Attempts) ->
    Arguments =
        case Time =/= off andalso keeps_times(Backend) of
            true -> [Arg, Key, Saved, Version, Time];
            false -> [Arg, Key, Saved, Version]
        end,
    case Attempts of
        once -> attempt_save(Module, Arguments, barrel_p2p_time:now_ms(), 1);
        repeated -> attempt_save(Module, Arguments, barrel_p2p_time:deadline(?REPEAT_MS), 1)
    end.

attempt_save(Module, Arguments, Deadline, Number) ->
    case {run(Module, save, Arguments), barrel_p2p_time:time_left(Deadline)} of
        {{ok, Next}, _} when Next =/= undefined ->
            Next;
        {{error, Reason}, Left} when Left > 0, not ?IS_FINAL(Reason) ->
            timer:sleep(barrel_p2p_backoff:delay(Number, ?BACKOFF)),
            attempt_save(Module, Arguments, Deadline, Number + 1);
        %% the other version may be that of an earlier attempt
        {{error, conflict}, _} when Number > 1 ->
            fail(Module, {save_failed, unknown});
        {Other, _} ->
            fail(Module, {save_failed, find_cause({Module, save}, Other)})
    end.

%% @private Removes the version that the store has now. An unsupported key has none.
-spec delete(memory | {module(), term()}, barrel_p2p_entity:key()) -> ok.
delete(Backend, Key) ->
    try load(Backend, Key) of
        {_Stored, Version} -> delete(Backend, Key, Version)
    catch
        exit:Exit:Stack ->
            case unwrap_exit(Exit) of
                {load_failed, {unsupported_key, _Why}} -> ok;
                _ -> erlang:raise(exit, Exit, Stack)
            end
    end.

%% @private
-spec delete(memory | {module(), term()}, barrel_p2p_entity:key(), version() | undefined) -> ok.
delete(_Backend, _Key, undefined) ->
    ok;
delete({Module, Arg}, Key, Version) ->
    case run(Module, delete, [Arg, Key, Version]) of
        ok -> ok;
        Other -> exit(find_cause({Module, delete}, Other))
    end.

%% @private Checks that the store still has this state, which fails like a save.
-spec confirm({module(), term()}, barrel_p2p_entity:key(), new | {saved | unsaved, term()}, version() | undefined) ->
    ok.
confirm({Module, Arg}, Key, Dump, Version) ->
    Result =
        case erlang:function_exported(Module, read_version, 2) of
            true -> compare_version(Module, run(Module, read_version, [Arg, Key]), Version);
            false -> compare_loaded(Module, run(Module, load, [Arg, Key]), Dump, Version)
        end,
    case Result of
        ok -> ok;
        {error, Cause} -> fail(Module, {save_failed, Cause})
    end.

compare_version(_Module, {ok, Version}, Version) -> ok;
compare_version(_Module, {ok, _Other}, _Version) -> {error, conflict};
compare_version(Module, Other, _Version) -> {error, find_cause({Module, read_version}, Other)}.

%% An equal state is enough, because a store may return a version in another form than `save' has. So is
%% an equal version, because it may return a state in another form, as after JSON.
compare_loaded(_Module, {ok, Saved, _Loaded}, {saved, Saved}, _Version) -> ok;
compare_loaded(Module, {ok, _Saved, Loaded}, _Dump, Version) -> compare_version(Module, {ok, Loaded}, Version);
compare_loaded(Module, not_found, _Dump, Version) -> compare_version(Module, {ok, undefined}, Version);
compare_loaded(Module, Other, _Dump, _Version) -> {error, find_cause({Module, load}, Other)}.

%% @private Whether the store keeps the time of a wake, and does not derive it from the state.
-spec keeps_times(memory | {module(), term()}) -> boolean().
keeps_times(memory) -> false;
keeps_times({Module, _Arg}) -> erlang:function_exported(Module, save, 5).

%% @private A store of this library exports `is_isolated/1' if it can run in the sandbox of a test.
-spec is_isolated({module(), term()}) -> boolean().
is_isolated({Module, Arg}) ->
    erlang:function_exported(Module, is_isolated, 1) andalso Module:is_isolated(Arg).

%% @private
-spec list_keys({module(), term()}, barrel_p2p_entity_page:cursor(), Limit :: pos_integer()) ->
    barrel_p2p_entity_page:page(barrel_p2p_entity:key()).
list_keys({Module, Arg}, Cursor, Limit) ->
    case barrel_p2p_callback:require([{Module, list_keys, 3}]) of
        ok -> list(Module, list_keys, [Arg, Cursor, Limit]);
        {error, _} = Error -> Error
    end.

%% @private A store of this library exports `list_without_time/2', because finding those rows costs too much
%% for a poll.
-spec list_wakes({module(), term()}, barrel_p2p_entity_adapter:wake_query(), barrel_p2p_entity_page:cursor()) ->
    barrel_p2p_entity_page:page({barrel_p2p_entity:key(), barrel_p2p_entity:time()}).
list_wakes({Module, Arg}, {until, Until}, Cursor) ->
    list(Module, list_wakes, [Arg, Until, Cursor]);
list_wakes({Module, Arg}, {unpolled, _Partitions}, Cursor) ->
    case erlang:function_exported(Module, list_without_time, 2) of
        true -> list(Module, list_without_time, [Arg, Cursor]);
        false -> {ok, [], done}
    end.

list(Module, Callback, Arguments) ->
    case run(Module, Callback, Arguments) of
        {ok, Items, _Next} = Page when is_list(Items) -> Page;
        Other -> {error, find_cause({Module, Callback}, Other)}
    end.

%% @private Returns the reason for callers, from that with which the process of a key has exited.
-spec unwrap_exit(term()) -> term().
unwrap_exit({shutdown, {?MODULE, Reason}}) -> Reason;
unwrap_exit(Reason) -> Reason.

%% @private Whether an exit is a conflict after which a request can run again. A store of this library exports
%% `is_conflict_certain/0' if it never reports one for its own write. A driver that repeats statements may do that.
-spec has_saved_nothing(memory | {module(), term()}, Exit :: term()) -> boolean().
has_saved_nothing(memory, _Exit) ->
    false;
has_saved_nothing({Module, _Arg}, Exit) ->
    IsConflict = lists:member(unwrap_exit(Exit), [{save_failed, conflict}, {delete_failed, conflict}]),
    IsConflict andalso erlang:function_exported(Module, is_conflict_certain, 0) andalso Module:is_conflict_certain().

%% @private Returns the backend for the next request or batch, when that may begin. A store of this library exports
%% `admit_request/1' if it could then refuse the save. `superseded': the request must go to another node.
-spec admit(memory | {module(), term()}) -> {ok, memory | {module(), term()}} | superseded.
admit(memory) ->
    {ok, memory};
admit({Module, Arg} = Backend) ->
    case erlang:function_exported(Module, admit_request, 1) andalso Module:admit_request(Arg) of
        false -> {ok, Backend};
        {ok, Admitted} -> {ok, {Module, Admitted}};
        superseded -> superseded
    end.

%% @private Returns the backend that saves a state which only `init' has made or converted. A store of this
%% library exports `mark_initial/1' if it treats such a state differently.
-spec for_initial_state({module(), term()}) -> {module(), term()}.
for_initial_state({Module, Arg}) ->
    case erlang:function_exported(Module, mark_initial, 1) of
        true -> {Module, Module:mark_initial(Arg)};
        false -> {Module, Arg}
    end.

%% @private Approves the text of a failure for the log. The stores of this library export `is_explained/1',
%% and their texts quote no key and no state.
-spec approve_text(memory | {module(), term()}, Reason :: term()) -> term().
approve_text({Module, _Arg}, {Step, {Code, Text}} = Reason) when
    Step =:= load_failed orelse Step =:= save_failed orelse Step =:= delete_failed, is_binary(Text)
->
    case erlang:function_exported(Module, is_explained, 1) of
        true -> {Step, {Code, barrel_p2p_redact:approve(Text)}};
        false -> Reason
    end;
approve_text(_Backend, Reason) ->
    Reason.

%% @private Exits. A store of this library exports `is_explained/1' for the errors that need no crash report.
-spec fail(module(), Reason :: term()) -> no_return().
fail(Module, Reason) ->
    case erlang:function_exported(Module, is_explained, 1) andalso Module:is_explained(Reason) of
        true -> exit({shutdown, {?MODULE, Reason}});
        false -> exit(Reason)
    end.

run(Module, Callback, Arguments) ->
    try
        apply(Module, Callback, Arguments)
    catch
        exit:Reason -> {error, Reason};
        _:Reason:Stack -> {error, {Reason, Stack}}
    end.

find_cause(_Callback, {error, Reason}) when Reason =/= normal -> Reason;
find_cause(Callback, Result) -> {bad_return_value, Callback, Result}.
