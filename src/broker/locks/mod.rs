//! Locks and semaphores. A permit is a key-value row named `name#slot`, and its version is the fencing token.
//!
//! A call is decided and staged in one step, so an acquire never misses a free slot and an error changes nothing.

use comb_storage::format::row::Space;
use comb_storage::types::WallTime;

use crate::kv::{self, Key};
use crate::protocol::step::Interrupt;
use crate::staging::Staging;
use crate::staging::rows::TableFull;
use crate::staging::task::{Task, tasks};
use crate::state::journal::{DELTA_BYTES, Fit};
use crate::state::rows::{Row, record_bytes};

pub const NAMESPACE: &str = kv::LOCK_NAMESPACE;
/// Maximum permits of one semaphore.
pub const SLOTS_MAX: u32 = 1024;

/// The start of a permit's value, up to the end of its first field, `owner`.
pub struct Owner(Option<String>);

impl Owner {
    /// `json` is the owner's name as a JSON string.
    pub fn new(json: Option<String>) -> Owner {
        Owner(json.map(|json| format!("{{\"owner\":{json}")))
    }

    /// An anonymous caller owns nothing.
    fn owns(&self, row: &Row) -> bool {
        self.0.as_ref().is_some_and(|start| row.value().starts_with(start.as_bytes()))
    }

    fn value(&self, since: &str) -> String {
        format!("{},\"since\":\"{since}\"}}", self.0.as_deref().unwrap_or("{\"owner\":null"))
    }
}

pub enum Action {
    Acquire { owner: Owner, ttl_seconds: u64, limit: u32 },
    Renew { owner: Owner, ttl_seconds: u64, slot: u32, token: u64 },
    Release { slot: u32, token: u64 },
    Get,
}

pub struct Permit {
    pub slot: u32,
    pub row: Row,
}

impl Permit {
    /// `None` for an expired row, or another key that a client has written to the namespace.
    fn of(row: &Row, now: WallTime) -> Option<Permit> {
        let (_, digits) = kv::name_of(row).split_once('#')?;
        let slot =
            digits.parse().ok().filter(|slot: &u32| *slot < SLOTS_MAX && slot.to_string() == digits)?;
        (!row.is_due(now)).then(|| Permit { slot, row: row.clone() })
    }

    pub fn name(&self) -> &str {
        kv::name_of(&self.row).split('#').next().unwrap_or_default()
    }
}

pub enum Outcome {
    Acquired(Permit),
    AlreadyOwned(Permit),
    /// Every slot is taken.
    Held(Vec<Permit>),
    Renewed(Permit),
    Released(Permit),
    Lost {
        slot: u32,
        holder: Option<Permit>,
    },
    Holders(Vec<Permit>),
}

impl Outcome {
    fn permits(&mut self) -> &mut [Permit] {
        match self {
            Outcome::Acquired(permit)
            | Outcome::AlreadyOwned(permit)
            | Outcome::Renewed(permit)
            | Outcome::Released(permit) => std::slice::from_mut(permit),
            Outcome::Held(permits) | Outcome::Holders(permits) => permits,
            Outcome::Lost { holder, .. } => holder.as_mut_slice(),
        }
    }
}

/// Operations on distinct locks.
pub struct LockCall {
    pub operations: Vec<(String, Action)>,
    /// Formats the `since` of a new permit.
    pub format_time: fn(WallTime) -> String,
}

impl LockCall {
    fn decide(&self, cx: &mut Staging<'_>, name: &str, action: &Action) -> Outcome {
        let now = cx.view().steady_now();
        let key = |slot: u32| Key::new(NAMESPACE, &format!("{name}#{slot}"));
        let holder = |slot| kv::live(cx.state, &key(slot), now).map(|row| Permit { slot, row: row.clone() });
        match *action {
            Action::Acquire { ref owner, ttl_seconds, limit } => {
                let (mut holders, mut free) = (Vec::new(), None);
                for slot in 0..limit {
                    match holder(slot) {
                        Some(permit) if owner.owns(&permit.row) => return Outcome::AlreadyOwned(permit),
                        Some(permit) => holders.push(permit),
                        None => free = free.or(Some(slot)),
                    }
                }
                let Some(slot) = free else { return Outcome::Held(holders) };
                let value = owner.value(&(self.format_time)(cx.view().corrected(cx.moment())));
                let row = kv::new_row(cx, &key(slot), value.as_bytes(), Some(ttl_seconds));
                Outcome::Acquired(Permit { slot, row })
            }
            Action::Renew { ref owner, ttl_seconds, slot, token } => match holder(slot) {
                // The owner has an old token if the response to its last renewal was lost.
                Some(Permit { row, .. }) if row.version() == token || owner.owns(&row) => {
                    let row = kv::new_row(cx, &key(slot), row.value(), Some(ttl_seconds));
                    Outcome::Renewed(Permit { slot, row })
                }
                holder => Outcome::Lost { slot, holder },
            },
            Action::Release { slot, token } => match holder(slot) {
                Some(permit) if permit.row.version() == token => Outcome::Released(permit),
                holder => Outcome::Lost { slot, holder },
            },
            Action::Get => {
                let page = ListPermits { prefix: format!("{name}#"), after: None, limit: SLOTS_MAX as usize };
                let (mut holders, more) = page.read(cx);
                if more.is_some() {
                    holders = (0..SLOTS_MAX).filter_map(holder).collect(); // other keys share the prefix
                }
                holders.sort_by_key(|permit| permit.slot);
                Outcome::Holders(holders)
            }
        }
    }
}

