//! Reads a message's schema version from the payload field that its contract names.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use hashbrown::HashMap;
use smol_str::SmolStr;

use super::identity::scalar_at;
use crate::broker::evidence::catalog::SchemaPointers;
use crate::format::contract::Contract;
use crate::service::{Error, Service};
use crate::types::{QueueId, WallTime};

/// A longer value is not recorded.
const VERSION_BYTES_MAX: u32 = 64;

/// The JSON pointer to the schema version, if a contract has one.
pub(crate) type Pointer = Option<Arc<str>>;

/// The pointers of contract versions, by queue and creation time. A version never changes, so no entry is stale.
#[derive(Default)]
pub(crate) struct PointerCache(Mutex<HashMap<(QueueId, WallTime), Pointer>>);

impl Service {
    /// The pointer of each of these contract versions.
    pub(crate) async fn schema_pointers(
        &self,
        versions: Vec<(QueueId, WallTime)>,
    ) -> Result<Vec<Pointer>, Error> {
        let lock = || self.schema_pointers.0.lock().unwrap_or_else(PoisonError::into_inner);
        let cached: Option<Vec<Pointer>> =
            versions.iter().map(|version| lock().get(version).cloned()).collect();
        if let Some(cached) = cached {
            return Ok(cached);
        }
        let read = Box::pin(self.handle()?.run(SchemaPointers(versions.clone())));
        let pointers = self.within(Duration::ZERO, read).await?;
        let mut cache = lock();
        if cache.len() > 2 * self.config.limits.contracts as usize {
            cache.clear();
        }
        cache.extend(versions.into_iter().zip(pointers.iter().cloned()));
        Ok(pointers)
    }
}

/// The schema version of a payload; empty unless it is a short string or number.
pub(super) fn read(payload: &[u8], pointer: &str, contract: &Contract) -> SmolStr {
    let limit = VERSION_BYTES_MAX.min(contract.value_bytes_max) as usize;
    scalar_at(payload, pointer).filter(|version| version.len() <= limit).map(SmolStr::new).unwrap_or_default()
}
