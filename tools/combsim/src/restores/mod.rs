//! Histories of a shop whose single node or cluster goes back in time, while its provider and its database do not.
//!
//! Orders are charged. The `confirmed` step marks an order paid and pushes a payout and a delayed reminder, which are effects too,
//! and the failure step cancels it. The provider does not deduplicate, and its lookup lags by up to `grace`. A history interleaves
//! workers (`worker`), an operator (`operator`), deployments, crashes, backups and restores (`back`). The rules:
//!
//! - No key has two effects, no cancelled order is charged, and no charged order is cancelled (`shop`).
//! - Once lost pushes are resent, every order finishes, or the problem list and the operation lists name it.
//! - After the operator has terminated the held charges of cancelled orders, released the rest and repeated lost decisions,
//!   every order finishes and no operation is left open.
//! - Without a restore, no worker is asked to look up first.
//!
//! The HTTP routes, the broker, replication, recovery, `mark_lost_interval`, the report of a copy, the declaration of a restore
//! and the check of a worker's position are the production code. The rest of a restore is a model of `combctl` (`image`):
//!
//! - A backup is an instantaneous image of the disks. A restored member lacks the commits that only its Raft log has.
//! - The restored directory keeps the id of its log. Its leases expire, and its state is one checkpoint, as in `combctl`.
//! - The archive is a backup. The recovery window is a backup plus the operations in the source's remaining later commits, and
//!   salvage gets a random half of those commits. No file is corrupt, and salvage recovers no later messages.
//! - No file or archive reveals a copy. The history runs the daemon's report itself, as certain or not, and repeats it after a crash.
//!
//! The workers are a model too. They have no breaker, do not renew leases, and do not recheck repeated attempts. Requests are sent one at
//! a time, and a failure step runs as soon as the worker reaches its message.

mod back;
mod image;
mod operator;
mod shop;
mod site;
mod worker;

use std::collections::{BTreeSet, VecDeque};

use serde_json::{Value, json};

use self::back::Backup;
use self::shop::{Effect, Order, Status};
use self::site::Site;
use self::worker::{Batch, LEASE_SECONDS, Worker};
use crate::chance::Chance;
use crate::cluster::Counts;
use crate::effects::workers::is_indeterminate;
use crate::failure::{Failure, Invariant, check};
use crate::oracle::state::at;
use crate::sequential::unexpected;
use crate::state::server::Response;
use crate::state::{rows, text};

/// The delay of a reminder or a delayed order.
const DELAY_SECONDS: u64 = 3;
const SECOND_US: u64 = 1_000_000;
const ORDERS_MAX: usize = 3;
/// Maximum rounds without faults in which a goal must be reached.
const FINAL_ROUNDS: u32 = 20;
/// Maximum deliveries before time passes.
const DELIVERIES_MAX: usize = 30;
/// Maximum sends of one request.
const SENDS_MAX: u32 = 20;

/// A mistake of the workers or the operator, which the rules must catch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flaw {
    /// Workers ignore `lookupFirst`.
    IgnoresLookupFirst,
    /// Workers trust a lookup that finds nothing before `grace` has passed since the restore.
    IgnoresGrace,
    /// Workers always send `Comb-Position: none`.
    SendsNoPosition,
    /// The operator releases the charges of cancelled orders.
    ReleasesCancelledOrders,
}

/// The code that the workers run.
#[derive(Debug)]
struct Deployment {
    effects: Vec<Effect>,
    grace_seconds: u64,
    /// The longest lag of a lookup, which is the first deployment's `grace`.
    lag_seconds: u64,
    is_ordered: bool,
    /// Whether any version of the contracts has been ordered.
    was_ordered: bool,
    /// The failure budget of a charge.
    attempts: u64,
    batch: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Order,
    /// Resends one push, or all.
    Resend,
    ResendAll,
    Pop,
    /// Takes one step of a batch, or all steps of all batches.
    Advance,
    Drain,
    Reconcile,
    /// Lets the workers do everything that they can do now.
    Settle,
    Wait,
    /// Waits until every `callBefore` has passed, and a commit has made that durable.
    Outwait,
    KillWorker,
    KillDaemon,
    Deploy,
    Reopen,
    Release,
    Backup,
    /// It is only planned, never drawn.
    GoBack,
}

