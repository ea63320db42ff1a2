%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The leases that one node has granted. Pure; times are monotonic milliseconds.
%%%
%%% {@link barrel_p2p_leader_lease} is the other side.
-module(barrel_p2p_leader_grants).

%% API
-export([new/1, grant/4, release/3, remove_expired/2, count/1]).
%% Restarts
-export([close/2, resume/2, find/2, to_parts/1, from_parts/2]).

-export_type([grants/0, holder/0, lease/0]).

%% A candidate, and the attempt of its {@type barrel_p2p_leader_lease:lease()}.
-type holder() :: {Candidate :: term(), Attempt :: integer()}.
-type lease() :: {Name :: term(), holder(), Expiry :: integer()}.

-record(grants, {
    silent_until :: integer(),
    leases = #{} :: #{Name :: term() => {holder(), Expiry :: integer()}}
}).

-opaque grants() :: #grants{}.

-define(LEASE_MS, 10000).
%% A node that does not know the leases of its previous run waits until they have ended.
-define(SILENT_MS, 12000).

%% @doc Returns the state of a node that has just started, and does not know what it has granted before.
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

%% @doc Returns the open leases of a node that will grant no more. `unknown': those of its previous run may be open too.
-spec close(Now :: integer(), grants()) -> {ok, [{Name :: term(), holder()}]} | unknown.
close(Now, #grants{silent_until = Until}) when Now < Until ->
    unknown;
close(Now, #grants{leases = Leases}) ->
    {ok, [{Name, Holder} || {Name, {Holder, Expiry}} <- maps:to_list(Leases), Now < Expiry]}.

%% @doc Like {@link new/1}, with the result of {@link close/2}, which may be used only once. The clocks of two runs cannot
%% be compared, so each lease counts as granted now.
-spec resume(Now :: integer(), [{Name :: term(), holder()}]) -> grants().
resume(Now, Open) ->
    from_parts(Now, [{Name, Holder, Now + ?LEASE_MS} || {Name, Holder} <- Open]).

%% @doc Returns the lease of a name, which may have expired.
-spec find(Name :: term(), grants()) -> {ok, lease()} | error.
find(Name, #grants{leases = Leases}) ->
    case Leases of
        #{Name := {Holder, Expiry}} -> {ok, {Name, Holder, Expiry}};
        _ -> error
    end.

%% @doc Returns the time from which the node grants, and its leases.
-spec to_parts(grants()) -> {SilentUntil :: integer(), [lease()]}.
to_parts(#grants{silent_until = Until, leases = Leases}) ->
    {Until, [{Name, Holder, Expiry} || {Name, {Holder, Expiry}} <- maps:to_list(Leases)]}.

%% @doc The inverse of {@link to_parts/1}.
-spec from_parts(SilentUntil :: integer(), [lease()]) -> grants().
from_parts(Until, Leases) ->
    #grants{silent_until = Until, leases = maps:from_list([{Name, {Holder, Expiry}} || {Name, Holder, Expiry} <- Leases])}.
