%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc `via' names and their ages on a single node, with the real native library. Entries of other nodes are written
%%% into the tables, and those nodes never answer.
-module(barrel_p2p_conflicts_tests).

-include_lib("eunit/include/eunit.hrl").
-include("barrel_p2p.hrl").

%% A logger handler
-export([log/2]).

-define(WAIT_MS, 10000).
-define(KEY, <<"$barrel_p2p_via">>).

conflicts_test_() ->
    Cases = [
        fun only_a_via_name_has_an_age_and_lookup_hides_it/0,
        {timeout, 60, fun the_age_survives_updates_draining_and_restarts/0},
        fun an_update_keeps_the_age_of_a_registration_in_flight/0,
        fun a_name_that_is_registered_again_as_a_service_has_no_age/0,
        fun the_reserved_key_is_refused/0,
        fun a_via_name_may_be_as_large_as_any_other/0,
        fun a_registration_is_younger_than_a_visible_one_from_the_future/0,
        fun an_invalid_age_of_another_node_is_ignored/0,
        {timeout, 60, fun an_entry_that_its_node_does_not_confirm_ends_no_process/0},
        {timeout, 60, fun a_node_that_never_answers_is_logged_once/0},
        fun an_eviction_spares_a_newer_registration_and_a_draining_node/0,
        fun the_older_holder_wins_by_default_outside_development/0,
        {timeout, 60, fun the_processes_of_a_child_keep_their_names_by_default/0},
        {timeout, 60, fun a_loser_that_traps_exits_is_killed_by_default/0},
        fun doctor_reports_only_via_names_with_several_holders/0,
        fun only_a_well_formed_broadcast_becomes_an_event/0
    ],
    {foreach, fun start/0, fun stop/1, Cases}.

only_a_via_name_has_an_age_and_lookup_hides_it() ->
    Self = self(),
    yes = barrel_p2p:register_name(via, Self),
    ok = barrel_p2p:register_service(service),
    ?assertMatch([{_, Self}], barrel_p2p_services:holders(via)),
    ?assertEqual([], barrel_p2p_services:holders(service)),
    ?assertEqual({ok, [#service_entry{name = via, pid = Self, node = node(), meta = #{}}]}, barrel_p2p:lookup(via)).

the_age_survives_updates_draining_and_restarts() ->
    yes = barrel_p2p:register_name(name, self()),
    [_] = Holders = barrel_p2p_services:holders(name),
    Steps = [
        fun() -> ok end,
        fun() -> {ok, _} = barrel_p2p:drain() end,
        fun barrel_p2p:undrain/0,
        fun() -> restart(barrel_p2p_gossip) end,
        fun() -> restart(barrel_p2p_registry) end
    ],
    Check = fun({N, Step}) ->
        _ = Step(),
        %% this write follows those that the step caused
        ok = barrel_p2p:register_service({barrier, N}),
        ?assertEqual(Holders, barrel_p2p_services:holders(name), N),
        ok = barrel_p2p:update_service(name, #{step => N}),
        ?assertEqual(Holders, barrel_p2p_services:holders(name), N),
        ?assertEqual([{self(), #{step => N}}], barrel_p2p_services:entries(name))
    end,
    lists:foreach(Check, lists:enumerate(Steps)).

an_update_keeps_the_age_of_a_registration_in_flight() ->
    ok = sys:suspend(barrel_p2p_gossip),
    Key = barrel_p2p_canonical:encode(name),
    Requests = [{register, name, Key, self(), via}, {update, name, Key, #{v => 1}}],
    Sent = [gen_server:send_request(barrel_p2p_registry, Request) || Request <- Requests],
    _ = sys:get_state(barrel_p2p_registry),
    ok = sys:resume(barrel_p2p_gossip),
    ?assertEqual([{reply, ok}, {reply, ok}], [gen_server:receive_response(Id, ?WAIT_MS) || Id <- Sent]),
    ?assertMatch([_], barrel_p2p_services:holders(name)).

a_name_that_is_registered_again_as_a_service_has_no_age() ->
    yes = barrel_p2p:register_name(name, self()),
    ok = barrel_p2p:unregister_name(name),
    ok = barrel_p2p:register_service(name),
    ?assertEqual(no, barrel_p2p:register_name(name, self())),
    ok = barrel_p2p:update_service(name, #{v => 1}),
    ?assertEqual([], barrel_p2p_services:holders(name)),
    ?assertEqual(barrel_p2p_conflicts:new(), test_state:get(barrel_p2p_registry, conflicts)).

the_reserved_key_is_refused() ->
    ?assertEqual({error, reserved_key}, barrel_p2p:register_service(name, #{?KEY => 1})),
    yes = barrel_p2p:register_name(name, self()),
    ?assertEqual({error, reserved_key}, barrel_p2p:update_service(name, #{?KEY => 1})).

a_via_name_may_be_as_large_as_any_other() ->
    Max = binary:copy(<<0>>, 61440 - 6 - 6),
    ?assertEqual(yes, barrel_p2p:register_name(Max, self())),
    ?assertExit(too_large, barrel_p2p:register_name(<<Max/binary, 0>>, self())).

a_registration_is_younger_than_a_visible_one_from_the_future() ->
    InAnHour = os:system_time(microsecond) + 3600000000,
    Remote = add_remote(name, InAnHour),
    ?assertEqual(no, barrel_p2p:register_name(name, self())),
    ok = test_names:register_beside_others(name, self()),
    ?assertEqual({InAnHour, Remote}, barrel_p2p_conflict_rule:oldest(barrel_p2p_services:holders(name))).

an_invalid_age_of_another_node_is_ignored() ->
    [
        begin
            Remote = add_remote(name, Time),
            ?assertEqual([], barrel_p2p_services:holders(name)),
            ?assertEqual([{Remote, #{}}], barrel_p2p_services:entries(name))
        end
     || Time <- [-1, 1 bsl 4000, 0.5, yesterday]
    ].

%% There are more names than resolvers, so some of them wait in the queue.
an_entry_that_its_node_does_not_confirm_ends_no_process() ->
    ok = application:set_env(barrel_p2p, name_conflict, oldest),
    Names = lists:seq(1, 100),
    Holder = spawn(timer, sleep, [infinity]),
    [yes = barrel_p2p:register_name(Name, Holder) || Name <- Names],
    ok = barrel_p2p:subscribe_services(),
    _ = [add_remote(Name, 1) || Name <- Names],
    await(fun() -> conflicts(resolvers) =:= #{} end),
    ?assert(is_process_alive(Holder)),
    ?assertEqual([{service_registered, Name, a@h} || Name <- Names], events()),
    %% nothing is left of names that end during their attempts
    true = exit(Holder, kill),
    await(fun() -> {conflicts(names), conflicts(resolvers), gb_trees:size(conflicts(queue))} =:= {#{}, #{}, 0} end).

%% The case has a state of its own, and delivers each retry timer at once.
a_node_that_never_answers_is_logged_once() ->
    yes = barrel_p2p:register_name(name, self()),
    _ = add_remote(name, 1),
    ok = logger:add_handler(?MODULE, ?MODULE, #{config => self()}),
    Attempt = fun(_, State) ->
        [Monitor] = maps:keys(test_state:get(barrel_p2p_conflicts, resolvers, State)),
        Waiting = receive {'DOWN', Monitor, _, _, _} = Down -> barrel_p2p_conflicts:handle_info(Down, State) end,
        #{name := Via} = test_state:get(barrel_p2p_conflicts, names, Waiting),
        {waiting, Timer} = lists:keyfind(waiting, 1, tuple_to_list(Via)),
        _ = erlang:cancel_timer(Timer),
        barrel_p2p_conflicts:handle_info({timeout, Timer, {retry_conflict, name}}, Waiting)
    end,
    Started = barrel_p2p_conflicts:check(name, barrel_p2p_conflicts:new()),
    _ = lists:foldl(Attempt, Started, lists:seq(1, 20)),
    ok = logger:remove_handler(?MODULE),
    {messages, Messages} = process_info(self(), messages),
    ?assertMatch([#{name := name, node := a@h, reason := {erpc, noconnection}, remedy := _}], [Report || {logged, Report} <- Messages]).

an_eviction_spares_a_newer_registration_and_a_draining_node() ->
    {Pid, Monitor} = spawn_monitor(timer, sleep, [infinity]),
    yes = barrel_p2p:register_name(name, Pid),
    [{Time, Pid} = Holder] = barrel_p2p_services:holders(name),
    ok = barrel_p2p_registry:evict(name, {Time - 1, Pid}, self()),
    {ok, _} = barrel_p2p:drain(),
    ?assertEqual(outdated, barrel_p2p_registry:evict(name, Holder, self())),
    ok = barrel_p2p:undrain(),
    ?assertEqual(Pid, barrel_p2p:whereis_name(name)),
    ok = barrel_p2p_registry:evict(name, Holder, self()),
    receive
        {'DOWN', Monitor, process, Pid, Reason} -> ?assertEqual({name_conflict, name, self()}, Reason)
    end.

the_older_holder_wins_by_default_outside_development() ->
    ?assertEqual(oldest, barrel_p2p_conflict_resolver:mode()),
    ok = application:set_env(barrel_p2p, mode, development),
    InDevelopment = barrel_p2p_conflict_resolver:mode(),
    ok = application:unset_env(barrel_p2p, mode),
    ok = application:set_env(barrel_p2p, name_conflict, keep),
    ?assertEqual({keep, keep}, {InDevelopment, barrel_p2p_conflict_resolver:mode()}).

the_processes_of_a_child_keep_their_names_by_default() ->
    Start = {test_counter, start_link, [fun(_Step, _Id) -> ok end, id]},
    {ok, Singleton} = barrel_p2p_singleton:start_link(#{name => child, start => Start}),
    Spawn = fun() -> [self(), spawn_link(timer, sleep, [infinity]), spawn(timer, sleep, [infinity])] end,
    [Child, _Linked, Unlinked] = Pids = barrel_p2p_singleton:call(child, {run, Spawn}, ?WAIT_MS),
    ?assertEqual([keep, keep, oldest], lists:map(fun barrel_p2p_conflict_resolver:mode_for/1, Pids)),
    ok = application:set_env(barrel_p2p, name_conflict, oldest),
    ?assertEqual(oldest, barrel_p2p_conflict_resolver:mode_for(Child)),
    true = exit(Unlinked, kill),
    ok = gen_server:stop(Singleton).

a_loser_that_traps_exits_is_killed_by_default() ->
    {ok, Pid} = gen_event:start({via, barrel_p2p, name}),
    Monitor = erlang:monitor(process, Pid),
    [Holder] = barrel_p2p_services:holders(name),
    ok = barrel_p2p_registry:evict(name, Holder, self()),
    ?assertEqual({undefined, []}, {barrel_p2p:whereis_name(name), gen_event:which_handlers(Pid)}),
    ?assertEqual(killed, receive {'DOWN', Monitor, process, Pid, Reason} -> Reason end).

doctor_reports_only_via_names_with_several_holders() ->
    ok = application:set_env(barrel_p2p, name_conflict, keep),
    Check = fun() -> barrel_p2p_doctor_names:findings(barrel_p2p_doctor_names:facts()) end,
    Findings = fun() -> barrel_p2p_redact:with_details(Check) end,
    yes = barrel_p2p:register_name(single, self()),
    ok = barrel_p2p:register_service(service),
    _ = add_remote(service, 1),
    ?assertEqual([], Findings()),
    Names = [{cart, N, binary:copy(<<"\e">>, 50000)} || N <- lists:seq(1, 10)],
    _ = [{yes, _} = {barrel_p2p:register_name(Name, self()), add_remote(Name, 1 bsl 62)} || Name <- Names],
    [#{id := duplicate_names, level := warning, what := What, details := #{count := 10, examples := Examples}}] = Findings(),
    ?assertEqual(lists:duplicate(3, [a@h, node()]), [Nodes || #{nodes := Nodes} <- Examples]),
    ?assertMatch({Size, nomatch} when Size < 500, {byte_size(What), binary:match(What, <<"\e">>)}),
    ok = application:set_env(barrel_p2p, name_conflict, {carts, merge}),
    ?assertMatch([#{level := notice}], Findings()),
    {ok, _} = barrel_p2p:drain(),
    ?assertEqual([], Findings()),
    ok = barrel_p2p:undrain().

only_a_well_formed_broadcast_becomes_an_event() ->
    [A, B] = [pid(Letter) || Letter <- "ab"],
    ok = barrel_p2p:subscribe_services(self(), {match, {cart, '_'}}),
    Ignored = [junk, {{cart, 1}, a, b, none}, {{cart, 1}, A, make_ref(), none}, {{cart, 1}, A, B, both}, {{cart, 1}, self(), B, none}],
    Bodies = [<<>>, <<131, 255>> | [term_to_binary(Term) || Term <- Ignored ++ [{filtered, A, B, A}, {{cart, 2}, A, B, A}]]],
    Space = barrel_p2p_entries:space(conflicts, <<>>),
    Event = {service_conflict, {cart, 2}, b@h, #{older => A, younger => B, winner => A}},
    Check = fun() ->
        test_groups:report([test_groups:entry_up(Space, a@h, 0, <<>>)]),
        [test_groups:report([{internal_broadcast, <<Space/binary, Body/binary>>}]) || Body <- Bodies],
        ?assertEqual(Event, receive {barrel_p2p_service_event, First} -> First after ?WAIT_MS -> late end),
        ?assertEqual([], events())
    end,
    Check(),
    %% the registry subscribes again when either process restarts
    [
        begin
            _ = restart(Server),
            Check()
        end
     || Server <- [barrel_p2p_registry, barrel_p2p_entries]
    ],
    ?assertMatch(
        [#{event := service_conflict, service := {cart, 2}, node := b@h}],
        barrel_p2p_admin_events:event({barrel_p2p_service_event, Event})
    ).

%%%===================================================================
%%% Internal
%%%===================================================================

%% A handler runs in the process that logs, so this one ignores the entries of the registry.
log(#{level := warning, msg := {report, Report}}, #{config := Test}) when Test =:= self() -> Test ! {logged, Report};
log(_Event, _Config) -> ok.

start() ->
    ok = barrel_p2p_native:ensure_loaded(),
    {ok, Sup} = barrel_p2p_sup:start_link(),
    unlink(Sup),
    %% the reply shows that the gossip node has started, so it marks no entry of a case as stale
    ok = barrel_p2p:register_service(started, Sup, #{}),
    Sup.

stop(Sup) ->
    ok = application:unset_env(barrel_p2p, name_conflict),
    ok = gen_server:stop(Sup, shutdown, infinity).

restart(Server) ->
    Gossip = whereis(barrel_p2p_gossip),
    true = exit(whereis(Server), kill),
    await(fun() -> not lists:member(whereis(barrel_p2p_gossip), [Gossip, undefined]) end),
    sys:get_state(barrel_p2p_gossip).

add_remote(Name, Time) ->
    Event = {service_up, <<"a@h">>, barrel_p2p_canonical:encode(Name), barrel_p2p_services:entry(pid($a), #{?KEY => Time})},
    ok = barrel_p2p_registry:notify_changes(barrel_p2p_services:apply_event(Event)),
    pid($a).

pid(Letter) ->
    binary_to_term(<<131, 88, 119, 3, Letter, "@h", 1:32, 0:32, 1:32>>).

conflicts(Field) ->
    test_state:get(barrel_p2p_conflicts, Field, test_state:get(barrel_p2p_registry, conflicts)).

events() ->
    _ = sys:get_state(barrel_p2p_registry),
    receive
        {barrel_p2p_service_event, Event} -> [Event | events()]
    after 0 -> []
    end.

await(Condition) ->
    await(Condition, erlang:monotonic_time(millisecond) + ?WAIT_MS).

await(Condition, Deadline) ->
    Condition() orelse
        begin
            ?assert(erlang:monotonic_time(millisecond) < Deadline),
            erlang:yield(),
            await(Condition, Deadline)
        end.