const WEIGHTS: [(Step, usize); 14] = [
    (Step::Order, 3),
    (Step::Resend, 2),
    (Step::Pop, 8),
    (Step::Advance, 6),
    (Step::Drain, 5),
    (Step::Reconcile, 3),
    (Step::Settle, 4),
    (Step::Wait, 4),
    (Step::KillWorker, 1),
    (Step::KillDaemon, 1),
    (Step::Deploy, 2),
    (Step::Reopen, 2),
    (Step::Release, 2),
    (Step::Backup, 1),
];

struct History {
    random: Chance,
    flaw: Option<Flaw>,
    site: Site,
    orders: Vec<Order>,
    partitions: usize,
    /// The first order is pushed with a delay.
    has_delayed_order: bool,
    has_reminders: bool,
    /// The orders whose pushes the log may have.
    pushed: BTreeSet<usize>,
    deployment: Deployment,
    workers: [Worker; 2],
    batches: Vec<Batch>,
    deliveries: usize,
    backups: Vec<Backup>,
    /// Steps that come before the next random one.
    planned: VecDeque<Step>,
    has_faults: bool,
    /// The daemon dies during the next request.
    is_crash_due: bool,
    has_gone_back: bool,
    /// When a lease or a timer was last created or restored.
    active_at: u64,
    counts: Counts,
}

/// Runs the history of a seed, and returns how often each kind of event happened.
///
/// # Errors
/// The first broken rule.
pub fn run(seed: u64) -> Result<Counts, Failure> {
    run_with(seed, None)
}

/// Like [`run`], with flawed workers or a flawed operator.
///
/// # Errors
/// The first broken rule.
pub fn run_with(seed: u64, flaw: Option<Flaw>) -> Result<Counts, Failure> {
    let mut history = History::new(seed, flaw);
    let disk = history.site.empty_disk();
    if seed.is_multiple_of(5) {
        history.count("histories with a cluster");
        history.site.found_cluster(disk)?;
    } else {
        history.count("histories with a single node");
        history.site.start(vec![disk])?;
    }
    history.perform(Step::Order)?;
    for round in 0..history.random.pick(&[1, 1, 1, 1, 1, 2]) {
        // The first of these backups has no contract yet.
        match history.has_delayed_order {
            true => history.sometimes(2, &[Step::Backup, Step::Outwait, Step::Settle, Step::GoBack]),
            false => history.sometimes(6, &[Step::Backup]),
        }
        history.work(4)?;
        if history.backups.is_empty() || history.random.one_in(4) {
            history.back_up()?;
        }
        history.sometimes(6, &[Step::Order, Step::Order, Step::Settle, Step::Wait, Step::Settle]);
        history.sometimes(2, &[Step::Settle]);
        history.work(5)?;
        if !history.has_gone_back || round > 0 || history.random.one_in(4) {
            history.go_back()?;
        }
    }
    history.work(4)?;
    history.finish()?;
    Ok(history.counts)
}

/// The effects whose messages the `confirmed` step pushes.
fn chained(has_reminders: bool) -> impl Iterator<Item = Effect> {
    std::iter::once(Effect::Payout).chain(has_reminders.then_some(Effect::Reminder))
}

impl History {
    fn new(seed: u64, flaw: Option<Flaw>) -> History {
        let mut random = Chance::new(seed, 40);
        let mut effects = vec![Effect::Charge];
        let has_reminders = random.one_in(3);
        effects.extend(chained(has_reminders).filter(|_| !random.one_in(4)));
        let (grace_seconds, is_ordered) = (random.pick(&[3, 6]), random.one_in(4));
        let deployment = Deployment {
            effects,
            grace_seconds,
            lag_seconds: grace_seconds,
            is_ordered,
            was_ordered: is_ordered,
            attempts: random.pick(&[1, 2, 10]),
            batch: random.pick(&[1, 1, 3]),
        };
        History {
            flaw,
            site: Site::new(seed),
            orders: Vec::new(),
            partitions: random.pick(&[1, 2, ORDERS_MAX]),
            has_reminders,
            has_delayed_order: random.one_in(6),
            pushed: BTreeSet::new(),
            deployment,
            workers: Default::default(),
            batches: Vec::new(),
            deliveries: 0,
            backups: Vec::new(),
            planned: VecDeque::new(),
            has_faults: true,
            is_crash_due: false,
            has_gone_back: false,
            active_at: 0,
            counts: Counts::new(),
            random,
        }
    }

