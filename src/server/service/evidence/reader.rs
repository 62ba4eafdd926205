//! Reads what the ledger needs from a message under one version of a contract, and caches what that takes.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use comb_broker::evidence::Lineage;
use comb_broker::protocol::{ContractView, Intent, MessageDetails};
use comb_broker::state::RetainedVersion;
use comb_storage::format::contract::Contract;
use comb_storage::sync::Mutex;
use comb_storage::types::{QueueId, WallTime};
use hashbrown::HashMap;
use smol_str::SmolStr;

use super::identity::{Asker, Asking, Fields, scalar_at};
use crate::service::{Error, Service};

/// A longer schema version is not recorded.
const VERSION_BYTES_MAX: u32 = 64;

/// A contract version, by its queue and creation time.
pub(crate) type VersionKey = (QueueId, WallTime);

/// A contract version that messages are delivered under.
pub(crate) struct ActiveVersion {
    pub(super) version: RetainedVersion,
    /// Earlier versions that share its operations and define the fingerprint differently.
    former: Vec<Arc<Contract>>,
    /// One bit for each fingerprint field that a delivered message has had.
    seen_fields: AtomicU32,
    has_messages: AtomicBool,
    /// An unsupported schema version has been logged.
    has_unsupported: AtomicBool,
}

/// A version never changes, so no entry is stale.
pub(crate) type VersionCache = Mutex<HashMap<VersionKey, Arc<ActiveVersion>>>;

impl Service {
    pub(super) async fn active_version(&self, key: VersionKey) -> Result<Arc<ActiveVersion>, Error> {
        if let Some(cached) = self.contract_versions.lock().get(&key) {
            return Ok(Arc::clone(cached));
        }
        let read = Box::pin(self.handle()?.run(Lineage(key.0, key.1)));
        let (version, former) = self
            .within(Duration::ZERO, read)
            .await?
            .ok_or_else(|| Error::internal("the version of the contract is no longer retained; try again"))?;
        let (seen_fields, has_messages, has_unsupported) = Default::default();
        let mut cache = self.contract_versions.lock();
        if cache.len() > 2 * self.config.limits.contracts as usize {
            cache.clear();
        }
        let active =
            || Arc::new(ActiveVersion { version, former, seen_fields, has_messages, has_unsupported });
        Ok(Arc::clone(cache.entry(key).or_insert_with(active)))
    }

    /// Describes the fingerprint fields that no message has had since the daemon started, if any was delivered.
    pub(crate) fn missing_fields(&self, view: &ContractView) -> Option<String> {
        let active = self.contract_versions.lock().get(&(view.ids.0, view.changed)).cloned()?;
        active.missing_fields()
    }
}

impl ActiveVersion {
    pub(super) fn reader(&self) -> MessageReader<'_> {
        let RetainedVersion { origin, queue, .. } = &self.version;
        let former = self.former.iter().map(|contract| (contract, Asker::under(origin, queue, contract)));
        MessageReader {
            active: self,
            asker: Asker::new(&self.version),
            former: former.collect(),
            seen_fields: 0,
        }
    }

    /// How a fingerprint is defined now, and how it was before.
    pub(super) fn contracts(&self) -> impl Iterator<Item = &Arc<Contract>> {
        [&self.version.def.contract].into_iter().chain(&self.former)
    }

    fn missing_fields(&self) -> Option<String> {
        let seen =
            self.has_messages.load(Ordering::Acquire).then(|| self.seen_fields.load(Ordering::Relaxed))?;
        let fields = self.version.def.contract.fingerprint_fields.iter().zip(0..u32::BITS);
        let missing: Vec<_> =
            fields.filter(|(_, bit)| seen >> bit & 1 == 0).map(|(field, _)| field).collect();
        (!missing.is_empty()).then(|| {
            format!(
                "no delivered message has had {missing:?} of fingerprint.fields; check the spelling, because a field \
                 that is always missing cannot tell two orders with the same key apart"
            )
        })
    }
}

/// Reads one message after the other.
pub(super) struct MessageReader<'a> {
    active: &'a ActiveVersion,
    pub(super) asker: Asker<'a>,
    former: Vec<(&'a Arc<Contract>, Asker<'a>)>,
    seen_fields: u32,
}

impl MessageReader<'_> {
    /// What a message asks for, and its `details`.
    pub(super) fn read(&mut self, message: &Asking<'_>) -> (Intent, Option<MessageDetails>) {
        let (intent, fields) = self.asker.examine(message);
        (intent, self.details(message, fields))
    }

    /// `None` if they have their default. `fields` is the result of `asker` for this message.
    pub(super) fn details(&mut self, message: &Asking<'_>, fields: Fields) -> Option<MessageDetails> {
        self.seen_fields |= fields.present;
        let RetainedVersion { queue, group, def, .. } = &self.active.version;
        if !fields.are_lacking && self.former.is_empty() && def.contract.schema_pointer.is_none() {
            return None;
        }
        let mut details = MessageDetails { lacks_fields: fields.are_lacking, ..MessageDetails::default() };
        for (contract, asker) in &mut self.former {
            let (intent, fields) = asker.examine(message);
            details.lacks_fields |= fields.are_lacking;
            details.former.push((Arc::clone(contract), intent.fingerprint));
        }
        if let Some(pointer) = &def.contract.schema_pointer {
            let found = scalar_at(message.payload, pointer);
            let supported = &def.contract.supported_schema_versions;
            details.is_unsupported = !supported.is_empty()
                && !found
                    .as_ref()
                    .is_some_and(|found| supported.iter().any(|listed| is_version(listed, found)));
            if details.is_unsupported && !self.active.has_unsupported.swap(true, Ordering::Relaxed) {
                tracing::warn!(
                    ?queue,
                    ?group,
                    "a message has none of the contract's supportedSchemaVersions; new operations of such messages are \
                     terminated with the reason unsupported_schema_version"
                );
            }
            let limit = VERSION_BYTES_MAX.min(def.contract.value_bytes_max) as usize;
            details.schema_version =
                found.filter(|found| found.len() <= limit).map(SmolStr::new).unwrap_or_default();
        }
        Some(details)
    }

    /// Notes which fingerprint fields the messages of a delivery had, and warns if the first delivery lacked some.
    pub(super) fn note_delivery(&self) {
        let active = self.active;
        if active.version.def.contract.fingerprint_fields.is_empty() {
            return;
        }
        active.seen_fields.fetch_or(self.seen_fields, Ordering::Relaxed);
        if !active.has_messages.swap(true, Ordering::Release)
            && let Some(text) = active.missing_fields()
        {
            tracing::warn!(queue = ?active.version.queue, group = ?active.version.group, "{text}");
        }
    }
}

/// Whether a listed version, as JSON text, names this one. A listed number matches however it is written.
fn is_version(listed: &str, found: &str) -> bool {
    match listed.parse::<f64>() {
        Ok(number) => found.parse() == Ok(number),
        Err(_) => super::canonical::plain(listed) == found,
    }
}

#[cfg(test)]
mod tests {
    use super::is_version;

    #[test]
    fn numbers_match_by_value_and_strings_by_text() {
        assert!(is_version("1", "1") && is_version("1", "1.0") && is_version("\"1\"", "1"));
        assert!(is_version("\"v\\u0032\"", "v2"));
        assert!(!is_version("\"1.10\"", "1.1") && !is_version("1", "2") && !is_version("1", "v1"));
    }
}
