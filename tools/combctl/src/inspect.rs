//! `combctl inspect`: what is in a data directory.

use std::fmt::Write as _;
use std::path::Path;

use comb::broker::evidence::steps::Standing;
use comb::broker::state::{Group, Queue};
use comb::engine::{Layout, history};
use comb::format::attribute::Owner;
use comb::format::attribute::timeline::Timeline;
use comb::format::file_header::FileKind;
use comb::format::superblock::Superblock;
use comb::http::wire_time;
use comb::io::{Fs as _, OsFs};
use comb::types::{FileNumber, PartitionId, QueueId, Seq};
use serde_json::{Value, json};

use crate::directory::{Directory, checkpoint_info, identify};
use crate::disk_use::{DiskUse, partition_bytes};
use crate::failure::Failure;
use crate::output::Output;
use crate::table::{Table, lines};

/// Runs the command; whether a start would succeed, and the archive lists all offloaded segments.
///
/// # Errors
/// It is no data directory, it cannot be read, or there is no such queue.
pub(crate) fn run(path: &Path, queue: Option<&str>, output: &Output) -> Result<bool, Failure> {
    let (layout, superblock, live) = identify(path)?;
    let files = files(&layout)?;
    let mut document = json!({"superblock": described(&superblock), "files": files, "liveProcess": live});
    let has_objects = archives(&layout, &mut document)?;
    let looked = Directory::look(
        || Directory::open(path),
        |directory| {
            add(&mut document, "superblock", described(&directory.superblock));
            add(&mut document, "log", output.about(directory));
            add(&mut document, "checkpoints", checkpoints(directory));
            add(&mut document, "recovery", recovery(directory)?);
            add(&mut document, "member", crate::member::describe(directory)?);
            let used = DiskUse::measure(&mut directory.messages(), &mut directory.state)?;
            add(&mut document, "segments", segments(directory, &used));
            state(directory, &used, queue, &mut document)
        },
    );
    let is_sound = match looked {
        Ok(()) => true,
        Err(Failure::Refused { why, .. }) => {
            add(&mut document, "refused", why.into());
            false
        }
        Err(Failure::Outage(_)) => false,
        Err(other) => return Err(other),
    };
    let outage = crate::remote::check_reachable().err().map(|error| error.to_string());
    add(&mut document, "archiveError", outage.clone().into());
    match output.is_json {
        true => output.json(&document)?,
        false => output.text(&text(&document))?,
    }
    Ok(is_sound && has_objects && outage.is_none())
}

/// Adds the archives that hold offloaded segments. Returns `false` if they lack an object.
fn archives(layout: &Layout, document: &mut Value) -> Result<bool, Failure> {
    let archives = comb::unstable::RemoteSegments::dependencies(layout).unwrap_or_default();
    let missing = match archives.is_empty() {
        true => Vec::new(),
        false => match crate::remote::segments()?.unlisted(layout) {
            Err(_) if crate::remote::check_reachable().is_err() => Vec::new(),
            names => names?,
        },
    };
    let rows = archives
        .iter()
        .map(|(url, it)| json!({"url": url, "segments": it.segments.len(), "bytes": it.bytes}));
    add(document, "remote", rows.collect());
    add(document, "missingObjects", json!(missing));
    Ok(missing.is_empty())
}

/// The paragraph about the `missingObjects` of a document.
pub(crate) fn missing_objects(document: &Value) -> String {
    let names = document.get("missingObjects").and_then(Value::as_array).into_iter().flatten();
    match names.filter_map(Value::as_str).collect::<Vec<_>>().join("\n") {
        names if names.is_empty() => names,
        names => format!(
            "\nThese archive objects are missing or truncated; `combctl verify` shows what is lost:\n{names}\n"
        ),
    }
}

pub(crate) fn add(document: &mut Value, field: &str, value: Value) {
    if let Some(object) = document.as_object_mut() {
        object.insert(field.to_owned(), value);
    }
}

fn described(block: &Superblock) -> Value {
    json!({
        "log": block.log.text(),
        "generation": block.generation,
        "epoch": block.epoch.0,
        "checkpoint": block.checkpoint.0,
        "previousCheckpoint": block.previous_checkpoint.0,
        "cleanSeq": block.clean_seq.0,
    })
}

