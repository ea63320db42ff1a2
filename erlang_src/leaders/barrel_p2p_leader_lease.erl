%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The candidate's side of a lease. Pure; times are monotonic milliseconds.
%%%
%%% A candidate sends one request repeatedly to all nodes, and passes three phases, each with a quorum of grants:
%%%
%%% <ol>
%%% <li>`learn': the grants carry the highest fence of each node.</li>
%%% <li>`{store, Fence}': each node has written the new fence to disk before it grants.</li>
%%% <li>`renew': the candidate leads, and the grants extend its term.</li>
%%% </ol>
%%%
%%% The lease must not expire between the first and the last phase. So no other candidate stores a fence in between, and
%%% the first quorum contains a node that has stored the fence of the previous leader.
%%%
%%% {@link barrel_p2p_leader_grants} is the other side.
-module(barrel_p2p_leader_lease).

%% API
-export([new/1, new_without_fence/1, attempt/1, request/2, handle_grant/4, propose/2, expiry/1, is_expired/2]).

-export_type([lease/0, request/0, phase/0, grant/0]).

-type fence() :: barrel_p2p_fences:fence().
-type phase() :: learn | {store, fence()} | renew.
-type request() :: {Attempt :: integer(), phase(), Sent :: integer()}.
%% The fence is 0 in the phase `renew'.
-type grant() :: {barrel_p2p_quorum:vote(), request(), Highest :: fence()}.

-record(lease, {
    attempt :: integer(),
    phase = learn :: phase(),
    %% for each node, when the latest request of this phase was sent that the node has granted
    granted = #{} :: #{barrel_p2p_quorum:vote() => integer()},
    highest = 0 :: fence(),
    expiry :: integer() | undefined
}).

-opaque lease() :: #lease{}.

%% Counted from the sending of a request. A node grants 10 s from its arrival, which allows for clocks whose rates
%% differ by 10 %.
-define(TERM_MS, 8000).

%% @doc Returns a lease without grants. `Attempt' must be greater than that of the candidate's earlier leases.
-spec new(Attempt :: integer()) -> lease().
new(Attempt) ->
    #lease{attempt = Attempt}.

%% @doc Like {@link new/1}, but begins in the last phase. Its first term is also `renewed'.
-spec new_without_fence(Attempt :: integer()) -> lease().
new_without_fence(Attempt) ->
    #lease{attempt = Attempt, phase = renew}.

%% @doc Returns the argument of {@link new/1}.
-spec attempt(lease()) -> integer().
attempt(#lease{attempt = Attempt}) ->
    Attempt.

%% @doc Returns the request to send now.
-spec request(Now :: integer(), lease()) -> request().
request(Now, #lease{attempt = Attempt, phase = Phase}) ->
    {Attempt, Phase, Now}.

%% @doc Counts a grant. After `learned' the caller must call {@link propose/2}. After `acquired' the candidate leads.
%% An outdated or malformed grant is ignored.
-spec handle_grant(Now :: integer(), grant() | term(), barrel_p2p_quorum:quorum(), lease()) ->
    {none | {learned, Highest :: fence()} | {acquired, fence()} | renewed, lease()}.
handle_grant(Now, {Vote, {Attempt, Phase, Sent}, Highest}, Quorum, #lease{attempt = Attempt} = Lease) when
    Phase =:= Lease#lease.phase, is_integer(Sent), Sent =< Now, is_integer(Highest)
->
    case barrel_p2p_quorum:is_vote(Vote) of
        true -> count_grant(Now, {Vote, Sent, Highest}, Quorum, Lease);
        false -> {none, Lease}
    end;
handle_grant(_Now, _Outdated, _Quorum, Lease) ->
    {none, Lease}.

count_grant(Now, {Vote, Sent, Highest}, Quorum, Lease) ->
    All = maps:update_with(Vote, fun(Known) -> max(Known, Sent) end, Sent, Lease#lease.granted),
    Valid = maps:filter(fun(_Vote, At) -> Now < At + ?TERM_MS end, All),
    Counted = Lease#lease{granted = Valid, highest = max(Highest, Lease#lease.highest)},
    case not is_expired(Now, Lease) andalso barrel_p2p_quorum:find_latest(Valid, Quorum) of
        {ok, Latest} -> finish_phase(Latest + ?TERM_MS, Counted);
        _ -> {none, Counted}
    end.

finish_phase(Expiry, #lease{phase = learn, highest = Highest} = Lease) ->
    {{learned, Highest}, Lease#lease{expiry = Expiry}};
finish_phase(Expiry, #lease{phase = {store, Fence}} = Lease) ->
    {{acquired, Fence}, Lease#lease{phase = renew, expiry = Expiry}};
finish_phase(Expiry, #lease{phase = renew, expiry = undefined} = Lease) ->
    {renewed, Lease#lease{expiry = Expiry}};
finish_phase(Expiry, #lease{phase = renew, expiry = Before} = Lease) ->
    {renewed, Lease#lease{expiry = max(Expiry, Before)}}.

%% @doc Begins the second phase. The fence must be above the one that was learned.
-spec propose(fence(), lease()) -> lease().
propose(Fence, #lease{phase = learn, highest = Highest} = Lease) when Fence > Highest ->
    Lease#lease{phase = {store, Fence}, granted = #{}}.

%% @doc Returns when the lease ends unless it is renewed, or `undefined' before the first quorum.
-spec expiry(lease()) -> integer() | undefined.
expiry(#lease{expiry = Expiry}) ->
    Expiry.

%% @doc Whether the lease has ended. No grant revives it, so the candidate needs a new one.
-spec is_expired(Now :: integer(), lease()) -> boolean().
is_expired(Now, #lease{expiry = Expiry}) ->
    is_integer(Expiry) andalso Now >= Expiry.
