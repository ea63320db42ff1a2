%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc How long jobs may begin on a confirmation of {@link barrel_p2p_job_quorum}. Runs in the caller.
%%%
%%% A confirmation expires after the shorter of two times, in which other nodes still wait for this one:
%%%
%%% <ul>
%%% <li>`suspect_timeout_ms'. Other nodes ignore the starts of this node once the voters list it as
%%% unreachable, which takes a suspicion that lasts so long. An earlier suspicion is refuted, because a
%%% voter forwards it over the link that has carried the confirmation.</li>
%%% <li>The time for which a cancellation waits for a member. If that has become unreachable, the
%%% cancellation succeeds with a quorum alone, and only a new confirmation brings it here.</li>
%%% </ul>
%%%
%%% The age counts from the request, because a reply can be delayed for any time after a voter has sent it.
%%%
%%% A voter promises nothing. Its verdict can come sooner if a cut loses the refutation, or if a firewall
%%% reports the port of this node as closed. So {@link barrel_p2p_job_batch} begins jobs only for a
%%% small part of this time, unless the VM is delayed.
-module(barrel_p2p_job_confirmation).

%% API
-export([request/1, new/2, holds/2, report/3]).

-export_type([confirmation/0]).

-type clocks() :: barrel_p2p_pause:clocks().

-record(confirmation, {
    requested :: clocks(),
    hold_ms :: pos_integer()
}).

%% `not_needed' for a worker without a quorum.
-type confirmation() :: #confirmation{} | not_needed.

%% @doc Like {@link barrel_p2p_job_quorum:confirm/1}. A reply that arrives after its expiry is an error.
-spec request(barrel_p2p_leader:quorum()) ->
    {ok, confirmation(), barrel_p2p_job_deaths:reachable()} | {error, no_quorum}.
request(none) ->
    {ok, not_needed, []};
request(Quorum) ->
    Confirmation = new(barrel_p2p_pause:read_clocks(), barrel_p2p_config:get(suspect_timeout_ms)),
    Reply = barrel_p2p_job_quorum:confirm(Quorum),
    case {Reply, holds(Confirmation, barrel_p2p_pause:read_clocks())} of
        {{ok, Reachable}, true} -> {ok, Confirmation, Reachable};
        _RefusedOrLate -> {error, no_quorum}
    end.

%% @doc Returns a confirmation that was requested at a time.
-spec new(Requested :: clocks(), SuspectTimeoutMs :: pos_integer()) -> confirmation().
new(Requested, SuspectTimeoutMs) ->
    HoldMs = min(SuspectTimeoutMs, barrel_p2p_reminder_peers:reply_ms()),
    #confirmation{requested = Requested, hold_ms = HoldMs}.

%% @doc Whether a job may begin at a time. The wall clock counts too, because the monotonic one stops
%% in a suspended machine.
-spec holds(confirmation(), Now :: clocks()) -> boolean().
holds(not_needed, _Now) ->
    true;
holds(#confirmation{requested = Requested, hold_ms = HoldMs}, Now) ->
    barrel_p2p_pause:detect(Requested, Now, HoldMs) =:= running.

%% @doc Logs that the workers of a queue have lost their quorum, or have it again.
-spec report(missing | restored, barrel_p2p_reminder_store:queue(), barrel_p2p_leader:quorum()) -> ok.
report(missing, Queue, Quorum) ->
    barrel_p2p_log:report(warning, "a worker reaches no quorum, and begins no job", #{
        queue => Queue,
        quorum => Quorum,
        remedy => <<"restore the network or start more nodes; forget the members that are gone for good">>
    });
report(restored, Queue, _Quorum) ->
    barrel_p2p_log:report(notice, "a worker has its quorum again", #{queue => Queue}).
