//! Every kind of problem. Alerts and scripts match the names, so they do not change.

use serde::Serialize;

use super::Severity;

macro_rules! codes {
    ($($(#[doc = $doc:literal])* $code:ident $name:literal $severity:ident $section:literal $cause:literal $remedy:literal;)*) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
        pub enum Code {
            $($(#[doc = $doc])* #[serde(rename = $name)] $code,)*
        }

        impl Code {
            pub const ALL: &[Code] = &[$(Code::$code,)*];

            pub fn name(self) -> &'static str {
                match self { $(Code::$code => $name,)* }
            }

            pub fn severity(self) -> Severity {
                match self { $(Code::$code => Severity::$severity,)* }
            }

            pub(super) fn runbook(self) -> &'static str {
                match self { $(Code::$code => concat!("docs/RUNBOOKS.md", "#", $section),)* }
            }

            pub(super) fn cause(self) -> &'static str {
                match self { $(Code::$code => $cause,)* }
            }

            pub(super) fn remedy(self) -> &'static str {
                match self { $(Code::$code => $remedy,)* }
            }
        }
    };
}

// Name, severity and runbook section; a cause that any caller may read; the usual remedy.
// A doc comment states thresholds and edge cases. All of this appears in docs/reference/PROBLEMS.md.
codes! {
    /// In a cluster it links to the runbook of `no_leader`, unless the node is stopping or its storage has failed.
    NotReady "not_ready" Critical "the-daemon-is-down-or-restarts"
        "the node does not serve requests"
        "wait, or check its log";
    StorageStalled "storage_stalled" Critical "the-daemon-is-down-or-restarts"
        "a write has been outstanding for more than five seconds"
        "check the disk and the kernel log";
    /// A replaced or removed shard stays inactive, and refers routing clients to the newer map. An outdated copy or
    /// a clone waits for `combctl shards rejoin`, and a copy of a stopped shard until another shard has reached it
    /// at the URLs in the map.
    ShardInactive "shard_inactive" Critical "a-restored-shard-is-inactive"
        "this daemon is not the current shard, so it takes no writes and delivers no messages"
        "run `combctl shards status`, which names the cause";
    ShardUnconfirmed "shard_unconfirmed" Critical "no-other-shard-confirms-this-one"
        "no other shard has confirmed this one since its start, so its work under a contract waits"
        "start another shard. If you are sure that this one was not replaced, run `combctl shards rejoin` with its URL";
    /// It has never reached another shard, and holds its work only if one has seen commits that it lacks.
    ShardUnchecked "shard_unchecked" Warning "no-other-shard-confirms-this-one"
        "no other shard confirms this one, so it would not notice that it has been replaced"
        "let the shards reach each other at the URLs in the map. With a private CA, run `combctl shards sync --ca-cert`";
    ShardStray "shard_stray" Critical "a-former-shard-has-accepted-writes"
        "a replaced or outdated daemon accepted writes before it found that out, and the deployment lacks them"
        "copy them with `combctl replay --since`, and then stop that daemon";
    DiskFull "disk_full" Critical "full-disk"
        "the disk is full, so pushes are rejected"
        "enlarge it, or delete messages";
    /// Less is free than a tenth of the disk (at most 4 GiB), or than twice `log.reserve_bytes`.
    DiskLow "disk_low" Warning "full-disk"
        "the disk is nearly full"
        "enlarge it, or shorten the retention of the largest queues";
    /// It names the member and the cause. A round skips a segment that it cannot read for 30 seconds, or has no
    /// space to rewrite, and erases the rest.
    ErasureOverdue "erasure_overdue" Critical "erasure-is-overdue"
        "deleted data may be on disk for longer than log.erase_within_seconds"
        "run `combctl compact --erase`, which shows what it waits for";
    /// The original stays in place, and compression is retried.
    CompressionFailing "compression_failing" Warning "full-disk"
        "a sealed file could not be compressed, so it takes more disk space"
        "free disk space, or run `combctl verify` if the file is corrupt";
    MemoryFull "memory_full" Critical "memory-is-full"
        "memory is full, so requests that add data are being rejected"
        "drain or delete queues, or raise memory.limit";
    /// It begins at 80% of the memory that producers may fill.
    MemoryLow "memory_low" Warning "memory-is-full"
        "memory is nearly full"
        "drain or delete queues, or raise memory.limit";
    /// More than one id in 100, and about 100 a second, read a file in vain, or more than 32 segments wait for a
    /// map that cannot be written.
    DedupSlow "dedup_slow" Warning "deduplication-is-slow"
        "pushes read from disk to find duplicates"
        "raise memory.limit, lower dedupWindowSeconds, or send UUIDv7 ids";
    /// It lasts from a rejected write until the table shrinks.
    TableFull "table_full" Critical "a-table-is-full"
        "a table is full, so writes that add to it are rejected"
        "delete entries, or raise the table's memory limit";
    /// It begins at 90% of the table's limit.
    TableLow "table_low" Warning "a-table-is-full"
        "a table is nearly full"
        "delete entries, or raise the table's memory limit";
    /// 90% of a quota is used, and it rejected a request in the last minute. A scoped token sees it only if the policy can
    /// apply to its queues, and without the usage if the policy also covers others.
    QuotaReached "quota_reached" Critical "a-team-is-at-its-quota"
        "a team is at a quota of its policy, and its writes are being rejected"
        "free what the quota counts, or raise it with `combctl policies set`";
    /// 90% of a quota is used, or it rejected a request in the last minute.
    QuotaLow "quota_low" Warning "a-team-is-at-its-quota"
        "a team is near a quota of its policy"
        "free what the quota counts, or raise it with `combctl policies set`";
    /// Its threshold is `metrics.late_seconds`. It is listed for each queue, of the 1,000 that are latest.
    TimersLate "timers_late" Critical "timers-are-late"
        "timers are due but have not fired"
        "read their last error with `combctl timers list` or `combctl schedules list`; usually the queue is at maxBacklog, or the disk or memory is full";
    ScheduleBlocked "schedule_blocked" Warning "a-schedule-does-not-run-as-intended"
        "a schedule stores no messages"
        "start a worker that finishes the previous run, or delete the consumer group if it is abandoned";
    ScheduleAmbiguous "schedule_ambiguous" Warning "a-schedule-does-not-run-as-intended"
        "a stored schedule has a cron expression that new schedules may not have, because it is usually a mistake"
        "compare its description in `combctl schedules list` with what you want, and rewrite the expression";
    /// A finding of the scrub is checked again at the start and about every ten minutes. A member whose Raft log
    /// has lost its end reports it too, and votes only for a member that has all its commits.
    Corrupt "corrupt" Critical "corruption"
        "a data file is corrupt or missing"
        "check the disk, and run `combctl verify`";
    /// It is listed only by a daemon that has a contract.
    PowerCut "power_cut" Warning "corruption"
        "in the last hour, the daemon has started after a power cut, which can hide damage to the last commit"
        "if the disk has reported errors, repeat the last pushes and decisions, and run `combctl contracts declare-restore`";
    PartitionTableDegraded "partition_table_degraded" Warning "a-partition-table-is-damaged"
        "one copy of a partition table is corrupt or missing"
        "check the disk; the daemon rewrites the table by itself";
    PartitionTableLost "partition_table_lost" Critical "a-partition-table-is-damaged"
        "both copies of a partition table are corrupt, so requests for some partitions fail"
        "check the disk, and run `combctl verify` before any restart: it says whether a start rebuilds the table or would fail";
    PartitionTableFailing "partition_table_failing" Critical "a-partition-table-is-damaged"
        "a partition table could not be read or written in the last minute"
        "check the disk and its free space; the daemon logs the error and keeps trying";
    UnreadableMessage "unreadable_message" Critical "a-message-is-unreadable"
        "a pop or fetch met an unreadable message in the last five minutes"
        "run `combctl verify`, and then `combctl compact --accept-loss`";
    /// It is also raised if the URL leads to another directory, such as the mount point of a missing volume, or to
    /// another endpoint; the file `ARCHIVE` records the last location, and nothing is written until the archive is
    /// back. A corrupt local file stops new snapshots, so the archive grows until that file is repaired or
    /// obsolete. A response fails after 20 seconds without headers or 10 without data.
    ArchiveFailing "archive_failing" Critical "the-archive-is-behind"
        "the archive cannot be written"
        "restore access to archive.url; the daemon then catches up by itself";
    /// Requests get 503 after about five seconds if the store hangs.
    RemoteUnavailable "remote_unavailable" Critical "old-messages-cannot-be-read"
        "offloaded messages cannot be read from the archive"
        "check the store, its mount and the credentials; consumers resume by themselves";
    /// Nothing expires from the archive meanwhile, and more segments leave only if the disk is nearly full.
    ArchiveIncomplete "archive_incomplete" Critical "the-archive-has-lost-objects"
        "the archive has lost the only copy of offloaded messages"
        "stop whatever deletes objects, and put them back from the store's versions or a backup; `combctl verify` lists the affected messages";
    /// If the archive was emptied, the daemon begins again with what is local, and offloads nothing for five
    /// minutes.
    ArchiveDamaged "archive_damaged" Warning "the-archive-has-lost-objects"
        "the archive lost objects, and the daemon uploads again what it has"
        "find what deleted them, such as a lifecycle rule; `combctl verify --from` shows which restore points are lost";
    TieringFailing "tiering_failing" Warning "old-messages-cannot-be-read"
        "segments cannot be moved to the archive"
        "check the store, and watch the free disk space";
    ArchiveHeld "archive_held" Info "old-messages-cannot-be-read"
        "deleted messages stay in the archive for a restore or a backup"
        "delete this one object under holds/ only after that copy has been deleted";
    /// The daemon notices it within 10 seconds, remembers it in the file `ARCHIVE-CONFLICT`, offloads nothing, and
    /// places a hold on its offloaded segments. A stopped node cannot, and is protected only for the other daemon's
    /// `archive.retention_seconds`. A node that ran without the archive until the last archived commit left its
    /// files cannot compare, and continues after a gap.
    ArchiveConflict "archive_conflict" Critical "the-archive-is-behind"
        "the archive holds the history of another writer"
        "use a new prefix in archive.url and keep the old one, or stop this daemon if it is an unwanted copy";
    /// Its threshold is `metrics.late_seconds`.
    ArchiveBehind "archive_behind" Critical "the-archive-is-behind"
        "the archive lacks recent commits"
        "wait for a running snapshot, or check the speed of the store";
    /// It clears when the key is added or its queues are deleted. If the messages expire or their partitions are
    /// deleted, it clears at the next restart or `combctl compact`.
    EncryptionKeyMissing "encryption_key_missing" Critical "keys-and-certificates"
        "an encryption key is missing"
        "add it to encryption.key_file";
    TokenKeysUnavailable "token_keys_unavailable" Critical "keys-and-certificates"
        "no key could be fetched from auth.jwks_url, so the provider's tokens are rejected"
        "check auth.jwks_url and the identity provider; the daemon logs the error and keeps trying";
    TokenKeysStale "token_keys_stale" Warning "keys-and-certificates"
        "auth.jwks_url cannot be fetched, so new and revoked keys go unnoticed"
        "check auth.jwks_url and the identity provider; the daemon logs the error and keeps trying";
    CertificateExpired "certificate_expired" Critical "keys-and-certificates"
        "a certificate has expired or is not valid yet"
        "check the clock, and replace the certificate and key files";
    /// It begins 14 days before, or in the last quarter of a short lifetime.
    CertificateExpiring "certificate_expiring" Warning "keys-and-certificates"
        "a certificate expires soon"
        "replace the certificate and key files";
    ReloadFailed "reload_failed" Warning "keys-and-certificates"
        "a key or certificate file is unusable, so the previous one stays in use"
        "correct the file before the next restart, and confirm with `combd --check-config`";
    AuditLogFailing "audit_log_failing" Critical "monitoring-is-incomplete"
        "audit lines were lost, or audited requests rejected, in the last five minutes"
        "check the process or disk that receives the daemon's standard error";

    NoLeader "no_leader" Critical "a-cluster-is-degraded"
        "this node knows no leader that serves requests"
        "start the missing members, and check the network between them";
    Diverged "diverged" Critical "a-cluster-is-degraded"
        "the histories of two members have diverged"
        "follow docs/CLUSTER.md#diverged-histories";
    TooFewVoters "too_few_voters" Warning "a-cluster-is-degraded"
        "fewer than three members vote, so the cluster stops if one does"
        "add nodes with `combctl cluster add`";
    Unreachable "unreachable" Warning "a-cluster-is-degraded"
        "a member does not respond"
        "start it, check the network, or remove it";
    Learner "learner" Warning "a-cluster-is-degraded"
        "a member does not vote yet"
        "it will when it has caught up and its settings agree";
    Lagging "lagging" Warning "a-cluster-is-degraded"
        "a member has not applied recent commits"
        "wait, reduce the load, or check its disk";
    /// The member lacks token authentication, `auth.issuer`, `auth.audience`, an encryption key, encryption by
    /// default, `archive.url` or, without tokens, required client certificates; or it has more `auth.skip_paths`;
    /// or it has a less common value of these, of token keys and roles, `queues.defaults`,
    /// `groups.default_subscription`, `archive.retention_seconds` or `log.erase_within_seconds`. A member without
    /// authentication has the leader check its clients, and one that also lacks required client certificates
    /// responds with 503.
    WeakerSettings "weaker_settings" Warning "a-cluster-is-degraded"
        "a member does not lead because of its settings"
        "give it the other members' values";
    /// Request limits and timeouts differ, so behaviour depends on which member leads. Capacities are not compared.
    DifferentSettings "different_settings" Warning "a-cluster-is-degraded"
        "the members have different settings"
        "give all members the same values";

    /// It lasts for an hour, or until a restart or a change of leader. The operation keeps the verdict.
    DoubleEffect "double_effect" Critical "operations-need-attention"
        "an effect happened twice"
        "check the results with the provider, undo one, and record that with `combctl operations compensate`";
    OperationsOverdue "operations_overdue" Critical "operations-need-attention"
        "operations have been unresolved for longer than their contract allows"
        "find them with `combctl operations list --overdue`, and reconcile them or record their local commit or failure step";
    /// An undelivered message counts as `undeliveredInDoubt`, and becomes a held operation at its first pop. An
    /// acknowledged handoff is counted when a relay claims it. An effect without a lookup also has its new work held
    /// until the release; compare that work with the provider's records first.
    WorkHeld "work_held" Critical "work-is-held-after-a-restore"
        "work under a contract is held after a restore"
        "start the workers, so that their lookups find what has happened; terminate what was cancelled meanwhile, then run `combctl contracts release`";
    OperationsIndeterminate "operations_indeterminate" Warning "operations-need-attention"
        "the outcome of operations is unknown"
        "a running worker with a lookup resolves them after its timeout and grace; otherwise ask the provider, and record the results with `combctl operations reconcile`";
    /// Of the partitions on disk it counts only a sample, and after a restart none; `combctl groups lag` diagnoses
    /// all that it lists.
    PartitionStuck "partition_stuck" Warning "a-partition-is-stuck"
        "a failing message blocks a partition"
        "see the error with `combctl groups lag GROUP`, then use `groups retry` or `groups dead-letter`";
    /// Its threshold is `metrics.lag_seconds`.
    ConsumerBehind "consumer_behind" Warning "a-consumer-group-is-behind"
        "a consumer group is behind"
        "`combctl groups lag` shows the reason for each partition";
    BacklogFull "backlog_full" Warning "a-backlog-is-full-or-expires"
        "a queue rejected pushes in the last five minutes because its backlog was full"
        "resume or add workers, delete an abandoned consumer group, or raise the queue's limit";
    ExpiredUnread "expired_unread" Warning "a-backlog-is-full-or-expires"
        "messages expired in the last hour before they were consumed"
        "resume or add workers, or raise retentionSeconds and maxWaitTimeSeconds";
    DeadLetters "dead_letters" Warning "dead-letters"
        "a queue has dead letters"
        "read their errors with `combctl dlq list`, then replay or purge them; that of a lost message can only be purged";
    NoRetention "no_retention" Warning "full-disk"
        "a queue has no retention and keeps much consumed data"
        "set completedRetentionSeconds and retentionEnabled=true";
    MessagesSkipped "messages_skipped" Warning "a-schedule-does-not-run-as-intended"
        "in the last hour, a contract took the occurrences of a schedule for one operation"
        "use the operationKey transactionId, or a queue of its own for the schedule";
    SchedulePaused "schedule_paused" Info "a-schedule-does-not-run-as-intended"
        "a schedule is paused"
        "resume it with `combctl schedules resume`, or delete it. A worker declares a schedule as paused after its queue was deleted";
    GroupPaused "group_paused" Info "a-provider-is-down"
        "a consumer group is paused"
        "`combctl groups controls` shows why, and `combctl groups resume` ends the pause";
    ControlsUnused "controls_unused" Info "a-provider-is-down"
        "a pause or a limit names a consumer group that does not exist"
        "compare the name with `combctl groups list`; the setting applies once a group of this name pops the queue";
    SinglePartition "single_partition" Info "a-consumer-group-is-behind"
        "workers are idle because the backlog is in one partition"
        "if order does not matter, set the queue option autoPartitions=1024; otherwise push with partition keys";
    NoConsumer "no_consumer" Info "a-consumer-group-is-behind"
        "a queue has messages and no consumer group"
        "start a worker, or check the queue name that the producer uses";
}
