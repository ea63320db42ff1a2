%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Extreme arguments of the API, on a node without an endpoint.
-module(barrel_p2p_arguments_tests).

-include_lib("eunit/include/eunit.hrl").
-include("barrel_p2p.hrl").

arguments_test_() ->
    Tests = [
        fun an_invalid_timeout_does_not_begin_a_drain/0,
        fun an_invalid_argument_does_not_begin_a_join/0,
        fun keyword_lists_stand_for_maps/0,
        fun a_list_that_is_no_keyword_list_is_refused/0,
        fun a_contact_may_be_a_text/0,
        fun keys_and_names_may_nest_128_maps/0,
        fun a_stored_deeper_key_is_read_and_removed/0,
        fun a_read_names_the_limit_that_its_key_exceeds/0,
        fun no_read_encodes_a_key_that_is_too_deep/0,
        fun the_start_of_a_via_name_fails_with_the_limit/0,
        fun similar_names_have_distinct_series/0
    ],
    {foreach, fun test_groups:start/0, fun test_groups:stop/1, [{timeout, 60, {spawn, Test}} || Test <- Tests]}.

an_invalid_timeout_does_not_begin_a_drain() ->
    [
        begin
            ?assertEqual({error, {invalid_option, {timeout, Timeout}}}, barrel_p2p:drain(#{timeout => Timeout})),
            ?assertNot(barrel_p2p_lifecycle:is_draining())
        end
     || Timeout <- [1 bsl 63, 1 bsl 32, -1, 1.5, never]
    ],
    ?assertMatch({ok, _}, barrel_p2p:drain(#{timeout => (1 bsl 32) - 1})).

%% A join that had begun would return `not_distributed'.
an_invalid_argument_does_not_begin_a_join() ->
    [?assertEqual({error, {invalid_option, {await, Ms}}}, barrel_p2p:join(a@host, #{await => Ms})) || Ms <- [1 bsl 63, 1.5, never]],
    Trace = try barrel_p2p:join([a@host, 7], #{}) catch error:badarg:Stack -> Stack end,
    ?assertMatch([{barrel_p2p, join, [[a@host, 7], _], _} | _], Trace).

keyword_lists_stand_for_maps() ->
    {ok, _} = barrel_p2p:new_map(m, [{validator, fun is_atom/1}, {validator, fun is_integer/1}]),
    ?assertEqual([ok, {error, invalid_value}], [barrel_p2p:map_put(m, key, Value) || Value <- [first, 2]]),
    ok = barrel_p2p:register_service(s, [{zone, 1}]),
    ?assertMatch({ok, [#service_entry{meta = #{zone := 1}}]}, barrel_p2p:lookup(s)),
    ok = barrel_p2p:update_service(s, [{zone, 2}]),
    ?assertMatch({ok, [#service_entry{meta = #{zone := 2}}]}, barrel_p2p:lookup(s)),
    ?assertEqual({ok, self()}, barrel_p2p:whereis_service(s, [{retries, 1}])),
    ok = barrel_p2p:set_member_tags([{zone, "a"}]),
    ?assertEqual([[node()], []], [barrel_p2p:members([{tags, [{zone, Zone}]}]) || Zone <- ["a", "b"]]),
    ?assertMatch({ok, _}, barrel_p2p:lead(name, [{priority, 1}])),
    ok = barrel_p2p:remind_after(key, 600000, payload, [{queue, q}]),
    ?assertMatch({ok, #{payload := payload}}, barrel_p2p_reminder:get(q, key)),
    ?assertEqual(ok, barrel_p2p:subscribe_reminders(self(), [{queue, q}])),
    ?assertEqual({error, not_started}, barrel_p2p_pg:publish(scope, group, news, [{via, tree}])),
    ?assertEqual({error, not_connected}, barrel_p2p:migrate_peer(a@host, [{timeout, 1}])),
    ?assertEqual(ok, barrel_p2p_streams:register_acceptor(<<"tag">>, self(), [{active, once}])),
    ?assertEqual({error, bad_tag}, barrel_p2p_streams:open(<<>>, a@host, [{timeout, 1}])),
    ?assertEqual({error, {invalid_option, {await, never}}}, barrel_p2p:join(a@host, [{await, never}])),
    ?assertEqual({error, {invalid_option, {timeout, never}}}, barrel_p2p:drain([{timeout, never}])),
    ?assertError(badarg, barrel_p2p_rotate:rotate_identity([{dir, "x"}])),
    ?assertMatch({ok, _, []}, barrel_p2p_config:validate([{replicated_maps, [{m, [{persist, true}]}]}, {member_tags, [{zone, "a"}]}])).

a_list_that_is_no_keyword_list_is_refused() ->
    ?assertEqual({error, {invalid_option, [persist]}}, barrel_p2p:new_map(m, [persist])),
    ?assertError(badarg, barrel_p2p:members([tags])),
    ?assertError(badarg, barrel_p2p:join(a@host, [await])),
    ?assertError(badarg, barrel_p2p_streams:open(<<"tag">>, a@host, [active])).

%% A valid contact gets as far as `not_distributed'.
a_contact_may_be_a_text() ->
    Joins = [fun barrel_p2p:join/1 | [fun(Contact) -> barrel_p2p:join(Contact, Options) end || Options <- [[], [{await, 1000}]]]],
    [?assertEqual({error, not_distributed}, Join(Contact)) || Join <- Joins, Contact <- ["a@host", <<"a@host">>, {<<"a@host">>, {"host", 9100}}]],
    [?assertError(badarg, Join(Contact)) || Join <- Joins, Contact <- ["host", <<>>, <<255>>, <<"a@host,b@host">>, <<"dns:host">>]],
    ?assertEqual({error, not_distributed}, barrel_p2p:join(["a@host", <<"b@host">>, c@host], [])).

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

a_stored_deeper_key_is_read_and_removed() ->
    {ok, Server} = barrel_p2p:new_map(m),
    Key = nest(200, fun(Inner) -> #{Inner => 1} end),
    ok = gen_server:call(Server, {put, barrel_p2p_canonical:encode(Key), barrel_p2p_term:encode(old)}),
    ?assertEqual({ok, old}, barrel_p2p:map_get(m, Key)),
    ?assertEqual(ok, barrel_p2p:map_remove(m, Key)),
    ?assertEqual([], barrel_p2p:map_keys(m)).

a_read_names_the_limit_that_its_key_exceeds() ->
    {ok, _} = barrel_p2p:new_map(m),
    Reads = [
        fun barrel_p2p:lookup/1,
        fun barrel_p2p:lookup_local/1,
        fun barrel_p2p:whereis_service/1,
        fun(Key) -> barrel_p2p:whereis_service(Key, #{retries => 1000}) end,
        fun(Key) -> barrel_p2p:map_get(m, Key) end,
        fun(Key) -> barrel_p2p:map_remove(m, Key) end,
        fun barrel_p2p:leader/1
    ],
    [?assertEqual({error, Limit}, Read(Key)) || {Limit, Key} <- refused_keys(), Read <- Reads],
    Deep = nest(129, fun(Inner) -> #{Inner => 1} end),
    ?assertEqual({error, too_deep}, barrel_p2p_reminder:get(Deep)),
    ?assertExit({too_deep, _}, barrel_p2p_entity:call(carts, Deep, items)),
    ?assertExit({too_deep, _}, barrel_p2p_entity:whereis(carts, Deep)),
    Largest = <<0:(61440 - 6)/unit:8>>,
    ?assertEqual({error, not_found}, barrel_p2p:lookup(Largest)),
    ?assertEqual(not_found, barrel_p2p:map_get(m, Largest)).

no_read_encodes_a_key_that_is_too_deep() ->
    {ok, _} = barrel_p2p:new_map(m),
    {ok, _} = barrel_p2p_pg:start_link(),
    Reads = [
        fun barrel_p2p:lookup/1,
        fun barrel_p2p:whereis_service/1,
        fun barrel_p2p:whereis_name/1,
        fun barrel_p2p:unregister_service/1,
        fun(Key) -> barrel_p2p:subscribe_services(self(), {name, Key}) end,
        fun(Key) -> barrel_p2p:map_get(m, Key) end,
        fun barrel_p2p_pg:get_members/1,
        fun barrel_p2p:is_leader/1,
        fun barrel_p2p_reminder:get/1,
        fun barrel_p2p_reminder:cancel/1,
        fun(Key) -> barrel_p2p_reminder:ack(Key, 1) end,
        fun(Key) -> catch barrel_p2p_entity:whereis(carts, Key) end
    ],
    Key = nest(5000, fun(Inner) -> #{k => Inner} end),
    Encoders = [{barrel_p2p_term, encode, 1}],
    [?assertMatch({_, []}, test_calls:during(fun() -> Read(Key) end, Encoders)) || Read <- Reads],
    gen_server:stop(barrel_p2p_pg_scope:name(pg)).

the_start_of_a_via_name_fails_with_the_limit() ->
    [?assertEqual({error, Limit}, gen_event:start({via, barrel_p2p, Key})) || {Limit, Key} <- refused_keys()].

refused_keys() ->
    [
        {too_large, <<0:70000/unit:8>>},
        {too_large, nest(30000, fun(Inner) -> #{k => Inner} end)},
        {too_deep, nest(129, fun(Inner) -> #{Inner => -0.0} end)},
        {too_deep, nest(2000, fun(Inner) -> #{k => Inner} end)}
    ].

similar_names_have_distinct_series() ->
    Names = ['a\e', 'a\\e', 'a\\\e', 'a\\\\e', 'a\n', 'a\\n', 'a\x{1}', 'a\\x{1}'],
    [{{ok, _}, {ok, _}} = {barrel_p2p:new_map(Name), barrel_p2p_pg:start(Name)} || Name <- Names],
    Lines = binary:split(iolist_to_binary(barrel_p2p_metrics:text()), <<"\n">>, [global, trim]),
    Series = [hd(string:split(Line, " ", trailing)) || <<First, _/binary>> = Line <- Lines, First =/= $#],
    ?assertEqual([], Series -- lists:usort(Series)),
    ?assertEqual(length(Names), length([Name || <<"barrel_p2p_map_entries{map=\"a", Name/binary>> <- Series])).

nest(Depth, Wrap) ->
    lists:foldl(fun(_, Inner) -> Wrap(Inner) end, leaf, lists:seq(1, Depth)).
