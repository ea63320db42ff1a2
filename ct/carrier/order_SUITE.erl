%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Signals from one process to another keep their order, for every kind of signal and address. No exit or `DOWN'
%%% signal overtakes the last message of its sender.
%%%
%%% Each case runs many rounds of one kind between two nodes, with many process pairs at once and in both directions.
%%% `order_node' defines the rounds.
-module(order_SUITE).
-tier(slow).

-include_lib("common_test/include/ct.hrl").
-include_lib("stdlib/include/assert.hrl").

%% Common Test
-export([all/0, groups/0, suite/0, init_per_group/2, end_per_group/2]).
%% Cases
-export([
    messages_to_a_pid_come_before_the_down/1,
    messages_to_a_name_come_before_the_down/1,
    messages_to_an_alias_come_before_the_down/1,
    messages_come_before_each_of_two_monitors/1,
    messages_come_before_the_exit_of_a_link/1,
    an_unlink_between_messages_suppresses_the_exit/1,
    messages_come_before_an_exit_signal/1,
    fragmented_messages_and_reasons_keep_their_order/1,
    monitors_and_links_are_in_force_before_the_next_message/1,
    messages_come_before_a_kill/1,
    a_server_that_stops_has_answered/1,
    the_connection_stayed_up_and_logged_no_error/1,
    the_path_lost_and_reordered_packets/1
]).

%% In each direction.
-define(PAIRS, 32).

suite() ->
    [prove:timetrap(5, 60)].

all() ->
    [{group, loopback}, {group, impaired}].

groups() ->
    [{loopback, [], cases()}, {impaired, [], cases() ++ [the_path_lost_and_reordered_packets]}].

cases() ->
    [
        messages_to_a_pid_come_before_the_down,
        messages_to_a_name_come_before_the_down,
        messages_to_an_alias_come_before_the_down,
        messages_come_before_each_of_two_monitors,
        messages_come_before_the_exit_of_a_link,
        an_unlink_between_messages_suppresses_the_exit,
        messages_come_before_an_exit_signal,
        fragmented_messages_and_reasons_keep_their_order,
        monitors_and_links_are_in_force_before_the_next_message,
        messages_come_before_a_kill,
        a_server_that_stops_has_answered,
        the_connection_stayed_up_and_logged_no_error
    ].

init_per_group(loopback, Config) ->
    {Cluster, {A, B} = Nodes} = pair(Config),
    ok = cluster:connect(A, B),
    [{cluster, Cluster}, {nodes, Nodes}, {rounds, prove:rounds(500, 100000)} | Config];
init_per_group(impaired, Config) ->
    case impaired:unavailable(udp) of
        {true, Why} ->
            {skip, Why};
        false ->
            {Cluster, {A, B} = Nodes} = pair(Config),
            Path = impaired:between(A, B, #{owner => ?config(owner, Config), settings => settings()}),
            ok = cluster:connect(A, B),
            [{cluster, Cluster}, {nodes, Nodes}, {path, Path}, {rounds, prove:rounds(200, 10000)} | Config]
    end.

pair(Config) ->
    Cluster = cluster:new(Config),
    [A, B] = [cluster:start(Cluster, Name, #{}) || Name <- [a, b]],
    {Cluster, {A, B}}.

settings() ->
    [
        {both, Key, Value}
     || {Key, Value} <- [{loss, 0.03}, {reorder, 0.03}, {hold, 5}, {duplicate, 0.01}, {delay, 1}, {jitter, 1}]
    ].

end_per_group(_Group, Config) ->
    case ?config(path, Config) of
        undefined -> ok;
        Path -> ok = impaired:stop(Path)
    end.

%%%===================================================================
%%% Cases
%%%===================================================================

messages_to_a_pid_come_before_the_down(Config) -> run_rounds(pids, Config).

messages_to_a_name_come_before_the_down(Config) -> run_rounds(names, Config).

messages_to_an_alias_come_before_the_down(Config) -> run_rounds(aliases, Config).

messages_come_before_each_of_two_monitors(Config) -> run_rounds(monitors, Config).

messages_come_before_the_exit_of_a_link(Config) -> run_rounds(links, Config).

an_unlink_between_messages_suppresses_the_exit(Config) -> run_rounds(unlinks, Config).

messages_come_before_an_exit_signal(Config) -> run_rounds(exits, Config).

fragmented_messages_and_reasons_keep_their_order(Config) -> run_rounds(fragments, Config).

monitors_and_links_are_in_force_before_the_next_message(Config) -> run_rounds(requests, Config).

messages_come_before_a_kill(Config) -> run_rounds(kills, Config).

a_server_that_stops_has_answered(Config) -> run_rounds(calls, Config).

%% Runs after the other cases of the group: all their rounds used the first connection.
the_connection_stayed_up_and_logged_no_error(Config) ->
    {A, B} = ?config(nodes, Config),
    [
        begin
            ok = cluster:await_nodeup(On, Of, 1000),
            ?assertError({no_nodedown, _, _, []}, cluster:await_nodedown(On, Of, 1)),
            ?assertEqual([], [E || #{level := error} = E <- cluster:logs(On)])
        end
     || {On, Of} <- [{A, B}, {B, A}]
    ].

the_path_lost_and_reordered_packets(Config) ->
    Stats = impaired:stats(?config(path, Config)),
    ct:pal("~0p", [Stats]),
    [
        ?assert(maps:get(Key, maps:get(Direction, Stats)) > 0, {Direction, Key})
     || Direction <- [forward, backward], Key <- [lost, reordered, duplicated]
    ].

%%%===================================================================
%%% Internal
%%%===================================================================

%% Half of the rounds with the receivers on each node.
run_rounds(Kind, Config) ->
    {A, B} = ?config(nodes, Config),
    Rounds = ?config(rounds, Config),
    Half = Rounds div 2,
    Group = proplists:get_value(name, ?config(tc_group_properties, Config)),
    prove:check(lists:flatten(io_lib:format("order, ~ts, ~ts", [Group, Kind])), Rounds, fun() ->
        sum_failures([
            fun() -> cluster:call(On, order_node, run, [Kind, With, Count, ?PAIRS], infinity) end
         || {On, With, Count} <- [{A, B, Half}, {B, A, Rounds - Half}]
        ])
    end).

sum_failures(Funs) ->
    Running = [spawn_monitor(fun() -> exit({done, Fun()}) end) || Fun <- Funs],
    lists:foldl(
        fun({Pid, Monitor}, {Count, Some}) ->
            receive
                {'DOWN', Monitor, process, Pid, {done, {More, Others}}} -> {Count + More, Some ++ Others};
                {'DOWN', Monitor, process, Pid, Reason} -> error(Reason)
            end
        end,
        {0, []},
        Running
    ).
