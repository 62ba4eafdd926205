//! The primitives that the codecs in `format` share: little-endian fields, varints, CRC-32 and the header prefix.
//!
//! [`FieldReader`] checks every read against the end of its input, and never allocates or panics. A *varint* is an
//! LEB128 number: seven bits per byte, lowest first, with the high bit set on all but the last byte. Only the shortest
//! encoding is accepted, so equal values always have equal bytes.

use std::ops::RangeInclusive;

use super::DecodeError;

/// The maximum size of a varint: 64 bits need ten bytes of seven bits each.
pub(super) const VARINT_MAX_BYTES: usize = 10;

/// The byte position of the CRC-32 in a [`HeaderPrefix`]. It is the same in every format version, so that the checksum
/// can be verified before the version number is trusted.
const CRC_AT: usize = 8;

/// The 16-bit header fields `shard` and `shards`. They are always 0 and 1, because a data directory has one log.
pub(super) const ONLY_LOG: u32 = 1 << 16;

/// Reads the fields of one encoded structure in order. `what` names the structure in errors.
#[derive(Clone, Debug)]
pub(super) struct FieldReader<'a> {
    what: &'static str,
    rest: &'a [u8],
}

impl<'a> FieldReader<'a> {
    pub(super) fn new(what: &'static str, bytes: &'a [u8]) -> FieldReader<'a> {
        FieldReader { what, rest: bytes }
    }

    /// Returns the bytes that have not been read yet.
    pub(super) fn rest(&self) -> &'a [u8] {
        self.rest
    }

    /// Builds the error for a field that has the invalid value `got`.
    pub(super) fn field(&self, field: &'static str, got: u64) -> DecodeError {
        DecodeError::Field { what: self.what, field, got }
    }

    fn short(&self, need: usize) -> DecodeError {
        DecodeError::Short { what: self.what, need, got: self.rest.len() }
    }

    pub(super) fn take<const N: usize>(&mut self) -> Result<[u8; N], DecodeError> {
        let (head, tail) = self.rest.split_first_chunk::<N>().ok_or_else(|| self.short(N))?;
        self.rest = tail;
        Ok(*head)
    }

    pub(super) fn u8(&mut self) -> Result<u8, DecodeError> {
        self.take().map(u8::from_le_bytes)
    }

    pub(super) fn u16(&mut self) -> Result<u16, DecodeError> {
        self.take().map(u16::from_le_bytes)
    }

    pub(super) fn u32(&mut self) -> Result<u32, DecodeError> {
        self.take().map(u32::from_le_bytes)
    }

    pub(super) fn u64(&mut self) -> Result<u64, DecodeError> {
        self.take().map(u64::from_le_bytes)
    }

    pub(super) fn i64(&mut self) -> Result<i64, DecodeError> {
        self.take().map(i64::from_le_bytes)
    }

    pub(super) fn u128(&mut self) -> Result<u128, DecodeError> {
        self.take().map(u128::from_le_bytes)
    }

    /// Reads `len` bytes without copying them.
    pub(super) fn bytes(&mut self, len: usize) -> Result<&'a [u8], DecodeError> {
        let (head, tail) = self.rest.split_at_checked(len).ok_or_else(|| self.short(len))?;
        self.rest = tail;
        Ok(head)
    }

    /// Reads `len` bytes as UTF-8 text.
    pub(super) fn text(&mut self, field: &'static str, len: usize) -> Result<&'a str, DecodeError> {
        let bytes = self.bytes(len)?;
        std::str::from_utf8(bytes).map_err(|_| DecodeError::Text { what: self.what, field })
    }

    /// Reads a varint length, and then that many bytes as UTF-8 text.
    pub(super) fn varint_text(&mut self, field: &'static str) -> Result<&'a str, DecodeError> {
        let len = self.varint_len()?;
        self.text(field, len)
    }

    /// Reads a varint. An encoding that is longer than necessary is an error.
    pub(super) fn varint(&mut self) -> Result<u64, DecodeError> {
        let mut value = 0_u64;
        for index in 0..VARINT_MAX_BYTES {
            let byte = self.u8()?;
            let group = u64::from(byte & 0x7f);
            if index == VARINT_MAX_BYTES - 1 && group > 1 {
                return Err(self.field("varint above 64 bits, last byte", u64::from(byte)));
            }
            value |= group << (7 * index);
            if byte & 0x80 == 0 {
                if byte == 0 && index > 0 {
                    return Err(self.field("varint longer than necessary", value));
                }
                return Ok(value);
            }
        }
        Err(self.field("varint longer than ten bytes", value))
    }

    /// Reads a varint that must fit in 32 bits.
    pub(super) fn varint32(&mut self, field: &'static str) -> Result<u32, DecodeError> {
        let value = self.varint()?;
        u32::try_from(value).map_err(|_| self.field(field, value))
    }

    /// Reads a byte that must be within `valid`.
    pub(super) fn u8_in(
        &mut self,
        field: &'static str,
        valid: RangeInclusive<u8>,
    ) -> Result<u8, DecodeError> {
        let byte = self.u8()?;
        if valid.contains(&byte) { Ok(byte) } else { Err(self.field(field, byte.into())) }
    }

    /// Reads the fields `shard` and `shards` of a header, which must be [`ONLY_LOG`].
    pub(super) fn only_log(&mut self) -> Result<(), DecodeError> {
        let fields = self.u32()?;
        if fields == ONLY_LOG { Ok(()) } else { Err(self.field("shard", fields.into())) }
    }

    /// Reads a byte that must be 0 or 1.
    pub(super) fn flag(&mut self, field: &'static str) -> Result<bool, DecodeError> {
        Ok(self.u8_in(field, 0..=1)? == 1)
    }

    /// Reads a varint length or count, which must not exceed the number of remaining bytes.
    pub(super) fn varint_len(&mut self) -> Result<usize, DecodeError> {
        let len = usize::try_from(self.varint()?).unwrap_or(usize::MAX);
        if len > self.rest.len() { Err(self.short(len)) } else { Ok(len) }
    }

    /// Checks that all remaining bytes are zero.
    pub(super) fn zeros(self, field: &'static str) -> Result<(), DecodeError> {
        match self.rest.iter().find(|byte| **byte != 0) {
            None => Ok(()),
            Some(byte) => Err(self.field(field, u64::from(*byte))),
        }
    }

    /// Checks that no bytes remain.
    pub(super) fn end(self) -> Result<(), DecodeError> {
        if self.rest.is_empty() {
            Ok(())
        } else {
            Err(self.field("number of bytes after the last field", self.rest.len() as u64))
        }
    }
}

/// Appends a varint.
#[inline]
pub(super) fn put_varint(out: &mut Vec<u8>, value: u64) {
    match u8::try_from(value) {
        Ok(small @ ..0x80) => out.push(small),
        _ => put_long_varint(out, value),
    }
}

/// Appends a varint of at least two bytes. Up to eight bytes, the size of a timestamp, are encoded without a loop:
/// three shifts spread the value into seven bits per byte.
fn put_long_varint(out: &mut Vec<u8>, value: u64) {
    const CONTINUED: u64 = 0x8080_8080_8080_8080;
    let halves = value & 0x0fff_ffff | (value & 0x00ff_ffff_f000_0000) << 4;
    let quarters = halves & 0x0000_3fff_0000_3fff | (halves & 0x0fff_c000_0fff_c000) << 2;
    let groups = quarters & 0x007f_007f_007f_007f | (quarters & 0x3f80_3f80_3f80_3f80) << 1;
    if value >> 56 != 0 {
        out.extend_from_slice(&(groups | CONTINUED).to_le_bytes());
        return put_varint(out, value >> 56);
    }
    let unused_bytes = groups.leading_zeros() / 8;
    out.extend_from_slice(&(groups | CONTINUED >> 8 >> (8 * unused_bytes)).to_le_bytes());
    out.truncate(out.len() - unused_bytes as usize);
}

/// Appends a varint length followed by the text.
pub(super) fn put_varint_text(out: &mut Vec<u8>, text: &str) {
    put_varint(out, text.len() as u64);
    out.extend_from_slice(text.as_bytes());
}

/// Encodes `to - from` so that a small difference of either sign becomes a small number, and thus a short varint.
pub(super) fn zigzag(from: u64, to: u64) -> u64 {
    let difference = to.wrapping_sub(from).cast_signed();
    ((difference << 1) ^ (difference >> 63)).cast_unsigned()
}

/// The inverse of `zigzag`: returns `to`, given `from` and the encoded difference.
pub(super) fn unzigzag(from: u64, coded: u64) -> u64 {
    let difference = (coded >> 1).cast_signed() ^ -((coded & 1).cast_signed());
    from.wrapping_add(difference.cast_unsigned())
}

/// Writes the fields of a fixed-size structure in order. The bytes after the last field are left unchanged.
pub(super) struct FieldWriter<'a>(&'a mut [u8]);

