//! Histories of the whole effect workflow through the HTTP routes: attempts, postponements, lookups, local commits and
//! failure steps.
//!
//! `workers` interleaves the steps of truthful workers, which die at random, while the daemon crashes at random disk operations.
//! `oracle::effects` holds the provider's books and the application's database, and compares them with the ledger.

pub(crate) mod workers;

use std::collections::BTreeSet;

use comb_storage::io::sim::Crash;
use serde_json::{Value, json};

use self::workers::Task;
use crate::chance::Chance;
use crate::failure::{Failure, Invariant, check};
use crate::oracle::effects::Books;
pub use crate::oracle::effects::Coverage;
use crate::oracle::state::at;
use crate::state::Machine;
use crate::state::server::Server;

const ORDERS: usize = 12;
/// Steps with faults, and the rounds without them in which all work must end.
const STEPS: u32 = 300;
const FINAL_ROUNDS: u32 = 100;
const STEP_US: u64 = 500;
const SECOND_US: u64 = 1_000_000;

/// The window of a provider that forgets its keys.
const DEDUP_SECONDS: u64 = 60;
/// The workers' own `attemptSeconds`. The contract's is shorter, as if another process had lowered it.
const ATTEMPT_SECONDS: u64 = 12;

/// The contract and the provider of a history.
#[derive(Clone, Copy, Debug)]
struct Setup {
    /// Workers announce no attempts.
    is_repeatable: bool,
    /// The provider deduplicates for `DEDUP_SECONDS`, and the contract allows retries within them.
    has_window: bool,
    /// The workers require the local commit, not the contract.
    is_required_by_workers: bool,
    /// The contract requires the failure step.
    has_failure_step: bool,
    /// How long a lookup can miss a result.
    lag_seconds: u64,
}

impl Setup {
    fn new(seed: u64) -> Setup {
        let (is_repeatable, has_window) = (seed % 6 >= 4, matches!(seed % 6, 3 | 4));
        let lag_seconds = if seed.is_multiple_of(6) { ATTEMPT_SECONDS - 2 } else { 5 * ATTEMPT_SECONDS };
        Setup {
            is_repeatable,
            has_window,
            is_required_by_workers: seed % 6 == 2,
            has_failure_step: seed % 12 < 6,
            lag_seconds,
        }
    }

    fn contract(self, random: &mut Chance) -> Value {
        json!({
            "attempt": if self.is_repeatable { "optional" } else { "required" },
            "attemptMaxSeconds": 2,
            "localCommit": if self.is_required_by_workers { "none" } else { "required" },
            "failureStep": if self.has_failure_step { "required" } else { "none" },
            "indeterminate": {"order": random.pick(&["block", "park"])},
            "terminal": {"afterAttempts": random.pick(&[2, 4, 100])},
            "postponement": {"maxSeconds": random.pick(&[5, 3600])},
            "providerDedupSeconds": if self.has_window { DEDUP_SECONDS } else { 0 },
            "retryWithinProviderWindow": self.has_window,
        })
    }

    fn books(self) -> Books {
        let dedup_us = match (self.has_window, self.is_repeatable) {
            (true, _) => DEDUP_SECONDS * SECOND_US,
            (false, true) => u64::MAX,
            (false, false) => 0,
        };
        Books::new(dedup_us, dedup_us == 0 && self.lag_seconds > ATTEMPT_SECONDS)
    }
}

struct Simulation {
    random: Chance,
    setup: Setup,
    machine: Machine,
    server: Server,
    books: Books,
    /// The next step of each worker.
    tasks: Vec<Task>,
    /// The operations that were delivered and may still need work.
    open: BTreeSet<String>,
    delivered: BTreeSet<String>,
    has_faults: bool,
}

/// Runs the history of a seed.
///
/// # Errors
/// The first violated invariant.
pub fn run(seed: u64) -> Result<Coverage, Failure> {
    let (machine, setup) = (Machine::new(seed), Setup::new(seed));
    let mut sim = Simulation {
        random: Chance::new(seed, 11),
        setup,
        server: machine.start(seed)?,
        machine,
        books: setup.books(),
        tasks: Vec::new(),
        open: BTreeSet::new(),
        delivered: BTreeSet::new(),
        has_faults: false,
    };
    let contract = setup.contract(&mut sim.random);
    sim.call("PUT /api/v1/contracts/orders/billing", &contract)?;
    let order = |number: usize| json!({"queue": "orders", "partition": format!("p{}", number % 4), "transactionId": number.to_string(), "payload": 0});
    sim.call("POST /api/v1/push", &json!({"items": (0..ORDERS).map(order).collect::<Value>()}))?;
    sim.has_faults = true;
    (0..STEPS).try_for_each(|_| sim.step())?;
    sim.has_faults = false;
    sim.finish()?;
    Ok(sim.books.coverage)
}

