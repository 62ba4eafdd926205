//! Asks one source after another for the bytes that the repair of a segment needs.

use std::io;

use comb_storage::engine::{Excerpt, Mend, MendStep};
use comb_storage::io::Fs;

use crate::replication::api::Channel;
use crate::replication::messages::{Context, Donors, OpenData};
use crate::replication::wire::{Body, Fetch, Image};

/// Maximum bytes that are requested beyond the needed ones, when consecutive frames are corrupt.
const AHEAD_BYTES: u64 = 1 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::replication) enum Progress {
    Working,
    Done,
    /// No source has the next frame.
    Failed,
    /// No member has responded. The next step asks them again.
    Unanswered,
}

pub(in crate::replication) struct Repair<F> {
    cx: Context<F>,
    donors: Donors,
    pub(in crate::replication) mend: Mend<F>,
    copy: Excerpt,
    /// The last request: its position and size, and the index of its source. The archive follows the members.
    asked: (u64, u64),
    source: usize,
    /// The request's session and deadline, until it is answered.
    pending: Option<(u64, u64)>,
    /// Sources that have failed for the current frame, and those of them that did not respond.
    failed: usize,
    silent: usize,
}

impl<F: Fs> Repair<F> {
    pub(in crate::replication) fn new(cx: Context<F>, donors: Donors, mend: Mend<F>) -> Repair<F> {
        Repair {
            cx,
            donors,
            mend,
            copy: Excerpt::default(),
            asked: (0, 0),
            source: 0,
            pending: None,
            failed: 0,
            silent: 0,
        }
    }

    pub(in crate::replication) fn is_waiting(&self) -> bool {
        self.pending.is_some_and(|(_, deadline_us)| self.cx.clock.boot_us() < deadline_us)
    }

    pub(in crate::replication) fn receive(&mut self, session: u64, response: Image) {
        if self.pending.take_if(|(asked, _)| *asked == session).is_some()
            && let Image::Excerpt { position, bytes } = response
        {
            self.cx.counters.fetched_bytes.add_shared(bytes.len() as u64);
            self.copy = Excerpt { position, bytes };
        }
    }

    /// `data` is the data directory, if it is open.
    pub(in crate::replication) fn step(&mut self, data: Option<&OpenData>) -> io::Result<Progress> {
        if self.is_waiting() {
            return Ok(Progress::Working);
        }
        self.silent += usize::from(self.pending.take().is_some());
        let mut step = || self.mend.step(&self.copy);
        let step = match data {
            Some(data) => {
                let step = data.change_files(step);
                // A step can decompress the file, or create it again.
                data.status.pins().replaced(self.mend.segment);
                step?
            }
            None => step()?,
        };
        let MendStep::Needs { position, bytes } = step else {
            if step == MendStep::Done && self.mend.has_written {
                tracing::warn!(segment = self.mend.segment.0, "repaired a corrupt segment; check the disk");
                self.cx.counters.repaired_files.add_shared(1);
            }
            return Ok(if step == MendStep::Done { Progress::Done } else { Progress::Working });
        };
        let (members, (from, length)) = (self.donors.members.len(), self.asked);
        let mut ahead = 0;
        if position != from {
            (self.failed, self.silent) = (0, 0);
            ahead = if position <= from + length { AHEAD_BYTES.min(2 * length) } else { 0 };
        } else if bytes <= length {
            (self.failed, self.source) = (self.failed + 1, (self.source + 1) % (members + 1));
        }
        if self.failed > members {
            let is_unanswered = members > 0 && self.silent >= members;
            (self.failed, self.silent) = (0, 0);
            self.asked = (position, 0);
            return Ok(if is_unanswered { Progress::Unanswered } else { Progress::Failed });
        }
        self.ask(position, bytes.max(ahead));
        Ok(Progress::Working)
    }

    fn ask(&mut self, position: u64, bytes: u64) {
        (self.asked, self.copy) = ((position, bytes), Excerpt::default());
        let (cx, segment) = (&self.cx, self.mend.segment);
        if let Some(donor) = self.donors.members.get(self.source) {
            let (session, request) = (cx.ids.random_u64(), Fetch::Excerpt { segment, position, bytes });
            cx.outlets.send(
                &self.donors.me,
                donor.id,
                &donor.address,
                Channel::Control,
                Body::Fetch { session, request },
            );
            self.pending = Some((session, cx.after(1 + bytes / (4 * AHEAD_BYTES))));
        } else if let Some(archive) = cx.archive.as_ref().filter(|_| self.mend.checks_positions()) {
            match archive(self.mend.log, segment, position..position + bytes) {
                Ok(bytes) => {
                    cx.counters.fetched_bytes.add_shared(bytes.len() as u64);
                    self.copy = Excerpt { position, bytes };
                }
                Err(error) => {
                    tracing::warn!(segment = segment.0, "cannot read the archive for a repair: {error}")
                }
            }
        }
    }
}
