%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The subscribers of a server, each with a monitor and a value such as its filter.
%%%
%%% The functions run in the server. It receives `{subscriber_down, Monitor, process, Pid, Reason}' when a subscriber
%%% exits, and then calls {@link remove/2}.
-module(barrel_p2p_subscribers).

%% API
-export([new/0, put/3, get/3, remove/2, count/1, to_list/1, send/2, send/3]).

-export_type([subscribers/1]).

-opaque subscribers(Value) :: #{pid() => {Monitor :: reference(), Value}}.

%% @doc Returns no subscribers.
-spec new() -> subscribers(_).
new() ->
    #{}.

%% @doc Adds a subscriber, or replaces its value.
-spec put(pid(), Value, subscribers(Value)) -> subscribers(Value).
put(Pid, Value, Subscribers) ->
    case Subscribers of
        #{Pid := {Monitor, _}} -> Subscribers#{Pid := {Monitor, Value}};
        _ -> Subscribers#{Pid => {erlang:monitor(process, Pid, [{tag, subscriber_down}]), Value}}
    end.

%% @doc Returns the value of a subscriber, or `Default' for another process.
-spec get(pid(), subscribers(Value), Default) -> Value | Default.
get(Pid, Subscribers, Default) ->
    element(2, maps:get(Pid, Subscribers, {none, Default})).

%% @doc Removes a process, if it is a subscriber.
-spec remove(pid(), subscribers(Value)) -> subscribers(Value).
remove(Pid, Subscribers) ->
    %% Without `flush', which would search the whole mailbox after each exit.
    _ = [erlang:demonitor(Monitor) || #{Pid := {Monitor, _}} <- [Subscribers]],
    maps:remove(Pid, Subscribers).

%% @doc Returns the number of subscribers.
-spec count(subscribers(_)) -> non_neg_integer().
count(Subscribers) ->
    map_size(Subscribers).

%% @doc Returns the subscribers with their values.
-spec to_list(subscribers(Value)) -> [{pid(), Value}].
to_list(Subscribers) ->
    [{Pid, Value} || {Pid, {_, Value}} <- maps:to_list(Subscribers)].

%% @doc Sends a message to all subscribers.
-spec send(Message :: term(), subscribers(_)) -> ok.
send(Message, Subscribers) ->
    lists:foreach(fun(Pid) -> Pid ! Message end, maps:keys(Subscribers)).

%% @doc Sends a message to the subscribers for whose value `Wants' returns `true'.
-spec send(Message :: term(), Wants :: fun((Value) -> boolean()), subscribers(Value)) -> ok.
send(Message, Wants, Subscribers) ->
    maps:foreach(fun(Pid, {_, Value}) -> Wants(Value) andalso (Pid ! Message) end, Subscribers).
