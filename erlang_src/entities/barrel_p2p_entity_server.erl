%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The process of one entity. It runs the callbacks, for one request of its partition or one direct
%%% call at a time, and passes their states to {@link barrel_p2p_entity_saver}.
%%%
%%% The state of the `gen_server' is that of the callbacks, so that `sys' shows it. The rest is in the
%%% process dictionary, where the partition can read the phase of a process that hangs.
%%%
%%% The partition gets `{barrel_p2p_entity_server, Pid, Event}'.
-module(barrel_p2p_entity_server).
-behaviour(gen_server).

%% By the partition
-export([start_link/3, start_in_store/4, send/2, interrupt/1]).
%% In the caller of the API
-export([begin_request/2, call_directly/2, delete_after_callback/0]).
%% Internal
-export([run/3, load/2, delete/4, notify/1]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2, handle_continue/2, terminate/2, format_status/1]).

-export_type([command/0, event/0, outcome/0, depth/0, arrival/0, start/0]).

%% The tag of a reply has the form of `gen'.
-dialyzer(no_improper_lists).

%% The number of entities that wait for a request, each in a call to the next.
-type depth() :: non_neg_integer().
-type stamp() :: barrel_p2p_entity_saver:stamp().
-type callers() :: barrel_p2p_entity_trace:callers().
-type arrival() :: {callers(), stamp()}.
-type saved() :: barrel_p2p_entity_saver:saved().
-type caller() :: barrel_p2p_entity_caller:caller().
-type call() :: {depth(), caller(), arrival(), Request :: term()}.
%% `init' runs `if_saved' only for a key that has a state, and `if_due' only if its wake may be due.
-type start() :: #{
    saved := saved(),
    latch := barrel_p2p_entity_latch:latch(),
    callers := callers(),
    condition := always | if_saved | if_due
}.
-type outcome() :: {reply, term()} | deferred | abandoned | noreply.
-type command() ::
    %% with `shared', a further call or `save' follows the event `held'
    {call, own | shared, call()}
    | save
    %% close the latch
    | recall
    | {cast, depth(), arrival(), Request :: term()}
    | {wake, depth(), arrival(), if_due | now}
    | pause | resume | {stop, Reason :: term()}
    %% the command waits for an empty mailbox, because an entity may send its next step to itself
    | {after_messages, command()}.
-type event() ::
    {started, new | saved}
    %% the condition of the start does not hold, and the process exits
    | skipped
    %% the start has been in a request to another key of its kind for some time
    | start_waits
    | {done, outcome()}
    %% a call has run, and its state is not saved
    | {held, outcome()}
    %% a direct call has returned without a reply
    | {deferred, caller()}
    | {reply, caller(), Reply :: term()}
    | paused
    | recalled
    | barrel_p2p_entity_saver:event()
    %% no further callback changes the state
    | {ended, phase(), saved()}.
-type phase() :: starting | waiting | in_request | {in_direct_call, caller()}.
-type result() :: {noreply, term(), barrel_p2p_entity:action()} | {stop, term(), term()}.

-record(entity, {
    name :: barrel_p2p_entity:name(),
    key :: barrel_p2p_entity:key(),
    module :: module(),
    partition :: pid(),
    pid :: pid() | undefined,
    %% for direct calls: the slot and the flags of the partition, and the last gate that was found there
    latch :: barrel_p2p_entity_latch:latch(),
    target :: barrel_p2p_child_call:target(),
    flags :: barrel_p2p_child_context:flags() | undefined,
    gate :: barrel_p2p_child_admission:gate() | undefined,
    %% receives the deferred replies
    alias :: reference() | undefined,
    %% `init' has asked for exit messages
    traps_exits = false :: boolean(),
    phase = starting :: phase(),
    depth = 0 :: depth(),
    %% of the last callback; a command must not cancel it
    timeout = infinity :: timeout(),
    %% `postponed': a callback has run since the timer was started
    shrink = none :: none | planned | postponed
}).

