//! Repairs the segments of an open data directory, one at a time, while the node keeps its role.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use comb_storage::engine::{Mend, Suspect, index_file};
use comb_storage::io::Fs;
use comb_storage::types::{FileNumber, LogId};

use super::session::{Progress, Repair};
use crate::replication::messages::{Context, Donors, OpenData};
use crate::replication::wire::Image;

/// Maximum pause between two attempts on a segment, in election timeouts.
const PAUSE_TIMEOUTS_MAX: u64 = 600;

/// The suspect segments that receive no more frames. It is sent with each heartbeat while there are any.
pub(in crate::replication) struct Job {
    pub(in crate::replication) data: Arc<OpenData>,
    pub(in crate::replication) donors: Donors,
    pub(in crate::replication) log: LogId,
    /// Each with its number of runs.
    pub(in crate::replication) segments: BTreeMap<FileNumber, u64>,
}

pub(in crate::replication) enum MenderInput {
    Job(Job),
    Image { session: u64, response: Image },
}

pub(in crate::replication) struct Mender<F> {
    cx: Context<F>,
    current: Option<(Repair<F>, Arc<OpenData>)>,
    /// After a failed attempt: the pause in election timeouts, and its end.
    pauses: BTreeMap<FileNumber, (u64, u64)>,
    /// The number of reachable members in the last job.
    donors: usize,
}

impl<F: Fs> Mender<F> {
    pub(in crate::replication) fn new(cx: Context<F>) -> Mender<F> {
        Mender { cx, current: None, pauses: BTreeMap::new(), donors: 0 }
    }

    pub(in crate::replication) fn handle(&mut self, input: MenderInput) {
        match (input, &mut self.current) {
            (MenderInput::Image { session, response }, Some((repair, _))) => {
                repair.receive(session, response)
            }
            (MenderInput::Job(Job { data, donors, log, segments }), None) => {
                let has_new_donor = std::mem::replace(&mut self.donors, donors.members.len()) < self.donors;
                self.pauses.retain(|segment, _| segments.contains_key(segment) && !has_new_donor);
                let is_due = |(segment, _): &(FileNumber, u64)| {
                    self.pauses.get(segment).is_none_or(|(_, end_us)| *end_us <= self.cx.clock.boot_us())
                };
                if let Some((segment, runs)) = segments.into_iter().find(is_due) {
                    let mend = Mend::sealed(&self.cx.fs, &self.cx.layout, log, segment, runs);
                    self.current = Some((Repair::new(self.cx.clone(), donors, mend), data));
                }
            }
            _ => {}
        }
    }

    /// One step. Returns whether there was anything to do.
    pub(in crate::replication) fn work(&mut self) -> bool {
        let Some((mut repair, data)) = self.current.take_if(|(repair, _)| !repair.is_waiting()) else {
            return false;
        };
        let (log, segment, suspects) = (repair.mend.log, repair.mend.segment, &data.status.suspects);
        if data.is_closed() || !suspects.contains(Suspect::Segment(segment)) {
            return true;
        }
        let result = match repair.step(Some(&data)) {
            Ok(Progress::Working) => {
                self.current = Some((repair, data));
                return true;
            }
            Ok(Progress::Done) if repair.mend.has_written => Ok(()),
            // The segment is valid, so the corruption is in its index.
            Ok(Progress::Done) => data.change_files(|| {
                index_file::rebuild(&self.cx.fs, &self.cx.layout, log, segment).map_err(io::Error::other)
            }),
            Ok(Progress::Failed | Progress::Unanswered) => {
                Err(io::Error::other("no reachable member and no archive has the corrupt part"))
            }
            Err(error) => Err(error),
        };
        if let Err(error) = result {
            let pause = self.pauses.get(&segment).map_or(1, |(pause, _)| PAUSE_TIMEOUTS_MAX.min(2 * pause));
            self.pauses.insert(segment, (pause, self.cx.after(pause)));
            tracing::error!(
                segment = segment.0,
                "cannot repair a segment yet: {error}; start all members, and check `combctl cluster status`"
            );
        } else {
            suspects.clear(Suspect::Segment(segment));
        }
        true
    }
}
