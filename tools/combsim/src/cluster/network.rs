//! A seeded network that drops, delays, duplicates and reorders packets, and blocks links in one direction.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::chance::Chance;

/// Packets between hosts, which are named by their index.
#[derive(Debug)]
pub struct Network {
    chance: Chance,
    /// One in this many packets is lost, one duplicated and one delayed; 0 for none.
    pub fault_one_in: u64,
    /// Links that carry nothing, as (from, to).
    pub blocked: BTreeSet<(usize, usize)>,
    /// While set, it collects every packet with its sender and recipient.
    pub recorded: Option<Vec<(usize, usize, Bytes)>>,
    /// By round of arrival and number: the recipient and the contents.
    in_flight: BTreeMap<(u64, u64), (usize, Bytes)>,
    sent: u64,
}

impl Network {
    pub(super) fn new(seed: u64) -> Network {
        let chance = Chance::new(seed, 21);
        Network {
            chance,
            fault_one_in: 0,
            blocked: BTreeSet::new(),
            recorded: None,
            in_flight: BTreeMap::new(),
            sent: 0,
        }
    }

    /// Blocks all links to and from a host.
    pub fn isolate(&mut self, host: usize, hosts: usize) {
        self.blocked.extend((0..hosts).flat_map(|other| [(host, other), (other, host)]));
    }

    fn is_faulty(&mut self) -> bool {
        self.fault_one_in > 0 && self.chance.one_in(self.fault_one_in)
    }

    pub(super) fn send(&mut self, round: u64, (from, to): (usize, usize), packet: &Bytes) {
        self.recorded.iter_mut().for_each(|recorded| recorded.push((from, to, packet.clone())));
        if self.blocked.contains(&(from, to)) || self.is_faulty() {
            return;
        }
        for _ in 0..1 + u64::from(self.is_faulty()) {
            let longest = if self.is_faulty() { self.chance.pick(&[3, 10, 80]) } else { 1 };
            self.sent += 1;
            self.in_flight.insert((round + self.chance.below(longest), self.sent), (to, packet.clone()));
        }
    }

    /// The next packet that is due, and its recipient.
    pub(super) fn arrival(&mut self, round: u64) -> Option<(usize, Bytes)> {
        self.in_flight.first_entry().filter(|first| first.key().0 <= round).map(|first| first.remove())
    }
}
