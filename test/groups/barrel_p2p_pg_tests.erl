%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Process groups on a single node, with the real native library. The tests supply the events of other nodes.
-module(barrel_p2p_pg_tests).

-include_lib("eunit/include/eunit.hrl").

-import(test_groups, [remote_pid/2, report/1, await/1, kill/1]).

-define(PG, barrel_p2p_pg).
-define(SPACE, barrel_p2p_pg_scope:space(s)).
-define(WAIT_MS, 30000).

groups_test_() ->
    Cases = [
        fun random_calls_give_the_answers_of_otp/0,
        fun bad_arguments_fail_as_in_otp/0,
        fun a_scope_that_does_not_run_behaves_as_in_otp/0,
        fun an_exit_ends_all_memberships_of_the_process/0,
        fun a_large_group_has_the_members_that_otp_has/0,
        fun an_exit_takes_no_more_work_in_a_large_group/0,
        fun a_call_does_not_wait_for_many_exits/0,
        fun leave_notes_of_any_age_are_removed/0,
        fun monitors_get_each_change_once_until_they_end/0,
        fun names_have_a_size_limit/0,
        fun a_node_has_as_many_memberships_as_documented/0,
        fun publish_reaches_each_local_membership/0,
        fun publish_refuses_bad_input/0,
        fun a_late_scope_shows_the_members_of_other_nodes/0,
        fun changes_of_another_node_keep_their_order/0,
        fun a_change_waits_for_a_late_one_but_not_for_ever/0,
        fun members_of_a_draining_node_are_known_only_to_publishers/0,
        fun a_member_that_joined_during_a_drain_is_shown_when_it_ends/0,
        fun a_draining_node_accepts_channels_while_it_has_members/0,
        fun forged_and_unreadable_entries_are_refused/0,
        fun groups_beyond_the_atom_budget_stay_hidden/0,
        fun prefer_tree_sends_directly_what_the_tree_does_not_take/0,
        fun tree_messages_are_decoded_only_for_local_members/0,
        fun a_burst_from_the_tree_does_not_delay_other_messages/0,
        fun a_scope_that_fell_behind_reports_the_difference/0,
        fun groups_survive_a_crash_of_the_processes_of_the_application/0,
        fun the_command_lists_the_largest_groups_first/0,
        fun the_examples_of_the_manual_run/0
    ],
    Start = fun() ->
        Sup = test_groups:start(),
        {ok, _} = ?PG:start(s),
        Sup
    end,
    {foreach, Start, fun test_groups:stop/1, [{spawn, {timeout, 120, Case}} || Case <- Cases]}.

every_function_of_otp_exists_test() ->
    %% pg declares no behaviour. On OTP 29 it is a callback module of data_publisher.
    Behaviours = [Module || Module <- [gen_server, data_publisher], code:which(Module) =/= non_existing],
    Api = pg:module_info(exports) -- lists:append([Behaviour:behaviour_info(callbacks) || Behaviour <- Behaviours]),
    ?assertEqual([], Api -- ?PG:module_info(exports)).

