%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Measures an idle full mesh with default settings, whose channels sleep.
%%%
%%% Prints the links of each node, uses `global', `pg', Mnesia and monitors, and then kills a node. The
%%% run fails if one of these does not work, or if a node gets `nodedown' for a healthy one.
-module(barrel_p2p_bench_mesh).

%% API
-export([main/0]).

-import(barrel_p2p_bench_cluster, [percentile/2, at_once/1, print/2]).

-define(WAIT_MS, 300000).
%% Longer than a link outlives its last stream.
-define(LINGER_MS, 12000).
%% One a second.
-define(SAMPLES, 30).
-define(TABLE_COPIES, 3).

%% @doc The number of nodes is the value of `-nodes'.
-spec main() -> no_return().
main() ->
    barrel_p2p_bench_cluster:run(["-kernel", "connect_all", "true"], fun report/1).

report(Cluster) ->
    Nodes = barrel_p2p_test_cluster:nodes(Cluster),
    Victim = lists:last(Nodes),
    _ = on_all(Cluster, fun start_recorder/0),
    time("joined and connected", fun() -> connect(Cluster, Nodes) end),
    measure_idle(Cluster),
    time("a global name, seen by all", fun() -> use_global(Cluster, Nodes) end),
    time("a pg group of all nodes", fun() -> use_pg(Cluster, Nodes) end),
    time("Mnesia started, a transaction", fun() -> use_mnesia(Cluster, Nodes) end),
    time("a monitor from each node", fun() -> use_monitors(Cluster, Victim) end),
    _ = on_all(Cluster, fun() -> ?MODULE ! {monitor, {init, Victim}} end),
    measure_idle(Cluster),
    measure_kill(Cluster, Victim).

%%%===================================================================
%%% What is measured
%%%===================================================================

connect(Cluster, [Contact | Others]) ->
    _ = [ok = on(Cluster, Node, fun() -> barrel_p2p:join(Contact) end) || Node <- Others],
    await_all(Cluster, fun() -> length(nodes()) =:= length(Others) end),
    on_all(Cluster, fun global:sync/0).

measure_idle(Cluster) ->
    time("asleep, except to neighbours", fun() -> await_all(Cluster, fun is_asleep/0) end),
    timer:sleep(?LINGER_MS),
    Samples = on_all(Cluster, fun() -> [sample() || _ <- lists:seq(1, ?SAMPLES)] end),
    {Connected, Asleep, Links} = lists:unzip3(lists:append(Samples)),
    print_range("nodes() per node", Connected),
    print_range("sleeping channels per node", Asleep),
    print_range("links per node", Links).

use_global(Cluster, [First | _]) ->
    yes = on(Cluster, First, fun() -> global:register_name(?MODULE, whereis(?MODULE)) end),
    [First] = lists:usort(on_all(Cluster, fun() -> node(global:whereis_name(?MODULE)) end)).

use_pg(Cluster, Nodes) ->
    _ = on_all(Cluster, fun() ->
        {ok, _} = pg:start(pg),
        ok = pg:join(?MODULE, whereis(?MODULE))
    end),
    await_all(Cluster, fun() -> length(pg:get_members(?MODULE)) =:= length(Nodes) end).

%% One node writes, and every node reads.
use_mnesia(Cluster, [First | Others] = Nodes) ->
    [ok] = lists:usort(on_all(Cluster, fun mnesia:start/0)),
    Connect = fun() -> mnesia:change_config(extra_db_nodes, [First]) end,
    _ = [{ok, [_ | _]} = on(Cluster, Node, Connect) || Node <- Others],
    {atomic, ok} = on(Cluster, First, fun() ->
        {atomic, ok} = mnesia:create_table(stock, [{ram_copies, lists:sublist(Nodes, ?TABLE_COPIES)}]),
        mnesia:transaction(fun() -> mnesia:write({stock, tea, 7}) end)
    end),
    Read = fun() -> mnesia:transaction(fun() -> mnesia:read(stock, tea) end) end,
    [{atomic, [{stock, tea, 7}]}] = lists:usort(on_all(Cluster, Read)).

