//! Decides whether a daemon that keeps its promises could have given the answers of a history.
//!
//! Method: every call is two events, the request and its answer, and all events are gone through in the order of time.
//! What happened did so between the two, so a promise binds whoever asks after the answer, and whoever is answered before
//! a request cannot know of it. Where the order is open, the daemon gets the benefit of the doubt.
//!
//! Must not: talk to a daemon, or know the time. The same history has the same verdict.

use std::collections::{BTreeMap, HashMap};

use super::{Ack, Call, Outcome, Place, SINK_PARTITION, Span, What, producer_and_number};

/// A broken promise.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// A push was answered, and the message is not there.
    Lost,
    /// A message is not what, or not where, an answer or an earlier look said.
    Changed,
    /// A message is there that nobody pushed.
    Invented,
    /// One transaction id has two messages in a partition.
    StoredTwice,
    /// A producer's messages are not in its order.
    OutOfOrder,
    /// A group did not get a message that it never acknowledged.
    Skipped,
    /// A group got a message again after an acknowledgement of it was answered with success.
    DeliveredAgain,
    /// Two leases both acknowledged a message with success.
    AckedTwice,
    /// Two leases of one group on one partition at the same time.
    TwoLeases,
    /// One half of a transaction is there and the other is not.
    HalfTransaction,
    /// A dead letter is missing, there twice, or nobody asked for it.
    Letter,
    /// The daemon counts something else than there is.
    Miscounted,
}

/// What is wrong, and where.
#[derive(Clone, Debug)]
pub struct Fault {
    pub kind: Kind,
    pub text: String,
}

/// A message that somebody pushed.
#[derive(Debug, Default)]
struct Known {
    partition: String,
    /// Offset and message id as an answer told them.
    told: Option<(u64, String)>,
    /// Where it was delivered from.
    seen: Option<u64>,
    /// Pushed again after nobody had answered, so not in its producer's order.
    late: bool,
    /// Pushed by a transaction.
    bundled: bool,
}

/// A lease as far as it is certain.
#[derive(Debug)]
struct Held {
    lease: String,
    until_us: u64,
    /// Somebody asked for something that may end it.
    ending: bool,
}

/// A group in a partition.
#[derive(Debug, Default)]
struct Progress {
    /// Everything below was acknowledged, and that was answered.
    low: u64,
    /// The same, as far as the message of a transaction proves it.
    proven: u64,
    /// Acknowledgements that may count: by number, how far they go.
    perhaps: BTreeMap<usize, u64>,
    /// What successful acknowledgements covered: from, to and their lease.
    acked: BTreeMap<u64, (u64, String)>,
    held: Vec<Held>,
    /// Where the daemon's own numbers say that it goes on.
    counted: Option<u64>,
}

impl Progress {
    /// Nobody ever asked to acknowledge anything from here on.
    fn high(&self) -> u64 {
        self.perhaps.values().copied().max().unwrap_or(0).max(self.low)
    }
}

#[derive(Debug, Default)]
struct Letter {
    sure: bool,
    /// Requests for it of which nobody knows.
    perhaps: u32,
}

/// Everything that the calls so far say.
#[derive(Debug, Default)]
pub struct Judge {
    faults: Vec<Fault>,
    /// By transaction id.
    messages: HashMap<String, Known>,
    /// By partition and offset: transaction id and message id, as delivered.
    seen: BTreeMap<String, Vec<Option<(String, String)>>>,
    /// How much of a partition was looked at for its producers' order, and their last numbers there.
    ordered: HashMap<String, (usize, HashMap<String, u64>)>,
    /// By group and partition.
    progress: HashMap<(String, String), Progress>,
    /// By the message that each pushes: transactions that nobody has looked for.
    bundles: BTreeMap<String, (usize, Ack)>,
    /// By group and transaction id.
    letters: BTreeMap<(String, String), Letter>,
    /// Calls so far; their numbers.
    calls: usize,
}

/// All faults of a whole history.
pub fn judge(calls: &[Call]) -> Vec<Fault> {
    Judge::default().hear(calls)
}

