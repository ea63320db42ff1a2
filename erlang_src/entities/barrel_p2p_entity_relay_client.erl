%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Sends requests to the {@link barrel_p2p_entity_relay} of another node. {@link call/3} runs in the caller.
%%%
%%% A monitor on another node would suspend a caller while the channel is full. So the callers monitor one local
%%% <em>stand-in</em>, which exits with the relay, with its channel, and at the verdict that the node is
%%% unreachable. No message passes through it.
-module(barrel_p2p_entity_relay_client).

%% API
-export([call/3]).

-type deadline() :: barrel_p2p_time:deadline().

%% Most calls have ended after this time. Only the others monitor the stand-in.
-define(QUICK_MS, 50).
%% The node of the key is looked up again at this interval while no relay starts.
-define(OPEN_MS, 500).
%% A node without relays is asked again after this time, because it may have been upgraded.
-define(PREVIOUS_MS, 10000).

%%%===================================================================
%%% Requests
%%%===================================================================

%% @doc Delivers a request on another node, and waits for its result. After `previous_release' nothing
%% was sent. Raises `system_limit' if either node has no room for a process that it needs.
-spec call(node(), barrel_p2p_entity_relay:envelope(), deadline()) ->
    barrel_p2p_entity_delivery:result() | previous_release.
call(Node, Envelope, Deadline) ->
    %% holders and rings follow the directory with a delay
    case not barrel_p2p_directory:is_unreachable(Node) andalso find_or_open(Node, Deadline) of
        {relay, Relay, StandIn} -> call(Relay, StandIn, Envelope, Deadline);
        previous_release -> previous_release;
        _LostOrNotOpen -> refused
    end.

call(Relay, StandIn, Envelope, Deadline) ->
    Alias = alias([reply]),
    Timeout = barrel_p2p_time:time_left(Deadline),
    Result =
        case send(Relay, {request, Alias, Envelope, Timeout}, Timeout) of
            ok -> await(Alias, Relay, StandIn, Deadline);
            noconnect -> forget(Relay, StandIn, refused);
            timeout -> {failed, timeout};
            unreachable -> {failed, {nodedown, node(Relay)}}
        end,
    _ = unalias(Alias),
    receive
        {Alias, Late} -> Late
    after 0 -> Result
    end.

send(Relay, Message, Timeout) ->
    case barrel_p2p_entity_relay:send_at_once(Relay, Message) of
        must_wait -> send_by_proxy(Relay, Message, Timeout);
        Result -> Result
    end.

send_by_proxy(Relay, Message, Timeout) ->
    case barrel_p2p_remote:run(node(Relay), fun() -> erlang:send(Relay, Message, [noconnect]) end, Timeout) of
        {ok, Result} -> Result;
        Failure -> Failure
    end.

await(Alias, Relay, StandIn, Deadline) ->
    receive
        {Alias, Result} -> Result
    after min(?QUICK_MS, barrel_p2p_time:time_left(Deadline)) ->
        Monitor = erlang:monitor(process, StandIn, [{tag, Alias}]),
        Result = await_slow(Alias, Relay, StandIn, Deadline),
        true = erlang:demonitor(Monitor, [flush]),
        Result
    end.

await_slow(Alias, Relay, StandIn, Deadline) ->
    receive
        {Alias, Result} -> Result;
        {Alias, _Monitor, process, _, _} -> forget(Relay, StandIn, {failed, {nodedown, node(Relay)}})
    after barrel_p2p_time:time_left(Deadline) ->
        {failed, timeout}
    end.

%% A stand-in that was killed has left its row.
forget(Relay, StandIn, Result) ->
    ok = remove(Relay, StandIn),
    Result.

%%%===================================================================
%%% Opening
%%%===================================================================

find_or_open(Node, Deadline) ->
    case barrel_p2p_rows:get(?MODULE, Node) of
        undefined ->
            ok = open(Node, min(?OPEN_MS, barrel_p2p_time:time_left(Deadline))),
            barrel_p2p_rows:get(?MODULE, Node);
        Found ->
            Found
    end.

