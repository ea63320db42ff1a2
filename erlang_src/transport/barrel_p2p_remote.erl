%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The calls, messages and monitors from this library to other nodes. None of them waits
%%% beyond its timeout, or beyond the <em>verdict</em> that its node is unreachable.
%%%
%%% A channel outlasts the verdict by up to `net_ticktime'. While it is full, ERTS suspends the
%%% sender of each signal, also of a reply, a monitor or its removal. So a temporary <em>proxy</em>
%%% sends the signals, and the caller waits for that local process.
%%%
%%% <ul>
%%% <li>A call that the verdict ends fails as if its channel had closed. It may have run, or may
%%% still run if the node returns. It is not repeated, and its reply never reaches the caller.</li>
%%% <li>A call to an unreachable node fails at once, and sends nothing.</li>
%%% <li>A node that is not a member gets no verdict. A wait for it ends with its timeout or its
%%% channel.</li>
%%% <li>{@link send/2}, {@link cast/2} and {@link call_server/3} keep their order between one caller
%%% and one node. The caller's dictionary has the last proxy that it has left behind.</li>
%%% <li>{@link cast/2}, {@link cast/4}, {@link reply/2}, {@link monitor/2} and {@link demonitor/1}
%%% never wait for the other node, so a server may use them.</li>
%%% </ul>
%%%
%%% At the process limit of the VM, a call runs in its caller and can outlast the verdict.
-module(barrel_p2p_remote).

%% Calls
-export([call/5, multicall/5, call_server/3]).
%% Any wait for a node
-export([run/3, start/2, await/2, abandon/1]).
%% Messages
-export([send/2, send_to_member/2, cast/2, cast/4, reply/2]).
%% Monitors
-export([monitor/2, demonitor/1, stand_in/1]).
%% Internal: the bodies of processes
-export([run_proxy/1, run_stand_in/3]).

-export_type([request/0, outcome/0, monitor/0]).

-compile({no_auto_import, [monitor/2, demonitor/1]}).

-record(request, {
    node :: node(),
    %% begins each message about the request, so that a long mailbox is not searched
    tag :: reference(),
    %% `none': the message with the outcome was sent at the start
    proxy :: {pid(), Monitor :: reference()} | none
}).

-opaque request() :: #request{}.
-opaque monitor() :: {reference(), StandIn :: pid() | none}.
-type outcome() :: {ok, Result :: term()} | timeout | unreachable.
-type server() :: pid() | {Name :: atom(), node()}.

%% Most calls have ended after this time. Only the others ask to be woken by the verdict.
-define(QUICK_MS, 50).

%%%===================================================================
%%% Calls
%%%===================================================================

%% @doc Like `erpc:call/5'. The verdict raises the error `{erpc, noconnection}'.
-spec call(node(), module(), atom(), [term()], timeout()) -> term().
call(Node, Module, Function, Arguments, Timeout) when Node =:= node() ->
    erpc:call(Node, Module, Function, Arguments, Timeout);
call(Node, Module, Function, Arguments, Timeout) ->
    Call = fun() -> erpc:call(Node, Module, Function, Arguments, Timeout) end,
    unwrap(run(Node, Call, Timeout)).

%% @doc Like `erpc:multicall/5'. A full channel does not delay the requests to the other nodes.
-spec multicall([node()], module(), atom(), [term()], timeout()) ->
    [{ok | error | exit | throw, term()}].
multicall(Nodes, Module, Function, Arguments, Timeout) ->
    Deadline = barrel_p2p_time:deadline(Timeout),
    Call = fun(Node) ->
        erpc:call(Node, Module, Function, Arguments, barrel_p2p_time:time_left(Deadline))
    end,
    Requests = [start(Node, fun() -> Call(Node) end) || Node <- Nodes],
    [collect(Request, Deadline) || Request <- Requests].

%% @doc Like `gen_server:call/3'. The verdict is the reason `{nodedown, Node}'. The pid in the
%% server's `From' is not the caller's.
-spec call_server(server(), Request :: term(), timeout()) -> Reply :: term().
call_server(Server, Request, Timeout) ->
    Call = fun() -> gen_server:call(Server, Request, Timeout) end,
    Node = node_of(Server),
    case run_in_order(Node, Call, Timeout) of
        {ok, Reply} -> Reply;
        timeout -> exit({timeout, {gen_server, call, [Server, Request, Timeout]}});
        unreachable -> exit({{nodedown, Node}, {gen_server, call, [Server, Request, Timeout]}})
    end.

