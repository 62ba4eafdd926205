//! `POST /api/v1/ack-and-pop/…`: evidence steps, acks and the next pop in one durable round trip.

use comb_storage::types::LeaseId;
use hyper::StatusCode;

use super::ack::{Acknowledgement, check_group, put_results, results_bytes};
use super::pop::{Asked, PopQuery, target};
use crate::http::codec::parameters::parameters;
use crate::http::codec::response::{Reply, json_response};
use crate::http::model::queue::PopFailure;
use crate::http::model::rendered::AckAndPopResponse;
use crate::http::routing::{ApiError, Audit, Level, Limit, Request, Route, Scope, Strictness, mistakes};
use crate::http::wire::body::ResponseBody;
use crate::service::Error;
use crate::service::ack::{AckAndPop, AckOptions};
use crate::service::evidence::steps;
use crate::service::inflight::account::{grow, keep_only};
use crate::service::json::{Items, Text, envelope, given, parse, put_flag, put_json};
use crate::service::names::uuid;
use crate::service::pop::{Claimed, Hints, Popped, Suspicion};
use crate::service::workers::Registration;

pub(super) fn routes() -> Vec<Route> {
    let route = |path| {
        Route::post(path, ack_and_pop)
            .rules(Level::ReadWrite, Scope::Named, Audit::Exempt, Limit::Claim)
            .summary("Acknowledge the previous batch and deliver the next one")
            .query::<PopQuery>()
            .query::<WorkerQuery>()
            .query::<RegistrationQuery>()
            .optional_body::<AckAndPopRequest>()
            .returns::<AckAndPopResponse>()
            .checks_own_query()
            .example_query(QUERY_EXAMPLE)
            .example_body(BODY_EXAMPLE)
            .strictness(Strictness::Lenient)
    };
    vec![
        route("/api/v1/ack-and-pop/queue/{queue}").id("ackAndPop").details(
            "It applies `steps`, `acknowledgments`, `releaseLease` and the pop in this order, and \
                 `\"pop\": false` skips the pop. Long polls that are already waiting are served first. \
                 If the pop fails, or still runs four seconds after the results are durable, the status \
                 is 200 with `popError`. All parts share one commit unless it fills up or a part must \
                 wait; under a contract, the commit waits up to 1 ms for the new messages to enter the \
                 ledger.",
        ),
        route("/api/v1/ack-and-pop/queue/{queue}/partition/{partition}").id("ackAndPopPartition"),
    ]
}

const QUERY_EXAMPLE: &str = "batch=10&partitions=2&wait=true&timeout=100&consumerGroup=billing&leaseSeconds=30\
    &subscriptionMode=all&subscriptionFrom=now&autopilot=true&conflation=false&reserve=false&lookup=true\
    &retryPerMessage=true&acceptExpired=true&longRetries=true\
    &registration=AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA\
    &hints=true&probe=0&pollId=0193aaaa-0000-4000-8000-000000000004";

parameters!(WorkerQuery<'a> {
    /// Each failed message of this request has failed by itself. Without it, several failures count as one of their batch.
    "retryPerMessage" retry_per_message: bool,
    /// An expired lease counts as live in each partition that has not been claimed since, and whose cursor has not moved.
    /// It has no effect under a contract.
    "acceptExpired" accept_expired: bool,
    /// If neither a `failed` ack nor its queue sets a delay, the delays begin at one second and grow so that the allowed
    /// retries span five minutes. Unlimited retries double up to a minute.
    "longRetries" long_retries: bool,
    /// Add `alone`, `expired` and `limited` to the response.
    "hints" hints: bool,
    /// False if the effect has no lookup and must not be repeated. During the lookup period after a restore, new work is then
    /// held too, until the group is released.
    "lookup" lookup: Option<bool>,
    /// Where among the ready partitions to pop, from 0 (the oldest) to 100 (the newest). Implies `hints`. It prefers
    /// partitions without failures, among the last 8,192 that are in memory.
    "probe" probe: Option<u64>,
    /// A random UUID with which the worker can return the messages if it abandons this request.
    "pollId" poll_id: Option<&'a str>,
});

