%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Hosts that agree on their voters, in virtual time: the machine and the start of each, its disk,
%%% and a network that cuts, loses, delays and repeats messages. The hosts 1 to 3 are the contacts.
%%%
%%% Beside the changes, the hosts take leases, and write and read records, each with a quorum. A record
%%% moves only with the duties of a change. The world raises an error when, within one lineage,
%%% two values have one number, two leases overlap, or a read or a cold start misses a record.
%%% Delays come from the caller's `rand' state.
-module(voter_world).

-export([new/1, act/2, run/2]).
-export([hosts/1, is_running/2, phase/2, value/2, voters/2, has_quorum/2, wait/2, count/2, lineages/1]).

-record(vm, {
    run,
    machine,
    start,
    phase = joining,
    wait,
    memory,
    grants,
    has_timer = false,
    announced,
    %% by name
    members = #{},
    listed = [],
    %% by number: the open requests for a quorum
    requests = #{}
}).

-record(host, {side = 1, stored, records = [], backup, vm}).

-record(request, {kind, quorum, lineage, sent, expected, votes = #{}}).

-record(world, {
    hosts,
    %% hosts of one side that do not reach each other, so that their views differ
    pairs = [],
    now = 0,
    number = 0,
    queue = gb_trees:empty(),
    %% by lineage
    leases = #{},
    confirmed = #{},
    %% by id
    values = #{},
    counts = #{}
}).

-define(CONTACTS, [1, 2, 3]).
-define(TERM_MS, 8000).
-define(VERDICT_MS, 8000).

%% @doc Returns stopped hosts with empty disks.
new(Count) ->
    Hosts = maps:from_list([{Id, #host{}} || Id <- lists:seq(1, Count)]),
    schedule(0, use_quorum, #world{hosts = Hosts}).

hosts(#world{hosts = Hosts}) -> lists:sort(maps:keys(Hosts)).
is_running(Id, World) -> vm(Id, World) =/= undefined.
phase(Id, World) -> (vm(Id, World))#vm.phase.
wait(Id, World) -> (vm(Id, World))#vm.wait.
value(Id, World) -> barrel_p2p_voter_machine:value((vm(Id, World))#vm.machine).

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
    Present = barrel_p2p_voter_policy:present(complete_view(Id, World)),
    Value =/= none andalso barrel_p2p_voter_value:has_majority(Present, Value).

%%%===================================================================
%%% Actions
%%%===================================================================

%% @doc Performs an action. One that does not apply does nothing.
act({cut, Ids}, #world{hosts = Hosts} = World) ->
    Split = maps:map(fun(Id, Host) -> Host#host{side = lists:member(Id, Ids)} end, Hosts),
    lists:foldl(fun spread/2, World#world{hosts = Split}, hosts(World));
act(heal, World) ->
    act({cut, []}, World#world{pairs = []});
act({pair, First, Second}, #world{pairs = Pairs} = World) ->
    spread(First, spread(Second, World#world{pairs = [{First, Second}, {Second, First} | Pairs]}));
act({Action, Id}, World) ->
    act(Action, Id, host(Id, World), World).

act(start, Id, #host{vm = undefined, stored = Before} = Host, #world{now = Now, number = Run} = World) ->
    Stored = read_disk(Before, {Id, Run}),
    Vm = #vm{
        run = Run,
        machine = barrel_p2p_voter_machine:new(Stored, <<Run:64>>),
        start = barrel_p2p_voter_start:new(),
        memory = to_memory(find_own(Id, Stored)),
        grants = barrel_p2p_leader_grants:new(Now)
    },
    Started = set_host(Id, Host#host{stored = Stored, vm = Vm}, World),
    Dialling = lists:foldl(fun(Other, Acc) -> schedule(delay(), {sync, Id, Other}, Acc) end, Started, hosts(World)),
    apply_event(Id, check, schedule(500, {Id, Run, poll}, Dialling));
act(kill, Id, #host{vm = #vm{}} = Host, World) ->
    spread(Id, set_host(Id, Host#host{vm = undefined}, World));
act(stop, Id, #host{vm = #vm{run = Run, phase = working} = Vm}, World) ->
    apply_event(Id, check, schedule(5000, {Id, Run, exit}, set_vm(Id, Vm#vm{phase = left}, World)));
act(wipe, Id, #host{vm = undefined} = Host, World) ->
    set_host(Id, Host#host{stored = undefined, records = []}, World);
act(backup, Id, #host{stored = #{} = Stored, records = Records} = Host, World) ->
    set_host(Id, Host#host{backup = {Stored, Records}}, World);
act(restore, Id, #host{vm = undefined, backup = {Stored, Records}} = Host, World) ->
    set_host(Id, Host#host{stored = {restored, Stored}, records = Records}, World);
act({copy_of, Other}, Id, #host{vm = undefined} = Host, World) ->
    #host{stored = Stored, records = Records} = host(Other, World),
    set_host(Id, Host#host{stored = Stored, records = Records}, World);
act(force_start, Id, #host{vm = #vm{phase = waiting}}, World) ->
    advance_start(Id, force, World);
act(forget_missing, Id, #host{vm = #vm{phase = working}}, World) ->
    View = complete_view(Id, World),
    Value = barrel_p2p_voter_machine:current(View, (vm(Id, World))#vm.machine),
    Names = [Name || {_Disk, Name} <- barrel_p2p_voter_policy:missing(Value, View)],
    Vm = vm(Id, World),
    Unlisted = set_vm(Id, Vm#vm{listed = Vm#vm.listed -- Names}, World),
    lists:foldl(fun(Name, Acc) -> apply_event(Id, {forget, Name}, Acc) end, Unlisted, Names);
act(_Action, _Id, _Host, World) ->
    World.

%% As `barrel_p2p_voter_disk' does.
read_disk(undefined, Unique) ->
    barrel_p2p_voter_machine:new_disk(Unique);
read_disk({restored, #{disk := Original} = Stored}, Unique) ->
    Stored#{disk := map_get(disk, read_disk(undefined, Unique)), original := Original};
read_disk(Stored, _Unique) ->
    Stored.

find_own(Id, #{disk := Disk, value := Value}) ->
    case Value =/= none andalso barrel_p2p_voter_value:has_voter({Disk, name(Id)}, Value) of
        true -> {Disk, name(Id)};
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
    case gb_trees:take_smallest(Queue) of
        {{At, _}, Event, Rest} when At =< Until -> run_until(Until, handle(Event, World#world{now = At, queue = Rest}));
        _Later -> World#world{now = Until}
    end.

schedule(Ms, Event, #world{now = Now, number = Number, queue = Queue} = World) ->
    World#world{number = Number + 1, queue = gb_trees:insert({Now + Ms, Number}, Event, Queue)}.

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
    apply_event(Id, tick, set_vm(Id, Vm#vm{has_timer = false}, World));
handle_own(exit, Id, _Vm, World) ->
    act({kill, Id}, World);
handle_own(_Event, _Id, #vm{phase = Phase}, World) when Phase =:= working; Phase =:= left ->
    World;
handle_own(poll, Id, #vm{run = Run}, World) ->
    advance_start(Id, check, schedule(250, {Id, Run, poll}, World));
handle_own({fetched, _Plan} = Event, Id, _Vm, World) ->
    advance_start(Id, Event, World).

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
    #vm{members = Before, listed = Listed} = Vm = vm(Id, World),
    Updated =
        case is_running(Other, World) andalso is_connected(Id, Other, World) of
            true ->
                Members = Before#{name(Other) => (vm(Other, World))#vm.announced},
                Vm#vm{members = Members, listed = lists:usort([name(Other) | Listed])};
            false ->
                Vm#vm{members = maps:remove(name(Other), Before)}
        end,
    case Updated of
        Vm -> World;
        _ -> apply_event(Id, check, set_vm(Id, Updated, World))
    end.

view(Id, #world{now = Now} = World) ->
    #vm{run = Run, phase = Phase, members = Members, listed = Listed} = vm(Id, World),
    Own = #{
        phase => Phase,
        may_vote => true,
        is_current => true,
        incarnation => Run,
        needs_value => true,
        has_unused_data => false
    },
    #{
        name => name(Id),
        time => Now,
        members => Members#{name(Id) => Own},
        unannounced => [],
        previous => [],
        listed => lists:usort([name(Id) | Listed] ++ lists:map(fun name/1, ?CONTACTS))
    }.

complete_view(Id, World) ->
    barrel_p2p_voter_machine:complete_view(view(Id, World), (vm(Id, World))#vm.machine).

%%%===================================================================
%%% The machine
%%%===================================================================

apply_event(Id, Event, Before) ->
    #host{vm = Vm} = Host = host(Id, Before),
    {Effects, Machine} = barrel_p2p_voter_machine:handle_event(Event, view(Id, Before), Vm#vm.machine),
    Saved = set_host(Id, Host#host{stored = barrel_p2p_voter_machine:stored(Machine), vm = Vm#vm{machine = Machine}}, Before),
    Checked = check_value(barrel_p2p_voter_machine:value(Machine), Saved),
    Performed = lists:foldl(fun(Effect, Acc) -> perform(Effect, Id, Acc) end, Checked, Effects),
    View = complete_view(Id, Performed),
    exit_if_removed(Id, View, announce(Id, barrel_p2p_voter_policy:own(View), Performed)).

check_value(none, World) ->
    World;
check_value(Value, #world{values = Values} = World) ->
    Id = barrel_p2p_voter_value:id(Value),
    case Values of
        #{Id := Value} -> World;
        #{Id := Other} -> error({two_values_under_one_number, Value, Other});
        #{} -> add_count(change, World#world{values = Values#{Id => Value}})
    end.

announce(Id, Member, World) ->
    case vm(Id, World) of
        #vm{announced = Member} -> World;
        Vm -> spread(Id, set_vm(Id, Vm#vm{announced = Member}, World))
    end.

exit_if_removed(Id, View, World) ->
    #vm{run = Run, phase = Phase} = vm(Id, World),
    Value = value(Id, World),
    case Phase =:= left andalso (Value =:= none orelse not barrel_p2p_voter_policy:is_removing(Value, View)) of
        true -> schedule(delay(), {Id, Run, exit}, World);
        false -> World
    end.

perform({send, Names, Message}, Id, World) ->
    true = barrel_p2p_voter_wire:is_message(Message),
    lists:foldl(fun(Name, Acc) -> send(Id, to_id(Name), {step, Message}, Acc) end, World, Names);
perform({answer, To, Step, TakeOver, Reply}, Id, Before) ->
    World = take_over(TakeOver, Id, Before),
    #{disk := Disk} = (host(Id, World))#host.stored,
    perform({send, [To], {answer, Step, Disk, read_duties(Reply, Id, World)}}, Id, World);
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
    Records = ordsets:union([Own | [Marked || {_Name, Marked} <- Marks]]),
    set_host(Id, Host#host{records = Records, vm = Vm#vm{grants = Grants}}, World).

read_duties(without_duties, _Id, _World) ->
    none;
read_duties(with_duties, Id, #world{now = Now} = World) ->
    #host{records = Records, vm = #vm{grants = Grants}} = host(Id, World),
    #{memory := Memory} = read_own(Id, World),
    {Leases, SilentMs} = barrel_p2p_leader_grants:read_duties(Now, Memory, Grants),
    #{leases => Leases, silent_ms => SilentMs, fence => 0, marks => [{name(Id), Records}]}.

read_own(Id, World) ->
    #host{stored = #{value := Value} = Stored, vm = #vm{memory = Memory}} = host(Id, World),
    barrel_p2p_quorum:to_own(Value, find_own(Id, Stored), Memory).

%%%===================================================================
%%% The start
%%%===================================================================

advance_start(Id, Event, #world{now = Now} = World) ->
    #vm{start = Before} = Vm = vm(Id, World),
    View = complete_view(Id, World),
    Facts = #{value => value(Id, World), view => View, contacts => check_contacts(View), is_dialling => false},
    {Effects, Start} = barrel_p2p_voter_start:handle_event(Now, Event, Facts, Before),
    Advanced = set_vm(Id, Vm#vm{start = Start, phase = barrel_p2p_voter_start:phase(Start)}, World),
    apply_event(Id, check, lists:foldl(fun(Effect, Acc) -> perform_start(Effect, Id, Acc) end, Advanced, Effects)).

check_contacts(#{members := Members}) ->
    case lists:map(fun name/1, ?CONTACTS) -- maps:keys(Members) of
        [_, _ | _] = Missing -> {contacts, Missing};
        _Fewer -> enough
    end.

perform_start({wait, Wait}, Id, World) ->
    set_vm(Id, (vm(Id, World))#vm{wait = Wait}, World);
perform_start({fetch, Plan}, Id, World) ->
    schedule(delay(), {Id, (vm(Id, World))#vm.run, {fetched, Plan}}, World);
perform_start({begin_work, sponsored}, Id, World) ->
    set_vm(Id, (vm(Id, World))#vm{phase = working, wait = none}, World);
perform_start({begin_work, first}, Id, Before) ->
    World = apply_event(Id, restarted, Before),
    ok = check_cold_start(value(Id, World), Id, World),
    perform_start({begin_work, sponsored}, Id, add_count(cold_start, World)).

%% Records that were confirmed since the announcements of the sources were sent may be missing.
check_cold_start(none, _Id, _World) ->
    ok;
check_cold_start(#{lineage := Lineage}, Id, #world{now = Now, confirmed = Confirmed} = World) ->
    Sources = [to_id(Name) || Name <- maps:keys(map_get(members, view(Id, World)))],
    Records = ordsets:union([(host(Source, World))#host.records || Source <- Sources]),
    Earlier = [Record || {At, _} = Record <- maps:get(Lineage, Confirmed, []), At < Now - 2 * ?VERDICT_MS],
    IsIntact = lists:all(fun(Source) -> is_announced(Source, Id, World) end, Sources -- [Id]),
    case ordsets:subtract(Earlier, Records) of
        [_ | _] = Missed when IsIntact -> error({cold_start_misses_records, Id, Missed});
        _ -> ok
    end.

%% A fetch from a source that has restarted would fail.
is_announced(Source, Id, World) ->
    #{incarnation := Run} = map_get(name(Source), (vm(Id, World))#vm.members),
    is_running(Source, World) andalso (vm(Source, World))#vm.run =:= Run.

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

handle_message(From, To, {step, Message}, World) ->
    apply_event(To, {message, name(From), Message}, World);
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
    case Leases of
        #{Lineage := {Other, Until}} when Other =/= Holder, Now < Until -> error({two_leaders, Now, Holder, Other});
        #{} -> ok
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

keep_if_held(Holder, {Holder, _Until} = Lease) -> Lease;
keep_if_held(_Holder, _OtherOrNone) -> none.

%%%===================================================================
%%% Helpers
%%%===================================================================

name(Id) -> <<"n", (integer_to_binary(Id))/binary, "@host">>.
to_id(<<"n", Digit, "@host">>) -> Digit - $0.
pick(List) -> lists:nth(rand:uniform(length(List)), List).
host(Id, #world{hosts = Hosts}) -> map_get(Id, Hosts).
vm(Id, World) -> (host(Id, World))#host.vm.
set_host(Id, Host, #world{hosts = Hosts} = World) -> World#world{hosts = Hosts#{Id := Host}}.
set_vm(Id, Vm, World) -> set_host(Id, (host(Id, World))#host{vm = Vm}, World).

is_connected(Same, Same, _World) ->
    true;
is_connected(First, Second, #world{pairs = Pairs} = World) ->
    (host(First, World))#host.side =:= (host(Second, World))#host.side andalso not lists:member({First, Second}, Pairs).

add_count(What, #world{counts = Counts} = World) ->
    World#world{counts = Counts#{What => count(What, World) + 1}}.
