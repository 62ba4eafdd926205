//! `combctl evidence`: what the ledger says of an operation, proven from the files.
//!
//! Method: the state says where the operation ended up. The records that the cursor files still hold are then applied to a
//! ledger of their own that knows this one operation, by the rules of the daemon, so that records that never name it
//! are seen as well. What came before is in a checkpoint; what was settled long ago is a message of the archive.
//!
//! Invariant: what the records lead to is what the state says, or nothing is claimed.

use std::fmt::Write as _;
use std::sync::Arc;

use comb_broker::state::Ledger;
use comb_server::http::evidence::{full_record, full_statement, record};
use comb_storage::cursor::read_body;
use comb_storage::format::delta::Delta;
use comb_storage::format::ledger::{LedgerDelta, Operation};
use comb_storage::format::record::Record;
use comb_storage::types::{FileNumber, IdHash, OperationId, Seq};
use serde::Serialize;
use serde_json::{Map, Value, json};

use crate::directory::groups::each_group;
use crate::directory::{Directory, open_checkpoint};
use crate::failure::{Failure, bail, failure};
use crate::output::table::{Table, shown};
use crate::output::{Output, relative};

const HISTORY_COLUMNS: [&str; 7] = ["at", "event", "attemptId", "resultId", "by", "subject", "reason"];

/// The fields of the record that follow the history in text output.
const SUMMARY_FIELDS: [&str; 7] = [
    "verdict",
    "schemaVersion",
    "ackAttemptedAt",
    "conflictsWith",
    "deadLetters",
    "historyOmitted",
    "notRecorded",
];

/// A field of the operation's public record, what it was and what it is.
#[derive(Serialize)]
struct Change {
    field: String,
    from: Value,
    to: Value,
}

/// One thing in the files that says what became of the operation.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Witness {
    /// The file, relative to the data directory.
    file: String,
    position: u64,
    seq: u64,
    log_time_us: Option<u64>,
    /// What kind of record it is.
    record: &'static str,
    changes: Vec<Change>,
}

/// Runs the command; whether the operation is complete.
///
/// # Errors
/// It is not known, or the files cannot be read, or they contradict themselves.
pub(crate) fn run(directory: &mut Directory, id: &str, output: &Output) -> Result<bool, Failure> {
    let id = uuid::Uuid::try_parse(id)
        .map(|id| OperationId(id.as_u128()))
        .map_err(|_| failure!("{id:?} is not an operation id; expected a UUID such as {}", OperationId(0)))?;
    let mut trail = follow(directory, id)?;
    let in_memory = directory.state.ledger().operations.get(&id).cloned();
    let is_archived = in_memory.is_none();
    let operation = match in_memory {
        Some(operation) => operation,
        None => {
            let (operation, witness) = archived(directory, id)?.ok_or_else(|| unknown(id, &trail))?;
            trail.witnesses.push(witness);
            operation
        }
    };
    // Replaying the end of a lease adds to the history, which a checkpoint from before format version 3 lacks.
    let without_history = |known: &Arc<Operation>| {
        let mut operation = Operation::clone(known);
        operation.trail.clear(|trail| &mut trail.history);
        (operation, record(&directory.state.operation_view(known)))
    };
    if trail.last.as_ref().is_some_and(|last| without_history(last) != without_history(&operation)) {
        bail!(
            "the records of operation {id} do not match its state in the ledger; please report this with the output of `combctl dump --operation {id}`"
        );
    }
    comb_broker::state::load_letters(&mut directory.state, &operation)?;
    let report = directory.state.operation_report(directory.state.operation_view(&operation));
    let (completion, record) = (full_statement(&report), full_record(&report));
    let is_complete = completion.get("complete") == Some(&Value::Bool(true));
    let source = if is_archived { "archive" } else { "ledger" };
    let document = json!({
        "directory": output.about(directory),
        "completion": completion,
        "operation": record,
        "heldBy": source,
        "witnesses": trail.witnesses,
    });
    let mut text = output.head(directory);
    let said = shown("", completion.get("statement"));
    let history = record.get("history").and_then(Value::as_array).map_or(&[][..], Vec::as_slice);
    let _ = writeln!(text, "{said}\n\nHistory:\n\n{}", Table::of(&HISTORY_COLUMNS, history).text());
    for field in SUMMARY_FIELDS.into_iter().filter(|field| record.contains_key(*field)) {
        let _ = writeln!(text, "{field}: {}", shown("", record.get(field)));
    }
    let _ = writeln!(text, "\nSupporting records (from the {source}):\n");
    text.push_str(&table(&trail.witnesses));
    output.print(&document, &text)?;
    Ok(is_complete)
}

