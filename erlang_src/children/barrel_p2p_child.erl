%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc One run of a child: its start, the proof that it works, its gate, its stop, and what becomes
%%% of its state. Runs in {@link barrel_p2p_child_runner}, which passes on unknown messages.
%%%
%%% <pre>
%%%   starting --> working --> stopping
%%% </pre>
%%%
%%% A <em>cooperative</em> child passes its requests to further processes, so only the child knows when
%%% it works and when it can stop. Its gate stays open until then. It gets `{barrel_p2p_child, Message}':
%%% <ul>
%%% <li>`{probe, {Runner, Tag}}': it sends `{Tag, ok}' when it works.</li>
%%% <li>`serve': its gate opens, or its move is called off.</li>
%%% <li>`access_changed': {@link barrel_p2p_child_context:access/1} has a new value.</li>
%%% <li>`{finish, voluntary | await_calls | at_once, {Runner, Tag}}': it sends `{Tag, ok}' when it has ended its work,
%%% and begins no further request.</li>
%%% </ul>
-module(barrel_p2p_child).

%% API
-export([start/3, pid/1, phase/1, is_stateful/1, is_open/1, status/1, memory/1]).
-export([serve/1, notify_access/1, close/2, drop_taken_state/1, handle_info/2, handle_exit/2, force_stop/2, kill/1]).

-export_type([child/0]).

