//! The last phase of a replay: it creates the source's pending timers in the target, unless an earlier run has.

use super::Pusher;
use crate::copied_timers::CopiedTimers;
use crate::destination::{Item, Rejection};
use crate::failure::Failure;
use crate::import_line::Line;
use crate::output::warn;
use crate::pending_timers::{Delay, Met};

/// The daemon's limit.
const TIMERS_PER_REQUEST: usize = 256;

impl Pusher<'_> {
    /// Creates timers, and returns whether the destination takes them. They have no place, so a resumed replay sends them all again.
    ///
    /// They are not marked as in doubt: the source shows that they have neither fired nor been cancelled.
    pub(super) fn add_timers(
        &mut self,
        timers: impl Iterator<Item = Result<(String, Delay), Failure>>,
    ) -> Result<bool, Failure> {
        let mut timers = timers.peekable();
        if timers.peek().is_none() {
            return Ok(true);
        }
        let Some((client, mut copied)) = self.destination.client().cloned().zip(self.copied_timers.take())
        else {
            warn(&format!(
                "pending timers and delayed messages are not copied ({}); start a daemon on the target, and repeat this with --to",
                timers.count()
            ));
            return Ok(false);
        };
        copied.begin();
        let mut has_receipt = false;
        let (mut batch, mut bytes, mut shard) = (Vec::new(), 0, 0);
        let (new_messages, is_repeated) = (self.stored - self.duplicates, self.duplicates > 0);
        for timer in timers {
            let item = timer.and_then(|(line, delay)| {
                let line = Line::parse(&line)?;
                let item = self.item(&line, false, delay.place(&line.transaction_id))?;
                Ok(Item { delay: Some(delay), repeat_id: None, ..item })
            });
            let mut item = match item {
                Ok(item) => item,
                Err(failure) => {
                    self.reject_timer(&format!("a timer is not copied: {failure}"));
                    continue;
                }
            };
            let owner = self.destination.route(&mut item);
            let was_copied = item.delay.as_ref().is_some_and(|delay| copied.note(&item.partition, delay));
            has_receipt |= was_copied;
            if item.delay.as_ref().is_some_and(Delay::is_due)
                && (is_repeated || !self.has_twin(&item))
                && self.precheck.has_fired(&item)?
            {
                (self.stored, self.duplicates) = (self.stored + 1, self.duplicates + 1);
                if self.has_twin(&item) {
                    // That message can be the copy of its twin, or show that it has fired.
                    self.conflicts.note_timer(&item, Met::EARLIER);
                }
                continue;
            }
            if let Some(delay) = item.delay.as_ref().filter(|_| was_copied) {
                (self.stored, self.duplicates) = (self.stored + 1, self.duplicates + 1);
                match delay.compare_pending(&client.shard(owner), &item)? {
                    Some(met) => self.conflicts.note_timer(&item, met),
                    // It has fired since the check above.
                    None if delay.is_due() && !self.has_twin(&item) && self.precheck.has_fired(&item)? => {}
                    None => self.conflicts.note_ended_timer(&item, copied.reset_command()),
                }
                continue;
            }
            if let Some(delay) = &item.delay
                && let Some(met) = delay.compare_replaced(&client.shard(owner), &item)?
            {
                (self.stored, self.duplicates) = (self.stored + 1, self.duplicates + 1);
                self.conflicts.note_timer(&item, met);
                continue;
            }
            if owner != shard
                || batch.len() == TIMERS_PER_REQUEST
                || bytes + item.bytes() > self.request_bytes / 4
            {
                self.send_timers(shard, &std::mem::take(&mut batch), &mut copied)?;
                (bytes, shard) = (0, owner);
            }
            bytes += item.bytes();
            batch.push(item);
        }
        self.send_timers(shard, &batch, &mut copied)?;
        if self.conflicts.lacks_no_timer() {
            copied.finish();
        }
        let added = self.stored - self.duplicates - new_messages;
        if added > 0 && self.duplicates > 0 && !has_receipt {
            warn(&format!(
                "{added} timer(s) were added to an earlier copy; if any of them had been cancelled in the target, it is pending \
                 again, so cancel it again"
            ));
        }
        Ok(true)
    }

    /// Whether the source has a message with the id of this timer. Its copy does not show that the timer has fired.
    fn has_twin(&self, timer: &Item) -> bool {
        self.timer_ids.get(&timer.transaction_id) == Some(&true)
    }

    fn reject_timer(&mut self, what: &str) {
        (self.stored, self.duplicates) = (self.stored + 1, self.duplicates + 1);
        self.conflicts.note_rejected_timer(what);
    }

    fn send_timers(&mut self, shard: u8, timers: &[Item], copied: &mut CopiedTimers) -> Result<(), Failure> {
        if timers.is_empty() {
            return Ok(());
        }
        let verdicts = match (self.destination.store(shard, timers, || Ok(false)), timers) {
            (Ok(verdicts), _) => verdicts,
            (Err(Rejection::Temporary(cause)), _) => {
                let name = &self.name;
                return Err(Failure::Plain(format!(
                    "the messages are stored, but not all timers: {name}: {cause}"
                )));
            }
            (Err(rejection), [timer]) => {
                self.reject_timer(&format!("the timer {} is not copied: {}", timer.place, rejection.cause()));
                return Ok(());
            }
            // One timer fails its whole request.
            (Err(_), _) => {
                return timers
                    .chunks(timers.len().div_ceil(2))
                    .try_for_each(|half| self.send_timers(shard, half, copied));
            }
        };
        self.stored += timers.len() as u64;
        verdicts.iter().for_each(|verdict| copied.note_created(verdict));
        let client = self.destination.client().map(|client| client.shard(shard));
        for (item, verdict) in timers.iter().zip(&verdicts) {
            if let Some((client, delay)) = client.as_ref().zip(item.delay.as_ref())
                && let Some(met) = delay.compare_duplicate(client, item, verdict)
            {
                self.duplicates += 1;
                let is_earlier = matches!(met, Met::Fired) && self.has_twin(item);
                self.conflicts.note_timer(item, if is_earlier { Met::EARLIER } else { met });
            }
        }
        Ok(())
    }
}