fn unknown(id: OperationId, trail: &Trail) -> Failure {
    let forgotten = trail.witnesses.iter().rev().find(|witness| witness.record == "forgotten");
    Failure::Plain(match forgotten {
        Some(witness) => format!(
            "operation {id} is beyond the horizon of its contract: it was removed by {}, byte {}, seq {}",
            witness.file, witness.position, witness.seq
        ),
        None => format!("there is no operation {id}, or it is beyond the horizon of its contract"),
    })
}

fn table(witnesses: &[Witness]) -> String {
    let word = |value: &Value| shown("", Some(value));
    let mut table = Table::new(&[">SEQ", ">LOG TIME", "FILE", ">BYTE", "RECORD", "CHANGED", "FROM", "TO"]);
    for witness in witnesses {
        let time = witness.log_time_us.map_or_else(String::new, |us| format!("{:.6} s", us as f64 / 1e6));
        let mut place = [
            witness.seq.to_string(),
            time,
            witness.file.clone(),
            witness.position.to_string(),
            witness.record.to_owned(),
        ];
        let changes = witness.changes.iter().map(|it| [it.field.clone(), word(&it.from), word(&it.to)]);
        for change in changes.chain(witness.changes.is_empty().then(Default::default)) {
            table.row([&std::mem::take(&mut place)[..], &change].concat());
        }
    }
    table.text()
}

/// What the cursor files and the checkpoint in front of them say.
#[derive(Default)]
struct Trail {
    witnesses: Vec<Witness>,
    /// Where the records lead.
    last: Option<Arc<Operation>>,
}

/// Follows an operation from the older checkpoint on, or from the newer one where files behind the older are damaged.
fn follow(directory: &Directory, id: OperationId) -> Result<Trail, Failure> {
    let mut failure = None;
    for checkpoint in directory.checkpoints.iter().copied().map(Some) {
        match follow_from(directory, id, checkpoint) {
            Ok(trail) => return Ok(trail),
            Err(error) => failure = Some(error),
        }
    }
    failure.map_or_else(|| follow_from(directory, id, None), Err)
}

fn follow_from(
    directory: &Directory,
    id: OperationId,
    checkpoint: Option<(Seq, FileNumber)>,
) -> Result<Trail, Failure> {
    let (after, first) = checkpoint.unwrap_or((Seq(0), FileNumber(1)));
    let mut follower = Follower { directory, id, ledger: Ledger::default(), trail: Trail::default() };
    // The checkpoint is asked only where the records in front of it do not tell.
    let mut absorbed = checkpoint.map(|(seq, _)| Absorbed::read(directory, seq, id)).transpose()?;
    each_group(directory, (first, after), |path, found| {
        let seq = found.header.seq;
        if seq > after
            && let Some(absorbed) = absorbed.take()
        {
            follower.take_in(absorbed);
        }
        let (_, deltas) =
            read_body(&found.body).map_err(|error| Failure::file(path, found.position, error))?;
        for delta in deltas {
            let delta = delta.map_err(|error| Failure::file(path, found.position, error))?;
            let Record::Delta(Delta::Ledger(delta)) = &delta else { continue };
            if let Some((record, changes)) = follower.apply(delta) {
                follower.trail.witnesses.push(Witness {
                    file: relative(&directory.layout, path),
                    position: found.position,
                    seq: seq.0,
                    log_time_us: Some(found.header.log_time.0),
                    record,
                    changes,
                });
            }
        }
        Ok(())
    })?;
    if let Some(absorbed) = absorbed {
        follower.take_in(absorbed);
    }
    Ok(follower.trail)
}

/// What a checkpoint says of the operation.
struct Absorbed {
    operation: Option<Arc<Operation>>,
    witness: Witness,
}

impl Absorbed {
    fn read(directory: &Directory, seq: Seq, id: OperationId) -> Result<Absorbed, Failure> {
        let path = directory.layout.checkpoint(seq);
        let mut decoder = open_checkpoint(&directory.view, &directory.layout, directory.log(), seq)?;
        let mut operation = None;
        decoder.for_each(|delta| {
            if let Delta::Ledger(delta) = delta
                && let Some(found) = delta.operations().iter().find(|found| found.id == id)
            {
                operation = Some(Arc::clone(found));
            }
            Ok(())
        })?;
        let witness = Witness {
            file: relative(&directory.layout, &path),
            position: 0,
            seq: seq.0,
            log_time_us: Some(decoder.info().log_time.0),
            record: "checkpoint",
            changes: Vec::new(),
        };
        Ok(Absorbed { operation, witness })
    }
}

