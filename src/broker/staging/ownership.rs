//! Decides whether this shard may execute a request (`docs/adr/0102`).
//!
//! A feature lists the names in a request, and [`Parts`] finds the owner of each. The check runs in every step that can
//! store something, so a rule that is committed while a request waits also applies to that request. Without a map, the
//! list is never made.

use std::collections::BTreeSet;
use std::sync::Arc;

use comb_storage::format::attribute::{Owner, UnroutedIds};
use comb_storage::format::entry::{self, peek_transaction_text};
use comb_storage::format::id_hash;
use comb_storage::format::timer::split_delayed_key;
use comb_storage::shards::{Assignment, Rule, is_keyless, routing_key, shard_in_key, shard_of_id, tag};
use comb_storage::types::{DEFAULT_PARTITION, IdHash, PartitionId, QueueId};

use super::Staging;
use crate::protocol::step::Interrupt;
use crate::protocol::{AckItem, BrokerError, PushGroup, Reference, WrongShard};
use crate::state::State;
use crate::state::journal::DELTA_BYTES;

/// How an application makes its transaction ids determine the shard.
pub(super) const ID_REMEDY: &str = "use the transaction id as the partition, or put the partition in braces \
     into the id, as in \"{c9}order-1\"";

/// What places a part of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Place<K> {
    /// Its name is pinned to this shard.
    Pinned(u8),
    Key(K),
}

/// The parts of one request, and the first reason to reject it.
pub struct Parts<'a> {
    own: &'a Arc<Assignment>,
    /// `None` off the storage thread, where only the names are checked.
    state: Option<&'a State>,
    misdirected: Option<(u8, String)>,
    rejection: Option<BrokerError>,
    /// The queues without a contract that get ids which do not determine the shard.
    unrouted: Vec<QueueId>,
    transaction: Option<Together>,
}

/// The places of a transaction's parts.
#[derive(Default)]
struct Together {
    acked: BTreeSet<Place<String>>,
    /// The ids of acked messages without a partition, which are their routing keys.
    acked_ids: BTreeSet<IdHash>,
    others: Vec<Place<String>>,
}

