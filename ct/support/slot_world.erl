%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Several {@link barrel_p2p_child_slot_life} machines of one slot, without processes and in virtual time.
%%%
%%% Each node has a model of its runner and its child, and gets the entries of the others late. The state
%%% of a child is the set of updates that it has acknowledged. Delays come from the caller's `rand' state.
-module(slot_world).

-export([new/2, act/2, run/3, children/1, acknowledged/1, losses/1, states_seen/1]).

-record(node, {
    life = barrel_p2p_child_slot_life:new(),
    status = stopped :: stopped | active | draining,
    drain,
    is_broken = false,
    paused_until = 0,
    %% `{Status, Tenure}' of each node, and what this node has last sent
    entries = #{},
    published,
    runner :: #{wish := atom(), order := atom(), used := boolean(), access := atom(), _ => _} | undefined,
    child = none :: none | {starting | working | quiet, Updates :: list()},
    kept :: list() | undefined
}).

-record(world, {
    now = 1,
    nodes,
    max_delay,
    %% by `{Time, Number}'; the time of the last message of each pair keeps them in order
    queue = gb_trees:empty(),
    last = #{},
    number = 0,
    cut_off = [],
    is_large = false,
    acknowledged = [],
    losses = [],
    seen = #{}
}).

%% As in barrel_p2p_ownership.
-define(DROP_COPIES_MS, 1000).
-define(MAX_BYTES, 1000).

new(Names, MaxDelayMs) ->
    #world{nodes = maps:from_keys(Names, #node{}), max_delay = MaxDelayMs}.

