//! Lists the own options of all queues, which are those that they would have without any policy.

use comb_storage::types::{QueueId, QueueOptions};

use super::queues::shown;
use crate::protocol::step::{Interrupt, Wait};
use crate::query::survey::queues_with;
use crate::rules::create::defaults_over;
use crate::rules::own_options::{Resolved, own_options};
use crate::staging::Staging;
use crate::staging::task::Task;

const QUEUES_PER_STEP: usize = 512;

/// The result of [`ListOwnOptions`].
#[derive(Debug)]
pub struct OwnOptionsList {
    /// What a reset of every option would give.
    pub defaults: QueueOptions,
    /// Each queue with its own options, and the names of the options that a policy forces.
    pub queues: Vec<(QueueId, QueueOptions, Vec<&'static str>)>,
}

#[derive(Debug, Default)]
pub struct ListOwnOptions {
    rest: Option<std::vec::IntoIter<QueueId>>,
    queues: Vec<(QueueId, QueueOptions, Vec<&'static str>)>,
}

impl Task for ListOwnOptions {
    type Output = OwnOptionsList;
    type Uses<'a> = ();
    const READ_ONLY: bool = true;

    fn step(&mut self, cx: &mut Staging<'_>, (): ()) -> Result<OwnOptionsList, Interrupt> {
        let rest = self.rest.get_or_insert_with(|| queues_with(cx, None, None, None).into_iter());
        let defaults = defaults_over(cx, &QueueOptions::configured());
        self.queues.reserve(rest.len());
        for queue in rest.by_ref().take(QUEUES_PER_STEP).filter_map(|id| cx.state.queues().get(&id)) {
            let forcing = cx.policies.forcing(&queue.name);
            let own = shown(&Resolved::new(&forcing, &own_options(cx, queue)).own.0, &defaults);
            self.queues.push((queue.id, own, forcing.fields().map(|(field, _)| field.name).collect()));
        }
        if rest.len() > 0 {
            return Err(Wait::Yield.into());
        }
        Ok(OwnOptionsList { defaults, queues: std::mem::take(&mut self.queues) })
    }
}
