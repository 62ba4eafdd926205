//! Keeps an input that cannot be read twice, such as a pipe, in a temporary file.
//!
//! The file has no name, and its blocks are compressed and then encrypted with a key that only this process has, because
//! the input can be the plaintext of an encrypted queue.

use std::fs::File;
use std::io::{self, Cursor, Read, Write as _};
use std::os::unix::fs::FileExt as _;

use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};

const BLOCK_BYTES: usize = 1 << 20;

pub(super) struct Spool {
    file: File,
    key: LessSafeKey,
    /// The end of each block in the file.
    ends: Vec<u64>,
}

fn nonce(position: u64) -> Nonce {
    let mut bytes = [0; 12];
    bytes[..8].copy_from_slice(&position.to_le_bytes());
    Nonce::assume_unique_for_key(bytes)
}

fn failed(_: ring::error::Unspecified) -> io::Error {
    io::Error::other("the temporary copy of the input cannot be encrypted or decrypted")
}

impl Spool {
    pub(super) fn of(mut input: impl Read) -> io::Result<Spool> {
        let path = std::env::temp_dir().join(format!("combctl-import-{}", uuid::Uuid::now_v7()));
        let in_tmpdir = |error| comb_storage::io::with_path(&error, "keeping the input in TMPDIR as", &path);
        let mut file = crate::sorter::unnamed_file(&path).map_err(in_tmpdir)?;
        let secret: [u8; 32] =
            ring::rand::generate(&ring::rand::SystemRandom::new()).map_err(failed)?.expose();
        let key = LessSafeKey::new(UnboundKey::new(&CHACHA20_POLY1305, &secret).map_err(failed)?);
        let (mut ends, mut block) = (Vec::new(), Vec::new());
        while input.by_ref().take(BLOCK_BYTES as u64).read_to_end(&mut block)? > 0 {
            let (start, mut stored) = (ends.last().copied().unwrap_or(0), zstd::bulk::compress(&block, 1)?);
            key.seal_in_place_append_tag(nonce(start), Aad::empty(), &mut stored).map_err(failed)?;
            file.write_all(&stored).map_err(in_tmpdir)?;
            ends.push(start + stored.len() as u64);
            block.clear();
        }
        Ok(Spool { file, key, ends })
    }

    pub(super) fn reader(&self) -> impl Read {
        Reader { spool: self, ends: self.ends.iter(), start: 0, block: Cursor::default() }
    }
}

struct Reader<'a> {
    spool: &'a Spool,
    ends: std::slice::Iter<'a, u64>,
    start: u64,
    block: Cursor<Vec<u8>>,
}

impl Read for Reader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.block.position() == self.block.get_ref().len() as u64
            && let Some(&end) = self.ends.next()
        {
            let (start, mut stored) = (self.start, vec![0; (end - self.start) as usize]);
            self.spool.file.read_exact_at(&mut stored, start)?;
            let block =
                self.spool.key.open_in_place(nonce(start), Aad::empty(), &mut stored).map_err(failed)?;
            (self.start, self.block) = (end, Cursor::new(zstd::bulk::decompress(block, BLOCK_BYTES)?));
        }
        self.block.read(buffer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn several_blocks_can_be_read_twice() -> io::Result<()> {
        let input: Vec<u8> = (0..2 * BLOCK_BYTES + 7).map(|at| (at % 251) as u8).collect();
        let spool = Spool::of(&*input)?;
        for _ in 0..2 {
            let mut read = Vec::new();
            spool.reader().read_to_end(&mut read)?;
            assert!(read == input);
        }
        Ok(())
    }
}
