//! Charges one order although the provider's response is lost. It starts its own daemon: `COMBD`, or `combd` in `PATH`.

use comb_worker::testing::{Daemon, Fault};
use comb_worker::{BoxError, Call, Effect, EffectError, Message, Push, Worker};
use serde_json::{Value, json};
use tokio::sync::Mutex;

/// Stands for a payment provider: the key of each charge.
static CHARGES: Mutex<Vec<String>> = Mutex::const_new(Vec::new());

async fn charge(order: Value, key: String) -> Result<String, EffectError> {
    let call = Call::current();
    println!("charging {order}, attempt {}, headers {:?}", call.attempt(), call.headers());
    let mut charges = CHARGES.lock().await;
    charges.push(key);
    Ok(format!("ch_{}", charges.len()))
}

async fn find(key: String) -> Result<Option<String>, BoxError> {
    Ok(CHARGES.lock().await.iter().position(|known| *known == key).map(|index| format!("ch_{}", index + 1)))
}

async fn mark_paid(message: Message<Value>, charge_id: String) -> Result<(), BoxError> {
    println!("{} is paid with {charge_id}", message.transaction_id);
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), comb_worker::Error> {
    let daemon = Daemon::start().await?;
    let client = daemon.client(); // in production: Client::from_env()?
    let order = Push::new("orders", json!({"total": 1999})).transaction_id("order-4711");
    client.push(order.header("tenant", "north")).await?;

    let billing = Effect::new("orders", "billing", charge).lookup(find).confirmed(mark_paid);
    let worker = Worker::new(client).effect(billing);
    daemon.run_until_idle(worker, [Fault::lose_response()]).await?; // in production: worker.run()
    assert_eq!(CHARGES.lock().await.len(), 1);
    Ok(())
}
