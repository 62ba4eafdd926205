//! Clocks, message ids and random numbers. The broker gets them only from here, so that tests and simulations can
//! control them.
//!
//! Invariants:
//! - *Boot time* is the time since the machine started, including suspension, and never decreases. Wall time may jump
//!   in either direction.
//! - Clones show the same time and continue the same sequence of ids.
//!
//! The engine derives log time from these clocks.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng, SeedableRng};
use rustix::time::{ClockId, clock_gettime};
use uuid::Builder;

use super::entropy;
use crate::types::MessageId;

/// The source of boot time and wall time: the machine's clocks, or a manual clock for tests.
#[derive(Clone, Debug)]
pub struct Clock(ClockSource);

#[derive(Clone, Debug)]
enum ClockSource {
    System,
    Manual(Arc<ManualTime>),
}

#[derive(Debug)]
struct ManualTime {
    boot_id: AtomicU64,
    boot_us: AtomicU64,
    wall_us: AtomicU64,
}

/// Controls the time of a `Clock` that was created with `Clock::manual`.
#[derive(Clone, Debug)]
pub struct ManualClock(Arc<ManualTime>);

impl Clock {
    /// The machine's clocks.
    #[must_use]
    pub fn system() -> Clock {
        Clock(ClockSource::System)
    }

    /// Creates a clock that advances only through the returned `ManualClock`. Both times are in microseconds.
    #[must_use]
    pub fn manual(boot_us: u64, wall_us: u64) -> (Clock, ManualClock) {
        let hands = Arc::new(ManualTime {
            boot_id: AtomicU64::new(boot_us.rotate_left(32) ^ wall_us | 1),
            boot_us: AtomicU64::new(boot_us),
            wall_us: AtomicU64::new(wall_us),
        });
        (Clock(ClockSource::Manual(Arc::clone(&hands))), ManualClock(hands))
    }

    /// Microseconds since the machine started, suspended time included. Never decreases.
    #[must_use]
    pub fn boot_us(&self) -> u64 {
        match &self.0 {
            ClockSource::System => read_us(ClockId::Boottime),
            ClockSource::Manual(hands) => hands.boot_us.load(Ordering::Acquire),
        }
    }

    /// Identifies the current boot of this machine, or is 0 if that is unknown. Values of `boot_us` are comparable only
    /// within one boot.
    pub fn boot_id(&self) -> u64 {
        match &self.0 {
            ClockSource::System => std::fs::read("/proc/sys/kernel/random/boot_id")
                .map_or(0, |id| xxhash_rust::xxh3::xxh3_64(&id)),
            ClockSource::Manual(hands) => hands.boot_id.load(Ordering::Acquire),
        }
    }

    /// Microseconds since the Unix epoch, or 0 for earlier times. The value may jump in either direction.
    #[must_use]
    pub fn wall_us(&self) -> u64 {
        match &self.0 {
            ClockSource::System => read_us(ClockId::Realtime),
            ClockSource::Manual(hands) => hands.wall_us.load(Ordering::Acquire),
        }
    }
}

impl Default for Clock {
    fn default() -> Clock {
        Clock::system()
    }
}

impl ManualClock {
    /// Advances boot time and wall time by the same amount.
    pub fn advance_us(&self, us: u64) {
        self.0.boot_us.fetch_add(us, Ordering::AcqRel);
        self.0.wall_us.fetch_add(us, Ordering::AcqRel);
    }

    /// Sets only the wall clock, as an operator or a time service would.
    pub fn set_wall_us(&self, us: u64) {
        self.0.wall_us.store(us, Ordering::Release);
    }

    /// Sets only the boot clock and changes the boot id, as a restart of the machine would.
    pub fn set_boot_us(&self, us: u64) {
        self.0.boot_id.fetch_add(2, Ordering::AcqRel);
        self.0.boot_us.store(us, Ordering::Release);
    }
}

/// The CPU time that the calling thread has used, in microseconds. It is for diagnostics, and is not simulated.
pub fn thread_cpu_us() -> u64 {
    read_us(ClockId::ThreadCPUTime)
}

