%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Real nodes for Common Test.
%%%
%%% A *cluster* is a directory below the `priv_dir' of a test case. It contains the discovery directory, the working
%%% directory of the nodes (their `data', a crash dump) and one text log per node. Its nodes share a cookie. Clusters
%%% are isolated from each other, so each may have nodes called `a' and `b'.
%%%
%%% {@link suite_hook} gives each case a cluster, and stops every cluster when the case, group or suite that made it ends.
%%%
%%% In a suite of the fast tier, nodes have long {@link failure_timeouts/1}. A case whose subject is
%%% the detection of failures sets its own in `env'.
%%%
%%% {@link barrel_p2p_test_node} starts the nodes. The control channel is their standard input and output, so
%%% {@link call/4} works whatever happens to the distribution, and the test node itself may be `nonode@nohost'.
%%%
%%% From boot on, {@link cluster_collector} collects the log events of every node ({@link logs/1}, {@link await_log/3})
%%% and its `nodeup' and `nodedown' ({@link await_nodeup/3}, {@link await_nodedown/3}). The await functions also match
%%% events that arrived before the call, so no event is missed.
%%%
%%% The test VM keeps a table of nodes, keyed by node name and by the `peer' process. A node that boots without a name
%%% has only the second key.
-module(cluster).

-include_lib("common_test/include/ct.hrl").
-include_lib("kernel/include/file.hrl").

%% Clusters
-export([new/1, new/2, start_joined/3, other_machine/2, stop/1, dir/1, discovery_dir/1]).
-export([failure_timeouts/1]).
%% Nodes
-export([start/3, stop/2, kill/1, restart/2, restart/3, boot_fails/3, os_pid/1, peer/1, signal/2, await_exit/2]).
-export([kill_process/2, await_disk/1]).
%% Calls and events
-export([
    call/4,
    call/5,
    run/2,
    run/3,
    connect/2,
    start_candidate/3,
    stop_reading/1,
    ping/2,
    parallel/1,
    await/3,
    await_equal/4,
    await_error/3,
    await_nodeup/3,
    await_nodedown/3,
    await_rpc_hello/2,
    events/1,
    forget_events/1,
    logs/1,
    await_log/3,
    has_text/1
]).
%% Ports
-export([free_port/0, free_ports/1, tcp_ports/0]).
%% The command line, for programs that a test starts itself
-export([erl/1, arguments/3, in_directory/2]).
%% Internal: run on the nodes
-export([poll/3]).

-export_type([cluster/0, node_ref/0, options/0]).

-type cluster() :: #{
    dir := file:filename(),
    discovery := file:filename() | default,
    data := file:filename(),
    cookie := string(),
    timeouts := [{atom(), pos_integer()}],
    ordinary_buffers := file:filename() | none,
    controller := port | process
}.
-type node_ref() :: node() | pid().
-type carrier() :: barrel_p2p | inet_tcp | inet_tls.
-type options() :: #{
    %% a list starts several carriers on one node
    carrier => carrier() | [carrier()],
    %% with OTP's `erl_epmd', set the daemon's port in `os_env'; otherwise the machine's daemon is used
    epmd_module => barrel_p2p_epmd | erl_epmd,
    %% host part of the name; the default is the system's for short names, 127.0.0.1 for long ones
    host => string(),
    longnames => boolean(),
    %% extra arguments of erl, appended last
    args => [string()],
    %% application environment
    env => [{atom(), term()}],
    %% do not give a node without a mode `{min_members, 1}', with which it works alone after its search
    awaits_contact => boolean(),
    kernel => [{atom(), term()}],
    %% `-sname undefined'
    dynamic => boolean(),
    %% boot without a name; `net_kernel:start/2' or `-remsh' sets it later
    nameless => boolean(),
    hidden => boolean(),
    listen => boolean(),
    start_app => boolean(),
    %% do not write the key of a new node to disk, as in a short-lived tool
    key_in_memory => boolean(),
    cookie => string(),
    %% path of the erl executable
    erl => file:filename(),
    %% the network namespace of the node
    namespace => string(),
    %% use another build of the library; the path is its `code:lib_dir(barrel_p2p)'
    library => file:filename(),
    %% environment of the operating system
    os_env => [{string(), string()}]
}.

-record(node, {ref, peer, os_pid, cluster, name, opts}).

%% A boot takes about a second, but much longer on a loaded machine.
-define(BOOT_MS, 60000).
-define(CALL_MS, 120000).
-define(END_MS, 30000).
-define(BLOCK_PORTS, 100).

%%%===================================================================
%%% Clusters
%%%===================================================================

-spec new(Config :: list()) -> cluster().
new(Config) ->
    new(Config, "c").

%% @doc `Prefix' starts the directory name, to distinguish several clusters of one case.
-spec new(Config :: list(), Prefix :: string()) -> cluster().
new(Config, Prefix) ->
    ok = ensure_table(),
    Number = integer_to_list(erlang:unique_integer([positive])),
    Dir = filename:absname(filename:join(?config(priv_dir, Config), Prefix ++ Number)),
    Discovery = filename:join(Dir, "d"),
    Data = filename:join(Dir, "n"),
    ok = filelib:ensure_dir(filename:join(Discovery, "x")),
    ok = filelib:ensure_dir(filename:join(Data, "x")),
    ok = file:change_mode(Discovery, 8#700),
    Cluster = #{
        dir => Dir,
        discovery => Discovery,
        data => Data,
        controller => controller(Config),
        timeouts => failure_timeouts(Config),
        ordinary_buffers => proplists:get_value(ordinary_buffers, Config, none),
        cookie => binary_to_list(binary:encode_hex(crypto:strong_rand_bytes(16)))
    },
    ok = suite_hook:on_exit(Config, fun() -> stop(Cluster) end),
    Cluster.

