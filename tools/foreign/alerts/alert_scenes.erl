%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc Writes files for `promtool test rules' into the current directory, each named after its claim.
%%%
%%% A test has series with one value per minute, and names all alerts that fire within an hour.
-module(alert_scenes).

-include_lib("stdlib/include/assert.hrl").

%% API
-export([write_cases/0, record_cluster/0]).
%% Callbacks of the entities and the queue
-export([init/2, handle_call/3, run/3]).

-define(CLUSTER, barrel_p2p_test_cluster).
-define(WAIT_MS, 120000).

%%%===================================================================
%%% Invented series
%%%===================================================================

%% @doc Writes a case in which each rule fires, and the cases just short of that.
-spec write_cases() -> ok.
write_cases() ->
    ?assertEqual(find_in_rules("alert: BarrelP2P(\\w+)"), lists:usort([Alert || {Alert, _} <- faults()])),
    Metrics = [atom_to_list(Name) || {Name, _, _, _} <- barrel_p2p_metrics:catalogue()],
    ?assertEqual([], find_in_rules("(barrel_p2p_\\w+)") -- Metrics),
    write("each rule fires for its fault", [test(Series, [Alert]) || {Alert, Series} <- faults()]),
    write("short or harmless states raise no alert", [test(Series, []) || Series <- harmless()]).

faults() ->
    [
        {"NotReady", [{"ready", "1 0x60"}]},
        {"MemberUnreachable", [{"members{status='unreachable'}", "1x60"}]},
        {"MemberUnreachable", [{"members{status='unreachable'}", "2x60"}, {"replaced_members", "1x60"}]},
        {"PeersRefused", [{"handshakes_total{outcome='token_revoked'}", "0+1x60"}]},
        {"LinksLost", [{"links_lost_total", "0+1x60"}]},
        {"TokenExpiring", [{"token_members{state='expiring'}", "1x60"}]},
        {"TrustStoreNearlyFull", [{"pins", "95x60"}, {"pins_limit", "100x60"}]},
        {"NoLeader", [{"leader_names{state='leaderless'}", "1x60"}]},
        {"MajorityAtRisk", [{"leader_majority_spare", "0x60"}, {"leader_voters", "3x60"}]},
        {"MajorityAtRisk", [{"leader_majority_spare", "-1x60"}, {"leader_voters", "2x60"}]},
        {"RaftMajorityAtRisk", raft_group("a", "3x60", "0x60")},
        {"RaftMajorityAtRisk", raft_group("a", "2x60", "-1x60")},
        {"StatesLost", [{"states_lost_total", "0 1x60"}]},
        {"ChildrenFailing", [{"children_failing", "1x60"}]},
        {"MovesStuck", [{"moves_stuck", "1x60"}]},
        {"EntitiesFailing", [{"entities_failing", "1x60"}]},
        {"CastsFailed", [{"entity_failed_casts_total", "0 1x60"}]},
        {"JobsSetAside", [{"queue_reminders{state='set_aside'}", "1x60"}]},
        {"QueueWithoutWorker", [{"queue_nodes", "0x60"}]},
        {"WorkOverdue", [{"queue_overdue_seconds", "0+60x60"}]},
        {"WorkOverdue", [{"reminder_overdue_seconds", "0+60x60"}]},
        {"MapDiverges", [{"map_divergent_replicas", "1x60"}]},
        {"EntriesHidden", [{"map_hidden_entries", "1x60"}]},
        {"EntriesHidden", [{"services{state='hidden'}", "1x60"}]},
        {"DoctorError", [finding("error", "raft_unavailable"), {"ready", "1x60"}]},
        {"DoctorWarning", [finding("warning", "map_nearly_full")]},
        %% a finding does not repeat another alert
        {"NotReady", [finding("error", "map_file"), {"ready", "0x60"}]},
        {"RaftMajorityAtRisk", [finding("error", "raft_unavailable") | raft_group("a", "3x60", "-1x60")]},
        {"EntitiesFailing", [finding("warning", "entity_store_fails"), {"entities_failing", "1x60"}]}
    ].

finding(Level, Id) ->
    {["findings{level='", Level, "',id='", Id, "'}"], "1x60"}.

harmless() ->
    [
        [{"ready", "1 0x4 1x60"}, {"members{status='unreachable'}", "0 1x4 0x60"}],
        [{"members{status='unreachable'}", "2x60"}, {"replaced_members", "2x60"}],
        [{"links_lost_total", "0 3x60"}, {"handshakes_total{outcome='accepted'}", "0+5x60"}],
        [{"states_lost_total", "2x10 0x60"}],
        [{"queue_reminders{state='retrying'}", "1x60"}, finding("warning", "queue_runs_crash")],
        [finding("notice", "small_buffer")],
        raft_group("a", "1x60", "0x60") ++ raft_group("b", "2x60", "0x60") ++
            raft_group("c", "3x60", "1 0x4 1x60")
    ].

raft_group(Group, Voters, Spare) ->
    Label = ["{group='", Group, "'}"],
    [{["raft_voters", Label], Voters}, {["raft_majority_spare", Label], Spare}].

find_in_rules(Pattern) ->
    {ok, Rules} = file:read_file("alerts.yml"),
    {match, Found} = re:run(Rules, Pattern, [global, {capture, [1], list}]),
    lists:usort(lists:append(Found)).

%%%===================================================================
%%% Series of real nodes
%%%===================================================================

%% @doc Grows a cluster with the flags of the installer from one node to three, and then breaks it.
-spec record_cluster() -> ok.
record_cluster() ->
    true = code:add_patha(filename:absname("")),
    {ok, Cluster} = ?CLUSTER:start(1, #{profile => drop_in}),
    [First] = ?CLUSTER:nodes(Cluster),
    start_work(Cluster, First),
    record("a healthy cluster of one is silent", Cluster, []),
    {ok, Second} = ?CLUSTER:add_node(Cluster),
    start_work(Cluster, Second),
    record("a healthy cluster of two is silent", Cluster, []),
    {ok, Third} = ?CLUSTER:add_node(Cluster),
    start_work(Cluster, Third),
    record("a healthy cluster of three is silent", Cluster, []),

    ok = ?CLUSTER:call(Cluster, First, barrel_p2p_queue, add, [mail, bad, {error, refused}]),
    await_sample(Cluster, barrel_p2p_queue_reminders, {[<<"mail">>, set_aside], 1}),
    {ok, _} = ?CLUSTER:call(Cluster, Third, barrel_p2p, drain, [#{timeout => ?WAIT_MS}]),
    await_sample(Cluster, barrel_p2p_leader_names, {[leaderless], 0}),
    record("a dead job and a drained node are reported", Cluster, ["JobsSetAside", "NotReady"]),
    %% a drained node is no voter
    ok = ?CLUSTER:call(Cluster, Third, barrel_p2p, undrain, []),
    await_sample(Cluster, barrel_p2p_leader_voters, {[], 3}),
    await_sample(Cluster, barrel_p2p_leader_majority_spare, {[], 1}),
    ok = ?CLUSTER:kill_node(Cluster, Third),
    await_sample(Cluster, barrel_p2p_members, {[unreachable], 1}),
    await_sample(Cluster, barrel_p2p_leader_majority_spare, {[], 0}),
    await_sample(Cluster, barrel_p2p_findings, {[members, warning, members_unreachable], 1}),
    record("a killed node is reported", Cluster, ["JobsSetAside", "MajorityAtRisk", "MemberUnreachable"]),
    ?CLUSTER:stop(Cluster).

start_work(Cluster, Node) ->
    ok = ?CLUSTER:await_members(Cluster, ?WAIT_MS),
    ok = ?CLUSTER:call(Cluster, Node, fun start_features/0, []),
    await_sample(Cluster, barrel_p2p_leader_voters, {[], length(?CLUSTER:nodes(Cluster))}),
    await_sample(Cluster, barrel_p2p_queue_nodes, {[<<"mail">>], length(?CLUSTER:nodes(Cluster))}),
    await_sample(Cluster, barrel_p2p_ready, {[], 1}),
    await_sample(Cluster, barrel_p2p_leader_names, {[led], 2}).

start_features() ->
    Child = {gen_event, start_link, []},
    Started = [
        barrel_p2p_singleton:start_link(#{name => plain, start => Child, quorum => none}),
        barrel_p2p_singleton:start_link(#{name => strict, start => Child, quorum => majority}),
        barrel_p2p_entity:start_link(#{name => 'Elixir.Cart', module => ?MODULE, store => {map, carts}}),
        barrel_p2p_queue:start_link(#{queue => mail, run => {?MODULE, run}, max_attempts => 1})
    ],
    lists:foreach(fun({ok, Pid}) -> unlink(Pid) end, Started),
    ok = barrel_p2p_entity:call('Elixir.Cart', node(), add, ?WAIT_MS),
    barrel_p2p_queue:add(mail, node(), ok).

await_sample(Cluster, Metric, Sample) ->
    HasSample = fun() -> lists:member(Sample, maps:get(Metric, barrel_p2p_metrics:samples())) end,
    [ok = ?CLUSTER:await(Cluster, Node, HasSample, ?WAIT_MS) || Node <- ?CLUSTER:running(Cluster)].

record(Claim, Cluster, Alerts) ->
    Series = lists:append([scrape(Cluster, Node) || Node <- ?CLUSTER:running(Cluster)]),
    write(Claim, [test(Series, Alerts)]).

%% Each series begins at 0, so that a counter shows its growth, and then keeps its value.
scrape(Cluster, Node) ->
    Text = ?CLUSTER:call(Cluster, Node, barrel_p2p_metrics, text, []),
    Pattern = "(?m)^barrel_p2p_(\\w+)(?:\\{(.*)\\})? (\\S+)$",
    {match, Samples} = re:run(Text, Pattern, [global, {capture, all_but_first, binary}]),
    [
        {[Name, "{instance='", atom_to_list(Node), "',", Labels, "}"], ["0 ", Value, "+0x60"]}
     || [Name, Labels, Value] <- Samples
    ].

init(_Key, _Saved) -> {ok, 0}.

handle_call(add, _From, Count) -> {reply, ok, Count + 1}.

run(_Key, Result, _Info) -> Result.

%%%===================================================================
%%% The format of promtool
%%%===================================================================

test(Series, Alerts) ->
    Inputs = [
        #{series => iolist_to_binary(["barrel_p2p_", Name]), values => iolist_to_binary(Values)}
     || {Name, Values} <- Series
    ],
    Fired = #{
        expr => <<"max by (alertname) (max_over_time(ALERTS{alertstate='firing'}[1h]))">>,
        eval_time => <<"1h">>,
        exp_samples => [
            #{labels => iolist_to_binary(["{alertname='BarrelP2P", Alert, "'}"]), value => 1}
         || Alert <- Alerts
        ]
    },
    #{interval => <<"1m">>, input_series => Inputs, promql_expr_test => [Fired]}.

%% JSON is valid YAML.
write(Claim, Tests) ->
    Json = barrel_p2p_cli_show:json(#{rule_files => [<<"alerts.yml">>], tests => Tests}),
    ok = file:write_file(Claim ++ ".json", Json).
