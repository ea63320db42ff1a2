%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc How many disks must have a reminder before its call returns, and the waits for them. The
%%% functions block the caller.
-module(barrel_p2p_reminder_copies).

%% API
-export([read/1, works_alone/0, is_joining/0, await_start/1, await_nodes/2, await/2]).

-export_type([wanted/0]).

%% `default' is two copies, or one on the only voter.
-type wanted() :: pos_integer() | default.

%% @doc Returns what the options of a write ask for.
-spec read(barrel_p2p_reminder:options()) -> wanted().
read(Options) ->
    case {works_alone(), barrel_p2p_endpoint:name(undefined)} of
        {true, _} -> 1;
        {false, undefined} -> maps:get(copies, Options, 1);
        {false, _} -> maps:get(copies, Options, default)
    end.

%% @doc Whether no call waits for other nodes. Unit tests and development shells run the code of a
%% cluster on one node.
-spec works_alone() -> boolean().
works_alone() ->
    case {barrel_p2p_mode:situation(), barrel_p2p_endpoint:name(undefined)} of
        {Alone, _} when Alone =:= development; Alone =:= shell -> true;
        {named, undefined} -> not barrel_p2p_vm:is_release();
        _ -> false
    end.

%% @doc Whether this node has not found its cluster yet, and does not know that it is alone.
-spec is_joining() -> boolean().
is_joining() ->
    try barrel_p2p_lifecycle:state() of
        joining -> true;
        %% it may work, but still dials its contacts
        syncing -> barrel_p2p_lifecycle:epoch() =:= waiting;
        _ -> false
    catch
        %% the application is not running
        error:badarg -> false
    end.

%% @doc Waits until a joining node has a peer and any majority that it needs, or works alone.
-spec await_start(barrel_p2p_time:deadline()) -> ok | {error, busy}.
await_start(Deadline) ->
    barrel_p2p_backoff:poll(fun check_start/0, Deadline).

check_start() ->
    HasPeer = barrel_p2p_directory:members() =/= [] andalso barrel_p2p_lifecycle:majority_wait() =:= none,
    case is_joining() andalso not HasPeer of
        true -> {again, {error, busy}};
        false -> {done, ok}
    end.

%% @doc Waits until enough members are reachable, and returns the number of copies.
-spec await_nodes(wanted(), barrel_p2p_time:deadline()) ->
    {ok, pos_integer()} | {error, too_few_nodes}.
await_nodes(Wanted, Deadline) ->
    barrel_p2p_backoff:poll(fun() -> check_nodes(count(Wanted)) end, Deadline).

check_nodes(1) ->
    {done, {ok, 1}};
check_nodes(Copies) ->
    case 1 + length(barrel_p2p_directory:members()) >= Copies of
        true -> {done, {ok, Copies}};
        false -> {again, {error, too_few_nodes}}
    end.

%% @doc Waits for the copies of a write. The last other voter may have retired and left meanwhile.
-spec await(barrel_p2p_map_copies:wait(), wanted()) ->
    ok | {error, {unconfirmed, timeout | not_listening | not_started}}.
await(Wait, Wanted) ->
    case barrel_p2p_map_copies:await(Wait) of
        ok ->
            ok;
        {error, no_such_map} ->
            {error, {unconfirmed, not_started}};
        {error, Reason} ->
            case Reason =:= timeout andalso count(Wanted) =:= 1 of
                true -> ok;
                false -> {error, {unconfirmed, Reason}}
            end
    end.

count(default) ->
    case is_only_voter() of
        true -> 1;
        false -> 2
    end;
count(Copies) ->
    Copies.

%% A node that has not begun to work does not know the other voters. A missing voter counts, so a node
%% that is cut off is never the only one.
is_only_voter() ->
    #{voters := Voters} = barrel_p2p_voters:describe(),
    Voters =:= [{atom_to_binary(node()), reachable}] andalso has_begun().

has_begun() ->
    barrel_p2p_lifecycle:epoch() =/= waiting andalso not is_joining() andalso
        barrel_p2p_lifecycle:silent_contacts() =:= [].
