//! Appends what is intact of a damaged log object, for a salvage.
//!
//! Each commit's header gives the place of the next. At the start and after a damaged header, every position is tried. A header counts
//! there if its commit is well formed, and is followed by the next seq, by the end, or by more damage. Messages before it are those of a
//! commit whose own header is lost.

use std::io;

use bytes::Bytes;

use super::batch::{HEADER_BYTES, next_group};
use super::block_sums::Intact;
use crate::engine::rebuild::{Rebuild, Remains, Stretch};
use crate::format::delta::Deltas;
use crate::io::OsFs;
use crate::types::Seq;

struct Object<'a> {
    bytes: &'a Bytes,
    intact: Intact,
}

impl Object<'_> {
    /// The commit whose intact header is at a position, and its end.
    fn read(&self, at: usize) -> Option<(Remains, usize)> {
        let Object { bytes, intact } = self;
        let mut rest = intact.has(at..at + HEADER_BYTES).then(|| bytes.slice(at..intact.bytes()))?;
        let commit = next_group(&mut rest)?;
        let (records, end) = (at + HEADER_BYTES, intact.bytes() - rest.len());
        let runs = records + commit.records.len();
        let is_consistent = commit.messages.as_ref().map_or(end == runs, |it| it.run_count > 0 && end > runs);
        let (has_records, has_runs) = (intact.has(records..runs), intact.has(runs..end));
        is_consistent.then_some((Remains { commit, has_records, has_runs }, end))
    }

    fn is_plausible(&self, (Remains { commit, has_records, .. }, end): &(Remains, usize), near: Seq) -> bool {
        let rest = self.bytes.get(*end..self.intact.bytes()).unwrap_or_default();
        let count =
            || Deltas::new(&commit.records).records().try_fold(0, |count, it| it.map(|_| count + 1)).ok();
        commit.seq.0.abs_diff(near.0) <= self.bytes.len() as u64
            && commit.log_time.0 > 0
            && (!self.intact.has(*end..end + HEADER_BYTES)
                || self.read(*end).is_some_and(|(next, _)| next.commit.seq == commit.seq.next())
                || rest.iter().all(|byte| *byte == 0))
            && (!has_records || count() == Some(commit.record_count))
    }
}

pub(super) fn append(rebuild: &mut Rebuild<OsFs>, name: &str, bytes: &Bytes) -> io::Result<()> {
    let object = Object { bytes, intact: Intact::check(name, bytes) };
    let (mut at, mut end, mut last) = (0, 0, Seq(0));
    let stretch = |range| Stretch { source: bytes.clone(), range, header_bytes: HEADER_BYTES };
    while at < object.intact.bytes() {
        let is_chained = at > 0 && at == end;
        let found = object.read(at).filter(|it| it.0.commit.seq > last);
        let Some((remains, after)) = found.filter(|it| is_chained || object.is_plausible(it, rebuild.seq))
        else {
            at += 1;
            continue;
        };
        last = remains.commit.seq;
        if last > rebuild.seq {
            rebuild.append_headless(stretch(end..at));
            rebuild.append_remains(remains, stretch(at..after))?;
        }
        (at, end) = (after, after);
    }
    // Without a header, only the sums show that this is the object. The snapshot may already have its commits.
    if object.intact.has_any() && (last == Seq(0) || last == rebuild.seq) {
        rebuild.append_headless(stretch(end..at));
    }
    Ok(())
}
