%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Hosts that agree on their voters, in virtual time: the machine, the start and the lifecycle of
%%% each, its disk, and a network that cuts, loses, delays and repeats messages.
%%%
%%% Beside the changes, the hosts take leases, and write and read records, each with a quorum. A record
%%% moves only with the duties of a change. The world raises an error when, within one lineage,
%%% two values have one number, two leases overlap, or a read or a cold start misses a record. The leases
%%% of two lineages may overlap only after an operator's force, a lost or copied disk, or the return
%%% of voters that a retired node has given up.
%%%
%%% The <em>data</em> of a host is a set of writes without a quorum. It moves by a fetch, with the duties, and
%%% among connected hosts that work. Delays come from the caller's `rand' state.
-module(voter_world).

-export([new/1, new/2, act/2, act_on/3, run/2, play/3, pick/1, shuffle/1]).
-export([hosts/1, is_running/2, phase/2, value/2, voters/2, has_quorum/2, wait/2, count/2, lineages/1]).
-export([voter/2, working/1, is_connected/3, data/2, stored_value/2, take_begun/1]).
-export([departure/2, retirement/2]).

-record(vm, {
    run,
    machine,
    %% `loading' until the node has read its maps
    start = loading,
    lifecycle,
    data,
    memory,
    grants,
    has_timer = false,
    announced,
    %% by name
    members = #{},
    %% the last run of each member that has not left, and the runs for whose end there is evidence
    listed = #{},
    ended = [],
    %% the departure for which the last copy is confirmed
    copied = none,
    %% a stop that has done its work: the last state of its retirement
    stopping = none,
    %% with `fatal', the VM ends in its next write of the voters
    next_write = normal,
    %% by number: the open requests for a quorum
    requests = #{}
}).

-record(host, {
    name,
    side = 1,
    stored,
    records = [],
    saved = [],
    can_save = true,
    write_ms = 0,
    backup,
    vm,
    %% its former runs: {Name, Run, left | killed | powered_off}
    ends = []
}).

