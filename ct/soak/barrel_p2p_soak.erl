%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc `make soak': random work and random faults on a real cluster, for a given time.
%%%
%%% The cluster has eight nodes with three neighbours each. Forty times a second {@link barrel_p2p_soak_choice} draws
%%% the next operation: application work or a fault. Operations run concurrently, each in its own
%%% process. Acknowledged results go into a model ({@link barrel_p2p_soak_model}). At a *checkpoint* the
%%% driver heals the network, starts all nodes, and checks the invariants ({@link barrel_p2p_soak_check}).
%%%
%%% The first checkpoint comes after a quarter of the time and records the baseline for memory. Others follow
%%% every ten minutes and at the end. Memory is compared on the *permanent* nodes, whose VM is never stopped;
%%% they are still partitioned and suspended, and leave the cluster.
%%%
%%% The driver process blocks only at checkpoints. An operation *locks* what it changes, such as a key of
%%% a map. It is skipped if the lock is taken or its node is unavailable.
-module(barrel_p2p_soak).

%% API
-export([main/0]).
%% For barrel_p2p_soak_check
-export([on/4]).

-export_type([soak/0]).

-define(NODES, 8).
-define(ACTIVE, 3).
%% Slots for nodes. Those above ?NODES are for nodes that are added and later leave for good.
-define(SLOTS, 10).
%% The slots of the permanent nodes. The first three nodes are the contacts, and may be stopped.
-define(PERMANENT, [4, 5, 6]).
%% At most this number of nodes may be down, out or frozen at one time.
-define(MAX_MISSING, 3).
-define(TICK_MS, 25).
-define(SUMMARY_MS, 30000).
-define(CHECK_EVERY_MS, 600000).
%% With more operations in progress the machine is overloaded, and new ones are skipped.
-define(MAX_UNDER_WAY, 200).
%% Longer than any timeout on a node. An operation that takes longer is lost.
-define(OPERATION_TIMEOUT_MS, 180000).
%% Delay before a lock is free again, so that the next writer of a key has a later wall clock.
-define(BETWEEN_WRITERS_MS, 10).
-define(NAMES, 30).
-define(KEYS, 100).
-define(MAX_VALUE, 2000).
-define(MAX_BROADCAST, 4000).
-define(MAX_BULK, 4194304).
-define(TAG, soak).
-define(MEMORY, soak_memory).
-define(DISK, soak_disk).

-type status() ::
    up
    %% the node runs, but has left the cluster
    | out
    | frozen
    | down
    %% a start, stop, join or leave is in progress
    | changing.
-record(op, {
    kind :: atom(),
    node :: node() | none,
    epoch = 0 :: non_neg_integer(),
    locks = [] :: [term()],
    %% data that the handler of its result needs
    context = none :: term()
}).
-record(soak, {
    cluster :: barrel_p2p_test_cluster:cluster(),
    rng :: barrel_p2p_soak_choice:rng(),
    model = barrel_p2p_soak_model:new() :: barrel_p2p_soak_model:model(),
    slots = #{} :: #{1..?SLOTS => node()},
    %% the epoch counts the starts of a node's VM
    nodes = #{} :: #{node() => {status(), Epoch :: non_neg_integer()}},
    ops = #{} :: #{reference() => #op{}},
    locked = #{} :: #{term() => []},
    due = #{} :: #{reference() => {Action :: term(), reference()}},
    settling = false :: boolean(),
    cut = false :: boolean(),
    sequence = 0 :: non_neg_integer(),
    began :: integer(),
    %% a log of the start and the result of each operation, for debugging
    journal :: file:io_device(),
    counts = #{} :: #{{atom(), done | reported | skipped | gone | wrong} => pos_integer()},
    deliveries = #{} :: #{{node(), Epoch :: non_neg_integer()} => #{term() => pos_integer()}},
    events = #{} :: #{{node(), Epoch :: non_neg_integer()} => [term()]},
    %% the registered processes of the library when the node started
    processes = #{} :: #{node() => [{atom(), pid()}]},
    added = 0 :: non_neg_integer(),
    wrong = [] :: [{Invariant :: atom(), term()}],
    baseline = none :: none | barrel_p2p_soak_check:baseline()
}).
-opaque soak() :: #soak{}.

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Reads the flags `-minutes' and `-seed'. Halts with 0 if all invariants hold, else with 1.
-spec main() -> no_return().
main() ->
    {ok, [[Minutes]]} = init:get_argument(minutes),
    {ok, [[Seed]]} = init:get_argument(seed),
    {Pid, Monitor} = spawn_monitor(fun() -> exit({broken, soak(number(Minutes), list_to_integer(Seed))}) end),
    receive
        {'DOWN', Monitor, process, Pid, {broken, 0}} ->
            halt(0);
        {'DOWN', Monitor, process, Pid, {broken, N}} ->
            print("soak: FAILED: ~b of the invariants are broken; again with: make soak MINUTES=~s SEED=~s", [N, Minutes, Seed]),
            halt(1);
        {'DOWN', Monitor, process, Pid, Reason} ->
            print("soak: FAILED: ~tp~nagain with: make soak MINUTES=~s SEED=~s", [Reason, Minutes, Seed]),
            halt(1)
    end.