impl Judge {
    /// Goes through more calls, all of which began after the last of the earlier ones had ended. The faults in them.
    pub fn hear(&mut self, calls: &[Call]) -> Vec<Fault> {
        let mut events: Vec<(u64, bool, usize)> = Vec::with_capacity(2 * calls.len());
        for (index, call) in calls.iter().enumerate() {
            events.push((call.asked_us, false, index));
            events.extend(call.answered_us.map(|at| (at, true, index)));
        }
        events.sort_unstable();
        let mut floors: HashMap<usize, Vec<(u64, u64)>> = HashMap::new();
        for (at_us, is_answer, index) in events {
            let (call, number) = (&calls[index], self.calls + index);
            match (&call.what, is_answer) {
                (What::Push { partition, ids, .. }, false) => self.push_asked(partition, ids),
                (What::Push { partition, ids, places }, true) => self.push_answered(partition, ids, places),
                (What::Pop { group, spans, .. }, false) => {
                    let floor = |span: &Span| {
                        let progress = self.progress.get(&(group.clone(), span.partition.clone()));
                        progress.map_or((0, 0), |progress| (progress.low, progress.proven))
                    };
                    floors.insert(index, spans.iter().map(floor).collect());
                }
                (What::Pop { group, lease, lease_us, spans }, true) => {
                    for (span, floor) in spans.iter().zip(floors.remove(&index).unwrap_or_default()) {
                        self.delivered(group, span, floor);
                        self.leased(group, &span.partition, lease, call.asked_us + lease_us, at_us);
                    }
                }
                (What::Ack(ack), false) => self.ack_asked(number, ack),
                (What::Ack(ack), true) => self.ack_answered(number, ack),
                (What::Drained { group, partitions }, true) => {
                    for partition in partitions {
                        self.drained(group, partition);
                    }
                }
                (What::Letters { group, ids }, true) => self.letters(group, ids),
                (What::Count { group, partition, messages }, true) => {
                    self.count(group.as_ref(), partition, *messages);
                }
                (What::Drained { .. } | What::Letters { .. } | What::Count { .. }, false) => {}
            }
        }
        self.calls += calls.len();
        std::mem::take(&mut self.faults)
    }

    /// Pushes that were answered: id, partition, offset and message id.
    pub fn told(&self) -> impl Iterator<Item = (&str, &str, u64, &str)> {
        self.messages.iter().filter_map(|(id, known)| {
            let (offset, message_id) = known.told.as_ref()?;
            Some((id.as_str(), known.partition.as_str(), *offset, message_id.as_str()))
        })
    }

    /// Pushes that were never answered: id and partition. What transactions push is not among them.
    pub fn untold(&self) -> impl Iterator<Item = (&str, &str)> {
        let open = self.messages.iter().filter(|(_, known)| known.told.is_none() && !known.bundled);
        open.map(|(id, known)| (id.as_str(), known.partition.as_str()))
    }

    fn fault(&mut self, kind: Kind, text: String) {
        self.faults.push(Fault { kind, text });
    }

    fn progress(&mut self, group: &str, partition: &str) -> &mut Progress {
        self.progress.entry((group.to_owned(), partition.to_owned())).or_default()
    }

    fn push_asked(&mut self, partition: &str, ids: &[String]) {
        for id in ids {
            match self.messages.get_mut(id) {
                Some(known) => known.late |= known.told.is_none(),
                None => {
                    let known = Known { partition: partition.to_owned(), ..Known::default() };
                    self.messages.insert(id.clone(), known);
                }
            }
        }
    }

    fn push_answered(&mut self, partition: &str, ids: &[String], places: &[Place]) {
        for (id, place) in ids.iter().zip(places) {
            let now = (place.offset, place.message_id.clone());
            let known = self.messages.entry(id.clone()).or_default();
            let before = known.told.replace(now.clone());
            let seen = known.seen;
            if before.as_ref().is_some_and(|before| *before != now) || seen.is_some_and(|seen| seen != now.0)
            {
                let text =
                    format!("{id} in {partition}: {before:?}, then {place:?}, delivered from {seen:?}");
                self.fault(Kind::Changed, text);
            } else if before.is_some() && !place.duplicate {
                self.fault(Kind::StoredTwice, format!("{id} in {partition} was stored before {place:?}"));
            }
        }
    }

    /// What was delivered, against what was pushed and what this group had acknowledged when it asked.
    fn delivered(&mut self, group: &str, span: &Span, (low, proven): (u64, u64)) {
        let partition = &span.partition;
        for (expected, (offset, id, message_id)) in (span.first()..).zip(&span.messages) {
            if *offset != expected {
                self.fault(
                    Kind::Skipped,
                    format!("{group} got {offset} of {partition} instead of {expected}"),
                );
            }
            self.see(partition, *offset, id, message_id);
        }
        let first = span.first();
        let progress = self.progress(group, partition);
        let (high, counted) = (progress.high(), progress.counted.take());
        if first < low {
            let kind = if first < proven { Kind::HalfTransaction } else { Kind::DeliveredAgain };
            self.fault(kind, format!("{group} got {first} of {partition} after it had acknowledged {low}"));
        }
        if first > high {
            self.fault(Kind::Skipped, format!("{group} got {first} of {partition} and not {high}"));
        }
        if let Some(counted) = counted.filter(|counted| *counted != first) {
            let text = format!("{group} goes on at {first} of {partition}, not at {counted}");
            self.fault(Kind::Miscounted, text);
        }
    }

