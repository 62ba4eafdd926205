//! The rate limit of one consumer group (ADR 72).
//!
//! A sliding window enforces the limit, and a token bucket spreads deliveries evenly over it. Times are nanoseconds of
//! log time, and can be negative.

use std::collections::VecDeque;
use std::num::NonZeroU32;

use comb_storage::types::LogTime;

const MS: i128 = 1_000_000;

/// The period to which a rate refers: one second plus a margin, because responses take varying times to reach their
/// workers.
const SECOND: i128 = 1030 * MS;

/// Deliveries are counted in slots of this length, which bounds the window's memory.
const SLOT: i128 = 4 * MS;

/// After the window was full, only the tokens for this much time are kept. Keeping all of them would repeat a burst
/// every second.
const CATCH_UP: i128 = 50 * MS;

/// A `RateUsed` record covers this much time in advance, so that at most about ten are written per second.
const RESERVED: i128 = 100 * MS;

fn nanos(time: LogTime) -> i128 {
    i128::from(time.0) * 1000
}

fn log_time(nanos: i128) -> LogTime {
    LogTime(u64::try_from((nanos + 999) / 1000).unwrap_or(0))
}

#[derive(Debug, Default)]
pub(super) struct RateLimit {
    /// Maximum messages in the window.
    capacity: u32,
    /// The time in which one token accrues. Each delivered message takes one token.
    interval: i128,
    /// Tokens have accrued since this time.
    empty_at: i128,
    /// The end time of each slot in the sliding window, and the number of messages delivered in it.
    slots: VecDeque<(i128, u32)>,
    delivered: u32,
    /// The time at which the deliveries so far are paid for, at one `interval` per message.
    used_until: i128,
    recorded_until: i128,
}

impl RateLimit {
    /// Creates a limit of `millirate` messages per 1,000 seconds. `used` is the time in the group's `RateUsed` record,
    /// which keeps a restart from allowing an extra burst.
    pub(super) fn new(millirate: NonZeroU32, used: Option<LogTime>, now: LogTime) -> RateLimit {
        let mut limit = RateLimit::default();
        limit.set_rate(millirate, now);
        let latest = nanos(now) + limit.window() + RESERVED;
        limit.empty_at = used.map_or(-limit.window(), nanos).min(latest) - limit.interval;
        limit
    }

    /// Changes the rate. Earlier deliveries count against the new rate.
    pub(super) fn set_rate(&mut self, millirate: NonZeroU32, now: LogTime) {
        self.capacity = millirate.get().div_ceil(1000);
        self.interval = SECOND * 1000 / i128::from(millirate.get());
        let latest = nanos(now) + self.window();
        (self.empty_at, self.used_until) = (self.empty_at.min(latest), self.used_until.min(latest));
    }

    fn window(&self) -> i128 {
        self.interval * i128::from(self.capacity)
    }

    /// The number of messages that may be delivered now, or when to ask again.
    pub(super) fn available(&mut self, now: LogTime) -> Result<u32, LogTime> {
        let (now, window) = (nanos(now), self.window());
        while let Some(&(end, messages)) = self.slots.front() {
            if end + window > now {
                if self.delivered < self.capacity {
                    break;
                }
                self.empty_at = self.empty_at.max(end + window - self.interval - CATCH_UP);
                return Err(log_time(end + window));
            }
            self.delivered -= messages;
            self.slots.pop_front();
        }
        self.empty_at = self.empty_at.max(now - window);
        match u32::try_from((now - self.empty_at) / self.interval) {
            Ok(tokens @ 1..) => Ok(tokens.min(self.capacity - self.delivered)),
            _ => Err(log_time((self.empty_at + self.interval).max(now + SLOT))),
        }
    }

    /// Counts messages as delivered; `available` must have allowed them. Returns a time if it must be committed with
    /// them as the new `RateUsed` record.
    pub(super) fn spend(&mut self, messages: u32, now: LogTime) -> Option<LogTime> {
        let (now, cost) = (nanos(now), self.interval * i128::from(messages));
        match self.slots.back_mut() {
            Some((end, count)) if now <= *end => *count += messages,
            _ => self.slots.push_back((now + SLOT, messages)),
        }
        self.delivered += messages;
        self.empty_at += cost;
        self.used_until = self.used_until.max(now) + cost;
        (self.used_until > self.recorded_until).then(|| {
            self.recorded_until = self.used_until + RESERVED;
            log_time(self.recorded_until)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_second_exceeds_the_rate_and_most_of_it_is_used_across_restarts() {
        for (millirate, batch) in
            [(500, 1), (1000, 9), (2500, 1), (100_000, 1), (100_000, 200), (5_000_000, 7)]
        {
            let rate = NonZeroU32::new(millirate).expect("not zero");
            let (mut now, mut used, mut times) = (LogTime(1), None, Vec::new());
            // The first restart directly follows the initial burst.
            for restart in [2, 60_000_000, 120_000_000] {
                let mut limit = RateLimit::new(rate, used, now);
                while now.0 < restart {
                    match limit.available(now) {
                        Ok(free) => {
                            used = limit.spend(free.min(batch), now).or(used);
                            times.extend(std::iter::repeat_n(now.0, free.min(batch) as usize));
                        }
                        Err(retry) => now = LogTime((retry.0 + retry.0 % 1999).min(restart)),
                    }
                }
            }
            let later = times.iter().skip(millirate.div_ceil(1000) as usize);
            assert!(times.iter().zip(later).all(|(one, other)| other - one > 1_000_000), "{millirate}");
            let percent = times.len() * 100_000 / (120 * millirate as usize);
            assert!((90..=100).contains(&percent), "{percent} % of {millirate}");
        }
    }
}
