%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Keeps the file of {@link barrel_p2p_voter_disk} up to date, and knows what it has. Runs in
%%% {@link barrel_p2p_voter_server}, and waits for the disk.
-module(barrel_p2p_voter_writer).

%% API
-export([new/0, open/1, dir/1, keep_file/1, save/2, read_durable/2, find_voter/1]).

-export_type([writer/0]).

-type stored() :: barrel_p2p_voter_machine:stored().

-record(writer, {
    dir :: binary() | undefined,
    %% What the file has. With `kept', it stays for a start that can read the maps again.
    written = unread :: stored() | none | kept | unread,
    has_logged_failure = false :: boolean()
}).

-opaque writer() :: #writer{}.

%% @doc Returns a writer that has read no file.
-spec new() -> writer().
new() ->
    #writer{}.

%% @doc Reads the file of the node's directory, unless that is done. A VM can get its name, and with it
%% its directory, after the application has started.
-spec open(writer()) -> unchanged | {opened, stored(), writer()} | {not_yet, writer()}.
open(#writer{dir = Before, written = Written} = Writer) ->
    case barrel_p2p_map_internal:dir() of
        Dir when Written =/= unread, Dir =:= Before orelse Dir =:= undefined ->
            unchanged;
        undefined ->
            {opened, barrel_p2p_voter_disk:new(), Writer#writer{written = none}};
        Dir ->
            case barrel_p2p_voter_disk:read(Dir) of
                {written, Stored} -> {opened, Stored, Writer#writer{dir = Dir, written = Stored}};
                {unwritten, Stored} -> {opened, Stored, Writer#writer{dir = Dir, written = none}};
                not_yet -> {not_yet, Writer#writer{written = unread}}
            end
    end.

%% @doc Returns the directory whose file was read.
-spec dir(writer()) -> binary() | undefined.
dir(#writer{dir = Dir}) ->
    Dir.

%% @doc Leaves the file as it is, until this node is a voter under another id.
-spec keep_file(writer()) -> writer().
keep_file(Writer) ->
    Writer#writer{written = kept}.

%% @doc Writes a state that differs from the file. So each call repeats a write that has failed.
-spec save(stored(), writer()) -> writer().
save(Stored, #writer{dir = Dir, written = Written} = Writer) when Dir =:= undefined; Written =:= Stored ->
    Writer;
save(Stored, #writer{written = kept} = Writer) ->
    case find_voter(Stored) of
        none -> Writer;
        _Admitted -> save(Stored, Writer#writer{written = none})
    end;
save(Stored, #writer{dir = Dir} = Writer) ->
    note_write(barrel_p2p_voter_disk:write(Dir, Stored), Stored, Writer).

note_write(ok, Stored, Writer) ->
    Writer#writer{written = Stored, has_logged_failure = false};
%% the gossip node creates the directory, and reports if it cannot
note_write({error, Reason}, _Stored, Writer) when Reason =:= enoent; Writer#writer.has_logged_failure ->
    Writer;
note_write({error, Reason}, _Stored, Writer) ->
    ok = barrel_p2p_voter_disk:report_failure(Reason),
    Writer#writer{has_logged_failure = true}.

%% @doc Returns what a node with this state would know after a restart. An id that is on no disk ends
%% with its run, and so cannot forget anything.
-spec read_durable(stored(), writer()) -> stored().
read_durable(#{disk := Disk} = Stored, #writer{written = Written}) ->
    case Written of
        #{disk := Disk} -> Written;
        _OtherOrNone -> Stored
    end.

%% @doc Returns this node if it is a voter by such a state.
-spec find_voter(stored()) -> barrel_p2p_voter_value:voter() | none.
find_voter(#{disk := Disk, value := #{} = Value}) ->
    Voter = {Disk, atom_to_binary(node())},
    case barrel_p2p_voter_value:has_voter(Voter, Value) of
        true -> Voter;
        false -> none
    end;
find_voter(_NoValue) ->
    none.
