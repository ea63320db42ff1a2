%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The subscribers of a server, indexed by their topics, such as tags or filters.
%%%
%%% Adding or removing a topic does not depend on the other topics of that process, and a message
%%% costs only its receivers. Topics are compared with `=:='. The subscriptions are in tables, where
%%% no garbage collection copies them, and outlive the server.
%%%
%%% The functions run in the server. It calls {@link remove/2} for each `subscriber_down' of
%%% {@link barrel_p2p_subscribers}.
-module(barrel_p2p_topics).

%% API
-export([restore/1, add/3, remove/2, list/1, is_empty/1, has_subscribers/2, send/3]).

-export_type([topics/0]).

-record(topics, {
    name :: atom(),
    %% `{Topic, Id}'. An ordered table needs the id, because it takes 1 and 1.0 for one key.
    ids :: ets:table(),
    %% `{{Id, Pid}}', ordered
    receivers :: ets:table(),
    %% `{Pid, Monitor}'
    monitors :: ets:table()
}).

-opaque topics() :: #topics{}.

%% `{{Name, Pid, Id}, Topic}', in an ordered table of the supervisor.
-define(ROWS, ?MODULE).

%% @doc Returns the subscriptions that an earlier process has had under this name.
-spec restore(Name :: atom()) -> topics().
restore(Name) ->
    Topics = #topics{
        name = Name,
        ids = ets:new(?MODULE, []),
        receivers = ets:new(?MODULE, [ordered_set]),
        monitors = ets:new(?MODULE, [])
    },
    Rows = barrel_p2p_ets:select(?ROWS, [{{{Name, '_', '_'}, '_'}, [], ['$_']}]),
    lists:foreach(fun({{_, Pid, Id}, Topic}) -> index(Pid, Id, Topic, Topics) end, Rows),
    Topics.

%% @doc Subscribes a process to a topic, unless it has that topic.
-spec add(pid(), Topic :: term(), topics()) -> ok.
add(Pid, Topic, #topics{name = Name, ids = Ids} = Topics) ->
    Id = barrel_p2p_ets:get(Ids, Topic, erlang:unique_integer()),
    ok = barrel_p2p_rows:put(?ROWS, {Name, Pid, Id}, Topic),
    index(Pid, Id, Topic, Topics).

index(Pid, Id, Topic, #topics{ids = Ids, receivers = Receivers, monitors = Monitors}) ->
    true = ets:insert(Ids, {Topic, Id}),
    true = ets:insert(Receivers, {{Id, Pid}}),
    case ets:member(Monitors, Pid) of
        true ->
            ok;
        false ->
            true = ets:insert(Monitors, {Pid, barrel_p2p_subscribers:start_monitor(Pid)}),
            ok
    end.

%% @doc Ends all subscriptions of a process. Returns the topics that have lost their last subscriber.
-spec remove(pid(), topics()) -> [Topic :: term()].
remove(Pid, #topics{name = Name, monitors = Monitors} = Topics) ->
    case ets:take(Monitors, Pid) of
        [{Pid, Monitor}] ->
            ok = barrel_p2p_subscribers:end_monitor(Pid, Monitor),
            Rows = barrel_p2p_ets:select(?ROWS, [{{{Name, Pid, '_'}, '_'}, [], ['$_']}]),
            lists:flatmap(fun(Row) -> remove_row(Row, Topics) end, Rows);
        [] ->
            []
    end.

remove_row({{_Name, Pid, Id} = Key, Topic}, #topics{ids = Ids, receivers = Receivers}) ->
    ok = barrel_p2p_rows:remove(?ROWS, Key),
    true = ets:delete(Receivers, {Id, Pid}),
    %% numbers sort before pids
    case ets:next(Receivers, {Id, 0}) of
        {Id, _Other} ->
            [];
        _ ->
            true = ets:delete(Ids, Topic),
            [Topic]
    end.

%% @doc Returns the topics that have subscribers.
-spec list(topics()) -> [Topic :: term()].
list(#topics{ids = Ids}) ->
    [Topic || {Topic, _Id} <- ets:tab2list(Ids)].

%% @doc Whether no process has a subscription.
-spec is_empty(topics()) -> boolean().
is_empty(#topics{ids = Ids}) ->
    ets:info(Ids, size) =:= 0.

%% @doc Whether a topic has subscribers.
-spec has_subscribers(Topic :: term(), topics()) -> boolean().
has_subscribers(Topic, #topics{ids = Ids}) ->
    ets:member(Ids, Topic).

%% @doc Sends a message once to each process that has one of the `Wanted' topics.
-spec send(Message :: term(), Wanted :: [term()], topics()) -> ok.
send(Message, Wanted, #topics{ids = Ids, receivers = Receivers}) ->
    Sorted = [list_receivers(Id, 0, Receivers) || Topic <- Wanted, {_, Id} <- ets:lookup(Ids, Topic)],
    lists:foreach(fun(Pid) -> barrel_p2p_forwarder:send(Pid, Message) end, lists:umerge(Sorted)).

list_receivers(Id, After, Receivers) ->
    case ets:next(Receivers, {Id, After}) of
        {Id, Pid} -> [Pid | list_receivers(Id, Pid, Receivers)];
        _ -> []
    end.
