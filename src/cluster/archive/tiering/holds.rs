//! Holds: objects with which a copy of a data directory keeps an archive's retention from deleting its segments.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;

use comb_storage::engine::Objects;
use comb_storage::types::LogId;
use serde::{Deserialize, Serialize};

use crate::archive::Result;
use crate::archive::object::{self, HOLDS, fingerprint};
use crate::archive::store::Store;

#[derive(Serialize, Deserialize)]
pub(in crate::archive) struct Hold {
    /// The host and the path of the copy when it was made.
    pub(in crate::archive) holder: String,
    pub(in crate::archive) segments: BTreeSet<u64>,
}

impl Hold {
    pub(super) fn new(directory: &Path, segments: BTreeSet<u64>) -> Hold {
        Hold { holder: Hold::holder(directory), segments }
    }

    pub(super) fn holder(directory: &Path) -> String {
        let path = std::path::absolute(directory).unwrap_or_else(|_| directory.to_owned());
        format!("{}:{}", comb_storage::io::host_name(), path.display())
    }

    /// The name of the hold that the daemon of this log releases.
    pub(super) fn name_of(log: LogId) -> String {
        format!("{HOLDS}/log-{:016x}", fingerprint(log))
    }

    pub(super) fn place(&self, objects: &dyn Objects, archive: &str, name: &str) -> io::Result<()> {
        objects.create(archive, name, object::encode(name, self, Vec::new()).concat().into())
    }
}

impl Store {
    /// Fails if a hold is corrupt, because it could name any segment.
    pub(in crate::archive) fn holds(&self) -> Result<Vec<(String, Hold)>> {
        let mut names = self.names(HOLDS, None).collect::<Result<Vec<_>>>()?;
        // Consoles and file managers add folder markers and other objects of their own.
        names.retain(|name| {
            ["log", "backup"].iter().any(|kind| name.starts_with(&format!("{HOLDS}/{kind}-")))
        });
        self.get_all(names).map(|(name, data)| Ok((name.clone(), object::decode(&name, &data?)?.0))).collect()
    }
}