impl<'a> FieldWriter<'a> {
    pub(super) fn new(out: &'a mut [u8]) -> FieldWriter<'a> {
        FieldWriter(out)
    }

    /// Writes the next field. It panics if the buffer is too short.
    #[inline]
    pub(super) fn put<const N: usize>(&mut self, field: [u8; N]) {
        let rest = std::mem::take(&mut self.0);
        let (head, tail) = rest.split_first_chunk_mut::<N>().expect("the fields fit in the buffer");
        *head = field;
        self.0 = tail;
    }
}

/// Returns the CRC-32 of `first` followed by `then`.
pub(super) fn crc_of(first: &[u8], then: &[u8]) -> u32 {
    // A new hasher would query the processor's features again.
    static EMPTY: std::sync::LazyLock<crc32fast::Hasher> = std::sync::LazyLock::new(crc32fast::Hasher::new);
    let mut hasher = EMPTY.clone();
    hasher.update(first);
    hasher.update(then);
    hasher.finalize()
}

/// Returns the CRC-32 of all bytes except the four at position `at`, and the value that those four hold.
fn crc_around(bytes: &[u8], at: usize) -> Option<(u32, u32)> {
    let (before, rest) = bytes.split_at_checked(at)?;
    let (stored, after) = rest.split_first_chunk::<4>()?;
    Some((crc_of(before, after), u32::from_le_bytes(*stored)))
}

/// Computes the CRC-32 of all bytes except the four at position `at`, and stores it in those four.
pub(super) fn store_crc_at(bytes: &mut [u8], at: usize) {
    let (crc, _) = crc_around(bytes, at).expect("the buffer includes the CRC-32 field");
    if let Some(cell) = bytes.get_mut(at..at + 4) {
        cell.copy_from_slice(&crc.to_le_bytes());
    }
}

/// Verifies a CRC-32 that `store_crc_at` has stored.
pub(super) fn check_crc_at(what: &'static str, bytes: &[u8], at: usize) -> Result<(), DecodeError> {
    check_bound_crc_at(what, bytes, at, 0)
}

/// Like `check_crc_at`, but also accepts a CRC-32 that was combined with `mask` by XOR.
pub(super) fn check_bound_crc_at(
    what: &'static str,
    bytes: &[u8],
    at: usize,
    mask: u32,
) -> Result<(), DecodeError> {
    match crc_around(bytes, at) {
        Some((computed, stored)) if computed == stored || computed ^ mask == stored => Ok(()),
        Some(_) => Err(DecodeError::Checksum { what }),
        None => Err(DecodeError::Short { what, need: at + 4, got: bytes.len() }),
    }
}

/// The first twelve bytes of every file header, frame header and superblock slot: magic number, version, kind, flags
/// and CRC-32. Their layout is the same in every format version.
pub(super) struct HeaderPrefix {
    pub(super) magic: u32,
    pub(super) version: u16,
    pub(super) kind: u8,
}

impl HeaderPrefix {
    /// Writes the prefix, with zeros for the flags and the CRC-32. Call `store_header_crc` once the header is complete.
    pub(super) fn put(&self, writer: &mut FieldWriter<'_>) {
        writer.put(self.magic.to_le_bytes());
        writer.put(self.version.to_le_bytes());
        writer.put([self.kind, 0, 0, 0, 0, 0]);
    }

