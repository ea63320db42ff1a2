%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The invariant of the map store, as a property: no order and no interrupted part of a sync takes the
%%% last state of a key from a majority, or shows a key as new that has a state.
%%%
%%% Three replicas save, delete and take over keys, while {@link map_network} delivers random parts of their
%%% changes. After a final heal, each acknowledged item is in its cart, in an order or in a loss.
%%% `SEEDS=FIRST-LAST' chooses the runs. The sweepers also run by their own timers, so a seed can vary.
%%% This module is also the cart with `merge'.
-module(map_orders_SUITE).
-tier(slow).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

-export([suite/0, all/0]).
%% Cases
-export([no_order_loses_a_state/1, no_order_loses_a_merging_state/1]).
-export([sides_that_continue_one_version_keep_all_updates/1, earlier_steps_do_not_delay_the_sweep_of_a_changed_key/1]).
-export([sides_with_equal_states_list_their_updates/1, a_key_does_not_look_new_in_half_a_reset/1]).
-export([a_sweep_that_stops_in_its_wait_leaves_no_receipt_without_a_version/1]).
%% The entity
-export([init/2, handle_call/3, merge/3]).

-define(STEPS, 400).
-define(WAIT_MS, 30000).
%% The others are also deleted.
-define(LASTING_KEYS, [1, 2]).
-define(KEYS, [1, 2, 3, 4]).

-record(run, {
    module :: module(),
    %% each names a map and its entities
    maps :: [atom()],
    %% the parents of the entities that run
    parents = #{} :: #{atom() => pid()},
    added = [] :: [{Key :: integer(), Item :: integer()}],
    ordered = [] :: [{Key :: integer(), Item :: integer()}],
    %% the replicas that have answered from a state of a key
    served = [] :: [{atom(), Key :: integer()}]
}).

suite() ->
    [{timetrap, {hours, 1}}].

all() ->
    [
        no_order_loses_a_state,
        no_order_loses_a_merging_state,
        sides_that_continue_one_version_keep_all_updates,
        sides_with_equal_states_list_their_updates,
        a_key_does_not_look_new_in_half_a_reset,
        earlier_steps_do_not_delay_the_sweep_of_a_changed_key,
        a_sweep_that_stops_in_its_wait_leaves_no_receipt_without_a_version
    ].

no_order_loses_a_state(Config) ->
    run_seeds(test_entity, Config).

no_order_loses_a_merging_state(Config) ->
    run_seeds(?MODULE, Config).

sides_that_continue_one_version_keep_all_updates(Config) ->
    Node = start_node(Config),
    ?assertEqual(ok, cluster:call(Node, erlang, apply, [fun continue_on_all_sides/0, []], infinity)).

sides_with_equal_states_list_their_updates(Config) ->
    Node = start_node(Config),
    Results = cluster:call(Node, erlang, apply, [fun reach_equal_states/0, []], infinity),
    ?assertEqual([{[tea], [{state, {[tea], 0}}]}, {[milk], [{state, {[], 0}}]}], Results).

a_key_does_not_look_new_in_half_a_reset(Config) ->
    Node = start_node(Config),
    Results = cluster:call(Node, erlang, apply, [fun read_in_half_a_reset/0, []], infinity),
    ?assertMatch({incomplete, {ok, [_, _]}}, Results).

earlier_steps_do_not_delay_the_sweep_of_a_changed_key(Config) ->
    Node = start_node(Config),
    ?assertEqual(ok, cluster:call(Node, erlang, apply, [fun change_a_starting_key/0, []], infinity)).

a_sweep_that_stops_in_its_wait_leaves_no_receipt_without_a_version(Config) ->
    Node = start_node(Config),
    MapKeys = cluster:call(Node, erlang, apply, [fun list_keys_in_a_removal/0, []], 2 * ?WAIT_MS),
    ?assertMatch([{1, Fence}, {<<"read">>, 1, Fence}], lists:sort(MapKeys)).

