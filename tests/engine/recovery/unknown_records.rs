//! A record of an unknown kind under a valid checksum is reported as newer, not as corruption.

use comb_storage::format::frame::{FRAME_HEADER_BYTES, FrameHeader, FrameKind, MessageRef, body_hash};
use comb_storage::io::BLOCK_BYTES;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::*;

const UNKNOWN_KIND: u8 = 200;

fn assert_stops_without_changes(dir: &Path, changed: &Path) {
    let contents = || {
        let paths = ["segments", "cursors", "checkpoints"].into_iter().flat_map(|kind| files(dir, kind));
        Vec::from_iter(paths.chain([dir.join("SUPERBLOCK")]).map(|path| fs::read(path).unwrap()))
    };
    let before = contents();
    let error = try_recover(dir).err().unwrap();
    assert!(matches!(&error, RecoveryError::Newer { path, .. } if path == changed), "{error}");
    assert!(error.to_string().contains("does not know (delta: kind is 200); start a build"), "{error}");
    assert!(before == contents());
}

#[test]
fn in_a_commit() {
    let dir = TempDir::new().unwrap();
    let mut driver = Driver::open(dir.path());
    driver.create(1);
    driver.commit();
    driver.crash();
    let (path, number) = (files(dir.path(), "cursors").remove(0), FileNumber(1));
    let mut bytes = fs::read(&path).unwrap();
    let commit =
        |block: &[u8]| FrameHeader::decode(block, number).ok().filter(|it| it.kind == FrameKind::Commit);
    let frame = bytes.chunks_mut(BLOCK_BYTES).find(|block| commit(block).is_some()).unwrap();
    let mut header = commit(frame).unwrap();
    let (head, body) = frame.split_first_chunk_mut::<FRAME_HEADER_BYTES>().unwrap();
    body[MessageRef::BYTES] = UNKNOWN_KIND;
    header.body_hash = body_hash(LogId(77), number, header.seq, &body[..header.body_bytes as usize]);
    header.encode(head);
    fs::write(&path, bytes).unwrap();
    assert_stops_without_changes(dir.path(), &path);
}

#[test]
fn in_a_checkpoint() {
    let dir = TempDir::new().unwrap();
    let fixture = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/upgrade/v3-0.2.0/stopped/files");
    testkit::fixtures::decompress(&fixture, dir.path());
    let (block, _) =
        comb_storage::engine::superblock::read(&OsFs::buffered(), &Layout::new(dir.path())).unwrap().unwrap();
    let path = Layout::new(dir.path()).checkpoint(block.checkpoint);
    let mut bytes = fs::read(&path).unwrap();
    let (header, rest) = bytes[BLOCK_BYTES..].split_at_mut(16);
    let (hash, contents) = rest.split_at_mut(8);
    let length = u32::from_le_bytes(header[4..8].try_into().unwrap()) as usize;
    contents[0] = UNKNOWN_KIND;
    let seed = xxh3_64(&[&block.log.0.to_le_bytes()[..], &block.checkpoint.0.to_le_bytes(), header].concat());
    hash.copy_from_slice(&xxh3_64_with_seed(&contents[..length], seed).to_le_bytes());
    fs::write(&path, bytes).unwrap();
    assert_stops_without_changes(dir.path(), &path);
}
