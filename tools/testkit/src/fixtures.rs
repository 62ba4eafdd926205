//! Reads the compressed data directories and the hex files in `tests/fixtures`.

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

/// Reads the fixtures' notation: hex with free spacing, `zeros N`, `# comment`.
pub fn parse_hex(text: &str) -> Vec<u8> {
    let mut bytes = Vec::new();
    for line in text.lines().map(|line| line.split('#').next().unwrap().trim()) {
        if let Some(count) = line.strip_prefix("zeros ") {
            bytes.resize(bytes.len() + count.parse::<usize>().unwrap(), 0);
            continue;
        }
        let digits: Vec<u8> = line.bytes().filter(|byte| !byte.is_ascii_whitespace()).collect();
        for pair in digits.chunks(2) {
            bytes.push(u8::from_str_radix(std::str::from_utf8(pair).unwrap(), 16).unwrap());
        }
    }
    bytes
}
