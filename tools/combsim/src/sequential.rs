//! A simulated daemon with one client that sends one request at a time, so that an oracle can predict every response.

use std::pin::pin;
use std::task::{Context, Poll, Waker};

use comb_broker::protocol::{
    AckItem, AckStatus, BrokerError, Pop, PopReply, PopTarget, PushGroup, PushItem, Reference,
};
use comb_broker::runtime::Handle;
use comb_broker::runtime::start::BrokerSettings;
use comb_storage::format::entry::Entry;
use comb_storage::format::id_hash;
use comb_storage::io::sim::{Crash, Faults, SimDisk};
use comb_storage::io::{Clock, ManualClock};
use comb_storage::types::{LeaseId, PartitionId};

use crate::chance::Chance;
use crate::failure::{Failure, Invariant};
use crate::process::Process;
use crate::profile::Profile;

pub(crate) const QUEUE: &str = "jobs";
pub(crate) const LEASE_SECONDS: u32 = 30;

/// The daemon, and the model that its responses are checked against.
pub(crate) struct Sequential<O> {
    pub(crate) random: Chance,
    pub(crate) clock: Clock,
    pub(crate) oracle: O,
    pub(crate) crashes: u32,
    settings: BrokerSettings,
    disk: SimDisk,
    hands: ManualClock,
    process: Process,
}

#[track_caller]
pub(crate) fn unexpected(error: impl ToString) -> Failure {
    Failure::new(Invariant::Progress, error.to_string())
}

impl<O> Sequential<O> {
    pub(crate) fn start(seed: u64, oracle: O) -> Result<Self, Failure> {
        let (clock, hands) = Clock::manual(1_000_000, 1_700_000_000_000_000);
        let (disk, mut settings) = (SimDisk::new(seed, Faults::crashes_only()), Profile::new(seed).settings);
        settings.core.pages.bytes = 1 << 20;
        let process = Process::start(&disk, &clock, &hands, seed, &settings).map_err(unexpected)?;
        Ok(Sequential {
            random: Chance::new(seed, 9),
            clock,
            oracle,
            crashes: 0,
            settings,
            disk,
            hands,
            process,
        })
    }

    fn step(&mut self) {
        self.hands.advance_us(500);
        self.process.step_awake();
        self.process.maintain();
        self.process.take_answers(|| {});
    }

    /// Advances the clock and runs this many steps of background work.
    pub(crate) fn advance(&mut self, us: u64, steps: u64) {
        self.hands.advance_us(us);
        (0..steps).for_each(|_| self.step());
    }

    /// Advances the clock and lets background work finish.
    pub(crate) fn idle(&mut self, us: u64) {
        self.advance(us, 60);
    }

    pub(crate) fn call<T>(
        &mut self,
        call: impl AsyncFnOnce(Handle) -> Result<T, BrokerError>,
    ) -> Result<T, BrokerError> {
        let mut future = pin!(call(self.process.handle.clone()));
        for _ in 0..10_000 {
            if let Poll::Ready(result) = future.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
                return result;
            }
            self.step();
        }
        Err(BrokerError::Timeout { seconds: 5 })
    }

    pub(crate) fn crash(&mut self) -> Result<(), Failure> {
        self.crashes += 1;
        self.disk.crash();
        self.disk.settle(self.random.pick(&[Crash::Kill, Crash::Power]));
        let started =
            Process::start(&self.disk, &self.clock, &self.hands, self.random.bits(), &self.settings);
        self.process = started.map_err(|error| Failure::new(Invariant::Recovery, error.to_string()))?;
        self.idle(0);
        Ok(())
    }

    /// Messages for one partition, with these numbers as their transaction ids.
    pub(crate) fn batch(&self, partition: u64, ids: impl Iterator<Item = u64>, payload: &[u8]) -> PushGroup {
        let handle = &self.process.handle;
        let mut push =
            PushGroup { queue: QUEUE.to_owned(), partition: partition.to_string(), ..PushGroup::default() };
        for name in ids.map(|id| id.to_string()) {
            let (id, hash) = (handle.ids().message_id(), id_hash(handle.log(), &name));
            Entry { id, hash, transaction_id: (&*name).into(), trace: None, producer: None, payload }
                .encode(&mut push.entries);
            let end = push.entries.len() as u32;
            push.items.push(PushItem { id, hash, minted: false, repeat_of: None, end });
        }
        push
    }

    /// A pop of random size.
    pub(crate) fn pop(&mut self, group: &str) -> Result<PopReply, Failure> {
        self.pop_as(group, false)
    }

    pub(crate) fn pop_as(&mut self, group: &str, auto_ack: bool) -> Result<PopReply, Failure> {
        let ticket = self.process.handle.next_ticket();
        let pop = Pop {
            batch: self.random.pick(&[1, 3, 20]),
            partitions: self.random.pick(&[1, 3]),
            lease_seconds: Some(LEASE_SECONDS),
            auto_ack,
            ..Pop::new(ticket, PopTarget::Queue(QUEUE.to_owned()), group.to_owned())
        };
        let (reply, guard) = self.call(async |handle| handle.claim(pop).await).map_err(unexpected)?.split();
        guard.delivered();
        Ok(reply)
    }

    pub(crate) fn ack_item(
        &self,
        partition: PartitionId,
        id: u64,
        lease: LeaseId,
        status: AckStatus,
    ) -> AckItem {
        AckItem {
            hash: Some(id_hash(self.process.handle.log(), &id.to_string())),
            partition: Reference::Id(partition),
            status,
            lease: Reference::Id(lease),
            error: None,
            evidence: None,
            delivered: None,
        }
    }
}
