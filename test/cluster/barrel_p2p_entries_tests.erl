%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Internal entries on a single node, with the real native library. The tests supply the events of other nodes.
-module(barrel_p2p_entries_tests).

-include_lib("eunit/include/eunit.hrl").

-import(test_groups, [entry_up/4, entry_down/3, report/1, await/1]).

-define(SPACE, barrel_p2p_entries:space(groups, <<"test">>)).
-define(WAIT_MS, 30000).
%% This many entries of ?LARGE fill the 32 MiB of the smallest registry.
-define(LARGE, binary:copy(<<1>>, 60000)).
-define(FILLING, 558).

entries_test_() ->
    Cases = [
        fun an_owner_gets_a_snapshot_and_then_the_changes_of_its_space/0,
        fun a_reset_removes_only_entries_that_are_not_reported_again/0,
        fun only_the_origin_of_an_entry_removes_it/0,
        fun malformed_keys_and_broadcasts_are_ignored/0,
        fun a_slow_owner_gets_a_snapshot_instead_of_a_long_queue/0,
        fun own_entries_are_not_services/0,
        fun a_put_that_does_not_fit_leaves_no_entry/0,
        fun the_entries_of_an_owner_are_removed_when_it_exits/0,
        fun a_new_gossip_node_gets_all_entries/0,
        fun entries_without_room_are_published_when_there_is_room/0
    ],
    {foreach, fun test_groups:start/0, fun test_groups:stop/1, [{spawn, {timeout, 60, Case}} || Case <- Cases]}.

