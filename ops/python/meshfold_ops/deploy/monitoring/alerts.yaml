# Prometheus alerting rules for nodes of a mesh. Load the file with `rule_files`; for the Prometheus operator, put `groups` into the
# `spec` of a PrometheusRule. The metrics are described in docs/reference/metrics.md.
groups:
  - name: meshfold
    rules:
      - alert: MeshfoldNoProgress
        expr: meshfold_broker_connected == 0 or meshfold_progress_age_seconds > meshfold_heartbeat_interval_seconds + 6
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.node }} has no working connection to the broker"
          description: Its own heartbeats do not come back. Check the NATS server, then run `meshfold status --checks`.
      - alert: MeshfoldNoLeader
        expr: sum by (group) (meshfold_consensus_is_leader{group="control"}) == 0 or absent(meshfold_consensus_is_leader{group="control"})
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.group }} has no leader"
          description: Granted routes continue for the grace period. Grants, keys and elections cannot change. Check that a majority of the voters runs.
      # A node and the leading voter export the same problem, and the leader can change.
      - alert: MeshfoldProblem
        expr: max without (instance, pod) (meshfold_problems{severity="error"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: '{{ or $labels.node "the mesh" }} has {{ $value }} problems that need attention ({{ $labels.kind }})'
          description: "`meshfold status` lists them."
      - alert: MeshfoldWarning
        expr: max without (instance, pod) (meshfold_problems{severity="warning"}) > 0
        for: 15m
        labels: {severity: info}
        annotations:
          summary: '{{ or $labels.node "the mesh" }} has {{ $value }} warnings ({{ $labels.kind }})'
          description: "`meshfold status` lists them."
      - alert: MeshfoldConsumerLag
        expr: max without (instance, pod, task) (meshfold_consumer_lag_seconds) > 300
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "the consumer {{ $labels.consumer }} is {{ $value | humanizeDuration }} behind"
          description: It is stopped or too slow. `meshfold consumer ls` shows which.
      - alert: MeshfoldBackupOverdue
        expr: meshfold_backup_age_seconds > 26 * 3600
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "the voter {{ $labels.node }} has no backup of the last day"
          description: "`meshfold status` shows why it cannot write one."
      - alert: MeshfoldBridgeFailed
        expr: meshfold_bridge_state{state="failed"} == 1
        labels: {severity: warning}
        annotations:
          summary: "the bridge of {{ $labels.route }} at {{ $labels.node }} has failed"
          description: The producer uses another schema, or a grant is missing. `meshfold status` and the node's log show the reason.
      - alert: MeshfoldBridgeStalled
        expr: meshfold_route_stalled_seconds > 30
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "events of {{ $labels.route }} are stuck at {{ $labels.node }}"
          description: No event has left for {{ $value | humanizeDuration }}.
      # `unless` finds losses that happened before the first scrape.
      - alert: MeshfoldLosesEvents
        expr: >-
          increase(meshfold_route_dropped_total[10m]) > 0
          or (meshfold_route_dropped_total > 0 unless meshfold_route_dropped_total offset 10m)
          or increase(meshfold_queue_dropped_total[10m]) > 0
          or (meshfold_queue_dropped_total > 0 unless meshfold_queue_dropped_total offset 10m)
        labels: {severity: warning}
        annotations:
          summary: "events of {{ $labels.route }} are lost at {{ $labels.node }} ({{ $labels.reason }})"
          description: "`meshfold status --flow` shows where."
      - alert: MeshfoldConsumerMissesEvents
        # A consumer misses events while it is down, so its series can begin with the new count.
        expr: >-
          increase(meshfold_consumer_events_total{type="missed"}[10m]) > 0
          or (
            meshfold_consumer_events_total{type="missed"} > 0
            unless meshfold_consumer_events_total{type="missed"} == ignoring (instance, pod) group_left ()
              max without (instance, pod) (last_over_time(meshfold_consumer_events_total{type="missed"}[7d] offset 10m))
          )
        labels: {severity: warning}
        annotations:
          summary: "the {{ $labels.kind }} {{ $labels.consumer }} at {{ $labels.node }} has missed events"
          description: They expired or were lost before it had read them. `meshfold consumer ls` counts them.
      - alert: MeshfoldSlowReader
        expr: meshfold_queue_depth > 1000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.kind }}s of {{ $labels.route }} at {{ $labels.node }} are lagging"
      - alert: MeshfoldRejectsFrames
        expr: increase(meshfold_rejected_total[10m]) > 0 or (meshfold_rejected_total > 0 unless meshfold_rejected_total offset 10m)
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} rejects frames ({{ $labels.reason }})"
          description: Another node or the network sends frames that are unsigned, not granted, replayed or damaged.
      - alert: MeshfoldGrantExpires
        expr: meshfold_grant_expiry_timestamp_seconds - time() < 86400
        labels: {severity: warning}
        annotations:
          summary: "a grant of {{ $labels.node }} expires within a day"
      - alert: MeshfoldCredentialExpires
        expr: meshfold_credential_expiry_timestamp_seconds - time() < 7 * 86400
        labels: {severity: warning}
        annotations:
          summary: "a credential at {{ $labels.node }} expires within a week ({{ $labels.kind }})"
          description: Run `meshfold node invite` for a join token. Issuers and identities are renewed when a majority of the voters runs.
      - alert: MeshfoldMemberSilent
        expr: meshfold_members{state="silent"} > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }} gets no heartbeats from {{ $value }} members"
          description: Restart them, or retire them with `meshfold node retire`.
      - alert: MeshfoldLosesSpans
        expr: increase(meshfold_telemetry_spans_total{result=~"failed|dropped"}[10m]) > 0
        for: 10m
        labels: {severity: info}
        annotations:
          summary: "{{ $labels.node }} loses spans ({{ $labels.result }})"
          description: The trace collector is slow or down, or the node samples more spans than it can export.
      - alert: MeshfoldSiteOffline
        expr: meshfold_link_overdue_seconds > 0
        labels: {severity: warning}
        annotations:
          summary: "the site {{ $labels.site }} has been offline for longer than the rules allow"
          description: Its events are queued. Check that site and its network link.
      - alert: MeshfoldLinkBlocked
        expr: max without (state) (meshfold_link_state{state=~"blocked|stopped|lagging"}) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "the link to {{ $labels.site }} is blocked, stopped or lagging"
          description: "`meshfold link ls` shows the reason, even if the cause is at the other site."
      # Events expire while the link's node is down, and its count outlasts a restart. So it is compared with the last one that is known.
      - alert: MeshfoldLinkLosesEvents
        expr: >-
          meshfold_link_missed_events_total > last_over_time(meshfold_link_missed_events_total[7d] offset 10m)
          or (meshfold_link_missed_events_total > 0 unless last_over_time(meshfold_link_missed_events_total[7d] offset 10m))
        labels: {severity: warning}
        annotations:
          summary: "the link to {{ $labels.site }} has dropped events"
          description: They waited longer than `retention`, or the store removed them before they were sent.
