//! `combctl inspect`: what is in a data directory.

pub(crate) mod disk_use;
pub(crate) mod listing;
pub(crate) mod rows;

use std::fmt::Write as _;
use std::path::Path;

use comb_broker::operation::steps::Standing;
use comb_broker::state::Group;
use comb_server::http::wire_time;
use comb_storage::engine::{Layout, history};
use comb_storage::format::attribute::{Owner, Timeline};
use comb_storage::format::file_header::FileKind;
use comb_storage::format::superblock::Superblock;
use comb_storage::io::{Fs as _, OsFs};
use comb_storage::types::{FileNumber, QueueId, Seq};
use serde_json::{Value, json};

use self::disk_use::{DiskUse, partition_bytes};
use self::listing::{Listing, print_json};
use crate::directory::partitions::PartitionWalk;
use crate::directory::{Directory, checkpoint_info, identify};
use crate::failure::{Failure, failure};
use crate::output::Output;
use crate::output::table::{Table, lines};

/// Runs the command; whether a start would succeed, and the archive lists all offloaded segments.
///
/// # Errors
/// It is no data directory, it cannot be read, or there is no such queue.
pub(crate) fn run(path: &Path, queue: Option<&str>, output: &Output) -> Result<bool, Failure> {
    let (layout, superblock, live) = identify(path)?;
    let files = files(&layout)?;
    let mut document = json!({"superblock": described(&superblock), "files": files, "liveProcess": live});
    let has_objects = archives(&layout, &mut document)?;
    let mut has_all_rows = true;
    let looked = Directory::look(
        || Directory::open(path),
        |directory| {
            add(&mut document, "superblock", described(&directory.superblock));
            has_all_rows = directory.lost_rows.is_empty();
            add(&mut document, "log", output.about(directory));
            add(&mut document, "checkpoints", checkpoints(directory));
            add(&mut document, "recovery", recovery(directory)?);
            add(&mut document, "member", crate::directory::member::describe(directory)?);
            let used = DiskUse::measure(&mut directory.messages(), &mut directory.state)?;
            add(&mut document, "segments", segments(directory, &used));
            state(directory, &used, queue, &mut document)
        },
    );
    let is_sound = looked.is_ok() && has_all_rows;
    let listings = match looked {
        Ok(listings) => listings,
        Err(Failure::Refused { why, .. }) => {
            add(&mut document, "refused", why.into());
            Vec::new()
        }
        Err(Failure::Outage(_)) => Vec::new(),
        Err(other) => return Err(other),
    };
    let outage = crate::directory::remote::check_reachable().err().map(|error| error.to_string());
    add(&mut document, "archiveError", outage.clone().into());
    match output.is_json {
        true => print_json(&document, listings, output)?,
        false => {
            output.text(&text(&document))?;
            listings.into_iter().try_for_each(|listing| listing.print_text(output))?;
            if let Some(cause) = &outage {
                output.text(&format!("\nThe figures for offloaded messages are estimates: {cause}\n"))?;
            }
            output.text(&missing_objects(&document))?;
        }
    }
    Ok(is_sound && has_objects && outage.is_none())
}

/// Adds the archives that hold offloaded segments. Returns `false` if they lack an object.
fn archives(layout: &Layout, document: &mut Value) -> Result<bool, Failure> {
    let archives = comb_cluster::archive::RemoteSegments::dependencies(layout).unwrap_or_default();
    let missing = match archives.is_empty() {
        true => Vec::new(),
        false => match crate::directory::remote::segments()?.unlisted(layout) {
            Err(_) if crate::directory::remote::check_reachable().is_err() => Vec::new(),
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
    let timeline = directory.state.attributes().get::<Timeline>(Owner::Log);
    let oldest = crate::directory::timeline::oldest(directory.layout.root())?;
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
            "tables": comb_broker::state::TableFiles::listed(&directory.view, &directory.layout, block.log, seq).len(),
            "replayFrom": directory.layout.path(FileKind::Cursor, FileNumber(info.cursor_file)).file_name().map(|name| name.to_string_lossy().into_owned()),
            "usable": true,
        }),
        Err(error) => json!({"seq": seq.0, "usable": false, "error": error.to_string()}),
    };
    named.map(describe).collect()
}

fn segments(directory: &Directory, used: &DiskUse) -> Value {
    let describe = |(number, segment): (FileNumber, &comb_storage::index::Segment)| {
        let ratio = segment.live() as f64 / segment.messages().max(1) as f64;
        json!({
            "segment": number.0,
            "messages": segment.messages(),
            "live": segment.live(),
            "liveRatio": (ratio * 1000.0).round() / 1000.0,
            "usefulBytes": used.segments.get(&number).unwrap_or(&0) + segment.bare_bytes(),
            "indexed": segment.is_indexed(),
        })
    };
    directory.state.index().segments().map(describe).collect()
}