%% A mock takes the place of the gossip process.
a_batch_is_repeated_while_the_gossip_node_is_busy_test_() ->
    {spawn, {timeout, 60, fun() ->
        Replies = [{error, busy}, {applied, [1], false, false}],
        Mock = spawn(fun() ->
            _ = [receive {'$gen_call', From, {write, _}} -> gen_server:reply(From, Reply) end || Reply <- Replies],
            timer:sleep(infinity)
        end),
        true = register(barrel_p2p_gossip, Mock),
        Handle = fun(_Expected, Writer) -> receive Message -> barrel_p2p_entries_writer:handle_info(Message, Writer) end end,
        Sent = barrel_p2p_entries_writer:put(?SPACE, [{1, value}], {self(), tag}, new_writer()),
        Refused = lists:foldl(Handle, Sent, [busy, end_of_pause, refused]),
        ok = test_groups:kill(Mock),
        ?assertEqual({error, full}, receive {barrel_p2p_entries_written, tag, Result} -> Result end),
        ?assertMatch(#{own := 0, unpublished := 0}, barrel_p2p_entries_writer:stats(Refused))
    end}}.

%% The test answers for the gossip process, and reads the requests of each batch from its fun.
the_queue_batches_in_order_and_lets_the_library_pass_names_test_() ->
    {spawn, {timeout, 60, fun() ->
        Test = self(),
        Relay = spawn_link(fun Forward() -> Test ! receive Call -> Call end, Forward() end),
        true = register(barrel_p2p_gossip, Relay),
        Services = [{integer_to_binary(N), <<>>} || N <- lists:seq(1, 600)],
        Leaders = barrel_p2p_entries:space(leaders, <<>>),
        Single = barrel_p2p_entries_writer:broadcast(<<"first">>, 0, new_writer()),
        Named = barrel_p2p_entries_writer:write_services(Services, none, Single),
        Queued = barrel_p2p_entries_writer:broadcast(<<"second">>, 0, barrel_p2p_entries_writer:put(Leaders, [{1, a}], none, Named)),
        {Batches, Done} = lists:mapfoldl(fun answer_batch/2, Queued, [[], [3], []]),
        {Early, Late} = lists:split(512, Services),
        Candidacy = {<<Leaders/binary, 1:64>>, barrel_p2p_term:encode(a)},
        ?assertEqual([[{accepted, <<"first">>}], [Candidacy, {accepted, <<"second">>} | Early], Late], Batches),
        %% the refused service is retried before its newer value
        ?assertMatch(#{unpublished := 1}, barrel_p2p_entries_writer:stats(Done)),
        Newer = barrel_p2p_entries_writer:write_services([{<<"1">>, <<"new">>}], none, barrel_p2p_entries_writer:broadcast(<<>>, 0, Done)),
        %% the timer would take seconds
        Due = lists:foldl(fun barrel_p2p_entries_writer:handle_info/2, Newer, [{timeout, Ref, retry} || Ref <- tuple_to_list(Done), is_reference(Ref)]),
        {[_, Retried], Last} = lists:mapfoldl(fun answer_batch/2, Due, [[], []]),
        ok = test_groups:kill(Relay),
        ?assertEqual([{<<"1">>, <<>>}, {<<"1">>, <<"new">>}], Retried),
        ?assertMatch(#{unpublished := 0}, barrel_p2p_entries_writer:stats(Last))
    end}}.

credit_is_limited_and_needs_a_grant_test() ->
    Credit = barrel_p2p_write_credit:new(),
    ?assertEqual(none, barrel_p2p_write_credit:take(names, 1, 0, Credit)),
    %% a grant that does not end
    ok = atomics:put(Credit, 2, 1 bsl 62),
    {ok, Cost} = barrel_p2p_write_credit:take(names, 4096, 0, Credit),
    ?assertEqual([none, none], [barrel_p2p_write_credit:take(Kind, 1, 0, Credit) || Kind <- [names, broadcasts]]),
    ok = barrel_p2p_write_credit:give_back(names, Cost, Credit),
    ?assertEqual({ok, Cost}, barrel_p2p_write_credit:take(names, 4096, 0, Credit)).

an_owner_gets_a_snapshot_and_then_the_changes_of_its_space() ->
    Other = barrel_p2p_entries:space(groups, <<"tes">>),
    report([entry_up(?SPACE, a@h, 2, <<"two">>), entry_up(?SPACE, b@h, 1, <<"one">>), entry_up(Other, a@h, 3, <<>>)]),
    {ok, Owner, _} = barrel_p2p_entries:subscribe(?SPACE, []),
    ?assertEqual({snapshot, [{b@h, 1, <<"one">>}, {a@h, 2, <<"two">>}]}, update(Owner)),
    report([
        entry_down(Other, a@h, 3),
        entry_up(?SPACE, a@h, 2, <<"two">>),
        entry_up(?SPACE, a@h, 2, <<"new">>),
        entry_down(?SPACE, b@h, 1),
        {internal_broadcast, <<(?SPACE)/binary, "news">>}
    ]),
    ?assertEqual({events, [{put, a@h, 2, <<"new">>}, {remove, b@h, 1}, {broadcast, <<"news">>}]}, update(Owner)).

a_reset_removes_only_entries_that_are_not_reported_again() ->
    report([entry_up(?SPACE, a@h, Id, <<>>) || Id <- [1, 2]]),
    Owner = subscribe(),
    report([services_complete, services_reset, entry_up(?SPACE, a@h, 2, <<>>)]),
    report([services_complete]),
    ?assertEqual({events, [{remove, a@h, 1}]}, update(Owner)).

only_the_origin_of_an_entry_removes_it() ->
    Key = <<(?SPACE)/binary, 1:64>>,
    report([{entry_up, Origin, Name, Key, <<>>} || {Origin, Name} <- [{<<"old">>, <<"a@h">>}, {<<"new">>, <<"a@h">>}, {<<"b">>, <<"b@h">>}]]),
    Owner = subscribe(),
    %% the gossip node reports no name for a node that it has forgotten
    report([{entry_down, <<"old">>, <<"a@h">>, Key}, {entry_down, <<"old">>, <<>>, Key}, {entry_down, <<"b">>, <<>>, Key}]),
    ?assertEqual({events, [{remove, b@h, 1}]}, update(Owner)).

malformed_keys_and_broadcasts_are_ignored() ->
    Owner = subscribe(),
    Keys = [<<0, 1>>, <<0, 1, 9:16, "short">>, ?SPACE, <<(?SPACE)/binary, 1:72>>],
    report([Event || Key <- Keys, Event <- [{entry_up, <<"a">>, <<"a@h">>, Key, <<>>}, {entry_down, <<"a">>, <<>>, Key}]]),
    report([{internal_broadcast, <<>>}, entry_up(?SPACE, node(), 1, <<>>), {entry_up, <<"a">>, <<>>, <<(?SPACE)/binary, 1:64>>, <<>>}]),
    report([entry_up(?SPACE, a@h, 7, <<>>)]),
    ?assertEqual({events, [{put, a@h, 7, <<>>}]}, update(Owner)).

a_slow_owner_gets_a_snapshot_instead_of_a_long_queue() ->
    {ok, Owner, _} = barrel_p2p_entries:subscribe(?SPACE, []),
    Broadcast = {internal_broadcast, <<(?SPACE)/binary, (?LARGE)/binary>>},
    report([entry_up(?SPACE, a@h, 1, <<>>) | lists:duplicate(1000, Broadcast)] ++ [entry_up(?SPACE, a@h, 2, <<>>)]),
    ?assertMatch(#{dropped := 1000}, barrel_p2p_entries:stats()),
    ?assertEqual({snapshot, []}, update(Owner)),
    ?assertEqual({snapshot, [{a@h, 1, <<>>}, {a@h, 2, <<>>}]}, update(Owner)).

own_entries_are_not_services() ->
    ok = barrel_p2p:subscribe_services(),
    ?assertEqual(ok, put_entries(subscribe(), [{1, {self(), #{}}}])),
    ok = barrel_p2p:register_service(marker),
    ?assertEqual({barrel_p2p_service_event, {service_registered, marker, node()}}, receive Message -> Message end),
    ?assertEqual(#{names => 1, hidden => 0, refused => 0}, barrel_p2p_services:stats()).

a_put_that_does_not_fit_leaves_no_entry() ->
    Owner = subscribe(),
    ?assertEqual({error, full}, put_entries(Owner, large(?FILLING + 1))),
    ?assertMatch(#{own := 0, unpublished := 0, refused := 1}, barrel_p2p_entries:stats()),
    ?assertEqual(ok, put_entries(Owner, large(?FILLING))),
    ?assertEqual({error, full}, register_large()).

the_entries_of_an_owner_are_removed_when_it_exits() ->
    {Pid, Monitor} = spawn_monitor(fun() -> exit({put_entries(subscribe(), large(?FILLING)), register_large()}) end),
    receive
        {'DOWN', Monitor, process, Pid, Results} -> ?assertEqual({ok, {error, full}}, Results)
    end,
    await(fun() -> register_large() =:= ok end),
    ?assertMatch(#{own := 0}, barrel_p2p_entries:stats()).

a_new_gossip_node_gets_all_entries() ->
    Owner = subscribe(),
    ok = put_entries(Owner, large(?FILLING)),
    Old = whereis(barrel_p2p_gossip),
    ok = test_groups:kill(Old),
    await(fun() -> not lists:member(whereis(barrel_p2p_gossip), [Old, undefined]) end),
    _ = sys:get_state(barrel_p2p_gossip),
    ?assertEqual({error, full}, put_entries(Owner, [{0, ?LARGE}])).

entries_without_room_are_published_when_there_is_room() ->
    ok = register_large(),
    {ok, Owner, _} = barrel_p2p_entries:subscribe(?SPACE, large(?FILLING)),
    ok = put_entries(Owner, []),
    ?assertMatch(#{own := ?FILLING, unpublished := 1, refused := 0}, barrel_p2p_entries:stats()),
    ?assertMatch([#{id := memberships_unpublished}], barrel_p2p_doctor_groups:findings(barrel_p2p_doctor_groups:facts())),
    ok = barrel_p2p:unregister_service(large),
    await(fun() -> maps:get(unpublished, barrel_p2p_entries:stats()) =:= 0 end),
    ?assertEqual({error, full}, register_large()).

new_writer() ->
    barrel_p2p_entries_writer:new(false, barrel_p2p_write_credit:new()).

answer_batch(Refused, Writer) ->
    receive
        {timeout, _, pause} = Timeout ->
            answer_batch(Refused, barrel_p2p_entries_writer:handle_info(Timeout, Writer));
        {'$gen_call', From, {write, Apply}} ->
            answer_batch(From, Apply, Refused, Writer)
    end.

answer_batch(From, Apply, Refused, Writer) ->
    {env, [Requests]} = erlang:fun_info(Apply, env),
    gen_server:reply(From, {applied, Refused, true, true}),
    {Requests, receive Reply -> barrel_p2p_entries_writer:handle_info(Reply, Writer) end}.

subscribe() ->
    {ok, Owner, _} = barrel_p2p_entries:subscribe(?SPACE, []),
    {snapshot, _} = update(Owner),
    Owner.

update(Owner) ->
    receive
        {barrel_p2p_entries, Update} ->
            ok = barrel_p2p_entries:ack(Owner),
            Update
    after ?WAIT_MS -> error(no_update)
    end.

put_entries(Owner, Entries) ->
    ok = barrel_p2p_entries:put(Owner, tag, Entries),
    receive
        {barrel_p2p_entries_written, tag, Result} -> Result
    after ?WAIT_MS -> error(not_written)
    end.

large(Count) ->
    Value = ?LARGE,
    [{Id, Value} || Id <- lists:seq(1, Count)].

register_large() ->
    barrel_p2p:register_service(large, whereis(init), #{value => ?LARGE}).
