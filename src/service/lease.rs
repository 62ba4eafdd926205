//! Extends leases, and returns those of abandoned polls.

use serde_json::Value;

use super::error::clip;
use super::{Error, Service};
use crate::broker::delivery::tasks::{ExtendLease, ReturnLease};
use crate::broker::protocol::{ExtendReply, Reference};
use crate::config::parse::duration;
use crate::types::LeaseId;

impl Service {
    pub(crate) async fn extend(&self, lease: Reference<LeaseId>, seconds: u32) -> Result<ExtendReply, Error> {
        self.run(ExtendLease(lease, seconds)).await
    }

    /// The leases that were sent in response to the polls with this id, as far as this node remembers.
    pub(crate) fn leases_of_poll(&self, poll: u128) -> Result<Vec<LeaseId>, Error> {
        Ok(self.handle()?.deliveries().leases_of_poll(poll))
    }

    /// Returns messages that their worker has not seen, without counting the delivery.
    pub(crate) async fn return_lease(&self, lease: LeaseId) -> Result<(), Error> {
        self.run(ReturnLease(lease, None)).await
    }
}

/// Validates the length of an extension: a number of seconds or a duration with a unit. The minimum is one second.
pub(crate) fn extension_seconds(value: &Value, limit: u32) -> Result<u32, Error> {
    if value.as_i64().is_some_and(|seconds| seconds < 1) {
        return Ok(1);
    }
    value
        .as_u64()
        .or_else(|| Some(duration(value.as_str()?).ok().filter(|time| time.subsec_nanos() == 0)?.as_secs()))
        .and_then(|seconds| u32::try_from(seconds).ok())
        .filter(|seconds| (1..=limit).contains(seconds))
        .ok_or_else(|| {
            let value = value.to_string();
            let value = clip(&value, 100);
            Error::bad_request(format!(
                "seconds is {value}, it must be a whole number up to {limit} (limits.lease_seconds_max)"
            ))
        })
}
