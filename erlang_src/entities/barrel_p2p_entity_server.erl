%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The process of one entity. It runs the callbacks and the store, for one request of its
%%% partition or one direct call at a time.
%%%
%%% The state of the `gen_server' is that of the callbacks, so that `sys' shows it. The rest is in the
%%% process dictionary, where the partition can read the last state of a process that hangs.
%%%
%%% The partition gets `{barrel_p2p_entity_server, Pid, Event}'.
-module(barrel_p2p_entity_server).
-behaviour(gen_server).

%% By the partition
-export([start_link/4, start_in_store/3, stamp/0, send/2, interrupt/1]).
%% In the caller of the API
-export([begin_request/2, call_directly/2, delete_after_callback/0]).
%% Internal
-export([run/2, load/1, delete/1]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2, handle_continue/2, terminate/2, format_status/1]).

-export_type([command/0, event/0, outcome/0, depth/0, stamp/0, arrival/0, saved/0]).

%% The tag of a reply has the form of `gen'.
-dialyzer(no_improper_lists).

%% The number of entities that wait for a request, each in a call to the next.
-type depth() :: non_neg_integer().
%% Stamps order the events of this node.
-type stamp() :: non_neg_integer().
-type arrival() :: {Caller :: pid(), stamp()}.
%% An encoded dump. `initial': no callback has changed the state since the key was new.
-type saved() :: {initial | changed, binary()} | undefined.
-type caller() :: barrel_p2p_entity_caller:caller().
-type call() :: {depth(), caller(), arrival(), Request :: term()}.
-type outcome() :: {reply, term()} | deferred | abandoned | noreply.
-type command() ::
    %% with `shared', a further call or `save' follows the event `held'
    {call, own | shared, call()}
    | save
    %% close the latch
    | recall
    | {cast, depth(), Arrived :: stamp(), Request :: term()}
    | pause | resume | {stop, Reason :: term()}
    %% the command waits for an empty mailbox, because an entity may send its next step to itself
    | {after_messages, command()}.
-type event() ::
    {started, new | saved}
    %% the start has been in a request to another key of its kind for some time
    | start_waits
    | {done, outcome()}
    %% a call has run, and its state is not saved; the states of the oldest such calls are saved
    | {held, outcome()}
    | {saved, Count :: pos_integer()}
    %% a direct call has returned without a reply
    | {deferred, caller()}
    | {reply, caller(), Reply :: term()}
    | paused
    | recalled
    %% with `memory': a callback has changed a state that was `initial'
    | changed
    %% `initial': an entity has deleted itself because it is new
    | {deleted, initial | changed}
    %% no further callback changes the state
    | {ended, phase(), saved()}.
-type phase() :: starting | waiting | in_request | {in_direct_call, caller()}.
-type result() :: {noreply, term(), barrel_p2p_entity:action()} | {stop, term(), term()}.

-record(entity, {
    name :: barrel_p2p_entity:name(),
    key :: barrel_p2p_entity:key(),
    module :: module(),
    backend :: memory | {module(), term()},
    reads :: confirmed | local,
    partition :: pid(),
    pid :: pid() | undefined,
    %% for direct calls: the slot and the flags of the partition, and the last gate that was found there
    latch :: barrel_p2p_entity_latch:latch() | undefined,
    target :: barrel_p2p_child_call:target(),
    flags :: barrel_p2p_child_context:flags() | undefined,
    gate :: barrel_p2p_child_admission:gate() | undefined,
    %% receives the deferred replies
    alias :: reference() | undefined,
    %% `init' has asked for exit messages
    traps_exits = false :: boolean(),
    phase = starting :: phase(),
    depth = 0 :: depth(),
    %% what follows the running callback
    write = once :: once | repeated | delete,
    %% of the last callback; a command must not cancel it
    timeout = infinity :: timeout(),
    %% `postponed': a callback has run since the timer was started
    shrink = none :: none | planned | postponed,
    %% the last state that was saved, its dump, and the store's version of that
    state = none :: {ok, term()} | none,
    dump = new :: {saved | unsaved, term()} | new,
    history = initial :: initial | changed,
    version :: barrel_p2p_entity_store:version() | undefined,
    %% the states and dumps after the held calls, the last first, and when the first of those began
    held = [] :: [{term(), Dump :: term()}],
    batch_began = 0 :: integer(),
    %% from the second call of a batch on
    early_save :: pid() | undefined,
    %% when the last request arrived, and when the last successful request to the store began
    requested_at = 0 :: stamp(),
    confirmed_at = 0 :: stamp()
}).

%% The name and the key, from `terminate' on.
-define(ENDED, {?MODULE, ended}).
-define(HIBERNATE_MS, 5000).
%% A few requests grow a heap to 12 KiB. Hibernation copies the state, so only a small heap does it early.
-define(SHRINK_MS, 100).
-define(SMALL_HEAP_WORDS, 4096).
-define(START_WAITS_MS, 500).
%% The finished calls of a batch are saved after this time, also while a further one runs.
-define(BATCH_MS, 50).
%% The key serves no request while it empties its mailbox.
-define(MESSAGES_MS, 2000).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Starts the process of a key, and does not wait for it.
-spec start_link(barrel_p2p_entity_spec:spec(), barrel_p2p_entity:key(), saved(), barrel_p2p_entity_latch:latch()) ->
    pid().
