//! The daemon's core over a simulated disk, in situations of which each needs a history of its own.

mod backlog;
mod behind;
mod compression;
mod migration;
mod padding;
mod steady;
mod tiering;
mod time;
pub(crate) mod upgrade;

use comb_broker::protocol::{BrokerError, Pop, PopReply, PopTarget, PopTicket, PushGroup, PushItem};
use comb_broker::runtime::start::BrokerSettings;
use comb_storage::format::entry::Entry;
use comb_storage::format::id_hash;
use comb_storage::io::sim::{Crash, Faults, SimDisk};
use comb_storage::io::{Clock, ManualClock};
use combsim::process::Process;
use combsim::profile::Profile;
use combsim::requests::{InFlight, Reply, Request, delivered};

/// A daemon, its disk and its clock.
struct Bench {
    process: Process,
    clock: Clock,
    hands: ManualClock,
    disk: SimDisk,
    settings: BrokerSettings,
}

impl Bench {
    fn new(faults: Faults, reserve_bytes: u64) -> Bench {
        let mut settings = Profile::new(1).settings;
        settings.engine.segment_bytes = 256 << 10;
        settings.engine.group_bytes = 64 << 10;
        settings.engine.checkpoint_message_bytes = 256 << 10;
        settings.engine.reserve_bytes = reserve_bytes;
        let (clock, hands) = Clock::manual(1_000_000, 1_700_000_000_000_000);
        let disk = SimDisk::new(1, faults);
        let process = Process::start(&disk, &clock, &hands, 1, &settings).unwrap();
        Bench { process, clock, hands, disk, settings }
    }

    /// Ends the process, after a clean stop or not, and starts the next one.
    fn restart(&mut self, cleanly: bool) {
        if cleanly {
            self.process.stop();
            while self.process.step_awake().is_none() {
                while self.process.maintain() {}
                self.process.take_answers(|| {});
                self.hands.advance_us(100);
            }
        }
        self.disk.settle(Crash::Kill);
        self.process = Process::start(&self.disk, &self.clock, &self.hands, 2, &self.settings).unwrap();
    }

    fn call(&mut self, request: Request) -> Reply {
        self.receive(self.send(request))
    }

    fn send(&self, request: Request) -> InFlight {
        request.send(&self.process.handle).unwrap()
    }

    fn receive(&mut self, mut in_flight: InFlight) -> Reply {
        for _ in 0..1000 {
            self.turn();
            if let Some(response) = in_flight.poll() {
                return delivered(response);
            }
        }
        panic!("no answer")
    }

    fn turn(&mut self) {
        while self.process.maintain() {}
        assert!(self.process.step_awake().is_none());
        self.process.take_answers(|| {});
        self.hands.advance_us(1_000);
    }

    /// One message whose number is padded to `digits`.
    fn message(&self, queue: &str, partition: &str, number: u64, digits: usize) -> PushGroup {
        let ids = self.process.handle.ids().clone();
        let (id, text) = (ids.message_id(), format!("t{number}"));
        let hash = id_hash(self.process.handle.log(), &text);
        let payload = format!("{{\"number\":{number:0digits$}}}");
        let mut group =
            PushGroup { queue: queue.to_owned(), partition: partition.to_owned(), ..PushGroup::default() };
        let payload = payload.as_bytes();
        Entry { id, hash, transaction_id: text.into(), trace: None, producer: None, payload }
            .encode(&mut group.entries);
        let end = u32::try_from(group.entries.len()).unwrap();
        group.items.push(PushItem { id, hash, minted: false, repeat_of: None, end });
        group
    }

    /// False: there was no space.
    fn push(&mut self, queue: &str, number: u64) -> bool {
        match self.call(Request::Push(vec![self.message(queue, "p", number, 1200)])) {
            Reply::Push(_) => true,
            Reply::Failed(BrokerError::StorageFull { .. }) => false,
            other => panic!("{other:?}"),
        }
    }

    /// The next thousand messages, under a lease or acknowledged at once.
    fn take(&mut self, lease_seconds: Option<u32>) -> PopReply {
        let reply = self.call(Request::Pop(pop_request(lease_seconds)));
        let Reply::Pop(reply) = reply else { panic!("{reply:?}") };
        reply
    }

    /// How many they were.
    fn pop(&mut self) -> u64 {
        let reply = self.take(None);
        let pieces = reply.claims.iter().flat_map(|claim| &claim.pieces);
        pieces.map(|piece| piece.last.0 + 1 - piece.first.0).sum()
    }
}

fn pop_request(lease_seconds: Option<u32>) -> Pop {
    Pop {
        batch: 1000,
        auto_ack: lease_seconds.is_none(),
        lease_seconds,
        ..Pop::new(PopTicket(u64::MAX), PopTarget::Queue("q".to_owned()), "g".to_owned())
    }
}
