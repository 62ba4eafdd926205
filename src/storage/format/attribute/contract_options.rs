//! The attributes that are stored beside a contract version.
//!
//! Both attributes have the key `ContractVersion::key(queue, def.changed)`, and are removed with that version.

use std::sync::Arc;

use super::{Attribute, attribute};
use crate::format::DecodeError;
use crate::format::contract::{Contract, Order};
use crate::format::wire::{FieldReader, put_varint, put_varint_text};
use crate::types::QueueId;

/// The stored form of the fields of a [`Contract`] that its other records lack. They are stored only if one differs from its default.
///
/// Each is encoded as a tag and a value, so a new field takes the next tag and leaves stored values readable.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ContractOptions {
    local_commit: bool,
    postponement_max_seconds: Option<u32>,
    retry_within_provider_window: bool,
    supported_schema_versions: Vec<String>,
    /// Since format version 5.
    failure_step: bool,
    /// Since format version 7.
    blocks_named: bool,
}

impl ContractOptions {
    /// The attribute to store for a contract, if it needs one.
    pub fn of(contract: &Contract) -> Option<ContractOptions> {
        let options = ContractOptions {
            local_commit: contract.local_commit,
            postponement_max_seconds: contract.postponement_max_seconds,
            retry_within_provider_window: contract.retry_within_provider_window,
            supported_schema_versions: contract.supported_schema_versions.clone(),
            failure_step: contract.failure_step,
            blocks_named: contract.unknown_order == Order::BlockNamed,
        };
        (options != ContractOptions::default()).then_some(options)
    }

    /// Completes a contract that was decoded from its other records.
    pub fn complete(&self, contract: &Contract) -> Contract {
        Contract {
            local_commit: self.local_commit,
            postponement_max_seconds: self.postponement_max_seconds,
            retry_within_provider_window: self.retry_within_provider_window,
            supported_schema_versions: self.supported_schema_versions.clone(),
            failure_step: self.failure_step,
            unknown_order: if self.blocks_named { Order::BlockNamed } else { contract.unknown_order },
            ..contract.clone()
        }
    }
}

const END: u8 = 0;
const LOCAL_COMMIT: u8 = 1;
const POSTPONEMENT_MAX_SECONDS: u8 = 2;
const RETRY_WITHIN_PROVIDER_WINDOW: u8 = 3;
const SUPPORTED_SCHEMA_VERSION: u8 = 4;
const FAILURE_STEP: u8 = 5;
const BLOCKS_NAMED: u8 = 6;

impl Attribute for ContractOptions {
    const KIND: u8 = 75;
    const NAME: &'static str = "contractOptions";

    fn encode(&self, out: &mut Vec<u8>) {
        out.extend(self.local_commit.then_some(LOCAL_COMMIT));
        if let Some(seconds) = self.postponement_max_seconds {
            out.push(POSTPONEMENT_MAX_SECONDS);
            put_varint(out, seconds.into());
        }
        out.extend(self.retry_within_provider_window.then_some(RETRY_WITHIN_PROVIDER_WINDOW));
        for version in &self.supported_schema_versions {
            out.push(SUPPORTED_SCHEMA_VERSION);
            put_varint_text(out, version);
        }
        out.extend(self.failure_step.then_some(FAILURE_STEP));
        out.extend(self.blocks_named.then_some(BLOCKS_NAMED));
        out.push(END);
    }

    fn decode(bytes: &[u8]) -> Result<ContractOptions, DecodeError> {
        let (mut reader, mut options) = (FieldReader::new(Self::NAME, bytes), ContractOptions::default());
        loop {
            match reader.u8()? {
                END => return reader.end().map(|()| options),
                LOCAL_COMMIT => options.local_commit = true,
                POSTPONEMENT_MAX_SECONDS => {
                    options.postponement_max_seconds = Some(reader.varint32("postponement seconds")?);
                }
                RETRY_WITHIN_PROVIDER_WINDOW => options.retry_within_provider_window = true,
                SUPPORTED_SCHEMA_VERSION => {
                    options.supported_schema_versions.push(reader.varint_text("schema version")?.to_owned());
                }
                FAILURE_STEP => options.failure_step = true,
                BLOCKS_NAMED => options.blocks_named = true,
                other => return Err(reader.field("tag", other.into())),
            }
        }
    }
}

/// The queue and group from which a contract's operation ids are computed, together with the scope and the operation's
/// key. Later versions of the contract inherit it, so the ids stay the same.
///
/// A version without this attribute uses the queue id and the group name in its `ContractVersion`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct IdOrigin {
    /// The queue's id, for a contract that began before format version 4. With `None`, the queue's name is used
    /// instead.
    pub queue: Option<QueueId>,
    /// The name that the group had when it first got a contract.
    pub group: Arc<str>,
}

attribute!(IdOrigin = 76, "idOrigin" { queue: or_zero(QueueId), group: varint_text("group") });

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::attribute::tests::check;

    #[test]
    fn contract_attributes_have_a_fixed_encoding() {
        let options = ContractOptions {
            local_commit: true,
            postponement_max_seconds: Some(9),
            retry_within_provider_window: true,
            supported_schema_versions: vec!["1".to_owned(), "\"b\"".to_owned()],
            failure_step: false,
            blocks_named: false,
        };
        check(options, b"\x01\x02\x09\x03\x04\x011\x04\x03\"b\"\x00");
        check(ContractOptions { failure_step: true, ..ContractOptions::default() }, b"\x05\x00");
        check(ContractOptions { blocks_named: true, ..ContractOptions::default() }, b"\x06\x00");
        assert!(ContractOptions::decode(&[99, 0]).is_err(), "an unknown tag");
        check(IdOrigin { queue: Some(QueueId(7)), group: "g".into() }, b"\x07\x01g");
        check(IdOrigin { queue: None, group: "g".into() }, b"\x00\x01g");
    }
}
