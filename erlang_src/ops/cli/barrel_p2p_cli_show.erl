%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Formats command results as text or JSON. Part of the escript. Text has the syntax of the calling process,
%%% see {@link barrel_p2p_text}.
%%%
%%% In JSON, atoms and UTF-8 binaries become strings, and `undefined' becomes `null'. Terms without a JSON
%%% counterpart, such as pids and tuples, become strings in Erlang syntax.
-module(barrel_p2p_cli_show).

%% API
-export([text/2, notes/2, json/1]).
%% Building a long table in parts
-export([head/1, cells/2, aligned/1, json_rows/1]).

%%%===================================================================
%%% Text
%%%===================================================================

%% @doc Formats a result. A list of maps becomes a table, or nothing if it is empty, and a map becomes one line per key.
-spec text(barrel_p2p_admin_commands:shape() | {event, [atom()]}, term()) -> unicode:chardata().
text(term, Term) ->
    case barrel_p2p_text:syntax() of
        erlang -> barrel_p2p_text:lines(io_lib:format("~tp~n", [Term]));
        elixir -> [barrel_p2p_text:term(Term), "\n"]
    end;
text(text, Text) ->
    barrel_p2p_text:lines(Text);
text(findings, []) ->
    "nothing is wrong\n";
text(findings, Findings) ->
    format_incidents(Findings);
text({table, Key, Columns}, Map) ->
    [[[text(Columns, Rows), "\n"] || [_ | _] = Rows <- [maps:get(Key, Map)]], text([], maps:remove(Key, Map))];
text({sections, Keys, Tables}, Maps) ->
    lists:join("\n", [format_section(Keys, Tables, Map) || Map <- Maps]);
text({event, Columns}, Event) ->
    [lists:join("  ", [cell(Column, maps:get(Column, Event)) || Column <- Columns, is_map_key(Column, Event)]), "\n"];
text(Columns, Map) when is_map(Map) ->
    Keys = [Key || Key <- Columns, is_map_key(Key, Map)],
    aligned([[atom_to_list(Key), cell(maps:get(Key, Map))] || Key <- Keys ++ lists:sort(maps:keys(Map) -- Keys)]);
text(_Columns, []) ->
    [];
text(Columns, Rows) ->
    aligned(head(Columns) ++ cells(Columns, Rows)).

