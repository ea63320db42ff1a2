%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Keeps the state of one entity in its store. Runs in {@link barrel_p2p_entity_server}, and exits
%%% if the store fails.
%%%
%%% Each state that a callback returns is saved at once, or <em>held</em> in a batch. A batch saves only its
%%% last state, and must be saved before any callback that is not one of its calls.
%%%
%%% The record is in the process dictionary. So it outlasts an exception, and the partition can read the last
%%% state of a process that hangs.
-module(barrel_p2p_entity_saver).

%% API
-export([stamp/0, encode/1]).
%% The start and the end
-export([load/2, note_init/1, finish_start/1, close/1]).
%% Requests
-export([admit/0, begin_call/1, begin_cast/1, end_request/0, delete_next/0, commit/1]).
-export([is_in_memory/0, is_initial_in_memory/0, is_deleting/0, has_saved_nothing/1]).
%% Wakes
-export([begin_wake/1, read_time/0, save_time/0]).
%% Batches
-export([join_batch/0, prepare/1, hold/2, is_batch_due/0, save_batch/0]).

-export_type([stamp/0, saved/0, options/0, event/0]).

%% Stamps order the events of this node.
-type stamp() :: non_neg_integer().
%% An encoded dump. `initial': no callback has changed the state since the key was new.
-type saved() :: {initial | changed, binary()} | undefined.
-type options() :: #{
    key := barrel_p2p_entity:key(),
    module := module(),
    backend := memory | {module(), term()},
    reads := confirmed | local,
    wakes := boolean(),
    notify := fun((event()) -> ok)
}.
-type event() ::
    %% the states of the oldest held calls are saved
    {saved, Count :: pos_integer()}
    %% with `memory': a callback has changed a state that was `initial'
    | changed
    %% see {@link barrel_p2p_entity_waker}
    | {wake_at, barrel_p2p_entity_wake:time()}
    %% `initial': an entity has deleted itself because it is new
    | {deleted, initial | changed}.

-record(saver, {
    key :: barrel_p2p_entity:key(),
    module :: module(),
    backend :: memory | {module(), term()},
    reads :: confirmed | local,
    notify :: fun((event()) -> ok),
    %% what follows the running callback; `none' during the start, when the state may be a placeholder
    write = none :: none | once | repeated | delete,
    %% the last state that was saved, its dump, and the store's version of that
    state = none :: {ok, term()} | none,
    dump = new :: {saved | unsaved, term()} | new,
    history = initial :: initial | changed,
    version :: barrel_p2p_entity_store:version() | undefined,
    %% the last time that the partition was given, or `off' without `wake_at'
    time :: barrel_p2p_entity_wake:time() | off,
    %% the states and dumps after the held calls, the last first, and when the first of those began
    held = [] :: [{term(), Dump :: term()}],
    batch_began = 0 :: integer(),
    %% from the second call of a batch on
    early_save :: pid() | undefined,
    %% when the last request arrived, and when the last successful request to the store began
    requested_at = 0 :: stamp(),
    confirmed_at = 0 :: stamp()
}).

%% The finished calls of a batch are saved after this time, also while a further one runs.
-define(BATCH_MS, 50).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Returns the stamp for a request that has arrived. One request to the store confirms all that were
%% queued before it. Runs in any process.
-spec stamp() -> stamp().
stamp() ->
    erlang:unique_integer([positive, monotonic]).

