//! Filtered lists of operations: those in memory, and all settled ones for an audit.
//!
//! An audit advances through memory only when it has read every archive to its end. An archive entry that sorts before its
//! position in memory was therefore listed before it was archived.

use std::collections::BTreeMap;
use std::sync::Arc;

use comb_storage::enum_table;
use comb_storage::format::ledger::Operation;
use comb_storage::index::Lookup;
use comb_storage::types::{Offset, OperationId, PartitionId, WallTime};

use super::archive::{archive_partitions, newest_entry};
use super::keeper::EvidenceKeeper;
use super::view::view_of;
use crate::operation::steps::Standing;
use crate::operation::verdict::Verdict;
use crate::operation::{failure_step, held, local_commit, lookup};
use crate::protocol::evidence::{ContractQuery, OperationView};
use crate::protocol::step::{Interrupt, Wait};
use crate::staging::Staging;
use crate::staging::task::Task;
use crate::state::Partition;
use crate::state::ledger::rests_from;

const ARCHIVED_PER_STEP: usize = 256;
const IN_MEMORY_PER_STEP: usize = 2048;

/// A page ends after this many steps, even if it is empty. Each step may load a run that is held until then.
const STEPS_PER_PAGE: usize = 256;

enum_table! {
    /// What an operation waits for, beyond what its state says.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum Awaiting {
        LocalCommit => "local_commit",
        Recheck => "recheck",
        FailureStep => "failure_step",
        Release => "release",
    }

    pub const ALL;
    pub fn name(self) -> &'static str;
}

impl Awaiting {
    fn applies_to(self, operation: &Operation) -> bool {
        match self {
            Awaiting::LocalCommit => local_commit::is_missing(operation),
            Awaiting::Recheck => lookup::awaits_recheck(operation),
            Awaiting::FailureStep => failure_step::is_missing(operation),
            Awaiting::Release => held::is_held(operation),
        }
    }
}

/// Conditions on an operation; all that are set must hold.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Filter {
    pub state: Option<Standing>,
    pub settled: Option<bool>,
    pub verdict: Option<Verdict>,
    pub awaiting: Option<Awaiting>,
    /// This needs the clock, so `matches` ignores it, and only `ListOperations` applies it.
    pub is_overdue: bool,
    /// Settled at or after this time.
    pub from: Option<WallTime>,
    /// Settled before this time.
    pub to: Option<WallTime>,
}

impl Filter {
    pub fn matches(&self, operation: &Operation) -> bool {
        let state = Standing::of(operation);
        self.state.is_none_or(|wanted| wanted == state)
            && self.settled.is_none_or(|wanted| wanted == state.is_settled())
            && self.from.is_none_or(|from| operation.times.settled >= from)
            && self.to.is_none_or(|to| operation.times.settled < to)
            && self.awaiting.is_none_or(|wanted| wanted.applies_to(operation))
            && self.verdict.is_none_or(|wanted| wanted == Verdict::of(operation))
    }
}

/// How far an audit has come. It refers only to durable state, so it stays valid across restarts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AuditCursor {
    /// When the audit began; 0 before its first page. Operations that settle later are left out.
    pub began: WallTime,
    /// The last settled operation that was examined in memory.
    pub memory: (WallTime, OperationId),
    /// The next offset in each archive.
    pub archives: BTreeMap<PartitionId, Offset>,
}

#[derive(Debug, Default)]
pub struct AuditPage {
    pub operations: Vec<OperationView>,
    /// Corrupt archive entries that were skipped.
    pub unreadable: u64,
    pub next: Option<AuditCursor>,
}

/// Lists a page of settled operations.
pub struct Audit {
    names: ContractQuery,
    filter: Filter,
    limit: usize,
    cursor: AuditCursor,
    steps: usize,
    page: AuditPage,
}

impl Task for Audit {
    type Output = AuditPage;
    type Uses<'a> = &'a mut EvidenceKeeper;
    const READ_ONLY: bool = true;

