//! Charges orders under an evidence contract, without a daemon: `cargo run --example embedded`.

use comb::{Ack, Comb, Evidence, Pop, Push, Step, Transaction};
use serde_json::json;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let directory = tempfile::tempdir()?;
    let comb = Comb::open(&directory)?;
    comb.put_contract("orders", "billing", json!({"requiredEffect": "the order is charged once"}))?;
    for id in ["order-1", "order-2", "order-1"] {
        let pushed = comb.push(Push::new("orders", json!({"cents": 1999})).transaction_id(id))?;
        println!("{id}: offset {}, duplicate: {}", pushed.offset, pushed.duplicate);
    }

    for order in comb.pop(Pop::new("orders").group("billing").reserve())? {
        let operation = order.operation.as_ref().ok_or("the group has no contract")?;
        // If the process dies after this step, the ledger knows that the provider may have been called.
        comb.step(Step::attempt(operation, "1"))?;
        let charge_id = charge(&operation.provider_key);

        // The evidence, the ack and the receipt become durable together.
        comb.transaction(
            Transaction::new()
                .step(Step::confirm(operation, Evidence::new(&charge_id)))
                .ack(Ack::completed(&order))
                .push(Push::new("receipts", json!({"charge": charge_id}))),
        )?;
        let statement = comb.statement(&operation.id)?;
        println!("{}", statement.get("statement").and_then(|text| text.as_str()).unwrap_or_default());
    }
    comb.close()?;

    let receipts = Comb::open(&directory)?.pop(Pop::new("receipts"))?;
    println!("{} receipts after reopening", receipts.len());
    assert_eq!(receipts.len(), 2);
    Ok(())
}

/// Stands in for a payment provider.
fn charge(idempotency_key: &str) -> String {
    format!("ch_{idempotency_key:.8}")
}
