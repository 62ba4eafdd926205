//! Stops web pages from using the daemon through a visitor's browser (cross-site requests and DNS rebinding).
//!
//! This is not authentication: it relies on headers that browsers add, and other programs pass. The rules are listed in
//! `docs/OPERATIONS.md` and explained in ADR 24.

use std::net::IpAddr;

use comb_broker::config::{Config, host_and_port};
use hyper::header::{AsHeaderName, HeaderName, HeaderValue};
use hyper::http::request::Parts;
use hyper::{HeaderMap, Method, Response, header};

use crate::http::codec::response::no_content;
use crate::http::wire::ApiError;
use crate::http::wire::body::ResponseBody;
use crate::service::Error;
use crate::service::error::clip;

static SEC_FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");

/// A reverse proxy adds at least one of these.
const PROXY_HEADERS: [&str; 6] =
    ["forwarded", "via", "x-real-ip", "x-forwarded-for", "x-forwarded-host", "x-forwarded-proto"];

/// Top-level domains that the owner of a web page cannot register.
const PRIVATE_DOMAINS: [&str; 8] = ["internal", "local", "localdomain", "lan", "home", "corp", "arpa", "svc"];

/// `http.allowed_origins` and `http.allowed_hosts`.
pub(crate) struct BrowserPolicy {
    origins: Vec<String>,
    hosts: Vec<String>,
    is_loopback: bool,
}

impl BrowserPolicy {
    pub(crate) fn new(settings: &Config) -> BrowserPolicy {
        BrowserPolicy {
            origins: settings.allowed_origins().to_vec(),
            hosts: settings.allowed_hosts().to_vec(),
            is_loopback: settings.bind.is_loopback(),
        }
    }

    /// Whether `check` can reject this request even if no header [`is_sign_of_browser`].
    pub(crate) fn checks_any_client(&self, request: &Parts) -> bool {
        !self.hosts.is_empty() || request.method == Method::DELETE
    }

    /// Rejects, with 403, a request that a foreign page may have caused.
    pub(crate) fn check(&self, request: &Parts) -> Result<(), ApiError> {
        let headers = &request.headers;
        let (origin, site) = (text(headers, header::ORIGIN), text(headers, &SEC_FETCH_SITE));
        let is_browser = origin.is_some() || site.is_some() || has_browser_agent(headers);
        if !is_browser && self.hosts.is_empty() {
            return if self.is_loopback { self.check_loopback(request) } else { Ok(()) };
        }
        let host = text(headers, header::HOST).unwrap_or_default();
        if !self.hosts.is_empty() {
            self.check_host(host)?;
        }
        let page = origin.or_else(|| text(headers, header::REFERER).map(origin_of));
        if !is_browser || allows(&self.origins, page.unwrap_or_default()) {
            return Ok(());
        }
        // A rebound page talks to the daemon directly, so it cannot have an HTTPS origin or this header.
        if site == Some("same-origin")
            && page.is_none_or(|page| page.starts_with("https://"))
            && is_proxied(headers)
        {
            return Ok(());
        }
        let is_own_page = match (site, page) {
            // The user typed the address.
            (Some("none"), None) => return Ok(()),
            (Some("same-origin") | None, Some(page)) => {
                page.split_once("://").is_some_and(|(_, authority)| authority.eq_ignore_ascii_case(host))
            }
            (Some(site), _) => site == "same-origin",
            // Over plain HTTP, an image on a foreign page looks like this. The page cannot read the response, so only a
            // GET that consumes messages is harmful.
            (None, None) => !request.uri.path().starts_with("/api/v1/pop"),
        };
        if !is_own_page {
            let page =
                page.map_or("an unidentified page".to_owned(), |page| format!("{:?}", clip(page, 200)));
            let text = format!(
                "browser requests from {page} are not allowed; add the page's origin to http.allowed_origins"
            );
            return Err(Error::forbidden("origin_not_allowed", text).into());
        }
        self.check_host(host)
    }

