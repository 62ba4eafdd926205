//! The superblock: the file that identifies the log and names its two latest checkpoints.
//!
//! It has two slots of 4096 bytes, each with a CRC-32. The valid slot with the higher generation is the active one, and
//! an update overwrites the other. A torn update therefore leaves the previous contents readable.

use super::wire::{FieldWriter, HeaderPrefix, ONLY_LOG, store_header_crc};
use super::{BLOCK_BYTES, DecodeError, FORMAT_VERSION};
use crate::types::{Epoch, LogId, Seq};

/// The contents of a superblock slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Superblock {
    /// A counter that every update increments.
    pub generation: u64,
    /// The random id of the log, chosen when the data directory is created.
    pub log: LogId,
    /// The number of the latest process start.
    pub epoch: Epoch,
    /// The seq of the newest checkpoint, or 0 if there is none.
    pub checkpoint: Seq,
    /// The seq of the checkpoint before the newest, or 0 if there is none.
    pub previous_checkpoint: Seq,
    /// The last seq at a clean shutdown, which proves that all commits up to it were durable. It is 0 while the daemon
    /// runs and after a crash.
    pub clean_seq: Seq,
}

/// The first four bytes of a slot: `CbSb`.
pub(crate) const SUPERBLOCK_MAGIC: u32 = u32::from_le_bytes(*b"CbSb");

const KIND: u8 = 4;
const BLOCK: u32 = BLOCK_BYTES as u32;
const WHAT: &str = "superblock slot";

impl Superblock {
    /// Encodes a slot with the current format version.
    #[must_use]
    pub fn encode(&self) -> [u8; BLOCK_BYTES] {
        self.encode_as(FORMAT_VERSION)
    }

    /// Encodes a slot with the given format version.
    pub(crate) fn encode_as(&self, version: u16) -> [u8; BLOCK_BYTES] {
        let mut block = [0; BLOCK_BYTES];
        let mut writer = FieldWriter::new(&mut block);
        HeaderPrefix { magic: SUPERBLOCK_MAGIC, version, kind: KIND }.put(&mut writer);
        writer.put(BLOCK.to_le_bytes());
        writer.put(self.log.0.to_le_bytes());
        writer.put(self.generation.to_le_bytes());
        writer.put(ONLY_LOG.to_le_bytes());
        writer.put([0; 4]);
        writer.put(self.epoch.0.to_le_bytes());
        writer.put(self.checkpoint.0.to_le_bytes());
        writer.put(self.previous_checkpoint.0.to_le_bytes());
        writer.put(self.clean_seq.0.to_le_bytes());
        store_header_crc(&mut block);
        block
    }

    /// Decodes one slot.
    ///
    /// # Errors
    /// The slot is truncated, empty or corrupt, or has a newer version or an invalid field.
    pub fn decode(bytes: &[u8]) -> Result<Superblock, DecodeError> {
        let mut reader = HeaderPrefix::check_block(WHAT, bytes, SUPERBLOCK_MAGIC, KIND)?;
        let log = LogId(reader.u128()?);
        let generation = reader.u64()?;
        reader.only_log()?;
        let reserved = reader.u32()?;
        if reserved != 0 {
            return Err(reader.field("reserved", u64::from(reserved)));
        }
        let superblock = Superblock {
            generation,
            log,
            epoch: Epoch(reader.u64()?),
            checkpoint: Seq(reader.u64()?),
            previous_checkpoint: Seq(reader.u64()?),
            clean_seq: Seq(reader.u64()?),
        };
        if superblock.previous_checkpoint > superblock.checkpoint {
            return Err(reader.field("previous checkpoint", superblock.previous_checkpoint.0));
        }
        reader.zeros("reserved")?;
        Ok(superblock)
    }

    /// The format version of a slot, if the slot is valid.
    pub(crate) fn version(slot: &[u8]) -> Option<u16> {
        Superblock::decode(slot).ok()?;
        Some(u16::from_le_bytes(*slot.get(4..)?.first_chunk()?))
    }

    /// Returns the active slot and its index, 0 or 1. The active slot is the valid one with the higher generation.
    ///
    /// # Errors
    /// - `Version` if either slot has a valid checksum and a newer version. The directory must then not be written to.
    /// - `BothSlots` if neither slot is valid.
    /// - `Field` if both are valid but contradict each other: they have different log ids, or the same generation with
    ///   different contents.
    pub fn pick(slot0: &[u8], slot1: &[u8]) -> Result<(Superblock, usize), DecodeError> {
        match (Superblock::decode(slot0), Superblock::decode(slot1)) {
            (Err(newer @ DecodeError::Version { .. }), _) | (_, Err(newer @ DecodeError::Version { .. })) => {
                Err(newer)
            }
            (Ok(first), Ok(second)) => {
                if first.log != second.log {
                    return Err(DecodeError::Field {
                        what: "superblock slots of two logs",
                        field: "generation of the second",
                        got: second.generation,
                    });
                }
                if first.generation == second.generation && first != second {
                    return Err(DecodeError::Field {
                        what: "superblock slots with two contents",
                        field: "generation of both",
                        got: first.generation,
                    });
                }
                Ok(if second.generation > first.generation { (second, 1) } else { (first, 0) })
            }
            (Ok(first), Err(_)) => Ok((first, 0)),
            (Err(_), Ok(second)) => Ok((second, 1)),
            (Err(first), Err(second)) => {
                Err(DecodeError::BothSlots { first: Box::new(first), second: Box::new(second) })
            }
        }
    }
}
