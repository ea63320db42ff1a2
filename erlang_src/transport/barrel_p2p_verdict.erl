%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Wakes the processes that wait for a member when it becomes unreachable.
%%%
%%% All waiters for one node monitor one watcher, which exits at the verdict. So they do not poll,
%%% and a killed waiter leaves nothing behind. The API runs in the caller.
-module(barrel_p2p_verdict).

%% API
-export([monitor/2, notify/1, notify_all/0, note_drop/1]).

-compile({no_auto_import, [monitor/2]}).

%% A node that is not a member may join, or may never be seen again. Its watcher exits after this time.
-define(STRANGER_MS, 5000).

%% @doc Sends the caller a message like `DOWN' with this tag, at the latest when `Node' is
%% unreachable. The message may come earlier, so the caller then reads the directory.
-spec monitor(node(), Tag :: term()) -> {ok, reference()} | {error, system_limit}.
monitor(Node, Tag) ->
    case find_watcher(Node) of
        {ok, Watcher} -> {ok, erlang:monitor(process, Watcher, [{tag, Tag}])};
        {error, _} = Error -> Error
    end.

%% @doc Ends the watcher of a node, after the directory has marked it as unreachable or removed it.
-spec notify(node()) -> ok.
notify(Node) ->
    ok = barrel_p2p_rows:remove(?MODULE, {dropped, Node}),
    wake(barrel_p2p_rows:get(?MODULE, Node)).

%% @doc Like {@link notify/1}, for all nodes.
-spec notify_all() -> ok.
notify_all() ->
    lists:foreach(fun notify/1, [Node || {Node, #{}} <- barrel_p2p_rows:list(?MODULE)]).

%% @doc Returns whether a dropped message is the first since the verdict on its node.
-spec note_drop(node()) -> first | repeated.
note_drop(Node) ->
    Own = make_ref(),
    case barrel_p2p_rows:put_new(?MODULE, {dropped, Node}, Own) of
        Own -> first;
        _Earlier -> repeated
    end.

wake(undefined) ->
    ok;
wake(#{pid := Watcher}) ->
    Watcher ! changed,
    ok.

find_watcher(Node) ->
    Row = barrel_p2p_rows:get(?MODULE, Node),
    case Row =/= undefined andalso is_process_alive(map_get(pid, Row)) of
        true -> {ok, map_get(pid, Row)};
        false -> barrel_p2p_spawn:if_possible(fun() -> spawn(fun() -> watch(Node) end) end)
    end.

%% The row comes before the read of the directory, so no verdict is missed.
watch(Node) ->
    case barrel_p2p_rows:register(?MODULE, Node, #{}) of
        ok ->
            Monitor = erlang:monitor(process, barrel_p2p_vm:supervisor()),
            receive
                changed -> ok;
                {'DOWN', Monitor, process, _, _} -> ok
            after lifetime(barrel_p2p_directory:lookup(Node)) -> ok
            end,
            barrel_p2p_rows:remove(?MODULE, Node);
        {error, _HasWatcherOrNotStarted} ->
            ok
    end.

lifetime({ok, #{status := up}}) -> infinity;
lifetime({ok, #{status := unreachable}}) -> 0;
lifetime({error, not_found}) -> ?STRANGER_MS.
