# SPDX-License-Identifier: Apache-2.0
#
# Alerting rules for Prometheus. See docs/how-to/observe.md.
# One or two voters never have a spare, so the rules on majorities report only a lost one there.
groups:
  - name: barrel_p2p
    rules:
      - alert: BarrelP2PNotReady
        expr: barrel_p2p_ready == 0
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} is not ready"
          description: Run barrel_p2p ready on that node for the reasons.

      - alert: BarrelP2PMemberUnreachable
        expr: >-
          barrel_p2p_members{status="unreachable"} > 0
          unless ignoring (status)
          (barrel_p2p_members{status="unreachable"} <= ignoring (status) barrel_p2p_replaced_members)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot reach some members"
          description: Start them or repair the network. For a node that will not return, run barrel_p2p forget NODE.

      - alert: BarrelP2PPeersRefused
        expr: increase(barrel_p2p_handshakes_total{outcome!="accepted"}[5m]) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "handshakes of {{ $labels.instance }} keep ending with {{ $labels.outcome }}"
          description: The log of that node names the peers and the cause.

      - alert: BarrelP2PLinksLost
        expr: increase(barrel_p2p_links_lost_total[10m]) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} keeps losing links"
          description: Run barrel_p2p doctor on that node.

      - alert: BarrelP2PTokenExpiring
        expr: barrel_p2p_token_members{state="expiring"} > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "the token {{ $labels.token }} is in the last fifth of its life"
          description: Give new tokens to the members that barrel_p2p token list shows for it.

      - alert: BarrelP2PTrustStoreNearlyFull
        expr: barrel_p2p_pins > 0.9 * barrel_p2p_pins_limit
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "the trust store of {{ $labels.instance }} is nearly full"
          description: Remove the keys of nodes that no longer exist, or raise max_pins.

      - alert: BarrelP2PNoLeader
        expr: barrel_p2p_leader_names{state="leaderless"} > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} sees a singleton or an election without a leader"
          description: Run barrel_p2p doctor on that node.

      - alert: BarrelP2PMajorityAtRisk
        expr: >-
          (barrel_p2p_leader_majority_spare < 0 and barrel_p2p_leader_voters)
          or (barrel_p2p_leader_majority_spare == 0 and barrel_p2p_leader_voters > 2)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "the majority that {{ $labels.instance }} sees is lost, or ends with the next loss"
          description: Start the missing voters. barrel_p2p doctor on that node says how to replace one.

      - alert: BarrelP2PRaftMajorityAtRisk
        expr: >-
          barrel_p2p_raft_majority_spare < 0
          or (barrel_p2p_raft_majority_spare == 0 and barrel_p2p_raft_voters > 2)
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "the majority of the Raft group {{ $labels.group }} is lost, or ends with the next loss"
          description: Start or replace the servers that barrel_p2p raft shows as missing.

      - alert: BarrelP2PStatesLost
        expr: increase(barrel_p2p_states_lost_total[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has lost states of children or entities"
          description: Run barrel_p2p losses on that node.

      - alert: BarrelP2PChildrenFailing
        expr: barrel_p2p_children_failing > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "children keep failing on {{ $labels.instance }}"
          description: Run barrel_p2p failing on that node.

      - alert: BarrelP2PMovesStuck
        expr: barrel_p2p_moves_stuck > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "children cannot leave {{ $labels.instance }}"
          description: Run barrel_p2p doctor on that node.

      - alert: BarrelP2PEntitiesFailing
        expr: barrel_p2p_entities_failing > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "keys of the entities {{ $labels.name }} keep failing on {{ $labels.instance }}"
          description: Run barrel_p2p doctor on that node.

      - alert: BarrelP2PCastsFailed
        expr: increase(barrel_p2p_entity_failed_casts_total[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "casts to the entities {{ $labels.name }} have failed on {{ $labels.instance }}"
          description: They are not repeated. The log of that node has the keys and the cause.

      - alert: BarrelP2PJobsSetAside
        expr: barrel_p2p_queue_reminders{state="set_aside"} > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "jobs of the queue {{ $labels.queue }} have reached max_attempts"
          description: List them with barrel_p2p reminders --set-aside, and retry or cancel each.

      - alert: BarrelP2PQueueWithoutWorker
        expr: barrel_p2p_queue_nodes == 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "no node has a worker for the queue {{ $labels.queue }}"
          description: Start a worker, or cancel the jobs of the queue.

      - alert: BarrelP2PWorkOverdue
        expr: barrel_p2p_queue_overdue_seconds > 300 or barrel_p2p_reminder_overdue_seconds > 300
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "jobs or reminders on {{ $labels.instance }} are more than five minutes late"
          description: Run barrel_p2p doctor on that node.

      - alert: BarrelP2PMapDiverges
        expr: barrel_p2p_map_divergent_replicas > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "other replicas of the map {{ $labels.map }} differ from that of {{ $labels.instance }}"
          description: Run barrel_p2p doctor on that node.

      - alert: BarrelP2PEntriesHidden
        expr: barrel_p2p_map_hidden_entries > 0 or barrel_p2p_services{state="hidden"} > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} hides entries of maps or services"
          description: Use binaries in place of new atoms, or raise max_remote_atoms.

      # The last two rules cover all other findings of doctor. They leave out what a rule above reports,
      # and jobs that are only repeated.
      - alert: BarrelP2PDoctorError
        expr: >-
          barrel_p2p_findings{level="error",
            id!~"members_unreachable|no_majority|leader_no_quorum|leader_not_elected|trust_store_full"}
          unless on (job, instance) barrel_p2p_ready == 0
          unless (barrel_p2p_findings{id="raft_unavailable"} and on (job) barrel_p2p_raft_majority_spare < 0)
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "doctor finds the error {{ $labels.id }} on {{ $labels.instance }}"
          description: Run barrel_p2p doctor on that node.

      - alert: BarrelP2PDoctorWarning
        expr: >-
          barrel_p2p_findings{level="warning",
            id!~"members_unreachable|contact_refused|links_lost|(member_)?token_expiring|trust_store_full",
            id!~"leader_not_stopped|majority_at_risk|raft_no_spare|states_lost|children_failing|moves_stuck",
            id!~"entities_failing|queue_(set_aside|job_deaths|no_worker|behind|runs_crash)|reminders_overdue",
            id!~"map_divergent|entries_hidden"}
          unless on (job, instance) barrel_p2p_ready == 0
          unless (barrel_p2p_findings{id="no_majority"} and on (job, instance) barrel_p2p_leader_voters)
          unless (barrel_p2p_findings{id="entity_store_fails"} and on (job, instance) barrel_p2p_entities_failing > 0)
          unless (barrel_p2p_findings{subject="reminders"} and on (job, instance) barrel_p2p_reminder_overdue_seconds > 300)
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "doctor warns of {{ $labels.id }} on {{ $labels.instance }}"
          description: Run barrel_p2p doctor on that node.
