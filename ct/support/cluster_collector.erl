%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Collects the log events and the `nodeup' and `nodedown' events of a node that {@link cluster} has started.
%%%
%%% Runs on that node. The module is its default logger handler, and starts one process for each kind of event at boot.
-module(cluster_collector).

%% API
-export([request_log/1, request_events/1]).
%% Callbacks of logger
-export([adding_handler/1, log/2]).

-define(LOG, cluster_log).
-define(EVENTS, cluster_events).

%% @doc Logger callback. As the default handler, this module also receives the events logged before it was added.
-spec adding_handler(logger:handler_config()) -> {ok, logger:handler_config()}.
adding_handler(#{config := #{file := File}} = Config) ->
    start_collector(?LOG, fun() -> log_loop(open_log(File), [], []) end),
    start_collector(?EVENTS, fun() ->
        ok = net_kernel:monitor_nodes(true, [{node_type, all}, nodedown_reason]),
        event_loop([], [])
    end),
    {ok, Config}.

%% @doc Callback of logger.
-spec log(logger:log_event(), logger:handler_config()) -> ok.
log(Event, _Config) ->
    ?LOG ! {log, Event},
    ok.

%% @doc Returns all log events, or waits up to `Ms' for the first one that satisfies the predicate.
-spec request_log(all | {first, fun((logger:log_event()) -> boolean()), Ms :: pos_integer()}) -> term().
request_log(Request) ->
    request(?LOG, Request).

%% @doc Returns or discards the unconsumed node events, or waits up to `Ms' for one and consumes it.
-spec request_events(all | forget | {take, nodeup | nodedown, node(), Ms :: pos_integer()}) -> term().
request_events(Request) ->
    request(?EVENTS, Request).

request(Name, Request) ->
    Monitor = erlang:monitor(process, Name),
    Name ! {ask, {self(), Monitor}, Request},
    receive
        {Monitor, Answer} ->
            true = erlang:demonitor(Monitor, [flush]),
            Answer;
        {'DOWN', Monitor, process, _, Reason} ->
            error({Name, Reason})
    end.

start_collector(Name, Fun) ->
    {_Pid, Monitor} = spawn_monitor(fun() -> collector(Name, Fun) end),
    receive
        {'DOWN', Monitor, process, _, Reason} -> normal = Reason
    end.

%% When this returns, the collector is registered. It has no links.
collector(Name, Fun) ->
    Parent = self(),
    Pid = spawn(fun() ->
        true = register(Name, self()),
        Parent ! registered,
        Fun()
    end),
    Monitor = erlang:monitor(process, Pid),
    receive
        registered -> ok;
        {'DOWN', Monitor, process, Pid, Reason} -> exit(Reason)
    end.

%% The text log helps to debug a failed case. Uses prim_file because the file server does not run during early boot.
open_log(File) ->
    {ok, Fd} = prim_file:open(File, [append]),
    Fd.

log_loop(Fd, Events, Waiting) ->
    receive
        {log, Event} ->
            ok = prim_file:write(Fd, unicode:characters_to_binary(logger_formatter:format(Event, #{}))),
            {Matched, StillWaiting} = lists:partition(fun({_, Fun}) -> Fun(Event) end, Waiting),
            _ = [reply(From, {ok, Event}) || {From, _} <- Matched],
            log_loop(Fd, [Event | Events], StillWaiting);
        {ask, From, all} ->
            reply(From, lists:reverse(Events)),
            log_loop(Fd, Events, Waiting);
        {ask, From, {first, Fun, Ms}} ->
            case lists:search(Fun, lists:reverse(Events)) of
                {value, Event} ->
                    reply(From, {ok, Event}),
                    log_loop(Fd, Events, Waiting);
                false ->
                    _ = erlang:send_after(Ms, self(), {late, From}),
                    log_loop(Fd, Events, [{From, Fun} | Waiting])
            end;
        {late, From} ->
            case lists:keytake(From, 1, Waiting) of
                {value, _, StillWaiting} ->
                    reply(From, late),
                    log_loop(Fd, Events, StillWaiting);
                false ->
                    log_loop(Fd, Events, Waiting)
            end
    end.

%% `Events' are the unconsumed events and `Waiting' the pending awaits, both oldest first.
event_loop(Events, Waiting) ->
    receive
        {Kind, Node, Info} when Kind =:= nodeup; Kind =:= nodedown ->
            case lists:search(fun({_, K, N}) -> {K, N} =:= {Kind, Node} end, Waiting) of
                {value, {From, _, _} = Waiter} ->
                    reply(From, {ok, Info}),
                    event_loop(Events, lists:delete(Waiter, Waiting));
                false ->
                    event_loop(Events ++ [{Kind, Node, Info}], Waiting)
            end;
        {ask, From, {take, Kind, Node, Ms}} ->
            case lists:splitwith(fun({K, N, _}) -> {K, N} =/= {Kind, Node} end, Events) of
                {Before, [{_, _, Info} | After]} ->
                    reply(From, {ok, Info}),
                    %% drop the earlier events of the same node
                    event_loop([E || {_, N, _} = E <- Before, N =/= Node] ++ After, Waiting);
                {_, []} ->
                    _ = erlang:send_after(Ms, self(), {late, From}),
                    event_loop(Events, Waiting ++ [{From, Kind, Node}])
            end;
        {ask, From, all} ->
            reply(From, Events),
            event_loop(Events, Waiting);
        {ask, From, forget} ->
            reply(From, ok),
            event_loop([], Waiting);
        {late, From} ->
            case lists:keytake(From, 1, Waiting) of
                {value, _, StillWaiting} ->
                    reply(From, {late, Events}),
                    event_loop(Events, StillWaiting);
                false ->
                    event_loop(Events, Waiting)
            end
    end.

reply({Pid, Ref}, Answer) ->
    Pid ! {Ref, Answer}.
