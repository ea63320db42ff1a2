%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The files that keep leases safe across a restart: `leases' and `members' in `barrel_p2p_map_data_dir'.
%%%
%%% The functions run in the caller and wait for the disk. A VM that is no member has neither file.
-module(barrel_p2p_voter_files).

%% API
-export([write_leases/1, take_leases/0, write_members/2, read_members/1, has_members/1]).

-include_lib("kernel/include/file.hrl").

-export_type([age/0, keys/0]).

%% For how long this node has run while a member was absent.
-type age() :: {node(), Ms :: non_neg_integer()}.
-type keys() :: #{node() => barrel_p2p_nif:public_key()}.
%% Each version skips the elements that it does not know.
-type members() :: [
    barrel_p2p_remembered:row()
    | age()
    | barrel_p2p_voter_revocation:stored()
    | #{keys := keys(), unadmitted => [node()], dropped => [barrel_p2p_voter_admission:name_hash()]}
].
-type open() :: [{barrel_p2p_leader_candidates:key(), barrel_p2p_leader_grants:holder()}].

-define(LEASES, "leases").
-define(MEMBERS, "members").
%% The snapshot of a volume restores a file with its inode and its times, so only its age shows that it may be a copy.
-define(MAX_AGE_S, 60).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Writes the open leases of a node that will grant no more. After a failure the next start is silent.
-spec write_leases(open()) -> ok.
write_leases(Open) ->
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

%% @doc Deletes the record of {@link write_leases/1} durably, and returns its leases. Returns `error' unless the record
%% is certain to be from the last run of this node.
%%
%% `{undeleted, Ms}' means that the next start could still take the record for `Ms' milliseconds, as after a start on a
%% read-only disk. The node must not grant meanwhile.
-spec take_leases() -> {ok, open()} | {undeleted, Ms :: pos_integer()} | error.
take_leases() ->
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

%% A release without this file may have run in between. It has then raised the incarnation in the key directory.
check_leases(#{node := Node, incarnation := Written, time := Time, leases := Open}, #{incarnation := Current} = Endpoint, Now) when
    Node =:= node(), Time =< Now, Now - Time =< ?MAX_AGE_S
->
    case Endpoint of
        #{found_incarnation := Found} when Written =:= Current; is_integer(Found), Found =< Written, Written < Current -> {ok, Open};
        _ -> error
    end;
check_leases(_Record, _Endpoint, _Now) ->
    error.

%% @doc Replaces the members on disk, atomically and durably.
-spec write_members(Dir :: binary(), members()) -> ok | {error, term()}.
write_members(Dir, Rows) ->
    barrel_p2p_term_file:replace(filename:join(Dir, ?MEMBERS), Rows).

%% @doc Returns what {@link write_members/2} has written.
-spec read_members(Dir :: binary()) -> {ok, members()} | {error, enoent | damaged | term()}.
read_members(Dir) ->
    barrel_p2p_term_file:read(filename:join(Dir, ?MEMBERS)).

%% @doc Whether that file exists.
-spec has_members(Dir :: binary()) -> boolean().
has_members(Dir) ->
    filelib:is_regular(filename:join(Dir, ?MEMBERS)).
