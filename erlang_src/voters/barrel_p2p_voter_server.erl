%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The process that drives {@link barrel_p2p_voter_machine}. It waits for the disk.
%%%
%%% Each node publishes its announcement as an internal entry. The steps of a change are distribution
%%% messages, of which any may be lost. The listeners of this module get the cast `refresh' when a node
%%% that waits for a majority has another view.
-module(barrel_p2p_voter_server).
-behaviour(gen_server).

%% API
-export([require_value/0, inform/1, retire/1, forget/1]).
%% The start of this node
-export([read_view/0, set_start_phase/1, report_load/1, report_restart/0]).
%% Internal
-export([start_link/0]).
%% gen_server
-export([init/1, handle_call/3, handle_cast/2, handle_info/2, terminate/2]).

-type stored() :: barrel_p2p_voter_machine:stored().
-type view() :: barrel_p2p_voter_policy:view().

-record(state, {
    subscription :: barrel_p2p_entries:subscription(),
    announcements = #{} :: #{node() => map()},
    %% the entry of this node
    announced :: map() | undefined,
    start = joining :: joining | waiting | fetched,
    has_left = false :: boolean(),
    %% the callers of `retire/1'
    retiring = [] :: [gen_server:from()],

    %% the directory whose file was read
    dir :: binary() | undefined,
    machine :: barrel_p2p_voter_machine:machine() | undefined,
    view :: view() | undefined,
    %% What the file has. With `kept', it stays for a start that can read the maps again.
    written = none :: stored() | none | kept,
    has_logged_failure = false :: boolean(),
    memory = informed :: barrel_p2p_quorum:memory(),

    %% prepares the answer to a step
    task :: {barrel_p2p_voter_machine:answer_id(), pid()} | undefined,
    %% the timers that run
    timers = [] :: [check | tick]
}).

%% A step is repeated as often as the request for a lease.
-define(TICK_MS, 1000).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Makes the cluster found a value, unless it has one. Asynchronous.
-spec require_value() -> ok.
require_value() ->
    case barrel_p2p_coordination:note_majority() of
        first -> gen_server:cast(?MODULE, refresh);
        again -> ok
    end.

%% @doc Sends the value of this node to one that counts by an older value. Asynchronous.
-spec inform(node()) -> ok.
inform(Node) when Node =:= node() ->
    ok;
inform(Node) ->
    case barrel_p2p_quorum:read_voters() of
        #{value := #{number := {Term, _Version}} = Value} -> send(Node, {refusal, Term, Value});
        none -> ok
    end.

%% @doc Asks the other voters to remove this leaving node. Returns when they have, or cannot.
-spec retire(timeout()) -> ok.
retire(Timeout) ->
    call(retire, Timeout, ok).

%% @doc Gives a missing voter up if this node works without a majority.
-spec forget(barrel_p2p_voter_value:name()) -> ok | {error, busy}.
forget(Name) ->
    call({forget, Name}, infinity, {error, busy}).

call(Request, Timeout, Default) ->
    try
        gen_server:call(?MODULE, Request, Timeout)
    catch
        exit:{_, {gen_server, call, _}} -> Default
    end.

%% @doc Returns the value and the view of this node. `none': it has yet to read its disk.
-spec read_view() -> {barrel_p2p_voter_value:value() | none, view()} | none.
read_view() ->
    call(read_view, infinity, none).

%% @doc Sets what this node announces while it waits for a majority. Asynchronous.
-spec set_start_phase(joining | waiting | fetched) -> ok.
set_start_phase(Phase) ->
    gen_server:cast(?MODULE, {start_phase, Phase}).

%% @doc Reports whether the maps of the disk could be read. If not, the disk does not count. Asynchronous.
-spec report_load(loaded | damaged | unreadable) -> ok.
report_load(Outcome) ->
    gen_server:cast(?MODULE, {load, Outcome}).

%% @doc Reports that this node begins without a working voter.
-spec report_restart() -> ok.
report_restart() ->
    call(restarted, infinity, ok).

