//! Keeps a queue's own options apart from those that policies force (ADR 87).
//!
//! A queue stores its effective options, which are the forced ones laid over the own ones. While a policy
//! forces any option of a queue, an attribute holds the own ones. The effective options can therefore be computed
//! again at any time, whatever policies applied in between.
//!
//! Stored data can hold a forced value without that attribute. The own value is then unknown. It follows the forced
//! one and stays when the policy ends, because any guess could expire messages that the policy kept.

use comb_storage::format::attribute::{OwnOptions, Owner};
use comb_storage::types::{QueueId, QueueOptions};

use super::policy::stage_options;
use crate::staging::Staging;
use crate::staging::policies::Forcing;
use crate::state::Queue;

pub(crate) fn own_options(cx: &Staging<'_>, queue: &Queue) -> OwnOptions {
    cx.state.attributes().get(Owner::Queue(queue.id)).cloned().unwrap_or_else(|| {
        let (stored, forcing) = (queue.options.clone(), cx.policies.forcing(&queue.name));
        let forced = forcing.over(stored.clone());
        OwnOptions::new(stored.clone(), |field| {
            forcing.contains(field.name) && !(field.differs)(&stored, &forced)
        })
    })
}

/// Turns retention on without activating age limits that were switched off.
pub(crate) fn enable_retention(options: &mut QueueOptions) {
    if !std::mem::replace(&mut options.retention_enabled, true) {
        (options.retention_seconds, options.completed_retention_seconds) = (0, 0);
    }
}

/// The options of a queue under some policies.
#[derive(Debug)]
pub(crate) struct Resolved {
    pub(crate) effective: QueueOptions,
    pub(crate) own: OwnOptions,
    /// Whether `own` is stored as an attribute.
    is_separate: bool,
}

impl Resolved {
    pub(crate) fn new(forcing: &Forcing<'_>, OwnOptions(own): &OwnOptions) -> Resolved {
        let (effective, mut values) = (forcing.over(own.values.clone()), own.values.clone());
        if forcing.is_empty() {
            let own = OwnOptions::new(effective.clone(), |_| false);
            return Resolved { effective, own, is_separate: false };
        }
        if own.contains("retentionEnabled") && effective.retention_enabled {
            enable_retention(&mut values);
        }
        own.fields().for_each(|field| (field.copy)(&effective, &mut values));
        // The end of a policy never turns encryption off.
        values.encryption_enabled = effective.encryption_enabled;
        let own = OwnOptions::new(values, |field| forcing.contains(field.name) && own.contains(field.name));
        Resolved { effective, own, is_separate: true }
    }

    /// Whether the queue has this attribute already.
    pub(crate) fn has_own_stored(&self, cx: &Staging<'_>, queue: QueueId) -> bool {
        cx.state.attributes().get(Owner::Queue(queue)) == self.is_separate.then_some(&self.own)
    }

    /// Stages whatever changes besides the queue record, which the caller has staged.
    pub(crate) fn stage(&self, cx: &mut Staging<'_>, queue: QueueId) {
        stage_options(cx, queue, &self.effective);
        match self.is_separate {
            _ if self.has_own_stored(cx, queue) => {}
            true => cx.set_attribute(Owner::Queue(queue), self.own.clone()),
            false => cx.remove_attribute::<OwnOptions>(Owner::Queue(queue)),
        }
        cx.apply_encryption_option(queue);
    }
}
