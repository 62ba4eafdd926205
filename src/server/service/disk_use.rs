//! Warnings about queues that keep much consumed data because they have no retention (ADR 51).

use std::cmp::Reverse;
use std::ops::ControlFlow::{Break, Continue};
use std::time::Duration;

use comb_broker::config::Config;
use comb_broker::query::{QueueRow, Survey, SurveyQuery, SurveySlice};
use comb_broker::state::is_limited;
use comb_storage::problems::{Code, Problem};
use tokio::time::sleep;

use super::Service;

/// Maximum queues in a list of warnings.
const WARNINGS_MAX: usize = 10;

/// The check for the log runs once in this many retention sweep intervals, and takes `CHECK_STEPS` per `CHECK_PAUSE`.
const SWEEPS_PER_CHECK: u32 = 5;
const CHECK_STEPS: usize = 8;
const CHECK_PAUSE: Duration = Duration::from_millis(160);

/// Minimum time between two rounds of warnings in the log.
const LOG_INTERVAL: Duration = Duration::from_secs(3600);

/// Decides which queues get a warning.
#[derive(Clone, Copy)]
pub(crate) struct ConsumedWarning {
    threshold: u64,
}

impl ConsumedWarning {
    pub(crate) fn new(settings: &Config) -> ConsumedWarning {
        ConsumedWarning { threshold: settings.number("log.consumed_warning_bytes") }
    }

    /// The consumed bytes of a queue, if they will never expire and call for a warning.
    pub(crate) fn bytes(self, queue: &QueueRow) -> Option<u64> {
        let consumed = queue.consumed_bytes;
        (self.threshold > 0 && consumed >= self.threshold && !is_limited(&queue.options)).then_some(consumed)
    }

    /// The warning for a queue, with the remedy.
    pub(crate) fn text(self, queue: &QueueRow) -> Option<String> {
        Some(self.problem(queue)?.message())
    }

    pub(crate) fn problem(self, queue: &QueueRow) -> Option<Problem> {
        let bytes = self.bytes(queue)?;
        let mib = bytes as f64 / f64::from(1 << 20);
        let side_effect = match queue.options.retention_seconds {
            0 => String::new(),
            seconds => format!(
                "; that also activates its retentionSeconds of {seconds}, which expires unread messages"
            ),
        };
        let cause = format!(
            "queue {:?} has no retention and keeps {mib:.1} MiB of messages that every consumer group has consumed",
            queue.name
        );
        let remedy =
            format!("to free them, set completedRetentionSeconds and retentionEnabled=true{side_effect}");
        Some(Code::NoRetention.because(cause).remedy(remedy).count(bytes))
    }

    /// The warnings for the queues with the most such data.
    pub(crate) fn largest(self, survey: &Survey) -> Vec<String> {
        let mut queues: Vec<_> =
            survey.queues.iter().filter_map(|queue| Some((self.bytes(queue)?, queue))).collect();
        queues.sort_by_key(|(bytes, _)| Reverse(*bytes));
        queues.iter().take(WARNINGS_MAX).filter_map(|(_, queue)| self.text(queue)).collect()
    }

    /// Logs the warnings from time to time, until the future is dropped.
    pub(crate) async fn log(self, service: &Service) {
        if self.threshold == 0 {
            return;
        }
        let sweep = Duration::from_millis(service.config.log.retention_sweep_ms.into());
        loop {
            sleep((sweep * SWEEPS_PER_CHECK).max(Duration::from_secs(1))).await;
            let warnings =
                paced_survey(service).await.map(|survey| self.largest(&survey)).unwrap_or_default();
            for warning in &warnings {
                tracing::warn!("{warning}");
            }
            if !warnings.is_empty() {
                sleep(LOG_INTERVAL).await;
            }
        }
    }
}

/// `None` while the node does not serve, such as during recovery or on a follower.
async fn paced_survey(service: &Service) -> Option<Survey> {
    let (handle, mut slice) = (service.handle().ok()?, SurveySlice::new(SurveyQuery::default()));
    loop {
        match handle.run(slice.steps(CHECK_STEPS)).await.ok()? {
            Break(survey) => return Some(survey),
            Continue(rest) => slice = rest,
        }
        sleep(CHECK_PAUSE).await;
    }
}