-record(request, {kind, quorum, lineage, sent, expected, votes = #{}}).

-record(world, {
    hosts,
    contacts,
    %% hosts of one side that do not reach each other, so that their views differ
    pairs = [],
    now = 0,
    number = 0,
    queue = gb_trees:empty(),
    %% by lineage
    leases = #{},
    confirmed = #{},
    rivals = forbidden,
    %% by id
    values = #{},
    counts = #{},
    %% the hosts that have begun to work, with their data then
    begun = []
}).

-define(TERM_MS, 8000).
-define(VERDICT_MS, 8000).
%% Only the end of a wait for stragglers needs the poll, because each change of a view causes a check.
-define(POLL_MS, 10000).
-define(PATIENCE_MS, 10000).
-define(NO_DNS, #{pending => false, failed => [], incomplete => false}).

%% @doc Returns stopped hosts with empty disks, which use quorums. The hosts 1 to 3 are the contacts.
new(Count) ->
    schedule(0, use_quorum, new(Count, [1, 2, 3])).

%% @doc Returns such hosts with these contacts. They use no quorums, so long pauses are cheap.
new(Count, Contacts) ->
    Hosts = [{Id, #host{name = to_name(Id, "")}} || Id <- lists:seq(1, Count)],
    #world{hosts = maps:from_list(Hosts), contacts = Contacts}.

hosts(#world{hosts = Hosts}) -> lists:sort(maps:keys(Hosts)).
voter(Id, World) -> {map_get(disk, (host(Id, World))#host.stored), name(Id, World)}.
is_running(Id, World) -> vm(Id, World) =/= undefined.
wait(Id, World) -> read_lifecycle(majority_wait, Id, World).
value(Id, World) -> barrel_p2p_voter_machine:value((vm(Id, World))#vm.machine).
data(Id, World) -> (vm(Id, World))#vm.data.
take_begun(#world{begun = Begun} = World) -> {Begun, World#world{begun = []}}.

working(World) ->
    [Id || Id <- hosts(World), is_running(Id, World), read_lifecycle(can_work, Id, World)].

%% @doc Returns the phase that a host announces.
phase(Id, World) ->
    case {read_lifecycle(start_status, Id, World), (vm(Id, World))#vm.start} of
        {{waiting, _Round, _Dials}, loading} -> joining;
        {{waiting, _Round, _Dials}, Start} -> barrel_p2p_voter_start:phase(Start);
        {Status, _Start} -> Status
    end.

departure(Id, World) ->
    read_lifecycle(departure, Id, World).

retirement(Id, World) ->
    barrel_p2p_voter_machine:check_retirement(view(Id, World), (vm(Id, World))#vm.machine).

%% @doc Returns the value on the disk of a host, which need not run.
stored_value(Id, World) ->
    case host(Id, World) of
        #host{stored = #{value := Value}} -> Value;
        #host{stored = undefined} -> none
    end.

%% @doc Returns how often something has happened: `lease', `write', `read', `cold_start', `change',
%% `lost_to_rival', or `{forced, Cause}'.
count(What, #world{counts = Counts}) -> maps:get(What, Counts, 0).

%% @doc Returns the lineages that have had a quorum.
lineages(#world{leases = Leases, confirmed = Confirmed}) ->
    lists:usort(maps:keys(Leases) ++ maps:keys(Confirmed)).

%% @doc Returns the hosts in the value of a host, the oldest first, unless that is changing.
voters(Id, World) ->
    Value = value(Id, World),
    case Value =/= none andalso barrel_p2p_voter_value:is_settled(Value) of
        true -> [to_id(Name) || {_Disk, Name} <- map_get(new, Value)];
        false -> unsettled
    end.

has_quorum(Id, World) ->
    Value = value(Id, World),
    Present = barrel_p2p_voter_member:present(complete_view(Id, World)),
    Value =/= none andalso barrel_p2p_voter_value:has_majority(Present, Value).

%%%===================================================================
%%% Actions
%%%===================================================================

%% @doc Performs steps such as `{kill, [1, 2]}', and lets this time pass after each.
play(Steps, Ms, World) ->
    lists:foldl(fun(Step, Acc) -> run(Ms, play_step(Step, Acc)) end, World, Steps).

play_step({wait, Ms}, World) -> run(Ms, World);
play_step({cut, _Ids} = Cut, World) -> act(Cut, World);
play_step(heal, World) -> act(heal, World);
play_step({Action, Ids}, World) -> act_on(Action, Ids, World).

%% @doc Performs an action on several hosts at the same moment.
act_on(Action, Ids, World) ->
    lists:foldl(fun(Id, Acc) -> act({Action, Id}, Acc) end, World, Ids).

%% @doc Performs an action. One that does not apply does nothing.
act({cut, Ids}, #world{hosts = Hosts} = World) ->
    Split = maps:map(fun(Id, Host) -> Host#host{side = to_side(lists:member(Id, Ids))} end, Hosts),
    lists:foldl(fun spread/2, World#world{hosts = Split}, hosts(World));
act(heal, World) ->
    act({cut, []}, World#world{pairs = []});
act({pair, First, Second}, #world{pairs = Pairs} = World) ->
    spread(First, spread(Second, World#world{pairs = [{First, Second}, {Second, First} | Pairs]}));
act({Action, Id}, World) ->
    act(Action, Id, host(Id, World), World).

act(start, Id, #host{vm = undefined, stored = Before} = Host, #world{now = Now, number = Run} = World) ->
    Stored = read_disk(Before, {Id, Run}),
    Settings = #{min_members => majority, contacts => ["hosts"], contact_retry_ms => 5000},
    Vm = #vm{
        run = Run,
        machine = barrel_p2p_voter_machine:new(Stored, <<Run:64>>),
        lifecycle = barrel_p2p_lifecycle_machine:new(named, Settings),
        data = Host#host.saved,
        memory = to_memory(find_own(Host#host.name, Stored)),
        grants = barrel_p2p_leader_grants:new(Now)
    },
    Booted = set_host(Id, Host#host{stored = Stored, vm = Vm}, World),
    Started = update_lifecycle(Id, {remembered, []}, update_lifecycle(Id, started, Booted)),
    Resolving = schedule_own(delay(), Id, {lifecycle, {dns, ?NO_DNS}}, Started),
    Dialling = lists:foldl(fun(Other, Acc) -> schedule(delay(), {sync, Id, Other}, Acc) end, Resolving, hosts(World)),
    apply_event(Id, check, schedule_own(500, Id, loaded, Dialling));
act(kill, Id, #host{vm = #vm{}}, World) ->
    end_vm(killed, Id, World);
act(power_off, Id, #host{vm = #vm{}}, World) ->
    end_vm(powered_off, Id, World);
act({next_write, Kind}, Id, #host{vm = #vm{} = Vm}, World) ->
    set_vm(Id, Vm#vm{next_write = Kind}, World);
act(stop, Id, #host{vm = #vm{}}, World) ->
    schedule_own(0, Id, finish_work, depart({stop, begun}, Id, World));
%% A job outlasts the time that the platform allows.
act({stop_and_kill, Ms}, Id, #host{vm = #vm{}}, World) ->
    schedule_own(Ms, Id, kill, depart({stop, begun}, Id, World));
act(drain, Id, #host{vm = #vm{}}, World) ->
    schedule_own(0, Id, finish_work, depart({drain, request}, Id, World));
act(undrain, Id, #host{vm = #vm{} = Vm}, World) ->
    apply_event(Id, check, update_lifecycle(Id, {drain, none}, set_vm(Id, Vm#vm{copied = none}, World)));
act({write_ms, Ms}, Id, Host, World) ->
    set_host(Id, Host#host{write_ms = Ms}, World);
act(crash_server, Id, #host{name = Name, stored = Stored, vm = #vm{} = Vm}, #world{number = Number} = World) ->
    Machine = barrel_p2p_voter_machine:new(Stored, <<Number:64>>),
    apply_event(Id, check, set_vm(Id, Vm#vm{machine = Machine, memory = to_memory(find_own(Name, Stored))}, World));
act({side, Side}, Id, Host, World) ->
    lists:foldl(fun spread/2, set_host(Id, Host#host{side = Side}, World), hosts(World));
act(rename, Id, #host{vm = undefined} = Host, #world{number = Number} = World) ->
    set_host(Id, Host#host{name = to_name(Id, integer_to_list(Number))}, World);
act({write, Write}, Id, #host{vm = #vm{}}, World) ->
    share_data([Write], Id, World);
%% The file `voters' is overwritten in place, so a full disk loses only data.
act({can_save, CanSave}, Id, #host{vm = undefined} = Host, World) ->
    set_host(Id, Host#host{can_save = CanSave}, World);
act({can_save, CanSave}, Id, Host, World) ->
    apply_event(Id, check, add_data([], Id, set_host(Id, Host#host{can_save = CanSave}, World)));
act(wipe, Id, #host{vm = undefined} = Host, World) ->
    set_host(Id, Host#host{stored = undefined, records = [], saved = []}, World#world{rivals = possible});
act(backup, Id, #host{stored = #{} = Stored, records = Records, saved = Saved} = Host, World) ->
    set_host(Id, Host#host{backup = {Stored, Records, Saved}}, World);
act(restore, Id, #host{vm = undefined, backup = {Stored, Records, Saved}} = Host, World) ->
    Restored = Host#host{stored = {restored, Stored}, records = Records, saved = Saved},
    set_host(Id, Restored, World#world{rivals = possible});
act({copy_of, Other}, Id, #host{vm = undefined} = Host, World) ->
    #host{stored = Stored, records = Records, saved = Saved} = host(Other, World),
    set_host(Id, Host#host{stored = Stored, records = Records, saved = Saved}, World#world{rivals = possible});
act(force_start, Id, #host{vm = #vm{}}, World) ->
    case phase(Id, World) of
        waiting -> advance_start(Id, force, World#world{rivals = possible});
        _ -> World
    end;
act(forget_missing, Id, #host{vm = #vm{}}, World) ->
    case phase(Id, World) of
        working -> forget_missing(Id, World#world{rivals = possible});
        _ -> World
    end;
act(_Action, _Id, _Host, World) ->
    World.

depart(Event, Id, World) ->
    apply_event(Id, check, update_lifecycle(Id, Event, share_data([], Id, World))).

end_vm(How, Id, World) ->
    #host{name = Name, vm = #vm{run = Run}, ends = Ends} = Host = host(Id, World),
    spread(Id, set_host(Id, Host#host{vm = undefined, ends = [{Name, Run, How} | Ends]}, World)).

to_side(false) -> 1;
to_side(true) -> 2.

forget_missing(Id, World) ->
    View = complete_view(Id, World),
    Value = barrel_p2p_voter_machine:current(View, (vm(Id, World))#vm.machine),
    Names = [Name || {_Disk, Name} <- barrel_p2p_voter_member:missing(Value, View)],
    Vm = vm(Id, World),
    Unlisted = set_vm(Id, Vm#vm{listed = maps:without(Names, Vm#vm.listed)}, World),
    lists:foldl(fun(Name, Acc) -> apply_event(Id, {forget, Name}, Acc) end, Unlisted, Names).

%% As `barrel_p2p_voter_disk' does.
read_disk(undefined, Unique) ->
    barrel_p2p_voter_machine:new_disk(Unique);
read_disk({restored, #{disk := Original} = Stored}, Unique) ->
    Stored#{disk := map_get(disk, read_disk(undefined, Unique)), original := Original};
read_disk(Stored, _Unique) ->
    Stored.

find_own(Name, #{disk := Disk, value := Value}) ->
    case Value =/= none andalso barrel_p2p_voter_value:has_voter({Disk, Name}, Value) of
        true -> {Disk, Name};
        false -> none
    end.

to_memory(none) -> informed;
to_memory(_Voter) -> restarted.

%%%===================================================================
%%% Time
%%%===================================================================

%% @doc Lets this many milliseconds pass.
run(Ms, #world{now = Now} = World) ->
    run_until(Now + Ms, World).

run_until(Until, #world{queue = Queue} = World) ->
    case gb_trees:is_empty(Queue) orelse gb_trees:take_smallest(Queue) of
        {{At, _}, Event, Rest} when At =< Until -> run_until(Until, handle(Event, World#world{now = At, queue = Rest}));
        _NoneOrLater -> World#world{now = Until}
    end.

schedule(Ms, Event, #world{now = Now, number = Number, queue = Queue} = World) ->
    World#world{number = Number + 1, queue = gb_trees:insert({Now + Ms, Number}, Event, Queue)}.

schedule_own(Ms, Id, Event, World) ->
    schedule(Ms, {Id, (vm(Id, World))#vm.run, Event}, World).

delay() ->
    case rand:uniform(50) of
        1 -> rand:uniform(3000);
        _ -> rand:uniform(30)
    end.

send(From, To, Message, World) ->
    Deliver = fun(_Copy, Acc) -> schedule(delay(), {deliver, From, To, Message}, Acc) end,
    case rand:uniform(30) of
        1 -> World;
        2 -> lists:foldl(Deliver, World, [first, second]);
        _ -> Deliver(first, World)
    end.

handle(use_quorum, World) ->
    Id = pick(hosts(World)),
    schedule(rand:uniform(200), use_quorum, request(pick([lease, write, read]), Id, World));
handle({deliver, From, To, Message}, World) ->
    case is_running(To, World) andalso is_connected(From, To, World) of
        true -> handle_message(From, To, Message, World);
        false -> World
    end;
handle({sync, Id, Other}, World) ->
    case is_running(Id, World) andalso Id =/= Other of
        true -> sync(Id, Other, World);
        false -> World
    end;
handle({Id, Run, Event}, World) ->
    case vm(Id, World) of
        #vm{run = Run} = Vm -> handle_own(Event, Id, Vm, World);
        _OtherRun -> World
    end.

handle_own(tick, Id, Vm, World) ->
    advance_start(Id, check, apply_event(Id, tick, set_vm(Id, Vm#vm{has_timer = false}, World)));
handle_own(kill, Id, _Vm, World) ->
    end_vm(killed, Id, World);
handle_own(finish_work, Id, Vm, World) ->
    Departure = departure(Id, World),
    Staying = [Other || Other <- working(World), is_connected(Id, Other, World), departure(Other, World) =:= none],
    Finished = Vm#vm{copied = confirm_copy(Staying, Departure), stopping = to_stopping(Departure)},
    apply_event(Id, check, share_data([], Id, set_vm(Id, Finished, World)));
handle_own({exit, Retirement}, Id, #vm{stopping = Retirement}, World) ->
    end_vm(left, Id, share_data([], Id, World));
handle_own({exit, _Earlier}, _Id, _Vm, World) ->
    World;
handle_own({send, To, Message}, Id, _Vm, World) ->
    perform({send, [To], Message}, Id, World);
handle_own({lifecycle, Event}, Id, _Vm, World) ->
    update_lifecycle(Id, Event, World);
handle_own(check, Id, _Vm, World) ->
    advance_start(Id, check, apply_event(Id, check, World));
handle_own(loaded, Id, Vm, World) ->
    schedule_own(0, Id, poll, set_vm(Id, Vm#vm{start = barrel_p2p_voter_start:new()}, World));
handle_own(poll, Id, _Vm, World) ->
    case wait(Id, World) of
        none -> World;
        _ -> advance_start(Id, check, schedule_own(?POLL_MS, Id, poll, World))
    end;
handle_own({fetch, Plan}, Id, _Vm, World) ->
    fetch(Plan, Id, World).

confirm_copy([], _Departure) -> none;
confirm_copy([_ | _], Departure) -> Departure.

to_stopping(stop) -> finished;
to_stopping(_DrainOrNone) -> none.

%%%===================================================================
%%% Views
%%%===================================================================

%% A failure is noticed late.
spread(Id, World) ->
    Notify = fun(Other, Acc) ->
        case is_running(Id, Acc) andalso is_connected(Id, Other, Acc) of
            true -> schedule(delay(), {sync, Other, Id}, Acc);
            false -> schedule(rand:uniform(?VERDICT_MS), {sync, Other, Id}, Acc)
        end
    end,
    lists:foldl(Notify, World, hosts(World)).

sync(Id, Other, World) ->
    #vm{members = Before} = Vm = vm(Id, World),
    Unseen = Vm#vm{members = maps:filter(fun(Name, _Member) -> to_id(Name) =/= Other end, Before)},
    Updated =
        case is_connected(Id, Other, World) of
            true -> note_run(host(Other, World), note_ends(host(Other, World), Unseen));
            false -> Unseen
        end,
    case Updated of
        Vm ->
            World;
        #vm{members = After} ->
            Reported = report_members(maps:keys(After) -- maps:keys(Before), Id, set_vm(Id, Updated, World)),
            advance_start(Id, check, apply_event(Id, check, Reported))
    end.

note_run(#host{vm = undefined}, Vm) ->
    Vm;
note_run(#host{name = Name, vm = #vm{run = Run, announced = Member}}, #vm{members = Members, listed = Listed} = Vm) ->
    Vm#vm{members = Members#{Name => Member}, listed = Listed#{Name => Run}}.

note_ends(#host{ends = Ends}, #vm{listed = Listed, ended = Ended} = Vm) ->
    Known = [End || {Name, Run, _How} = End <- Ends, maps:find(Name, Listed) =:= {ok, Run}],
    Vm#vm{
        listed = maps:without([Name || {Name, _Run, left} <- Known], Listed),
        ended = lists:usort([{Name, Run} || {Name, Run, killed} <- Known] ++ Ended)
    }.

report_members([], _Id, World) ->
    World;
report_members([_Name], Id, World) ->
    update_lifecycle(Id, services_complete, update_lifecycle(Id, {node_up, peer@host}, World)).

view(Id, #world{now = Now} = World) ->
    #host{name = Name, can_save = CanSave, vm = #vm{run = Run, members = Members} = Vm} = host(Id, World),
    #vm{listed = Listed, ended = Ended} = Vm,
    Own = #{
        phase => phase(Id, World),
        departure => departure(Id, World),
        is_uncopied => not lists:member(departure(Id, World), [none, Vm#vm.copied]),
        release => this,
        may_vote => true,
        is_current => CanSave,
        incarnation => Run,
        stores_nothing => false,
        needs_value => true,
        has_unused_data => false
    },
    Names = [Name | maps:keys(Listed)],
    #{
        name => Name,
        time => Now,
        members => Members#{Name => Own},
        unannounced => [],
        listed => lists:usort(Names ++ barrel_p2p_majority_contacts:select_silent(list_contacts(World), Names)),
        ended => Ended,
        silent => [Other || {Other, _Run} <- maps:to_list(maps:without(maps:keys(Members), Listed)) -- Ended]
    }.

list_contacts(#world{contacts = Contacts} = World) ->
    [[name(Contact, World)] || Contact <- Contacts].

check_contacts(Id, World) ->
    Reached = [name(Id, World) | maps:keys((vm(Id, World))#vm.members)],
    barrel_p2p_majority_contacts:count(list_contacts(World), Reached, all).

complete_view(Id, World) ->
    barrel_p2p_voter_machine:complete_view(view(Id, World), (vm(Id, World))#vm.machine).

%%%===================================================================
%%% The machine
%%%===================================================================

apply_event(Id, Event, Before) ->
    #vm{machine = Earlier} = Vm = vm(Id, Before),
    {Effects, Machine} = barrel_p2p_voter_machine:handle_event(Event, view(Id, Before), Earlier),
    Memory =
        case {barrel_p2p_voter_machine:stored(Earlier), barrel_p2p_voter_machine:stored(Machine)} of
            {#{disk := Same}, #{disk := Same}} -> Vm#vm.memory;
            _NewId -> informed
        end,
    Updated = set_vm(Id, Vm#vm{machine = Machine, memory = Memory}, Before),
    Checked = check_value(barrel_p2p_voter_machine:value(Machine), Updated),
    Perform = fun(Effect, Acc) -> perform(Effect, Id, Acc) end,
    Answers = [Effect || {answer, _, _, _, _} = Effect <- Effects],
    Announced = announce(Id, lists:foldl(Perform, Checked, Effects -- Answers)),
    case save(Id, Announced) of
        {ok, Saved} -> await_retirement(Id, lists:foldl(Perform, Saved, Answers));
        {error, Ending} -> Ending
    end.

%% After a fatal write, the VM handles only the events that are due at the same moment.
save(Id, World) ->
    #host{stored = Before, vm = Vm} = Host = host(Id, World),
    case {barrel_p2p_voter_machine:stored(Vm#vm.machine), Vm#vm.next_write} of
        {Before, _} -> {ok, World};
        {Stored, normal} -> {ok, set_host(Id, Host#host{stored = Stored}, World)};
        {_Lost, fatal} -> {error, schedule_own(0, Id, kill, World)}
    end.

check_value(none, World) ->
    World;
check_value(Value, #world{values = Values} = World) ->
    Id = barrel_p2p_voter_value:id(Value),
    case Values of
        #{Id := Value} -> World;
        #{Id := Other} -> error({two_values_under_one_number, Value, Other});
        #{} -> add_count(change, World#world{values = Values#{Id => Value}})
    end.

announce(Id, World) ->
    Entry = barrel_p2p_voter_wire:encode_own(complete_view(Id, World)),
    {ok, Decoded} = barrel_p2p_voter_wire:decode_member(Entry),
    Member = Decoded#{may_vote => true, incarnation => (vm(Id, World))#vm.run},
    case vm(Id, World) of
        #vm{announced = Member} -> World;
        Vm -> spread(Id, set_vm(Id, Vm#vm{announced = Member}, World))
    end.

%% As `barrel_p2p_departure' does, a stop waits for as long as its retirement makes progress.
await_retirement(Id, World) ->
    case {vm(Id, World), retirement(Id, World)} of
        {#vm{stopping = none}, _} ->
            World;
        {#vm{stopping = Same}, Same} ->
            World;
        {Vm, {pending, _Progress} = Pending} ->
            schedule_own(?PATIENCE_MS, Id, {exit, Pending}, set_vm(Id, Vm#vm{stopping = Pending}, World));
        {Vm, Result} ->
            schedule_own(delay(), Id, {exit, Result}, set_vm(Id, Vm#vm{stopping = Result}, World))
    end.

perform({send, Names, Message}, Id, World) ->
    true = barrel_p2p_voter_wire:is_message(Message),
    Send = fun(Name, Acc) -> send(Id, to_id(Name), {step, name(Id, World), Name, Message}, Acc) end,
    lists:foldl(Send, World, Names);
perform({answer, To, Step, TakeOver, Reply}, Id, Before) ->
    World = take_over(TakeOver, Id, Before),
    #host{stored = #{disk := Disk}, write_ms = Ms} = host(Id, World),
    schedule_own(Ms, Id, {send, To, {answer, Step, Disk, read_duties(Reply, Id, World)}}, World);
perform(keep_silent, Id, World) ->
    take_over(#{leases => [], silent_ms => infinity, marks => []}, Id, World);
perform(set_timer, Id, World) ->
    case vm(Id, World) of
        #vm{has_timer = true} -> World;
        #vm{run = Run} = Vm -> schedule(1000, {Id, Run, tick}, set_vm(Id, Vm#vm{has_timer = true}, World))
    end;
perform({forced, Cause, _Without}, _Id, World) ->
    add_count({forced, Cause}, World);
perform({lost_to_rival, _Winner}, _Id, World) ->
    add_count(lost_to_rival, World).

take_over(none, _Id, World) ->
    World;
take_over(#{leases := Leases, silent_ms := SilentMs, marks := Marks}, Id, #world{now = Now} = World) ->
    #host{records = Own, vm = Vm} = Host = host(Id, World),
    Grants = barrel_p2p_leader_grants:take_over(Now, Leases, SilentMs, Vm#vm.grants),
    Records = ordsets:union([Own | [Marked || {_Name, {Marked, _Data}} <- Marks]]),
    Data = ordsets:union([Marked || {_Name, {_Records, Marked}} <- Marks]),
    add_data(Data, Id, set_host(Id, Host#host{records = Records, vm = Vm#vm{grants = Grants}}, World)).

read_duties(without_duties, _Id, _World) ->
    none;
read_duties(with_duties, Id, #world{now = Now} = World) ->
    #host{name = Name, records = Records, vm = #vm{grants = Grants, data = Data}} = host(Id, World),
    #{memory := Memory} = read_own(Id, World),
    {Leases, SilentMs} = barrel_p2p_leader_grants:read_duties(Now, Memory, Grants),
    #{leases => Leases, silent_ms => SilentMs, fence => 0, marks => [{Name, {Records, Data}}]}.

read_own(Id, World) ->
    #host{stored = #{value := Value} = Stored, vm = #vm{memory = Memory}} = host(Id, World),
    barrel_p2p_quorum:to_own(Value, find_own(name(Id, World), Stored), Memory).

%%%===================================================================
%%% The start
%%%===================================================================

advance_start(Id, Event, World) ->
    case {read_lifecycle(start_status, Id, World), vm(Id, World)} of
        {{waiting, Round, Dials}, #vm{start = Before} = Vm} when Before =/= loading ->
            Facts = #{
                value => value(Id, World),
                view => complete_view(Id, World),
                contacts => check_contacts(Id, World),
                has_begun_alone => false,
                is_dialling => Dials =:= dialling
            },
            {Effects, Start} = barrel_p2p_voter_start:handle_event(World#world.now, Event, Facts, Before),
            Perform = fun(Effect, Acc) -> perform_start(Effect, Round, Id, Acc) end,
            apply_event(Id, check, lists:foldl(Perform, set_vm(Id, Vm#vm{start = Start}, World), Effects));
        _ ->
            World
    end.

perform_start({wait, Wait}, Round, Id, World) ->
    update_lifecycle(Id, {majority, Round, Wait}, World);
perform_start({fetch, Plan}, _Round, Id, World) ->
    schedule_own(delay(), Id, {fetch, Plan}, World);
perform_start({begin_work, sponsored}, Round, Id, World) ->
    update_lifecycle(Id, {majority, Round, reached}, World);
perform_start({begin_work, first}, Round, Id, Before) ->
    World = apply_event(Id, restarted, Before),
    ok = check_cold_start(value(Id, World), Id, World),
    update_lifecycle(Id, {majority, Round, reached}, add_count(cold_start, World)).

fetch({How, Sources} = Plan, Id, World) ->
    Reached = [to_id(Name) || {Name, Run} <- maps:to_list(Sources), reaches_run(Id, to_id(Name), Run, World)],
    case {How, Reached} of
        {sponsored, [Sponsor | _]} -> copy_data([Sponsor], Plan, Id, World);
        {first, _} when length(Reached) =:= map_size(Sources) -> copy_data(Reached, Plan, Id, World);
        _ -> schedule_own(1000, Id, check, advance_start(Id, {fetch_failed, Plan}, World))
    end.

reaches_run(Id, Source, Run, World) ->
    is_running(Source, World) andalso (vm(Source, World))#vm.run =:= Run andalso is_connected(Id, Source, World).

copy_data(Sources, Plan, Id, World) ->
    Data = ordsets:union([data(Source, World) || Source <- Sources]),
    advance_start(Id, {fetched, Plan}, add_data(Data, Id, World)).

%% Records that were confirmed since the announcements of the sources were sent may be missing.
check_cold_start(none, _Id, _World) ->
    ok;
check_cold_start(#{lineage := Lineage}, Id, #world{now = Now, confirmed = Confirmed} = World) ->
    Members = maps:to_list((vm(Id, World))#vm.members),
    Sources = [Id | [to_id(Name) || {Name, _Member} <- Members]],
    Records = ordsets:union([(host(Source, World))#host.records || Source <- Sources]),
    Earlier = [Record || {At, _} = Record <- maps:get(Lineage, Confirmed, []), At < Now - 2 * ?VERDICT_MS],
    IsIntact = lists:all(fun(Member) -> is_announced(Member, World) end, Members),
    case ordsets:subtract(Earlier, Records) of
        [_ | _] = Missed when IsIntact -> error({cold_start_misses_records, Id, Missed});
        _ -> ok
    end.

%% A fetch from a source that has restarted would fail.
is_announced({Name, #{incarnation := Run}}, World) ->
    is_running(to_id(Name), World) andalso (vm(to_id(Name), World))#vm.run =:= Run.

%%%===================================================================
%%% The lifecycle and the data
%%%===================================================================

update_lifecycle(Id, Event, #world{now = Now} = Before) ->
    Vm = vm(Id, Before),
    {Effects, Lifecycle} = barrel_p2p_lifecycle_machine:handle_event(Now, Event, Vm#vm.lifecycle),
    After = set_vm(Id, Vm#vm{lifecycle = Lifecycle}, Before),
    World =
        case {read_lifecycle(can_work, Id, Before), read_lifecycle(can_work, Id, After)} of
            {false, true} -> note_begin(Id, share_data([], Id, After));
            _ -> After
        end,
    lists:foldl(fun(Effect, Acc) -> perform_lifecycle(Effect, Id, Acc) end, World, Effects).

note_begin(Id, #world{begun = Begun} = World) ->
    Noted = World#world{begun = [{Id, data(Id, World)} | Begun]},
    case count({forced, retired}, World) of
        0 -> Noted;
        _ -> Noted#world{rivals = possible}
    end.

perform_lifecycle(changed, Id, Before) ->
    World = schedule_own(0, Id, check, Before),
    case read_lifecycle(epoch, Id, World) of
        {ok, Epoch} -> update_lifecycle(Id, {maps, Epoch, synced}, World);
        waiting -> World
    end;
perform_lifecycle({set_timer, At}, Id, World) ->
    schedule_own(At - World#world.now, Id, {lifecycle, timeout}, World);
perform_lifecycle({apply_entries, Request}, Id, World) ->
    schedule_own(0, Id, {lifecycle, {applied, Request}}, World);
perform_lifecycle(interrupted, _Id, World) ->
    World.

read_lifecycle(Function, Id, World) ->
    barrel_p2p_lifecycle_machine:Function((vm(Id, World))#vm.lifecycle).

%% Adds these writes, and syncs a host with those that it reaches and that work or have fetched.
share_data(Writes, Id, World) ->
    Fetched = [Other || Other <- hosts(World), is_running(Other, World), phase(Other, World) =:= fetched],
    Ids = [Id | [Other || Other <- Fetched ++ working(World), is_connected(Id, Other, World)]],
    All = ordsets:union([Writes | [data(Other, World) || Other <- Ids]]),
    lists:foldl(fun(Other, Acc) -> add_data(All, Other, Acc) end, World, Ids).

add_data(Added, Id, World) ->
    #host{vm = Vm} = Host = host(Id, World),
    Data = ordsets:union(Added, Vm#vm.data),
    case Host#host.can_save of
        true -> set_host(Id, Host#host{saved = Data, vm = Vm#vm{data = Data}}, World);
        false -> set_vm(Id, Vm#vm{data = Data}, World)
    end.

%%%===================================================================
%%% Leases and records
%%%===================================================================

request(Kind, Id, World) ->
    case is_running(Id, World) andalso value(Id, World) of
        #{} = Value -> request(Kind, Id, Value, World);
        _ -> World
    end.

%% Mostly one host at a time asks for the lease, or the grants would always be split.
request(lease, Id, _Value, #world{now = Now, hosts = Hosts} = World) when
    (Id + Now div 4000) rem map_size(Hosts) > 0
->
    World;
request(Kind, Id, #{lineage := Lineage} = Value, #world{now = Now, number = Number} = World) ->
    Quorum = {majority, Value, 1},
    Expected = maps:get(Lineage, World#world.confirmed, []),
    Request = #request{kind = Kind, quorum = Quorum, lineage = Lineage, sent = Now, expected = Expected},
    #vm{run = Run, requests = Before} = Vm = vm(Id, World),
    Open = maps:filter(fun(_Number, #request{sent = Sent}) -> Now < Sent + ?TERM_MS end, Before),
    Message = {ask, Kind, {Now, Number}, Run, barrel_p2p_quorum:ticket(Quorum)},
    Asking = set_vm(Id, Vm#vm{requests = Open#{{Now, Number} => Request}}, World),
    lists:foldl(fun(To, Acc) -> send(Id, To, Message, Acc) end, Asking, hosts(World)).

handle_message(_From, To, {step, Sender, Receiver, Message}, World) ->
    case name(To, World) of
        Receiver -> advance_start(To, check, apply_event(To, {message, Sender, Message}, World));
        _Renamed -> World
    end;
handle_message(From, To, {ask, Kind, Key, Run, Ticket}, World) ->
    case barrel_p2p_quorum:check_ticket(Ticket, read_own(To, World)) of
        {ok, Vote, Memory} -> vote(Kind, Key, {{From, Run}, Memory}, To, Vote, World);
        _Refused -> World
    end;
handle_message(_From, To, {vote, Key, Vote, Records}, World) ->
    #vm{requests = Requests} = Vm = vm(To, World),
    case Requests of
        #{Key := #request{votes = Before, quorum = Quorum} = Request} ->
            Counted = Request#request{votes = Before#{Vote => Records}},
            case barrel_p2p_quorum:is_reached(maps:keys(Counted#request.votes), Quorum) of
                true -> finish(Counted, Key, {To, Vm#vm.run}, set_vm(To, Vm#vm{requests = maps:remove(Key, Requests)}, World));
                false -> set_vm(To, Vm#vm{requests = Requests#{Key := Counted}}, World)
            end;
        #{} ->
            World
    end.

vote(lease, Key, {{From, _Run} = Candidate, Memory}, Id, Vote, #world{now = Now} = World) ->
    Vm = vm(Id, World),
    case barrel_p2p_leader_grants:grant(Now, <<"name">>, {Candidate, 0}, Memory, Vm#vm.grants) of
        {ok, Grants} -> send(Id, From, {vote, Key, Vote, []}, set_vm(Id, Vm#vm{grants = Grants}, World));
        refused -> World
    end;
vote(write, Key, {{From, _Run}, _Memory}, Id, Vote, World) ->
    #host{records = Records} = Host = host(Id, World),
    send(Id, From, {vote, Key, Vote, []}, set_host(Id, Host#host{records = ordsets:add_element(Key, Records)}, World));
vote(read, Key, {{From, _Run}, _Memory}, Id, Vote, World) ->
    send(Id, From, {vote, Key, Vote, (host(Id, World))#host.records}, World).

finish(#request{kind = lease, sent = Sent}, _Key, _Holder, #world{now = Now} = World) when Now >= Sent + ?TERM_MS ->
    World;
finish(#request{kind = lease, lineage = Lineage, sent = Sent}, _Key, Holder, #world{now = Now, leases = Leases} = World) ->
    Others = [
        {Own, Other}
     || {Own, {Other, Until}} <- maps:to_list(Leases),
        Own =:= Lineage orelse is_forbidden_rival([Holder, Other], World),
        Other =/= Holder,
        Now < Until
    ],
    case Others of
        [] -> ok;
        _ -> error({two_leaders, Now, {Lineage, Holder}, Others})
    end,
    Lease = max({Holder, Sent + ?TERM_MS}, keep_if_held(Holder, maps:get(Lineage, Leases, none))),
    add_count(lease, World#world{leases = Leases#{Lineage => Lease}});
finish(#request{kind = write, lineage = Lineage}, Key, _Holder, #world{confirmed = Confirmed} = World) ->
    Records = ordsets:add_element(Key, maps:get(Lineage, Confirmed, [])),
    add_count(write, World#world{confirmed = Confirmed#{Lineage => Records}});
finish(#request{kind = read, expected = Expected, votes = Votes}, _Key, Holder, World) ->
    case ordsets:subtract(Expected, ordsets:union(maps:values(Votes))) of
        [] -> add_count(read, World);
        Missed -> error({read_misses_records, World#world.now, Holder, Missed})
    end.

%% A node leads only after its start, whereas these hosts also ask for leases before.
is_forbidden_rival(Holders, #world{rivals = Rivals} = World) ->
    Rivals =:= forbidden andalso [Id || {Id, _Run} <- Holders] -- working(World) =:= [].

keep_if_held(Holder, {Holder, _Until} = Lease) -> Lease;
keep_if_held(_Holder, _OtherOrNone) -> none.

%%%===================================================================
%%% Helpers
%%%===================================================================

to_name(Id, Suffix) -> iolist_to_binary(["n", integer_to_list(Id), "@host", Suffix]).
to_id(<<"n", Digit, "@host", _Suffix/binary>>) -> Digit - $0.
pick(List) -> lists:nth(rand:uniform(length(List)), List).
shuffle(List) -> [Element || {_Random, Element} <- lists:sort([{rand:uniform(), Each} || Each <- List])].
host(Id, #world{hosts = Hosts}) -> map_get(Id, Hosts).
name(Id, World) -> (host(Id, World))#host.name.
vm(Id, World) -> (host(Id, World))#host.vm.
set_host(Id, Host, #world{hosts = Hosts} = World) -> World#world{hosts = Hosts#{Id := Host}}.
set_vm(Id, Vm, World) -> set_host(Id, (host(Id, World))#host{vm = Vm}, World).

is_connected(Same, Same, _World) ->
    true;
is_connected(First, Second, #world{pairs = Pairs} = World) ->
    (host(First, World))#host.side =:= (host(Second, World))#host.side andalso not lists:member({First, Second}, Pairs).

add_count(What, #world{counts = Counts} = World) ->
    World#world{counts = Counts#{What => count(What, World) + 1}}.
