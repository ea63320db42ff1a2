%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The *output* process of a channel. It drives {@link barrel_p2p_dist_sleep} and
%%% {@link barrel_p2p_dist_idle}, and leaves the packets to its controller.
%%%
%%% The setting `dist_controller' chooses between a driver port ({@link barrel_p2p_dist_port}) and
%%% processes ({@link barrel_p2p_dist_proc}), which implement the callbacks of this module. Either
%%% sends this process `{word, Code, N}' for each word that it reads.
%%%
%%% The process is linked to the owner of the channel, and traps no exits. Its exit reason is the
%%% `nodedown_reason': `connection_closed', `idle' or `net_kernel_terminated'. It has priority `high'.
%%% At normal priority the busiest sender would refill the ERTS queue between two of its time slices,
%%% and other senders would starve.
-module(barrel_p2p_dist_output).

%% API
-export([start/1, handshake_complete/3]).
%% Process entry points
-export([init/3, await_message/1]).

-export_type([outcome/1]).

-type stream() :: barrel_p2p_nif:stream().
%% `queued': a packet may have gone to the backlog. `ended': the last packet of the stream is delivered.
-type outcome(Controller) :: {ok | queued | {ended, finished | failed}, Controller}.

%% Returns what ERTS knows as the controller. Until `read_from/2' the owner reads the stream.
-callback open(stream()) -> pid() | port().
-callback start(pid() | port(), stream(), erlang:dist_handle()) -> Controller :: term().
-callback handle_message(Message :: term(), Controller) -> outcome(Controller).
%% Packets that were written to a backlog move along.
-callback write_to(stream(), Controller) -> Controller.
-callback read_from(stream(), Controller) -> Controller.
%% While it is `held', the controller leaves the packets in ERTS.
-callback set_fetching(held | open, Controller) -> Controller.
%% Fetches the last packets from ERTS.
-callback flush(Controller :: term()) -> ok.
%% Returns the argument of `stats/1', which any process may call.
-callback stats_source(Controller :: term()) -> Source :: term().
-callback stats(Source :: term()) -> barrel_p2p_dist_ctrl:stats() | closed.

%% What a channel has while it is not awake.
-record(sleep, {
    sleeper :: barrel_p2p_dist_wake:sleeper(),
    %% the monitor of barrel_p2p_dist_watch, which also identifies this sleep
    watch :: reference(),
    closer :: pid(),
    losses = #{} :: barrel_p2p_dist_global:losses(),
    attempt = none :: none | {dialling, pid()} | {offered, stream()}
}).

-record(state, {
    owner :: pid(),
    module :: module(),
    controller :: term(),
    row :: barrel_p2p_dist_ctrl:row(),
    machine :: barrel_p2p_dist_sleep:machine(),
    sleep :: #sleep{} | undefined,
    idle :: barrel_p2p_dist_idle:state(),
    %% the next check whether the channel may sleep
    timer :: reference() | undefined,
    %% when the channel got its stream, in monotonic milliseconds
    attached_at :: integer(),
    %% net_kernel has terminated, and the channel ends as soon as it is awake
    is_ending = false :: boolean()
}).

%% The pause before another RESUME. The peer's own one usually arrives meanwhile.
-define(REDIAL_MS, 20).
%% How long the last wake may take. A terminating net_kernel waits slightly longer.
-define(LAST_WAKE_MS, 450).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Starts the output process of a stream, linked to the calling owner.
-spec start(stream()) -> {Output :: pid(), Controller :: pid() | port()}.
start(Stream) ->
    Output = spawn_opt(?MODULE, init, [self(), controller_module(), Stream], [link, {priority, high}]),
    receive
        {Output, opened, Controller} -> ok
    end,
    case barrel_p2p_nif:dist_owner(Stream, output, Output) of
        ok -> {Output, Controller};
        {error, closed} -> exit(connection_closed)
    end.

controller_module() ->
    case barrel_p2p_config:get(dist_controller) =:= port andalso barrel_p2p_native:has_driver() of
        true -> barrel_p2p_dist_port;
        false -> barrel_p2p_dist_proc
    end.

%% @doc Starts the flow of data after the handshake. Returns when the output process is ready.
-spec handshake_complete(Output :: pid(), node(), erlang:dist_handle()) -> ok.
handshake_complete(Output, Node, DHandle) ->
    Output ! {handshake_complete, Node, DHandle},
    receive
        {Output, started} -> drop_signals()
    end.

%% A signal in the owner's mailbox would keep the memory of the first stream.
drop_signals() ->
    receive
        {barrel_p2p, _Stream, _Signal} -> drop_signals()
    after 0 -> ok
    end.

%%%===================================================================
%%% The process
%%%===================================================================

%% @private
%% The end of the stream is not handled until the handshake is over, because an exit would kill the
%% owner. On a simultaneous connect that must read a final `nok'. The peer may also have completed
%% the handshake first, sent its messages and closed.
-spec init(Owner :: pid(), module(), stream()) -> no_return().
init(Owner, Module, Stream) ->
    Opened = Module:open(Stream),
    Owner ! {self(), opened, Opened},
    receive
        {handshake_complete, Node, DHandle} -> ok
    end,
    Controller = Module:start(Opened, Stream, DHandle),
    Row = barrel_p2p_dist_ctrl:new_row(Node, Stream, {Module, Module:stats_source(Controller)}),
    ok = barrel_p2p_dist_ctrl:publish(Row),
    State = #state{
        owner = Owner,
        module = Module,
        controller = Module:read_from(Stream, Controller),
        row = Row,
        machine = barrel_p2p_dist_sleep:new(side(Node)),
        idle = barrel_p2p_dist_idle:new(Node, Stream, DHandle),
        attached_at = barrel_p2p_time:now_ms()
    },
    Owner ! {self(), started},
    %% The channel of a client never sleeps.
    case Row of
        #{peer := #{client := true}} -> loop(State);
        #{peer := #{client := false}} -> loop(schedule_check(0, State))
    end.

