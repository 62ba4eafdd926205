//! `combctl compact`

use std::time::{Duration, Instant};

use clap::Args;
use serde_json::{Value, json};

use super::confirm::{Confirm, Plan};
use super::print::{self, Column, count, number, plain, rows, size};
use super::{Client, Route, Session, input};
use crate::failure::Failure;
use crate::output::progress::Progress;
use crate::output::warn;

/// How long the command waits for a daemon, a member or an archive that does not respond.
const OUTAGE: Duration = Duration::from_secs(30);

/// How long the daemon may take to find the corrupt segments, which it does before it responds.
const SEARCH: Duration = Duration::from_secs(24 * 3600);

/// A wait of this length is explained on standard error.
const NOTICE: Duration = Duration::from_secs(10);

const LOST_TABLE: &str = "the erasure cannot finish, because both copies of a partition table are corrupt; run \
    `combctl verify`, which names the remedy";

const MEMBERS: &[Column] = &[
    ("MEMBER", "/address", plain),
    ("ERASED IF DELETED BEFORE", "/erasedBefore", plain),
    ("RECOVERY WINDOW KEEPS IT UNTIL", "/recoveryWindowUntil", plain),
];

#[derive(Debug, Args)]
pub(crate) struct Compact {
    /// Remove every deleted payload from the files of all members. This also empties quarantine/.
    #[arg(long)]
    erase: bool,
    /// On a single node, read every local segment and give up the corrupt messages. Each group that has not finished one
    /// gets a dead letter for it.
    #[arg(long, conflicts_with = "erase")]
    accept_loss: bool,
    /// Stop waiting after this time. The daemon continues.
    #[arg(long, value_name = "DURATION", value_parser = input::duration)]
    wait: Option<Duration>,
    #[command(flatten)]
    confirm: Confirm,
}

pub(super) fn status(client: &Client) -> Result<Value, Failure> {
    client.get(&Route::api(&["compaction"]))
}

fn has_lost_table(client: &Client) -> bool {
    let listed = client.get::<Value>(&Route::api(&["status", "problems"]));
    listed
        .is_ok_and(|it| rows(&it["problems"]).iter().any(|problem| problem["code"] == "partition_table_lost"))
}

impl Compact {
    pub(super) fn run(&self, session: &Session) -> Result<bool, Failure> {
        let shards = session.client.shards(None, None)?;
        let mut all = shards.iter().map(status).collect::<Result<Vec<_>, _>>()?;
        let is_sharded = session.client.map().is_some();
        let before = match is_sharded {
            false => all.pop().unwrap_or_default(),
            true => json!({
                "reclaimableBytes": all.iter().map(|it| number(&it["reclaimableBytes"])).sum::<u64>(),
                "recoveryWindowSeconds": all.iter().map(|it| number(&it["recoveryWindowSeconds"])).max(),
                "shards": all,
            }),
        };
        if number(&before["recoveryWindowSeconds"]) > 0 {
            warn(&format!(
                "the directory will grow at first: the recovery window keeps the old files for {}, or until the disk needs the space",
                print::seconds(&before["recoveryWindowSeconds"])
            ));
        }
        let verb = if self.erase { "erase deleted data" } else { "compact the log" };
        let action = match self.accept_loss {
            true => "give up the corrupt messages of local segments, which `combctl verify` lists".to_owned(),
            false => format!("{verb}, and free about {}", size(&before["reclaimableBytes"])),
        };
        let plan = Plan { action, details: String::new(), affected: before };
        self.confirm.only_if(self.accept_loss).run(session, plan, || {
            let (begun, mut reports, mut parts) = (Instant::now(), Vec::new(), Vec::new());
            for client in &shards {
                let (mut last, missing) = self.follow(client, begun)?;
                missing.iter().for_each(|text| warn(&client.label(text)));
                last["complete"] = missing.is_empty().into();
                parts.push(client.label(&match (missing.is_empty(), self.erase) {
                    (false, _) => "Not complete.".to_owned(),
                    _ if self.accept_loss => {
                        "Replaced the corrupt local segments; `combctl dlq list` shows the losses as groups reach them.".to_owned()
                    }
                    (true, true) => "Erased the deleted data.".to_owned(),
                    (true, false) => {
                        format!(
                            "Compacted the log; {} is still reclaimable.",
                            size(&last["reclaimableBytes"])
                        )
                    }
                }));
                parts.extend(self.erase.then(|| remaining_copies(&last["erasure"])));
                reports.push(last);
            }
            let is_complete = reports.iter().all(|report| report["complete"] == true);
            let report = if is_sharded {
                json!({"complete": is_complete, "shards": reports})
            } else {
                reports.remove(0)
            };
            print::result(session.output, &report, &parts).map(|_| is_complete)
        })
    }

