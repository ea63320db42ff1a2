%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The leases that one node has granted. Pure; times are monotonic milliseconds.
%%%
%%% {@link barrel_p2p_lease} is the other side.
-module(barrel_p2p_grants).

%% API
-export([new/1, grant/4, release/3, remove_expired/2, count/1]).

-export_type([grants/0, holder/0]).

%% A candidate, and the attempt of its {@type barrel_p2p_lease:lease()}.
-type holder() :: {Candidate :: term(), Attempt :: integer()}.

-record(grants, {
    silent_until :: integer(),
    leases = #{} :: #{Name :: term() => {holder(), Expiry :: integer()}}
}).

-opaque grants() :: #grants{}.

-define(LEASE_MS, 10000).
%% Leases are not kept on disk, so after a start the node waits until those of its previous run have ended.
-define(SILENT_MS, 12000).

%% @doc Returns the state of a node that has just started.
-spec new(Now :: integer()) -> grants().
new(Now) ->
    #grants{silent_until = Now + ?SILENT_MS}.

%% @doc Grants or extends the lease of a name, unless another candidate has it.
-spec grant(Now :: integer(), Name :: term(), holder(), grants()) -> {ok, grants()} | refused.
grant(Now, _Name, _Holder, #grants{silent_until = Until}) when Now < Until ->
    refused;
grant(Now, Name, {Candidate, Attempt} = Holder, #grants{leases = Leases} = Grants) ->
    case Leases of
        #{Name := {{Candidate, Known}, _}} -> extend(Now, Name, {Candidate, max(Attempt, Known)}, Grants);
        #{Name := {_Other, Expiry}} when Now < Expiry -> refused;
        _ -> extend(Now, Name, Holder, Grants)
    end.

extend(Now, Name, Holder, #grants{leases = Leases} = Grants) ->
    {ok, Grants#grants{leases = Leases#{Name => {Holder, Now + ?LEASE_MS}}}}.

%% @doc Ends a lease early. Does nothing if another candidate has it, or a later attempt of the same one.
-spec release(Name :: term(), holder(), grants()) -> grants().
release(Name, {Candidate, Attempt}, #grants{leases = Leases} = Grants) ->
    case Leases of
        #{Name := {{Candidate, Known}, _}} when Known =< Attempt -> Grants#grants{leases = maps:remove(Name, Leases)};
        _ -> Grants
    end.

%% @doc Frees the memory of the leases that have ended.
-spec remove_expired(Now :: integer(), grants()) -> grants().
remove_expired(Now, #grants{leases = Leases} = Grants) ->
    Grants#grants{leases = maps:filter(fun(_Name, {_, Expiry}) -> Now < Expiry end, Leases)}.

%% @doc Returns the number of leases, including expired ones that were not removed yet.
-spec count(grants()) -> non_neg_integer().
count(#grants{leases = Leases}) ->
    map_size(Leases).
