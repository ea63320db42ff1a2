%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Consults other nodes where the local copy of the reminders may be incomplete. The functions block the caller.
-module(barrel_p2p_reminder_peers).

%% API
-export([await_first_sync/1, find_fences/2, find_unfetched/2, remove/2, catch_up/0]).
-export([ask_fences/3, fetch/1, send_writes/2, reply_ms/0]).

-type fence() :: barrel_p2p_fences:fence().

%% A node that was silent for this long has noticed its pause, and catches up before it fires.
-define(REPLY_MS, 3000).
%% As long as a starting node waits for its contacts.
-define(CATCH_UP_MS, 15000).
%% Entries that are parked for longer come from a clock that is ahead.
-define(PARKED_MS, 5000).
%% One would do, but it may have been paused too.
-define(CATCH_UP_NODES, 3).
-define(RETRY_MS, 250).

%% @doc Returns how long a call waits for another node, such as a cancellation for the owner of its key.
-spec reply_ms() -> pos_integer().
reply_ms() ->
    ?REPLY_MS.

%% @doc Waits for the first sync of the open map, until a monotonic time in milliseconds.
-spec await_first_sync(Deadline :: integer()) -> ok | {error, busy}.
await_first_sync(Deadline) ->
    Check = fun() ->
        case barrel_p2p_map_mark:is_synced(barrel_p2p_reminder_store:map()) of
            true -> {done, ok};
            false -> {again, {error, busy}}
        end
    end,
    barrel_p2p_backoff:poll(Check, Deadline).

%% @doc Returns the fences that the owner of a key has for it, if that is another node and answers. While this node
%% holds entries that wait for its clock, it cannot read their keys, and asks all members.
-spec find_fences(barrel_p2p_reminder_store:queue(), Key :: term()) -> [{node(), [fence()]}].
find_fences(Queue, Key) ->
    Nodes =
        case barrel_p2p_directory:size() > 0 andalso has_parked_entries() of
            true -> barrel_p2p_directory:members();
            false -> lists:filter(fun barrel_p2p_directory:is_member/1, [barrel_p2p_reminder_store:place(Queue, Key)])
        end,
    request_fences(Nodes, Queue, Key).

