%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The seeds whose events are fixed. Each <em>script</em> has a turn in {@link history_generator}.
%%%
%%% The turn of a kind is not enough for some probes. Another event may stop the host first, the fault may
%%% end too soon, or the node may run the previous release. A script has such events one at a time, on the
%%% current release. The seed still decides their hosts and moments, and further features.
-module(history_scripts).

%% API
-export([list/0, needs/1, episode/1]).

-export_type([script/0]).

%% The needs are those of the probes, beyond those of the events.
-opaque script() :: {[history_cluster:need()], history_events:style(), Kinds :: [atom(), ...]}.

-spec list() -> [script()].
list() ->
    OnBothSides = [memory_entities, raft_entities, singleton, plain_singleton, ring, map, jobs, reminders],
    [
        %% `doctor' must name these faults when they have lasted 25 s
        {[], single, [full_disk, pause, revocation]},
        {[], single, [clock_jump, late_removals]},
        {[map_entities, database_entities, timers, connectors | OnBothSides], single, [long_cut]},
        {[], single, [late_cancel, fault_in_short_jobs, recurring_crash]},
        %% these two have many heals, at which `ra' has a known crash
        {[no_raft], single, [busy_minority, paused_leader]},
        {[no_raft], single, [equal_sides, database_fault_in_cut, broken_connections]},
        {[], single, [late_growing_pair]},
        {[absent_contact], single, [fault_in_handover, fault_in_start, fault_in_heal]},
        {[], single, [fault_in_sync, raft_catch_up]},
        {[most_nodes], orderly, [deploy]}
    ].

%% @doc A later need for a size overrides an earlier one.
-spec needs(script()) -> [history_cluster:need()].
needs({OfProbes, _Style, Kinds}) ->
    OfEvents = lists:flatmap(fun history_events:needs/1, Kinds),
    [current_release, small, volumes | OfEvents] ++ OfProbes.

-spec episode(script()) -> {history_events:style(), Kinds :: [atom(), ...]}.
episode({_Needs, Style, Kinds}) ->
    {Style, Kinds}.
