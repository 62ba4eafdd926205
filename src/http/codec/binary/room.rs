//! Room in memory for what a binary body becomes: bounded by the configuration, admitted before it is used.

use crate::config::Limits;
use crate::http::routing::ApiError;
use crate::service::inflight::Charge;
use crate::service::json::payload_depth;

/// What one message costs beside its bytes until it is answered: its places in the lists of the request and of the
/// storage thread, its hash, its entry's head and its element of the answer.
pub(super) const MESSAGE_BYTES: u64 = 512;
/// The same for a group of messages.
pub(super) const GROUP_BYTES: u64 = 512;

/// Adds to the charge of the request.
#[derive(Debug)]
pub(crate) struct Room<'a> {
    limits: &'a Limits,
    charge: &'a Charge,
    /// Bytes that the body inflates to, so far.
    inflated: u64,
}

impl<'a> Room<'a> {
    pub(crate) fn new(limits: &'a Limits, charge: &'a Charge) -> Room<'a> {
        Room { limits, charge, inflated: 0 }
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
        self.take(bytes)
    }

    /// Room for so many messages in so many groups.
    ///
    /// # Errors
    /// 413 when there can never be room for them, 429 when there is none now.
    pub(super) fn list(&mut self, groups: u64, messages: u64) -> Result<(), ApiError> {
        self.take(groups.saturating_mul(GROUP_BYTES).saturating_add(messages.saturating_mul(MESSAGE_BYTES)))
    }

    fn take(&mut self, bytes: u64) -> Result<(), ApiError> {
        Ok(self.charge.add(bytes)?)
    }
}
