//! The audit log: one line for each request that configures, deletes or decides (ADR 30).
//!
//! Invariant: once an `Entry` exists it is written exactly once, with the response or when the request is dropped.
//!
//! `peer` is the client even if another node forwarded the request, and `forwarded_for` is unverified. A node
//! audits what it rejects without forwarding. A decision inside a batch, transaction or ack-and-pop gets its own
//! line. A response waits up to a second for its line.

mod change;
pub(crate) mod log;

use std::net::SocketAddr;
use std::sync::OnceLock;

use comb_broker::delivery::CursorPosition;
use hyper::Response;
use serde::Deserialize;
use serde_json::value::RawValue;
use serde_json::{Value, json};
use tokio::sync::oneshot;

use self::change::{Change, text};
use self::log::AuditLog;
use super::{ApiError, Audit, Request, Route};
use crate::http::wire::body::ResponseBody;
use crate::service::configure::effect::ValueChange;
use crate::service::evidence::steps::EvidenceStep;
use crate::service::inflight::account::{charge, temporarily};
use crate::service::json::Items;

/// The audit state of a request.
#[derive(Default)]
pub(crate) struct AuditState {
    pub(crate) peer: Option<SocketAddr>,
    entry: OnceLock<Box<Entry>>,
}

impl AuditState {
    pub(crate) fn is_open(&self) -> bool {
        self.entry.get().is_some()
    }
}

struct Entry {
    log: &'static AuditLog,
    subject: Option<Value>,
    peer: Option<SocketAddr>,
    forwarded_for: Option<Value>,
    changes: Vec<Change>,
}

/// The parts of a response that are logged. Error messages are not, because they can quote the request.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Verdict {
    success: Option<bool>,
    code: Option<String>,
    existed: Value,
    deleted: Value,
    replayed: Value,
    version: Value,
}

/// The results of a response's steps. They stay unparsed, because few of them are logged.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Results<'a> {
    #[serde(borrow)]
    steps: Vec<&'a RawValue>,
    #[serde(borrow)]
    results: Vec<&'a RawValue>,
}

/// The steps of workers, which the ledger records. Any other step in a request body is audited as a decision.
pub(crate) const WORKER_STEPS: &[&str] = &[
    "reserve",
    "claim",
    "handoff",
    "attempt",
    "heartbeat",
    "confirm",
    "deny",
    "unknown",
    "postpone",
    "commit",
    "conclude",
    "lookup",
];

/// The memory of a change and of its line.
const CHANGE_BYTES: usize = 4096;

impl Verdict {
    fn outcome(&self, status: Option<u16>) -> &'static str {
        match status {
            Some(401 | 403) => "denied",
            Some(400..500 | 507) => "rejected",
            None | Some(500..) => "unknown",
            _ if self.success != Some(false) => "ok",
            _ if self.replayed.as_u64().is_some_and(|count| count > 0) => "partial",
            _ => "rejected",
        }
    }

    fn result(&self) -> Value {
        let fields = [
            ("existed", &self.existed),
            ("deleted", &self.deleted),
            ("replayed", &self.replayed),
            ("version", &self.version),
        ];
        fields
            .into_iter()
            .filter(|(_, value)| value.is_number() || value.is_boolean())
            .map(|(name, value)| (name, value.clone()))
            .collect()
    }
}

impl Entry {
    fn write(&mut self, status: Option<u16>, whole: &Verdict, parts: &Results<'_>) -> oneshot::Receiver<()> {
        let lines = std::mem::take(&mut self.changes).into_iter().map(|change| {
            let own = change.step.and_then(|index| parts.steps.get(index).or(parts.results.get(index)));
            let own: Option<Verdict> = own.and_then(|json| serde_json::from_str(json.get()).ok());
            let verdict = own.as_ref().unwrap_or(whole);
            let mut line = vec![
                ("action", change.action.into()),
                ("outcome", verdict.outcome(status).into()),
                ("subject", json!(self.subject)),
                ("peer", json!(self.peer)),
                ("forwarded_for", json!(self.forwarded_for)),
                ("target", change.target.into()),
                ("parameters", change.parameters.into()),
                ("status", status.into()),
                ("code", json!(verdict.code)),
                ("result", verdict.result()),
            ];
            line.extend(change.values.map(|values| ("changes", values)));
            line
        });
        self.log.append(lines)
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        if !self.changes.is_empty() {
            drop(self.write(
                None,
                &Verdict { code: Some("disconnected".to_owned()), ..Verdict::default() },
                &Results::default(),
            ));
        }
    }
}

