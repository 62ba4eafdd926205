//! The list, its filter, the detail, the search and `combctl find` agree on what became of each message.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::{Value, json};
use testkit::chance::Chance;
use testkit::desk::Desk;
use testkit::lane::Lane;
use testkit::{Daemon, SMALL_FILES, wait};

use super::Cli;

/// Among groups and replays, the last one applies.
const STATUSES: [&str; 7] =
    ["completed", "uncertain", "terminated", "dead_letter_removed", "pending", "processing", "dead_letter"];

/// A message with its status, and its state in each group.
#[derive(Debug)]
struct Expected {
    partition: String,
    offset: usize,
    id: String,
    status: &'static str,
    groups: BTreeMap<String, &'static str>,
}

impl Expected {
    fn place(&self) -> Value {
        json!([self.partition, self.offset])
    }

    fn check(&self, route: &str, row: &Value) {
        let context = format!("{route}: {self:?} is shown as {row:#}");
        assert_eq!((place(row), &row["status"]), (self.place(), &json!(self.status)), "{context}");
        if ["uncertain", "completed"].contains(&self.status) {
            assert_eq!(row["caveats"][0].is_string(), self.status == "uncertain", "{context}");
        }
        if route != "list" {
            let groups = row["consumerGroups"].as_array().unwrap().iter();
            let states: Value =
                groups.map(|it| (it["name"].as_str().unwrap(), it["state"].clone())).collect();
            assert_eq!(states, json!(self.groups), "{context}");
        }
    }
}

fn place(row: &Value) -> Value {
    let segment = |field| row["segment"][field].as_u64().unwrap();
    json!([row["partition"], row["offset"].as_u64().unwrap_or_else(|| segment("seq") + segment("frameIdx"))])
}

async fn page(lane: &Lane, query: &str) -> Value {
    let answer = lane.api.get(&format!("/api/v1/messages?queue={}&{query}", lane.queue)).await;
    assert_eq!(answer.status, 200, "{answer:?}");
    answer.json()
}

async fn rows(lane: &Lane, query: &str) -> Vec<Value> {
    serde_json::from_value(page(lane, query).await["messages"].take()).unwrap()
}

/// Compares every route with all messages of a queue, oldest first.
async fn agree(lane: &Lane, all: &[Expected]) {
    let listed = rows(lane, "").await;
    assert_eq!(listed.len(), all.len());
    for (expected, row) in all.iter().rev().zip(&listed) {
        expected.check("list", row);
        let (id, partition) = (&expected.id, row["partitionId"].as_str().unwrap());
        let detail =
            lane.api.get(&format!("/api/v1/messages/{partition}/{id}?offset={}", expected.offset)).await;
        expected.check("detail", &detail.json());
        let own = |rows: Vec<Value>| {
            rows.into_iter().find(|row| place(row) == expected.place()).unwrap_or_default()
        };
        let by_payload = format!("pointer=/id&value={}", row["payload"]["id"].as_str().unwrap());
        for query in [format!("transactionId={id}&status={}", expected.status), by_payload] {
            expected.check(&query, &own(rows(lane, &query).await));
        }
    }
    for status in STATUSES {
        let matching: Vec<_> =
            all.iter().rev().filter(|it| it.status == status).map(Expected::place).collect();
        let mut paged = Vec::new();
        for offset in (0..=matching.len()).step_by(2) {
            paged.extend(
                rows(lane, &format!("status={status}&limit=2&offset={offset}")).await.iter().map(place),
            );
        }
        assert_eq!(paged, matching, "{status} of {all:#?}");
        let Some(expected) = all.iter().find(|it| it.status == status) else { continue };
        let line = format!("find {} -q Q -p {}", expected.id, expected.partition);
        let (cli, words) = (Cli::of(lane), ["status", status]);
        expected.check("find", cli.rows(&line).iter().find(|row| place(row) == expected.place()).unwrap());
        assert!(cli.text(&line).lines().any(|line| line.split_whitespace().eq(words)), "{expected:?}");
    }
}

/// What a group did with a message.
#[derive(Clone, Debug, PartialEq)]
enum Act {
    Leased(String),
    Completed,
    Dropped,
    Failed(String),
    Purged,
    /// The index of the replay.
    Replayed(usize),
    /// The group joined later.
    Missed,
}

