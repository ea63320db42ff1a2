%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The lease under which a partition with `keep_running' runs its keys. Runs in that partition.
%%%
%%% It is a lease of {@link barrel_p2p_grantor}, without an election or a fence: the ring chooses the node, and the
%%% voters grant the name of a partition to one process at a time. So a node needs no knowledge of the former holder,
%%% which it may never have met.
%%%
%%% <pre>
%%%            a quorum grants           no renewal for 8 s
%%%   asking -------------------> held ----------------------> probing
%%%      ^                                                        |
%%%      +--------------------------------------------------------+
%%%                         a quorum answers a probe
%%% </pre>
%%%
%%% A node that cannot hear the voters must not keep their grants from a successor, so it first probes.
-module(barrel_p2p_entity_lease).

%% API
-export([new/2, handle_message/2, release/1]).
%% In the host
-export([announce/2]).

-export_type([lease/0, event/0]).

-record(lease, {
    key :: binary(),
    quorum :: majority | pos_integer(),
    phase :: asking | held | {probing, barrel_p2p_leader_standing:standing()},
    term :: barrel_p2p_leader_lease:lease(),
    %% what the last request needs
    needed = unfounded :: barrel_p2p_quorum:quorum(),
    %% The times are monotonic milliseconds.
    overdue_at :: integer(),
    next_request :: integer(),
    timer :: reference() | undefined
}).

-opaque lease() :: #lease{}.
%% After `ended' the processes must stop. `overdue' recurs while the lease takes too long to come or to return,
%% and they must then be killed.
-type event() :: acquired | ended | overdue | none.

%% A term lasts 8 s. Each voter gets the requests of all partitions, so they are half as frequent as a leader's.
-define(RENEW_MS, 2000).
-define(ASK_MS, 500).
%% The voters grant the name again 2 s after the expiry. The rest allows for the rates of their clocks.
-define(GRACE_MS, 1000).
%% The grants to a killed predecessor, and the silence of a restarted voter, have ended after this time.
-define(FIRST_MS, 13000).

