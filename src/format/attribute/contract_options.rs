//! Attributes with the additional fields of a contract version. The released `Contract` record cannot gain fields.
//!
//! Both attributes have the key `ContractVersion::key(queue, def.changed)`, and are removed with that version.

use std::sync::Arc;

use super::{Attribute, attribute};
use crate::format::DecodeError;
use crate::format::wire::{FieldReader, put_varint, put_varint_text};
use crate::types::QueueId;

/// The format version that introduced these attributes.
pub(crate) const SINCE_FORMAT: u16 = 4;

/// Further fields of a contract. They are stored only if one differs from its default.
///
/// Each is encoded as a tag and a value, so a new field takes the next tag and leaves stored values readable.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ContractOptions {
    /// Whether the worker must report a commit in its own database between confirming the effect and its ack.
    pub(crate) local_commit: bool,
    /// The maximum total time for which an operation may be postponed.
    pub(crate) postponement_max_seconds: Option<u32>,
    /// Whether an operation with an unknown outcome may be attempted again while the provider still deduplicates its
    /// key.
    pub(crate) retry_within_provider_window: bool,
    /// The payload schema versions that may be processed, each a JSON string or number. An empty list allows all.
    pub(crate) supported_schema_versions: Vec<String>,
    /// Whether a worker must conclude a terminated operation before its message moves to the dead letters or the review
    /// queue. Since format version 5.
    pub(crate) failure_step: bool,
}

const END: u8 = 0;
const LOCAL_COMMIT: u8 = 1;
const POSTPONEMENT_MAX_SECONDS: u8 = 2;
const RETRY_WITHIN_PROVIDER_WINDOW: u8 = 3;
const SUPPORTED_SCHEMA_VERSION: u8 = 4;
const FAILURE_STEP: u8 = 5;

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
pub(crate) struct IdOrigin {
    /// The queue's id, for a contract that began before format version 4. With `None`, the queue's name is used
    /// instead.
    pub(crate) queue: Option<QueueId>,
    /// The name that the group had when it first got a contract.
    pub(crate) group: Arc<str>,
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
        };
        check(options, b"\x01\x02\x09\x03\x04\x011\x04\x03\"b\"\x00");
        check(ContractOptions { failure_step: true, ..ContractOptions::default() }, b"\x05\x00");
        assert!(ContractOptions::decode(&[99, 0]).is_err(), "an unknown tag");
        check(IdOrigin { queue: Some(QueueId(7)), group: "g".into() }, b"\x07\x01g");
        check(IdOrigin { queue: None, group: "g".into() }, b"\x00\x01g");
    }
}