struct Message {
    partition: &'static str,
    id: String,
    only_for: Option<&'static str>,
    acts: BTreeMap<&'static str, Act>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Kind {
    Plain,
    WithoutDeadLetters,
    /// The group `c` joins halfway.
    LateGroup,
    /// The group `c` conflates.
    Conflating,
}

struct Model {
    lane: Lane,
    kind: Kind,
    groups: Vec<&'static str>,
    messages: Vec<Message>,
}

impl Model {
    fn in_partition(&self, partition: &'static str) -> impl Iterator<Item = (usize, &Message)> {
        self.messages.iter().enumerate().filter(move |(_, it)| it.partition == partition)
    }

    /// The state of a message in a group, whatever its replays do.
    fn own_state(&self, index: usize, group: &str) -> &'static str {
        let message = &self.messages[index];
        let is_superseded = (self.kind, group) == (Kind::Conflating, "c")
            && self.in_partition(message.partition).any(|(at, it)| at > index && it.acts.contains_key(group));
        match message.acts.get(group) {
            None => "pending",
            Some(Act::Leased(_)) => "processing",
            Some(Act::Failed(_)) => "dead_letter",
            Some(Act::Purged) => "dead_letter_removed",
            Some(Act::Completed) if self.kind != Kind::WithoutDeadLetters && !is_superseded => "completed",
            Some(Act::Replayed(_)) => "completed",
            Some(Act::Completed | Act::Dropped | Act::Missed) => "uncertain",
        }
    }

    fn state(&self, index: usize, group: &str) -> &'static str {
        match self.messages[index].acts.get(group) {
            Some(Act::Replayed(replay)) => self.state(*replay, group),
            _ => self.own_state(index, group),
        }
    }

    /// The groups that the message is for, and that have had any message in its partition.
    fn readers(&self, message: &Message) -> Vec<&'static str> {
        let reads = |group: &&str| {
            message.only_for.is_none_or(|only| only == *group)
                && self
                    .in_partition(message.partition)
                    .any(|(_, it)| it.acts.get(group) != Some(&Act::Missed))
        };
        self.groups.iter().copied().filter(reads).collect()
    }

    fn status(&self, index: usize) -> &'static str {
        let message = &self.messages[index];
        let states = self.readers(message).into_iter().map(|group| match message.acts.get(group) {
            Some(Act::Missed) => "completed",
            Some(Act::Replayed(replay)) => self.status(*replay),
            _ => self.own_state(index, group),
        });
        states.max_by_key(|state| STATUSES.iter().position(|it| it == state)).unwrap()
    }

    fn expected(&self) -> Vec<Expected> {
        let each = self.messages.iter().enumerate().map(|(index, message)| Expected {
            partition: message.partition.into(),
            offset: self.in_partition(message.partition).filter(|(at, _)| *at < index).count(),
            id: message.id.clone(),
            status: self.status(index),
            groups: self.readers(message).into_iter().map(|it| (it.into(), self.state(index, it))).collect(),
        });
        each.collect()
    }

    async fn join(&mut self, group: &'static str, query: &str) {
        let path = format!("/api/v1/pop/queue/{}?consumerGroup={group}&{query}", self.lane.queue);
        let answer = self.lane.api.get(&path).await;
        assert!(answer.status.is_success() && !answer.text.contains("transactionId"), "{answer:?}");
        self.groups.push(group);
        self.messages.iter_mut().for_each(|message| drop(message.acts.insert(group, Act::Missed)));
    }

    /// Pushes a batch, in which an id may repeat an earlier one.
    async fn push(&mut self, partition: &'static str, random: &mut Chance) {
        let mut items = Vec::new();
        for at in 0..random.between(1, 3) {
            let number = self.messages.len();
            let id = if at == 0 && random.one_in(3) { "twin".into() } else { format!("m{number}") };
            items.push(json!({"queue": self.lane.queue, "partition": partition, "transactionId": id,
                "payload": {"id": format!("n{number}")}}));
            self.messages.push(Message { partition, id, only_for: None, acts: BTreeMap::new() });
        }
        self.lane.api.push_items(items.into()).await;
    }

    /// Takes a group's next message, and completes it, fails it or keeps its lease.
    async fn consume(&mut self, partition: &'static str, group: &'static str, random: &mut Chance) {
        let is_open = |it: &Message| {
            it.only_for.is_none_or(|only| only == group)
                && matches!(it.acts.get(group), None | Some(Act::Leased(_)))
        };
        let open: Vec<_> =
            self.in_partition(partition).filter(|(_, it)| is_open(it)).map(|(at, _)| at).collect();
        let Some(&index) = open.first() else { return };
        let lane = self.lane.group(group).partition(partition);
        if (self.kind, group) == (Kind::Conflating, "c") {
            lane.complete(&lane.pop_with(&[("conflation", "true")]).await).await;
            return open.iter().for_each(|at| drop(self.messages[*at].acts.insert(group, Act::Completed)));
        }
        let lease = match self.messages[index].acts.get(group) {
            Some(Act::Leased(lease)) => lease.clone(),
            _ => {
                let path = format!("/queue/{}/partition/{partition}", lane.queue);
                let popped = lane
                    .api
                    .pop(&path, &[("consumerGroup", group), ("batch", "1"), ("leaseSeconds", "600")])
                    .await;
                assert_eq!(popped.ids(), [&self.messages[index].id]);
                format!("{} {}", popped.partition_id, popped.lease_id)
            }
        };
        let (partition_id, lease_id) = lease.split_once(' ').unwrap();
        let ack = async |status| {
            let item = json!({"transactionId": self.messages[index].id, "partitionId": partition_id,
                "leaseId": lease_id, "status": status});
            assert!(lane.ack_raw(json!([item])).await[0].success);
        };
        let act = match random.index(7) {
            0 => Act::Leased(lease.clone()),
            1..=3 => {
                ack("completed").await;
                Act::Completed
            }
            _ => {
                ack("failed").await;
                let newest = lane.dead_letters().await.into_iter().next();
                newest.map_or(Act::Dropped, |letter| Act::Failed(letter.rest["id"].as_str().unwrap().into()))
            }
        };
        self.messages[index].acts.insert(group, act);
    }

    /// Purges or replays one of a group's dead letters.
    async fn remove_letter(&mut self, group: &'static str, random: &mut Chance) {
        let failed = self.messages.iter().enumerate().find_map(|(index, it)| match it.acts.get(group) {
            Some(Act::Failed(letter)) if it.id != "twin" || self.kind != Kind::Conflating => {
                Some((index, letter.clone()))
            }
            _ => None,
        });
        let Some((index, letter)) = failed else { return };
        let (message, Lane { api, queue, .. }) = (&self.messages[index], &self.lane);
        let act = if message.id != "twin" && (self.kind == Kind::Conflating || random.one_in(3)) {
            let path =
                format!("/api/v1/dlq?queue={queue}&consumerGroup={group}&transactionId={}", message.id);
            assert_eq!(api.delete(&path).await.json()["deleted"], 1);
            Act::Purged
        } else {
            let has_completed =
                |other: &&str| *other == group || message.acts.get(other) == Some(&Act::Completed);
            let only_for = (!self.groups.iter().all(has_completed) || random.one_in(2)).then_some(group);
            let scope = json!({"scope": only_for.map_or("queue", |_| "group")});
            assert_eq!(api.post(&format!("/api/v1/dlq/{letter}/replay"), &scope).await.status, 200);
            let (partition, id) = (message.partition, format!("dlq:{letter}"));
            self.messages.push(Message { partition, id, only_for, acts: BTreeMap::new() });
            Act::Replayed(self.messages.len() - 1)
        };
        self.messages[index].acts.insert(group, act);
    }
}