start_node(Config) ->
    Node = cluster:start(?config(cluster, Config), a, #{start_app => false}),
    ok = cluster:call(Node, map_network, install, []),
    {ok, _} = cluster:call(Node, application, ensure_all_started, [barrel_p2p]),
    ok = cluster:call(Node, test_entity, hook, [init, fun init_cart/2]),
    Node.

run_seeds(Module, Config) ->
    Node = start_node(Config),
    Run = fun(Seed) ->
        ct:log("seed ~b", [Seed]),
        Result = cluster:call(Node, erlang, apply, [fun run/2, [Module, Seed]], infinity),
        ?assertEqual(ok, Result, #{seed => Seed})
    end,
    lists:foreach(Run, choose_seeds(os:getenv("SEEDS"))).

choose_seeds(false) ->
    [rand:uniform(1 bsl 30) || _ <- lists:seq(1, prove:rounds(3, 8))];
choose_seeds(Range) ->
    [First, Last] = lists:map(fun list_to_integer/1, string:split(Range, "-")),
    lists:seq(First, Last).

%%%===================================================================
%%% The cart: its sorted items, and a number that some loads convert
%%%===================================================================

init(Key, Given) -> test_entity:init(Key, Given).

init_cart(_Key, new) -> {ok, {[], 0}};
init_cart(Key, {saved, {Items, Loads}}) when Key rem 2 =:= 0 -> {ok, {Items, Loads + 1}};
init_cart(_Key, {saved, _Cart}) -> default.

handle_call(Request, From, Cart) -> test_entity:handle_call(Request, From, Cart).

merge(_Key, {ItemsA, Loads}, {ItemsB, _}) -> {lists:umerge(ItemsA, ItemsB), Loads}.

%%%===================================================================
%%% One run, on the node
%%%===================================================================

run(Module, Seed) ->
    _ = rand:seed(exsss, Seed),
    Started = start_replicas(Module, [list_to_atom(lists:concat([Letter, Seed])) || Letter <- [a, b, c]]),
    Created = lists:foldl(fun(Key, Run) -> create(Key, Run) end, Started, ?LASTING_KEYS),
    try lists:foldl(fun take_step/2, Created, lists:seq(1, ?STEPS)) of
        Ended -> check_end(heal(Ended))
    catch
        throw:Violation -> Violation
    end.

%% The version is of a node whose clock was ahead. So its fence, and no tenure, is the floor of each writer.
continue_on_all_sides() ->
    #run{maps = Maps} = Started = start_replicas(test_entity, [a, b, c]),
    Ahead = barrel_p2p_hlc:pack({hlc, os:system_time(millisecond) + timer:hours(1), 0}),
    Fence = barrel_p2p_entity_map_rank:next_fence(Ahead, majority, {former, Maps}, 0),
    ok = map_network:put_everywhere({1, Fence}, {[], 0}),
    ok = map_network:set_sides([[Map] || Map <- Maps]),
    #run{added = [_, _, _]} = Added = lists:foldl(fun(Map, Run) -> step(add, Map, 1, Run) end, Started, Maps),
    check_end(heal(Added)).

%% Both sides make the same update of one key. In the other key, the minority returns to the state that
%% the majority has continued. Returns the items and the losses of each key.
reach_equal_states() ->
    Started = start_replicas(test_entity, [a, b, c]),
    Set = fun(Map, Key, Items) -> ok = barrel_p2p_entity:call(Map, Key, {set, {Items, 0}}, ?WAIT_MS) end,
    [Set(a, Key, Items) || Key <- [1, 3], Items <- [[first], []]],
    ok = map_network:set_sides([[a, b], [c]]),
    [Set(Map, 1, [tea]) || Map <- [a, c]],
    Set(a, 3, [milk]),
    [Set(c, 3, Items) || Items <- [[tea], []]],
    Healed = heal(Started),
    Describe = fun(Key) ->
        ok = unload(a, Key),
        {ok, Items} = request(a, Key, fun read/2, Healed),
        {Items, list_lost(a, Key)}
    end,
    Results = lists:map(Describe, [1, 3]),
    ok = check_end(Healed),
    Results.

%% The reset drops the old version of a key, and a cut keeps its successor away. Returns what a read
%% gets then, and after the heal.
read_in_half_a_reset() ->
    Created = create(1, start_replicas(test_entity, [a, b, c])),
    ok = map_network:set_sides([[a, b], [c]]),
    Added = step(add, a, 1, Created),
    ok = map_network:reset(a, c, 1.0),
    Read = fun() -> request(c, 1, fun read/2, Added) end,
    Interrupted = Read(),
    ok = map_network:set_sides([[a, b, c]]),
    ok = map_network:sync(c),
    Healed = Read(),
    ok = check_end(heal(Added)),
    {Interrupted, Healed}.

%% The sweeper cannot have a key rewritten while it starts. Ten such steps would reach the longest backoff.
change_a_starting_key() ->
    Created = create(1, start_replicas(test_entity, [a, b, c])),
    ok = map_network:set_sides([[a], [b, c]]),
    Added = step(add, a, 1, Created),
    Starting = hold_start(a, 1),
    Healed = heal(Added),
    [ReceiptKey] = [MapKey || {<<"read">>, _, _} = MapKey <- barrel_p2p_map:keys(a)],
    {ok, {WrittenAt, Receipt}} = barrel_p2p_map:get(a, ReceiptKey),
    Change = fun(Round) ->
        ok = barrel_p2p_map:put(a, ReceiptKey, {WrittenAt + Round, Receipt}),
        sweep(a)
    end,
    lists:foreach(Change, lists:seq(1, 10)),
    ok = test_entity:hook(init, fun init_cart/2),
    Starting ! continue,
    check_end(Healed).

%% Returns the process of a key, which has loaded it and waits for `continue'.
hold_start(Map, Key) ->
    Test = self(),
    ok = unload(Map, Key),
    ok = test_entity:hook(init, fun(_Key, _Given) ->
        Test ! {starting, self()},
        receive
            continue -> default
        end
    end),
    _ = spawn(fun() -> barrel_p2p_entity:call(Map, Key, fun read/2, ?WAIT_MS) end),
    receive
        {starting, Pid} -> Pid
    end.

%% Returns the keys of the map while its sweeper waits for the copies of a removal.
list_keys_in_a_removal() ->
    Created = create(1, start_replicas(test_entity, [a, b, c])),
    ok = map_network:set_sides([[a], [b, c]]),
    Added = step(add, a, 1, Created),
    ok = sys:install(map_network, {?MODULE, fun report_removal/3, {before, self()}}),
    Healed = heal(Added),
    receive
        {removed, MapKeys} ->
            ok = check_end(Healed),
            MapKeys
    end.

report_removal({before, Test}, {in, {_, _, {a, write_with_copies, [_, {remove, _, _} | _]}}}, _Name) ->
    {removing, Test};
report_removal({removing, Test}, {out, _Reply, _To, _State}, _Name) ->
    Test ! {removed, barrel_p2p_map:keys(a)},
    done;
report_removal(Phase, _Event, _Name) ->
    Phase.

start_replicas(Module, Maps) ->
    [{ok, _} = barrel_p2p_map:new(Map, #{persist => true}) || Map <- Maps],
    {ok, _} = map_network:start_link(Maps),
    lists:foldl(fun start/2, #run{module = Module, maps = Maps}, Maps).

create(Key, #run{maps = [Map | _]} = Run) ->
    Added = step(add, Map, Key, Run),
    ok = map_network:protect(Key),
    Added.

take_step(Number, #run{maps = Maps} = Run) ->
    Weights = [
        {add, 8}, {read, 4}, {order, 2}, {unload, 3}, {deliver, 8}, {sweep, 6}, {split, 3},
        {cut_unnoticed, 1}, {reset, 2}, {collect, 1}, {sync, 1}, {restart, 1}
    ],
    Step = pick([Kind || {Kind, Weight} <- Weights, _ <- lists:seq(1, Weight)]),
    Next = step(Step, pick(Maps), pick(?KEYS), Run),
    case map_network:unprotected() of
        [] -> Next;
        Keys -> throw({a_majority_has_no_state, Keys, Step, Number})
    end.

step(add, Map, Key, #run{added = Added} = Run) ->
    Item = erlang:unique_integer([positive, monotonic]),
    Add = fun(_From, {Items, Loads}) -> {reply, Items, {Items ++ [Item], Loads}} end,
    case request(Map, Key, Add, Run) of
        {ok, _Items} -> note_served(Map, Key, Run#run{added = [{Key, Item} | Added]});
        incomplete -> Run
    end;
step(read, Map, Key, Run) ->
    case request(Map, Key, fun read/2, Run) of
        {ok, [_ | _]} -> note_served(Map, Key, Run);
        _EmptyOrIncomplete -> Run
    end;
step(order, Map, _Key, #run{ordered = Ordered} = Run) ->
    Key = pick(?KEYS -- ?LASTING_KEYS),
    Order = fun(_From, {Items, _} = Cart) ->
        ok = barrel_p2p_entity:delete(Map, Key),
        {reply, Items, Cart}
    end,
    case request(Map, Key, Order, Run) of
        {ok, Items} -> Run#run{ordered = [{Key, Item} || Item <- Items] ++ Ordered};
        incomplete -> Run
    end;
step(unload, Map, Key, Run) ->
    ok = unload(Map, Key),
    Run;
step(deliver, Map, _Key, #run{maps = Maps} = Run) ->
    ok = map_network:deliver(pick(Maps -- [Map]), Map, rand:uniform()),
    Run;
step(reset, Map, _Key, #run{maps = Maps} = Run) ->
    ok = map_network:reset(pick(Maps -- [Map]), Map, rand:uniform()),
    Run;
step(collect, Map, _Key, Run) ->
    ok = map_network:collect(Map),
    Run;
step(sync, Map, _Key, Run) ->
    ok = map_network:sync(Map),
    Run;
step(sweep, Map, _Key, Run) ->
    ok = sweep(Map),
    Run;
step(split, Map, _Key, #run{maps = Maps} = Run) ->
    Apart = [[Map], Maps -- [Map]],
    ok = map_network:set_sides(pick([Apart, Apart, Apart, [Maps], [[One] || One <- Maps]])),
    Run;
step(cut_unnoticed, Map, Key, Run) ->
    ok = map_network:cut_unnoticed(Map),
    step(add, Map, Key, Run);
%% The map syncs also while its entities do not run.
step(restart, Map, Key, Run) ->
    Stopped = stop(Map, Run),
    start(Map, step(pick([reset, deliver]), Map, Key, Stopped)).

pick(Choices) ->
    lists:nth(rand:uniform(length(Choices)), Choices).

read(_From, {Items, _} = Cart) ->
    {reply, Items, Cart}.

note_served(Map, Key, #run{served = Served} = Run) ->
    Run#run{served = lists:usort([{Map, Key} | Served])}.

request(Map, Key, Request, #run{served = Served}) ->
    HasState = lists:member(Key, ?LASTING_KEYS) andalso lists:member({Map, Key}, Served),
    try barrel_p2p_entity:call(Map, Key, Request, ?WAIT_MS) of
        [] when HasState ->
            case lists:member(unknown, list_lost(Map, Key)) of
                true -> {ok, []};
                false -> throw({looks_new, Key})
            end;
        Items ->
            {ok, Items}
    catch
        exit:{{start_failed, {load_failed, incomplete}}, _} -> incomplete
    end.

list_lost(Map, Key) ->
    [Lost || #{entities := Name, key := Of, lost := Lost} <- barrel_p2p_entity_losses:list(), {Name, Of} =:= {Map, Key}].

%%%===================================================================
%%% The entities of a replica
%%%===================================================================

start(Map, #run{module = Module, parents = Parents} = Run) ->
    Options = #{name => Map, module => Module, store => {map, Map}, partitions => 1},
    Parent = spawn_link(fun() ->
        ok = map_network:enter(Map),
        {ok, Host} = barrel_p2p_entity:start_link(Options),
        receive
            stop -> gen_server:stop(Host)
        end
    end),
    _ = barrel_p2p_entity:whereis(Map, any),
    Run#run{parents = Parents#{Map => Parent}}.

stop(Map, #run{parents = Parents} = Run) ->
    {Parent, Others} = maps:take(Map, Parents),
    Monitor = monitor(process, Parent),
    Parent ! stop,
    receive
        {'DOWN', Monitor, process, Parent, normal} -> Run#run{parents = Others}
    end.

%% Stops the process of a key, and loads the key.
unload(Map, Key) ->
    _ = barrel_p2p_entity_request:send(Map, Key, load, barrel_p2p_time:deadline(?WAIT_MS)),
    ok.

sweep(Map) ->
    Sweeper = find_sweeper(Map),
    Sweeper ! sweep,
    _ = sys:get_state(Sweeper, ?WAIT_MS),
    ok.

find_sweeper(Map) ->
    barrel_p2p_entity_spec:fetch(barrel_p2p_entity_map_sweeper, barrel_p2p_entity_spec:find(Map)).

%%%===================================================================
%%% The end
%%%===================================================================

%% One replica continues, as the owner of all keys.
heal(#run{maps = [Owner | Others] = Maps} = Run) ->
    ok = map_network:set_sides([Maps]),
    Stopped = lists:foldl(fun stop/2, Run, Others),
    ok = map_network:sync(Owner),
    Stopped.

check_end(#run{maps = [Owner | _] = Maps} = Run) ->
    Untidy =
        case cluster:poll(fun() -> is_tidy(Owner) end, ?WAIT_MS, 1) of
            true -> [];
            {late, _} -> [{untidy, sys:get_state(find_sweeper(Owner)), barrel_p2p_map:to_list(Owner)}]
        end,
    Violations = Untidy ++ lists:flatmap(fun(Key) -> check_key(Owner, Key, Run) end, ?KEYS),
    _ = stop(Owner, Run),
    ok = map_network:stop(),
    lists:foreach(fun barrel_p2p_map:delete_map/1, Maps),
    case Violations of
        [] -> ok;
        _ -> Violations
    end.

%% Each key has at most one state and one marker, and a receipt only beside its marker.
is_tidy(Map) ->
    ok = sweep(Map),
    MapKeys = barrel_p2p_map:keys(Map),
    IsTidy = fun(Key) ->
        States = [Fence || {Of, Fence} <- MapKeys, Of =:= Key, Fence > 0],
        Markers = [Fence || {<<"deleted">>, Of, Fence} <- MapKeys, Of =:= Key],
        Receipts = [Fence || {<<"read">>, Of, Fence} <- MapKeys, Of =:= Key, lists:member(Fence, States ++ Markers)],
        length(States) =< 1 andalso length(Markers) =< 1 andalso length(Receipts) =< length(Markers)
    end,
    lists:all(IsTidy, ?KEYS).

check_key(Map, Key, #run{module = Module} = Run) ->
    ok = unload(Map, Key),
    {ok, Items} = request(Map, Key, fun read/2, Run),
    Lost = list_lost(Map, Key),
    Ordered = [Item || {Of, Item} <- Run#run.ordered, Of =:= Key],
    Absent = [Item || {Of, Item} <- Run#run.added, Of =:= Key, not lists:member(Item, Items ++ Ordered)],
    Listed = [Item || {state, {LostItems, _}} <- Lost, Item <- LostItems],
    MustMerge = Module =:= ?MODULE andalso lists:member(Key, ?LASTING_KEYS),
    [{not_merged, Key, Item} || MustMerge, Item <- Absent] ++
        [{lost_in_silence, Key, Item} || Item <- Absent, not lists:member(Item, Listed)] ++
        [{returned_in_silence, Key, Item} || Lost =:= [], Item <- Ordered, lists:member(Item, Items)].