    fn count(&mut self, event: &'static str) {
        tracing::debug!("{event}");
        *self.counts.entry(event).or_default() += 1;
    }

    fn is_fault(&mut self, one_in: u64) -> bool {
        self.has_faults && self.random.one_in(one_in)
    }

    /// Plans steps that random ones would seldom take in a row.
    fn sometimes(&mut self, one_in: u64, steps: &[Step]) {
        if self.planned.is_empty() && self.is_fault(one_in) {
            self.planned.extend(steps);
        }
    }

    fn order(&mut self, number: usize) -> Result<&mut Order, Failure> {
        self.orders.get_mut(number).ok_or_else(|| unexpected("a message names no order"))
    }

    fn partition(&self, order: usize) -> String {
        format!("p{}", order % self.partitions)
    }

    /// The order and the effect of an operation's record. `None` if no worker has seen it, and its message is lost.
    fn owner_of(&mut self, record: &Value) -> Result<Option<(usize, Effect)>, Failure> {
        let id = text(record, "/id");
        let Some(effect) = Effect::ALL.into_iter().find(|effect| at(record, "/group") == effect.names().1)
        else {
            return Err(unexpected(format!("an unknown group: {record}")));
        };
        let mut order = self.orders.iter().position(|order| order.operations.get(&effect) == Some(&id));
        if order.is_none() {
            // A crash has lost the response to its pop.
            let detail = self.call(&format!("GET /api/v1/operations/{id}"), &Value::Null)?;
            order =
                text(&detail, "/messages/0/transactionId").split_once('-').and_then(|it| it.1.parse().ok());
            if let Some(order) = order {
                self.order(order)?.operations.insert(effect, id);
            }
        }
        Ok(order.map(|order| (order, effect)))
    }

    /// After how many disk operations the daemon dies during the next request, if it does.
    fn draw_crash(&mut self) -> Option<u64> {
        (std::mem::take(&mut self.is_crash_due) || self.is_fault(100)).then(|| {
            self.count(if self.site.is_cluster() { "leader kills" } else { "daemon kills" });
            self.random.below(6)
        })
    }

    /// Sends a request until it gets a response. The daemon may die meanwhile.
    fn request(&mut self, route: &str, headers: &str, body: &Value) -> Result<Response, Failure> {
        let body = if body.is_null() { String::new() } else { body.to_string() };
        for _ in 0..SENDS_MAX {
            let crash_after = self.draw_crash();
            let response = self.site.send((route, headers, &body), crash_after)?;
            let seconds = self.site.now() as f64 / SECOND_US as f64;
            let shown = response.as_ref().map(|it| (it.status, &it.body));
            tracing::debug!("{seconds:.3} {route} {} {body} -> {}", headers.trim(), json!(shown));
            if let Some(response) = response.filter(|response| response.status < 500) {
                return Ok(response);
            }
        }
        Err(unexpected(format!("{route} keeps failing")))
    }

    /// A request that must succeed.
    fn call(&mut self, route: &str, body: &Value) -> Result<Value, Failure> {
        let response = self.request(route, "", body)?;
        check(response.status < 300, Invariant::Progress, || format!("{route} {body}: {response:?}"))?;
        Ok(response.body)
    }

    /// Pushes these orders, except for those that the shop has cancelled.
    fn push(&mut self, orders: impl Iterator<Item = usize>) -> Result<(), Failure> {
        let cancelled = self.orders_with(Status::Cancelled);
        self.send(orders.filter(|order| !cancelled.contains(order)))
    }

    fn send(&mut self, orders: impl Iterator<Item = usize>) -> Result<(), Failure> {
        let mut items = Vec::new();
        for order in orders {
            // A worker whose batch is from before a rollback could still cancel it.
            if self.batches.iter().any(Batch::will_cancel)
                && self.order(order)?.operations.contains_key(&Effect::Charge)
            {
                continue;
            }
            self.pushed.insert(order);
            if self.has_delayed_order && order == 0 {
                self.count("delayed orders");
                self.push_delayed(Effect::Charge, "order", order)?;
                continue;
            }
            items.push(json!({"queue": "orders", "partition": self.partition(order), "transactionId": format!("order-{order}"),
                "payload": {"order": order}}));
        }
        if items.is_empty() {
            Ok(())
        } else {
            self.call("POST /api/v1/push", &json!({"items": items})).map(drop)
        }
    }