    /// Starts the work and waits for it. Returns the last status, and what is incomplete.
    fn follow(&self, client: &Client, begun: Instant) -> Result<(Value, Vec<String>), Failure> {
        let route =
            Route::api(&["compaction"]).with("erase", self.erase).with("acceptLoss", self.accept_loss);
        let mut starter = client.clone();
        if self.accept_loss {
            starter.timeout = starter.timeout.max(self.wait.unwrap_or(SEARCH));
        }
        let start = || starter.post(&route, "").map(|started| number(&started["id"]));
        let (mut id, progress) = (start()?, Progress::new("compacting"));
        let (mut active, mut noticed) = (Some(Instant::now()), Instant::now());
        loop {
            std::thread::sleep(Duration::from_millis(200));
            let now = match status(client) {
                Err(_) if active.is_some_and(|it| it.elapsed() < OUTAGE) => continue,
                now => now?,
            };
            // A restart forgets a compaction, but not an erasure.
            if !self.erase && number(&now["requested"]) < id {
                id = start()?;
                continue;
            }
            let (erasure, all, left) =
                (&now["erasure"], number(&now["segments"]), number(&now["remainingSegments"]));
            progress.set(all.saturating_sub(left), all);
            let mut is_running = !self.erase && number(&now["finished"]) < id;
            let mut missing = Vec::from_iter(is_running.then(|| format!("{left} of {all} segments remain")));
            for member in
                rows(&erasure["members"]).iter().filter(|it| self.erase && number(&it["round"]) < id)
            {
                let name = member["address"].as_str().unwrap_or("the daemon");
                is_running |= member["reachable"] == true;
                missing.push(match erasure["waitsFor"].as_str() {
                    _ if member["reachable"] == false => {
                        format!("{name} does not respond; it erases when it returns")
                    }
                    _ if left > 0 => format!("{left} of {all} segments remain"),
                    Some(cause) => format!("the erasure has not finished: {cause}"),
                    None => {
                        format!("{name} has not finished; `combctl status` and its log may have the cause")
                    }
                });
            }
            if self.erase && erasure["holds"].is_null() {
                missing.push("the archive has not listed its holds; see `combctl status`".to_owned());
            }
            missing.dedup();
            // Only a cluster repairs such a table by itself.
            let is_single = erasure["members"][0]["address"].is_null();
            if self.erase
                && is_running
                && is_single
                && left == 0
                && noticed.elapsed() >= NOTICE
                && has_lost_table(client)
            {
                (missing, active) = (vec![LOST_TABLE.to_owned()], None);
            } else if is_running {
                active = Some(Instant::now());
            }
            if missing.is_empty()
                || active.is_none_or(|it| it.elapsed() >= OUTAGE)
                || self.wait.is_some_and(|it| begun.elapsed() >= it)
            {
                if let skipped @ 1.. = number(&if self.erase { erasure } else { &now }["skippedSegments"]) {
                    missing.push(format!(
                        "{} could not be compacted; the daemon's log has the cause, such as a full disk, an unreachable archive or a corrupt message",
                        count(skipped, "segment")
                    ));
                }
                return Ok((now, missing));
            }
            if noticed.elapsed() >= NOTICE {
                noticed = Instant::now();
                warn(&format!("waiting: {}", missing.join("; ")));
            }
        }
    }
}

fn remaining_copies(erasure: &Value) -> String {
    let mut lines = Vec::new();
    // Not every store says that versioning was suspended.
    let until =
        |time| format!("The archive keeps it until {time}, or longer if its storage has ever kept versions.");
    lines.extend(erasure["archiveUntil"].as_str().map(until));
    let held = |hold| format!("The hold {} keeps offloaded segments until it is released.", plain(hold));
    lines.extend(rows(&erasure["holds"]).iter().map(held));
    if erasure["archiveKeepsVersions"] == true {
        lines.push(
            "The archive's bucket keeps versions, so it has the data until a lifecycle rule removes them."
                .to_owned(),
        );
    }
    lines.push("The timers of a deleted queue stay until they fire or are cancelled.".to_owned());
    lines.push("Earlier backups and exports still have it, as does any archive that this log was restored or moved from.".to_owned());
    print::sections(&[print::sparse_table(MEMBERS, rows(&erasure["members"])), lines.join("\n")])
}
