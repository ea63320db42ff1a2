%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The supervisor of the application.
%%%
%%% <pre>
%%% barrel_p2p_sup (rest_for_one, owns the tables)
%%%   candidacies              a restarter
%%%     barrel_p2p_leader_sup  one barrel_p2p_leader_candidacy for each local candidate
%%%   barrel_p2p_map_sup       supervises one server per map
%%%   barrel_p2p_entries       writes internal entries, and passes those of other nodes to their owners
%%%   barrel_p2p_data_migration  brings the files of earlier releases to the current format
%%%   coordination             a restarter
%%%     barrel_p2p_coordination_sup  leadership, placement and reminders
%%%   barrel_p2p_deaths        keeps the evidence that members have ended
%%%   barrel_p2p_events        sends neighbour and member events to subscribers
%%%   barrel_p2p_plumtree      sends broadcasts to subscribers
%%%   barrel_p2p_registry      monitors local services and sends service events
%%%   barrel_p2p_gossip        applies the events of the gossip node, in barrel_p2p_dispatcher
%%%   barrel_p2p_service_inbox receives the services that other nodes announce
%%%   barrel_p2p_dist_watch    stands in for the ticks of sleeping channels
%%%   barrel_p2p_addresses     chooses the addresses that this node announces
%%%   barrel_p2p_dist_global   ends sleeping channels together with awake ones
%%%   barrel_p2p_ended_channels  announces the end of a sleeping channel through other members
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
%%%   barrel_p2p_doctor_gauge  caches the findings for the metrics
%%%   barrel_p2p_page_events   keeps the latest events for the live page
%%%   barrel_p2p_admin         serves the command-line tool
%%%   barrel_p2p_metrics_http  serves metrics and readiness over HTTP
%%% </pre>
%%%
%%% A <em>restarter</em> is a supervisor with one child, so that the exit of this child does not
%%% restart the later children here. If a restarter gives up, the application stops.
%%%
%%% The candidacies come first, so that no other child's crash ends them.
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
%% Internal, runs in a supervisor
-export([start_supervisor/1]).

%% The time that a worker gets to stop, as under its supervisor.
-define(ORPHAN_MS, 5000).
-define(RESTART_LIMIT, #{intensity => 5, period => 10}).
%% These modules keep their rows in a table with their name.
-define(ROW_TABLES, [
    barrel_p2p_child_connector,
    barrel_p2p_child_context,
    barrel_p2p_child_slots,
    barrel_p2p_cron_timer,
    barrel_p2p_data_migration,
    barrel_p2p_deaths,
    barrel_p2p_job_quorum,
    barrel_p2p_lost_holders,
    barrel_p2p_queue,
    barrel_p2p_entity_loss_list,
    barrel_p2p_entity_relay_client,
    barrel_p2p_entity_spec,
    barrel_p2p_entity_trials,
    barrel_p2p_entity_map_claim,
    barrel_p2p_raft_claim,
    barrel_p2p_raft_dependency,
    barrel_p2p_raft_local,
    barrel_p2p_raft_temporary,
    barrel_p2p_reminder_subscriptions,
    barrel_p2p_topics,
    barrel_p2p_verdict
]).

-spec start_link() -> {ok, pid()} | ignore | {error, term()}.
start_link() ->
    supervisor:start_link({local, ?MODULE}, ?MODULE, []).

%% @doc Ends the candidacies and releases the partitions of this node, for good, and saves the leases that it has granted.
-spec stop_coordination() -> ok.
stop_coordination() ->
    try [supervisor:terminate_child(?MODULE, Id) || Id <- [candidacies, coordination]] of
        _ -> barrel_p2p_grantor:save()
    catch
        %% the application stops because this supervisor has exited
        exit:{_, {gen_server, call, _}} -> ok
    end.

-spec init([] | {restarter, supervisor:child_spec()}) ->
    {ok, {supervisor:sup_flags(), [supervisor:child_spec()]}}.
init({restarter, Child}) ->
    {ok, {?RESTART_LIMIT, [Child]}};
init([]) ->
    ok = barrel_p2p_crash_filter:install(),
    ok = barrel_p2p_listeners:add(barrel_p2p_vm, ?MODULE),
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
    ok = barrel_p2p_lifecycle:create_table(barrel_p2p_mode:situation()),
    ok = barrel_p2p_coordination:create_table(),
    ok = barrel_p2p_voter_roster:create_table(),
    ok = barrel_p2p_quorum:create_table(),
    ok = barrel_p2p_shard:create_table(),
    ok = barrel_p2p_rings:create_table(),
    lists:foreach(fun barrel_p2p_rows:create/1, ?ROW_TABLES),
    ok = barrel_p2p_child_admission:create_table(),
    ok = barrel_p2p_entity_latch:create_table(),
    ok = barrel_p2p_leader_candidates:create_table(),
    ok = barrel_p2p_grantor:create_table(),
    Children = [
        restarter(candidacies, supervisor(barrel_p2p_leader_sup)),
        supervisor(barrel_p2p_map_sup),
        worker(barrel_p2p_entries),
        worker(barrel_p2p_data_migration),
        restarter(coordination, supervisor(barrel_p2p_coordination_sup)),
        worker(barrel_p2p_deaths),
        worker(barrel_p2p_events),
        worker(barrel_p2p_plumtree),
        worker(barrel_p2p_registry),
        #{id => barrel_p2p_gossip, start => {barrel_p2p_dispatcher, start_link, []}},
        worker(barrel_p2p_service_inbox),
        worker(barrel_p2p_dist_watch),
        worker(barrel_p2p_addresses),
        worker(barrel_p2p_dist_global),
        worker(barrel_p2p_ended_channels),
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
        worker(barrel_p2p_doctor_gauge),
        worker(barrel_p2p_page_events),
        worker(barrel_p2p_admin),
        worker(barrel_p2p_metrics_http)
    ],
    Flags = #{strategy => rest_for_one, auto_shutdown => any_significant},
    {ok, {maps:merge(?RESTART_LIMIT, Flags), Children}}.

worker(Module) ->
    #{id => Module, start => {Module, start_link, []}}.

supervisor(Module) ->
    #{
        id => Module,
        start => {?MODULE, start_supervisor, [Module]},
        type => supervisor,
        modules => [Module]
    }.

%% A supervisor that gives up exits with `shutdown', after which a transient child is not restarted.
restarter(Id, Child) ->
    #{
        id => Id,
        start => {supervisor, start_link, [?MODULE, {restarter, Child}]},
        restart => transient,
        significant => true,
        type => supervisor,
        modules => [?MODULE]
    }.

%% @private The children of a killed supervisor keep their names until they have stopped. Starts that
%% fail meanwhile would reach the restart limit at once, so this waits for them.
-spec start_supervisor(module()) -> supervisor:startlink_ret().
start_supervisor(Module) ->
    Names = [Own || Own <- registered(), lists:prefix("barrel_p2p_", atom_to_list(Own))],
    Pids = lists:map(fun erlang:whereis/1, Names),
    Children = [Pid || Pid <- Pids, is_pid(Pid), is_child(Pid, Module)],
    lists:foreach(fun await_exit/1, [whereis(Module) | Children]),
    Module:start_link().

is_child(Pid, Parent) ->
    case process_info(Pid, dictionary) of
        {dictionary, Dictionary} ->
            lists:prefix([Parent], proplists:get_value('$ancestors', Dictionary, []));
        undefined ->
            false
    end.

await_exit(undefined) ->
    ok;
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