parameters!(RegistrationQuery<'a> {
    /// The value from the worker's registration. The pop then creates nothing, and fails with 409 if the group has changed:
    /// `group_deleted`; `no_contract` if its contract was deleted; `contract_mismatch` if a restore has undone a change
    /// of `operationKey` or `operationScope`; or `registration_lost` if the worker should register again, because the
    /// queue was deleted, the contract was created again, or restored data lacks the group or the contract.
    "registration" registration: Option<&'a str>,
});

const BODY_EXAMPLE: &str = r#"{"steps":[{"operationId":"0193aaaa-0000-4000-8000-000000000002","step":"confirm",
    "ownerToken":"0193aaaa-0000-4000-8000-000000000001","fence":4294967297,"resultId":"ch_4711"}],
    "acknowledgments":[{"transactionId":"order-4711","partitionId":"17","leaseId":"0193aaaa-0000-7000-8000-000000000001",
    "status":"completed"}],"releaseLease":"0193aaaa-0000-7000-8000-000000000001","pop":true}"#;

envelope!(
    /// The results of the previous batch. Unknown fields are rejected, because a misspelled one would drop acks.
    strict AckAndPopRequest {
        /// Evidence steps, taken before the acks.
        "steps" steps: Option<Items<steps::EvidenceStep<'a>>>,
        /// The acks of the previous batch.
        "acknowledgments" acks: Option<Items<Acknowledgement<'a>>>,
        /// If present, it must equal the query parameter.
        "consumerGroup" group: Option<Text<'a>>,
        /// A lease to release after the acks. Ends this lease without counting a failure; an open attempt becomes
        /// indeterminate. It is ignored unless it is a live lease of this queue and group, and the group has a
        /// contract.
        "releaseLease" release: Option<Text<'a>> => {"format": "uuid"},
        /// False skips the pop.
        "pop" pop: Option<bool>,
    }
);

/// Returns the pop, and the options of the acks.
fn read_query(request: &Request) -> Result<(Asked, AckOptions), ApiError> {
    let query = request.query()?;
    let mut asked = Asked::parse(target(request, &query)?, &query, &request.app.config)?;
    if asked.pop.auto_ack || asked.frames {
        return Err(ApiError::bad_request("autoAck and frames are not supported here; use GET /api/v1/pop"));
    }
    let WorkerQuery { retry_per_message, accept_expired, long_retries, hints, lookup, probe, poll_id } =
        WorkerQuery::read(&query)?;
    mistakes::check_query(request, &query)?;
    super::subscription::check_time(&request.app, asked.pop.start);
    let Ok(probe @ ..=100) = u8::try_from(probe.unwrap_or(0)) else {
        return Err(ApiError::bad_request("probe must be from 0 to 100"));
    };
    asked.pop.lacks_lookup = lookup == Some(false);
    asked.pop.hints = (hints || probe > 0).then_some(Hints { probe });
    asked.pop.poll = poll_id
        .map(|id| uuid(id).ok_or_else(|| ApiError::bad_request("pollId must be a UUID")))
        .transpose()?;
    let options =
        AckOptions { counts_per_message: retry_per_message, accepts_expired: accept_expired, long_retries };
    if let Some(text) = RegistrationQuery::read(&query)?.registration {
        let invalid =
            || ApiError::bad_request("registration must be a value that the register route has returned");
        asked.pop.registration = Some(Registration::parse(text).ok_or_else(invalid)?.into());
    }
    match &asked.pop.start_error {
        Some(error) => Err(ApiError::bad_request(&**error)),
        None => Ok((asked, options)),
    }
}