impl Task for LockCall {
    type Output = Result<Vec<Outcome>, TableFull>;
    type Uses<'a> = ();

    fn step(&mut self, cx: &mut Staging<'_>, (): ()) -> Result<Self::Output, Interrupt> {
        cx.check_owner(|parts| self.operations.iter().for_each(|(name, _)| parts.lock(name)))?;
        let mut outcomes: Vec<_> =
            self.operations.iter().map(|(name, action)| self.decide(cx, name, action)).collect();
        let (mut added, mut freed, mut bytes) = (0, 0, 0);
        for outcome in &outcomes {
            match outcome {
                Outcome::Acquired(Permit { row, .. }) => {
                    added += row.memory_bytes();
                    freed += cx.state.rows(Space::KeyValue).get(row.key()).map_or(0, Row::memory_bytes);
                    bytes += row.record_bytes();
                }
                Outcome::Renewed(Permit { row, .. }) => bytes += row.record_bytes(),
                Outcome::Released(Permit { row, .. }) => {
                    freed += row.memory_bytes();
                    bytes += record_bytes(row.key().len(), 0);
                }
                _ => {}
            }
        }
        cx.serve_consumer();
        if let Err(full) = cx.check_row_memory(Space::KeyValue, added, freed) {
            return Ok(Err(full));
        }
        // Like lease extensions, renewals work on a full disk: their holders may be the consumers that free space.
        if added > 0 || matches!(cx.journal.fits(0, bytes + DELTA_BYTES), Fit::TooLarge { .. }) {
            cx.reserve(bytes)?;
        } else if bytes > 0 {
            cx.room(bytes)?;
        }
        outcomes.iter().for_each(|outcome| stage(cx, outcome));
        outcomes.iter_mut().flat_map(Outcome::permits).for_each(|permit| cx.view().shown(&mut permit.row));
        Ok(Ok(outcomes))
    }
}

fn stage(cx: &mut Staging<'_>, outcome: &Outcome) {
    match outcome {
        Outcome::Acquired(permit) => {
            cx.put_row(Space::KeyValue, permit.row.clone());
            cx.meters.all.locks.acquired.add(1);
        }
        Outcome::Renewed(permit) => {
            cx.put_row(Space::KeyValue, permit.row.clone());
            cx.meters.all.locks.renewed.add(1);
        }
        Outcome::Released(permit) => {
            cx.remove_row(Space::KeyValue, permit.row.key());
            cx.meters.all.locks.released.add(1);
        }
        Outcome::Held(_) => cx.meters.all.locks.held.add(1),
        Outcome::Lost { .. } => cx.meters.all.locks.lost.add(1),
        Outcome::AlreadyOwned(_) | Outcome::Holders(_) => {}
    }
}

/// Reads the permits among the next `limit` keys, and the key to continue after.
pub struct ListPermits {
    pub prefix: String,
    pub after: Option<String>,
    pub limit: usize,
}

impl ListPermits {
    fn read(&self, cx: &Staging<'_>) -> (Vec<Permit>, Option<String>) {
        let prefix = Key::new(NAMESPACE, &self.prefix);
        let after = self.after.as_ref().map(|after| Key::new(NAMESPACE, after));
        let mut rows =
            cx.state.rows(Space::KeyValue).scan(prefix.as_bytes(), after.as_ref().map(Key::as_bytes));
        let now = cx.view().steady_now();
        let page: Vec<_> = rows.by_ref().take(self.limit).collect();
        let next = rows.next().and(page.last()).map(|row| kv::name_of(row).to_owned());
        (page.into_iter().filter_map(|row| Permit::of(row, now)).collect(), next)
    }
}

tasks! {
    impl Task for ListPermits => (Vec<Permit>, Option<String>) {
        |task, cx| {
            let (mut permits, next) = task.read(cx);
            permits.iter_mut().for_each(|permit| cx.view().shown(&mut permit.row));
            Ok((permits, next))
        };
        const READ_ONLY: bool = true;
    }
}

#[cfg(test)]
mod tests;