/// How many files of which kind there are, and what they take.
fn files(layout: &Layout) -> Result<Value, Failure> {
    let disk = OsFs::buffered();
    let mut rows = Vec::new();
    let mut listed = |kind: &str, directory: &Path, ending: &str| -> Result<(), Failure> {
        let entries = match disk.list(directory) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Vec::new(),
            entries => entries?,
        };
        let files = entries.iter().filter(|entry| !entry.directory && entry.name.ends_with(ending));
        let (count, bytes) = files.fold((0_u64, 0), |(count, bytes), entry| (count + 1, bytes + entry.bytes));
        rows.push(json!({"kind": kind, "files": count, "bytes": bytes}));
        Ok(())
    };
    listed("segments", &layout.dir(FileKind::Segment), ".seg")?;
    listed("segment indexes", &layout.dir(FileKind::Segment), ".idx")?;
    listed("cursor files", &layout.dir(FileKind::Cursor), ".wal")?;
    listed("checkpoints", &layout.dir(FileKind::Checkpoint), ".ckpt")?;
    listed("partition tables", &layout.dir(FileKind::Checkpoint), ".tab")?;
    listed("partition table copies", &layout.dir(FileKind::Checkpoint), ".copy")?;
    listed("id maps", &layout.root().join("ids"), ".map")?;
    listed("being prepared", &layout.spare_dir(), "")?;
    listed("quarantine", &layout.quarantine_dir(), "")?;
    listed("history", &history::directory(layout), "")?;
    Ok(rows.into())
}

/// The recovery window of the last daemon, and how far back `restore` reaches.
fn recovery(directory: &Directory) -> Result<Value, Failure> {
    let timeline = directory.state.attributes.get::<Timeline>(Owner::Log);
    let oldest = crate::timeline::oldest(directory.layout.root())?;
    Ok(json!({
        "recoveryWindowSeconds": timeline.map_or(0, |timeline| timeline.window_seconds),
        "restorableFromSeq": oldest.as_ref().map(|point| point.seq.0),
        "restorableFromTime": oldest.and_then(|point| point.known_time()).map(wire_time),
    }))
}

fn checkpoints(directory: &Directory) -> Value {
    let block = &directory.superblock;
    let named = [block.checkpoint, block.previous_checkpoint].into_iter().filter(|seq| *seq > Seq(0));
    let describe = |seq: Seq| match checkpoint_info(&directory.view, &directory.layout, block.log, seq) {
        Ok(info) => json!({
            "seq": seq.0,
            "until": info.until.0,
            "records": info.records,
            "tables": comb::unstable::tables::TableFiles::listed(&directory.view, &directory.layout, block.log, seq).len(),
            "replayFrom": directory.layout.path(FileKind::Cursor, FileNumber(info.cursor_file)).file_name().map(|name| name.to_string_lossy().into_owned()),
            "usable": true,
        }),
        Err(error) => json!({"seq": seq.0, "usable": false, "error": error.to_string()}),
    };
    named.map(describe).collect()
}

fn segments(directory: &Directory, used: &DiskUse) -> Value {
    let describe = |(number, segment): (FileNumber, &comb::index::Segment)| {
        let ratio = segment.live() as f64 / segment.messages().max(1) as f64;
        json!({
            "segment": number.0,
            "messages": segment.messages(),
            "live": segment.live(),
            "liveRatio": (ratio * 1000.0).round() / 1000.0,
            "usefulBytes": used.segments.get(&number).unwrap_or(&0) + comb::unstable::bare_bytes(segment),
            "indexed": segment.is_indexed(),
        })
    };
    directory.state.index.segments().map(describe).collect()
}

/// Adds everything that needs the state.
fn state(
    directory: &mut Directory,
    used: &DiskUse,
    only: Option<&str>,
    document: &mut Value,
) -> Result<(), Failure> {
    let mut messages = directory.messages();
    let state = &mut directory.state;
    let mut ids: Vec<QueueId> = match only {
        None => state.queue_names.values().copied().collect(),
        Some(name) => {
            let known = state.queue_names.get(name).copied();
            vec![known.ok_or_else(|| Failure::Plain(format!("there is no queue {name:?}")))?]
        }
    };
    ids.sort_unstable();
    let (mut queues, mut groups, mut partitions, mut cursors) = (vec![], vec![], vec![], vec![]);
    for id in ids {
        let Some(queue) = state.queues.get(&id) else { continue };
        let own: Vec<PartitionId> = queue.partitions.values().collect();
        let mut members: Vec<Group> =
            queue.groups.values().filter_map(|id| state.groups.get(id).cloned()).collect();
        members.sort_by(|one, other| one.name.cmp(&other.name));
        let stored = own.iter().filter_map(|id| state.partitions.get(id));
        let count: u64 = stored.map(|known| known.next.0.saturating_sub(known.start.0)).sum();
        let letters = members.iter().map(|group| u64::from(group.letters)).sum::<u64>();
        let name = queue.name.to_string();
        queues.push(queue_row(queue, used, own.len(), members.len(), count, letters));
        for group in &members {
            let (mut waiting, mut leased) = (0, 0_u64);
            for partition in &own {
                let cursor = messages.cursor(state, *partition, group.id)?.unwrap_or_default();
                let Some(known) = state.partitions.get(partition) else { continue };
                let behind = known.next.0.saturating_sub(cursor.next.0);
                waiting += behind;
                leased += u64::from(cursor.lease.is_some());
                if only.is_some() {
                    cursors.push(json!({
                        "partition": &*known.name,
                        "group": &*group.name,
                        "next": cursor.next.0,
                        "waiting": behind,
                        "retriesUsed": cursor.retries_used,
                        "leaseId": cursor.lease.map(|lease| lease.id.text()),
                        "leasedTo": cursor.lease.map(|lease| lease.end.0),
                    }));
                }
            }
            groups.push(json!({
                "queue": name,
                "group": &*group.name,
                "waiting": waiting,
                "leases": leased,
                "deadLetters": group.letters,
                "contractVersion": state.ledger.contract(group.id).map(|bound| bound.version),
                "openOperations": state.ledger.open(group.id),
            }));
        }
        for id in own.iter().filter(|_| only.is_some()) {
            let bytes = partition_bytes(&mut messages, state, *id)?;
            let Some(partition) = state.partitions.get(id) else { continue };
            partitions.push(json!({
                "partition": &*partition.name,
                "id": partition.id.0,
                "first": partition.start.0,
                "next": partition.next.0,
                "bytes": bytes,
                "newest": (partition.last_created.0 > 0).then(|| wire_time(partition.last_created)),
            }));
        }
    }
    add(document, "queues", queues.into());
    add(document, "groups", groups.into());
    if only.is_some() {
        add(document, "partitions", partitions.into());
        add(document, "cursors", cursors.into());
    } else {
        let count = |standing: &Standing| {
            (state.ledger.count(*standing) > 0)
                .then(|| json!({"state": standing.name(), "operations": state.ledger.count(*standing)}))
        };
        add(document, "operations", Standing::ALL.iter().filter_map(count).collect());
        add(document, "tables", crate::rows::tables(state));
    }
    Ok(())
}

