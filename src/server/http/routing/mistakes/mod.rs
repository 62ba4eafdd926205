//! Rejects a request with a name that has no effect, although the client clearly expects one (ADR 106).
//!
//! The router checks the query and the headers before it calls the handler. The parser of a body asks the request's route
//! about each unknown field, and fails if it is a mistake. Both happen before the request has changed anything. Other
//! names are ignored, as the protocol requires.

mod spelling;
#[cfg(test)]
mod tests;

use serde_json::Value;

use self::spelling::{closest, equivalent, in_other_unit, is_delay, is_in, is_same, is_usual};
use super::strict::is_dry_run;
use super::{Audit, Level, Limit, Request, Route};
use crate::http::codec::query::Query;
use crate::service::Error;
use crate::service::ignored::{self, Judge, Known, NO_STATUS, Place};

/// The objects that describe a message to push.
const MESSAGES: &[&str] = &["Message", "PushRequest", "TransactionOperation", "CycleMessage"];

/// The objects that acknowledge a message.
const ACKS: &[&str] = &["Acknowledgement", "AckRequest", "EphemeralAckItem", "CycleAck"];

/// The objects that describe an ephemeral message.
const EPHEMERAL: &[&str] = &["EphemeralPushRequest", "EphemeralPushItem"];

/// The fields of a delivered message, which clients often send back as its ack or as a new message.
const DELIVERED: &str = "data offset traceid createdat producersub deliveryattempt operation leaseid";

/// Query parameters with which gateways authenticate or trace a request.
const GATEWAY_PARAMETERS: &str = "code key requestid sessionid uuid";

/// Names with which a client may try to say that a message has failed.
const OUTCOMES: &str = "fail* isfail* nack* nak requeue* reject* retry abandon* release redeliver dlq deadletter* error* err \
                        exception reason ok isok success* issuccess* succeeded state result outcome action type completed done \
                        op ackstatus acktype iserror haserror processed handled term terminate* discard* drop inprogress \
                        lasterr* lastfail* lastexception cause fault problem disposition decision verdict resolution options opts";

/// Names that a pop's query lacks, and for which the most similar parameter would be the wrong advice.
const POP_OPTIONS: [(&str, &str); 4] = [
    ("queue queuename topic", "to pop one queue, end the path with /queue/QUEUE"),
    (
        "peek* browse* dryrun preview",
        "a pop always leases its messages; to read without that, use POST /api/v1/fetch",
    ),
    (
        "partition partitionid partitionname partitionkey",
        "to pop one partition, end the path with /queue/QUEUE/partition/NAME",
    ),
    (
        "start startat startfrom startposition from position frombeginning",
        "use \"subscriptionMode\" for all or new, or \"subscriptionFrom\" for a time",
    ),
];

/// Names that the replay of one dead letter lacks.
const REPLAY_OPTIONS: [(&str, &str); 3] = [
    ("group* consumergroup*", "to deliver only to the group that failed, set \"scope\" to group"),
    ("intopart* topart* targetpart* destpart* destinationpart* newpart*", "use \"partition\""),
    ("into* to toqueue target* dest* newqueue", "use \"queue\""),
];

/// The parts of a transaction, which the routes for pushes or acks alone lack.
const TRANSACTION_PARTS: &str = "timers kv positions requiredleases operations";

/// Options of a message in other queues, and what to use instead. They also apply to the message of a timer.
const MESSAGE_OPTIONS: [(&str, &str); 6] = [
    ("timezone tz", "only a schedule has a time zone; for a delayed push, write \"at\" with its UTC offset"),
    (
        "cron* repeat* recurr* every everyms everyseconds interval rrule",
        "the message is not repeated; to repeat it, create a schedule with PUT /api/v1/schedules/QUEUE/NAME",
    ),
    (
        "options opts joboptions jobopts",
        "messages have no options; set fields such as \"partition\" directly, and use POST /api/v1/timers for a delay",
    ),
    ("priority prio", "messages have no priority; use a separate queue for urgent ones"),
    (
        "ttl* timetolive* expir*",
        "messages expire by the queue options \"maxWaitTimeSeconds\" and \"retentionSeconds\"",
    ),
    (
        "attempts maxattempts retries maxretries retrylimit",
        "retries are limited by the queue option \"retryLimit\"",
    ),
];

