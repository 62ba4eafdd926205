//! The console's static files. They contain no data, so they need no token, and links from other sites may open them.

use std::sync::LazyLock;

use bytes::Bytes;
use hyper::header::{self, HeaderValue};
use hyper::http::request::Parts;
use hyper::{Method, Response, StatusCode};
use xxhash_rust::xxh3::Xxh3;

use crate::http::wire::body::ResponseBody;

/// Path, content type and content.
const FILES: [(&str, &str, &[u8]); 6] = [
    ("/", "text/html; charset=utf-8", include_bytes!("assets/index.html")),
    ("/assets/console.js", "text/javascript; charset=utf-8", include_bytes!("assets/console.js")),
    ("/assets/console.css", "text/css; charset=utf-8", include_bytes!("assets/console.css")),
    ("/assets/icon.svg", "image/svg+xml", include_bytes!("assets/icon.svg")),
    ("/assets/licenses.txt", "text/plain; charset=utf-8", include_bytes!("assets/licenses.txt")),
    ("/docs/RUNBOOKS.md", "text/plain; charset=utf-8", include_bytes!("runbooks.txt")),
];

/// The first path segments of the console's pages. Other unknown paths remain 404.
const SECTIONS: [&str; 16] = [
    "operations",
    "dlq",
    "queues",
    "consumers",
    "messages",
    "find",
    "policies",
    "kv",
    "timers",
    "schedules",
    "locks",
    "streams",
    "ephemeral",
    "storage",
    "cluster",
    "runbooks",
];

const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
    base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'";

static ETAG: LazyLock<HeaderValue> = LazyLock::new(|| {
    let mut hasher = Xxh3::new();
    FILES.iter().for_each(|(_, _, content)| hasher.update(content));
    HeaderValue::try_from(format!("\"{:x}\"", hasher.digest()))
        .expect("hexadecimal digits are valid in a header")
});

/// The response, if the request is for a page or a file of the console.
pub(crate) fn serve(request: &Parts) -> Option<Response<ResponseBody>> {
    let path = request.uri.path();
    if path.starts_with("/api/")
        || path.starts_with("/streams/")
        || !matches!(request.method, Method::GET | Method::HEAD)
    {
        return None;
    }
    let path = if SECTIONS.contains(&path.split('/').nth(1)?) { "/" } else { path };
    let (_, content_type, content) = FILES.into_iter().find(|(known, ..)| *known == path)?;
    let mut response = Response::new(ResponseBody::default());
    if request.headers.get(header::IF_NONE_MATCH) == Some(&ETAG) {
        *response.status_mut() = StatusCode::NOT_MODIFIED;
    } else {
        *response.body_mut() = ResponseBody::new(Bytes::from_static(content));
    }
    let headers = [
        (header::CONTENT_TYPE, content_type),
        (header::CACHE_CONTROL, "no-cache"),
        (header::CONTENT_SECURITY_POLICY, POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "same-origin"),
    ];
    response.headers_mut().extend(headers.map(|(name, value)| (name, HeaderValue::from_static(value))));
    response.headers_mut().insert(header::ETAG, ETAG.clone());
    Some(response)
}
