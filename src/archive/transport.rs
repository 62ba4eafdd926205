//! Sends the requests of `object_store` with the HTTP client that the daemon already links.

use std::time::Duration;

use http_body_util::BodyExt as _;
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpResponseBody,
    HttpService,
};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The time allowed for response headers, in addition to the time for sending the body.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);

/// Slower uploads time out.
const MIN_BYTES_PER_SECOND: usize = 256 << 10;

/// The time allowed for a request including its response body.
const TOTAL_TIMEOUT: Duration = Duration::from_secs(600);

#[derive(Debug)]
pub(super) struct Connector;

impl HttpConnector for Connector {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        let builder = || {
            reqwest::Client::builder()
                .user_agent(concat!("comb/", env!("CARGO_PKG_VERSION")))
                .redirect(reqwest::redirect::Policy::none())
                .connect_timeout(CONNECT_TIMEOUT)
                .timeout(TOTAL_TIMEOUT)
                .pool_idle_timeout(Duration::from_secs(15))
        };
        let failed =
            |error: reqwest::Error| object_store::Error::Generic { store: "S3", source: error.into() };
        let plain = builder().no_proxy().tls_built_in_root_certs(false).build().map_err(failed)?;
        Ok(HttpClient::new(Clients { plain, tls: builder().build().map_err(failed)? }))
    }
}

/// Unencrypted requests never go through a proxy.
#[derive(Debug)]
struct Clients {
    plain: reqwest::Client,
    tls: reqwest::Client,
}

#[async_trait::async_trait]
impl HttpService for Clients {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let client = if request.uri().scheme_str() == Some("https") { &self.tls } else { &self.plain };
        let sending = Duration::from_secs((request.body().content_length() / MIN_BYTES_PER_SECOND) as u64);
        let request = reqwest::Request::try_from(request.map(reqwest::Body::wrap)).map_err(classify)?;
        let response = tokio::time::timeout(RESPONSE_TIMEOUT + sending, client.execute(request))
            .await
            .map_err(|elapsed| HttpError::new(HttpErrorKind::Timeout, elapsed))?
            .map_err(classify)?;
        Ok(hyper::Response::from(response).map(|body| HttpResponseBody::new(body.map_err(classify))))
    }
}

/// Every request of the archive is safe to repeat, so all failures are marked as retryable.
fn classify(error: reqwest::Error) -> HttpError {
    let kind = match &error {
        error if error.is_connect() => HttpErrorKind::Connect,
        error if error.is_timeout() => HttpErrorKind::Timeout,
        _ => HttpErrorKind::Request,
    };
    HttpError::new(kind, error.without_url())
}
