//! The files in which a read or the scrub has found corruption.

use std::collections::BTreeSet;
use std::fmt;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::sync::Mutex;
use crate::types::FileNumber;

/// The maximum number of recorded suspects. Further ones are ignored until the scrub finds them again in its next pass.
const SUSPECTS_MAX: usize = 256;

/// A file in which corruption was found, classified by how it is repaired.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Suspect {
    /// A cursor file, a checkpoint or the superblock. The state in memory has their contents.
    State,
    /// Both copies of a partition table. Only a snapshot from another member can replace them.
    Table,
    /// A segment or its index.
    Segment(FileNumber),
}

impl Suspect {
    pub fn of(path: &Path) -> Suspect {
        let is_segment = path.extension().is_some_and(|extension| extension == "seg" || extension == "idx");
        let number = path.file_stem().and_then(|stem| stem.to_str()?.parse().ok()).filter(|_| is_segment);
        number.map_or(Suspect::State, |number| Suspect::Segment(FileNumber(number)))
    }
}

impl fmt::Display for Suspect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Suspect::State => f.write_str("a cursor file or checkpoint"),
            Suspect::Table => f.write_str("a partition table"),
            Suspect::Segment(number) => write!(f, "segment {}", number.0),
        }
    }
}

/// The files of an open data directory in which corruption was found. Only a cluster member repairs them.
#[derive(Debug, Default)]
pub struct Suspects {
    files: Mutex<BTreeSet<Suspect>>,
    cleared: AtomicU64,
}

impl Suspects {
    pub fn note(&self, suspect: Suspect) {
        let mut files = self.files.lock();
        if files.len() < SUSPECTS_MAX {
            files.insert(suspect);
        }
    }

    /// Removes a suspect because its file is repaired or no longer in use.
    pub fn clear(&self, suspect: Suspect) {
        self.cleared.fetch_add(self.files.lock().remove(&suspect).into(), Ordering::Relaxed);
    }

    /// How many suspects have been cleared.
    pub fn cleared(&self) -> u64 {
        self.cleared.load(Ordering::Relaxed)
    }

    pub fn contains(&self, suspect: Suspect) -> bool {
        self.files.lock().contains(&suspect)
    }

    pub fn segments(&self) -> Vec<FileNumber> {
        let segment = |suspect| if let Suspect::Segment(number) = suspect { Some(number) } else { None };
        self.list().into_iter().filter_map(segment).collect()
    }

    pub fn list(&self) -> Vec<Suspect> {
        self.files.lock().iter().copied().collect()
    }
}
