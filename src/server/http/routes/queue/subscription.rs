//! Reads `subscriptionMode` and `subscriptionFrom`, which choose where a new consumer group starts.
//!
//! The choice is permanent, so a value that is not understood is rejected before the group is registered.

use comb_broker::config::Subscription;
use comb_storage::types::{QUEUE_MODE_GROUP, WallTime};

use super::pop::PopQuery;
use crate::service::Service;
use crate::service::error::clip;
use crate::service::ignored::hint;
use crate::service::pop::{CLOCK_SKEW_US, StartRequest};
use crate::service::time::instant;

/// Where the group starts if this pop registers it. Queue mode always starts at the oldest retained message.
pub(super) fn start(
    group: &str,
    query: &PopQuery<'_>,
    default: Subscription,
) -> Result<StartRequest, String> {
    if query.subscription_mode.0 == Some("existing") {
        return Err("subscriptionMode is \"existing\", which needs a plain pop of a queue in which the group is registered; \
                    to register it, use new or all"
            .into());
    }
    if group == QUEUE_MODE_GROUP {
        return Ok(StartRequest::All);
    }
    let from = query.subscription_from.map(str::trim).filter(|text| !text.is_empty());
    let from = from.map(position).transpose()?;
    let mode = match (query.subscription_mode.0.map(str::trim), from) {
        (None | Some(""), _) => default.into(),
        (Some("timestamp" | "from"), Some(from)) => from,
        (Some(text), _) => keyword(text)
            .ok_or_else(|| format!("subscriptionMode is {:?}, it must be new or all", clip(text, 100)))?,
    };
    Ok(from.unwrap_or(mode))
}

/// Warns about a start in the future, which is usually a local time without its offset.
#[inline]
pub(super) fn check_time(service: &Service, start: StartRequest) {
    if let StartRequest::From(time) = start {
        check_future(service, "subscriptionFrom", time);
    }
}

/// Warns about a position that skips messages because it is in the future.
pub(in crate::http::routes) fn check_future(service: &Service, name: &str, time: WallTime) {
    if service.wall_time().is_ok_and(|now| time.0 > now.0 + CLOCK_SKEW_US) {
        hint(
            name,
            "is in the future, so the group skips all existing messages, and with a start also those until then; write a local time with its UTC offset",
        );
    }
}

fn position(text: &str) -> Result<StartRequest, String> {
    keyword(text).or_else(|| instant(text).map(StartRequest::From)).ok_or_else(|| {
        format!(
            "subscriptionFrom is {:?}, it must be now or a time such as 2026-12-24 or 2026-12-24T23:07:50Z",
            clip(text, 100)
        )
    })
}

fn keyword(text: &str) -> Option<StartRequest> {
    match text.to_ascii_lowercase().as_str() {
        "new" | "new-only" | "new_only" | "newonly" | "now" => Some(StartRequest::New),
        "all" | "from_beginning" | "from-beginning" | "frombeginning" | "beginning" | "earliest"
        | "oldest" => Some(StartRequest::All),
        _ => None,
    }
}
