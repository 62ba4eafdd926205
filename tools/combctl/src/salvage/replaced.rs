//! `combctl salvage` of a file in which a member has saved the commits that a leader replaced after a power cut.
//!
//! The cluster has continued without them, so they cannot be applied. Their messages and timers are written to files, and
//! their other changes are counted.

use std::collections::{BTreeMap, HashMap};
use std::path::Path;

use comb_broker::state::{State, peek_partition};
use comb_cluster::replication::ReplacedCommits;
use comb_server::http::wire_time;
use comb_storage::format::delta::Delta;
use comb_storage::format::entry::Entry;
use comb_storage::format::record::Record;
use comb_storage::format::row::{RowRecord, Space};
use comb_storage::format::run::RunForm;
use comb_storage::format::timer::Timer;
use comb_storage::types::{Offset, PartitionId, QueueId};
use serde_json::json;

use crate::backup::spool::Spool;
use crate::directory::Directory;
use crate::directory::partitions::Loading;
use crate::export::{Message, with_raw};
use crate::failure::{Failure, failure};
use crate::output::Output;

const UNKNOWN_QUEUE: &str = "salvaged-0";

/// The definitions of the replaced commits take precedence, because the cluster has given their ids to other objects.
struct Reader<'a> {
    state: &'a State,
    queues: HashMap<QueueId, String>,
    partitions: HashMap<PartitionId, (QueueId, String)>,
    /// The line of each timer, by its row key.
    timers: BTreeMap<Vec<u8>, String>,
    /// The number of the other changes of each kind.
    changes: BTreeMap<&'static str, u64>,
    has_unknown_queue: bool,
}

impl Reader<'_> {
    fn count(&mut self, kind: &'static str) {
        *self.changes.entry(kind).or_default() += 1;
    }

    fn note(&mut self, record: Record<'_>) {
        match record {
            Record::Delta(Delta::Queue(def)) => {
                self.queues.insert(def.queue, def.name.to_owned());
                self.count("queue options");
            }
            Record::Delta(Delta::Partition(def)) => {
                self.partitions.insert(def.partition, (def.queue, def.name.to_owned()));
            }
            Record::Delta(Delta::Cursor(_)) => self.count("acks, leases and seeks"),
            Record::Delta(Delta::Ledger(_)) => self.count("evidence"),
            Record::Delta(Delta::QueueDeleted(_) | Delta::PartitionDeleted(_) | Delta::GroupDeleted(_)) => {
                self.count("deletions")
            }
            Record::Row(RowRecord { space: Space::Timers, key, value, .. }) => {
                if let Some(line) = value.and_then(|value| timer_line(key, value)) {
                    self.timers.insert(key.to_vec(), line);
                } else {
                    self.timers.remove(key);
                    self.count("schedules, and cancelled or fired timers");
                }
            }
            Record::Row(_) => self.count("keys, locks and streams"),
            _ => self.count("other records"),
        }
    }

    /// The names of the queue and the partition.
    fn names(&mut self, id: PartitionId) -> Result<(String, String), Failure> {
        let known = match self.partitions.get(&id) {
            Some(known) => Some(known.clone()),
            None => peek_partition(self.state, id)?.map(|(queue, name, _)| (queue, name)),
        };
        let (queue, partition) = known.unwrap_or_else(|| (QueueId(0), format!("partition-{id}")));
        let current = || Some(self.state.queues().get(&queue)?.name.to_string());
        let queue = self.queues.get(&queue).cloned().or_else(current);
        self.has_unknown_queue |= queue.is_none();
        Ok((queue.unwrap_or_else(|| UNKNOWN_QUEUE.to_owned()), partition))
    }
}

/// `None` for a schedule, which has another prefix.
fn timer_line(key: &[u8], value: &[u8]) -> Option<String> {
    let timer = Timer::decode(key, value)
        .ok()
        .filter(|it| key.starts_with(&comb_broker::state::timer_prefix(it.queue)))?;
    let (Timer { queue, partition, created, .. }, entry) = (timer, &Entry::decode(timer.entry).ok()?.0);
    let message = Message { queue, partition, offset: Offset(0), created, entry, is_repeat: false };
    let head = json!({"timerKey": timer.key, "deliverAt": wire_time(timer.deliver_at)});
    Some(with_raw(&head, "message", &message.line()) + "\n")
}