open(Node, Timeout) ->
    Deadline = barrel_p2p_time:deadline(Timeout),
    case barrel_p2p_child_connector:await(Node, Timeout) of
        true -> await_opener(monitor_opener(Node), barrel_p2p_time:time_left(Deadline));
        false -> ok
    end.

monitor_opener(Node) ->
    Row = barrel_p2p_rows:get(?MODULE, {opener, Node}),
    case Row =/= undefined andalso is_process_alive(map_get(pid, Row)) of
        true ->
            erlang:monitor(process, map_get(pid, Row));
        false ->
            {_Opener, Monitor} = spawn_monitor(fun() -> run_opener(Node) end),
            Monitor
    end.

await_opener(Monitor, Timeout) ->
    receive
        {'DOWN', Monitor, process, _, system_limit} -> error(system_limit);
        {'DOWN', Monitor, process, _, _} -> ok
    after Timeout ->
        true = erlang:demonitor(Monitor, [flush]),
        ok
    end.

run_opener(Node) ->
    %% the stop of the caller's application would kill the stand-in
    true = group_leader(whereis(init), self()),
    case barrel_p2p_rows:register(?MODULE, {opener, Node}, #{}) of
        ok ->
            try
                open_unless_found(barrel_p2p_rows:get(?MODULE, Node), Node)
            catch
                error:system_limit -> exit(system_limit);
                error:{erpc, system_limit} -> exit(system_limit);
                error:{exception, system_limit, _} -> exit(system_limit);
                error:{erpc, noconnection} -> ok
            after
                barrel_p2p_rows:remove(?MODULE, {opener, Node})
            end;
        {error, {already_started, Other}} ->
            barrel_p2p_leader_candidacy:await_exit(Other);
        {error, not_started} ->
            ok
    end.

open_unless_found(undefined, Node) ->
    try barrel_p2p_remote:call(Node, barrel_p2p_entity_relay, start, [], infinity) of
        Relay -> start_publisher(fun(Opener) -> run_stand_in(Relay, Opener) end)
    catch
        error:{exception, undef, _} -> start_publisher(fun(Opener) -> note_previous_release(Node, Opener) end)
    end;
open_unless_found(_Found, _Node) ->
    ok.

%% The process that removes a row also writes it, so that none is left behind.
start_publisher(Body) ->
    Opener = self(),
    {_Pid, Monitor} = spawn_monitor(fun() -> Body(Opener) end),
    receive
        published -> ok;
        {'DOWN', Monitor, process, _, _} -> ok
    end.

note_previous_release(Node, Opener) ->
    ok = barrel_p2p_rows:put(?MODULE, Node, previous_release),
    Opener ! published,
    timer:sleep(?PREVIOUS_MS),
    barrel_p2p_rows:remove(?MODULE, Node, previous_release).

%%%===================================================================
%%% The stand-in
%%%===================================================================

run_stand_in(Relay, Opener) ->
    StandIn = self(),
    ok = barrel_p2p_rows:put(?MODULE, node(Relay), {relay, Relay, StandIn}),
    Opener ! published,
    _EndedOrUnreachable = barrel_p2p_remote:run(node(Relay), fun() -> attach(Relay, StandIn) end, infinity),
    remove(Relay, StandIn).

%% Runs in a proxy, which a full channel may suspend.
attach(Relay, StandIn) ->
    _ = [erlang:monitor(process, Pid) || Pid <- [StandIn, Relay]],
    Relay ! {attach, self()},
    watch(Relay, StandIn).

watch(Relay, StandIn) ->
    receive
        idle ->
            ok = remove(Relay, StandIn),
            Relay ! close,
            watch(Relay, StandIn);
        {'DOWN', _Monitor, process, _, _} ->
            ok
    end.

remove(Relay, StandIn) ->
    barrel_p2p_rows:remove(?MODULE, node(Relay), {relay, Relay, StandIn}).