%% @doc Returns the fences that the members that have run longest have for a key.
-spec find_unfetched(barrel_p2p_reminder_store:queue(), Key :: term()) -> {ok, [fence()]} | no_answer.
find_unfetched(Queue, Key) ->
    Rows = barrel_p2p_directory:rows(),
    ByAge = lists:sort([{Started, Node} || {Node, #{status := up, incarnation := Started}} <- Rows]),
    Nodes = [Node || {_, Node} <- lists:sublist(ByAge, ?CATCH_UP_NODES)],
    case request_fences(Nodes, Queue, Key) of
        [] when Nodes =/= [] -> no_answer;
        Replies -> {ok, lists:append([Fences || {_, Fences} <- Replies])}
    end.

request_fences(Nodes, Queue, Key) ->
    {Found, _Silent} = ask_fences(Nodes, Queue, Key),
    Found.

%% @doc Returns the fences that these nodes have for a key, and the nodes that do not answer. A node that
%% starts or stops may be in neither list: it has no map open, and fires nothing.
-spec ask_fences([node()], barrel_p2p_reminder_store:queue(), Key :: term()) ->
    {[{node(), [fence()]}], Silent :: [node()]}.
ask_fences(Nodes, Queue, Key) ->
    Replies =
        barrel_p2p_remote:multicall(Nodes, barrel_p2p_reminder_server, find_fences, [Queue, Key], ?REPLY_MS),
    ByNode = lists:zip(Nodes, Replies),
    {lists:filtermap(fun read_fences/1, ByNode), [Node || {Node, {Class, _}} <- ByNode, Class =/= ok]}.

read_fences({Node, {ok, {ok, Fences}}}) when length(Fences) >= 0 ->
    {true, {Node, lists:filter(fun barrel_p2p_fences:is_fence/1, Fences)}};
read_fences(_NoAnswer) ->
    false.

has_parked_entries() ->
    maps:get(parked, maps:get(barrel_p2p_reminder_store:map(), barrel_p2p_map_stats:all(), #{}), 0) > 0.

%% @doc Removes entries on other nodes, and returns those on which that has failed. The keys contain
%% fences, so a request that arrives late removes no newer reminder.
-spec remove([node()], [barrel_p2p_map:key()]) -> Failed :: [node()].
remove(Nodes, MapKeys) ->
    Map = barrel_p2p_reminder_store:map(),
    Remove = fun(Key, Answering) ->
        Replies = barrel_p2p_remote:multicall(Answering, barrel_p2p_map, remove, [Map, Key], ?REPLY_MS),
        [Node || {Node, {ok, ok}} <- lists:zip(Answering, Replies)]
    end,
    Nodes -- lists:foldl(Remove, Nodes, MapKeys).

%% @doc Returns when this node has the reminders that `Nodes' have, or after 3 s.
-spec fetch(Nodes :: [node()]) -> ok | incomplete.
fetch(Nodes) ->
    Others = lists:usort(Nodes) -- [node()],
    Map = {map, barrel_p2p_reminder_store:map()},
    case count_fetched(Map, Others, barrel_p2p_time:deadline(?REPLY_MS)) of
        All when All =:= length(Others) -> ok;
        _ -> incomplete
    end.

count_fetched(Maps, Nodes, Deadline) ->
    Results = barrel_p2p_map_mark:fetch(Maps, Nodes, ?REPLY_MS, Deadline),
    length([Result || {ok, _} = Result <- Results]).

%% @doc Waits up to 3 s until these nodes have the writes of this one, and returns those that have not.
%% A node that is still fetching the map does not count, because it fires nothing yet.
-spec send_writes([node()], barrel_p2p_time:deadline()) -> Behind :: [node()].
send_writes([], _Deadline) ->
    [];
send_writes(Nodes, Deadline) ->
    Mark = barrel_p2p_map_mark:select(barrel_p2p_reminder_store:map(), barrel_p2p_map_mark:new()),
    Ms = min(?REPLY_MS, barrel_p2p_time:time_left(Deadline)),
    Replies = barrel_p2p_remote:multicall(Nodes, barrel_p2p_map_mark, await, [node(), Mark, Ms], Ms),
    Behind = [Node || {Node, Reply} <- lists:zip(Nodes, Replies), not has_writes(Reply)],
    Behind -- (barrel_p2p_voter_roster:participants() -- barrel_p2p_voter_roster:working()).

%% One write with a wrong time must not fail all changes until that time.
has_writes(Reply) ->
    Reply =:= {ok, ok} orelse Reply =:= {ok, {error, clock_ahead}}.

%% @doc Returns when this node has the writes of other members, or none of them has answered for 15 s.
-spec catch_up() -> ok.
catch_up() ->
    ok = await_parked(barrel_p2p_time:deadline(?PARKED_MS)),
    Deadline = barrel_p2p_time:deadline(?CATCH_UP_MS),
    barrel_p2p_backoff:poll(fun(ok) -> fetch_from_any(Deadline) end, ok, {?RETRY_MS, ?RETRY_MS}, Deadline).

%% Cancellations that arrived while the clock was behind take effect when the map next reads the clock,
%% which it does in a sync.
await_parked(Deadline) ->
    Left = barrel_p2p_time:time_left(Deadline),
    case Left > 0 andalso has_parked_entries() of
        true ->
            _ = barrel_p2p_map_mark:catch_up(barrel_p2p_reminder_store:map(), Left),
            timer:sleep(?RETRY_MS),
            await_parked(Deadline);
        false ->
            ok
    end.

fetch_from_any(Deadline) ->
    Ranked = lists:sort([{Status =/= up, rand:uniform(), Node} || {Node, #{status := Status}} <- barrel_p2p_directory:rows()]),
    Nodes = [Node || {_, _, Node} <- lists:sublist(Ranked, ?CATCH_UP_NODES)],
    case Nodes =:= [] orelse count_fetched(all, Nodes, Deadline) > 0 of
        true -> {done, ok};
        false -> {again, ok}
    end.
