%%% -*- erlang -*-
%%% SPDX-License-Identifier: Apache-2.0
%%%
%%% @doc The metrics of this node, as terms or in the Prometheus text format.
%%%
%%% ```
%%% Body = barrel_p2p_metrics:text(),     % for the /metrics route of your web server
%%% #{barrel_p2p_members := Samples} = barrel_p2p_metrics:samples().
%%% '''
%%%
%%% <a href="reference-metrics.md">docs/reference/metrics.md</a> and {@link catalogue/0} list all
%%% metrics. The library can also serve them over HTTP itself: see
%%% <a href="how-to-observe.md">docs/how-to/observe.md</a>.
%%%
%%% Values are counted where they arise, in Rust and Erlang atomics, and are read on request in the
%%% calling process. Metrics add no work per message.
%%%
%%% The `erlang_vm_dist_*' names are those that the usual VM collectors use for TCP distribution. Those
%%% collectors do not see this carrier's channels.
-module(barrel_p2p_metrics).

%% API
-export([text/0, catalogue/0, samples/0]).

-export_type([metric/0]).

-type metric() :: {Name :: atom(), counter | gauge, Labels :: [atom()], Help :: string()}.
%% The definition of a metric. The name includes the unit. The name of a counter ends in `_total'.

-type sample() :: {[LabelValue :: term()], number()}.

%% Other nodes choose the names, so their number is limited.
-define(MAX_QUEUES, 100).

%% @doc Returns the name, type, labels and help text of every metric.
-spec catalogue() -> [metric(), ...].
catalogue() ->
    [
        {barrel_p2p_ready, gauge, [], "1 if the node is ready, else 0"},
        {barrel_p2p_findings, gauge, [subject, level, id],
            "findings of this node's own checks, without those that another finding causes"},
        {barrel_p2p_udp_sent_bytes_total, counter, [], "UDP payload sent"},
        {barrel_p2p_udp_received_bytes_total, counter, [], "UDP payload received"},
        {barrel_p2p_udp_dropped_total, counter, [],
            "datagrams that the kernel dropped at the UDP port, mostly because a buffer was full; on Linux"},
        {barrel_p2p_udp_own_sockets, gauge, [],
            "busy paths that have a UDP socket of their own, at most 64; on Linux"},
        {barrel_p2p_handshakes_total, counter, [outcome], "handshakes by outcome: accepted, or the refusal code"},
        {barrel_p2p_links_lost_total, counter, [cause], "links and channels that ended without an orderly close"},
        {barrel_p2p_migrations_total, counter, [outcome], "migrations of the local end of a link to another address: moved or failed"},
        {barrel_p2p_links, gauge, [path], "links to members: direct, relay or tcp"},
        {barrel_p2p_relay_circuits, gauge, [], "circuits that this node forwards"},
        {barrel_p2p_relay_forwarded_bytes_total, counter, [], "bytes forwarded for other members"},
        {barrel_p2p_relay_dropped_total, counter, [], "datagrams not forwarded: above relay_rate, of an unknown circuit, or from a wrong sender"},
        {barrel_p2p_tcp_refused_total, counter, [], "connections to tcp_port that were closed before authentication"},
        {barrel_p2p_link_rtt_seconds, gauge, [peer], "smoothed round trip"},
        {barrel_p2p_link_sent_bytes_total, counter, [peer], "UDP payload sent to a peer"},
        {barrel_p2p_link_received_bytes_total, counter, [peer], "UDP payload received from a peer"},
        {barrel_p2p_link_sent_packets_total, counter, [peer], "packets sent to a peer"},
        {barrel_p2p_link_lost_packets_total, counter, [peer], "packets to a peer that were lost"},
        {barrel_p2p_link_window_bytes, gauge, [peer], "congestion window"},
        {barrel_p2p_link_in_flight_bytes, gauge, [peer], "bytes sent and not yet acknowledged"},
        {barrel_p2p_link_streams, gauge, [peer], "open streams, including those of the library"},
        {barrel_p2p_pins, gauge, [], "keys of members in the trust store"},
        {barrel_p2p_pins_limit, gauge, [], "limit of the trust store (max_pins)"},
        {barrel_p2p_token_members, gauge, [token, state], "members that use each token"},
        {barrel_p2p_token_remaining_seconds, gauge, [token], "time until a token in use expires"},
        {barrel_p2p_token_optional, gauge, [], "1 while accept_without_token is set"},
        {barrel_p2p_token_revocations, gauge, [state], "revoked tokens: kept over a restart, or only_in_memory"},
        {barrel_p2p_members, gauge, [status], "other members of the cluster"},
        {barrel_p2p_replaced_members, gauge, [], "unreachable members that have ended and were replaced"},
        {barrel_p2p_view_nodes, gauge, [view], "nodes in the active and the passive view"},
        {barrel_p2p_events_total, counter, [event], "up and down events of neighbours and members"},
        {barrel_p2p_broadcast_messages_total, counter, [kind], "messages of the broadcast tree by kind; duplicates are its redundancy"},
        {barrel_p2p_broadcast_pending, gauge, [], "messages that were announced but have not arrived yet"},
        {barrel_p2p_sync_lag_seconds, gauge, [store], "time since a store was last equal to that of a peer"},
        {barrel_p2p_services, gauge, [state], "service names: shown, or hidden because they exceed max_remote_atoms"},
        {barrel_p2p_groups, gauge, [scope], "process groups that have members"},
        {barrel_p2p_group_memberships, gauge, [scope, state], "memberships: local, remote, hidden because they exceed max_remote_atoms, or refused as invalid"},
        {barrel_p2p_group_unpublished, gauge, [], "local memberships that other nodes do not see, because the registry is full"},
        {barrel_p2p_group_joins_refused_total, counter, [], "joins for which the registry had no room"},
        {barrel_p2p_group_messages_dropped_total, counter, [], "messages from the broadcast tree that were dropped because their scope was too far behind"},
        {barrel_p2p_name_conflicts_total, counter, [outcome], "conflicts of via names that this node has decided"},
        {barrel_p2p_leader_names, gauge, [state], "names that have a candidate on a reachable node: led or leaderless"},
        {barrel_p2p_leader_candidacies, gauge, [status], "candidates of this node: leading, waiting or stopping"},
        {barrel_p2p_leader_voters, gauge, [], "nodes that count towards a majority, reachable or not"},
        {barrel_p2p_leader_majority_spare, gauge, [], "reachable nodes beyond those that a majority needs; at 0 the next loss ends it"},
        {barrel_p2p_leader_elections_total, counter, [], "terms that candidates of this node have begun"},
        {barrel_p2p_leader_forced_elections_total, counter, [], "times that a candidate of this node stopped waiting for the former leader"},
        {barrel_p2p_leader_expired_leases_total, counter, [], "terms on this node that ended because a quorum did not renew the lease"},
        {barrel_p2p_partitions, gauge, [], "partitions that this node holds"},
        {barrel_p2p_partition_nodes, gauge, [], "nodes among which the partitions are divided"},
        {barrel_p2p_partition_size_mismatches, gauge, [], "reachable nodes with another ring_size"},
        {barrel_p2p_partitions_acquired_total, counter, [], "partitions that this node has acquired"},
        {barrel_p2p_partitions_forced_total, counter, [], "partitions that this node has acquired before the former owner released them"},
        {barrel_p2p_rings, gauge, [], "named rings that have a reachable member"},
        {barrel_p2p_children, gauge, [], "singletons and partitions whose child this node runs or starts"},
        {barrel_p2p_children_failing, gauge, [], "children that have failed three times in a row on this node"},
        {barrel_p2p_child_failures_total, counter, [], "failed starts and exits of children on this node"},
        {barrel_p2p_states_lost_total, counter, [], "states of children that this node knows to be lost"},
        {barrel_p2p_moves_stuck, gauge, [], "children that should leave this node and cannot"},
        {barrel_p2p_entities, gauge, [name, state], "keys on this node: running, or idle with a state in memory"},
        {barrel_p2p_entities_failing, gauge, [name], "keys that have failed three times in a row"},
        {barrel_p2p_entity_queued_requests, gauge, [name], "requests that wait for their key"},
        {barrel_p2p_entity_starts_total, counter, [name], "successful starts of the processes of keys"},
        {barrel_p2p_entity_failures_total, counter, [name], "failed starts, callbacks, saves and deletions"},
        {barrel_p2p_entity_failed_casts_total, counter, [name], "casts that have failed, and are not repeated"},
        {barrel_p2p_entity_refusals_total, counter, [name], "requests that were refused with overloaded"},
        {barrel_p2p_entity_wakes_total, counter, [name], "runs of handle_wake that were saved"},
        {barrel_p2p_entity_wake_delay_seconds, gauge, [name], "longest delay of a recent or waiting wake"},
        {barrel_p2p_raft_voters, gauge, [group], "voting servers of a Raft group, healthy or not"},
        {barrel_p2p_raft_majority_spare, gauge, [group], "healthy voters beyond those that a majority needs"},
        {barrel_p2p_reminders, gauge, [state], "pending reminders: stored are those of the cluster, owned those that this node has to fire"},
        {barrel_p2p_reminder_subscribers, gauge, [], "subscribers to reminders on this node"},
        {barrel_p2p_reminder_overdue_seconds, gauge, [], "how long the earliest owned reminder has been due, or 0"},
        {barrel_p2p_reminders_fired_total, counter, [], "reminders that have fired on this node"},
        {barrel_p2p_reminders_retried_total, counter, [], "runs of queues that were not acknowledged in time, or whose worker exited"},
        {barrel_p2p_reminder_crashes_total, counter, [], "crashes of workers and subscribers that have paused deliveries on this node"},
        {barrel_p2p_queue_attempts, gauge, [queue], "the sum of the attempts of the runs of a queue that are retrying or set aside"},
        {barrel_p2p_queue_reminders, gauge, [queue, state], "reminders of a queue in each state"},
        {barrel_p2p_queue_jobs_running, gauge, [queue], "jobs that the worker of barrel_p2p_queue runs on this node"},
        {barrel_p2p_queue_jobs_total, counter, [queue, outcome], "attempts of jobs on this node: done or failed"},
        {barrel_p2p_queue_nodes, gauge, [queue], "nodes that have a worker of a queue"},
        {barrel_p2p_queue_overdue_seconds, gauge, [queue], "how long the earliest owned reminder of a queue has waited for a worker, or 0"},
        {barrel_p2p_map_entries, gauge, [map], "entries of a replicated map"},
        {barrel_p2p_map_removals, gauge, [map], "removals that a replicated map remembers"},
        {barrel_p2p_map_removals_forgotten_total, counter, [map], "removals forgotten before tombstone_ttl_ms, because there were too many"},
        {barrel_p2p_map_divergent_replicas, gauge, [map], "nodes whose replica of a map has stayed different from this one for 30 s, in spite of syncs and a full comparison"},
        {barrel_p2p_map_full_comparisons_total, counter, [map], "full comparisons with a replica that syncs had left different"},
        {barrel_p2p_map_hidden_entries, gauge, [map], "entries that are hidden because they exceed max_remote_atoms"},
        {barrel_p2p_store_file_bytes, gauge, [], "size of the file of persistent maps"},
        {barrel_p2p_undecodable_total, counter, [reason], "terms from other nodes that were refused"},
        {barrel_p2p_remote_atoms, gauge, [], "atoms created for terms from other nodes, limited by max_remote_atoms"},
        {barrel_p2p_streams, gauge, [], "open streams of applications"},
        {barrel_p2p_stream_waiting_bytes, gauge, [direction], "bytes of application streams that wait to be sent or read"},
        {barrel_p2p_channels, gauge, [state], "channels: awake, falling_asleep, asleep or waking"},
        {barrel_p2p_channel_asleep, gauge, [peer], "1 if the channel to a peer is asleep, else 0"},
        {barrel_p2p_channel_sleeps_total, counter, [peer], "times that the channel to a peer has fallen asleep"},
        {erlang_vm_dist_node_state, gauge, [peer], "state of a distribution channel: pending 1, up_pending 2, up 3"},
        {erlang_vm_dist_recv_cnt, gauge, [peer], "packets received on a distribution channel"},
        {erlang_vm_dist_send_cnt, gauge, [peer], "packets sent on a distribution channel"},
        {erlang_vm_dist_send_pend_bytes, gauge, [peer], "bytes that wait to be sent on a distribution channel"},
        {erlang_vm_dist_proc_memory_bytes, gauge, [peer], "memory of the output process of a channel"},
        {erlang_vm_dist_proc_message_queue_len, gauge, [peer], "message queue length of the output process of a channel"},
        {erlang_vm_dist_proc_reductions, gauge, [peer], "reductions of the output process of a channel"}
    ].

%% @doc Returns the current samples in the Prometheus text format, version 0.0.4.
-spec text() -> iodata().
text() ->
    Samples = samples(),
    [
        [
            ["# HELP ", atom_to_list(Name), " ", Help, "\n# TYPE ", atom_to_list(Name), " ", atom_to_list(Type), "\n"],
            [[atom_to_list(Name), labels(Labels, Values), " ", number(Value), "\n"] || {Values, Value} <- distinct(maps:get(Name, Samples))]
        ]
     || {Name, Type, Labels, Help} <- catalogue(), maps:get(Name, Samples, []) =/= []
    ].

%% @doc Returns the current samples by metric name. Label values are in the order of {@link catalogue/0}. A
%% metric that is currently unavailable is missing or has no samples.
-spec samples() -> #{Name :: atom() => [sample()]}.
samples() ->
    lists:foldl(fun maps:merge/2, #{}, [
        endpoint(), links(), trust(), tokens(barrel_p2p_node_state:tokens()), members(), tree(), stores(), groups(), leaders(), partitions(),
        entities(), raft(), reminders(), streams(), channel_states(), channels(), readiness(), findings()
    ]).

%%%===================================================================
%%% Sources
%%%===================================================================

readiness() ->
    case barrel_p2p:ready() of
        ok -> #{barrel_p2p_ready => [{[], 1}]};
        {error, _} -> #{barrel_p2p_ready => [{[], 0}]}
    end.

findings() ->
    #{barrel_p2p_findings => barrel_p2p_doctor_gauge:read()}.

endpoint() ->
    case barrel_p2p_endpoint:info() of
        #{sent_bytes := Sent, received_bytes := Received, handshakes := Handshakes, migrations := Migrations, losses := Losses} = Info ->
            #{
                barrel_p2p_udp_sent_bytes_total => [{[], Sent}],
                barrel_p2p_udp_received_bytes_total => [{[], Received}],
                barrel_p2p_udp_dropped_total => socket_drops(),
                barrel_p2p_udp_own_sockets => [{[], maps:get(own_sockets, Info)}],
                barrel_p2p_handshakes_total => [{[Outcome], Count} || {Outcome, Count} <- Handshakes],
                barrel_p2p_links_lost_total => [{[Cause], Count} || {Cause, Count} <- Losses],
                barrel_p2p_migrations_total => [{[Outcome], Count} || {Outcome, Count} <- Migrations],
                barrel_p2p_relay_circuits => [{[], maps:get(circuits, Info)}],
                barrel_p2p_relay_forwarded_bytes_total => [{[], maps:get(relayed_bytes, Info)}],
                barrel_p2p_relay_dropped_total => [{[], maps:get(relay_drops, Info)}],
                barrel_p2p_tcp_refused_total => [{[], maps:get(tcp_refused, Info)}]
            };
        {error, closed} ->
            #{}
    end.

socket_drops() ->
    case barrel_p2p_endpoint:socket_drops() of
        undefined -> [];
        Count -> [{[], Count}]
    end.

links() ->
    Links = barrel_p2p_node_state:links(),
    Collect = fun(Key, Unit) -> [{[Name], maps:get(Key, Link) / Unit} || {Name, Link} <- maps:to_list(Links)] end,
    Count = fun(Key) -> [{[Name], maps:get(Key, Link)} || {Name, Link} <- maps:to_list(Links)] end,
    #{
        barrel_p2p_links => [{[Path], length([1 || #{path := Actual} <- maps:values(Links), Actual =:= Path])} || Path <- [direct, relay, tcp]],
        barrel_p2p_link_rtt_seconds => Collect(rtt_us, 1000000),
        barrel_p2p_link_sent_bytes_total => Count(sent_bytes),
        barrel_p2p_link_received_bytes_total => Count(received_bytes),
        barrel_p2p_link_sent_packets_total => Count(sent_packets),
        barrel_p2p_link_lost_packets_total => Count(lost_packets),
        barrel_p2p_link_window_bytes => Count(cwnd),
        barrel_p2p_link_in_flight_bytes => Count(in_flight),
        barrel_p2p_link_streams => Count(streams)
    }.

trust() ->
    case barrel_p2p_dist_keys:counts() of
        {ok, #{pins := Pins, max_pins := Limit}} -> #{barrel_p2p_pins => [{[], Pins}], barrel_p2p_pins_limit => [{[], Limit}]};
        {error, _} -> #{}
    end.

tokens(#{own := #{revoked := Revoked, only_in_memory := InMemory, accept_without_token := IsOptional}, used := Used, without := Without}) ->
    Now = os:system_time(second),
    #{
        barrel_p2p_token_members =>
            [{[Id, State], length(Nodes)} || #{id := Id, state := State, members := Nodes} <- Used] ++
                [{[none, none], length(Without)} || Without =/= []],
        barrel_p2p_token_remaining_seconds => [{[Id], max(0, At - Now)} || #{id := Id, expires := At} <- Used, At =/= never],
        barrel_p2p_token_optional => [{[], length([1 || IsOptional])}],
        barrel_p2p_token_revocations => [{[kept], length(Revoked) - length(InMemory)}, {[only_in_memory], length(InMemory)}]
    };
tokens(none) ->
    #{}.

%% Values are omitted when the gossip node does not reply, because a counter at 0 would look like a restart.
members() ->
    #{
        barrel_p2p_members => [{[Status], Count} || {Status, Count} <- barrel_p2p_node_state:count_members()],
        barrel_p2p_replaced_members => [{[], length(barrel_p2p_replaced:list())}],
        barrel_p2p_view_nodes =>
            case barrel_p2p_gossip:find_views() of
                {ok, {Active, Passive}} -> [{[active], length(Active)}, {[passive], length(Passive)}];
                {error, _} -> []
            end,
        barrel_p2p_events_total => [{[Event], Count} || {Event, Count} <- barrel_p2p_events:counts()]
    }.

tree() ->
    Kinds = [
        gossip_sent, gossip_received, duplicates, ihave_sent, ihave_received, graft_sent, graft_received, prune_sent,
        prune_received, lost
    ],
    case barrel_p2p_plumtree:find_stats() of
        {ok, #{pending_ihaves := Pending} = Stats} ->
            #{
                barrel_p2p_broadcast_messages_total => [{[Kind], maps:get(Kind, Stats)} || Kind <- Kinds],
                barrel_p2p_broadcast_pending => [{[], Pending}]
            };
        {error, _} ->
            #{}
    end.

stores() ->
    #{new_atoms := Atoms, too_many_atoms := TooMany, native_records := Records, unreadable := Unreadable} = barrel_p2p_term:stats(),
    #{names := Names, hidden := Hidden} = barrel_p2p_services:stats(),
    Lags = maps:to_list(barrel_p2p_gossip:sync_lags()),
    Maps = barrel_p2p_node_state:maps_with_stats(),
    OfMaps = fun(Key) -> [{[Name], Value} || #{name := Name, Key := Value} <- Maps] end,
    File = filename:join(barrel_p2p_config:get(barrel_p2p_map_data_dir), "stores.redb"),
    #{
        barrel_p2p_sync_lag_seconds => [{[Store], Ms / 1000} || {Store, Ms} <- Lags],
        barrel_p2p_services => [{[shown], Names}, {[hidden], Hidden}],
        barrel_p2p_name_conflicts_total => [{[Outcome], Count} || {Outcome, Count} <- barrel_p2p_conflict_resolver:counts()],
        barrel_p2p_map_entries => OfMaps(entries),
        barrel_p2p_map_removals => OfMaps(removals),
        barrel_p2p_map_removals_forgotten_total => OfMaps(forgotten),
        barrel_p2p_map_divergent_replicas => [{Labels, length(Nodes)} || {Labels, Nodes} <- OfMaps(divergent)],
        barrel_p2p_map_full_comparisons_total => OfMaps(full_comparisons),
        barrel_p2p_map_hidden_entries => [{[Name], Count} || {Name, Count} <- barrel_p2p_map_sup:hidden()],
        barrel_p2p_store_file_bytes => [{[], filelib:file_size(File)}],
        barrel_p2p_undecodable_total => [{[too_many_atoms], TooMany}, {[native_records], Records}, {[unreadable], Unreadable}],
        barrel_p2p_remote_atoms => [{[], Atoms}]
    }.

groups() ->
    Scopes = barrel_p2p_node_state:scopes(infinity),
    #{unpublished := Unpublished, refused := RefusedJoins, dropped := Dropped} = barrel_p2p_entries:stats(),
    #{
        barrel_p2p_groups => [{[Scope], length(Groups)} || #{scope := Scope, groups := Groups} <- Scopes],
        barrel_p2p_group_memberships => [
            {[Scope, State], Count}
         || #{scope := Scope, groups := Groups, hidden := Hidden, refused := Refused} <- Scopes,
            {State, Count} <- [
                {local, lists:sum([Local || #{local := Local} <- Groups])},
                {remote, lists:sum([Members - Local || #{members := Members, local := Local} <- Groups])},
                {hidden, Hidden},
                {refused, Refused}
            ]
        ],
        barrel_p2p_group_unpublished => [{[], Unpublished}],
        barrel_p2p_group_joins_refused_total => [{[], RefusedJoins}],
        barrel_p2p_group_messages_dropped_total => [{[], Dropped}]
    }.

leaders() ->
    Names = barrel_p2p_node_state:leaders(),
    Led = length([1 || #{leader := Leader} <- Names, Leader =/= undefined]),
    #{elections := Elections, forced_elections := Forced, expired_leases := Expired} = barrel_p2p_coordination:counts(),
    #{
        barrel_p2p_leader_names => [{[led], Led}, {[leaderless], length(Names) - Led}],
        barrel_p2p_leader_candidacies => [{[S], length([1 || #{own := Own} <- Names, Own =:= S])} || S <- [leading, waiting, stopping]],
        barrel_p2p_leader_voters => count_voters(Names),
        barrel_p2p_leader_majority_spare => [{[], map_get(spare, barrel_p2p_voters:describe())}],
        barrel_p2p_leader_elections_total => [{[], Elections}],
        barrel_p2p_leader_forced_elections_total => [{[], Forced}],
        barrel_p2p_leader_expired_leases_total => [{[], Expired}]
    }.

%% An alert needs to know whether anything depends on the majority.
count_voters(Elections) ->
    Quorums = [Quorum || #{quorum := Quorum} <- Elections] ++ barrel_p2p_job_quorum:list_local(),
    case lists:member(majority, Quorums) of
        true -> [{[], barrel_p2p_voters:count()}];
        false -> []
    end.

partitions() ->
    #{held := Held, nodes := Nodes, other_sizes := OtherSizes} = barrel_p2p_shard:info(),
    #{acquired_partitions := Acquired, forced_partitions := Forced, failed_children := Failures} = barrel_p2p_coordination:counts(),
    #{
        barrel_p2p_partitions => [{[], length(Held)}],
        barrel_p2p_partition_nodes => [{[], length(Nodes)}],
        barrel_p2p_partition_size_mismatches => [{[], length(OtherSizes)}],
        barrel_p2p_partitions_acquired_total => [{[], Acquired}],
        barrel_p2p_partitions_forced_total => [{[], Forced}],
        barrel_p2p_rings => [{[], length(barrel_p2p_rings:list())}],
        barrel_p2p_children => [{[], length(barrel_p2p_child_slots:held())}],
        barrel_p2p_children_failing => [{[], length(barrel_p2p_child_failures:list())}],
        barrel_p2p_states_lost_total => [{[], map_get(lost_states, barrel_p2p_coordination:counts())}],
        barrel_p2p_moves_stuck => [{[], length(barrel_p2p_child_pending:stuck_moves())}],
        barrel_p2p_child_failures_total => [{[], Failures}]
    }.

entities() ->
    Kinds = [{name_label(Name), Stats} || #{name := Name} = Stats <- barrel_p2p_entity_stats:list()],
    OfKinds = fun(Item) -> [{[Name], map_get(Item, Stats)} || {Name, Stats} <- Kinds] end,
    #{
        barrel_p2p_entities => [
            {[Name, State], map_get(State, Stats)}
         || {Name, Stats} <- Kinds, State <- [running, idle]
        ],
        barrel_p2p_entities_failing => OfKinds(failing),
        barrel_p2p_entity_queued_requests => OfKinds(queued),
        barrel_p2p_entity_starts_total => OfKinds(starts),
        barrel_p2p_entity_failures_total => OfKinds(failures),
        barrel_p2p_entity_failed_casts_total => OfKinds(failed_casts),
        barrel_p2p_entity_refusals_total => OfKinds(refusals),
        barrel_p2p_entity_wakes_total => OfKinds(wakes),
        barrel_p2p_entity_wake_delay_seconds => [{Labels, Ms / 1000} || {Labels, Ms} <- OfKinds(late_ms)]
    }.

raft() ->
    Groups = barrel_p2p_raft_health:spares(),
    #{
        barrel_p2p_raft_voters => [{[Group], Voters} || {Group, Voters, _} <- Groups],
        barrel_p2p_raft_majority_spare => [{[Group], Spare} || {Group, _, Spare} <- Groups]
    }.

reminders() ->
    #{stored := Stored, owned := Owned, next_at := Next, subscribers := Subscribers} = barrel_p2p_reminder:stats(),
    #{fired_reminders := Fired, retried_reminders := Retried, reminder_crashes := Crashes} =
        barrel_p2p_coordination:counts(),
    Queues = [{name_label(Name), Queue} || #{name := Name} = Queue <- barrel_p2p_reminder:queues(?MAX_QUEUES)],
    #{
        barrel_p2p_reminders => [{[stored], Stored}, {[owned], Owned}],
        barrel_p2p_reminder_subscribers => [{[], Subscribers}],
        barrel_p2p_reminder_overdue_seconds => [{[], overdue_seconds(Next)}],
        barrel_p2p_reminders_fired_total => [{[], Fired}],
        barrel_p2p_reminders_retried_total => [{[], Retried}],
        barrel_p2p_reminder_crashes_total => [{[], Crashes}],
        barrel_p2p_queue_attempts => [{[Name], Attempts} || {Name, #{attempts := Attempts}} <- Queues],
        barrel_p2p_queue_reminders => [
            {[Name, State], map_get(State, Queue)}
         || {Name, Queue} <- Queues, State <- [stored, failed, owned, unacknowledged, retrying, set_aside]
        ],
        barrel_p2p_queue_jobs_running => [{[Name], Count} || {Name, #{jobs := #{running := Count}}} <- Queues],
        barrel_p2p_queue_jobs_total => [
            {[Name, Outcome], Count}
         || {Name, #{jobs := #{done := Done, failures := Failures}}} <- Queues,
            {Outcome, Count} <- [{done, Done}, {failed, Failures}]
        ],
        barrel_p2p_queue_nodes => [{[Name], length(Nodes)} || {Name, #{nodes := Nodes}} <- Queues],
        barrel_p2p_queue_overdue_seconds => [{[Name], overdue_seconds(At)} || {Name, #{next_at := At}} <- Queues]
    }.

%% The atom and the binary with the same text are different names.
name_label(Name) ->
    unicode:characters_to_binary(io_lib:format("~0tp", [barrel_p2p_redact:label(Name)])).

overdue_seconds(At) ->
    lists:max([0 | [barrel_p2p_clock:now(millisecond) - At || At =/= undefined]]) / 1000.

streams() ->
    Streams = barrel_p2p_streams:list(),
    #{
        barrel_p2p_streams => [{[], length(Streams)}],
        barrel_p2p_stream_waiting_bytes => [
            {[send], lists:sum([Queued || #{queued := Queued} <- Streams])},
            {[recv], lists:sum([Waiting || #{waiting := Waiting} <- Streams])}
        ]
    }.

channel_states() ->
    Channels = barrel_p2p_dist_ctrl:states(),
    #{
        barrel_p2p_channels => [
            {[State], length([1 || #{state := Actual} <- Channels, Actual =:= State])}
         || State <- [awake, falling_asleep, asleep, waking]
        ],
        barrel_p2p_channel_asleep =>
            [{[Node], asleep(State)} || #{node := Node, state := State} <- Channels],
        barrel_p2p_channel_sleeps_total =>
            [{[Node], Sleeps} || #{node := Node, sleeps := Sleeps} <- Channels]
    }.

asleep(asleep) -> 1;
asleep(_State) -> 0.

%% `node_info' calls net_kernel, so it is used only for existing channels: the node may not be distributed.
channels() ->
    Controllers = lists:usort(
        barrel_p2p_dist_ctrl:outputs() ++ [{Node, Pid} || {Node, Pid} <- erlang:system_info(dist_ctrl), is_pid(Pid)]
    ),
    Infos = [{Node, Info} || {Node, _} <- Controllers, {ok, Info} <- [net_kernel:node_info(Node)]],
    Collect = fun(Key) -> [{[Node], Value} || {Node, Info} <- Infos, {K, Value} <- Info, K =:= Key, is_integer(Value)] end,
    Received = maps:from_list(barrel_p2p_dist_ctrl:received()),
    Process = fun(Key) -> [{[Node], Value} || {Node, Pid} <- Controllers, {_, Value} <- [process_info(Pid, Key)]] end,
    #{
        erlang_vm_dist_node_state => [{[Node], state(proplists:get_value(state, Info))} || {Node, Info} <- Infos],
        erlang_vm_dist_recv_cnt => [{[Node], maps:get(Node, Received, In)} || {[Node], In} <- Collect(in)],
        erlang_vm_dist_send_cnt => Collect(out),
        erlang_vm_dist_send_pend_bytes => [{[Node], Queued} || {Node, Queued} <- barrel_p2p_dist_ctrl:queues()],
        erlang_vm_dist_proc_memory_bytes => Process(memory),
        erlang_vm_dist_proc_message_queue_len => Process(message_queue_len),
        erlang_vm_dist_proc_reductions => Process(reductions)
    }.

state(pending) -> 1;
state(up_pending) -> 2;
state(up) -> 3.

%%%===================================================================
%%% Text format
%%%===================================================================

%% While a channel replaces another, its peer has two samples. Prometheus refuses a series that occurs twice.
distinct(Samples) ->
    lists:uniq(fun({Values, _}) -> Values end, Samples).

labels([], []) ->
    "";
labels(Labels, Values) ->
    Pairs = [[atom_to_list(Label), "=\"", escaped(Value), "\""] || {Label, Value} <- lists:zip(Labels, Values)],
    ["{", lists:join(",", Pairs), "}"].

escaped(Atom) when is_atom(Atom) -> escaped(atom_to_binary(Atom));
escaped(Text) -> [escape(C) || C <- barrel_p2p_text:distinct_lines(Text)].

escape($\\) -> "\\\\";
escape($") -> "\\\"";
escape($\n) -> "\\n";
escape(C) -> <<C/utf8>>.

number(Integer) when is_integer(Integer) -> integer_to_list(Integer);
number(Float) -> io_lib:format("~.6f", [Float]).
