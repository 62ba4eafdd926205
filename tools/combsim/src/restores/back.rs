//! Backups, and the ways of going back to one.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::image::{Image, Source};
use super::shop::{Effect, Order, Status};
use super::{History, SECOND_US, SENDS_MAX, Step};
use crate::effects::workers::{is_indeterminate, may_be_running};
use crate::failure::{Failure, Invariant};
use crate::oracle::state::at;
use crate::state::rows;

/// The images of all disks at one instant.
#[derive(Clone)]
pub(super) struct Backup {
    images: Vec<Image>,
    /// The orders that had been pushed.
    pushed: BTreeSet<usize>,
    /// The records of the charges.
    charges: Value,
    /// The orders that had been charged or cancelled.
    decided: Vec<usize>,
    /// The running daemons have continued from it.
    is_ancestor: bool,
    /// `combctl restore` has not created a new log since.
    is_same_log: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Way {
    /// `combctl restore` of a backup or the archive, which have no later commits.
    Backup,
    Window,
    /// Only some of the later commits are readable.
    Salvage,
    /// A start on a copy, which the daemon notices. If the copy may be a mere move, only the charges are held.
    Copy {
        is_certain: bool,
    },
    /// A rollback that the operator declares.
    Declared,
    /// A rollback that only the position of a running worker reveals.
    Position,
}

#[track_caller]
fn failed(error: impl ToString) -> Failure {
    Failure::new(Invariant::Recovery, error.to_string())
}

impl History {
    pub(super) fn back_up(&mut self) -> Result<(), Failure> {
        let charges = self.call("GET /api/v1/operations?queue=orders&group=billing", &Value::Null)?;
        self.count(if self.site.is_cluster() { "backups of a cluster" } else { "backups of a single node" });
        let mut decided = self.orders_with(Status::Cancelled);
        decided.extend(
            self.orders.iter().enumerate().filter(|(_, it)| it.has(Effect::Charge)).map(|(number, _)| number),
        );
        self.backups.push(Backup {
            images: self.site.disks().iter().map(Image::of).collect(),
            pushed: self.pushed.clone(),
            charges,
            decided,
            is_ancestor: true,
            is_same_log: true,
        });
        Ok(())
    }

    /// Goes back to a backup, usually the newest.
    pub(super) fn go_back(&mut self) -> Result<(), Failure> {
        let index = if self.random.one_in(4) {
            self.random.index(self.backups.len())
        } else {
            self.backups.len() - 1
        };
        let Some(backup) = self.backups.get(index).cloned() else { return Ok(()) };
        let mut ways = vec![Way::Backup, Way::Declared, Way::Copy { is_certain: self.random.one_in(2) }];
        ways.extend([Way::Window, Way::Salvage].iter().filter(|_| backup.is_ancestor));
        ways.extend([Way::Position; 2].iter().filter(|_| backup.is_same_log));
        let way = self.random.pick(&ways);
        tracing::debug!("going back to backup {index}: {way:?}");
        let is_rollback = !matches!(way, Way::Backup | Way::Window | Way::Salvage);
        if is_rollback { self.roll_back(&backup, way) } else { self.restore(&backup, way) }?;
        for (number, other) in self.backups.iter_mut().enumerate() {
            other.is_ancestor &= is_rollback && backup.is_ancestor && number <= index;
            other.is_same_log &= is_rollback && backup.is_same_log;
        }
        self.active_at = self.site.now();
        let has_lost_cancelled =
            self.orders_with(Status::Cancelled).iter().any(|it| !self.pushed.contains(it));
        if self.random.one_in(if has_lost_cancelled { 2 } else { 10 }) {
            if has_lost_cancelled {
                self.count("resent pushes of cancelled orders");
            }
            self.resend_and_declare()?;
        }
        if way != Way::Position && self.random.one_in(3) && self.release()? {
            let mut waiting = backup.pushed.iter().filter(|order| !backup.decided.contains(order));
            if waiting.any(|order| self.orders.get(*order).is_some_and(|it| it.has(Effect::Charge))) {
                self.count("case 2: a charged order is released before the workers start");
            }
        }
        self.sometimes(2, &[Step::ResendAll]);
        Ok(())
    }

