%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% The previous release opens each stored sample after this version has migrated it. Each sample of
%%% {@link compat_sample} has a group. Under `tools/with_ra.sh', that includes the Raft groups.
-module(sample_rollback_SUITE).
-tier(slow).

%% common_test
-export([suite/0, all/0, groups/0, init_per_suite/1, end_per_suite/1]).
%% Cases
-export([the_sample_is_whole_after_an_upgrade_a_rollback_and_an_upgrade/1]).

suite() ->
    [{timetrap, {minutes, 10}}].

all() ->
    [{group, Group} || {Group, _, _} <- groups()].

groups() ->
    compat_sample:groups(fun(_Id) -> [the_sample_is_whole_after_an_upgrade_a_rollback_and_an_upgrade] end).

init_per_suite(Config) ->
    compat_nodes:skip_without_previous(Config).

end_per_suite(_Config) ->
    ok.

the_sample_is_whole_after_an_upgrade_a_rollback_and_an_upgrade(Config) ->
    Sample = compat_sample:from_group(Config),
    Nodes = compat_sample:start(Sample, compat_nodes:new()),
    ok = compat_contents:assert_whole(Sample),
    Reopen = fun(Options) ->
        ok = compat_sample:stop(Sample),
        Nodes = compat_sample:start(Sample, Options),
        ok = compat_contents:assert_still_whole(Sample)
    end,
    lists:foreach(Reopen, [compat_nodes:previous(), compat_nodes:new()]).
