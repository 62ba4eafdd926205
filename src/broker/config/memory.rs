//! `memory.limit`, and the defaults that follow from it.
//!
//! A setting that differs from its default is never changed.

use super::{Config, Limits};

/// The defaults of caches and buffers are made for so much memory.
const ENOUGH_BYTES: u64 = 1 << 30;

/// With less than `ENOUGH_BYTES`, these defaults shrink in proportion.
const PROPORTIONAL: [&str; 7] = [
    "log.tail_cache_bytes",
    "log.resident_index_bytes",
    "log.group_bytes",
    "limits.traces_kept_bytes",
    "metrics.history_bytes",
    "limits.connections",
    "limits.remembered_messages",
];

const INFLIGHT: &str = "limits.inflight_bytes";

impl Config {
    pub(crate) fn resident_partitions(&self) -> Option<usize> {
        usize::try_from(self.values.number("memory.partitions")).ok().filter(|partitions| *partitions > 0)
    }

    /// `memory.limit`, unless it is derived from the cgroup or the machine.
    pub fn memory_limit(&self) -> Option<u64> {
        Some(self.values.number("memory.limit")).filter(|bytes| *bytes > 0)
    }

    /// Derives the defaults of the individual limits from the effective memory limit.
    pub fn follow_memory_limit(&mut self, limit_bytes: u64) {
        let is_inflight_default = self.values.is_default(INFLIGHT) && !self.values.is_explicit(INFLIGHT);
        self.lower_default("limits.body_bytes", limit_bytes / 4);
        self.lower_default("limits.inflate_bytes", limit_bytes / 4);
        // The three row tables together take at most half of the memory.
        self.lower_default("kv.memory_bytes", limit_bytes / 4);
        self.lower_default("timers.memory_bytes", limit_bytes / 8);
        self.lower_default("streams.memory_bytes", limit_bytes / 8);
        if !self.values.is_explicit("ephemeral.max_bytes") {
            self.lower_default("ephemeral.max_bytes", limit_bytes / 4);
        }
        if limit_bytes < ENOUGH_BYTES {
            for key in PROPORTIONAL {
                self.lower_default(key, (self.number(key).min(1 << 32) * limit_bytes / ENOUGH_BYTES).max(1));
            }
            // A smaller response is only a shorter batch or page.
            self.lower_default("limits.pop_bytes_max", (limit_bytes / 16).max(1));
            self.lower_default("limits.page_bytes", (limit_bytes / 16).max(1));
        }
        if is_inflight_default {
            let Limits { body_bytes, inflate_bytes, atomic_group_bytes, pop_bytes_max, page_bytes, .. } =
                self.limits;
            // The largest body or response must fit, however little memory there is.
            let largest = body_bytes
                .max(inflate_bytes.max(atomic_group_bytes).max(pop_bytes_max).max(page_bytes).into());
            let part = self.number(INFLIGHT) * limit_bytes.min(ENOUGH_BYTES) / ENOUGH_BYTES;
            // The budget lends requests only the memory that is free, so their default can be half of the limit.
            self.set_number(INFLIGHT, part.max(largest).max(limit_bytes / 2).min(u32::MAX.into()));
        }
    }

    /// Lowers a setting to `maximum` if it has its default.
    fn lower_default(&mut self, key: &'static str, maximum: u64) {
        if self.values.is_default(key) {
            self.set_number(key, self.number(key).min(maximum));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn little_memory_shrinks_what_nobody_chose() {
        let mut config = Config::defaults();
        config.follow_memory_limit(ENOUGH_BYTES);
        assert!(PROPORTIONAL.iter().all(|key| config.values.is_default(key)));
        let mut config = Config::defaults();
        config.set_number("log.resident_index_bytes", 5 << 20);
        config.follow_memory_limit(256 << 20);
        assert_eq!(config.number("log.tail_cache_bytes"), 32 << 20);
        assert_eq!(config.limits.connections, 3750);
        assert_eq!(config.number("log.resident_index_bytes"), 5 << 20);
        assert!(config.check().is_ok());
    }

    #[test]
    fn the_largest_body_fits_however_little_there_is() {
        let mut config = Config::defaults();
        config.set_number("limits.body_bytes", 48 << 20);
        config.follow_memory_limit(64 << 20);
        assert_eq!(config.limits.inflight_bytes, 48 << 20);
        assert!(config.check().is_ok());
    }

    #[test]
    fn the_limits_of_requests_follow_the_memory_limit_unless_they_are_set() {
        let follow = |mut config: Config, mib: u64| {
            config.follow_memory_limit(mib << 20);
            assert!(config.check().is_ok());
            let limits = config.limits;
            [limits.inflight_bytes.into(), limits.body_bytes, limits.pop_bytes_max.into()]
                .map(|bytes| bytes >> 20)
        };
        assert_eq!(
            [32, 64, 256, 4096, 65_536].map(|mib| follow(Config::defaults(), mib)),
            [[32, 8, 2], [32, 16, 4], [128, 64, 16], [2048, 64, 64], [4095, 64, 64]]
        );
        let mut config = Config::defaults();
        config.set_number(INFLIGHT, 100 << 20);
        assert_eq!(follow(config, 4096), [100, 64, 64]);
        let arguments = ["combd", "--limits-inflight-bytes=256MiB"].into_iter().map(Into::into);
        let mut settings =
            crate::config::Startup::load(arguments, std::iter::empty()).expect("valid").settings;
        settings.follow_memory_limit(4096 << 20);
        assert_eq!(settings.limits.inflight_bytes, 256 << 20);
    }
}
