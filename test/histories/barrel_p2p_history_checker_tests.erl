%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The rules of the checker, on made-up histories of three nodes. Times are in seconds here.
-module(barrel_p2p_history_checker_tests).

-include_lib("eunit/include/eunit.hrl").

-define(HOSTS, [1, 2, 3]).
-define(CART, {map_entities, 0}).
-define(SAFE, {raft_entities, 0}).
-define(ROW, {database_entities, 0}).
-define(PART, {ring, 0}).
-define(SINGLETON, {singleton, 0}).
-define(WEEK, 604800).

%%%===================================================================
%%% Entities in a map
%%%===================================================================

a_report_does_not_excuse_a_loss_without_a_rival_test() ->
    Events = [cut(100, 200), add(150, 3, ?CART, 1, []), listed([1])],
    ?assertEqual([], judge(Events, #{lists => [{?CART, [1]}]})),
    ?assertEqual(["map_entities/lost_update"], judge(Events, #{lists => [{?CART, []}]})).

an_update_of_a_minority_is_merged_or_listed_test() ->
    Lost = #{lists => [{?CART, [2]}]},
    ?assertEqual([], judge([conflict(), listed([1])], Lost)),
    ?assertEqual(["map_entities/loss_not_reported"], judge([conflict(), listed([11])], Lost)),
    ?assertEqual(
        ["map_entities/update_not_merged"], judge([conflict(), listed([1])], Lost#{features => [merge]})
    ).

an_update_of_the_majority_does_not_lose_to_a_minority_test() ->
    ?assertEqual(["map_entities/lost_update"], judge([conflict(), listed([2])], #{lists => [{?CART, [1]}]})).

an_update_of_the_majority_may_lose_when_a_minority_has_continued_it_test() ->
    Events = [conflict(), {170, 0, {did, cut, [2]}}, add(190, 1, ?CART, 3, [2]), add(195, 3, ?CART, 4, [1])],
    ?assertEqual([], judge([Events, listed([3, 2])], #{lists => [{?CART, [4, 1]}]})).

an_update_of_the_majority_may_lose_to_a_later_one_of_a_forced_side_test() ->
    Split = [{100, 0, {did, cut, [1, 4]}}, start(101, 5), {200, 0, {did, heal, []}}],
    Two = [stop(20, 1), start_released(30, 1), stop(50, 3), Split],
    Force = [start(180, 4), force(181, 1)],
    Adds = fun(RivalAt) -> [add(150, 2, ?CART, 1, []), add(RivalAt, 1, ?CART, 2, [])] end,
    Lost = #{lists => [{?CART, [2]}]},
    ?assertEqual([], judge([Two, Force, Adds(198), listed([1])], Lost)),
    ?assertEqual(["map_entities/loss_not_reported"], judge([Two, Force, Adds(198)], Lost)),
    ?assertEqual(["map_entities/lost_update"], judge([Two, Force, Adds(170), listed([1])], Lost)).

a_log_entry_replaces_a_listed_loss_only_after_a_week_test() ->
    Judge = fun(Key, Seconds) ->
        Report = log(205, iolist_to_binary(["a state of an entity is lost, key: ", Key])),
        Skip = {300, 0, {did, skip, [Seconds]}},
        judge([conflict(), Report, Skip], #{lists => [{?CART, [2]}], at => 500 + Seconds})
    end,
    WithId = fun(Key) -> ["{map_entities,'...'}, key_id: ", barrel_p2p_redact:id(Key)] end,
    ?assertEqual(["map_entities/loss_not_reported"], Judge(WithId(?CART), ?WEEK div 2)),
    ?assertEqual(["map_entities/loss_not_reported"], Judge(WithId({map_entities, 1}), ?WEEK)),
    ?assertEqual([], Judge(WithId(?CART), ?WEEK)),
    ?assertEqual([], Judge("{map_entities,0}", ?WEEK)).

a_key_that_a_node_must_have_never_looks_new_test() ->
    Events = [add(50, 1, ?CART, 1, []), cut(100, 200)],
    End = #{lists => [{?CART, [1]}]},
    ?assertEqual([], judge([Events, read(150, 3, ?CART, 2, [1])], End)),
    ?assertEqual(["map_entities/looks_new"], judge([Events, read(150, 3, ?CART, 2, [])], End)).

a_reply_may_be_stale_only_behind_the_cut_test() ->
    Events = [add(50, 1, ?CART, 1, []), cut(100, 200), add(120, 1, ?CART, 2, [1])],
    Judge = fun(At, Host) ->
        judge([Events, read(At, Host, ?CART, 3, [1])], #{lists => [{?CART, [2, 1]}]})
    end,
    ?assertEqual([], Judge(150, 3)),
    ?assertEqual(["map_entities/stale_reply"], Judge(150, 2)),
    ?assertEqual(["map_entities/stale_reply"], Judge(230, 3)).

a_save_spreads_only_from_the_end_of_its_callback_test() ->
    Add = [
        {50, 3, {request, 1, {add, ?CART}}},
        {50, 3, {served, 1, []}},
        {120, 3, {reply, 1, {ok, {1, 1}}}}
    ],
    Judge = fun(Returned) ->
        Events = [Add, {Returned, 3, {worked, 1}}, cut(100, 200), read(150, 1, ?CART, 2, [])],
        lists:member("map_entities/looks_new", judge(Events, #{lists => [{?CART, [1]}]}))
    end,
    ?assertEqual([true, false], [Judge(50), Judge(110)]).

an_ordered_item_returns_only_with_a_report_test() ->
    Order = serve(150, 3, {order, ?CART}, 2, [1], {1, 1}),
    Events = [add(50, 1, ?CART, 1, []), cut(100, 200), Order, add(160, 1, ?CART, 3, [1])],
    Returned = #{lists => [{?CART, [3, 1]}], features => [merge]},
    ?assertEqual(["map_entities/deleted_state_returned"], judge(Events, Returned)),
    ?assertEqual([], judge([Events, listed([])], Returned)).

an_update_ends_only_with_the_last_disk_that_had_it_test() ->
    Events = [cut(100, 200), add(150, 3, ?CART, 1, [])],
    Lost = #{lists => [{?CART, []}]},
    ?assertEqual([], judge([Events, restart(160, 3, [wipe])], Lost)),
    ?assertEqual(["map_entities/lost_update"], judge([Events, restart(160, 2, [wipe])], Lost)),
    ?assertEqual(["map_entities/lost_update"], judge([Events, restart(300, 3, [wipe])], Lost)).

a_stop_of_all_nodes_loses_no_update_test() ->
    Stops = [[begin_stop(100, Host) || Host <- ?HOSTS], kill(105, 1), kill(105, 2), kill(110, 3)],
    Events = [Stops, add(106, 3, ?CART, 1, []), read(210, 1, ?CART, 2, []), start(220, 3)],
    Judge = fun(Boot) ->
        Boots = [[boot(Boot, Host), {201, Host, {ready, ok}}] || Host <- [1, 2]],
        judge([Events, Boots], #{lists => [{?CART, [1]}]})
    end,
    ?assertEqual(["map_entities/looks_new"], Judge(200)),
    ?assertEqual([], Judge(140) -- ["node/late_start"]).

a_save_has_a_second_copy_when_its_node_is_killed_test() ->
    Events = [add(99, 3, ?CART, 1, []), restart(100.1, 3, [wipe])],
    ?assertEqual(["map_entities/lost_update"], judge(Events, #{lists => [{?CART, []}]})).

%%%===================================================================
%%% Entities in Raft, and states in memory
%%%===================================================================

raft_may_lose_nothing_in_a_netsplit_test() ->
    Events = [cut(100, 200), add(150, 1, ?SAFE, 1, [])],
    ?assertEqual(["raft_entities/lost_update"], judge(Events, #{lists => [{?SAFE, []}]})).

a_read_from_raft_has_each_finished_update_test() ->
    Events = [add(50, 1, ?SAFE, 1, []), add(150, 1, ?SAFE, 2, [1])],
    Judge = fun(At) -> judge([Events, read(At, 2, ?SAFE, 3, [1])], #{lists => [{?SAFE, [2, 1]}]}) end,
    ?assertEqual([], Judge(150.5)),
    ?assertEqual(["raft_entities/stale_reply"], Judge(160)).

only_most_raft_servers_answer_test() ->
    ?assertEqual(["raft_entities/minority_answered"], judge([cut(100, 200), read(150, 3, ?SAFE, 1, [])])).

a_state_in_memory_ends_only_with_its_own_node_test() ->
    Add = add(50, 3, ?PART, 1, []),
    Lost = #{lists => [{?PART, []}]},
    Report = log(105, <<"the state of a child is lost, child: partition 0 of ring ring">>),
    ?assertEqual(["ring/lost_update"], judge([Add, stop(100, 3)], Lost)),
    ?assertEqual(["ring/lost_update"], judge([Add, kill(100, 2), Report], Lost)),
    ?assertEqual(["ring/loss_not_reported"], judge([Add, kill(100, 3)], Lost)),
    ?assertEqual([], judge([Add, kill(100, 3), Report], Lost)).

a_netsplit_loses_a_state_in_memory_only_to_a_used_one_test() ->
    Report = log(205, <<"the state of a child is lost, child: partition 0 of ring ring">>),
    Events = [add(50, 3, ?PART, 1, []), cut(100, 200), Report],
    ?assertEqual(["ring/lost_update"], judge(Events, #{lists => [{?PART, []}]})),
    ?assertEqual([], judge([Events, add(150, 1, ?PART, 2, [])], #{lists => [{?PART, [2]}]})).

a_singleton_with_a_quorum_loses_its_state_only_on_a_minority_test() ->
    Report = log(110, <<"the state of a child is lost, child: singleton singleton">>),
    Judge = fun(Host) ->
        judge([add(50, Host, ?SINGLETON, 1, []), cut(100, 200), Report], #{lists => [{?SINGLETON, []}]})
    end,
    ?assertEqual([], Judge(3)),
    ?assertEqual(["singleton/lost_update"], Judge(1)).

a_paused_singleton_of_the_previous_release_may_serve_only_what_it_had_got_test() ->
    Report = log(110, <<"the state of a child is lost, child: singleton singleton">>),
    Successor = [add(50, 3, ?SINGLETON, 1, []), pause(100, 200, 3), Report, add(150, 1, ?SINGLETON, 2, [])],
    Released = [stop(20, 3), start_released(30, 3)],
    Judge = fun(Install, Began, End) ->
        Late = [
            {Began, 3, {request, 3, {add, ?SINGLETON}}},
            {200, 3, {served, 3, [1]}},
            {200, 3, {reply, 3, {ok, shop_lists:summarize([3, 1])}}}
        ],
        judge([Install, Successor, Late], #{lists => [{?SINGLETON, End}]})
    end,
    ?assertEqual([], Judge(Released, 99.9, [2])),
    ?assertEqual(["singleton/lost_update"], Judge([], 99.9, [2])),
    ?assertEqual(["singleton/lost_update"], Judge(Released, 99.9, [3, 1])),
    ?assertEqual(["singleton/lost_update"], Judge(Released, 200, [2])).

an_unanswered_cast_runs_again_only_on_a_row_without_its_update_test() ->
    RanTwice = fun(Request, Ids) ->
        Servings = [{101.5, 3, {served, 1, []}}, {101.6, 3, {served, 1, Ids}}],
        Failed = request(101, 1, 1, Request, {error, timeout}),
        lists:member("lists/ran_twice", judge([cut(100, 200), Failed, Servings]))
    end,
    ?assertNot(RanTwice({cast, ?ROW}, [])),
    ?assert(RanTwice({cast, ?ROW}, [1])),
    ?assert(RanTwice({add, ?ROW}, [])),
    ?assert(RanTwice({cast, ?CART}, [])).

a_request_runs_at_most_once_and_not_after_a_refusal_test() ->
    Fail = fun(Reason) -> [cut(100, 200), request(101, 1, 1, {add, ?CART}, {error, Reason})] end,
    Served = fun(Host) -> {101.5, Host, {served, 1, []}} end,
    ?assertEqual([], judge([Fail(timeout), Served(3)])),
    ?assertEqual(["lists/ran_twice"], judge([Fail(timeout), Served(3), Served(2)])),
    ?assertEqual(["lists/refused_but_ran"], judge([Fail(noproc), Served(3)])),
    ?assertEqual(["lists/doubled_update"], judge(add(50, 1, ?CART, 1, []), #{lists => [{?CART, [1, 1]}]})),
    ?assertEqual(["lists/foreign_update"], judge(add(50, 1, ?SAFE, 1, []), #{lists => [{?CART, [1]}]})).

%%%===================================================================
%%% Entities in a database
%%%===================================================================

both_sides_of_a_netsplit_find_each_update_in_a_database_test() ->
    Judge = fun(Found) ->
        Events = [add(50, 1, ?ROW, 1, []), cut(100, 200), add(150, 1, ?ROW, 2, [1])],
        judge([Events, read(160, 3, ?ROW, 3, Found)], #{lists => [{?ROW, [2, 1]}]})
    end,
    ?assertEqual([], Judge([2, 1])),
    ?assertEqual(["database_entities/stale_reply"], Judge([1])).

a_database_loses_no_update_with_the_disks_of_all_nodes_test() ->
    Events = [add(50, 1, ?ROW, 1, []), [restart(100, Host, [wipe]) || Host <- ?HOSTS]],
    ?assertEqual(["database_entities/lost_update"], judge(Events, #{lists => [{?ROW, []}]})).

a_removal_that_changes_nothing_has_not_missed_its_item_test() ->
    Judge = fun(List, Host) ->
        Add = serve(150, 1, {add_tea, List}, 1, [], {1, 1}),
        Removal = [serve(160, Host, {remove_tea, List}, 2, [], {0, none}), {160, Host, {unchanged, 2}}],
        judge([cut(100, 200), Add, Removal], #{lists => [{List, [1]}]})
    end,
    ?assertEqual(["database_entities/lost_removal"], Judge(?ROW, 3)),
    ?assertEqual(["raft_entities/lost_removal"], Judge(?SAFE, 2)),
    ?assertEqual(["map_entities/lost_removal"], Judge(?CART, 2)),
    ?assertEqual([], Judge(?CART, 3)).

a_conflict_has_a_rival_and_saves_nothing_test() ->
    Rival = [cut(100, 200), add(150, 1, ?ROW, 1, [])],
    Refused = [request(160, 3, 2, {add, ?ROW}, {error, {save_failed, conflict}}), {160, 3, {served, 2, []}}],
    ?assertEqual([], judge([Rival, Refused], #{lists => [{?ROW, [1]}]})),
    ?assertEqual(["database_entities/refused_but_saved"], judge([Rival, Refused], #{lists => [{?ROW, [2, 1]}]})),
    ?assertEqual(["database_entities/conflict_without_rival"], judge(Refused)).

only_a_failed_call_of_its_batch_may_see_a_refused_update_test() ->
    Conflict = {error, {save_failed, conflict}},
    Refused = [request(160, 3, 2, {add, ?ROW}, Conflict), {160, 3, {served, 2, []}}],
    Judge = fun(At, Host, Result) ->
        Later = [request(At, Host, 3, {read, ?ROW}, Result), {At, Host, {served, 3, [2]}}],
        Findings = judge([cut(100, 200), add(150, 1, ?ROW, 1, []), Refused, Later], #{lists => [{?ROW, [1]}]}),
        lists:member("database_entities/refused_but_saved", Findings)
    end,
    ?assertNot(Judge(160, 3, Conflict)),
    ?assert(Judge(160, 3, {ok, {1, 2}})),
    ?assert(Judge(160, 1, Conflict)),
    ?assert(Judge(162, 3, Conflict)).

doctor_names_a_key_in_conflict_only_on_a_node_that_has_had_one_test() ->
    Rival = [cut(100, 200), add(150, 1, ?ROW, 1, [])],
    Refused = [request(160, 3, 2, {add, ?ROW}, {error, {save_failed, conflict}}), {160, 3, {served, 2, []}}],
    Text = <<"1 keys of the entities database_entities keep failing; the first in call with {save_failed,conflict}">>,
    Judge = fun(Host, Seconds) ->
        Doctor = {Seconds, Host, {saw, doctor, Seconds * 1000, {ok, [{entities_failing, Text}]}}},
        Findings = judge([Rival, Refused, Doctor], #{lists => [{?ROW, [1]}]}),
        lists:member("doctor_invents/entities_failing", Findings)
    end,
    ?assertNot(Judge(3, 170)),
    ?assert(Judge(1, 170)),
    ?assert(Judge(3, 155)),
    ?assert(Judge(3, 300)).

a_database_may_confirm_an_empty_cart_that_a_concurrent_order_has_emptied_test() ->
    Read = [{160, 3, {request, 2, {read, ?ROW}}}, {160, 3, {served, 2, []}}, {162, 3, {reply, 2, {ok, {0, none}}}}],
    Judge = fun(OrderAt) ->
        Order = serve(OrderAt, 1, {order, ?ROW}, 3, [1], {1, 1}),
        judge([cut(100, 200), add(150, 1, ?ROW, 1, []), Read, Order], #{lists => [{?ROW, []}]})
    end,
    ?assertEqual([], Judge(161)),
    ?assertEqual(["database_entities/looks_new"], Judge(163)).

an_order_with_a_conflict_deletes_nothing_test() ->
    Judge = fun(Cause) ->
        Order = [request(160, 3, 2, {order, ?ROW}, {error, {delete_failed, Cause}}), {160, 3, {served, 2, [1]}}],
        Fault = [{155, 3, {did, lose_replies, []}}, {165, 3, {did, heal_database, []}}],
        judge([cut(100, 200), add(150, 1, ?ROW, 1, []), Fault, Order], #{lists => [{?ROW, []}]})
    end,
    ?assertEqual([], Judge({database, <<>>})),
    ?assertEqual(["database_entities/lost_update"], Judge(conflict)).

two_orders_never_take_the_same_item_test() ->
    Orders = [serve(150, Host, {order, ?ROW}, 10 + Host, [1], {1, 1}) || Host <- [1, 3]],
    ?assertEqual(["database_entities/ordered_twice"], judge([add(50, 1, ?ROW, 1, []), cut(100, 200), Orders])).

each_side_that_reaches_the_database_answers_test() ->
    Judge = fun(Verb, At, Host) ->
        Fault = [{120, 3, {did, Verb, []}}, {150, 3, {did, heal_database, []}}],
        judge([cut(100, 200), Fault, request(At, Host, 1, {read, ?ROW}, {error, timeout})])
    end,
    ?assertEqual([], Judge(cut_database, 140, 3)),
    ?assertEqual([], Judge(lose_replies, 140, 3)),
    ?assertEqual(["database_entities/fails_on_minority"], Judge(resend_statements, 140, 3)),
    ?assertEqual(["database_entities/fails_on_majority"], Judge(cut_database, 140, 1)),
    ?assertEqual(["database_entities/fails_on_minority"], Judge(cut_database, 170, 3)).

%%%===================================================================
%%% Counters
%%%===================================================================

equal_counts_in_a_map_need_a_listed_state_for_each_loser_test() ->
    Counter = {map_entities, 50},
    Judge = fun(Hosts, Listed) ->
        Cuts = [cut(100, 200), {100, 0, {did, cut, [2]}}],
        Rows = [{Counter, history_world:epoch_ms() + 205000, Count} || Count <- Listed],
        Losses = {499, 1, {saw, losses, 499000, {ok, Rows}}},
        Increments = [increment(50, 1, Counter, 0) | [increment(150 + Host, Host, Counter, 1) || Host <- Hosts]],
        judge([Cuts, Increments, Losses], #{lists => [{Counter, 2}]})
    end,
    ?assertEqual([], Judge([1, 3], [2])),
    ?assertEqual([], Judge([1, 2, 3], [2, 2])),
    Silent = ["map_entities/lost_increment_not_reported"],
    ?assertEqual([Silent, Silent, Silent], [Judge([1, 3], []), Judge([1, 3], [1]), Judge([1, 2, 3], [2])]).

a_counter_loses_no_increment_without_a_rival_test() ->
    Judge = fun(Kind) ->
        Counter = {Kind, 50},
        judge([increment(50, 1, Counter, 0), increment(60, 2, Counter, 0)], #{lists => [{Counter, 1}]})
    end,
    ?assertEqual(["map_entities/lost_increment", "map_entities/stale_count"], Judge(map_entities)),
    ?assertEqual(["raft_entities/lost_increment", "raft_entities/stale_count"], Judge(raft_entities)),
    ?assertEqual(["memory_entities/lost_increment"], Judge(memory_entities)).

a_count_in_memory_is_lost_only_with_a_report_test() ->
    Counter = {memory_entities, 50},
    Events = [cut(100, 200), increment(150, 1, Counter, 0), increment(160, 3, Counter, 0)],
    Report = log(205, <<"states of entities are lost, entities: memory_entities">>),
    End = #{lists => [{Counter, 1}]},
    ?assertEqual(["memory_entities/lost_increment_not_reported"], judge(Events, End)),
    ?assertEqual([], judge([Events, Report], End)).

a_counter_has_no_increment_twice_and_none_that_was_refused_test() ->
    Counter = {database_entities, 50},
    Refused = [request(160, 3, 2, {increment, Counter}, {error, {save_failed, conflict}}), {160, 3, {counted, 2, 0}}],
    Judge = fun(Count) ->
        judge([cut(100, 200), increment(150, 1, Counter, 0), Refused], #{lists => [{Counter, Count}]})
    end,
    ?assertEqual([], Judge(1)),
    ?assertEqual(["database_entities/counted_twice"], Judge(2)).

%%%===================================================================
%%% Service
%%%===================================================================

a_request_may_fail_only_during_a_failover_test() ->
    Fail = fun(At, Host) -> request(At, Host, 1, {read, ?CART}, {error, timeout}) end,
    ?assertEqual([], judge([cut(100, 200), Fail(110, 1)])),
    ?assertEqual(["map_entities/fails_on_majority"], judge([cut(100, 200), Fail(120, 1)])),
    ?assertEqual(["map_entities/fails_on_minority"], judge([cut(100, 200), Fail(120, 3)])),
    ?assertEqual(["map_entities/fails_without_fault"], judge([stop(100, 3), Fail(101, 1)])).

a_failover_excuses_only_the_keys_of_the_lost_node_test() ->
    Judge = fun(Home) ->
        judge([
            read(90, Home, ?CART, 1, []), kill(100, 3), request(101, 1, 2, {read, ?CART}, {error, timeout})
        ])
    end,
    ?assertEqual([], Judge(3)),
    ?assertEqual(["map_entities/fails_in_failover"], Judge(2)).

a_kill_is_a_loss_also_if_its_node_restarts_at_once_test() ->
    Fail = request(101, 1, 2, {read, ?CART}, {error, timeout}),
    ?assertEqual([], judge([read(90, 3, ?CART, 1, []), kill(100, 3), start(100, 3), Fail])).

neither_a_restart_nor_an_earlier_fault_excuses_a_failure_test() ->
    Fail = request(131, 1, 1, {read, ?CART}, {error, timeout}),
    ?assertEqual(["map_entities/fails_without_fault"], judge([kill(100, 3), start(130, 3), Fail])),
    ?assertEqual(["map_entities/fails_on_minority"], judge([cut(90, 200), kill(100, 2), Fail])).

a_step_of_a_clock_excuses_a_failure_only_if_its_node_takes_that_time_test() ->
    Step = [{100, 3, {did, clock, [3600]}}, {105, 3, {did, clock, [0]}}],
    Fail = fun(At) -> request(At, 1, 1, {read, ?CART}, {error, timeout}) end,
    ?assertEqual(["map_entities/fails_without_fault"], judge([Step, Fail(102)])),
    ?assertEqual(["map_entities/fails_without_fault"], judge([Step, Fail(300)])),
    ?assertEqual([], judge([stop(90, 3), Step, start(101, 3), Fail(300)])).

a_late_reply_is_a_finding_also_if_it_succeeds_test() ->
    Slow = [{120, 1, {request, 1, {read, ?SINGLETON}}}, {129, 1, {reply, 1, {ok, {0, none}}}}],
    ?assertEqual(["singleton/late_reply"], judge([kill(100, 3), Slow])),
    ?assertEqual([], judge([kill(110, 3), Slow])).

a_quorum_is_owed_after_killed_nodes_were_replaced_test() ->
    Replaced = [restart(100, 1, [wipe]), restart(150, 2, [wipe]), kill(200, 3)],
    Fail = request(230, 1, 1, {read, ?SINGLETON}, {error, timeout}),
    ?assertEqual(["singleton/fails_on_majority"], judge([Replaced, Fail])),
    ?assertEqual([], judge([kill(150, 2), kill(200, 3), Fail])).

%%%===================================================================
%%% Voters
%%%===================================================================

a_quorum_drops_its_dead_voters_except_the_third_of_three_test() ->
    Five = [start(10, 4), start(10, 5), kill(100, 5)],
    ?assertEqual(certain, quorum(1, [Five, kill(120, 4), kill(140, 3)])),
    ?assertEqual(possible, quorum(1, [Five, kill(105, 4), kill(110, 3)])),
    ?assertEqual(possible, quorum(1, [Five, kill(101, 4), kill(102, 3)])),
    ?assertEqual(none, quorum(1, [Five, kill(100, 4), kill(100, 3), kill(100, 2)])),
    ?assertEqual(none, quorum(1, [kill(100, 3), kill(150, 2)])),
    ?assertEqual(certain, quorum(1, [cut(100, 170), kill(170, 2)])).

a_voter_that_stops_beside_a_quorum_is_dropped_test() ->
    ?assertEqual(certain, quorum(1, [kill(100, 3), stop(120, 2)])),
    ?assertEqual(none, quorum(3, [cut(100, 490), stop(120, 2), stop(130, 1)])).

only_the_half_with_the_oldest_voter_goes_on_test() ->
    Halves = [stop(20, 3), start(30, 3), start(30, 4), {100, 0, {did, cut, [3, 4, 6, 7]}}],
    Grown = [Halves, start(120, 5), start(120, 6), start(120, 7)],
    ?assertEqual([certain, none], [quorum(Host, Halves) || Host <- [1, 3]]),
    ?assertEqual([certain, none], [quorum(Host, Grown) || Host <- [1, 3]]).

a_half_does_not_drop_the_previous_release_test() ->
    Halves = [stop(20, 3), start(30, 3), start_released(30, 4), {100, 0, {did, cut, [3, 4]}}],
    ?assertEqual(none, quorum(1, Halves)),
    ?assertEqual(certain, quorum(1, [Halves, start(120, 5)])).

two_voters_need_each_other_unless_one_has_departed_test() ->
    Two = [stop(20, 3), stop(20, 2), start(30, 2)],
    ?assertEqual(none, quorum(1, [Two, kill(100, 2)])),
    ?assertEqual(certain, quorum(1, [Two, begin_stop(97, 2), kill(100, 2)])),
    ?assertEqual(certain, quorum(2, [Two, begin_stop(97, 1), kill(100, 1)])).

a_node_gives_up_its_vote_at_the_start_of_its_stop_test() ->
    Stops = fun(At) -> [[begin_stop(At, Host), kill(100, Host)] || Host <- [1, 2]] end,
    ?assertEqual(certain, quorum(3, [Stops(95), cut(100, 490)])),
    ?assertEqual(possible, quorum(3, [Stops(99), cut(100, 490)])),
    ?assertEqual(["voters/forced_without_cause"], judge([Stops(95), force(101, 3)])).

a_deaf_node_can_give_up_its_vote_test() ->
    Judge = fun(Verb) ->
        Cut = [{50, 0, {did, Verb, [3]}}, stop(55, 3), {60, 0, {did, heal, []}}],
        judge([Cut, kill(100, 2), start(110, 3), force(111, 1)])
    end,
    ?assertEqual([[], ["voters/forced_without_cause"]], lists:map(Judge, [deaf, cut])),
    ?assertEqual(["voters/forced_without_cause"], Judge(mute)).

a_force_finishes_a_departure_that_a_kill_has_interrupted_test() ->
    Stops = [{50, 3, {did, slow_disk, []}} | [[begin_stop(95, Host), kill(100, Host)] || Host <- [1, 2]]],
    ?assertEqual(certain, quorum(3, Stops)),
    ?assertEqual([], judge([Stops, force(101, 3)])),
    ?assertEqual(possible, quorum(3, [Stops, cut(100, 490)])).

a_node_whose_drain_has_succeeded_no_longer_votes_test() ->
    Drains = [{50, 3, {did, slow_disk, []}}, drain(97, 1), drain(97, 2)],
    ?assertEqual(certain, quorum(3, [Drains, cut(100, 490)])),
    ?assertEqual(none, quorum(1, [Drains, cut(100, 490), undrain(110, 1), undrain(110, 2)])).

an_undrained_node_votes_again_test() ->
    Undrained = [drain(50, 1), drain(50, 2), undrain(60, 1), undrain(60, 2)],
    ?assertEqual([certain, none], [quorum(Host, [Undrained, cut(100, 490)]) || Host <- [1, 3]]).

a_drained_node_goes_on_when_all_voters_have_ended_test() ->
    Failure = [drain(50, 3), kill(100, 1), kill(100, 2), undrain(110, 3)],
    ?assertEqual(certain, quorum(3, Failure)),
    ?assertEqual([], judge([Failure, force(101, 3)])),
    ?assertEqual(["voters/forced_without_cause"], judge([drain(50, 3), cut(100, 200), force(120, 3)])).

a_successor_that_is_still_starting_gets_the_vote_test() ->
    Stops = [boot(100, 4), [stop(101, Host) || Host <- ?HOSTS]],
    Meeting = {101, 1, {saw, meeting, 100000, {ok, ok}}},
    ?assertEqual(["node/late_start"], judge([Stops, Meeting])),
    ?assertEqual([], judge(Stops)).

newcomers_give_a_minority_no_quorum_test() ->
    ?assertEqual(none, quorum(3, [{100, 0, {did, cut, [3, 4, 5]}}, start(101, 4), start(101, 5)])).

a_voter_gets_a_quorum_when_each_missing_one_has_an_heir_test() ->
    ?assertEqual(none, quorum(1, [kill(100, 2), restart(100, 3, [wipe])])),
    ?assertEqual(certain, quorum(1, [restart(100, 2, [wipe]), restart(100, 3, [wipe])])).

a_majority_drops_dead_voters_also_beside_the_previous_release_test() ->
    Old = [start_released(10, 4), start(10, 5)],
    ?assertEqual(certain, quorum(4, [Old, kill(100, 1), kill(120, 2), kill(140, 3)])),
    ?assertEqual(none, quorum(4, [Old, kill(100, 1), kill(100, 2), kill(100, 3)])).

only_two_running_releases_are_a_cause_for_differing_versions_test() ->
    Old = [{10, 4, {started, shop@web4, released}}, {11, 4, {ready, ok}}],
    Doctor = {300, 1, {saw, doctor, 300000, {ok, [{version_differs, <<>>}]}}},
    IsInvented = fun(Events) -> lists:member("doctor_invents/version_differs", judge([Events, Doctor])) end,
    ?assertEqual([false, true, true], lists:map(IsInvented, [Old, [Old, stop(20, 4), start(30, 4)], []])).

a_force_needs_the_end_of_the_missing_vm_except_in_the_previous_release_test() ->
    Split = [{100, 0, {did, cut, [1, 4]}}, start(120, 4), force(121, 1), {200, 0, {did, heal, []}}],
    ?assertEqual(["voters/forced_without_cause"], judge([stop(50, 3), Split])),
    ?assertEqual([], judge([stop(50, 3), kill(99, 2), Split])),
    ?assertEqual([], judge([stop(20, 1), start_released(30, 1), stop(50, 3), Split])).

only_a_force_with_a_cause_excuses_a_second_leader_test() ->
    Split = [{100, 0, {did, cut, [1, 4]}}, start(120, 4), {200, 0, {did, heal, []}}],
    Two = [stop(20, 1), start_released(30, 1), stop(50, 3), Split],
    Force = force(121, 1),
    Rival = log(205, <<"this node has met a second set of voters, and joins it">>),
    Children = fun(Until) -> [child(130, Until, 2, ?SINGLETON), child(131, 600, 1, ?SINGLETON)] end,
    ?assertEqual([], judge([Two, Force, Rival, Children(205)])),
    ?assertEqual(["singleton/two_children"], judge([Two, Force, Children(300)])),
    ?assertEqual(["singleton/two_children"], judge([Two, Children(205)])),
    ?assertEqual(["log_invents/this_node_has_met_a_second"], judge([Two, Rival])),
    ?assertEqual(
        ["voters/forced_without_cause", "singleton/two_children"], judge([cut(100, 200), Force, Children(205)])
    ).

an_automatic_force_has_a_rival_only_in_voters_that_return_test() ->
    Forced = [drain(50, 3), kill(60, 1), kill(60, 2), force(61, 3), undrain(70, 3), cut(100, 200)],
    Children = [child(80, 600, 3, ?SINGLETON), child(131, 205, 1, ?SINGLETON)],
    Wiped = [{110, Host, {did, wipe, []}} || Host <- [1, 2]],
    HasTwo = fun(Disks) ->
        lists:member("singleton/two_children", judge([Forced, Disks, start(120, 1), start(120, 2), Children]))
    end,
    ?assertNot(HasTwo([])),
    ?assert(HasTwo(Wiped)).

a_check_does_not_hide_that_a_quorum_needs_an_operator_test() ->
    Lacks = {400, 1, {saw, quorum_after_repair, 400000, {ok, false}}},
    ?assertEqual(["voters/needs_operator"], judge([kill(100, 3), Lacks])),
    ?assertEqual([], judge([kill(100, 3), kill(100, 2), Lacks])).

%%%===================================================================
%%% Children
%%%===================================================================

a_second_leader_is_excused_by_a_pause_and_not_by_a_cut_test() ->
    Children = [child(1, 201, 3, ?SINGLETON), child(110, 600, 1, ?SINGLETON)],
    Leases = [{116, 1, {leads, 2}}, {200, 3, {leads, 1}}],
    ?assertEqual([], judge([pause(100, 200, 3), Children])),
    ?assertEqual(["singleton/two_children"], judge([cut(100, 200), Children])),
    ?assertEqual(["singleton/fence_fell"], judge([pause(100, 200, 3), Children, Leases])).

a_paused_singleton_answers_no_more_and_on_the_previous_release_once_test() ->
    Pause = [pause(100, 200, 3), child(50, 201, 3, ?SINGLETON), child(110, 600, 1, ?SINGLETON)],
    Call = fun(Id, Result) ->
        [{99, 3, {request, Id, {read, ?SINGLETON}}}, {200, 3, {served, Id, []}}, {200, 3, {reply, Id, Result}}]
    end,
    Answer = {ok, {0, none}},
    Released = [stop(20, 3), start_released(30, 3), Pause],
    ?assertEqual([], judge([Pause, Call(1, {error, lease_expired})])),
    ?assertEqual(["singleton/answers_after_pause"], judge([Pause, Call(1, Answer)])),
    ?assertEqual([], judge([Released, Call(1, Answer)])),
    ?assertEqual(["singleton/answers_after_pause"], judge([Released, Call(1, Answer), Call(2, Answer)])).

a_busy_singleton_may_answer_late_and_must_still_stop_in_time_test() ->
    Busy = {105, 3, {did, busy_singleton, []}},
    Late = [{106, 3, {request, 1, {read, ?SINGLETON}}}, {117, 3, {reply, 1, {ok, {0, none}}}}],
    Children = [child(1, 117, 3, ?SINGLETON), child(111, 600, 1, ?SINGLETON)],
    ?assertEqual(["singleton/late_reply"], judge(Late)),
    ?assertEqual([], judge([Busy, Late])),
    ?assertEqual(["singleton/two_children"], judge([cut(100, 200), Busy, Children])).

the_younger_holder_of_a_via_name_ends_after_the_heal_test() ->
    Judge = fun(End) ->
        Sales = [{150, 1, {sale_began, 1, 7}}, {152, 3, {sale_began, 2, 7}}],
        judge([cut(100, 200), Sales, End])
    end,
    ?assertEqual([], Judge({205, 3, {sale_ended, 2, name_conflict}})),
    ?assertEqual(["names/rival_stays"], Judge({230, 3, {sale_ended, 2, over}})),
    ?assertEqual(["names/older_lost"], Judge({205, 1, {sale_ended, 1, name_conflict}})).

a_singleton_runs_on_the_majority_and_only_there_test() ->
    Judge = fun(Stop, Start) ->
        judge([cut(100, 200), child(1, Stop, 3, ?SINGLETON), child(Start, 600, 1, ?SINGLETON)], #{
            features => [singleton]
        })
    end,
    ?assertEqual([], Judge(109, 111)),
    ?assertEqual(["singleton/no_child"], Judge(109, 129)),
    ?assertEqual(["singleton/runs_without_quorum"], Judge(112, 113)).

both_sides_run_a_child_and_one_stops_after_the_heal_test() ->
    List = {plain_singleton, 0},
    Judge = fun(Rivals) ->
        judge([cut(100, 200), child(1, 600, 1, List), Rivals], #{features => [plain_singleton]})
    end,
    ?assertEqual([], Judge(child(110, 205, 3, List))),
    ?assertEqual(["plain_singleton/no_child"], Judge([])),
    ?assertEqual(["plain_singleton/rival_stays"], Judge(child(110, 300, 3, List))),
    ?assertEqual(
        ["plain_singleton/two_children"], Judge([child(110, 205, 3, List), child(300, 301, 2, List)])
    ).

%%%===================================================================
%%% The map and jobs
%%%===================================================================

the_map_has_the_last_write_of_a_key_test() ->
    Puts = [request(50, 1, 1, {put, 7}, ok), request(60, 1, 2, {put, 7}, ok)],
    Remove = request(70, 1, 3, {remove, 7}, ok),
    ?assertEqual([], judge(Puts, #{map => [{7, 2}]})),
    ?assertEqual(["map/lost_write"], judge(Puts, #{map => [{7, 1}]})),
    ?assertEqual(["map/lost_write"], judge(Puts, #{map => []})),
    ?assertEqual(["map/lost_removal"], judge([Puts, Remove], #{map => [{7, 2}]})).

a_removed_key_returns_only_after_a_cut_of_more_than_a_week_test() ->
    Judge = fun(Seconds) ->
        Writes = [request(150, 3, 1, {local_put, 7}, ok), request(160, 1, 2, {remove, 7}, ok)],
        Cut = [cut(100, 200 + Seconds), {170, 0, {did, skip, [Seconds]}}],
        judge([Cut, Writes], #{map => [{7, 1}], at => 500 + Seconds})
    end,
    ?assertEqual(["map/revived_key"], Judge(7200)),
    ?assertEqual(["map/revived_key"], Judge(?WEEK - 3600)),
    ?assertEqual([], Judge(?WEEK)).

only_a_cut_of_more_than_a_week_causes_missed_removals_test() ->
    Judge = fun(Seconds) ->
        Report = log(205 + Seconds, <<"a map may show removed keys">>),
        judge([cut(100, 200 + Seconds), {170, 0, {did, skip, [Seconds]}}, Report], #{at => 500 + Seconds})
    end,
    ?assertEqual(["log_invents/a_map_may_show_removed_keys"], Judge(?WEEK - 3600)),
    ?assertEqual([], Judge(?WEEK)).

a_write_with_one_copy_returns_with_its_disk_test() ->
    Put = [cut(100, 200), request(150, 3, 1, {local_put, 7}, ok)],
    ?assertEqual(["map/lost_lone_write"], judge([Put, restart(160, 3, [])], #{map => []})),
    ?assertEqual([], judge([Put, restart(160, 3, [wipe])], #{map => []})).

a_write_spreads_on_its_side_test() ->
    Judge = fun(Host) ->
        judge([
            cut(100, 200), request(150, 1, 1, {put, 7}, ok), request(170, Host, 2, {get, 7}, {ok, removed})
        ])
    end,
    ?assertEqual([], Judge(3)),
    ?assertEqual(["map/stale_read"], Judge(2)).

a_job_runs_at_its_time_test() ->
    ?assertEqual([], judge([job(10), run(60, 1)])),
    ?assertEqual(["jobs/early"], judge([job(10), run(55, 1)])),
    ?assertEqual(["jobs/late", "jobs/waited_beside_room"], judge([job(10), run(90, 1)])),
    ?assertEqual(
        ["jobs/cancelled_but_ran"], judge([job(10), request(52, 1, 2, {cancel_job, 1}, ok), run(60, 1)])
    ).

a_job_that_has_not_run_is_still_scheduled_test() ->
    ?assertEqual([], judge(job(9000), #{jobs => [{1, scheduled}]})),
    ?assertEqual(["jobs/lost"], judge(job(9000), #{jobs => []})),
    ?assert(lists:member("jobs/innocent_set_aside", judge(job(9000), #{jobs => [{1, set_aside}]}))).

a_write_that_claims_two_copies_behind_a_cut_must_survive_test() ->
    Job = request(150, 3, 1, {job, #{work => {sleep, 0}, delay => 9000000}}, ok),
    Put = request(150, 3, 2, {put, 7}, ok),
    Loss = [cut(100, 200), restart(160, 3, [wipe])],
    ?assertEqual(["jobs/lost"], judge([Job, Loss])),
    ?assertEqual(["map/lost_write"], judge([Put, Loss], #{map => []})).

a_cancellation_on_any_node_keeps_a_job_from_running_test() ->
    Judge = fun(Results) ->
        Cancels = [request(52, 3, 1 + N, {cancel_job, 1}, Result) || {N, Result} <- lists:enumerate(Results)],
        judge([cut(45, 200), job(20), Cancels, run(70, 1)])
    end,
    Unconfirmed = {error, {unconfirmed, no_quorum}},
    ?assertEqual([], Judge([Unconfirmed])),
    ?assertEqual(["jobs/cancelled_but_ran"], Judge([ok])),
    ?assertEqual(["jobs/cancelled_but_ran"], Judge([ok, Unconfirmed])).

the_only_voter_adds_a_job_with_one_copy_test() ->
    Alone = [stop(20, 2), stop(40, 3)],
    Add = fun(Result) -> request(150, 1, 1, {job, #{work => {sleep, 0}, delay => 9000000}}, Result) end,
    Judge = fun(Events) -> judge(Events, #{features => [jobs]}) end,
    ?assertEqual(["jobs/fails_without_fault"], Judge([Alone, Add({error, too_few_nodes})])),
    ?assert(lists:member("jobs/lost", Judge([Alone, Add(ok), restart(160, 1, [])]))),
    ?assertNot(lists:member("jobs/lost", Judge([Alone, Add(ok), restart(160, 1, [wipe])]))).

a_cancellation_is_unconfirmed_only_without_a_member_that_it_needs_test() ->
    MayFail = fun({Add, Cancel}, Host, Fault) ->
        Added = request(50, 1, 1, {Add, #{work => once, delay => 9000000}}, ok),
        Unconfirmed = request(150, Host, 2, {Cancel, 1}, {error, {unconfirmed, no_quorum}}),
        judge([Added, Fault, Unconfirmed]) =:= []
    end,
    Job = {job, cancel_job},
    Reminder = {reminder, cancel_reminder},
    ?assertNot(MayFail(Reminder, 1, [])),
    ?assertNot(MayFail(Reminder, 1, kill(100, 3))),
    ?assert(MayFail(Reminder, 1, [cut(100, 200), kill(101, 3)])),
    Return = fun(At) -> [cut(100, At), kill(101, 3), start(At, 3)] end,
    ?assert(MayFail(Reminder, 1, Return(149.9))),
    ?assertNot(MayFail(Reminder, 1, Return(120))),
    ?assert(MayFail(Reminder, 1, cut(100, 200))),
    ?assertNot(MayFail(Job, 1, cut(100, 200))),
    ?assert(MayFail(Job, 3, cut(100, 200))),
    ?assert(MayFail(Job, 1, [start(10, 4), start(10, 5), {100, 0, {did, cut, [4]}}, cut(100, 200)])).

only_the_ends_of_three_vms_set_a_job_aside_test() ->
    IsInnocent = fun(Fault) ->
        Info = #{fence => 1, attempt => 1},
        Runs = [[{At, 3, {run_began, At, 1, Info}}, Fault(At)] || At <- [100, 200, 300]],
        lists:member("jobs/innocent_set_aside", judge([job(50), Runs], #{jobs => [{1, set_aside}]}))
    end,
    Failure = fun(At) -> {At + 12, 3, {run_ended, At, {error, planned}}} end,
    Cut = fun(At) -> [cut(At + 1, At + 30), Failure(At)] end,
    ?assertNot(IsInnocent(fun(At) -> restart(At + 1, 3, []) end)),
    ?assertNot(IsInnocent(fun(At) -> [Cut(At), restart(At + 20, 3, [])] end)),
    ?assert(IsInnocent(Cut)),
    ?assert(IsInnocent(fun(At) -> [pause(At + 1, At + 11, 3), Failure(At)] end)),
    ?assert(IsInnocent(fun(At) -> [Cut(At), restart(At + 70, 3, [])] end)).

a_long_pause_excuses_only_a_start_that_it_has_interrupted_test() ->
    Judge = fun(Starts) ->
        Info = #{fence => 1, attempt => 1},
        Runs = [[{At, 3, {run_began, Key, Key, Info}}, {At, 3, {run_ended, Key, ok}}] || {Key, At} <- Starts],
        judge([cut(100, 200), pause(100, 150, 3), Runs], #{features => [jobs]})
    end,
    ?assertEqual([], Judge([{1, 150}])),
    ?assertEqual(["jobs/began_without_quorum"], Judge([{1, 150}, {2, 150}])),
    ?assertEqual(["jobs/began_without_quorum"], Judge([{1, 150.5}])).

only_an_interrupted_run_is_repeated_test() ->
    ?assertEqual([], judge([job(50), run(100, 3), cut(101, 200), run(115, 1)])),
    ?assertEqual(["jobs/repeated"], judge([job(50), run(100, 2), cut(101, 200), run(115, 1)])),
    ?assertEqual(
        ["jobs/repeated"], judge([job(50), run(100, 2), kill(100.5, 3), cut(101, 200), run(115, 1)])
    ).

a_minority_begins_no_job_test() ->
    Events = [job(50), cut(95, 200), run(100, 3), run(111, 1)],
    ?assertEqual(["jobs/began_without_quorum"], judge(Events, #{features => [jobs]})).

the_run_of_a_lost_node_is_repeated_in_time_test() ->
    Long = [job(50), {100, 3, {run_began, 9, 1, #{fence => 1, attempt => 1}}}],
    ?assertEqual([], judge([Long, kill(101, 3), run(110, 1)])),
    ?assert(lists:member("jobs/not_repeated", judge([Long, kill(101, 3), run(140, 1)]))),
    ?assert(lists:member("jobs/not_taken_over", judge([Long, cut(101, 200), {112, 3, {run_ended, 9, ok}}]))).

an_early_run_of_a_lost_node_is_repeated_at_the_time_of_the_job_test() ->
    WrongTime = [stop(55, 3), {60, 3, {did, clock, [40]}}, start(61, 3)],
    Early = [job(80), WrongTime, {90, 3, {run_began, 9, 1, #{fence => 1, attempt => 1}}}],
    ?assertEqual([], judge([Early, kill(91, 3), run(130, 1)])),
    ?assert(lists:member("jobs/not_repeated", judge([Early, kill(91, 3), run(150, 1)]))).

both_sides_run_a_reminder_test() ->
    Events = [request(50, 1, 1, {reminder, #{work => once, delay => 80000}}, ok), cut(100, 200), run(130, 1)],
    ?assertEqual([], judge([Events, run(130.5, 3)])),
    ?assertEqual(["reminders/late_on_minority"], judge(Events)).

a_job_is_killed_at_its_timeout_and_never_before_test() ->
    Judge = fun(Work, Seconds) ->
        Run = [
            {50.5, 1, {run_began, 9, 1, #{fence => 1, attempt => 1}}},
            {50.5 + Seconds, 1, {run_ended, 9, killed}}
        ],
        Again = [
            {51 + Seconds, 1, {run_began, 10, 1, #{fence => 1, attempt => 2}}},
            {52 + Seconds, 1, {run_ended, 10, ok}}
        ],
        judge([request(49, 1, 1, {job, #{work => Work, delay => 0}}, ok), Run, Again])
    end,
    Timeout = shop_jobs:timeout_ms() div 1000,
    ?assertEqual([], Judge(hang_once, Timeout)),
    ?assertEqual(["jobs/timeout_missed"], Judge(hang_once, 2 * Timeout)),
    ?assertEqual(["jobs/killed"], Judge({sleep, 2000}, 1)).

each_time_of_a_schedule_has_one_job_test() ->
    Runs = cron_runs(20, 500),
    ?assertEqual([], judge_cron(Runs)),
    ?assertEqual(["cron/missed"], judge_cron(Runs -- [cron_run({cron, 1}, 100, 100)])),
    ?assertEqual(["cron/repeated"], judge_cron([Runs, cron_run({cron, 1}, 100, 101)])).

the_times_of_an_outage_are_made_up_for_with_one_run_test() ->
    Events = [
        cron_runs(20, 240), [[kill(250, Host), start(345, Host)] || Host <- ?HOSTS], cron_runs(360, 500)
    ],
    ?assertEqual([], judge_cron([Events, cron_run({cron, 3}, 300, 347)])),
    ?assertEqual(["cron/not_made_up_for"], judge_cron(Events)),
    Twice = [cron_run({cron, 3}, 300, 347), cron_run({cron, 1}, 320, 347), cron_run({cron, 1}, 340, 348)],
    ?assert(lists:member("cron/made_up_for_twice", judge_cron([Events, Twice]))).

%%%===================================================================
%%% Messages, names and groups
%%%===================================================================

messages_arrive_once_and_in_order_test() ->
    ?assertEqual([], judge(session([1, 2, 3]))),
    ?assertEqual(["messages/lost", "messages/late"], judge(session([1, 2]))),
    ?assert(lists:member("messages/out_of_order", judge(session([1, 3, 2])))).

a_monitor_fires_for_a_death_or_a_long_silence_of_its_own_peer_test() ->
    Session = session([1, 2, 3]),
    Down = fun(At) -> {At, 1, {session_ended, 9, noconnection}} end,
    OtherCut = [{100, 0, {did, cut, [2]}}, {200, 0, {did, heal, []}}],
    ?assertEqual([], judge([Session, kill(100, 3), Down(103)])),
    ?assertEqual([], judge([Session, cut(100, 200), Down(160)])),
    ?assertEqual(["messages/late_down"], judge([Session, kill(100, 3), Down(160)])),
    ?assertEqual(["messages/outlasts_silence"], judge([Session, cut(100, 200)])),
    ?assertEqual(["messages/false_down"], judge([Session, cut(100, 110), Down(108)])),
    ?assertEqual(["messages/false_down"], judge([Session, OtherCut, Down(160)])).

a_monitor_is_owed_only_while_its_process_runs_test() ->
    Session = session([1, 2, 3]),
    Closed = fun(At) -> {At, 1, {session_closed, 9}} end,
    ?assertEqual([], judge([Session, kill(100, 3), Closed(101)])),
    ?assertEqual(["messages/late_down"], judge([Session, kill(100, 3), Closed(160)])).

a_message_to_a_group_reaches_the_side_of_its_publisher_test() ->
    Judge = fun(Hosts) ->
        judge([cut(100, 200), {150, 1, {published, 1, 1}}, [{150, Host, {news, 1, 1}} || Host <- Hosts]])
    end,
    ?assertEqual([], Judge([1, 2])),
    ?assertEqual(["groups/not_delivered"], Judge([1])),
    ?assertEqual(["groups/wrong_sequence"], Judge([1, 2, 2])).

the_names_of_a_killed_node_disappear_and_no_others_test() ->
    Sees = fun(At, Hosts) -> {At, 1, {sees, names, lists:map(fun history_nodes:name/1, Hosts)}} end,
    Events = [Sees(1, ?HOSTS), kill(100, 3)],
    ?assertEqual([], judge([Events, Sees(108, [1, 2])])),
    ?assertEqual(["names/not_gone"], judge([Events, Sees(130, [1, 2])])),
    ?assertEqual(["names/not_seen"], judge([Events, Sees(108, [1])])).

a_stream_brings_its_whole_file_test() ->
    Upload = fun(Peer) ->
        [cut(100, 200), request(150, 1, 1, {upload, history_nodes:name(Peer)}, {error, timeout})]
    end,
    ?assertEqual([], judge(Upload(3))),
    ?assertEqual(["streams/upload_fails"], judge(Upload(2))),
    ?assertEqual(["streams/damaged_file"], judge({50, 1, {file_ended, damaged}})).

%%%===================================================================
%%% Nodes and diagnoses
%%%===================================================================

a_cold_start_needs_most_disks_of_the_last_voters_test() ->
    Killed = [kill(100, Host) || Host <- ?HOSTS],
    InTurn = [stop(100 + 10 * Host, Host) || Host <- ?HOSTS],
    ?assertEqual(["node/cold_start_too_early"], judge([Killed, start(200, 1)])),
    ?assertEqual([], judge([Killed, start(200, 1), start(200, 2)])),
    ?assertEqual([], judge([InTurn, start(200, 3)])),
    ?assertEqual(["node/cold_start_too_early"], judge([InTurn, start(200, 1), start(200, 2)])).

the_last_node_of_a_majority_that_stops_in_turn_starts_alone_test() ->
    Events = [kill(100, 1), stop(120, 2), stop(130, 3)],
    ?assertEqual([], judge([Events, start(200, 3)])),
    ?assertEqual(["node/cold_start_too_early"], judge([Events, start(200, 2)])),
    ?assertEqual(["node/cold_start_too_early"], judge([Events, start(200, 1)])).

a_cold_start_that_lacks_several_voters_waits_for_a_minute_test() ->
    Judge = fun(Hosts, Ready) ->
        Boots = [[boot(200, Host), {Ready, Host, {ready, ok}}] || Host <- Hosts],
        judge([start(10, 4), start(10, 5), [kill(100, Host) || Host <- [1, 2, 3, 4, 5]], Boots])
    end,
    ?assertEqual([], Judge([1, 2, 3, 4], 201)),
    ?assertEqual(["node/late_start"], Judge([1, 2, 3, 4], 261)),
    ?assertEqual(["node/cold_start_too_early"], Judge([1, 2, 3], 250)),
    ?assertEqual([], Judge([1, 2, 3], 261)),
    ?assertEqual(["node/late_start"], Judge([1, 2, 3], 320)).

a_restored_disk_counts_for_a_cold_start_and_an_empty_one_does_not_test() ->
    Judge = fun(Verb) ->
        Disk = [{101, 2, {did, backup, []}}, {102, 2, {did, Verb, []}}],
        judge([[kill(100, Host) || Host <- ?HOSTS], Disk, start(200, 1), start(200, 2)])
    end,
    ?assertEqual([], Judge(restore)),
    ?assertEqual(["node/cold_start_too_early"], Judge(wipe)).

a_cluster_that_needs_no_voters_starts_by_its_contacts_test() ->
    InTurn = [stop(100 + 10 * Host, Host) || Host <- ?HOSTS],
    ?assertEqual([], judge([InTurn, start(200, 1), start(200, 2), start(200, 3)], #{features => []})),
    ?assertEqual(["node/cold_start_too_early"], judge([InTurn, start(200, 3)], #{features => []})).

empty_contacts_found_no_cluster_without_the_last_one_test() ->
    Wiped = [[stop(100 + 10 * Host, Host), {150, Host, {did, wipe, []}}] || Host <- ?HOSTS],
    ?assertEqual(["node/cold_start_too_early"], judge([Wiped, start(200, 1), start(200, 2)])),
    ?assertEqual([], judge([Wiped, start_released(200, 1), start_released(200, 2)])),
    ?assertEqual([], judge([Wiped, start(200, 1), start(200, 2), start(200, 3)])).

a_cold_start_may_wait_a_minute_for_a_node_that_was_killed_in_its_stop_test() ->
    Boots = [[boot(200, Host), {261, Host, {ready, ok}}] || Host <- [1, 2]],
    Kills = [kill(100, 3), kill(101, 1), kill(101, 2)],
    ?assertEqual([], judge([begin_stop(95, 3), Kills, Boots])),
    ?assertEqual(["node/late_start"], judge([Kills, Boots])).

a_renewed_node_may_wait_for_the_voters_that_were_stopped_while_shut_out_test() ->
    Stopped = [shut_out(50, ?HOSTS), stop(80, 2), stop(85, 3), renew(90, ?HOSTS)],
    ?assertEqual([], judge_rejoin(Stopped, [map])),
    ?assertEqual([], judge_rejoin(Stopped, [])).

a_renewed_node_does_not_wait_if_its_side_has_what_a_start_needs_test() ->
    Findings = ["doctor_invents/start_awaits_majority", "node/late_start", "plain_singleton/no_child"],
    AllRenewed = [shut_out(50, ?HOSTS), renew(90, ?HOSTS)],
    ?assertEqual(Findings, judge_rejoin(AllRenewed, [map])),
    ?assertEqual(Findings, judge_rejoin(AllRenewed, [])),
    Returned = [AllRenewed, stop(80, 2), stop(85, 3), boot(95, 2), boot(95, 3)],
    ?assertEqual(Findings, judge_rejoin(Returned, [map])),
    BesideWorker = [shut_out(50, [1, 3]), stop(85, 3), renew(90, [1, 3])],
    ?assertEqual(Findings, judge_rejoin(BesideWorker, [map])).

a_node_that_has_rejoined_does_not_wait_again_test() ->
    Rejoined = [shut_out(50, ?HOSTS), renew(70, ?HOSTS), [{75, Host, {ready, ok}} || Host <- ?HOSTS]],
    ?assertEqual(
        ["doctor_invents/start_awaits_majority", "node/late_start", "plain_singleton/no_child"],
        judge_rejoin([Rejoined, kill(80, 2), kill(80, 3)], [map])
    ).

new_nodes_behind_a_cut_found_no_second_cluster_test() ->
    Events = [{100, 0, {did, cut, [4, 5, 6, 7]}}, [start(101, Host) || Host <- [4, 5, 6, 7]]],
    ?assertEqual(["node/second_cluster"], judge(Events)).

a_node_that_reaches_its_cluster_becomes_ready_test() ->
    Boot = {110, 3, {started, shop@web3, current}},
    ?assertEqual(["node/late_start"], judge([kill(100, 3), Boot])),
    ?assertEqual([], judge([kill(100, 3), cut(105, 490), Boot])).

only_too_few_disks_excuse_the_need_for_an_operator_test() ->
    NeedsOperator = fun(Wiped) ->
        Wipes = [{101, Host, {did, wipe, []}} || Host <- Wiped],
        Boots = [{110, Host, {started, history_nodes:name(Host), current}} || Host <- [1, 2, 3, 4, 5]],
        Waits = {190, 1, {saw, ready_after_repair, 190000, {ok, {error, [no_majority]}}}},
        Kills = [kill(100, Host) || Host <- [1, 2, 3, 4, 5]],
        lists:member("node/needs_operator", judge([start(10, 4), start(10, 5), Kills, Wipes, Boots, Waits]))
    end,
    ?assert(NeedsOperator([])),
    ?assert(NeedsOperator([4, 5])),
    ?assertNot(NeedsOperator([3, 4, 5])).

a_node_does_not_exit_or_become_unready_by_itself_test() ->
    ?assertEqual(["node/died"], judge([cut(100, 200), {150, 3, {exited, 1}}])),
    ?assertEqual(["node/lost_readiness"], judge([cut(100, 200), {150, 3, {ready, {error, [x]}}}])).

each_node_sees_all_members_at_the_end_test() ->
    ?assertEqual(["agreement/members"], judge([], #{members => [shop@web1]})).

doctor_names_the_faults_of_the_plan_and_no_others_test() ->
    Cut = cut(100, 200),
    ?assertEqual([], judge([Cut, doctor(1, [members_unreachable])])),
    ?assertEqual(["doctor_omits/cut"], judge([Cut, doctor(1, [])])),
    ?assertEqual(["doctor_invents/members_unreachable"], judge(doctor(1, [members_unreachable]))),
    ?assertEqual(["doctor_invents/map_file"], judge([Cut, doctor(1, [members_unreachable, map_file])])).

doctor_calls_a_member_replaced_only_if_its_vm_has_ended_test() ->
    Replaced = [start(10, 4), doctor(1, [members_replaced])],
    ?assertEqual([], judge([kill(100, 3), Replaced])),
    ?assertEqual(["doctor_invents/members_replaced", "doctor_omits/cut"], judge([cut(100, 200), Replaced])).

each_pod_is_a_contact_test() ->
    Events = [cut(100, 200), doctor(1, [members_unreachable, contact_unreachable])],
    ?assertEqual(["doctor_invents/contact_unreachable"], judge(Events, #{contacts => 1})),
    ?assertEqual([], judge(Events, #{contacts => 1, features => [pods]})).

only_a_wrong_clock_leaves_a_path_to_a_node_without_a_token_test() ->
    Events = [{130, 3, {did, expire, []}}, doctor(1, [no_path])],
    ?assertEqual(["doctor_invents/no_path"], judge(Events)),
    ?assertEqual([], judge([{120, 2, {did, clock, [-40]}} | Events])).

doctor_reports_a_missing_quorum_only_on_the_minority_test() ->
    Judge = fun(Host, Ids) ->
        judge([cut(100, 200), doctor(Host, [members_unreachable | Ids])], #{features => [jobs]})
    end,
    ?assertEqual([], Judge(3, [no_majority, queue_no_quorum])),
    ?assertEqual(["doctor_omits/no_quorum"], Judge(3, [no_majority])),
    ?assertEqual(["doctor_omits/no_majority"], Judge(3, [queue_no_quorum])),
    ?assertEqual(["doctor_invents/no_majority"], Judge(1, [no_majority])),
    ?assertEqual(["doctor_invents/queue_no_quorum"], Judge(1, [queue_no_quorum])).

a_node_that_has_never_joined_cannot_name_a_paused_member_test() ->
    Alone = [stop(50, 3), {60, 3, {did, start_without_address, []}}, {60, 3, {started, shop@web3, current}}],
    ?assertEqual([], judge([Alone, pause(100, 200, 1), doctor(3, [])])),
    ?assertEqual(["doctor_omits/pause"], judge([Alone, pause(100, 200, 1), doctor(2, [])])).

the_log_names_the_faults_of_the_plan_and_no_others_test() ->
    Full = [{100, 1, {did, fill, []}}, request(101, 1, 1, {put, 7}, {error, {disk, <<>>}})],
    Error = log(101, <<"No space left">>),
    Loss = log(101, <<"barrel_p2p: a state of an entity is lost">>),
    Expired = {100, 1, {did, expire, []}},
    ?assertEqual([], judge([Full, Error])),
    ?assertEqual(["log_omits/full_disk"], judge(Full)),
    ?assertEqual(["log_invents/no_space_left"], judge(Error)),
    ?assertEqual(["log_invents/a_state_of_an_entity_is"], judge([stop(100, 3), Loss])),
    ?assertEqual(
        ["log_invents/the_token_server_crashed"], judge([Expired, log(101, <<"the token server crashed">>)])
    ).

a_resource_may_grow_only_at_first_test() ->
    Flat = maps:from_keys([resident_kib, erlang_kib, processes, descriptors, files, disk_kib], 1),
    Measure = fun(Top) ->
        [{N * 10, 1, {usage, Flat#{atoms => min(N, Top) * 10}}} || N <- lists:seq(1, 24)]
    end,
    ?assertEqual([], judge(Measure(12))),
    ?assertEqual(["growth/atoms"], judge(Measure(24))).

the_log_of_a_raft_server_grows_only_with_its_requests_test() ->
    Flat = maps:from_keys([resident_kib, atoms, processes, descriptors, files, disk_kib], 1),
    Samples = [{N * 10, 1, {usage, Flat#{erlang_kib => N * 50}}} || N <- lists:seq(1, 9)],
    Reads = [read(70, 1, ?SAFE, Id, []) || Id <- lists:seq(1, 30)],
    ?assertEqual(["growth/erlang_kib"], judge(Samples)),
    ?assertEqual([], judge([Samples, Reads])).

%%%===================================================================
%%% Probes
%%%===================================================================

a_probe_counts_only_what_could_have_failed_test() ->
    Count = fun(At) ->
        {[], Counts} = run_checker([cut(100, 200), read(At, 1, ?SINGLETON, 1, [])], #{}),
        maps:get({singleton, fails_on_majority}, Counts, 0)
    end,
    ?assertEqual(0, Count(105)),
    ?assertEqual(1, Count(120)).

a_hundred_seeds_must_reach_each_probe_test() ->
    All = maps:from_keys(check_history:probes(), 1),
    Unreached = fun(Counts, Absent, Seeds) ->
        history_probes:list_unreached(history_probes:sum([Counts], Absent), Seeds)
    end,
    ?assertEqual([], Unreached(All, [], 100)),
    ?assertEqual([{step, kill}], Unreached(maps:remove({step, kill}, All), [], 100)),
    ?assertEqual([], Unreached(maps:remove({step, kill}, All), [], 99)),
    Optional = maps:without([{scene, raft_snapshot}, {step, lose_replies}], All),
    ?assertEqual([{scene, raft_snapshot}], Unreached(Optional, [elixir], 100)),
    ?assertEqual([{step, lose_replies}], Unreached(Optional, [ra], 100)),
    ?assertEqual([], Unreached(Optional, [ra, elixir], 100)).

%%%===================================================================
%%% Helpers
%%%===================================================================

judge(Events) ->
    judge(Events, #{}).

judge(Events, End) ->
    {Findings, _Counts} = run_checker(Events, End),
    history_report:kinds(Findings).

%% `End' has the time of the check, the lists, the features and contacts of the plan, and the view of each node.
run_checker(Events, End) ->
    Names = lists:map(fun history_nodes:name/1, ?HOSTS),
    At = maps:get(at, End, 500),
    View = maps:merge(#{jobs => [], reminders => []}, maps:without([at, lists, features, contacts], End)),
    Lists = [{List, {ok, Ids}} || {List, Ids} <- maps:get(lists, End, [])],
    Check = [
        {At, 0, {views, Names, [{Host, {ok, View}} || Host <- ?HOSTS]}},
        {At, 0, {lists, [{Host, {ok, Lists}} || Host <- ?HOSTS]}},
        {At, 0, checked}
    ],
    All = lists:flatten([[start(0, Host) || Host <- ?HOSTS], Events, Check]),
    Entries = [{round(Seconds * 1000), Host, Fact} || {Seconds, Host, Fact} <- All, Seconds =< At],
    Plan = #{contacts => maps:get(contacts, End, 3), features => maps:get(features, End, [map]), steps => []},
    check_history:judge(Plan, lists:keysort(1, Entries)).

%% Returns whether the side of a host has a quorum after 300 s.
quorum(Host, Events) ->
    Judge = fun(More) -> judge([Events, More], #{features => [jobs]}) end,
    Doctor = fun(Ids) -> {300, Host, {saw, doctor, 300000, {ok, [{Id, <<>>} || Id <- Ids]}}} end,
    IsOwed = lists:member("doctor_invents/queue_no_quorum", Judge(Doctor([queue_no_quorum]))),
    IsLacking = lists:member("doctor_omits/no_quorum", Judge(Doctor([]))),
    case {IsOwed, IsLacking} of
        {true, false} -> certain;
        {false, false} -> possible;
        {false, true} -> none
    end.

%% Host 1 says that it waits, a new node does not become ready, and the singleton ends at 50 s.
judge_rejoin(Events, Features) ->
    Symptoms = [doctor(1, [start_awaits_majority]), boot(60, 4), child(1, 50, 1, {plain_singleton, 0})],
    Kinds = judge([Events, Symptoms], #{features => [plain_singleton | Features]}),
    lists:sort(Kinds -- ["plain_singleton/not_one_child_at_rest"]).

shut_out(At, Hosts) ->
    [[{At, Host, {did, revoke, []}}, {At + 1, Host, {ready, {error, [{token, revoked}]}}}] || Host <- Hosts].

renew(At, Hosts) ->
    [{At, Host, {did, renew, []}} || Host <- Hosts].

boot(At, Host) ->
    {At, Host, {started, history_nodes:name(Host), current}}.

start(At, Host) ->
    [boot(At, Host), {At + 1, Host, {ready, ok}}].

start_released(At, Host) ->
    [{At, Host, {started, history_nodes:name(Host), released}}, {At + 1, Host, {ready, ok}}].

drain(At, Host) ->
    [{At, Host, {did, drain, []}}, {At + 1, Host, {saw, drain, At * 1000, {ok, {ok, []}}}}].

undrain(At, Host) ->
    [{At, Host, {did, undrain, []}}, {At, Host, {saw, undrain, At * 1000, {ok, {ok, []}}}}].

begin_stop(At, Host) ->
    {At, Host, {did, begin_stop, []}}.

force(At, Host) ->
    {At, Host, {log, warning, <<"the voters go on without the consent of a majority">>}}.

kill(At, Host) ->
    [{At, Host, {did, kill, []}}, {At, Host, {exited, 137}}].

stop(At, Host) ->
    [begin_stop(At, Host), {At + 1, Host, {exited, 0}}].

%% Kills a node, acts on its disk, and starts it when no cut lasts any more.
restart(At, Host, Verbs) ->
    Start =
        case At > 150 andalso At < 200 of
            true -> 201;
            false -> At + 20
        end,
    [kill(At, Host), [{At + 1, Host, {did, Verb, []}} || Verb <- Verbs], start(Start, Host)].

cut(From, To) ->
    [{From, 0, {did, cut, [3]}}, {To, 0, {did, heal, []}}].

pause(From, To, Host) ->
    [{From, Host, {did, pause, []}}, {To, Host, {did, resume, []}}].

request(At, Host, Id, Request, Result) ->
    [{At, Host, {request, Id, Request}}, {At + 1, Host, {reply, Id, Result}}].

%% A request that its own host serves from a state.
serve(At, Host, Request, Id, Ids, Reply) ->
    [request(At, Host, Id, Request, {ok, Reply}), {At, Host, {served, Id, Ids}}].

add(At, Host, List, Id, Ids) ->
    serve(At, Host, {add, List}, Id, Ids, shop_lists:summarize([Id | Ids])).

read(At, Host, List, Id, Ids) ->
    serve(At, Host, {read, List}, Id, Ids, shop_lists:summarize(Ids)).

increment(At, Host, Counter, Found) ->
    [request(At, Host, At, {increment, Counter}, {ok, Found + 1}), {At, Host, {counted, At, Found}}].

%% The minority adds the id 1 to a cart, and the majority the id 2.
conflict() ->
    [cut(100, 200), add(150, 3, ?CART, 1, []), add(160, 1, ?CART, 2, [])].

listed(Ids) ->
    {499, 1, {saw, losses, 499000, {ok, [{?CART, history_world:epoch_ms() + 205000, Ids}]}}}.

child(From, To, Host, List) ->
    Id = {From, Host},
    [{From, Host, {child_began, Id, List, From}}, {To, Host, {child_ended, Id}}].

job(Delay) ->
    request(50, 1, 1, {job, #{work => {sleep, 0}, delay => Delay * 1000}}, ok).

run(At, Host) ->
    [{At, Host, {run_began, At, 1, #{fence => 1, attempt => 1}}}, {At, Host, {run_ended, At, ok}}].

judge_cron(Events) ->
    judge(Events, #{features => [jobs, cron]}).

cron_runs(From, To) ->
    [
        cron_run(Key, At, At)
     || {Key, Ms} <- shop_jobs:schedules(), At <- lists:seq(From, To), At * 1000 rem Ms =:= 0
    ].

cron_run(Key, Time, At) ->
    Epoch = history_world:epoch_ms(),
    Info = #{fence => (Epoch + At * 1000) bsl 16, attempt => 1, scheduled_at => Epoch + Time * 1000},
    [{At, 1, {run_began, {Key, At}, Key, Info}}, {At, 1, {run_ended, {Key, At}, ok}}].

session(Numbers) ->
    Arrivals = [{51, 3, {received, 9, Number}} || Number <- Numbers],
    [{50, 1, {session_began, 9, shop@web3}}, {50, 1, {sent, 9, 3, asleep}} | Arrivals].

doctor(Host, Ids) ->
    {150, Host, {saw, doctor, 150000, {ok, [{Id, <<>>} || Id <- Ids]}}}.

log(At, Text) ->
    {At, 1, {log, error, Text}}.