    /// Checks the magic number, CRC-32 and version of a header of `size` bytes. Returns its kind, and a reader for the
    /// fields after the prefix.
    ///
    /// The CRC-32 is checked before the version, so that corruption is not mistaken for a newer format.
    pub(super) fn check<'a>(
        what: &'static str,
        bytes: &'a [u8],
        size: usize,
        magic: u32,
    ) -> Result<(u8, FieldReader<'a>), DecodeError> {
        let bytes = bytes.get(..size).ok_or(DecodeError::Short { what, need: size, got: bytes.len() })?;
        let mut reader = FieldReader::new(what, bytes);
        if reader.u32()? != magic {
            return Err(DecodeError::Magic { what });
        }
        check_crc_at(what, bytes, CRC_AT)?;
        let version = reader.u16()?;
        if version > super::newest_version() {
            return Err(DecodeError::Version { what, got: version });
        }
        if version == 0 {
            return Err(reader.field("version", 0));
        }
        let kind = reader.u8()?;
        reader.u8_in("flags", 0..=0)?;
        let _crc = reader.u32()?;
        Ok((kind, reader))
    }

    /// Like `check` for a header that fills a block. Also checks its kind, and the block size that follows the prefix.
    pub(super) fn check_block<'a>(
        what: &'static str,
        bytes: &'a [u8],
        magic: u32,
        kind: u8,
    ) -> Result<FieldReader<'a>, DecodeError> {
        let (found, mut reader) = HeaderPrefix::check(what, bytes, super::BLOCK_BYTES, magic)?;
        if found != kind {
            return Err(reader.field("kind", found.into()));
        }
        match reader.u32()? {
            block if block as usize == super::BLOCK_BYTES => Ok(reader),
            block => Err(reader.field("block size", block.into())),
        }
    }
}

