# Prometheus alert rules for Comb; see docs/MONITORING.md. CombDown assumes that the scrape job is named "comb".
groups:
  # The daemon's list of problems, which also supplies the severity. The last two rules cover the codes without a rule of their own.
  - name: comb-problems
    rules:
      - alert: CombNotReady
        expr: queen_problems{code=~"not_ready|storage_stalled"} > 0
        for: 5m
        annotations:
          summary: "{{ $labels.instance }} reports a node that does not accept pushes"
          runbook: docs/RUNBOOKS.md#the-daemon-is-down-or-restarts

      - alert: CombClusterNoLeader
        expr: queen_problems{code="no_leader"} > 0
        for: 1m
        annotations:
          summary: "{{ $labels.instance }} knows no leader"
          runbook: docs/RUNBOOKS.md#a-cluster-is-degraded

      - alert: CombClusterMemberUnreachable
        expr: queen_problems{code="unreachable"} > 0
        for: 5m
        annotations:
          summary: "{{ $labels.instance }} reports an unreachable member"
          runbook: docs/RUNBOOKS.md#a-cluster-is-degraded

      - alert: CombClusterMemberBehind
        expr: queen_problems{code="lagging"} > 0
        for: 15m
        annotations:
          summary: "{{ $labels.instance }} reports a member that stays behind"
          runbook: docs/RUNBOOKS.md#a-cluster-is-degraded

      - alert: CombDiskFull
        expr: queen_problems{code="disk_full"} > 0
        annotations:
          summary: "{{ $labels.instance }} reports a full disk"
          runbook: docs/RUNBOOKS.md#full-disk

      - alert: CombCorruptFile
        expr: queen_problems{code="corrupt"} > 0
        annotations:
          summary: "{{ $labels.instance }} reports a corrupt file"
          runbook: docs/RUNBOOKS.md#corruption

      - alert: CombUnreadableMessage
        expr: queen_problems{code="unreadable_message"} > 0
        annotations:
          summary: "An unreadable message blocks a partition on {{ $labels.instance }}"
          runbook: docs/RUNBOOKS.md#a-message-is-unreadable

      - alert: CombArchiveBehind
        expr: queen_problems{code="archive_behind"} > 0
        for: 2m
        annotations:
          summary: "The archive of {{ $labels.instance }} lacks recent commits"
          runbook: docs/RUNBOOKS.md#the-archive-is-behind

      - alert: CombArchiveConflict
        expr: queen_problems{code="archive_conflict"} > 0
        for: 1m
        annotations:
          summary: "The archive of {{ $labels.instance }} holds another writer's history"
          runbook: docs/RUNBOOKS.md#the-archive-is-behind

      - alert: CombArchiveErrors
        expr: queen_problems{code="archive_failing"} > 0
        for: 2m
        annotations:
          summary: "{{ $labels.instance }} repeatedly fails to use its archive"
          runbook: docs/RUNBOOKS.md#the-archive-is-behind

      - alert: CombAuditLogFailing
        expr: queen_problems{code="audit_log_failing"} > 0
        annotations:
          summary: "{{ $labels.instance }} cannot write its audit log"
          runbook: docs/RUNBOOKS.md#monitoring-is-incomplete

      - alert: CombConsumerBehind
        expr: queen_problems{code="consumer_behind"} > 0
        for: 15m
        annotations:
          summary: "{{ $labels.group }} on {{ $labels.queue }} is behind"
          runbook: docs/RUNBOOKS.md#a-consumer-group-is-behind

      - alert: CombDeadLetters
        expr: queen_problems{code="dead_letters"} > 0
        for: 5m
        annotations:
          summary: "{{ $labels.group }} on {{ $labels.queue }} has dead letters"
          runbook: docs/RUNBOOKS.md#dead-letters

      - alert: CombOperationsOverdue
        expr: queen_problems{code="operations_overdue"} > 0
        annotations:
          summary: "{{ $labels.group }} on {{ $labels.queue }} has operations that are overdue for reconciliation"
          runbook: docs/RUNBOOKS.md#operations-need-attention

      - alert: CombDoubleEffect
        expr: queen_problems{code="double_effect"} > 0
        annotations:
          summary: "An effect of {{ $labels.group }} on {{ $labels.queue }} happened twice"
          runbook: docs/RUNBOOKS.md#operations-need-attention

      - alert: CombCriticalProblem
        expr: >-
          queen_problems{severity="critical",
          code!~"not_ready|storage_stalled|no_leader|disk_full|corrupt|unreadable_message|archive_behind|archive_conflict|archive_failing|audit_log_failing|operations_overdue|double_effect"} > 0
        for: 1m
        annotations:
          summary: "{{ $labels.instance }} reports {{ $labels.code }}; run combctl status"
          runbook: docs/RUNBOOKS.md#problems

      - alert: CombProblem
        expr: >-
          queen_problems{severity="warning",
          code!~"unreachable|lagging|consumer_behind|dead_letters|no_retention|operations_indeterminate"} > 0
        for: 10m
        annotations:
          summary: "{{ $labels.instance }} reports {{ $labels.code }}{{ if $labels.queue }} in {{ $labels.queue }}{{ end }}; run combctl status"
          runbook: docs/RUNBOOKS.md#problems

  # Outages, rates and trends, which need the history that Prometheus keeps.
  - name: comb
    rules:
      - alert: CombDown
        expr: up{job="comb"} == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot be scraped"
          runbook: docs/RUNBOOKS.md#the-daemon-is-down-or-restarts

      - alert: CombRestarting
        expr: resets(queen_uptime_seconds[30m]) > 2
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} restarts repeatedly"
          runbook: docs/RUNBOOKS.md#the-daemon-is-down-or-restarts

      - alert: CombClusterVersionsDiffer
        expr: count without (version) (queen_cluster_version_members) > 1
        for: 1d
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} reports members with different releases"
          runbook: docs/RUNBOOKS.md#a-cluster-is-degraded

      - alert: CombClusterFileRepaired
        expr: increase(queen_cluster_repaired_files_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} replaced a corrupt file; check its disk"
          runbook: docs/RUNBOOKS.md#a-cluster-is-degraded

      - alert: CombClusterElections
        expr: increase(queen_cluster_leader_changes_total[15m]) > 6
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} sees frequent changes of leader"
          runbook: docs/RUNBOOKS.md#a-cluster-is-degraded

      - alert: CombClusterTlsErrors
        expr: rate(queen_cluster_tls_errors_total[5m]) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "TLS handshakes between {{ $labels.instance }} and its peers keep failing"
          runbook: docs/RUNBOOKS.md#a-cluster-is-degraded

      - alert: CombDiskFilling
        expr: predict_linear(queen_disk_free_bytes[1h], 4 * 3600) < 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has under 4 hours of disk space left"
          runbook: docs/RUNBOOKS.md#full-disk

      - alert: CombConsumedDataKept
        expr: queen_queue_unexpiring_bytes > on (job, instance) group_left () queen_disk_free_bytes / 10
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.queue }} has no retention and keeps much consumed data; set completedRetentionSeconds and retentionEnabled"
          runbook: docs/RUNBOOKS.md#full-disk

      - alert: CombMemoryRejections
        expr: increase(queen_memory_rejections_total[5m]) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} rejects requests because of memory.limit"
          runbook: docs/RUNBOOKS.md#memory-is-full

      - alert: CombSlowFsync
        expr: histogram_quantile(0.99, rate(queen_raft_log_fsync_seconds_bucket[5m])) > 0.25
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "p99 fsync latency on {{ $labels.instance }} is above 250 ms"
          runbook: docs/RUNBOOKS.md#requests-are-slow-or-fail

      - alert: CombRequestsFailing
        expr: rate(queen_http_responses_total{outcome=~"failed|overloaded"}[5m]) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} responds with 429 or 5xx"
          runbook: docs/RUNBOOKS.md#requests-are-slow-or-fail

      - alert: CombScrubBehind
        expr: time() - queen_scrub_completed_timestamp_seconds > 7 * 86400
        for: 1d
        labels: {severity: warning}
        annotations:
          summary: "The scrub on {{ $labels.instance }} has not completed a pass recently"
          runbook: docs/RUNBOOKS.md#monitoring-is-incomplete

      - alert: CombScrubErrors
        expr: increase(queen_scrub_errors_total[3h]) > 2
        labels: {severity: warning}
        annotations:
          summary: "The scrub on {{ $labels.instance }} cannot check some files"
          runbook: docs/RUNBOOKS.md#monitoring-is-incomplete

      - alert: CombGroupsOmitted
        expr: queen_groups_omitted{state="troubled"} > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has consumer groups in trouble that have no series"
          runbook: docs/RUNBOOKS.md#monitoring-is-incomplete

      - alert: CombLagGrowing
        expr: >-
          queen_group_lag_messages > 10000 and deriv(queen_group_lag_messages[10m]) > 0
          unless queen_group_oldest_unacked_age_seconds < 10
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The lag of {{ $labels.group }} on {{ $labels.queue }} keeps growing"
          runbook: docs/RUNBOOKS.md#a-consumer-group-is-behind

      - alert: CombMessagesExpiredUnread
        expr: increase(queen_expired_unread_messages_total[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "Messages expired unread on {{ $labels.instance }}"
          runbook: docs/RUNBOOKS.md#a-consumer-group-is-behind

      - alert: CombRedeliveries
        expr: rate(queen_group_redeliveries_total[5m]) > 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.group }} on {{ $labels.queue }} keeps receiving messages again"
          runbook: docs/RUNBOOKS.md#redeliveries-and-rejected-acks

      - alert: CombRejectedAcks
        expr: rate(queen_group_rejected_acks_total[5m]) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Acks of {{ $labels.group }} on {{ $labels.queue }} keep being rejected"
          runbook: docs/RUNBOOKS.md#redeliveries-and-rejected-acks

      - alert: CombLedgerAnomaly
        # increase() misses a series that first appears with a value above 0.
        expr: >-
          increase(queen_group_anomalies_total{event!~"double_effect|outcome_unknown|redelivered_after_ack"}[15m]) > 0
          or (queen_group_anomalies_total{event!~"double_effect|outcome_unknown|redelivered_after_ack"} > 0
          unless last_over_time(queen_group_anomalies_total{event!~"double_effect|outcome_unknown|redelivered_after_ack"}[1h] offset 15m))
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.group }} on {{ $labels.queue }} recorded {{ $labels.event }}"
          runbook: docs/RUNBOOKS.md#operations-need-attention
