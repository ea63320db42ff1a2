%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Keeps the election timeout of a local server above the time that a vote takes. Runs in the
%%% steward.
%%%
%%% A voter of `ra' syncs its disk four times before it answers. A candidate that gives up earlier
%%% asks again in a higher term, so the voters fall ever further behind, and no election ends. Each
%%% server therefore measures its syncs, and surveys carry the result to the others.
%%%
%%% `ra' derives its timeouts from a copy of `poll_interval' of `aten', which a server makes when it
%%% starts. Only that copy is changed. The setting also governs the failure detector and other
%%% systems of `ra', and a higher one would delay the failover on fast disks.
-module(barrel_p2p_raft_timing).

%% API
-export([new/3, observe/2, extra_ms/1, choose_timeout/2]).

-export_type([timing/0]).

-record(timing, {
    name :: barrel_p2p_raft:name(),
    id :: barrel_p2p_raft_disk:id(),
    log_dir :: binary(),
    configured_ms :: pos_integer(),
    timeout_ms :: pos_integer(),
    %% the process of the last measurement, and when the next one is due
    probe :: pid() | undefined,
    due :: barrel_p2p_time:deadline()
}).

-opaque timing() :: #timing{}.

%% A candidate waits for a random part of the timeout, so three of four rounds outlast a vote.
-define(TIMEOUT_SYNCS, 16).
%% The pause between measurements while the group has a leader.
-define(PAUSE_MS, 15000).

%% @doc For a server that has just started.
-spec new(barrel_p2p_raft:name(), barrel_p2p_raft_disk:id(), LogDir :: binary()) -> timing().
new(Name, Id, LogDir) ->
    Ms = application:get_env(aten, poll_interval, 1000),
    Now = barrel_p2p_time:now_ms(),
    #timing{name = Name, id = Id, log_dir = LogDir, configured_ms = Ms, timeout_ms = Ms, due = Now}.

%% @doc Applies the result of a survey, and begins a measurement if one is due. Does not wait.
-spec observe(barrel_p2p_raft_view:view(), timing()) -> timing().
observe(View, #timing{configured_ms = Configured} = Timing) ->
    Updated = set_timeout(choose_timeout(View, Configured), Timing),
    case is_probe_due(View, Updated) of
        true -> start_probe(Updated);
        false -> Updated
    end.

%% @doc Returns by how much the timeout exceeds the configured one. That is 0 on fast disks.
-spec extra_ms(timing()) -> non_neg_integer().
extra_ms(#timing{timeout_ms = Ms, configured_ms = Configured}) ->
    Ms - Configured.

%% @doc Returns the timeout for the fastest majority of the voters that have answered.
-spec choose_timeout(barrel_p2p_raft_view:view(), ConfiguredMs :: pos_integer()) -> pos_integer().
choose_timeout(View, ConfiguredMs) ->
    Voters = barrel_p2p_raft_view:voters(View),
    Servers = barrel_p2p_raft_view:servers(View),
    Times = [Ms || #{role := Role, sync_ms := Ms} <- Servers, Role =/= learner],
    Fastest = lists:sublist(lists:sort(Times), count_needed(Voters, Times)),
    lists:max([ConfiguredMs | [?TIMEOUT_SYNCS * Ms || Ms <- Fastest]]).

%% The voters are unknown while all servers are too busy to show their logs.
count_needed([], Times) -> length(Times);
count_needed(Voters, _Times) -> barrel_p2p_raft_view:majority(Voters).

set_timeout(Same, #timing{timeout_ms = Same} = Timing) ->
    Timing;
set_timeout(Ms, #timing{id = Id, timeout_ms = Before} = Timing) ->
    ok = barrel_p2p_raft_ra:replace_election_timeout(Id, Before, Ms),
    Timing#timing{timeout_ms = Ms}.

is_probe_due(View, #timing{probe = Probe, due = Due}) ->
    IsRunning = is_pid(Probe) andalso is_process_alive(Probe),
    IsElecting = barrel_p2p_raft_view:status(View) =:= {error, no_leader},
    not IsRunning andalso (IsElecting orelse barrel_p2p_time:time_left(Due) =:= 0).

start_probe(#timing{name = Name, log_dir = LogDir, configured_ms = Configured} = Timing) ->
    Probe = fun() -> record_syncs(Name, LogDir, Configured div ?TIMEOUT_SYNCS) end,
    case barrel_p2p_spawn:if_possible(fun() -> spawn_link(Probe) end) of
        {ok, Pid} -> Timing#timing{probe = Pid, due = barrel_p2p_time:deadline(?PAUSE_MS)};
        {error, system_limit} -> Timing
    end.

%% A fast disk has a slow sync now and then, so a slow result counts only in the median of three.
%% The server reports a disk that fails.
record_syncs(Name, LogDir, FastMs) ->
    case barrel_p2p_raft_disk:time_sync(LogDir) of
        {ok, Ms} when Ms =< FastMs ->
            barrel_p2p_raft_local:put(Name, sync_ms, Ms);
        {ok, First} ->
            Results = [barrel_p2p_raft_disk:time_sync(LogDir) || _ <- [second, third]],
            Times = lists:sort([First | [Ms || {ok, Ms} <- Results]]),
            barrel_p2p_raft_local:put(Name, sync_ms, lists:nth((length(Times) + 1) div 2, Times));
        {error, _} ->
            ok
    end.
