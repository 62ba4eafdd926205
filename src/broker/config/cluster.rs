//! The `[cluster]` table.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use super::network::{bind_address, host_and_port};
use super::raw::Values;
use super::{Config, ConfigError};

const FILES: [&str; 3] = ["cluster.ca_file", "cluster.cert_file", "cluster.key_file"];

/// The settings of a cluster node.
#[derive(Clone, Debug)]
pub struct ClusterSettings {
    /// `host:port`, as the other nodes dial it.
    pub address: String,
    /// `None` listens on `address`.
    pub bind: Option<SocketAddr>,
    pub ca_file: PathBuf,
    pub cert_file: PathBuf,
    pub key_file: PathBuf,
    pub heartbeat_ms: u64,
    pub election_ms: u64,
    pub retained_bytes: u64,
}

impl Config {
    /// `cluster.address`; `None` on a single node.
    #[must_use]
    pub fn cluster_address(&self) -> Option<&str> {
        self.values.optional("cluster.address").map(str::trim)
    }

    /// `None` on a single node.
    pub fn cluster(&self) -> Option<ClusterSettings> {
        let values = &self.values;
        let address = self.cluster_address()?;
        let (_, port) = peer_address(address)?;
        let bind = values.optional("cluster.bind").and_then(bind_address);
        let [ca_file, cert_file, key_file] = FILES.map(|key| PathBuf::from(values.text(key)));
        Some(ClusterSettings {
            address: address.to_owned(),
            bind: bind.map(|(ip, bind_port)| SocketAddr::new(ip, bind_port.unwrap_or(port))),
            ca_file,
            cert_file,
            key_file,
            heartbeat_ms: values.number("cluster.heartbeat_ms"),
            election_ms: values.number("cluster.election_ms"),
            retained_bytes: values.number("cluster.retained_bytes"),
        })
    }
}

/// Splits a `host:port` that another node can dial. An IPv6 address loses its brackets.
pub fn peer_address(text: &str) -> Option<(String, u16)> {
    let (host, port) = host_and_port(text)?;
    let host = host.trim_matches(['[', ']']);
    let is_wildcard = host.parse::<IpAddr>().is_ok_and(|ip| ip.is_unspecified());
    Some((host.to_owned(), port.filter(|port| *port > 0 && !is_wildcard)?))
}

pub(super) fn validate(values: &Values) -> Result<(), ConfigError> {
    let Some(address) = values.optional("cluster.address") else {
        return match FILES.into_iter().chain(["cluster.bind"]).find(|key| values.optional(key).is_some()) {
            Some(key) => Err(ConfigError::invalid(
                "cluster.address",
                "not set",
                &format!("the host:port at which the other nodes reach this one, because {key} is set"),
            )),
            None => Ok(()),
        };
    };
    if peer_address(address.trim()).is_none() {
        return Err(ConfigError::invalid(
            "cluster.address",
            &values.shown("cluster.address"),
            "the host:port at which the other nodes reach this one, such as node1.example.com:6732; \
             to listen on all interfaces, set cluster.bind",
        ));
    }
    if values.optional("cluster.bind").is_some_and(|bind| bind_address(bind).is_none()) {
        let allowed = "an IP address or localhost, with an optional port";
        return Err(ConfigError::invalid("cluster.bind", &values.shown("cluster.bind"), allowed));
    }
    if let Some(key) = FILES.into_iter().find(|key| values.optional(key).is_none()) {
        return Err(ConfigError::invalid(
            key,
            "not set",
            "the path of a PEM file, because cluster.address is set",
        ));
    }
    let minimum = 3 * values.number("cluster.heartbeat_ms");
    if values.number("cluster.election_ms") < minimum {
        let allowed = format!("at least {minimum}, which is three times cluster.heartbeat_ms");
        return Err(ConfigError::invalid(
            "cluster.election_ms",
            &values.shown("cluster.election_ms"),
            &allowed,
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::config::{Config, Startup};

    const FILES: &str = "--cluster-ca-file=a --cluster-cert-file=c --cluster-key-file=k";

    fn load(flags: &str) -> Result<Config, String> {
        let arguments = ["combd"].into_iter().chain(flags.split(' ')).map(Into::into);
        let loaded = Startup::load(arguments, std::iter::empty());
        loaded.map(|startup| startup.settings).map_err(|error| error.to_string())
    }

    #[test]
    fn the_bind_address_takes_its_port_from_the_peer_address() {
        for (bind, expected) in [("0.0.0.0", "0.0.0.0:7001"), ("[::1]:9", "[::1]:9")] {
            let settings = load(&format!("{FILES} --cluster-address=a.internal:7001 --cluster-bind={bind}"));
            let cluster = settings.expect("valid flags").cluster().expect("a cluster");
            assert_eq!(cluster.bind, expected.parse().ok());
        }
    }

    #[test]
    fn incomplete_or_invalid_settings_are_named() {
        for (flags, key) in [
            (FILES.to_owned(), "cluster.address is not set"),
            ("--cluster-address=a:1".to_owned(), "cluster.ca_file is not set"),
            (format!("{FILES} --cluster-address=a"), "cluster.address is \"a\""),
            (format!("{FILES} --cluster-address=0.0.0.0:1"), "cluster.address"),
            (format!("{FILES} --cluster-address=a:1 --cluster-bind=a"), "cluster.bind"),
            (format!("{FILES} --cluster-address=a:1 --cluster-heartbeat-ms=1s"), "cluster.election_ms"),
        ] {
            let error = load(&flags).expect_err("invalid flags");
            assert!(error.starts_with(key), "{error}");
        }
    }
}
