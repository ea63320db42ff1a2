%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Keeps `ra' before 3.1 from losing its log on a full disk.
%%%
%%% `ra' copies each file of its write-ahead log to segments, and then deletes it. Those versions ignore
%%% an error of the last write to a segment. So each such file has a hard link `*.wal.kept', which is
%%% removed only when the segments have as many new entries as `ra' has counted. Otherwise the server
%%% fails, and its next start repeats the copy. Free space proves nothing, because a disk can be full
%%% for a moment.
-module(barrel_p2p_raft_wal_guard).

%% API
-export([restore/1, keep/1, new/3, attach/1]).

-export_type([guard/0]).

-record(guard, {
    server :: pid(),
    %% the process of `ra' that copies
    writer :: atom(),
    dir :: binary(),
    segment_dir :: binary(),
    %% at the last check: the newest segment with its entries, and the count of the writer
    newest = {<<>>, 0} :: {File :: binary(), non_neg_integer()},
    counted = 0 :: non_neg_integer()
}).

-opaque guard() :: #guard{}.
-type result() :: ok | {error, barrel_p2p_raft:reason()}.

%% A segment begins with a header and an index of fixed size. An entry is written before its record.
-define(HEADER_BYTES, 8).
-define(RECORD_BYTES, 32).

%% @doc Puts back the files whose copy may have failed. No system may run in the directory.
-spec restore(LogDir :: binary()) -> result().
restore(Dir) ->
    Restore = fun(Link) ->
        %% a rename does nothing if both names are one file
        _ = prim_file:delete(filename:rootname(Link)),
        prim_file:rename(Link, filename:rootname(Link))
    end,
    change_files(Restore, list_files(Dir, <<".kept">>)).

%% @doc Links the files that a start will copy.
-spec keep(LogDir :: binary()) -> result().
keep(Dir) ->
    case is_needed() of
        true -> change_files(fun link_file/1, list_files(Dir, <<".wal">>));
        false -> ok
    end.

%% @doc Notes the segments before the start of a system.
-spec new(SegmentWriter :: atom(), LogDir :: binary(), barrel_p2p_raft_disk:id()) -> guard().
new(Writer, Dir, Id) ->
    SegmentDir = filename:join(Dir, barrel_p2p_raft_disk:uid(Id)),
    {_Entries, Guard} = read_growth(#guard{server = self(), writer = Writer, dir = Dir, segment_dir = SegmentDir}),
    Guard.

%% @doc Checks the copies of the start, and has the writer check after each of its later messages. The
%% caller then gets `{barrel_p2p_raft_wal_guard, Reason}' when it must stop the system.
-spec attach(guard()) -> result().
attach(#guard{writer = Writer} = Guard) ->
    case is_needed() of
        true ->
            _ = sys:get_state(Writer, infinity),
            case check(Guard) of
                {ok, Checked} ->
                    sys:install(Writer, {?MODULE, fun handle_event/3, {guarding, Checked}}, infinity);
                {error, _} = Error ->
                    Error
            end;
        false ->
            ok
    end.

is_needed() ->
    case application:get_key(ra, vsn) of
        {ok, "2." ++ _} -> true;
        {ok, "3.0." ++ _} -> true;
        _ -> false
    end.

%% `sys' would remove a function that raises, without a word.
handle_event({guarding, Guard}, {noreply, _}, _Name) ->
    try check(Guard) of
        {ok, Checked} -> {guarding, Checked};
        {error, Reason} -> fail(Reason, Guard)
    catch
        _:Cause -> fail({crashed, Cause}, Guard)
    end;
%% After a failure all later files stay too, because the repeated copy truncates the log.
handle_event({_Phase, #guard{dir = Dir}} = State, _Event, _Name) ->
    _ = keep(Dir),
    State.

fail(Reason, #guard{server = Server} = Guard) ->
    Server ! {?MODULE, Reason},
    {failed, Guard}.

check(#guard{writer = Writer, dir = Dir, counted = Before} = Guard) ->
    #{entries := Counted} = barrel_p2p_raft_ra:call(ra_counters, counters, [Writer, [entries]]),
    {Stored, Next} = read_growth(Guard),
    Result =
        case keep(Dir) of
            ok when Stored =:= Counted - Before -> release_copied(Dir);
            ok -> {error, {disk, Dir, enospc}};
            {error, _} = Error -> Error
        end,
    case Result of
        ok -> {ok, Next#guard{counted = Counted}};
        {error, _} -> Result
    end.

release_copied(Dir) ->
    IsCopied = fun(Link) -> prim_file:read_file_info(filename:rootname(Link)) =:= {error, enoent} end,
    change_files(fun prim_file:delete/1, lists:filter(IsCopied, list_files(Dir, <<".kept">>))).

%% Only the newest segment grows, unless a snapshot has removed it.
read_growth(#guard{segment_dir = Dir, newest = {Newest, Before}} = Guard) ->
    Counts = [{File, count_entries(File)} || File <- list_files(Dir, <<".segment">>), File >= Newest],
    Total = lists:sum([Count || {_File, Count} <- Counts]),
    case Counts of
        [] -> {0, Guard#guard{newest = {<<>>, 0}}};
        [{Newest, _} | _] -> {Total - Before, Guard#guard{newest = lists:last(Counts)}};
        [_ | _] -> {Total, Guard#guard{newest = lists:last(Counts)}}
    end.

count_entries(File) ->
    case barrel_p2p_file:read_start(File, ?HEADER_BYTES) of
        <<"RASG", _Version:16, MaxCount:16>> ->
            Start = barrel_p2p_file:read_start(File, ?HEADER_BYTES + MaxCount * ?RECORD_BYTES),
            count_records(Start);
        _Unwritten ->
            0
    end.

count_records(<<_Header:?HEADER_BYTES/binary, Index/binary>>) ->
    length([Size || <<_Index:64, _Term:64, _Offset:64, Size:32, _Checksum:32>> <= Index, Size > 0]);
count_records(_Unreadable) ->
    0.

link_file(File) ->
    case prim_file:make_link(File, <<File/binary, ".kept">>) of
        {error, eexist} -> ok;
        Result -> Result
    end.

change_files(_Change, []) ->
    ok;
change_files(Change, [File | Files]) ->
    case Change(File) of
        ok -> change_files(Change, Files);
        {error, Cause} -> {error, {disk, File, Cause}}
    end.

list_files(Dir, Extension) ->
    barrel_p2p_raft_disk:list_files(Dir, Extension).
