%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The rules of the checker, on made-up histories of three nodes. Times are in seconds here.
-module(barrel_p2p_history_checker_tests).

-include_lib("eunit/include/eunit.hrl").

-define(HOSTS, [1, 2, 3]).
-define(CART, {map_entities, 0}).
-define(SAFE, {raft_entities, 0}).

%%%===================================================================
%%% Lists
%%%===================================================================

a_report_does_not_excuse_a_loss_outside_a_netsplit_test() ->
    Events = [cut(100, 200), stop(120, 3), add(150, ?CART, 1), report_loss([1])],
    ?assertEqual([], judge(Events, #{lists => [{?CART, [1]}]})),
    ?assertEqual(["map_entities/lost_update"], judge(Events, #{lists => [{?CART, []}]})).

an_update_of_a_netsplit_is_merged_or_listed_test() ->
    Events = [cut(100, 200), add(150, ?CART, 1)],
    Lost = #{lists => [{?CART, []}]},
    ?assertEqual([], judge([Events, report_loss([1])], Lost)),
    ?assertEqual(["map_entities/loss_not_reported"], judge([Events, report_loss([11])], Lost)),
    ?assertEqual(["map_entities/lost_update"], judge([Events, report_loss([1])], Lost#{features => [merge]})).

raft_may_lose_nothing_in_a_netsplit_test() ->
    Kinds = judge([cut(100, 200), add(150, ?SAFE, 1)], #{lists => [{?SAFE, []}]}),
    ?assert(lists:member("raft_entities/lost_update", Kinds)).

a_state_in_memory_outlasts_a_stop_and_its_loss_in_a_kill_is_reported_test() ->
    Add = add(50, {ring, 0}, 1),
    Lost = #{lists => [{{ring, 0}, []}]},
    Report = log(105, <<"the state of a child is lost, child: partition 0 of ring ring">>),
    ?assert(lists:member("ring/lost_update", judge([Add, stop(100, 3)], Lost))),
    ?assertEqual(["ring/loss_not_reported"], judge([Add, kill(100, 3)], Lost)),
    ?assertEqual([], judge([Add, kill(100, 3), Report], Lost)).

the_report_at_a_cut_covers_later_updates_in_memory_only_if_their_node_is_killed_test() ->
    Report = log(108, <<"the state of a child is lost, child: partition 0 of ring ring">>),
    Events = [cut(100, 200), Report, add(150, {ring, 0}, 1)],
    Lost = #{lists => [{{ring, 0}, []}]},
    ?assertEqual(["ring/loss_not_reported"], judge(Events, Lost)),
    ?assertEqual([], judge([Events, kill(160, 3)], Lost)).

a_read_from_raft_has_each_finished_update_test() ->
    Read = fun(At) -> request(At, 2, {read, ?SAFE}, {ok, {0, none}}) end,
    Events = [cut(100, 200), add(150, ?SAFE, 1)],
    ?assertEqual([], judge([Events, Read(150)], #{lists => [{?SAFE, [1]}]})),
    ?assertEqual(["raft_entities/stale_reply"], judge([Events, Read(160)], #{lists => [{?SAFE, [1]}]})).

an_update_runs_at_most_once_and_not_after_a_refusal_test() ->
    Fail = fun(Reason) -> [cut(100, 105), request(101, 1, {add, ?CART}, {error, Reason})] end,
    ?assertEqual([], judge(Fail(timeout), #{lists => [{?CART, [1]}]})),
    ?assertEqual(["map_entities/doubled_update"], judge(Fail(timeout), #{lists => [{?CART, [1, 1]}]})),
    ?assertEqual(["map_entities/refused_update_ran"], judge(Fail(noproc), #{lists => [{?CART, [1]}]})).

a_request_may_fail_only_during_a_failover_test() ->
    Fail = fun(At) -> request(At, 1, {read, ?CART}, {error, timeout}) end,
    ?assertEqual([], judge([cut(100, 200), Fail(110)])),
    ?assertEqual(["map_entities/fails_on_majority"], judge([cut(100, 200), Fail(120)])),
    ?assertEqual(["map_entities/fails_without_fault"], judge([stop(100, 3), Fail(101)])).

a_second_leader_is_excused_by_a_pause_and_not_by_a_cut_test() ->
    Children = [
        {50, 3, {child_began, 1, {singleton, 0}, 1}},
        {115, 1, {child_began, 2, {singleton, 0}, 2}},
        {201, 3, {child_ended, 1}}
    ],
    Pause = [{100, 3, {did, pause, []}}, {200, 3, {did, resume, []}}],
    Leases = [{116, 1, {leads, 2}}, {200, 3, {leads, 1}}],
    ?assertEqual([], judge([Pause, Children])),
    ?assertEqual(["singleton/two_children"], judge([cut(100, 200), Children])),
    ?assertEqual(["singleton/fence_fell"], judge([Pause, Children, Leases])).

%%%===================================================================
%%% The map and jobs
%%%===================================================================

the_map_has_the_last_write_of_a_key_test() ->
    Puts = [request(50, 1, {put, 7}, ok), request(60, 2, {put, 7}, ok)],
    Remove = request(70, 3, {remove, 7}, ok),
    ?assertEqual([], judge(Puts, #{map => [{7, 2}]})),
    ?assertEqual(["map/lost_write"], judge(Puts, #{map => [{7, 1}]})),
    ?assertEqual(["map/lost_write"], judge(Puts, #{map => []})),
    ?assertEqual(["map/lost_removal"], judge([Puts, Remove], #{map => [{7, 2}]})).

a_job_runs_at_its_time_test() ->
    ?assertEqual([], judge([job(10), run(60, 1)])),
    ?assertEqual(["jobs/early"], judge([job(10), run(55, 1)])),
    ?assertEqual(["jobs/late", "jobs/waited_beside_room"], judge([job(10), run(90, 1)])),
    ?assertEqual(["jobs/cancelled_but_ran"], judge([job(10), request(52, 2, {cancel, 1}, ok), run(60, 1)])).

a_job_that_has_not_run_is_still_scheduled_test() ->
    ?assertEqual([], judge(job(9000), #{jobs => [{1, scheduled}]})),
    ?assertEqual(["jobs/lost"], judge(job(9000), #{jobs => []})),
    ?assert(lists:member("jobs/innocent_set_aside", judge(job(9000), #{jobs => [{1, set_aside}]}))).

only_an_interrupted_run_is_repeated_test() ->
    ?assertEqual([], judge([job(50), run(100, 3), cut(101, 200), run(115, 1)])),
    ?assertEqual(["jobs/repeated"], judge([job(50), run(100, 2), cut(101, 200), run(115, 1)])),
    ?assertEqual(["jobs/repeated"], judge([job(50), cut(95, 200), run(100, 3), run(115, 1)])).

each_time_of_a_schedule_has_one_job_test() ->
    Run = fun(Key, At, Count) ->
        Fence = ((history_world:epoch_ms() + At * 1000) bsl 16) + Count,
        {At, 1, {run_began, {Key, At, Count}, Key, Fence, 1}}
    end,
    Runs = [Run(Key, At, 0) || Key <- shop_jobs:cron_keys(), At <- lists:seq(20, 500, 20)],
    Cron = #{features => [jobs, cron]},
    ?assertEqual([], judge(Runs, Cron)),
    ?assertEqual(["cron/missed"], judge(Runs -- [Run({cron, 1}, 100, 0)], Cron)),
    ?assertEqual(["cron/repeated"], judge([Runs, Run({cron, 1}, 100, 1)], Cron)).

%%%===================================================================
%%% Messages, nodes and diagnoses
%%%===================================================================

messages_arrive_once_and_in_order_test() ->
    ?assertEqual([], judge(session([1, 2, 3]))),
    ?assertEqual(["messages/lost"], judge(session([1, 2]))),
    ?assert(lists:member("messages/out_of_order", judge(session([1, 3, 2])))),
    ?assertEqual(["groups/wrong_sequence"], judge([{50, 1, {news, 2, 1}}, {60, 1, {news, 2, 3}}])).

a_monitor_fires_for_a_death_or_a_long_silence_test() ->
    Session = session([1, 2, 3]),
    Down = fun(At) -> {At, 1, {session_ended, 9, noconnection}} end,
    ?assertEqual([], judge([Session, kill(100, 3), Down(103)])),
    ?assertEqual([], judge([Session, cut(100, 200), Down(160)])),
    ?assertEqual(["messages/late_down"], judge([Session, kill(100, 3), Down(160)])),
    ?assertEqual(["messages/false_down"], judge([Session, cut(100, 110), Down(108)])).

a_monitor_is_owed_only_while_its_process_runs_test() ->
    Session = session([1, 2, 3]),
    Closed = fun(At) -> {At, 1, {session_closed, 9}} end,
    ?assertEqual([], judge([Session, kill(100, 3), Closed(101)])),
    ?assertEqual(["messages/late_down"], judge([Session, kill(100, 3), Closed(160)])).

only_a_destroyed_disk_excuses_the_need_for_an_operator_test() ->
    Waits = {400, 1, {saw, ready_after_repair, 400000, {ok, {error, [no_majority]}}}},
    ?assertEqual(["node/needs_operator"], judge([kill(100, 3), Waits])),
    ?assertEqual([], judge([kill(100, 3), {101, 3, {did, wipe, []}}, Waits])).

a_node_does_not_exit_or_become_unready_by_itself_test() ->
    ?assertEqual(["node/died"], judge([cut(100, 200), {150, 3, {exited, 1}}])),
    ?assertEqual(["node/lost_readiness"], judge([cut(100, 200), {150, 3, {ready, {error, [x]}}}])).

each_node_sees_all_members_at_the_end_test() ->
    ?assertEqual(["agreement/members"], judge([], #{members => [shop@web1]})).

doctor_names_the_faults_of_the_plan_and_no_others_test() ->
    Doctor = fun(Ids) -> {150, 1, {saw, doctor, 150000, {ok, [{Id, <<>>} || Id <- Ids]}}} end,
    ?assertEqual([], judge([cut(100, 200), Doctor([members_unreachable])])),
    ?assertEqual(["doctor_omits/cut"], judge([cut(100, 200), Doctor([])])),
    ?assertEqual(["doctor_invents/members_unreachable"], judge([Doctor([members_unreachable])])),
    ?assertEqual(["doctor_invents/map_file"], judge([cut(100, 200), Doctor([members_unreachable, map_file])])).

the_log_names_the_faults_of_the_plan_and_no_others_test() ->
    Full = [{100, 1, {did, fill, []}}, request(101, 1, {put, 7}, {error, {disk, <<>>}})],
    Error = log(101, <<"No space left">>),
    ?assertEqual([], judge([Full, Error])),
    ?assertEqual(["log_omits/full_disk"], judge(Full)),
    ?assertEqual(["log_invents/no_space_left"], judge([Error])),
    ?assertEqual(["log_invents/a_state_of_an_entity_is"], judge([stop(100, 3), log(101, <<"barrel_p2p: a state of an entity is lost">>)])).

a_resource_may_grow_only_at_first_test() ->
    Flat = maps:from_keys([resident_kib, erlang_kib, processes, descriptors, files, disk_kib], 1),
    Measure = fun(Top) -> [{N * 10, 1, {usage, Flat#{atoms => min(N, Top) * 10}}} || N <- lists:seq(1, 24)] end,
    ?assertEqual([], judge(Measure(12))),
    ?assertEqual(["growth/atoms"], judge(Measure(24))).

%%%===================================================================
%%% Helpers
%%%===================================================================

judge(Events) ->
    judge(Events, #{}).

%% `End' has the lists, the features of the plan, and the view of each node.
judge(Events, End) ->
    Names = lists:map(fun history_nodes:name/1, ?HOSTS),
    Starts = [[{0, Host, {started, Name, current}}, {1, Host, {ready, ok}}] || {Host, Name} <- lists:enumerate(Names)],
    View = maps:merge(#{jobs => []}, maps:without([lists, features], End)),
    Lists = [{List, {ok, Ids}} || {List, Ids} <- maps:get(lists, End, [])],
    Check = [
        {500, 0, {views, Names, [{Host, {ok, View}} || Host <- ?HOSTS]}},
        {500, 0, {lists, [{Host, {ok, Lists}} || Host <- ?HOSTS]}},
        {500, 0, checked}
    ],
    Entries = [{At * 1000, Host, Fact} || {At, Host, Fact} <- lists:flatten([Starts, Events, Check])],
    Plan = #{contacts => 3, features => maps:get(features, End, []), steps => []},
    history_report:kinds(check_history:findings(Plan, lists:keysort(1, Entries))).

cut(From, To) ->
    [{From, 0, {did, cut, [3]}}, {To, 0, {did, heal, []}}].

kill(At, Host) ->
    [{At, Host, {did, kill, []}}, {At, Host, {exited, 137}}].

stop(At, Host) ->
    [{At, Host, {did, begin_stop, []}}, {At + 1, Host, {exited, 0}}].

request(At, Id, Request, Result) ->
    [{At, 1, {request, Id, Request}}, {At + 1, 1, {reply, Id, Result}}].

add(At, List, Id) ->
    request(At, Id, {add, List}, {ok, {1, Id}}).

job(Delay) ->
    request(50, 1, {job, #{work => {sleep, 0}, delay => Delay * 1000}}, ok).

run(At, Host) ->
    [{At, Host, {run_began, At, 1, 1, 1}}, {At, Host, {run_ended, At, ok}}].

session(Numbers) ->
    Arrivals = [{51, 3, {received, 9, Number}} || Number <- Numbers],
    [{50, 1, {session_began, 9, shop@web3}}, {50, 1, {sent, 9, 3, asleep}} | Arrivals].

log(At, Text) ->
    {At, 1, {log, error, Text}}.

report_loss(Ids) ->
    State = iolist_to_binary(io_lib:write({?CART, Ids})),
    {499, 1, {saw, losses, 499000, {ok, {ok, [#{key => <<"{map_entities,0}">>, state => State}]}}}}.
