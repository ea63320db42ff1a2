%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The file `voters' beside the maps, which holds the state of {@link barrel_p2p_voter_machine}.
%%% The functions run in the caller, and wait for the disk.
%%%
%%% The file has its own time of creation, which a restored copy does not share. Such a disk may have
%%% forgotten a promise, so it takes another id.
-module(barrel_p2p_voter_disk).

%% API
-export([read/1, write/2, new/0, report_failure/1]).

-type stored() :: barrel_p2p_voter_machine:stored().

-define(FILE_NAME, "voters").

%% @doc Returns the state of this disk. `unwritten': the file does not have that state. `not_yet': the file
%% is not migrated, or there is none and the node has not read the names of its former peers.
-spec read(Dir :: binary()) -> {written | unwritten, stored()} | not_yet.
read(Dir) ->
    case barrel_p2p_data_migration:run(Dir) of
        ok -> read_migrated(Dir);
        {error, _} -> not_yet
    end.

read_migrated(Dir) ->
    File = filename:join(Dir, ?FILE_NAME),
    case decode(barrel_p2p_term_file:read(File), barrel_p2p_node_dir:identify_file(File)) of
        {error, Reason} -> presume_former_peers(Reason);
        Read -> Read
    end.

decode({ok, #{disk := Disk, agreed := Agreed} = Term}, FileId) ->
    Own = #{
        disk => Disk,
        awaited => maps:get(awaited, Term, barrel_p2p_voter_memory:no_awaited()),
        was_stateless => maps:get(was_stateless, Term, false)
    },
    case decode_agreed(Agreed) of
        {ok, FileId, Stored} -> {written, maps:merge(Stored, Own)};
        {ok, _OtherFile, Stored} -> {unwritten, to_copy(maps:merge(Stored, Own))};
        error -> {error, damaged}
    end;
decode({ok, _Other}, _FileId) ->
    {error, damaged};
decode({error, _} = Error, _FileId) ->
    Error.

decode_agreed(#{file_id := FileId, original := Original, term := Term, value := Encoded, fence := Fence}) ->
    case decode_value(Encoded) of
        {ok, Value} -> {ok, FileId, #{original => Original, term => Term, value => Value, fence => Fence}};
        error -> error
    end;
decode_agreed(_Other) ->
    error.

decode_value(none) -> {ok, none};
decode_value(Encoded) -> barrel_p2p_voter_value:decode(Encoded).

to_copy(#{disk := Disk, original := none} = Stored) -> to_copy(Stored#{original := Disk});
to_copy(Stored) -> Stored#{disk := map_get(disk, new())}.

%% Without the file, the names in `stores.redb' are all that the disk knows of its cluster.
presume_former_peers(Reason) ->
    case barrel_p2p_lifecycle_contacts:remembered(barrel_p2p_lifecycle:contacts()) of
        unknown ->
            not_yet;
        Peers ->
            ok = report_unless_missing(Reason),
            Voters = [atom_to_binary(Node) || Node <- Peers, Node =/= node(), barrel_p2p_remembered:is_voter(Node)],
            {unwritten, with_peers(Voters, new())}
    end.

with_peers([], Stored) ->
    Stored;
with_peers(Names, #{disk := Disk} = Stored) ->
    Voters = [{Disk, atom_to_binary(node())} | [{Name, Name} || Name <- Names]],
    Stored#{value := barrel_p2p_voter_value:presume(lists:ukeysort(2, Voters), 0)}.

report_unless_missing(Reason) when Reason =:= enoent; Reason =:= enotdir -> ok;
report_unless_missing(damaged) -> report_damage();
report_unless_missing(Reason) -> report_failure(Reason).

report_damage() ->
    barrel_p2p_log:report(warning, "the file of the voters is damaged, and is replaced", #{
        directory => barrel_p2p_map_internal:dir(),
        effect => <<"this node votes again once it is admitted, and a cold start waits for its former peers">>,
        remedy => <<"check the disk">>
    }).

%% @doc Returns the state of an empty disk.
-spec new() -> stored().
new() ->
    barrel_p2p_voter_machine:new_disk({node(), self(), os:system_time(), rand:bytes(8)}).

%% @doc Replaces the state on disk, durably.
-spec write(Dir :: binary(), stored()) -> ok | {error, term()}.
write(Dir, #{value := Value} = Stored) ->
    ok = barrel_p2p_majority_trial:note_value(Dir, Value),
    File = filename:join(Dir, ?FILE_NAME),
    case replace(File, Stored) of
        %% a voter with a full disk must still be able to consent to its removal
        {error, Full} when Full =:= enospc; Full =:= edquot ->
            barrel_p2p_term_file:overwrite(File, encode(Stored, barrel_p2p_node_dir:identify_file(File)));
        Result ->
            Result
    end.

replace(File, Stored) ->
    Temporary = barrel_p2p_term_file:temporary(File),
    case file:write_file(Temporary, <<>>, [raw]) of
        ok -> barrel_p2p_term_file:replace(File, encode(Stored, barrel_p2p_node_dir:identify_file(Temporary)));
        {error, _} = Error -> Error
    end.

encode(#{value := Value} = Stored, FileId) ->
    Agreed = maps:with([original, term, fence], Stored),
    Own = maps:with([disk, awaited, was_stateless], Stored),
    Own#{agreed => Agreed#{file_id => FileId, value => encode_value(Value)}}.

encode_value(none) -> none;
encode_value(Value) -> barrel_p2p_voter_value:encode(Value).

%% @doc Logs that the file cannot be used, if a start or a quorum depends on it.
-spec report_failure(Reason :: term()) -> ok.
report_failure(Reason) ->
    HasQuorum = barrel_p2p_coordination:uses_leases() =/= never orelse barrel_p2p_coordination:uses_majority(),
    case barrel_p2p_mode:min_members() =:= majority orelse HasQuorum of
        true ->
            barrel_p2p_log:report(warning, "the voters of this node cannot be kept on disk", #{
                reason => Reason,
                directory => barrel_p2p_map_internal:dir(),
                effect => <<"a restart of all nodes may not wait for the newest data, or need force-start">>,
                remedy => <<"make the directory writable for this node, or set node_dir to another">>
            });
        false ->
            ok
    end.