const DELAY_ADVICE: &str =
    "to delay a message, send it to POST /api/v1/timers with op \"push\" and \"delayMs\" or \"at\"";

/// Checks everything but the fields of the body.
#[inline]
pub(super) fn check(request: &Request, route: &Route) -> Result<(), Error> {
    if route.method == "GET" {
        // A body such as `{}` or `null` asks for nothing.
        if !route.parameters.is_empty() && request.unread_bytes().is_some_and(|bytes| bytes > 4) {
            return Err(Error::bad_request(
                "a GET request has no body; send its parameters in the query string",
            ));
        }
    } else if route.limit == Limit::Normal || route.method == "DELETE" || route.audit != Audit::Exempt {
        check_headers(request, route)?;
    }
    if !route.checks_own_query
        && request.parts.uri.query().is_some()
        && let Ok(query) = request.query()
    {
        check_query(request, &query)?;
    }
    Ok(())
}

/// Rejects the headers with which other services deduplicate or delay a message, or make a write conditional.
fn check_headers(request: &Request, route: &Route) -> Result<(), Error> {
    let is_traffic = || matches!(route.audit, Audit::Exempt) && route.limit == Limit::Normal;
    for name in request.parts.headers.keys() {
        let remedy = match name.as_str() {
            "idempotency-key" | "x-idempotency-key" | "nats-msg-id" if is_traffic() => {
                "give each message a \"transactionId\", and a write of a key \"expect\""
            }
            "x-delay" | "delay" | "upstash-delay" | "upstash-not-before" if is_traffic() => DELAY_ADVICE,
            "comb-revision" if route.target.is_none() => "this route has no revision",
            "if-match" | "if-none-match" if route.target.is_some() => "send \"Comb-Revision\" instead",
            "if-match" | "if-none-match" => {
                "to write a key conditionally, set \"expect\" to its version, or to 0 if it must be absent"
            }
            _ => continue,
        };
        if route.changes_state() {
            return Err(Error::bad_request(format!("the header \"{name}\" is not supported; {remedy}")));
        }
    }
    Ok(())
}

/// Checks the parameters that have not been read from `query`.
#[inline]
pub(crate) fn check_query(request: &Request, query: &Query<'_>) -> Result<(), Error> {
    match request.route {
        Some(route) if query.has_unread() => check_parameters(route, query).map_err(Error::bad_request),
        _ => Ok(()),
    }
}

fn check_parameters(route: &Route, query: &Query<'_>) -> Result<(), String> {
    for &name in &route.parameters {
        let mut values = query.pairs().filter(|pair| pair.0 == name).map(|pair| pair.1);
        if values.next().is_some_and(|first| values.any(|value| value != first)) {
            ignored::hint(name, "has several values, and only the last one counts; send one");
        }
    }
    let is_declared =
        |name: &&str| route.parameters.contains(name) || route.ignored_parameters.contains(name);
    let mut unknown = query.unread().filter(|name| !is_declared(name)).peekable();
    if unknown.peek().is_none() {
        return Ok(());
    }
    let is_sent = |known: &str| query.pairs().any(|(name, value)| name == known && !value.is_empty());
    let known: Vec<_> = route.parameters.iter().map(|known| (*known, is_sent(known))).collect();
    unknown.try_for_each(|name| ignored::check(Place::Query, &known, name))
}

impl Route {
    fn changes_state(&self) -> bool {
        self.limit == Limit::Claim
            || (self.method != "GET" && !matches!(self.level, Level::ReadOnly | Level::Public))
    }
}

