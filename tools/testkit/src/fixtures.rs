//! Unpacks the data directories in `tests/fixtures/upgrade`.

use std::fs;
use std::path::{Path, PathBuf};

pub fn children(directory: &Path) -> Vec<PathBuf> {
    fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()).collect()
}

pub fn decompress(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for path in children(from) {
        let target = to.join(path.file_stem().unwrap());
        if path.is_dir() {
            decompress(&path, &target);
        } else {
            fs::write(target, zstd::decode_all(fs::File::open(path).unwrap()).unwrap()).unwrap();
        }
    }
}
