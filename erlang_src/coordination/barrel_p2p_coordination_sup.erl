%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The supervisor of leadership, placement and reminders.
%%%
%%% <pre>
%%% barrel_p2p_coordination_sup (rest_for_one)
%%%   barrel_p2p_voters           keeps the members of a majority on disk
%%%   barrel_p2p_fences           keeps the highest fence on disk
%%%   barrel_p2p_grantor          grants leases to the candidates of all nodes
%%%   barrel_p2p_shard_server     acquires and releases partitions
%%%   barrel_p2p_rings            divides the partitions of named rings
%%%   barrel_p2p_ownership        gives singletons and partitions their tenures
%%%   barrel_p2p_candidates       holds the candidates of all nodes
%%%   barrel_p2p_reminder_server  fires the reminders of the owned partitions
%%%   barrel_p2p_majority         decides when a start has reached a majority
%%%   barrel_p2p_reminder_claims  orders concurrent writers of one reminder
%%% </pre>
-module(barrel_p2p_coordination_sup).
-behaviour(supervisor).

%% API
-export([start_link/0, start_candidacies/0, start_candidacy/1]).
%% supervisor
-export([init/1]).

-define(CANDIDACY_SUP, barrel_p2p_candidacy_sup).

-spec start_link() -> supervisor:startlink_ret().
start_link() ->
    supervisor:start_link({local, ?MODULE}, ?MODULE, top).

%% @doc Starts the supervisor of the candidacies. It is not a child of this one, so that they outlive its restarts.
-spec start_candidacies() -> supervisor:startlink_ret().
start_candidacies() ->
    supervisor:start_link({local, ?CANDIDACY_SUP}, ?MODULE, candidacies).

%% @doc Starts the process of a candidacy. Exits if the application is not running.
-spec start_candidacy(barrel_p2p_candidacy:args()) -> supervisor:startchild_ret().
start_candidacy(Args) ->
    supervisor:start_child(?CANDIDACY_SUP, [Args]).

-spec init(top | candidacies) -> {ok, {supervisor:sup_flags(), [supervisor:child_spec()]}}.
init(top) ->
    Children = [
        worker(barrel_p2p_voters),
        worker(barrel_p2p_fences),
        worker(barrel_p2p_grantor),
        worker(barrel_p2p_shard_server),
        worker(barrel_p2p_rings),
        worker(barrel_p2p_ownership),
        worker(barrel_p2p_candidates),
        worker(barrel_p2p_reminder_server),
        worker(barrel_p2p_majority),
        worker(barrel_p2p_reminder_claims)
    ],
    {ok, {#{strategy => rest_for_one, intensity => 5, period => 10}, Children}};
init(candidacies) ->
    {ok, {#{strategy => simple_one_for_one}, [(worker(barrel_p2p_candidacy))#{restart => temporary}]}}.

worker(Module) ->
    #{id => Module, start => {Module, start_link, []}}.
