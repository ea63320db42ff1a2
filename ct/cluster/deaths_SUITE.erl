%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% How a program detects that another node is down or unreachable. Covers every OTP mechanism and every way a node can
%%% end, on this carrier and, in `make prove', on inet_tcp. Both must give the results listed here.
%%%
%%% Each carrier has one cluster, with an observer node that is named after the carrier and runs through all cases.
%%% QUIC's idle timeout is longer than every deadline, so both carriers detect a loss by the same means: an explicit
%%% close, or ticks. The exception is a killed process, which the kernel reports to TCP peers; that case uses a short
%%% idle timeout.
-module(deaths_SUITE).
-tier(slow).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

%% common_test
-export([suite/0, all/0, init_per_suite/1, end_per_suite/1]).
%% Cases
-export([
    a_halt_is_a_closed_connection/1,
    a_halt_with_a_status_is_a_closed_connection/1,
    an_orderly_stop_is_a_closed_connection/1,
    a_kill_is_a_closed_connection/1,
    disconnect_is_the_reason_on_the_calling_side_only/1,
    the_end_of_distribution_is_a_closed_connection_to_others/1,
    a_short_stop_of_the_process_keeps_the_connection/1,
    a_long_stop_of_the_process_is_a_tick_timeout/1,
    a_node_with_another_cookie_is_unreachable/1,
    an_unknown_name_is_unreachable/1,
    a_port_without_a_listener_is_unreachable/1,
    a_node_that_is_not_allowed_is_unreachable/1
]).
%% Run on nodes
-export([watch/1, seen/1, wait/0, attempts/1]).

-define(CARRIERS, ([inet_tcp || prove:is_full()] ++ [barrel_p2p])).
-define(WAIT_MS, 30000).
-define(NEVER_IDLE, [{idle_timeout_ms, 600000}]).
-define(SHORT_IDLE, [{idle_timeout_ms, 4000}, {keep_alive_ms, 500}]).

suite() ->
    [{timetrap, {minutes, 3}}].

all() ->
    [
        a_halt_is_a_closed_connection,
        a_halt_with_a_status_is_a_closed_connection,
        an_orderly_stop_is_a_closed_connection,
        a_kill_is_a_closed_connection,
        disconnect_is_the_reason_on_the_calling_side_only,
        the_end_of_distribution_is_a_closed_connection_to_others,
        a_short_stop_of_the_process_keeps_the_connection,
        a_long_stop_of_the_process_is_a_tick_timeout,
        a_node_with_another_cookie_is_unreachable,
        an_unknown_name_is_unreachable,
        a_port_without_a_listener_is_unreachable,
        a_node_that_is_not_allowed_is_unreachable
    ].

init_per_suite(Config) ->
    [{setups, [start_setup(Carrier, Config) || Carrier <- ?CARRIERS]} | Config].

start_setup(Carrier, Config) ->
    Cluster = cluster:new(Config, atom_to_list(Carrier)),
    Opts = #{carrier => Carrier, env => ?NEVER_IDLE},
    #{carrier => Carrier, cluster => Cluster, opts => Opts, a => cluster:start(Cluster, Carrier, Opts)}.

end_per_suite(_Config) ->
    ok.

%%%===================================================================
%%% A node ends
%%%===================================================================

a_halt_is_a_closed_connection(Config) ->
    assert_exit_is_detected(Config, b, ?NEVER_IDLE, halt).

a_halt_with_a_status_is_a_closed_connection(Config) ->
    assert_exit_is_detected(Config, c, ?NEVER_IDLE, {mfa, erlang, halt, [1]}).

an_orderly_stop_is_a_closed_connection(Config) ->
    assert_exit_is_detected(Config, d, ?NEVER_IDLE, init_stop).

a_kill_is_a_closed_connection(Config) ->
    assert_exit_is_detected(Config, e, ?SHORT_IDLE, sigkill).

%% The observer sees the node go down, and later attempts to reach it fail.
assert_exit_is_detected(Config, Name, Env, How) ->
    on_both(Config, fun(#{a := A} = Setup) ->
        B = start(Setup, Name, #{env => Env}),
        ok = cluster:connect(A, B),
        Watcher = watch(A, B),
        cluster:stop(B, How),
        ?assertEqual(lost(B, connection_closed), seen(A, Watcher)),
        ?assertEqual(unreachable(B), cluster:call(A, ?MODULE, attempts, [B]))
    end).

disconnect_is_the_reason_on_the_calling_side_only(Config) ->
    on_both(Config, fun(#{a := A} = Setup) ->
        B = start(Setup, f, #{}),
        ok = cluster:connect(A, B),
        {AtA, AtB} = {watch(A, B), watch(B, A)},
        true = cluster:call(A, erlang, disconnect_node, [B]),
        ?assertEqual(lost(B, disconnect), seen(A, AtA)),
        ?assertEqual(lost(A, connection_closed), seen(B, AtB)),
        ok = cluster:connect(B, A),
        cluster:stop(B, halt)
    end).

the_end_of_distribution_is_a_closed_connection_to_others(Config) ->
    on_both(Config, fun(#{a := A, cluster := #{cookie := Cookie}} = Setup) ->
        Nameless = start(Setup, g, #{nameless => true}),
        {ok, _} = cluster:call(Nameless, net_kernel, start, [[name(Setup, g), shortnames]]),
        true = cluster:call(Nameless, erlang, set_cookie, [list_to_atom(Cookie)]),
        G = cluster:call(Nameless, erlang, node, []),
        true = cluster:call(Nameless, net_kernel, connect_node, [A]),
        cluster:await_nodeup(A, G, ?WAIT_MS),
        {AtA, AtG} = {watch(A, G), watch(Nameless, A)},
        ok = cluster:call(Nameless, net_kernel, stop, []),
        ?assertEqual(lost(G, connection_closed), seen(A, AtA)),
        ?assertEqual(lost(A, net_kernel_terminated), seen(Nameless, AtG)),
        ?assertEqual(unreachable(G), cluster:call(A, ?MODULE, attempts, [G])),
        cluster:stop(Nameless, halt)
    end).

%%%===================================================================
%%% A suspended OS process
%%%===================================================================

%% A pause shorter than the tick time is harmless: a request sent during it is answered.
a_short_stop_of_the_process_keeps_the_connection(Config) ->
    on_both(Config, fun(Setup) ->
        %% frequent ticks keep the case short
        Opts = #{kernel => [{net_tickintensity, 1000}]},
        [B, C] = [start(Setup, Name, Opts) || Name <- [h, i]],
        ok = cluster:connect(B, C),
        Watcher = watch(B, C),
        ok = cluster:signal(C, "STOP"),
        Asked = cluster:run(B, fun() -> erpc_request(C) end),
        true = await_ticks(B, C, 20),
        ok = cluster:signal(C, "CONT"),
        ?assertEqual(C, cluster:run(B, fun() -> erpc_answer(Asked) end)),
        ?assertEqual([], cluster:run(B, fun() -> so_far(Watcher) end)),
        [cluster:stop(Node, halt) || Node <- [B, C]]
    end).

%% The suspended node sees the nodedown when it resumes, and the nodes can connect again.
a_long_stop_of_the_process_is_a_tick_timeout(Config) ->
    on_both(Config, fun(Setup) ->
        Opts = #{kernel => [{net_ticktime, 4}]},
        [B, C] = [start(Setup, Name, Opts) || Name <- [j, k]],
        ok = cluster:connect(B, C),
        {AtB, AtC} = {watch(B, C), watch(C, B)},
        ok = cluster:signal(C, "STOP"),
        ?assertEqual(lost(C, net_tick_timeout), seen(B, AtB)),
        ok = cluster:signal(C, "CONT"),
        %% either reason may come first, on any carrier
        #{node := Info} = Seen = seen(C, AtC),
        {nodedown_reason, Reason} = lists:keyfind(nodedown_reason, 1, Info),
        ?assert(lists:member(Reason, [connection_closed, net_tick_timeout]), Reason),
        ?assertEqual(lost(B, Reason), Seen),
        ok = cluster:connect(C, B),
        ?assertEqual(C, cluster:call(B, erpc, call, [C, erlang, node, []])),
        [cluster:stop(Node, halt) || Node <- [B, C]]
    end).

%% Waits until `Count' more ticks were sent.
await_ticks(From, To, Count) ->
    {ok, Before} = cluster:call(From, net_kernel, node_info, [To, out]),
    cluster:await(
        From,
        fun() ->
            {ok, Now} = net_kernel:node_info(To, out),
            Now >= Before + Count
        end,
        ?WAIT_MS
    ).