/// A ledger that knows one operation.
struct Follower<'a> {
    directory: &'a Directory,
    id: OperationId,
    ledger: Ledger,
    trail: Trail,
}

impl Follower<'_> {
    /// Takes in what came before the first record that is still there.
    fn take_in(&mut self, absorbed: Absorbed) {
        let Absorbed { operation: Some(operation), mut witness } = absorbed else { return };
        if self.trail.last.is_some() {
            return;
        }
        self.ledger.apply(Arc::clone(&operation));
        witness.changes = self.changes(None, &operation);
        self.trail.witnesses.push(witness);
        self.trail.last = Some(operation);
    }

    /// Applies a record; what it is and what it changed, if it is about the operation.
    fn apply(&mut self, delta: &LedgerDelta) -> Option<(&'static str, Vec<Change>)> {
        let record = match delta {
            LedgerDelta::Operation(_) | LedgerDelta::Alike(_) => {
                let operation = delta.operations().iter().find(|operation| operation.id == self.id)?;
                self.ledger.apply(Arc::clone(operation));
                "operation"
            }
            LedgerDelta::Forgotten(id) if *id == self.id => {
                self.ledger.forget(*id);
                return Some(("forgotten", Vec::new()));
            }
            LedgerDelta::Passed { partition, group, next, time } => {
                self.ledger.passed((*partition, *group), *next, *time);
                "cursor passed"
            }
            LedgerDelta::LeaseEnded { partition, group, lease, time } => {
                self.ledger.lease_ended((*partition, *group), *lease, *time);
                "lease ended"
            }
            _ => return None,
        };
        let now = Arc::clone(self.ledger.operations.get(&self.id)?);
        let changes = self.changes(self.trail.last.as_deref(), &now);
        let is_named = record == "operation";
        self.trail.last = Some(now);
        (is_named || !changes.is_empty()).then_some((record, changes))
    }

    /// The fields of an operation's public record that differ. Without one before, those that differ from an
    /// operation of which nothing but its identity is known.
    fn changes(&self, before: Option<&Operation>, now: &Arc<Operation>) -> Vec<Change> {
        let before = before.cloned().unwrap_or_else(|| nothing_but_identity(now));
        let record = |operation: &Arc<Operation>| -> Map<String, Value> {
            record(&self.directory.state.operation_view(operation))
        };
        let (mut before, now) = (record(&Arc::new(before)), record(now));
        let mut changes = Vec::new();
        for (field, to) in now {
            let from = before.remove(&field).unwrap_or(Value::Null);
            if from != to {
                changes.push(Change { field, from, to });
            }
        }
        changes.extend(before.into_iter().map(|(field, from)| Change { field, from, to: Value::Null }));
        changes
    }
}

fn nothing_but_identity(operation: &Operation) -> Operation {
    Operation {
        id: operation.id,
        queue: operation.queue,
        group: operation.group,
        version: operation.version,
        fingerprint: operation.fingerprint,
        horizon_seconds: operation.horizon_seconds,
        ..Operation::default()
    }
}

/// A settled operation that has left memory, and the message that keeps it.
fn archived(
    directory: &mut Directory,
    id: OperationId,
) -> Result<Option<(Arc<Operation>, Witness)>, Failure> {
    let mut messages = directory.messages();
    let state = &mut directory.state;
    let queues = state.ledger().archives.iter().filter_map(|queue| state.queues().get(queue));
    let partitions: Vec<_> = queues.flat_map(|queue| queue.partitions.values()).collect();
    for partition in partitions {
        let start = state.partitions().get(&partition).map(|known| known.start).unwrap_or_default();
        // The newest copy is the one that counts.
        let hits = messages.find(state, partition, IdHash(id.0))?;
        let Some(offset) = hits.iter().map(|hit| hit.offset).filter(|offset| *offset >= start).max() else {
            continue;
        };
        let Some(run) = messages.run(state, partition, offset)? else { continue };
        let mut found = None;
        messages.read(partition, &run, (offset, offset), |_, entry| {
            found = Some(Operation::decode(entry.payload));
        })?;
        let path = messages.path(run.place.segment);
        let Some(operation) = found else { continue };
        let operation = operation.map_err(|error| Failure::file(&path, run.place.position, error))?;
        let frame = messages.frame(run.place)?;
        let witness = Witness {
            file: relative(&directory.layout, &path),
            position: frame.position,
            seq: frame.header.seq.0,
            log_time_us: Some(frame.header.log_time.0),
            record: "archive",
            changes: Vec::new(),
        };
        return Ok(Some((Arc::new(operation), witness)));
    }
    Ok(None)
}
