%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Prints the results of histories, and writes their files.
-module(history_report).

%% API
-export([kinds/1, save/3, print_history/4, print_summary/1]).

-define(DETAIL_CHARS, 600).
-define(NAMES_PER_KIND, 8).

%% @doc Returns the kinds of these findings as text, the earliest first.
-spec kinds([check_history:finding()]) -> [string()].
kinds(Findings) ->
    lists:uniq([format_kind(Kind) || {Kind, _Ms, _Details} <- Findings]).

-spec save(file:filename(), history_plan:plan(), [history_world:entry()]) -> ok.
save(Dir, Plan, Entries) ->
    ok = filelib:ensure_path(Dir),
    ok = file:write_file(filename:join(Dir, "steps.plan"), history_plan:format(Plan)),
    ok = file:write_file(filename:join(Dir, "history.txt"), lists:map(fun format_entry/1, Entries)),
    ok = file:write_file(filename:join(Dir, "history.term"), term_to_binary(Entries, [compressed])).

%% @doc Prints one line, and the first finding of each kind. Equal histories have the same digest.
-spec print_history(string(), Us :: integer(), [history_world:entry()], [check_history:finding()]) -> ok.
print_history(Name, Us, Entries, Findings) ->
    #{starts := Starts, acknowledged := Acknowledged, wakes := Wakes} = check_history:counts(Entries),
    {EndMs, _, _} = lists:last(Entries),
    Skipped = lists:sum([Seconds || {_, _, {did, skip, [Seconds]}} <- Entries]),
    <<Digest:32, _/binary>> = erlang:md5(term_to_binary(Entries, [deterministic])),
    Line = io_lib:format(
        "~ts: digest ~8.16.0b, ~b s in ~.1f s, ~b starts, ~b requests acknowledged, ~b channels woken~n",
        [Name, Digest, round(EndMs / 1000 - Skipped), Us / 1000000, Starts, Acknowledged, Wakes]
    ),
    io:put_chars([Line | lists:map(fun format_findings/1, check_history:group(1, Findings))]).

-spec print_summary([{Name :: string(), Kinds :: [string()]}]) -> ok.
print_summary(Results) ->
    Groups = check_history:group(1, lists:sort([{Kind, Name} || {Name, Kinds} <- Results, Kind <- Kinds])),
    Failed = length([Name || {Name, [_ | _]} <- Results]),
    io:put_chars(["\n" | lists:map(fun format_group/1, Groups)]),
    io:format("~b passed, ~b failed~n", [length(Results) - Failed, Failed]).

format_group({Kind, Pairs}) ->
    Names = lists:sublist([Name || {_Kind, Name} <- Pairs], ?NAMES_PER_KIND),
    io_lib:format("~4b  ~ts  ~ts~n", [length(Pairs), string:pad(Kind, 40), lists:join(" ", Names)]).

format_findings({Kind, [{_, Ms, Details} | _] = All}) ->
    Text = io_lib:format("~0tp", [Details], [{chars_limit, ?DETAIL_CHARS}]),
    io_lib:format("    ~s (~b), first at ~.3f: ~ts~n", [format_kind(Kind), length(All), Ms / 1000, Text]).

format_kind({Subject, Problem}) ->
    lists:concat([Subject, "/", Problem]).

format_entry({Ms, Host, {did, _Verb, _Numbers} = Action}) ->
    io_lib:format("~.3f ~b ~w~n", [Ms / 1000, Host, Action]);
format_entry({Ms, Host, Fact}) ->
    unicode:characters_to_binary(io_lib:format("~.3f ~b ~0tp~n", [Ms / 1000, Host, Fact])).
