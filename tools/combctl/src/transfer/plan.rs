//! Decides what a copy carries into one queue, and rejects it if work would repeat or vanish. It changes nothing.
//!
//! A copy of a whole queue under its own name is a *move*, unless the target queue is the source itself or was restored
//! from it. Only a move must leave nothing behind. Any other copy is meant to deliver its messages again.

use std::collections::{BTreeMap, BTreeSet};

use clap::ValueEnum as _;
use comb_storage::format::timer::split_delayed_key;
use comb_storage::shards::routing_key;
use comb_storage::types::WallTime;
use serde_json::Value;

use super::destination::{Destination, ShardState};
use super::progress::{CopyProgress, Extent, identity};
use super::setup::lacking_options;
use super::{Part, Target, Visit};
use crate::export::{Description, now, parse_time};
use crate::failure::{Failure, bail, failure};
use crate::live::print::count;
use crate::live::{Client, IMPLICIT_LEASE_SECONDS, contracts, count_schedules};

/// An id that leaves the deduplication window sooner than this may do so during the copy.
const MARGIN_SECONDS: u64 = 120;

/// What the input has for one target queue.
#[derive(Default)]
pub(super) struct Summary {
    /// The identity of the input, and a text that changes with its lines.
    pub(super) id: String,
    pub(super) version: String,
    pub(super) extent: Extent,
    pub(super) typed_since: Option<String>,
    pub(super) description: Option<Description>,
    pub(super) newest: WallTime,
    /// The sum of `Line::open_work`.
    pub(super) open_work: u64,
    /// The groups that may have finished a line.
    pub(super) finishers: BTreeSet<String>,
    pub(super) has_timers: bool,
    pub(super) is_encrypted: bool,
    /// Another daemon may have delivered its lines.
    pub(super) is_exported: bool,
    pub(super) keeps_name: bool,
}

#[expect(clippy::struct_excessive_bools, reason = "the decisions are independent")]
pub(super) struct Plan {
    pub(super) id: String,
    pub(super) summary: Summary,
    /// By shard: the text of the stored progress, and the progress from which this run continues.
    pub(super) shards: BTreeMap<u8, (Option<String>, CopyProgress)>,
    pub(super) is_move: bool,
    /// The target queue has received nothing but copies of this source.
    pub(super) is_fresh: bool,
    pub(super) is_empty: bool,
    /// An earlier run has stored lines of this source.
    pub(super) is_continued: bool,
    /// An earlier run has reached its end.
    pub(super) was_finished: bool,
    /// The groups whose cursors pass the lines that they have finished.
    pub(super) finishers: BTreeSet<String>,
    pub(super) encrypts: bool,
    /// The lines get the header with which a restored daemon holds them under a contract.
    pub(super) holds_work: bool,
    /// The target has no ledger that links the id of a replayed dead letter to its operation.
    pub(super) restores_ids: bool,
    pub(super) is_restored: bool,
    pub(super) lost_since: Option<WallTime>,
}

/// The id under which a target stores the progress of an input. What a shard has received depends on the other shards.
fn copy_id(input: &str, target: &Target, shards: &BTreeMap<u8, ShardState>) -> String {
    identity(format!("{input} {:?} {}", Vec::from_iter(shards.keys()), target.wants(Part::Timers)))
}

/// The time that this text of `--since` meant in an interrupted run, because an age such as `1h` must keep its meaning.
pub(super) fn unfinished_since(
    destination: &Destination,
    target: &Target,
    queue: &str,
    input: &str,
    typed: Option<&str>,
) -> Result<Option<WallTime>, Failure> {
    let Some(typed) = typed.filter(|_| !target.again) else { return Ok(None) };
    let shards = destination.read(queue)?;
    let id = copy_id(input, target, &shards);
    let own =
        shards.values().flat_map(ShardState::copies).filter(|(other, it)| *other == id && !it.is_finished);
    Ok(own.filter_map(|(_, it)| it.since).find(|(text, _)| text == typed).map(|(_, time)| WallTime(time)))
}

