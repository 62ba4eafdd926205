//! Which setting goes where in storage, and how the daemon gets a broker.
//!
//! Must not: decide anything.

use std::sync::Arc;

use comb_broker::config::{Config, ConfigError};
use comb_broker::encryption::Keyring;
use comb_broker::memory::{LIMIT_MIN, Limit, mib};
use comb_broker::protocol::Patch;
use comb_broker::runtime::start::{BrokerSettings, Repair, Running, StartError};
use comb_broker::runtime::{Status, broker_settings};

/// The settings with which the daemon starts its broker. It reads the encryption keys, and fits the defaults to the
/// memory limit.
///
/// # Errors
/// A setting is invalid in a way that only the layers above `config` can detect.
pub fn load_broker_settings(settings: &Config) -> Result<BrokerSettings, ConfigError> {
    let defaults = settings.queue_defaults();
    let queue_defaults =
        crate::service::configure::queue_defaults(&defaults, &settings.limits).map_err(|reason| {
            ConfigError::invalid(
                "queues.defaults",
                &defaults.to_string(),
                &format!("valid queue options ({reason})"),
            )
        })?;
    let keys = Keyring::from_settings(settings).map_err(|error| {
        ConfigError::invalid("an encryption key", &format!("unusable ({error})"), "corrected or removed")
    })?;
    if queue_defaults.encryption_enabled == Patch::Set(true) && keys.is_empty() {
        return Err(ConfigError::invalid(
            "encryption.key_file",
            "not set, but queues.defaults has encryptionEnabled, so new queues would store plaintext",
            "a file with a key, unless you set encryption.key or remove encryptionEnabled",
        ));
    }
    if let Some(bytes) = settings.memory_limit().filter(|bytes| *bytes < LIMIT_MIN) {
        let allowed = format!("0 or at least {}, with a unit, such as 512MiB", mib(LIMIT_MIN));
        return Err(ConfigError::invalid("memory.limit", &format!("{bytes} bytes"), &allowed));
    }
    let memory_limit = memory_limit(settings);
    let mut fitted = settings.clone();
    memory_limit.inspect(|limit| fitted.follow_memory_limit(limit.bytes));
    Ok(BrokerSettings {
        memory_limit,
        repair: Some(stub_repair(settings)),
        keys: Arc::new(keys),
        queue_defaults,
        ..broker_settings(&fitted)
    })
}

/// Fetches lost stubs from the archive. The start itself reports invalid archive settings.
fn stub_repair(settings: &Config) -> Repair {
    let settings = settings.clone();
    Repair(Arc::new(move |layout| {
        comb_cluster::archive::Options::load(&settings)
            .is_ok_and(|options| comb_cluster::archive::repair_for_start(options.as_ref(), layout))
    }))
}

/// The lower of `memory.limit` and what the cgroup or the machine allows.
fn memory_limit(settings: &Config) -> Option<Limit> {
    Limit::lowest(
        settings.memory_limit(),
        comb_storage::io::machine_memory(),
        comb_storage::io::memory_limit(),
    )
}

/// Derives the defaults of the individual limits from `memory.limit`.
pub(crate) fn follow_memory_limit(mut settings: Config) -> Config {
    let Some(limit) = memory_limit(&settings) else { return settings };
    if let Some(bytes) = settings.memory_limit().filter(|bytes| *bytes > limit.bytes) {
        tracing::warn!(
            "memory.limit is {}, but {} is {}; using that",
            mib(bytes),
            limit.origin(),
            mib(limit.bytes)
        );
    }
    tracing::info!(bytes = limit.bytes, source = limit.source, "memory limit");
    settings.follow_memory_limit(limit.bytes);
    settings
}

/// What `combd --print-config` prints: the settings after a start has fitted them to this machine, as a TOML file.
#[must_use]
pub fn effective_toml(settings: Config, broker: &BrokerSettings) -> String {
    let mut settings = follow_memory_limit(fit_node_connections(settings));
    settings.set_number("io.spin_us", settings.spin_us().into());
    let Some(limit) = broker.memory_limit else { return settings.to_toml() };
    // The value 0 means that the limit is derived at each start, so it stays.
    if settings.memory_limit().is_some() {
        settings.set_number("memory.limit", limit.bytes);
    }
    format!(
        "# Defaults are fitted to this machine and to a memory limit of {}. A value that you copy to a file no longer adapts.\n{}",
        mib(limit.bytes),
        settings.to_toml()
    )
}

/// Raises the limit of open files, and lowers `limits.connections` so that storage always has the descriptors that it
/// needs. A cluster node also needs files for its Raft log and its peers, and a connection between nodes for each
/// forwarded request.
#[must_use]
pub fn fit_node_connections(mut config: Config) -> Config {
    let (reserved, per_connection) = if config.cluster_address().is_some() { (128, 2) } else { (0, 1) };
    let Some(files) = comb_storage::io::raise_file_limit() else { return config };
    let storage = broker_settings(&config).engine.descriptors() + reserved;
    let room = u32::try_from((files.saturating_sub(storage) / per_connection).max(1)).unwrap_or(u32::MAX);
    if room < config.limits.connections {
        let wanted = config.limits.connections;
        tracing::warn!(
            files,
            storage,
            room,
            wanted,
            "limits.connections was reduced: raise the limit of open files (LimitNOFILE of systemd, ulimit -n)"
        );
        config.set_number("limits.connections", room.into());
    }
    config
}

/// Recovers the data directory and starts the storage thread.
///
/// # Errors
/// The data directory cannot be used; the text says which file and why.
pub(crate) fn start_storage(settings: BrokerSettings, status: Arc<Status>) -> Result<Running, StartError> {
    crate::service::configure::warn_about_defaults(&settings.queue_defaults);
    comb_cluster::start_single(settings, status)
}
