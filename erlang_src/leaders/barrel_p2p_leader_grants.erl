%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The leases that one node has granted. Pure; times are monotonic milliseconds.
%%%
%%% {@link barrel_p2p_leader_lease} is the other side.
-module(barrel_p2p_leader_grants).

%% API
-export([new/1, grant/4, grant/5, release/4, is_held/2, silence_left/3, remove_expired/2, count/1]).
%% Changes of the voters
-export([read_duties/3, take_over/4, inherited/1, set_inherited/2]).
%% Restarts
-export([close/2, resume/2, find/2, to_parts/1, from_parts/2]).

-export_type([grants/0, holder/0, lease/0, inherited/0]).

%% A candidate, and the attempt of its {@type barrel_p2p_leader_lease:lease()}.
-type holder() :: {Candidate :: term(), Attempt :: integer()}.
-type lease() :: {Name :: term(), holder(), Expiry :: integer()}.

%% What this node has taken over from former voters. Several candidates may have had grants for one name.
-opaque inherited() :: {SilentUntil :: integer() | none, #{Name :: term() => #{holder() => Expiry :: integer()}}}.

-record(grants, {
    silent_until :: integer(),
    leases = #{} :: #{Name :: term() => {holder(), Expiry :: integer()}},
    inherited = {none, #{}} :: inherited(),
    %% the last attempt that each candidate has released, because that can overtake the lease from a former voter
    released = #{} :: #{Candidate :: term() => {Attempt :: integer(), Until :: integer()}}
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
grant(Now, Name, Holder, Grants) ->
    grant(Now, Name, Holder, restarted, Grants).

%% @doc Like {@link grant/4}, but an `informed' voter need not be silent after its start.
-spec grant(Now :: integer(), Name :: term(), holder(), barrel_p2p_quorum:memory(), grants()) ->
    {ok, grants()} | refused.
grant(Now, Name, {Candidate, _Attempt} = Holder, Memory, #grants{inherited = {_, Inherited}} = Grants) ->
    Holders = maps:to_list(maps:get(Name, Inherited, #{})),
    Rivals = [Other || {{Other, _}, Expiry} <- Holders, Other =/= Candidate, Now < Expiry],
    case Rivals =:= [] andalso silence_left(Now, Memory, Grants) =:= 0 of
        true -> grant_if_free(Now, Name, Holder, Grants);
        false -> refused
    end.

%% @doc Returns for how many milliseconds the node still grants nothing.
-spec silence_left(Now :: integer(), barrel_p2p_quorum:memory(), grants()) -> non_neg_integer().
silence_left(Now, Memory, #grants{silent_until = Own, inherited = {Inherited, _}}) ->
    Ends =
        case Memory of
            restarted -> [Own, Inherited];
            informed -> [Inherited]
        end,
    lists:max([Now | lists:delete(none, Ends)]) - Now.

grant_if_free(Now, Name, {Candidate, Attempt} = Holder, #grants{leases = Leases} = Grants) ->
    case Leases of
        #{Name := {{Candidate, Known}, _}} -> extend(Now, Name, {Candidate, max(Attempt, Known)}, Grants);
        #{Name := {_Other, Expiry}} when Now < Expiry -> refused;
        _ -> extend(Now, Name, Holder, Grants)
    end.

extend(Now, Name, Holder, #grants{leases = Leases} = Grants) ->
    {ok, Grants#grants{leases = Leases#{Name => {Holder, Now + ?LEASE_MS}}}}.

%% @doc Ends a lease early. Does nothing if another candidate has it, or a later attempt of the same one.
-spec release(Now :: integer(), Name :: term(), holder(), grants()) -> grants().
release(Now, Name, {Candidate, Attempt} = Holder, #grants{leases = Leases, released = Released} = Before) ->
    Last = max({Attempt, Now + ?LEASE_MS}, maps:get(Candidate, Released, {Attempt, Now})),
    Grants = release_inherited(Name, Holder, Before#grants{released = Released#{Candidate => Last}}),
    case Leases of
        #{Name := {{Candidate, Known}, _}} when Known =< Attempt -> Grants#grants{leases = maps:remove(Name, Leases)};
        _ -> Grants
    end.

release_inherited(Name, {Candidate, Attempt}, #grants{inherited = {Until, Inherited}} = Grants) when
    is_map_key(Name, Inherited)
->
    IsOpen = fun({Other, Known}, _Expiry) -> Other =/= Candidate orelse Known > Attempt end,
    Grants#grants{inherited = {Until, Inherited#{Name := maps:filter(IsOpen, map_get(Name, Inherited))}}};
release_inherited(_Name, _Holder, Grants) ->
    Grants.

%% @doc Whether a name has a lease that a release could end.
-spec is_held(Name :: term(), grants()) -> boolean().
is_held(Name, #grants{leases = Leases, inherited = {_, Inherited}}) ->
    is_map_key(Name, Leases) orelse is_map_key(Name, Inherited).

%% @doc Frees the memory of the leases that have ended.
-spec remove_expired(Now :: integer(), grants()) -> grants().
remove_expired(Now, #grants{leases = Leases, inherited = {Until, Inherited}, released = Released} = Grants) ->
    IsOpen = fun(_Key, {_, Expiry}) -> Now < Expiry end,
    Open = maps:map(fun(_Name, Holders) -> maps:filter(fun(_, Expiry) -> Now < Expiry end, Holders) end, Inherited),
    Grants#grants{
        leases = maps:filter(IsOpen, Leases),
        inherited = {Until, maps:filter(fun(_Name, Holders) -> map_size(Holders) > 0 end, Open)},
        released = maps:filter(IsOpen, Released)
    }.

%% @doc Returns the number of records that {@link remove_expired/2} has yet to remove.
-spec count(grants()) -> non_neg_integer().
count(#grants{leases = Leases, inherited = {_, Inherited}, released = Released}) ->
    map_size(Leases) + map_size(Inherited) + map_size(Released).

%% @doc Returns the open leases with their remaining times, and for how long unknown ones may be open.
-spec read_duties(Now :: integer(), barrel_p2p_quorum:memory(), grants()) ->
    {[{Name :: term(), holder(), Ms :: pos_integer()}], SilentMs :: non_neg_integer()}.
read_duties(Now, Memory, Grants) ->
    Open = [{Name, Holder, Expiry - Now} || {Name, Holder, Expiry} <- list_open(Now, Grants)],
    {Open, silence_left(Now, Memory, Grants)}.

list_open(Now, #grants{leases = Leases, inherited = {_, Inherited}}) ->
    Own = [{Name, Holder, Expiry} || {Name, {Holder, Expiry}} <- maps:to_list(Leases)],
    Others = [
        {Name, Holder, Expiry}
     || {Name, Holders} <- maps:to_list(Inherited), {Holder, Expiry} <- maps:to_list(Holders)
    ],
    [Lease || {_, _, Expiry} = Lease <- Own ++ Others, Now < Expiry].

%% @doc Honours the result of {@link read_duties/3} on other nodes.
-spec take_over(Now :: integer(), [{Name :: term(), holder(), Ms :: integer()}], SilentMs :: timeout(), grants()) ->
    grants().
take_over(Now, Leases, SilentMs, #grants{inherited = {_, Before}, released = Released} = Grants) ->
    Add = fun({Name, Holder, Ms}, Inherited) ->
        Holders = maps:get(Name, Inherited, #{}),
        Expiry = max(Now + min(Ms, ?LEASE_MS), maps:get(Holder, Holders, Now)),
        Inherited#{Name => Holders#{Holder => Expiry}}
    end,
    Open = [Lease || {_, Holder, _} = Lease <- Leases, not is_released(Holder, Released)],
    Until = Now + max(min(SilentMs, ?SILENT_MS), silence_left(Now, informed, Grants)),
    Grants#grants{inherited = {Until, lists:foldl(Add, Before, Open)}}.

is_released({Candidate, Attempt}, Released) ->
    case Released of
        #{Candidate := {Last, _Until}} -> Attempt =< Last;
        #{} -> false
    end.

%% @doc Returns what {@link take_over/4} has added.
-spec inherited(grants()) -> inherited().
inherited(#grants{inherited = Inherited}) ->
    Inherited.

%% @doc The inverse of {@link inherited/1}.
-spec set_inherited(inherited(), grants()) -> grants().
set_inherited(Inherited, Grants) ->
    Grants#grants{inherited = Inherited}.

%% @doc Returns the open leases of a node that will grant no more. `unknown': those of its previous run may be open too.
-spec close(Now :: integer(), grants()) -> {ok, [{Name :: term(), holder()}]} | unknown.
close(Now, Grants) ->
    Sorted = lists:sort(list_open(Now, Grants)),
    %% of equal keys, the latest attempt stays
    Attempts = maps:from_list([{{Name, Candidate}, Attempt} || {Name, {Candidate, Attempt}, _} <- Sorted]),
    Open = [{Name, {Candidate, Attempt}} || {{Name, Candidate}, Attempt} <- maps:to_list(Attempts)],
    HasOneHolderEach = length(lists:ukeysort(1, Open)) =:= length(Open),
    case HasOneHolderEach andalso silence_left(Now, restarted, Grants) =:= 0 of
        true -> {ok, Open};
        false -> unknown
    end.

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
