//! The usage of each policy's quotas, as the storage thread last published it.

use std::sync::{Arc, Weak};

use crate::format::attribute::policy_definition::{ByQuota, PolicyDefinition, Quota};
use crate::sync::Mutex;

#[derive(Clone, Debug)]
pub struct PolicyReport {
    pub policy: Arc<PolicyDefinition>,
    /// A size is counted only if it has a quota.
    pub used: ByQuota<u64>,
    /// Whether the quota rejected a request in the last minute.
    pub is_rejecting: ByQuota<bool>,
    /// Since the policy last changed, or this node began to lead.
    pub rejections: u64,
    /// The first count is not finished, so sizes are too low.
    pub is_measuring: bool,
}

impl PolicyReport {
    /// Each quota that is set, with its usage and its limit.
    pub fn quotas(&self) -> impl Iterator<Item = (Quota, u64, u64)> {
        Quota::ALL.into_iter().filter_map(|quota| Some((quota, self.used[quota], self.policy.quotas[quota]?)))
    }
}

#[derive(Debug, Default)]
pub struct PolicyReports(Mutex<Weak<Vec<PolicyReport>>>);

impl PolicyReports {
    /// The reports stay visible while the caller keeps them.
    pub fn publish(&self, reports: &Arc<Vec<PolicyReport>>) {
        *self.0.lock() = Arc::downgrade(reports);
    }

    pub fn get(&self) -> Arc<Vec<PolicyReport>> {
        self.0.lock().upgrade().unwrap_or_default()
    }
}