%% @doc Begins to ask for the lease. The caller gets messages for {@link handle_message/2}.
-spec new(Partition :: non_neg_integer(), barrel_p2p_entity_spec:spec()) -> lease() | none.
new(_Partition, #{quorum := none}) ->
    none;
new(Partition, #{name := Name, quorum := Quorum, pid := Host}) ->
    Host ! {?MODULE, announce},
    Now = barrel_p2p_time:now_ms(),
    Key = barrel_p2p_canonical:encode({barrel_p2p_entity, Name, Partition}),
    New = #lease{
        key = Key,
        quorum = Quorum,
        phase = asking,
        term = new_term(),
        overdue_at = Now + ?FIRST_MS,
        next_request = Now
    },
    request(Now, New).

%% @doc Makes the host a candidate, unless this is its living candidacy. Its leader has no task. A candidate is what
%% makes the nodes agree on voters, keep the channels to them, and keep their leases across a restart.
-spec announce(Candidacy, barrel_p2p_entity_spec:spec()) -> Candidacy when Candidacy :: pid() | undefined.
announce(Candidacy, #{name := Name, quorum := Quorum}) ->
    IsCandidate = Candidacy =/= undefined andalso is_process_alive(Candidacy),
    case not IsCandidate andalso barrel_p2p_leader:enter({barrel_p2p_entity, Name}, #{quorum => Quorum}) of
        {ok, Entered, _Role} -> Entered;
        _EnteredOrFailed -> Candidacy
    end.

%% @doc Applies a grant or a timer.
-spec handle_message({barrel_p2p_grant, term()} | {timeout, reference(), ?MODULE}, lease()) -> {event(), lease()}.
handle_message({barrel_p2p_grant, Grant}, Lease) ->
    handle_grant(barrel_p2p_time:now_ms(), Grant, Lease);
handle_message({timeout, Timer, ?MODULE}, #lease{timer = Timer} = Lease) ->
    Now = barrel_p2p_time:now_ms(),
    {Event, Checked} = check_times(Now, Lease),
    {Event, request(Now, Checked)};
handle_message({timeout, _Outdated, ?MODULE}, Lease) ->
    {none, Lease}.

%% @doc Returns the lease. No key of the partition may have a process.
-spec release(lease() | none) -> ok.
release(none) -> ok;
release(#lease{key = Key, term = Term}) -> barrel_p2p_grantor:release(Key, barrel_p2p_leader_lease:attempt(Term)).

new_term() ->
    barrel_p2p_leader_lease:new_without_fence(erlang:unique_integer([monotonic])).

handle_grant(Now, Grant, #lease{phase = {probing, Before}, needed = Needed} = Lease) ->
    Standing = barrel_p2p_leader_standing:handle_answer(Grant, Needed, Before),
    case barrel_p2p_leader_standing:may_ask(Standing) of
        true -> {none, request(Now, Lease#lease{phase = asking, term = new_term(), next_request = Now})};
        false -> {none, Lease#lease{phase = {probing, Standing}}}
    end;
handle_grant(Now, Grant, #lease{phase = Phase, term = Before, needed = Needed} = Lease) ->
    case {barrel_p2p_leader_lease:handle_grant(Now, Grant, Needed, Before), Phase} of
        {{renewed, Term}, asking} -> {acquired, Lease#lease{phase = held, term = Term}};
        {{_Outcome, Term}, _} -> {none, Lease#lease{term = Term}}
    end.

check_times(Now, #lease{phase = held, term = Term} = Lease) ->
    case barrel_p2p_leader_lease:is_expired(Now, Term) of
        true ->
            Standing = barrel_p2p_leader_standing:after_expiry(erlang:unique_integer([monotonic])),
            OverdueAt = barrel_p2p_leader_lease:expiry(Term) + ?GRACE_MS,
            {ended, Lease#lease{phase = {probing, Standing}, overdue_at = OverdueAt, next_request = Now}};
        false ->
            {none, Lease}
    end;
check_times(Now, #lease{overdue_at = OverdueAt} = Lease) when Now >= OverdueAt ->
    {overdue, Lease};
check_times(_Now, Lease) ->
    {none, Lease}.

request(Now, #lease{next_request = Next} = Lease) when Now < Next ->
    start_timer(Now, Lease);
request(Now, #lease{quorum = Quorum} = Lease) ->
    Sent = send(Now, Lease#lease{needed = barrel_p2p_quorum:new(Quorum)}),
    %% the partitions of a node send at the same moments, so that their requests share packets
    Interval = choose_interval(Sent),
    start_timer(Now, Sent#lease{next_request = (floor(Now / Interval) + 1) * Interval}).

choose_interval(#lease{phase = held}) -> ?RENEW_MS;
choose_interval(#lease{}) -> ?ASK_MS.

send(_Now, #lease{phase = {probing, Before}, needed = Needed} = Lease) ->
    {[Probe], Standing} = barrel_p2p_leader_standing:next_round(Before),
    ok = barrel_p2p_grantor:probe(Probe, barrel_p2p_quorum:ticket(Needed)),
    Lease#lease{phase = {probing, Standing}};
send(Now, #lease{key = Key, term = Term, needed = Needed} = Lease) ->
    ok = barrel_p2p_grantor:request(Key, barrel_p2p_leader_lease:request(Now, Term), barrel_p2p_quorum:ticket(Needed)),
    Lease.

start_timer(Now, #lease{next_request = Next} = Lease) ->
    Lease#lease{timer = erlang:start_timer(min(Next, find_end(Now, Lease)), self(), ?MODULE, [{abs, true}])}.

find_end(_Now, #lease{phase = held, term = Term}) -> barrel_p2p_leader_lease:expiry(Term);
find_end(Now, #lease{overdue_at = OverdueAt}) when Now < OverdueAt -> OverdueAt;
find_end(_Now, #lease{}) -> infinity.
