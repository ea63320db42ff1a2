%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The supervisor of leadership, placement and reminders.
%%%
%%% <pre>
%%% barrel_p2p_coordination_sup (rest_for_one)
%%%   barrel_p2p_voter_roster     knows which nodes take part, work and drain
%%%   barrel_p2p_voter_server     agrees on the voters, and makes a start wait for them
%%%   barrel_p2p_fences           keeps the highest fence on disk
%%%   barrel_p2p_grantor          grants leases to the candidates of all nodes
%%%   barrel_p2p_ring_default     acquires and releases partitions
%%%   barrel_p2p_rings            divides the partitions of named rings
%%%   barrel_p2p_ownership        gives singletons and partitions their tenures
%%%   barrel_p2p_leader_candidates  holds the candidates of all nodes
%%%   barrel_p2p_reminder_server  fires the reminders of the owned partitions
%%%   barrel_p2p_reminder_claims  orders concurrent writers of one reminder
%%% </pre>
-module(barrel_p2p_coordination_sup).
-behaviour(supervisor).

%% API
-export([start_link/0]).
%% supervisor
-export([init/1]).

-spec start_link() -> supervisor:startlink_ret().
start_link() ->
    supervisor:start_link({local, ?MODULE}, ?MODULE, []).

-spec init([]) -> {ok, {supervisor:sup_flags(), [supervisor:child_spec()]}}.
init([]) ->
    Children = [
        worker(barrel_p2p_voter_roster),
        worker(barrel_p2p_voter_server),
        worker(barrel_p2p_fences),
        worker(barrel_p2p_grantor),
        worker(barrel_p2p_ring_default),
        worker(barrel_p2p_rings),
        worker(barrel_p2p_ownership),
        worker(barrel_p2p_leader_candidates),
        worker(barrel_p2p_reminder_server, [barrel_p2p_job_pools]),
        worker(barrel_p2p_reminder_claims)
    ],
    {ok, {#{strategy => rest_for_one, intensity => 5, period => 10}, Children}}.

worker(Module) ->
    worker(Module, []).

worker(Module, Arguments) ->
    #{id => Module, start => {Module, start_link, Arguments}}.
