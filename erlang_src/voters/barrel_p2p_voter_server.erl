%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The process that agrees on the voters, and takes a starting node through its wait for a
%%% majority. It drives {@link barrel_p2p_voter_machine} in each state but `unread', and
%%% {@link barrel_p2p_voter_start} in `waiting'.
%%%
%%% <pre>
%%%            has read            the lifecycle            has its maps
%%%            its disk            waits for a majority
%%%   unread -----------> running ---------------> loading -------------> waiting
%%%      ^                 |  ^                       |                      |
%%%      +-----------------+  +-----------------------+----------------------+
%%%       another directory          the lifecycle does not wait any more
%%% </pre>
%%%
%%% Each change of the members, their announcements, the lifecycle or the disk leads to a `check'.
-module(barrel_p2p_voter_server).
-behaviour(gen_statem).

%% API
-export([require_value/0, inform/1, forget/1, force_start/0, report_copy/1]).
%% Internal
-export([start_link/0]).
%% gen_statem
-export([callback_mode/0, init/1, handle_event/4, terminate/3]).

-type state() :: unread | running | loading | waiting.

-record(data, {
    driver :: barrel_p2p_voter_driver:driver(),
    %% at the last check
    view :: barrel_p2p_voter_member:view() | undefined,
    %% the departure for which the last copy of the maps is confirmed
    copied = none :: barrel_p2p_voter_member:departure(),
    %% the timers that run
    timers = [] :: [check | tick],

    %% in `waiting'
    start :: barrel_p2p_voter_start:start() | undefined,
    %% in `loading' and `waiting': the process that loads or fetches the maps
    task :: pid() | undefined,
    log = barrel_p2p_majority_log:new() :: barrel_p2p_majority_log:log()
}).

%% A step is repeated as often as the request for a lease. A node that waits also checks that often,
%% because no event reports a round of DNS or moved data.
-define(TICK_MS, 1000).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Makes the cluster found a value, unless it has one. Asynchronous.
-spec require_value() -> ok.
require_value() ->
    case barrel_p2p_coordination:note_majority() of
        first -> gen_statem:cast(?MODULE, refresh);
        again -> ok
    end.

%% @doc Sends the value of this node to one that counts by an older value. Asynchronous.
-spec inform(node()) -> ok.
inform(Node) when Node =:= node() ->
    ok;
inform(Node) ->
    case barrel_p2p_quorum:read_voters() of
        #{value := #{number := {Term, _Version}} = Value} ->
            barrel_p2p_voter_driver:send(Node, {refusal, Term, Value});
        none ->
            ok
    end.

%% @doc Gives a missing voter up if this node works without a majority.
-spec forget(barrel_p2p_voter_value:name()) -> ok | {error, busy}.
forget(Name) ->
    call({forget, Name}, {error, busy}).

