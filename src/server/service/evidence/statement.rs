//! The completion statement of an operation: which evidence proves it, or exactly what is missing.
//!
//! Must not: say more than the record does.

use comb_broker::operation::steps::Standing;
use comb_broker::operation::{Verdict, failure_step, local_commit, result_ids, unresolved};
use comb_broker::protocol::OperationView;
use comb_broker::state::OperationReport;
use comb_storage::format::contract::Boundary;
use comb_storage::format::ledger::{Cause, Delivery, Effect, Operation, Settlement};
use comb_storage::types::WallTime;
use serde_json::Value;

use super::contract::show_version;
use super::model::{DeliveryCount, OperationState, OperationVerdict, Statement, StatementFields};
use super::record::{
    ack_attempted, compensations, delivery, evidence, is_source_uncertain, not_recorded, time,
};
use crate::service::json::schema::to_value;
use crate::service::json::wire_time;

/// The statement with the contract version that it cites, and with what was not recorded.
#[must_use]
pub fn full_statement(report: &OperationReport) -> Value {
    to_value(&compose(report))
}

pub(crate) fn compose(report: &OperationReport) -> Statement {
    let view = &report.view;
    let operation = &view.operation;
    let missing = missing(view);
    let name = match view.contract.required_effect.as_str() {
        "" => format!("Operation {}", operation.id),
        effect => format!("Operation {} ({effect})", operation.id),
    };
    let text = match missing.as_slice() {
        [] => complete(&name, view),
        missing => format!("{name} is not complete: {}.", missing.join("; ")),
    };
    Statement {
        complete: missing.is_empty(),
        verdict: OperationVerdict(Verdict::of(operation).name()),
        statement: std::iter::once(text).chain(remarks(report)).collect::<Vec<_>>().join(" "),
        contract: report.cited.as_ref().map(show_version),
        not_recorded: Some(not_recorded(report)),
        missing,
        fields: StatementFields {
            operation_id: operation.id.text(),
            state: OperationState(Standing::of(operation).name()),
            contract_version: operation.version,
            commit_boundary: match view.contract.boundary {
                Boundary::Confirmed => "effect_confirmed",
                Boundary::Handoff => "pending_effect",
            },
            handoff: operation.handoff.as_deref().map(str::to_owned),
            evidence: operation.evidence.as_ref().map(|known| evidence(view, known)),
            local_committed_at: operation.commit.reported_at().and_then(time),
            failure_step_at: operation.termination.concluded.and_then(time),
            acknowledged_at: (is_acknowledged(operation) || operation.acks.after_handoff.is_some())
                .then(|| time(operation.acknowledged_at()))
                .flatten(),
            ack_attempted_at: ack_attempted(report),
            schema_version: operation.origin.schema_version.as_deref().map(String::from),
            result_ids: result_ids(operation).into_iter().map(str::to_owned).collect(),
            compensations: compensations(operation),
            deliveries: deliveries(operation),
            anomalies: operation.contrary_results().map(|known| evidence(view, known)).collect(),
        },
    }
}

/// Sentences that qualify the statement.
fn remarks(report: &OperationReport) -> Vec<String> {
    let view = &report.view;
    let (mut remarks, source) = (Vec::new(), &view.contract.evidence_source);
    if let Some(known) = &view.operation.evidence {
        if known.source.is_empty() && !source.is_empty() {
            remarks.push(format!("The report named no source; the contract expects {source:?}."));
        } else if is_source_uncertain(report, known) {
            remarks.push(
                "An earlier version of Comb did not record whether the report named its source.".to_owned(),
            );
        }
    }
    if let Some(done) = view.operation.termination.concluded {
        remarks.push(format!("The application's failure step was recorded at {}.", at(done)));
    }
    for event in view.operation.termination.compensation_events() {
        let at = at(event.at);
        remarks.push(format!("Compensation {:?} was recorded by {:?} at {at}.", event.result, event.by));
    }
    if report.cited.is_none() {
        remarks.push(format!("Contract version {} is no longer retained.", view.operation.version));
    }
    remarks
}

/// The operation's messages. The one that was acknowledged keeps the delivery count it had then.
fn deliveries(operation: &Operation) -> Vec<DeliveryCount> {
    let credited = operation.acks.credited.as_deref();
    let each = operation.deliveries.iter().map(|known| {
        let same = credited
            .filter(|credited| (credited.partition, credited.offset) == (known.partition, known.offset));
        delivery(&Delivery { count: same.map_or(known.count, |credited| credited.count), ..*known })
    });
    each.collect()
}

fn at(when: WallTime) -> String {
    time(when).map(|_| wire_time(when)).unwrap_or_default()
}

fn is_acknowledged(operation: &Operation) -> bool {
    matches!(operation.settlement, Settlement::Acknowledged | Settlement::ByLane)
}