%% @doc Explains a table that is easy to misread. Scripts read its columns, so this goes to standard error.
-spec notes(barrel_p2p_admin_commands:shape() | {event, [atom()]}, term()) -> [string()].
notes([name, stored, failed | _], Queues) ->
    case lists:sum([Retrying + SetAside || #{retrying := Retrying, set_aside := SetAside} <- Queues]) of
        0 ->
            [];
        _ ->
            [
                "RETRYING and SET_ASIDE count the failed jobs, and barrel_p2p jobs shows their errors",
                "FAILED counts only schedules whose next function fails"
            ]
    end;
notes([node, status | _], [#{majority := #{voters := Voters, needed := Needed, spare := Spare}} | _]) ->
    Note = io_lib:format("a majority is ~b of the ~b voters; ~ts", [Needed, Voters, format_spare(Spare)]),
    [lists:flatten(Note)];
notes(_Shape, _Data) ->
    [].

format_spare(Spare) when Spare < 0 -> io_lib:format("this node lacks ~b, see barrel_p2p doctor", [-Spare]);
format_spare(Spare) -> io_lib:format("~b may still fail", [Spare]).

%% A cause has the most severe level of its consequences, as on the live page and in the alerts.
format_incidents([]) ->
    [];
format_incidents([#{what := What, remedy := Remedy} = Cause | Rest]) ->
    {Consequences, Others} = lists:splitwith(fun(Finding) -> is_map_key(caused_by, Finding) end, Rest),
    Level = barrel_p2p_finding:highest_level([Cause | Consequences]),
    [
        [atom_to_list(Level), ": ", barrel_p2p_text:line(What), "\n"],
        ["    ", barrel_p2p_text:line(Remedy), "\n"],
        lists:map(fun format_consequence/1, Consequences)
        | format_incidents(Others)
    ].

format_consequence(#{level := Level, what := What}) ->
    ["    - as a result (", atom_to_list(Level), "): ", barrel_p2p_text:line(What), "\n"].

format_section(Keys, Tables, Map) ->
    Summary = text(Keys, maps:without(proplists:get_keys(Tables), Map)),
    Texts = [text(Columns, maps:get(Key, Map, [])) || {Key, Columns} <- Tables],
    lists:join("\n", [Summary | [Text || Text <- Texts, Text =/= []]]).

%% @doc Returns the header row of a table.
-spec head([atom()]) -> [[unicode:chardata()]].
head(Columns) ->
    [[string:uppercase(atom_to_list(Column)) || Column <- Columns]].

%% @doc Returns the data rows of a table. Cells are binaries, to save memory.
-spec cells([atom()], [map()]) -> [[unicode:chardata()]].
cells(Columns, Rows) ->
    [[unicode:characters_to_binary(cell(Column, maps:get(Column, Row, undefined))) || Column <- Columns] || Row <- Rows].

%% @doc Aligns the rows and returns the lines of the table.
-spec aligned([[unicode:chardata()], ...]) -> [unicode:chardata()].
aligned([First | _] = Rows) ->
    Widths = lists:foldl(
        fun(Row, Widest) -> lists:zipwith(fun(Cell, Width) -> max(width(Cell), Width) end, Row, Widest) end,
        [0 || _ <- First],
        Rows
    ),
    [line(Row, Widths) || Row <- Rows].

line([Last], _Widths) -> [Last, "\n"];
line([Cell | Cells], [Width | Widths]) -> [Cell, lists:duplicate(Width - width(Cell) + 2, $\s) | line(Cells, Widths)].

%% Most cells are ASCII, so counting grapheme clusters is rarely needed.
width(Cell) when is_binary(Cell) ->
    case is_ascii(Cell) of
        true -> byte_size(Cell);
        false -> string:length(Cell)
    end;
width(Cell) ->
    string:length(Cell).

is_ascii(<<Char, Rest/binary>>) when Char < 128 -> is_ascii(Rest);
is_ascii(Rest) -> Rest =:= <<>>.

cell(tags, #{} = Tags) -> cell(barrel_p2p_tags:format(Tags));
cell(Column, Value) ->
    IsName = lists:member(Column, [name, group, scope, service]) andalso Value =/= undefined,
    case IsName andalso barrel_p2p_text:syntax() =:= elixir of
        true -> barrel_p2p_text:name(Value);
        false -> cell(Value)
    end.

cell(undefined) -> "-";
cell([]) -> "-";
cell(List) when length(List) >= 0 ->
    case lists:all(fun(Item) -> is_atom(Item) orelse is_binary(Item) end, List) of
        true -> lists:join(", ", [cell(Item) || Item <- List]);
        %% a service name can be any term
        false -> barrel_p2p_text:value(List)
    end;
%% Printed as on the pid's own node, because the first number is meaningful only in this VM.
cell(Pid) when is_pid(Pid) ->
    [["#PID" || barrel_p2p_text:syntax() =:= elixir], pid(Pid)];
cell(Term) ->
    barrel_p2p_text:value(Term).

%%%===================================================================
%%% JSON
%%%===================================================================

-spec json(term()) -> unicode:chardata().
json(undefined) -> "null";
json(Bool) when is_boolean(Bool) -> atom_to_list(Bool);
json(Atom) when is_atom(Atom) -> quoted(atom_to_list(Atom));
json(Integer) when is_integer(Integer) -> integer_to_list(Integer);
json(Float) when is_float(Float) -> float_to_list(Float, [short]);
json(Map) when is_map(Map) ->
    Members = [[quoted(string_of(Key)), ":", json(Value)] || {Key, Value} <- lists:sort(maps:to_list(Map))],
    ["{", lists:join(",", Members), "}"];
json(List) when length(List) >= 0 -> ["[", lists:join(",", [json(Item) || Item <- List]), "]"];
json(Term) -> quoted(string_of(Term)).

%% @doc Formats some elements of a JSON array, separated by commas and without brackets.
-spec json_rows([term()]) -> unicode:chardata().
json_rows(Rows) ->
    lists:join(",", [json(Row) || Row <- Rows]).

quoted(Text) ->
    [$", [escaped(C) || C <- unicode:characters_to_list(Text)], $"].

escaped($") -> "\\\"";
escaped($\\) -> "\\\\";
escaped(C) ->
    case barrel_p2p_text:is_printable(C) of
        true -> C;
        false -> [io_lib:format("\\u~4.16.0b", [Unit]) || <<Unit:16>> <= <<C/utf16>>]
    end.

%%%===================================================================
%%% Internal
%%%===================================================================

string_of(Atom) when is_atom(Atom) ->
    atom_to_list(Atom);
string_of(Binary) when is_binary(Binary) ->
    case unicode:characters_to_list(Binary) of
        Text when is_list(Text) -> Text;
        _ -> io_lib:format("~w", [Binary])
    end;
string_of(Pid) when is_pid(Pid) ->
    pid(Pid);
string_of(Term) ->
    io_lib:format("~0tp", [Term]).

pid(Pid) ->
    ["<0", string:find(pid_to_list(Pid), ".")].