    fn push_delayed(&mut self, effect: Effect, name: &str, order: usize) -> Result<(), Failure> {
        let push = json!({"op": "push", "queue": effect.names().0, "partition": self.partition(order),
            "txn": format!("{name}-{order}"), "data": {"order": order}, "delayMs": DELAY_SECONDS * 1000});
        self.call("POST /api/v1/timers", &json!({"operations": [push]}))?;
        self.active_at = self.site.now();
        Ok(())
    }

    /// Takes up to `steps` random steps, and the steps that they plan.
    fn work(&mut self, steps: u64) -> Result<(), Failure> {
        let all: Vec<Step> =
            WEIGHTS.iter().flat_map(|(step, weight)| std::iter::repeat_n(*step, *weight)).collect();
        let mut remaining = self.random.between(1, steps);
        while remaining > 0 || !self.planned.is_empty() {
            let step = self.planned.pop_front().unwrap_or_else(|| {
                remaining -= 1;
                self.random.pick(&all)
            });
            self.perform(step)?;
        }
        Ok(())
    }

    fn perform(&mut self, step: Step) -> Result<(), Failure> {
        tracing::debug!("step {step:?}");
        let (worker, order) = (self.random.index(self.workers.len()), self.random.index(self.orders.len()));
        match step {
            Step::Order if self.orders.len() == ORDERS_MAX => {}
            Step::Order => {
                self.count("orders");
                self.orders.push(Order::default());
                self.push(std::iter::once(self.orders.len() - 1))?;
            }
            Step::Resend | Step::ResendAll => {
                self.count("resent pushes");
                self.push(if step == Step::Resend { order..order + 1 } else { 0..self.orders.len() })?;
            }
            Step::Pop => {
                let effect = self.random.pick(&self.deployment.effects);
                let effect = self.random.pick(&[Effect::Charge, effect]);
                self.pop(worker, effect)?;
            }
            Step::Advance if self.batches.is_empty() => {}
            Step::Advance => {
                let batch = self.batches.swap_remove(self.random.index(self.batches.len()));
                self.advance(batch, false)?;
            }
            Step::Drain => self.drain()?,
            Step::Reconcile => self.reconcile(worker)?,
            Step::Settle => drop(self.settle()?),
            Step::Wait => self.site.wait(self.random.pick(&[1, 2, 5, 10]) * SECOND_US)?,
            Step::Outwait => {
                self.site.wait((self.window_seconds() + 1) * SECOND_US)?;
                self.unrelated_push()?;
            }
            Step::KillWorker => {
                self.count("worker kills");
                self.kill_worker(worker);
            }
            Step::KillDaemon => self.is_crash_due = true,
            Step::Deploy => self.deploy(),
            Step::Reopen => (0..self.orders.len()).try_for_each(|order| self.reopen(order))?,
            Step::Release if self.has_gone_back => drop(self.release()?),
            Step::Release => {}
            Step::Backup => self.back_up()?,
            Step::GoBack => self.go_back()?,
        }
        Ok(())
    }

    /// Restarts the workers with another effect, or with other contracts.
    fn deploy(&mut self) {
        let (effect, deployment) = (self.random.pick(&Effect::ALL), &mut self.deployment);
        if deployment.effects.contains(&effect) || (effect == Effect::Reminder && !self.has_reminders) {
            deployment.grace_seconds += 1;
            deployment.attempts = self.random.pick(&[1, 2, 10]);
            deployment.is_ordered = self.random.one_in(4);
            deployment.was_ordered |= deployment.is_ordered;
            self.count("deployments that change an effect");
        } else {
            deployment.effects.push(effect);
            self.count("deployments that add an effect");
        }
        self.stop_workers();
    }

    fn drain(&mut self) -> Result<(), Failure> {
        while let Some(batch) = self.batches.pop() {
            self.advance(batch, false)?;
        }
        Ok(())
    }