#[tokio::test]
async fn all_routes_agree_with_a_model_of_every_fate() {
    let (daemon, mut seen) = (Arc::new(Daemon::start(&[])), Vec::new());
    let kinds = [Kind::Plain, Kind::WithoutDeadLetters, Kind::LateGroup, Kind::Conflating];
    for (seed, kind) in (0..u64::from(testkit::effort::cases(12).max(4))).zip(kinds.into_iter().cycle()) {
        println!("seed {seed}: {kind:?}");
        let (lane, random) = (Lane::on(daemon.clone(), "fates"), &mut Chance::new(seed));
        let keeps = kind != Kind::WithoutDeadLetters;
        let options = json!({"retryLimit": 0, "dedupWindowSeconds": 0, "deadLetterQueue": keeps, "dlqAfterMaxRetries": keeps});
        lane.configure(options).await;
        let mut model = Model { lane, kind, groups: Vec::new(), messages: Vec::new() };
        for group in ["a", "b"] {
            model.join(group, "subscriptionMode=all").await;
        }
        for step in 0..90 {
            match (kind, step) {
                (Kind::Conflating, 0) => model.join("c", "subscriptionMode=all&conflation=true").await,
                (Kind::LateGroup, 40) => model.join("c", "subscriptionMode=new").await,
                _ => {}
            }
            let (partition, group) =
                (["p", "q"][random.index(2)], model.groups[random.index(model.groups.len())]);
            match random.index(10) {
                _ if step < 2 => model.push(partition, random).await,
                0 => model.push(partition, random).await,
                1 | 2 => model.remove_letter(group, random).await,
                _ => model.consume(partition, group, random).await,
            }
            if step % 45 == 44 {
                let expected = model.expected();
                agree(&model.lane, &expected).await;
                seen.extend(expected.iter().map(|it| it.status));
            }
        }
    }
    assert_eq!(STATUSES.iter().filter(|status| !seen.contains(status)).collect::<Vec<_>>(), [&"terminated"]);
}

