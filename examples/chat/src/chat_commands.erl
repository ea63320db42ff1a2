%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Executes what the user types. Runs in the session.
-module(chat_commands).

%% API
-export([run/1]).

-define(HELP, [
    "/nick NAME     change your name",
    "/who           list the people",
    "/room [NAME]   list the rooms and show this one, or enter another",
    "/knock ROOM    call the people of another room",
    "/history [N]   show all lines of this room, or the last N",
    "/send FILE     send a file to the people in this room",
    "/kill          kill this node with SIGKILL",
    "/cut [NICK...] cut the network; the named people stay on your side",
    "/heal          end the cut",
    "/quit          stop this node (also Ctrl-C or Ctrl-D)",
    "//TEXT         say a line that begins with /"
]).

%% @doc Executes a command, or adds a line to the room. Returns the answer for the window.
-spec run(Input :: binary()) -> [chat_view:row()].
run(<<>>) ->
    [];
run(<<"//", Text/binary>>) ->
    add_line(<<"/", Text/binary>>);
run(<<"/", Command/binary>> = Input) ->
    [Name | Rest] = string:split(Command, " "),
    [{input, Input} | run(Name, string:trim(iolist_to_binary(Rest)))];
run(Text) ->
    add_line(Text).

run(<<"help">>, _) ->
    [{notice, Line} || Line <- ?HELP];
run(<<"nick">>, Nick) ->
    case find_nodes(Nick) of
        [] -> update_me(#{nick => Nick});
        _ -> [{notice, [Nick, " is taken. Choose another name."]}]
    end;
run(<<"who">>, _) ->
    chat_view:people((chat_people:others())#{node() => chat_people:me()});
run(<<"room">>, <<>>) ->
    Rooms = lists:usort(chat_rooms:list() ++ chat_lines:rooms()),
    Counted = [{Room, length(chat_rooms:sessions(Room))} || Room <- Rooms],
    [chat_view:rooms(Counted) | chat_view:room(my_room(), chat_lines:list(my_room()))];
run(<<"room">>, Room) ->
    update_me(#{room => string:trim(Room, leading, "#")});
run(<<"knock">>, <<>>) ->
    [{notice, "Name a room, as in /knock lobby."}];
run(<<"knock">>, Room) ->
    knock(string:trim(Room, leading, "#"));
run(<<"history">>, Argument) ->
    Lines = chat_lines:list(my_room()),
    case string:to_integer(Argument) of
        _ when Argument =:= <<>> -> chat_view:room(my_room(), Lines, length(Lines));
        {Count, <<>>} when Count > 0 -> chat_view:room(my_room(), Lines, Count);
        _ -> [{notice, "Give a number of lines, as in /history 50."}]
    end;
run(<<"send">>, <<>>) ->
    [{notice, "Name a file, as in /send README.md."}];
run(<<"send">>, Name) ->
    send_file(resolve_path(Name));
run(<<"kill">>, _) ->
    ok = chat_faults:kill(),
    [];
run(<<"cut">>, Argument) ->
    #{nick := Me} = chat_people:me(),
    Nicks = string:lexemes(Argument, " "),
    case [Nick || Nick <- Nicks, Nick =/= Me, find_nodes(Nick) =:= []] of
        [] -> report_failed(chat_faults:cut(lists:flatmap(fun find_nodes/1, Nicks)));
        [Unknown | _] -> [{notice, [Unknown, " is not here. /who lists the people."]}]
    end;
run(<<"heal">>, _) ->
    case chat_faults:is_cut() of
        true -> report_failed(chat_faults:heal());
        false -> [{notice, "This node has no cut. Use a window whose prompt says (cut)."}]
    end;
run(<<"quit">>, _) ->
    ok = init:stop(),
    [];
run(Unknown, _) ->
    [{notice, ["There is no command /", Unknown, ". /help lists the commands."]}].

add_line(Text) ->
    #{room := Room, nick := Nick} = chat_people:me(),
    report_write(chat_lines:add(Room, Nick, Text)).

knock(Room) ->
    case chat_rooms:sessions(Room) -- [self()] of
        [] ->
            [{notice, ["No other person is in #", Room, ". /room lists the rooms."]}];
        Sessions ->
            #{nick := Nick, room := From} = chat_people:me(),
            Text = [Nick, " knocks, from #", From, "."],
            lists:foreach(fun(Session) -> chat_session:notify(Session, Text) end, Sessions),
            [{notice, ["You knock at #", Room, "."]}]
    end.

update_me(Changes) ->
    case chat_people:update(Changes) of
        {error, invalid_value} -> [{notice, "A name has 1 to 20 letters, digits, - or _."}];
        Result -> report_write(Result)
    end.

report_write(ok) -> [];
report_write({error, {disk, Text}}) -> [{notice, ["Sent, but not yet saved on this node: ", Text]}];
report_write({error, Reason}) -> [{notice, ["Not sent: ", chat_view:reason(Reason)]}].

report_failed(Nodes) ->
    [{notice, [atom_to_binary(Node), " did not answer. Try again."]} || Node <- Nodes].

send_file(Path) ->
    Room = my_room(),
    Receivers = [{Node, Nick} || {Node, #{nick := Nick, room := In}} <- maps:to_list(chat_people:others()), In =:= Room],
    case filelib:is_regular(Path) of
        false ->
            [{notice, [Path, " is not a file."]}];
        true when Receivers =:= [] ->
            [{notice, "You are alone in this room. /who shows where the others are."}];
        true ->
            _ = [proc_lib:spawn(fun() -> send_file(Path, Node, Nick) end) || {Node, Nick} <- Receivers],
            [{notice, ["Sending ", filename:basename(Path), " (", chat_view:bytes(filelib:file_size(Path)), ")."]}]
    end.

send_file(Path, Node, Nick) ->
    Name = filename:basename(Path),
    case chat_transfer:send(Node, Path) of
        ok -> chat_session:notify([Nick, " has received ", Name, "."]);
        {error, Reason} -> chat_session:notify([Nick, " did not receive ", Name, ": ", chat_view:reason(Reason)])
    end.

%% A release runs in its own directory, so run-demo.sh passes the user's directory in CHAT_CWD.
resolve_path(<<"~/", Name/binary>>) -> filename:join(os:getenv("HOME", "/"), Name);
resolve_path(Name) -> filename:absname(Name, os:getenv("CHAT_CWD", ".")).

%% The two sides of a cut can give one nick to two people.
find_nodes(Nick) ->
    [Node || {Node, #{nick := Other}} <- maps:to_list(chat_people:others()), Other =:= Nick].

my_room() ->
    maps:get(room, chat_people:me()).
