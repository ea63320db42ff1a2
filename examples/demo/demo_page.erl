%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The live page in {@link demo}: turns it on, reads it, and keeps the cluster busy while the user looks.
-module(demo_page).

%% API
-export([enable/1, start_shop/1, await_text/2, run_until_enter/1]).

-define(WAIT_MS, 30000).
%% The last node alternates between these times up and down.
-define(UP_MS, 15000).
-define(DOWN_MS, 12000).

%% @doc Turns the page on in the first node, on a free port, and returns that port. The nodes of a test cluster share
%% their configuration, so this node restarts the application with its own.
-spec enable(barrel_p2p_test_cluster:cluster()) -> inet:port_number().
enable(Cluster) ->
    [First | _] = barrel_p2p_test_cluster:nodes(Cluster),
    Call = fun(Function, Arguments) -> barrel_p2p_test_cluster:call(Cluster, First, application, Function, Arguments) end,
    ok = Call(stop, [barrel_p2p]),
    {ok, Socket} = gen_tcp:listen(0, [{ip, loopback}]),
    {ok, Port} = inet:port(Socket),
    ok = gen_tcp:close(Socket),
    ok = Call(set_env, [[{barrel_p2p, [{metrics_port, Port}, {live_page, true}]}]]),
    {ok, _} = Call(ensure_all_started, [barrel_p2p]),
    Port.

%% @doc Starts the workload of {@link demo_shop} on all nodes.
-spec start_shop(barrel_p2p_test_cluster:cluster()) -> ok.
start_shop(Cluster) ->
    [First | _] = Nodes = barrel_p2p_test_cluster:nodes(Cluster),
    [ok = barrel_p2p_test_cluster:call(Cluster, Node, demo_shop, start, [Number]) || {Number, Node} <- lists:enumerate(Nodes)],
    barrel_p2p_test_cluster:call(Cluster, First, demo_shop, start_traffic, []).

%% @doc Reads the data of the page until one line has all these texts.
-spec await_text(inet:port_number(), [binary()]) -> ok | {error, term()}.
await_text(Port, Texts) ->
    {ok, Socket} = gen_tcp:connect({127, 0, 0, 1}, Port, [binary, {active, false}, {packet, line}, {buffer, 1048576}]),
    ok = gen_tcp:send(Socket, "GET /live HTTP/1.1\r\nHost: localhost\r\n\r\n"),
    Result = await_line(Socket, Texts, erlang:monotonic_time(millisecond) + ?WAIT_MS),
    ok = gen_tcp:close(Socket),
    Result.

await_line(Socket, Texts, Deadline) ->
    case gen_tcp:recv(Socket, 0, max(0, Deadline - erlang:monotonic_time(millisecond))) of
        {ok, Line} ->
            case [Text || Text <- Texts, binary:match(Line, Text) =:= nomatch] of
                [] -> ok;
                _ -> await_line(Socket, Texts, Deadline)
            end;
        {error, _} = Error ->
            Error
    end.

%% @doc Kills and restarts the last node in turn, until the user presses Enter or the terminal closes.
-spec run_until_enter(barrel_p2p_test_cluster:cluster()) -> ok.
run_until_enter(Cluster) ->
    %% this VM runs in the background and has no standard input
    {_, Reader} = spawn_monitor(fun() -> [file:read(Terminal, 1) || {ok, Terminal} <- [file:open("/dev/tty", [read, raw])]] end),
    alternate(Cluster, Reader, up).

alternate(Cluster, Reader, Status) ->
    [First | _] = Nodes = barrel_p2p_test_cluster:nodes(Cluster),
    Last = lists:last(Nodes),
    receive
        {'DOWN', Reader, process, _, _} -> ok
    after maps:get(Status, #{up => ?UP_MS, down => ?DOWN_MS}) ->
        case Status of
            up ->
                ok = barrel_p2p_test_cluster:kill_node(Cluster, Last),
                alternate(Cluster, Reader, down);
            down ->
                ok = barrel_p2p_test_cluster:restart_node(Cluster, Last),
                ok = barrel_p2p_test_cluster:call(Cluster, Last, barrel_p2p, join, [First]),
                ok = barrel_p2p_test_cluster:call(Cluster, Last, demo_shop, start, [length(Nodes)]),
                alternate(Cluster, Reader, up)
        end
    end.