/// Runs the command. The result is false, because such a file exists only if changes may have been lost.
pub(super) fn run(path: &Path, target: &Path, output: &Output) -> Result<bool, Failure> {
    let rejected = |problem: &str| failure!("{} {problem}", path.display());
    let root = std::path::absolute(path)?.ancestors().nth(2).map(Path::to_owned);
    let root = root.filter(|root| {
        path.extension().is_some_and(|it| it == "commits") && root.join("SUPERBLOCK").exists()
    });
    let root = root.ok_or_else(|| {
        rejected("is neither a data directory nor a file of commits in the quarantine/ of one")
    })?;
    let content =
        std::fs::read(path).map_err(|error| comb_storage::io::with_path(&error, "reading", path))?;
    let replaced =
        ReplacedCommits::decode(content).ok_or_else(|| rejected("is corrupt or of a later release"))?;
    let (mut messages, mut timers) =
        (Spool::beside(target, ".ndjson")?, Spool::beside(target, ".timers.ndjson")?);
    let directory = Loading::Paged.during(|| Directory::open(&root))?;
    let (queues, partitions, changes) = Default::default();
    let mut reader = Reader {
        state: &directory.state,
        queues,
        partitions,
        timers: BTreeMap::new(),
        changes,
        has_unknown_queue: false,
    };
    for (deltas, runs) in replaced.commits() {
        for record in deltas {
            reader.note(record.map_err(|error| Failure::file(path, 0, error))?);
        }
        for run in runs {
            let run = run.map_err(|error| Failure::file(path, 0, error))?;
            if run.header.form != RunForm::Pushed {
                continue;
            }
            let (queue, partition) = &reader.names(run.header.partition)?;
            let (created, last, mut lines) = (run.header.created, Offset(run.header.end().0 - 1), Vec::new());
            let read =
                run.header.messages(run.entries, run.header.base, last, &mut |offset, entry: &Entry<'_>| {
                    // The cluster still has the failed message or the dead letter of such a copy.
                    if partition.is_empty() || entry.transaction_id.starts_with("dlq:") {
                        reader.count("new or replayed dead letters");
                    } else {
                        lines.push(
                            Message { queue, partition, offset, created, entry, is_repeat: false }.line()
                                + "\n",
                        );
                    }
                });
            read.map_err(|damage| Failure::file(path, 0, damage))?;
            lines.iter().try_for_each(|line| messages.append(line, 1))?;
        }
    }
    reader.timers.values().try_for_each(|line| timers.append(line, 1))?;
    messages.finish().and(timers.finish())?;
    report(&reader, &replaced, [&messages, &timers], output)?;
    Ok(false)
}

fn report(
    reader: &Reader<'_>,
    replaced: &ReplacedCommits,
    [messages, timers]: [&Spool; 2],
    output: &Output,
) -> Result<(), Failure> {
    let mut notes = vec![
        "the cluster has continued without these commits. They were never confirmed, unless a member's disk has lost its last \
         write in the power cut; their producers may have given up, or sent them again"
            .to_owned(),
    ];
    if replaced.may_be_committed {
        notes.push(
            "this member was too far behind to compare them, so the cluster may have had some, and its workers may have \
             finished those; an import stores them again once they have expired"
                .to_owned(),
        );
    }
    if messages.messages > 0 {
        notes.push(format!(
            "{} contains {} messages for `combctl import`. If a transaction pushed some, its inputs were delivered again; leave \
             out the lines that its worker then pushed under new ids",
            messages.path.display(),
            messages.messages
        ));
    }
    if reader.has_unknown_queue {
        notes.push(format!(
            "the partitions of the messages in the queue {UNKNOWN_QUEUE} were removed since; import those lines with --into QUEUE"
        ));
    }
    if timers.messages > 0 {
        notes.push(format!(
            "{} contains {} timers and delayed messages, which `import` does not read; set them again if they are missing",
            timers.path.display(),
            timers.messages
        ));
    }
    notes.extend(
        reader
            .changes
            .iter()
            .map(|(kind, count)| format!("changes that cannot be imported, of {kind}: {count}")),
    );

    let file = |spool: &Spool| (spool.messages > 0).then(|| spool.path.display().to_string());
    let document = json!({
        "messages": messages.messages,
        "messagesIn": file(messages),
        "timers": timers.messages,
        "timersIn": file(timers),
        "otherChanges": reader.changes,
        "notes": notes,
    });
    Ok(output.print(&document, &(notes.join("\n") + "\n"))?)
}
