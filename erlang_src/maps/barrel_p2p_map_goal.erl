%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Syncs a map until a goal is reached. The functions run in the caller.
%%%
%%% The gossip node keeps no waiting callers, so a caller repeats its request with one ticket. That request
%%% passes the process of the map, so `reached' also holds for the map's table. While the state of the
%%% goal stays the same, that process holds its reply until the next event of the map.
-module(barrel_p2p_map_goal).

%% API
-export([new_ticket/0, pursue/4, await/4, await_replica/1, first_sync/3, await_keeper/1]).
-export([fetch_from_all/1, replicas/1, repeat_ms/0]).

-export_type([ticket/0]).

-type ticket() :: pos_integer().

%% Without an event, a request is repeated after this time. That restarts a sync which has broken off,
%% and shows a change of the members.
-define(REPEAT_MS, 50).
%% The least time for a reply, so that a goal that is reached is reported also at the deadline.
-define(MIN_REPLY_MS, 100).
%% Replicas that send nothing for this long are silent. A member may be up and yet not reachable from here.
-define(SILENT_MS, 15000).
%% A replica that was just opened is announced within this time, and other replicas supply what a lost node had sent.
-define(NO_REPLICA_MS, 1000).
%% A member announces a persistent map only when it has read its file, which in a cold start can be after its join.
-define(LOADING_MS, 5000).
-define(STALLED_MS, 60000).
-define(MAX_ASKED, 3).
%% The mark of an operation that no node has written. A new goal to fetch it is `waiting' or
%% `fetching' only for a node that has the map open.
-define(PROBE, <<0:256, 1:64>>).

%% @doc Returns the ticket for a new goal. Only syncs that begin afterwards count for it.
-spec new_ticket() -> ticket().
new_ticket() ->
    erlang:unique_integer([monotonic, positive]).

%% @doc Returns the state of a goal, and starts the syncs that it needs. A map that is not open has reached every goal.
-spec pursue(Map :: non_neg_integer(), ticket(), barrel_p2p_nif:map_goal(), timeout()) -> barrel_p2p_nif:map_progress() | bad_goal.
pursue(Map, Ticket, Goal, Timeout) ->
    request(Map, Ticket, Goal, none, Timeout).

%% @doc Returns the longest time for which the process of a map holds a reply.
-spec repeat_ms() -> pos_integer().
repeat_ms() ->
    ?REPEAT_MS.

%% Waits for an event if the state is still `Known'.
request(Map, Ticket, Goal, Known, Timeout) ->
    case barrel_p2p_map_sup:find_pid(Map) of
        {ok, Pid} ->
            try
                gen_server:call(Pid, {pursue, Ticket, Goal, Known}, max(Timeout, ?MIN_REPLY_MS))
            catch
                exit:{Reason, {gen_server, call, _}} when Reason =:= timeout; Known =:= none ->
                    waiting;
                exit:{_Restarts, {gen_server, call, _}} ->
                    timer:sleep(?REPEAT_MS),
                    waiting
            end;
        error ->
            reached
    end.