%% @doc Lets this waiting node begin with the data that it can reach. `busy': it has yet to load its maps.
-spec force_start() -> ok | {error, busy}.
force_start() ->
    call(force_start, {error, busy}).

%% @doc Announces whether a node that stays has all writes of this departing one.
-spec report_copy(confirmed | open) -> ok.
report_copy(Copy) ->
    call({copy, Copy}, ok).

call(Request, Default) ->
    try
        gen_statem:call(?MODULE, Request)
    catch
        exit:{_, {gen_statem, call, _}} -> Default
    end.

%% @private
-spec start_link() -> gen_statem:start_ret().
start_link() ->
    gen_statem:start_link({local, ?MODULE}, ?MODULE, [], []).

%%%===================================================================
%%% gen_statem
%%%===================================================================

-spec callback_mode() -> handle_event_function.
callback_mode() ->
    handle_event_function.

-spec init([]) -> gen_statem:init_result(state()).
init([]) ->
    _ = process_flag(trap_exit, true),
    ok = barrel_p2p_coordination:add_server(?MODULE),
    Topics = [barrel_p2p_map_sup, barrel_p2p_map_unfetched, barrel_p2p_remembered, barrel_p2p_deaths],
    lists:foreach(fun(Topic) -> barrel_p2p_listeners:add(Topic, ?MODULE) end, Topics),
    {ok, unread, check_soon(#data{driver = barrel_p2p_voter_driver:new()})}.

-spec handle_event(gen_statem:event_type(), term(), state(), #data{}) ->
    gen_statem:event_handler_result(state()).
%% Changes
handle_event(cast, Change, _State, Data) when Change =:= refresh; Change =:= disk_changed ->
    {keep_state, check_soon(Data)};
handle_event(info, changed, _State, Data) ->
    {keep_state, check_soon(Data)};
handle_event(info, {barrel_p2p_entries, Update}, _State, #data{driver = Driver} = Data) ->
    {keep_state, check_soon(Data#data{driver = barrel_p2p_voter_driver:apply_update(Update, Driver)})};
handle_event(info, {timer, Event}, State, #data{timers = Timers} = Data) ->
    check_disk(Event, State, Data#data{timers = lists:delete(Event, Timers)});
%% The steps of a change
handle_event(info, {message, _From, _Message}, unread, _Data) ->
    keep_state_and_data;
handle_event(info, {message, From, Message}, _State, Data) when is_atom(From) ->
    case barrel_p2p_voter_wire:is_message(Message) of
        true -> {keep_state, apply_message(atom_to_binary(From), Message, Data)};
        false -> keep_state_and_data
    end;
handle_event(info, {'DOWN', _Monitor, process, Pid, _Reason}, _State, #data{driver = Driver} = Data) ->
    {keep_state, Data#data{driver = barrel_p2p_voter_driver:handle_down(Pid, Driver)}};
%% The start
handle_event(info, {task_ended, Task, Outcome}, loading, #data{task = Task} = Data) ->
    Loaded = apply_load(Outcome, Data#data{task = undefined}),
    check(check, check, waiting, Loaded#data{start = barrel_p2p_voter_start:new()});
handle_event(info, {task_ended, Task, Outcome}, waiting, #data{task = Task} = Data) ->
    check(check, Outcome, waiting, Data#data{task = undefined});
handle_event(info, {task_ended, _CancelledTask, _Outcome}, _State, _Data) ->
    keep_state_and_data;
handle_event(info, {'EXIT', Task, Reason}, _State, #data{task = Task}) ->
    {stop, Reason};
handle_event(info, {'EXIT', _EndedTask, _Reason}, _State, _Data) ->
    keep_state_and_data;
handle_event({call, From}, force_start, waiting, Before) ->
    {next_state, State, Data} = check(check, force, waiting, Before),
    {next_state, State, Data, {reply, From, ok}};
handle_event({call, From}, force_start, _State, _Data) ->
    {keep_state_and_data, {reply, From, {error, busy}}};
%% Other requests
handle_event({call, From}, {forget, Name}, running, Data) ->
    case barrel_p2p_lifecycle:majority_wait() of
        none -> {keep_state, apply_event({forget, Name}, read_view(Data)), {reply, From, ok}};
        _Wait -> {keep_state_and_data, {reply, From, ok}}
    end;
handle_event({call, From}, {copy, Copy}, running, Data) ->
    Noted = Data#data{copied = to_copied(Copy)},
    {keep_state, apply_event(check, read_view(Noted)), {reply, From, ok}};
handle_event({call, From}, {Request, _Argument}, _State, _Data) when Request =:= forget; Request =:= copy ->
    {keep_state_and_data, {reply, From, ok}};
handle_event(info, {succession, Round}, _State, _Data) ->
    ok = barrel_p2p_voter_succession:run_round(Round),
    keep_state_and_data;
handle_event({call, From}, _Request, _State, _Data) ->
    {keep_state_and_data, {reply, From, {error, unknown_call}}};
handle_event(_Type, Message, _State, _Data) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    keep_state_and_data.

-spec terminate(term(), state(), #data{}) -> ok.
terminate(_Reason, _State, #data{driver = Driver}) ->
    barrel_p2p_voter_driver:stop(Driver).

%%%===================================================================
%%% Checks
%%%===================================================================

check_disk(Event, State, #data{driver = Before} = Data) ->
    case barrel_p2p_voter_driver:open_disk(Before) of
        {unchanged, _Driver} -> check(Event, check, State, Data);
        {opened, Driver} -> check(Event, check, running, end_start(Data#data{driver = Driver}));
        {not_yet, Driver} -> {next_state, unread, set_timer(tick, end_start(Data#data{driver = Driver}))}
    end.

%% The status is read before the view, which then has each contact that has been joined.
check(Event, StartEvent, State, Data) ->
    case {State, barrel_p2p_lifecycle:start_status()} of
        {running, {waiting, _Round, _Dials}} ->
            Loading = start_task(fun barrel_p2p_majority_maps:load/0, Data),
            {next_state, loading, keep_waiting(apply_event(Event, read_view(Loading)))};
        {loading, {waiting, _Round, _Dials}} ->
            {next_state, loading, keep_waiting(apply_event(Event, read_view(Data)))};
        {waiting, {waiting, Round, Dials}} ->
            Checked = apply_event(Event, read_view(Data)),
            {next_state, waiting, keep_waiting(advance_start(StartEvent, Round, Dials, Checked))};
        {_State, _Status} ->
            {next_state, running, apply_event(Event, read_view(note_no_majority_wait(Data)))}
    end.

%% The wait for a contact has no steps in this process, but is logged in the same way.
note_no_majority_wait(Data) ->
    case barrel_p2p_lifecycle:silent_contacts() of
        [] -> end_start(Data);
        [_ | _] -> keep_waiting(Data)
    end.

read_view(#data{driver = Driver, start = Start} = Data) ->
    Departure = barrel_p2p_lifecycle:departure(),
    Copied = keep_if_same(Data#data.copied, Departure),
    Own = #{
        start => to_phase(Start),
        departure => Departure,
        is_uncopied => Copied =/= Departure,
        has_value => barrel_p2p_voter_driver:value(Driver) =/= none
    },
    Data#data{copied = Copied, view = barrel_p2p_voter_view:read(barrel_p2p_voter_driver:announcements(Driver), Own)}.

to_phase(undefined) -> joining;
to_phase(Start) -> barrel_p2p_voter_start:phase(Start).

to_copied(confirmed) -> barrel_p2p_lifecycle:departure();
to_copied(open) -> none.

keep_if_same(Same, Same) -> Same;
keep_if_same(_Copied, _Departure) -> none.

%% A change begins because the members have changed. One write then covers both.
apply_message(From, {prepare, _Term, _Id} = Message, Data) ->
    apply_event({message, From, Message}, read_view(Data));
%% The start depends on the value.
apply_message(From, Message, #data{start = Start} = Data) when Start =/= undefined ->
    check_soon(apply_event({message, From, Message}, Data));
apply_message(From, Message, Data) ->
    apply_event({message, From, Message}, Data).

apply_event(Event, #data{driver = Before, view = View} = Data) ->
    case barrel_p2p_voter_driver:apply_event(Event, View, Before) of
        {set_timer, Driver} -> set_timer(tick, Data#data{driver = Driver});
        {no_timer, Driver} -> Data#data{driver = Driver}
    end.

check_soon(Data) ->
    set_timer(check, Data).

set_timer(Event, #data{timers = Timers} = Data) ->
    case lists:member(Event, Timers) of
        true ->
            Data;
        false ->
            _ = erlang:send_after(delay_ms(Event), self(), {timer, Event}),
            Data#data{timers = [Event | Timers]}
    end.

%% A check reads all members, so a large cluster collects its changes.
delay_ms(check) -> max(2 * barrel_p2p_directory:size(), barrel_p2p_directory:batch_ms());
delay_ms(tick) -> ?TICK_MS.

%%%===================================================================
%%% The start
%%%===================================================================

apply_load(loaded, Data) ->
    Data;
apply_load(damaged, Data) ->
    apply_event(lost_data, Data);
apply_load(unreadable, #data{driver = Driver} = Data) ->
    apply_event(lost_data, Data#data{driver = barrel_p2p_voter_driver:keep_file(Driver)}).

advance_start(Event, Round, Dials, #data{driver = Driver, start = Before} = Data) ->
    View = barrel_p2p_voter_driver:complete_view(Data#data.view, Driver),
    Facts = #{
        value => barrel_p2p_voter_driver:value(Driver),
        view => View,
        contacts => barrel_p2p_majority_contacts:check(View),
        has_begun_alone => barrel_p2p_majority_trial:has_begun_alone(),
        is_dialling => Dials =:= dialling
    },
    {Effects, Start} = barrel_p2p_voter_start:handle_event(barrel_p2p_time:now_ms(), Event, Facts, Before),
    Perform = fun(Effect, Acc) -> perform(Effect, Round, Acc) end,
    Performed = lists:foldl(Perform, Data#data{start = Start}, Effects),
    case to_phase(Start) =:= to_phase(Before) of
        true -> Performed;
        false -> apply_event(check, read_view(Performed))
    end.

perform({wait, Wait}, Round, Data) ->
    ok = barrel_p2p_lifecycle:report({majority, Round, Wait}),
    Data;
perform({fetch, Plan}, _Round, Data) ->
    start_task(fun() -> {barrel_p2p_majority_maps:fetch(Plan), Plan} end, Data);
perform({begin_work, first}, Round, Data) ->
    begin_work(Round, apply_event(restarted, Data));
perform({begin_work, sponsored}, Round, Data) ->
    begin_work(Round, Data).

begin_work(Round, Data) ->
    ok = barrel_p2p_majority_trial:finish(),
    check_soon(perform({wait, reached}, Round, Data)).

keep_waiting(#data{log = Log} = Data) ->
    set_timer(tick, Data#data{log = barrel_p2p_majority_log:note_wait(barrel_p2p_time:now_ms(), Log)}).

end_start(#data{log = Log} = Data) ->
    cancel_task(Data#data{start = undefined, log = barrel_p2p_majority_log:note_end(Log)}).

start_task(Run, Before) ->
    Server = self(),
    Data = cancel_task(Before),
    Data#data{task = barrel_p2p_spawn:linked(fun() -> Server ! {task_ended, self(), Run()} end)}.

cancel_task(#data{task = undefined} = Data) ->
    Data;
cancel_task(#data{task = Task} = Data) ->
    true = exit(Task, kill),
    Data#data{task = undefined}.
