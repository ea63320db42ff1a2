%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The subscribers of a server, each with a monitor and a value. For many topics of one
%%% subscriber, see {@link barrel_p2p_topics}.
%%%
%%% The functions run in the server. It receives `{subscriber_down, Monitor, process, Pid, Reason}' when a subscriber
%%% exits, and then calls {@link remove/2}. A subscriber on another node has a {@link barrel_p2p_forwarder}.
-module(barrel_p2p_subscribers).

%% API
-export([new/0, restore/1, has_any/1, put/3, get/3, remove/2, count/1, to_list/1, send/2]).

%% Internal
-export([create_table/0, start_monitor/1, end_monitor/2]).

-export_type([subscribers/1]).

-opaque subscribers(Value) :: {Name :: term(), #{pid() => {Monitor :: reference() | forwarder, Value}}}.

%% {{Name, pid()}, Value}
-define(TABLE, ?MODULE).

%% @doc Returns no subscribers. Those that are added end with the server.
-spec new() -> subscribers(_).
new() ->
    {undefined, #{}}.

%% @doc Returns the subscribers that an earlier process has had under this name. Changes outlive the server too, until
%% the application stops.
-spec restore(Name :: atom()) -> subscribers(_).
restore(Name) ->
    Rows = ets:select(?TABLE, [{{{Name, '$1'}, '$2'}, [], [{{'$1', '$2'}}]}]),
    lists:foldl(fun({Pid, Value}, Subscribers) -> put(Pid, Value, Subscribers) end, {Name, #{}}, Rows).

%% @doc Whether there are subscribers under this name. Any process may call this.
-spec has_any(Name :: atom()) -> boolean().
has_any(Name) ->
    barrel_p2p_ets:select(?TABLE, [{{{Name, '_'}, '_'}, [], [true]}], 1) =/= [].

%% @private The supervisor of the application calls this and owns the table.
-spec create_table() -> ok.
create_table() ->
    ?TABLE = ets:new(?TABLE, [named_table, public, ordered_set]),
    ok.

%% @doc Adds a subscriber, or replaces its value.
-spec put(pid(), Value, subscribers(Value)) -> subscribers(Value).
put(Pid, Value, {Name, Subscribers}) ->
    _ = Name =:= undefined orelse ets:insert(?TABLE, {{Name, Pid}, Value}),
    case Subscribers of
        #{Pid := {Monitor, _}} -> {Name, Subscribers#{Pid := {Monitor, Value}}};
        _ -> {Name, Subscribers#{Pid => {start_monitor(Pid), Value}}}
    end.

%% @private
-spec start_monitor(pid()) -> reference() | forwarder.
start_monitor(Pid) when node(Pid) =:= node() ->
    erlang:monitor(process, Pid, [{tag, subscriber_down}]);
start_monitor(Pid) ->
    ok = barrel_p2p_forwarder:start(Pid, subscriber_down),
    forwarder.

%% @doc Returns the value of a subscriber, or `Default' for another process.
-spec get(pid(), subscribers(Value), Default) -> Value | Default.
get(Pid, {_, Subscribers}, Default) ->
    element(2, maps:get(Pid, Subscribers, {none, Default})).

%% @doc Removes a process, if it is a subscriber.
-spec remove(pid(), subscribers(Value)) -> subscribers(Value).
remove(Pid, {Name, Subscribers}) ->
    _ = Name =:= undefined orelse ets:delete(?TABLE, {Name, Pid}),
    case maps:take(Pid, Subscribers) of
        {{Monitor, _Value}, Rest} ->
            ok = end_monitor(Pid, Monitor),
            {Name, Rest};
        error ->
            {Name, Subscribers}
    end.

%% @private
-spec end_monitor(pid(), reference() | forwarder) -> ok.
end_monitor(Pid, forwarder) ->
    barrel_p2p_forwarder:stop(Pid);
end_monitor(_Pid, Monitor) ->
    %% Without `flush', which would search the whole mailbox after each exit.
    true = erlang:demonitor(Monitor),
    ok.

%% @doc Returns the number of subscribers.
-spec count(subscribers(_)) -> non_neg_integer().
count({_, Subscribers}) ->
    map_size(Subscribers).

%% @doc Returns the subscribers with their values.
-spec to_list(subscribers(Value)) -> [{pid(), Value}].
to_list({_, Subscribers}) ->
    [{Pid, Value} || {Pid, {_, Value}} <- maps:to_list(Subscribers)].

%% @doc Sends a message to all subscribers.
-spec send(Message :: term(), subscribers(_)) -> ok.
send(Message, {_, Subscribers}) ->
    lists:foreach(fun(Pid) -> barrel_p2p_forwarder:send(Pid, Message) end, maps:keys(Subscribers)).
