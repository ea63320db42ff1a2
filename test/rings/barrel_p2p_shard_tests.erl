%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Placement on a single node. The tests supply the entries of other nodes.
-module(barrel_p2p_shard_tests).

-include_lib("eunit/include/eunit.hrl").

-export([start_child/1]).

-import(test_groups, [report/1, await/1]).

-define(SPACE, barrel_p2p_entries:space(placement, <<>>)).
-define(ALL, lists:seq(0, 63)).

shard_test_() ->
    Cases = [
        fun only_the_share_of_a_node_moves/0,
        fun a_partition_is_acquired_when_it_is_free_or_at_the_time_limit/0,
        fun a_draining_node_owns_partitions_only_if_all_drain/0,
        fun malformed_entries_are_ignored_and_other_sizes_reported/0,
        fun children_end_with_placement/0,
        fun bad_options_of_children_are_refused/0
    ],
    {foreach, fun test_groups:start/0, fun test_groups:stop/1, [{spawn, {timeout, 60, Case}} || Case <- Cases]}.

without_the_application_no_key_has_an_owner_test() ->
    ?assertEqual({undefined, [], false}, {barrel_p2p:place(key), barrel_p2p:owners(key, 2), barrel_p2p:is_owner(key)}),
    ?assertEqual(erlang:phash2(key, 64), barrel_p2p:partition(key)),
    ?assertEqual({error, not_started}, barrel_p2p_shard_children:start_link(#{start => {m, f, []}})).

only_the_share_of_a_node_moves() ->
    subscribe(),
    publish(#{}),
    expect(released, share()),
    _ = [
        begin
            IsOwn = not lists:member(barrel_p2p:partition(Key), share()),
            [Owner | _] = Ranked = maps:get(IsOwn, #{true => [node(), b@h], false => [b@h, node()]}),
            ?assertEqual({Owner, IsOwn}, {barrel_p2p:place(Key), barrel_p2p:is_owner(Key)}),
            ?assertEqual([[], [Owner], Ranked], [barrel_p2p:owners(Key, N) || N <- [0, 1, 5]])
        end
     || Key <- lists:seq(1, 200)
    ],
    report([test_groups:entry_down(?SPACE, b@h, 0)]),
    expect(acquired, share()).

a_partition_is_acquired_when_it_is_free_or_at_the_time_limit() ->
    subscribe(),
    publish(#{}),
    expect(released, share()),
    [Kept | Freed] = share(),
    publish(#{status => draining, held => [Kept]}),
    expect(acquired, Freed ++ [Kept]),
    ?assertMatch(#{forced_partitions := 1}, barrel_p2p_coordination:counts()).

a_draining_node_owns_partitions_only_if_all_drain() ->
    subscribe(),
    publish(#{}),
    expect(released, share()),
    {ok, _} = barrel_p2p:drain(),
    expect(released, ?ALL -- share()),
    publish(#{status => draining}),
    expect(acquired, ?ALL -- share()),
    ok = barrel_p2p:undrain(),
    expect(acquired, share()).

malformed_entries_are_ignored_and_other_sizes_reported() ->
    Values = [<<"text">>, term_to_binary(1), term_to_binary(#{ring_size => 64, status => active, held => [1 | 2]})],
    report([test_groups:entry_up(?SPACE, c@h, 0, Value) || Value <- Values]),
    publish(#{ring_size => 8, status => unknown, held => [x]}),
    Expected = #{nodes => [node()], participants => [node(), b@h], other_sizes => [{b@h, 8}], held => ?ALL},
    await(fun() -> barrel_p2p_shard:info() =:= Expected end).

children_end_with_placement() ->
    process_flag(trap_exit, true),
    {ok, Pid} = barrel_p2p_shard_children:start_link([{start, {?MODULE, start_child, []}}, {on_failure, exit}]),
    {Partitions, Children} = lists:unzip(test_groups:await_children(Pid, length(?ALL))),
    ?assertEqual(?ALL, Partitions),
    test_groups:kill(whereis(barrel_p2p_ring_default)),
    ?assertEqual({shutdown, {placement_ended, killed}}, receive {'EXIT', Pid, Reason} -> Reason end),
    ?assertEqual([], lists:filter(fun is_process_alive/1, Children)).

start_child(_Partition) ->
    gen_event:start_link().

bad_options_of_children_are_refused() ->
    ?assertEqual({error, {missing_option, start}}, barrel_p2p_shard_children:start_link(#{})),
    ?assertEqual({error, {invalid_option, {name, x}}}, barrel_p2p_shard_children:start_link(#{start => {m, f, []}, name => x})).

subscribe() ->
    ok = barrel_p2p:subscribe_shard(),
    ok = barrel_p2p:subscribe_shard(),
    expect(acquired, ?ALL).

publish(Changes) ->
    report([test_groups:entry_up(?SPACE, b@h, 0, term_to_binary(maps:merge(#{ring_size => 64, status => active, held => [], since => 0}, Changes)))]).

%% The partitions of b@h beside this node.
share() ->
    [Partition || Partition <- ?ALL, erlang:phash2({b@h, Partition}) > erlang:phash2({node(), Partition})].

expect(Change, Partitions) ->
    Events = [receive {barrel_p2p_shard, Event} -> Event after 30000 -> error(no_event) end || _ <- Partitions],
    ?assertEqual([{Change, Partition} || Partition <- Partitions], Events).
