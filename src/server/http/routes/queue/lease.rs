//! `POST /api/v1/lease/{id}/extend`

use serde_json::Value;

use crate::http::codec::response::{Reply, json_value};
use crate::http::model::queue::LeaseExtension;
use crate::http::routing::{ApiError, Audit, Level, Limit, Request, Route, Scope, Strictness};
use crate::service::ignored::{self, Place};
use crate::service::inflight::account::temporarily;
#[cfg(test)]
use crate::service::json::schema::NumberOrDuration;
use crate::service::json::schema::Timestamp;
use crate::service::json::{Members, parse_borrowed, tree};
use crate::service::names::lease_reference;
use crate::service::pop::extension_seconds;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::post("/api/v1/lease/{id}/extend", extend)
            .rules(Level::ReadWrite, Scope::ById, Audit::Exempt, Limit::Drain)
            .id("extendLease")
            .summary("Extend a lease")
            .details(
                "Under a contract the response has `extensionsLeft` and `secondsLeft`. It fails with \
                 `no_progress` if the contract requires a step or heartbeat since the last extension, \
                 and with `too_many_extensions` or `lease_too_long` at the contract's limits; then \
                 finish, hand off or send `unknown` before the lease ends.",
            )
            .optional_body::<ExtendRequest>()
            .returns::<LeaseExtension>()
            .example_body(r#"{"seconds":60,"acceptExpired":false}"#)
            .strictness(Strictness::Lenient),
    ]
}

/// Seconds of an extension that does not say.
const SECONDS_DEFAULT: u32 = 60;

/// A body that is nested more deeply counts as unreadable.
const DEPTH_MAX: u32 = 127;

/// Extends a lease. A lease is never shortened.
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct ExtendRequest<'a> {
    /// The new duration, counted from now. The default is 60. A value below 1 counts as 1. A live lease is never
    /// shortened, and an ended one cannot be extended without `acceptExpired`.
    #[cfg_attr(test, schemars(with = "Option<NumberOrDuration>"))]
    seconds: Option<&'a Value>,
    /// Also extends an expired lease, in each partition that has not been claimed since, whose cursor has not moved, and
    /// that is still in memory. It has no effect under a contract.
    #[cfg_attr(test, schemars(rename = "acceptExpired"))]
    accept_expired: Option<bool>,
}

/// Extends a lease: 200 whether or not there was one to extend.
async fn extend(request: &mut Request) -> Reply {
    let received = request.receive().await?;
    let app = &*request.app;
    let id = &request.param("id")?;
    app.check_ready()?;
    let (seconds, accepts_expired) = read_body(&received.bytes, app.config.limits.lease_seconds_max)?;
    let reply = app.extend(lease_reference(Some(id)), seconds, accepts_expired).await?;
    let expires = reply.expires.filter(|_| reply.renewed > 0).map(Timestamp);
    Ok(json_value(&LeaseExtension {
        lease_id: id,
        success: reply.renewed > 0,
        renewed: reply.renewed,
        new_expires_at: expires,
        expires_at: expires,
        lease_expires_at: expires,
        code: reply.refusal.map(|refusal| refusal.code()),
        error: reply.refusal.map(|refusal| refusal.to_string()),
        extensions_left: reply.left.and_then(|left| left.extensions),
        seconds_left: reply.left.and_then(|left| left.seconds),
    }))
}

/// Returns `seconds` and `acceptExpired`.
///
/// The contract wants 60 for a body that is absent, unreadable or silent about it, and 1 at least: an extension never
/// shortens, so less than that asks for nothing. Whatever else is there is checked.
fn read_body(body: &[u8], limit: u32) -> Result<(u32, bool), ApiError> {
    let members = || {
        let Ok(members) = parse_borrowed::<Members<'_>>(body, DEPTH_MAX, "extend") else {
            if !matches!(body.trim_ascii(), b"" | b"null") {
                ignored::hint(
                    "seconds",
                    "cannot be read, so it counts as 60; send a JSON object such as {\"seconds\": 600}",
                );
            }
            return Ok((None, None));
        };
        let seconds = members.get("seconds");
        let accept_expired = match members.get("acceptExpired").map(|value| value.get()) {
            None | Some("null") => None,
            Some("true") => Some(true),
            Some("false") => Some(false),
            Some(_) => return Err(ApiError::bad_body("acceptExpired must be true or false".to_owned())),
        };
        let known = [
            ("seconds", seconds.is_some_and(|value| value.get() != "null")),
            ("acceptExpired", accept_expired.is_some()),
        ];
        let is_unknown = |name: &str| known.iter().all(|(known, _)| *known != name);
        let sent =
            members.0.iter().filter(|(name, value)| is_unknown(name.as_str()) && value.get() != "null");
        for (name, _) in sent {
            ignored::check(Place::Object("ExtendRequest"), &known, name.as_str())
                .map_err(ApiError::bad_body)?;
        }
        Ok::<_, ApiError>((seconds, accept_expired))
    };
    let (seconds, accept_expired) = temporarily(members)??;
    let value = match seconds.map(tree) {
        Some(Err(error)) if error.code() != "bad_body" => return Err(error.into()),
        value => value.and_then(Result::ok),
    };
    let request = ExtendRequest { seconds: value.as_ref(), accept_expired };
    let seconds = match request.seconds {
        None | Some(Value::Null) => SECONDS_DEFAULT,
        Some(value) => extension_seconds(value, limit)?,
    };
    Ok((seconds, request.accept_expired == Some(true)))
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;

    fn seconds(body: &[u8], limit: u32) -> Result<u32, ApiError> {
        Ok(read_body(body, limit)?.0)
    }

    #[test]
    fn an_expired_lease_is_accepted_only_on_request() {
        assert_eq!(read_body(br#"{"seconds":5,"acceptExpired": true}"#, 100).unwrap(), (5, true));
        for body in ["", "{}", r#"{"acceptExpired":false}"#, r#"{"acceptExpired":null}"#] {
            assert_eq!(read_body(body.as_bytes(), 100).unwrap(), (60, false), "{body}");
        }
        assert!(read_body(br#"{"acceptExpired":"true"}"#, 100).is_err());
    }

    #[test]
    fn seconds_default_to_sixty_and_are_checked_when_given() {
        for body in ["", "{}", "nonsense", "[]", r#"{"seconds":null}"#, r#"{"other":1}"#] {
            assert_eq!(seconds(body.as_bytes(), 100).unwrap(), 60, "{body}");
        }
        assert_eq!(seconds(br#"{"seconds":1}"#, 100).unwrap(), 1);
        assert_eq!(seconds(br#"{"seconds":100}"#, 100).unwrap(), 100);
        assert_eq!(seconds(br#"{"seconds":"1m30s"}"#, 100).unwrap(), 90);
        for value in ["0", "-1"] {
            assert_eq!(seconds(format!("{{\"seconds\":{value}}}").as_bytes(), 100).unwrap(), 1, "{value}");
        }
        for value in ["1.5", "101", "\"60\"", "4294967297", "1e9", "[]"] {
            assert!(seconds(format!("{{\"seconds\":{value}}}").as_bytes(), 100).is_err(), "{value}");
        }
    }
}
