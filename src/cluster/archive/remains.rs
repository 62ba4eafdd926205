//! Appends what is intact of a damaged log object, for a salvage.
//!
//! The object's header and each commit's header give the place of the next. After a damaged one, every position is tried. A header counts
//! there only if something that it points to confirms it: the next seq, a valid run header, or the right number of records. Messages
//! before it are those of a commit whose own header is lost.

use std::io;

use bytes::Bytes;
use comb_storage::engine::rebuild::{Rebuild, Remains, Stretch};
use comb_storage::format::record::Records;
use comb_storage::format::run::RunHeader;
use comb_storage::io::OsFs;
use comb_storage::types::Seq;

use super::batch::{HEADER_BYTES, next_group};
use super::block_sums::Intact;
use super::object::body_start;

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
        let count = || Records::new(&commit.records).try_fold(0, |count, it| it.map(|_| count + 1)).ok();
        let is_confirmed = || match &commit.messages {
            Some(messages) => RunHeader::decode(&messages.runs).is_ok(),
            None => *has_records && commit.record_count > 0,
        };
        commit.seq.0.abs_diff(near.0) <= self.bytes.len() as u64
            && commit.log_time.0 > 0
            && (self.read(*end).is_some_and(|(next, _)| next.commit.seq == commit.seq.next())
                || is_confirmed())
            && (!has_records || count() == Some(commit.record_count))
    }
}

pub(super) fn append(rebuild: &mut Rebuild<OsFs>, name: &str, bytes: &Bytes) -> io::Result<()> {
    let object = Object { bytes, intact: Intact::check(name, bytes) };
    let start = body_start(bytes).filter(|start| object.intact.has(0..1) && *start <= object.intact.bytes());
    let (mut at, mut end, mut last) = (start.unwrap_or(0), start.unwrap_or(0), Seq(0));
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

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn bytes_that_only_resemble_a_header_are_not_a_commit() {
        // A header of one record that is read one byte too early has numbers that are 256 times too large.
        let header = [
            [1u64, 1, 1, 0].map(u64::to_le_bytes).concat(),
            [0u32, 0, 1, 20, 0, 0].map(u32::to_le_bytes).concat(),
        ];
        let mut parts = vec![Bytes::from([&[0][..], &header.concat(), &[7; 3 * 4096]].concat())];
        super::super::block_sums::append("name", &mut parts);
        let mut bytes = parts.concat();
        *bytes.get_mut(5_000).unwrap() ^= 1;
        let object = Object { intact: Intact::check("name", &bytes), bytes: &bytes.into() };
        assert!(!object.is_plausible(&object.read(0).unwrap(), Seq(0)));
    }
}
