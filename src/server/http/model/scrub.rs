//! The scrub's part of `GET /health`.

use comb_storage::types::WallTime;
use serde::Serialize;

use crate::http::wire_time;
use crate::service::Service;

const MAX_LISTED: usize = 10;

/// Results of the background scrub. Corruption does not affect readiness.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(crate) struct ScrubHealth {
    enabled: bool,
    last_completed_at: Option<String>,
    corrupt_files: usize,
    /// The first ten corrupt files.
    findings: Vec<ScrubFinding>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
struct ScrubFinding {
    /// Relative to the data directory.
    file: String,
    problem: String,
    remedy: String,
    found_at: String,
}

impl ScrubHealth {
    pub(crate) fn of(service: &Service) -> ScrubHealth {
        let scrub = &service.meters().scrub;
        let (findings, completed_us) = (scrub.findings.load(), scrub.completed_us.get());
        let listed = findings.iter().take(MAX_LISTED).cloned().map(|found| ScrubFinding {
            file: found.file,
            problem: found.problem,
            remedy: found.remedy,
            found_at: wire_time(WallTime(found.found_us)),
        });
        ScrubHealth {
            enabled: scrub.enabled.get() > 0,
            last_completed_at: (completed_us > 0).then(|| wire_time(WallTime(completed_us))),
            corrupt_files: findings.len(),
            findings: listed.collect(),
        }
    }
}
