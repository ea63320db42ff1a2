%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Formats lines, rooms, people and errors as rows of the window. The session escapes the results.
-module(chat_view).

%% API
-export([room/2, room/3, new_lines/2, rooms/1, room_changes/2, people/1, people_changes/2]).
-export([prompt/2, bytes/1, reason/1]).

-export_type([row/0]).

-type row() :: {line | notice | input, unicode:chardata()}.
-type people() :: #{node() => chat_people:person()}.

%% The number of lines that the window shows at once, except for /history.
-define(PAGE, 20).

%% @doc Shows the name of a room and its last lines.
-spec room(Room :: binary(), [chat_lines:line()]) -> [row()].
room(Room, Lines) ->
    room(Room, Lines, ?PAGE).

%% @doc Like {@link room/2}, with at most `Count' lines.
-spec room(Room :: binary(), [chat_lines:line()], Count :: non_neg_integer()) -> [row()].
room(Room, Lines, Count) ->
    [{notice, ["You are in #", Room, "."]} | last_lines(Lines, Count)].

%% @doc Shows the lines that are not in `Shown'. If one belongs before a shown line, the room is repeated from there.
-spec new_lines(Shown :: [chat_lines:line()], [chat_lines:line()]) -> [row()].
new_lines(Shown, Lines) ->
    Known = maps:from_list(Shown),
    IsKnown = fun({Key, _}) -> is_map_key(Key, Known) end,
    FromFirstNew = lists:dropwhile(IsKnown, Lines),
    [{notice, "Earlier lines have arrived. The order is now:"} || lists:any(IsKnown, FromFirstNew)] ++
        last_lines(FromFirstNew, ?PAGE).

%% @doc Lists rooms, each with the number of people in it.
-spec rooms([{Room :: binary(), People :: non_neg_integer()}]) -> row().
rooms(Rooms) ->
    {notice, ["Rooms:" | [io_lib:format(" #~ts (~b)", [Room, People]) || {Room, People} <- Rooms]]}.

%% @doc Reports the rooms that have opened or closed.
-spec room_changes(Before :: [binary()], After :: [binary()]) -> [row()].
room_changes(Before, After) ->
    [{notice, ["#", Room, " is closed."]} || Room <- Before -- After] ++
        [{notice, ["#", Room, " is open."]} || Room <- After -- Before].

%% @doc Lists people by nick.
-spec people(people()) -> [row()].
people(People) ->
    Sorted = lists:sort([{Nick, Room, Node} || {Node, #{nick := Nick, room := Room}} <- maps:to_list(People)]),
    [{notice, [Nick, " is in #", Room, " on ", atom_to_binary(Node)]} || {Nick, Room, Node} <- Sorted].

%% @doc Reports the people who came, went, or changed their nick or room.
-spec people_changes(Before :: people(), After :: people()) -> [row()].
people_changes(Before, After) ->
    Nodes = lists:usort(maps:keys(Before) ++ maps:keys(After)),
    [{notice, Text} || Node <- Nodes, Text <- describe_change(maps:get(Node, Before, none), maps:get(Node, After, none))].

%% @doc Returns the prompt.
-spec prompt(chat_people:person(), IsCut :: boolean()) -> unicode:chardata().
prompt(#{nick := Nick, room := Room}, IsCut) ->
    [Nick, " #", Room, [" (cut)" || IsCut], "> "].

%% @doc Formats a size.
-spec bytes(non_neg_integer()) -> unicode:chardata().
bytes(Bytes) when Bytes < 1024 -> io_lib:format("~b B", [Bytes]);
bytes(Bytes) when Bytes < 1048576 -> io_lib:format("~.1f KiB", [Bytes / 1024]);
bytes(Bytes) -> io_lib:format("~.1f MiB", [Bytes / 1048576]).

%% @doc Explains the error of a write or a transfer.
-spec reason(term()) -> unicode:chardata().
reason(too_large) -> ["a file may have at most ", bytes(application:get_env(chat, max_file_bytes, 0)), "."];
reason(inbox_full) -> "the inbox is full. Its owner must delete files.";
reason(busy) -> "the node is busy. Try again.";
reason(not_stored) -> "the receiver could not store it.";
reason(file_changed) -> "the file changed during the transfer. Send it again.";
reason(eacces) -> "permission denied.";
reason(enospc) -> "the disk is full.";
reason(Reason) when Reason =:= closed; Reason =:= timeout; Reason =:= fin -> "the transfer was interrupted.";
reason({reset, _Code}) -> reason(closed);
reason({connect, _}) -> "the node is unreachable.";
reason(Reason) -> barrel_p2p_text:term(Reason).

last_lines(Lines, Count) ->
    Omitted = max(0, length(Lines) - Count),
    [{notice, io_lib:format("Lines before these: ~b. /history shows all.", [Omitted])} || Omitted > 0] ++
        [format_line(Line) || Line <- lists:nthtail(Omitted, Lines)].

format_line({{Stamp, _Node}, #{nick := Nick, text := Text}}) ->
    {_Date, {Hour, Minute, Second}} = calendar:system_time_to_local_time(barrel_p2p_hlc:wall_time(Stamp), millisecond),
    {line, [io_lib:format("~2..0b:~2..0b:~2..0b", [Hour, Minute, Second]), " <", Nick, "> ", Text]}.

describe_change(none, #{nick := Nick, room := Room}) ->
    [[Nick, " is here, in #", Room, "."]];
describe_change(#{nick := Nick}, none) ->
    [[Nick, " is gone."]];
describe_change(#{nick := OldNick, room := OldRoom}, #{nick := Nick, room := Room}) ->
    [[OldNick, " is now called ", Nick, "."] || Nick =/= OldNick] ++ [[Nick, " went to #", Room, "."] || Room =/= OldRoom].