impl Judge for Route {
    fn remedy(&self, place: Place, known: &Known, name: &str) -> Option<String> {
        let is_one_of =
            |objects: &[&str]| matches!(place, Place::Object(object) if objects.contains(&object));
        // An operation of a transaction is an ack if it has a `partitionId`.
        let is_ack = is_one_of(ACKS) || (is_one_of(MESSAGES) && known.contains(&("partitionId", true)));
        let names: Vec<_> = known.iter().map(|(known, _)| *known).collect();
        if is_ack && known.contains(&("status", false)) && is_in(OUTCOMES, name) {
            return Some(NO_STATUS.to_owned());
        }
        let is_harmless = (place == Place::Query && is_in(GATEWAY_PARAMETERS, name))
            || ((is_ack || is_one_of(MESSAGES)) && is_in(DELIVERED, name))
            || (place == Place::Object("Message") && name == "consumerGroup")
            || (is_ack && is_in("queue partition payload headers attempts", name))
            // The published clients give a reason in an ephemeral ack.
            || (is_one_of(&["EphemeralAckItem"]) && name == "error");
        if is_harmless && !names.iter().any(|known| is_same(known, name)) {
            return None;
        }

        let is_message = is_one_of(MESSAGES) && !is_ack;
        let options: &[(&str, &str)] = if is_message || is_one_of(&["TimerOperation"]) {
            &MESSAGE_OPTIONS
        } else if place == Place::Query && names.contains(&"subscriptionMode") {
            &POP_OPTIONS
        } else if is_one_of(&["ReplayRequest"]) {
            &REPLAY_OPTIONS
        } else {
            &[]
        };
        let is_durable_option = || {
            is_delay(name)
                || is_in("transactionid txn dedup* idempotency*", name)
                || MESSAGE_OPTIONS.iter().any(|(listed, _)| is_in(listed, name))
        };
        let advice = match options.iter().find(|(listed, _)| is_in(listed, name)) {
            Some((_, advice)) => advice,
            None if name.starts_with("amp;") => "separate parameters with & alone",
            None if is_ack && is_in("requeue* redeliver", name) => {
                "\"status\" alone decides whether the message returns, so use failed to retry it, or dlq to dead-letter it"
            }
            None if (is_message || is_ack) && is_in(TRANSACTION_PARTS, name) => {
                "it belongs at the top level of POST /api/v1/transaction"
            }
            None if is_message && is_delay(name) => DELAY_ADVICE,
            None if is_one_of(EPHEMERAL) && is_durable_option() => "ephemeral messages have no such option",
            None if self.limit == Limit::Claim && is_in("where filter* selector", name) => {
                "a pop does not filter, so push each kind of message to its own queue or partition"
            }
            None if self.changes_state() && is_dry_run(name) => "this request has no dry run",
            None => return self.spelling(place, known, &names, name),
        };
        Some(advice.to_owned())
    }
}

impl Route {
    /// The right spelling or place of a name. `names` are those of `known`.
    fn spelling(&self, place: Place, known: &Known, names: &[&str], name: &str) -> Option<String> {
        let meant = equivalent(name, names).or_else(|| closest(name, names));
        if let Some(meant) = meant.or_else(|| in_other_unit(name, names)) {
            // A client that sends both gets what it wants. A delivered message has an `id` beside its `transactionId`.
            return (!known.contains(&(meant, true))).then(|| format!("use \"{meant}\""));
        }
        let is_understood = place == Place::Query && self.changes_state() && is_usual(name);
        self.other_place(place, name).or_else(|| {
            is_understood.then(|| match names {
                [] => "this request takes none".to_owned(),
                names => format!("the names that apply here are {}", names.join(", ")),
            })
        })
    }

    /// Where else the route takes this name, as far as its parameters and its example show.
    fn other_place(&self, place: Place, name: &str) -> Option<String> {
        let find = |object: &Value| {
            let names: Vec<_> = object.as_object()?.keys().map(String::as_str).collect();
            equivalent(name, &names).map(str::to_owned)
        };
        let body: Value = serde_json::from_str(self.example_body).unwrap_or_default();
        let at_top = find(&body).map(|known| format!("put \"{known}\" at the top level of the JSON body"));
        let in_query = equivalent(name, &self.parameters).filter(|_| place != Place::Query);
        let in_list = || {
            body.as_object()?.iter().find_map(|(list, value)| {
                let known = value.as_array()?.iter().find_map(find)?;
                Some(format!("put \"{known}\" in the elements of \"{list}\" in the JSON body"))
            })
        };
        at_top
            .or_else(|| in_query.map(|known| format!("put \"{known}\" in the query string")))
            .or_else(in_list)
    }
}

/// The rejections of each parameter of a query string on a route, for the fuzzer.
#[cfg(any(test, feature = "sim"))]
pub(crate) fn about_query(route: &Route, query: &Query<'_>) -> Vec<String> {
    let known: Vec<_> = route.parameters.iter().map(|known| (*known, false)).collect();
    let unknown = query.unread().filter(|name| !route.parameters.contains(name));
    unknown.filter_map(|name| ignored::rejection(route, Place::Query, &known, name)).collect()
}
