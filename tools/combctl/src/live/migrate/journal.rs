//! The progress of one queue: which source offsets are at which offsets in Comb.
//!
//! The file has one JSON line per update, and a partition's last line counts. A request is recorded and fsynced before
//! it is sent, so the next run can tell from Comb's offsets whether it was applied.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader, BufWriter, ErrorKind, Write as _};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::failure::Failure;
use crate::live::input;

/// The first message of a range that is consecutive in both brokers.
#[derive(Clone, Copy, Deserialize, Serialize)]
struct Anchor {
    source: u64,
    target: u64,
}

/// What the migration did to a cursor in Comb.
#[derive(Clone, Copy, Default, Deserialize, Serialize)]
pub(super) struct Seeks {
    /// The offset of the last seek, if it is known to have succeeded.
    pub(super) confirmed: Option<u64>,
    /// A cursor beyond this was moved by a consumer.
    pub(super) highest: u64,
}

/// The progress of one partition.
#[derive(Default, Deserialize, Serialize)]
pub(super) struct Copied {
    source_id: String,
    /// There are several if messages expired in the source before they were copied.
    anchors: Vec<Anchor>,
    /// The confirmed end of the partition in Comb.
    pub(super) end: u64,
    /// For each unconfirmed request, the end that it produces and its last transaction id.
    pub(super) unconfirmed: BTreeMap<u64, String>,
    /// By consumer group.
    pub(super) seeks: BTreeMap<String, Seeks>,
}

impl Copied {
    /// Returns the source offset at which copying continues.
    pub(super) fn resume(&mut self, source_id: &str) -> u64 {
        // A partition that the source deleted and recreated starts at offset 0 again.
        self.anchors.retain(|anchor| anchor.target < self.end && self.source_id == source_id);
        source_id.clone_into(&mut self.source_id);
        self.anchors.last().map_or(0, |last| last.source + (self.end - last.target))
    }

    /// Assigns an offset in Comb to the next message.
    pub(super) fn place(&mut self, source: u64, target: u64) {
        if self.anchors.last().is_none_or(|last| source - last.source != target - last.target) {
            self.anchors.push(Anchor { source, target });
        }
    }

    pub(super) fn confirm(&mut self, end: u64) {
        self.end = end;
        self.unconfirmed.retain(|later, _| *later > end);
    }

    /// The offset in Comb of the first copied message at or after a source offset.
    pub(super) fn translate(&self, source: u64) -> u64 {
        let (before, after) =
            self.anchors.split_at(self.anchors.partition_point(|anchor| anchor.source <= source));
        let limit = after.first().map_or(self.end, |next| next.target);
        before.last().map_or(limit, |anchor| limit.min(anchor.target + (source - anchor.source)))
    }
}

pub(super) struct Journal {
    path: PathBuf,
    /// By partition name.
    pub(super) partitions: BTreeMap<String, Copied>,
}

/// Creates the state directory, and locks it until the result is dropped.
pub(super) fn lock(directory: &Path) -> Result<File, Failure> {
    let open = || {
        fs::create_dir_all(directory)?;
        File::open(directory.join(".."))?.sync_all()?;
        File::open(directory)
    };
    let file = open()
        .map_err(|error| input::invalid(directory, error).note("set --state to a writable directory"))?;
    file.try_lock().map_err(|error| {
        input::invalid(directory, error).note("wait for the other migration that uses this directory")
    })?;
    Ok(file)
}

impl Journal {
    /// Reads the progress of the source queue with this id, without changing the file.
    pub(super) fn read(directory: &Path, queue_id: &str) -> Result<Journal, Failure> {
        let path = directory.join(format!("{}.ndjson", queue_id.replace('/', "-")));
        let mut partitions = BTreeMap::new();
        let mut file = match File::open(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Journal { path, partitions }),
            file => BufReader::new(file.map_err(|error| input::invalid(&path, error))?),
        };
        let mut line = Vec::new();
        // An incomplete last line was not fsynced, so its request was never sent.
        while file.read_until(b'\n', &mut line)? > 0 && line.ends_with(b"\n") {
            let (name, copied) = serde_json::from_slice(&line).map_err(|error| {
                input::invalid(&path, error).note("to start over, delete this file and the queue in Comb")
            })?;
            partitions.insert(name, copied);
            line.clear();
        }
        Ok(Journal { path, partitions })
    }

    pub(super) fn partition(&mut self, name: &str) -> &mut Copied {
        self.partitions.entry(name.to_owned()).or_default()
    }

    /// Replaces the file with one line per partition. Call it before the first `save`.
    pub(super) fn rewrite(&self) -> Result<(), Failure> {
        let temporary = self.path.with_extension("tmp");
        File::create(&temporary)
            .and_then(|file| self.write(&file, self.partitions.keys().map(String::as_str)))
            .and_then(|()| fs::rename(&temporary, &self.path))
            .and_then(|()| File::open(self.path.with_file_name("."))?.sync_all())
            .map_err(|error| input::invalid(&self.path, error))
    }

    /// Makes the progress of these partitions durable.
    pub(super) fn save<'a>(&self, names: impl IntoIterator<Item = &'a str>) -> Result<(), Failure> {
        let file = File::options().append(true).open(&self.path);
        file.and_then(|file| self.write(&file, names)).map_err(|error| input::invalid(&self.path, error))
    }

    fn write<'a>(&self, file: &File, names: impl IntoIterator<Item = &'a str>) -> io::Result<()> {
        let mut lines = BufWriter::new(file);
        for entry in names.into_iter().filter_map(|name| self.partitions.get_key_value(name)) {
            serde_json::to_writer(&mut lines, &entry)?;
            lines.write_all(b"\n")?;
        }
        lines.flush()?;
        file.sync_data()
    }
}
