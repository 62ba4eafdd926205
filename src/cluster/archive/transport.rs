//! Sends the requests of `object_store` with the HTTP client that the daemon already links.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
};
use tokio::time::{Instant, timeout, timeout_at};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The time allowed for response headers, in addition to the time for sending the body.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);

/// Slower uploads time out.
const MIN_BYTES_PER_SECOND: usize = 256 << 10;

/// The longest pause in a response body.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// Slower downloads time out. Several of them share the link.
const MIN_DOWNLOAD_BYTES_PER_SECOND: usize = 16 << 10;

/// The maximum size of an object: a batch that ends with the largest commit that any settings allow.
const OBJECT_BYTES_MAX: usize = 1 << 30;

/// The maximum size of any other response.
const DOCUMENT_BYTES_MAX: usize = 16 << 20;

/// Requests are not repeated after this time if the endpoint has never responded, because it is probably wrong.
const FIRST_RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(super) struct Connector;

impl HttpConnector for Connector {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        let builder = || {
            reqwest::Client::builder()
                .user_agent(concat!("comb/", env!("CARGO_PKG_VERSION")))
                .redirect(reqwest::redirect::Policy::none())
                .connect_timeout(CONNECT_TIMEOUT)
                .pool_idle_timeout(Duration::from_secs(15))
        };
        let failed =
            |error: reqwest::Error| object_store::Error::Generic { store: "S3", source: error.into() };
        let plain = builder().no_proxy().tls_built_in_root_certs(false).build().map_err(failed)?;
        let tls = builder().build().map_err(failed)?;
        Ok(HttpClient::new(Clients {
            plain,
            tls,
            created: Instant::now(),
            has_responded: AtomicBool::new(false),
        }))
    }
}

/// Unencrypted requests never go through a proxy.
#[derive(Debug)]
struct Clients {
    plain: reqwest::Client,
    tls: reqwest::Client,
    created: Instant,
    has_responded: AtomicBool,
}

#[async_trait::async_trait]
impl HttpService for Clients {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        self.exchange(request).await.map_err(|error| {
            let may_recover =
                self.has_responded.load(Ordering::Relaxed) || self.created.elapsed() < FIRST_RESPONSE_TIMEOUT;
            // Every request of the archive is safe to repeat, and `Request` is the kind that the library always repeats.
            let is_repeated = may_recover && error.kind() != io::ErrorKind::FileTooLarge;
            HttpError::new(if is_repeated { HttpErrorKind::Request } else { HttpErrorKind::Unknown }, error)
        })
    }
}

impl Clients {
    /// Returns only complete responses, so that an interrupted body is repeated like any other failure.
    async fn exchange(&self, request: HttpRequest) -> io::Result<HttpResponse> {
        let client = if request.uri().scheme_str() == Some("https") { &self.tls } else { &self.plain };
        let sending = Duration::from_secs((request.body().content_length() / MIN_BYTES_PER_SECOND) as u64);
        let is_download = request.method() == hyper::Method::GET && request.uri().query().is_none();
        let request = reqwest::Request::try_from(request.map(reqwest::Body::wrap)).map_err(without_url)?;
        let mut response =
            timeout(RESPONSE_TIMEOUT + sending, client.execute(request)).await?.map_err(without_url)?;
        self.has_responded.store(true, Ordering::Relaxed);
        let is_object = is_download && response.status().is_success() && response.content_length().is_some();
        let body =
            read_body(&mut response, if is_object { OBJECT_BYTES_MAX } else { DOCUMENT_BYTES_MAX }).await?;
        Ok(hyper::Response::from(response).map(|_| body.into()))
    }
}

async fn read_body(response: &mut reqwest::Response, max_bytes: usize) -> io::Result<Vec<u8>> {
    let check_size = |bytes: usize| match bytes <= max_bytes {
        true => Ok(bytes),
        false => Err(io::Error::new(io::ErrorKind::FileTooLarge, "the response is too large")),
    };
    let (began, mut body) = (Instant::now(), Vec::new());
    body.try_reserve_exact(check_size(response.content_length().unwrap_or(0) as usize)?)?;
    loop {
        let allowed =
            RESPONSE_TIMEOUT + Duration::from_secs((body.len() / MIN_DOWNLOAD_BYTES_PER_SECOND) as u64);
        let chunk = timeout_at((began + allowed).min(Instant::now() + STALL_TIMEOUT), response.chunk()).await;
        let chunk =
            chunk.map_err(|_| io::Error::new(io::ErrorKind::TimedOut, "the response body stalled"))?;
        let Some(chunk) = chunk.map_err(without_url)? else { return Ok(body) };
        check_size(body.len() + chunk.len())?;
        body.extend_from_slice(&chunk);
    }
}

fn without_url(error: reqwest::Error) -> io::Error {
    io::Error::other(error.without_url())
}
