%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc A node whose VM is at its process limit for a while.
-module(process_limit_SUITE).
-tier(slow).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

-export([suite/0, all/0]).
%% Cases
-export([
    an_awake_channel_stays_awake_and_the_application_runs_on/1,
    a_wake_waits_at_either_end/1,
    a_stream_is_refused_at_either_end/1
]).

-define(SOON, 30000).

suite() ->
    [{timetrap, {minutes, 5}}].

all() ->
    [
        an_awake_channel_stays_awake_and_the_application_runs_on,
        a_wake_waits_at_either_end,
        a_stream_is_refused_at_either_end
    ].

an_awake_channel_stays_awake_and_the_application_runs_on(Config) ->
    [Full, Peer] = start(Config, 4),
    Servers = fun() -> [supervisor:which_children(Sup) || Sup <- [barrel_p2p_sup, barrel_p2p_dist_sup]] end,
    {ok, Port} = cluster:call(Peer, barrel_p2p_dist, listen_port, []),
    ok = cluster:call(Full, application, set_env, [barrel_p2p, contact_nodes, [{dns, {"127.0.0.1", Port}}]]),
    Before = cluster:run(Full, Servers),
    ok = sleeping:force(Peer, 10),
    Seen = cluster:run(Full, fun at_limit/1, [fun() ->
        true = os:putenv("BARREL_P2P_FORCE_SLEEP_MS", "10"),
        ok = try_to_connect(list_to_atom("absent@" ++ netns:host(Peer))),
        %% Ticks, and the peer's requests to sleep.
        [{Peer, Packets}] = barrel_p2p_dist_ctrl:received(),
        true = cluster:poll(fun() -> barrel_p2p_dist_ctrl:received() > [{Peer, Packets + 20}] end, ?SOON, 10),
        {sleeping:state(Peer), sleeping:sleeps(Peer)}
    end]),
    ?assertEqual({awake, 0}, Seen),
    ?assertEqual(Before, cluster:run(Full, Servers)),
    sleeping:assert_survived(Full, Peer).

a_wake_waits_at_either_end(Config) ->
    [Full, Peer] = Nodes = start(Config, 60),
    [ok = sleeping:force(Node, 10) || Node <- Nodes],
    ok = sleeping:await_state(asleep, Full, Peer),
    ok = cluster:run(Full, fun at_limit/1, [fun() ->
        {Full, Peer} ! hello,
        await_waiting(barrel_p2p_dist_output)
    end]),
    ok = sleeping:assert_delivered(Full, Peer),
    ok = sleeping:await_state(asleep, Full, Peer),
    Mark = filename:join(?config(priv_dir, Config), "is_full"),
    Accept = fun() ->
        ok = file:write_file(Mark, <<>>, [raw]),
        await_waiting(barrel_p2p_dist)
    end,
    Send = fun() ->
        true = cluster:poll(fun() -> filelib:is_file(Mark) end, ?SOON, 10),
        sleeping:send(Peer, Full)
    end,
    [ok, ok] = cluster:parallel([fun() -> cluster:run(Full, fun at_limit/1, [Accept]) end, Send]),
    sleeping:assert_delivered(Peer, Full).

a_stream_is_refused_at_either_end(Config) ->
    [Full, Peer] = Nodes = start(Config, 60),
    ok = sleeping:assert_survived(Full, Peer),
    Accept = fun() -> barrel_p2p_streams:register_acceptor(<<"t">>, spawn(timer, sleep, [infinity])) end,
    [ok = cluster:run(Node, Accept) || Node <- Nodes],
    Read = fun() ->
        {ok, Stream} = barrel_p2p_streams:open(<<"t">>, Full, #{active => false}),
        barrel_p2p_streams:recv(Stream, 0, ?SOON)
    end,
    Server = cluster:call(Full, erlang, whereis, [barrel_p2p_streams]),
    Results = cluster:run(Full, fun() ->
        {ok, Stream} = barrel_p2p_streams:open(<<"t">>, Peer),
        at_limit(fun() ->
            [
                barrel_p2p_streams:open(<<"t">>, Peer),
                barrel_p2p_streams:controlling_process(Stream, Server),
                erpc:call(Peer, Read)
            ]
        end)
    end),
    ?assertEqual([{error, system_limit}, {error, system_limit}, {error, {reset, 16#ffffffff}}], Results),
    ?assertEqual(Server, cluster:call(Full, erlang, whereis, [barrel_p2p_streams])).

%%%===================================================================
%%% Helpers
%%%===================================================================

start(Config, Ticktime) ->
    Options = #{
        args => ["+P", "1024"],
        env => [{contact_retry_ms, 100}, {dist_sleep_ms, 100}],
        kernel => [{net_ticktime, Ticktime}]
    },
    [A, B] = sleeping:start_members(cluster:new(Config), [full, peer], Options),
    ok = sleeping:watch(A, B),
    ok = sleeping:watch(B, A),
    [A, B].

%% Runs on a node, which answers no call of the test meanwhile.
at_limit(Fun) ->
    Fillers = fill(),
    try
        Fun()
    after
        [exit(Pid, kill) || Pid <- Fillers]
    end.

fill() ->
    try spawn(timer, sleep, [infinity]) of
        Pid -> [Pid | fill()]
    catch
        error:system_limit -> []
    end.

%% From OTP 28 on, net_kernel starts a process before it asks the carrier, and so crashes with any carrier.
try_to_connect(Absent) ->
    case lists:keymember(setup_check_timeout, 1, net_kernel:module_info(functions)) of
        true -> ok;
        false -> ?assertNot(net_kernel:connect_node(Absent))
    end.

%% Returns when a process of this module waits for room.
await_waiting(Module) ->
    IsWaiting = fun(Pid) ->
        case process_info(Pid, [initial_call, current_stacktrace]) of
            [{_, {Module, _, _}}, {_, Stack}] -> lists:keymember(when_possible, 2, Stack);
            _ -> false
        end
    end,
    true = cluster:poll(fun() -> lists:any(IsWaiting, processes()) end, ?SOON, 10),
    ok.
