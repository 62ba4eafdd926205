//! The file `ORIGIN`, which shows whether a data directory is a copy.
//!
//! It contains its own inode number and birth time, and the path of its directory. A copy of the file has another birth time, so
//! it no longer describes itself. A daemon replaces the file regularly, so an older one that is written over it in place is noticed too.
//! A snapshot of a whole file system keeps both values and cannot be recognized.

use std::ffi::OsStr;
use std::fs::{File, Metadata};
use std::io::{self, Read as _, Write as _};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

const NAME: &str = "ORIGIN";

/// What the file says about its directory.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    /// The file is missing or invalid.
    Unknown,
    Original,
    /// A copy of the directory that was at this path.
    CopyOf(PathBuf),
}

/// The inode number, and the birth time in nanoseconds or 0 if the file system has none.
fn identity(file: &Metadata) -> (u64, u128) {
    let born = file.created().ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
    (file.ino(), born.map_or(0, |time| time.as_nanos()))
}

pub(crate) fn read(directory: &Path) -> Origin {
    let parse = || {
        // One descriptor serves for both, because a daemon may replace the file meanwhile.
        let (mut file, mut content) = (File::open(directory.join(NAME)).ok()?, Vec::new());
        let (inode, born) = identity(&file.read_to_end(&mut content).and_then(|_| file.metadata()).ok()?);
        let mut fields = content.strip_suffix(b"\n")?.splitn(3, |byte| *byte == b' ');
        let mut number = || str::from_utf8(fields.next()?).ok()?.parse::<u128>().ok();
        let (then_inode, then_born) = (number()?, number()?);
        // Some file systems number their inodes anew at each mount, so the birth time decides if there is one.
        let is_same = if born > 0 && then_born > 0 { born == then_born } else { then_inode == inode.into() };
        let source = Path::new(OsStr::from_bytes(fields.next()?));
        let is_moved =
            || directory.canonicalize().is_ok_and(|own| own != source) && source.join(NAME).exists();
        // The clock of birth times is coarse, so a copy that is made at once can have the same one.
        Some(match is_same && (then_inode == inode.into() || !is_moved()) {
            true => Origin::Original,
            false => Origin::CopyOf(source.to_owned()),
        })
    };
    parse().unwrap_or(Origin::Unknown)
}

/// Records that a directory is an original, or with `source` that it is a copy of that directory.
///
/// # Errors
/// The file cannot be written. The previous one is then unchanged.
pub fn write(directory: &Path, source: Option<&Path>) -> io::Result<()> {
    let (path, temporary) = (directory.join(NAME), directory.join(NAME).with_extension("tmp"));
    let replace = || {
        // A leftover could itself be a copy, or belong to another user.
        let _ = std::fs::remove_file(&temporary);
        let mut file = File::options().write(true).create_new(true).mode(0o640).open(&temporary)?;
        let (inode, born) = if source.is_some() { (0, 0) } else { identity(&file.metadata()?) };
        let origin = source.unwrap_or(directory).canonicalize()?;
        file.write_all(
            &[format!("{inode} {born} ").as_bytes(), origin.as_os_str().as_bytes(), b"\n"].concat(),
        )?;
        file.sync_all()?;
        std::fs::rename(&temporary, &path)?;
        File::open(directory)?.sync_all()
    };
    replace().map_err(|error| super::with_path(&error, "writing", &path))
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn a_copy_is_recognized_and_a_renamed_directory_is_not() {
        let parent = tempfile::tempdir().unwrap();
        let [first, copy, renamed] =
            ["a b\nc", "copy", "renamed"].map(|name| parent.path().canonicalize().unwrap().join(name));
        [&first, &copy].iter().for_each(|directory| std::fs::create_dir(directory).unwrap());
        assert_eq!(read(&first), Origin::Unknown);
        write(&first, None).unwrap();
        std::fs::copy(first.join(NAME), copy.join(NAME)).unwrap();
        assert_eq!([read(&first), read(&copy)], [Origin::Original, Origin::CopyOf(first.clone())]);
        std::fs::rename(&first, &renamed).unwrap();
        assert_eq!(read(&renamed), Origin::Original);
        write(&copy, Some(&renamed)).unwrap();
        assert_eq!(read(&copy), Origin::CopyOf(renamed));
        write(&copy, None).unwrap();
        assert_eq!(read(&copy), Origin::Original);
    }
}
