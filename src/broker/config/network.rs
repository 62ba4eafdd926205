//! Parses the settings that name addresses, hosts and origins.

use std::net::{IpAddr, Ipv4Addr};

use hyper::http::uri::Authority;

/// Parses an IP address or `localhost`, with an optional port. Other names are not resolved: the interface that an
/// unauthenticated daemon listens on must not depend on DNS.
pub(super) fn bind_address(text: &str) -> Option<(IpAddr, Option<u16>)> {
    if let Ok(address) = text.trim().parse() {
        return Some((address, None));
    }
    let (host, port) = host_and_port(text.trim())?;
    let address = match host.as_str() {
        "localhost" => Ipv4Addr::LOCALHOST.into(),
        host => host.trim_matches(['[', ']']).parse().ok()?,
    };
    Some((address, port))
}

/// Splits `host[:port]` and converts the host to lower case.
pub fn host_and_port(text: &str) -> Option<(String, Option<u16>)> {
    let authority: Authority = text.parse().ok()?;
    let (host, port) = (authority.host(), authority.port_u16());
    let is_valid = !host.is_empty() && !text.contains(['@', '*']) && (port.is_some() || host == text);
    is_valid.then(|| (host.to_ascii_lowercase(), port))
}

/// Normalizes an entry of `http.allowed_hosts`. The port is dropped, because a proxy may use any.
pub(super) fn host(text: &str) -> Option<String> {
    if text == "*" {
        return Some(text.to_owned());
    }
    host_and_port(text).map(|(host, _)| host)
}

/// Normalizes an entry of `http.allowed_origins` to the form in which browsers send it.
pub(super) fn origin(text: &str) -> Option<String> {
    if text == "*" {
        return Some(text.to_owned());
    }
    let text = text.to_ascii_lowercase();
    let (scheme, authority) = text.split_once("://").filter(|(scheme, _)| !scheme.is_empty())?;
    let (host, port) = host_and_port(authority.trim_end_matches('/'))?;
    Some(match (scheme, port) {
        (_, None) | ("http", Some(80)) | ("https", Some(443)) => format!("{scheme}://{host}"),
        (_, Some(port)) => format!("{scheme}://{host}:{port}"),
    })
}