side(Node) when node() < Node -> smaller;
side(_Node) -> greater.

loop(#state{is_ending = true, sleep = undefined, module = Module, controller = Controller}) ->
    ok = Module:flush(Controller),
    exit(net_kernel_terminated);
loop(#state{row = #{state := asleep}, owner = Owner} = State) ->
    %% Frees the closed stream, which these idle processes would otherwise keep.
    _ = erlang:garbage_collect(Owner),
    erlang:hibernate(?MODULE, await_message, [State]);
loop(State) ->
    await_message(State).

%% @private
-spec await_message(#state{}) -> no_return().
await_message(State) ->
    receive
        Message -> loop(handle_message(Message, State))
    end.

handle_message({word, Code, N}, State) ->
    handle_word(barrel_p2p_dist_word:name(Code), N, State);
handle_message({timeout, Timer, check}, #state{timer = Timer, sleep = undefined} = State) ->
    case try_sleep(State) of
        {ok, Prepared} -> step({silent, new_ticket(State)}, Prepared);
        {wait, Ms} -> schedule_check(Ms, State)
    end;
handle_message({timeout, _Timer, check}, State) ->
    State;
handle_message(needed, State) ->
    step(needed, State);
handle_message({needed, _Ms, _Cause}, #state{sleep = undefined} = State) ->
    State;
handle_message({needed, Ms, Cause}, #state{sleep = #sleep{watch = Watch}} = State) ->
    _ = erlang:send_after(Ms, self(), {dial_limit, Watch, Cause}),
    step(needed, State);
handle_message({dial_limit, Watch, Cause}, #state{sleep = Sleep} = State) ->
    case Sleep of
        #sleep{watch = Watch, attempt = {dialling, _}} -> step({dial_failed, Cause}, State);
        _LinkedOrLater -> State
    end;
handle_message({'DOWN', Watch, process, _, _}, #state{sleep = #sleep{watch = Watch}} = State) ->
    step(needed, State);
handle_message({lost, _Node}, #state{sleep = undefined} = State) ->
    State;
handle_message({lost, Node}, #state{sleep = Sleep} = State) ->
    Losses = barrel_p2p_dist_global:add_loss(Node, barrel_p2p_time:now_ms(), Sleep#sleep.losses),
    step(needed, State#state{sleep = Sleep#sleep{losses = Losses}});
handle_message({request, Word, Ticket, Stream, Lost}, State) ->
    case Word =:= gone orelse is_split(Lost, State) of
        true -> step({abort, Ticket, Stream}, State);
        false -> step({resume, Ticket, Stream}, State)
    end;
handle_message({gone, _Ticket} = Gone, State) ->
    step(Gone, State);
handle_message({dialled, Pid, Result}, #state{sleep = #sleep{attempt = {dialling, Pid}}} = State) ->
    case Result of
        {ok, Stream} -> step({dialled, Stream}, State);
        {error, Failure} -> step({dial_failed, Failure}, State)
    end;
handle_message({dialled, _Withdrawn, _Result}, State) ->
    State;
handle_message({answer, Stream, Answer}, #state{sleep = #sleep{attempt = {offered, Stream}}} = State) ->
    step({answer, Answer}, State);
handle_message({answer, _Withdrawn, _Answer}, State) ->
    State;
handle_message({barrel_p2p, withdrawn, Code}, State) ->
    step({withdrawn, Code}, State);
handle_message({idle, Event}, State) ->
    handle_idle_event(Event, State);
handle_message(net_kernel_terminated, State) ->
    _ = erlang:send_after(?LAST_WAKE_MS, self(), last_wake_timeout),
    step(needed, State#state{is_ending = true});
handle_message(last_wake_timeout, #state{row = #{node := Node}} = State) ->
    case backlog_bytes(State) of
        0 -> ok;
        Bytes -> ok = barrel_p2p_dist_wake:report_failure(Node, {stopped, Bytes})
    end,
    exit(net_kernel_terminated);
handle_message(Message, #state{module = Module, controller = Controller} = State) ->
    {Outcome, Next} = Module:handle_message(Message, Controller),
    handle_outcome(Outcome, State#state{controller = Next}).

handle_outcome(ok, State) ->
    State;
handle_outcome(queued, State) ->
    wake_for_backlog(State);
handle_outcome({ended, How}, #state{idle = Idle} = State) ->
    case How =:= finished andalso barrel_p2p_dist_idle:is_committed(Idle) of
        true ->
            ok = barrel_p2p_dist_idle:report_loss(Idle),
            exit(idle);
        false ->
            step({stream_ended, How}, State)
    end.

handle_word(sleep, Ticket, #state{sleep = undefined} = State) ->
    case try_sleep(State) of
        {ok, Prepared} -> step({sleep, Ticket, willing}, Prepared);
        {wait, _Ms} -> step({sleep, Ticket, unwilling}, State)
    end;
handle_word(sleep, Ticket, State) ->
    step({sleep, Ticket, willing}, State);
handle_word(Word, Ticket, State) when Word =:= agreed; Word =:= declined; Word =:= asleep ->
    step({Word, Ticket}, State);
handle_word(Word, N, State) ->
    handle_idle_event({word, Word, N}, State).

%% The words of an idle close take the way of other packets, so they wake a sleeping channel.
handle_idle_event(Event, #state{module = Module, controller = Controller, idle = Idle} = State) ->
    Held = Module:set_fetching(held, Controller),
    #{counts := Counts} = stats(State),
    Next = barrel_p2p_dist_idle:handle_event(Event, Counts, Idle),
    Fetching =
        case barrel_p2p_dist_idle:is_committed(Next) of
            true -> Held;
            false -> Module:set_fetching(open, Held)
        end,
    wake_for_backlog(State#state{idle = Next, controller = Fetching}).

stats(#state{row = #{stats := {Module, Source}}}) ->
    case Module:stats(Source) of
        #{} = Stats -> Stats;
        closed -> barrel_p2p_dist_ctrl:await_exit_signal()
    end.

%%%===================================================================
%%% Events of the machine
%%%===================================================================

try_sleep(#state{row = #{node := Node, stream := Stream}} = State) ->
    case check_rule(State) of
        {ok, Sleeper} -> begin_sleep(Sleeper, barrel_p2p_dist_closer:start(Sleeper, side(Node), Stream), State);
        {wait, _Ms} = Wait -> Wait
    end.

check_rule(#state{row = #{node := Node, stream := Stream}, idle = Idle} = State) ->
    SilentMs = silent_ms(State),
    case barrel_p2p_dist_idle:is_committed(Idle) of
        true -> {wait, barrel_p2p_dist_sleep_rule:retry_ms(SilentMs)};
        false -> barrel_p2p_dist_sleep_rule:check(Node, Stream, SilentMs)
    end.

silent_ms(#state{attached_at = AttachedAt} = State) ->
    #{silent_ms := SilentMs} = stats(State),
    min(SilentMs, barrel_p2p_time:now_ms() - AttachedAt).

schedule_check(Ms, State) ->
    State#state{timer = barrel_p2p_routine:start_timer(Ms, check)}.

%% The two nodes take their tickets from different halves, so none repeats between two starts.
new_ticket(#state{row = #{node := Node}}) ->
    Number = erlang:unique_integer([monotonic, positive]) rem (1 bsl 31),
    case side(Node) of
        smaller -> Number;
        greater -> Number + (1 bsl 31)
    end.

begin_sleep(_Sleeper, {error, system_limit}, State) ->
    {wait, barrel_p2p_dist_sleep_rule:retry_ms(silent_ms(State))};
begin_sleep(#{node := Node} = Sleeper, {ok, Closer}, #state{row = Row} = State) ->
    %% The watch must not find all channels awake after this report.
    ok = barrel_p2p_dist_ctrl:publish(barrel_p2p_dist_ctrl:set_state(falling_asleep, Row)),
    Watch = barrel_p2p_dist_watch:watch(Node),
    {ok, State#state{sleep = #sleep{sleeper = Sleeper, watch = Watch, closer = Closer}}}.

wake_for_backlog(State) ->
    case backlog_bytes(State) of
        0 -> State;
        _Bytes -> step(needed, State)
    end.

backlog_bytes(#state{sleep = undefined}) ->
    0;
backlog_bytes(#state{sleep = #sleep{sleeper = Sleeper}}) ->
    barrel_p2p_dist_wake:backlog_bytes(Sleeper).

is_split(_Lost, #state{sleep = undefined}) ->
    false;
is_split(Lost, #state{sleep = #sleep{losses = Losses}}) ->
    barrel_p2p_dist_global:is_split(Lost, Losses, [node() | nodes()], barrel_p2p_time:now_ms()).

step(Event, #state{machine = Machine} = State) ->
    {Effects, Next} = barrel_p2p_dist_sleep:handle_event(Event, Machine),
    Performed = lists:foldl(fun perform/2, State#state{machine = Next}, Effects),
    Row = barrel_p2p_dist_ctrl:set_state(barrel_p2p_dist_sleep:state(Next), Performed#state.row),
    ok = barrel_p2p_dist_ctrl:publish(Row),
    Performed#state{row = Row}.

%%%===================================================================
%%% Effects of the machine
%%%===================================================================

%% After a kill, the closer puts the backlog on the kept stream.
perform(divert, #state{row = #{stream := Stream}, sleep = #sleep{sleeper = #{backlog := Backlog}}} = State) ->
    ok = barrel_p2p_nif:dist_keep(Stream, true),
    write_to(Backlog, State);
perform(undivert, #state{row = #{stream := Stream}, sleep = Sleep} = State) ->
    Awake = write_to(Stream, State#state{sleep = undefined}),
    ok = barrel_p2p_nif:dist_keep(Stream, false),
    ok = barrel_p2p_dist_closer:stop(Sleep#sleep.closer),
    true = erlang:demonitor(Sleep#sleep.watch, [flush]),
    schedule_check(barrel_p2p_dist_sleep_rule:retry_ms(silent_ms(Awake)), Awake);
perform({send, declined, Ticket}, #state{row = #{stream := Stream}} = State) ->
    ok = barrel_p2p_dist_word:send(Stream, declined, Ticket),
    State;
perform({send, _Word, _Ticket} = Send, State) ->
    delegate(Send, State);
perform(release, #state{row = Row, sleep = #sleep{sleeper = #{backlog := Backlog}}} = State) ->
    Released = delegate(release, read_from(Backlog, State)),
    Released#state{row = barrel_p2p_dist_ctrl:count_sleep(Backlog, Row)};
perform(dial, State) ->
    start_dial(0, State);
perform(redial, State) ->
    start_dial(?REDIAL_MS, State);
perform({offer, Stream, Ticket}, #state{sleep = Sleep} = State) ->
    #sleep{attempt = {dialling, Dialler}, closer = Closer, losses = Losses} = Sleep,
    Loss = barrel_p2p_dist_global:loss_to_name(Losses, barrel_p2p_time:now_ms()),
    ok = barrel_p2p_dist_closer:offer(Closer, Stream, Ticket, Loss),
    ok = barrel_p2p_dist_wake:stop_dial(Dialler),
    set_attempt({offered, Stream}, State);
perform(withdraw, #state{sleep = #sleep{attempt = {dialling, Dialler}}} = State) ->
    ok = barrel_p2p_dist_wake:stop_dial(Dialler),
    set_attempt(none, State);
%% The closer closes the stream at its answer, or when it accepts another.
perform(withdraw, #state{sleep = #sleep{attempt = {offered, _}}} = State) ->
    set_attempt(none, State);
perform({reply, Stream, resumed, Ticket}, #state{sleep = #sleep{closer = Closer}} = State) ->
    case barrel_p2p_dist_closer:accept(Closer, Stream, Ticket) of
        ok -> State;
        error -> exit(connection_closed)
    end;
perform({reply, _Stream, gone, _Ticket} = Reply, State) ->
    delegate(Reply, State);
perform({close, _Stream} = Close, State) ->
    delegate(Close, State);
perform({attach, Stream}, #state{row = Row} = State) ->
    Attached = State#state{row = Row#{stream := Stream}, attached_at = barrel_p2p_time:now_ms()},
    %% The exit of an owner closes the stream, so the backlog must be on it first. A signal to the
    %% former owner is not missed, because `undivert' writes again.
    Writing = write_to(Stream, Attached),
    _ = barrel_p2p_nif:dist_owner(Stream, both, self()),
    read_from(Stream, Writing);
perform({exit, Cause}, #state{row = #{node := Node}, sleep = Sleep}) ->
    ok = report_exit(Cause, Sleep),
    ok = barrel_p2p_dist_global:handle_end(Node, Cause),
    ok = barrel_p2p_dist_wake:report_failure(Node, Cause),
    exit(connection_closed).

%% The closer that has passed a request to an awake channel has closed its stream.
delegate(_Effect, #state{sleep = undefined} = State) ->
    State;
delegate(Effect, #state{sleep = #sleep{closer = Closer}} = State) ->
    ok = barrel_p2p_dist_closer:perform(Closer, Effect),
    State.

report_exit(_Cause, undefined) -> ok;
report_exit(gone, #sleep{closer = Closer}) -> barrel_p2p_dist_closer:report_exit(Closer, peer_gone);
report_exit(_Cause, #sleep{closer = Closer}) -> barrel_p2p_dist_closer:report_exit(Closer, failed).

write_to(Stream, #state{module = Module, controller = Controller, idle = Idle} = State) ->
    State#state{
        controller = Module:write_to(Stream, Controller),
        idle = barrel_p2p_dist_idle:set_stream(Stream, Idle)
    }.

read_from(Stream, #state{module = Module, controller = Controller} = State) ->
    State#state{controller = Module:read_from(Stream, Controller)}.

start_dial(DelayMs, #state{sleep = #sleep{sleeper = Sleeper}} = State) ->
    set_attempt({dialling, barrel_p2p_dist_wake:start_dial(Sleeper, DelayMs)}, State).

set_attempt(Attempt, #state{sleep = Sleep} = State) ->
    State#state{sleep = Sleep#sleep{attempt = Attempt}}.
