%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% What `make conformance' relies on: raw packets through the port of a channel, which OTP's distribution_SUITE sends,
%%% and the evaluation of that suite's results.
-module(conformance_SUITE).
-tier(slow).

-include_lib("common_test/include/ct.hrl").
-include_lib("common_test/include/ct_event.hrl").
-include_lib("stdlib/include/assert.hrl").

-export([all/0, suite/0]).
-export([
    the_port_sends_raw_packets/1,
    raw_packets_are_subject_to_back_pressure/1,
    only_failures_specific_to_this_carrier_count/1,
    a_run_that_dies_is_a_failure/1,
    results_are_recorded_per_case/1
]).

-define(WAIT_MS, 20000).

all() ->
    [
        the_port_sends_raw_packets,
        raw_packets_are_subject_to_back_pressure,
        only_failures_specific_to_this_carrier_count,
        a_run_that_dies_is_a_failure,
        results_are_recorded_per_case
    ].

suite() ->
    [{timetrap, {minutes, 2}}].

the_port_sends_raw_packets(Config) ->
    [A, B] = pair(Config),
    ok = cluster:connect(A, B),
    %% an empty packet is a tick, and the channel stays up
    ?assert(send_raw(A, B, <<>>)),
    ?assertEqual(pong, cluster:call(A, net_adm, ping, [B])),
    %% an invalid packet makes the receiver close the channel
    ?assert(send_raw(A, B, <<131, 255>>)),
    _ = cluster:await_nodedown(A, B, ?WAIT_MS).

%% A frozen receiver: the controller is busy before it has taken 64 MiB.
raw_packets_are_subject_to_back_pressure(Config) ->
    [A, B] = pair(Config),
    ok = cluster:connect(A, B),
    cluster:signal(B, "STOP"),
    try
        ?assert(cluster:run(A, fun send_until_blocked/1, [B]) < 64)
    after
        cluster:signal(B, "CONT")
    end,
    ?assertEqual(pong, cluster:call(A, net_adm, ping, [B])).

only_failures_specific_to_this_carrier_count(_Config) ->
    Report = compiled(conformance_report),
    Tcp = [{ping, passed, 1, ""}, {slow, failed, 1, "x"}, {no_epmd, passed, 1, ""}, {big, skipped, 0, "memory"}],
    Fail = fun(Name) -> {Name, failed, 1, "x"} end,
    Unacceptable = fun(Own) -> Report:unacceptable(Report:compare(Tcp, Own)) end,
    ?assertEqual([], Unacceptable(Tcp)),
    ?assertEqual([], Unacceptable([{ping, passed, 1, ""}, Fail(slow), Fail(no_epmd), {big, skipped, 0, ""}])),
    ?assertEqual([ping, big], Unacceptable([Fail(ping), Fail(slow), Fail(no_epmd), Fail(big)])),
    %% a failure counts even if another run of the case passes
    ?assertEqual([ping], Unacceptable([Fail(ping) | Tcp])),
    ?assertEqual([ping], Unacceptable(Tcp ++ [Fail(ping)])).

a_run_that_dies_is_a_failure(_Config) ->
    Report = compiled(conformance_report),
    Tcp = [{ping, passed, 1, ""}, {slow, failed, 1, "x"}, {big, passed, 1, ""}],
    ?assertEqual([big], Report:unacceptable(Report:compare(Tcp, [{ping, passed, 1, ""}]))),
    %% a failure also counts if the case did not run on inet_tcp
    ?assertEqual([ping], Report:unacceptable(Report:compare([], [{ping, failed, 1, "x"}]))).

results_are_recorded_per_case(Config) ->
    Events = compiled(conformance_events),
    File = filename:join(?config(priv_dir, Config), "results"),
    {ok, Empty} = Events:init([File]),
    Handle = fun({Name, Data}, State) ->
        {ok, Next} = Events:handle_event(#event{name = Name, node = node(), data = Data}, State),
        Next
    end,
    _ = lists:foldl(Handle, Empty, [
        {tc_start, {s, init_per_suite}},
        {tc_done, {s, init_per_suite, ok}},
        {tc_start, {s, {init_per_group, g, []}}},
        {tc_done, {s, {init_per_group, g, []}, ok}},
        {tc_start, {s, good}},
        {tc_done, {s, good, ok}},
        {tc_start, {s, bad}},
        {tc_done, {s, bad, {failed, {error, {self(), make_ref()}}}}},
        {tc_done, {s, unwanted, {skipped, "no memory"}}},
        {tc_auto_skip, {s, {behind, g}, {failed, {s, init_per_group, x}}}},
        {tc_done, {s, end_per_suite, {failed, x}}}
    ]),
    {ok, Rows} = file:consult(File),
    ?assertEqual(
        [{good, passed}, {bad, failed}, {unwanted, skipped}, {behind, failed}, {end_per_suite, failed}],
        [{Name, Outcome} || {Name, Outcome, _, _} <- Rows]
    ).

%% The modules of `make conformance' are not part of the library, so they are compiled here.
compiled(Module) ->
    Source = filename:join([test_os:source_root(), "tools", "conformance", atom_to_list(Module) ++ ".erl"]),
    {ok, Module, Code} = compile:file(Source, [binary, return_errors]),
    {module, Module} = code:load_binary(Module, Source, Code),
    Module.

pair(Config) ->
    [cluster:start(?config(cluster, Config), Name, #{}) || Name <- [a, b]].

send_raw(A, B, Packet) ->
    cluster:run(A, fun() -> port_command(port_to(B), Packet) end).

port_to(Node) ->
    proplists:get_value(Node, erlang:system_info(dist_ctrl)).

%% How many packets of 1 MiB, each a message to an unregistered name, the port takes before it is busy.
send_until_blocked(Node) ->
    <<131, RegSend/binary>> = term_to_binary({6, self(), '', unregistered}),
    <<131, Message/binary>> = term_to_binary(binary:copy(<<0>>, 1 bsl 20)),
    Send = fun(_) -> port_command(port_to(Node), [131, $D, 0, RegSend, Message], [nosuspend]) end,
    length(lists:takewhile(Send, lists:seq(1, 64))).
