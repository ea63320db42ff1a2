%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The supervisor of the application.
%%%
%%% <pre>
%%% barrel_p2p_sup (rest_for_one, owns the tables)
%%%   barrel_p2p_map_sup    owns the tables of maps, one process below it for each
%%%   barrel_p2p_events     tells of neighbours and members
%%%   barrel_p2p_plumtree   tells broadcasts
%%%   barrel_p2p_registry   names of this node, who is told of services
%%%   barrel_p2p_gossip      drains what Rust tells, writes the tables
%%%   barrel_p2p_dist_gc    closes channels that nobody uses
%%%   barrel_p2p_streams    who accepts streams of applications
%%%   barrel_p2p_mesh       connects all members of a full mesh
%%%   barrel_p2p_dns_contacts   joins the nodes that DNS names stand for
%%%   barrel_p2p_ready      whether this node has joined a contact
%%%   barrel_p2p_admin      answers the operator's tool
%%%   barrel_p2p_metrics_http   the pages for metrics and readiness
%%% </pre>
%%%
%%% Maps come first: nobody can say which there were, so the end of another process must
%%% not be theirs.
%%%
%%% The endpoint is not here: on our own carrier it is older than the application
%%% and must outlive it. {@link barrel_p2p_dist_sup} has it.
-module(barrel_p2p_sup).
-behaviour(supervisor).

%% API
-export([start_link/0]).
%% supervisor
-export([init/1]).

-spec start_link() -> {ok, pid()} | ignore | {error, term()}.
start_link() ->
    supervisor:start_link({local, ?MODULE}, ?MODULE, []).

-spec init([]) -> {ok, {supervisor:sup_flags(), [supervisor:child_spec()]}}.
init([]) ->
    ok = barrel_p2p_term:create_counters(),
    ok = barrel_p2p_events:create_counters(),
    ok = barrel_p2p_directory:create_table(),
    ok = barrel_p2p_services:create_tables(),
    ok = barrel_p2p_streams:create_table(),
    ok = barrel_p2p_drain:reset(),
    Children = [
        maps(),
        worker(barrel_p2p_events),
        worker(barrel_p2p_plumtree),
        worker(barrel_p2p_registry),
        worker(barrel_p2p_gossip),
        worker(barrel_p2p_addresses),
        worker(barrel_p2p_dist_gc),
        worker(barrel_p2p_streams),
        worker(barrel_p2p_mesh),
        worker(barrel_p2p_dns_contacts),
        worker(barrel_p2p_ready),
        worker(barrel_p2p_admin),
        (worker(barrel_p2p_metrics_http))#{type => supervisor}
    ],
    {ok, {#{strategy => rest_for_one, intensity => 5, period => 10}, Children}}.

worker(Module) ->
    #{id => Module, start => {Module, start_link, []}}.

maps() ->
    #{id => barrel_p2p_map_sup, start => {barrel_p2p_map_sup, start_link, []}, type => supervisor}.