/// Stores the CRC-32 of a complete header in its [`HeaderPrefix`].
pub(super) fn store_header_crc(bytes: &mut [u8]) {
    store_crc_at(bytes, CRC_AT);
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    #[test]
    fn varints_have_one_spelling() {
        for value in (0..64).flat_map(|bits| [1 << bits, u64::MAX >> bits, 0x9e37_79b9_7f4a_7c15 >> bits, 0])
        {
            let mut out = Vec::new();
            put_varint(&mut out, value);
            let mut reader = FieldReader::new("test", &out);
            assert_eq!(reader.varint(), Ok(value));
            reader.end().unwrap();
        }
        for overlong in [&[0x80, 0x00][..], &[0xff, 0x80, 0x00], &[0xff; 11], &[0x80; 10]] {
            assert!(matches!(FieldReader::new("test", overlong).varint(), Err(DecodeError::Field { .. })));
        }
        let mut above = [0xff; 10];
        above[9] = 0x02;
        assert!(FieldReader::new("test", &above).varint().is_err());
        assert!(matches!(FieldReader::new("test", &[0x80]).varint(), Err(DecodeError::Short { .. })));
    }

    #[test]
    fn zigzag_inverts_at_the_edges() {
        for from in [0, 1, 5, u64::MAX / 2, u64::MAX - 1, u64::MAX] {
            for to in [0, 1, 4, 5, 6, 1 << 63, u64::MAX] {
                assert_eq!(unzigzag(from, zigzag(from, to)), to);
            }
        }
        assert_eq!(zigzag(10, 10), 0);
        assert_eq!(zigzag(10, 9), 1);
        assert_eq!(zigzag(10, 11), 2);
    }
}
