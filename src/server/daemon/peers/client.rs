//! Asks another shard what it knows (`GET /api/v1/shards/peer`).

use std::error::Error;
use std::time::Duration;

use comb_broker::auth::files::parse_file;
use comb_broker::config::TlsSettings;
use futures_util::FutureExt as _;
use futures_util::future::select_ok;
use reqwest::{Certificate, Client, Identity, StatusCode};

use crate::service::shards::PeerResponse;

const TIMEOUT: Duration = Duration::from_secs(2);

/// Larger than a response with the largest map.
const BYTES_MAX: usize = 1 << 20;

fn describe(error: reqwest::Error) -> String {
    let error: &dyn Error = &error.without_url();
    std::iter::successors(Some(error), |&error| error.source()).last().unwrap_or(error).to_string()
}

/// Reads files, so it must not run on the HTTP threads. If this daemon requires client certificates, the other shards
/// do too, and it presents its own.
pub(super) fn build(
    uses_tls: bool,
    authorities: Option<&str>,
    tls: Option<&TlsSettings>,
) -> Result<Client, String> {
    let mut client = Client::builder()
        .timeout(TIMEOUT)
        .no_proxy()
        .redirect(reqwest::redirect::Policy::none())
        .user_agent(concat!("combd/", env!("CARGO_PKG_VERSION")))
        .pool_max_idle_per_host(1)
        .tls_built_in_root_certs(uses_tls);
    for certificate in
        Certificate::from_pem_bundle(authorities.unwrap_or_default().as_bytes()).map_err(describe)?
    {
        client = client.add_root_certificate(certificate);
    }
    if let Some(tls) = tls.filter(|tls| tls.client_ca_file.is_some() && tls.requires_client_cert) {
        let read = |path| parse_file(path, |text| Ok(text.to_owned())).map_err(|error| error.to_string());
        let pem = zeroize::Zeroizing::new([read(&tls.key_file)?, read(&tls.cert_file)?].join("\n"));
        client = client.identity(Identity::from_pem(pem.as_bytes()).map_err(describe)?);
    }
    client.build().map_err(describe)
}

async fn ask_at(client: &Client, url: &str, query: &str) -> Result<PeerResponse, String> {
    let mut response =
        client.get(format!("{url}/api/v1/shards/peer?{query}")).send().await.map_err(describe)?;
    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await.map_err(describe)?.filter(|_| body.len() <= BYTES_MAX) {
        body.extend_from_slice(&chunk);
    }
    match response.status() {
        StatusCode::OK => serde_json::from_slice(&body).map_err(|_| "it is not a Comb daemon".to_owned()),
        StatusCode::CONFLICT => Err("it is another daemon, or inactive".to_owned()),
        status => Err(format!("it responds with {status}")),
    }
}

/// Asks all URLs at once, so that a node that hangs does not hide the others. Returns the first valid response with its URL.
pub(super) async fn ask(
    client: &Client,
    urls: &[String],
    query: &str,
) -> Result<(String, PeerResponse), String> {
    let ask = |url: &String| {
        let url = url.clone();
        async move {
            match ask_at(client, &url, query).await {
                Ok(response) => Ok((url, response)),
                Err(cause) => Err(format!("{url}: {cause}")),
            }
        }
        .boxed()
    };
    // A valid map has a URL for every shard.
    select_ok(urls.iter().map(ask)).await.map(|(first, _)| first)
}