    fn see(&mut self, partition: &str, offset: u64, id: &str, message_id: &str) {
        let at = usize::try_from(offset).unwrap();
        let seats = self.seen.entry(partition.to_owned()).or_default();
        if seats.len() <= at {
            seats.resize(at + 1, None);
        }
        let before = seats[at].replace((id.to_owned(), message_id.to_owned()));
        if let Some(before) = before {
            if (before.0.as_str(), before.1.as_str()) != (id, message_id) {
                self.fault(Kind::Changed, format!("{offset} of {partition} is {id}, it was {before:?}"));
            }
            return;
        }
        let Some(known) = self.messages.get_mut(id).filter(|known| known.partition == partition) else {
            return self.fault(Kind::Invented, format!("{offset} of {partition} is {id}"));
        };
        let (told, elsewhere) = (known.told.clone(), known.seen.replace(offset));
        if let Some(elsewhere) = elsewhere {
            self.fault(Kind::StoredTwice, format!("{id} is at {elsewhere} and at {offset} of {partition}"));
        } else if told.as_ref().is_some_and(|told| (told.0, told.1.as_str()) != (offset, message_id)) {
            let text = format!("{id} is at {offset} of {partition} as {message_id}, answered was {told:?}");
            self.fault(Kind::Changed, text);
        }
    }

    /// A lease that certainly lives from now until then, unless it is given back.
    fn leased(&mut self, group: &str, partition: &str, lease: &str, until_us: u64, now_us: u64) {
        let held = &mut self.progress(group, partition).held;
        held.retain(|other| other.until_us > now_us && other.lease != lease);
        let other = held.iter().find(|other| !other.ending).map(|other| other.lease.clone());
        held.push(Held { lease: lease.to_owned(), until_us, ending: false });
        if let Some(other) = other.filter(|_| until_us > now_us) {
            self.fault(Kind::TwoLeases, format!("{group} has {other} and {lease} on {partition}"));
        }
    }

    fn ack_asked(&mut self, number: usize, ack: &Ack) {
        let progress = self.progress(&ack.group, &ack.partition);
        progress.perhaps.insert(number, ack.next);
        progress.counted = None;
        for held in progress.held.iter_mut().filter(|held| held.lease == ack.lease) {
            held.ending = true;
        }
        if let Some(id) = &ack.letter {
            self.letters.entry((ack.group.clone(), id.clone())).or_default().perhaps += 1;
        }
        if let Some(id) = &ack.bundle {
            let unanswered = Ack { outcome: Outcome::Unknown, ..ack.clone() };
            self.bundles.insert(id.clone(), (number, unanswered));
            let partition = SINK_PARTITION.to_owned();
            self.messages.insert(id.clone(), Known { partition, bundled: true, ..Known::default() });
        }
    }

    fn ack_answered(&mut self, number: usize, ack: &Ack) {
        if let Some((_, bundle)) = ack.bundle.as_ref().and_then(|id| self.bundles.get_mut(id)) {
            bundle.outcome = ack.outcome;
        }
        if let Some(id) = ack.letter.as_ref().filter(|_| ack.outcome != Outcome::Unknown) {
            let letter = self.letters.entry((ack.group.clone(), id.clone())).or_default();
            letter.perhaps -= 1;
            letter.sure |= ack.outcome != Outcome::Refused;
        }
        match ack.outcome {
            Outcome::Unknown => {}
            Outcome::Refused => drop(self.progress(&ack.group, &ack.partition).perhaps.remove(&number)),
            Outcome::Kept | Outcome::Released => self.counts(number, ack),
        }
    }

    /// An acknowledgement that was answered with success, or whose transaction was seen.
    fn counts(&mut self, number: usize, ack: &Ack) {
        let progress = self.progress(&ack.group, &ack.partition);
        progress.perhaps.remove(&number);
        progress.low = progress.low.max(ack.next);
        for held in progress.held.iter_mut().filter(|held| held.lease == ack.lease) {
            held.ending = ack.outcome != Outcome::Kept;
        }
        if ack.from >= ack.next {
            return;
        }
        let below = progress.acked.range(..ack.next).next_back();
        let other = below.filter(|(_, (to, lease))| *to > ack.from && *lease != ack.lease);
        let other = other.map(|(from, (to, lease))| format!("{from}..{to} under {lease}"));
        progress.acked.insert(ack.from, (ack.next, ack.lease.clone()));
        if let Some(other) = other {
            self.fault(Kind::AckedTwice, format!("{other}, and {ack:?}"));
        }
    }

