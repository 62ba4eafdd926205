//! The provider and the shop's database, which no restore rolls back, and the rules that they must keep.

use std::collections::BTreeMap;

use crate::failure::{Failure, Invariant, check};

/// An effect of the shop. Each happens at most once per order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Effect {
    /// Its `confirmed` step marks the order paid and pushes the next two. Its failure step cancels the order.
    Charge,
    Payout,
    /// Its message is delayed.
    Reminder,
    /// A second group on the queue of the charges.
    Receipt,
}

impl Effect {
    pub(super) const ALL: [Effect; 4] = [Effect::Charge, Effect::Payout, Effect::Reminder, Effect::Receipt];

    /// Its queue and consumer group.
    pub(super) fn names(self) -> (&'static str, &'static str) {
        match self {
            Effect::Charge => ("orders", "billing"),
            Effect::Payout => ("payouts", "bank"),
            Effect::Reminder => ("reminders", "mail"),
            Effect::Receipt => ("orders", "receipts"),
        }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Status {
    #[default]
    Open,
    Paid,
    Cancelled,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Order {
    pub(super) status: Status,
    pub(super) was_reopened: bool,
    /// The operation ids that workers have seen.
    pub(super) operations: BTreeMap<Effect, String>,
    /// The effects that have happened.
    results: BTreeMap<Effect, ProviderResult>,
}

#[derive(Clone, Debug)]
struct ProviderResult {
    key: String,
    /// When lookups begin to find it, in microseconds.
    visible_at: u64,
}

impl Order {
    pub(super) fn has(&self, effect: Effect) -> bool {
        self.results.contains_key(&effect)
    }

    /// Whether the effect has happened, and lookups do not find it yet.
    pub(super) fn is_lagging(&self, effect: Effect, now: u64) -> bool {
        self.results.get(&effect).is_some_and(|result| now < result.visible_at)
    }

    /// The id of the result that a lookup of `key` finds.
    pub(super) fn look_up(&self, key: &str, now: u64) -> Option<String> {
        let is_found = self.results.values().any(|result| result.key == key && result.visible_at <= now);
        is_found.then(|| format!("result-{key}"))
    }

    /// Whether the order still needs this effect, or a step of it.
    pub(super) fn needs(&self, effect: Effect) -> bool {
        match (self.status, effect) {
            (Status::Cancelled, _) | (Status::Open, Effect::Payout | Effect::Reminder) => false,
            (Status::Open, Effect::Charge) => true,
            _ => !self.has(effect),
        }
    }

    /// The provider performs an effect, without deduplication. Returns the result id.
    pub(super) fn perform(&mut self, effect: Effect, key: &str, visible_at: u64) -> Result<String, Failure> {
        let is_cancelled = effect == Effect::Charge && self.status == Status::Cancelled;
        check(!is_cancelled, Invariant::Evidence, || format!("a cancelled order is charged ({key})"))?;
        let earlier = self.results.insert(effect, ProviderResult { key: key.to_owned(), visible_at });
        check(earlier.is_none(), Invariant::Evidence, || {
            format!("a key has two effects: {effect:?} ({key})")
        })?;
        Ok(format!("result-{key}"))
    }

    pub(super) fn mark_paid(&mut self) -> Result<(), Failure> {
        check(self.has(Effect::Charge), Invariant::Evidence, || {
            format!("an order is paid without a charge: {self:?}")
        })?;
        self.status = Status::Paid;
        Ok(())
    }

    pub(super) fn cancel(&mut self) -> Result<(), Failure> {
        check(!self.has(Effect::Charge), Invariant::Evidence, || {
            format!("a paid order is cancelled: {self:?}")
        })?;
        self.status = Status::Cancelled;
        Ok(())
    }
}