impl Request {
    /// Opens the entry if the route is audited.
    pub(crate) fn begin_audit(&self) -> Result<(), ApiError> {
        match self.route {
            Some(route @ Route { audit: Audit::As(action), .. }) => {
                self.open_entry(vec![Change::of_head(action, route, self)])
            }
            _ => Ok(()),
        }
    }

    /// Audits a request to an exempt route like one with this body to the route that has this action.
    pub(crate) fn audit_as(&self, action: &'static str, body: &Value) -> Result<(), ApiError> {
        let model = self.router.routes().iter().find(|route| route.audit == Audit::As(action));
        let Some(model) = model.filter(|_| AuditLog::get().is_some()) else { return Ok(()) };
        let mut change = Change::of_head(action, model, self);
        let depth = self.app.config.limits.json_depth;
        temporarily(|| change.add_body(model, body.to_string().as_bytes(), depth))?;
        self.open_entry(vec![change])
    }

    /// Audits the decisions among the `steps` of an exempt route. The response must have their results in `steps` or `results`.
    pub(crate) fn audit_decisions(
        &self,
        steps: &Option<Option<Items<EvidenceStep<'_>>>>,
    ) -> Result<(), ApiError> {
        self.audit_transaction(steps, &[])
    }

    /// Like `audit_decisions`, and audits positions as seeks.
    pub(crate) fn audit_transaction(
        &self,
        steps: &Option<Option<Items<EvidenceStep<'_>>>>,
        positions: &[CursorPosition],
    ) -> Result<(), ApiError> {
        if AuditLog::get().is_none() {
            return Ok(());
        }
        let steps = steps.iter().flatten().flat_map(|Items(steps)| steps);
        // A longer list is rejected.
        let steps = steps.take(self.app.config.limits.pop_batch_max as usize);
        let decisions = steps.enumerate().filter_map(|(index, asked)| {
            let (step, operation, outcome) = asked.summary()?;
            (!WORKER_STEPS.contains(&step)).then(|| Change::of_step(index, step, operation, outcome))
        });
        let changes = decisions.chain(Change::of_positions(positions));
        self.open_entry(
            changes.map(|change| charge(CHANGE_BYTES).map(|()| change)).collect::<Result<_, _>>()?,
        )
    }

    fn open_entry(&self, changes: Vec<Change>) -> Result<(), ApiError> {
        let Some(log) = AuditLog::get().filter(|_| !changes.is_empty()) else { return Ok(()) };
        log.admit()?;
        let forwarded_for =
            self.parts.headers.get("x-forwarded-for").and_then(|value| value.to_str().ok()).map(text);
        self.audit.entry.get_or_init(|| {
            Box::new(Entry {
                log,
                subject: self.audited_subject(),
                peer: self.audit.peer,
                forwarded_for,
                changes,
            })
        });
        Ok(())
    }

    fn audited_subject(&self) -> Option<Value> {
        self.identity()?.subject().map(text)
    }

    /// Call once the caller is known.
    pub(crate) fn audit_caller(&mut self) {
        let subject = self.audit.entry.get().and_then(|_| self.audited_subject());
        if let Some(entry) = self.audit.entry.get_mut() {
            entry.subject = subject;
        }
    }

    pub(crate) fn audit_body(&mut self, body: &[u8]) -> Result<(), ApiError> {
        if let Some((change, route)) =
            self.audit.entry.get_mut().and_then(|entry| entry.changes.first_mut()).zip(self.route)
        {
            temporarily(|| change.add_body(route, body, self.app.config.limits.json_depth))?;
        }
        Ok(())
    }

    /// Logs the stored values before and after the request, which do not depend on how it spelled them.
    pub(crate) fn audit_changes(&mut self, values: &[ValueChange]) {
        if let Some(change) = self.audit.entry.get_mut().and_then(|entry| entry.changes.first_mut()) {
            change.values = Some(json!(values));
        }
    }

    /// Writes the entry. Await the result before sending the response, so that a crash cannot lose the line of a confirmed change.
    pub(crate) async fn finish_audit(&mut self, response: &Response<ResponseBody>) {
        let Some(mut entry) = self.audit.entry.take() else { return };
        let body = response.body().bytes();
        let (verdict, results) = (serde_json::from_slice(&body), serde_json::from_slice(&body));
        let written = entry.write(
            Some(response.status().as_u16()),
            &verdict.unwrap_or_default(),
            &results.unwrap_or_default(),
        );
        entry.log.wait(written).await;
    }
}
