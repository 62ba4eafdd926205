//! Derives the settings of the broker and the engine from the configuration.

use std::sync::Arc;

use comb_storage::engine::{Compression, EngineSettings, IndexReads};
use comb_storage::io::Backend;

use super::start::BrokerSettings;
use crate::config::Config;
use crate::protocol::settings::{CoreSettings, PageLimits};
use crate::state::rows::RowLimits;

/// The part of the broker's settings that needs no key, file or fact about the machine.
#[must_use]
pub fn broker_settings(config: &Config) -> BrokerSettings {
    BrokerSettings {
        data: config.data.clone(),
        backend: match config.text("io.backend") {
            "uring" => Backend::Uring,
            "threads" => Backend::Threads,
            _ => Backend::Auto,
        },
        queue_commands: config.number("limits.queue_commands") as usize,
        remembered_messages: config.number("limits.remembered_messages") as u32,
        core: CoreSettings {
            parked_polls: config.limits.parked_polls,
            pop_bytes: u64::from(config.limits.pop_bytes_max),
            pop_batch: config.limits.pop_batch_max,
            pop_partitions: config.limits.pop_partitions_max,
            pages: PageLimits {
                bytes: u64::from(config.limits.page_bytes),
                lookups: config.number("limits.page_lookups"),
            },
            name_bytes: u64::from(config.limits.name_bytes),
            data_dir: config.data.display().to_string(),
            retention_sweep_us: u64::from(config.log.retention_sweep_ms) * 1000,
            traces_bytes: config.number("limits.traces_kept_bytes"),
            trace_retention_seconds: config.number("log.trace_retention_seconds"),
            contracts: config.limits.contracts,
        },
        engine: EngineSettings {
            segment_bytes: config.log.segment_bytes,
            cursor_file_bytes: config.log.cursor_file_bytes,
            group_bytes: config.number("log.group_bytes"),
            atomic_group_bytes: u64::from(config.limits.atomic_group_bytes),
            copied_frame_bytes: EngineSettings::COPIED_FRAME_BYTES,
            pipeline_depth: config.number("log.pipeline_depth") as u32,
            noop_idle_us: config.number("log.noop_idle_ms") * 1000,
            tail_cache_bytes: config.number("log.tail_cache_bytes"),
            resident_index_bytes: config.number("log.resident_index_bytes"),
            checkpoint_cursor_bytes: config.number("log.checkpoint_cursor_bytes"),
            checkpoint_message_bytes: config.number("log.checkpoint_message_bytes"),
            prepared_files: config.number("log.spare_segments") as usize,
            reserve_bytes: config.log.reserve_bytes,
            compression: match config.text("log.compression") {
                "off" => Compression::Off,
                "eager" => Compression::Eager,
                _ => Compression::Idle,
            },
            index_reads: match config.text("io.index_reads") {
                "mapped" => IndexReads::Mapped,
                _ => IndexReads::Positional,
            },
            erase_within_seconds: config.number("log.erase_within_seconds"),
            recovery_window_seconds: config.recovery_window_seconds(),
        },
        queue_defaults: Default::default(),
        keys: Arc::default(),
        row_limits: RowLimits {
            kv: config.number("kv.memory_bytes"),
            timers: config.number("timers.memory_bytes"),
            streams: config.number("streams.memory_bytes"),
        },
        memory_limit: None,
        resident_partitions: config.resident_partitions(),
        repair: None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_row_limits_shrink_with_the_memory() {
        let mut settings = Config::defaults();
        assert_eq!(broker_settings(&settings).row_limits, RowLimits::default());
        settings.follow_memory_limit(800 << 20);
        let expected = RowLimits { kv: 200 << 20, timers: 100 << 20, streams: 100 << 20 };
        assert_eq!(broker_settings(&settings).row_limits, expected);
    }
}
