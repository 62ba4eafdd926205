//! Histories in which a contracted group is renamed, moved back, deleted with its queue or given another fingerprint, while
//! the same orders keep arriving. Each order is charged once, keeps its provider key, and never hides another amount.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::{SECOND_US, Simulation, number, rows, text};
use crate::failure::{Failure, Invariant, check};
use crate::oracle::state::at;

const ROUNDS: u64 = 8;

/// Long enough for settled operations to be archived.
const ROUND_SECONDS: u64 = 100;

/// One is misspelt.
const FINGERPRINTS: [&[&str]; 4] = [&[], &["/amount"], &["/amount", "/id"], &["/ammount"]];

/// The provider key and the amount of each order that was charged.
type Charges = BTreeMap<u64, (String, u64)>;

pub(super) fn run(seed: u64) -> Result<(), Failure> {
    let mut sim = Simulation::new(seed)?;
    let (mut group, mut charges) = ("billing".to_owned(), Charges::new());
    for round in 1..=ROUNDS {
        sim.advance_to(round * ROUND_SECONDS);
        sim.deadline_us += ROUND_SECONDS / 2 * SECOND_US;
        let fields = sim.random.pick(&FINGERPRINTS);
        let contract =
            json!({"operationKey": "/id", "attempt": "optional", "fingerprint": {"fields": fields}});
        sim.call(&format!("PUT /api/v1/contracts/orders/{group}"), &contract)?;
        let order = |_| json!({"queue": "orders", "payload": {"id": sim.random.below(4), "amount": sim.random.pick(&[5, 5, 500])}});
        let items: Value = (0..3).map(order).collect();
        sim.call("POST /api/v1/push", &json!({"items": items}))?;
        while work(&mut sim, &group, &mut charges)? {}
        let route = format!("POST /api/v1/consumer-groups/{group}");
        match sim.random.below(3) {
            0 => {
                group = format!("group-{round}");
                change(&mut sim, &format!("{route}/rename"), &json!({"name": group}))?;
            }
            1 => change(&mut sim, "DELETE /api/v1/resources/queues/orders", &Value::Null)?,
            _ => {
                change(&mut sim, &format!("{route}/queues/orders/seek"), &json!({"timestamp": "2000-01-01"}))?
            }
        }
    }
    Ok(())
}

/// Makes a change. If a crash interrupts it, it is sent again, and may then find nothing left to change.
fn change(sim: &mut Simulation, route: &str, body: &Value) -> Result<(), Failure> {
    let crashes = sim.random.one_in(2);
    if crashes {
        sim.machine.disk.crash_after(sim.random.below(4));
        let pending = sim.server.send(route, body);
        while !sim.machine.disk.crashed() && pending.get().is_none() {
            sim.step()?;
        }
        sim.restart()?;
        if pending.get().is_some_and(|(status, _)| *status == 200) {
            return Ok(());
        }
    }
    let pending = sim.server.send(route, body);
    while pending.get().is_none() {
        sim.step()?;
    }
    let is_done = pending.get().is_some_and(|(status, _)| *status == 200 || (crashes && *status == 404));
    check(is_done, Invariant::Progress, || format!("{route}: {pending:?}"))
}

/// Handles the next message, and returns whether there was one.
fn work(sim: &mut Simulation, group: &str, charges: &mut Charges) -> Result<bool, Failure> {
    let route = format!("GET /api/v1/pop/queue/orders?consumerGroup={group}&batch=1&reserve=true");
    let popped = sim.call(&route, &Value::Null)?;
    let Some(message) = rows(&popped, "/messages").first() else { return Ok(false) };
    let (order, amount) = (number(message, "/data/id"), number(message, "/data/amount"));
    let (key, state) = (text(message, "/operation/providerKey"), text(message, "/operation/state"));
    let is_right = match (state.as_str(), charges.get(&order)) {
        ("reserved", None) => true,
        ("acknowledged", Some(charge)) => *charge == (key.clone(), amount),
        ("conflicting" | "terminal_failure", Some((_, charged))) => *charged != amount,
        _ => false,
    };
    check(is_right, Invariant::Evidence, || format!("{message} after the charges {charges:?}"))?;
    let evidence = (state == "reserved").then(|| {
        charges.insert(order, (key, amount));
        let [fence, token] = ["/operation/fence", "/operation/ownerToken"].map(|field| at(message, field));
        json!({"resultId": format!("charge-{order}"), "fence": fence, "ownerToken": token})
    });
    let status = if matches!(state.as_str(), "reserved" | "acknowledged") { "completed" } else { "failed" };
    let [id, partition, lease] =
        ["/transactionId", "/partitionId", "/leaseId"].map(|field| at(message, field));
    let ack = json!({
        "consumerGroup": group, "transactionId": id, "partitionId": partition, "leaseId": lease,
        "status": status, "evidence": evidence,
    });
    let response = sim.call("POST /api/v1/ack", &ack)?;
    check(at(&response, "/0/success") == true, Invariant::Evidence, || format!("{ack}: {response}"))?;
    Ok(true)
}
