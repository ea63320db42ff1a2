%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The Raft groups of this node, as `ready', `drain', `doctor' and the metrics see them. The
%%% functions run in the caller.
-module(barrel_p2p_raft_health).

%% API
-export([info/1, unready/0, spares/0, last_survey/1]).
-export([await_release/1, update_channels/0, list_processes/0, end_drain/0]).
%% By the steward
-export([record/2]).

-export_type([wait/0, last_survey/0]).

-type name() :: barrel_p2p_raft:name().
%% Only a server has the counts.
-type last_survey() :: #{
    name := name(),
    local := client | server | {failed, barrel_p2p_raft:reason()},
    last_status := ok | {error, barrel_p2p_raft:unavailable()} | undefined,
    voters => non_neg_integer(),
    spare => integer(),
    sync_ms => non_neg_integer() | undefined
}.
%% Why a node is not ready.
-type wait() :: starting | catching_up | barrel_p2p_raft:unavailable() | {failed, barrel_p2p_raft:reason()}.

%% Two servers that drain together try again after a random part of this time.
-define(RETRY_MS, 400).
%% The time for the leader to commit an entry, and for the other servers to write it too.
-define(WRITE_MS, 3000).
-define(POLL_MS, 20).

%% @doc See {@link barrel_p2p_raft:info/1}.
-spec info(name()) -> barrel_p2p_raft:info().
info(Name) ->
    #{listed := Listed, rivals := Rivals, log := Log} = View = barrel_p2p_raft_survey:run(Name, cluster),
    OfGroup = #{
        name => Name,
        status => barrel_p2p_raft_view:status(View),
        listed => Listed,
        servers => barrel_p2p_raft_view:servers(View),
        spare => barrel_p2p_raft_view:spare(View),
        rivals => Rivals
    },
    OfNode = describe_local(barrel_p2p_raft_local:find(Name)),
    maps:merge(maps:merge(OfGroup, OfNode), describe_states(Log)).

describe_states(undefined) -> #{entities => #{}, bytes => 0};
describe_states(Log) -> maps:with([entities, bytes], Log).

