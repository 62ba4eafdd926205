//! `verify`: is everything there that was answered as stored, once, in order? `pipeline` asks the same while it runs.

use std::time::Instant;

use crate::LoadError;
use crate::args::{Args, Verify};
use crate::client::Client;
use crate::consume::{messages, pop};
use crate::ids::belongs_to;
use crate::ledger::{Ledger, Sighting};
use crate::push::run_number;
use crate::stats::{Report, Tally};
use crate::wire::{Message, Pop, Stamp};

/// Partitions that one pop claims.
const CLAIM: usize = 64;

/// Runs `verify`. One connection: what it sees of a partition is in the order of delivery.
///
/// # Errors
/// The server is not there or went away, the ledger cannot be read.
pub(crate) async fn run(args: &Args, options: &Verify) -> Result<Report, LoadError> {
    let mut ledger = Ledger::read(&options.ledger)?;
    let mut client = Client::connect(&args.address).await?;
    let fresh = format!("verify-{:08x}", run_number());
    let path = Pop {
        queue: &options.queue,
        group: Some(options.group.as_deref().unwrap_or(&fresh)),
        batch: options.batch,
        claim: CLAIM,
        wait_ms: None,
        auto_ack: true,
        reserve: false,
    }
    .path();
    let start = Instant::now();
    let mut tally = Tally::new();
    loop {
        let begun = Instant::now();
        let Some(answer) = pop(&mut client, &path, &mut tally).await? else { break };
        tally.latency.record(begun.elapsed());
        let messages = messages(&answer, &mut tally);
        if messages.is_empty() {
            break;
        }
        for message in &messages {
            tally.messages += 1;
            judge(&mut ledger, message, &mut tally);
        }
    }
    conclude(&ledger, &mut tally);
    Ok(tally.report(start.elapsed()))
}

/// Counts what is wrong with a delivered message. `None`: it is nobody's who is known here.
pub(crate) fn judge(ledger: &mut Ledger, message: &Message<'_>, tally: &mut Tally) -> Option<Stamp> {
    let Some(stamp) = message.stamp() else {
        tally.count("foreign", 1);
        return None;
    };
    if !belongs_to(&message.transaction_id, stamp.producer, stamp.sequence) {
        let text = format!("{} has another payload", message.transaction_id);
        tally.errors.other("changed", "judging", &text);
    }
    let word = match ledger.see(stamp.producer, &message.partition, stamp.sequence) {
        Sighting::First => return Some(stamp),
        Sighting::Foreign => {
            tally.count("foreign", 1);
            return None;
        }
        Sighting::Duplicate => "duplicate",
        Sighting::Misplaced => "misplaced",
        Sighting::Misordered => "misordered",
    };
    tally.errors.other(word, "judging", &format!("{} in {}", message.transaction_id, message.partition));
    Some(stamp)
}

/// Counts what never came.
pub(crate) fn conclude(ledger: &Ledger, tally: &mut Tally) {
    let remainder = ledger.remainder();
    tally.count("stored", remainder.stored);
    tally.count("unknown_kept", remainder.unknown_kept);
    tally.errors.add("lost", remainder.lost);
    tally.errors.add("torn_requests", remainder.torn_requests);
}
