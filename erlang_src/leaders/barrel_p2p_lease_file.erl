%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The file that keeps leases safe across a restart: `leases' in `barrel_p2p_map_data_dir'.
%%%
%%% The functions run in the caller and wait for the disk. A VM that is no member has no such file.
-module(barrel_p2p_lease_file).

%% API
-export([write/1, take/0]).

-include_lib("kernel/include/file.hrl").

-type open() :: [{barrel_p2p_leader_candidates:key(), barrel_p2p_leader_grants:holder()}].

-define(LEASES, "leases").
%% The snapshot of a volume restores a file with its inode and its times, so only its age shows that it may be a copy.
-define(MAX_AGE_S, 60).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Writes the open leases of a node that will grant no more. After a failure the next start is silent.
-spec write(open()) -> ok.
write(Open) ->
    case barrel_p2p_endpoint:opened_with() of
        {ok, #{mode := member, incarnation := Incarnation}} ->
            Record = #{node => node(), incarnation => Incarnation, time => os:system_time(second), leases => Open},
            write_stamped(filename:join(barrel_p2p_map_internal:dir(), ?LEASES), Record, none, 4);
        _ ->
            ok
    end.

%% The record holds the stamp that its file has after the write, so it is written until the two agree.
write_stamped(File, Record, Stamp, Attempts) ->
    Bytes = barrel_p2p_term_file:encode(Record#{stamp => Stamp}),
    case file:write_file(File, Bytes, [raw]) =:= ok andalso stamp(File) of
        {_, _} = New when New =/= Stamp, Attempts > 1 -> write_stamped(File, Record, New, Attempts - 1);
        _ -> ok
    end.

%% A copy of a file has another inode or another time of its last change of status, which no program can set.
stamp(File) ->
    case file:read_file_info(File, [raw, {time, posix}]) of
        {ok, #file_info{inode = Inode, ctime = Changed}} -> {Inode, Changed};
        {error, _} -> error
    end.

%% @doc Deletes the record of {@link write/1} durably, and returns its leases. Returns `error' unless the record
%% is certain to be from the last run of this node.
%%
%% `{undeleted, Ms}' means that the next start could still take the record for `Ms' milliseconds, as after a start on a
%% read-only disk. The node must not grant meanwhile.
-spec take() -> {ok, open()} | {undeleted, Ms :: pos_integer()} | error.
take() ->
    case barrel_p2p_endpoint:opened_with() of
        {ok, #{mode := member} = Endpoint} ->
            Dir = barrel_p2p_map_internal:dir(),
            File = filename:join(Dir, ?LEASES),
            {Stamp, Read} = {stamp(File), barrel_p2p_term_file:read(File)},
            case {Read, file:delete(File, [raw]) =:= ok andalso barrel_p2p_term_file:sync_dir(Dir)} of
                {{ok, #{stamp := Stamp} = Record}, ok} -> check_leases(Record, Endpoint, os:system_time(second));
                {{ok, #{stamp := Stamp, time := Time}}, _} -> undeleted(os:system_time(second) - Time);
                _ -> error
            end;
        _ ->
            error
    end.

undeleted(Age) when Age > ?MAX_AGE_S -> error;
undeleted(Age) -> {undeleted, (?MAX_AGE_S + 1 - max(0, Age)) * 1000}.

%% Another VM may have run in between without taking the file. It has then raised the incarnation in the key directory.
check_leases(#{node := Node, incarnation := Written, time := Time, leases := Open}, #{incarnation := Current} = Endpoint, Now) when
    Node =:= node(), Time =< Now, Now - Time =< ?MAX_AGE_S
->
    case Endpoint of
        #{found_incarnation := Found} when Written =:= Current; is_integer(Found), Found =< Written, Written < Current -> {ok, Open};
        _ -> error
    end;
check_leases(_Record, _Endpoint, _Now) ->
    error.
