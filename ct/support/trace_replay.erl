%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Replays a {@link member_trace} in virtual time, with one instance of a model for each node. Runs in the caller
%%% and uses its `rand' state.
%%%
%%% Like {@link barrel_p2p_entries}, a node publishes one entry, which the others receive after a delay and see while they
%%% report the node up. A model can also send messages, which are lost, duplicated and reordered.
-module(trace_replay).

-export([run/3, to_true_time/2]).

-export_type([options/0, context/0, output/0, log/0]).

-type options() :: #{
    %% the probabilities of a message being lost, sent twice, and delayed by up to `late_ms'
    loss := float(),
    duplication := float(),
    late := float(),
    late_ms := pos_integer(),
    %% each clock runs at the true rate, or faster by this fraction
    drift := float(),
    %% the others are for the model
    _ => _
}.
-type context() :: #{
    node := node(),
    %% the node's monotonic and wall clocks, in milliseconds. A wall clock is right, or an hour off.
    now := integer(),
    wall := non_neg_integer(),
    clock := clock(),
    %% as in barrel_p2p_lifecycle_machine
    joining := boolean(),
    others := #{node() => Entry :: term()},
    disk := term(),
    options := options()
}.
%% A `timer' replaces the previous one and causes `evaluate'. Only the `disk' survives a kill.
-type output() :: {publish | disk | note, term()} | {send, node(), term()} | {timer, Now :: integer()}.
%% The notes and faults in order, with their true times. `settled' has the entries of the running nodes, by side.
-type log() :: [{Ms :: integer(), {note, node(), term()} | {settled, [#{node() => term()}, ...]} | member_trace:event()}].
-type clock() :: {Rate :: float(), Offset :: integer()}.

-callback init(context()) -> State :: term().
-callback handle(evaluate | stop | {message, From :: node(), term()}, context(), State) -> {[output()], State}.

-record(node, {
    state :: term(),
    clock :: clock(),
    wall_offset :: integer(),
    joining_until :: integer(),
    paused_until = 0 :: integer(),
    %% the true times of the model's timer, and of the pending reaction to a change
    timer :: integer() | undefined,
    reaction :: integer() | undefined,
    %% above the versions of the node's earlier runs, and below those of this one
    incarnation = erlang:unique_integer([monotonic]) :: integer(),
    own = {0, none} :: {Version :: integer(), Entry :: term()},
    up = #{} :: #{node() => []},
    %% the latest entries that have arrived, and those of them whose node is up
    received = #{} :: #{node() => {Version :: integer(), Entry :: term()}},
    others = #{} :: #{node() => term()}
}).

-record(world, {
    model :: module(),
    options :: options(),
    now = 0 :: integer(),
    queue = gb_trees:empty() :: gb_trees:tree({integer(), integer()}, {node(), term()}),
    nodes = #{} :: #{node() => #node{}},
    disks = #{} :: #{node() => term()},
    minority = #{} :: #{node() => []},
    log = [] :: log()
}).

%% As in docs/how-to/simulation.md, an entry reaches 1,000 nodes in this time.
-define(ENTRY_MS, 800).
%% A process reacts to a change within this time, and handles all later changes with it.
-define(REACTION_MS, 400).
-define(MESSAGE_MS, 100).
-define(SYNC_MS, 2000).
-define(MAX_JOINING_MS, 15000).
-define(HOUR_MS, 3600000).

%% @doc Replays a trace up to its last event.
-spec run(Model :: module(), member_trace:trace(), options()) -> log().
run(Model, Trace, Options) ->
    Replay = fun({At, Event}, World) -> apply_event(Event, log_fault(Event, advance(At, World))) end,
    lists:reverse((lists:foldl(Replay, #world{model = Model, options = Options}, Trace))#world.log).

%% @doc Returns the first true time at which a node's monotonic clock shows at least `Now'.
-spec to_true_time(Now :: integer(), clock()) -> integer().
to_true_time(Now, {Rate, Offset} = Clock) ->
    Estimate = floor((Now - Offset) / Rate),
    hd([Time || Time <- [Estimate, Estimate + 1, Estimate + 2], read_clock(Time, Clock) >= Now]).

read_clock(Time, {Rate, Offset}) ->
    floor(Time * Rate) + Offset.

%%%===================================================================
%%% The trace
%%%===================================================================

log_fault({Change, _, _}, World) when Change =:= up; Change =:= down -> World;
log_fault(settled, World) -> World;
log_fault(Fault, World) -> log(Fault, World).

