%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The measurements of sleeping channels: the time of a wake, and memory. They run in the
%%% controlling node.
%%%
%%% The subject is a star whose nodes are members of one cluster. Only the channels from the hub to
%%% members that are not its neighbours can sleep, so only those count.
-module(barrel_p2p_bench_sleep).

-include("barrel_p2p_bench.hrl").

%% API
-export([sample_wakes/3, sample_memory/1]).
%% On the hub
-export([has_no_link/1, is_released/1, has_only_neighbours/0]).

-type place() :: barrel_p2p_bench_place:place().

%% The default `active_size'.
-define(NEIGHBOURS, 5).
-define(MAX_WAKES, 15).
%% Lets a new link finish the search for its datagram size before the next one is timed.
-define(PAUSE_MS, 300).
%% Channels that are awake together while the memory of sleeping ones is measured.
-define(BATCH, 4).
%% Longer than the period in which the allocator of the NIF returns free memory.
-define(PURGE_MS, 6000).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Times one ping from the hub to each peer without a link: first without a channel, and on
%% barrel_p2p again with a sleeping one.
-spec sample_wakes(barrel_p2p_bench_figures:scene(), {place(), place()}, #plan{}) ->
    [barrel_p2p_bench_figures:sample()].
sample_wakes(Scene, Places, #plan{carriers = Carriers, links = Links}) ->
    io:format("contacts and wakes, ~ts~n", [barrel_p2p_bench_report:scene_title(Scene)]),
    [
        {Scene, Carrier, Metric, Value}
     || Carrier <- Carriers,
        lists:member(Carrier, [barrel_p2p, barrel_p2p_process, inet_tcp, inet_tls]),
        {Metric, Value} <- with_star(Carrier, Places, min(Links, ?MAX_WAKES), fun time_star/2)
    ].

%% @doc Memory of the hub for each channel in KiB: asleep without a link, and then awake with one.
-spec sample_memory(#plan{}) -> [barrel_p2p_bench_figures:sample()].
sample_memory(#plan{carriers = Carriers, links = Links}) ->
    io:format("memory of ~b sleeping channels~n", [Links]),
    Place = barrel_p2p_bench_place:loopback(),
    [
        {loopback, Carrier, Metric, Value}
     || Carrier <- Carriers,
        can_sleep(Carrier),
        {Metric, Value} <- with_star(Carrier, {Place, Place}, ?BATCH + Links, fun measure_memory/2)
    ].

%%%===================================================================
%%% Time
%%%===================================================================

time_star(#star{carrier = Carrier, hub = Hub}, Nodes) ->
    case can_sleep(Carrier) of
        true -> time_wakes(Hub, Nodes);
        false -> [{warm_contact, time_ping(Hub, Node)} || Node <- Nodes]
    end.

time_wakes(Hub, Nodes) ->
    Contacts = [time_ping(Hub, Node, has_no_link) || Node <- Nodes],
    await_released(Hub, Nodes),
    Wakes = [time_ping(Hub, Node, is_released) || Node <- Nodes],
    Ratio = barrel_p2p_bench_figures:median(Wakes) / barrel_p2p_bench_figures:median(Contacts),
    [{wake_ratio, Ratio}] ++ [{warm_contact, T} || T <- Contacts] ++ [{wake, T} || T <- Wakes].

time_ping(Hub, Node, Condition) ->
    await(Hub, {?MODULE, Condition, [Node]}),
    time_ping(Hub, Node).

time_ping(Hub, Node) ->
    {Micros, pong} = call(Hub, barrel_p2p_bench_node, first_contact, [Node]),
    timer:sleep(?PAUSE_MS),
    Micros.

%%%===================================================================
%%% Memory
%%%===================================================================

%% The first batch is not counted, because it allocates what all channels share.
measure_memory(#star{hub = Hub}, Nodes) ->
    {Warm, Counted} = lists:split(?BATCH, Nodes),
    open_sleeping(Hub, Warm),
    {All0, Vm0} = read_memory(Hub),
    open_sleeping(Hub, Counted),
    {All1, Vm1} = read_memory(Hub),
    lists:foreach(fun(Node) -> keep_awake(Hub, Node) end, Counted),
    {All2, Vm2} = read_memory(Hub),
    States = call(Hub, barrel_p2p_dist_ctrl, states, []),
    [] = Counted -- [Node || #{node := Node, state := awake} <- States],
    Count = length(Counted),
    [
        {asleep_memory, (All1 - All0) / Count},
        {asleep_vm, (Vm1 - Vm0) / 1024 / Count},
        {awake_memory, (All2 - All0) / Count},
        {awake_vm, (Vm2 - Vm0) / 1024 / Count},
        {asleep_ratio, barrel_p2p_bench_figures:per(All1 - All0, All2 - All0)}
    ].

%% Each batch reuses the memory of the links before it. Otherwise the figure would include the free
%% memory that the allocators keep.
open_sleeping(_Hub, []) ->
    ok;
open_sleeping(Hub, Nodes) ->
    {Batch, Later} = lists:split(min(?BATCH, length(Nodes)), Nodes),
    lists:foreach(fun(Node) -> pong = call(Hub, net_adm, ping, [Node]) end, Batch),
    await_released(Hub, Batch),
    open_sleeping(Hub, Later).

keep_awake(Hub, Node) ->
    Setting = [barrel_p2p, dist_sleep_ms, infinity],
    ok = call(Hub, application, set_env, Setting),
    ok = call(Hub, erpc, call, [Node, application, set_env, Setting]).

read_memory(Hub) ->
    timer:sleep(?PURGE_MS),
    barrel_p2p_bench_idle:memory(Hub).

%%%===================================================================
%%% The star
%%%===================================================================

%% `Fun' gets the star and `Count' peers to which the hub has neither a link nor a channel.
with_star(Carrier, {HubPlace, PeerPlace}, Count, Fun) ->
    %% probes and shuffles would open further links, and change the neighbours
    Flags = [
        "-barrel_p2p", "dist_sleep_ms", "500", "probe_period_ms", "3600000", "shuffle_period", "3600000"
    ],
    Small = ["+S", "1:1", "+SDcpu", "1:1", "+SDio", "1", "+A", "1"],
    Hub = barrel_p2p_bench_place:boot(HubPlace, Carrier, "hub", Flags),
    Numbers = lists:seq(1, 1 + ?NEIGHBOURS + Count),
    Peers = barrel_p2p_bench_subject:boot_nodes(PeerPlace, Carrier, Small ++ Flags, Numbers),
    Star = #star{carrier = Carrier, hub = Hub, peers = Peers},
    Neighbours = maybe_join(can_sleep(Carrier), Peers, Hub),
    [First | Others] = lists:map(fun barrel_p2p_bench_place:name/1, Peers),
    %% loads the code of both ends of a connection
    lists:foreach(fun(Node) -> pong = call(hd(Peers), net_adm, ping, [Node]) end, Others),
    _ = time_ping(Hub, First),
    Samples = Fun(Star, lists:sublist(Others -- Neighbours, Count)),
    ok = barrel_p2p_bench_subject:stop(Star),
    Samples.

