%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The queues and options of the subscribers of reminders. Runs in
%%% {@link barrel_p2p_reminder_server}, which finds them here after a restart.
%%%
%%% Each subscription is a row of its own, so adding one does not copy the others of its process.
-module(barrel_p2p_reminder_subscriptions).

%% API
-export([put/3, take/1, list/0]).

-type queue() :: barrel_p2p_reminder_store:queue().
-type options() :: barrel_p2p_reminder_workers:options() | [].

%% `{{Pid, Queue}, Options}', in an ordered table of the supervisor.
-define(ROWS, ?MODULE).

%% @doc Adds a subscription, or replaces its options.
-spec put(pid(), queue(), options()) -> ok.
put(Pid, Queue, Options) ->
    barrel_p2p_rows:put(?ROWS, {Pid, Queue}, Options).

%% @doc Removes the subscriptions of a process, and returns their queues.
-spec take(pid()) -> [queue()].
take(Pid) ->
    Queues = barrel_p2p_ets:select(?ROWS, [{{{Pid, '$1'}, '_'}, [], ['$1']}]),
    lists:foreach(fun(Queue) -> barrel_p2p_rows:remove(?ROWS, {Pid, Queue}) end, Queues),
    Queues.

%% @doc Returns all subscriptions.
-spec list() -> [{pid(), queue(), options()}].
list() ->
    [{Pid, Queue, Options} || {{Pid, Queue}, Options} <- barrel_p2p_rows:list(?ROWS)].