/// The timer interrupts that have found the calling thread running, and the microseconds between two. If the host of a
/// virtual machine pauses a processor, the guest may count all of the pause as CPU time, but only as one interrupt.
pub fn thread_ticks() -> Option<(u64, u64)> {
    /// The kernel's id of the clock behind `ITIMER_PROF`, for the calling thread.
    const PROFILING_CLOCK: libc::clockid_t = -4;
    let [mut time, mut tick] = [libc::timespec { tv_sec: 0, tv_nsec: 0 }; 2];
    // SAFETY: each call only writes the `timespec` that it is given.
    let is_read = unsafe {
        libc::clock_gettime(PROFILING_CLOCK, &raw mut time) == 0
            && libc::clock_getres(PROFILING_CLOCK, &raw mut tick) == 0
    };
    let [time, tick] = [time, tick].map(|it| it.tv_sec as u64 * 1_000_000_000 + it.tv_nsec as u64);
    (is_read && tick > 0).then(|| ((time + tick / 2) / tick, tick / 1000))
}

fn read_us(id: ClockId) -> u64 {
    let now = clock_gettime(id);
    let seconds = u64::try_from(now.tv_sec).unwrap_or(0);
    let micros = u64::try_from(now.tv_nsec).unwrap_or(0) / 1000;
    seconds.saturating_mul(1_000_000).saturating_add(micros)
}

/// Maximum lead of the time in ids over the wall clock: ten seconds, in ticks of 1/4096 ms. A larger lead means that
/// the clock was set back, and ids then follow the clock again.
const MAX_LEAD_TICKS: u64 = 10_000 << 12;

/// Generates message ids and random numbers.
///
/// Ids must be unique, but need not be unguessable. Their random part comes from a fast generator that the operating
/// system seeds once, because a system call per message would be too slow. The ids of one source increase strictly,
/// unless the wall clock is set back by more than ten seconds.
#[derive(Clone, Debug)]
pub struct IdSource(Arc<IdState>);

#[derive(Debug)]
struct IdState {
    clock: Clock,
    seed: u64,
    seeded: bool,
    drawn: AtomicU64,
    last_tick: AtomicU64,
}

impl IdSource {
    /// Creates a source that is seeded by the operating system. Its ids carry the time of `clock`.
    #[must_use]
    pub fn system(clock: Clock) -> IdSource {
        IdSource::build(clock, entropy::random_u64(), false)
    }

    /// Creates a deterministic source for tests and simulations. The same seed and times give the same ids and numbers.
    #[must_use]
    pub fn seeded(clock: Clock, seed: u64) -> IdSource {
        IdSource::build(clock, seed, true)
    }

    fn build(clock: Clock, seed: u64, seeded: bool) -> IdSource {
        IdSource(Arc::new(IdState {
            clock,
            seed,
            seeded,
            drawn: AtomicU64::new(0),
            last_tick: AtomicU64::new(0),
        }))
    }

    /// A new UUIDv7: 48 bits of milliseconds, 12 bits that count within the millisecond, 62 random bits.
    #[must_use]
    pub fn message_id(&self) -> MessageId {
        self.message_id_at(self.wall_us())
    }

    /// The wall clock, in microseconds since 1970.
    #[must_use]
    pub fn wall_us(&self) -> u64 {
        self.0.clock.wall_us()
    }

    /// Like `message_id`, for a time that the caller has already read, so that a batch of ids needs one clock reading.
    #[must_use]
    pub fn message_id_at(&self, now_us: u64) -> MessageId {
        let tick = self.next_tick(now_us);
        let within = u16::try_from(tick & 0xfff).expect("twelve bits fit in a u16");
        let [within_high, within_low] = within.to_be_bytes();
        let [a, b, c, d, e, f, g, h] = self.draw().to_be_bytes();
        let tail = [within_high, within_low, a, b, c, d, e, f, g, h];
        MessageId(Builder::from_unix_timestamp_millis(tick >> 12, &tail).into_uuid().as_u128())
    }

    /// 64 random bits, from the operating system unless seeded.
    #[must_use]
    pub fn random_u64(&self) -> u64 {
        if self.0.seeded { self.draw() } else { entropy::random_u64() }
    }

    /// 128 random bits, from the operating system unless seeded.
    #[must_use]
    pub fn random_u128(&self) -> u128 {
        (u128::from(self.random_u64()) << 64) | u128::from(self.random_u64())
    }

