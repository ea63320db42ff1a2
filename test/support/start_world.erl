%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Machines with `{min_members, majority}' in virtual time: the lifecycle and the majority machine
%%% of each, its disk, and a network that can be cut.
%%%
%%% The data of a disk is a set of writes. It moves only by a fetch, and among connected nodes that work.
%%% Announcements arrive late, and a failure is noticed late. Delays come from the caller's `rand' state.
-module(start_world).

-export([new/1, act/2, run/2, hosts/1, is_running/2, working/1, is_connected/3]).
-export([data/2, memory/2, wait/2, take_begun/1]).

-record(vm, {
    name,
    run,
    lifecycle,
    majority,
    announcement = #{phase => joining},
    %% by host: its name, its run and its announcement
    peers = #{},
    task
}).

-record(host, {name, side = 1, memory, data = [], can_save = true, vm}).

-record(world, {
    hosts,
    now = 0,
    number = 0,
    queue = gb_trees:empty(),
    %% the time of the last message of each pair keeps them in order
    last = #{},
    %% the hosts that have begun to work, with their data then
    begun = []
}).

-define(NO_DNS, #{pending => false, failed => [], incomplete => false}).

%% @doc Returns stopped hosts with empty disks. All of them are contacts, by their addresses.
new(Count) ->
    Hosts = [{Id, #host{name = name(Id, 0)}} || Id <- lists:seq(1, Count)],
    #world{hosts = maps:from_list(Hosts)}.

hosts(#world{hosts = Hosts}) -> maps:keys(Hosts).
is_running(Id, World) -> vm(Id, World) =/= undefined.
data(Id, World) -> (host(Id, World))#host.data.
memory(Id, World) -> (host(Id, World))#host.memory.
wait(Id, World) -> read(majority_wait, Id, World).
take_begun(#world{begun = Begun} = World) -> {Begun, World#world{begun = []}}.

working(World) ->
    [Id || Id <- hosts(World), is_running(Id, World), read(can_work, Id, World)].

is_connected(A, B, World) ->
    is_running(A, World) andalso is_running(B, World) andalso
        (host(A, World))#host.side =:= (host(B, World))#host.side.

%%%===================================================================
%%% Actions
%%%===================================================================

%% @doc Applies an action. One that does not fit the state of its host does nothing.
act({side, Id, Side}, World) ->
    reconnect(Id, World, set_host(Id, #host.side, Side, World));
act({write, Id, Write}, World) ->
    share([Write | data(Id, World)], Id, World);
act({can_save, Id, CanSave}, World) ->
    set_host(Id, #host.can_save, CanSave, World);
act({copy_disk, From, To}, World) ->
    set_host(To, #host.memory, memory(From, World), World);
act({Action, Id}, World) ->
    act(Action, Id, vm(Id, World), World#world{number = World#world.number + 1}).

act(start, Id, undefined, #world{number = Run} = World) ->
    Settings = #{min_members => majority, contacts => ["hosts"], contact_retry_ms => 5000},
    Memory =
        case memory(Id, World) of
            undefined -> barrel_p2p_majority_memory:new(integer_to_binary(Run));
            Stored -> Stored
        end,
    Vm = #vm{
        name = (host(Id, World))#host.name,
        run = Run,
        lifecycle = barrel_p2p_lifecycle_machine:new(named, Settings),
        majority = barrel_p2p_majority_machine:new(Memory)
    },
    Booted = reconnect(Id, World, set_host(Id, #host.vm, Vm, World)),
    Started = lifecycle(Id, {remembered, []}, lifecycle(Id, started, Booted)),
    local(Id, 0, tick, local(Id, delay(), {lifecycle, {dns, ?NO_DNS}}, Started));
act(wipe, Id, undefined, World) ->
    set_host(Id, #host.data, [], set_host(Id, #host.memory, undefined, World));
act(rename, Id, undefined, World) ->
    set_host(Id, #host.name, name(Id, World#world.number), World);
act(stop, Id, #vm{}, World) ->
    local(Id, delay(), leave, lifecycle(Id, {leaving, 1}, World));
act(kill, Id, #vm{}, World) ->
    reconnect(Id, World, set_host(Id, #host.vm, undefined, World));
act(crash_majority, Id, #vm{}, World) ->
    Machine = barrel_p2p_majority_machine:new(memory(Id, World)),
    majority(Id, check, set_vm(Id, #vm.majority, Machine, World));
act(force, Id, #vm{}, World) ->
    majority(Id, force, World);
act(_Action, _Id, _Vm, World) ->
    World.

share(Data, Id, World) ->
    Ids = [Other || Other <- working(World), is_connected(Id, Other, World)],
    All = lists:usort(Data ++ lists:append([data(Other, World) || Other <- Ids])),
    lists:foldl(fun(Other, Acc) -> set_host(Other, #host.data, All, Acc) end, World, Ids).

reconnect(Id, Before, After) ->
    Update = fun(Other, World) ->
        case {is_connected(Id, Other, Before), is_connected(Id, Other, After)} of
            {false, true} -> announce(Id, Other, announce(Other, Id, World));
            {true, false} -> send(Id, Other, {down, Id}, send(Other, Id, {down, Other}, World));
            _ -> World
        end
    end,
    lists:foldl(Update, After, hosts(After) -- [Id]).

%%%===================================================================
%%% Messages
%%%===================================================================

%% @doc Lets time pass.
run(Ms, #world{now = Now, queue = Queue} = World) ->
    case gb_trees:is_empty(Queue) orelse gb_trees:take_smallest(Queue) of
        {{At, _}, {Id, Run, Message}, Rest} when At =< Now + Ms ->
            Next = World#world{now = At, queue = Rest},
            case vm(Id, Next) of
                #vm{run = Run} = Vm -> run(Now + Ms - At, deliver(Message, Id, Vm, Next));
                _ -> run(Now + Ms - At, Next)
            end;
        _ ->
            World#world{now = Now + Ms}
    end.

deliver({entry, From, Name, Run, Entry}, Id, #vm{peers = Peers}, World) ->
    Peer = {Name, Run, barrel_p2p_majority_entry:decode(Entry)},
    Known = majority(Id, check, set_vm(Id, #vm.peers, Peers#{From => Peer}, World)),
    case Peers of
        #{From := _} -> Known;
        #{} -> lifecycle(Id, services_complete, lifecycle(Id, {node_up, peer@host}, Known))
    end;
deliver({down, From}, Id, #vm{peers = Peers}, World) ->
    majority(Id, check, set_vm(Id, #vm.peers, maps:remove(From, Peers), World));
deliver({left, From, Name}, Id, #vm{peers = Peers}, World) ->
    majority(Id, {gone, Name}, set_vm(Id, #vm.peers, maps:remove(From, Peers), World));
deliver(leave, Id, #vm{name = Name}, World) ->
    Notify = fun(Other, Acc) -> send(Id, Other, {left, Id, Name}, Acc) end,
    Copied = share(data(Id, World), Id, World),
    set_host(Id, #host.vm, undefined, lists:foldl(Notify, Copied, others(Id, World)));
deliver(tick, Id, _Vm, World) ->
    local(Id, 30000, tick, majority(Id, check, World));
deliver({lifecycle, Event}, Id, _Vm, World) ->
    lifecycle(Id, Event, World);
deliver({task, Task, load}, Id, #vm{task = Task}, World) ->
    majority(Id, loaded, World);
deliver({task, Task, {fetch, Plan}}, Id, #vm{task = Task}, World) ->
    fetch(Plan, Id, World);
deliver({task, _Cancelled, _}, _Id, _Vm, World) ->
    World.

fetch({How, Sources} = Plan, Id, World) ->
    Runs = maps:values(Sources),
    Reached = [Other || Other <- others(Id, World), lists:member((vm(Other, World))#vm.run, Runs)],
    case How of
        sponsored when Reached =/= [] -> copy([hd(Reached)], Plan, Id, World);
        _ when length(Reached) =:= length(Runs) -> copy(Reached, Plan, Id, World);
        _ -> majority(Id, {fetch_failed, Plan}, World)
    end.

copy(Sources, Plan, Id, World) ->
    Data = lists:usort(lists:append([data(Source, World) || Source <- [Id | Sources]])),
    majority(Id, {fetched, Plan}, set_host(Id, #host.data, Data, World)).

%%%===================================================================
%%% The machines
%%%===================================================================

lifecycle(Id, Event, #world{now = Now} = World) ->
    #vm{lifecycle = Before} = vm(Id, World),
    {Effects, After} = barrel_p2p_lifecycle_machine:handle_event(Now, Event, Before),
    Next = set_vm(Id, #vm.lifecycle, After, World),
    case {read(can_work, Id, World), read(can_work, Id, Next)} of
        {false, true} ->
            %% the first syncs of the maps
            #world{begun = Begun} = Synced = share([], Id, Next),
            perform(Effects, Id, Synced#world{begun = [{Id, data(Id, Synced)} | Begun]});
        _ ->
            perform(Effects, Id, Next)
    end.

majority(Id, Event, #world{now = Now} = World) ->
    #vm{majority = Before} = Vm = vm(Id, World),
    {Effects, After} = barrel_p2p_majority_machine:handle_event(Now, Event, view(Id, Vm, World), Before),
    perform(Effects, Id, set_vm(Id, #vm.majority, After, World)).

view(Id, #vm{name = Own, run = OwnRun, peers = Peers}, World) ->
    Contacts =
        case 2 * (map_size(Peers) + 1) > length(hosts(World)) of
            true -> enough;
            false -> {contacts, [<<"hosts">>]}
        end,
    Named = [{Name, Peer#{is_voter => true, incarnation => Run}} || {Name, Run, Peer} <- maps:values(Peers)],
    #{
        name => Own,
        incarnation => OwnRun,
        time => World#world.now,
        is_current => (host(Id, World))#host.can_save,
        is_voter => true,
        status => read(start_status, Id, World),
        peers => maps:from_list(Named),
        contacts => Contacts,
        has_unused_data => false
    }.

perform(Effects, Id, World) ->
    lists:foldl(fun(Effect, Acc) -> perform_one(Effect, Id, Acc) end, World, Effects).

perform_one(changed, Id, World) ->
    case read(epoch, Id, World) of
        {ok, Epoch} -> majority(Id, check, lifecycle(Id, {maps, Epoch, synced}, World));
        waiting -> majority(Id, check, World)
    end;
perform_one({set_timer, At}, Id, World) ->
    local(Id, At - World#world.now, {lifecycle, timeout}, World);
perform_one({apply_entries, Request}, Id, World) ->
    local(Id, 0, {lifecycle, {applied, Request}}, World);
perform_one(interrupted, _Id, World) ->
    World;
perform_one({store, Memory}, Id, World) ->
    set_host(Id, #host.memory, Memory, World);
perform_one({report, Round, Status}, Id, World) ->
    lifecycle(Id, {majority, Round, Status}, World);
perform_one({announce, Announcement}, Id, World) ->
    case vm(Id, World) of
        #vm{announcement = Announcement} ->
            World;
        #vm{} ->
            Changed = set_vm(Id, #vm.announcement, Announcement, World),
            lists:foldl(fun(Other, Acc) -> announce(Id, Other, Acc) end, Changed, others(Id, World))
    end;
perform_one(LoadOrFetch, Id, #world{number = Task} = World) ->
    local(Id, delay(), {task, Task, LoadOrFetch}, set_vm(Id, #vm.task, Task, World)).

%%%===================================================================
%%% Helpers
%%%===================================================================

announce(From, To, World) ->
    #vm{name = Name, run = Run, announcement = Announcement} = vm(From, World),
    send(From, To, {entry, From, Name, Run, barrel_p2p_majority_entry:encode(Announcement)}, World).

send(From, To, Message, #world{now = Now, last = Last} = World) ->
    At = max(Now + delay(), maps:get({From, To}, Last, 0)),
    local(To, At - Now, Message, World#world{last = Last#{{From, To} => At}}).

local(Id, Ms, Message, #world{now = Now, number = Number, queue = Queue} = World) ->
    case vm(Id, World) of
        #vm{run = Run} ->
            Queued = gb_trees:insert({Now + Ms, Number}, {Id, Run, Message}, Queue),
            World#world{number = Number + 1, queue = Queued};
        undefined ->
            World
    end.

%% Mostly short, and at times longer than the search of a node without the setting.
delay() ->
    1 + round(20000 * math:pow(rand:uniform(), 12)).

others(Id, World) -> [Other || Other <- hosts(World), Other =/= Id, is_connected(Id, Other, World)].
name(Id, Number) -> iolist_to_binary(io_lib:format("n~b@host~b", [Number, Id])).
host(Id, #world{hosts = Hosts}) -> map_get(Id, Hosts).
vm(Id, World) -> (host(Id, World))#host.vm.
read(Function, Id, World) -> barrel_p2p_lifecycle_machine:Function((vm(Id, World))#vm.lifecycle).

set_host(Id, Field, Value, #world{hosts = Hosts} = World) ->
    World#world{hosts = Hosts#{Id := setelement(Field, host(Id, World), Value)}}.

set_vm(Id, Field, Value, World) ->
    set_host(Id, #host.vm, setelement(Field, vm(Id, World), Value), World).