    /// Stops the daemons, and counts the cases that the lost interval contains.
    fn lose_interval(&mut self, backup: &Backup) -> Result<(), Failure> {
        self.site.stop();
        let downtime = self.random.pick(&[0, 0, 0, 1, 30]) * SECOND_US;
        self.site.wait(downtime)?;
        if std::mem::replace(&mut self.has_gone_back, true) {
            self.count("repeated restores");
        }
        self.pushed.clone_from(&backup.pushed);
        for record in rows(&backup.charges, "/operations") {
            let is_owner = |order: &Order| {
                order.operations.get(&Effect::Charge).is_some_and(|id| at(record, "/id") == id)
            };
            let owner =
                self.orders.iter().position(is_owner).filter(|number| !backup.decided.contains(number));
            let Some(number) = owner else { continue };
            let (order, now) = (self.order(number)?.clone(), self.site.now());
            let was_unknown = is_indeterminate(record) && at(record, "/attempt").is_object();
            if was_unknown && !may_be_running(record) && order.is_lagging(Effect::Charge, now) {
                self.count("case 3: an unknown outcome was retried, and the lookup lags");
            }
            if was_unknown && order.status == Status::Cancelled {
                self.count("case 4: an unknown outcome was retried, and the order cancelled");
            }
            if at(record, "/failureStepDue") == true && order.status == Status::Paid {
                self.count("case 5: a failure step waited, and the order was reopened and paid");
            }
        }
        Ok(())
    }

    fn restore(&mut self, backup: &Backup, way: Way) -> Result<(), Failure> {
        let (first, mut opened) = (self.random.index(backup.images.len()), None);
        // A member's data files can still be empty.
        for (member, image) in backup.images.iter().enumerate().cycle().skip(first).take(backup.images.len())
        {
            opened = Source::open(image, &self.site.settings).map_err(failed)?.map(|source| (member, source));
            if opened.is_some() {
                break;
            }
        }
        let Some((member, mut source)) = opened else { return self.roll_back(backup, Way::Declared) };
        let mut later = match self.site.disks().get(member).filter(|_| way != Way::Backup) {
            Some(disk) => source.later_commits(disk).map_err(failed)?,
            None => Vec::new(),
        };
        later.retain(|_| way == Way::Window || self.random.one_in(2));
        self.count(match way {
            Way::Window => "restores from the recovery window",
            Way::Salvage => "salvages",
            _ => "restores from a backup or the archive",
        });
        if backup.images.len() > 1 {
            self.count("restores of a member");
        }
        self.stop_workers();
        self.lose_interval(backup)?;
        // The backup of a running daemon is marked already.
        if way == Way::Backup && self.random.one_in(2) {
            source.mark([]).map_err(failed)?;
        }
        source.mark(later.into_iter().flatten()).map_err(failed)?;
        let disk = self.site.empty_disk();
        source.write(&disk).map_err(failed)?;
        if backup.images.len() > 1 && self.random.one_in(2) {
            self.count("clusters created from a restore");
            self.site.found_cluster(disk)
        } else {
            self.site.start(vec![disk])
        }
    }

    /// A commit of a client that has no effects.
    pub(super) fn unrelated_push(&mut self) -> Result<(), Failure> {
        let item = json!({"queue": "other", "transactionId": self.random.bits().to_string(), "payload": 0});
        self.call("POST /api/v1/push", &json!({"items": [item]})).map(drop)
    }

    fn roll_back(&mut self, backup: &Backup, way: Way) -> Result<(), Failure> {
        let witness = self.random.index(self.workers.len());
        if way == Way::Position {
            // An idle worker polls all the time, so it has seen the latest commit.
            self.unrelated_push()?;
            self.pop(witness, Effect::Charge)?;
        } else if self.random.one_in(2) {
            self.stop_workers();
        }
        self.lose_interval(backup)?;
        let mut disks = Vec::new();
        for image in &backup.images {
            let disk = self.site.empty_disk();
            image.write(&disk, |_| true).map_err(failed)?;
            disks.push(disk);
        }
        self.site.start(disks)?;
        // The log can pass the lost position before anything reveals the rollback.
        let is_hidden = !matches!(way, Way::Copy { .. });
        for _ in 0..if is_hidden { self.random.pick(&[0, 0, 1, 8]) } else { 0 } {
            self.unrelated_push()?;
        }
        self.is_crash_due = self.random.one_in(3);
        if self.is_crash_due {
            self.count("crashes while a rollback is marked");
        }
        if self.site.is_cluster() {
            self.count("rollbacks of a cluster");
        }
        match way {
            Way::Position => {
                self.count("rollbacks that a position reveals");
                self.pop(witness, Effect::Charge)
            }
            Way::Copy { is_certain } => {
                self.count(if is_certain {
                    "starts on a copy"
                } else {
                    "starts on a copy that may be a move"
                });
                for _ in 0..SENDS_MAX {
                    let crash_after = self.draw_crash();
                    if self.site.report_copy(is_certain, crash_after)? {
                        return Ok(());
                    }
                }
                Err(failed("the report of a copy keeps failing"))
            }
            _ => {
                self.count("declared rollbacks");
                self.declare_restore()
            }
        }
    }
}