%% The name and the key, from `terminate' on.
-define(ENDED, {?MODULE, ended}).
-define(HIBERNATE_MS, 5000).
%% A few requests grow a heap to 12 KiB. Hibernation copies the state, so only a small heap does it early.
-define(SHRINK_MS, 100).
-define(SMALL_HEAP_WORDS, 4096).
-define(START_WAITS_MS, 500).
%% The key serves no request while it empties its mailbox.
-define(MESSAGES_MS, 2000).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Starts the process of a key, and does not wait for it.
-spec start_link(barrel_p2p_entity_spec:spec(), barrel_p2p_entity:key(), start()) -> pid().
start_link(#{name := Name, module := Module, partitions := Size} = Spec, Key, #{latch := Latch} = Start) ->
    Entity = #entity{
        name = Name,
        key = Key,
        module = Module,
        partition = self(),
        latch = Latch,
        target = {{ring, Name, Size}, erlang:phash2(Key, Size)},
        flags = maps:get(flags, Spec, undefined)
    },
    Options = (maps:with([module, backend, reads, wakes], Spec))#{key => Key, notify => fun ?MODULE:notify/1},
    proc_lib:spawn_link(?MODULE, run, [Entity, Options, Start]).

%% @doc Starts a linked process that loads a key from the store or removes it, and then exits with `normal'.
-spec start_in_store(load | delete, barrel_p2p_entity_spec:spec(), barrel_p2p_entity:key(), callers()) -> pid().
start_in_store(load, #{backend := Backend}, Key, _Callers) ->
    proc_lib:spawn_link(?MODULE, load, [Backend, Key]);
start_in_store(delete, #{backend := Backend}, Key, Callers) ->
    proc_lib:spawn_link(?MODULE, delete, [Backend, Key, Callers, self()]).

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

report_end(Pid, Dictionary) ->
    case proplists:get_value(?MODULE, Dictionary) of
        #entity{partition = Partition, phase = Phase} ->
            Partition ! {?MODULE, Pid, {ended, Phase, barrel_p2p_entity_saver:encode(Dictionary)}},
            maybe_refer_caller(Phase, Partition);
        undefined ->
            ok
    end.

maybe_refer_caller({in_direct_call, Caller}, Partition) -> barrel_p2p_entity_caller:refer(Caller, Partition);
maybe_refer_caller(_Phase, _Partition) -> ok.

suspend_and_read(Pid) ->
    try
        ok = barrel_p2p_child_processes:suspend(Pid, [barrel_p2p_entity_saver, barrel_p2p_entity_caller]),
        {dictionary, Dictionary} = process_info(Pid, dictionary),
        Dictionary
    catch
        error:_HasExited -> []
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
        #entity{phase = Phase} when Phase =/= starting -> barrel_p2p_entity_saver:delete_next();
        _ -> starts_or_stops
    end.

%% @private
-spec run(#entity{}, barrel_p2p_entity_saver:options(), start()) -> no_return().
run(Entity, Options, Start) ->
    {ok, State, Action} = init({Entity, Options, Start}),
    gen_server:enter_loop(?MODULE, [{hibernate_after, ?HIBERNATE_MS}], State, self(), Action).

%% @private
-spec load(barrel_p2p_entity_adapter:backend(), barrel_p2p_entity:key()) -> ok.
load(Backend, Key) ->
    {_Stored, _Version} = barrel_p2p_entity_store:load(Backend, Key),
    ok.

%% @private
-spec delete(barrel_p2p_entity_adapter:backend(), barrel_p2p_entity:key(), callers(), Partition :: pid()) -> ok.
delete(Backend, Key, Callers, Partition) ->
    ok = barrel_p2p_entity_trace:set_callers(Callers),
    ok = barrel_p2p_entity_store:delete(Backend, Key),
    Partition ! {?MODULE, self(), {deleted, changed}},
    ok.

%% @private
-spec notify(event()) -> ok.
notify(Event) ->
    #entity{partition = Partition, pid = Pid} = get(?MODULE),
    Partition ! {?MODULE, Pid, Event},
    ok.

%%%===================================================================
%%% gen_server
%%%===================================================================

%% The start also includes `handle_continue' and the messages that `init' has sent to itself. Until
%% then the state may be a placeholder, and is not saved.
-spec init({#entity{}, barrel_p2p_entity_saver:options(), start()}) -> {ok, term(), barrel_p2p_entity:action()}.
init({#entity{name = Name, key = Key, module = Module} = New, Options, Start}) ->
    #{saved := Saved, callers := Callers, condition := Condition} = Start,
    Entity = New#entity{pid = self()},
    _ = put('$initial_call', {Module, init, 2}),
    ok = barrel_p2p_entity_trace:set_subject(Name, Key),
    ok = barrel_p2p_entity_trace:set_callers(Callers),
    ok = update(Entity),
    Given = barrel_p2p_entity_saver:load(Options, Saved),
    ok = check_condition(Condition, Given),
    {State, Action} =
        case run_callback(init, [Key, Given]) of
            {ok, First} -> {First, infinity};
            {ok, First, Next} = Result -> {First, check_action(init, Next, Result)};
            {stop, Reason} -> exit(Reason);
            Other -> refuse_result(init, Other)
        end,
    %% an exit signal would end the process without its state
    TrapsExits = process_flag(trap_exit, true),
    ok = update(set_timeout(Action, Entity#entity{alias = alias(), traps_exits = TrapsExits})),
    ok = barrel_p2p_entity_saver:note_init(State),
    self() ! {?MODULE, initialized},
    {ok, State, Action}.

check_condition(always, _Given) ->
    ok;
check_condition(if_saved, {saved, _}) ->
    ok;
check_condition(_Condition, _Given) ->
    case barrel_p2p_entity_wake:is_due(barrel_p2p_entity_wake:to_time(barrel_p2p_entity_saver:read_time())) of
        true ->
            ok;
        false ->
            ok = barrel_p2p_entity_saver:save_time(),
            ok = notify(skipped),
            exit(normal)
    end.

%% For callers that have the pid.
-spec handle_call(term(), gen_server:from(), term()) -> result().
handle_call(Request, From, State) ->
    ok = barrel_p2p_entity_saver:save_batch(),
    ok = barrel_p2p_entity_saver:begin_call(barrel_p2p_entity_saver:stamp()),
    case run_call(Request, From, State) of
        {{reply, Reply}, Result} ->
            ok = gen_server:reply(From, Reply),
            Result;
        {deferred, Result} ->
            Result
    end.

-spec handle_cast(term(), term()) -> result().
handle_cast(Request, State) ->
    ok = barrel_p2p_entity_saver:save_batch(),
    run_and_save(handle_cast, Request, State).

-spec handle_continue(term(), term()) -> result().
handle_continue(Continue, State) ->
    run_and_save(handle_continue, Continue, State).

-spec handle_info(term(), term()) -> result().
handle_info({?MODULE, direct, {_Depth, Caller, _Arrival, _Request} = Call}, State) ->
    case admit_direct_call(get(?MODULE)) of
        {ok, Admitted} ->
            run_direct_call(Call, Admitted, State);
        refused ->
            ok = barrel_p2p_entity_caller:refuse(Caller, not_run),
            keep(State)
    end;
handle_info({?MODULE, Request}, State) when
    element(1, Request) =:= call; element(1, Request) =:= cast; element(1, Request) =:= wake
->
    Entity = get(?MODULE),
    case barrel_p2p_entity_saver:admit() of
        ok -> handle_command(Request, Entity, State);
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
    ok = report_end(self(), get()),
    %% the partition may have been killed
    ok = barrel_p2p_entity_latch:remove(Name, Key, self()),
    %% a crash report shows the dictionary, also if `format_status' hides the state
    _ = erase(?MODULE),
    Last = barrel_p2p_entity_saver:close(State),
    _ = put(?ENDED, {Name, Key}),
    %% these are of a callback that has crashed
    _ = take_replies(),
    case barrel_p2p_callback:exists(Module, terminate, 2) of
        true -> Module:terminate(barrel_p2p_entity_store:unwrap_exit(Reason), Last);
        false -> ok
    end,
    ok = forward_replies(Entity),
    %% OTP 25.2 never frees an alias with which its process has exited
    _ = unalias(Entity#entity.alias),
    ok.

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
unwrap_message(message, {?MODULE, {cast, _Depth, _Arrival, Request}}) -> Request;
unwrap_message(message, {?MODULE, {wake, _Depth, _Arrival, _When}}) -> wake;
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

handle_command({call, Save, {Depth, Caller, {[Pid | _] = Callers, Arrived}, Request}}, Entity, State) ->
    case barrel_p2p_entity_caller:has_given_up(Caller) of
        true ->
            finish_request(abandoned, keep(State));
        false ->
            ok = update(Entity#entity{phase = in_request, depth = Depth}),
            ok = barrel_p2p_entity_trace:set_callers(Callers),
            ok = barrel_p2p_entity_saver:begin_call(Arrived),
            run_queued_call(Save, Request, make_from(Pid, Caller, Entity), State)
    end;
handle_command(save, _Entity, State) ->
    ok = barrel_p2p_entity_saver:save_batch(),
    keep(State);
handle_command(recall, #entity{latch = Latch}, State) ->
    ok = barrel_p2p_entity_latch:close(Latch),
    ok = notify(recalled),
    keep(State);
%% If the confirmation fails, the partition still has the cast, and runs it after the next load.
handle_command({cast, Depth, {Callers, Arrived}, Request}, Entity, State) ->
    ok = barrel_p2p_entity_trace:set_callers(Callers),
    ok = barrel_p2p_entity_saver:begin_cast(Arrived),
    ok = update(Entity#entity{phase = in_request, depth = Depth}),
    finish_request(noreply, run_cast(Request, State));
handle_command({wake, Depth, {Callers, Arrived}, When}, Entity, State) ->
    ok = barrel_p2p_entity_trace:set_callers(Callers),
    ok = barrel_p2p_entity_saver:begin_wake(Arrived),
    ok = update(Entity#entity{phase = in_request, depth = Depth}),
    {Reply, Result} = run_wake(barrel_p2p_entity_saver:read_time(), When, State),
    finish_request({reply, Reply}, Result);
%% `handle_continue' has run, and may also have sent a message to this process.
handle_command(initialized, _Entity, State) ->
    self() ! {?MODULE, started},
    keep(State);
handle_command(started, Entity, State) ->
    Given = barrel_p2p_entity_saver:finish_start(State),
    ok = update(Entity#entity{phase = waiting}),
    ok = notify({started, Given}),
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
%% `sys:replace_state/2' may have changed a state in `memory'.
handle_command({stop, Reason}, Entity, State) ->
    case barrel_p2p_entity_saver:is_in_memory() of
        true ->
            stop(Reason, State);
        false ->
            ok = forward_replies(Entity),
            {stop, Reason, State}
    end.

%% Another node may write between the confirmation and the save. In the phase `waiting', the partition keeps the cast.
run_cast(Request, State) ->
    try
        handle_cast(Request, State)
    catch
        exit:Exit:Stack ->
            case barrel_p2p_entity_saver:has_saved_nothing(Exit) of
                true -> update((get(?MODULE))#entity{phase = waiting});
                false -> ok
            end,
            erlang:raise(exit, Exit, Stack)
    end.

run_wake({ok, Time}, When, State) ->
    Now = barrel_p2p_clock:now(millisecond),
    case Time =< Now orelse (When =:= now andalso Time =/= never) of
        true ->
            Result = apply_result(parse_result(handle_wake, run_callback(handle_wake, [State]))),
            {{woken, Time, max(0, Now - Time)}, Result};
        false ->
            ok = barrel_p2p_entity_saver:save_time(),
            {not_due, keep(State)}
    end;
run_wake({error, Reason}, _When, State) ->
    {{failed, {wake_at_failed, Reason}}, keep(State)}.

%% `gen_server:reply/2' sends to the alias, so a deferred reply also follows the save.
make_from(Pid, Caller, #entity{alias = Alias}) ->
    {Pid, [[alias | Alias], ?MODULE, Caller]}.

finish_request(Outcome, Result) ->
    ok = notify({done, Outcome}),
    ok = end_request(),
    Result.

end_request() ->
    ok = barrel_p2p_entity_saver:end_request(),
    update((get(?MODULE))#entity{phase = waiting, depth = 0}).

keep(State) ->
    {noreply, State, (get(?MODULE))#entity.timeout}.

forward_replies(#entity{partition = Partition}) ->
    lists:foreach(fun(Event) -> Partition ! {?MODULE, self(), Event} end, take_replies()).

take_replies() ->
    receive
        {[_Alias, ?MODULE, From], Reply} -> [{reply, From, Reply} | take_replies()]
    after 0 -> []
    end.

update(Entity) ->
    _ = put(?MODULE, Entity),
    ok.

%%%===================================================================
%%% Direct calls
%%%===================================================================

%% The call meets the same conditions as one that passes the gate and the partition.
admit_direct_call(#entity{latch = Latch} = Entity) ->
    case barrel_p2p_entity_latch:admits_call(Latch) andalso not awaits_rival(Entity) andalso pass_gate(Entity) of
        {ok, Passed} -> admit_to_store(Passed);
        _ -> refused
    end.

admit_to_store(Entity) ->
    case barrel_p2p_entity_saver:admit() of
        ok -> {ok, Entity};
        superseded -> refused
    end.

awaits_rival(#entity{flags = Flags}) ->
    barrel_p2p_entity_saver:is_initial_in_memory() andalso barrel_p2p_child_context:access(Flags) =/= open.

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

run_direct_call({Depth, Caller, {[Pid | _] = Callers, Arrived}, Request}, #entity{latch = Latch} = Entity, State) ->
    case barrel_p2p_entity_caller:has_given_up(Caller) of
        true ->
            finish_direct_call({error, timeout}, Caller, Latch, keep(State));
        false ->
            ok = update(Entity#entity{phase = {in_direct_call, Caller}, depth = Depth}),
            ok = barrel_p2p_entity_trace:set_callers(Callers),
            ok = barrel_p2p_entity_saver:begin_call(Arrived),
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

run_queued_call(Save, Request, From, State) ->
    case Save =:= shared andalso barrel_p2p_entity_saver:join_batch() =:= shared of
        true ->
            run_in_batch(Request, From, State);
        false ->
            {Outcome, Result} = run_call(Request, From, State),
            finish_request(Outcome, Result)
    end.

run_in_batch(Request, From, State) ->
    try
        {_Outcome, Unsaved} = Returned = parse_call_result(run_callback(handle_call, [Request, From, State])),
        {Returned, prepare_save(Unsaved)}
    of
        {{Outcome, {noreply, Next, Action}}, {ok, Dump}} ->
            hold(Outcome, Next, Dump, Action);
        {{Outcome, Result}, own} ->
            ok = barrel_p2p_entity_saver:save_batch(),
            finish_request(Outcome, apply_result(Result))
    catch
        Class:Reason:Stack ->
            ok = barrel_p2p_entity_saver:save_batch(),
            erlang:raise(Class, Reason, Stack)
    end.

prepare_save({stop, _Reason, _State}) -> own;
prepare_save({noreply, State, _Action}) -> barrel_p2p_entity_saver:prepare(State).

hold(Outcome, State, Dump, Action) ->
    ok = notify({held, Outcome}),
    ok = barrel_p2p_entity_saver:hold(State, Dump),
    ok = set_action(Action),
    ok = end_request(),
    case is_continue(Action) orelse barrel_p2p_entity_saver:is_batch_due() of
        true -> ok = barrel_p2p_entity_saver:save_batch();
        false -> ok
    end,
    {noreply, State, Action}.

is_continue({continue, _}) -> true;
is_continue(_Action) -> false.

stop_after_batch(Reason, State) ->
    ok = barrel_p2p_entity_saver:save_batch(),
    {stop, Reason, State}.

%%%===================================================================
%%% Callbacks
%%%===================================================================

handle_message(Message, State) ->
    ok = barrel_p2p_entity_saver:save_batch(),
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
    #entity{module = Module} = get(?MODULE),
    Run = fun() -> barrel_p2p_callback:run(Module, Callback, Arguments) end,
    barrel_p2p_entity_trace:span(callback, #{callback => Callback}, Run).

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
    case barrel_p2p_entity_saver:is_deleting() of
        true ->
            stop({shutdown, deleted}, State);
        false ->
            ok = barrel_p2p_entity_saver:commit(State),
            ok = set_action(Action),
            {noreply, State, Action}
    end.

set_action(Action) ->
    update(plan_shrink(Action, set_timeout(Action, get(?MODULE)))).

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
    ok = barrel_p2p_entity_saver:commit(State),
    ok = forward_replies(get(?MODULE)),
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
