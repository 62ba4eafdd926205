//! Room in memory for what a binary body becomes: bounded by the configuration, admitted before it is used.

use comb_broker::config::Limits;

use crate::http::wire::ApiError;
use crate::service::inflight::account::charge;
use crate::service::json::payload_depth;

/// Applies `limits.inflate_bytes` and charges the request.
#[derive(Debug)]
pub(crate) struct Room<'a> {
    limits: &'a Limits,
    /// Bytes that the body inflates to, so far.
    inflated: u64,
}

impl<'a> Room<'a> {
    pub(crate) fn new(limits: &'a Limits) -> Room<'a> {
        Room { limits, inflated: 0 }
    }

    pub(super) fn payload_depth(&self) -> u32 {
        payload_depth(self.limits)
    }

    /// Room to inflate so many bytes.
    ///
    /// # Errors
    /// 413 when the body inflates to more than is allowed, 429 when there is no room now.
    pub(super) fn inflate(&mut self, bytes: u64) -> Result<(), ApiError> {
        self.inflated = self.inflated.saturating_add(bytes);
        if self.inflated > u64::from(self.limits.inflate_bytes) {
            return Err(ApiError::inflates_too_large(self.inflated, self.limits.inflate_bytes));
        }
        Ok(charge(bytes as usize)?)
    }
}