    /// Nobody uses the partition, and this group has read all of it: what was not delivered is not there.
    fn drained(&mut self, group: &str, partition: &str) {
        let seats = self.seen.get(partition).map_or(0, Vec::len);
        let low = self.progress(group, partition).low;
        if low != seats as u64 {
            self.fault(Kind::Skipped, format!("{group} ends at {low} of {partition}, which has {seats}"));
        }
        let lost = self.messages.iter().filter(|(_, known)| {
            known.partition == partition && known.told.is_some() && known.seen.is_none()
        });
        let lost: Vec<String> =
            lost.map(|(id, known)| format!("{id} of {partition}: {:?}", known.told)).collect();
        for text in lost {
            self.fault(Kind::Lost, text);
        }
        self.check_order(partition);
        if partition == SINK_PARTITION {
            self.check_bundles();
        }
    }

    /// A producer sends one request at a time, so what it was answered is in its order.
    fn check_order(&mut self, partition: &str) {
        let Some(seats) = self.seen.get(partition) else { return };
        let (done, last) = self.ordered.entry(partition.to_owned()).or_default();
        for (offset, seat) in seats.iter().enumerate().skip(*done) {
            let Some((id, _)) = seat else {
                let text = format!("{offset} of {partition} was never delivered");
                self.faults.push(Fault { kind: Kind::Skipped, text });
                continue;
            };
            let known = self.messages.get(id);
            let Some((producer, number)) = producer_and_number(id) else { continue };
            if known.is_none_or(|known| known.late || known.bundled) {
                continue;
            }
            if last.insert(producer.to_owned(), number).is_some_and(|before| before > number) {
                let text = format!("{id} is at {offset} of {partition}, behind a later one");
                self.faults.push(Fault { kind: Kind::OutOfOrder, text });
            }
        }
        *done = seats.len();
    }

    /// A message of a transaction proves that its acknowledgement counts, answered or not; without it, it must not.
    fn check_bundles(&mut self) {
        for (id, (number, ack)) in std::mem::take(&mut self.bundles) {
            let is_there = self.messages.get(&id).is_some_and(|known| known.seen.is_some());
            let counts = matches!(ack.outcome, Outcome::Kept | Outcome::Released);
            match (is_there, ack.outcome) {
                (true, Outcome::Unknown) => self.counts(number, &ack),
                (false, Outcome::Unknown) => {
                    self.progress(&ack.group, &ack.partition).perhaps.remove(&number);
                }
                _ if is_there != counts => self.fault(Kind::HalfTransaction, format!("{is_there}: {ack:?}")),
                _ => {}
            }
            if is_there {
                let progress = self.progress(&ack.group, &ack.partition);
                progress.proven = progress.proven.max(ack.next);
            }
        }
    }

    fn letters(&mut self, group: &str, ids: &[String]) {
        let mut found: BTreeMap<&String, usize> = BTreeMap::new();
        for id in ids {
            *found.entry(id).or_default() += 1;
        }
        let of_group = self.letters.iter().filter(|((of, _), letter)| of == group && letter.sure);
        let missing = of_group.filter(|((_, id), _)| !found.contains_key(id));
        let mut texts: Vec<String> = missing.map(|((_, id), _)| format!("{id} is missing")).collect();
        for (id, times) in found {
            if times > 1 {
                texts.push(format!("{id} is there {times} times"));
            }
            let letter = self.letters.get_mut(&(group.to_owned(), id.clone()));
            match letter.filter(|letter| letter.sure || letter.perhaps > 0) {
                Some(letter) => letter.sure = true,
                None => texts.push(format!("nobody asked for {id}")),
            }
        }
        for text in texts {
            self.fault(Kind::Letter, format!("{group}: {text}"));
        }
    }

    /// The daemon's own numbers, after somebody has read everything.
    fn count(&mut self, group: Option<&String>, partition: &str, messages: u64) {
        let there = self.seen.get(partition).map_or(0, Vec::len) as u64;
        let Some(group) = group else {
            if messages != there {
                self.fault(Kind::Miscounted, format!("{partition} has {there} messages, not {messages}"));
            }
            return;
        };
        let progress = self.progress(group, partition);
        let (low, high) = (progress.low, progress.high());
        let next = there.checked_sub(messages).filter(|next| (low..=high).contains(next));
        progress.counted = next;
        if next.is_none() {
            let text = format!(
                "{messages} of {there} in {partition} are open to {group}, which is at {low}..={high}"
            );
            self.fault(Kind::Miscounted, text);
        }
    }
}
