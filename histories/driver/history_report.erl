%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Prints the results of histories, and writes their files.
-module(history_report).

%% API
-export([kinds/1, format_kinds/1, save/3, save_probes/2, print_history/4, print_summary/2]).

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
-spec print_history(string(), Us :: integer(), [history_world:entry()], {Findings, Expected}) -> ok when
    Findings :: [check_history:finding()], Expected :: [string()].
print_history(Name, Us, Entries, {Findings, Expected}) ->
    {EndMs, _, _} = lists:last(Entries),
    Skipped = lists:sum([Seconds || {_, _, {did, skip, [Seconds]}} <- Entries]),
    Starts = length([Node || {_, _, {started, Node, _}} <- Entries]),
    Requests = length([Id || {_, _, {request, Id, _}} <- Entries]),
    <<Digest:32, _/binary>> = erlang:md5(term_to_binary(Entries, [deterministic])),
    Line = io_lib:format(
        "~ts: digest ~8.16.0b, ~b s in ~.1f s, ~b starts, ~b requests~n",
        [Name, Digest, round(EndMs / 1000 - Skipped), Us / 1000000, Starts, Requests]
    ),
    io:put_chars([Line | [format_findings(Group, Expected) || Group <- check_history:group(1, Findings)]]).

%% @doc Each probe that no seed has reached counts as a failure.
-spec print_summary([{Name :: string(), Kinds :: [string()]}], Unreached :: [check_history:kind()]) -> ok.
print_summary(Results, Unreached) ->
    Groups = check_history:group(1, lists:sort([{Kind, Name} || {Name, Kinds} <- Results, Kind <- Kinds])),
    Failed = length([Name || {Name, [_ | _]} <- Results]),
    Probes = [["no seed has reached the probe ", Kind, "\n"] || Kind <- format_kinds(Unreached)],
    io:put_chars(["\n", lists:map(fun format_group/1, Groups), Probes]),
    io:format("~b passed, ~b failed~n", [length(Results) - Failed, Failed + length(Unreached)]).

format_group({Kind, Pairs}) ->
    Names = lists:sublist([Name || {_Kind, Name} <- Pairs], ?NAMES_PER_KIND),
    io_lib:format("~4b  ~ts  ~ts~n", [length(Pairs), string:pad(Kind, 40), lists:join(" ", Names)]).

format_findings({Kind, [{_, Ms, Details} | _] = All}, Expected) ->
    Text = io_lib:format("~0tp", [Details], [{chars_limit, ?DETAIL_CHARS}]),
    Mark =
        case lists:member(format_kind(Kind), Expected) of
            true -> "expected: ";
            false -> ""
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