use_monitors(Cluster, Node) ->
    on_all(Cluster, fun() ->
        {Pid, Monitor} = spawn_monitor(Node, erlang, exit, [done]),
        receive
            {'DOWN', Monitor, process, Pid, Reason} -> done = Reason
        after ?WAIT_MS -> error(no_down)
        end
    end).

%% Timestamps of different nodes are comparable, because all run on one machine.
measure_kill(Cluster, Victim) ->
    OfVictim = on(Cluster, Victim, fun events/0),
    Began = os:system_time(millisecond),
    ok = barrel_p2p_test_cluster:kill_node(Cluster, Victim),
    Expected = [{nodedown, Victim}, {'DOWN', noconnection}],
    await_all(Cluster, fun() -> Expected -- proplists:get_keys(events()) =:= [] end),
    %% `global' may answer a lost connection by closing others
    timer:sleep(?LINGER_MS),
    Events = lists:append([OfVictim | on_all(Cluster, fun events/0)]),
    {OfKill, Others} = lists:partition(
        fun({Event, At}) -> At >= Began andalso lists:member(Event, Expected) end, Events
    ),
    print_range("kill -9 to nodedown, ms", [At - Began || {{nodedown, _}, At} <- OfKill]),
    print_range("kill -9 to DOWN, ms", [At - Began || {{'DOWN', _}, At} <- OfKill]),
    print("~-32s~b", ["nodedown of healthy nodes", length([N || {{nodedown, N}, _} <- Others])]),
    [] = [{Event, At - Began} || {Event, At} <- Others].

%%%===================================================================
%%% On the nodes
%%%===================================================================

is_asleep() ->
    Awake = [Node || #{node := Node, state := State} <- barrel_p2p_dist_ctrl:states(), State =/= asleep],
    case Awake -- barrel_p2p:active_view() of
        [] -> true;
        Others -> {awake, Others}
    end.

sample() ->
    timer:sleep(1000),
    Asleep = barrel_p2p_node_state:count_asleep(barrel_p2p_node_state:channels()),
    {length(nodes()), Asleep, length(barrel_p2p_endpoint:links())}.

start_recorder() ->
    Recorder = spawn(fun() ->
        ok = net_kernel:monitor_nodes(true),
        record([])
    end),
    true = register(?MODULE, Recorder),
    [] = events().

record(Events) ->
    receive
        {nodeup, _} ->
            record(Events);
        {nodedown, _} = Event ->
            record([{Event, os:system_time(millisecond)} | Events]);
        {'DOWN', _, process, _, Reason} ->
            record([{{'DOWN', Reason}, os:system_time(millisecond)} | Events]);
        {monitor, Process} ->
            _ = monitor(process, Process),
            record(Events);
        {events, From} ->
            From ! {?MODULE, Events},
            record(Events)
    end.

events() ->
    ?MODULE ! {events, self()},
    receive
        {?MODULE, Events} -> Events
    end.

%%%===================================================================
%%% Internal
%%%===================================================================

on(Cluster, Node, Fun) ->
    barrel_p2p_test_cluster:call(Cluster, Node, Fun, []).

on_all(Cluster, Fun) ->
    at_once([fun() -> on(Cluster, Node, Fun) end || Node <- barrel_p2p_test_cluster:running(Cluster)]).

await_all(Cluster, Condition) ->
    Await = fun(Node) -> ok = barrel_p2p_test_cluster:await(Cluster, Node, Condition, ?WAIT_MS) end,
    _ = at_once([fun() -> Await(Node) end || Node <- barrel_p2p_test_cluster:running(Cluster)]),
    ok.

time(Title, Fun) ->
    {Micros, _} = timer:tc(Fun),
    print("~-32s~.2f s", [Title, Micros / 1.0e6]).

print_range(Title, Values) ->
    print("~-32smin ~b, p50 ~b, max ~b", [Title, lists:min(Values), percentile(50, Values), lists:max(Values)]).
