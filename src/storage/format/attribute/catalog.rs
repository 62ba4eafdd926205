//! Ledger attributes that outlive queues and consumer groups, as operations do.

use std::ops::RangeInclusive;
use std::sync::Arc;

use super::{Attribute, Key, Owner, attribute};
use crate::format::DecodeError;
use crate::format::ledger::ContractDef;
use crate::format::wire::{FieldReader, put_varint, put_varint_text};
use crate::types::{QueueId, WallTime};

/// One version of a contract, with the names of its queue and group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ContractVersion {
    pub queue_id: QueueId,
    pub queue: Arc<str>,
    pub group: Arc<str>,
    pub def: ContractDef,
}

impl ContractVersion {
    /// Keys order the versions by queue, and then by the time at which they took effect.
    pub fn key(queue: QueueId, from: WallTime) -> Key {
        Key::new(Owner::Log, u128::from(queue.0) << 64 | u128::from(from.0))
    }

    /// The key under which this version was first stored. Its other attributes have the same key.
    pub fn first_key(&self) -> Key {
        ContractVersion::key(self.queue_id, self.def.changed)
    }

    /// This key and the later ones of the same queue.
    pub fn keys_from(key: Key) -> RangeInclusive<Key> {
        key..=Key::new(Owner::Log, key.id | u128::from(u64::MAX))
    }
}

impl Attribute for ContractVersion {
    const KIND: u8 = 73;
    const NAME: &'static str = "contractVersion";

    fn encode(&self, out: &mut Vec<u8>) {
        put_varint(out, self.queue_id.0);
        for text in
            [&*self.queue, &*self.group, self.def.contract.schema_pointer.as_deref().unwrap_or_default()]
        {
            put_varint_text(out, text);
        }
        self.def.encode(out);
    }

    fn decode(bytes: &[u8]) -> Result<ContractVersion, DecodeError> {
        let mut reader = FieldReader::new(Self::NAME, bytes);
        let queue_id = QueueId(reader.varint()?);
        let (queue, group) = (reader.varint_text("queue")?.into(), reader.varint_text("group")?.into());
        let pointer = reader.varint_text("schema pointer")?;
        let mut def = ContractDef::decode(reader.rest())?;
        Arc::make_mut(&mut def.contract).schema_pointer = (!pointer.is_empty()).then(|| pointer.to_owned());
        Ok(ContractVersion { queue_id, queue, group, def })
    }
}

/// The time from which the ledger has recorded histories. Older operations were written by a version that kept none.
#[derive(Clone, Copy, Debug)]
pub struct HistorySince(pub WallTime);

attribute!(HistorySince = 74, "historySince" { 0 });

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::contract::Contract;
    use crate::types::{GroupId, LeaseId};

    #[test]
    fn a_stored_contract_version_does_not_change() {
        let def = ContractDef {
            group: GroupId(2),
            version: 3,
            changed: WallTime(4),
            since: LeaseId(5),
            contract: Arc::new(Contract { schema_pointer: Some("/v".into()), ..Contract::default() }),
        };
        let mut stored = b"\x07\x01q\x01g\x02/v".to_vec();
        def.encode(&mut stored);
        let version = ContractVersion { queue_id: QueueId(7), queue: "q".into(), group: "g".into(), def };
        let mut encoded = Vec::new();
        version.encode(&mut encoded);
        assert_eq!(encoded, stored);
        assert_eq!(ContractVersion::decode(&stored), Ok(version));
        stored.push(0);
        assert!(ContractVersion::decode(&stored).is_err());
    }
}
