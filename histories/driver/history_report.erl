%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Prints the results of histories, and writes their files.
-module(history_report).

%% API
-export([kinds/1, format_kinds/1, save/3, save_probes/2, print_history/4, print_summary/2]).

-export_type([outcome/0]).

%% The kinds of findings of one history. The `excused' ones also occur on the previous release alone.
-type outcome() :: #{name := string(), expected := [string()], excused := [string()], failed := [string()]}.

-define(EXCUSED, "also on the previous release alone").
-define(DETAIL_CHARS, 600).
-define(NAMES_PER_KIND, 8).

%% @doc Returns the kinds of these findings as text, the earliest first.
-spec kinds([check_history:finding()]) -> [string()].
kinds(Findings) ->
    format_kinds([Kind || {Kind, _Ms, _Details} <- Findings]).

-spec format_kinds([check_history:kind()]) -> [string()].
format_kinds(Kinds) ->
    lists:map(fun format_kind/1, lists:uniq(Kinds)).

-spec save(file:filename(), history_plan:plan(), [history_world:entry()]) -> ok.
save(Dir, Plan, Entries) ->
    ok = filelib:ensure_path(Dir),
    ok = file:write_file(filename:join(Dir, "steps.plan"), history_plan:format(Plan)),
    ok = file:write_file(filename:join(Dir, "history.txt"), lists:map(fun format_entry/1, Entries)),
    ok = file:write_file(filename:join(Dir, "history.term"), term_to_binary(Entries, [compressed])).

-spec save_probes(file:filename(), [history_probes:probe()]) -> ok.
save_probes(Dir, Probes) ->
    ok = filelib:ensure_path(Dir),
    Row = fun(Kind, Count, Histories) -> io_lib:format("~-48s ~9w ~9w~n", [Kind, Count, Histories]) end,
    Rows = [Row(format_kind(Kind), Count, Histories) || {Kind, Count, Histories} <- Probes],
    ok = file:write_file(filename:join(Dir, "probes.txt"), [Row("probe", count, histories) | Rows]).

%% @doc Prints one line, and the first finding of each kind. Equal histories have the same digest.
-spec print_history(outcome(), Us :: integer(), [history_world:entry()], [check_history:finding()]) -> ok.
print_history(#{name := Name} = Outcome, Us, Entries, Findings) ->
    {EndMs, _, _} = lists:last(Entries),
    Skipped = lists:sum([Seconds || {_, _, {did, skip, [Seconds]}} <- Entries]),
    Starts = length([Node || {_, _, {started, Node, _}} <- Entries]),
    Requests = length([Id || {_, _, {request, Id, _}} <- Entries]),
    <<Digest:32, _/binary>> = erlang:md5(term_to_binary(Entries, [deterministic])),
    Line = io_lib:format(
        "~ts: digest ~8.16.0b, ~b s in ~.1f s, ~b starts, ~b requests~n",
        [Name, Digest, round(EndMs / 1000 - Skipped), Us / 1000000, Starts, Requests]
    ),
    io:put_chars([Line | [format_findings(Group, Outcome) || Group <- check_history:group(1, Findings)]]).

%% @doc Each probe that no seed has reached counts as a failure.
-spec print_summary([outcome()], Unreached :: [check_history:kind()]) -> ok.
print_summary(Outcomes, Unreached) ->
    Excused =
        case format_table(excused, Outcomes) of
            [] -> [];
            Rows -> ["\n" ?EXCUSED ":\n", Rows]
        end,
    Failed = length([Name || #{name := Name, failed := [_ | _]} <- Outcomes]),
    Probes = [["no seed has reached the probe ", Kind, "\n"] || Kind <- format_kinds(Unreached)],
    io:put_chars([Excused, "\n", format_table(failed, Outcomes), Probes]),
    io:format("~b passed, ~b failed~n", [length(Outcomes) - Failed, Failed + length(Unreached)]).

format_table(Key, Outcomes) ->
    Pairs = [{Kind, Name} || #{name := Name, Key := Kinds} <- Outcomes, Kind <- Kinds],
    lists:map(fun format_group/1, check_history:group(1, lists:sort(Pairs))).

format_group({Kind, Pairs}) ->
    Names = lists:sublist([Name || {_Kind, Name} <- Pairs], ?NAMES_PER_KIND),
    io_lib:format("~4b  ~ts  ~ts~n", [length(Pairs), string:pad(Kind, 40), lists:join(" ", Names)]).

format_findings({Kind, [{_, Ms, Details} | _] = All}, #{expected := Expected, excused := Excused}) ->
    Text = io_lib:format("~0tp", [Details], [{chars_limit, ?DETAIL_CHARS}]),
    Mark =
        case {lists:member(format_kind(Kind), Expected), lists:member(format_kind(Kind), Excused)} of
            {true, _} -> "expected: ";
            {false, true} -> ?EXCUSED ": ";
            {false, false} -> ""
        end,
    Arguments = [Mark, format_kind(Kind), length(All), Ms / 1000, Text],
    io_lib:format("    ~s~s (~b), first at ~.3f: ~ts~n", Arguments).

format_kind({Subject, Problem}) ->
    lists:concat([Subject, "/", Problem]).

format_entry({Ms, Host, {did, _Verb, _Numbers} = Action}) ->
    io_lib:format("~.3f ~b ~w~n", [Ms / 1000, Host, Action]);
format_entry({Ms, Host, {served, _Id, _Ids} = Serving}) ->
    io_lib:format("~.3f ~b ~w~n", [Ms / 1000, Host, Serving]);
format_entry({Ms, Host, Fact}) ->
    unicode:characters_to_binary(io_lib:format("~.3f ~b ~0tp~n", [Ms / 1000, Host, Fact])).