    /// A public host name reaches the loopback only through a local proxy or by DNS rebinding, so less evidence of a browser
    /// is enough there, and a deletion needs none.
    fn check_loopback(&self, request: &Parts) -> Result<(), ApiError> {
        let headers = &request.headers;
        // A page can replace `User-Agent` and add proxy headers, but the browser still sends `Accept-Language`. So does
        // Node's fetch, together with a header that a page cannot set.
        let may_be_page =
            headers.contains_key(header::ACCEPT_LANGUAGE) && !headers.contains_key("sec-fetch-mode");
        let is_direct_deletion = request.method == Method::DELETE && !is_proxied(headers);
        if (may_be_page || is_direct_deletion)
            && let Some(host) = text(headers, header::HOST)
            && !is_private_name(host)
        {
            return self.check_host(host);
        }
        Ok(())
    }

    /// IP addresses and `localhost` are always allowed, because no DNS server can rebind them.
    fn check_host(&self, host: &str) -> Result<(), ApiError> {
        let (name, _) = host_and_port(host).unwrap_or_default();
        let is_address = name.trim_matches(['[', ']']).parse::<IpAddr>().is_ok();
        if is_address || name.rsplit('.').next() == Some("localhost") || allows(&self.hosts, &name) {
            return Ok(());
        }
        let text = format!("the host {:?} is not allowed; add it to http.allowed_hosts", clip(host, 200));
        Err(Error::forbidden("host_not_allowed", text).into())
    }

    /// The CORS grant for a request from a listed origin.
    pub(crate) fn cors(&self, request: &Parts) -> Option<Cors> {
        let origin = request.headers.get(header::ORIGIN)?;
        allows(&self.origins, origin.to_str().ok()?).then(|| Cors(origin.clone()))
    }
}

/// Permission for one origin to read a response.
pub(crate) struct Cors(HeaderValue);

impl Cors {
    /// The response to a preflight request, if this is one.
    pub(crate) fn preflight(request: &Parts) -> Option<Response<ResponseBody>> {
        let method = request
            .headers
            .get(header::ACCESS_CONTROL_REQUEST_METHOD)
            .filter(|_| request.method == Method::OPTIONS)?;
        let mut response = no_content();
        let headers = response.headers_mut();
        headers.insert(header::ACCESS_CONTROL_ALLOW_METHODS, method.clone());
        if let Some(names) = request.headers.get(header::ACCESS_CONTROL_REQUEST_HEADERS) {
            headers.insert(header::ACCESS_CONTROL_ALLOW_HEADERS, names.clone());
        }
        Some(response)
    }

    pub(crate) fn apply(self, headers: &mut HeaderMap) {
        headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, self.0);
        headers.insert(header::ACCESS_CONTROL_EXPOSE_HEADERS, HeaderValue::from_static("*"));
        headers.insert(header::VARY, HeaderValue::from_static("origin"));
    }
}

/// Whether a header can make the policy treat its request as a browser's.
pub(crate) fn is_sign_of_browser(name: &HeaderName, value: &HeaderValue) -> bool {
    match *name {
        header::ORIGIN | header::ACCEPT_LANGUAGE => true,
        header::USER_AGENT => value.as_bytes().starts_with(b"Mozilla/"),
        _ => *name == SEC_FETCH_SITE,
    }
}

fn is_proxied(headers: &HeaderMap) -> bool {
    PROXY_HEADERS.iter().any(|name| headers.contains_key(*name))
}

fn is_private_name(host: &str) -> bool {
    !host.contains('.')
        || host_and_port(host).is_some_and(|(name, _)| {
            name.rsplit('.').next().is_some_and(|domain| PRIVATE_DOMAINS.contains(&domain))
        })
}

fn allows(list: &[String], value: &str) -> bool {
    list.iter().any(|entry| entry == "*" || entry == value)
}

/// A header's value. One that is not ASCII counts as present and matches nothing.
fn text(headers: &HeaderMap, name: impl AsHeaderName) -> Option<&str> {
    headers.get(name).map(|value| value.to_str().unwrap_or_default())
}

/// PowerShell and monitoring agents also call themselves Mozilla.
fn has_browser_agent(headers: &HeaderMap) -> bool {
    text(headers, header::USER_AGENT).is_some_and(|agent| {
        agent.starts_with("Mozilla/") && !agent.contains("PowerShell") && !agent.contains("(compatible;")
    })
}

/// The scheme and authority of a URL.
fn origin_of(url: &str) -> &str {
    url.match_indices('/').nth(2).map_or(url, |(path, _)| url.split_at(path).0)
}
