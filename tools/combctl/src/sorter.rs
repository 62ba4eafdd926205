//! Sorts more records than fit in memory.
//!
//! A record is `N` numbers, by which it is sorted, and some bytes. Whenever the buffer is full, its records are sorted and
//! appended to one temporary file as a chunk. Reading merges the chunks with what is still in the buffer. The file has no
//! name, so even a killed command leaves nothing behind.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read};
use std::ops::Range;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::rc::Rc;
use std::sync::LazyLock;

/// The memory of the machine, or the limit of this process's cgroup.
static MEMORY_LIMIT: LazyLock<u64> = LazyLock::new(|| comb_storage::io::memory_limit().unwrap_or(u64::MAX));

/// The size of a large buffer, of which a command has only a few.
pub(crate) fn buffer_bytes() -> usize {
    (*MEMORY_LIMIT / 64).min(8 << 20) as usize
}

/// The memory for the partitions that recovery changes.
pub(crate) fn partition_bytes() -> u64 {
    (*MEMORY_LIMIT / 6).min(48 << 20)
}

/// How much a sorter should put into the temporary directory.
pub(crate) fn temporary_bytes() -> u64 {
    const TMPFS: u64 = 0x0102_1994;
    /// The cache of offloaded segments takes 1 GiB there, and leaves another free.
    const RESERVED_BYTES: u64 = 2 << 30;
    let usable = rustix::fs::statfs(std::env::temp_dir()).map_or(0, |stats| {
        let half = (stats.f_bavail * stats.f_bsize as u64).saturating_sub(RESERVED_BYTES) / 2;
        if stats.f_type as u64 == TMPFS { half.min(*MEMORY_LIMIT / 4) } else { half }
    });
    // This much stays in the buffer.
    usable.max(buffer_bytes() as u64 / 2)
}

/// Creates a private file and removes its name.
pub(crate) fn unnamed_file(path: &Path) -> io::Result<File> {
    let file = File::options().read(true).write(true).create_new(true).mode(0o600).open(path)?;
    fs::remove_file(path).map(|()| file)
}

pub(crate) struct Sorter<const N: usize> {
    capacity: usize,
    /// The numbers of each buffered record, and its part of `bytes`.
    records: Vec<([u64; N], Range<usize>)>,
    bytes: Vec<u8>,
    chunks: Vec<Chunk>,
}

impl<const N: usize> Sorter<N> {
    pub(crate) fn new() -> Self {
        Sorter { capacity: buffer_bytes(), records: Vec::new(), bytes: Vec::new(), chunks: Vec::new() }
    }

    /// Adds a record. After an error, all records so far can still be read.
    pub(crate) fn push(&mut self, numbers: [u64; N], bytes: &[u8]) -> io::Result<()> {
        self.records.push((numbers, self.bytes.len()..self.bytes.len() + bytes.len()));
        self.bytes.extend_from_slice(bytes);
        if size_of_val(self.records.as_slice()) + self.bytes.len() < self.capacity {
            return Ok(());
        }
        self.spill().map_err(|error| {
            io::Error::other(format!(
                "cannot write a temporary file in {}: {error}; set TMPDIR to a writable directory with more space",
                std::env::temp_dir().display()
            ))
        })
    }

    fn encode(&mut self) -> Vec<u8> {
        self.records.sort_unstable_by_key(|(numbers, _)| *numbers);
        let mut encoded = Vec::with_capacity(size_of_val(self.records.as_slice()) + self.bytes.len());
        for (numbers, range) in &self.records {
            encoded.extend_from_slice(numbers.map(u64::to_le_bytes).as_flattened());
            encoded.extend_from_slice(&(range.len() as u64).to_le_bytes());
            encoded.extend_from_slice(self.bytes.get(range.clone()).unwrap_or_default());
        }
        encoded
    }