a_scope_runs_before_and_after_the_application_test_() ->
    {spawn, {timeout, 60, fun() ->
        {ok, Scope} = ?PG:start_link(s),
        ok = ?PG:join(s, g, self()),
        ?assertEqual({error, not_listening}, ?PG:publish(s, g, news, #{via => tree})),
        Sup = test_groups:start(),
        await(fun() -> maps:get(own, barrel_p2p_entries:stats()) =:= 1 end),
        {Ref, _} = ?PG:monitor(s, g),
        report([up(a@h, 1, g)]),
        ?assertEqual({join, g, [remote_pid(a@h, 1)]}, event(Ref)),
        exit(Sup, shutdown),
        ?assertEqual({leave, g, [remote_pid(a@h, 1)]}, event(Ref)),
        ?assertEqual([self()], ?PG:get_members(s, g)),
        kill(Scope),
        test_groups:stop(Sup)
    end}}.

%% Both scopes have the same name.
random_calls_give_the_answers_of_otp() ->
    {ok, Otp} = pg:start_link(s),
    Seed = erlang:system_time(),
    _ = rand:seed(exsss, Seed),
    Groups = [g, 1, 1.0, '_', '$1', {room, #{a => [1]}}, <<"text">>, self()],
    Pids = [spawn_idle() || _ <- lists:seq(1, 4)],
    Pick = fun(List) -> lists:nth(rand:uniform(length(List)), List) end,
    Sorted = fun(List) -> lists:sort([term_to_binary(Term) || Term <- List]) end,
    Observe = fun(Module, Function, Arguments) ->
        Result = apply(Module, Function, Arguments),
        Reads = [Sorted(Module:Read(s, Group)) || Read <- [get_members, get_local_members], Group <- Groups],
        {Result, Sorted(Module:which_groups(s)), Sorted(Module:which_local_groups(s)), Reads}
    end,
    _ = [
        ?assertEqual(Observe(pg, Function, Arguments), Observe(?PG, Function, Arguments), {seed, Seed, Function, Arguments})
     || _ <- lists:seq(1, 500),
        Function <- [Pick([join, leave, leave])],
        Arguments <- [[s, Pick(Groups), Pick([Pick(Pids), [Pick(Pids) || _ <- lists:seq(1, rand:uniform(3))]])]]
    ],
    lists:foreach(fun test_groups:kill/1, [Otp | Pids]).

bad_arguments_fail_as_in_otp() ->
    Remote = remote_pid(a@h, 1),
    _ = [
        begin
            ?assertError({nolocal, Remote}, ?PG:Function(s, g, [self(), Remote])),
            ?assertError({nolocal, name}, ?PG:Function(s, g, [name])),
            ?assertError(function_clause, apply(?PG, Function, [s, g, name]))
        end
     || Function <- [join, leave]
    ],
    ?assertEqual({ok, not_joined, []}, {?PG:join(s, g, []), ?PG:leave(s, g, []), ?PG:which_groups(s)}),
    ?assertEqual({error, {already_started, scope()}}, ?PG:start(s)).

a_scope_that_does_not_run_behaves_as_in_otp() ->
    ?assertEqual({[], []}, {?PG:get_members(g), ?PG:get_local_members(g)}),
    ?assertError(badarg, ?PG:which_groups()),
    ?assertExit({noproc, _}, ?PG:join(g, self())),
    ?assertEqual({error, not_started}, ?PG:publish(g, news)),
    ?assertEqual({error, not_started}, ?PG:publish(pg, g, news, #{via => tree})).

an_exit_ends_all_memberships_of_the_process() ->
    Pid = spawn_idle(),
    _ = [ok = ?PG:join(s, Group, Pid) || Group <- [g, g, h]],
    {Ref, _} = ?PG:monitor_scope(s),
    kill(Pid),
    ?assertEqual([{leave, g, [Pid, Pid]}, {leave, h, [Pid]}], lists:sort([event(Ref), event(Ref)])),
    ok = ?PG:join(s, g, Pid),
    ?assertEqual([{join, g, [Pid]}, {leave, g, [Pid]}], [event(Ref), event(Ref)]),
    ?assertEqual([], ?PG:which_groups(s)),
    await(fun() -> maps:get(own, barrel_p2p_entries:stats()) =:= 0 end).

%% The group grows beyond its row and shrinks again, and processes join several times.
a_large_group_has_the_members_that_otp_has() ->
    {ok, Otp} = pg:start_link(s),
    Seed = erlang:system_time(),
    _ = rand:seed(exsss, Seed),
    Pids = [spawn_idle() || _ <- lists:seq(1, 700)],
    Step = fun(Verb) ->
        Some = [Pid || Pid <- Pids, rand:uniform(3) =:= 1],
        _ = [Module:Verb(s, g, Some) || Module <- [pg, ?PG]],
        Expected = lists:sort(pg:get_members(s, g)),
        ?assertEqual([Expected, Expected], [lists:sort(?PG:Read(s, g)) || Read <- [get_members, get_local_members]], {seed, Seed})
    end,
    lists:foreach(Step, lists:append([lists:duplicate(8, Verb) || Verb <- [join, leave, join, leave, leave]])),
    lists:foreach(fun test_groups:kill/1, [Otp | Pids]),
    await(fun() -> ets:info(barrel_p2p_pg_scope:name(s), size) =:= 0 end),
    report([up(a@h, Id, g) || Id <- lists:seq(1, 600)] ++ [down(a@h, Id) || Id <- lists:seq(1, 600, 2)]),
    await(fun() -> lists:sort(?PG:get_members(s, g)) =:= [remote_pid(a@h, Id) || Id <- lists:seq(2, 600, 2)] end).

%% A change copies rows.
an_exit_takes_no_more_work_in_a_large_group() ->
    Sizes = [
        begin
            ok = ?PG:join(s, Size, lists:duplicate(Size, self())),
            Tables = [Table || Table <- ets:all(), ets:info(Table, owner) =:= scope()],
            [lists:max([0 | [erts_debug:flat_size(Row) || Row <- ets:tab2list(Table)]]) || Table <- lists:sort(Tables)]
        end
     || Size <- [2000, 10000]
    ],
    ?assertMatch([Same, Same], Sizes).

a_call_does_not_wait_for_many_exits() ->
    Pids = [spawn_idle() || _ <- lists:seq(1, 2000)],
    ok = ?PG:join(s, g, Pids),
    ok = sys:suspend(scope()),
    lists:foreach(fun test_groups:kill/1, Pids),
    await(fun() -> element(2, process_info(scope(), message_queue_len)) >= length(Pids) end),
    Call = gen_server:send_request(scope(), {monitor, {group, g}}),
    ok = sys:resume(scope()),
    ?assertMatch({reply, {_, [_ | _]}}, gen_server:receive_response(Call, ?WAIT_MS)),
    await(fun() -> ?PG:get_members(s, g) =:= [] end).

%% The second note is written when the timer of the first is due, and must outlast it.
leave_notes_of_any_age_are_removed() ->
    ok = ?PG:join(s, g, [self(), self()]),
    ok = ?PG:leave(s, g, self()),
    ok = sys:suspend(scope()),
    Leave = gen_server:send_request(scope(), {leave, g, [self()]}),
    IsDue = fun() -> lists:keymember(notes, 3, element(2, process_info(scope(), messages))) end,
    await(IsDue),
    ok = sys:resume(scope()),
    ?assertEqual({reply, ok}, gen_server:receive_response(Leave, ?WAIT_MS)),
    _ = sys:get_state(scope()),
    ?assertMatch(#{own := 1}, barrel_p2p_entries:stats()),
    await(fun() -> maps:get(own, barrel_p2p_entries:stats()) =:= 0 end).

monitors_get_each_change_once_until_they_end() ->
    Self = self(),
    ok = ?PG:join(s, g, Self),
    {All, Groups} = ?PG:monitor_scope(s),
    {One, Members} = ?PG:monitor(s, g),
    ?assertEqual({#{g => [Self]}, [Self]}, {Groups, Members}),
    ok = ?PG:join(s, h, [Self, Self]),
    ok = ?PG:leave(s, g, [Self, Self]),
    not_joined = ?PG:leave(s, g, Self),
    ?assertEqual([{join, h, [Self, Self]}, {leave, g, [Self]}], [event(All), event(All)]),
    ?assertEqual({leave, g, [Self]}, event(One)),
    ok = ?PG:join(s, g, Self),
    ?assertEqual([ok, ok, false], [?PG:demonitor(s, Ref) || Ref <- [All, One, One]]),
    ok = ?PG:join(s, g, Self),
    ?assertEqual([], mailbox()),
    _ = spawn(fun() -> Self ! {?PG:monitor(s, g), ?PG:join(s, g, self())} end),
    receive {_, ok} -> ok end,
    await(fun() -> test_state:get(barrel_p2p_pg_scope, monitors, sys:get_state(scope())) =:= barrel_p2p_pg_monitors:new() end).

names_have_a_size_limit() ->
    ?assertEqual(ok, ?PG:join(s, binary:copy(<<1>>, 61400), self())),
    ?assertEqual({error, too_large}, ?PG:join(s, binary:copy(<<1>>, 61440), self())),
    ?assertEqual({error, too_large}, ?PG:join(s, lists:seq(1, 100000), self())),
    ?assertEqual({error, full}, ?PG:join(s, lists:seq(1, 10000), lists:duplicate(60000, self()))),
    [First, Second] = [list_to_atom(lists:duplicate(254, 16#1F600) ++ [Last]) || Last <- "12"],
    _ = [{ok, _} = ?PG:start(Scope) || Scope <- [First, Second]],
    ok = ?PG:join(First, g, self()),
    ?assertEqual({[self()], []}, {?PG:get_members(First, g), ?PG:get_members(Second, g)}).

a_node_has_as_many_memberships_as_documented() ->
    ok = ?PG:join(s, g, lists:duplicate(test_groups:room() - 1, self())),
    {Ref, []} = ?PG:monitor(s, h),
    ?assertEqual({error, full}, ?PG:join(s, h, [self(), self()])),
    ?assertEqual({[g], []}, {?PG:which_groups(s), mailbox()}),
    ?assertEqual(ok, ?PG:join(s, h, self())),
    ?assertEqual({join, h, [self()]}, event(Ref)),
    ?assertMatch([#{id := memberships_near_limit}], findings()),
    ok = ?PG:leave(s, h, self()),
    ?assertEqual(ok, ?PG:join(s, other, self())).

publish_reaches_each_local_membership() ->
    ok = ?PG:join(s, g, [self(), self()]),
    ok = ?PG:publish(s, g, one),
    ok = ?PG:publish(s, g, two, #{via => tree}),
    ok = ?PG:publish(s, empty, three, #{}),
    ?assertEqual([one, one, two, two], mailbox()).

publish_refuses_bad_input() ->
    ok = ?PG:join(s, g, self()),
    _ = [
        ?assertError({bad_option, Option}, apply(?PG, publish, [s, g, news, maps:from_list([Option])]))
     || Option <- [{via, mail}, {route, tree}]
    ],
    _ = [?assertEqual({error, too_large}, ?PG:publish(s, g, <<0:Size/unit:8>>, #{via => tree})) || Size <- [61440, 1000000]],
    ?assertEqual([], mailbox()).

a_late_scope_shows_the_members_of_other_nodes() ->
    ok = ?PG:join(s, g, self()),
    report([up(a@h, 1, g)]),
    kill(scope()),
    {ok, _} = ?PG:start(s),
    ?assertEqual({[remote_pid(a@h, 1)], []}, {?PG:get_members(s, g), ?PG:which_local_groups(s)}),
    ?assertMatch(#{own := 0}, barrel_p2p_entries:stats()).

changes_of_another_node_keep_their_order() ->
    {Ref, _} = ?PG:monitor(s, g),
    [P1, P2, P3] = [remote_pid(a@h, Number) || Number <- [1, 2, 3]],
    report([up(a@h, 1, g), up(a@h, 2, g), down(a@h, 1), up(a@h, 3, g), up(a@h, 2, h)]),
    ?assertEqual([{join, g, [P1, P2]}, {leave, g, [P1]}, {join, g, [P3]}, {leave, g, [P2]}], [event(Ref) || _ <- lists:seq(1, 4)]),
    ?assertEqual({[P3], [P2]}, {?PG:get_members(s, g), ?PG:get_members(s, h)}).

a_change_waits_for_a_late_one_but_not_for_ever() ->
    {Ref, _} = ?PG:monitor(s, g),
    [P1, P2, P3, P9] = [remote_pid(a@h, Number) || Number <- [1, 2, 3, 9]],
    Note = fun(Id, Number) ->
        test_groups:entry_up(?SPACE, a@h, Id, term_to_binary(barrel_p2p_pg_order:leave_note(Number, {g, remote_pid(a@h, Id)})))
    end,
    report([up(a@h, 1, g)]),
    ?assertEqual({join, g, [P1]}, event(Ref)),
    %% the join of P3 was replaced before it was sent, and that of P2 is late
    report([Note(1, 5), Note(3, 4), up(a@h, 2, g)]),
    ?assertEqual([{join, g, [P2, P3]}, {leave, g, [P3, P1]}], [event(Ref), event(Ref)]),
    report([Note(3, 4), down(a@h, 1), up(a@h, 9, g)]),
    ?assertEqual({join, g, [P9]}, event(Ref)),
    %% a scope that starts does not show the notes
    kill(scope()),
    {ok, _} = ?PG:start(s),
    ?assertEqual({[P2, P9], []}, {lists:sort(?PG:get_members(s, g)), mailbox()}).

members_of_a_draining_node_are_known_only_to_publishers() ->
    {Ref, _} = ?PG:monitor_scope(s),
    [P1, P2] = [remote_pid(a@h, Number) || Number <- [1, 2]],
    report([up(a@h, Id, g) || Id <- [1, 2]]),
    {join, g, _} = event(Ref),
    report([withdrawn(up(a@h, 1, g)), down(a@h, 1), withdrawn(up(a@h, 2, g)), down(a@h, 2), withdrawn(up(a@h, 3, h))]),
    ?assertEqual({leave, g, [P1, P2]}, event(Ref)),
    %% a local member comes and goes
    _ = [ok = ?PG:Verb(s, g, self()) || Verb <- [join, leave]],
    [{join, g, _}, {leave, g, _}] = [event(Ref), event(Ref)],
    ?assertEqual([[a@h], [a@h]], [receivers(Group) || Group <- [g, h]]),
    ?assertMatch({[], [], {_, All}} when All =:= #{}, {?PG:get_members(s, g), ?PG:which_groups(s), ?PG:monitor_scope(s)}),
    ?assertMatch([#{groups := [], total := 0}], barrel_p2p_node_state:scopes(10)),
    Note = barrel_p2p_pg_order:leave_note(4, {h, remote_pid(a@h, 3)}),
    report([withdrawn(test_groups:entry_up(?SPACE, a@h, 3, term_to_binary(Note)))]),
    await(fun() -> receivers(h) =:= [] end),
    kill(scope()),
    {ok, _} = ?PG:start(s),
    ?assertEqual({[a@h], [], 0}, {receivers(g), receivers(h), memberships(refused)}),
    report([withdrawn(down(a@h, Id)) || Id <- [1, 2, 3]]),
    await(fun() -> ets:info(barrel_p2p_pg_scope:name(s), size) =:= 0 end),
    ?assertEqual([], mailbox()).

%% The changes 2 to 4 happened during the drain and never arrive.
a_member_that_joined_during_a_drain_is_shown_when_it_ends() ->
    report([up(a@h, 1, other), withdrawn(up(a@h, 5, g))]),
    await(fun() -> receivers(g) =:= [a@h] end),
    _ = [sys:get_state(Server) || Server <- [scope(), barrel_p2p_entries]],
    report([up(a@h, 5, g), withdrawn(down(a@h, 5))]),
    _ = sys:get_state(scope()),
    ?assertEqual({[remote_pid(a@h, 5)], [a@h]}, {?PG:get_members(s, g), receivers(g)}).

a_draining_node_accepts_channels_while_it_has_members() ->
    {ok, _} = barrel_p2p:drain(),
    ?assert(barrel_p2p_dist_drain:refuses_channels()),
    ok = ?PG:join(s, g, self()),
    ?assertNot(barrel_p2p_dist_drain:refuses_channels()),
    ok = ?PG:leave(s, g, self()),
    await(fun barrel_p2p_dist_drain:refuses_channels/0).

forged_and_unreadable_entries_are_refused() ->
    {Ref, _} = ?PG:monitor_scope(s),
    Values =
        [term_to_binary(Term) || Term <- [{g, self()}, {g, remote_pid(b@h, 1)}, {g, name}, g]] ++
            [<<>>, <<131, 255>>, term_to_binary({lists:duplicate(999, 0), remote_pid(a@h, 1)}, [compressed])],
    report([test_groups:entry_up(?SPACE, a@h, Id, Value) || {Id, Value} <- lists:enumerate(Values)] ++ [up(a@h, 99, valid)]),
    ?assertMatch({join, valid, _}, event(Ref)),
    ?assertEqual({[valid], 7}, {?PG:which_groups(s), memberships(refused)}),
    report([down(a@h, Id) || Id <- lists:seq(1, 99)]),
    ?assertMatch({leave, valid, _}, event(Ref)),
    ?assertEqual(0, memberships(refused)).

groups_beyond_the_atom_budget_stay_hidden() ->
    {Ref, _} = ?PG:monitor_scope(s),
    Name = new_atom_name(),
    <<131, Pid/binary>> = term_to_binary(remote_pid(a@h, 1)),
    Value = <<131, 104, 2, 119, (byte_size(Name)), Name/binary, Pid/binary>>,
    ok = application:set_env(barrel_p2p, max_remote_atoms, 0),
    try
        report([test_groups:entry_up(?SPACE, a@h, Id, Value) || Id <- [1, 2]] ++ [down(a@h, 2), up(a@h, 3, g)]),
        ?assertMatch({join, g, _}, event(Ref)),
        ?assertError(badarg, binary_to_existing_atom(Name)),
        ?assertEqual(1, memberships(hidden)),
        ?assertMatch([#{id := memberships_hidden, details := #{scopes := #{s := 1}}}], findings())
    after
        application:unset_env(barrel_p2p, max_remote_atoms)
    end,
    %% the timer would take seconds
    Timer = test_state:get(barrel_p2p_pg_scope, hidden_timer, sys:get_state(scope())),
    ?assert(is_reference(Timer)),
    scope() ! {timeout, Timer, retry_hidden},
    {join, Group, Pids} = event(Ref),
    ?assertEqual({Name, [remote_pid(a@h, 1)], 0}, {atom_to_binary(Group), Pids, memberships(hidden)}),
    ?assertEqual([], findings()).

prefer_tree_sends_directly_what_the_tree_does_not_take() ->
    ok = ?PG:join(s, g, self()),
    Large = <<0:100000/unit:8>>,
    ?assertEqual([busy, ok], offer(small, [busy, ok])),
    ?assertEqual([ok, busy, ok], offer(Large, [ok, busy, ok])),
    ?assertMatch([ok, busy | _], offer(Large, [ok, busy])),
    ?assertEqual([not_listening], offer(small, [not_listening])),
    ?assertEqual([], offer(<<0:(8 bsl 20)/unit:8>>, [ok])),
    ?assertEqual({error, not_started}, ?PG:publish(other, g, news, #{via => prefer_tree})).

%% Publishes while the caller stands in for the tree, whose last answer repeats. Returns the answers that were used.
offer(Message, Answers) ->
    Entries = whereis(barrel_p2p_entries),
    true = unregister(barrel_p2p_entries),
    true = register(barrel_p2p_entries, self()),
    {_, Monitor} = spawn_monitor(fun() -> exit(?PG:publish(s, g, Message, #{via => prefer_tree})) end),
    Used = answer_broadcasts(Monitor, Answers),
    true = unregister(barrel_p2p_entries),
    true = register(barrel_p2p_entries, Entries),
    ?assertEqual([once, none], [receive Message -> once after 0 -> none end || _ <- [1, 2]]),
    Used.

answer_broadcasts(Monitor, [Answer | Rest]) ->
    receive
        {'$gen_call', From, {broadcast, _}} ->
            gen_server:reply(From, maps:get(Answer, #{ok => ok}, {error, Answer})),
            [Answer | answer_broadcasts(Monitor, Rest ++ [Answer || Rest =:= []])];
        {'DOWN', Monitor, process, _, Result} ->
            ?assertEqual(ok, Result),
            []
    end.

tree_messages_are_decoded_only_for_local_members() ->
    ok = ?PG:join(s, g, self()),
    Name = new_atom_name(),
    Body = fun(Group, Message) -> [<<(byte_size(term_to_binary(Group))):32>>, term_to_binary(Group), Message] end,
    Bodies = [<<>>, <<9:32, "short">>, Body(g, <<"junk">>), Body(h, [131, 119, byte_size(Name), Name]), Body(g, term_to_binary(news))],
    report([{internal_broadcast, iolist_to_binary([?SPACE, Bytes])} || Bytes <- Bodies]),
    ?assertEqual(news, receive Message -> Message end),
    ?assertError(badarg, binary_to_existing_atom(Name)).

%% The burst is larger than the backlog, so the last message also shows that the scope reads again.
a_burst_from_the_tree_does_not_delay_other_messages() ->
    ok = ?PG:join(s, g, lists:duplicate(1000, self())),
    ok = ?PG:join(s, quiet, self()),
    Event = fun(Group, Message) -> {internal_broadcast, iolist_to_binary([?SPACE, barrel_p2p_pg_scope:encode_broadcast(Group, Message)])} end,
    Filler = Event(none, <<0:60000/unit:8>>),
    ok = sys:suspend(scope()),
    report(lists:duplicate(20, Event(g, burst)) ++ lists:duplicate(400, Filler)),
    scope() ! {publish, quiet, direct},
    report(lists:duplicate(400, Filler)),
    ok = sys:resume(scope()),
    Messages = [receive Message -> Message after ?WAIT_MS -> error(no_message) end || _ <- lists:seq(0, 20000)],
    ?assert(length(lists:takewhile(fun(Got) -> Got =:= burst end, Messages)) =< 5000),
    report([Event(quiet, last)]),
    ?assertEqual(last, receive Last -> Last after ?WAIT_MS -> none end).

a_scope_that_fell_behind_reports_the_difference() ->
    {Ref, _} = ?PG:monitor(s, g),
    ok = sys:suspend(scope()),
    report([up(a@h, Id, g) || Id <- [1, 2]]),
    Large = {internal_broadcast, <<(?SPACE)/binary, 0:60000/unit:8>>},
    report(lists:duplicate(600, Large) ++ [down(a@h, 1), up(a@h, 3, g), up(a@h, 4, g), down(a@h, 4)]),
    ok = sys:resume(scope()),
    [P1, P2, P3] = [remote_pid(a@h, Number) || Number <- [1, 2, 3]],
    ?assertEqual([{join, g, [P1, P2]}, {leave, g, [P1]}, {join, g, [P3]}], [event(Ref) || _ <- lists:seq(1, 3)]),
    ?assertEqual([P2, P3], lists:sort(?PG:get_members(s, g))).

groups_survive_a_crash_of_the_processes_of_the_application() ->
    {Ref, _} = ?PG:monitor(s, g),
    report([up(a@h, 1, g)]),
    {join, g, _} = event(Ref),
    _ = [
        begin
            %% the join is in flight when the process dies
            ok = sys:suspend(barrel_p2p_gossip),
            ok = test_groups:revoke_credit(),
            Join = gen_server:send_request(scope(), {join, g, [self()]}),
            _ = [sys:get_state(Server) || Server <- [scope(), barrel_p2p_entries]],
            kill(whereis(Name)),
            ?assertEqual({reply, ok}, gen_server:receive_response(Join, ?WAIT_MS)),
            ?assertEqual({join, g, [self()]}, event(Ref)),
            await(fun() -> maps:get(own, barrel_p2p_entries:stats()) =:= Count end),
            %% the supervisor replies when it has restarted all children
            _ = supervisor:which_children(barrel_p2p_sup)
        end
     || {Count, Name} <- lists:enumerate([barrel_p2p_gossip, barrel_p2p_entries, barrel_p2p_registry])
    ],
    ?assertEqual({4, []}, {length(?PG:get_members(s, g)), mailbox()}).

the_command_lists_the_largest_groups_first() ->
    ok = ?PG:join(s, {room, 1}, self()),
    ok = ?PG:join(s, a, self()),
    {Ref, _} = ?PG:monitor_scope(s),
    report([up(a@h, 1, {room, 1}), up(a@h, 2, {room, 1})]),
    {join, _, _} = event(Ref),
    Room = #{scope => s, group => {room, 1}, members => 3, local => 1, nodes => 2},
    {rows, Next} = barrel_p2p_admin_commands:run("groups", [], 1000),
    ?assertMatch({[Room, #{group := a}], _}, Next()),
    ?assertEqual({ok, [Room]}, barrel_p2p_admin_commands:run("groups", [<<"{room, 1}">>], 1000)),
    ?assertEqual({2, 2}, {memberships(local), memberships(remote)}).

the_examples_of_the_manual_run() ->
    ?assertEqual({4, []}, {test_examples:run("docs/concepts/groups.md"), mailbox()}),
    ok = gen_server:stop(barrel_p2p_pg_scope:name(pg)).

scope() ->
    whereis(barrel_p2p_pg_scope:name(s)).

%% The membership of the process with the number `Id'.
up(Node, Id, Group) ->
    test_groups:entry_up(?SPACE, Node, Id, term_to_binary({Group, remote_pid(Node, Id)})).

down(Node, Id) ->
    test_groups:entry_down(?SPACE, Node, Id).

%% The same event for the key that a draining node uses.
withdrawn(Event) ->
    Key = element(4, Event),
    {Space, Number} = split_binary(Key, byte_size(Key) - 8),
    setelement(4, Event, <<Space/binary, 1, Number/binary>>).

%% The nodes to which `publish' sends.
receivers(Group) ->
    barrel_p2p_pg_table:remote_nodes(barrel_p2p_pg_scope:name(s), Group).

event(Ref) ->
    receive
        {Ref, Verb, Group, Pids} -> {Verb, Group, Pids}
    after ?WAIT_MS -> error(no_event)
    end.

mailbox() ->
    element(2, process_info(self(), messages)).

memberships(State) ->
    _ = sys:get_state(scope()),
    proplists:get_value([s, State], maps:get(barrel_p2p_group_memberships, barrel_p2p_metrics:samples())).

findings() ->
    barrel_p2p_doctor_groups:findings(barrel_p2p_doctor_groups:facts()).

new_atom_name() ->
    <<"group_", (integer_to_binary(erlang:unique_integer([positive])))/binary>>.

spawn_idle() ->
    spawn(timer, sleep, [infinity]).