%% @private
-spec start_link() -> {ok, pid()} | {error, term()}.
start_link() ->
    gen_server:start_link({local, ?MODULE}, ?MODULE, [], []).

%%%===================================================================
%%% gen_server
%%%===================================================================

-spec init([]) -> {ok, #state{}}.
init([]) ->
    _ = process_flag(trap_exit, true),
    ok = barrel_p2p_coordination:add_server(?MODULE),
    Topics = [barrel_p2p_map_sup, barrel_p2p_map_unfetched, barrel_p2p_remembered],
    lists:foreach(fun(Topic) -> barrel_p2p_listeners:add(Topic, ?MODULE) end, Topics),
    {ok, Subscription, _Monitor} = barrel_p2p_entries:subscribe(barrel_p2p_entries:space(voters, <<>>), []),
    %% the snapshot was sent before the reply
    receive
        {barrel_p2p_entries, Snapshot} -> {ok, apply_update(Snapshot, #state{subscription = Subscription})}
    end.

-spec handle_call(term(), gen_server:from(), #state{}) -> {reply, term(), #state{}} | {noreply, #state{}}.
handle_call(read_view, _From, Before) ->
    case handle_event(check, Before) of
        #state{machine = undefined} = State ->
            {reply, none, State};
        #state{machine = Machine, view = View} = State ->
            Value = barrel_p2p_voter_machine:value(Machine),
            {reply, {Value, barrel_p2p_voter_machine:complete_view(View, Machine)}, State}
    end;
handle_call(restarted, _From, State) ->
    {reply, ok, handle_event(restarted, State)};
handle_call(retire, From, #state{retiring = Retiring} = State) ->
    ok = barrel_p2p_dist_drain:need_channels(voters, true),
    {noreply, handle_event(check, State#state{has_left = true, retiring = [From | Retiring]})};
handle_call({forget, Name}, _From, State) ->
    case barrel_p2p_lifecycle:majority_wait() of
        none -> {reply, ok, handle_event({forget, Name}, State)};
        _Wait -> {reply, ok, State}
    end;
handle_call(_Request, _From, State) ->
    {reply, {error, unknown_call}, State}.

-spec handle_cast(term(), #state{}) -> {noreply, #state{}}.
handle_cast(Change, State) when Change =:= refresh; Change =:= disk_changed ->
    {noreply, check_soon(State)};
handle_cast({start_phase, Same}, #state{start = Same} = State) ->
    {noreply, State};
handle_cast({start_phase, Phase}, State) ->
    {noreply, check_soon(State#state{start = Phase})};
handle_cast({load, damaged}, State) ->
    {noreply, handle_event(lost_data, State)};
handle_cast({load, unreadable}, State) ->
    {noreply, handle_event(lost_data, State#state{written = kept})};
handle_cast({load, loaded}, State) ->
    {noreply, State};
handle_cast(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

-spec handle_info(term(), #state{}) -> {noreply, #state{}}.
handle_info({barrel_p2p_entries, Update}, State) ->
    {noreply, apply_update(Update, State)};
handle_info(changed, State) ->
    {noreply, check_soon(State)};
handle_info({timer, Event}, #state{timers = Timers} = State) ->
    Checked = handle_event(Event, State#state{timers = lists:delete(Event, Timers)}),
    ok = notify_start(),
    {noreply, Checked};
handle_info({message, From, Message}, #state{view = #{}} = State) when is_atom(From) ->
    case barrel_p2p_voter_wire:is_message(Message) of
        true -> {noreply, apply_event({message, atom_to_binary(From), Message}, State)};
        false -> {noreply, State}
    end;
handle_info({succession, Round}, State) ->
    ok = barrel_p2p_voter_succession:run_round(Round),
    {noreply, State};
handle_info({'DOWN', _Monitor, process, Task, _Reason}, #state{task = {_Id, Task}} = State) ->
    {noreply, State#state{task = undefined}};
handle_info({message, _From, _BeforeTheFirstView}, State) ->
    {noreply, State};
handle_info(Message, State) ->
    ok = barrel_p2p_log:report_unexpected(?MODULE, Message),
    {noreply, State}.

-spec terminate(term(), #state{}) -> ok.
terminate(_Reason, State) ->
    _ = cancel_task(State),
    barrel_p2p_dist_drain:need_channels(voters, false).

%%%===================================================================
%%% Inputs
%%%===================================================================

apply_update(Update, #state{subscription = Subscription, announcements = Before} = State) ->
    Events = barrel_p2p_entries:to_events(Update, fun() -> [{Node, 0} || Node <- maps:keys(Before)] end),
    ok = barrel_p2p_entries:ack(Subscription),
    check_soon(State#state{announcements = lists:foldl(fun apply_entry/2, Before, Events)}).

apply_entry({put, Node, 0, Bytes}, Announcements) ->
    case decode_entry(Bytes) of
        {ok, Announcement} -> Announcements#{Node => Announcement};
        _Invalid -> maps:remove(Node, Announcements)
    end;
apply_entry({remove, Node, 0}, Announcements) ->
    maps:remove(Node, Announcements);
apply_entry(_Other, Announcements) ->
    Announcements.

decode_entry(Bytes) ->
    %% loaded first, so that the atoms of an entry do not count as new ones
    ok = code:ensure_modules_loaded([barrel_p2p_voter_wire, barrel_p2p_voter_value]),
    case barrel_p2p_term:decode(Bytes) of
        {ok, Entry} -> barrel_p2p_voter_wire:decode_member(Entry);
        {error, _} -> error
    end.

%% A check reads all members, so a large cluster collects its changes.
check_soon(State) ->
    Ms = max(2 * barrel_p2p_directory:size(), barrel_p2p_directory:batch_ms()),
    set_timer(check, Ms, State).

set_timer(Event, Ms, #state{timers = Timers} = State) ->
    case lists:member(Event, Timers) of
        true ->
            State;
        false ->
            _ = erlang:send_after(Ms, self(), {timer, Event}),
            State#state{timers = [Event | Timers]}
    end.

notify_start() ->
    case barrel_p2p_lifecycle:start_status() of
        {waiting, _Round, _Dials} -> barrel_p2p_listeners:cast(?MODULE, refresh);
        _ -> ok
    end.

%%%===================================================================
%%% Driving the machine
%%%===================================================================

handle_event(Event, Before) ->
    case read_view(read_disk(Before)) of
        #state{machine = undefined} = State -> release_callers(set_timer(tick, ?TICK_MS, State));
        State -> apply_event(Event, State)
    end.

%% A VM can get its name, and with it its directory, after the application has started.
read_disk(#state{dir = Before, machine = Machine} = State) ->
    case barrel_p2p_map_internal:dir() of
        Dir when Machine =/= undefined, Dir =:= Before orelse Dir =:= undefined ->
            State;
        undefined ->
            set_machine(barrel_p2p_voter_disk:new(), State#state{written = none});
        Dir ->
            apply_file(barrel_p2p_voter_disk:read(Dir), Dir, State)
    end.

apply_file(not_yet, _Dir, State) ->
    ok = barrel_p2p_quorum:clear(),
    State#state{machine = undefined, view = undefined};
apply_file({Status, Stored}, Dir, #state{dir = Before} = State) ->
    ok = maybe_start_succession(Dir, Before),
    case Status of
        written -> set_machine(Stored, State#state{dir = Dir, written = Stored});
        unwritten -> set_machine(Stored, State#state{dir = Dir, written = none})
    end.

maybe_start_succession(Same, Same) -> ok;
maybe_start_succession(_Dir, _Before) -> barrel_p2p_voter_succession:start().

set_machine(Stored, State) ->
    Machine = barrel_p2p_voter_machine:new(Stored, rand:bytes(8)),
    case find_own_voter(Stored) of
        none -> State#state{machine = Machine, memory = informed};
        _Voter -> State#state{machine = Machine, memory = restarted}
    end.

find_own_voter(#{disk := Disk, value := #{} = Value}) ->
    Voter = {Disk, atom_to_binary(node())},
    case barrel_p2p_voter_value:has_voter(Voter, Value) of
        true -> Voter;
        false -> none
    end;
find_own_voter(_NoValue) ->
    none.

read_view(#state{machine = undefined} = State) ->
    State;
read_view(#state{machine = Machine, has_left = HadLeft} = State) ->
    HasLeft = HadLeft andalso barrel_p2p_lifecycle:start_status() =:= leaving,
    Own = #{
        start => State#state.start,
        has_left => HasLeft,
        is_required => barrel_p2p_coordination:uses_majority(),
        has_value => barrel_p2p_voter_machine:value(Machine) =/= none
    },
    State#state{has_left = HasLeft, view = barrel_p2p_voter_view:read(State#state.announcements, Own)}.

apply_event(Event, #state{machine = Before, view = View} = State) ->
    {Effects, Machine} = barrel_p2p_voter_machine:handle_event(Event, View, Before),
    Saved = save(State#state{machine = Machine}),
    Complete = barrel_p2p_voter_machine:complete_view(View, Machine),
    ok = barrel_p2p_quorum:set(to_quorum_state(Complete, Saved)),
    Performed = lists:foldl(fun perform/2, Saved, Effects),
    Announced = announce(barrel_p2p_voter_policy:own(Complete), Performed),
    Value = barrel_p2p_voter_machine:value(Machine),
    ok = maybe_notify_start(barrel_p2p_voter_machine:value(Before), Value),
    ok = update_absent(Value, Complete),
    release_if_removed(Value, Complete, Announced).

release_if_removed(#{} = Value, View, #state{has_left = true} = State) ->
    case barrel_p2p_voter_policy:is_removing(Value, View) of
        true -> State;
        false -> release_callers(State)
    end;
release_if_removed(_Value, _View, State) ->
    release_callers(State).

release_callers(#state{retiring = []} = State) ->
    State;
release_callers(#state{retiring = Callers} = State) ->
    ok = barrel_p2p_dist_drain:need_channels(voters, false),
    lists:foreach(fun(Caller) -> gen_server:reply(Caller, ok) end, Callers),
    State#state{retiring = []}.

%%%===================================================================
%%% The disk
%%%===================================================================

save(#state{dir = Dir, written = Written} = State) when Dir =:= undefined; Written =:= kept ->
    State;
save(#state{dir = Dir, machine = Machine, written = Written} = State) ->
    case barrel_p2p_voter_machine:stored(Machine) of
        Written -> State;
        Stored -> note_write(barrel_p2p_voter_disk:write(Dir, Stored), Stored, State)
    end.

%% Each further event repeats a write that has failed.
note_write(ok, Stored, State) ->
    State#state{written = Stored, has_logged_failure = false};
%% the gossip node creates the directory, and reports if it cannot
note_write({error, Reason}, _Stored, State) when Reason =:= enoent; State#state.has_logged_failure ->
    State;
note_write({error, Reason}, _Stored, State) ->
    ok = barrel_p2p_voter_disk:report_failure(Reason),
    State#state{has_logged_failure = true}.

%% Returns what this node would know after a restart. An id that is on no disk ends with its run, and so
%% cannot forget anything.
read_durable(#state{machine = Machine, written = Written}) ->
    #{disk := Disk} = Stored = barrel_p2p_voter_machine:stored(Machine),
    case Written of
        #{disk := Disk} -> Written;
        _OtherOrNone -> Stored
    end.

%%%===================================================================
%%% Effects
%%%===================================================================

to_quorum_state(View, #state{machine = Machine} = State) ->
    #{value := Value, fence := Fence} = barrel_p2p_voter_machine:stored(Machine),
    Own = barrel_p2p_quorum:to_own(Value, find_own_voter(read_durable(State)), State#state.memory),
    #{voters => to_voters(Value, View), own => Own, fence => Fence}.

to_voters(none, _View) ->
    none;
to_voters(Value, View) ->
    Present = barrel_p2p_voter_policy:present(View),
    #{value => Value, reachable => Present}.

perform({send, Names, Message}, State) ->
    lists:foreach(fun(Name) -> send(binary_to_existing_atom(Name), Message) end, Names),
    State;
perform({answer, To, Id, TakeOver, Reply}, #state{machine = Machine} = State) ->
    #{disk := Disk} = Stored = barrel_p2p_voter_machine:stored(Machine),
    Send = fun(Duties) -> send(binary_to_existing_atom(To), {answer, Id, Disk, Duties}) end,
    case read_durable(State) of
        Stored -> answer(Id, TakeOver, Reply, Send, State);
        _Outdated -> State
    end;
perform(set_timer, State) ->
    set_timer(tick, ?TICK_MS, State);
perform({forced, Cause, Without}, State) ->
    ok = barrel_p2p_voter_log:report_force(Cause, Without),
    State;
perform({lost_to_rival, Winner}, State) ->
    ok = barrel_p2p_voter_log:report_rival(Winner),
    State.

%% A full channel must not suspend this process. The proposer repeats its step.
send(Node, Message) ->
    _ = erlang:send({?MODULE, Node}, {message, node(), Message}, [nosuspend]),
    ok.

answer(_Id, none, without_duties, Send, State) ->
    ok = Send(none),
    State;
answer(Id, _TakeOver, _Reply, _Send, #state{task = {Id, _Task}} = State) ->
    State;
answer(Id, TakeOver, Reply, Send, Before) ->
    State = cancel_task(Before),
    {Task, _Monitor} = barrel_p2p_spawn:monitored(fun() -> run_duties(TakeOver, Reply, Send) end),
    State#state{task = {Id, Task}}.

run_duties(none, without_duties, Send) ->
    Send(none);
run_duties(none, with_duties, Send) ->
    case barrel_p2p_voter_duties:read() of
        {ok, Duties} -> Send(Duties);
        error -> ok
    end;
run_duties(TakeOver, Reply, Send) ->
    case barrel_p2p_voter_duties:take_over(TakeOver) of
        ok -> run_duties(none, Reply, Send);
        error -> ok
    end.

cancel_task(#state{task = undefined} = State) ->
    State;
cancel_task(#state{task = {_Id, Task}} = State) ->
    true = exit(Task, kill),
    State#state{task = undefined}.

announce(Member, #state{subscription = Subscription, announced = Before} = State) ->
    case barrel_p2p_voter_wire:encode_member(Member) of
        Before ->
            State;
        Entry ->
            ok = barrel_p2p_entries:set(Subscription, [{0, Entry}]),
            State#state{announced = Entry}
    end.

maybe_notify_start(Before, Value) when Value =:= Before; Value =:= none -> ok;
maybe_notify_start(_Before, _Value) -> notify_start().

%% A missing voter may run although the directory lacks it. Any other absent member has left, which a
%% node knows when it has the directory of its cluster.
update_absent(Value, #{members := Members} = View) ->
    Missing = list_missing(Value, View),
    lists:foreach(fun barrel_p2p_remembered:add_absent/1, Missing),
    HasDirectory = map_size(Members) > 1 orelse Value =/= none,
    case HasDirectory andalso barrel_p2p_lifecycle:can_start() andalso not barrel_p2p_lifecycle:is_outside() of
        true -> lists:foreach(fun barrel_p2p_remembered:delete_absent/1, barrel_p2p_remembered:absent() -- Missing);
        false -> ok
    end.

list_missing(none, _View) ->
    [];
list_missing(Value, View) ->
    [binary_to_atom(Name) || {_Disk, Name} <- barrel_p2p_voter_policy:missing(Value, View)].
