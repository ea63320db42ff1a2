%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The checker of options, and its warning in the functions of the API.
-module(barrel_p2p_options_tests).

-include_lib("eunit/include/eunit.hrl").

-export([log/2]).

options_test_() ->
    Cases = [
        fun an_ignored_key_gives_one_warning_and_no_error/0,
        fun a_refused_key_keeps_its_error/0,
        fun the_warnings_are_limited/0
    ],
    Tests = [{spawn, {timeout, 60, fun() -> with_log(Case) end}} || Case <- Cases],
    {foreach, fun test_groups:start/0, fun test_groups:stop/1, Tests}.

an_ignored_key_gives_one_warning_and_no_error() ->
    [?assertEqual({error, not_found}, barrel_p2p:whereis_service(none, [{retry, 1}])) || _ <- [1, 2]],
    ?assertEqual({error, no_contact}, barrel_p2p:join([], #{wait => 1})),
    ?assertEqual(ok, barrel_p2p_streams:register_acceptor(<<"tag">>, self(), #{activ => once})),
    ?assertMatch({ok, _}, barrel_p2p:drain(#{timout => 1})),
    ?assertEqual([<<"retries">>, <<"await">>, <<"active">>, <<"timeout">>], suggestions()).

a_refused_key_keeps_its_error() ->
    Child = #{start => {m, f, []}},
    Calls = [
        {qorum, quorum, fun(Wrong) -> barrel_p2p:lead(name, Wrong) end},
        {persit, persist, fun(Wrong) -> barrel_p2p_map:new(map, Wrong) end},
        {evry, every, fun(Wrong) -> barrel_p2p_reminder:remind(key, 0, payload, Wrong) end},
        {concurency, concurrency, fun barrel_p2p_queue:start_link/1},
        {idel, idle, fun(Wrong) -> barrel_p2p_entity:start_link(Wrong#{name => n, module => m, store => memory}) end},
        {shutdwn, shutdown, fun(Wrong) -> barrel_p2p_singleton:start_link(maps:merge(Child#{name => n}, Wrong)) end},
        {rng, ring, fun(Wrong) -> barrel_p2p_shard_children:start_link(maps:merge(Child, Wrong)) end}
    ],
    [?assertEqual({error, {invalid_option, {Key, 1}}}, Call(#{Key => 1})) || {Key, _, Call} <- Calls],
    ?assertEqual([atom_to_binary(Nearest) || {_, Nearest, _} <- Calls], suggestions()).

the_warnings_are_limited() ->
    Options = maps:from_keys(lists:seq(1, 500), true),
    ?assertEqual(Options, barrel_p2p_options:warn_unknown({"f", [key]}, Options)),
    ?assertEqual(100, length(suggestions())).

with_log(Case) ->
    persistent_term:erase(barrel_p2p_options),
    ok = logger:add_handler(?MODULE, ?MODULE, #{config => self()}),
    ok = logger:set_module_level(barrel_p2p_log, warning),
    try
        Case()
    after
        logger:unset_module_level(barrel_p2p_log),
        logger:remove_handler(?MODULE)
    end.

log(#{msg := Message}, #{config := Test}) ->
    Test ! Message.

suggestions() ->
    receive
        {report, #{function := _, remedy := Remedy}} ->
            [lists:last(string:lexemes(Remedy, " ")) | suggestions()]
    after 0 -> []
    end.