async fn ack_and_pop(request: &mut Request) -> Reply {
    let received = request.json_body().await?;
    let (mut asked, options) = read_query(request)?;
    asked.pop.peer = request.audit.peer;
    request.forget_head();
    let (app, limits) = (&*request.app, &request.app.config.limits);
    let bytes = if received.bytes.trim_ascii().is_empty() { &b"{}"[..] } else { &received.bytes };
    let body: AckAndPopRequest<'_> = parse(bytes, limits.json_depth, "ack-and-pop")?;
    if given(&body.group).is_some_and(|group| group != asked.pop.group) {
        return Err(ApiError::bad_request(
            "consumerGroup in the body differs from the query; set it in the query",
        ));
    }
    let invalid_lease = || ApiError::bad_request("releaseLease must be the leaseId of a pop");
    let release =
        given(&body.release).map(|id| uuid(id).map(LeaseId).ok_or_else(invalid_lease)).transpose()?;
    request.audit_decisions(&body.steps)?;
    let steps = steps::requests(&body.steps.flatten().unwrap_or_default(), limits)?;
    let Items(acks) = body.acks.flatten().unwrap_or_default();
    check_group(&asked.pop.group, &acks, "in the query string")?;
    let skip_pop = body.pop.flatten() == Some(false);

    // Only a request without results may long-poll.
    if steps.is_empty() && acks.is_empty() && release.is_none() && !skip_pop {
        drop(received);
        keep_only(0);
        let popped = app.pop(&asked.pop, |claimed| render(&asked, claimed)).await?;
        return respond(&asked, br#"{"steps":[],"acks":[]"#.to_vec(), Ok(popped));
    }
    let call = AckAndPop { steps, acks: &acks, release, pop: &asked.pop, skip_pop, options };
    let (reported, popped) = app.ack_and_pop(call, |claimed| render(&asked, claimed)).await?;
    // `respond` adds the space for the messages, and charges it to the request.
    let mut out = Vec::with_capacity(64 + results_bytes(&acks));
    out.extend_from_slice(b"{\"steps\":[");
    // One at a time, because a result takes more memory than its text.
    for (index, outcome) in reported.steps.iter().enumerate() {
        out.extend((index > 0).then_some(b','));
        put_json(&mut out, &steps::result(outcome));
    }
    out.push(b']');
    out.extend_from_slice(b",\"acks\":");
    put_results(&mut out, &acks, &reported.acks);
    respond(&asked, out, popped)
}

/// The rendered messages of a pop, with `PopReply::suspicion` and `PopReply::limited`.
type Rendered = (Vec<u8>, Suspicion, bool);

fn render(asked: &Asked, claimed: Claimed<'_>) -> Result<Rendered, Error> {
    let (suspicion, limited) = (claimed.reply.suspicion, claimed.reply.limited);
    Ok((asked.render(claimed)?.0, suspicion, limited))
}

/// Completes a response that holds the results of the report.
fn respond(asked: &Asked, mut out: Vec<u8>, popped: Result<Popped<Rendered>, Error>) -> Reply {
    out.extend_from_slice(b",\"pop\":");
    match popped {
        Ok(Popped::Messages { rendered: (pop, suspicion, limited), guard, permit }) => {
            grow(&mut out, pop.len() + r#","alone":false,"expired":true,"limited":false}"#.len());
            out.extend_from_slice(&pop);
            if asked.pop.hints.is_some() {
                put_flag(&mut out, "alone", suspicion == Suspicion::Strong);
                if suspicion == Suspicion::Expired {
                    put_flag(&mut out, "expired", true);
                }
                put_flag(&mut out, "limited", limited);
            }
            out.push(b'}');
            let body = ResponseBody::with_claims(out, guard, permit);
            return Ok(json_response(StatusCode::OK, Vec::new()).map(|_| body));
        }
        Ok(Popped::Empty(reply)) => {
            out.extend_from_slice(asked.render_empty(&reply)?.as_deref().unwrap_or(b"null"))
        }
        Err(error) => {
            let (code, text) = (error.code(), error.to_string());
            let status = ApiError::from(error).into_response().status().as_u16();
            out.extend_from_slice(b"null,\"popError\":");
            put_json(&mut out, &PopFailure { status, code, error: text });
        }
    }
    out.push(b'}');
    Ok(json_response(StatusCode::OK, out))
}
