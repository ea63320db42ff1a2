%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The events for `telemetry', with a stand-in for that module whose handler is a persistent term.
-module(barrel_p2p_telemetry_tests).

-include_lib("eunit/include/eunit.hrl").

-export([fail_once/3]).

telemetry_test_() ->
    Tests = [
        fun members_and_channels_are_reported/0,
        fun a_singleton_reports_its_term_and_its_handover/0,
        fun a_reminder_is_reported_when_it_fires/0,
        fun entities_report_failures_and_counts/0,
        fun each_attempt_of_a_job_is_reported/0,
        fun the_steps_of_an_entity_are_spans_in_its_process/0,
        fun a_job_is_a_span_in_its_process/0,
        fun a_handler_that_is_killed_loses_no_other_event/0,
        fun a_handler_that_blocks_delays_nothing_and_the_queue_is_limited/0
    ],
    {foreach, fun start/0, fun stop/1, [{timeout, 60, {spawn, Test}} || Test <- Tests]}.

members_and_channels_are_reported() ->
    attach(fun(_) -> ok end),
    _ = [barrel_p2p_events:notify(Event) || Event <- [{peer_up, a@h}, {node_up, a@h}, {node_down, a@h, left}]],
    ?assertMatch({#{system_time := _}, #{node := a@h}}, event([member, up])),
    ?assertMatch({_, #{node := a@h, reason := left}}, event([member, down])),
    Down = [{node_type, hidden}, {nodedown_reason, idle}],
    _ = [barrel_p2p_telemetry ! Message || Node <- [node(), a@h], Message <- [{nodeup, Node, [{node_type, hidden}]}, {nodedown, Node, Down}]],
    ?assertMatch({_, #{node := a@h, node_type := hidden}}, event([channel, up])),
    ?assertMatch({_, #{node := a@h, node_type := hidden, reason := idle}}, event([channel, down])).

a_singleton_reports_its_term_and_its_handover() ->
    attach(fun(_) -> ok end),
    {ok, Singleton} = barrel_p2p_singleton:start_link([{name, n}, {start, {test_counter, start_link, [fun(_, _) -> ok end, id]}}]),
    {_, #{name := n, fence := Fence}} = event([leader, elected]),
    Slot = #{kind => singleton, name => n, partition => 0, fence => Fence},
    ?assertMatch({#{duration := Time, state_bytes := 0}, Slot} when Time > 0, whole_event([handover, acquired])),
    ok = gen_server:stop(Singleton),
    Bytes = byte_size(term_to_binary(0)),
    ?assertMatch({#{state_bytes := Bytes}, Slot}, whole_event([handover, released])),
    ?assertMatch({_, #{name := n, fence := Fence}}, event([leader, revoked])).

a_reminder_is_reported_when_it_fires() ->
    attach(fun(_) -> ok end),
    [
        begin
            ok = barrel_p2p:subscribe_reminders(self(), Options),
            ok = barrel_p2p:remind(key, os:system_time(millisecond) - 1000, payload, Options),
            {#{delay := Delay}, Metadata} = whole_event([reminder, fired]),
            ?assert(erlang:convert_time_unit(Delay, native, millisecond) >= 1000),
            receive
                {barrel_p2p_reminder, key, payload, Fence} -> ?assertEqual(#{queue => Queue, key => key, fence => Fence}, Metadata)
            end
        end
     || {Queue, Options} <- [{undefined, []}, {q, [{queue, q}]}]
    ].

entities_report_failures_and_counts() ->
    attach(fun(_) -> ok end),
    Carts = #{name => carts, module => test_entity, store => memory, partitions => 1},
    {ok, Host} = barrel_p2p_entity:start_link(Carts),
    ?assertExit(_, barrel_p2p_entity:call(carts, key, crash, infinity)),
    0 = barrel_p2p_entity:call(carts, key, get, infinity),
    ?assertMatch({#{failures := 1}, #{key := key, step := call, reason := <<"on_purpose">>}}, event([entity, failure])),
    Host ! emit_counts,
    ?assertMatch({#{running := 1, starts := 2, failures := 1}, #{name := carts}}, event([entity, counts])),
    ok = gen_server:stop(Host).

each_attempt_of_a_job_is_reported() ->
    attach(fun(_) -> ok end),
    {ok, Worker} = barrel_p2p_queue:start_link(#{queue => q, run => {?MODULE, fail_once}, backoff => {1, 1}}),
    ok = barrel_p2p_queue:add(q, key, payload),
    {_, #{fence := Fence} = Failed} = whole_event([job, failed]),
    Job = #{queue => q, key => key, fence => Fence, attempt => 2},
    First = Job#{attempt := 1, reason => <<"{error,busy}">>, set_aside => false, outcome => retrying},
    ?assertEqual(First#{kind => error, error => busy, stacktrace => []}, Failed),
    ?assertMatch({#{duration := Time}, Job} when Time > 0, whole_event([job, done])),
    ok = barrel_p2p_queue:add(q, key, {snooze, 3600000}),
    ?assertMatch({_, #{key := key, delay := 3600000}}, event([job, snoozed])),
    ok = barrel_p2p_queue:add(q, key, {cancel, gone}),
    ?assertMatch({_, #{key := key, reason := <<"gone">>}}, event([job, cancelled])),
    ok = barrel_p2p_queue:add(q, key, throw),
    {_, Thrown} = event([job, failed]),
    ?assertMatch(#{kind := throw, error := up, stacktrace := [{?MODULE, fail_once, 3, _}]}, Thrown),
    ok = gen_server:stop(Worker).

the_steps_of_an_entity_are_spans_in_its_process() ->
    attach_spans(),
    Store = {test_entity, ets:new(rows, [public])},
    {ok, Host} = barrel_p2p_entity:start_link(#{name => carts, module => test_entity, store => Store, partitions => 1}),
    Key = <<"ada">>,
    Id = barrel_p2p_redact:id(Key),
    Inspect = {run, fun() -> {self(), logger:get_process_metadata()} end},
    {Pid, Logged} = barrel_p2p_entity:call(carts, Key, Inspect, infinity),
    ?assertEqual(#{entities => carts, key => '...', key_id => Id}, Logged),
    Spans = [next_span(Pid, [entity, Step], stop) || Step <- [load, callback, callback, save]],
    ?assertMatch([#{name := carts, key_id := Id}, #{callback := init}, #{callback := handle_call}, _], Spans),
    ?assertExit(_, barrel_p2p_entity:call(carts, Key, {run, fun() -> error({lost, Key}) end}, infinity)),
    #{details := Details} = Failed = next_span(Pid, [entity, callback], exception),
    ?assertMatch(#{key := '...', kind := error, reason := {lost, '...'}, stacktrace := [_ | _]}, Failed),
    ?assertMatch(#{key := Key, reason := {lost, Key}}, Details()),
    ok = gen_server:stop(Host).

a_job_is_a_span_in_its_process() ->
    attach_spans(),
    {ok, Worker} = barrel_p2p_queue:start_link(#{queue => q, run => {?MODULE, fail_once}}),
    ok = barrel_p2p_queue:add(q, key, {report, self()}),
    {Pid, Logged} = receive {job, Process, Metadata} -> {Process, Metadata} end,
    ?assertEqual(#{queue => q, key => key, attempt => 1}, Logged),
    ?assertMatch(#{queue := q, key := key, attempt := 1, fence := _}, next_span(Pid, [job], stop)),
    ok = gen_server:stop(Worker).

attach_spans() ->
    Test = self(),
    persistent_term:put(telemetry, fun([barrel_p2p | Name], Times, Metadata) -> Test ! {self(), Name, Times, Metadata} end).

%% Returns the metadata of the end. Both events must be the next ones of the process.
next_span(Pid, Name, End) ->
    [{Pid, First, Began, #{telemetry_span_context := Context}}, {Pid, Second, Ended, Metadata}] =
        [receive {Pid, _, _, _} = Event -> Event end || _ <- [start, End]],
    ?assertEqual({Name ++ [start], Name ++ [End]}, {First, Second}),
    ?assertMatch({#{system_time := _}, #{duration := _}, #{telemetry_span_context := Context}}, {Began, Ended, Metadata}),
    Metadata.

fail_once(_Key, {report, Test}, _Info) -> {ok, Test ! {job, self(), logger:get_process_metadata()}};
fail_once(_Key, {_, _} = Result, _Info) -> Result;
fail_once(_Key, throw, #{attempt := 1}) -> throw(up);
fail_once(_Key, _Payload, #{attempt := 1}) -> {error, busy};
fail_once(_Key, _Payload, _Info) -> ok.

a_handler_that_is_killed_loses_no_other_event() ->
    Server = whereis(barrel_p2p_telemetry),
    attach(fun(_) -> exit(self(), kill) end),
    Numbers = lists:seq(1, 20),
    _ = [barrel_p2p_telemetry:emit([test], #{}, #{number => Number}) || Number <- Numbers],
    ?assertEqual(Numbers, [map_get(number, element(2, event([test]))) || _ <- Numbers]),
    ?assertEqual(Server, whereis(barrel_p2p_telemetry)).

a_handler_that_blocks_delays_nothing_and_the_queue_is_limited() ->
    Test = self(),
    attach(fun(Name) -> Name =:= [block] andalso begin Test ! {blocked, self()}, receive continue -> ok end end end),
    ok = barrel_p2p_telemetry:emit([block], #{}, #{}),
    Handler = receive {blocked, Pid} -> Pid end,
    _ = [barrel_p2p_telemetry:emit([test], #{}, #{key => <<0:(1 bsl 20)/unit:8>>}) || _ <- lists:seq(1, 10)],
    {ok, follower} =:= barrel_p2p:lead(n) andalso receive {barrel_p2p_leader, n, {elected, _}} -> true end,
    _ = sys:get_state(barrel_p2p_telemetry),
    Handler ! continue,
    %% four fit, and the election is dropped too
    ?assertMatch({#{count := 7}, _}, event([telemetry, dropped])),
    ok = barrel_p2p:resign(n),
    ?assertMatch({_, #{name := n}}, event([leader, revoked])).

%% For events that have only atoms of the application, so that `details' adds nothing.
whole_event(Name) ->
    {Measurements, #{details := Details} = Metadata} = event(Name),
    ?assertEqual(Details(), maps:remove(details, Metadata)),
    {Measurements, Details()}.

start() ->
    Source = ["-module(telemetry).", "-export([execute/3]).", "execute(N, M, D) -> (persistent_term:get(telemetry))(N, M, D)."],
    {ok, telemetry, Beam} = compile:forms([element(2, erl_parse:parse_form(element(2, erl_scan:string(Form)))) || Form <- Source]),
    ok = persistent_term:put(telemetry, fun(_, _, _) -> ok end),
    {module, telemetry} = code:load_binary(telemetry, "telemetry", Beam),
    test_groups:start().

stop(Sup) ->
    ok = test_groups:stop(Sup),
    true = code:delete(telemetry),
    _ = code:purge(telemetry),
    persistent_term:erase(telemetry).

attach(Then) ->
    Test = self(),
    persistent_term:put(telemetry, fun([barrel_p2p | Name], Measurements, Metadata) -> Test ! {event, Name, Measurements, Metadata}, Then(Name) end).

event(Name) ->
    receive
        {event, Name, Measurements, Metadata} -> {Measurements, Metadata}
    end.