/// The messages of a queue with one partition and one group, by id and status.
fn alone(lane: &Lane, messages: &[(&str, &'static str)]) -> Vec<Expected> {
    let each = messages.iter().enumerate().map(|(offset, &(id, status))| Expected {
        partition: lane.partition.clone(),
        offset,
        id: id.into(),
        status,
        groups: [(lane.group.clone(), status)].into(),
    });
    each.collect()
}

#[tokio::test]
async fn under_a_contract_the_operation_decides() {
    let desk = Desk::new("decided", json!({"indeterminate": {"order": "park"}})).await;
    // An acknowledged operation is certain even in a queue that can drop messages.
    desk.lane.configure(json!({"deadLetterQueue": false, "dlqAfterMaxRetries": false})).await;
    desk.lane.push(&["paid", "cancelled", "parked"]).await;
    let paid = desk.reserve().await;
    desk.take(&paid, "attempt", json!({"attemptId": "1"})).await;
    assert!(desk.ack_proven(&paid, "charge-1").await.success);
    let mut parked = Vec::new();
    for _ in 0..2 {
        let job = desk.reserve().await;
        desk.take(&job, "attempt", json!({"attemptId": "1"})).await;
        desk.take(&job, "unknown", json!({"attemptId": "1", "reason": "timeout"})).await;
        desk.ack(&job, "retry").await;
        wait::until(async || desk.operation(job.id()).await["inLane"] == true).await;
        parked.push(job);
    }
    desk.wait_for_attempt_end(parked[0].id()).await;
    let cancel =
        "operations reconcile --by on-call --outcome did-not-happen --terminate --reason withdrawn --yes";
    Cli::of(&desk.lane).text(&format!("{cancel} {}", parked[0].id()));
    let expected = [("paid", "completed"), ("cancelled", "terminated"), ("parked", "pending")];
    agree(&desk.lane, &alone(&desk.lane, &expected)).await;
}

async fn fail_next(lane: &Lane) {
    let popped = lane.pop(1).await;
    assert!(lane.settle(&popped, &[(popped.ids()[0], "dlq")]).await[0].dlq);
}

async fn purge(lane: &Lane) {
    assert_eq!(lane.api.delete(&format!("/api/v1/dlq?queue={}", lane.queue)).await.json()["deleted"], 1);
}

#[tokio::test]
async fn a_purged_message_becomes_uncertain_when_its_record_is_reclaimed() {
    let flags = [SMALL_FILES, &["--log-retention-sweep-ms=50"][..]].concat();
    let lane = Lane::on(Arc::new(Daemon::start(&flags)), "reclaimed");
    lane.push(&["purged"]).await;
    fail_next(&lane).await;
    purge(&lane).await;
    lane.push(&["newer"]).await;
    lane.complete(&lane.pop(1).await).await;
    agree(&lane, &alone(&lane, &[("purged", "dead_letter_removed"), ("newer", "completed")])).await;
    let mut random = Chance::new(1);
    for _ in 0..60 {
        let padding: Vec<_> = (0..3000).map(|_| random.between(0, 1 << 60)).collect();
        lane.api.push_items(json!([{"queue": "filler", "payload": padding}])).await;
    }
    lane.api.delete("/api/v1/resources/queues/filler").await;
    wait::until(async || rows(&lane, "").await[1]["status"] != "dead_letter_removed").await;
    agree(&lane, &alone(&lane, &[("purged", "uncertain"), ("newer", "completed")])).await;
}

#[tokio::test]
async fn a_group_that_lost_a_message_to_expiry_has_not_completed_it() {
    let lane = Lane::on(Arc::new(Daemon::start(&["--log-retention-sweep-ms=20"])), "expired").group("a");
    lane.push(&["read", "unread"]).await;
    for group in [&lane, &lane.group("b")] {
        group.complete(&group.pop(1).await).await;
    }
    fail_next(&lane).await;
    lane.configure(json!({"maxWaitTimeSeconds": 1})).await;
    wait::until(async || rows(&lane, "").await.is_empty()).await;
    let mut expected = alone(&lane, &[("read", "completed"), ("unread", "dead_letter")]).remove(1);
    expected.groups.insert("b".into(), "uncertain");
    expected.check("search", &rows(&lane, "transactionId=unread").await[0]);
}

#[tokio::test]
async fn a_filter_that_reaches_its_limit_says_so_and_still_lists_open_work() {
    let lane = Lane::with("limited", &["dead"]).await;
    fail_next(&lane).await;
    let busy = lane.partition("busy");
    for batch in 0..12 {
        let ids: Vec<_> = (0..1000).map(|number| format!("{batch}-{number}")).collect();
        busy.push(&ids.iter().map(String::as_str).collect::<Vec<_>>()).await;
        assert_eq!(busy.pop_with(&[("batch", "1000"), ("autoAck", "true")]).await.messages.len(), 1000);
    }
    let summary = async |status| {
        let page = page(&lane, &format!("status={status}")).await;
        json!([page["total"], page["incomplete"]])
    };
    assert_eq!(summary("dead_letter").await, json!([1, null]));
    busy.push(&["purged"]).await;
    fail_next(&busy).await;
    lane.api.delete(&format!("/api/v1/dlq?queue={}&transactionId=purged", lane.queue)).await;
    assert_eq!(summary("dead_letter").await, json!([1, true]));
    assert_eq!(summary("dead_letter_removed").await, json!([1, true]));
    assert_eq!(summary("terminated").await, json!([0, null]));
    let deep = rows(&lane, "status=completed&offset=2500&limit=1").await;
    assert_eq!(deep[0]["transactionId"], "9-499");
}

#[tokio::test]
async fn an_id_finds_pending_timers_and_an_offset_selects_only_its_own_message() {
    let lane = Lane::with("delayed", &["stored", "other"]).await;
    let (cli, queue) = (Cli::of(&lane), &lane.queue);
    cli.text("push Q 1 -p eu --id a:b --delay 1h");
    let timer = json!({"op": "schedule", "queue": queue, "timerKey": "key", "partition": "us", "txn": "a:b",
        "delayMs": 3_600_000, "payload": "MQ=="});
    assert_eq!(lane.api.post("/api/v1/timers", &json!([timer])).await.status, 200);
    let found: Vec<_> =
        cli.rows("find a:b -q Q").iter().map(|it| json!([it["status"], it["partition"]])).collect();
    assert_eq!(found, [json!(["scheduled", "us"]), json!(["scheduled", "eu"])]);
    assert_eq!(cli.rows("find a:b -q Q -p eu").len(), 1);
    cli.fails("find a -q Q", 1, "no messages found");

    let partition = rows(&lane, "").await[0]["partitionId"].take();
    for (offset, status) in [(0, 200), (1, 404), (2, 404), (i64::MAX, 404)] {
        let path = format!("/api/v1/messages/{}/stored?offset={offset}", partition.as_str().unwrap());
        assert_eq!(lane.api.get(&path).await.status, status, "{offset}");
    }
}

#[tokio::test]
async fn a_dropped_message_stays_uncertain_after_dead_letters_are_turned_on() {
    let lane = Lane::on(Arc::new(Daemon::start(&[])), "dropped");
    lane.configure(json!({"deadLetterQueue": false, "dlqAfterMaxRetries": false, "retryLimit": 0})).await;
    lane.push(&["dropped"]).await;
    lane.settle(&lane.pop(1).await, &[("dropped", "failed")]).await;
    lane.configure(json!({"deadLetterQueue": true})).await;
    lane.push(&["done"]).await;
    lane.complete(&lane.pop(1).await).await;
    lane.api.daemon.kill();
    lane.api.daemon.restart_in_place();
    // The pooled connections have ended with the daemon.
    let lane = Lane { api: testkit::api::Api::of(Arc::clone(&lane.api.daemon)), ..lane };
    for (status, id) in [("uncertain", "dropped"), ("completed", "done")] {
        let found = rows(&lane, &format!("status={status}")).await;
        assert_eq!(found.iter().map(|row| &row["transactionId"]).collect::<Vec<_>>(), [id]);
    }
}
