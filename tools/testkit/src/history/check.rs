//! Looks at a daemon that nobody uses, writes down what it shows, and has the judge decide.

use std::time::Duration;

use serde_json::{Value, json};

use super::judge::{Fault, Judge};
use super::load::{GROUPS, PARTITIONS, QUEUE, SINK, ack_of, item, note_pop, note_push, outcome, push_body};
use super::{Ack, History, Outcome, SINK_PARTITION, What, payload};
use crate::api::{Answer, Api};
use crate::chance::Chance;

/// Leases of whoever looks; nobody else wants them.
const LOOK_SECONDS: u64 = 60;

fn all_is_well(faults: &[Fault]) {
    assert!(
        faults.is_empty(),
        "{} faults, the first are {:#?}",
        faults.len(),
        &faults[..faults.len().min(9)]
    );
}

/// What is known of a data directory over all of its daemon's lives.
pub struct Check {
    api: Api,
    history: History,
    judge: Judge,
}

impl Check {
    pub fn new(api: &Api) -> Check {
        Check { api: api.clone(), history: History::new(), judge: Judge::default() }
    }

    /// Where the load writes its calls.
    pub fn history(&self) -> &History {
        &self.history
    }

    /// Answered pushes.
    pub fn stored(&self) -> usize {
        self.judge.told().count()
    }

    /// Retries without end: what becomes of an exhausted message is tested elsewhere.
    pub async fn prepare(&self) {
        self.api.configure(QUEUE, json!({"retryLimit": 1_000_000})).await;
    }

    /// After a restart: whether all is well, as far as it can be told without waiting for leases to end.
    pub async fn check(&mut self, chance: &mut Chance) {
        all_is_well(&self.look(chance).await);
    }

    /// The same, for whoever expects faults.
    pub async fn look(&mut self, chance: &mut Chance) -> Vec<Fault> {
        let mut faults = self.decide();
        self.push_again(chance).await;
        self.drain(QUEUE, &PARTITIONS, "judge").await;
        self.drain(SINK, &[SINK_PARTITION], "judge").await;
        for group in GROUPS {
            self.list_letters(group).await;
        }
        self.count().await;
        faults.extend(self.decide());
        faults
    }

    /// At the end: a group that never read sees the same, and the load's groups get exactly what is left to them.
    pub async fn check_everything_again(&mut self) {
        self.drain(QUEUE, &PARTITIONS, "afterwards").await;
        // Every lease of the load is over by then.
        tokio::time::sleep(Duration::from_millis(1500)).await;
        self.count().await;
        for group in GROUPS {
            self.drain(QUEUE, &PARTITIONS, group).await;
        }
        all_is_well(&self.decide());
    }

    fn decide(&mut self) -> Vec<Fault> {
        self.judge.hear(&self.history.take())
    }

    /// Some of what was answered is pushed again, and half of what was not, as a client would.
    async fn push_again(&self, chance: &mut Chance) {
        let own = |(id, partition): (&str, &str)| (id.to_owned(), partition.to_owned());
        let told = self.judge.told().map(|(id, partition, ..)| own((id, partition)));
        let step = 1 + self.stored() / 40;
        let mut again: Vec<_> = told.skip(chance.index(step)).step_by(step).collect();
        again.extend(self.judge.untold().map(own).filter(|_| chance.one_in(2)));
        for (id, partition) in again {
            let ids = vec![id];
            let asked_us = self.history.now_us();
            let answer = self.api.post("/api/v1/push", &push_body(&partition, &ids)).await;
            assert_eq!(answer.status, 201, "{answer:?}");
            note_push(&self.history, asked_us, &partition, ids, Some(answer));
        }
    }

    /// Pops and acknowledges everything of a queue for this group.
    async fn drain(&self, queue: &str, partitions: &[&str], group: &str) {
        let query = [
            ("consumerGroup", group),
            ("subscriptionMode", "all"),
            ("batch", "2000"),
            ("partitions", "8"),
            ("leaseSeconds", &LOOK_SECONDS.to_string()),
        ];
        loop {
            let asked_us = self.history.now_us();
            let popped = self.api.pop(&format!("/queue/{queue}"), &query).await;
            if popped.messages.is_empty() {
                let partitions = partitions.iter().map(|&name| name.to_owned()).collect();
                self.history.answered(asked_us, What::Drained { group: group.to_owned(), partitions });
                return;
            }
            note_pop(&self.history, asked_us, group, LOOK_SECONDS, &popped);
            for span in popped.messages.chunk_by(|a, b| a.partition == b.partition) {
                let items: Vec<Value> = span.iter().map(|m| item(m, "completed")).collect();
                let body = json!({"consumerGroup": group, "acknowledgments": items});
                let asked_us = self.history.now_us();
                let verdicts = self.api.ack("/api/v1/ack/batch", &body).await;
                assert!(verdicts.iter().all(|v| v.success && !v.noop), "{group}: {verdicts:?}");
                let ack = ack_of(group, span, span[span.len() - 1].offset + 1);
                assert_eq!(outcome(&verdicts), Outcome::Released);
                self.history.answered(asked_us, What::Ack(Ack { outcome: Outcome::Released, ..ack }));
            }
        }
    }

    async fn list_letters(&self, group: &str) {
        let asked_us = self.history.now_us();
        let mut ids: Vec<String> = Vec::new();
        loop {
            let path =
                format!("/api/v1/dlq?queue={QUEUE}&consumerGroup={group}&limit=100&offset={}", ids.len());
            let page = self.get(&path).await.json();
            let rows = page["messages"].as_array().unwrap();
            if rows.is_empty() {
                break;
            }
            for row in rows {
                let id = row["transactionId"].as_str().unwrap();
                assert_eq!(row["data"], payload(id), "the dead letter of {id} was changed");
                ids.push(id.to_owned());
            }
        }
        self.history.answered(asked_us, What::Letters { group: group.to_owned(), ids });
    }

    /// Writes down how many messages the daemon says that there are, and how many are open to each group.
    async fn count(&self) {
        let note = |group: Option<&str>, row: &Value, messages: &Value| {
            let partition = row["partition"].as_str().or(row["name"].as_str()).unwrap().to_owned();
            let messages = messages.as_u64().unwrap_or_else(|| panic!("{row}"));
            let what = What::Count { group: group.map(str::to_owned), partition, messages };
            self.history.answered(self.history.now_us(), what);
        };
        let queue = self.get(&format!("/api/v1/resources/queues/{QUEUE}")).await.json();
        for row in queue["partitions"].as_array().unwrap() {
            note(None, row, &row["stats"]["total"]);
        }
        for group in GROUPS {
            let cursors = self.get(&format!("/api/v1/consumer-groups/{group}")).await.json();
            for row in cursors[QUEUE]["partitions"].as_array().into_iter().flatten() {
                note(Some(group), row, &row["offsetLag"]);
            }
        }
    }

    async fn get(&self, path: &str) -> Answer {
        let answer = self.api.get(path).await;
        assert_eq!(answer.status, 200, "{answer:?}");
        answer
    }
}