    fn spill(&mut self) -> io::Result<()> {
        let (file, start) = match self.chunks.last() {
            Some(last) => (Rc::clone(&last.file), last.rest.end),
            None => {
                let path = std::env::temp_dir().join(format!("combctl-{}", uuid::Uuid::new_v4()));
                (Rc::new(unnamed_file(&path)?), 0)
            }
        };
        let encoded = self.encode();
        file.write_all_at(&encoded, start)?;
        self.chunks.push(Chunk { file, rest: start..start + encoded.len() as u64 });
        self.records.clear();
        self.bytes.clear();
        Ok(())
    }

    pub(crate) fn finish(mut self) -> io::Result<Sorted<N>> {
        let mut sorted = Sorted::default();
        sorted.sources.push(Box::new(io::Cursor::new(self.encode())));
        let share = (self.capacity / self.chunks.len().max(1)).clamp(512, 256 << 10);
        for chunk in self.chunks {
            sorted.sources.push(Box::new(BufReader::with_capacity(share, chunk)));
        }
        (0..sorted.sources.len()).try_for_each(|source| sorted.advance(source)).map(|()| sorted)
    }
}

struct Chunk {
    file: Rc<File>,
    rest: Range<u64>,
}

impl Read for Chunk {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = buffer.len().min((self.rest.end - self.rest.start) as usize);
        self.file.read_exact_at(buffer.split_at_mut(length).0, self.rest.start)?;
        self.rest.start += length as u64;
        Ok(length)
    }
}

/// The records of a [`Sorter`] in ascending order.
#[derive(Default)]
pub(crate) struct Sorted<const N: usize> {
    sources: Vec<Box<dyn BufRead>>,
    /// The numbers of the next record of each source, whose bytes are still unread.
    heads: BinaryHeap<Reverse<([u64; N], usize)>>,
}

impl<const N: usize> Sorted<N> {
    fn source(&mut self, index: usize) -> &mut dyn BufRead {
        self.sources.get_mut(index).expect("no source is removed")
    }

    fn advance(&mut self, index: usize) -> io::Result<()> {
        if !self.source(index).fill_buf()?.is_empty() {
            let numbers = read_numbers(self.source(index))?;
            self.heads.push(Reverse((numbers, index)));
        }
        Ok(())
    }

    /// The numbers of the next record.
    pub(crate) fn peek(&self) -> Option<&[u64; N]> {
        self.heads.peek().map(|Reverse((numbers, _))| numbers)
    }

    /// Takes the next record if its numbers meet a condition.
    pub(crate) fn take_if(
        &mut self,
        condition: impl FnOnce(&[u64; N]) -> bool,
    ) -> io::Result<Option<([u64; N], Vec<u8>)>> {
        let head = if self.peek().is_some_and(condition) { self.heads.pop() } else { None };
        let Some(Reverse((numbers, index))) = head else { return Ok(None) };
        let [length] = read_numbers(self.source(index))?;
        let mut bytes = vec![0; length as usize];
        self.source(index).read_exact(&mut bytes)?;
        self.advance(index).map(|()| Some((numbers, bytes)))
    }
}

fn read_numbers<const N: usize>(source: &mut dyn BufRead) -> io::Result<[u64; N]> {
    let mut numbers = [[0; 8]; N];
    source.read_exact(numbers.as_flattened_mut()).map(|()| numbers.map(u64::from_le_bytes))
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn the_order_does_not_depend_on_the_size_of_the_buffer() {
        let record = |n: u64| ([n * 7919 % 13, n * 7919 % 1000], vec![n as u8; (n * n % 700) as usize]);
        let mut expected: Vec<_> = (0..1000).map(record).collect();
        expected.sort();
        for (capacity, spills) in [(1, true), (5000, true), (1 << 20, false)] {
            let mut sorter = Sorter { capacity, ..Sorter::new() };
            (0..1000).map(record).for_each(|(numbers, bytes)| sorter.push(numbers, &bytes).unwrap());
            assert_eq!(!sorter.chunks.is_empty(), spills);
            let mut sorted = sorter.finish().unwrap();
            assert_eq!(sorted.take_if(|_| false).unwrap(), None);
            assert!(std::iter::from_fn(|| sorted.take_if(|_| true).unwrap()).eq(expected.iter().cloned()));
        }
    }
}
