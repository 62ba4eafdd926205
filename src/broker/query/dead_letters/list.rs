//! Dead letters: the list.
//!
//! Must not: read payloads; a row says where its copy is.

use std::sync::Arc;

use comb_storage::index::Lookup;
use comb_storage::types::{DeadLetterId, Offset, PartitionId, WallTime};
use smol_str::SmolStr;

use super::stored::need_origin;
use super::{LetterFilter, UNITS_PER_STEP, Walk, letters_counted, origin, skip_letters, walk_letters};
use crate::protocol::pop::Piece;
use crate::protocol::step::{Interrupt, Wait};
use crate::staging::Staging;
use crate::state::DeadLetter;
use crate::state::letters::LetterKey;

/// Copies that are looked up at once, so that the answers are still in memory when their turn comes.
const LOOKED_UP_AT_ONCE: usize = 64;

/// One dead letter.
#[derive(Clone, Debug)]
pub struct DeadLetterRow {
    /// Identity.
    pub id: DeadLetterId,
    /// Queue name.
    pub queue: Arc<str>,
    /// Partition name.
    pub partition_name: SmolStr,
    /// Partition it was in.
    pub partition: PartitionId,
    /// Group that gave it up.
    pub group: Arc<str>,
    /// Offset it had.
    pub offset: Offset,
    /// Why.
    pub error: Arc<str>,
    /// Retry budget used at that moment.
    pub retries_used: u32,
    /// When the message was created.
    pub created: WallTime,
    /// When it was dead-lettered.
    pub failed: WallTime,
    /// The copy: a piece of exactly one message.
    pub copy: Piece,
}

/// A page of dead letters, newest failure first.
#[derive(Clone, Debug, Default)]
pub struct DeadLetterPage {
    /// The rows of the page.
    pub rows: Vec<DeadLetterRow>,
    /// All that match.
    pub total: u64,
}

/// A list being made.
#[derive(Debug, Default)]
pub struct ListWork {
    pub limit: u64,
    pub offset: u64,
    pub walk: Walk,
    /// Letters that matched so far.
    matched: u64,
    /// Those of the page; nothing is added once `page.total` is known.
    picked: Vec<LetterKey>,
    /// How many of them are in the page, or gone.
    done: usize,
    bytes: u64,
    page: Option<DeadLetterPage>,
}

impl ListWork {
    /// Lists at most `limit` of the dead letters that match, after skipping `offset` of them.
    #[must_use]
    pub fn new(filter: LetterFilter, limit: u32, offset: u64) -> ListWork {
        ListWork { limit: limit.into(), offset, walk: Walk::new(filter), ..ListWork::default() }
    }
}

/// Carries a list on.
pub(crate) fn dead_letters(cx: &Staging<'_>, work: &mut ListWork) -> Result<DeadLetterPage, Interrupt> {
    let end = work.offset.saturating_add(work.limit);
    let mut walked = false;
    while work.page.is_none() {
        need_origin(cx.state, &work.walk.filter)?;
        let sees_all = work.walk.filter.queue.as_ref().map_or(cx.scope().is_none(), |queue| cx.sees(queue));
        let counted = letters_counted(cx.state, &work.walk.filter).filter(|_| sees_all);
        if work.walk.is_over() || counted.is_some_and(|total| work.matched >= end.min(total)) {
            let total = counted.unwrap_or(work.matched);
            work.page = Some(DeadLetterPage { rows: Vec::new(), total });
            break;
        }
        if walked {
            return Err(Wait::Yield.into());
        }
        walked = work.walk.is_begun();
        let unlisted = if work.matched < end { work.offset.saturating_sub(work.matched) } else { u64::MAX };
        work.matched += skip_letters(cx, &mut work.walk, unlisted)?;
        for key in walk_letters(cx, &mut work.walk)? {
            if (work.offset..end).contains(&work.matched) {
                work.picked.push(key);
            }
            work.matched += 1;
        }
    }
    let Some(page) = &mut work.page else { unreachable!("the loop ends with it") };
    while let Some(key) = work.picked.get(work.done) {
        // A page ends early where its copies and reasons grow too large, and shows one row at least.
        if !page.rows.is_empty() && work.bytes >= cx.settings.pages.bytes {
            break;
        }
        cx.state.need_letter(key)?;
        match letter_row(cx, *key) {
            Ok(row) => {
                if let Some((row, letter)) = row.zip(cx.state.letter(key)) {
                    let Some(error) = work.walk.reasons.get(cx, letter) else {
                        let next = work.picked.iter().skip(work.done).take(UNITS_PER_STEP);
                        let next = next.filter_map(|key| cx.state.letter(key));
                        return Err(work.walk.reasons.read(cx, next).into());
                    };
                    work.bytes += row.copy.run.read_bytes() + error.len() as u64;
                    page.rows.push(DeadLetterRow { error, ..row });
                }
                work.done += 1;
            }
            Err(_) => {
                let next = work.picked.iter().skip(work.done).take(LOOKED_UP_AT_ONCE);
                let mut asked: Vec<Lookup> = next.filter_map(|key| letter_row(cx, *key).err()).collect();
                // Of one place the first answer reaches to the next ones.
                asked.dedup_by_key(|lookup| (lookup.segment(), lookup.partition()));
                return Err(Wait::Index(asked).into());
            }
        }
    }
    Ok(std::mem::take(page))
}

/// A row with the part of the reason that is in memory; nothing if the letter is gone by now. Call `need_letter` first.
pub(crate) fn letter_row(cx: &Staging<'_>, key: LetterKey) -> Result<Option<DeadLetterRow>, Lookup> {
    let Some(letter) = cx.state.letter(&key) else { return Ok(None) };
    let Some((queue, partition, group)) = origin(cx.state, letter) else { return Ok(None) };
    let copy = copy_of(cx, letter)?;
    Ok(copy.map(|copy| DeadLetterRow {
        id: letter.id,
        queue: queue.name.clone(),
        partition_name: partition.clone(),
        partition: letter.partition,
        group: group.name.clone(),
        offset: letter.offset,
        error: letter.error.clone(),
        retries_used: letter.retries_used,
        created: letter.created,
        failed: letter.failed,
        copy,
    }))
}

/// Where the copy of a letter is.
pub(in crate::query) fn copy_of(cx: &Staging<'_>, letter: &DeadLetter) -> Result<Option<Piece>, Lookup> {
    let Some(copies) = cx.state.loaded(letter.copy_partition) else { return Ok(None) };
    let at = letter.copy_offset;
    let run = cx.run_before(copies, at)?;
    Ok(run.map(|run| cx.piece(copies.id, &run, at, at)))
}
