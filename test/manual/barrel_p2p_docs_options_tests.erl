%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% The page of options has exactly the keys of the types.
-module(barrel_p2p_docs_options_tests).

-include_lib("eunit/include/eunit.hrl").

each_option_has_a_row_test_() ->
    [
        {Section, ?_assertEqual(keys(Source, Type), rows(Section))}
     || {Section, Source, Type} <- [
            {"Entities", "entities/barrel_p2p_entity.erl", "options"},
            {"Workers", "jobs/barrel_p2p_queue.erl", "options"},
            {"Jobs", "jobs/barrel_p2p_queue.erl", "job_options"},
            {"Schedules", "jobs/barrel_p2p_queue.erl", "cron_entry"},
            {"Test clusters", "testing/barrel_p2p_test_cluster.erl", "options"}
        ]
    ].

keys(Source, Type) ->
    find("erlang_src/" ++ Source, ["^-type ", Type, "\\(\\).*?^}"], "^    (\\w+) ").

rows(Section) ->
    find("docs/reference/options.md", ["^## ", Section, "$.*?(^## |\\z)"], "^\\| `(\\w+)` ").

find(File, PartPattern, NamePattern) ->
    {ok, Text} = file:read_file(filename:join(test_os:source_root(), File)),
    {match, [Part]} = re:run(Text, PartPattern, [multiline, dotall, {capture, first, binary}]),
    {match, Names} = re:run(Part, NamePattern, [multiline, global, {capture, [1], binary}]),
    lists:sort(Names).