apply_event({members, Names}, World) ->
    Started = lists:foldl(fun start_node/2, World, Names),
    Up = maps:from_keys(Names, []),
    Joined = maps:map(fun(Name, Node) -> Node#node{up = maps:remove(Name, Up), joining_until = ?SYNC_MS} end, Started#world.nodes),
    lists:foldl(fun(Name, Acc) -> schedule(?SYNC_MS, Name, changed, Acc) end, Started#world{nodes = Joined}, Names);
apply_event({start, Name}, #world{nodes = Nodes} = World) when not is_map_key(Name, Nodes) ->
    start_node(Name, World);
apply_event({stop, Name}, #world{nodes = Nodes} = World) when is_map_key(Name, Nodes) ->
    call_model(stop, Name, map_get(Name, Nodes), World);
apply_event({kill, Name}, #world{nodes = Nodes} = World) ->
    World#world{nodes = maps:remove(Name, Nodes)};
apply_event({pause, Name, Ms}, #world{now = Now, nodes = Nodes} = World) when is_map_key(Name, Nodes) ->
    put_node(Name, (map_get(Name, Nodes))#node{paused_until = Now + Ms}, World);
apply_event({split, Names}, World) ->
    World#world{minority = maps:from_keys(Names, [])};
apply_event(heal, World) ->
    World#world{minority = #{}};
apply_event({up, Name, Members}, #world{now = Now, nodes = Nodes} = World) when is_map_key(Name, Nodes) ->
    %% The node shows the entries that it has kept, until a sync brings the current ones. Like the registry, it drops those
    %% of an earlier incarnation.
    #node{up = Up, others = Others, joining_until = Until} = Node = map_get(Name, Nodes),
    Starts = maps:from_list([{Member, {Start, none}} || Member <- Members, #{Member := #node{incarnation = Start}} <- [Nodes]]),
    Received = maps:merge_with(fun(_Member, Known, Start) -> max(Known, Start) end, Node#node.received, Starts),
    Kept = maps:from_list([{Member, Entry} || Member <- Members, #{Member := {_, Entry}} <- [Received], Entry =/= none]),
    Joined = min(Until, Now + ?SYNC_MS),
    Shown = Node#node{
        up = maps:merge(Up, maps:from_keys(Members, [])),
        received = Received,
        others = maps:merge(maps:without(Members, Others), Kept),
        joining_until = Joined
    },
    Current = [{Member, Own} || Member <- Members, #{Member := #node{own = {_, Entry} = Own}} <- [Nodes], Entry =/= none],
    Syncing = schedule(Now + rand:uniform(?ENTRY_MS), Name, {entries, Current}, react(Name, Shown, World)),
    case Joined < Until of
        true -> schedule(Joined, Name, changed, Syncing);
        false -> Syncing
    end;
apply_event({down, Name, Members}, #world{nodes = Nodes} = World) when is_map_key(Name, Nodes) ->
    #node{up = Up, others = Others} = Node = map_get(Name, Nodes),
    react(Name, Node#node{up = maps:without(Members, Up), others = maps:without(Members, Others)}, World);
apply_event(settled, #world{nodes = Nodes, minority = Minority} = World) ->
    Entries = maps:map(fun(_, #node{own = {_, Entry}}) -> Entry end, Nodes),
    Sides = [maps:without(maps:keys(Minority), Entries), maps:with(maps:keys(Minority), Entries)],
    log({settled, [Side || Side <- Sides, Side =/= #{}]}, World);
apply_event(_NotApplicable, World) ->
    World.

start_node(Name, #world{model = Model, now = Now, options = #{drift := Drift}} = World) ->
    Node = #node{
        clock = {1 + Drift * (rand:uniform(2) - 1), -rand:uniform(1 bsl 30)},
        wall_offset = ?HOUR_MS * rand:uniform(3),
        joining_until = Now + ?MAX_JOINING_MS
    },
    Started = react(Name, Node#node{state = Model:init(context(Name, Node, World))}, World),
    schedule(Node#node.joining_until, Name, changed, Started).

%%%===================================================================
%%% The nodes
%%%===================================================================

advance(Until, #world{queue = Queue, nodes = Nodes} = World) ->
    case gb_trees:is_empty(Queue) orelse gb_trees:take_smallest(Queue) of
        {{At, _}, {Name, Input}, Rest} when At =< Until ->
            Next = World#world{now = At, queue = Rest},
            case Nodes of
                #{Name := #node{paused_until = Resume}} when Resume > At -> advance(Until, schedule(Resume, Name, Input, Next));
                #{Name := Node} -> advance(Until, deliver(Input, Name, Node, Next));
                _ -> advance(Until, Next)
            end;
        _ ->
            World#world{now = Until}
    end.

deliver({entries, Entries}, Name, Node, World) ->
    react(Name, lists:foldl(fun receive_entry/2, Node, Entries), World);
deliver(changed, Name, Node, World) ->
    react(Name, Node, World);
deliver({reaction, At}, Name, #node{reaction = At} = Node, World) ->
    call_model(evaluate, Name, Node#node{reaction = undefined}, World);
deliver({timer, At}, Name, #node{timer = At} = Node, World) ->
    call_model(evaluate, Name, Node#node{timer = undefined}, World);
deliver({message, _, _} = Message, Name, Node, World) ->
    call_model(Message, Name, Node, World);
deliver({_Cancelled, _At}, _Name, _Node, World) ->
    World.

receive_entry({From, {Version, Entry} = Versioned}, #node{up = Up, received = Received, others = Others} = Node) ->
    case Received of
        #{From := {Known, _}} when Known >= Version -> Node;
        _ when is_map_key(From, Up) -> Node#node{received = Received#{From => Versioned}, others = Others#{From => Entry}};
        _ -> Node#node{received = Received#{From => Versioned}}
    end.

react(Name, #node{reaction = undefined} = Node, #world{now = Now} = World) ->
    At = Now + rand:uniform(?REACTION_MS),
    schedule(At, Name, {reaction, At}, put_node(Name, Node#node{reaction = At}, World));
react(Name, Node, World) ->
    put_node(Name, Node, World).

call_model(Input, Name, Node, #world{model = Model} = World) ->
    {Outputs, State} = Model:handle(Input, context(Name, Node, World), Node#node.state),
    lists:foldl(fun(Output, Acc) -> apply_output(Output, Name, Acc) end, put_node(Name, Node#node{state = State}, World), Outputs).

context(Name, #node{clock = Clock} = Node, #world{now = Now} = World) ->
    #{
        node => Name,
        now => read_clock(Now, Clock),
        wall => Now + Node#node.wall_offset,
        clock => Clock,
        joining => Now < Node#node.joining_until,
        others => Node#node.others,
        disk => maps:get(Name, World#world.disks, undefined),
        options => World#world.options
    }.

apply_output({publish, Entry}, Name, #world{nodes = Nodes} = World) ->
    case map_get(Name, Nodes) of
        #node{own = {_, Entry}} -> World;
        Node -> publish(Name, Node#node{own = {erlang:unique_integer([monotonic]), Entry}}, World)
    end;
apply_output({send, To, Message}, Name, #world{options = #{loss := Loss, duplication := Duplication}} = World) ->
    Copies = [Copy || is_connected(Name, To, World), Copy <- [1 | [2 || rand:uniform() < Duplication]], rand:uniform() >= Loss],
    lists:foldl(fun(_, Acc) -> schedule(arrival_time(Acc), To, {message, Name, Message}, Acc) end, World, Copies);
apply_output({timer, Time}, Name, #world{now = Now, nodes = Nodes} = World) ->
    #node{clock = Clock, timer = Before} = Node = map_get(Name, Nodes),
    case max(Now, to_true_time(Time, Clock)) of
        Before -> World;
        At -> schedule(At, Name, {timer, At}, put_node(Name, Node#node{timer = At}, World))
    end;
apply_output({disk, Term}, Name, #world{disks = Disks} = World) ->
    World#world{disks = Disks#{Name => Term}};
apply_output({note, Note}, Name, World) ->
    log({note, Name, Note}, World).

publish(Name, #node{own = Own} = Node, #world{now = Now, nodes = Nodes} = World) ->
    Input = {entries, [{Name, Own}]},
    Receivers = lists:sort([Other || Other <- maps:keys(Nodes), Other =/= Name, is_connected(Name, Other, World)]),
    lists:foldl(fun(To, Acc) -> schedule(Now + rand:uniform(?ENTRY_MS), To, Input, Acc) end, put_node(Name, Node, World), Receivers).

arrival_time(#world{now = Now, options = #{late := Late, late_ms := LateMs}}) ->
    case rand:uniform() < Late of
        true -> Now + rand:uniform(LateMs);
        false -> Now + rand:uniform(?MESSAGE_MS)
    end.

is_connected(One, Other, #world{minority = Minority}) ->
    is_map_key(One, Minority) =:= is_map_key(Other, Minority).

schedule(At, Name, Input, #world{queue = Queue} = World) ->
    World#world{queue = gb_trees:insert({At, erlang:unique_integer([monotonic])}, {Name, Input}, Queue)}.

put_node(Name, Node, #world{nodes = Nodes} = World) ->
    World#world{nodes = Nodes#{Name => Node}}.

log(Event, #world{now = Now, log = Log} = World) ->
    World#world{log = [{Now, Event} | Log]}.
