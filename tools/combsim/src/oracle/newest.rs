//! Groups that get the newest message of a partition only: a claim shows one message, and not where the cursor is.

use comb_broker::protocol::AckVerdict;

use super::claims::Claimed;
use super::expiry::Limits;
use super::model::{Fate, Hold, Lane};
use super::{Named, Oracle, SentAck, Word};
use crate::failure::{Failure, Invariant, check};
use crate::profile::NEWEST;

impl Oracle {
    /// A claim of such a group was answered.
    ///
    /// # Errors
    /// It is not the newest message, or one that the group is done with.
    pub fn claimed_newest(&mut self, claim: &Claimed) -> Result<(), Failure> {
        let Claimed { command, lane, group, lease, first, last, sent, seconds, .. } = *claim;
        self.begun(claim)?;
        let name = self.model.name(lane);
        check(first == last && lease.is_some(), Invariant::Conflation, || {
            format!("pop {command} got {first}..={last} of {name} under {lease:?}")
        })?;
        let queue = self.model.queues.get(self.model.facts(lane).queue);
        let options = queue.filter(|queue| queue.configuring == 0).and_then(|queue| queue.options);
        if options.is_some_and(|options| options.delay_seconds == 0) {
            let newer = self.model.facts(lane).places.range(last + 1..);
            let stored = newer.map(|(offset, number)| (offset, self.model.item(*number)));
            let missed =
                stored.filter(|(_, item)| item.fate == Fate::Stored).map(|(offset, _)| *offset).next();
            check(missed.is_none(), Invariant::Conflation, || {
                format!("pop {command} got {last} of {name}, and the one at {missed:?} was stored before")
            })?;
        }
        let life = self.model.life;
        let cursor = self.model.cursor(lane, group);
        check(last >= cursor.low, Invariant::CursorOrder, || {
            format!(
                "pop {command} got {last} of {name}, and everything below {} was acknowledged",
                cursor.low
            )
        })?;
        // It is not behind this message, whatever earlier processes did.
        for pending in cursor.pending.iter_mut().filter(|pending| pending.life != life) {
            pending.top = Some(pending.top.map_or(last, |top| top.min(last)));
        }
        cursor.high = Some(cursor.high.map_or(last, |high| high.min(last)));
        cursor.hold = lease.map(|lease| Hold {
            lease,
            last,
            until: sent + u64::from(seconds) * 1_000_000,
            doubts: cursor.pending.iter().filter(|one| one.life == life).map(|one| one.command).collect(),
        });
        Ok(())
    }

    /// An acknowledgement of a message at `offset` was answered, alone. `low` and `limit`: where the cursor was at least
    /// and at most.
    ///
    /// # Errors
    /// It retired more or less than was there.
    pub(super) fn conflated(
        &self,
        ack: &SentAck,
        word: Word,
        offset: u64,
        verdict: &AckVerdict,
        (low, limit): (u64, Option<u64>),
    ) -> Result<(), Failure> {
        let about = || {
            format!(
                "an ack of {offset} of {} under {:?} was answered {verdict:?}, and the cursor was at {low} to {limit:?}",
                self.model.name(ack.lane),
                ack.lease
            )
        };
        let completes = verdict.refusal.is_none() && word == Word::Completed && !verdict.noop;
        let Some(older) = verdict.conflated else {
            // Under its lease the only message completes everything.
            let is_silent = completes && ack.group == NEWEST && matches!(ack.lease, Named::Known(_));
            return check(!is_silent, Invariant::Conflation, about);
        };
        let from = offset.checked_sub(older);
        let is_right = from.is_some_and(|from| from >= low && limit.is_none_or(|limit| from <= limit));
        // What expired in front of the cursor is not passed by it.
        let expires = self.limits_of(ack.lane) != Limits::default();
        check(ack.group == NEWEST && completes && (is_right || expires), Invariant::Conflation, about)
    }

    /// A live lease over a newer message outlives acknowledgements of older ones that do not name it.
    ///
    /// # Errors
    /// It did not.
    pub(super) fn kept(
        &self,
        lane: Lane,
        offset: u64,
        verdict: &AckVerdict,
        hold: Option<&Hold>,
    ) -> Result<(), Failure> {
        let lost = hold.filter(|hold| {
            offset < hold.last && verdict.refusal.is_none() && !verdict.noop && verdict.lease_released
        });
        check(lost.is_none(), Invariant::Conflation, || {
            format!("an old ack of {offset} of {} ended the lease {lost:?}", self.model.name(lane))
        })
    }
}
