//! Adds the `Comb-Warning` headers to a response.

use hyper::Response;
use hyper::header::{HeaderName, HeaderValue};

use crate::http::wire::body::ResponseBody;
use crate::service::ignored::Remarks;

const WARNING: HeaderName = HeaderName::from_static("comb-warning");
const WARNING_CODE: HeaderName = HeaderName::from_static("comb-warning-code");

/// Reports the warnings that a request has recorded.
#[cold]
pub(crate) fn report(remarks: &Remarks, response: &mut Response<ResponseBody>) {
    remarks.take_warnings().iter().for_each(|(code, text)| append(response, code, text));
}

/// Adds a warning and its code. Clients pair the two headers by their order.
fn append(response: &mut Response<ResponseBody>, code: &'static str, text: &str) {
    if let Ok(value) = HeaderValue::try_from(text) {
        response.headers_mut().append(WARNING, value);
        response.headers_mut().append(WARNING_CODE, HeaderValue::from_static(code));
    }
}
