%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Extreme arguments of the API, on a node without an endpoint.
-module(barrel_p2p_arguments_tests).

-include_lib("eunit/include/eunit.hrl").

arguments_test_() ->
    Tests = [
        fun an_invalid_timeout_does_not_begin_a_drain/0,
        fun an_invalid_argument_does_not_begin_a_join/0,
        fun keys_and_names_may_nest_128_maps/0,
        fun a_deeper_key_of_an_older_node_is_read_and_removed/0,
        fun similar_names_have_distinct_series/0
    ],
    {foreach, fun test_groups:start/0, fun test_groups:stop/1, [{timeout, 60, {spawn, Test}} || Test <- Tests]}.

an_invalid_timeout_does_not_begin_a_drain() ->
    [
        begin
            ?assertEqual({error, {invalid_option, {timeout, Timeout}}}, barrel_p2p:drain(#{timeout => Timeout})),
            ?assertNot(barrel_p2p_drain_flag:is_set())
        end
     || Timeout <- [1 bsl 63, 1 bsl 32, -1, 1.5, never]
    ],
    ?assertMatch({ok, _}, barrel_p2p:drain(#{timeout => (1 bsl 32) - 1})).

%% A join that had begun would return `not_distributed'.
an_invalid_argument_does_not_begin_a_join() ->
    [?assertEqual({error, {invalid_option, {await, Ms}}}, barrel_p2p:join(a@host, #{await => Ms})) || Ms <- [1 bsl 63, 1.5, never]],
    {'EXIT', {badarg, [{barrel_p2p, join, [[a@host, 7], _], _} | _]}} = catch barrel_p2p:join([a@host, 7], #{}).

keys_and_names_may_nest_128_maps() ->
    {ok, _} = barrel_p2p:new_map(m),
    Writes = [
        fun(Key) -> barrel_p2p:map_put(m, Key, 1) end,
        fun(Key) -> barrel_p2p:map_remove(m, Key) end,
        fun(Key) -> barrel_p2p:register_service(Key) end,
        fun(Key) -> barrel_p2p:remind_after(Key, 600000, payload) end,
        fun(Key) ->
            case barrel_p2p:lead(Key) of
                {ok, _} -> ok;
                Error -> Error
            end
        end
    ],
    Wraps = [fun(Inner) -> #{Inner => 1} end, fun(Inner) -> [{#{a => Inner}}] end],
    [?assertEqual(ok, Write(nest(128, Wrap))) || Wrap <- Wraps, Write <- Writes],
    [?assertEqual({error, too_deep}, Write(nest(Depth, Wrap))) || Depth <- [129, 2000], Wrap <- Wraps, Write <- Writes],
    ?assertEqual({error, too_deep}, barrel_p2p:map_put(m, nest(129, fun(Inner) -> fun() -> Inner end end), 1)),
    ?assertEqual(ok, barrel_p2p:map_put(m, nest(2000, fun(Inner) -> {1, [Inner]} end), nest(2000, hd(Wraps)))).

a_deeper_key_of_an_older_node_is_read_and_removed() ->
    {ok, Server} = barrel_p2p:new_map(m),
    Key = nest(200, fun(Inner) -> #{Inner => 1} end),
    ok = gen_server:call(Server, {put, barrel_p2p_canonical:encode(Key), barrel_p2p_term:encode(old)}),
    ?assertEqual({ok, old}, barrel_p2p:map_get(m, Key)),
    ?assertEqual(ok, barrel_p2p:map_remove(m, Key)),
    ?assertEqual([], barrel_p2p:map_keys(m)).

similar_names_have_distinct_series() ->
    Names = ['a\e', 'a\\e', 'a\\\e', 'a\\\\e', 'a\n', 'a\\n', 'a\x{1}', 'a\\x{1}'],
    [{{ok, _}, {ok, _}} = {barrel_p2p:new_map(Name), barrel_p2p_pg:start(Name)} || Name <- Names],
    Lines = binary:split(iolist_to_binary(barrel_p2p_metrics:text()), <<"\n">>, [global, trim]),
    Series = [hd(string:split(Line, " ", trailing)) || <<First, _/binary>> = Line <- Lines, First =/= $#],
    ?assertEqual([], Series -- lists:usort(Series)),
    ?assertEqual(length(Names), length([Name || <<"barrel_p2p_map_entries{map=\"a", Name/binary>> <- Series])).

nest(Depth, Wrap) ->
    lists:foldl(fun(_, Inner) -> Wrap(Inner) end, leaf, lists:seq(1, Depth)).
