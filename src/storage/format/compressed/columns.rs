//! Compresses fixed-size rows by storing the first row, and then only the byte columns that vary between rows.
//!
//! This suits index rows, which consist of wide integers with a small range and of random ids. Unlike zstd, it needs no
//! entropy tables for decoding.

use crate::format::wire::{FieldReader, put_varint};

/// Appends the encoding of `rows`, which must be a whole number of rows of `width` bytes. `width` is 1 to 64.
pub(super) fn encode(rows: &[u8], width: usize, out: &mut Vec<u8>) {
    let column = |at| rows.iter().skip(at).step_by(width);
    let varying = (0..width).filter(|at| column(*at).any(|byte| Some(byte) != rows.get(*at)));
    let mask = varying.fold(0, |mask, at| mask | 1_u64 << at);
    for number in [width as u64, (rows.len() / width) as u64, mask] {
        put_varint(out, number);
    }
    out.extend(rows.iter().take(width));
    for at in (0..width).filter(|at| mask >> at & 1 == 1) {
        out.extend(column(at));
    }
}

/// Decodes the rows into `out`. Returns their total size, or `None` if the input is invalid.
pub(super) fn decode(bytes: &[u8], out: &mut [u8]) -> Option<usize> {
    let mut reader = FieldReader::new("columns", bytes);
    let width = reader.varint().ok().filter(|width| (1..=64).contains(width))? as usize;
    let (count, mask) = (usize::try_from(reader.varint().ok()?).ok()?, reader.varint().ok()?);
    let (first, out) = (reader.bytes(width).ok()?, out.get_mut(..count.checked_mul(width)?)?);
    out.chunks_exact_mut(width).for_each(|row| row.copy_from_slice(first));
    for at in (0..width).filter(|at| mask >> at & 1 == 1) {
        for (row, byte) in out.chunks_exact_mut(width).zip(reader.bytes(count).ok()?) {
            *row.get_mut(at)? = *byte;
        }
    }
    reader.end().ok().map(|()| out.len())
}
