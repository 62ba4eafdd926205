//! Decides whether an invalid frame near the end of the log is a torn write or corruption.
//!
//! Replay stops at the first commit that is incomplete or fails its checksums; call its seq `S`. A checksum cannot show
//! the cause, so recovery scans the rest of the segments and cursor files and collects [`Findings`]. [`decide`] then
//! applies the first rule that matches:
//! 1. A recorded watermark is at least `S`. Every frame header stores the last commit that was then durable in the files, and
//!    checkpoints and a clean shutdown record one too. So `S` was durable, may have been acknowledged, and is now
//!    corrupt.
//! 2. A later commit has a seq of at least `S` plus the pipeline depth. It could not have been submitted before `S` was
//!    durable, so no crash explains this.
//! 3. A valid frame header lies further on in a file than the commits in flight could have written.
//! 4. Frames of `S` or later commits exist within those limits. They were in flight together and reached the disk out
//!    of order. None was acknowledged, because responses wait for the watermark.
//! 5. Other non-zero bytes follow: the write of `S` was torn.
//! 6. Only zeros follow: the log ends cleanly.
//!
//! Rules 1 to 3 stop the start, unless a cluster member can replay the commits from its Raft log. Under rules 4 and 5,
//! recovery copies the bytes to `quarantine/`, zeroes them and continues.
//!
//! A later frame does not prove by its mere existence that `S` was durable; only its watermark does. Corruption of the
//! last commits therefore looks like a torn write until a later commit or no-op frame has recorded them as durable.

use crate::types::Seq;

/// The maximum number of commits whose frames can wait to be written in a batch. Recovery of a cluster member uses it
/// as the pipeline depth.
pub(crate) const UNWRITTEN_COMMITS_MAX: u32 = 512;

/// What recovery found after the last complete commit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Findings {
    /// The highest seq known to be durable, from the watermarks of all frames, the checkpoint and the superblock.
    pub vouched: Seq,
    /// The highest seq in a valid commit frame header, if it is at least the seq at which replay stopped.
    pub highest_seq: Option<Seq>,
    /// Whether a valid frame header lies further on in a file than the commits in flight could have written.
    pub too_wide: bool,
    /// Whether any non-zero bytes follow the last complete commit.
    pub damage: bool,
}

/// Why replay stopped, which determines whether recovery can continue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// A commit that is known to have been durable is invalid. Recovery fails.
    Corruption,
    /// No crash can have produced the frames that follow. Recovery fails.
    Impossible,
    /// Frames extend further than the commits in flight could have written. Recovery fails.
    NotATornWrite,
    /// Parts of commits that were in flight reached the disk. Recovery discards them all and logs a warning.
    CutInFlight,
    /// A write was interrupted, and no commit header follows. Recovery discards the bytes and logs a warning.
    TornTail,
    /// Only zeros follow the last complete commit, so there is nothing to repair.
    CleanEnd,
}

/// Applies the rules in the module documentation. `stop` is the seq of the first incomplete commit, and `depth` is the
/// maximum number of commits that can have been in flight.
#[must_use]
pub(crate) fn decide(stop: Seq, depth: u32, found: &Findings) -> Verdict {
    let beyond_flight = found.highest_seq.is_some_and(|seq| seq.0 >= stop.0 + u64::from(depth));
    match () {
        () if found.vouched >= stop => Verdict::Corruption,
        () if beyond_flight => Verdict::Impossible,
        () if found.too_wide => Verdict::NotATornWrite,
        () if found.highest_seq.is_some() => Verdict::CutInFlight,
        () if found.damage => Verdict::TornTail,
        () => Verdict::CleanEnd,
    }
}

#[cfg(test)]
mod tests {
    use super::{Findings, Verdict, decide};
    use crate::types::Seq;

    /// Every combination of the inputs hits exactly the worst row that matches it.
    #[test]
    fn every_combination_of_findings_has_one_verdict() {
        let stop = Seq(10);
        let depth = 2;
        for bits in 0..4_u32 {
            let flag = |bit: u32| bits & (1 << bit) != 0;
            for vouched in [Seq(0), Seq(9), Seq(10), Seq(11)] {
                for highest in [None, Some(Seq(10)), Some(Seq(11)), Some(Seq(12))] {
                    let found =
                        Findings { vouched, highest_seq: highest, too_wide: flag(0), damage: flag(1) };
                    let expected = if vouched.0 >= 10 {
                        Verdict::Corruption
                    } else if highest == Some(Seq(12)) {
                        Verdict::Impossible
                    } else if flag(0) {
                        Verdict::NotATornWrite
                    } else if highest.is_some() {
                        Verdict::CutInFlight
                    } else if flag(1) {
                        Verdict::TornTail
                    } else {
                        Verdict::CleanEnd
                    };
                    assert_eq!(decide(stop, depth, &found), expected, "{found:?}");
                }
            }
        }
    }
}
