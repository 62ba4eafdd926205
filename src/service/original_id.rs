//! The transaction id that a message had before its first replay (`docs/adr/0090`).
//!
//! It is stored among the message's headers, so that it is copied, encrypted and exported with them. Responses show it as
//! a field of its own.

use hashbrown::HashSet;
use serde::Deserialize as _;
use serde_json::value::RawValue;

use crate::broker::delivery::deliveries::Delivered;
use crate::format::id_hash;
use crate::types::{LogId, Offset, PartitionId};

/// The name of the stored header.
pub(super) const HEADER: &str = "comb-original-id";

/// A delivered replay, with its original id.
pub(crate) type Replayed = (PartitionId, String, Offset);

/// Lets an ack under this lease name a replay by its original id, which is the one that a handler sees. An id that the
/// lease already has keeps its meaning, so an ack never reaches further than it would without the alias.
pub(super) fn add_aliases(log: LogId, replays: &[Replayed], delivered: &mut Vec<Delivered>) {
    if replays.is_empty() {
        return;
    }
    let mut taken: HashSet<_> = delivered.iter().map(|&(partition, hash, _)| (partition, hash)).collect();
    let aliases = replays.iter().map(|(partition, id, offset)| (*partition, id_hash(log, id), *offset));
    delivered.extend(aliases.filter(|&(partition, hash, _)| taken.insert((partition, hash))));
}

/// Divides compact headers into the original id, as a JSON string, and the other headers.
pub(super) fn split(headers: &[u8]) -> Option<(&[u8], Vec<u8>)> {
    let text = std::str::from_utf8(headers).ok()?;
    // Quotes inside strings are escaped, so only a name can have these neighbours.
    let (before, value) = text.match_indices(HEADER).find_map(|(at, _)| {
        let before = text.get(..at)?.strip_suffix('"')?.strip_suffix(['{', ','])?;
        Some((before, text.get(at + HEADER.len()..)?.strip_prefix("\":")?))
    })?;
    let id = <&RawValue>::deserialize(&mut serde_json::Deserializer::from_str(value)).ok()?.get();
    let after = value.get(id.len()..)?;
    let others = match before {
        "" => after.strip_prefix(',').map(|rest| ["{", rest].concat()).unwrap_or_default(),
        _ => [before, after].concat(),
    };
    Some((id.as_bytes(), others.into_bytes()))
}

/// Adds the original id, as a JSON string, to compact headers. It is left out if they would exceed their stored length field.
pub(super) fn join(id: &[u8], headers: &[u8]) -> Vec<u8> {
    let mut joined = split(headers).map_or_else(|| headers.to_vec(), |(_, others)| others);
    let separator: &[u8] = if joined.pop().is_some() { b",\"" } else { b"{\"" };
    joined.extend([separator, HEADER.as_bytes(), b"\":", id, b"}"].concat());
    if joined.len() > usize::from(u16::MAX) { headers.to_vec() } else { joined }
}