%% @doc Starts a {@link barrel_p2p_test_cluster} of `N' members, which lives as long as the case, group or suite.
-spec start_joined(Config :: list(), N :: pos_integer(), Env :: [{atom(), term()}]) -> barrel_p2p_test_cluster:cluster().
start_joined(Config, N, Env) ->
    Dir = filename:join(?config(priv_dir, Config), "j" ++ integer_to_list(erlang:unique_integer([positive]))),
    Merged = lists:ukeysort(1, Env ++ failure_timeouts(Config)),
    Options = #{owner => ?config(owner, Config), dir => Dir, env => Merged},
    {ok, Cluster} = barrel_p2p_test_cluster:start(N, Options),
    ok = suite_hook:on_exit(Config, fun() -> barrel_p2p_test_cluster:stop(Cluster) end),
    Cluster.

%% @doc Returns the settings with which the nodes of a fast suite outlast the pauses of a busy
%% machine. The nodes of a slow suite keep the defaults of the library.
-spec failure_timeouts(Config :: list()) -> [{atom(), pos_integer()}].
failure_timeouts(Config) ->
    case proplists:get_value(tier, Config) of
        fast -> [{idle_timeout_ms, 20000}, {suspect_timeout_ms, 10000}];
        _ -> []
    end.

%% @doc Returns the cluster as another machine has it. A node that is started in the result has the default
%% configuration and the working directory `Name', and stops with `Cluster'.
-spec other_machine(cluster(), Name :: string()) -> cluster().
other_machine(#{data := Data} = Cluster, Name) ->
    Dir = filename:join(Data, Name),
    ok = filelib:ensure_path(Dir),
    ok = file:change_mode(Dir, 8#700),
    Cluster#{data := Dir, discovery := default, timeouts := []}.

%% Cases in a group named `process_controller' use the process controller.
controller(Config) ->
    Groups = [proplists:get_value(Key, Config, []) || Key <- [tc_group_properties, tc_group_path]],
    case lists:member({name, process_controller}, lists:flatten(Groups)) of
        true -> process;
        false -> port
    end.

%% @doc Stops all nodes of the cluster. Raises if a node hangs, leaves an OS process or has written a crash dump.
-spec stop(cluster()) -> ok.
stop(#{dir := Dir, data := Data}) ->
    Nodes = [N || #node{cluster = #{dir := D}} = N <- all_nodes(), D =:= Dir],
    Stuck = lists:append(parallel([fun() -> [N#node.ref || not halt_node(N)] end || N <- Nodes])),
    lists:foreach(fun forget/1, Nodes),
    Left = [N#node.ref || N <- Nodes, is_running(N#node.os_pid)],
    Crashes = [File || Pattern <- ["erl_crash.dump", "*@*/erl_crash.dump"], File <- filelib:wildcard(Pattern, Data)],
    case {Stuck, Left, Crashes} of
        {[], [], []} -> ok;
        _ -> error({cluster_not_clean, #{stuck => Stuck, left => Left, crash_dumps => Crashes}})
    end.

%% Sends SIGCONT first, because the case may have suspended the node. Returns `false' if the node had to be killed.
halt_node(#node{peer = Peer, os_pid = OsPid}) ->
    Monitor = erlang:monitor(process, Peer),
    _ = os:cmd("kill -CONT " ++ OsPid ++ " 2>&1"),
    peer:cast(Peer, erlang, halt, []),
    receive
        {'DOWN', Monitor, process, Peer, _} -> true
    after ?END_MS ->
        _ = os:cmd("kill -KILL " ++ OsPid),
        receive
            {'DOWN', Monitor, process, Peer, _} -> false
        end
    end.

%% @doc Returns the working directory of the nodes.
-spec dir(cluster()) -> file:filename().
dir(#{data := Data}) ->
    Data.

-spec discovery_dir(cluster()) -> file:filename().
discovery_dir(#{discovery := Dir}) ->
    Dir.

%%%===================================================================
%%% Nodes
%%%===================================================================

%% @doc Starts a node. Returns its name, or the `peer' process if the node has no name after boot.
-spec start(cluster(), Name :: atom(), options()) -> node_ref().
start(#{data := Data, ordinary_buffers := Buffers} = Cluster, Name, Opts) ->
    Keeper = barrel_p2p_test_node:start(#{
        dir => Data,
        command => command(Opts),
        args => arguments(Cluster, Name, Opts),
        os_env => ordinary_buffers:preload(Buffers, maps:get(os_env, Opts, [])),
        boot_ms => ?BOOT_MS
    }),
    {ok, #{peer := Peer, node := Node, os_pid := OsPid}} = barrel_p2p_test_node:await_up(Keeper),
    %% the node outlives the caller, which may be a configuration function
    true = unlink(Keeper),
    Ref =
        case Node of
            'nonode@nohost' -> Peer;
            _ -> Node
        end,
    Known = #node{ref = Ref, peer = Peer, os_pid = OsPid, cluster = Cluster, name = Name, opts = Opts},
    true = ets:insert(?MODULE, [{Ref, Known}, {Peer, Known}]),
    case Opts of
        #{start_app := true} ->
            ok = start_application(Ref),
            Ref;
        #{key_in_memory := true} ->
            Ref;
        _ ->
            %% now instead of a minute after boot
            _ = call(Ref, barrel_p2p_key_writer, write_key, []),
            Ref
    end.

%% Loading code is most of the cost of a suite, and costs half as much in one batch. The first node of
%% a suite loads its modules one by one, and the others load those together. Another build may lack some.
start_application(Ref) ->
    Key = {?MODULE, modules_of_a_start},
    case persistent_term:get(Key, unknown) of
        unknown ->
            {ok, _} = call(Ref, application, ensure_all_started, [barrel_p2p]),
            persistent_term:put(Key, call(Ref, erlang, loaded, []));
        Modules ->
            _ = call(Ref, code, ensure_modules_loaded, [Modules]),
            {ok, _} = call(Ref, application, ensure_all_started, [barrel_p2p]),
            ok
    end.

%% @doc Stops a node and waits for the end of its operating system process.
-spec stop(node_ref(), halt | init_stop | sigterm | sigkill | {mfa, module(), atom(), list()}) -> ok.
stop(Ref, How) ->
    #node{peer = Peer, os_pid = OsPid} = find(Ref),
    Monitor = erlang:monitor(process, Peer),
    case How of
        halt -> peer:cast(Peer, erlang, halt, []);
        init_stop -> peer:cast(Peer, init, stop, []);
        sigterm -> "" = os:cmd("kill -TERM " ++ OsPid);
        sigkill -> "" = os:cmd("kill -KILL " ++ OsPid);
        {mfa, M, F, A} -> peer:cast(Peer, M, F, A)
    end,
    receive
        {'DOWN', Monitor, process, Peer, _} -> ok
    after ?END_MS ->
        error({not_stopped, Ref, How})
    end.

%% @doc Kills a node with `kill -9'.
-spec kill(node_ref()) -> ok.
kill(Ref) ->
    stop(Ref, sigkill).

%% @doc Kills a registered process. Returns when its supervisors have restarted it, and the processes
%% that restart with it. Until then, tables can still have the rows of the old process.
-spec kill_process(node_ref(), atom()) -> ok.
kill_process(Ref, Name) ->
    run(Ref, fun() ->
        Old = whereis(Name),
        {dictionary, Dictionary} = process_info(Old, dictionary),
        Supervisors = lists:filter(fun is_atom/1, proplists:get_value('$ancestors', Dictionary)),
        true = exit(Old, kill),
        true = poll(fun() -> not lists:member(whereis(Name), [Old, undefined]) end, ?END_MS, 10),
        lists:foreach(fun supervisor:count_children/1, Supervisors)
    end).

%% @doc Waits until the node has stored the changes of maps that it shows. A halt does not wait for
%% those of other nodes. Writes to the disk are ordered, so one more write suffices.
-spec await_disk(node_ref()) -> ok.
await_disk(Ref) ->
    {ok, _} = call(Ref, barrel_p2p, new_map, [await_disk, #{persist => true}]),
    ok = call(Ref, barrel_p2p, map_put, [await_disk, key, value]).

%% @doc Waits until a node exits by itself.
-spec await_exit(node_ref(), timeout()) -> ok.
await_exit(Ref, Ms) ->
    #node{peer = Peer} = find(Ref),
    Monitor = erlang:monitor(process, Peer),
    receive
        {'DOWN', Monitor, process, Peer, _} -> ok
    after Ms ->
        error({still_runs, Ref})
    end.

%% @doc Sends a signal, such as `"STOP"' and `"CONT"', to the process of a node.
-spec signal(node_ref(), string()) -> ok.
signal(Ref, Signal) ->
    "" = os:cmd("kill -" ++ Signal ++ " " ++ os_pid(Ref)),
    ok.

%% @doc Starts a stopped node again: same name, same directories, same options.
-spec restart(cluster(), node_ref()) -> node_ref().
restart(Cluster, Ref) ->
    restart(Cluster, Ref, #{}).

%% @doc Like {@link restart/2}, with some options overridden.
-spec restart(cluster(), node_ref(), options()) -> node_ref().
restart(Cluster, Ref, More) ->
    #node{name = Name, opts = Opts, os_pid = OsPid} = find(Ref),
    case is_running(OsPid) of
        true -> stop(Ref, halt);
        false -> ok
    end,
    start(Cluster, Name, maps:merge(Opts, More)).

%% @doc Runs a node whose boot is expected to fail. Returns the exit status and the output. Status 0 means that it
%% booted.
-spec boot_fails(cluster(), Name :: atom(), options()) -> {Status :: non_neg_integer(), Output :: string()}.
boot_fails(#{data := Data} = Cluster, Name, Opts) ->
    {Shell, Before} = barrel_p2p_test_node:in_directory(Data, command(Opts)),
    Booted =
        case Opts of
            #{start_app := true} -> "{ok, _} = application:ensure_all_started(barrel_p2p), erlang:halt(0).";
            _ -> "erlang:halt(0)."
        end,
    Port = open_port({spawn_executable, Shell}, [
        {args, Before ++ plain_arguments(Cluster, Name, Opts) ++ ["-noinput", "-eval", Booted]},
        {env, [{"ERL_CRASH_DUMP_BYTES", "0"} | maps:get(os_env, Opts, [])]},
        exit_status,
        stderr_to_stdout,
        binary
    ]),
    collect(Port, []).

collect(Port, Acc) ->
    receive
        {Port, {data, Bytes}} ->
            collect(Port, [Acc, Bytes]);
        {Port, {exit_status, Status}} ->
            {Status, unicode:characters_to_list(iolist_to_binary(Acc))}
    after ?BOOT_MS ->
        {os_pid, OsPid} = erlang:port_info(Port, os_pid),
        _ = os:cmd("kill -KILL " ++ integer_to_list(OsPid)),
        error({still_boots, iolist_to_binary(Acc)})
    end.

-spec os_pid(node_ref()) -> string().
os_pid(Ref) ->
    (find(Ref))#node.os_pid.

-spec peer(node_ref()) -> pid().
peer(Ref) ->
    (find(Ref))#node.peer.

%%%===================================================================
%%% Calls and events
%%%===================================================================

%% @doc Calls a function on a node through the control channel. Exceptions are raised in the caller.
-spec call(node_ref(), module(), atom(), list()) -> term().
call(Ref, M, F, A) ->
    call(Ref, M, F, A, ?CALL_MS).

-spec call(node_ref(), module(), atom(), list(), timeout()) -> term().
call(Ref, M, F, A, Ms) ->
    peer:call(peer(Ref), M, F, A, Ms).

%% @doc Runs a fun of a test suite on a node.
-spec run(node_ref(), fun(() -> Result)) -> Result.
run(Ref, Fun) ->
    call(Ref, erlang, apply, [Fun, []]).

-spec run(node_ref(), fun((...) -> Result), list()) -> Result.
run(Ref, Fun, Args) ->
    call(Ref, erlang, apply, [Fun, Args]).

%% @doc Starts a process that is a candidate until it is killed. Returns it with its first role.
%% It has no quorum unless the options give one.
-spec start_candidate(node_ref(), Name :: term(), barrel_p2p_leader:options()) -> {pid(), {leader, integer()} | follower}.
start_candidate(Ref, Name, Given) ->
    Options = maps:merge(#{quorum => none}, Given),
    run(Ref, fun() ->
        Caller = self(),
        Pid = spawn(fun() -> Caller ! {self(), barrel_p2p:lead(Name, Options)}, timer:sleep(infinity) end),
        {ok, Role} = receive {Pid, Result} -> Result end,
        {Pid, Role}
    end).

%% @doc Stops reading the channels of a node until `Holder' exits. `Readers' are the paused processes or ports.
-spec stop_reading(node_ref()) -> {Holder :: pid(), Readers :: [pid() | port()]}.
stop_reading(Ref) ->
    run(Ref, fun() ->
        Caller = self(),
        Holder = spawn(timer, sleep, [infinity]),
        _ = spawn(fun() ->
            Starts = {initial_call, {barrel_p2p_dist_proc, input_init, 1}},
            Inputs = [Pid || Pid <- processes(), process_info(Pid, initial_call) =:= Starts, erlang:suspend_process(Pid)],
            Ports = [Port || {_, Port} <- erlang:system_info(dist_ctrl), is_port(Port)],
            _ = [barrel_p2p_dist_port:set_reading(Port, false) || Port <- Ports],
            Monitor = erlang:monitor(process, Holder),
            Caller ! {Holder, Inputs ++ Ports},
            receive {'DOWN', Monitor, _, _, _} -> [barrel_p2p_dist_port:set_reading(Port, true) || Port <- Ports] end
        end),
        receive {Holder, Readers} -> {Holder, Readers} end
    end).

%% @doc Connects two nodes. If both were started with a name, waits until `To' sees the connection too,
%% and for {@link await_rpc_hello/2}.
-spec connect(node_ref(), node()) -> ok.
connect(From, To) ->
    %% not net_adm:ping/1: a node with a dynamic name only connects explicitly
    true = call(From, net_kernel, connect_node, [To]),
    case is_atom(From) andalso ets:member(?MODULE, To) of
        true -> await_connection(From, To);
        false -> ok
    end.

await_connection(From, To) ->
    true = await(To, {lists, member, [From, {erlang, nodes, [connected]}]}, ?END_MS),
    %% `rpc' does not query hidden nodes
    case lists:member(From, call(To, erlang, nodes, [visible])) of
        true -> await_rpc_hello(From, To);
        false -> ok
    end.

%% @doc Calls `net_adm:ping(To)' on `From'.
-spec ping(node_ref(), node()) -> pong | pang.
ping(From, To) ->
    call(From, net_adm, ping, [To]).

%% @doc Runs the funs concurrently. Returns their results in the same order.
-spec parallel([fun(() -> Result)]) -> [Result].
parallel(Funs) ->
    barrel_p2p_test_cluster:in_parallel(Funs).

%% @doc Polls `Condition' on the node until it returns `true' or `{ok, _}', and returns that. Use it where no event
%% signals the condition. An argument of the form `{M, F, A}' is evaluated on every poll.
-spec await(node_ref(), fun(() -> term()) | {module(), atom(), list()}, Ms :: pos_integer()) -> true | {ok, term()}.
await(Ref, Condition, Ms) ->
    case call(Ref, ?MODULE, poll, [Condition, Ms, 10], Ms + ?CALL_MS) of
        {late, Last} -> error({not_within, Ms, Ref, Condition, Last});
        Answer -> Answer
    end.

%% @doc Waits until the function returns `Expected' on the node.
-spec await_equal(node_ref(), fun(() -> Value) | {module(), atom(), list()}, Value, Ms :: pos_integer()) -> true.
await_equal(Ref, {M, F, A}, Expected, Ms) ->
    await_equal(Ref, fun() -> apply(M, F, A) end, Expected, Ms);
await_equal(Ref, Fun, Expected, Ms) ->
    Condition = fun() ->
        case Fun() of
            Expected -> true;
            Other -> {not_yet, Other}
        end
    end,
    true = await(Ref, Condition, Ms).

%% @doc Returns the first error report, past or future, whose `what' is `What'.
-spec await_error(node_ref(), What :: binary(), Ms :: pos_integer()) -> logger:log_event().
await_error(Ref, What, Ms) ->
    Matches = fun
        (#{level := error, msg := {report, #{what := Logged}}}) -> Logged =:= What;
        (_) -> false
    end,
    await_log(Ref, Matches, Ms).

-spec await_nodeup(node_ref(), Other :: node(), Ms :: pos_integer()) -> ok.
await_nodeup(Ref, Other, Ms) ->
    case call(Ref, cluster_collector, request_events, [{take, nodeup, Other, Ms}], Ms + ?CALL_MS) of
        {ok, _} -> ok;
        {late, Seen} -> error({no_nodeup, Ref, Other, Seen})
    end.

%% @doc Waits until `Ref' loses `Other'. Returns the `nodedown_reason'.
-spec await_nodedown(node_ref(), Other :: node(), Ms :: pos_integer()) -> Reason :: term().
await_nodedown(Ref, Other, Ms) ->
    case call(Ref, cluster_collector, request_events, [{take, nodedown, Other, Ms}], Ms + ?CALL_MS) of
        {ok, Info} -> proplists:get_value(nodedown_reason, Info);
        {late, Seen} -> error({no_nodedown, Ref, Other, Seen})
    end.

%% @doc Waits for the feature query that OTP's `rpc' sends to every new node, in both directions. Until it is answered
%% the channel is in use, and is reopened if it was closed.
-spec await_rpc_hello(node(), node()) -> ok.
await_rpc_hello(A, B) ->
    _ = [
        true = await(Node, {ets, member, [{persistent_term, get, [rex_nodes_observer]}, Other]}, ?END_MS)
     || {Node, Other} <- [{A, B}, {B, A}]
    ],
    ok.

%% @doc Returns the `nodeup' and `nodedown' events that no await has consumed, oldest first.
-spec events(node_ref()) -> [{nodeup | nodedown, node(), list()}].
events(Ref) ->
    call(Ref, cluster_collector, request_events, [all]).

%% @doc Discards the events that no await has consumed.
-spec forget_events(node_ref()) -> ok.
forget_events(Ref) ->
    call(Ref, cluster_collector, request_events, [forget]).

%% @doc All log events of a node since its boot, oldest first.
-spec logs(node_ref()) -> [logger:log_event()].
logs(Ref) ->
    call(Ref, cluster_collector, request_log, [all]).

%% @doc Returns the first log event, past or future, for which `Fun' returns `true'.
-spec await_log(node_ref(), fun((logger:log_event()) -> boolean()), Ms :: pos_integer()) -> logger:log_event().
await_log(Ref, Fun, Ms) ->
    case call(Ref, cluster_collector, request_log, [{first, Fun, Ms}], Ms + ?CALL_MS) of
        {ok, Event} -> Event;
        late -> error({no_such_log, Ref, [maps:get(msg, E) || E <- logs(Ref)]})
    end.

%% @doc Returns a predicate for {@link await_log/3}: the formatted event contains all `Parts'.
-spec has_text([Part :: unicode:chardata()]) -> fun((logger:log_event()) -> boolean()).
has_text(Parts) ->
    fun(Event) ->
        Text = unicode:characters_to_list(logger_formatter:format(Event, #{single_line => true})),
        lists:all(fun(Part) -> string:find(Text, Part) =/= nomatch end, Parts)
    end.

%%%===================================================================
%%% Ports
%%%===================================================================

-spec free_port() -> inet:port_number().
free_port() ->
    [Port] = free_ports(1),
    Port.

%% @doc Returns consecutive ports that are free for both UDP and TCP. They lie outside the ephemeral range and in a block
%% of this VM, so neither the system nor another suite takes them in the meantime.
-spec free_ports(Count :: pos_integer()) -> [inet:port_number()].
free_ports(Count) ->
    Block = port_block(),
    Last = Block + ets:update_counter(?MODULE, port_block, {3, Count, ?BLOCK_PORTS - 1, Count}),
    Ports = lists:seq(Last - Count + 1, Last),
    case lists:all(fun is_free/1, Ports) of
        true -> Ports;
        false -> free_ports(Count)
    end.

%% A VM owns the block on whose first port it listens.
port_block() ->
    ok = ensure_table(),
    case ets:lookup(?MODULE, port_block) of
        [{_, First, _Used}] ->
            First;
        [] ->
            First = 20000 + ?BLOCK_PORTS * rand:uniform(100),
            case gen_tcp:listen(First, [{ip, loopback}]) of
                {ok, Socket} ->
                    ok = gen_tcp:controlling_process(Socket, ets:info(?MODULE, owner)),
                    ets:insert_new(?MODULE, {port_block, First, 0});
                {error, eaddrinuse} ->
                    false
            end,
            port_block()
    end.

%% @doc Returns kernel parameters for a few nodes with a TCP carrier. Their endpoints bind the same port numbers for
%% UDP, so the range is free for both protocols.
-spec tcp_ports() -> [{inet_dist_listen_min | inet_dist_listen_max, inet:port_number()}].
tcp_ports() ->
    Ports = free_ports(8),
    [{inet_dist_listen_min, hd(Ports)}, {inet_dist_listen_max, lists:last(Ports)}].

is_free(Port) ->
    case {gen_udp:open(Port), gen_tcp:listen(Port, [])} of
        {{ok, Udp}, {ok, Tcp}} ->
            ok = gen_udp:close(Udp),
            ok =:= gen_tcp:close(Tcp);
        Opened ->
            _ = [inet:close(Socket) || {ok, Socket} <- tuple_to_list(Opened)],
            false
    end.

%%%===================================================================
%%% The command line
%%%===================================================================

-spec erl(options()) -> file:filename().
erl(Opts) ->
    maps:get(erl, Opts, filename:join([code:root_dir(), "bin", "erl"])).

%% @doc Returns a command and its first arguments that run `Program' in `Dir', without the flags of the test VM.
-spec in_directory(file:filename(), Program :: file:filename()) -> {file:filename(), [string()]}.
in_directory(Dir, Program) ->
    barrel_p2p_test_node:in_directory(Dir, [Program]).

command(#{namespace := Ns} = Opts) -> [test_os:executable("ip"), "netns", "exec", Ns, erl(Opts)];
command(Opts) -> [erl(Opts)].

%% @doc The arguments with which {@link start/3} starts a node.
-spec arguments(cluster(), Name :: atom(), options()) -> [string()].
arguments(#{data := Data} = Cluster, Name, Opts) ->
    File = filename:join(Data, atom_to_list(Name) ++ ".log"),
    Handler = {handler, default, cluster_collector, #{config => #{file => File}}},
    plain_arguments(Cluster, Name, Opts#{kernel => [{logger, [Handler]} | maps:get(kernel, Opts, [])]}).

plain_arguments(#{cookie := Cookie} = Cluster, Name, Opts) ->
    Env = maps:get(env, Opts, []),
    Args = lists:append([
        %% rebar3 compiles the helpers of ct/ and of test/ into two directories
        ["-pa", library(Opts), "-pz", ebin(?MODULE), ebin(test_vm)],
        name(Name, Opts),
        carrier(maps:get(carrier, Opts, barrel_p2p), Cluster),
        ["-epmd_module", atom_to_list(maps:get(epmd_module, Opts, barrel_p2p_epmd))],
        ["-hidden" || maps:get(hidden, Opts, false)],
        case maps:get(listen, Opts, true) of
            true -> [];
            false -> ["-dist_listen", "false"]
        end,
        flags("-kernel", [{connect_all, false}], maps:get(kernel, Opts, [])),
        flags("-barrel_p2p", environment(Cluster) ++ timeouts(Cluster, Opts) ++ start_rule(Opts), Env),
        maps:get(args, Opts, [])
    ]),
    barrel_p2p_test_node:flags(maps:get(cookie, Opts, Cookie), barrel_p2p, Args).

start_rule(#{awaits_contact := true}) ->
    [];
start_rule(Opts) ->
    case lists:keymember(mode, 1, maps:get(env, Opts, [])) of
        true -> [];
        false -> [{min_members, 1}]
    end.

%% The system assigns the ports, so that concurrent runs on one machine do not collide.
environment(#{controller := process} = Cluster) ->
    lists:sort([{dist_controller, process} | environment(Cluster#{controller := port})]);
environment(#{discovery := default}) ->
    [];
environment(#{discovery := Discovery}) ->
    [{admin_socket, false}, {discovery_dir, Discovery}, {listen_port, 0}].

timeouts(#{timeouts := Timeouts}, Opts) ->
    %% the idle timeout follows `net_ticktime' only while it is not set itself
    case lists:keymember(net_ticktime, 1, maps:get(kernel, Opts, [])) of
        true -> lists:keydelete(idle_timeout_ms, 1, Timeouts);
        false -> Timeouts
    end.

name(_Name, #{nameless := true}) ->
    [];
name(_Name, #{dynamic := true} = Opts) ->
    [name_flag(Opts), "undefined"];
name(Name, #{host := Host} = Opts) ->
    [name_flag(Opts), atom_to_list(Name) ++ "@" ++ Host];
name(Name, #{longnames := true} = Opts) ->
    [name_flag(Opts), atom_to_list(Name) ++ "@127.0.0.1"];
name(Name, Opts) ->
    [name_flag(Opts), atom_to_list(Name)].

name_flag(#{longnames := true}) -> "-name";
name_flag(_) -> "-sname".

carrier(Carrier, Cluster) when is_atom(Carrier) ->
    carrier([Carrier], Cluster);
carrier(Carriers, Cluster) ->
    ["-proto_dist" | [atom_to_list(C) || C <- Carriers]] ++
        lists:append([["-ssl_dist_optfile", tls_options(Cluster)] || inet_tls <- Carriers]).

flags(Flag, Defaults, Given) ->
    Pairs = lists:ukeymerge(1, lists:ukeysort(1, Given), lists:ukeysort(1, Defaults)),
    lists:append([[Flag, atom_to_list(K), lists:flatten(io_lib:format("~0tp", [V]))] || {K, V} <- Pairs]).

library(#{library := Dir}) -> filename:join(Dir, "ebin");
library(_) -> ebin(barrel_p2p).

ebin(Module) ->
    File = code:where_is_file(atom_to_list(Module) ++ ".beam"),
    filename:absname(filename:dirname(File)).

%% All nodes of a cluster share one certificate. Peers are not verified.
tls_options(#{dir := Dir}) ->
    File = filename:join(Dir, "tls.conf"),
    case filelib:is_regular(File) of
        true -> ok;
        false -> write_tls_options(Dir, File)
    end,
    File.

write_tls_options(Dir, File) ->
    Options = [{key, {namedCurve, secp256r1}}, {digest, sha256}],
    Chain = #{root => Options, intermediates => [], peer => Options},
    #{server_config := Config} = public_key:pkix_test_data(#{server_chain => Chain, client_chain => Chain}),
    {KeyType, KeyDer} = proplists:get_value(key, Config),
    Pem = public_key:pem_encode([
        {'Certificate', proplists:get_value(cert, Config), not_encrypted}, {KeyType, KeyDer, not_encrypted}
    ]),
    PemFile = filename:join(Dir, "tls.pem"),
    ok = file:write_file(PemFile, Pem),
    ok = file:change_mode(PemFile, 8#600),
    Side = [{certfile, PemFile}, {verify, verify_none}],
    ok = file:write_file(File, io_lib:format("~p.~n", [[{server, Side}, {client, Side}]])).

%%%===================================================================
%%% On the nodes: polling
%%%===================================================================

%% @doc Evaluates `Condition' every `Period' ms until it holds or `Ms' have passed.
-spec poll(fun(() -> term()) | {module(), atom(), list()}, Ms :: integer(), Period :: pos_integer()) ->
    true | {ok, term()} | {late, Last :: term()}.
poll(Condition, Ms, Period) ->
    poll_until(Condition, erlang:monotonic_time(millisecond) + Ms, Period).

poll_until(Condition, Deadline, Period) ->
    Call = evaluate_arguments(Condition),
    case apply_condition(Call) of
        true ->
            true;
        {ok, _} = Ok ->
            Ok;
        Other ->
            case erlang:monotonic_time(millisecond) >= Deadline of
                true ->
                    {late, describe_result(Condition, Call, Other)};
                false ->
                    receive
                    after Period -> poll_until(Condition, Deadline, Period)
                    end
            end
    end.

%% A comparison returns only `false', so a failure also shows the values that were compared.
describe_result(Condition, Condition, Result) -> Result;
describe_result(_Condition, {_M, _F, Arguments}, Result) -> {Result, for, Arguments}.

apply_condition({M, F, A}) -> apply(M, F, A);
apply_condition(Fun) -> Fun().

evaluate_arguments({M, F, A}) -> {M, F, lists:map(fun evaluate_argument/1, A)};
evaluate_arguments(Fun) -> Fun.

evaluate_argument({M, F, A} = MFA) when is_atom(M), is_atom(F), is_list(A) ->
    apply_condition(evaluate_arguments(MFA));
evaluate_argument(Argument) ->
    Argument.

%%%===================================================================
%%% The node table
%%%===================================================================

%% Cases and their init and end functions run in separate processes, so the table needs an owner that outlives them.
ensure_table() ->
    case ets:whereis(?MODULE) of
        undefined ->
            Parent = self(),
            Pid = spawn(fun() ->
                ?MODULE = ets:new(?MODULE, [named_table, public]),
                Parent ! {self(), made},
                receive
                    never -> ok
                end
            end),
            receive
                {Pid, made} -> ok
            end;
        _ ->
            ok
    end.

find(Ref) ->
    case ets:lookup(?MODULE, Ref) of
        [{_, Node}] -> Node;
        [] -> error({unknown_node, Ref})
    end.

%% One record per start, so that a restart does not hide an OS process left by an earlier start.
all_nodes() ->
    [Node || {Key, Node} <- ets:tab2list(?MODULE), is_pid(Key)].

forget(#node{ref = Ref, peer = Peer}) ->
    true = ets:delete(?MODULE, Ref),
    true = ets:delete(?MODULE, Peer),
    ok.

is_running(OsPid) ->
    "" =:= os:cmd("kill -0 " ++ OsPid ++ " 2>&1").
