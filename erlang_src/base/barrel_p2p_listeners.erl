%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Lets a module reach a process of a higher folder without naming it.
%%%
%%% The process adds its registered name to a topic when it starts. The names are persistent terms,
%%% because the carrier and the application start and stop independently. A listener that is not
%%% running misses its messages. The functions run in the caller.
-module(barrel_p2p_listeners).

%% API
-export([add/2, names/1, find/1, send/2, send_after/3, cast/2]).

-export_type([topic/0]).

%% The lower module. Its documentation says what a listener gets.
-type topic() :: module().

%% @doc Adds a listener. Adding it again has no effect. Two calls for one topic must not run at the
%% same time.
-spec add(topic(), Name :: atom()) -> ok.
add(Topic, Name) ->
    persistent_term:put({?MODULE, Topic}, lists:uniq(names(Topic) ++ [Name])).

%% @doc Returns all names that were added.
-spec names(topic()) -> [atom()].
names(Topic) ->
    persistent_term:get({?MODULE, Topic}, []).

%% @doc Returns the listeners that are running.
-spec find(topic()) -> [pid()].
find(Topic) ->
    [Pid || Pid <- lists:map(fun erlang:whereis/1, names(Topic)), is_pid(Pid)].

%% @doc Sends a message to each listener.
-spec send(topic(), Message :: term()) -> ok.
send(Topic, Message) ->
    lists:foreach(fun(Pid) -> Pid ! Message end, find(Topic)).

%% @doc Like {@link send/2}, after `Ms' milliseconds. A listener may restart meanwhile.
-spec send_after(Ms :: non_neg_integer(), topic(), Message :: term()) -> ok.
send_after(Ms, Topic, Message) ->
    lists:foreach(fun(Name) -> erlang:send_after(Ms, Name, Message) end, names(Topic)).

%% @doc Like {@link send/2}, with `gen_server:cast/2'.
-spec cast(topic(), Request :: term()) -> ok.
cast(Topic, Request) ->
    lists:foreach(fun(Pid) -> gen_server:cast(Pid, Request) end, find(Topic)).
