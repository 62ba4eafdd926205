//! The background work of policies: it finishes interrupted changes, measures usage and publishes it.

use std::sync::{Arc, Weak};

use comb_storage::format::attribute::{OwnOptions, PolicyDefinition};
use comb_storage::meters::PolicyReport;
use comb_storage::types::LogTime;

use super::enforce;
use crate::evidence::EvidenceKeeper;
use crate::protocol::step::{Interrupt, NoRoom, Wait};
use crate::query::survey::{SurveyQuery, TakeSurvey};
use crate::reclaim::retention::Retention;
use crate::staging::feature::Feature;
use crate::staging::task::Task;
use crate::staging::{Staging, View};

/// The pause before a queue is measured again, for each step that its measurement took.
const REST_PER_STEP_US: u64 = 10_000;

pub struct PolicyUpkeep {
    /// `None` without policies.
    due: Option<LogTime>,
    measuring: Weak<()>,
    /// The meters refer to it weakly, so a node that stops leading reports nothing.
    published: Arc<Vec<PolicyReport>>,
}

impl PolicyUpkeep {
    pub(super) fn wake(&mut self, now: LogTime) {
        self.due = Some(now);
    }

    pub(super) fn publish(&mut self, cx: &Staging<'_>) {
        let reports = Arc::new(cx.policies.reports(cx.state, cx.now));
        cx.meters.all.policies.policies.publish(&reports);
        self.published = reports;
    }
}

impl Feature for PolicyUpkeep {
    type Uses<'a> = ();

    fn open(cx: View<'_>) -> PolicyUpkeep {
        let attributes = cx.state.attributes();
        let due =
            (attributes.count::<PolicyDefinition>() + attributes.count::<OwnOptions>() > 0).then_some(cx.now);
        PolicyUpkeep { due, measuring: Weak::new(), published: Arc::default() }
    }

    fn due(&self, _: View<'_>) -> Option<LogTime> {
        self.due
    }

    fn maintain(&mut self, cx: &mut Staging<'_>, (): ()) -> Result<(), NoRoom> {
        if self.due.is_none_or(|due| cx.now < due) {
            return Ok(());
        }
        let is_idle = self.measuring.strong_count() == 0;
        if enforce(cx)? && !cx.policies.scan_rows(cx.state) {
            if is_idle {
                cx.policies.schedule_stale(cx.now);
            }
            self.publish(cx);
            self.due = (!cx.policies.is_empty()).then(|| cx.now.plus_seconds(1));
        }
        if is_idle && cx.policies.needs_measurement() {
            let alive = Arc::new(());
            self.measuring = Arc::downgrade(&alive);
            cx.spawn(MeasurePolicies { _alive: alive, survey: None, steps: 0 });
        }
        Ok(())
    }
}

/// Measures the stored bytes of the scheduled queues.
struct MeasurePolicies {
    _alive: Arc<()>,
    survey: Option<TakeSurvey>,
    steps: u64,
}

impl Task for MeasurePolicies {
    type Output = ();
    type Uses<'a> = (&'a mut EvidenceKeeper, &'a mut Retention);

    fn step(&mut self, cx: &mut Staging<'_>, uses: Self::Uses<'_>) -> Result<(), Interrupt> {
        self.steps += 1;
        if self.survey.is_none() {
            let Some(id) = cx.policies.begin_measurement() else { return Ok(()) };
            let name = cx.state.queues().get(&id).map(|queue| queue.name.to_string());
            self.survey =
                name.map(|name| TakeSurvey::new(SurveyQuery { queue: Some(name), ..SurveyQuery::default() }));
        }
        if let Some(survey) = &mut self.survey {
            let bytes = survey.step(cx, uses)?.queues.iter().map(|queue| queue.bytes).sum();
            cx.policies.finish_measurement(bytes, cx.now, std::mem::take(&mut self.steps) * REST_PER_STEP_US);
            self.survey = None;
        }
        Err(Wait::Yield.into())
    }
}