    /// Returns whether any message was delivered.
    fn settle(&mut self) -> Result<bool, Failure> {
        self.drain()?;
        self.reconcile(0)?;
        let before = self.deliveries;
        for effect in self.deployment.effects.clone() {
            // These queues are empty until an order is paid.
            if matches!(effect, Effect::Payout | Effect::Reminder)
                && self.orders_with(Status::Paid).is_empty()
            {
                continue;
            }
            self.pop(0, effect)?;
            while let Some(batch) = self.batches.pop() {
                // A decline or a lost request may have planned a backup of its outcome.
                let pops = !self.planned.contains(&Step::Backup) && self.deliveries < before + DELIVERIES_MAX;
                self.advance(batch, pops)?;
                if self.planned.front() == Some(&Step::Backup) {
                    return Ok(true);
                }
            }
        }
        Ok(self.deliveries > before)
    }

    /// The effects that orders still need.
    fn unfinished(&self) -> Vec<(usize, Effect)> {
        let pairs = |number| self.deployment.effects.iter().map(move |effect| (number, *effect));
        let needs =
            |(number, effect): &(usize, Effect)| self.orders.get(*number).is_some_and(|it| it.needs(*effect));
        (0..self.orders.len()).flat_map(pairs).filter(needs).collect()
    }

    /// The operations that could still have an effect, or that wait for the operator.
    fn open_operations(&mut self) -> Result<Vec<Value>, Failure> {
        let mut open = Vec::new();
        for record in rows(&self.call("GET /api/v1/operations", &Value::Null)?, "/operations") {
            let is_settled = matches!(text(record, "/state").as_str(), "acknowledged" | "terminal_failure");
            // The source of a restore can supply an operation whose message is lost, and a cancelled order is not resent.
            let has_no_message = match self.owner_of(record)? {
                Some((order, _)) => {
                    self.order(order)?.status == Status::Cancelled && !self.pushed.contains(&order)
                }
                None => true,
            };
            let is_open = !is_settled || at(record, "/failureStepDue") == true;
            if is_indeterminate(record) || (is_open && !has_no_message) {
                open.push(record.clone());
            }
        }
        Ok(open)
    }

    /// Repeats rounds of work until `remaining` describes nothing.
    fn until(
        &mut self,
        mut remaining: impl FnMut(&mut History, bool) -> Result<Option<String>, Failure>,
    ) -> Result<(), Failure> {
        let mut description = String::new();
        for _ in 0..FINAL_ROUNDS {
            let has_delivered = self.settle()?;
            let Some(text) = remaining(self, has_delivered)? else { return Ok(()) };
            description = text;
            self.site.wait(self.window_seconds().max(2 * LEASE_SECONDS + 1) * SECOND_US)?;
        }
        Err(Failure::new(Invariant::Progress, description))
    }

    fn finish(&mut self) -> Result<(), Failure> {
        (self.has_faults, self.is_crash_due) = (false, false);
        self.planned.clear();
        self.drain()?;
        for effect in chained(self.has_reminders) {
            if !self.deployment.effects.contains(&effect) {
                self.deployment.effects.push(effect);
            }
        }
        self.push(0..self.orders.len())?;
        self.until(|history, _| {
            let unnamed = history.unnamed()?;
            Ok((!unnamed.is_empty()).then(|| format!("neither finished nor named: {unnamed:?}")))
        })?;
        if !self.unfinished().is_empty() {
            self.count("histories whose unfinished orders are named");
        }
        self.release()?;
        self.until(|history, has_delivered| {
            // A message that could repeat an effect may still wait for a lease or a timer to expire.
            let is_recent =
                history.site.now() < history.active_at + 2 * LEASE_SECONDS.max(DELAY_SECONDS) * SECOND_US;
            let unfinished = history.unfinished();
            if !unfinished.is_empty() {
                history.release()?;
                history.repeat_lost_decisions()?;
            }
            if has_delivered || is_recent {
                return Ok(Some(format!("never finished: {unfinished:?}, with deliveries")));
            }
            let open = history.open_operations()?;
            if !open.is_empty() {
                history.release()?;
                // A lost replay leaves its operation open, even if the order has finished.
                if history.orders.iter().any(|order| order.was_reopened) {
                    history.replay()?;
                }
            }
            let is_done = unfinished.is_empty() && open.is_empty();
            Ok((!is_done).then(|| format!("never finished: {unfinished:?} {}", Value::from(open))))
        })?;
        self.site.forget_counts();
        let problems = self.call("GET /api/v1/problems", &Value::Null)?;
        let is_clear = rows(&problems, "/problems").iter().all(|problem| at(problem, "/code") != "work_held");
        check(is_clear, Invariant::Progress, || format!("finished work is reported as held: {problems}"))
    }
}