    /// Converts a time to ticks of 1/4096 ms, and advances the result if necessary so that each call returns a new
    /// value.
    fn next_tick(&self, now_us: u64) -> u64 {
        let now = ((now_us / 1000) << 12) | ((now_us % 1000) * 4096 / 1000);
        let mut tick = now;
        // Relaxed ordering suffices, because this value does not publish any other memory.
        let _ = self.0.last_tick.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |last| {
            tick = if last >= now && last - now < MAX_LEAD_TICKS { last + 1 } else { now };
            Some(tick)
        });
        tick
    }

    /// Returns the next number of the `SplitMix64` generator, whose state is a counter and therefore needs no lock.
    fn draw(&self) -> u64 {
        /// What `SplitMix64` adds to its state for each number.
        const INCREMENT: u64 = 0x9e37_79b9_7f4a_7c15;
        let drawn = self.0.drawn.fetch_add(1, Ordering::Relaxed);
        SplitMix64::seed_from_u64(self.0.seed.wrapping_add(drawn.wrapping_mul(INCREMENT))).next_u64()
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::collections::HashSet;
    use std::thread;

    use uuid::Uuid;

    use super::*;

    #[test]
    fn the_system_clock_moves_forward_and_knows_the_year() {
        let clock = Clock::system();
        let before = clock.boot_us();
        thread::sleep(std::time::Duration::from_millis(5));
        let passed = clock.boot_us() - before;
        assert!((5_000..5_000_000).contains(&passed), "{passed} us for a sleep of 5 ms");
        assert!(clock.wall_us() > 1_700_000_000_000_000, "microseconds since 1970");
    }

    #[test]
    fn manual_hands_move_every_clone() {
        let (clock, hands) = Clock::manual(10, 1_000);
        let clone = clock.clone();
        hands.advance_us(5);
        assert_eq!((clone.boot_us(), clone.wall_us()), (15, 1_005));
        hands.set_wall_us(3);
        assert_eq!((clone.boot_us(), clone.wall_us()), (15, 3), "a set wall clock leaves boot time alone");
    }

    #[test]
    fn message_ids_are_version_7_carry_the_time_and_grow() {
        let (clock, hands) = Clock::manual(0, 1_700_000_000_123_456);
        let ids = IdSource::system(clock);
        let mut last = MessageId(0);
        for _ in 0..10_000 {
            let id = ids.message_id();
            assert!(id > last);
            last = id;
        }
        let uuid = Uuid::from_u128(last.0);
        assert_eq!((uuid.get_version_num(), uuid.get_variant()), (7, uuid::Variant::RFC4122));
        let (seconds, _) = uuid.get_timestamp().unwrap().to_unix();
        assert_eq!(seconds, 1_700_000_000);

        hands.set_wall_us(1_600_000_000_000_000);
        let (seconds, _) = Uuid::from_u128(ids.message_id().0).get_timestamp().unwrap().to_unix();
        assert_eq!(seconds, 1_600_000_000, "a clock set far back is followed, not outrun for ever");
    }

    #[test]
    fn no_id_twice_across_threads_and_sources() {
        let (clock, _hands) = Clock::manual(0, 1_700_000_000_000_000);
        let shared = IdSource::system(clock.clone());
        let other = IdSource::system(clock);
        let drawn: Vec<Vec<MessageId>> = thread::scope(|scope| {
            let workers: Vec<_> = [&shared, &shared, &shared, &other]
                .into_iter()
                .map(|ids| scope.spawn(move || (0..20_000).map(|_| ids.message_id()).collect()))
                .collect();
            workers.into_iter().map(|worker| worker.join().unwrap()).collect()
        });
        let distinct: HashSet<u128> = drawn.iter().flatten().map(|id| id.0).collect();
        assert_eq!(distinct.len(), 80_000);
    }

    #[test]
    fn a_seed_repeats_everything_and_the_system_nothing() {
        let draw = |ids: IdSource| (ids.message_id(), ids.random_u64(), ids.random_u128());
        let (clock, _hands) = Clock::manual(0, 5_000_000);
        assert_eq!(draw(IdSource::seeded(clock.clone(), 7)), draw(IdSource::seeded(clock.clone(), 7)));
        assert_ne!(draw(IdSource::seeded(clock.clone(), 7)), draw(IdSource::seeded(clock.clone(), 8)));
        let system = IdSource::system(clock);
        assert_ne!(system.random_u128(), system.random_u128());
    }

    #[test]
    fn no_bit_of_the_systems_randomness_is_fixed() {
        let (mut ever, mut always) = (0, u64::MAX);
        for _ in 0..200 {
            let drawn = entropy::random_u64();
            ever |= drawn;
            always &= drawn;
        }
        assert_eq!((ever, always), (u64::MAX, 0));
    }
}
