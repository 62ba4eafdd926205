//! Checks that fencing tokens never decrease, in the real-time order of the requests that obtained them.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Instant;

#[derive(Debug)]
struct Grant {
    holder: String,
    fence: u64,
    received: Instant,
}

/// The grants that clients have received, by resource. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct Fences(Arc<Mutex<HashMap<String, Vec<Grant>>>>);

impl Fences {
    /// Records a grant that was received just now, in response to a request sent at `sent`.
    ///
    /// # Errors
    /// An earlier grant has a higher fence, or another holder has the same one.
    pub fn record(&self, resource: &str, holder: &str, fence: u64, sent: Instant) -> Result<(), String> {
        let grant = Grant { holder: holder.to_owned(), fence, received: Instant::now() };
        let mut resources = self.0.lock().unwrap();
        let grants = resources.entry(resource.to_owned()).or_default();
        let contradicts = |other: &&Grant| {
            (other.received < sent && other.fence > fence) || (other.fence == fence && other.holder != holder)
        };
        if let Some(other) = grants.iter().find(contradicts) {
            return Err(format!("the fence of {resource} did not increase: {other:?}, then {grant:?}"));
        }
        grants.push(grant);
        Ok(())
    }

    /// The number of grants.
    pub fn count(&self) -> usize {
        self.0.lock().unwrap().values().map(Vec::len).sum()
    }
}