%% @doc Waits until a goal is reached, until `Deadline' in monotonic milliseconds, or until nothing has arrived for a minute.
-spec await(Map :: non_neg_integer(), ticket(), barrel_p2p_nif:map_goal(), Deadline :: integer() | infinity) ->
    reached | no_replica | refused | bad_goal | timeout.
await(Map, Ticket, Goal, Deadline) ->
    Pursue = fun(Known) -> request(Map, Ticket, Goal, Known, barrel_p2p_time:time_left(Deadline)) end,
    case follow(Pursue, #{no_replica => ?NO_REPLICA_MS, waiting => ?STALLED_MS}, Deadline) of
        waiting -> timeout;
        Progress -> Progress
    end.

%% @doc Gives members that are still reading their files the time to announce a replica.
-spec await_replica(Map :: non_neg_integer()) -> ok.
await_replica(Map) ->
    barrel_p2p_backoff:poll(fun() -> find_replica(Map) end, barrel_p2p_time:deadline(?LOADING_MS)).

%% @doc Waits until the table has the entries of the oldest replicas. `refused': a limit keeps some out.
%% `source_lost': a replica has gone in the transfer, and has not returned within `GraceMs'.
%% `cut_off': only unreachable members keep the map.
-spec first_sync(Map :: non_neg_integer(), ticket(), GraceMs :: non_neg_integer()) ->
    ok | refused | silent | source_lost | cut_off.
first_sync(Map, Ticket, GraceMs) ->
    Pursue = fun(Known) -> request(Map, Ticket, first_sync, Known, infinity) end,
    Limits = #{waiting => ?SILENT_MS, source_lost => GraceMs, no_replica => 0, cut_off => 0},
    case follow(Pursue, Limits, infinity) of
        cut_off -> cut_off;
        waiting -> silent;
        refused -> refused;
        source_lost -> source_lost;
        _ -> ok
    end.

%% @doc Waits until a first sync is no longer `cut_off'.
-spec await_keeper(Map :: non_neg_integer()) -> ok | silent.
await_keeper(Map) ->
    Check = fun() ->
        case pursue(Map, new_ticket(), first_sync, infinity) of
            cut_off -> {again, silent};
            _ -> {done, ok}
        end
    end,
    barrel_p2p_backoff:poll(Check, barrel_p2p_time:deadline(?SILENT_MS)).

%% @doc Waits until the table has what each replica has now, for as long as that replica is reachable.
-spec fetch_from_all(Map :: non_neg_integer()) -> ok.
fetch_from_all(Map) ->
    fetch_from(barrel_p2p_directory:members(), Map, new_ticket(), waiting).

fetch_from(Nodes, Map, Ticket, Known) ->
    case [Node || Node <- Nodes, is_pending(Node, Map, Ticket)] of
        [] ->
            ok;
        [First | _] = Pending ->
            case request(Map, Ticket, probe(First), Known, infinity) of
                fetching -> fetch_from(Pending, Map, Ticket, fetching);
                _ -> fetch_from(Pending, Map, Ticket, waiting)
            end
    end.

%% @doc Returns the other reachable members that have announced a map.
-spec replicas(Map :: non_neg_integer()) -> [node()].
replicas(Map) ->
    [Node || Node <- barrel_p2p_directory:members(), is_pending(Node, Map, new_ticket())].

is_pending(Node, Map, Ticket) ->
    lists:member(pursue(Map, Ticket, probe(Node), infinity), [waiting, fetching]).

probe(Node) ->
    {fetch, atom_to_binary(Node, utf8), ?PROBE}.

%% `again': there are members, and none of those that have run longest is known to have the map open.
find_replica(Map) ->
    Members = lists:sort([{Started, Node} || {Node, #{status := up, incarnation := Started}} <- barrel_p2p_directory:rows()]),
    Lacks = fun({_, Node}) -> not is_pending(Node, Map, new_ticket()) end,
    case Members =/= [] andalso lists:all(Lacks, lists:sublist(Members, ?MAX_ASKED)) of
        true -> {again, ok};
        false -> {done, ok}
    end.

%% A state in `Limits' is the result once it has lasted for its time.
follow(Pursue, Limits, Deadline) ->
    WithFinal = Limits#{reached => 0, refused => 0, bad_goal => 0},
    follow(Pursue, WithFinal, Deadline, waiting, barrel_p2p_time:now_ms()).

follow(Pursue, Limits, Deadline, Known, KnownSince) ->
    Progress = Pursue(Known),
    Now = barrel_p2p_time:now_ms(),
    Since =
        case Progress of
            Known -> KnownSince;
            _ -> Now
        end,
    IsResult = Now - Since >= maps:get(Progress, Limits, infinity),
    case {IsResult, barrel_p2p_time:time_left(Deadline)} of
        {true, _} -> Progress;
        {false, 0} -> timeout;
        {false, _} -> follow(Pursue, Limits, Deadline, Progress, Since)
    end.