    fn step(&mut self, cx: &mut Staging<'_>, keeper: Self::Uses<'_>) -> Result<AuditPage, Interrupt> {
        if self.cursor.began == WallTime(0) {
            self.cursor.began = cx.moment();
        }
        self.steps += 1;
        let is_done = self.read_archives(cx, keeper)? && self.read_memory(cx);
        if !is_done && self.page.operations.len() < self.limit && self.steps < STEPS_PER_PAGE {
            return Err(Wait::Yield.into());
        }
        self.page.next = (!is_done).then(|| self.cursor.clone());
        Ok(std::mem::take(&mut self.page))
    }
}

impl Audit {
    pub fn new(names: ContractQuery, filter: Filter, limit: usize, cursor: AuditCursor) -> Audit {
        Audit { names, filter, limit, cursor, steps: 0, page: AuditPage::default() }
    }

    fn select(&self, cx: &Staging<'_>, operation: &Arc<Operation>) -> Option<OperationView> {
        let is_wanted = operation.times.settled < self.cursor.began && self.filter.matches(operation);
        let view = is_wanted.then(|| view_of(cx, operation));
        view.filter(|view| self.names.matches(&view.queue, &view.group) && cx.sees(&view.queue))
    }

    /// The next offset to read. An operation is archived after it has settled, so `from` rules out earlier entries.
    fn next_offset(&self, cx: &Staging<'_>, archive: &Partition) -> Offset {
        let first = || match cx.state.index().first_created_from(
            archive.id,
            &archive.spans,
            self.filter.from?,
            archive.next,
        ) {
            Ok(offset) | Err(Lookup::Created { base: offset, .. }) => Some(offset),
            Err(_) => None,
        };
        self.cursor
            .archives
            .get(&archive.id)
            .copied()
            .or_else(first)
            .unwrap_or(archive.start)
            .max(archive.start)
    }

    /// Returns whether every archive has been read to its end.
    fn read_archives(&mut self, cx: &Staging<'_>, keeper: &EvidenceKeeper) -> Result<bool, Wait> {
        let mut has_read = false;
        for archive in archive_partitions(cx.state).filter_map(|id| cx.state.loaded(id)) {
            let mut next = self.next_offset(cx, archive);
            if next < archive.next && !has_read {
                (next, has_read) = (self.read_slice(cx, keeper, archive, next)?, true);
                self.cursor.archives.insert(archive.id, next);
            }
            if next < archive.next {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Reads some entries and returns the next offset. If it blocks, it has changed nothing.
    fn read_slice(
        &mut self,
        cx: &Staging<'_>,
        keeper: &EvidenceKeeper,
        archive: &Partition,
        first: Offset,
    ) -> Result<Offset, Wait> {
        let (mut next, mut cost, mut unreadable) = (first, 0, 0);
        let (mut rows, mut asked) = (Vec::new(), Vec::new());
        while next < archive.next
            && cost < ARCHIVED_PER_STEP
            && self.page.operations.len() + rows.len() < self.limit
        {
            match keeper.read_archived(cx, archive, next) {
                Err(block) if next == first => return Err(block),
                Err(_) => break,
                Ok(Err(_)) => unreadable += 1,
                Ok(Ok(None)) => {}
                Ok(Ok(Some((known_as, operation)))) => {
                    cost += operation.deliveries.len() / 16 + operation.parts_bytes() / 64;
                    if known_as == operation.id
                        && (rests_from(&operation), operation.id) > self.cursor.memory
                        && cx.state.ledger().operations.get(&operation.id).is_none()
                        && let Some(view) = self.select(cx, &operation)
                        // While lookups are outstanding, the row only counts towards the limit.
                        && (newest_entry(cx, operation.id, &mut asked) == Some((archive.id, next)) || !asked.is_empty())
                    {
                        rows.push(view);
                    }
                }
            }
            (next, cost) = (next.next(), cost + 1);
        }
        if !asked.is_empty() {
            return Err(Wait::Index(asked));
        }
        self.page.operations.append(&mut rows);
        self.page.unreadable += unreadable;
        Ok(next)
    }

    /// Returns whether it reached the end.
    fn read_memory(&mut self, cx: &Staging<'_>) -> bool {
        for (examined, (time, operation)) in cx.state.ledger().settled_after(self.cursor.memory).enumerate() {
            if examined == IN_MEMORY_PER_STEP || self.page.operations.len() >= self.limit {
                return false;
            }
            self.cursor.memory = (time, operation.id);
            self.page.operations.extend(self.select(cx, operation));
        }
        true
    }
}