start_link(#{name := Name, partitions := Size} = Spec, Key, Saved, Latch) ->
    Target = {{ring, Name, Size}, erlang:phash2(Key, Size)},
    Entity = (new(Spec, Key))#entity{latch = Latch, target = Target, flags = maps:get(flags, Spec, undefined)},
    proc_lib:spawn_link(?MODULE, run, [Entity, Saved]).

%% @doc Starts a linked process that loads a key from the store or removes it, and then exits with `normal'.
-spec start_in_store(load | delete, barrel_p2p_entity_spec:spec(), barrel_p2p_entity:key()) -> pid().
start_in_store(Step, Spec, Key) ->
    proc_lib:spawn_link(?MODULE, Step, [new(Spec, Key)]).

new(#{name := Name, module := Module, backend := Backend, reads := Reads}, Key) ->
    #entity{name = Name, key = Key, module = Module, backend = Backend, reads = Reads, partition = self()}.

%% @doc Returns the stamp for a request that has arrived. One request to the store confirms all that were
%% queued before it.
-spec stamp() -> stamp().
stamp() ->
    erlang:unique_integer([positive, monotonic]).

%% @doc Sends a command. After `pause' the process handles only `resume' and `stop'.
-spec send(pid(), command()) -> ok.
send(Pid, Command) ->
    Pid ! {?MODULE, Command},
    ok.

%% @doc Sends the call of a caller that has taken the latch.
-spec call_directly(pid(), call()) -> ok.
call_directly(Pid, Call) ->
    Pid ! {?MODULE, direct, Call},
    ok.

%% @doc Kills a process. The partition still gets `ended', with the state after the last finished callback.
-spec interrupt(pid()) -> ok.
interrupt(Pid) ->
    ok = report_end(Pid, suspend_and_read(Pid)),
    true = exit(Pid, kill),
    ok.

report_end(Pid, #entity{partition = Partition, phase = Phase} = Entity) ->
    Partition ! {?MODULE, Pid, {ended, Phase, encode(Entity)}},
    case Phase of
        {in_direct_call, Caller} -> barrel_p2p_entity_caller:refer(Caller, Partition);
        _ -> ok
    end;
report_end(_Pid, undefined) ->
    ok.

suspend_and_read(Pid) ->
    try
        true = erlang:suspend_process(Pid),
        {dictionary, Dictionary} = process_info(Pid, dictionary),
        proplists:get_value(?MODULE, Dictionary)
    catch
        error:_HasExited -> undefined
    end.

%% @doc Returns the depth of a request that the caller is about to send, or `self' if the caller is that entity.
-spec begin_request(barrel_p2p_entity:name(), barrel_p2p_entity:key()) -> depth() | self.
begin_request(Name, Key) ->
    case get(?MODULE) of
        undefined ->
            case get(?ENDED) of
                {Name, Key} -> self;
                _ -> 0
            end;
        #entity{} = Entity ->
            ok = watch_start(Name, Entity),
            next_depth(Name, Key, Entity)
    end.

watch_start(Name, #entity{name = Name, phase = starting, partition = Partition}) ->
    _ = erlang:send_after(?START_WAITS_MS, Partition, {?MODULE, self(), start_waits}),
    ok;
watch_start(_Name, #entity{}) ->
    ok.

next_depth(Name, Key, #entity{name = Name, key = Key}) -> self;
next_depth(_Name, _Key, #entity{depth = Depth}) -> Depth + 1.

%% @doc Makes the calling entity remove its state and stop, in place of its next save.
-spec delete_after_callback() -> ok | starts_or_stops.
delete_after_callback() ->
    case get(?MODULE) of
        #entity{phase = Phase} = Entity when Phase =/= starting -> update(Entity#entity{write = delete});
        _ -> starts_or_stops
    end.

%% @private
-spec run(#entity{}, saved()) -> no_return().
run(Entity, Saved) ->
    {ok, State, Action} = init({Entity, Saved}),
    gen_server:enter_loop(?MODULE, [{hibernate_after, ?HIBERNATE_MS}], State, self(), Action).

%% @private
-spec load(#entity{}) -> ok.
load(#entity{backend = Backend, key = Key}) ->
    {_Stored, _Version} = barrel_p2p_entity_store:load(Backend, Key),
    ok.

%% @private
-spec delete(#entity{}) -> ok.
delete(#entity{backend = Backend, key = Key, partition = Partition}) ->
    ok = barrel_p2p_entity_store:delete(Backend, Key),
    Partition ! {?MODULE, self(), {deleted, changed}},
    ok.

%%%===================================================================
%%% gen_server
%%%===================================================================

%% The start also includes `handle_continue' and the messages that `init' has sent to itself. Until
%% then the state may be a placeholder, and is not saved.
-spec init({#entity{}, saved()}) -> {ok, term(), barrel_p2p_entity:action()}.
init({#entity{name = Name, key = Key, module = Module} = New, Saved}) ->
    Entity = New#entity{pid = self()},
    _ = put('$initial_call', {Module, init, 2}),
    %% the crash report of a linked process shows the label
    _ = put('$process_label', {barrel_p2p_entity, barrel_p2p_redact:term(Name), barrel_p2p_redact:term(Key)}),
    ok = update(Entity),
    #entity{dump = Given} = Loaded = load(Saved, Entity),
    {State, Action} =
        case run_callback(init, [Key, Given]) of
            {ok, First} -> {First, infinity};
            {ok, First, Next} = Result -> {First, check_action(init, Next, Result)};
            {stop, Reason} -> exit(Reason);
            Other -> refuse_result(init, Other)
        end,
    %% an exit signal would end the process without its state
    TrapsExits = process_flag(trap_exit, true),
    Initialized = Loaded#entity{alias = alias(), traps_exits = TrapsExits, state = {ok, State}},
    ok = update(set_timeout(Action, Initialized)),
    self() ! {?MODULE, initialized},
    {ok, State, Action}.

load(undefined, #entity{backend = Backend, key = Key} = Entity) ->
    Began = stamp(),
    {Stored, Version} = barrel_p2p_entity_store:load(Backend, Key),
    Entity#entity{dump = Stored, version = Version, confirmed_at = Began};
load({History, Bytes}, Entity) ->
    Entity#entity{dump = {saved, binary_to_term(Bytes)}, history = History}.

%% For callers that have the pid.
-spec handle_call(term(), gen_server:from(), term()) -> result().
handle_call(Request, From, State) ->
    ok = save_batch(),
    ok = update((get(?MODULE))#entity{requested_at = stamp()}),
    case run_call(Request, From, State) of
        {{reply, Reply}, Result} ->
            ok = gen_server:reply(From, Reply),
            Result;
        {deferred, Result} ->
            Result
    end.

-spec handle_cast(term(), term()) -> result().
handle_cast(Request, State) ->
    ok = save_batch(),
    run_and_save(handle_cast, Request, State).

-spec handle_continue(term(), term()) -> result().
handle_continue(Continue, State) ->
    run_and_save(handle_continue, Continue, State).

-spec handle_info(term(), term()) -> result().
handle_info({?MODULE, direct, {_Depth, Caller, _Arrival, _Request} = Call}, State) ->
    case admit_direct_call(get(?MODULE)) of
        {ok, Admitted} ->
            run_direct_call(Call, Admitted, State);
        _Refused ->
            ok = barrel_p2p_entity_caller:refuse(Caller, not_run),
            keep(State)
    end;
handle_info({?MODULE, Request}, State) when element(1, Request) =:= call; element(1, Request) =:= cast ->
    Entity = get(?MODULE),
    case admit(Entity) of
        {ok, Admitted} -> handle_command(Request, Admitted, State);
        %% the partition still has the request
        superseded -> handle_command({stop, shutdown}, Entity, State)
    end;
handle_info({?MODULE, Command}, State) ->
    handle_command(Command, get(?MODULE), State);
handle_info({[_Alias, ?MODULE, From], Reply}, State) ->
    ok = notify({reply, From, Reply}),
    keep(State);
handle_info({timeout, _Timer, {?MODULE, shrink}}, State) ->
    shrink(get(?MODULE), State);
handle_info({'EXIT', _Pid, Reason} = Message, State) ->
    case get(?MODULE) of
        #entity{traps_exits = true} -> handle_message(Message, State);
        _ when Reason =:= normal -> keep(State);
        _ -> stop_after_batch(Reason, State)
    end;
handle_info(Message, State) ->
    handle_message(Message, State).

-spec terminate(term(), term()) -> ok.
terminate(Reason, State) ->
    #entity{name = Name, key = Key, module = Module} = Entity = get(?MODULE),
    ok = report_end(self(), Entity),
    %% the partition may have been killed
    ok = barrel_p2p_entity_latch:remove(Name, Key, self()),
    %% a crash report shows the dictionary, also if `format_status' hides the state
    _ = erase(?MODULE),
    _ = put(?ENDED, {Name, Key}),
    %% these are of a callback that has crashed
    _ = take_replies(),
    case barrel_p2p_callback:exists(Module, terminate, 2) of
        true -> Module:terminate(barrel_p2p_entity_store:unwrap_exit(Reason), choose_last_state(State, Entity));
        false -> ok
    end,
    ok = forward_replies(Entity),
    %% OTP 25.2 never frees an alias with which its process has exited
    _ = unalias(Entity#entity.alias),
    ok.

%% The held calls fail.
choose_last_state(_Unsaved, #entity{held = [_ | _], state = {ok, Saved}}) -> Saved;
choose_last_state(State, #entity{}) -> State.

-spec format_status(Status) -> Status when Status :: #{state | message | reason => term(), log => list()}.
format_status(Status) ->
    {Module, init, 2} = get('$initial_call'),
    Unwrapped = maps:map(fun unwrap_message/2, Status),
    case barrel_p2p_callback:exists(Module, format_status, 1) of
        true -> add_key(approve_changes(Unwrapped, Module:format_status(Unwrapped)));
        false -> add_key(Unwrapped)
    end.

%% The application has decided what a report shows of each item that it has changed. Only a report has
%% a `reason', and only a report passes `barrel_p2p_crash_filter'.
approve_changes(#{reason := _} = Given, Returned) ->
    Approve = fun
        (Item, Value) when Item =:= log; Value =:= map_get(Item, Given) -> Value;
        (_Item, Value) -> approve(Value)
    end,
    maps:map(Approve, Returned);
approve_changes(_Given, Returned) ->
    Returned.

approve(Term) ->
    barrel_p2p_redact:choose(barrel_p2p_redact:approve(Term), Term).

unwrap_message(message, {?MODULE, {call, _Save, {_Depth, _Caller, _Arrival, Request}}}) -> Request;
unwrap_message(message, {?MODULE, direct, {_Depth, _Caller, _Arrival, Request}}) -> Request;
unwrap_message(message, {?MODULE, {cast, _Depth, _Arrived, Request}}) -> Request;
unwrap_message(_Item, Value) -> Value.

%% Reports show the label of a process only from OTP 27 on.
add_key(#{message := Message} = Status) ->
    {Name, Key} = get(?ENDED),
    Status#{message := {{barrel_p2p_entity, Name, approve(barrel_p2p_redact:label(Key))}, Message}};
add_key(Status) ->
    Status.

%%%===================================================================
%%% Commands
%%%===================================================================

%% The admission of the first call of a batch covers the others.
admit(#entity{backend = Backend, held = []} = Entity) ->
    case barrel_p2p_entity_store:admit(Backend) of
        {ok, Backend} -> {ok, Entity};
        {ok, Admitted} -> {ok, Entity#entity{backend = Admitted}};
        superseded -> superseded
    end;
admit(Entity) ->
    {ok, Entity}.

handle_command({call, Save, {Depth, Caller, {Pid, Arrived}, Request}}, Entity, State) ->
    case barrel_p2p_entity_caller:has_given_up(Caller) of
        true ->
            finish_request(abandoned, keep(State));
        false ->
            ok = update(Entity#entity{phase = in_request, depth = Depth, requested_at = Arrived}),
            run_queued_call(Save, Request, make_from(Pid, Caller, Entity), State)
    end;
handle_command(save, _Entity, State) ->
    ok = save_batch(),
    keep(State);
handle_command(recall, #entity{latch = Latch}, State) ->
    ok = barrel_p2p_entity_latch:close(Latch),
    ok = notify(recalled),
    keep(State);
%% No caller would repeat a cast that has run on an old state. If the confirmation fails, the partition still
%% has the cast, and runs it after the next load.
handle_command({cast, Depth, Arrived, Request}, Entity, State) ->
    Confirmed = confirm(Entity#entity{requested_at = Arrived}),
    ok = update(Confirmed#entity{phase = in_request, depth = Depth, write = repeated}),
    finish_request(noreply, run_cast(Request, State));
%% `handle_continue' has run, and may also have sent a message to this process.
handle_command(initialized, _Entity, State) ->
    self() ! {?MODULE, started},
    keep(State);
handle_command(started, #entity{dump = Given} = Entity, State) ->
    ok = update(finish_start(State, Entity#entity{phase = waiting})),
    case Given of
        new -> notify({started, new});
        _ -> notify({started, saved})
    end,
    keep(State);
handle_command({after_messages, Command}, Entity, State) ->
    handle_command({after_messages, Command, barrel_p2p_time:deadline(?MESSAGES_MS)}, Entity, State);
handle_command({after_messages, Command, Deadline} = Postponed, #entity{name = Name, key = Key} = Entity, State) ->
    case {process_info(self(), message_queue_len), barrel_p2p_time:time_left(Deadline)} of
        {{_, 0}, _} ->
            handle_command(Command, Entity, State);
        {_, 0} ->
            barrel_p2p_log:report(warning, "the mailbox of an entity does not become empty, and is lost in its stop", #{
                entities => Name,
                key => Key,
                remedy => <<"send work that must go on with barrel_p2p_entity:cast/3, also to the own key">>
            }),
            handle_command(Command, Entity, State);
        _ ->
            self() ! {?MODULE, Postponed},
            keep(State)
    end;
handle_command(pause, #entity{partition = Partition} = Entity, State) ->
    ok = notify(paused),
    receive
        {?MODULE, Command} -> handle_command(Command, Entity, State);
        {'EXIT', Partition, Reason} -> {stop, Reason, State}
    end;
handle_command(resume, _Entity, State) ->
    keep(State);
%% `sys:replace_state/2' may have changed the state.
handle_command({stop, Reason}, #entity{backend = memory}, State) ->
    stop(Reason, State);
handle_command({stop, Reason}, Entity, State) ->
    ok = forward_replies(Entity),
    {stop, Reason, State}.

%% Another node may write between the confirmation and the save. In the phase `waiting', the partition keeps the cast.
run_cast(Request, State) ->
    try
        handle_cast(Request, State)
    catch
        exit:Exit:Stack ->
            Entity = get(?MODULE),
            case barrel_p2p_entity_store:has_saved_nothing(Entity#entity.backend, Exit) of
                true -> update(Entity#entity{phase = waiting});
                false -> ok
            end,
            erlang:raise(exit, Exit, Stack)
    end.

%% `gen_server:reply/2' sends to the alias, so a deferred reply also follows the save.
make_from(Pid, Caller, #entity{alias = Alias}) ->
    {Pid, [[alias | Alias], ?MODULE, Caller]}.

finish_request(Outcome, Result) ->
    ok = notify({done, Outcome}),
    ok = end_request(),
    Result.

end_request() ->
    update((get(?MODULE))#entity{phase = waiting, depth = 0, write = once}).

keep(State) ->
    {noreply, State, (get(?MODULE))#entity.timeout}.

forward_replies(#entity{partition = Partition}) ->
    lists:foreach(fun(Event) -> Partition ! {?MODULE, self(), Event} end, take_replies()).

take_replies() ->
    receive
        {[_Alias, ?MODULE, From], Reply} -> [{reply, From, Reply} | take_replies()]
    after 0 -> []
    end.

notify(Event) ->
    #entity{partition = Partition, pid = Pid} = get(?MODULE),
    Partition ! {?MODULE, Pid, Event},
    ok.

update(Entity) ->
    _ = put(?MODULE, Entity),
    ok.

%%%===================================================================
%%% Direct calls
%%%===================================================================

%% The call meets the same conditions as one that passes the gate and the partition.
admit_direct_call(#entity{latch = Latch} = Entity) ->
    case barrel_p2p_entity_latch:admits_call(Latch) andalso not awaits_rival(Entity) andalso pass_gate(Entity) of
        {ok, Passed} -> admit(Passed);
        _ -> refused
    end.

awaits_rival(#entity{backend = memory, history = initial, flags = Flags}) ->
    barrel_p2p_child_context:access(Flags) =/= open;
awaits_rival(#entity{}) ->
    false.

pass_gate(#entity{gate = undefined, target = {Set, Index}, partition = Partition} = Entity) ->
    case barrel_p2p_child_admission:find(Set, Index) of
        {ok, Gate} ->
            IsOwn = barrel_p2p_child_admission:child(Gate) =:= Partition,
            case IsOwn andalso barrel_p2p_child_admission:check(Gate) of
                ok -> {ok, Entity#entity{gate = Gate}};
                _ -> refused
            end;
        error ->
            refused
    end;
pass_gate(#entity{gate = Gate} = Entity) ->
    case barrel_p2p_child_admission:check(Gate) of
        ok -> {ok, Entity};
        %% the runner may have replaced it
        _ -> pass_gate(Entity#entity{gate = undefined})
    end.

run_direct_call({Depth, Caller, {Pid, Arrived}, Request}, #entity{latch = Latch} = Entity, State) ->
    case barrel_p2p_entity_caller:has_given_up(Caller) of
        true ->
            finish_direct_call({error, timeout}, Caller, Latch, keep(State));
        false ->
            ok = update(Entity#entity{phase = {in_direct_call, Caller}, depth = Depth, requested_at = Arrived}),
            ok = barrel_p2p_entity_latch:mark_begun(Arrived, Latch),
            {Outcome, Result} = run_call(Request, make_from(Pid, Caller, Entity), State),
            ok = end_request(),
            case Outcome of
                {reply, Reply} -> finish_direct_call({ok, Reply}, Caller, Latch, Result);
                deferred -> defer_direct_call(Caller, Entity, Result)
            end
    end.

%% The latch is free before the reply, so that the next call of this caller finds it so.
finish_direct_call(Answer, Caller, Latch, Result) ->
    ok = barrel_p2p_entity_latch:release(Latch),
    ok = barrel_p2p_entity_caller:reply(Caller, Answer),
    Result.

%% The latch stays taken, so that no move overlooks the open reply.
defer_direct_call(Caller, #entity{partition = Partition}, Result) ->
    ok = notify({deferred, Caller}),
    ok = barrel_p2p_entity_caller:refer(Caller, Partition),
    Result.

%%%===================================================================
%%% Batches
%%%===================================================================

%% The first request of a process has its own save, which a store may treat as that of `init'.
run_queued_call(Save, Request, From, State) ->
    case get(?MODULE) of
        #entity{state = Saved} when Save =:= own; Saved =:= none ->
            {Outcome, Result} = run_call(Request, From, State),
            finish_request(Outcome, Result);
        #entity{held = []} = Entity ->
            ok = update(Entity#entity{batch_began = barrel_p2p_time:now_ms()}),
            run_in_batch(Request, From, State);
        #entity{early_save = undefined, batch_began = Began} = Entity ->
            Ms = barrel_p2p_time:time_left(Began + ?BATCH_MS),
            ok = update(Entity#entity{early_save = barrel_p2p_entity_early_save:start(Ms, fun save_early/0)}),
            run_in_batch(Request, From, State);
        #entity{} ->
            run_in_batch(Request, From, State)
    end.

run_in_batch(Request, From, State) ->
    try
        {_Outcome, Unsaved} = Returned = parse_call_result(run_callback(handle_call, [Request, From, State])),
        {Returned, prepare_save(Unsaved, get(?MODULE))}
    of
        {{Outcome, {noreply, Next, Action}}, {ok, Dump}} ->
            hold(Outcome, Next, Dump, Action);
        {{Outcome, Result}, own} ->
            ok = save_batch(),
            finish_request(Outcome, apply_result(Result))
    catch
        Class:Reason:Stack ->
            ok = save_batch(),
            erlang:raise(Class, Reason, Stack)
    end.

%% `dump' runs for each call, so that its crash fails only that call.
prepare_save({stop, _Reason, _State}, _Entity) -> own;
prepare_save(_Result, #entity{write = delete}) -> own;
prepare_save({noreply, State, _Action}, #entity{held = [], state = {ok, State}}) -> own;
prepare_save({noreply, State, _Action}, #entity{held = [{State, Dump} | _]}) -> {ok, Dump};
prepare_save({noreply, State, _Action}, Entity) -> {ok, dump(State, Entity)}.

hold(Outcome, State, Dump, Action) ->
    #entity{held = Held, batch_began = Began} = Entity = get(?MODULE),
    ok = notify({held, Outcome}),
    ok = update(plan_shrink(Action, set_timeout(Action, Entity#entity{held = [{State, Dump} | Held]}))),
    ok = end_request(),
    case is_continue(Action) orelse barrel_p2p_time:now_ms() - Began >= ?BATCH_MS of
        true -> ok = save_batch();
        false -> ok
    end,
    {noreply, State, Action}.

is_continue({continue, _}) -> true;
is_continue(_Action) -> false.

%% Precedes each callback that is not a call of the batch.
save_batch() ->
    ok = finish_early_save(get(?MODULE)),
    save_held(lists:reverse((get(?MODULE))#entity.held)).

%% Runs in the process of the early save, on a copy of the entity.
save_early() ->
    #entity{held = Held} = get(?MODULE),
    ok = save_held(lists:reverse(Held)),
    #entity{version = Version, confirmed_at = ConfirmedAt} = get(?MODULE),
    {length(Held), Version, ConfirmedAt}.

finish_early_save(#entity{early_save = undefined}) ->
    ok;
finish_early_save(#entity{early_save = Pid, held = Held} = Entity) ->
    Finished = Entity#entity{early_save = undefined},
    ok = update(Finished),
    case barrel_p2p_entity_early_save:finish(Pid) of
        not_begun ->
            ok;
        {ok, {Count, Version, ConfirmedAt}} ->
            {Later, [{State, Dump} | _]} = lists:split(length(Held) - Count, Held),
            Saved = Finished#entity{held = Later, state = {ok, State}, dump = {saved, Dump}},
            update(Saved#entity{version = Version, confirmed_at = ConfirmedAt})
    end.

%% A state that is too large fails no earlier call.
save_held([]) ->
    ok;
save_held(Oldest) ->
    #entity{held = Held, write = Write} = Entity = get(?MODULE),
    {State, Dump} = lists:last(Oldest),
    Count = length(Oldest),
    try confirm(write(Dump, Entity#entity{state = {ok, State}, write = once})) of
        Saved ->
            ok = update(Saved#entity{held = lists:sublist(Held, length(Held) - Count), write = Write}),
            notify({saved, Count})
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

stop_after_batch(Reason, State) ->
    ok = save_batch(),
    {stop, Reason, State}.

%%%===================================================================
%%% Callbacks
%%%===================================================================

handle_message(Message, State) ->
    ok = save_batch(),
    #entity{name = Name, key = Key, module = Module} = get(?MODULE),
    case barrel_p2p_callback:exists(Module, handle_info, 2) of
        true ->
            run_and_save(handle_info, Message, State);
        false ->
            barrel_p2p_log:report(warning, "an entity has dropped a message", #{
                entities => Name,
                key => Key,
                message => barrel_p2p_redact:to_text(Message),
                remedy => <<"export handle_info/2">>
            }),
            {noreply, State, infinity}
    end.

run_call(Request, From, State) ->
    {Outcome, Result} = parse_call_result(run_callback(handle_call, [Request, From, State])),
    {Outcome, apply_result(Result)}.

parse_call_result({reply, Reply, State}) ->
    {{reply, Reply}, {noreply, State, infinity}};
parse_call_result({reply, Reply, State, Action} = Result) ->
    {{reply, Reply}, {noreply, State, check_action(handle_call, Action, Result)}};
parse_call_result({stop, Reason, Reply, State}) ->
    {{reply, Reply}, {stop, Reason, State}};
parse_call_result(Result) ->
    {deferred, parse_result(handle_call, Result)}.

run_and_save(Callback, Message, State) ->
    apply_result(parse_result(Callback, run_callback(Callback, [Message, State]))).

run_callback(Callback, Arguments) ->
    try
        apply((get(?MODULE))#entity.module, Callback, Arguments)
    catch
        throw:Result -> Result
    end.

parse_result(_Callback, {noreply, State}) ->
    {noreply, State, infinity};
parse_result(Callback, {noreply, State, Action} = Result) ->
    {noreply, State, check_action(Callback, Action, Result)};
parse_result(_Callback, {stop, _Reason, _State} = Result) ->
    Result;
parse_result(Callback, Result) ->
    refuse_result(Callback, Result).

apply_result({noreply, State, Action}) -> continue(State, Action);
apply_result({stop, Reason, State}) -> stop(Reason, State).

continue(State, Action) ->
    case get(?MODULE) of
        #entity{write = delete} ->
            stop({shutdown, deleted}, State);
        Entity ->
            Saved = confirm(save(State, Entity)),
            ok = update(plan_shrink(Action, set_timeout(Action, Saved))),
            {noreply, State, Action}
    end.

plan_shrink(infinity, #entity{shrink = none} = Entity) ->
    _ = erlang:start_timer(?SHRINK_MS, self(), {?MODULE, shrink}),
    Entity#entity{shrink = planned};
plan_shrink(infinity, #entity{shrink = planned} = Entity) ->
    Entity#entity{shrink = postponed};
plan_shrink(_Action, Entity) ->
    Entity.

%% A busy entity would grow its heap again at once.
shrink(#entity{shrink = postponed, timeout = Timeout} = Entity, State) ->
    ok = update(plan_shrink(Timeout, Entity#entity{shrink = none})),
    keep(State);
shrink(#entity{timeout = Timeout} = Entity, State) ->
    ok = update(Entity#entity{shrink = none}),
    case {Timeout, process_info(self(), total_heap_size)} of
        {infinity, {_, Words}} when Words =< ?SMALL_HEAP_WORDS -> {noreply, State, hibernate};
        _ -> keep(State)
    end.

stop(Reason, State) ->
    Saved = confirm(save(State, get(?MODULE))),
    ok = update(Saved),
    ok = forward_replies(Saved),
    {stop, Reason, State}.

check_action(_Callback, Action, _Result) when Action =:= infinity; Action =:= hibernate -> Action;
check_action(_Callback, Ms, _Result) when is_integer(Ms), Ms >= 0, Ms < 1 bsl 32 -> Ms;
check_action(_Callback, {continue, _} = Action, _Result) -> Action;
check_action(Callback, _Action, Result) -> refuse_result(Callback, Result).

-spec refuse_result(Callback :: atom(), Result :: term()) -> no_return().
refuse_result(Callback, Result) ->
    exit({bad_return_value, {(get(?MODULE))#entity.module, Callback}, Result}).

set_timeout(Timeout, #entity{timeout = Timeout} = Entity) -> Entity;
set_timeout(Ms, Entity) when is_integer(Ms) -> Entity#entity{timeout = Ms};
set_timeout(_Action, Entity) -> Entity#entity{timeout = infinity}.

%%%===================================================================
%%% The state
%%%===================================================================

%% A store gets the result of `init' with the first request, which spares a new key one write.
finish_start(State, #entity{backend = memory} = Entity) ->
    Entity#entity{state = {ok, State}, dump = {saved, dump(State, Entity)}};
finish_start(State, #entity{dump = new} = Entity) ->
    Entity#entity{state = none, dump = {unsaved, dump(State, Entity)}};
finish_start(State, #entity{state = {ok, State}} = Entity) ->
    note_conversion(dump(State, Entity), Entity#entity{state = none});
finish_start(State, Entity) ->
    Dump = dump(State, Entity),
    write(Dump, note_conversion(Dump, Entity#entity{state = {ok, State}})).

note_conversion(Dump, #entity{dump = {saved, Dump}} = Entity) -> Entity;
note_conversion(Dump, Entity) -> Entity#entity{dump = {unsaved, Dump}}.

%% `dump' runs after each change also with `memory'. At a stop, its crash would lose the state.
save(_State, #entity{phase = starting} = Entity) ->
    Entity;
save(_State, #entity{write = delete, history = History} = Entity) ->
    Deleted = delete_version(Entity),
    ok = notify({deleted, History}),
    Deleted#entity{state = none, dump = new, version = undefined};
save(State, #entity{state = {ok, State}} = Entity) ->
    Entity;
save(State, Entity) ->
    write(dump(State, Entity), Entity#entity{state = {ok, State}}).

%% Another node may have created the key.
delete_version(#entity{version = undefined} = Entity) ->
    confirm(Entity);
delete_version(#entity{backend = Backend, key = Key, version = Version} = Entity) ->
    Began = stamp(),
    try barrel_p2p_entity_store:delete(Backend, Key, Version) of
        ok -> Entity#entity{confirmed_at = Began}
    catch
        exit:Cause -> barrel_p2p_entity_store:fail(element(1, Backend), {delete_failed, Cause})
    end.

dump(State, #entity{module = Module}) ->
    case barrel_p2p_callback:exists(Module, dump, 1) of
        true -> run_callback(dump, [State]);
        false -> State
    end.

write(Dump, #entity{dump = {saved, Dump}} = Entity) ->
    Entity;
write(Dump, #entity{backend = memory, history = initial} = Entity) ->
    ok = notify(changed),
    Entity#entity{dump = {saved, Dump}, history = changed};
write(Dump, #entity{backend = memory} = Entity) ->
    Entity#entity{dump = {saved, Dump}};
write(Dump, #entity{backend = Backend, dump = {unsaved, Dump}} = Entity) ->
    write_to(barrel_p2p_entity_store:for_initial_state(Backend), Dump, Entity);
write(Dump, #entity{backend = Backend} = Entity) ->
    write_to(Backend, Dump, Entity).

write_to(Backend, Dump, #entity{key = Key, version = Version, write = Attempts} = Entity) ->
    Began = stamp(),
    Next = barrel_p2p_entity_store:save(Backend, Key, Dump, Version, Attempts),
    Entity#entity{dump = {saved, Dump}, version = Next, confirmed_at = Began}.

%% A reply is linearizable if the store has had its state at some time since the request arrived.
confirm(#entity{reads = confirmed, requested_at = Arrived, confirmed_at = Last} = Entity) when Arrived > Last ->
    #entity{backend = Backend, key = Key, dump = Dump, version = Version} = Entity,
    Began = stamp(),
    ok = barrel_p2p_entity_store:confirm(Backend, Key, Dump, Version),
    Entity#entity{confirmed_at = Began};
confirm(Entity) ->
    Entity.

encode(#entity{backend = memory, dump = {saved, Dump}, history = History}) -> {History, term_to_binary(Dump)};
encode(#entity{}) -> undefined.
