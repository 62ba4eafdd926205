//! A survey that returns to its caller between slices, so that the caller sets its pace.

use std::ops::ControlFlow;

use super::survey::{Survey, SurveyQuery, SurveyWork, survey};
use crate::broker::evidence::EvidenceKeeper;
use crate::broker::protocol::step::{Block, Interrupt};
use crate::broker::reclaim::retention::Retention;
use crate::broker::staging::{Staging, task::Task};
use crate::broker::state::journal::Journal;
use crate::types::WallTime;

/// This many index lookups count as one step.
const LOOKUPS_PER_STEP: usize = 64;

/// Continues a survey for some steps. In the finished survey, `now` is the time of the first step.
pub(crate) struct SurveySlice {
    work: Box<SurveyWork>,
    began: Option<WallTime>,
    /// In index lookups.
    budget: usize,
}

impl SurveySlice {
    pub(crate) fn new(query: SurveyQuery) -> SurveySlice {
        SurveySlice { work: Box::new(SurveyWork::new(query)), began: None, budget: 0 }
    }

    pub(crate) fn steps(self, steps: usize) -> SurveySlice {
        SurveySlice { budget: steps * LOOKUPS_PER_STEP, ..self }
    }
}

impl Task for SurveySlice {
    type Output = ControlFlow<Survey, SurveySlice>;
    type Uses<'a> = (&'a mut EvidenceKeeper, &'a mut Retention);
    const READ_ONLY: bool = true;

    fn step(
        &mut self,
        cx: &mut Staging<'_, impl Journal>,
        (keeper, retention): Self::Uses<'_>,
    ) -> Result<Self::Output, Interrupt> {
        let began = *self.began.get_or_insert(cx.moment());
        let block = match survey(cx, keeper, retention, &mut self.work) {
            Err(Interrupt::Blocked(block)) => block,
            finished => return Ok(ControlFlow::Break(Survey { now: began, ..*finished? })),
        };
        let cost = if matches!(block, Block::Yield) { LOOKUPS_PER_STEP } else { 1 };
        self.budget = self.budget.saturating_sub(cost);
        if self.budget > 0 {
            return Err(block.into());
        }
        Ok(ControlFlow::Continue(std::mem::replace(self, SurveySlice::new(SurveyQuery::default()))))
    }
}
