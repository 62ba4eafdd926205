//! A file beside a new directory, with salvaged messages in the format of `export` or a list of lost ones. It is created
//! with its first line, and gets its name when it is complete.

use std::fs::File;
use std::io::{self, BufWriter, Write as _};
use std::path::{Path, PathBuf};

use rustix::fs::{Access, access};

use crate::failure::{Failure, bail};

pub(crate) struct Spool {
    pub(crate) path: PathBuf,
    pub(crate) messages: u64,
    file: Option<BufWriter<File>>,
}

impl Spool {
    /// A file named like a directory, with a suffix. It goes inside if the parent is not writable, as with a mount point.
    ///
    /// # Errors
    /// It exists already.
    pub(crate) fn beside(directory: &Path, suffix: &str) -> Result<Spool, Failure> {
        let mut name = directory.file_name().unwrap_or_default().to_owned();
        name.push(suffix);
        let is_inside = directory.is_dir() && access(directory.join(".."), Access::WRITE_OK).is_err();
        let path = if is_inside { directory.join(name) } else { directory.with_file_name(name) };
        if path.exists() {
            bail!("{} already exists; name another target", path.display());
        }
        Ok(Spool { path, messages: 0, file: None })
    }

    pub(crate) fn append(&mut self, lines: &str, messages: u64) -> io::Result<()> {
        let partial = self.partial();
        let file = match &mut self.file {
            Some(file) => file,
            None => {
                let file = File::create(&partial)
                    .map_err(|error| comb_storage::io::with_path(&error, "creating", &partial))?;
                self.file.insert(BufWriter::new(file))
            }
        };
        self.messages += messages;
        file.write_all(lines.as_bytes())
    }

    fn partial(&self) -> PathBuf {
        let mut name = self.path.clone().into_os_string();
        name.push(".partial");
        name.into()
    }

    /// Syncs the file, and gives it its name.
    pub(crate) fn finish(&mut self) -> io::Result<()> {
        let Some(file) = self.file.take() else { return Ok(()) };
        file.into_inner()?.sync_all()?;
        std::fs::rename(self.partial(), &self.path)?;
        File::open(std::path::absolute(&self.path)?.parent().unwrap_or(Path::new("/")))?.sync_all()
    }
}