/// Adds everything that needs the state. For one queue, it returns the partitions and cursors.
fn state(
    directory: &mut Directory,
    used: &DiskUse,
    only: Option<&str>,
    document: &mut Value,
) -> Result<Vec<Listing>, Failure> {
    let mut messages = directory.messages();
    let state = &mut directory.state;
    let mut ids: Vec<QueueId> = match only {
        None => state.queues().names().map(|(_, id)| id).collect(),
        Some(name) => {
            let known = state.queues().id_of(name);
            vec![known.ok_or_else(|| failure!("there is no queue {name:?}"))?]
        }
    };
    ids.sort_unstable();
    let (mut queues, mut groups) = (vec![], vec![]);
    let mut partitions = Listing::new("partitions", &["partition", "id", "first", "next", "bytes", "newest"]);
    let fields = &["partition", "group", "next", "waiting", "retriesUsed", "leaseId", "leasedTo"];
    let mut cursors = Listing::new("cursors", fields);
    for id in ids {
        let Some(queue) = state.queues().get(&id) else { continue };
        let members = queue.groups.values().filter_map(|id| state.groups().get(id));
        // Each with its waiting messages and its leases.
        let mut members: Vec<(Group, u64, u64)> = members.map(|group| (group.clone(), 0, 0)).collect();
        members.sort_by(|one, other| one.0.name.cmp(&other.0.name));
        let (mut walk, mut count) = (PartitionWalk::new(id), 0);
        while let Some(id) = walk.next(state)? {
            let Some(partition) = state.partitions().get(&id) else { continue };
            let (name, start, next, newest) =
                (partition.name.clone(), partition.start, partition.next, partition.last_created);
            count += next.0.saturating_sub(start.0);
            for (section, (group, waiting, leased)) in (0..).zip(&mut members) {
                let cursor = messages.cursor(state, id, group.id)?.unwrap_or_default();
                let behind = next.0.saturating_sub(cursor.next.0);
                *waiting += behind;
                *leased += u64::from(cursor.lease.is_some());
                if only.is_some() {
                    let row = json!({
                        "partition": &*name,
                        "group": &*group.name,
                        "next": cursor.next.0,
                        "waiting": behind,
                        "retriesUsed": cursor.retries_used,
                        "leaseId": cursor.lease.map(|lease| lease.id.text()),
                        "leasedTo": cursor.lease.map(|lease| lease.end.0),
                    });
                    cursors.add(section, id, &row)?;
                }
            }
            if only.is_some() {
                let row = json!({
                    "partition": &*name,
                    "id": id.0,
                    "first": start.0,
                    "next": next.0,
                    "bytes": partition_bytes(&mut messages, state, id)?,
                    "newest": (newest.0 > 0).then(|| wire_time(newest)),
                });
                partitions.add(0, id, &row)?;
            }
        }
        let Some(queue) = state.queues().get(&id) else { continue };
        let letters = members.iter().map(|(group, ..)| u64::from(group.letters)).sum::<u64>();
        queues.push(json!({
            "queue": &*queue.name,
            "partitions": queue.partitions.len(),
            "messages": count,
            "groups": members.len(),
            "deadLetters": letters,
            "bytes": used.queues.get(&id).unwrap_or(&0),
            "deadLetterBytes": used.dead_letters.get(&id).unwrap_or(&0),
            "evidenceBytes": used.evidence.get(&id).unwrap_or(&0),
            "created": wire_time(queue.created),
        }));
        for (group, waiting, leased) in members {
            groups.push(json!({
                "queue": &*queue.name,
                "group": &*group.name,
                "waiting": waiting,
                "leases": leased,
                "deadLetters": group.letters,
                "contractVersion": state.ledger().current(group.id).map(|def| def.version),
                "openOperations": state.ledger().open(group.id),
            }));
        }
    }
    add(document, "queues", queues.into());
    add(document, "groups", groups.into());
    if only.is_some() {
        return Ok(vec![partitions, cursors]);
    }
    let count = |standing: &Standing| {
        (state.ledger().count(*standing) > 0)
            .then(|| json!({"state": standing.name(), "operations": state.ledger().count(*standing)}))
    };
    add(document, "operations", Standing::ALL.iter().filter_map(count).collect());
    add(document, "tables", crate::inspect::rows::tables(state));
    Ok(Vec::new())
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
    let tables: [(&str, &[&str]); 9] = [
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
    text
}
