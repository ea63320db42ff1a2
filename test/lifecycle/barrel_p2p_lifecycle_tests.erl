%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The state machine of a node, in virtual time. Each test keeps a machine and a clock in its process.
-module(barrel_p2p_lifecycle_tests).

-include_lib("eunit/include/eunit.hrl").

-define(NO_DNS, #{pending => false, failed => [], incomplete => false}).
-define(ADDRESS, {{127, 0, 0, 1}, 1}).
-define(CHANGED_KEY, {auth, {refused, changed_key}}).

%%%===================================================================
%%% The start
%%%===================================================================

a_node_without_contacts_and_remembered_members_does_not_wait_test() ->
    start([]),
    ?assertEqual({syncing, waiting}, {read(state), read(epoch)}),
    ?assertEqual([changed], event({remembered, []})),
    ?assertEqual({working, {ok, 1}, []}, {sync_maps(), read(epoch), read(waits_for)}).

a_node_leads_when_its_first_sync_is_applied_and_works_with_its_maps_test() ->
    start([a@h, b@h]),
    ?assertEqual({joining, [{joining, [a@h, b@h]}]}, {read(state), contact_reasons()}),
    event({node_up, a@h}),
    Effects = event({contact_joined, a@h, member}),
    ?assertEqual({joining, []}, {read(state), contact_reasons()}),
    apply_entries(Effects, 1),
    event({maps, 1, unsynced}),
    ?assertEqual({syncing, false}, {read(state), read(can_work)}),
    ?assertEqual(working, sync_maps()).

a_node_leads_when_all_contacts_have_failed_test() ->
    start([a@h, b@h]),
    event({join_failed, a@h, {auth, refused}}),
    ?assertEqual({joining, [{joining, [b@h]}]}, {read(state), contact_reasons()}),
    event({join_failed, b@h, timeout}),
    ?assertEqual({syncing, [{refused, [a@h]}]}, {read(state), contact_reasons()}),
    event({node_up, a@h}),
    ?assertEqual(#{b@h => timeout}, barrel_p2p_lifecycle_contacts:failures(read(contacts))).

lookups_wait_while_a_dial_of_the_first_two_seconds_has_no_outcome_test() ->
    start([]),
    pass(60000),
    ?assertEqual(none, read(first_join_deadline)),
    Deadline = get(now) + 2000,
    Tcp = {tcp, ?ADDRESS},
    Dials = [
        {{dialling, a@h, stranger}, {contact_joined, a@h, member}},
        {{dialling, b@h, stranger}, {join_failed, b@h, timeout}},
        {{dialling, Tcp, stranger}, {join_ended, Tcp}},
        {{dns, maps:put(pending, true, ?NO_DNS)}, {dns, ?NO_DNS}},
        {{dialling, c@h, stranger}, leave}
    ],
    Check = fun({Begin, End}) ->
        event(Begin),
        event({dialling, d@h, stranger}),
        event({contact_joined, d@h, member}),
        ?assertEqual({Begin, Deadline}, {Begin, read(first_join_deadline)}),
        event(End),
        ?assertEqual({End, none}, {End, read(first_join_deadline)}),
        pass(1000)
    end,
    lists:foreach(Check, Dials).

a_node_waits_for_its_contacts_from_dns_test() ->
    start(["cluster.test"], 1, maps:put(pending, true, ?NO_DNS)),
    ?assertEqual([{dns, joining}], contact_reasons()),
    event({dns, maps:put(incomplete, true, ?NO_DNS)}),
    ?assertEqual({joining, [{dns, unresolved}]}, {read(state), contact_reasons()}),
    dns_failure({auth, refused}),
    ?assertEqual({syncing, [{dns, refused}]}, {read(state), contact_reasons()}).

contacts_and_remembered_members_are_awaited_for_15_seconds_test() ->
    start([a@h]),
    event({remembered, [b@h]}),
    event({join_failed, a@h, {auth, {refused, wrong_name}}}),
    ?assertEqual([], pass(14999)),
    ?assertEqual([{searching, [a@h, b@h]}], read(waits_for)),
    apply_entries(pass(1), 1).

a_node_with_silent_contacts_has_its_maps_and_works_once_it_has_met_a_member_test() ->
    start_with_silent_contact(),
    ?assertEqual(lists:duplicate(720, {dial, [a@h]}), pass(3600000)),
    ?assertEqual({joining, false, [a@h]}, {read(state), read(can_work), read(silent_contacts)}),
    Effects = meet(b@h),
    ?assertEqual({false, []}, {read(can_work), read(silent_contacts)}),
    apply_entries(Effects, 2),
    ?assertEqual(working, sync_maps()).

an_operator_or_the_removal_of_the_contacts_ends_the_wait_for_them_test() ->
    Check = fun(Event) ->
        start_with_silent_contact(),
        apply_entries(event(Event), 2),
        ?assertEqual({working, []}, {sync_maps(), read(silent_contacts)})
    end,
    lists:foreach(Check, [force_start, {configured, []}]).

a_node_without_contacts_awaits_none_test() ->
    start([], a_contact, ?NO_DNS),
    event({remembered, []}),
    ?assertEqual(working, sync_maps()).

a_name_is_awaited_unless_it_lists_only_this_node_test() ->
    Name = {dns, "cluster.test", undefined},
    Check = fun({Behind, State}) ->
        start(["cluster.test"], a_contact, maps:put(contacts, #{Name => Behind}, ?NO_DNS)),
        apply_entries(pass(15000), 1),
        ?assertEqual({Behind, State}, {Behind, sync_maps()})
    end,
    lists:foreach(Check, [{[own@h], working}, {[], joining}, {[?ADDRESS], joining}, {[own@h, ?ADDRESS], joining}]).

start_with_silent_contact() ->
    start([a@h], a_contact, ?NO_DNS),
    ?assertEqual({[], false}, {read(silent_contacts), read(has_joined)}),
    event({join_failed, a@h, timeout}),
    ?assertEqual({[a@h], true}, {read(silent_contacts), read(has_joined)}),
    apply_entries(pass(15000), 1),
    ?assertEqual(joining, sync_maps()).

a_node_waits_and_dials_again_while_a_named_contact_refuses_it_test() ->
    start([a@h]),
    event({join_failed, a@h, ?CHANGED_KEY}),
    ?assertEqual(lists:duplicate(12, {dial, [a@h]}), pass(60000)),
    ?assertEqual([{refused_by, [{a@h, ?CHANGED_KEY}]}], read(waits_for)),
    event({join_failed, a@h, ?CHANGED_KEY}),
    event({join_failed, a@h, timeout}),
    ?assertEqual([], pass(14999)),
    apply_entries(pass(1), 1).

a_refusal_from_dns_counts_only_if_it_is_about_this_node_test() ->
    start(["cluster.test"]),
    dns_failure(?CHANGED_KEY),
    ?assertEqual([], pass(60000)),
    ?assertEqual([{refused_by, [{?ADDRESS, ?CHANGED_KEY}]}], read(waits_for)),
    dns_failure({auth, {refused, other_authority}}),
    ?assertEqual([], pass(60000)),
    ?assertEqual(joining, read(state)),
    apply_entries(dns_failure({auth, {refused, refused}}), 1).

a_node_neither_leads_nor_works_alone_beside_an_older_node_test() ->
    start([]),
    event({remembered, [a@h]}),
    event({older_node, a@h, stranger}),
    ?assertEqual([], pass(60000)),
    ?assertEqual({joining, [a@h]}, {read(state), read(awaited_upgrades)}),
    apply_entries(event({older_node, a@h, gone}), 1),
    ?assertEqual(working, sync_maps()).

a_node_neither_leads_nor_works_alone_while_a_contact_is_too_old_for_a_handshake_test() ->
    start([a@h]),
    event({join_failed, a@h, {auth, older_release}}),
    ?assertEqual(lists:duplicate(12, {dial, [a@h]}), pass(60000)),
    ?assertEqual(joining, read(state)),
    apply_entries(event({join_failed, a@h, timeout}), 1),
    ?assertEqual(working, sync_maps()).

a_node_neither_leads_nor_works_alone_while_such_a_contact_is_in_dns_test() ->
    start(["cluster.test"]),
    dns_failure({auth, older_release}),
    ?assertEqual([], pass(60000)),
    ?assertEqual(joining, read(state)),
    apply_entries(dns_failure(timeout), 1).

a_node_that_has_joined_waits_for_older_members_but_not_for_strangers_test() ->
    start([a@h]),
    event({older_node, stranger@h, stranger}),
    event({older_node, member@h, member}),
    [Request] = [Number || {apply_entries, Number} <- meet(a@h)],
    event({applied, Request}),
    ?assertEqual({joining, waiting}, {read(state), read(epoch)}),
    ?assertEqual([member@h], read(awaited_upgrades)),
    apply_entries(event({older_node, member@h, gone}), 1),
    ?assertEqual({working, #{stranger@h => stranger}}, {sync_maps(), read(older_nodes)}).

a_node_keeps_its_work_when_an_older_member_arrives_test() ->
    start_alone(),
    ?assertEqual([], event({older_node, a@h, member})),
    ?assertEqual({true, []}, {read(can_start), read(awaited_upgrades)}),
    event(restarted),
    ?assertEqual(#{}, read(older_nodes)).

the_first_contact_that_is_joined_may_be_new_too_test() ->
    start([new@h, old@h, dead@h]),
    [event({dialling, Node, stranger}) || Node <- [new@h, old@h, dead@h]],
    ?assertEqual([changed], meet(new@h)),
    event({node_up, old@h}),
    ?assertEqual([], pass(59000)),
    ?assertEqual([syncing], read(waits_for)),
    apply_entries(event({contact_joined, old@h, member}), 1).

a_lone_node_keeps_its_work_while_it_syncs_with_a_cluster_test() ->
    start_alone(),
    ?assertEqual([interrupted, changed], event({node_up, a@h})),
    event({maps, 1, synced}),
    ?assertEqual({syncing, true, false}, {read(state), read(can_work), read(can_start)}),
    apply_entries(pass(2000), 2),
    ?assertEqual([], event({node_up, b@h})).

only_a_name_lets_an_unnamed_node_join_test() ->
    new(unnamed, [], 1),
    lists:foreach(fun event/1, [started, {remembered, []}, {token, valid}]),
    pass(60000),
    ?assertEqual(joining, sync_maps()),
    event({named, [a@h]}),
    ?assertEqual([{searching, [a@h]}], read(waits_for)).

min_members_count_when_their_entries_are_applied_test() ->
    start([], 3, ?NO_DNS),
    event({remembered, []}),
    apply_entries(meet(a@h), 2),
    ?assertEqual([], event({node_up, a@h})),
    ?assertEqual({joining, 1}, {sync_maps(), read(missing_members)}),
    Effects = meet(b@h),
    ?assertEqual(1, read(missing_members)),
    apply_entries(Effects, 3),
    ?assertEqual({working, 0}, {sync_maps(), read(missing_members)}).

%%%===================================================================
%%% A majority
%%%===================================================================

neither_time_nor_a_member_ends_the_wait_for_a_majority_test() ->
    start([a@h], majority, ?NO_DNS),
    event({dialling, a@h, stranger}),
    event({remembered, []}),
    ?assertEqual({waiting, 1, dialling}, read(start_status)),
    event({join_failed, a@h, timeout}),
    ?assertEqual([{dial, [a@h]}], lists:usort(pass(86400000))),
    {apply_entries, Request} = lists:keyfind(apply_entries, 1, meet(a@h)),
    event({applied, Request}),
    ?assertEqual([], pass(86400000)),
    ?assertEqual({joining, {waiting, 1, settled}}, {read(state), read(start_status)}),
    apply_entries(event({majority, 1, reached}), 1),
    ?assertEqual(working, sync_maps()).

a_node_that_returns_needs_a_majority_again_test() ->
    start([], majority, ?NO_DNS),
    apply_entries(event({majority, 1, reached}), 1),
    lists:foreach(fun event/1, [{token, expired}, {token, valid}, {remembered, []}]),
    ?assertEqual([], event({majority, 1, reached}) ++ pass(60000)),
    apply_entries(event({majority, 2, reached}), 2).

%%%===================================================================
%%% Leaving and returning
%%%===================================================================

a_node_that_has_left_joins_with_its_first_neighbour_test() ->
    start_alone(),
    lists:foreach(fun event/1, [name_lost, leave, joined]),
    ?assertEqual({left, name_lost}, {sync_maps(), read(left)}),
    event({join, refused}),
    ?assertEqual(left, read(left)),
    event({join, accepted}),
    ?assertEqual({left, false}, {read(state), read(left)}),
    event(joined),
    ?assertEqual(joining, read(state)),
    apply_entries(meet(a@h), 2).

an_earlier_attempt_does_not_end_a_later_one_test() ->
    start([a@h]),
    {apply_entries, Earlier} = lists:keyfind(apply_entries, 1, meet(a@h)),
    lists:foreach(fun event/1, [leave, left, {join, accepted}, joined]),
    Effects = meet(a@h),
    ?assertEqual([], event({applied, Earlier})),
    apply_entries(Effects, 2).

a_restart_and_a_closed_endpoint_end_the_state_left_test() ->
    start_alone(),
    Return = fun(Event) ->
        lists:foreach(fun event/1, [leave, Event, {remembered, []}]),
        {sync_maps(), read(left)}
    end,
    ?assertEqual([{working, false}, {working, false}], lists:map(Return, [closed, started])).

a_refused_node_keeps_its_work_and_syncs_with_a_member_that_it_never_lost_test() ->
    start_alone(),
    event(refused),
    ?assertEqual({true, false, [{token, refused}]}, {read(can_work), read(can_start), read(reasons)}),
    ?assertEqual([search_cluster, changed], event(admitted)),
    apply_entries(event({contact_joined, a@h, member}), 2).

a_node_that_returns_waits_while_unrenewed_members_answer_test() ->
    Answer = fun() -> event({join_failed, b@h, {auth, token_revoked}}) end,
    Report = fun() -> event({renewal, reported}) end,
    Nothing = fun() -> ok end,
    ?assertEqual(602000, measure_renewal_wait(Answer, #{})),
    ?assertEqual(602000, measure_renewal_wait(Report, #{})),
    ?assertEqual(32000, measure_renewal_wait(Nothing, #{})),
    ?assertEqual(4000, measure_renewal_wait(Answer, #{working => [a@h]})),
    ?assertEqual(2000, measure_renewal_wait(Answer, #{known => [a@h]})).

all_unrenewed_members_are_dialled_test() ->
    Nodes = [list_to_atom([Letter | "@h"]) || Letter <- lists:seq($a, $t)],
    return(Nodes),
    Effects = [check_renewals(#{known => Nodes}) || _ <- lists:seq(1, 3)],
    ?assertEqual(Nodes, lists:usort([Node || [{dial, Dials}] <- Effects, Node <- Dials])).

%% Returns the milliseconds until the wait for b@h ends.
measure_renewal_wait(BeforeCheck, Facts) ->
    return([a@h, b@h]),
    {apply_entries, Request} = lists:keyfind(apply_entries, 1, meet(a@h)),
    event({applied, Request}),
    await_renewal(BeforeCheck, Facts).

await_renewal(BeforeCheck, Facts) ->
    ?assertEqual({joining, [{rejoining, [b@h]}]}, {read(state), read(reasons)}),
    BeforeCheck(),
    case lists:keymember(apply_entries, 1, check_renewals(Facts)) of
        true -> get(now);
        false -> await_renewal(BeforeCheck, Facts)
    end.

return(Missing) ->
    start_alone(),
    lists:foreach(fun event/1, [{token, revoked}, {token, valid}, {renewal, {await, Missing, 0}}]).

check_renewals(Facts) ->
    [check_renewals] = pass(2000),
    Default = #{refusals => 0, known => [a@h, b@h], missing => [], working => [], contacts => []},
    event({renewal, {check, maps:merge(Default, Facts)}}).

%%%===================================================================
%%% Random events, and the row
%%%===================================================================

work_begins_only_with_data_and_can_always_begin_test_() ->
    {timeout, 120, fun() -> lists:foreach(fun run_seed/1, lists:seq(1, 1000)) end}.

run_seed(Seed) ->
    _ = rand:seed(exsss, Seed),
    start(choose([[], [a@h]]), choose([1, 2, majority, a_contact]), ?NO_DNS),
    lists:foreach(fun(_) -> apply_random_event(Seed) end, lists:seq(1, 40)),
    lists:foreach(fun event/1, [{token, valid}, admitted, {join, accepted}, joined, {node_up, a@h}]),
    [event({majority, Round, reached}) || Round <- lists:seq(1, 40)],
    pass(60000),
    [event({applied, Request}) || Request <- lists:seq(1, 80)],
    ?assertEqual({Seed, working}, {Seed, sync_maps()}).

apply_random_event(Seed) ->
    Number = rand:uniform(3),
    Event = choose([
        started, restarted, closed, leave, left, joined, {join, accepted}, refused, admitted,
        {token, valid}, {token, valid}, {token, expired}, {remembered, []}, services_complete,
        {dialling, a@h, stranger}, {node_up, a@h}, {contact_joined, a@h, member},
        {join_failed, a@h, ?CHANGED_KEY}, {applied, Number}, {maps, Number, synced},
        {majority, Number, reached}, force_start
    ]),
    {Before, CouldWork} = {read(state), read(can_work)},
    event(Event),
    pass(choose([0, 3000, 20000])),
    case {Before, CouldWork, read(can_work)} of
        {shut_out, _, _} when Event =/= {token, valid} -> ?assertEqual({Seed, shut_out}, {Seed, read(state)});
        {_, false, true} -> ?assertMatch({_, {maps, _, _}, none}, {Seed, Event, read(majority_wait)});
        _ -> ok
    end.

concurrent_events_are_all_applied_test_() ->
    {spawn, fun() ->
        ok = barrel_p2p_lifecycle:create_table(named),
        Fail = fun(Node) -> [barrel_p2p_lifecycle:report({join_failed, Node, N}) || N <- lists:seq(1, 300)] end,
        Nodes = [list_to_atom([Letter | "@h"]) || Letter <- lists:seq($a, $t)],
        Requests = [erpc:send_request(node(), fun() -> Fail(Node) end) || Node <- Nodes],
        lists:foreach(fun erpc:receive_response/1, Requests),
        Failures = barrel_p2p_lifecycle:failures(),
        true = ets:delete(barrel_p2p_lifecycle),
        ?assertEqual(maps:from_keys(Nodes, 300), Failures)
    end}.

%%%===================================================================
%%% Helpers
%%%===================================================================

new(Naming, Contacts, Min) ->
    Settings = #{min_members => Min, contacts => Contacts, contact_retry_ms => 5000},
    put(machine, barrel_p2p_lifecycle_machine:new(Naming, Settings)),
    put(now, 0),
    put(timers, []).

start(Contacts) ->
    start(Contacts, 1, ?NO_DNS).

start(Contacts, Min, Dns) ->
    new(named, Contacts, Min),
    event(started),
    event({dns, Dns}).

start_alone() ->
    start([]),
    event({remembered, []}),
    working = sync_maps().

%% Returns the effects without the timers.
event(Event) ->
    {Effects, Machine} = barrel_p2p_lifecycle_machine:handle_event(get(now), Event, get(machine)),
    put(machine, Machine),
    put(timers, lists:usort([At || {set_timer, At} <- Effects] ++ get(timers))),
    lists:keydelete(set_timer, 1, Effects).

pass(Ms) ->
    End = get(now) + Ms,
    case get(timers) of
        [At | Later] when At =< End ->
            put(now, At),
            put(timers, Later),
            Effects = event(timeout),
            Effects ++ pass(End - At);
        _ ->
            put(now, End),
            []
    end.

meet(Node) ->
    Effects = event({node_up, Node}),
    Effects ++ event({contact_joined, Node, member}).

dns_failure(Reason) ->
    event({dns, maps:put(failed, [{?ADDRESS, Reason}], ?NO_DNS)}).

apply_entries(Effects, Epoch) ->
    {apply_entries, Request} = lists:keyfind(apply_entries, 1, Effects),
    ?assertEqual(waiting, read(epoch)),
    event({applied, Request}),
    ?assertEqual({ok, Epoch}, read(epoch)).

sync_maps() ->
    {ok, Epoch} = read(epoch),
    event({maps, Epoch, synced}),
    read(state).

contact_reasons() ->
    barrel_p2p_lifecycle_contacts:reasons(read(contacts)).

read(Function) ->
    barrel_p2p_lifecycle_machine:Function(get(machine)).

choose(List) ->
    lists:nth(rand:uniform(length(List)), List).

a_signal_is_a_departure_that_moves_no_work_and_can_be_called_off_test() ->
    start_alone(),
    event({drain, request}),
    ?assertEqual({drain, draining, true}, read_departure()),
    event({drain, none}),
    event({stop, signalled}),
    ?assertEqual({stop, working, false}, read_departure()),
    event({stop, none}),
    ?assertEqual({none, working, false}, read_departure()).

a_stop_that_has_begun_is_final_and_lets_the_node_work_test() ->
    start_alone(),
    event({stop, begun}),
    lists:foreach(fun event/1, [{stop, signalled}, {stop, none}, {drain, request}, {drain, none}]),
    ?assertEqual({stop, draining, true}, read_departure()),
    ?assertEqual({true, none}, {read(can_start), read(drain_cause)}).

a_leave_is_a_stop_until_the_node_joins_again_test() ->
    start_alone(),
    event({leaving, 1}),
    ?assertEqual(stop, read(departure)),
    lists:foreach(fun event/1, [leave, {leaving, -1}]),
    ?assertEqual(stop, read(departure)),
    lists:foreach(fun event/1, [{join, accepted}, joined]),
    ?assertEqual(none, read(departure)).

read_departure() ->
    {read(departure), read(state), read(is_handing_over)}.

an_unknown_event_is_reported_and_changes_nothing_test() ->
    Settings = #{min_members => 1, contacts => [b@h], contact_retry_ms => 1000},
    Machine = barrel_p2p_lifecycle_machine:new(named, Settings),
    Handle = fun(Event) -> barrel_p2p_lifecycle_machine:handle_event(0, Event, Machine) end,
    ?assertEqual({[{unexpected, {node_upp, b@h}}], Machine}, Handle({node_upp, b@h})),
    ?assertEqual({[], Machine}, Handle({applied, 7})).