describe_local({ok, #{dir := Dir} = Row}) -> #{local => find_part(Row), directory => Dir};
describe_local(error) -> #{local => client, directory => undefined}.

find_part(#{failure := Failure}) when Failure =/= undefined -> {failed, Failure};
find_part(#{disk := #{phase := Phase}}) when Phase =:= entering; Phase =:= member -> server;
find_part(#{}) -> client.

local_part(Name) ->
    map_get(local, describe_local(barrel_p2p_raft_local:find(Name))).

%% @doc Returns the reasons for `ready'.
-spec unready() -> [{raft, name(), wait()}].
unready() ->
    [{raft, Name, Wait} || {Name, Row} <- list_rows(), Wait <- list_waits(Row) ++ list_refusals(Name)].

list_refusals(Name) ->
    [{failed, Reason} || Reason <- barrel_p2p_raft_claim:refusals(Name)].

list_waits(#{disk := #{phase := unreadable}, failure := Failure}) -> [{failed, Failure}];
list_waits(#{failure := {renamed, _} = Failure}) -> [{failed, Failure}];
list_waits(#{readiness := unaffected}) -> [];
list_waits(#{failure := Failure}) when Failure =/= undefined -> [{failed, Failure}];
list_waits(#{readiness := {waits, Wait}}) -> [Wait];
list_waits(#{readiness := ready}) -> [].

%% @doc Returns the voters of each group of which this node is a server, and how many may fail.
-spec spares() -> [{name(), Voters :: non_neg_integer(), Spare :: integer()}].
spares() ->
    Recorded = [
        {Name, barrel_p2p_raft_local:get(Name, spare)}
     || {Name, #{disk := #{phase := member}}} <- list_rows()
    ],
    [{Name, Voters, Spare} || {Name, {Voters, Spare}} <- Recorded].

%% @doc Returns what this node has last seen of a group. A client stops looking once the group works.
-spec last_survey(name()) -> last_survey().
last_survey(Name) ->
    OfNode = #{name => Name, local => local_part(Name), last_status => barrel_p2p_raft_local:get(Name, last_status)},
    case lists:keyfind(Name, 1, spares()) of
        {Name, Voters, Spare} ->
            SyncMs = barrel_p2p_raft_local:get(Name, sync_ms),
            OfNode#{voters => Voters, spare => Spare, sync_ms => SyncMs};
        false ->
            OfNode
    end.

%% @doc Keeps the result of a survey for {@link spares/0}, and for the other servers.
-spec record(name(), barrel_p2p_raft_view:view()) -> ok.
record(Name, #{members := Members} = View) ->
    Voters = length(barrel_p2p_raft_view:voters(View)),
    ok = barrel_p2p_raft_local:put(Name, has_only_learners, Voters =:= 1 andalso map_size(Members) > 1),
    ok = barrel_p2p_raft_local:put(Name, last_status, barrel_p2p_raft_view:status(View)),
    barrel_p2p_raft_local:put(Name, spare, {Voters, barrel_p2p_raft_view:spare(View)}).

%% @doc Keeps a draining server reachable. Its clients must confirm the leader with it.
-spec update_channels() -> ok.
update_channels() ->
    IsServer = lists:any(fun({_Name, Row}) -> find_part(Row) =/= client end, list_rows()),
    barrel_p2p_dist_drain:need_channels(raft, IsServer).

%% @doc Returns the registered names of the local servers.
-spec list_processes() -> [atom()].
list_processes() ->
    [Process || {_Name, #{disk := #{id := {Process, _}}}} <- list_rows()].

%% @doc On a draining node: waits until its groups can do without it, and returns those that cannot.
%%
%% A server announces that it may stop before it asks the others, and counts on none that has announced
%% the same. So of two that drain together, at least one sees the other.
-spec await_release(barrel_p2p_time:deadline()) -> [{name(), barrel_p2p_raft:reason()}].
await_release(Deadline) ->
    Servers = [{Name, Id} || {Name, #{disk := #{id := Id}} = Row} <- list_rows(), find_part(Row) =:= server],
    Refusals = claim_stops(Servers),
    case {Refusals, barrel_p2p_time:time_left(Deadline), barrel_p2p_lifecycle:is_draining()} of
        {[_ | _], Left, true} when Left > 0 ->
            timer:sleep(min(Left, erlang:phash2(make_ref(), ?RETRY_MS))),
            await_release(Deadline);
        _ ->
            Refusals
    end.

%% @doc Withdraws the announcements of {@link await_release/1}.
-spec end_drain() -> ok.
end_drain() ->
    Withdraw = fun(Name) -> barrel_p2p_raft_local:put(Name, may_stop, undefined) end,
    lists:foreach(Withdraw, barrel_p2p_raft_local:names()).

%% A node claims all its groups or none. Otherwise two nodes could each hold one for ever.
claim_stops([]) ->
    [];
claim_stops(Servers) ->
    %% two callers on this node must not withdraw each other's claims
    global:trans({?MODULE, self()}, fun() -> claim_all(Servers) end, [node()]).

claim_all(Servers) ->
    New = [Name || {Name, _Id} <- Servers, barrel_p2p_raft_local:get(Name, may_stop) =/= granted],
    ok = announce(New, claimed),
    Results = [{Name, check_stop(Name, Id)} || {Name, Id} <- Servers],
    case [{Name, Reason} || {Name, {error, Reason}} <- Results] of
        [] ->
            ok = announce(New, granted),
            [];
        Refusals ->
            ok = announce(New, undefined),
            Refusals
    end.

announce(Names, Claim) ->
    lists:foreach(fun(Name) -> barrel_p2p_raft_local:put(Name, may_stop, Claim) end, Names).

%% A drained node may be killed, so it passes on the leadership now.
check_stop(Name, Id) ->
    View = barrel_p2p_raft_survey:run(Name, servers),
    case {barrel_p2p_raft_rule:check_stop(Id, View), barrel_p2p_raft_view:voters(View)} of
        {ok, [Id]} ->
            ok;
        {ok, _Voters} ->
            Result = check_disks(Name, Id, View),
            ok = barrel_p2p_raft_server:pass_leadership(Id, View),
            Result;
        {{error, _} = Error, _Voters} ->
            Error
    end.

%% A server whose disk hangs looks healthy in an idle group.
check_disks(Name, Id, #{leader := Leader, log := #{term := Term}}) ->
    case barrel_p2p_raft_ra:command(Leader, Term, barrier, ?WRITE_MS) of
        {ok, {ok, Index}} -> await_writes(Name, Id, Index, barrel_p2p_time:deadline(?WRITE_MS));
        {error, _} -> {error, timeout}
    end.

await_writes(Name, Id, Index, Deadline) ->
    View = barrel_p2p_raft_view:require_index(Index, barrel_p2p_raft_survey:run(Name, servers)),
    case {barrel_p2p_raft_rule:check_stop(Id, View), barrel_p2p_time:time_left(Deadline)} of
        {{error, _}, Left} when Left > 0 ->
            timer:sleep(?POLL_MS),
            await_writes(Name, Id, Index, Deadline);
        {Result, _} ->
            Result
    end.

list_rows() ->
    Found = [{Name, barrel_p2p_raft_local:find(Name)} || Name <- barrel_p2p_raft_local:names()],
    [{Name, Row} || {Name, {ok, Row}} <- Found].
