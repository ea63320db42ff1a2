%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The standing with which this node writes a map. It falls at once, and rises only with a sync,
%%% because a node that returns from a netsplit sees the members before it has their entries. The
%%% functions run in the caller.
-module(barrel_p2p_entity_map_standing).

%% API
-export([initial/0, current/1, check/1, side/1, with_sync/2, lower/2]).

-export_type([confirmed/0]).

-type spec() :: barrel_p2p_entity_spec:shared().
-type standing() :: barrel_p2p_entity_map_rank:standing().
%% The fence is the time of the last rise, at which this node had the entries of that many voters.
-type confirmed() :: {standing(), Since :: barrel_p2p_fences:fence()}.

%% @doc Returns the item `standing' of the shared table before the first sync.
-spec initial() -> confirmed().
initial() ->
    {minority, 0}.

%% @doc Lowers the standing if need be, and returns it.
-spec current(spec()) -> confirmed().
current(Spec) ->
    _ = check(Spec),
    barrel_p2p_entity_spec:fetch(standing, Spec).

%% @doc Lowers the standing if need be, and returns whether a sync would raise it.
-spec check(spec()) -> current | needs_sync.
check(Spec) ->
    Seen = observe(Spec),
    {Standing, Since} = barrel_p2p_entity_spec:fetch(standing, Spec),
    case lower(Seen, Standing) of
        _ when Seen =:= Standing ->
            current;
        Standing ->
            needs_sync;
        Seen ->
            ok = barrel_p2p_entity_spec:publish(standing, {Seen, Since}, Spec),
            current
    end.

%% @doc Returns `quorum' if this node reaches most of the voters, and has synced with them.
-spec side(spec()) -> quorum | apart.
side(Spec) ->
    IsCurrent = check(Spec) =:= current,
    {Standing, _Since} = barrel_p2p_entity_spec:fetch(standing, Spec),
    case IsCurrent andalso barrel_p2p_entity_map_rank:is_quorum(Standing) of
        true -> quorum;
        false -> apart
    end.

%% @doc Runs a sync with all reachable replicas, and records the standing that it confirms.
-spec with_sync(fun(() -> ok), spec()) -> ok.
with_sync(Sync, Spec) ->
    Began = barrel_p2p_fences:successor(0),
    Before = observe(Spec),
    ok = Sync(),
    Reached = lower(Before, observe(Spec)),
    {Standing, Since} = barrel_p2p_entity_spec:fetch(standing, Spec),
    case lower(Reached, Standing) of
        Reached -> barrel_p2p_entity_spec:publish(standing, {Reached, Since}, Spec);
        Standing -> barrel_p2p_entity_spec:publish(standing, {Reached, Began}, Spec)
    end.

%% @doc Returns the lower of two standings.
-spec lower(standing(), standing()) -> standing().
lower(A, B) ->
    case level(A) =< level(B) of
        true -> A;
        false -> B
    end.

level(alone) -> 0;
level(minority) -> 1;
level(half) -> 2;
level(majority) -> 3.

observe(Spec) ->
    case barrel_p2p_entity_spec:fetch(has_met_nodes, Spec) of
        true -> observe_voters();
        false -> observe_founder(Spec)
    end.

observe_founder(Spec) ->
    case barrel_p2p_directory:size() > 0 orelse barrel_p2p_voters:count() > 1 orelse list_former_voters() =/= [] of
        true ->
            ok = barrel_p2p_entity_map_ledger:note_meeting(Spec),
            observe_voters();
        false ->
            alone
    end.

%% Without quorums, a node that restarts alone knows its former peers, but not as voters.
observe_voters() ->
    case barrel_p2p_voters:is_alone() andalso list_former_voters() of
        [_] -> half;
        [_, _ | _] -> minority;
        _ -> barrel_p2p_voters:standing()
    end.

list_former_voters() ->
    Unmet = barrel_p2p_lifecycle_contacts:unmet(barrel_p2p_lifecycle:contacts()),
    lists:filter(fun barrel_p2p_remembered:is_voter/1, Unmet -- [node()]).