%% The hub joins last, so it has had few links. Returns its neighbours.
maybe_join(false, _Peers, _Hub) ->
    [];
maybe_join(true, Peers, Hub) ->
    Vms = Peers ++ [Hub],
    [Contact | _] = Nodes = lists:map(fun barrel_p2p_bench_place:name/1, Vms),
    _ = [{ok, _} = call(Vm, application, ensure_all_started, [barrel_p2p]) || Vm <- Vms],
    _ = [ok = call(Vm, barrel_p2p, join, [Contact, #{await => ?TIMEOUT_MS}]) || Vm <- tl(Vms)],
    lists:foreach(fun(Vm) -> await(Vm, {barrel_p2p_test_node, knows, [Nodes]}) end, Vms),
    await(Hub, {?MODULE, has_only_neighbours, []}),
    call(Hub, barrel_p2p, active_view, []).

can_sleep(Carrier) ->
    Carrier =:= barrel_p2p orelse Carrier =:= barrel_p2p_process.

await_released(Hub, Nodes) ->
    lists:foreach(fun(Node) -> await(Hub, {?MODULE, is_released, [Node]}) end, Nodes).

await(Vm, Condition) ->
    ok = call(Vm, barrel_p2p_test_node, await, [Condition, ?TIMEOUT_MS]).

call(Vm, Module, Function, Args) ->
    barrel_p2p_bench_place:call(Vm, Module, Function, Args, 2 * ?TIMEOUT_MS).

%%%===================================================================
%%% On the hub
%%%===================================================================

%% @private
-spec has_no_link(node()) -> boolean().
has_no_link(Node) ->
    not is_map_key(atom_to_binary(Node), barrel_p2p_node_state:links()).

%% @private Whether the channel to a node is asleep, and its link has closed.
-spec is_released(node()) -> boolean().
is_released(Node) ->
    maps:get(Node, barrel_p2p_node_state:channels()) =:= asleep andalso has_no_link(Node).

%% @private Whether the links that served only a join have closed.
-spec has_only_neighbours() -> boolean().
has_only_neighbours() ->
    length(barrel_p2p_endpoint:links()) =:= length(barrel_p2p:active_view()).
