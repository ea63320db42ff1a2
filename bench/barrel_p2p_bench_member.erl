%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The code that runs inside the nodes of a fleet. It also runs on the previous release.
-module(barrel_p2p_bench_member).

%% API
-export([join/2, start_work/0, use_work/0, read_counters/0, await_members/1, await_keys/2]).
-export([start_heartbeats/0, take_nodedowns/0, await_mesh/1]).
%% Callbacks
-export([start_child/1, run_job/3]).

-define(COUNTER, barrel_p2p_bench_counter).
%% That of Phoenix.Tracker.
-define(HEARTBEAT_MS, 15000).
-define(CALL_MS, 120000).

%% @doc Starts the application with a contact, and opens the maps.
-spec join(Contact :: node(), Maps :: [atom()]) -> ok.
join(Contact, Maps) ->
    ok = application:set_env(barrel_p2p, contact_nodes, [Contact]),
    ok = application:set_env(barrel_p2p, replicated_maps, [{Map, #{}} || Map <- Maps]),
    {ok, _} = application:ensure_all_started(barrel_p2p),
    ok.

%% @doc Starts a singleton, a ring, a queue and entities.
-spec start_work() -> ok.
start_work() ->
    Specs = [
        barrel_p2p_singleton:child_spec(#{
            name => single, quorum => none, start => {?MODULE, start_child, [0]}
        }),
        barrel_p2p_shard_children:child_spec(#{ring => ring, start => {?MODULE, start_child, []}}),
        barrel_p2p_queue:child_spec(#{queue => jobs, run => {?MODULE, run_job}}),
        barrel_p2p_entity:child_spec(#{name => counters, module => ?COUNTER, store => memory})
    ],
    lists:foreach(fun(Spec) -> {ok, _} = supervisor:start_child(kernel_safe_sup, Spec) end, Specs).

%% @doc Uses each of these once.
-spec use_work() -> ok.
use_work() ->
    0 = barrel_p2p_singleton:call(single, read, ?CALL_MS),
    0 = barrel_p2p_shard_children:call(ring, node(), read, ?CALL_MS),
    1 = barrel_p2p_entity:call(counters, node(), add, ?CALL_MS),
    ok = barrel_p2p_queue:add(jobs, node(), nothing).

%% @doc Starts a process that sends a small message to each connected node every 15 s.
-spec start_heartbeats() -> ok.
start_heartbeats() ->
    Pid = spawn(fun() ->
        ok = net_kernel:monitor_nodes(true, [nodedown_reason]),
        _ = erlang:send_after(rand:uniform(?HEARTBEAT_MS), self(), beat),
        beat([])
    end),
    true = register(?MODULE, Pid),
    ok.

beat(Downs) ->
    receive
        beat ->
            [erlang:send({?MODULE, Node}, {heartbeat, node()}, [noconnect]) || Node <- nodes()],
            _ = erlang:send_after(?HEARTBEAT_MS, self(), beat),
            beat(Downs);
        {nodedown, Node, [{nodedown_reason, Reason}]} ->
            beat([{Node, Reason} | Downs]);
        {take, From} ->
            From ! {?MODULE, lists:reverse(Downs)},
            beat([]);
        _HeartbeatOrNodeup ->
            beat(Downs)
    end.

%% @doc The nodes that the process of the heartbeats has lost since the last call.
-spec take_nodedowns() -> [{node(), Reason :: term()}].
take_nodedowns() ->
    ?MODULE ! {take, self()},
    receive
        {?MODULE, Downs} -> Downs
    end.

%% @doc Returns when this node is connected to exactly these nodes, and shares their `global' names.
-spec await_mesh([node()]) -> ok.
await_mesh(Nodes) ->
    ok = net_kernel:monitor_nodes(true),
    ok = await(lists:sort(Nodes), fun() -> nodes([this, visible]) end),
    ok = global:sync().

%% @doc The handshakes so far, in either role, and the open links.
-spec read_counters() -> #{handshakes := non_neg_integer(), links := non_neg_integer()}.
read_counters() ->
    #{handshakes := Outcomes} = barrel_p2p_endpoint:info(),
    #{
        handshakes => proplists:get_value(accepted, Outcomes, 0),
        links => length(barrel_p2p_endpoint:links())
    }.

%% @doc Returns when exactly these nodes are the members.
-spec await_members([node()]) -> ok.
await_members(Nodes) ->
    ok = barrel_p2p:subscribe(),
    await(lists:sort(Nodes), fun barrel_p2p:members/0).

%% @doc Returns when a map has exactly these keys.
-spec await_keys(Map :: atom(), Keys :: [term()]) -> ok.
await_keys(Map, Keys) ->
    ok = barrel_p2p:subscribe_map(Map),
    await(lists:sort(Keys), fun() -> barrel_p2p:map_keys(Map) end).

%% Each call has its own process, which receives only the events of its subscription.
await(Wanted, Read) ->
    case lists:sort(Read()) of
        Wanted ->
            ok;
        _ ->
            receive
                _Event -> await(Wanted, Read)
            end
    end.

%% @private
-spec start_child(Partition :: non_neg_integer()) -> gen_server:start_ret().
start_child(_Partition) ->
    gen_server:start_link(?COUNTER, [], []).

%% @private
-spec run_job(Key :: term(), Payload :: term(), Info :: map()) -> ok.
run_job(_Key, _Payload, _Info) ->
    ok.
