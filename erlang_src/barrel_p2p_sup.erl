%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The supervisor of the application.
%%%
%%% <pre>
%%% barrel_p2p_sup (rest_for_one, owns the tables)
%%%   barrel_p2p_candidacy_sup  one barrel_p2p_candidacy for each local candidate
%%%   barrel_p2p_map_sup       supervises one server per map
%%%   barrel_p2p_entries       writes internal entries, and passes those of other nodes to their owners
%%%   barrel_p2p_coordination_sup  leadership, placement and reminders
%%%   barrel_p2p_events        sends neighbour and member events to subscribers
%%%   barrel_p2p_plumtree      sends broadcasts to subscribers
%%%   barrel_p2p_registry      monitors local services and sends service events
%%%   barrel_p2p_gossip        applies the events of the gossip node, in barrel_p2p_dispatcher
%%%   barrel_p2p_dist_watch    stands in for the ticks of sleeping channels
%%%   barrel_p2p_addresses     chooses the addresses that this node announces
%%%   barrel_p2p_dist_global   ends sleeping channels together with awake ones
%%%   barrel_p2p_dist_gc       closes idle channels
%%%   barrel_p2p_streams       hands incoming streams to their acceptors
%%%   barrel_p2p_mesh          connects all members of a full mesh
%%%   barrel_p2p_dns_contacts  joins the nodes behind DNS contacts
%%%   barrel_p2p_member_tags   publishes the tags of this node
%%%   barrel_p2p_cluster_name  publishes the name of the cluster
%%%   barrel_p2p_naming        opens the endpoint of a node that gets its name late
%%%   barrel_p2p_telemetry     passes events to the handlers of `telemetry'
%%%   barrel_p2p_token_watch   reacts when a token ends or needs an operator
%%%   barrel_p2p_usage_watch   warns of features that the settings defeat
%%%   barrel_p2p_admin         serves the command-line tool
%%%   barrel_p2p_metrics_http  serves metrics and readiness over HTTP
%%% </pre>
%%%
%%% The candidacies come first, so that no other child's crash ends them. Their supervisor restarts nothing, so it never gives up.
%%% The maps are next, so that no other child's crash restarts them.
%%%
%%% The endpoint is under {@link barrel_p2p_dist_sup}, because with this library's carrier it starts before the
%%% application and outlives it.
-module(barrel_p2p_sup).
-behaviour(supervisor).

%% API
-export([start_link/0, stop_coordination/0]).
%% supervisor
-export([init/1]).
%% Internal, runs in this supervisor
-export([start_supervisor/1]).

%% The time that a worker gets to stop, as under its supervisor.
-define(ORPHAN_MS, 5000).

-spec start_link() -> {ok, pid()} | ignore | {error, term()}.
start_link() ->
    supervisor:start_link({local, ?MODULE}, ?MODULE, []).

%% @doc Ends the candidacies and releases the partitions of this node, for good, and saves the leases that it has granted.
-spec stop_coordination() -> ok.
stop_coordination() ->
    try [supervisor:terminate_child(?MODULE, Id) || Id <- [barrel_p2p_candidacy_sup, barrel_p2p_coordination_sup]] of
        _ -> barrel_p2p_grantor:save()
    catch
        %% the application stops because this supervisor has exited
        exit:{_, {gen_server, call, _}} -> ok
    end.

-spec init([]) -> {ok, {supervisor:sup_flags(), [supervisor:child_spec()]}}.
init([]) ->
    ok = barrel_p2p_term:create_counters(),
    ok = barrel_p2p_subscribers:create_table(),
    ok = barrel_p2p_events:create_counters(),
    ok = barrel_p2p_directory:create_table(),
    ok = barrel_p2p_services:create_tables(),
    ok = barrel_p2p_map_sup:create_tables(),
    ok = barrel_p2p_entries_table:create(),
    ok = barrel_p2p_member_tags:create_table(),
    ok = barrel_p2p_pg_window:create_table(),
    ok = barrel_p2p_streams:create_table(),
    ok = barrel_p2p_drain_flag:clear(),
    ok = barrel_p2p_join_status:create_table(),
    ok = barrel_p2p_join_wait:create_table(),
    ok = barrel_p2p_first_join:create_table(),
    ok = barrel_p2p_lifecycle:create_table(),
    ok = barrel_p2p_coordination:create_table(),
    ok = barrel_p2p_roster:create_table(),
    ok = barrel_p2p_shard:create_table(),
    ok = barrel_p2p_rings:create_table(),
    ok = barrel_p2p_slots:create_table(),
    ok = barrel_p2p_admission:create_table(),
    ok = barrel_p2p_candidates:create_table(),
    ok = barrel_p2p_grantor:create_table(),
    Children = [
        #{id => barrel_p2p_candidacy_sup, start => {barrel_p2p_coordination_sup, start_candidacies, []}, type => supervisor},
        supervisor(barrel_p2p_map_sup),
        worker(barrel_p2p_entries),
        supervisor(barrel_p2p_coordination_sup),
        worker(barrel_p2p_events),
        worker(barrel_p2p_plumtree),
        worker(barrel_p2p_registry),
        #{id => barrel_p2p_gossip, start => {barrel_p2p_dispatcher, start_link, []}},
        worker(barrel_p2p_dist_watch),
        worker(barrel_p2p_addresses),
        worker(barrel_p2p_dist_global),
        worker(barrel_p2p_dist_gc),
        worker(barrel_p2p_streams),
        worker(barrel_p2p_mesh),
        worker(barrel_p2p_dns_contacts),
        worker(barrel_p2p_member_tags),
        worker(barrel_p2p_cluster_name),
        worker(barrel_p2p_naming),
        worker(barrel_p2p_telemetry),
        worker(barrel_p2p_token_watch),
        worker(barrel_p2p_usage_watch),
        worker(barrel_p2p_admin),
        worker(barrel_p2p_metrics_http)
    ],
    {ok, {#{strategy => rest_for_one, intensity => 5, period => 10}, Children}}.

worker(Module) ->
    #{id => Module, start => {Module, start_link, []}}.

supervisor(Module) ->
    #{id => Module, start => {?MODULE, start_supervisor, [Module]}, type => supervisor, modules => [Module]}.

%% @private The children of a killed supervisor keep their names until they have stopped. Starts that fail meanwhile
%% would reach the restart limit at once, so this waits for them.
-spec start_supervisor(module()) -> supervisor:startlink_ret().
start_supervisor(Module) ->
    Orphans = [
        Pid
     || Name <- registered(),
        lists:prefix("barrel_p2p_", atom_to_list(Name)),
        Pid <- [whereis(Name)],
        is_pid(Pid),
        {dictionary, Dictionary} <- [process_info(Pid, dictionary)],
        {'$ancestors', [Parent | _]} <- Dictionary,
        Parent =:= Module
    ],
    lists:foreach(fun await_exit/1, Orphans),
    Module:start_link().

await_exit(Pid) ->
    Monitor = erlang:monitor(process, Pid),
    receive
        {'DOWN', Monitor, process, Pid, _} -> ok
    after ?ORPHAN_MS ->
        true = exit(Pid, kill),
        receive
            {'DOWN', Monitor, process, Pid, _} -> ok
        end
    end.
