%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Syncs a map until a goal is reached. The functions run in the caller.
%%%
%%% The gossip node keeps no waiting callers, so a caller repeats {@link pursue/4} with one ticket. The request passes the
%%% process of the map, so `reached' also holds for the map's table.
-module(barrel_p2p_map_goal).

%% API
-export([new_ticket/0, pursue/4, await/4, await_replica/1, first_sync/3, await_keeper/1]).
-export([fetch_from_all/1, replicas/1, has_other_replica/2]).

-export_type([ticket/0]).

-type ticket() :: pos_integer().

%% The first and the longest interval between two requests.
-define(FIRST_PAUSE_MS, 1).
-define(MAX_PAUSE_MS, 50).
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
    case barrel_p2p_map_sup:find_pid(Map) of
        {ok, Pid} ->
            try
                gen_server:call(Pid, {pursue, Ticket, Goal}, max(Timeout, ?MIN_REPLY_MS))
            catch
                %% the process is busy or restarts
                exit:{_, {gen_server, call, _}} -> waiting
            end;
        error ->
            reached
    end.

%% @doc Waits until a goal is reached, until `Deadline' in monotonic milliseconds, or until nothing has arrived for a minute.
-spec await(Map :: non_neg_integer(), ticket(), barrel_p2p_nif:map_goal(), Deadline :: integer() | infinity) ->
    reached | no_replica | refused | bad_goal | timeout.
await(Map, Ticket, Goal, Deadline) ->
    Pursue = fun() -> pursue(Map, Ticket, Goal, barrel_p2p_time:time_left(Deadline)) end,
    case poll(Pursue, #{no_replica => ?NO_REPLICA_MS, waiting => ?STALLED_MS}, Deadline) of
        waiting -> timeout;
        Progress -> Progress
    end.

%% @doc Gives members that are still reading their files the time to announce a replica.
-spec await_replica(Map :: non_neg_integer()) -> ok.
await_replica(Map) ->
    _ = poll(fun() -> find_replica(Map) end, #{no_replica => ?LOADING_MS}, infinity),
    ok.

%% @doc Waits until the table has the entries of the oldest replicas. `refused': a limit keeps some out.
%% `source_lost': a replica has gone in the transfer, and has not returned within `GraceMs'.
%% `cut_off': only unreachable members keep the map.
-spec first_sync(Map :: non_neg_integer(), ticket(), GraceMs :: non_neg_integer()) ->
    ok | refused | silent | source_lost | cut_off.
first_sync(Map, Ticket, GraceMs) ->
    Pursue = fun() -> pursue(Map, Ticket, first_sync, infinity) end,
    Limits = #{waiting => ?SILENT_MS, source_lost => GraceMs, no_replica => 0, cut_off => 0},
    case poll(Pursue, Limits, infinity) of
        cut_off -> cut_off;
        waiting -> silent;
        refused -> refused;
        source_lost -> source_lost;
        _ -> ok
    end.

%% @doc Waits until a first sync is no longer `cut_off'.
-spec await_keeper(Map :: non_neg_integer()) -> ok | silent.
await_keeper(Map) ->
    Pursue = fun() ->
        case pursue(Map, new_ticket(), first_sync, infinity) of
            cut_off -> cut_off;
            _ -> reached
        end
    end,
    case poll(Pursue, #{cut_off => ?SILENT_MS}, infinity) of
        cut_off -> silent;
        _ -> ok
    end.

%% @doc Waits until the table has what each replica has now, for as long as that replica is reachable.
-spec fetch_from_all(Map :: non_neg_integer()) -> ok.
fetch_from_all(Map) ->
    fetch_from(barrel_p2p_directory:members(), Map, new_ticket(), ?FIRST_PAUSE_MS).

fetch_from(Nodes, Map, Ticket, Pause) ->
    case [Node || Node <- Nodes, is_pending(Node, Map, Ticket)] of
        [] ->
            ok;
        Pending ->
            timer:sleep(Pause),
            fetch_from(Pending, Map, Ticket, min(2 * Pause, ?MAX_PAUSE_MS))
    end.

%% @doc Returns the other reachable members that have announced a map.
-spec replicas(Map :: non_neg_integer()) -> [node()].
replicas(Map) ->
    [Node || Node <- barrel_p2p_directory:members(), is_pending(Node, Map, new_ticket())].

is_pending(Node, Map, Ticket) ->
    Goal = {fetch, atom_to_binary(Node, utf8), ?PROBE},
    lists:member(pursue(Map, Ticket, Goal, infinity), [waiting, fetching]).

%% @doc Whether another reachable member keeps a map to which this node has written.
-spec has_other_replica(Map :: non_neg_integer(), Excluded :: [node()]) -> boolean().
has_other_replica(Map, Excluded) ->
    Goal = {copy, [atom_to_binary(Node, utf8) || Node <- Excluded]},
    %% the lowest ticket needs only one sync with each replica
    barrel_p2p_directory:size() > 0 andalso pursue(Map, 1, Goal, infinity) =/= no_replica.

%% `no_replica': there are members, and none of those that have run longest is known to have the map open.
find_replica(Map) ->
    Members = lists:sort([{Started, Node} || {Node, #{status := up, incarnation := Started}} <- barrel_p2p_directory:rows()]),
    Lacks = fun({_, Node}) -> not is_pending(Node, Map, new_ticket()) end,
    case Members =/= [] andalso lists:all(Lacks, lists:sublist(Members, ?MAX_ASKED)) of
        true -> no_replica;
        false -> reached
    end.

%% A state in `Limits' is the result once it has lasted for its time.
poll(Pursue, Limits, Deadline) ->
    WithFinal = Limits#{reached => 0, refused => 0, bad_goal => 0},
    poll(Pursue, WithFinal, Deadline, {none, 0}, ?FIRST_PAUSE_MS).

poll(Pursue, Limits, Deadline, Before, Pause) ->
    Progress = Pursue(),
    Now = erlang:monotonic_time(millisecond),
    {_, Since} = State =
        case Before of
            {Progress, _} -> Before;
            _ -> {Progress, Now}
        end,
    IsResult = Now - Since >= maps:get(Progress, Limits, infinity),
    case {IsResult, barrel_p2p_time:time_left(Deadline)} of
        {true, _} ->
            Progress;
        {false, 0} ->
            timeout;
        {false, Left} ->
            timer:sleep(min(Pause, Left)),
            poll(Pursue, Limits, Deadline, State, min(2 * Pause, ?MAX_PAUSE_MS))
    end.
