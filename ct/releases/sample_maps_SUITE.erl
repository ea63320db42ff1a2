%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% The stored samples of maps with a long history converge. Nodes before 0.3.0 moved values, closed
%%% logs, and accepted the logs of at most 4,096 departed writers. Each such sample of
%%% {@link compat_sample} has a group.
-module(sample_maps_SUITE).
-tier(slow).

%% common_test
-export([suite/0, all/0, groups/0, init_per_suite/1, end_per_suite/1]).
%% Cases
-export([
    files_with_moved_values_and_closed_logs_converge/1,
    a_partial_replica_becomes_whole_after_its_upgrade/1
]).

suite() ->
    [{timetrap, {minutes, 10}}].

all() ->
    [{group, Group} || {Group, _, _} <- groups()].

groups() ->
    compat_sample:groups(fun
        ({_, moved_values}) -> [files_with_moved_values_and_closed_logs_converge];
        ({_, partial_replica}) -> [a_partial_replica_becomes_whole_after_its_upgrade];
        (_) -> []
    end).

init_per_suite(Config) ->
    test_build:past(Config).

end_per_suite(_Config) ->
    ok.

%% The node `away' has values that were removed before their move, and others that were removed after it.
files_with_moved_values_and_closed_logs_converge(Config) ->
    Sample = compat_sample:from_group(Config),
    Stored = compat_contents:read_model(Sample),
    One = start(Sample, one, []),
    [Two, _Witness, Away, Late] = Others = [start(Sample, Name, [One]) || Name <- [two, witness, away, late]],
    Nodes = [One | Others],
    shared_map:await_content(Nodes, Stored),
    Removed = shared_map:remove(Away, [{Two, 1, b}], Stored),
    Final = shared_map:remove(Late, [{One, 1, b}], Removed),
    shared_map:await_content(Nodes, Final),
    shared_map:await_equal_files(Config, Nodes),
    shared_map:assert_content(Nodes, Final).

a_partial_replica_becomes_whole_after_its_upgrade(Config) ->
    Sample = compat_sample:from_group(Config),
    Stored = compat_contents:read_model(Sample),
    Whole = start(Sample, whole, []),
    Partial = start(Sample, partial, [Whole]),
    shared_map:await_content([Partial], Stored),
    shared_map:await_equal_files(Config, [Whole, Partial]),
    shared_map:assert_content([Whole, Partial], Stored).

start(Sample, Name, Contacts) ->
    compat_sample:start_node(Sample, Name, #{env => [{contact_nodes, Contacts}]}).