%%%===================================================================
%%% Unreachable nodes
%%%===================================================================

a_node_with_another_cookie_is_unreachable(Config) ->
    on_both(Config, fun(#{a := A} = Setup) ->
        B = start(Setup, l, #{cookie => "another_cookie_of_good_length"}),
        [cluster:forget_events(Node) || Node <- [A, B]],
        ?assertEqual(unreachable(B), cluster:call(A, ?MODULE, attempts, [B])),
        ?assertEqual(unreachable(A), cluster:call(B, ?MODULE, attempts, [A])),
        assert_never_connected(A, B),
        cluster:stop(B, halt)
    end).

an_unknown_name_is_unreachable(Config) ->
    on_both(Config, fun(#{a := A}) ->
        B = sibling(A, "unknown"),
        ?assertEqual(unreachable(B), cluster:call(A, ?MODULE, attempts, [B]))
    end).

a_port_without_a_listener_is_unreachable(Config) ->
    Port = cluster:free_port(),
    on_both(Config, fun(#{a := A}) ->
        B = sibling(A, "absent"),
        Contact = {B, {{127, 0, 0, 1}, Port}},
        ok = cluster:call(A, application, set_env, [barrel_p2p, contact_nodes, [Contact]]),
        ?assertEqual(unreachable(B), cluster:call(A, ?MODULE, attempts, [B])),
        ok = cluster:call(A, application, unset_env, [barrel_p2p, contact_nodes])
    end).

a_node_that_is_not_allowed_is_unreachable(Config) ->
    on_both(Config, fun(Setup) ->
        [B, C] = [start(Setup, Name, #{}) || Name <- [m, n]],
        ok = cluster:call(B, net_kernel, allow, [[sibling(B, "friend")]]),
        ?assertEqual(unreachable(C), cluster:call(B, ?MODULE, attempts, [C])),
        ?assertEqual(unreachable(B), cluster:call(C, ?MODULE, attempts, [B])),
        assert_never_connected(B, C),
        [cluster:stop(Node, halt) || Node <- [B, C]]
    end).

sibling(Node, Name) ->
    [_, Host] = string:split(atom_to_list(Node), "@"),
    list_to_atom(Name ++ "@" ++ Host).

assert_never_connected(A, B) ->
    [
        ?assertError({Missing, _, _, []}, Await(On, Of, 1))
     || {On, Of} <- [{A, B}, {B, A}],
        {Missing, Await} <- [{no_nodeup, fun cluster:await_nodeup/3}, {no_nodedown, fun cluster:await_nodedown/3}]
    ].

%%%===================================================================
%%% Expected results
%%%===================================================================

%% After the loss of a connected node.
lost(Node, Reason) ->
    #{
        node => [{node_type, visible}, {nodedown_reason, Reason}],
        monitor_node => {nodedown, Node},
        pid => noconnection,
        name => noconnection,
        alias => noconnection,
        link => noconnection,
        call => {nodedown, Node},
        erpc => {erpc, noconnection},
        rpc => {badrpc, nodedown}
    }.

%% For attempts to reach an unreachable node.
unreachable(Node) ->
    #{
        connect_node => false,
        ping => pang,
        monitor => noconnection,
        link => noconnection,
        monitor_node => {nodedown, Node},
        call => {nodedown, Node},
        multi_call => {[], [Node]},
        erpc => {erpc, noconnection},
        rpc => {badrpc, nodedown},
        spawn_request => noconnection,
        spawn => noconnection,
        send => ok,
        send_noconnect => noconnect,
        disconnect => false,
        nodes => false
    }.

%%%===================================================================
%%% On the nodes: watchers
%%%===================================================================

%% Starts one process for each mechanism that reports the loss of a node, and one that collects their results.
watch(On, Of) ->
    cluster:call(On, ?MODULE, watch, [Of]).

seen(On, Watcher) ->
    cluster:call(On, ?MODULE, seen, [Watcher]).

watch(Node) ->
    Parent = self(),
    Watcher = spawn(fun() ->
        Remote = spawn(Node, ?MODULE, wait, []),
        Watches = [
            {node, fun(Ready) ->
                ok = net_kernel:monitor_nodes(true, [{node_type, all}, nodedown_reason]),
                Ready(),
                receive
                    {nodedown, Node, Info} -> lists:sort(Info)
                end
            end},
            {monitor_node, fun(Ready) ->
                true = erlang:monitor_node(Node, true),
                Ready(),
                receive
                    {nodedown, _} = Down -> Down
                end
            end},
            {pid, fun(Ready) -> down(monitor(process, Remote), Ready) end},
            {name, fun(Ready) -> down(monitor(process, {init, Node}), Ready) end},
            {alias, fun(Ready) -> down(monitor(process, Remote, [{alias, demonitor}]), Ready) end},
            {link, fun(Ready) ->
                process_flag(trap_exit, true),
                true = link(Remote),
                Ready(),
                receive
                    {'EXIT', Remote, Reason} -> Reason
                end
            end},
            {call, fun(Ready) ->
                Ready(),
                call_result(Remote)
            end},
            {erpc, fun(Ready) ->
                Request = erpc:send_request(Node, ?MODULE, wait, []),
                Ready(),
                caught(fun() -> erpc:receive_response(Request) end)
            end},
            {rpc, fun(Ready) ->
                Ready(),
                rpc:call(Node, ?MODULE, wait, [])
            end}
        ],
        Pids = [{Name, await_ready(Watch)} || {Name, Watch} <- Watches],
        %% wait until every watcher has sent its request and blocks
        true = cluster:poll(fun() -> [] =:= [P || {_, P} <- Pids, process_info(P, status) =/= {status, waiting}] end, 60000, 1),
        %% after a round trip, the earlier requests have arrived
        Node = erpc:call(Node, erlang, node, []),
        true = register(watcher(Node), self()),
        Parent ! {self(), watching},
        gather(maps:from_list([{Pid, Name} || {Name, Pid} <- Pids]), #{}, [])
    end),
    receive
        {Watcher, watching} -> watcher(Node)
    end.

%% Registered by name, because pids change when the distribution stops.
watcher(Node) ->
    list_to_atom("watcher of " ++ atom_to_list(Node)).

await_ready(Watch) ->
    Gatherer = self(),
    Pid = spawn(fun() ->
        Seen = Watch(fun() -> Gatherer ! {self(), ready} end),
        Gatherer ! {self(), seen, Seen}
    end),
    receive
        {Pid, ready} -> Pid
    end.

down(Monitor, Ready) ->
    Ready(),
    receive
        {'DOWN', Monitor, process, _, Reason} -> Reason
    end.

%% Replies to `all' when every result is in, and to `so_far' immediately.
gather(Left, Seen, [_ | _] = Callers) when map_size(Left) =:= 0 ->
    [From ! {seen, Seen} || From <- Callers];
gather(Left, Seen, Callers) ->
    receive
        {Pid, seen, What} ->
            {Name, Others} = maps:take(Pid, Left),
            gather(Others, Seen#{Name => What}, Callers);
        {all, From} ->
            gather(Left, Seen, [From | Callers]);
        {so_far, From} ->
            From ! {seen, Seen},
            gather(Left, Seen, Callers)
    end.

seen(Watcher) ->
    Watcher ! {all, self()},
    receive
        {seen, Seen} -> Seen
    after ?WAIT_MS -> {late, so_far(Watcher)}
    end.

so_far(Watcher) ->
    Watcher ! {so_far, self()},
    receive
        {seen, Seen} -> maps:keys(Seen)
    end.

%% A server that never answers.
wait() ->
    receive
        never -> ok
    end.

%%%===================================================================
%%% On the nodes: connection attempts
%%%===================================================================

%% Tries every operation that connects automatically, each without an existing connection.
attempts(Node) ->
    maps:from_list([
        {Name, attempt(Try)}
     || {Name, Try} <- [
            {connect_node, fun() -> net_kernel:connect_node(Node) end},
            {ping, fun() -> net_adm:ping(Node) end},
            {monitor, fun() -> down(monitor(process, {init, Node}), fun() -> ok end) end},
            {link, fun() ->
                process_flag(trap_exit, true),
                true = link(remote_pid(Node)),
                receive
                    {'EXIT', _, Reason} -> Reason
                end
            end},
            {monitor_node, fun() ->
                true = erlang:monitor_node(Node, true),
                receive
                    {nodedown, _} = Down -> Down
                end
            end},
            {call, fun() -> call_result({some_name, Node}) end},
            {multi_call, fun() -> gen_server:multi_call([Node], some_name, question) end},
            {erpc, fun() -> caught(fun() -> erpc:call(Node, erlang, node, []) end) end},
            {rpc, fun() -> rpc:call(Node, erlang, node, []) end},
            {spawn_request, fun() ->
                Request = spawn_request(Node, ?MODULE, wait, [], []),
                receive
                    {spawn_reply, Request, error, Reason} -> Reason
                end
            end},
            {spawn, fun() ->
                {_, Monitor} = spawn_monitor(Node, ?MODULE, wait, []),
                down(Monitor, fun() -> ok end)
            end},
            {send_noconnect, fun() -> erlang:send({some_name, Node}, anything, [noconnect]) end},
            {disconnect, fun() -> erlang:disconnect_node(Node) end},
            {nodes, fun() -> lists:member(Node, nodes(connected)) end},
            %% last, because the end of this attempt cannot be observed
            {send, fun() -> erlang:send({some_name, Node}, anything, []) end}
        ]
    ]).

attempt(Try) ->
    {Pid, Monitor} = spawn_monitor(fun() -> exit({tried, Try()}) end),
    receive
        {'DOWN', Monitor, process, Pid, {tried, Result}} -> Result;
        {'DOWN', Monitor, process, Pid, Reason} -> {crashed, Reason}
    after ?WAIT_MS -> late
    end.

call_result(Server) ->
    try
        gen_server:call(Server, question, infinity)
    catch
        exit:{Reason, {gen_server, call, _}} -> Reason
    end.

caught(Fun) ->
    try
        Fun()
    catch
        error:Reason -> Reason
    end.

%% Builds a pid that belongs to `Node'.
remote_pid(Node) ->
    Name = atom_to_binary(Node),
    binary_to_term(<<131, 88, 100, (byte_size(Name)):16, Name/binary, 99:32, 0:32, 77:32>>).

%%%===================================================================
%%% Internal
%%%===================================================================

%% Runs the scenario on both carriers in parallel, because it mostly waits.
on_both(Config, Scenario) ->
    Running = [
        {Carrier, spawn_monitor(fun() -> exit({done, Scenario(Setup)}) end)}
     || #{carrier := Carrier} = Setup <- ?config(setups, Config)
    ],
    Ends = [
        receive
            {'DOWN', Monitor, process, Pid, {done, _}} -> {Carrier, ok};
            {'DOWN', Monitor, process, Pid, Reason} -> {Carrier, Reason}
        end
     || {Carrier, {Pid, Monitor}} <- Running
    ],
    ?assertEqual([{Carrier, ok} || Carrier <- ?CARRIERS], Ends).

start(#{cluster := Cluster, opts := Opts} = Setup, Name, More) ->
    cluster:start(Cluster, name(Setup, Name), maps:merge(Opts, More)).

%% Both clusters run at the same time, so their node names must differ.
name(#{carrier := Carrier}, Name) ->
    list_to_atom(lists:concat([Name, "_", Carrier])).

%% A separate process holds the request, so that it outlives the caller.
erpc_request(Node) ->
    Parent = self(),
    Pid = spawn(fun() ->
        Request = erpc:send_request(Node, erlang, node, []),
        Parent ! {self(), sent},
        Answer = erpc:receive_response(Request),
        receive
            {answer, From} -> From ! {self(), Answer}
        end
    end),
    receive
        {Pid, sent} -> Pid
    end.

erpc_answer(Pid) ->
    Pid ! {answer, self()},
    receive
        {Pid, Answer} -> Answer
    end.
