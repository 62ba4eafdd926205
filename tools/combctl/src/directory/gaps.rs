//! The file `INCOMPLETE`, in which a backup keeps the losses that its other files do not show.
//!
//! A backup is used long after its report was printed. Its commands therefore report these losses again. A daemon that starts
//! on it reports them too, and then removes the file.

use std::fs::File;
use std::io::{self, Write as _};
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::directory::Directory;

pub(crate) const NAME: &str = "INCOMPLETE";

#[derive(Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Gaps {
    /// The cost of each partition table that had lost rows.
    pub(crate) lost_rows: Vec<String>,
    /// Why the source may have lacked confirmed commits.
    pub(crate) missing_end: Vec<String>,
    /// The commands see these in the files, but a daemon finds them only when it reads them.
    #[serde(default)]
    unreadable_messages: u64,
}

impl Gaps {
    /// Those of a backup. Any other directory has none.
    pub(crate) fn read(root: &Path) -> Gaps {
        let unreadable = || Gaps {
            missing_end: vec![format!("losses that the unreadable file {NAME} named")],
            ..Gaps::default()
        };
        match std::fs::read(root.join(NAME)) {
            Ok(bytes) => serde_json::from_slice(&bytes).unwrap_or_else(|_| unreadable()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Gaps::default(),
            Err(_) => unreadable(),
        }
    }

    /// Records in a new backup what its source lacks.
    pub(crate) fn pass_on(source: &Directory, target: &Path) -> io::Result<()> {
        let mut gaps = Gaps::read(source.layout.root());
        gaps.lost_rows.extend(source.lost_rows.iter().map(|lost| lost.cost()));
        // A corrupt last commit has its own marker.
        gaps.missing_end.extend(source.missing_end.clone().filter(|_| !source.has_corrupt_tail()));
        if gaps.texts().next().is_some() { gaps.write(target) } else { Ok(()) }
    }

    /// Records that a new backup has this many unreadable messages.
    pub(crate) fn add_unreadable(target: &Path, unreadable_messages: u64) -> io::Result<()> {
        if unreadable_messages > 0 {
            Gaps { unreadable_messages, ..Gaps::read(target) }.write(target)
        } else {
            Ok(())
        }
    }

    fn write(&self, target: &Path) -> io::Result<()> {
        let mut file = File::create(target.join(NAME))?;
        file.write_all(&serde_json::to_vec(self)?)?;
        file.sync_all()?;
        File::open(target)?.sync_all()
    }

    /// A sentence about each.
    pub(crate) fn texts(&self) -> impl Iterator<Item = String> {
        self.lost_rows
            .iter()
            .chain(&self.missing_end)
            .map(|gap| format!("the backup was incomplete when it was made: {gap}"))
    }
}