impl Simulation {
    fn now(&self) -> u64 {
        self.machine.clock.boot_us()
    }

    fn is_fault(&mut self, one_in: u64) -> bool {
        self.has_faults && self.random.one_in(one_in)
    }

    /// Sends a request, and sends it again if a crash interrupts it.
    fn call(&mut self, route: &str, body: &Value) -> Result<Value, Failure> {
        let crashes = self.is_fault(30);
        if crashes {
            self.machine.disk.crash_after(self.random.below(6));
        }
        let (pending, deadline) = (self.server.send(route, body), self.now() + SECOND_US);
        while pending.get().is_none() && !self.machine.disk.crashed() {
            self.machine.hands.advance_us(STEP_US);
            self.server.step();
            self.server.finish_reads();
            check(self.now() < deadline, Invariant::Progress, || format!("{route} gets no response"))?;
        }
        if crashes {
            self.machine.disk.crash();
            self.machine.disk.settle(self.random.pick(&[Crash::Kill, Crash::Power]));
            self.server = self.machine.start(self.random.bits())?;
        }
        match pending.get() {
            Some((200..=204, response)) => Ok(response.clone()),
            None | Some((500.., _)) if crashes => self.call(route, body),
            other => Err(Failure::new(Invariant::Progress, format!("{route} {body}: {other:?}"))),
        }
    }

    fn read(&mut self, id: &str) -> Result<Value, Failure> {
        let record = self.call(&format!("GET /api/v1/operations/{id}"), &Value::Null)?;
        self.books.observe(&record).map(|()| record)
    }

    /// The operations that are not settled, or await a recheck or a failure step. The route that lists them runs on a thread of its own,
    /// which would make a history depend on timing.
    fn unfinished(&mut self) -> Result<Vec<Value>, Failure> {
        let mut records = Vec::new();
        for id in std::mem::take(&mut self.open) {
            let record = self.read(&id)?;
            if at(&record, "/retentionExpiresAt").is_null()
                || at(&record, "/recheck") == true
                || at(&record, "/failureStepDue") == true
            {
                self.open.insert(id);
                records.push(record);
            }
        }
        Ok(records)
    }

    fn step(&mut self) -> Result<(), Failure> {
        match self.random.below(20) {
            0..=2 => self.perform(Task::Pop),
            3 => self.perform(Task::List),
            4 if self.random.one_in(3) => self.perform(Task::Operate),
            5 => {
                self.machine.hands.advance_us(self.random.pick(&[1, 3, 15, 50]) * SECOND_US);
                Ok(())
            }
            _ if self.tasks.is_empty() => Ok(()),
            _ => {
                let task = self.tasks.swap_remove(self.random.index(self.tasks.len()));
                if self.is_fault(12) { Ok(()) } else { self.perform(task) }
            }
        }
    }

    /// Finishes all work, and compares the ledger with the books.
    fn finish(&mut self) -> Result<(), Failure> {
        let mut open = Vec::new();
        for _ in 0..FINAL_ROUNDS {
            self.tasks.extend([Task::Operate, Task::List]);
            self.tasks.extend(std::iter::repeat_with(|| Task::Pop).take(4));
            while let Some(task) = self.tasks.pop() {
                self.perform(task)?;
            }
            self.machine.hands.advance_us(15 * SECOND_US);
            open = self.unfinished()?;
            if open.is_empty() && self.delivered.len() == ORDERS {
                for id in std::mem::take(&mut self.delivered) {
                    let record = self.read(&id)?;
                    self.books.audit(&record, self.setup.has_failure_step)?;
                }
                return Ok(());
            }
        }
        Err(Failure::new(
            Invariant::Progress,
            format!("{:?}: never finished: {}", self.setup, Value::from(open)),
        ))
    }
}
