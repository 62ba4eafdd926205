//! The rules for one partition and one consumer group, judged only by what clients send and receive.
//!
//! A request without a response may take effect at any later time, or never.

use std::collections::BTreeMap;

use comb_storage::types::LeaseId;

use crate::failure::{Failure, Invariant, check};

/// The period in which a client certainly holds a lease.
#[derive(Debug)]
struct Held {
    from: u64,
    until: u64,
    /// When the client was told that it has ended.
    ended: Option<u64>,
    is_acked: bool,
}

#[derive(Debug, Default)]
pub(super) struct Partition {
    /// Message numbers by offset, and the reverse.
    numbers: BTreeMap<u64, u64>,
    offsets: BTreeMap<u64, u64>,
    leases: BTreeMap<LeaseId, Held>,
    /// The offset after the highest one whose ack was sent.
    ack_sent: u64,
    /// Confirmed acks: when, and the offset after the message.
    acked: Vec<(u64, u64)>,
}

impl Partition {
    /// A response says that a message has this offset.
    pub(super) fn stored(&mut self, offset: u64, number: u64) -> Result<(), Failure> {
        let known = *self.numbers.entry(offset).or_insert(number);
        check(known == number, Invariant::Identity, || {
            format!("offset {offset} has messages {known} and {number}")
        })?;
        let known = *self.offsets.entry(number).or_insert(offset);
        check(known == offset, Invariant::Dedup, || {
            format!("message {number} has offsets {known} and {offset}")
        })
    }

    /// The number of messages that responses have shown to exist.
    pub(super) fn known(&self) -> u64 {
        self.numbers.last_key_value().map_or(0, |(offset, _)| offset + 1)
    }

    /// A pop that was sent at `sent` returns messages from `first` on.
    pub(super) fn delivered(&mut self, first: u64, sent: u64) -> Result<(), Failure> {
        let acked =
            self.acked.iter().filter(|(time, _)| *time <= sent).map(|(_, next)| *next).max().unwrap_or(0);
        check((acked..=self.ack_sent).contains(&first), Invariant::CursorOrder, || {
            format!(
                "delivery from {first}; acks were confirmed up to {acked} and sent up to {}",
                self.ack_sent
            )
        })
    }

    /// A response at `now` grants or extends a lease until at least `until`.
    pub(super) fn leased(&mut self, lease: LeaseId, sent: u64, now: u64, until: u64) -> Result<(), Failure> {
        let held =
            self.leases.entry(lease).or_insert(Held { from: now, until, ended: None, is_acked: false });
        check(held.ended.is_none_or(|ended| ended > sent), Invariant::Lease, || {
            format!("lease {lease} was revived")
        })?;
        if !held.is_acked {
            held.until = held.until.max(until);
        }
        let (from, until) = (held.from, held.until);
        let overlaps =
            |(id, other): &(&LeaseId, &Held)| **id != lease && from.max(other.from) < until.min(other.until);
        let other = self.leases.iter().find(overlaps);
        check(other.is_none(), Invariant::Lease, || {
            format!("lease {lease} from {from} to {until} overlaps {other:?}")
        })
    }

    /// A response at `now` says that a lease has ended.
    pub(super) fn lease_ended(&mut self, lease: LeaseId, now: u64) -> Result<(), Failure> {
        let Some(held) = self.leases.get_mut(&lease) else { return Ok(()) };
        held.ended.get_or_insert(now);
        check(held.until <= now, Invariant::Lease, || {
            format!("lease {lease} ended at {now}, before {}", held.until)
        })
    }

    /// An ack is sent, which may end the lease from now on.
    pub(super) fn acking(&mut self, lease: LeaseId, offset: u64, now: u64) {
        self.ack_sent = self.ack_sent.max(offset + 1);
        if let Some(held) = self.leases.get_mut(&lease) {
            (held.until, held.is_acked) = (held.until.min(now), true);
        }
    }

    pub(super) fn acked(&mut self, offset: u64, now: u64) {
        self.acked.push((now, offset + 1));
    }

    /// A new group has read this many messages, all that there are.
    pub(super) fn check_complete(&self, read: u64) -> Result<(), Failure> {
        let lost = self.numbers.range(read..).next();
        check(lost.is_none(), Invariant::AcknowledgedPush, || {
            format!("{read} messages are left, without {lost:?}")
        })
    }
}
