//! Validates the claims of a token whose signature is correct. A malformed restriction rejects the token.

use comb_storage::types::WallTime;
use serde_json::{Map, Value};

use super::subjects::Subjects;
use super::{Identity, QueueScope, Rejection, Role};
use crate::config::security::AuthSettings;

pub(super) type Claims = Map<String, Value>;

/// The subject is stored with every message.
const SUBJECT_BYTES_MAX: usize = 256;
/// Patterns are matched on the storage thread.
const PATTERNS_MAX: usize = 256;

/// Checks issuer, audience and times, and returns the identity.
pub(super) fn validate(
    mut claims: Claims,
    settings: &AuthSettings,
    subjects: &Subjects,
    now: WallTime,
) -> Result<Identity, Rejection> {
    // A token without the configured claim stays limited by `queues`.
    if let Some(queues) = find(&claims, &settings.queues_claim).cloned() {
        claims.insert("queues".to_owned(), queues);
    }
    let granted = subjects.apply(&mut claims)?;
    let claims = &claims;
    let mut identity = identity(claims)?;
    check_expiry(&identity, settings, now)?;
    for (claim, rejection) in [("nbf", Rejection::NotYetValid), ("iat", Rejection::IssuedInFuture)] {
        if time(claims, claim)?.is_some_and(|time| is_later(time, now, settings)) {
            return Err(rejection);
        }
    }
    let lists = |claim: &str, wanted: &str| match find(claims, claim) {
        // Elsewhere a space is part of the name: the role "billing admin" is not "admin".
        Some(Value::String(text)) if matches!(claim, "scope" | "scp") => {
            text == wanted || text.split(' ').any(|word| word == wanted)
        }
        Some(Value::Array(values)) => values.iter().any(|value| value == wanted),
        value => value.is_some_and(|value| value == wanted),
    };
    if settings.issuer.as_ref().is_some_and(|issuer| claims.get("iss").is_none_or(|given| given != issuer)) {
        return Err(Rejection::Issuer);
    }
    // A daemon without an audience is not among those that a token names (RFC 7519, 4.1.3).
    let is_for_us = match &settings.audience {
        Some(audience) => lists(&settings.audience_claim, audience),
        None => claims.get("aud").is_none_or(Value::is_null),
    };
    if !is_for_us {
        return Err(Rejection::Audience);
    }
    for (role, name) in Role::ALL.into_iter().zip(&settings.role_names) {
        if granted.contains(&role) || settings.role_claims.iter().any(|claim| lists(claim, name)) {
            identity.roles.push(role);
        }
    }
    Ok(identity)
}

/// The claim with this name, or else the nested claim at this path. The names in a path may contain dots themselves.
fn find<'a>(claims: &'a Claims, path: &str) -> Option<&'a Value> {
    claims.get(path).or_else(|| {
        path.match_indices('.')
            .find_map(|(dot, _)| find(claims.get(path.get(..dot)?)?.as_object()?, path.get(dot + 1..)?))
    })
}

pub(super) fn check_expiry(
    identity: &Identity,
    settings: &AuthSettings,
    now: WallTime,
) -> Result<(), Rejection> {
    match identity.expires {
        Some(expires) if is_later(now, expires, settings) => Err(Rejection::Expired),
        _ => Ok(()),
    }
}

/// The part of an identity that does not depend on settings. It has no roles yet.
pub(super) fn identity(claims: &Claims) -> Result<Identity, Rejection> {
    let subject = match claims.get("sub") {
        None | Some(Value::Null) => None,
        Some(Value::String(text)) if text.len() <= SUBJECT_BYTES_MAX => {
            Some(text.clone()).filter(|text| !text.is_empty())
        }
        Some(Value::Number(number)) => Some(number.to_string()),
        Some(_) => return Err(Rejection::Claims("sub must be a string of at most 256 bytes")),
    };
    let patterns =
        claims.get("queues").map_or(Some(vec!["*"]), strings).filter(|all| all.len() <= PATTERNS_MAX);
    let patterns = patterns.ok_or(Rejection::Claims("queues must be a list of at most 256 patterns"))?;
    let owners = claims.get("owners").map_or(Some(Vec::new()), strings);
    let owners = owners.ok_or(Rejection::Claims("owners must be a list of strings"))?;
    let reconcile = claims.get("reconcile").map_or(Some(false), Value::as_bool);
    let reconcile = reconcile.ok_or(Rejection::Claims("reconcile must be true or false"))?;
    if reconcile && subject.is_none() {
        return Err(Rejection::Claims("reconcile needs a sub, which is recorded with each decision"));
    }
    Ok(Identity {
        subject,
        roles: Vec::new(),
        scope: (!patterns.contains(&"*")).then(|| QueueScope::new(&patterns)),
        reconcile,
        owners: owners.into_iter().map(str::to_owned).collect(),
        expires: time(claims, "exp")?,
    })
}

fn is_later(time: WallTime, than: WallTime, settings: &AuthSettings) -> bool {
    time.0.saturating_sub(than.0) > settings.clock_skew_seconds * 1_000_000
}

fn time(claims: &Claims, name: &str) -> Result<Option<WallTime>, Rejection> {
    let Some(value) = claims.get(name) else { return Ok(None) };
    let seconds = value.as_f64().ok_or(Rejection::Claims("exp, nbf and iat must be seconds since 1970"))?;
    Ok(Some(WallTime((seconds * 1e6) as u64)))
}

/// One string, or a list of strings.
pub(super) fn strings(value: &Value) -> Option<Vec<&str>> {
    value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice).iter().map(Value::as_str).collect()
}