%% Parses an integer or a float.
-spec number(string()) -> number().
number(Text) ->
    try
        list_to_float(Text)
    catch
        error:badarg -> list_to_integer(Text)
    end.

%% @doc Calls a function on a node over its control connection.
-spec on(soak(), node(), {module(), atom()}, [term()]) -> term().
on(#soak{cluster = Cluster}, Node, {Module, Function}, Arguments) ->
    barrel_p2p_test_cluster:call(Cluster, Node, Module, Function, Arguments).

%%%===================================================================
%%% The run
%%%===================================================================

soak(Minutes, Seed) ->
    print("soak: ~p minutes, ~b nodes with ~b neighbours each, OTP ~s, ~b processors", [
        Minutes, ?NODES, ?ACTIVE, erlang:system_info(otp_release), erlang:system_info(logical_processors)
    ]),
    print("soak: the same choices again: make soak MINUTES=~p SEED=~b~n", [Minutes, Seed]),
    {ok, Cluster} = barrel_p2p_test_cluster:start(?NODES, options()),
    Nodes = barrel_p2p_test_cluster:nodes(Cluster),
    {ok, Journal} = file:open(filename:join("nodes", "journal.txt"), [append, raw, {delayed_write, 65536, 1000}]),
    Soak = #soak{
        cluster = Cluster,
        journal = Journal,
        rng = barrel_p2p_soak_choice:new(Seed),
        slots = maps:from_list(lists:zip(lists:seq(1, ?NODES), Nodes)),
        nodes = maps:from_list([{Node, {up, 0}} || Node <- Nodes]),
        began = now_ms()
    },
    %% A late load would look like growth. Other nodes skip this, because it can stall a joining node for seconds.
    _ = [ok = on(Soak, Node, {growth, load_all_code}, []) || Node <- permanent_nodes(Soak)],
    Listening = lists:foldl(fun(Node, S) -> set_processes(Node, prepare(S, Node), S) end, Soak, Nodes),
    _ = erlang:send_after(?SUMMARY_MS, self(), summary),
    _ = erlang:send_after(?TICK_MS, self(), tick),
    Verdicts = phases(phases(round(Minutes * 60000)), [], Listening),
    ok = barrel_p2p_test_cluster:stop(Cluster),
    barrel_p2p_soak_check:report(Verdicts).

