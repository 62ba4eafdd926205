//! The archive's part of `GET /health`.

use comb_storage::io::Clock;
use comb_storage::problems::Code;
use comb_storage::types::WallTime;
use serde::Serialize;

use crate::http::wire_time;
use crate::service::Status;

/// The state of the continuous archive. It does not affect readiness.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct ArchiveHealth {
    /// In the state `snapshotting`, new commits cannot be restored until a snapshot is complete.
    #[cfg_attr(test, schemars(extend("enum" = ["ok", "snapshotting", "failing", "conflict"])))]
    pub(crate) state: &'static str,
    /// The maximum age of the commits that a restore would lose now.
    pub(crate) lag_seconds: f64,
    /// The last commit in the archive.
    archived_seq: u64,
    /// The stored size of the segments that tiering has removed from the local disk.
    remote_bytes: u64,
    last_snapshot_at: Option<String>,
    /// The cause of `failing` or `conflict`.
    pub(crate) error: Option<String>,
}

impl ArchiveHealth {
    /// `None` if this node does not archive.
    pub(crate) fn of(status: &Status) -> Option<ArchiveHealth> {
        let archive = Some(&status.meters().archive).filter(|archive| archive.running.get() > 0)?;
        let (problem, snapshot_us) = (archive.problem(), archive.snapshot_us.get());
        let findings = status.meters().tiering.findings.load();
        let finding = findings.iter().find(|it| it.code != Code::NotReady).map(|it| it.cause.clone());
        Some(ArchiveHealth {
            state: match &problem {
                Some(problem) if problem.is_conflict => "conflict",
                Some(_) => "failing",
                None if finding.is_some() => "failing",
                None if archive.has_base() && findings.is_empty() => "ok",
                None => "snapshotting",
            },
            lag_seconds: archive.lag_us(status.positions().1, Clock::system().boot_us()) as f64 / 1e6,
            archived_seq: archive.archived_seq.get(),
            remote_bytes: status.meters().tiering.remote_bytes.get(),
            last_snapshot_at: (snapshot_us > 0).then(|| wire_time(WallTime(snapshot_us))),
            error: problem.map(|problem| problem.text.clone()).or(finding),
        })
    }
}