%% @doc Returns the last state of an entity in `memory', from its process dictionary. Runs in any process.
-spec encode(Dictionary :: [{term(), term()}]) -> saved().
encode(Dictionary) ->
    case proplists:get_value(?MODULE, Dictionary) of
        #saver{backend = memory, dump = {saved, Dump}, history = History} -> {History, term_to_binary(Dump)};
        _InStoreOrNotLoaded -> undefined
    end.

%%%===================================================================
%%% The start and the end
%%%===================================================================

%% @doc Returns the argument of `init', from the store or from the state of an earlier process.
-spec load(options(), saved()) -> new | {saved, term()}.
load(#{key := Key, module := Module, backend := Backend, reads := Reads, notify := Notify} = Options, Saved) ->
    Time =
        case Options of
            #{wakes := true} -> never;
            #{wakes := false} -> off
        end,
    New = #saver{key = Key, module = Module, backend = Backend, reads = Reads, notify = Notify, time = Time},
    Saver = read(Saved, New),
    ok = update(Saver),
    Saver#saver.dump.

read(undefined, #saver{backend = memory} = Saver) ->
    Saver;
read(undefined, #saver{backend = Backend, key = Key} = Saver) ->
    Began = stamp(),
    Load = fun() -> barrel_p2p_entity_store:load(Backend, Key) end,
    {Stored, Version} = barrel_p2p_entity_trace:span(load, #{}, Load),
    Saver#saver{dump = Stored, version = Version, confirmed_at = Began};
read({History, Bytes}, Saver) ->
    Saver#saver{dump = {saved, binary_to_term(Bytes)}, history = History}.

%% @doc Records the result of `init'.
-spec note_init(State :: term()) -> ok.
note_init(State) ->
    update((get(?MODULE))#saver{state = {ok, State}}).

%% @doc Ends the start. Returns whether the key had a state.
-spec finish_start(State :: term()) -> new | saved.
finish_start(State) ->
    #saver{dump = Given} = Saver = get(?MODULE),
    {_Result, Started} = report_time(finish_start(State, Saver#saver{write = once})),
    ok = update(Started),
    case Given of
        new -> new;
        _ -> saved
    end.

%% A store gets the result of `init' with the first request, which spares a new key one write.
finish_start(State, #saver{backend = memory} = Saver) ->
    Saver#saver{state = {ok, State}, dump = {saved, dump(State, Saver)}};
finish_start(State, #saver{dump = new} = Saver) ->
    Saver#saver{state = none, dump = {unsaved, dump(State, Saver)}};
finish_start(State, #saver{state = {ok, State}} = Saver) ->
    note_conversion(dump(State, Saver), Saver#saver{state = none});
finish_start(State, Saver) ->
    Dump = dump(State, Saver),
    write(Dump, note_conversion(Dump, Saver#saver{state = {ok, State}})).

note_conversion(Dump, #saver{dump = {saved, Dump}} = Saver) -> Saver;
note_conversion(Dump, Saver) -> Saver#saver{dump = {unsaved, Dump}}.

%% @doc Erases the record, and returns the state for `terminate'. That lacks the held calls, which fail.
-spec close(State :: term()) -> term().
close(State) ->
    case erase(?MODULE) of
        #saver{held = [_ | _], state = {ok, Saved}} -> Saved;
        #saver{} -> State
    end.

%%%===================================================================
%%% Requests
%%%===================================================================

%% @doc Precedes each request. `superseded': it must go to another node. The admission of the first call of a
%% batch covers the others.
-spec admit() -> ok | superseded.
admit() ->
    admit(get(?MODULE)).

admit(#saver{backend = Backend, held = []} = Saver) ->
    case barrel_p2p_entity_store:admit(Backend) of
        {ok, Backend} -> ok;
        {ok, Admitted} -> update(Saver#saver{backend = Admitted});
        superseded -> superseded
    end;
admit(#saver{}) ->
    ok.

%% @doc Records when the next call has arrived.
-spec begin_call(stamp()) -> ok.
begin_call(Arrived) ->
    update((get(?MODULE))#saver{requested_at = Arrived}).

%% @doc Confirms the state before a cast, because no caller would repeat one that has run on an old state. For the
%% same reason its save is repeated after a failure.
-spec begin_cast(stamp()) -> ok.
begin_cast(Arrived) ->
    Confirmed = confirm((get(?MODULE))#saver{requested_at = Arrived}),
    update(Confirmed#saver{write = repeated}).

%% @doc Follows each call and cast.
-spec end_request() -> ok.
end_request() ->
    case get(?MODULE) of
        #saver{write = once} -> ok;
        Saver -> update(Saver#saver{write = once})
    end.

%% @doc Makes the next {@link commit/1} remove the state.
-spec delete_next() -> ok.
delete_next() ->
    update((get(?MODULE))#saver{write = delete}).

%% @doc Saves the state that a callback has returned. If it is unchanged, the store may have to confirm it.
-spec commit(State :: term()) -> ok.
commit(State) ->
    update(confirm(save(State, get(?MODULE)))).

%% @doc Whether the store is `memory'.
-spec is_in_memory() -> boolean().
is_in_memory() ->
    (get(?MODULE))#saver.backend =:= memory.

%% @doc Whether the store is `memory', and no callback has changed the state since the key was new.
-spec is_initial_in_memory() -> boolean().
is_initial_in_memory() ->
    #saver{backend = Backend, history = History} = get(?MODULE),
    Backend =:= memory andalso History =:= initial.

%% @doc Whether the running callback has called {@link delete_next/0}.
-spec is_deleting() -> boolean().
is_deleting() ->
    (get(?MODULE))#saver.write =:= delete.

%% @doc Whether an exit is a conflict after which the request can run again.
-spec has_saved_nothing(Exit :: term()) -> boolean().
has_saved_nothing(Exit) ->
    barrel_p2p_entity_store:has_saved_nothing((get(?MODULE))#saver.backend, Exit).

%%%===================================================================
%%% Wakes
%%%===================================================================

%% @doc Like {@link begin_cast/1}. A store that keeps times also confirms the state with local reads, because
%% the other side of a netsplit may have had this wake.
-spec begin_wake(stamp()) -> ok.
begin_wake(Arrived) ->
    #saver{backend = Backend, reads = Reads} = Saver = get(?MODULE),
    case barrel_p2p_entity_store:keeps_times(Backend) of
        true ->
            Confirmed = confirm(Saver#saver{reads = confirmed, requested_at = Arrived}),
            update(Confirmed#saver{reads = Reads, write = repeated});
        false ->
            begin_cast(Arrived)
    end.

%% @doc Returns the time that the last state names, and reports it.
-spec read_time() -> {ok, barrel_p2p_entity_wake:time()} | {error, Reason :: term()}.
read_time() ->
    {Result, Saver} = report_time(get(?MODULE)),
    ok = update(Saver),
    Result.

%% @doc Follows a wake that was not due. The store may have another time or an old form of the state, and
%% would cause that wake again.
-spec save_time() -> ok.
save_time() ->
    #saver{backend = Backend, write = Write} = Saver = get(?MODULE),
    Saved =
        case {find_dump(Saver), barrel_p2p_entity_store:keeps_times(Backend)} of
            {{ok, Dump}, true} -> write_to(Backend, Dump, Saver#saver{write = once});
            {{ok, Dump}, false} -> write(Dump, Saver#saver{write = once});
            {error, _} -> Saver
        end,
    update(Saved#saver{write = Write}).

report_time(#saver{time = off} = Saver) ->
    {{ok, never}, Saver};
report_time(#saver{module = Module, key = Key} = Saver) ->
    Result =
        case find_dump(Saver) of
            {ok, Dump} -> barrel_p2p_entity_wake:read(Module, Key, Dump);
            error -> {ok, never}
        end,
    Time = barrel_p2p_entity_wake:to_time(Result),
    ok = notify({wake_at, Time}, Saver),
    {Result, Saver#saver{time = Time}}.

%% What `init' has made for a new key is no state until a request saves it.
find_dump(#saver{dump = {saved, Dump}}) -> {ok, Dump};
find_dump(#saver{dump = {unsaved, Dump}, version = Version}) when Version =/= undefined -> {ok, Dump};
find_dump(#saver{}) -> error.

%%%===================================================================
%%% Batches
%%%===================================================================

%% @doc Precedes a call that may share its save. The first request of a process has its `own', which a store may
%% treat as that of `init'.
-spec join_batch() -> shared | own.
join_batch() ->
    case get(?MODULE) of
        #saver{state = none} ->
            own;
        #saver{held = []} = Saver ->
            ok = update(Saver#saver{batch_began = barrel_p2p_time:now_ms()}),
            shared;
        #saver{early_save = undefined, batch_began = Began} = Saver ->
            Ms = barrel_p2p_time:time_left(Began + ?BATCH_MS),
            ok = update(Saver#saver{early_save = barrel_p2p_entity_early_save:start(Ms, fun save_early/0)}),
            shared;
        #saver{} ->
            shared
    end.

%% @doc Returns the dump for {@link hold/2}, or `own' for {@link commit/1}. `dump' runs for each call, so that its
%% crash fails only that call.
-spec prepare(State :: term()) -> {ok, Dump :: term()} | own.
prepare(State) ->
    case get(?MODULE) of
        #saver{write = delete} -> own;
        #saver{held = [], state = {ok, State}} -> own;
        #saver{held = [{State, Dump} | _]} -> {ok, Dump};
        Saver -> {ok, dump(State, Saver)}
    end.

%% @doc Adds the result of a call to the batch.
-spec hold(State :: term(), Dump :: term()) -> ok.
hold(State, Dump) ->
    #saver{held = Held} = Saver = get(?MODULE),
    update(Saver#saver{held = [{State, Dump} | Held]}).

%% @doc Whether the first call of the batch has waited long enough.
-spec is_batch_due() -> boolean().
is_batch_due() ->
    barrel_p2p_time:now_ms() - (get(?MODULE))#saver.batch_began >= ?BATCH_MS.

%% @doc Saves the held calls, if there are any.
-spec save_batch() -> ok.
save_batch() ->
    ok = finish_early_save(get(?MODULE)),
    save_held(lists:reverse((get(?MODULE))#saver.held)).

%% Runs in the process of the early save, on a copy of the record.
save_early() ->
    #saver{held = Held} = get(?MODULE),
    ok = save_held(lists:reverse(Held)),
    #saver{version = Version, confirmed_at = ConfirmedAt, time = Time} = get(?MODULE),
    {length(Held), Version, ConfirmedAt, Time}.

finish_early_save(#saver{early_save = undefined}) ->
    ok;
finish_early_save(#saver{early_save = Pid, held = Held} = Saver) ->
    Finished = Saver#saver{early_save = undefined},
    ok = update(Finished),
    case barrel_p2p_entity_early_save:finish(Pid) of
        not_begun ->
            ok;
        {ok, {Count, Version, ConfirmedAt, Time}} ->
            {Later, [{State, Dump} | _]} = lists:split(length(Held) - Count, Held),
            Saved = Finished#saver{held = Later, state = {ok, State}, dump = {saved, Dump}},
            update(Saved#saver{version = Version, confirmed_at = ConfirmedAt, time = Time})
    end.

%% A state that is too large fails no earlier call.
save_held([]) ->
    ok;
save_held(Oldest) ->
    #saver{held = Held, write = Write} = Saver = get(?MODULE),
    {State, Dump} = lists:last(Oldest),
    Count = length(Oldest),
    try confirm(write(Dump, Saver#saver{state = {ok, State}, write = once})) of
        Saved ->
            ok = update(Saved#saver{held = lists:sublist(Held, length(Held) - Count), write = Write}),
            notify({saved, Count}, Saver)
    catch
        exit:Exit:Stack when Count > 1 ->
            case barrel_p2p_entity_store:unwrap_exit(Exit) of
                {save_failed, too_large} -> lists:foreach(fun save_held/1, halve(Oldest));
                _ -> erlang:raise(exit, Exit, Stack)
            end
    end.

halve(List) ->
    {First, Second} = lists:split(length(List) div 2, List),
    [First, Second].

%%%===================================================================
%%% The store
%%%===================================================================

%% `dump' runs after each change also with `memory'. At a stop, its crash would lose the state.
save(_State, #saver{write = none} = Saver) ->
    Saver;
save(_State, #saver{write = delete, history = History} = Saver) ->
    Deleted = delete_version(Saver),
    ok = notify({deleted, History}, Saver),
    Deleted#saver{state = none, dump = new, version = undefined};
save(State, #saver{state = {ok, State}} = Saver) ->
    Saver;
save(State, Saver) ->
    write(dump(State, Saver), Saver#saver{state = {ok, State}}).

%% Another node may have created the key.
delete_version(#saver{version = undefined} = Saver) ->
    confirm(Saver);
delete_version(#saver{backend = Backend, key = Key, version = Version} = Saver) ->
    Began = stamp(),
    try barrel_p2p_entity_store:delete(Backend, Key, Version) of
        ok -> Saver#saver{confirmed_at = Began}
    catch
        exit:Cause -> barrel_p2p_entity_store:fail(element(1, Backend), {delete_failed, Cause})
    end.

dump(State, #saver{module = Module}) ->
    case barrel_p2p_callback:exists(Module, dump, 1) of
        true -> barrel_p2p_callback:run(Module, dump, [State]);
        false -> State
    end.

write(Dump, #saver{dump = {saved, Dump}} = Saver) ->
    Saver;
write(Dump, #saver{time = off} = Saver) ->
    write_change(Dump, Saver);
%% A save that fails may have taken effect, so the waker must have the earlier of both times meanwhile.
write(Dump, #saver{module = Module, key = Key, time = Before} = Saver) ->
    case barrel_p2p_entity_wake:guess(Module, Key, Dump) of
        Before ->
            write_change(Dump, Saver);
        Earlier when Earlier < Before ->
            ok = notify({wake_at, Earlier}, Saver),
            write_change(Dump, Saver#saver{time = Earlier});
        Later ->
            Written = write_change(Dump, Saver#saver{time = Later}),
            ok = notify({wake_at, Later}, Saver),
            Written
    end.

write_change(Dump, #saver{backend = memory, history = initial} = Saver) ->
    ok = notify(changed, Saver),
    Saver#saver{dump = {saved, Dump}, history = changed};
write_change(Dump, #saver{backend = memory} = Saver) ->
    Saver#saver{dump = {saved, Dump}};
write_change(Dump, #saver{backend = Backend, dump = {unsaved, Dump}} = Saver) ->
    write_to(barrel_p2p_entity_store:for_initial_state(Backend), Dump, Saver);
write_change(Dump, #saver{backend = Backend} = Saver) ->
    write_to(Backend, Dump, Saver).

write_to(Backend, Dump, #saver{key = Key, version = Version, time = Time, write = Attempts} = Saver) ->
    Began = stamp(),
    Save = fun() -> barrel_p2p_entity_store:save(Backend, Key, Dump, Version, Time, Attempts) end,
    Next = barrel_p2p_entity_trace:span(save, #{}, Save),
    Saver#saver{dump = {saved, Dump}, version = Next, confirmed_at = Began}.

%% A reply is linearizable if the store has had its state at some time since the request arrived.
confirm(#saver{reads = confirmed, requested_at = Arrived, confirmed_at = Last} = Saver) when Arrived > Last ->
    #saver{backend = Backend, key = Key, dump = Dump, version = Version} = Saver,
    Began = stamp(),
    ok = barrel_p2p_entity_store:confirm(Backend, Key, Dump, Version),
    Saver#saver{confirmed_at = Began};
confirm(Saver) ->
    Saver.

notify(Event, #saver{notify = Notify}) ->
    Notify(Event).

update(Saver) ->
    _ = put(?MODULE, Saver),
    ok.
