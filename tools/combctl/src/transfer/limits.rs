//! Finds the lines that exceed a limit of the target, before anything is written.
//!
//! The limits depend on the target's settings, so each shard gets its largest lines in a dry run.

use std::collections::{BTreeMap, BTreeSet};

use comb_broker::encryption::Keyring;
use serde_json::json;

use super::destination::Destination;
use super::line::{Item, Line};
use super::plan::Plan;
use super::{Part, Target};
use crate::export::with_raw;
use crate::failure::{Code, Failure, bail, failure};

/// A line as an item of a request, and what the input calls it.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Probe {
    name: String,
    json: String,
}

/// A target queue, its shard, and whether the lines are timers, which have limits of their own.
type Stream = (String, u8, bool);

pub(super) struct LimitCheck<'a> {
    destination: &'a Destination,
    target: &'a Target,
    plans: &'a BTreeMap<String, Plan>,
    /// The largest item, and those with the longest transaction id, partition name and headers, each with that size.
    largest: BTreeMap<Stream, [(usize, Probe); 4]>,
}

impl<'a> LimitCheck<'a> {
    pub(super) fn new(
        destination: &'a Destination,
        target: &'a Target,
        plans: &'a BTreeMap<String, Plan>,
    ) -> Self {
        LimitCheck { destination, target, plans, largest: BTreeMap::new() }
    }

    pub(super) fn add(&mut self, line: &Line<'_>, keys: &Keyring, name: &str) -> Result<(), Failure> {
        let (queue, is_timer) = (self.target.queue_for(&line.queue), line.timer_key.is_some());
        let Some(plan) = self.plans.get(queue).filter(|_| !is_timer || self.target.wants(Part::Timers))
        else {
            return Ok(());
        };
        let mut item = Item::of(line, keys, plan)?;
        let shard = item.route(self.destination, (queue, line), name);
        let (json, headers) =
            (item.to_json(), item.headers.iter().map(|(name, it)| name.len() + it.len()).sum());
        let sizes = [json.len(), item.transaction_id.len(), line.partition().len(), headers];
        for (largest, size) in
            self.largest.entry((queue.to_owned(), shard, is_timer)).or_default().iter_mut().zip(sizes)
        {
            if size > largest.0 {
                *largest = (size, Probe { name: name.to_owned(), json: json.clone() });
            }
        }
        Ok(())
    }

    /// `unit` is what a line of the input is called.
    pub(super) fn finish(self, unit: &str) -> Result<(), Failure> {
        for ((queue, shard, _), largest) in self.largest {
            let plan = self.plans.get(&queue).and_then(|plan| Some((plan, plan.shards.get(&shard)?)));
            let (plan, (_, progress)) = plan.ok_or_else(|| failure!("the map of the shards has changed"))?;
            // Without a `copyId`, these texts only give the request its real size.
            let mut progress = progress.clone();
            progress.request.clone_from(&plan.id);
            progress.copied.add(plan.summary.extent, (u64::MAX, u64::MAX));
            let text = json!(progress).to_string();
            let head =
                json!({"queue": queue, "dryRun": true, "fresh": true, "previous": text, "progress": text});
            let probes: BTreeSet<_> =
                largest.into_iter().filter(|(size, _)| *size > 0).map(|(_, it)| it).collect();
            for Probe { name, json } in probes {
                match self.destination.send(shard, &with_raw(&head, "items", &format!("[{json}]")), 1) {
                    // The copy creates a spread queue later.
                    Err(failure) if failure.code() != Code::QueueNotConfigured => {
                        bail!("{unit} {name}: {failure}; nothing was stored");
                    }
                    _ => {}
                }
            }
        }
        Ok(())
    }
}
