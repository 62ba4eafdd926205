# Run with `promtool test rules`. Each alert is checked once while it must be silent and once while it must fire.
rule_files: [alerts.yml]
evaluation_interval: 1m
tests:
  - interval: 1m
    input_series:
      - {series: 'up{job="comb",instance="a"}', values: '1x9 0x20'}
    alert_rule_test:
      - {alertname: CombDown, eval_time: 11m, exp_alerts: []}
      - alertname: CombDown
        eval_time: 13m
        exp_alerts:
          - exp_labels: {severity: critical, job: comb, instance: a}
            exp_annotations: {summary: "a cannot be scraped", runbook: "docs/RUNBOOKS.md#the-daemon-is-down-or-restarts"}

  - interval: 1m
    input_series:
      - {series: 'queen_uptime_seconds{job="comb",instance="a"}', values: '900 10 70 10 70 10 70'}
    alert_rule_test:
      - {alertname: CombRestarting, eval_time: 4m, exp_alerts: []}
      - alertname: CombRestarting
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: warning, job: comb, instance: a}
            exp_annotations: {summary: "a restarts repeatedly", runbook: "docs/RUNBOOKS.md#the-daemon-is-down-or-restarts"}

  - interval: 1m
    input_series:
      - {series: 'queen_cluster_version_members{job="comb",instance="a",version="1"}', values: '2x1460'}
      - {series: 'queen_cluster_version_members{job="comb",instance="a",version="2"}', values: '_x10 1x1450'}
    alert_rule_test:
      - {alertname: CombClusterVersionsDiffer, eval_time: 1449m, exp_alerts: []}
      - alertname: CombClusterVersionsDiffer
        eval_time: 1451m
        exp_alerts:
          - exp_labels: {severity: warning, job: comb, instance: a}
            exp_annotations: {summary: "a reports members with different releases", runbook: "docs/RUNBOOKS.md#a-cluster-is-degraded"}

  - interval: 1m
    input_series:
      - {series: 'queen_cluster_repaired_files_total{job="comb",instance="a"}', values: '0x9 1x29'}
    alert_rule_test:
      - {alertname: CombClusterFileRepaired, eval_time: 9m, exp_alerts: []}
      - alertname: CombClusterFileRepaired
        eval_time: 11m
        exp_alerts:
          - exp_labels: {severity: warning, job: comb, instance: a}
            exp_annotations: {summary: "a replaced a corrupt file; check its disk", runbook: "docs/RUNBOOKS.md#a-cluster-is-degraded"}

  - interval: 1m
    input_series:
      - {series: 'queen_cluster_leader_changes_total{job="comb",instance="a"}', values: '1x14 4x4 12x9'}
    alert_rule_test:
      - {alertname: CombClusterElections, eval_time: 19m, exp_alerts: []}
      - alertname: CombClusterElections
        eval_time: 21m
        exp_alerts:
          - exp_labels: {severity: warning, job: comb, instance: a}
            exp_annotations: {summary: "a sees frequent changes of leader", runbook: "docs/RUNBOOKS.md#a-cluster-is-degraded"}

  - interval: 1m
    input_series:
      - {series: 'queen_cluster_tls_errors_total{job="comb",instance="a"}', values: '0x9 10+10x19'}
    alert_rule_test:
      - {alertname: CombClusterTlsErrors, eval_time: 15m, exp_alerts: []}
      - alertname: CombClusterTlsErrors
        eval_time: 22m
        exp_alerts:
          - exp_labels: {severity: warning, job: comb, instance: a}
            exp_annotations: {summary: "TLS handshakes between a and its peers keep failing", runbook: "docs/RUNBOOKS.md#a-cluster-is-degraded"}

  - interval: 1m
    input_series:
      - {series: 'queen_disk_free_bytes{job="comb",instance="a"}', values: '100e9x59 100e9-1e9x70'}
    alert_rule_test:
      - {alertname: CombDiskFilling, eval_time: 59m, exp_alerts: []}
      - alertname: CombDiskFilling
        eval_time: 120m
        exp_alerts:
          - exp_labels: {severity: warning, job: comb, instance: a}
            exp_annotations: {summary: "a has under 4 hours of disk space left", runbook: "docs/RUNBOOKS.md#full-disk"}

  - interval: 1m
    input_series:
      - {series: 'queen_raft_log_fsync_seconds_bucket{job="comb",instance="a",le="0.25"}', values: '0+100x20 2000x20'}
      - {series: 'queen_raft_log_fsync_seconds_bucket{job="comb",instance="a",le="1.0"}', values: '0+100x41'}
      - {series: 'queen_raft_log_fsync_seconds_bucket{job="comb",instance="a",le="+Inf"}', values: '0+100x41'}
    alert_rule_test:
      - {alertname: CombSlowFsync, eval_time: 20m, exp_alerts: []}
      - alertname: CombSlowFsync
        eval_time: 40m
        exp_alerts:
          - exp_labels: {severity: warning, job: comb, instance: a}
            exp_annotations: {summary: "p99 fsync latency on a is above 250 ms", runbook: "docs/RUNBOOKS.md#requests-are-slow-or-fail"}

  - interval: 1m
    input_series:
      - {series: 'queen_http_responses_total{job="comb",instance="a",outcome="failed"}', values: '0x19 0+60x20'}
      - {series: 'queen_http_responses_total{job="comb",instance="a",outcome="ok"}', values: '0+600x40'}
    alert_rule_test:
      - {alertname: CombRequestsFailing, eval_time: 19m, exp_alerts: []}
      - alertname: CombRequestsFailing
        eval_time: 35m
        exp_alerts:
          - exp_labels: {severity: warning, job: comb, instance: a, outcome: failed}
            exp_annotations: {summary: "a responds with 429 or 5xx", runbook: "docs/RUNBOOKS.md#requests-are-slow-or-fail"}

  - interval: 1m
    input_series:
      - {series: 'queen_scrub_completed_timestamp_seconds{job="comb",instance="a"}', values: '-604800x1500'}
    alert_rule_test:
      - {alertname: CombScrubBehind, eval_time: 1400m, exp_alerts: []}
      - alertname: CombScrubBehind
        eval_time: 1450m
        exp_alerts:
          - exp_labels: {severity: warning, job: comb, instance: a}
            exp_annotations: {summary: "The scrub on a has not completed a pass recently", runbook: "docs/RUNBOOKS.md#monitoring-is-incomplete"}

  - interval: 1m
    input_series:
      - {series: 'queen_scrub_errors_total{job="comb",instance="a"}', values: '0x9 1x9 4x9'}
    alert_rule_test:
      - {alertname: CombScrubErrors, eval_time: 19m, exp_alerts: []}
      - alertname: CombScrubErrors
        eval_time: 25m
        exp_alerts:
          - exp_labels: {severity: warning, job: comb, instance: a}
            exp_annotations: {summary: "The scrub on a cannot check some files", runbook: "docs/RUNBOOKS.md#monitoring-is-incomplete"}

  - interval: 1m
    input_series:
      - {series: 'queen_groups_omitted{job="comb",instance="a",state="troubled"}', values: '0x9 1x9'}
      - {series: 'queen_groups_omitted{job="comb",instance="a",state="healthy"}', values: '50x19'}
    alert_rule_test:
      - {alertname: CombGroupsOmitted, eval_time: 9m, exp_alerts: []}
      - alertname: CombGroupsOmitted
        eval_time: 16m
        exp_alerts:
          - exp_labels: {severity: warning, job: comb, instance: a, state: troubled}
            exp_annotations: {summary: "a has consumer groups in trouble that have no series", runbook: "docs/RUNBOOKS.md#monitoring-is-incomplete"}

  - interval: 1m
    input_series:
      - {series: 'queen_group_lag_messages{job="comb",instance="a",queue="orders",group="billing"}', values: '90000-1000x29 60000+1000x30'}
      - {series: 'queen_group_lag_messages{job="comb",instance="a",queue="delayed",group="billing"}', values: '20000+1000x60'}
      - {series: 'queen_group_oldest_unacked_age_seconds{job="comb",instance="a",queue="delayed",group="billing"}', values: '0x60'}
    alert_rule_test:
      - {alertname: CombLagGrowing, eval_time: 29m, exp_alerts: []}
      - alertname: CombLagGrowing
        eval_time: 58m
        exp_alerts:
          - exp_labels: {severity: warning, job: comb, instance: a, queue: orders, group: billing}
            exp_annotations: {summary: "The lag of billing on orders keeps growing", runbook: "docs/RUNBOOKS.md#a-consumer-group-is-behind"}

  - interval: 1m
    input_series:
      - {series: 'queen_expired_unread_messages_total{job="comb",instance="a"}', values: '0x9 7x9'}
    alert_rule_test:
      - {alertname: CombMessagesExpiredUnread, eval_time: 9m, exp_alerts: []}
      - alertname: CombMessagesExpiredUnread
        eval_time: 11m
        exp_alerts:
          - exp_labels: {severity: warning, job: comb, instance: a}
            exp_annotations: {summary: "Messages expired unread on a", runbook: "docs/RUNBOOKS.md#a-consumer-group-is-behind"}

  - interval: 1m
    input_series:
      - {series: 'queen_group_redeliveries_total{job="comb",instance="a",queue="orders",group="billing"}', values: '0+5x19 100+200x25'}
    alert_rule_test:
      - {alertname: CombRedeliveries, eval_time: 19m, exp_alerts: []}
      - alertname: CombRedeliveries
        eval_time: 42m
        exp_alerts:
          - exp_labels: {severity: warning, job: comb, instance: a, queue: orders, group: billing}
            exp_annotations: {summary: "billing on orders keeps receiving messages again", runbook: "docs/RUNBOOKS.md#redeliveries-and-rejected-acks"}

  - interval: 1m
    input_series:
      - {series: 'queen_group_rejected_acks_total{job="comb",instance="a",queue="orders",group="billing"}', values: '0 1x18 1+1x25'}
    alert_rule_test:
      - {alertname: CombRejectedAcks, eval_time: 19m, exp_alerts: []}
      - alertname: CombRejectedAcks
        eval_time: 42m
        exp_alerts:
          - exp_labels: {severity: warning, job: comb, instance: a, queue: orders, group: billing}
            exp_annotations: {summary: "Acks of billing on orders keep being rejected", runbook: "docs/RUNBOOKS.md#redeliveries-and-rejected-acks"}

  - interval: 1m
    input_series:
      - {series: 'queen_group_anomalies_total{job="comb",instance="a",queue="orders",group="billing",event="ack_without_evidence"}', values: '0x19 1x9'}
      - {series: 'queen_group_anomalies_total{job="comb",instance="a",queue="orders",group="billing",event="outcome_unknown"}', values: '0+1x29'}
    alert_rule_test:
      - {alertname: CombLedgerAnomaly, eval_time: 19m, exp_alerts: []}
      - alertname: CombLedgerAnomaly
        eval_time: 21m
        exp_alerts:
          - exp_labels: {severity: warning, job: comb, instance: a, queue: orders, group: billing, event: ack_without_evidence}
            exp_annotations: {summary: "billing on orders recorded ack_without_evidence", runbook: "docs/RUNBOOKS.md#operations-need-attention"}

  - interval: 1m
    input_series:
      - {series: 'queen_memory_rejections_total{job="comb",instance="a"}', values: '3x9 4x20'}
    alert_rule_test:
      - {alertname: CombMemoryRejections, eval_time: 9m, exp_alerts: []}
      - alertname: CombMemoryRejections
        eval_time: 11m
        exp_alerts:
          - exp_labels: {severity: critical, job: comb, instance: a}
            exp_annotations: {summary: "a rejects requests because of memory.limit", runbook: "docs/RUNBOOKS.md#memory-is-full"}
      - {alertname: CombMemoryRejections, eval_time: 20m, exp_alerts: []}

  - interval: 1m
    input_series:
      - {series: 'queen_problems{job="comb",instance="a",code="not_ready",severity="critical"}', values: '0x9 1x10'}
    alert_rule_test:
      - {alertname: CombNotReady, eval_time: 14m, exp_alerts: []}
      - alertname: CombNotReady
        eval_time: 16m
        exp_alerts:
          - exp_labels: {job: comb, instance: a, code: not_ready, severity: critical}
            exp_annotations: {summary: "a reports a node that does not accept pushes", runbook: "docs/RUNBOOKS.md#the-daemon-is-down-or-restarts"}

  - interval: 1m
    input_series:
      - {series: 'queen_problems{job="comb",instance="a",code="no_leader",severity="critical"}', values: '0x9 1x6'}
    alert_rule_test:
      - {alertname: CombClusterNoLeader, eval_time: 10m, exp_alerts: []}
      - alertname: CombClusterNoLeader
        eval_time: 12m
        exp_alerts:
          - exp_labels: {job: comb, instance: a, code: no_leader, severity: critical}
            exp_annotations: {summary: "a knows no leader", runbook: "docs/RUNBOOKS.md#a-cluster-is-degraded"}

  - interval: 1m
    input_series:
      - {series: 'queen_problems{job="comb",instance="a",code="unreachable",severity="warning"}', values: '0x9 1x10'}
    alert_rule_test:
      - {alertname: CombClusterMemberUnreachable, eval_time: 14m, exp_alerts: []}
      - alertname: CombClusterMemberUnreachable
        eval_time: 16m
        exp_alerts:
          - exp_labels: {job: comb, instance: a, code: unreachable, severity: warning}
            exp_annotations: {summary: "a reports an unreachable member", runbook: "docs/RUNBOOKS.md#a-cluster-is-degraded"}

  - interval: 1m
    input_series:
      - {series: 'queen_problems{job="comb",instance="a",code="lagging",severity="warning"}', values: '0x9 1x20'}
    alert_rule_test:
      - {alertname: CombClusterMemberBehind, eval_time: 24m, exp_alerts: []}
      - alertname: CombClusterMemberBehind
        eval_time: 26m
        exp_alerts:
          - exp_labels: {job: comb, instance: a, code: lagging, severity: warning}
            exp_annotations: {summary: "a reports a member that stays behind", runbook: "docs/RUNBOOKS.md#a-cluster-is-degraded"}

  - interval: 1m
    input_series:
      - {series: 'queen_problems{job="comb",instance="a",code="disk_full",severity="critical"}', values: '0x9 1x5'}
    alert_rule_test:
      - {alertname: CombDiskFull, eval_time: 9m, exp_alerts: []}
      - alertname: CombDiskFull
        eval_time: 11m
        exp_alerts:
          - exp_labels: {job: comb, instance: a, code: disk_full, severity: critical}
            exp_annotations: {summary: "a reports a full disk", runbook: "docs/RUNBOOKS.md#full-disk"}

  - interval: 1m
    input_series:
      - {series: 'queen_problems{job="comb",instance="a",code="corrupt",severity="critical"}', values: '0x9 1x5'}
    alert_rule_test:
      - {alertname: CombCorruptFile, eval_time: 9m, exp_alerts: []}
      - alertname: CombCorruptFile
        eval_time: 11m
        exp_alerts:
          - exp_labels: {job: comb, instance: a, code: corrupt, severity: critical}
            exp_annotations: {summary: "a reports a corrupt file", runbook: "docs/RUNBOOKS.md#corruption"}

  - interval: 1m
    input_series:
      - {series: 'queen_problems{job="comb",instance="a",code="unreadable_message",severity="critical"}', values: '0x9 1x5'}
    alert_rule_test:
      - {alertname: CombUnreadableMessage, eval_time: 9m, exp_alerts: []}
      - alertname: CombUnreadableMessage
        eval_time: 11m
        exp_alerts:
          - exp_labels: {job: comb, instance: a, code: unreadable_message, severity: critical}
            exp_annotations: {summary: "An unreadable message blocks a partition on a", runbook: "docs/RUNBOOKS.md#a-message-is-unreadable"}

  - interval: 1m
    input_series:
      - {series: 'queen_problems{job="comb",instance="a",code="archive_behind",severity="critical"}', values: '0x9 1x7'}
    alert_rule_test:
      - {alertname: CombArchiveBehind, eval_time: 11m, exp_alerts: []}
      - alertname: CombArchiveBehind
        eval_time: 13m
        exp_alerts:
          - exp_labels: {job: comb, instance: a, code: archive_behind, severity: critical}
            exp_annotations: {summary: "The archive of a lacks recent commits", runbook: "docs/RUNBOOKS.md#the-archive-is-behind"}

  - interval: 1m
    input_series:
      - {series: 'queen_problems{job="comb",instance="a",code="archive_conflict",severity="critical"}', values: '0x9 1x6'}
    alert_rule_test:
      - {alertname: CombArchiveConflict, eval_time: 10m, exp_alerts: []}
      - alertname: CombArchiveConflict
        eval_time: 12m
        exp_alerts:
          - exp_labels: {job: comb, instance: a, code: archive_conflict, severity: critical}
            exp_annotations: {summary: "The archive of a holds another writer's history", runbook: "docs/RUNBOOKS.md#the-archive-is-behind"}

  - interval: 1m
    input_series:
      - {series: 'queen_problems{job="comb",instance="a",code="archive_failing",severity="critical"}', values: '0x9 1x7'}
    alert_rule_test:
      - {alertname: CombArchiveErrors, eval_time: 11m, exp_alerts: []}
      - alertname: CombArchiveErrors
        eval_time: 13m
        exp_alerts:
          - exp_labels: {job: comb, instance: a, code: archive_failing, severity: critical}
            exp_annotations: {summary: "a repeatedly fails to use its archive", runbook: "docs/RUNBOOKS.md#the-archive-is-behind"}

  - interval: 1m
    input_series:
      - {series: 'queen_problems{job="comb",instance="a",code="audit_log_failing",severity="critical"}', values: '0x9 1x5'}
    alert_rule_test:
      - {alertname: CombAuditLogFailing, eval_time: 9m, exp_alerts: []}
      - alertname: CombAuditLogFailing
        eval_time: 11m
        exp_alerts:
          - exp_labels: {job: comb, instance: a, code: audit_log_failing, severity: critical}
            exp_annotations: {summary: "a cannot write its audit log", runbook: "docs/RUNBOOKS.md#monitoring-is-incomplete"}

  - interval: 1m
    input_series:
      - {series: 'queen_problems{job="comb",instance="a",code="consumer_behind",severity="warning",queue="orders",group="billing"}', values: '0x9 1x20'}
    alert_rule_test:
      - {alertname: CombConsumerBehind, eval_time: 24m, exp_alerts: []}
      - alertname: CombConsumerBehind
        eval_time: 26m
        exp_alerts:
          - exp_labels: {job: comb, instance: a, code: consumer_behind, severity: warning, queue: orders, group: billing}
            exp_annotations: {summary: "billing on orders is behind", runbook: "docs/RUNBOOKS.md#a-consumer-group-is-behind"}

  - interval: 1m
    input_series:
      - {series: 'queen_problems{job="comb",instance="a",code="dead_letters",severity="warning",queue="orders",group="billing"}', values: '0x9 1x10'}
    alert_rule_test:
      - {alertname: CombDeadLetters, eval_time: 14m, exp_alerts: []}
      - alertname: CombDeadLetters
        eval_time: 16m
        exp_alerts:
          - exp_labels: {job: comb, instance: a, code: dead_letters, severity: warning, queue: orders, group: billing}
            exp_annotations: {summary: "billing on orders has dead letters", runbook: "docs/RUNBOOKS.md#dead-letters"}

  - interval: 1m
    input_series:
      - {series: 'queen_problems{job="comb",instance="a",code="operations_overdue",severity="critical",queue="orders",group="billing"}', values: '0x9 1x5'}
    alert_rule_test:
      - {alertname: CombOperationsOverdue, eval_time: 9m, exp_alerts: []}
      - alertname: CombOperationsOverdue
        eval_time: 11m
        exp_alerts:
          - exp_labels: {job: comb, instance: a, code: operations_overdue, severity: critical, queue: orders, group: billing}
            exp_annotations: {summary: "billing on orders has operations that are overdue for reconciliation", runbook: "docs/RUNBOOKS.md#operations-need-attention"}

  - interval: 1m
    input_series:
      - {series: 'queen_problems{job="comb",instance="a",code="double_effect",severity="critical",queue="orders",group="billing"}', values: '0x9 1x5'}
    alert_rule_test:
      - {alertname: CombDoubleEffect, eval_time: 9m, exp_alerts: []}
      - alertname: CombDoubleEffect
        eval_time: 11m
        exp_alerts:
          - exp_labels: {job: comb, instance: a, code: double_effect, severity: critical, queue: orders, group: billing}
            exp_annotations: {summary: "An effect of billing on orders happened twice", runbook: "docs/RUNBOOKS.md#operations-need-attention"}

  - interval: 1m
    input_series:
      - {series: 'queen_queue_unexpiring_bytes{job="comb",instance="a",queue="scans"}', values: '500x9 2000x70'}
      - {series: 'queen_queue_unexpiring_bytes{job="comb",instance="a",queue="orders"}', values: '500x80'}
      - {series: 'queen_disk_free_bytes{job="comb",instance="a"}', values: '10000x80'}
    alert_rule_test:
      - {alertname: CombConsumedDataKept, eval_time: 69m, exp_alerts: []}
      - alertname: CombConsumedDataKept
        eval_time: 71m
        exp_alerts:
          - exp_labels: {severity: warning, job: comb, instance: a, queue: scans}
            exp_annotations:
              summary: "scans has no retention and keeps much consumed data; set completedRetentionSeconds and retentionEnabled"
              runbook: docs/RUNBOOKS.md#full-disk

  - interval: 1m
    input_series:
      - {series: 'queen_problems{job="comb",instance="a",code="certificate_expired",severity="critical"}', values: '0x9 1x6'}
      - {series: 'queen_problems{job="comb",instance="a",code="disk_full",severity="critical"}', values: '1x30'}
    alert_rule_test:
      - {alertname: CombCriticalProblem, eval_time: 10m, exp_alerts: []}
      - alertname: CombCriticalProblem
        eval_time: 12m
        exp_alerts:
          - exp_labels: {job: comb, instance: a, code: certificate_expired, severity: critical}
            exp_annotations: {summary: "a reports certificate_expired; run combctl status", runbook: "docs/RUNBOOKS.md#problems"}

  - interval: 1m
    input_series:
      - {series: 'queen_problems{job="comb",instance="a",code="partition_stuck",severity="warning",queue="orders"}', values: '0x9 1x15'}
      - {series: 'queen_problems{job="comb",instance="a",code="dead_letters",severity="warning"}', values: '1x30'}
    alert_rule_test:
      - {alertname: CombProblem, eval_time: 19m, exp_alerts: []}
      - alertname: CombProblem
        eval_time: 21m
        exp_alerts:
          - exp_labels: {job: comb, instance: a, code: partition_stuck, severity: warning, queue: orders}
            exp_annotations: {summary: "a reports partition_stuck in orders; run combctl status", runbook: "docs/RUNBOOKS.md#problems"}