impl<'a> Parts<'a> {
    /// Checks names that need no state.
    pub fn check(own: &'a Arc<Assignment>, list: impl FnOnce(&mut Parts<'a>)) -> Result<(), BrokerError> {
        Parts::new(own, None).finish(list).map(drop)
    }

    fn new(own: &'a Arc<Assignment>, state: Option<&'a State>) -> Parts<'a> {
        Parts { own, state, misdirected: None, rejection: None, unrouted: Vec::new(), transaction: None }
    }

    /// The rule of a name, if it has several shards.
    pub(crate) fn spread(&self, name: &str) -> Option<&'a Rule> {
        self.own.map.rule(name).filter(|rule| rule.is_spread())
    }

    fn expect(&mut self, owner: u8, subject: impl FnOnce() -> String) {
        if owner != self.own.shard && self.misdirected.is_none() {
            self.misdirected = Some((owner, subject()));
        }
    }

    /// Rejects the request because it breaks a naming rule.
    pub(crate) fn reject(&mut self, text: String) {
        self.rejection.get_or_insert(BrokerError::CrossShard(text));
    }

    /// Adds a part that the rule of `name` places by this routing key.
    fn place(&mut self, name: &str, key: Option<&str>, subject: impl FnOnce() -> String) {
        let rule = self.own.map.rule(name);
        let owner = rule.map_or(0, |rule| rule.shard(key));
        self.add(key.filter(|_| rule.is_some_and(Rule::is_spread)).map_or(Place::Pinned(owner), Place::Key));
        self.expect(owner, subject);
    }

    fn add(&mut self, place: Place<&str>) {
        if let Some(Together { others, .. }) = &mut self.transaction {
            others.push(match place {
                Place::Pinned(shard) => Place::Pinned(shard),
                Place::Key(key) => Place::Key(key.to_owned()),
            });
        }
    }

    /// A queue or a key namespace, of which this shard must hold a part.
    pub fn shared(&mut self, name: &str) {
        let shards = self.own.map.shards_of(name);
        if let Some(first) = shards.first().filter(|_| !shards.contains(&self.own.shard)) {
            self.expect(*first, || format!("{name:?}"));
        }
    }

    /// Like `shared`, for a request that would create a missing queue.
    pub(crate) fn queue(&mut self, queue: &str) {
        self.shared(queue);
        if self.spread(queue).is_some() && self.state.is_some_and(|state| state.queue_named(queue).is_none())
        {
            self.rejection.get_or_insert_with(|| BrokerError::NotConfigured(queue.to_owned()));
        }
    }

    /// A queue that gets this `autoPartitions`.
    pub(crate) fn configured(&mut self, queue: &str, auto_partitions: u32) {
        self.shared(queue);
        if let Some(rule) = self.spread(queue).filter(|rule| rule.auto_partitions != (auto_partitions > 0)) {
            let (has, value) = if rule.auto_partitions { ("has", "above 0") } else { ("has no", "0") };
            self.reject(format!(
                "the rule for {:?} {has} automatic partitions, and that decides which shard deduplicates a message; keep \
                 autoPartitions of {queue:?} {value}, or use a queue under another rule",
                rule.prefix
            ));
        }
    }

    /// A name for a feature that one shard must hold whole.
    pub fn pinned(&mut self, name: &str, feature: &str) {
        match self.spread(name) {
            Some(Rule { prefix, .. }) => self.reject(format!(
                "{feature} needs one shard, but the rule for {prefix:?} spreads {name:?}; use a name that is pinned or has no rule"
            )),
            None => self.place(name, None, || format!("{name:?}")),
        }
    }

    pub fn partition(&mut self, queue: &str, partition: &str) {
        match self.spread(queue) {
            // Every shard has automatic partitions with these names.
            Some(rule) if rule.auto_partitions && is_keyless(partition) => self.shared(queue),
            rule => {
                let key = rule.map(|rule| rule.message_key(partition, ""));
                self.place(queue, key, || format!("the partition {partition:?} of {queue:?}"));
            }
        }
    }

    /// A partition or a lease, by the shard in its id. The feature rejects an id that no shard can have issued.
    pub fn issued(&mut self, shard: u64, what: &str) {
        if shard < self.own.map.shards.len() as u64 {
            self.expect(shard as u8, || format!("this {what} id"));
        }
    }

    /// New messages. Under a contract the transaction id is the operation key, so it must determine the shard.
    pub(crate) fn messages(&mut self, batch: &PushGroup) {
        let PushGroup { queue, partition, .. } = batch;
        self.queue(queue);
        self.partition(queue, partition);
        let (Some(rule), Some(state)) = (self.spread(queue), self.state) else { return };
        let by_id = rule.auto_partitions && is_keyless(partition);
        let known = state.queue_named(queue);
        let has_contract = known.is_some_and(|queue| {
            queue.groups.values().any(|group| state.ledger().contract(*group).is_some())
        });
        let is_marked =
            known.is_none_or(|queue| state.attributes().get::<UnroutedIds>(Owner::Queue(queue.id)).is_some());
        if !by_id && !has_contract && is_marked {
            return;
        }
        let partition_key = rule.message_key(partition, "");
        for (item, entry) in batch.messages() {
            let Some(id) = peek_transaction_text(entry) else { continue };
            // An id that the daemon chose is unique, so no other shard has it.
            if item.minted && *id == *entry::TransactionId::of_uuid(item.id.0) {
                continue;
            }
            if by_id {
                self.place(queue, Some(routing_key(&id)), || {
                    format!("the transaction id {:?} in {queue:?}", &*id)
                });
            } else if routing_key(&id) == partition_key {
                continue;
            } else if has_contract {
                return self.reject(format!(
                    "the queue {queue:?} is spread and has a contract, but the transaction id {:?} does not have the routing \
                     key {partition_key:?} of its partition, so two shards could each allow its effect; nothing was \
                     stored: {ID_REMEDY}",
                    &*id
                ));
            } else {
                return self.unrouted.extend(known.map(|queue| queue.id));
            }
        }
    }

    /// A contract, with the JSON pointer to its operation key if that is not the transaction id.
    pub(super) fn contract(&mut self, queue: &str, pointer: Option<&str>) {
        if let Some(pointer) = pointer.filter(|_| self.spread(queue).is_some()) {
            self.reject(format!(
                "the queue {queue:?} is spread, and the operationKey {pointer:?} does not determine a shard, so two shards \
                 could each allow one effect; use the transaction id as the key, or a pinned queue"
            ));
        }
        self.queue(queue);
    }

    /// A dead letter that is replayed from one queue and partition to another. It keeps its operation key, so it must
    /// keep its routing key.
    pub(crate) fn moved(&mut self, from: (&str, &str), to: (&str, &str)) {
        let key = |rule: &Rule, partition| rule.message_key(partition, "").to_owned();
        match (self.spread(from.0), self.spread(to.0)) {
            (_, None) if self.own.map.shards_of(to.0) == [self.own.shard] => {}
            (Some(old), Some(new)) if old.shards == new.shards && key(old, from.1) == key(new, to.1) => self.queue(to.0),
            _ => self.reject(format!(
                "a replay cannot move a dead letter to the partition {:?} of {:?}, which has another shard or routing key; \
                 replay it to its own partition, or push it again",
                to.1, to.0
            )),
        }
    }

    /// A timer whose key the client chose.
    pub(crate) fn timer(&mut self, key: &str, message: &PushGroup) {
        let PushGroup { queue, partition, entries, .. } = message;
        let id = peek_transaction_text(entries);
        let wanted =
            self.spread(queue).map(|rule| rule.message_key(partition, id.as_deref().unwrap_or_default()));
        match wanted.filter(|wanted| *wanted != routing_key(key) || split_delayed_key(key).is_some()) {
            Some(wanted) => self.reject(format!(
                "the queue {queue:?} is spread, so a timer's key must have its message's routing key {wanted:?}, or the \
                 timer could fire on two shards; use a timerKey such as \"{{{wanted}}}reminder\""
            )),
            None => self.messages(message),
        }
    }

    /// A timer that is read or cancelled.
    pub fn timer_key(&mut self, queue: &str, key: &str) {
        let subject = || format!("the timer {key:?} of {queue:?}");
        match self.spread(queue).zip(split_delayed_key(key)) {
            None => self.place(queue, Some(routing_key(key)), subject),
            Some((rule, (id, partition))) if !partition.is_empty() => {
                self.place(queue, Some(rule.message_key(&partition, &id)), subject);
            }
            Some(_) if self.transaction.is_none() => self.shared(queue),
            Some(_) => {
                self.reject(format!("the queue {queue:?} is spread, so a withdrawal must name its partition"))
            }
        }
    }

    /// A schedule. Its name determines its shard, so that it cannot exist twice.
    pub(crate) fn schedule(&mut self, queue: &str, name: &str, partition: Option<&str>) {
        let key = tag(name).unwrap_or(DEFAULT_PARTITION);
        let wanted = partition
            .map(|partition| if is_keyless(partition) { DEFAULT_PARTITION } else { routing_key(partition) });
        match wanted.filter(|wanted| *wanted != key && self.spread(queue).is_some()) {
            Some(wanted) => self.reject(format!(
                "the queue {queue:?} is spread, so a schedule's name must carry the routing key of its partition, or it \
                 could run on two shards; use a name such as \"{{{wanted}}}nightly\""
            )),
            None => self.place(queue, Some(key), || format!("the schedule {name:?} of {queue:?}")),
        }
    }

    pub(crate) fn key(&mut self, namespace: &str, key: &str) {
        let subject = || format!("the key {key:?} in {namespace:?}");
        match shard_in_key(key).filter(|shard| usize::from(*shard) < self.own.map.shards.len()) {
            Some(shard) => {
                self.add(Place::Pinned(shard));
                self.expect(shard, subject);
            }
            None => self.place(namespace, tag(key), subject),
        }
    }

    pub(crate) fn lock(&mut self, name: &str) {
        self.place(name, tag(name), || format!("the lock {name:?}"));
    }

    /// Makes the following parts those of a transaction with these acks, whose partitions are in memory.
    pub(crate) fn transaction<'i>(&mut self, acks: impl Iterator<Item = &'i AckItem>, is_split: bool) {
        let mut together = Together::default();
        for ack in acks {
            let (Reference::Id(id), Some(state)) = (ack.partition, self.state) else { continue };
            self.partition_id(id);
            let partition = state.loaded(id);
            let Some((partition, queue)) =
                partition.and_then(|it| Some((it, state.queues().get(&it.queue)?)))
            else {
                continue;
            };
            match self.spread(&queue.name) {
                None => together.acked.extend([Place::Pinned(self.own.shard)]),
                Some(rule) if rule.auto_partitions && is_keyless(&partition.name) => {
                    together.acked_ids.extend(ack.hash)
                }
                Some(rule) => {
                    together.acked.extend([Place::Key(rule.message_key(&partition.name, "").to_owned())])
                }
            }
        }
        // The routing keys of another shard's partitions are unknown here.
        self.transaction = (!is_split && self.misdirected.is_none()).then_some(together);
    }

    pub fn partition_id(&mut self, id: PartitionId) {
        self.issued(shard_of_id(id), "partition");
    }

    /// Compares routing keys and not shards, so that a transaction does not work only while its names happen to share a shard.
    fn check_together(&self) -> Result<(), BrokerError> {
        let (Some(Together { acked, acked_ids, others }), Some(state)) = (&self.transaction, self.state)
        else {
            return Ok(());
        };
        let first = others.first().filter(|_| acked.is_empty() && acked_ids.is_empty());
        let is_acked_id = |place: &Place<String>| matches!(place, Place::Key(key) if acked_ids.contains(&id_hash(state.log(), key)));
        let Some(stray) =
            others.iter().find(|it| Some(*it) != first && !acked.contains(it) && !is_acked_id(it))
        else {
            return Ok(());
        };
        let describe = |place: &Place<String>| match place {
            Place::Pinned(shard) => format!("a name that is pinned to shard {shard}"),
            Place::Key(key) => format!("the routing key {key:?}"),
        };
        Err(BrokerError::CrossShard(format!(
            "one part has {}, and another has {}; give all parts one routing key, with a tag such as {{c9}} in their \
             partitions and keys, or use only names that are pinned to one shard",
            first
                .or(acked.first())
                .map_or_else(|| "the id of an acked message as its routing key".to_owned(), describe),
            describe(stray)
        )))
    }

    /// Returns the queues that need an `UnroutedIds`.
    fn finish(mut self, list: impl FnOnce(&mut Parts<'a>)) -> Result<Vec<QueueId>, BrokerError> {
        list(&mut self);
        self.check_together()?;
        if let Some((owner, subject)) = self.misdirected {
            let urls = self.own.map.shards.get(usize::from(owner)).map(|shard| shard.urls.join(", "));
            let text = format!(
                "{subject} belongs to shard {owner}, and this is shard {}; nothing was changed: send the request to {}, or \
                 use a client that routes",
                self.own.shard,
                urls.unwrap_or_default()
            );
            let (own, owner) = (Some(Arc::clone(self.own)), Some(owner));
            return Err(BrokerError::WrongShard(Box::new(WrongShard { text, own, owner })));
        }
        self.rejection.map_or(Ok(self.unrouted), Err)
    }
}

impl Staging<'_> {
    /// Rejects a request unless this shard owns the parts that `list` names.
    #[inline]
    pub(crate) fn check_owner(&self, list: impl FnOnce(&mut Parts<'_>)) -> Result<(), BrokerError> {
        self.state.assignment().map_or(Ok(()), |own| Parts::new(own, Some(self.state)).finish(list).map(drop))
    }

    /// Like `check_owner`, for a request that stores messages now.
    #[inline]
    pub(crate) fn admit_owned(&mut self, list: impl FnOnce(&mut Parts<'_>)) -> Result<(), Interrupt> {
        let Some(own) = self.state.assignment() else { return Ok(()) };
        for queue in Parts::new(own, Some(self.state)).finish(list)? {
            if self.state.attributes().get::<UnroutedIds>(Owner::Queue(queue)).is_none() {
                self.room(DELTA_BYTES)?;
                self.set_attribute(Owner::Queue(queue), UnroutedIds(self.moment()));
            }
        }
        Ok(())
    }
}