/// `read` visits the lines for this queue. Only timers for a spread queue, and a move whose source has changed, need it.
pub(super) fn check(
    destination: &Destination,
    target: &Target,
    queue: &str,
    summary: Summary,
    read: &mut dyn FnMut(Visit<'_>) -> Result<(), Failure>,
) -> Result<Plan, Failure> {
    let (shards, source) = (destination.read(queue)?, summary.description.as_ref());
    let id = copy_id(&summary.id, target, &shards);
    let any = |test: &dyn Fn(&ShardState) -> bool| shards.values().any(test);
    // A line has whole milliseconds.
    let millis = |time: &str| parse_time(time).map(|time| time.0 / 1000);
    let created = source.and_then(|source| millis(&source.created_at)).filter(|_| summary.keeps_name);
    let is_own = created.is_some() && any(&|it| it.created_at.as_deref().and_then(millis) == created);
    let origin = source.map(|source| identity(format!("{} {:?}", source.created_at, source.shard)));
    let all: Vec<_> = shards.values().flat_map(ShardState::copies).collect();
    let earlier: Vec<_> =
        all.iter().filter(|(other, it)| *other == id || (origin.is_some() && it.origin == origin)).collect();
    let is_empty = !any(&|it| it.has_partitions);
    // Each shard of a spread queue is copied in turn, and the rest of an export has no description.
    let joins_others = source.is_none_or(|it| it.shard.is_some()) && all.iter().any(|(_, it)| it.is_fresh);
    let is_fresh = !is_own && (is_empty || joins_others || earlier.iter().any(|(_, it)| it.is_fresh));
    let is_whole = source.is_some_and(|source| source.whole.is_some());
    let is_move = is_whole && summary.keeps_name && !is_own;
    let (is_restored, has_contract) = (any(&|it| it.restored), any(&|it| it.has_contract));
    let has_source_contract = summary.keeps_name && source.is_some_and(Description::has_contract);

    let mut check = Check { destination, target, queue, obstacles: Vec::new() };
    let passes = summary.keeps_name && !is_own && target.wants(Part::Groups);
    let finishers =
        if passes { check.without_contract(&summary.finishers, has_contract)? } else { BTreeSet::new() };
    if let Some(group) = finishers.first().filter(|_| !is_fresh) {
        check.add(
            Part::Groups,
            format!(
                "it has other messages, so groups such as {group:?} cannot pass those that they have finished"
            ),
        );
    }
    let is_unknown = |group: &&String| source.is_none() && is_empty && !destination.has_group(queue, group);
    if let Some(group) = finishers.iter().find(is_unknown) {
        let text = format!(
            "the input lacks the export's first line, whose `source` names the groups, so the others would miss what {group:?} \
             has finished unless you keep that line or first start every group there"
        );
        check.add(Part::Groups, text);
    }
    if !is_restored && !is_own && (has_source_contract || (has_contract && summary.is_exported)) {
        let text = "it lacks the evidence of the contract, so its workers would repeat effects unless you first run \
                    `combctl contracts declare-restore` there";
        check.add(Part::Evidence, text.to_owned());
    }
    if let Some(source) = source {
        if is_move {
            check.left_behind(source)?;
            if !is_fresh && earlier.is_empty() {
                check.options(source)?;
            }
        }
        if is_restored && summary.keeps_name {
            check.provider_keys(source)?;
        }
    }
    if summary.has_timers {
        check.timer_keys(read)?;
    }
    let encrypts = summary.is_encrypted && check.needs_encryption(is_empty)?;
    let has_open_work = is_move
        && [Part::Groups, Part::Timers].into_iter().all(|part| target.wants(part))
        && (summary.has_timers || source.is_some_and(|source| source.tracked().next().is_some()));
    check.finish()?;
    if !target.again {
        let others = earlier.iter().filter(|(other, it)| *other != id && it.is_whole && is_whole);
        let is_new = earlier.iter().all(|(other, _)| *other != id);
        if let Some(began) = others.map(|(_, it)| it.began).min().filter(|_| is_new) {
            check_removals(destination, queue, began)?;
        }
        let latest = earlier.iter().filter_map(|(_, it)| Some((it.open_work?, &it.version))).max();
        let is_compared = is_move && target.wants(Part::Groups) && target.wants(Part::Timers);
        if let Some((work, _)) = latest.filter(|(_, version)| is_compared && **version != summary.version) {
            check_source(work, source, read)?;
        }
    }

    let next = CopyProgress {
        origin: origin.clone(),
        version: summary.version.clone(),
        began: earlier.iter().map(|(_, it)| it.began).min().unwrap_or(now().0),
        is_fresh,
        is_whole,
        since: summary.typed_since.clone().map(|text| (text, summary.extent.since)),
        open_work: has_open_work.then_some((summary.newest.0, summary.open_work)),
        ..CopyProgress::default()
    };
    let continued = |state: &ShardState| {
        let stored = state.copies().find(|(other, _)| *other == id && !target.again).unwrap_or_default().1;
        (
            state.text_of(&id),
            CopyProgress { copied: stored.copied, conflicts: stored.conflicts, ..next.clone() },
        )
    };
    Ok(Plan {
        shards: shards.iter().map(|(shard, state)| (*shard, continued(state))).collect(),
        was_finished: earlier.iter().any(|(_, it)| it.is_finished),
        is_continued: !earlier.is_empty() && !target.again,
        holds_work: is_restored && (has_contract || source.is_none_or(Description::has_contract)),
        restores_ids: (has_contract || has_source_contract) && (is_restored || !is_own),
        lost_since: shards.values().find_map(|it| parse_time(it.lost_since.as_deref()?)),
        id,
        summary,
        is_move,
        is_fresh,
        is_empty,
        finishers,
        encrypts,
        is_restored,
    })
}

/// Fails if the target may have forgotten what a copy of the same queue from another input has stored since `began`.
fn check_removals(destination: &Destination, queue: &str, began: u64) -> Result<(), Failure> {
    let options = match destination.options(queue) {
        Err(Failure::Denied(_)) => return Ok(()),
        options => options?.options,
    };
    let number = |name: &str| options.get(name).and_then(Value::as_u64).unwrap_or(0);
    let removes = options.get("retentionEnabled").is_some_and(|it| it == true)
        || number("maxWaitTimeSeconds") + number("completedRetentionBytes") > 0;
    if removes && began + number("dedupWindowSeconds") * 1_000_000 < now().0 + MARGIN_SECONDS * 1_000_000 {
        bail!(
            "queue {queue:?} has received this queue from another input, and may have finished and removed those messages, so \
             nothing was stored; repeat the earlier command with the same input, select only the rest with --since, or \
             add --again to accept repeats"
        );
    }
    Ok(())
}

/// Fails if the source has finished or cancelled work that an earlier run has seen open, because its copy would stay open.
fn check_source(
    (newest, recorded): (u64, u64),
    source: Option<&Description>,
    read: &mut dyn FnMut(Visit<'_>) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let mut open = 0;
    read(&mut |line| {
        open += if line.first_seen().0 <= newest { line.open_work(source) } else { 0 };
        Ok(())
    })?;
    if open < recorded {
        bail!(
            "the source has finished, cancelled or removed work since the earlier run, and the target would repeat it, so nothing \
             was stored; stop the source's clients and add --without groups, which copies only the remaining messages and timers \
             and leaves that work open in the target"
        );
    }
    Ok(())
}

/// Collects the reasons against a copy, so that one error names all of them.
struct Check<'a> {
    destination: &'a Destination,
    target: &'a Target,
    queue: &'a str,
    obstacles: Vec<(Part, String)>,
}

impl Check<'_> {
    fn add(&mut self, part: Part, text: String) {
        if self.target.wants(part) {
            self.obstacles.push((part, text));
        }
    }

    fn contracts(&self, client: Option<&Client>) -> Result<Vec<Value>, Failure> {
        client.map_or(Ok(Vec::new()), |client| contracts::matching(client, Some(self.queue), None))
    }

    /// A group with a contract passes no message without evidence.
    fn without_contract(
        &self,
        groups: &BTreeSet<String>,
        has_contract: bool,
    ) -> Result<BTreeSet<String>, Failure> {
        let contracts =
            self.contracts(self.destination.client().filter(|_| has_contract && !groups.is_empty()))?;
        Ok(groups.iter().filter(|name| !contracts.iter().any(|it| it["group"] == **name)).cloned().collect())
    }

    fn left_behind(&mut self, source: &Description) -> Result<(), Failure> {
        let Some(whole) = &source.whole else { return Ok(()) };
        let client = self.destination.client();
        let declared = client.filter(|_| whole.schedules > 0 && self.target.wants(Part::Schedules));
        let declared =
            declared.map_or(Ok(0), |client| count_schedules(client, Some(self.queue), |_| true))?;
        for (part, number, noun, remedy) in [
            (
                Part::DeadLetters,
                whole.dead_letters,
                "dead letter",
                "would stay behind unless you replay them first",
            ),
            (
                Part::DeadLetters,
                whole.lost,
                "lost message",
                "would leave no record for the groups that have yet to pass there",
            ),
            (
                Part::Schedules,
                whole.schedules.saturating_sub(declared as u64),
                "schedule",
                "would stay behind until you declare them there",
            ),
            (Part::Streams, whole.streams, "stream", "and their state would stay behind"),
            (
                Part::Expiry,
                whole.expired,
                "expired message",
                "would be delivered, because a copy gets a new time",
            ),
        ] {
            if number > 0 {
                self.add(part, format!("{} {remedy}", count(number, noun)));
            }
        }
        for name in whole.advanced_contracts.iter().filter(|_| self.target.wants(Part::Evidence)) {
            let text = format!(
                "the group {name:?} has a contract, so it would get its finished messages again, as held work"
            );
            self.add(Part::ContractProgress, text);
        }
        for group in source.groups.iter().filter(|group| group.conflating) {
            if self.target.wants(Part::Groups) && !self.destination.has_group(self.queue, &group.name) {
                let name = &group.name;
                self.add(
                    Part::Groups,
                    format!("the group {name:?} needs a first pop there with conflation=true"),
                );
            }
        }
        Ok(())
    }

    /// A queue with other messages keeps its own options.
    fn options(&mut self, source: &Description) -> Result<(), Failure> {
        let Some(whole) = source.whole.as_ref().filter(|_| self.target.wants(Part::Options)) else {
            return Ok(());
        };
        let own = self.destination.options(self.queue)?.options;
        let lacking = lacking_options(self.destination, self.queue, whole, true)?;
        // A queue that a push has created gets these without anyone choosing them.
        let is_implicit = |name: &str, value: &Value| match name {
            "leaseTime" => *value == IMPLICIT_LEASE_SECONDS,
            "namespace" | "task" => self.queue.split('.').any(|part| value == part),
            _ => false,
        };
        let differing = lacking.iter().filter(|(name, value)| {
            own.get(*name) != Some(value) && whole.options.contains_key(*name) && !is_implicit(name, value)
        });
        let list: Vec<_> = differing.map(|(name, value)| format!("{name}={value}")).collect();
        if !list.is_empty() {
            self.add(
                Part::Options,
                format!(
                    "it is in use, so it keeps its options unless you first set {} there",
                    list.join(" ")
                ),
            );
        }
        Ok(())
    }

    /// The lookups of a restored daemon find an effect only under the provider key with which the source has caused it.
    fn provider_keys(&mut self, source: &Description) -> Result<(), Failure> {
        let Some(client) = self.destination.client().filter(|_| source.has_contract()) else { return Ok(()) };
        let stored = self.contracts(Some(client))?;
        for (name, own) in source.groups.iter().filter_map(|it| Some((&it.name, it.contract.as_ref()?))) {
            let (key, scope) = (&own.operation_key, &own.operation_scope);
            let differs = |target: &Value, field: &str, own: &str| {
                target["contract"].get(field).is_some_and(|it| it != own)
            };
            let text = match (stored.iter().find(|it| it["group"] == *name), &own.former_group) {
                (Some(it), _)
                    if it["version"].as_u64() <= Some(own.version)
                        && (differs(it, "operationKey", key) || differs(it, "operationScope", scope)) =>
                {
                    format!(
                        "set the operationKey {key:?} and the operationScope {scope:?} with `combctl contracts set`"
                    )
                }
                (None, Some(first)) => {
                    format!("create its contract there under its former name {first:?} and rename it")
                }
                _ => continue,
            };
            self.add(
                Part::Evidence,
                format!("lookups would miss the effects of group {name:?} unless you first {text}"),
            );
        }
        Ok(())
    }

    /// In a spread queue, the key of a timer must select the shard of its message.
    fn timer_keys(&mut self, read: &mut dyn FnMut(Visit<'_>) -> Result<(), Failure>) -> Result<(), Failure> {
        let map = self.destination.client().and_then(Client::map).filter(|_| self.target.wants(Part::Timers));
        let Some(rule) = map.as_ref().and_then(|map| map.rule(self.queue)).filter(|rule| rule.is_spread())
        else {
            return Ok(());
        };
        let mut misplaced = None;
        read(&mut |line| {
            let is_misplaced = |key: &&String| {
                split_delayed_key(key).is_none()
                    && routing_key(key) != rule.message_key(line.partition(), &line.transaction_id)
            };
            misplaced = misplaced.take().or_else(|| line.timer_key.as_ref().filter(is_misplaced).cloned());
            Ok(())
        })?;
        if let Some(key) = misplaced {
            self.add(
                Part::Timers,
                format!(
                    "it is spread, and timer keys such as {key:?} lack the routing key of their partition"
                ),
            );
        }
        Ok(())
    }

    /// Whether the copy has to turn encryption on. It leaves a daemon's queue alone if that has other messages.
    fn needs_encryption(&mut self, is_empty: bool) -> Result<bool, Failure> {
        if !self.target.wants(Part::Encryption) {
            return Ok(false);
        }
        let is_on = self
            .destination
            .options(self.queue)?
            .options
            .get("encryptionEnabled")
            .is_some_and(|it| it == true);
        if !is_on && !is_empty && self.destination.client().is_some() {
            let text =
                "it would store encrypted messages in plaintext unless you set encryptionEnabled=true on it";
            self.add(Part::Encryption, text.to_owned());
        }
        Ok(!is_on)
    }

    fn finish(self) -> Result<(), Failure> {
        if self.obstacles.is_empty() {
            return Ok(());
        }
        let name = |part: &Part| Some(part.to_possible_value()?.get_name().to_owned());
        let parts = self.target.without.iter().chain(self.obstacles.iter().map(|(part, _)| part));
        let parts = Vec::from_iter(parts.filter_map(name).collect::<BTreeSet<_>>()).join(",");
        let texts: Vec<_> = self.obstacles.iter().map(|(_, text)| text.as_str()).collect();
        Err(failure!(
            "nothing was copied into queue {:?}: {}. To copy it anyway, use --without {parts}",
            self.queue,
            texts.join("; ")
        ))
    }
}