collect(Request, Deadline) ->
    try
        {ok, unwrap(finish(Request, await(Request, barrel_p2p_time:time_left(Deadline))))}
    catch
        Class:Reason -> {Class, Reason}
    end.

unwrap({ok, Result}) -> Result;
unwrap(timeout) -> error({erpc, timeout});
unwrap(unreachable) -> error({erpc, noconnection}).

node_of({_Name, Node}) -> Node;
node_of(Pid) -> node(Pid).

%%%===================================================================
%%% Any wait for a node
%%%===================================================================

%% @doc Runs a function that waits for `Node' in a proxy, and passes its exceptions on. The proxy
%% is killed at the timeout or the verdict, but outlives a caller that exits.
-spec run(node(), fun(() -> term()), timeout()) -> outcome().
run(Node, Fun, Timeout) ->
    Tag = make_ref(),
    Request = start(Tag, Node, Fun),
    finish(Request, await(Tag, Request, barrel_p2p_time:deadline(Timeout))).

%% @doc Begins what {@link run/3} does. Follow it with {@link await/2} or {@link abandon/1}.
-spec start(node(), fun(() -> term())) -> request().
start(Node, Fun) ->
    start(make_ref(), Node, Fun).

%% @doc Waits for a request. After `timeout' and `unreachable' it must be awaited again or abandoned.
-spec await(request(), timeout()) -> outcome().
await(#request{tag = Tag} = Request, Timeout) ->
    await(Tag, Request, barrel_p2p_time:deadline(Timeout)).

%% @doc Ends a request, and leaves no message of it behind.
-spec abandon(request()) -> ok.
abandon(#request{proxy = {Proxy, Monitor}}) ->
    true = erlang:demonitor(Monitor, [flush]),
    true = exit(Proxy, kill),
    ok;
abandon(#request{tag = Tag, proxy = none}) ->
    receive
        {Tag, _, process, _, _} -> ok
    after 0 -> ok
    end.

start(Tag, Node, Fun) ->
    Request = #request{node = Node, tag = Tag, proxy = none},
    case barrel_p2p_directory:is_unreachable(Node) of
        true -> end_at_start(Request, unreachable);
        false -> start_proxy(Request, Fun)
    end.

start_proxy(#request{tag = Tag} = Request, Fun) ->
    Spawn = fun() -> spawn_opt(?MODULE, run_proxy, [Fun], [{monitor, [{tag, Tag}]}]) end,
    case barrel_p2p_spawn:if_possible(Spawn) of
        {ok, Proxy} -> Request#request{proxy = Proxy};
        %% callers that waited for room could be the processes that fill the table
        {error, system_limit} -> end_at_start(Request, capture(Fun))
    end.

%% @private
-spec run_proxy(fun(() -> term())) -> no_return().
run_proxy(Fun) ->
    exit({?MODULE, capture(Fun)}).

capture(Fun) ->
    try
        {ok, Fun()}
    catch
        Class:Reason:Stack -> {raised, Class, Reason, Stack}
    end.

end_at_start(#request{tag = Tag} = Request, Result) ->
    self() ! {Tag, none, process, none, {?MODULE, Result}},
    Request.

await(Tag, Request, Deadline) ->
    receive
        {Tag, _, process, _, Reason} -> to_outcome(Reason)
    after min(?QUICK_MS, barrel_p2p_time:time_left(Deadline)) ->
        await_slow(Tag, Request, Deadline)
    end.

await_slow(Tag, #request{node = Node} = Request, Deadline) ->
    case {barrel_p2p_directory:is_unreachable(Node), barrel_p2p_time:time_left(Deadline)} of
        {true, _} -> unreachable;
        {false, 0} -> timeout;
        {false, _} -> await_verdict(Tag, barrel_p2p_verdict:monitor(Node, Tag), Request, Deadline)
    end.

await_verdict(Tag, {ok, Watch}, Request, Deadline) ->
    receive
        {Tag, Watch, process, _, _} ->
            await(Tag, Request, Deadline);
        {Tag, _, process, _, Reason} ->
            true = erlang:demonitor(Watch, [flush]),
            to_outcome(Reason)
    after barrel_p2p_time:time_left(Deadline) ->
        true = erlang:demonitor(Watch, [flush]),
        timeout
    end;
await_verdict(Tag, {error, system_limit}, Request, Deadline) ->
    await(Tag, Request, Deadline).

to_outcome({?MODULE, {raised, Class, Reason, Stack}}) -> erlang:raise(Class, Reason, Stack);
to_outcome({?MODULE, Outcome}) -> Outcome;
to_outcome(Killed) -> exit({signal, Killed}).

finish(_Request, {ok, _} = Outcome) ->
    Outcome;
finish(Request, Outcome) ->
    ok = abandon(Request),
    Outcome.

%%%===================================================================
%%% Messages
%%%===================================================================

%% @doc Like `erlang:send/2', and waits in the same way while the channel is full. At the verdict
%% the message stays queued for the channel. Later ones are dropped while that channel is full,
%% and the first drop is logged.
-spec send(server(), Message :: term()) -> ok | dropped.
send(To, Message) ->
    send(To, Message, fun barrel_p2p_directory:is_unreachable/1).

%% @doc Like {@link send/2}, but also treats a node that is no longer a member as unreachable.
-spec send_to_member(server(), Message :: term()) -> ok | dropped.
send_to_member(To, Message) ->
    send(To, Message, fun is_not_member/1).

%% @doc Like `gen_server:cast/2'. Each cast keeps a process while the channel is full.
-spec cast(server(), Request :: term()) -> ok.
cast(Server, Request) ->
    case node_of(Server) of
        Node when Node =:= node() ->
            gen_server:cast(Server, Request);
        Node ->
            Cast = after_earlier(Node, fun() -> gen_server:cast(Server, Request) end),
            put_earlier(Node, barrel_p2p_spawn:unlinked(Cast))
    end.

%% @doc Like `erpc:cast/4'.
-spec cast(node(), module(), atom(), [term()]) -> ok.
cast(Node, Module, Function, Arguments) ->
    _ = barrel_p2p_spawn:unlinked(fun() -> erpc:cast(Node, Module, Function, Arguments) end),
    ok.

%% @doc Like `gen_server:reply/2'. Later messages of the server may overtake the reply.
-spec reply(gen_server:from(), Reply :: term()) -> ok.
reply({Pid, _Tag} = From, Reply) when node(Pid) =:= node() ->
    gen_server:reply(From, Reply);
reply(From, Reply) ->
    _ = barrel_p2p_spawn:unlinked(fun() -> gen_server:reply(From, Reply) end),
    ok.

send(To, Message, IsLost) ->
    Node = node_of(To),
    case find_earlier(Node) =:= none andalso erlang:send(To, Message, [nosuspend]) of
        ok -> ok;
        _Full -> send_or_drop(IsLost(Node), Node, To, Message)
    end.

is_not_member(Node) ->
    not barrel_p2p_directory:is_member(Node).

send_or_drop(_IsLost = false, Node, To, Message) ->
    Send = after_earlier(Node, fun() -> erlang:send(To, Message, []) end),
    Request = start_proxy(#request{node = Node, tag = make_ref(), proxy = none}, Send),
    _SentOrQueued = leave_behind(Request, await(Request, infinity)),
    ok;
send_or_drop(_IsLost = true, Node, _To, _Message) ->
    ok = report_drop(barrel_p2p_verdict:note_drop(Node), Node),
    dropped.

report_drop(repeated, _Node) ->
    ok;
report_drop(first, Node) ->
    barrel_p2p_log:report(warning, "published messages are dropped", #{
        node => Node,
        cause => <<"the node is unreachable, and its channel is full">>,
        remedy => <<"check that node; raise +zdbbl to keep more messages for a paused one">>
    }).

run_in_order(Node, Fun, _Timeout) when Node =:= node() ->
    {ok, Fun()};
run_in_order(Node, Fun, Timeout) ->
    Tag = make_ref(),
    Request = start(Tag, Node, after_earlier(Node, Fun)),
    leave_behind(Request, await(Tag, Request, barrel_p2p_time:deadline(Timeout))).

%% ERTS may still send the signal of a killed process. Only its normal end shows when that is over.
leave_behind(#request{node = Node, proxy = {Proxy, Monitor}}, Outcome) when is_atom(Outcome) ->
    true = erlang:demonitor(Monitor, [flush]),
    ok = put_earlier(Node, Proxy),
    Outcome;
leave_behind(_Request, Outcome) ->
    Outcome.

after_earlier(Node, Fun) ->
    Earlier = find_earlier(Node),
    fun() ->
        ok = await_exit(Earlier),
        Fun()
    end.

put_earlier(Node, Proxy) ->
    _ = put({?MODULE, Node}, Proxy),
    ok.

find_earlier(Node) ->
    Proxy = get({?MODULE, Node}),
    case is_pid(Proxy) andalso is_process_alive(Proxy) of
        true ->
            Proxy;
        false ->
            _ = erase({?MODULE, Node}),
            none
    end.

await_exit(none) ->
    ok;
await_exit(Pid) ->
    Monitor = erlang:monitor(process, Pid),
    receive
        {'DOWN', Monitor, process, _, _} -> ok
    end.

%%%===================================================================
%%% Monitors
%%%===================================================================

%% @doc Sends the caller `{Tag, _, process, _, Reason}' when a process exits. The verdict is the
%% reason `noconnection'. The monitor begins after the return, so an exit can appear as `noproc'.
-spec monitor(pid(), Tag :: term()) -> monitor().
monitor(Pid, Tag) when node(Pid) =:= node() ->
    {erlang:monitor(process, Pid, [{tag, Tag}]), none};
monitor(Pid, Tag) ->
    Arguments = [Pid, [self()], fun() -> ok end],
    {StandIn, Monitor} =
        barrel_p2p_spawn:with_options(?MODULE, run_stand_in, Arguments, [{monitor, [{tag, Tag}]}]),
    {Monitor, StandIn}.

%% @doc Ends a monitor, and removes its message.
-spec demonitor(monitor()) -> ok.
demonitor({Monitor, none}) ->
    true = erlang:demonitor(Monitor, [flush]),
    ok;
demonitor({Monitor, StandIn}) ->
    true = erlang:demonitor(Monitor, [flush]),
    true = exit(StandIn, kill),
    ok.

%% @doc Returns a local process that exits with the reason of `Pid', or with `noconnection' at the
%% verdict. Waits until the monitor is in the channel, so it sees each exit that a later message causes.
-spec stand_in(pid()) -> pid().
stand_in(Pid) when node(Pid) =:= node() ->
    Pid;
stand_in(Pid) ->
    Alias = alias([reply]),
    Notify = fun() -> Alias ! {Alias, monitoring} end,
    {StandIn, Monitor} = barrel_p2p_spawn:monitored(?MODULE, run_stand_in, [Pid, [], Notify]),
    receive
        {Alias, monitoring} -> true;
        {'DOWN', Monitor, process, _, _} -> unalias(Alias)
    end,
    true = erlang:demonitor(Monitor, [flush]),
    receive
        {Alias, monitoring} -> StandIn
    after 0 -> StandIn
    end.

%% @private Its proxy also ends with the stand-in and with each of `Owners'.
-spec run_stand_in(pid(), Owners :: [pid()], OnMonitor :: fun(() -> term())) -> no_return().
run_stand_in(Pid, Owners, OnMonitor) ->
    Watched = [Pid, self() | Owners],
    case run(node(Pid), fun() -> await_any_exit(Watched, OnMonitor) end, infinity) of
        {ok, Reason} -> exit(Reason);
        unreachable -> exit(noconnection)
    end.

await_any_exit(Pids, OnMonitor) ->
    lists:foreach(fun(Pid) -> erlang:monitor(process, Pid) end, Pids),
    _ = OnMonitor(),
    receive
        {'DOWN', _, process, _, Reason} -> Reason
    end.
