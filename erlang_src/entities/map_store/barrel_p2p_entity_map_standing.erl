%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The standing with which this node writes a map. It falls at once, and rises only with a sync,
%%% because a node that returns from a netsplit sees the members before it has their entries. The
%%% functions run in the caller.
-module(barrel_p2p_entity_map_standing).

%% API
-export([initial/0, check/1, with_sync/2]).

-export_type([confirmed/0]).

%% The fence is the time of the last rise, at which this node had the entries of that many voters.
-type confirmed() :: {barrel_p2p_voters:standing(), Since :: barrel_p2p_fences:fence()}.

%% @doc Returns the item `standing' of the shared table before the first sync.
-spec initial() -> confirmed().
initial() ->
    {minority, 0}.

%% @doc Lowers the standing if need be, and returns whether a sync would raise it.
-spec check(barrel_p2p_entity_spec:shared()) -> current | needs_sync.
check(Spec) ->
    Seen = observe(),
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

%% @doc Runs a sync with all reachable replicas, and records the standing that it confirms.
-spec with_sync(fun(() -> ok), barrel_p2p_entity_spec:shared()) -> ok.
with_sync(Sync, Spec) ->
    Began = barrel_p2p_fences:successor(0),
    Before = observe(),
    ok = Sync(),
    Reached = lower(Before, observe()),
    {Standing, Since} = barrel_p2p_entity_spec:fetch(standing, Spec),
    case lower(Reached, Standing) of
        Reached -> barrel_p2p_entity_spec:publish(standing, {Reached, Since}, Spec);
        Standing -> barrel_p2p_entity_spec:publish(standing, {Reached, Began}, Spec)
    end.

%% Without quorums, a node that restarts alone knows its former peers, but not as voters.
observe() ->
    case barrel_p2p_remembered:count() =:= 0 andalso list_former_voters() of
        [_] -> half;
        [_, _ | _] -> minority;
        _ -> barrel_p2p_voters:standing()
    end.

list_former_voters() ->
    Unmet = barrel_p2p_lifecycle_contacts:unmet(barrel_p2p_lifecycle:contacts()),
    lists:filter(fun barrel_p2p_remembered:is_voter/1, Unmet -- [node()]).

lower(majority, Standing) -> Standing;
lower(half, minority) -> minority;
lower(Standing, _NotLower) -> Standing.