options() ->
    #{
        dir => filename:absname("nodes"),
        env => [
            {active_size, ?ACTIVE},
            %% short periods, so that minutes of production pass in seconds
            {shuffle_period, 1000},
            {probe_period_ms, 1000},
            {suspect_timeout_ms, 1000},
            {keep_alive_ms, 500},
            {idle_timeout_ms, 3000},
            {drain_timeout_ms, 5000},
            {dist_gc_min_age_ms, 4000},
            {dist_gc_sweep_period_ms, 2000},
            {replicated_maps, [{?MEMORY, #{}}, {?DISK, #{persist => true}}]}
        ]
    }.

%% Milliseconds of each phase; a checkpoint follows each.
phases(All) ->
    WarmUp = All div 4,
    Parts = (All - WarmUp + ?CHECK_EVERY_MS - 1) div ?CHECK_EVERY_MS,
    [WarmUp | [(All - WarmUp) div Parts || _ <- lists:seq(1, Parts)]].

phases([], Verdicts, _Soak) ->
    Verdicts;
phases([Ms | Rest], Earlier, Soak) ->
    _ = erlang:send_after(Ms, self(), phase_ends),
    Settled = settle(loop(Soak)),
    print("[~s]  checkpoint: all faults are undone; checking", [clock(Soak)]),
    Looked = collect_all(Settled),
    ok = file:sync(Looked#soak.journal),
    Found = check_invariants(Looked),
    {Left, Cleared} = clear(Looked),
    {Grown, Measured} = measure(Cleared),
    Verdicts = Earlier ++ Found ++ [Left] ++ Grown,
    case [Broken || {_, _, [_ | _] = Broken} <- Verdicts] of
        [] -> phases(Rest, Verdicts, Measured#soak{settling = false});
        %% later checkpoints would only repeat the failure
        _ -> Verdicts
    end.

loop(Soak) ->
    receive
        tick ->
            _ = erlang:send_after(?TICK_MS, self(), tick),
            {Choice, Rng} = barrel_p2p_soak_choice:draw(Soak#soak.rng),
            loop(choose(Choice, Soak#soak{rng = Rng}));
        phase_ends ->
            Soak;
        Message ->
            loop(handle_message(Message, Soak))
    end.

%% Runs all scheduled actions now, and waits until no operation is in progress.
settle(Soak) ->
    Due = [Action || {Timer, {Action, _}} <- maps:to_list(Soak#soak.due), erlang:cancel_timer(Timer) =/= false],
    %% a timer that has just fired has its message in the mailbox
    Settling = lists:foldl(fun run_scheduled/2, Soak#soak{settling = true, due = #{}}, Due),
    settle_until(now_ms() + ?OPERATION_TIMEOUT_MS, Settling).

settle_until(_Deadline, #soak{ops = Ops, locked = Locked} = Soak) when map_size(Ops) =:= 0, map_size(Locked) =:= 0 ->
    receive
        {due, _, _} = Message -> settle_until(now_ms() + ?OPERATION_TIMEOUT_MS, handle_message(Message, Soak))
    after 0 -> Soak
    end;
settle_until(Deadline, Soak) ->
    receive
        tick ->
            _ = erlang:send_after(?TICK_MS, self(), tick),
            settle_until(Deadline, Soak);
        Message -> settle_until(Deadline, handle_message(Message, Soak))
    after max(0, Deadline - now_ms()) ->
        Lost = [{Kind, Node} || #op{kind = Kind, node = Node} <- maps:values(Soak#soak.ops)],
        wrong(answers, {never_ended, Lost}, Soak#soak{ops = #{}, locked = #{}})
    end.

handle_message({'DOWN', Monitor, process, _, Reason}, #soak{ops = Ops} = Soak) when is_map_key(Monitor, Ops) ->
    {Op, Rest} = maps:take(Monitor, Ops),
    ok = write_journal("ended", Op, Reason, Soak),
    handle_exit(Op, Reason, unlock(Op, Soak#soak{ops = Rest}));
handle_message({due, Action, Ref}, #soak{due = Due} = Soak) ->
    run_scheduled(Action, Soak#soak{due = maps:filter(fun(_, {_, R}) -> R =/= Ref end, Due)});
handle_message({free, Lock}, #soak{locked = Locked} = Soak) ->
    Soak#soak{locked = maps:remove(Lock, Locked)};
handle_message(summary, Soak) ->
    _ = erlang:send_after(?SUMMARY_MS, self(), summary),
    ok = summary(Soak),
    collect(Soak);
handle_message(_Message, Soak) ->
    Soak.

%%%===================================================================
%%% Starting operations
%%%===================================================================

choose(#{kind := Kind, slot := Slot, other := Other} = Choice, Soak) ->
    case map_size(Soak#soak.ops) < ?MAX_UNDER_WAY andalso node_at(Slot, Soak) of
        false -> count(Kind, skipped, Soak);
        Node -> choose(Kind, Node, node_at(Other, Soak), Choice, Soak#soak{sequence = Soak#soak.sequence + 1})
    end.

%% Application work.
choose(Kind, Node, _Other, #{number := Number, part := Part}, Soak) when
    Kind =:= register; Kind =:= update; Kind =:= unregister; Kind =:= die
->
    Name = {name, Number rem ?NAMES},
    Meta = #{sequence => Soak#soak.sequence},
    Call =
        case Kind of
            register -> {register, [Name, Meta]};
            update -> {update, [Name, Meta]};
            unregister -> {unregister, [Name]};
            die -> {die, [Name, lists:nth(1 + trunc(3 * Part), [kill, normal, {some, reason}])]}
        end,
    start_if_free(Kind, Node, [{service, Node, Name}], {Name, Meta}, Call, Soak);
choose(ask, Node, _Other, #{number := Number}, Soak) ->
    start_if_free(ask, Node, [], none, {ask, [{name, Number rem ?NAMES}]}, Soak);
choose(put_memory, Node, _Other, Choice, Soak) ->
    write(put_memory, ?MEMORY, Node, Choice, {value, value(Choice, Soak)}, Soak);
choose(put_disk, Node, _Other, Choice, Soak) ->
    write(put_disk, ?DISK, Node, Choice, {value, value(Choice, Soak)}, Soak);
choose(remove_memory, Node, _Other, Choice, Soak) ->
    write(remove_memory, ?MEMORY, Node, Choice, none, Soak);
choose(remove_disk, Node, _Other, Choice, Soak) ->
    write(remove_disk, ?DISK, Node, Choice, none, Soak);
choose(broadcast, Node, _Other, #{part := Part}, #soak{sequence = Sequence} = Soak) ->
    Message = {Sequence, padding(Part * ?MAX_BROADCAST)},
    start_if_free(broadcast, Node, [], none, {barrel_p2p_plumtree, broadcast, [?TAG, Message]}, Soak);
choose(Kind, Node, Other, #{number := Number, part := Part}, Soak) when Kind =:= call; Kind =:= bulk; Kind =:= watch ->
    Arguments =
        case Kind of
            call -> [Other];
            bulk -> [Other, 1 + trunc(Part * ?MAX_BULK)];
            watch -> [Other, lists:nth(1 + Number rem 2, [link, monitor]), trunc(Part * 3000)]
        end,
    case Other =:= none orelse Other =:= Node of
        true -> count(Kind, skipped, Soak);
        false -> start_if_free(Kind, Node, [], Other, {Kind, Arguments}, Soak)
    end;
%% Faults.
choose(Kind, Node, _Other, #{part := Part}, Soak) when Kind =:= kill; Kind =:= stop ->
    case can_spare(Node, Soak) andalso not lists:member(Node, permanent_nodes(Soak)) of
        true -> stop_node(Kind, Node, between(1000, 10000, Part), Soak);
        false -> count(Kind, skipped, Soak)
    end;
choose(leave, Node, _Other, #{part := Part}, Soak) ->
    case can_spare(Node, Soak) of
        true ->
            Leave = fun() -> on(Soak, Node, {barrel_p2p, leave}, []) end,
            start(leave, Node, between(1000, 8000, Part), Leave, changing(Node, Soak));
        false ->
            count(leave, skipped, Soak)
    end;
choose(freeze, Node, _Other, #{part := Part}, #soak{cluster = Cluster} = Soak) ->
    case can_spare(Node, Soak) of
        true ->
            Freeze = fun() -> barrel_p2p_test_cluster:suspend_node(Cluster, Node) end,
            start(freeze, Node, between(500, 8000, Part), Freeze, with_status(Node, frozen, Soak));
        false ->
            count(freeze, skipped, Soak)
    end;
choose(cut, _Node, _Other, _Choice, #soak{cut = true} = Soak) ->
    count(cut, skipped, Soak);
choose(cut, _Node, _Other, #{number := Number, part := Part}, #soak{cluster = Cluster, slots = Slots} = Soak) ->
    {Left, Right} = lists:partition(fun({Slot, _}) -> (Number bsr Slot) band 1 =:= 1 end, maps:to_list(Slots)),
    Groups = [[Node || {_, Node} <- Half] || Half <- [Left, Right]],
    case lists:member([], Groups) of
        true ->
            count(cut, skipped, Soak);
        false ->
            Cut = fun() -> barrel_p2p_test_cluster:partition(Cluster, Groups) end,
            start(cut, none, {cut, between(4000, 20000, Part), Groups}, Cut, Soak#soak{cut = true})
    end;
choose(add, _Node, _Other, _Choice, #soak{cluster = Cluster} = Soak) ->
    case free_slots(Soak) of
        [Slot | _] ->
            Add = fun() ->
                {ok, Node} = barrel_p2p_test_cluster:add_node(Cluster),
                {Node, prepare(Soak, Node)}
            end,
            start(add, none, Slot, Add, lock([{slot, Slot}], Soak), [{slot, Slot}]);
        [] ->
            count(add, skipped, Soak)
    end;
choose(retire, _Node, _Other, _Choice, Soak) ->
    case [Node || {Slot, Node} <- maps:to_list(Soak#soak.slots), Slot > ?NODES, status(Node, Soak) =:= up] of
        [Node | _] -> retire(Node, Soak);
        [] -> count(retire, skipped, Soak)
    end.

write(Kind, Map, Node, #{number := Number}, Value, Soak) ->
    Key = {key, Number rem ?KEYS},
    Call =
        case Value of
            {value, V} -> {barrel_p2p, map_put, [Map, Key, V]};
            none -> {remove, [Map, Key]}
        end,
    start_if_free(Kind, Node, [{key, Map, Key}], {Map, Key, Value}, Call, Soak).

value(#{part := Part}, #soak{sequence = Sequence}) ->
    {Sequence, padding(Part * ?MAX_VALUE)}.

padding(Bytes) ->
    binary:copy(<<"soak">>, trunc(Bytes) div 4).

%% Starts an operation if its node runs and its locks are free.
start_if_free(Kind, Node, Locks, Context, Call, #soak{locked = Locked} = Soak) ->
    IsFree = lists:member(status(Node, Soak), [up, out]) andalso not lists:any(fun(Lock) -> is_map_key(Lock, Locked) end, Locks),
    Run =
        case Call of
            {Function, Arguments} -> fun() -> on(Soak, Node, {barrel_p2p_soak_node, Function}, Arguments) end;
            {Module, Function, Arguments} -> fun() -> on(Soak, Node, {Module, Function}, Arguments) end
        end,
    case IsFree of
        true -> start(Kind, Node, Context, Run, lock(Locks, Soak), Locks);
        false -> count(Kind, skipped, Soak)
    end.

stop_node(Kind, Node, Ms, #soak{cluster = Cluster, model = Model} = Soak) ->
    Finish =
        case Kind of
            kill -> fun() -> barrel_p2p_test_cluster:kill_node(Cluster, Node) end;
            stop -> fun() -> barrel_p2p_test_cluster:stop_node(Cluster, Node) end
        end,
    start(Kind, Node, Ms, Finish, next_epoch(Node, Soak#soak{model = barrel_p2p_soak_model:ended(Node, Model)})).

%% Makes a node leave for good.
retire(Node, #soak{cluster = Cluster, model = Model} = Soak) ->
    Retire = fun() ->
        ok = on(Soak, Node, {barrel_p2p, leave}, []),
        barrel_p2p_test_cluster:stop_node(Cluster, Node)
    end,
    start(retire, Node, none, Retire, next_epoch(Node, Soak#soak{model = barrel_p2p_soak_model:ended(Node, Model)})).

%% Runs a scheduled action.
run_scheduled({restart, Node}, #soak{cluster = Cluster} = Soak) ->
    Restart = fun() ->
        ok = barrel_p2p_test_cluster:restart_node(Cluster, Node),
        prepare(Soak, Node)
    end,
    start(restart, Node, none, Restart, changing(Node, Soak));
run_scheduled({rejoin, Node}, Soak) ->
    %% choose a contact that is not retired later
    Original = [N || {Slot, N} <- lists:sort(maps:to_list(Soak#soak.slots)), Slot =< ?NODES],
    [Contact | _] = [N || N <- Original, N =/= Node, status(N, Soak) =:= up],
    start(rejoin, Node, none, fun() -> on(Soak, Node, {barrel_p2p, join}, [Contact]) end, changing(Node, Soak));
run_scheduled({resume, Node}, #soak{cluster = Cluster} = Soak) ->
    start(resume, Node, none, fun() -> barrel_p2p_test_cluster:resume_node(Cluster, Node) end, Soak);
run_scheduled(heal, #soak{cluster = Cluster} = Soak) ->
    start(heal, none, none, fun() -> barrel_p2p_test_cluster:heal(Cluster) end, Soak).

%%%===================================================================
%%% Results of operations
%%%===================================================================

handle_exit(#op{kind = Kind, node = Node, epoch = Epoch} = Op, Reason, Soak) ->
    case {Reason, epoch(Node, Soak)} of
        {{outcome, Answer}, Epoch} ->
            {Outcome, Next} = handle_result(Op, Answer, Soak),
            count(Kind, Outcome, Next);
        {_, Epoch} ->
            count(Kind, wrong, wrong(invariant_of(Kind), {Kind, Node, Reason}, Soak));
        %% its node was stopped meanwhile
        {_, _} ->
            count(Kind, gone, handle_interrupted(Op, Soak))
    end.

handle_result(#op{kind = Kind, node = Node, context = {Name, Meta}} = Op, {done, Answer}, #soak{model = Model} = Soak) when
    Kind =:= register; Kind =:= update; Kind =:= unregister; Kind =:= die
->
    Was = barrel_p2p_soak_model:is_registered(Node, Name, Model),
    case {Kind, Answer, Was} of
        {register, ok, false} -> {done, Soak#soak{model = barrel_p2p_soak_model:registered(Node, Name, Meta, Model)}};
        {register, {error, already_registered}, true} -> {done, Soak};
        {update, ok, true} -> {done, Soak#soak{model = barrel_p2p_soak_model:registered(Node, Name, Meta, Model)}};
        {update, {error, not_found}, false} -> {done, Soak};
        {unregister, ok, _} -> {done, Soak#soak{model = barrel_p2p_soak_model:unregistered(Node, Name, Model)}};
        {die, ok, true} -> {done, Soak#soak{model = barrel_p2p_soak_model:unregistered(Node, Name, Model)}};
        {die, {error, not_found}, false} -> {done, Soak};
        %% the process is dead already, but its entry is not yet removed
        {die, ok, false} -> {done, Soak};
        _ -> {wrong, wrong(answers, {Op#op.kind, Node, Name, Answer, {registered, Was}}, Soak)}
    end;
handle_result(#op{context = {Map, Key, Value}, node = Node}, Answer, #soak{model = Model} = Soak) when Map =:= ?MEMORY; Map =:= ?DISK ->
    case Answer of
        ok -> {done, Soak#soak{model = barrel_p2p_soak_model:wrote(Map, Key, Value, Model)}};
        {removed, shown} -> {done, Soak#soak{model = barrel_p2p_soak_model:wrote(Map, Key, none, Model)}};
        %% the node did not have the value, or received it just before the removal
        {removed, unknown} -> {done, Soak#soak{model = barrel_p2p_soak_model:perhaps(Map, Key, none, Model)}};
        {error, busy} -> {reported, Soak};
        _ ->
            Perhaps = Soak#soak{model = barrel_p2p_soak_model:perhaps(Map, Key, Value, Model)},
            {wrong, wrong(answers, {write, Map, Node, Answer}, Perhaps)}
    end;
handle_result(#op{kind = broadcast}, ok, Soak) ->
    {done, Soak};
handle_result(#op{kind = broadcast}, {error, busy}, Soak) ->
    {reported, Soak};
handle_result(#op{kind = Kind, node = Node}, {Outcome, Detail}, Soak) when Kind =:= ask; Kind =:= call; Kind =:= bulk; Kind =:= watch ->
    case Outcome of
        wrong -> {wrong, wrong(invariant_of(Kind), {Node, Detail}, Soak)};
        _ -> {Outcome, Soak}
    end;
handle_result(#op{kind = Kind, node = Node, context = Ms}, ok, Soak) when Kind =:= kill; Kind =:= stop ->
    {done, survey([?MEMORY], schedule({restart, Node}, Ms, with_status(Node, down, Soak)))};
handle_result(#op{kind = retire, node = Node}, ok, #soak{slots = Slots, nodes = Nodes, processes = Processes} = Soak) ->
    Left = Soak#soak{
        slots = maps:filter(fun(_, N) -> N =/= Node end, Slots),
        nodes = maps:remove(Node, Nodes),
        processes = maps:remove(Node, Processes)
    },
    {done, survey([?MEMORY, ?DISK], Left)};
handle_result(#op{kind = add, context = Slot}, {Node, Processes}, #soak{slots = Slots, nodes = Nodes, added = Added} = Soak) ->
    Grown = Soak#soak{slots = Slots#{Slot => Node}, nodes = Nodes#{Node => {up, 0}}, added = Added + 1},
    {done, set_processes(Node, Processes, Grown)};
handle_result(#op{kind = restart, node = Node}, Processes, Soak) when is_list(Processes) ->
    {done, set_processes(Node, Processes, with_status(Node, up, Soak))};
handle_result(#op{kind = leave, node = Node, context = Ms}, ok, Soak) ->
    {done, schedule({rejoin, Node}, Ms, with_status(Node, out, Soak))};
handle_result(#op{kind = rejoin, node = Node}, ok, Soak) ->
    {done, with_status(Node, up, Soak)};
handle_result(#op{kind = freeze, node = Node, context = Ms}, ok, Soak) ->
    {done, schedule({resume, Node}, Ms, Soak)};
handle_result(#op{kind = resume, node = Node}, ok, Soak) ->
    {done, with_status(Node, up, Soak)};
handle_result(#op{kind = cut, context = {cut, Ms, _Groups}}, ok, Soak) ->
    {done, schedule(heal, Ms, Soak)};
handle_result(#op{kind = heal}, ok, Soak) ->
    {done, Soak#soak{cut = false}};
handle_result(#op{kind = survey}, Views, #soak{model = Model} = Soak) ->
    {done, Soak#soak{model = lists:foldl(fun({Map, Of}, M) -> barrel_p2p_soak_model:lost(Map, Of, M) end, Model, Views)}};
handle_result(#op{kind = collect, node = Node}, {Deliveries, Events}, Soak) ->
    {done, add_deliveries(Node, Deliveries, Events, Soak)};
handle_result(#op{kind = Kind, node = Node}, Answer, Soak) ->
    {wrong, wrong(invariant_of(Kind), {Kind, Node, Answer}, Soak)}.

%% The writer's node was stopped, so the write may or may not have happened.
handle_interrupted(#op{context = {Map, Key, Value}}, #soak{model = Model} = Soak) when Map =:= ?MEMORY; Map =:= ?DISK ->
    Soak#soak{model = barrel_p2p_soak_model:perhaps(Map, Key, Value, Model)};
handle_interrupted(_Op, Soak) ->
    Soak.

invariant_of(bulk) -> bulk;
invariant_of(call) -> calls;
invariant_of(ask) -> calls;
invariant_of(watch) -> watches;
invariant_of(Kind) ->
    case lists:member(Kind, [kill, stop, restart, leave, rejoin, add, retire, cut, heal, freeze, resume]) of
        true -> lives;
        false -> answers
    end.

%% Reads the maps of the running nodes, to find out which values a stopped node took with it.
survey(Maps, Soak) ->
    Living = [Node || {Node, {Status, _}} <- maps:to_list(Soak#soak.nodes), lists:member(Status, [up, out, frozen])],
    Look = fun() -> [{Map, [View || Node <- Living, {ok, View} <- [view(Map, Node, Soak)]]} || Map <- Maps] end,
    start(survey, none, none, Look, Soak).

view(Map, Node, Soak) ->
    try
        {ok, on(Soak, Node, {barrel_p2p_soak_node, values}, [Map])}
    catch
        %% the node stopped during the call
        _:_ -> gone
    end.

%%%===================================================================
%%% Events that the subscribers received
%%%===================================================================

collect(Soak) ->
    Living = [Node || {Node, {Status, _}} <- maps:to_list(Soak#soak.nodes), lists:member(Status, [up, out])],
    Collect = fun(Node, S) -> start(collect, Node, none, fun() -> on(S, Node, {barrel_p2p_soak_subscriber, deliveries}, []) end, S) end,
    lists:foldl(Collect, Soak, Living).

collect_all(Soak) ->
    settle_until(now_ms() + ?OPERATION_TIMEOUT_MS, collect(Soak)).

add_deliveries(Node, Deliveries, Events, #soak{deliveries = All, events = Wrong} = Soak) ->
    NodeEpoch = {Node, epoch(Node, Soak)},
    Counts = maps:fold(fun(Id, N, Acc) -> maps:update_with(Id, fun(M) -> M + N end, N, Acc) end, maps:get(NodeEpoch, All, #{}), Deliveries),
    Soak#soak{deliveries = All#{NodeEpoch => Counts}, events = Wrong#{NodeEpoch => Events}}.

%%%===================================================================
%%% Checkpoints
%%%===================================================================

check_invariants(#soak{cluster = Cluster, model = Model, deliveries = Deliveries, events = Events, processes = Processes, wrong = Wrong} = Soak) ->
    barrel_p2p_soak_check:all(#{
        soak => Soak,
        cluster => Cluster,
        active => ?ACTIVE,
        maps => [?MEMORY, ?DISK],
        tag => ?TAG,
        model => Model,
        deliveries => Deliveries,
        events => Events,
        processes => Processes,
        counts => Soak#soak.counts,
        wrong => lists:reverse(Wrong)
    }).

%% Retires the added nodes and removes all services and keys, so that two checkpoints are comparable.
clear(#soak{slots = Slots} = Soak) ->
    Added = [Node || {Slot, Node} <- maps:to_list(Slots), Slot > ?NODES],
    Alone = settle_until(now_ms() + ?OPERATION_TIMEOUT_MS, lists:foldl(fun retire/2, Soak, Added)),
    Verdict = barrel_p2p_soak_check:clear(Alone, lists:sort(maps:keys(Alone#soak.nodes)), [?MEMORY, ?DISK]),
    {Verdict, Alone#soak{model = barrel_p2p_soak_model:new()}}.

measure(#soak{baseline = Baseline, added = Added} = Soak) ->
    {Verdicts, Known} = barrel_p2p_soak_check:memory(Soak, permanent_nodes(Soak), Added, Baseline),
    {Verdicts, Soak#soak{baseline = Known}}.

%%%===================================================================
%%% Internal
%%%===================================================================

%% Prepares a node that has started. Returns the processes that must not be restarted.
prepare(Soak, Node) ->
    ok = on(Soak, Node, {barrel_p2p_soak_node, start}, [[?MEMORY, ?DISK], ?TAG]),
    on(Soak, Node, {barrel_p2p_soak_node, library_processes}, []).

set_processes(Node, Names, #soak{processes = Processes} = Soak) ->
    Soak#soak{processes = Processes#{Node => Names}}.

start(Kind, Node, Context, Run, Soak) ->
    start(Kind, Node, Context, Run, Soak, []).

start(Kind, Node, Context, Run, #soak{ops = Ops} = Soak, Locks) ->
    Op = #op{kind = Kind, node = Node, epoch = epoch(Node, Soak), locks = Locks, context = Context},
    ok = write_journal("begins", Op, none, Soak),
    {_, Monitor} = spawn_monitor(fun() -> exit({outcome, Run()}) end),
    Soak#soak{ops = Ops#{Monitor => Op}}.

write_journal(What, #op{kind = Kind, node = Node, context = Context}, Outcome, #soak{journal = Journal}) ->
    Now = calendar:system_time_to_rfc3339(erlang:system_time(millisecond), [{unit, millisecond}]),
    file:write(Journal, io_lib:format("~s ~s ~s ~s ~0tP ~0tP~n", [Now, What, Kind, Node, Context, 30, Outcome, 30])).

lock(Locks, #soak{locked = Locked} = Soak) ->
    Soak#soak{locked = lists:foldl(fun(Lock, Acc) -> Acc#{Lock => []} end, Locked, Locks)}.

unlock(#op{locks = Locks}, Soak) ->
    _ = [erlang:send_after(?BETWEEN_WRITERS_MS, self(), {free, Lock}) || Lock <- Locks],
    Soak.

schedule(Action, _Ms, #soak{settling = true} = Soak) ->
    run_scheduled(Action, Soak);
schedule(Action, Ms, #soak{due = Due} = Soak) ->
    Ref = make_ref(),
    Timer = erlang:send_after(Ms, self(), {due, Action, Ref}),
    Soak#soak{due = Due#{Timer => {Action, Ref}}}.

node_at(Slot, #soak{slots = Slots}) ->
    maps:get(1 + trunc(Slot * ?SLOTS), Slots, none).

free_slots(#soak{slots = Slots, locked = Locked}) ->
    [Slot || Slot <- lists:seq(?NODES + 1, ?SLOTS), not is_map_key(Slot, Slots), not is_map_key({slot, Slot}, Locked)].

permanent_nodes(#soak{slots = Slots}) ->
    [maps:get(Slot, Slots) || Slot <- ?PERMANENT].

can_spare(Node, #soak{nodes = Nodes} = Soak) ->
    Missing = [N || {N, {Status, _}} <- maps:to_list(Nodes), Status =/= up],
    status(Node, Soak) =:= up andalso length(Missing) < ?MAX_MISSING.

status(none, _Soak) -> none;
status(Node, #soak{nodes = Nodes}) -> element(1, maps:get(Node, Nodes)).

epoch(none, _Soak) -> 0;
epoch(Node, #soak{nodes = Nodes}) -> element(2, maps:get(Node, Nodes, {none, gone})).

with_status(Node, Status, #soak{nodes = Nodes} = Soak) ->
    {_, Epoch} = maps:get(Node, Nodes),
    Soak#soak{nodes = Nodes#{Node => {Status, Epoch}}}.

changing(Node, Soak) ->
    with_status(Node, changing, Soak).

next_epoch(Node, #soak{nodes = Nodes} = Soak) ->
    {_, Epoch} = maps:get(Node, Nodes),
    Soak#soak{nodes = Nodes#{Node => {changing, Epoch + 1}}}.

count(Kind, Outcome, #soak{counts = Counts} = Soak) ->
    Soak#soak{counts = maps:update_with({Kind, Outcome}, fun(N) -> N + 1 end, 1, Counts)}.

wrong(Invariant, What, #soak{wrong = Wrong} = Soak) ->
    print("[~s]  WRONG, ~s: ~0tP", [clock(Soak), Invariant, What, 40]),
    Soak#soak{wrong = [{Invariant, {clock(Soak), What}} | Wrong]}.

between(Least, Most, Part) ->
    Least + trunc(Part * (Most - Least)).

%%%===================================================================
%%% Progress output
%%%===================================================================

summary(#soak{cluster = Cluster, nodes = Nodes, counts = Counts, ops = Ops, cut = Cut} = Soak) ->
    Statuses = [Status || {Status, _} <- maps:values(Nodes)],
    Parts = [
        io_lib:format("~b ~s", [N, Status])
     || Status <- [up, out, frozen, down, changing], N <- [length([S || S <- Statuses, S =:= Status])], N > 0
    ],
    OsPids = [barrel_p2p_test_cluster:os_pid(Cluster, Node) || Node <- permanent_nodes(Soak)],
    Resident = [integer_to_list(barrel_p2p_soak_check:resident(OsPid)) || OsPid <- OsPids],
    print("[~s]  nodes: ~s~s; ~b under way; permanent nodes resident ~s MiB", [
        clock(Soak), lists:join(", ", Parts), [" (cut)" || Cut], map_size(Ops), lists:join(", ", Resident)
    ]),
    print("         done     ~s", [format_counts(done, fun(Kind) -> not barrel_p2p_soak_choice:is_fault(Kind) end, Counts)]),
    print("         faults   ~s", [format_counts(done, fun barrel_p2p_soak_choice:is_fault/1, Counts)]),
    Total = fun(Outcome) -> lists:sum([N || {{_, O}, N} <- maps:to_list(Counts), O =:= Outcome]) end,
    print("         errors reported ~b, node gone ~b, skipped ~b, wrong ~b", [Total(reported), Total(gone), Total(skipped), Total(wrong)]).

format_counts(Outcome, Which, Counts) ->
    lists:join(", ", [
        io_lib:format("~s ~b", [Kind, maps:get({Kind, Outcome}, Counts, 0)])
     || Kind <- barrel_p2p_soak_choice:kinds(), Which(Kind)
    ]).

clock(#soak{began = Began}) ->
    Seconds = (now_ms() - Began) div 1000,
    io_lib:format("~2b:~2..0b", [Seconds div 60, Seconds rem 60]).

now_ms() ->
    erlang:monotonic_time(millisecond).

print(Format, Arguments) ->
    io:format(Format ++ "~n", Arguments).
