//! Runs a task only while an object has the digest that the caller expects.
//!
//! Other requests can run between the steps of a task, so the digest is compared before each step, up to the one in which
//! the task stages its first record. From then on the task changes the object itself, and must be allowed to finish.

use std::sync::Arc;

use super::Object;
use crate::protocol::BrokerError;
use crate::protocol::step::Interrupt;
use crate::staging::Staging;
use crate::staging::feature::Slots;
use crate::staging::task::{AnyTask, ErasedCall, Prepared, Progress, Wakeup};

/// The digest that an object must have.
#[derive(Debug)]
pub struct Precondition {
    pub object: Object,
    pub digest: u64,
}

impl Precondition {
    /// Makes a task fail with `BrokerError::Changed`, and change nothing, unless this holds.
    pub fn guard(self: Arc<Self>, prepared: Prepared) -> Prepared {
        Prepared { task: Box::new(Guarded { task: prepared.task, unmet: Some(self) }), ..prepared }
    }
}

struct Guarded {
    task: AnyTask,
    /// `None` once the task has staged a record.
    unmet: Option<Arc<Precondition>>,
}

impl ErasedCall for Guarded {
    fn step(&mut self, cx: &mut Staging<'_>, slots: &mut Slots<'_>) -> Progress {
        if let Some(Precondition { object, digest }) = self.unmet.as_deref() {
            match object.digest(cx) {
                Ok(current) if current == *digest => {}
                Ok(_) => return self.task.fail(BrokerError::Changed(object.noun())),
                Err(Interrupt::Failed(error)) => return self.task.fail(error),
                Err(Interrupt::Blocked(wait)) => return Progress::Blocked(wait),
                Err(Interrupt::Parked) => unreachable!("a digest waits for no feature"),
            }
        }
        let progress = self.task.step(cx, slots);
        self.unmet.take_if(|_| cx.has_staged);
        progress
    }

    fn wake(&mut self, wakeup: Wakeup) -> Progress {
        self.task.wake(wakeup)
    }

    fn fail(&mut self, error: BrokerError) -> Progress {
        self.task.fail(error)
    }

    fn name(&self) -> &'static str {
        self.task.name()
    }

    fn is_read_only(&self) -> bool {
        self.task.is_read_only()
    }

    fn is_quick(&self) -> bool {
        self.task.is_quick()
    }

    fn push_cost(&self) -> u64 {
        self.task.push_cost()
    }

    fn is_background(&self) -> bool {
        self.task.is_background()
    }

    fn shed(&mut self, keeps_light: bool) {
        self.task.shed(keeps_light);
    }

    fn complete(self: Box<Self>) {
        self.task.complete();
    }

    fn into_parts(
        self: Box<Self>,
    ) -> (Box<dyn std::any::Any + Send>, Option<crate::staging::task::Responder>) {
        self.task.into_parts()
    }
}