fn complete(name: &str, view: &OperationView) -> String {
    let operation = &view.operation;
    let version = operation.version;
    let effect = match (&operation.evidence, &operation.handoff) {
        (Some(evidence), _) => {
            let result = match evidence.result.as_str() {
                "" => "effect evidence without a result id".to_owned(),
                result => format!("effect evidence {result:?}"),
            };
            let source = match evidence.source.as_str() {
                "" => String::new(),
                source => format!(" in {source:?}"),
            };
            let recorded = at(evidence.recorded);
            format!(
                "produced {result}{source} under contract version {version}; the ledger committed it at {recorded}"
            )
        }
        (None, handoff) => format!(
            "was handed off as {:?} under contract version {version}, whose work product is the handoff and not its effect",
            handoff.as_deref().unwrap_or_default()
        ),
    };
    let settled = at(operation.acknowledged_at());
    let delivery = operation.acknowledged_delivery().map_or_else(String::new, |delivery| {
        format!(
            " for delivery {} of message {} in partition {}",
            delivery.count, delivery.offset, delivery.partition
        )
    });
    let acknowledged = match operation.settlement {
        Settlement::ByLane if operation.cause() == Some(Cause::Recovered) => {
            format!("it was settled by {}", operation.reason)
        }
        Settlement::ByLane => format!("its message had been set aside, and was settled by that at {settled}"),
        // Of what was acknowledged for its handoff, evidence may come later.
        _ => {
            let is_later =
                operation.evidence.as_ref().is_some_and(|known| known.recorded > operation.acknowledged_at());
            let then = if is_later { "" } else { "then " };
            format!("the broker {then}confirmed the acknowledgement{delivery} at {settled}")
        }
    };
    let contrary = match operation.contrary_results().count() {
        0 => String::new(),
        count => format!(" Results that contradict this were recorded, too: {count}."),
    };
    let committed = operation.commit.reported_at().map_or_else(String::new, |committed| {
        format!("; the application's local commit of that result was recorded at {}", at(committed))
    });
    format!("{name} {effect}{committed}; {acknowledged}.{contrary}")
}

/// What keeps the operation from being complete, in the order in which it has to come.
fn missing(view: &OperationView) -> Vec<String> {
    let operation = &view.operation;
    let is_over = operation.settlement == Settlement::Terminal;
    let with_reason = |text: &str| match operation.reason.as_str() {
        "" => text.to_owned(),
        reason => format!("{text} ({reason})"),
    };
    // There is one reason, and it is that of the last word.
    let because = |text: &str| if is_over { text.to_owned() } else { with_reason(text) };
    let mut missing = Vec::new();
    match result_ids(operation).as_slice() {
        [result] if operation.evidence.is_none() && Verdict::of(operation) == Verdict::Indeterminate => {
            missing.push(format!("the result {result:?} was reported but not accepted"))
        }
        [] | [_] => {}
        results => missing.push(format!("a double effect is recorded, with the results {results:?}")),
    }
    if operation.conflicting {
        missing.push("its key was used before for another intent".to_owned());
    }
    let by_handoff = view.contract.boundary == Boundary::Handoff && operation.handoff.is_some();
    match operation.effect {
        Effect::Confirmed if local_commit::is_missing(operation) => {
            missing.push("the required local commit is not recorded".to_owned());
        }
        Effect::Confirmed => {}
        Effect::None | Effect::Owned | Effect::Pending if operation.acks.unproven.is_some() => {
            missing.push(
                "there is no effect evidence, although a worker reported the message as completed".to_owned(),
            );
        }
        Effect::None | Effect::Owned | Effect::Pending
            if unresolved::since(operation).is_some() && (is_over || !by_handoff) =>
        {
            missing
                .push("it is unknown whether the effect happened: a run ended without an outcome".to_owned());
        }
        Effect::Pending if operation.attempts == 0 && operation.handoff.is_none() => {
            missing.push(because("there is no effect evidence: no attempt is recorded"));
        }
        Effect::None | Effect::Owned => {
            missing.push("there is no effect evidence: nothing was attempted".to_owned())
        }
        Effect::Pending if by_handoff => {}
        Effect::Pending if operation.attempts == 0 => {
            missing.push(
                "there is no effect evidence: the handoff is durable, and nothing was attempted".to_owned(),
            );
        }
        Effect::Pending => {
            missing.push(because("there is no effect evidence: the last attempt had no effect"))
        }
        Effect::Attempted => {
            missing.push(
                "there is no effect evidence: an attempt is open, and nobody said what came of it".to_owned(),
            );
        }
        Effect::Unknown if is_over => missing.push("nobody knows whether the effect happened".to_owned()),
        Effect::Unknown => {
            let who = match view.contract.reconciler.as_str() {
                "" => "somebody has to find out".to_owned(),
                owner => format!("{owner} has to find out"),
            };
            missing.push(format!("{}; {who}", because("nobody knows whether the effect happened")));
        }
    }
    match operation.settlement {
        Settlement::Acknowledged | Settlement::ByLane => {}
        Settlement::Open if operation.acks.after_handoff.is_some() => {
            missing.push("its relay has not finished".to_owned())
        }
        Settlement::Open => missing.push("no acknowledgement is confirmed".to_owned()),
        Settlement::Intended => missing.push("the acknowledgement waits for a message below it".to_owned()),
        Settlement::Terminal => missing.push(with_reason("it was given up")),
    }
    if failure_step::is_missing(operation) {
        missing.push("the required failure step is not recorded".to_owned());
    }
    missing
}