fn queue_row(
    queue: &Queue,
    used: &DiskUse,
    partitions: usize,
    groups: usize,
    messages: u64,
    letters: u64,
) -> Value {
    json!({
        "queue": &*queue.name,
        "partitions": partitions,
        "messages": messages,
        "groups": groups,
        "deadLetters": letters,
        "bytes": used.queues.get(&queue.id).unwrap_or(&0),
        "deadLetterBytes": used.dead_letters.get(&queue.id).unwrap_or(&0),
        "evidenceBytes": used.evidence.get(&queue.id).unwrap_or(&0),
        "created": wire_time(queue.created),
    })
}

fn text(document: &Value) -> String {
    let part = |name: &str| document.get(name).unwrap_or(&Value::Null);
    let mut text = lines(
        &["log", "generation", "epoch", "checkpoint", "previousCheckpoint", "cleanSeq"],
        part("superblock"),
    );
    if let Some(pid) = part("liveProcess").as_str() {
        let _ = writeln!(
            text,
            "\nProcess {pid} is writing to this directory; changes made after this command started are not shown."
        );
    }
    if part("log").is_object() {
        let _ = write!(text, "\n{}", lines(&["lastSeq", "watermark", "cutSeq", "logTimeUs"], part("log")));
        let fields = ["recoveryWindowSeconds", "restorableFromSeq", "restorableFromTime"];
        let _ = write!(text, "\n{}", lines(&fields, part("recovery")));
    }
    if part("member").is_object() {
        let fields = ["nodeId", "restorableTerm", "restorableSeq", "raftLogCommits", "problem"];
        let _ = writeln!(
            text,
            "\nThis is a cluster member. If the majority is lost, restore the survivor with the highest restorable\n\
             term, and among those the one with the highest restorable seq."
        );
        text += &lines(&fields, part("member"));
    }
    let tables: [(&str, &[&str]); 11] = [
        ("files", &["kind", "files", "bytes"]),
        ("remote", &["url", "segments", "bytes"]),
        ("checkpoints", &["seq", "until", "records", "tables", "replayFrom", "usable", "error"]),
        ("segments", &["segment", "messages", "live", "liveRatio", "usefulBytes", "indexed"]),
        (
            "queues",
            &[
                "queue",
                "partitions",
                "messages",
                "groups",
                "deadLetters",
                "bytes",
                "deadLetterBytes",
                "evidenceBytes",
                "created",
            ],
        ),
        (
            "groups",
            &["queue", "group", "waiting", "leases", "deadLetters", "contractVersion", "openOperations"],
        ),
        ("partitions", &["partition", "id", "first", "next", "bytes", "newest"]),
        ("cursors", &["partition", "group", "next", "waiting", "retriesUsed", "leaseId", "leasedTo"]),
        ("operations", &["state", "operations"]),
        ("tables", &["table", "rows", "memoryBytes"]),
        ("refused", &[]),
    ];
    for (name, fields) in tables {
        match part(name) {
            Value::Array(rows) if !rows.is_empty() => {
                let _ = write!(text, "\n{}", Table::of(fields, rows).text());
            }
            Value::String(why) => {
                let _ = writeln!(text, "\nThe daemon cannot start: {why}");
            }
            _ => {}
        }
    }
    if let Some(cause) = part("archiveError").as_str() {
        let _ = writeln!(text, "\nThe figures for offloaded messages are estimates: {cause}");
    }
    text + &missing_objects(document)
}
