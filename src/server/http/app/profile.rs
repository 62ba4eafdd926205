//! The settings that the members of a cluster and the shards of a deployment compare, in order of importance (`docs/adr/0067`).

use comb_broker::config::Config;
use comb_broker::encryption::Keyring;
use comb_cluster::replication::{Profile, Rule};

use super::security::Security;

/// Prefixes of the settings in which the leader must have the most common value.
const COMMON: &[&str] = &[
    "auth.algorithm",
    "auth.jwks_url",
    "auth.clock_skew",
    "auth.role",
    "auth.audience_claim",
    "auth.queues_claim",
    "auth.subjects",
    "archive.retention",
    "log.erase_within",
];

/// Prefixes of the other settings that change what clients see. Capacities may differ with the hardware.
const REPORTED: &[&str] = &[
    "limits.json_depth",
    "limits.transaction_id_bytes",
    "limits.name_bytes",
    "limits.error_bytes",
    "limits.lease_",
    "limits.poll_",
    "limits.pop_batch_",
    "limits.pop_partitions_max",
    "limits.contracts",
    "log.trace_retention_seconds",
    "log.recovery_window_seconds",
    "http.allowed_origins",
    "cluster.heartbeat_ms",
    "cluster.election_ms",
    "ephemeral.idle_seconds",
    "ephemeral.queue_max_length",
    "ephemeral.lease_seconds",
    "ephemeral.retry_limit",
    "ephemeral.subscription_idle_seconds",
];

/// Each shard has its own archive and may have its own keys, so only their presence is compared. A shard is rejected only
/// if it would expose data that the others protect.
pub(in crate::http) fn of_shard(settings: &Config, security: &Security, keys: &Keyring) -> Profile {
    let protects = |name: &str| {
        ["auth.", "tls.", "encryption.", "queues.defaults."].iter().any(|it| name.starts_with(it))
    };
    of(settings, security, keys)
        .by_presence(|name| name == "archive.url" || name.starts_with("encryption."))
        .requiring_only(protects)
}

/// Uses the keys that are loaded, because their files may have changed since.
pub(crate) fn of(settings: &Config, security: &Security, keys: &Keyring) -> Profile {
    let (auth, tls, mut defaults) = (settings.auth(), settings.tls(), settings.queue_defaults());
    let mut profile = Profile::with_authentication(auth.is_some());
    let checks_clients = tls.is_some_and(|tls| tls.client_ca_file.is_some() && tls.requires_client_cert);
    // With tokens, the leader authenticates the clients of every node.
    let rule = if auth.is_some() { Rule::Report } else { Rule::Require };
    profile.add(Profile::CLIENT_CERTIFICATES, rule, checks_clients.then_some("on"));
    if let Some((auth, authenticator)) = auth.zip(security.authenticator.as_ref()) {
        profile.add("auth.skip_paths", Rule::Exempt, auth.skip_paths);
        profile.add("auth.secret", Rule::Require, [authenticator.key_digests(true)]);
        profile.add("auth.public_key", Rule::Require, [authenticator.key_digests(false)]);
        profile.add("auth.issuer", Rule::Require, auth.issuer);
        profile.add("auth.audience", Rule::Require, auth.audience);
    }
    let ids = keys.ids();
    profile.add("encryption.key", Rule::Require, ids.iter().map(|id| id.0));
    profile.add("encryption.key (the active one)", Rule::Report, ids.first().map(|id| id.0));
    let encrypts = defaults.get("encryptionEnabled").is_some_and(|value| value == true);
    profile.add("queues.defaults.encryptionEnabled", Rule::Require, encrypts.then_some("on"));
    defaults.sort_all_objects();
    profile.add("queues.defaults", Rule::Require, [defaults.to_string()]);
    for (key, value) in settings.pairs() {
        let is_in = |prefixes: &[&str]| prefixes.iter().any(|prefix| key.starts_with(prefix));
        if key == "archive.url" {
            profile.add(key, Rule::Require, Some(value).filter(|url| url != r#""""#));
        } else if key == "groups.default_subscription" {
            // The default of 0.5.0 was `new`, and a different value would keep nodes from leading in a rolling upgrade.
            profile.add(key, Rule::Require, [value.replace("unfinished", "new")]);
        } else if is_in(COMMON) {
            profile.add(key, Rule::Require, [value]);
        } else if is_in(REPORTED) {
            profile.add(key, Rule::Report, [value]);
        }
    }
    profile
}

#[cfg(test)]
mod tests {
    use comb_broker::config::Startup;

    use super::*;

    fn load(flags: &str) -> (Config, Profile) {
        let arguments = ["combd"].into_iter().chain(flags.split_whitespace()).map(Into::into);
        let settings = Startup::load(arguments, std::iter::empty()).expect("valid flags").settings;
        let security = Security::load(&settings).expect("valid keys");
        let profile = of(&settings, &security, &Keyring::default());
        (settings, profile)
    }

    #[test]
    fn every_prefix_names_a_setting() {
        let (settings, _) = load("");
        for prefix in COMMON.iter().chain(REPORTED) {
            assert!(settings.pairs().any(|(key, _)| key.starts_with(prefix)), "{prefix}");
        }
    }

    #[test]
    fn the_weaker_setting_is_named() {
        for (own, others, expected) in [
            ("--auth-secret=a", "--auth-secret=b", "auth.secret"),
            ("--auth-secret=a", "--auth-secret=a --auth-issuer=i", "auth.issuer"),
            ("--auth-secret=a --auth-skip-paths=/api/", "--auth-secret=a", "auth.skip_paths"),
            ("--auth-secret=a --auth-role-admin=user", "--auth-secret=a", "auth.role_admin"),
            (r#"--queues-defaults={"retryLimit":1}"#, "", "queues.defaults"),
            ("", "--archive-url=/archive", "archive.url"),
            ("--archive-url=/archive", "", ""),
            ("--port=1 --limits-json-depth=9", "", ""),
        ] {
            let (_, others) = load(others);
            assert_eq!(load(own).1.weaknesses(&[&others, &others]).join(" "), expected, "{own}");
        }
    }
}
