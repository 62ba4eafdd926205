//! Work under a contract that may have run after the state in a copy, and that must not run again unnoticed.

use std::collections::HashMap;
use std::sync::Arc;

use comb_broker::evidence::{LostGroup, mark_lost_interval};
use comb_broker::state::State;
use comb_storage::cursor::read_body;
use comb_storage::engine::{Horizon, View};
use comb_storage::format::contract::Boundary;
use comb_storage::format::delta::Delta;
use comb_storage::format::file_header::FileKind;
use comb_storage::format::frame::FrameKind;
use comb_storage::format::ledger::{Effect, LedgerDelta, Operation};
use comb_storage::format::record::Record;
use comb_storage::types::WallTime;
use serde_json::{Value, json};

use crate::directory::files::Files;
use crate::directory::history::History;
use crate::directory::{Directory, MadeUp};
use crate::failure::Failure;
use crate::output::table::Table;
use crate::output::warn;

/// The warning for a contract that the source has and the result does not.
pub(crate) const CONTRACT_LOST: &str = "a contract of the source is not in the result, so neither is its evidence; only workers \
                                        with a lookup can avoid repeating its effects. See docs/RESTORE.md";

/// What is in doubt, for each consumer group with a contract.
#[derive(Debug, Default)]
pub(crate) struct LostWork(Vec<LostGroup>);

impl LostWork {
    /// Marks the work in a state that is about to be copied, using the evidence in later commits of its directory.
    ///
    /// # Errors
    /// The cursor files cannot be read.
    pub(crate) fn mark(directory: &mut Directory, made_up: &MadeUp) -> Result<LostWork, Failure> {
        comb_broker::state::load_contracted(&mut directory.state)?;
        let (operations, row_version) = later_changes(directory, made_up)?;
        let groups = mark_lost_interval(&mut directory.state, directory.log_time, operations);
        // The copy must not issue a version or fencing token again, even if its clock is behind.
        directory.state.note_stamp(WallTime(row_version));
        for group in groups.iter().filter(|group| hands_off(&directory.state, group)) {
            warn(&format!(
                "the group {:?} of queue {:?} hands work to a relay. Its acknowledged handoffs are in doubt too, but are neither \
                 counted nor listed until a relay claims them; compare the relay's records with the provider's before you release it",
                group.group, group.queue
            ));
        }
        Ok(LostWork(groups))
    }

    /// Extends the marks to messages that were added to the copy.
    pub(crate) fn extend(&mut self, copy: &mut Directory) -> Result<(), Failure> {
        comb_broker::state::load_contracted(&mut copy.state)?;
        let mut groups = mark_lost_interval(&mut copy.state, copy.log_time, []);
        groups.iter_mut().zip(&self.0).for_each(|(group, before)| group.confirmed += before.confirmed);
        self.0 = groups;
        Ok(())
    }

    pub(crate) fn rows(&self) -> Vec<Value> {
        let row = |group: &LostGroup| {
            json!({
                "queue": &*group.queue,
                "group": &*group.group,
                "messagesInDoubt": group.messages,
                "indeterminateOperations": group.operations,
                "confirmedBySource": group.confirmed,
            })
        };
        self.0.iter().map(row).collect()
    }

    pub(crate) fn text(&self) -> String {
        if self.0.is_empty() {
            return String::new();
        }
        let columns = ["queue", "group", "messagesInDoubt", "indeterminateOperations", "confirmedBySource"];
        format!(
            "\nWork under a contract may have run after this state. In the new directory it is held,\n\
             unless the source has its evidence:\n\n{}\n\
             First repeat any rename of a group and any change of a contract. If the old daemon is still in use,\n\
             run `combctl contracts declare-restore` on the new one after it has stopped.\n\
             The lookups of your workers find what has happened. Terminate what was cancelled meanwhile, then run:\n  \
             combctl contracts release QUEUE GROUP --reason TEXT\n\
             Bring lost pushes back with `combctl replay` before that, so that they are held too. If producers\n\
             send them again, keep the workers stopped until they have, and then run `combctl contracts declare-restore`.\n\
             Otherwise such a push counts as new work, which is looked up, but runs even if it was cancelled.\n",
            Table::of(&columns, &self.rows()).text()
        )
    }
}

fn hands_off(state: &State, group: &LostGroup) -> bool {
    let id = state.queue_named(&group.queue).and_then(|queue| queue.groups.get(&*group.group));
    let contract = id.and_then(|id| state.ledger().contract(*id)?.current());
    contract.is_some_and(|def| def.contract.boundary == Boundary::Handoff)
}

/// The newest readable version of each operation that changed after the recovered state. A confirmation is final.
/// Warns if a contract began later, because the copy cannot protect its work.
/// Also returns the highest version of a later row.
fn later_changes(directory: &Directory, made_up: &MadeUp) -> Result<(Vec<Arc<Operation>>, u64), Failure> {
    let layout = &directory.layout;
    let history = Some(Arc::new(History::new(layout)) as _);
    let view = View::new(Horizon { made_up: made_up.clone(), history, ..Horizon::default() });
    let mut lacks_contract = false;
    let mut row_version = 0;
    let mut operations = HashMap::new();
    let files = Files::new(&view, layout, directory.log());
    for number in
        files.numbers(FileKind::Cursor)?.into_iter().filter(|number| *number >= directory.cursor_file)
    {
        // Without a file's evidence, its operations stay in doubt.
        let Ok(Some(mut scan)) = files.scan(FileKind::Cursor, number) else { continue };
        while let Some(found) = scan.next()? {
            let is_later = found.header.kind == FrameKind::Commit && found.header.seq > directory.last_seq;
            let Some((_, deltas)) = read_body(&found.body).ok().filter(|_| is_later) else { continue };
            for record in deltas.map_while(Result::ok) {
                if let Record::Row(row) = &record {
                    row_version = row_version.max(row.version);
                }
                let Record::Delta(Delta::Ledger(delta)) = record else { continue };
                lacks_contract |= matches!(&delta, LedgerDelta::Contract(def) if directory.state.ledger().contract(def.group).is_none());
                for version in delta.operations() {
                    let known = operations.entry(version.id).or_insert_with(|| Arc::clone(version));
                    if known.effect != Effect::Confirmed || version.effect == Effect::Confirmed {
                        *known = Arc::clone(version);
                    }
                }
            }
        }
    }
    if lacks_contract {
        warn(CONTRACT_LOST);
    }
    Ok((operations.into_values().collect(), row_version))
}