-record(move, {
    %% the process of `prepare_move'
    preparer :: pid() | undefined,
    closing :: barrel_p2p_child_closing:closing() | preparing | prepared,
    %% the gate that has closed last
    closed :: barrel_p2p_child_admission:gate()
}).

-record(child, {
    pid :: pid(),
    phase = starting :: starting | working | stopping,
    context :: barrel_p2p_child_context:context(),
    spec :: barrel_p2p_child_options:spec(),
    kind :: barrel_p2p_child_probe:kind() | cooperative,
    traps_exits = true :: boolean(),
    %% the state that the child was given; `dropped' when it works and has read it
    given :: barrel_p2p_child_kept_state:kept() | dropped,
    %% the current gate, and the earlier ones that have unanswered calls
    gates :: [barrel_p2p_child_admission:gate(), ...],
    has_served = false :: boolean(),
    %% the tag of the unanswered probe
    probe :: reference() | undefined,
    probes_twice = false :: boolean(),
    %% the workers of a supervisor that have taken over, and how they have ended in its stop
    takers = [] :: [pid()],
    taker_exits = [] :: [Reason :: term()],
    %% the atoms are for a cooperative child, before and after it was sent `finish'
    move :: #move{} | queued | finishing | undefined,
    timer :: reference() | undefined
}).

-opaque child() :: #child{}.

%% A child that is no OTP process works when it has lived this long.
-define(WORKS_MS, 500).
%% In a voluntary move, the time beyond `shutdown' for a child that has yet to hand its state over.
%% It cannot return from `terminate', and its callers wait, so there must be a limit.
-define(HAND_OVER_MS, 60000).
-define(POLL_MS, 5).

%%%===================================================================
%%% Starting
%%%===================================================================

%% @doc Calls the start function, and blocks until it returns.
-spec start(barrel_p2p_child_context:context(), barrel_p2p_child_options:spec(), barrel_p2p_child_admission:lease()) ->
    {ok, child()} | ignore | {error, term()}.
start(#{set := Set, slot := {_, Index} = Slot, flags := Flags} = Context, Spec, Lease) ->
    lists:foreach(fun(Flag) -> barrel_p2p_child_context:clear(Flag, Flags) end, [taken, answered, closing]),
    ok = barrel_p2p_child_admission:remove(Set, Index, self()),
    ok = barrel_p2p_child_kept_state:reset_writer(Slot),
    Given = barrel_p2p_child_kept_state:find(Slot),
    ok = barrel_p2p_child_context:publish(Context#{given => Given}),
    case call_start(Set, Index, Spec) of
        {ok, Pid} ->
            true = link(Pid),
            Child = #child{
                pid = Pid,
                context = Context,
                spec = Spec,
                kind = classify(Pid, Spec),
                given = Given,
                gates = [barrel_p2p_child_admission:new({Set, Index}, Pid, Flags, Lease)]
            },
            {ok, await_work(Child)};
        NoChild ->
            ok = barrel_p2p_child_kept_state:restore(self()),
            NoChild
    end.

call_start(Set, Index, #{start := {Module, Function, Given}}) ->
    Arguments =
        case Set of
            {singleton, _} -> Given;
            _ -> Given ++ [Index]
        end,
    try apply(Module, Function, Arguments) of
        {ok, Pid} when is_pid(Pid) -> {ok, Pid};
        {ok, Pid, _Info} when is_pid(Pid) -> {ok, Pid};
        ignore -> ignore;
        {error, _} = Error -> Error;
        Other -> {error, Other}
    catch
        error:Reason:Stack -> {error, {'EXIT', {Reason, Stack}}};
        _:Reason -> {error, {'EXIT', Reason}}
    end.

classify(_Pid, #{cooperative := true}) -> cooperative;
classify(Pid, _Spec) -> barrel_p2p_child_probe:classify(Pid).

await_work(#child{kind = cooperative, pid = Pid} = Child) ->
    Tag = make_ref(),
    Pid ! {?MODULE, {probe, {self(), Tag}}},
    Child#child{probe = Tag};
await_work(#child{kind = other} = Child) ->
    start_timer(?WORKS_MS, works, Child);
await_work(#child{kind = server, given = undefined, spec = #{start_timeout := infinity}} = Child) ->
    start_timer(?WORKS_MS, silent, send_probe(Child));
%% `handle_continue' may send the message in which the child loads its state, which then follows the first probe.
await_work(#child{kind = server, given = {_, _}} = Child) ->
    send_probe(Child#child{probes_twice = true});
await_work(Child) ->
    send_probe(Child).

send_probe(#child{kind = other} = Child) ->
    Child;
send_probe(#child{kind = Kind, pid = Pid, phase = starting, given = {_, _}} = Child) ->
    Child#child{probe = barrel_p2p_child_probe:send(Kind, Pid, given)};
send_probe(#child{kind = Kind, pid = Pid} = Child) ->
    Child#child{probe = barrel_p2p_child_probe:send(Kind, Pid, none)}.

handle_answer(_Answer, #child{probes_twice = true} = Child) ->
    send_probe(Child#child{probes_twice = false});
handle_answer(Answer, #child{phase = starting} = Child) ->
    handle_answer(Answer, mark_working(Child));
handle_answer(Takers, #child{kind = supervisor} = Child) ->
    Child#child{probe = undefined, takers = Takers};
handle_answer(_Answer, #child{kind = cooperative} = Child) ->
    Child#child{probe = undefined};
handle_answer(_Answer, Child) ->
    Child#child{probe = undefined, kind = server}.

mark_working(#child{context = Context} = Child) ->
    ok = barrel_p2p_child_context:publish(Context),
    check_trap_exit(Child#child{phase = working}).

%% @doc Drops the state that a child was given, if it works and has read it.
-spec drop_taken_state(child()) -> child().
drop_taken_state(#child{phase = working, given = {_, _} = Given} = Child) ->
    case has_taken(Child) of
        true ->
            ok = barrel_p2p_child_kept_state:remove(slot(Child), Given),
            Child#child{given = dropped};
        false ->
            Child
    end;
drop_taken_state(Child) ->
    Child.

%%%===================================================================
%%% Reading
%%%===================================================================

%% @doc Returns the process.
-spec pid(child()) -> pid().
pid(#child{pid = Pid}) -> Pid.

%% @doc Returns the phase.
-spec phase(child()) -> starting | working | stopping.
phase(#child{phase = Phase}) -> Phase.

%% @doc Whether the child has a state. One that has called `take_over/0' may have read only its fence.
-spec is_stateful(child()) -> boolean() | unknown.
is_stateful(#child{given = undefined, traps_exits = TrapsExits} = Child) ->
    case {barrel_p2p_child_kept_state:find(slot(Child)), has_taken(Child) andalso TrapsExits} of
        {{_, _}, _} -> true;
        {undefined, true} -> unknown;
        {undefined, false} -> false
    end;
is_stateful(#child{}) ->
    true.

%% @doc Whether the gate admits all calls.
-spec is_open(child()) -> boolean().
is_open(#child{gates = [Gate | _]}) ->
    barrel_p2p_child_admission:is_open(Gate).

%% @doc Returns the status for the runner's report. `quiet': only the permission to stop is missing.
-spec status(child()) -> starting | working | preparing | quiet.
status(#child{phase = starting}) ->
    starting;
status(#child{move = undefined}) ->
    working;
status(#child{kind = cooperative}) ->
    quiet;
status(#child{move = #move{closing = Closing}}) when Closing =:= preparing; Closing =:= prepared ->
    preparing;
status(#child{move = #move{closing = Closing}}) ->
    case barrel_p2p_child_closing:was_quiet(Closing) of
        true -> quiet;
        false -> working
    end.

%% @doc Returns the bytes of the child's heap and of the binaries that it refers to.
-spec memory(child()) -> non_neg_integer().
memory(#child{pid = Pid}) ->
    Counted = [heap_size, old_heap_size, bin_vheap_size, bin_old_vheap_size],
    Info = read_info(Pid, garbage_collection_info, []),
    Words = lists:sum([Size || {Key, Size} <- Info, lists:member(Key, Counted)]),
    Words * erlang:system_info(wordsize).

%%%===================================================================
%%% The gate
%%%===================================================================

%% @doc Opens the gate of a working child, and calls off a move.
-spec serve(child()) -> child().
serve(#child{phase = working, move = undefined, has_served = true} = Child) ->
    Child;
serve(#child{phase = working, kind = cooperative, pid = Pid} = Child) ->
    Pid ! {?MODULE, serve},
    open_gate(end_move(Child));
serve(#child{phase = working} = Child) ->
    open_gate(end_move(Child));
serve(Child) ->
    Child.

%% @doc Notifies a cooperative child that its access has changed.
-spec notify_access(child()) -> ok.
notify_access(#child{kind = cooperative, pid = Pid}) ->
    Pid ! {?MODULE, access_changed},
    ok;
notify_access(#child{}) ->
    ok.

%% @doc Advances a voluntary stop. With `stop', the child gets its exit signal as soon as it is quiet.
-spec close(stop | wait, child()) -> child().
close(_Goal, #child{phase = Phase} = Child) when Phase =/= working ->
    Child;
close(Goal, #child{kind = cooperative} = Child) ->
    close_cooperative(Goal, Child);
close(Goal, #child{move = undefined} = Child) ->
    close(Goal, prepare_move(Child));
close(_Goal, #child{move = #move{closing = preparing}} = Child) ->
    Child;
close(Goal, #child{move = #move{closing = prepared} = Move} = Child) ->
    Closing = barrel_p2p_child_closing:new(barrel_p2p_time:now_ms(), shutdown_ms(Child), rand:uniform()),
    close(Goal, close_gate(Child#child{move = Move#move{closing = Closing}}));
close(Goal, #child{move = #move{closing = Before, closed = Gate} = Move} = Child) ->
    Unanswered = barrel_p2p_child_admission:count(Gate),
    Facts = #{is_read => has_read(Unanswered, Child), unanswered => Unanswered, may_stop => Goal =:= stop},
    {Action, Closing} = barrel_p2p_child_closing:poll(barrel_p2p_time:now_ms(), Facts, Before),
    Polled = Child#child{move = Move#move{closing = Closing}},
    case Action of
        {wait, Ms} -> start_timer(Ms, poll, Polled);
        open -> close(Goal, open_gate(Polled));
        close -> close(Goal, close_gate(Polled));
        stop -> stop_unless_passed(Unanswered, Polled)
    end.

close_cooperative(wait, #child{move = queued} = Child) ->
    Child;
close_cooperative(wait, Child) ->
    (serve(Child))#child{move = queued};
close_cooperative(stop, #child{move = finishing, probe = undefined, gates = [Gate | _]} = Child) ->
    ok = barrel_p2p_child_admission:shut(Gate),
    begin_stop(Child);
close_cooperative(stop, #child{move = finishing} = Child) ->
    Child;
close_cooperative(stop, Child) ->
    request_finish(voluntary, Child).

request_finish(Kind, #child{pid = Pid} = Child) ->
    Tag = make_ref(),
    Pid ! {?MODULE, {finish, Kind, {self(), Tag}}},
    Child#child{move = finishing, probe = Tag}.

prepare_move(#child{spec = #{prepare_move := Prepare}, pid = Pid, gates = [Gate | _]} = Child) ->
    Runner = self(),
    Preparer = proc_lib:spawn_link(fun() ->
        _ = Prepare(Pid),
        Runner ! {?MODULE, prepared, self()},
        timer:sleep(infinity)
    end),
    Child#child{move = #move{preparer = Preparer, closing = preparing, closed = Gate}};
prepare_move(#child{gates = [Gate | _]} = Child) ->
    Child#child{move = #move{closing = prepared, closed = Gate}}.

end_move(#child{move = #move{preparer = Preparer}} = Child) when is_pid(Preparer) ->
    true = exit(Preparer, kill),
    Child#child{move = undefined};
end_move(Child) ->
    Child#child{move = undefined}.

has_read(Unanswered, #child{kind = other, pid = Pid}) ->
    Unanswered =:= 0 orelse read_info(Pid, message_queue_len, 0) =:= 0;
has_read(_Unanswered, #child{probe = Probe}) ->
    Probe =:= undefined.

open_gate(#child{gates = [Current | _] = Gates, context = #{flags := Flags}} = Child) ->
    ok = barrel_p2p_child_context:clear(closing, Flags),
    Open = barrel_p2p_child_admission:open(Current),
    Child#child{gates = [Open | lists:filter(fun has_calls/1, Gates)], has_served = true}.

close_gate(#child{gates = [Gate | _], move = Move, context = #{flags := Flags}} = Child) ->
    ok = barrel_p2p_child_context:set(closing, Flags),
    ok = barrel_p2p_child_admission:close(Gate),
    send_probe(Child#child{move = Move#move{closed = Gate}}).

has_calls(Gate) ->
    barrel_p2p_child_admission:count(Gate) > 0.

%%%===================================================================
%%% Stopping
%%%===================================================================

%% A call may have passed the closing gate since the calls were counted.
stop_unless_passed(Counted, #child{gates = [Gate | _]} = Child) ->
    ok = barrel_p2p_child_admission:shut(Gate),
    case barrel_p2p_child_admission:count(Gate) > Counted of
        true -> start_timer(1, poll, Child);
        false -> begin_stop(Child)
    end.

begin_stop(Child) ->
    start_timer(shutdown_ms(Child), overdue, send_exit(Child#child{phase = stopping})).

send_exit(#child{pid = Pid, spec = #{shutdown := Shutdown}} = Child) ->
    ok = barrel_p2p_child_kept_state:reset_writer(slot(Child)),
    Takers = lists:filter(fun erlang:is_process_alive/1, Child#child.takers),
    lists:foreach(fun(Taker) -> erlang:monitor(process, Taker, [{tag, taker_down}]) end, Takers),
    Checked = check_trap_exit(Child#child{takers = Takers, taker_exits = []}),
    case Shutdown of
        brutal_kill -> send_kill(Child);
        _ -> exit(Pid, shutdown)
    end,
    Checked.

%% The lease of a singleton is released after the exit, so none of its workers may remain.
send_kill(#child{pid = Pid, context = #{set := {singleton, _}}}) ->
    barrel_p2p_child_processes:kill(Pid);
send_kill(#child{pid = Pid}) ->
    true = exit(Pid, kill),
    ok.

%% @doc Handles a probe, a timer or the process of `prepare_move', and ignores other messages.
-spec handle_info(term(), child()) -> child().
handle_info({Tag, Answer}, #child{probe = Tag} = Child) when is_reference(Tag) ->
    handle_answer(Answer, Child);
%% A server without a state may stay in `handle_continue' for good, as one that polls does.
handle_info({timeout, Timer, silent}, #child{phase = starting, timer = Timer} = Child) ->
    case is_stateful(check_trap_exit(Child)) of
        false -> mark_working(Child#child{kind = other});
        _ -> Child
    end;
handle_info({taker_down, _Monitor, process, Pid, Reason}, #child{takers = Takers, taker_exits = Exits} = Child) ->
    Child#child{takers = lists:delete(Pid, Takers), taker_exits = [Reason | Exits]};
handle_info({timeout, Timer, works}, #child{phase = starting, timer = Timer} = Child) ->
    mark_working(Child);
handle_info({barrel_p2p_child_context, works}, #child{phase = starting} = Child) ->
    mark_working(Child);
handle_info({timeout, Timer, overdue}, #child{timer = Timer} = Child) ->
    case is_stateful(Child) =:= false orelse barrel_p2p_child_kept_state:is_handed_over(slot(Child)) of
        true -> start_timer(0, kill, Child);
        false -> start_timer(?HAND_OVER_MS, kill, Child)
    end;
handle_info({timeout, Timer, kill}, #child{timer = Timer} = Child) ->
    ok = send_kill(Child),
    Child;
handle_info({?MODULE, prepared, Pid}, #child{move = #move{preparer = Pid} = Move} = Child) ->
    Child#child{move = Move#move{closing = prepared}};
handle_info({'EXIT', Pid, _}, #child{move = #move{preparer = Pid, closing = preparing} = Move} = Child) ->
    Child#child{move = Move#move{closing = prepared}};
handle_info(_Message, Child) ->
    Child.

%% @doc Stops the child, and blocks. With `await_calls' the admitted calls first have `shutdown' to
%% end. The child then has `shutdown' to exit.
-spec force_stop(await_calls | at_once, child()) -> ok.
force_stop(_Calls, #child{phase = stopping} = Child) ->
    handle_exit(await_exit(shutdown_ms(Child), Child), Child);
force_stop(Calls, #child{kind = cooperative, phase = working, gates = [Gate | _]} = Child) ->
    ok = barrel_p2p_child_context:set(closing, map_get(flags, Child#child.context)),
    ok = await_finish(request_finish(Calls, Child)),
    ok = barrel_p2p_child_admission:shut(Gate),
    force_stop(Calls, send_exit(Child#child{phase = stopping}));
force_stop(Calls, #child{gates = [Gate | _] = Gates, context = #{flags := Flags}} = Child) ->
    ok = barrel_p2p_child_context:set(closing, Flags),
    Deadline =
        case Calls of
            await_calls -> barrel_p2p_time:deadline(shutdown_ms(Child));
            at_once -> barrel_p2p_time:now_ms()
        end,
    %% children that stop together must be able to finish their calls to each other
    ok = barrel_p2p_child_admission:close(Gate),
    ok = await_calls(Gates, Deadline),
    ok = barrel_p2p_child_admission:shut(Gate),
    ok = await_calls(Gates, Deadline),
    case send_exit(Child) of
        #child{phase = working} = Working -> force_stop(Calls, Working#child{phase = stopping});
        Starting -> stop_starting(Starting)
    end.

%% The child may finish its start, and answer calls to its pid, before it reads the exit signal.
stop_starting(#child{kind = Kind, probe = Tag} = Child) ->
    Reason = await_exit(shutdown_ms(Child), Child),
    HasWorked =
        receive
            {Tag, _Reply} -> true;
            {barrel_p2p_child_context, works} -> true
        after 0 -> Kind =:= other andalso Reason =:= shutdown
        end,
    case HasWorked andalso has_taken(Child) andalso barrel_p2p_child_kept_state:is_handed_over(slot(Child)) of
        true -> handle_exit(Reason, mark_working(Child));
        false -> handle_exit(Reason, Child)
    end.

await_finish(#child{pid = Pid, probe = Tag} = Child) ->
    Monitor = erlang:monitor(process, Pid),
    receive
        {Tag, ok} -> ok;
        {'DOWN', Monitor, process, _, _} -> ok
    after shutdown_ms(Child) -> ok
    end.

await_calls(Gates, Deadline) ->
    case lists:any(fun has_calls/1, Gates) andalso barrel_p2p_time:time_left(Deadline) =/= 0 of
        true ->
            timer:sleep(?POLL_MS),
            await_calls(Gates, Deadline);
        false ->
            ok
    end.

%% The child may have removed its link. If it is dead, the new link reports `noproc' after the real reason.
await_exit(Timeout, #child{pid = Pid} = Child) ->
    true = link(Pid),
    receive
        {'EXIT', Pid, Reason} -> Reason
    after Timeout ->
        ok = send_kill(Child),
        await_exit(infinity, Child)
    end.

%% @doc Stops a child whose state is not wanted, and blocks for at most `shutdown'.
-spec kill(child()) -> ok.
kill(#child{gates = [Gate | _]} = Child) ->
    ok = barrel_p2p_child_admission:shut(Gate),
    _ = await_exit(shutdown_ms(Child), send_exit(end_move(Child))),
    barrel_p2p_child_context:remove(self()).

%% @doc Decides which state is kept after the exit of the child, and reports a loss.
-spec handle_exit(Reason :: term(), child()) -> ok.
handle_exit(Reason, #child{gates = [Gate | _]} = Child) ->
    ok = barrel_p2p_child_admission:shut(Gate),
    settle_state(find_reason(Reason, Child), end_move(Child)).

%% A supervisor exits in good order also after it has killed a worker.
find_reason(shutdown, #child{phase = stopping, takers = [Pid | _]} = Child) ->
    receive
        {taker_down, _, process, Pid, _} = Down -> find_reason(shutdown, handle_info(Down, Child))
    after ?WORKS_MS -> shutdown
    end;
find_reason(shutdown, #child{phase = stopping, taker_exits = Exits}) ->
    case lists:dropwhile(fun barrel_p2p_child_options:is_normal_exit/1, Exits) of
        [Abnormal | _] -> Abnormal;
        [] -> shutdown
    end;
find_reason(Reason, _Child) ->
    Reason.

settle_state(_Reason, #child{phase = starting}) ->
    barrel_p2p_child_kept_state:restore(self());
settle_state(Reason, #child{given = {_, _} = Given} = Child) ->
    case {has_taken(Child), barrel_p2p_child_kept_state:find(slot(Child))} of
        {true, _} ->
            ok = barrel_p2p_child_kept_state:remove(slot(Child), Given),
            settle_state(Reason, Child#child{given = dropped});
        {false, Given} ->
            ok;
        {false, _Replaced} ->
            record_loss(not_taken, Child)
    end;
settle_state(Reason, #child{phase = Phase} = Child) ->
    IsKept = barrel_p2p_child_kept_state:find(slot(Child)) =/= undefined,
    IsSafe = is_stateful(Child) =:= false orelse barrel_p2p_child_kept_state:is_handed_over(slot(Child)),
    case classify_exit(Reason, Child) of
        killed when IsSafe -> warn("a child did not stop in time and was killed", <<"raise shutdown">>, Child);
        killed -> record_loss(killed, Child);
        _ when IsSafe -> ok;
        crashed when Phase =:= stopping -> record_loss(crashed, Child);
        _ when IsKept -> ok;
        _ when Child#child.given =:= undefined -> ok;
        crashed -> record_loss(crashed, Child);
        %% a supervisor that gives up exits with `shutdown'
        clean when Child#child.kind =:= supervisor, Phase =:= working -> record_loss(crashed, Child);
        clean when Phase =:= stopping, not Child#child.traps_exits -> record_loss(no_trap_exit, Child);
        clean -> warn("a child got a state, and has handed none over", <<"call hand_over/1 in terminate">>, Child)
    end.

classify_exit(killed, #child{phase = stopping, spec = #{shutdown := brutal_kill}}) ->
    clean;
classify_exit(killed, #child{phase = stopping}) ->
    killed;
classify_exit(Reason, _Child) ->
    case barrel_p2p_child_options:is_normal_exit(Reason) of
        true -> clean;
        false -> crashed
    end.

record_loss(Cause, #child{context = #{set := Set, slot := {_, Index}}}) ->
    barrel_p2p_child_losses:record(Set, Index, Cause).

warn(What, Remedy, #child{context = #{set := Set, slot := {_, Index}}}) ->
    barrel_p2p_log:report(warning, What, #{child => barrel_p2p_child_slots:describe(Set, Index), remedy => Remedy}).

%%%===================================================================
%%% Helpers
%%%===================================================================

slot(#child{context = #{slot := Slot}}) -> Slot.

has_taken(#child{context = #{flags := Flags}}) -> barrel_p2p_child_context:is_set(taken, Flags).

shutdown_ms(#child{spec = Spec}) -> barrel_p2p_child_options:shutdown_ms(Spec).

check_trap_exit(#child{pid = Pid, traps_exits = Before} = Child) ->
    Child#child{traps_exits = read_info(Pid, trap_exit, Before)}.

read_info(Pid, Item, Default) ->
    case node(Pid) =:= node() andalso process_info(Pid, Item) of
        {Item, Value} -> Value;
        _ -> Default
    end.

start_timer(Ms, Message, #child{timer = Timer} = Child) when is_reference(Timer) ->
    _ = erlang:cancel_timer(Timer),
    start_timer(Ms, Message, Child#child{timer = undefined});
start_timer(infinity, _Message, Child) ->
    Child;
start_timer(Ms, Message, Child) ->
    Child#child{timer = erlang:start_timer(Ms, self(), Message)}.
