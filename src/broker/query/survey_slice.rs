//! A survey that returns to its caller between slices, so that the caller sets its pace.

use std::ops::ControlFlow;

use comb_storage::types::WallTime;

use super::survey::{Survey, SurveyQuery, TakeSurvey};
use crate::evidence::EvidenceKeeper;
use crate::protocol::step::{Interrupt, Wait};
use crate::reclaim::retention::Retention;
use crate::staging::Staging;
use crate::staging::task::Task;

/// This many index lookups count as one step.
const LOOKUPS_PER_STEP: usize = 64;

/// Continues a survey for some steps. In the finished survey, `now` is the time of the first step.
pub struct SurveySlice {
    work: TakeSurvey,
    began: Option<WallTime>,
    /// In index lookups.
    budget: usize,
}

impl SurveySlice {
    pub fn new(query: SurveyQuery) -> SurveySlice {
        SurveySlice { work: TakeSurvey::new(query), began: None, budget: 0 }
    }

    pub fn steps(self, steps: usize) -> SurveySlice {
        SurveySlice { budget: steps * LOOKUPS_PER_STEP, ..self }
    }
}

impl Task for SurveySlice {
    type Output = ControlFlow<Survey, SurveySlice>;
    type Uses<'a> = (&'a mut EvidenceKeeper, &'a mut Retention);
    const READ_ONLY: bool = true;

    fn step(&mut self, cx: &mut Staging<'_>, uses: Self::Uses<'_>) -> Result<Self::Output, Interrupt> {
        let began = *self.began.get_or_insert(cx.view().corrected(cx.moment()));
        let block = match self.work.step(cx, uses) {
            Err(Interrupt::Blocked(block)) => block,
            finished => {
                let mut finished = finished?;
                finished.now = began;
                return Ok(ControlFlow::Break(finished));
            }
        };
        let cost = if matches!(block, Wait::Yield | Wait::Tables(_)) { LOOKUPS_PER_STEP } else { 1 };
        self.budget = self.budget.saturating_sub(cost);
        if self.budget > 0 {
            return Err(block.into());
        }
        Ok(ControlFlow::Continue(std::mem::replace(self, SurveySlice::new(SurveyQuery::default()))))
    }
}
