%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The changes that bring the files of any release to the current format. The functions run in the
%%% caller, and wait for the disk.
%%%
%%% <pre>
%%% format  found                                  change
%%% 2       reminders in stores.redb, but no mark  creates the mark barrel_p2p_reminders
%%% 5 to 7  voters with lists, and no value        adds the value that the lists presume
%%% 6       raft/GROUP/known                       moves it to group-GROUP
%%% 5 to 7  raft/GROUP/UID/*.wal.kept              puts a lost log back, or removes its link
%%% 3 to 7  members, served-*                      removes them
%%% </pre>
%%%
%%% The files decide what changes, and not the format number: a release that knows no number may have run
%%% since it was written. So each change can be repeated, and the next start completes what a kill has
%%% interrupted. The forms are spelled out here, because they must not follow later versions of their modules.
%%%
%%% `stores.redb' gets its checksums in one transaction when it is opened (`persist/adoption.rs'), because a
%%% backup can replace that file also under a running node.
-module(barrel_p2p_data_changes).

%% API
-export([find_needed/1, find_unused/1, find_missing_mark/1, apply_all/1]).

-export_type([change/0, error/0]).

%% The content of a written file may depend on {@link barrel_p2p_node_dir:identify_file/1}.
-type change() ::
    {write, File :: binary(), fun((FileId :: term()) -> iodata())}
    | {move, From :: binary(), To :: binary()}
    | {remove, File :: binary()}.
-type error() :: {error, {Path :: binary(), Cause :: term()}}.

-define(REMINDERS, barrel_p2p_reminders).
-define(FIRST_TERM, {0, <<>>, <<>>}).

%%%===================================================================
%%% API
%%%===================================================================

%% @doc Returns the changes without which a module would misread a directory of maps.
-spec find_needed(Dir :: binary()) -> [change()].
find_needed(Dir) ->
    Groups = list_paths([filename:join(Dir, "raft")]),
    find_known_groups(Groups, Dir) ++ find_log_links(Groups) ++ find_voter_lists(Dir).

%% @doc Returns the removals of the files that no module reads.
-spec find_unused(Dir :: binary()) -> [change()].
find_unused(Dir) ->
    [{remove, File} || File <- list_paths([Dir]), is_unused(filename:basename(File))].

%% @doc Returns the change that has a node load its reminders at its start. This reads `stores.redb', which takes time.
-spec find_missing_mark(Dir :: binary()) -> [change()].
find_missing_mark(Dir) ->
    Mark = filename:join(Dir, ?REMINDERS),
    Map = barrel_p2p_map_sup:id(?REMINDERS),
    case not filelib:is_regular(Mark, prim_file) andalso barrel_p2p_nif:node_dir_has_entries(Dir, Map) of
        true -> [{write, Mark, fun(_FileId) -> <<>> end}];
        false -> []
    end.

%% @doc Applies changes in their order, each atomically and durably. All new contents are written to
%% temporary files first, so a disk that is full or read-only keeps each file as it was.
-spec apply_all([change()]) -> ok | error().
apply_all(Changes) ->
    Writes = [{File, Encode} || {write, File, Encode} <- Changes],
    Preparing = [fun() -> prepare(File, Encode) end || {File, Encode} <- Writes],
    Committing = [fun() -> commit(Change) end || Change <- Changes],
    case barrel_p2p_file:run_steps(Preparing ++ Committing) of
        ok ->
            ok;
        {error, _} = Error ->
            Temporaries = [barrel_p2p_term_file:temporary(File) || {File, _Encode} <- Writes],
            lists:foreach(fun prim_file:delete/1, Temporaries),
            Error
    end.

%%%===================================================================
%%% Earlier forms
%%%===================================================================

%% If both files exist, the release with the earlier form has run last.
find_known_groups(Groups, Dir) ->
    [to_group_move(File, Dir) || File <- list_paths(Groups), filename:basename(File) =:= <<"known">>].

to_group_move(File, Dir) ->
    Group = filename:basename(filename:dirname(File)),
    {move, File, filename:join(Dir, <<"group-", Group/binary>>)}.

%% A server that ran `ra' 2 has a hard link to each write-ahead log.
find_log_links(Groups) ->
    LogDirs = list_paths(Groups),
    [to_link_change(File) || File <- list_paths(LogDirs), filename:extension(File) =:= <<".kept">>].

%% If the log itself is gone, its copy to the segments may have failed, so `ra' must read it again.
to_link_change(Link) ->
    Log = filename:rootname(Link),
    case filelib:is_regular(Log, prim_file) of
        true -> {remove, Link};
        false -> {move, Link, Log}
    end.

find_voter_lists(Dir) ->
    File = filename:join(Dir, "voters"),
    case barrel_p2p_term_file:read(File) of
        {ok, #{agreed := _}} ->
            [];
        {ok, #{disk := _, voters := _, successors := _, changed_at := _} = Lists} ->
            [{write, File, fun(FileId) -> encode_voters(Lists, FileId) end}];
        _MissingOrDamaged ->
            []
    end.

%% The lists stay until the next write. A node that was refused beside older ones needs them to pass
%% through the previous release.
encode_voters(Lists, FileId) ->
    Agreed = #{file_id => FileId, original => none, term => ?FIRST_TERM, fence => 0, value => presume_value(Lists)},
    barrel_p2p_term_file:encode(Lists#{agreed => Agreed}).

%% The successors of a disk have gone on after its node.
presume_value(#{successors := Successors, changed_at := At}) when map_size(Successors) > 0 ->
    encode_value(Successors, At);
presume_value(#{voters := Voters, changed_at := At}) when map_size(Voters) > 0 ->
    encode_value(Voters, At);
presume_value(_NoVoters) ->
    none.

encode_value(Disks, At) ->
    Id = {{0, <<>>}, founding, {?FIRST_TERM, At}},
    {Id, lists:keysort(2, maps:to_list(Disks))}.

is_unused(<<"members">>) -> true;
is_unused(<<"served-", _/binary>>) -> true;
is_unused(_Name) -> false.

list_paths(Dirs) ->
    [filename:join(Dir, Name) || Dir <- Dirs, Name <- list_names(Dir)].

list_names(Dir) ->
    case prim_file:list_dir(Dir) of
        {ok, Names} -> lists:sort(Names);
        {error, _} -> []
    end.

%%%===================================================================
%%% The disk
%%%===================================================================

prepare(File, Encode) ->
    Temporary = barrel_p2p_term_file:temporary(File),
    run_steps(File, [
        fun() -> file:write_file(Temporary, <<>>, [raw]) end,
        fun() -> file:write_file(Temporary, Encode(barrel_p2p_node_dir:identify_file(Temporary)), [raw, sync]) end
    ]).

commit({write, File, _Encode}) ->
    run_steps(File, [
        fun() -> prim_file:rename(barrel_p2p_term_file:temporary(File), File) end,
        fun() -> sync_parent(File) end
    ]);
commit({move, From, To}) ->
    run_steps(From, [
        fun() -> prim_file:rename(From, To) end,
        fun() -> sync_parent(To) end,
        fun() -> sync_parent(From) end
    ]);
commit({remove, File}) ->
    run_steps(File, [
        fun() -> file:delete(File, [raw]) end,
        fun() -> sync_parent(File) end
    ]).

sync_parent(File) ->
    barrel_p2p_term_file:sync_dir(filename:dirname(File)).

run_steps(Path, Steps) ->
    case barrel_p2p_file:run_steps(Steps) of
        ok -> ok;
        {error, Cause} -> {error, {Path, Cause}}
    end.
