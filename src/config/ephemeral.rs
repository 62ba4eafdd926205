//! The `ephemeral` settings.

use super::Settings;

pub(crate) struct EphemeralSettings {
    pub(crate) max_bytes: u64,
    pub(crate) idle_seconds: u64,
    pub(crate) queue_max_bytes: u64,
    pub(crate) queue_max_length: u64,
    pub(crate) lease_seconds: u64,
    pub(crate) retry_limit: u64,
    pub(crate) subscription_idle_seconds: u64,
}

impl Settings {
    pub(crate) fn ephemeral(&self) -> EphemeralSettings {
        EphemeralSettings {
            max_bytes: self.values.number("ephemeral.max_bytes"),
            idle_seconds: self.values.number("ephemeral.idle_seconds"),
            queue_max_bytes: self.values.number("ephemeral.queue_max_bytes"),
            queue_max_length: self.values.number("ephemeral.queue_max_length"),
            lease_seconds: self.values.number("ephemeral.lease_seconds"),
            retry_limit: self.values.number("ephemeral.retry_limit"),
            subscription_idle_seconds: self.values.number("ephemeral.subscription_idle_seconds"),
        }
    }
}