children(#world{nodes = Nodes}) ->
    [{Name, Updates} || {Name, #node{child = {_, Updates}}} <- maps:to_list(Nodes)].

acknowledged(#world{acknowledged = Updates}) -> Updates.

losses(#world{losses = Losses}) -> Losses.

states_seen(#world{seen = Seen}) -> maps:keys(Seen).

%%%===================================================================
%%% Actions
%%%===================================================================

act({status, Name, Status}, World) ->
    post(Name, Name, 0, {status, Status}, World);
act({Message, Name}, World) when Message =:= update; Message =:= crash ->
    post(Name, Name, 0, Message, World);
act({broken, Name, IsBroken}, World) ->
    set(Name, #node.is_broken, IsBroken, World);
act({large, IsLarge}, World) ->
    World#world{is_large = IsLarge};
%% The others declare a paused node unreachable, and it notices nothing until it continues.
act({pause, Name, Ms}, #world{now = Now} = World) ->
    #node{paused_until = Until} = get(Name, World),
    Paused = set(Name, #node.paused_until, max(Until, Now + Ms), World),
    post(Name, Name, 0, resumed, send_all(Name, {entry, undefined}, Paused));
act({cut, Name}, #world{cut_off = CutOff} = World) ->
    reconnect(World#world{cut_off = lists:usort([Name | CutOff])});
act(heal, World) ->
    reconnect(World#world{cut_off = []});
act({kill, Name}, #world{nodes = Nodes, queue = Queue} = World) ->
    Others = [Item || {_, {To, _, _}} = Item <- gb_trees:to_list(Queue), To =/= Name],
    Killed = World#world{nodes = Nodes#{Name := #node{}}, queue = gb_trees:from_orddict(Others)},
    reconnect(send_all(Name, channel_down, Killed)).

reconnect(#world{nodes = Nodes} = World) ->
    Reconnect = fun({From, To}, Acc) ->
        case is_reachable(From, To, Acc) of
            true -> send(From, To, {entry, entry(get(From, Acc))}, Acc);
            false -> post(From, To, 0, channel_down, post(From, To, 0, {entry, undefined}, Acc))
        end
    end,
    lists:foldl(Reconnect, World, [{From, To} || From <- maps:keys(Nodes), To <- maps:keys(Nodes), From =/= To]).

%% @doc Lets time pass, and calls `Check' with the world after each message.
run(Ms, Check, #world{now = Now} = World) ->
    run_until(Now + Ms, Check, World).

run_until(End, Check, #world{queue = Queue} = World) ->
    case gb_trees:is_empty(Queue) orelse gb_trees:take_smallest(Queue) of
        {{Time, Number}, {To, From, Message} = Item, Rest} when Time =< End ->
            Next =
                case get(To, World) of
                    #node{paused_until = Until} when Until > Time ->
                        World#world{queue = gb_trees:insert({Until, Number}, Item, Rest)};
                    _ ->
                        settle(To, deliver(Message, From, To, World#world{now = Time, queue = Rest}))
                end,
            Check(Next),
            run_until(End, Check, Next);
        _ ->
            World#world{now = End}
    end.

%%%===================================================================
%%% Messages
%%%===================================================================

deliver({status, Status}, _From, Name, #world{number = Number} = World) ->
    Drain =
        case Status of
            draining -> Number;
            _ -> undefined
        end,
    event(Name, tick, set(Name, #node.status, Status, set(Name, #node.drain, Drain, World)));
deliver(resumed, _From, Name, World) ->
    set(Name, #node.published, undefined, World);
deliver({entry, Entry}, From, Name, World) ->
    #node{entries = Entries} = Node = get(Name, World),
    Next = set(Name, #node.entries, Entries#{From => Entry}, World),
    case others(Node) =:= others(get(Name, Next)) of
        true -> Next;
        false -> event(Name, {others_changed, others(Node)}, Next)
    end;
deliver({event, Event}, _From, Name, World) ->
    event(Name, Event, World);
deliver(channel_down, From, Name, World) ->
    event(Name, {take_ended, error}, event(Name, {give_ended, From, error}, World));
deliver({question, Round}, From, Name, World) ->
    Next = event(Name, {question, From}, World),
    #node{life = Life} = Node = get(Name, Next),
    Answer = barrel_p2p_child_slot_life:answer(env(Name, Node, Next), Life),
    send(Name, From, {event, {answer, Name, Round, Answer}}, Next);
deliver({give, Fence}, From, Name, World) ->
    Next = event(Name, {give, Fence, From}, World),
    #node{life = Life, kept = Kept} = get(Name, Next),
    case state(Name, World) =/= giving andalso state(Name, Next) =:= giving of
        true -> send(Name, From, {parcel, barrel_p2p_child_slot_life:tenure(Life), Kept}, Next);
        false -> send(Name, From, {event, {take_ended, ok}}, Next)
    end;
deliver({parcel, Tenure, Kept}, From, Name, World) ->
    Taken = event(Name, {taken, Tenure, Kept}, World),
    Ended =
        case state(Name, Taken) of
            taking -> event(Name, {take_ended, ok}, Taken);
            _ -> Taken
        end,
    send(Name, From, {event, {give_ended, Name, {ok, Name}}}, Ended);
deliver({runner, Pid, Message}, _From, Name, World) ->
    case get(Name, World) of
        #node{runner = #{pid := Pid}} = Node -> handle_runner(Message, Name, Node, World);
        _ -> World
    end;
deliver(update, _From, Name, #world{number = Update, acknowledged = Acknowledged} = World) ->
    case get(Name, World) of
        #node{child = {working, Updates}, runner = #{order := Order, used := IsUsed, access := Access} = Runner} = Node when
            Order =/= start, IsUsed orelse Access =:= open orelse Access =:= won
        ->
            Updated = Node#node{child = {working, [Update | Updates]}, runner = Runner#{used := true}},
            put(Name, Updated, World#world{number = Update + 1, acknowledged = [Update | Acknowledged]});
        _ ->
            World
    end;
deliver(crash, _From, Name, World) ->
    send_runner(Name, step, put(Name, stop_child(get(Name, World)), World)).

%%%===================================================================
%%% The runner
%%%===================================================================

%% A real runner without a child has exited by now.
handle_runner(Message, _Name, #node{runner = #{order := release}, child = none}, World) when Message =/= step ->
    World;
handle_runner({order, Order, _Fence}, Name, #node{runner = Runner} = Node, World) ->
    send_runner(Name, step, put(Name, Node#node{runner = Runner#{order := Order}}, World));
handle_runner({outbid, _, _, _}, Name, _Node, World) ->
    deliver(crash, Name, Name, World);
handle_runner({no_channel, _}, _Name, _Node, World) ->
    World;
handle_runner(step, Name, #node{runner = #{order := Order}} = Node, World) ->
    case step_child(Order, Node) of
        exit -> exit_runner(Name, World);
        Node -> World;
        Changed -> send_runner(Name, step, put(Name, Changed, World))
    end.

step_child(Order, _Node) when Order =:= release; Order =:= abort; Order =:= lost -> exit;
step_child(Order, #node{child = none} = Node) when Order =:= wait; Order =:= refuse; Order =:= stop -> Node;
step_child(_Order, #node{child = none, kept = undefined} = Node) -> Node#node{child = {starting, []}};
step_child(_Order, #node{child = none, kept = Kept} = Node) -> Node#node{child = {starting, Kept}};
step_child(_Order, #node{child = {starting, _}, is_broken = true} = Node) -> Node#node{child = none};
step_child(_Order, #node{child = {starting, Updates}} = Node) -> Node#node{child = {working, Updates}, kept = undefined};
step_child(close, #node{child = {_, Updates}} = Node) -> Node#node{child = {quiet, Updates}};
step_child(stop, Node) -> stop_child(Node);
step_child(_Order, #node{child = {_, Updates}} = Node) -> Node#node{child = {working, Updates}}.

stop_child(#node{child = {_, Updates}} = Node) -> Node#node{child = none, kept = Updates};
stop_child(Node) -> Node.

exit_runner(Name, World) ->
    Stopped = put(Name, stop_child(get(Name, World)), World),
    set(Name, #node.runner, undefined, event(Name, runner_down, Stopped)).

settle(Name, World) ->
    Assigned = follow_ring(Name, get(Name, World), World),
    Reported = send_report(Name, get(Name, Assigned), Assigned),
    #node{published = Published} = Node = get(Name, Reported),
    case entry(Node) of
        Published -> Reported;
        Entry -> send_all(Name, {entry, Entry}, set(Name, #node.published, Entry, Reported))
    end.

follow_ring(Name, #node{status = stopped, runner = #{}}, World) ->
    exit_runner(Name, World);
follow_ring(Name, #node{runner = Runner} = Node, World) ->
    case {owner(Name, Node), Runner} of
        {{_, Name}, undefined} ->
            set(Name, #node.runner, #{pid => make_ref(), wish => stay, order => wait, used => false, access => open}, World);
        {_, undefined} ->
            World;
        {{_, Name}, _} ->
            set(Name, #node.runner, Runner#{wish := stay}, World);
        _ ->
            set(Name, #node.runner, Runner#{wish := leave}, World)
    end.

send_report(_Name, #node{runner = undefined}, World) ->
    World;
send_report(Name, #node{runner = #{order := Order} = Runner, child = Child, life = Life} = Node, World) ->
    Status =
        case {Child, Order} of
            {none, close} -> quiet;
            {none, stop} -> stopped;
            {none, _} -> none;
            {{Phase, _}, _} -> Phase
        end,
    Report = (maps:with([pid, wish], Runner))#{
        set => {ring, r, 1}, child => Status, stateful => true, failing => Node#node.is_broken, has_quorum => false
    },
    case barrel_p2p_child_slot_life:runner(Life) of
        Report -> World;
        _ -> event(Name, {runner, Report}, World)
    end.

%% The first active node, or else the first draining one.
owner(Name, #node{entries = Entries} = Node) ->
    All = maps:to_list(Entries#{Name => entry(Node)}),
    lists:min([{none, none} | [{Status, Member} || {Member, {Status, _}} <- All, Status =/= stopped]]).

%%%===================================================================
%%% The machine
%%%===================================================================

event(Name, Event, #world{seen = Seen, number = Number} = World) ->
    #node{life = Before} = Node = get(Name, World),
    {Life, Effects} = barrel_p2p_child_slot_life:handle(Event, env(Name, Node, World), Before),
    State = barrel_p2p_child_slot_life:state(Life),
    Stored = set(Name, #node.life, Life, World#world{seen = Seen#{State => []}, number = Number + 1}),
    Next = lists:foldl(fun(Effect, Acc) -> run_effect(Effect, Name, Acc) end, Stored, Effects),
    case State of
        queued -> post(timer, Name, delay(World), {event, may_stop}, Next);
        _ -> Next
    end.

env(Name, #node{entries = Entries, runner = Runner} = Node, #world{now = Now, number = Number} = World) ->
    Members = [Member || {Member, {_, _}} <- maps:to_list(Entries)],
    #{
        node => Name,
        now => Now,
        others => others(Node),
        salvagers => [],
        members => Members,
        %% only one, so that the other nodes must be found as in a large cluster
        referees => fun() -> [lists:max([Name | Members])] end,
        can_start => true,
        has_parent => fun() -> true end,
        destination => fun(_Set) -> destination(Name, owner(Name, Node)) end,
        keeps_share => fun(_Set) -> Node#node.status =:= active end,
        drain => Node#node.drain,
        bytes => bytes(Node, World),
        is_used => Runner =/= undefined andalso map_get(used, Runner),
        next_fence => fun(Above) -> max(Above + 1, 10 * Number) end,
        history => fun(_Fence) -> {rand:uniform(length(Members) + 1), true} end
    }.

destination(Name, {active, Name}) -> here;
destination(_Name, {active, Owner}) -> {node, Owner, ?MAX_BYTES};
destination(_Name, _Draining) -> nowhere.

bytes(#node{kept = undefined}, _World) -> 0;
bytes(_Node, #world{is_large = true}) -> ?MAX_BYTES + 1;
bytes(_Node, _World) -> ?MAX_BYTES.

run_effect({to_runner, Message}, Name, World) ->
    send_runner(Name, Message, World);
run_effect({access, Access}, Name, World) ->
    #node{runner = Runner} = get(Name, World),
    set(Name, #node.runner, Runner#{access := Access}, World);
run_effect({ask, To, Round}, Name, World) ->
    send(Name, To, {question, Round}, World);
run_effect({take, From, Fence, _Bytes}, Name, World) ->
    case is_reachable(Name, From, World) of
        true -> send(Name, From, {give, Fence}, World);
        false -> post(timer, Name, delay(World), {event, {take_ended, error}}, World)
    end;
run_effect({drop_copies, Holders, Fence}, Name, World) ->
    Notify = fun(Holder, Acc) -> send(Name, Holder, {event, {successor_works, Name, Fence}}, Acc) end,
    post(timer, Name, min(World#world.max_delay, ?DROP_COPIES_MS), {event, copies_dropped}, lists:foldl(Notify, World, Holders));
run_effect({keep_state, Kept}, Name, World) ->
    set(Name, #node.kept, Kept, World);
run_effect(drop_state, Name, World) ->
    set(Name, #node.kept, undefined, World);
run_effect({state_lost, Cause}, _Name, #world{losses = Losses} = World) ->
    World#world{losses = [Cause | Losses]};
run_effect(salvage, Name, World) ->
    post(timer, Name, delay(World), {event, salvage_ended}, World);
run_effect(state_found, _Name, World) ->
    World;
run_effect({tick_at, Time}, Name, #world{now = Now} = World) ->
    post(timer, Name, Time - Now, {event, tick}, World).

%%%===================================================================
%%% Helpers
%%%===================================================================

entry(#node{status = Status, life = Life}) ->
    {Status, barrel_p2p_child_slot_life:tenure(Life)}.

others(#node{entries = Entries}) ->
    maps:from_list([{Name, Tenure} || {Name, {_, #{} = Tenure}} <- maps:to_list(Entries)]).

state(Name, World) ->
    barrel_p2p_child_slot_life:state((get(Name, World))#node.life).

send_runner(Name, Message, World) ->
    case get(Name, World) of
        #node{runner = #{pid := Pid}} when Message =:= step -> post(timer, Name, 1 + delay(World), {runner, Pid, step}, World);
        #node{runner = #{pid := Pid}} -> post(server, Name, rand:uniform(3), {runner, Pid, Message}, World);
        _ -> World
    end.

send_all(From, Message, #world{nodes = Nodes} = World) ->
    lists:foldl(fun(To, Acc) -> send(From, To, Message, Acc) end, World, maps:keys(Nodes) -- [From]).

send(From, To, Message, World) ->
    case is_reachable(From, To, World) of
        true -> post(From, To, delay(World), Message, World);
        false -> World
    end.

is_reachable(From, To, #world{cut_off = CutOff}) ->
    not lists:member(From, CutOff) andalso not lists:member(To, CutOff).

%% Entries and the messages of a channel overtake each other.
post(From, To, Delay, Message, #world{now = Now, queue = Queue, last = Last, number = Number} = World) ->
    Path = {From, To, is_tuple(Message) andalso element(1, Message) =:= entry},
    Time =
        case From of
            timer -> Now + Delay;
            _ -> max(Now + Delay, maps:get(Path, Last, 0))
        end,
    World#world{queue = gb_trees:insert({Time, Number}, {To, From, Message}, Queue), last = Last#{Path => Time}, number = Number + 1}.

delay(#world{max_delay = Max}) ->
    round(Max * math:pow(rand:uniform(), 4)).

get(Name, #world{nodes = Nodes}) -> map_get(Name, Nodes).

put(Name, Node, #world{nodes = Nodes} = World) -> World#world{nodes = Nodes#{Name := Node}}.

set(Name, Field, Value, World) -> put(Name, setelement(Field, get(Name, World), Value), World).
