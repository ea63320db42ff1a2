%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Marks: with one, a node can wait until its maps show every write that another node had seen.
%%%
%%% A mark lists the applied operations of each log of each open map, so later writes do not prolong a wait. The
%%% functions run in the caller.
-module(barrel_p2p_map_mark).

%% API
-export([new/0, select/2, fetch/4, await/3, catch_up/2, is_synced/1, listed_ranges/1]).

-export_type([mark/0]).

%% docs/reference/wire.md has the format of the binary.
-type mark() :: [{Map :: non_neg_integer(), Ranges :: binary()}].

%% Delay before a request is repeated that the gossip node refused with `busy'.
-define(BUSY_RETRY_MS, 10).
%% The incarnation of the range that is a hash of all logs that a mark does not list.
-define(UNLISTED, 16#FFFFFFFFFFFFFFFF).

%% @doc Returns the mark of this node. It covers each write that has returned, and those received from other nodes.
-spec new() -> mark().
new() ->
    try barrel_p2p_gossip:write(fun barrel_p2p_nif:map_marks/2) of
        {ok, Marks} ->
            [Mark || {_, Ranges} = Mark <- Marks, Ranges =/= <<>>];
        {error, busy} ->
            timer:sleep(?BUSY_RETRY_MS),
            new();
        %% without a gossip node there is nothing to fetch from this node
        {error, _} ->
            []
    catch
        exit:{_, {gen_server, call, _}} -> []
    end.

%% @doc Returns the part of a mark that belongs to one map.
-spec select(barrel_p2p_map:name(), mark()) -> mark().
select(Name, Mark) ->
    Id = barrel_p2p_map_sup:id(Name),
    [Part || {Map, _} = Part <- Mark, Map =:= Id].

%% @doc Fetches what each of these nodes has now, of one map or of all that are open here. A node has
%% `ReplyMs' to send its mark. `empty': it has no write of the map, or does not have the map open.
%% The errors are those of {@link await/3}.
-spec fetch({map, barrel_p2p_map:name()} | all, [node()], ReplyMs :: timeout(), barrel_p2p_time:deadline()) ->
    [{ok, fetched | empty} | {error, timeout | unreachable | clock_ahead | bad_mark}].
fetch(Maps, Nodes, ReplyMs, Deadline) ->
    Timeout = min(ReplyMs, barrel_p2p_time:time_left(Deadline)),
    Replies = barrel_p2p_remote:multicall(Nodes, ?MODULE, new, [], Timeout),
    [fetch_marked(Maps, Node, Reply, Deadline) || {Node, Reply} <- lists:zip(Nodes, Replies)].

fetch_marked({map, Name}, Node, {ok, Mark}, Deadline) when length(Mark) >= 0 ->
    fetch_marked(all, Node, {ok, select(Name, Mark)}, Deadline);
fetch_marked(_Maps, _Node, {ok, []}, _Deadline) ->
    {ok, empty};
fetch_marked(_Maps, Node, {ok, Mark}, Deadline) ->
    case await(Node, Mark, barrel_p2p_time:time_left(Deadline)) of
        ok -> {ok, fetched};
        {error, _} = Error -> Error
    end;
fetch_marked(_Maps, _Node, _NoAnswer, _Deadline) ->
    {error, unreachable}.

%% @doc Waits until the maps that are open on both nodes show everything in a mark of `Node'. What is missing is fetched
%% at once. `unreachable': `Node' has left or died, and the other replicas did not supply the rest within a second.
%% `clock_ahead': the rest is in logs that are blocked by entries far in the future.
-spec await(node(), Mark :: mark() | term(), timeout()) ->
    ok | {error, timeout | unreachable | clock_ahead | bad_mark}.
await(Node, Mark, infinity) ->
    await_maps(Node, Mark, barrel_p2p_map_goal:new_ticket(), infinity, ok);
await(Node, Mark, Timeout) ->
    await_maps(Node, Mark, barrel_p2p_map_goal:new_ticket(), erlang:monotonic_time(millisecond) + Timeout, ok).

%% @doc Syncs a map with its oldest reachable replicas. Unlike {@link await/3} it needs no mark.
-spec catch_up(barrel_p2p_map:name(), Timeout :: non_neg_integer()) -> ok | {error, timeout}.
catch_up(Name, Timeout) ->
    Map = barrel_p2p_map_sup:id(Name),
    case barrel_p2p_map_goal:await(Map, barrel_p2p_map_goal:new_ticket(), catch_up, erlang:monotonic_time(millisecond) + Timeout) of
        Open when Open =:= timeout; Open =:= refused -> {error, timeout};
        _ -> ok
    end.

%% @doc Whether a map has had its first sync: it has the entries of the cluster, or no other replica is reachable. The
%% result is `false' again while a node that was alone joins a cluster. Reads only tables.
-spec is_synced(barrel_p2p_map:name()) -> boolean().
is_synced(Name) ->
    case barrel_p2p_lifecycle:epoch() of
        {ok, _} = Epoch -> barrel_p2p_map_sup:find_synced(Name) =:= Epoch;
        waiting -> false
    end.

%% @doc Returns the ranges of a map without the hash of its older logs, which later writes change.
-spec listed_ranges(Ranges :: binary()) -> binary().
listed_ranges(Ranges) ->
    <<
        <<Origin/binary, Incarnation:64, Span/binary>>
     || <<Origin:16/binary, Incarnation:64, Span:16/binary>> <= Ranges, Incarnation =/= ?UNLISTED
    >>.

await_maps(_Node, [], _Ticket, _Deadline, Result) ->
    Result;
await_maps(Node, [{Map, Ranges} | Rest], Ticket, Deadline, Result) when is_integer(Map), is_binary(Ranges) ->
    case barrel_p2p_map_goal:await(Map, Ticket, {fetch, atom_to_binary(Node, utf8), Ranges}, Deadline) of
        reached ->
            await_maps(Node, Rest, Ticket, Deadline, Result);
        no_replica ->
            case barrel_p2p_directory:is_member(Node) of
                %% it has closed the map
                true -> await_maps(Node, Rest, Ticket, Deadline, Result);
                false -> await_maps(Node, Rest, Ticket, Deadline, {error, unreachable})
            end;
        refused ->
            await_maps(Node, Rest, Ticket, Deadline, {error, clock_ahead});
        bad_goal ->
            {error, bad_mark};
        timeout ->
            {error, timeout}
    end;
await_maps(_Node, _Invalid, _Ticket, _Deadline, _Result) ->
    {error, bad_mark}.
