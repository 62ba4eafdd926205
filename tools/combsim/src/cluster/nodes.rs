//! The hosts and the network together: time, the operator's part, and the rules of consensus.

use std::collections::BTreeMap;

use bytes::Bytes;
use comb_broker::protocol::BrokerError;
use comb_broker::runtime::Handle;
use comb_broker::state::State;
use comb_cluster::replication::sim::{SimNode, critical_problems, outline};
use comb_cluster::replication::{Change, ClusterStatus, Exit, NodeId, Role};
use comb_storage::engine::recovery::recover;
use comb_storage::engine::{Layout, Snapshot};
use comb_storage::format::with_newest_version;
use comb_storage::io::sim::Crash;
use comb_storage::types::{LogId, Seq};

use super::{Counts, Host, Network};
use crate::failure::{Failure, Invariant, check};
use crate::requests::{InFlight, Reply, Request, Response, delivered};

/// The duration of a round, in microseconds. It is one tick of Raft.
pub const ROUND_US: u64 = 50_000;

/// The election timeout, in rounds.
pub const ELECTION_ROUNDS: u64 = 20;

/// Rounds in which a cluster without faults must do what is asked of it.
const PATIENCE_ROUNDS: u64 = 60 * ELECTION_ROUNDS;

/// A request that was sent.
pub struct Pending {
    /// When, in microseconds.
    pub sent: u64,
    term: u64,
    /// The highest term from which any client had a response at that time.
    newest_term: u64,
    in_flight: InFlight,
}

/// A simulated cluster.
pub struct Cluster {
    /// The machines.
    pub hosts: Vec<Host>,
    /// The links between them.
    pub network: Network,
    /// How often each kind of event happened.
    pub counts: Counts,
    /// A host that the operator does not add.
    pub(super) excluded: Option<usize>,
    round: u64,
    /// The node that served each term.
    leaders: BTreeMap<u64, usize>,
    /// The host that each node voted for in each term.
    votes: BTreeMap<(NodeId, u64), usize>,
    /// The hash of each group on the wire, by term and seq.
    groups: BTreeMap<(u64, Seq), u64>,
    newest_term: u64,
}

fn describe(status: &ClusterStatus) -> String {
    let ClusterStatus { role, term, purged_index, applied_index, commit_index, last_index, snapshot, .. } =
        status;
    let members: Vec<_> =
        status.members.iter().map(|member| (member.is_voter, member.matched_index)).collect();
    let indexes = [purged_index, applied_index, commit_index, last_index];
    format!(
        "{role:?} in term {term}, indexes {indexes:?}, snapshot {snapshot:?}, members {members:?}, {:?}",
        critical_problems(status)
    )
}

impl Cluster {
    /// Machines with empty disks, on which nothing runs yet.
    #[must_use]
    pub fn new(seed: u64, hosts: usize) -> Cluster {
        Cluster {
            hosts: (0..hosts).map(|index| Host::new(seed, index)).collect(),
            network: Network::new(seed),
            counts: Counts::new(),
            excluded: None,
            round: 0,
            leaders: BTreeMap::new(),
            votes: BTreeMap::new(),
            groups: BTreeMap::new(),
            newest_term: 0,
        }
    }

    /// A host.
    ///
    /// # Panics
    /// There is none with this index.
    pub fn host(&mut self, index: usize) -> &mut Host {
        self.hosts.get_mut(index).expect("the index of a host")
    }

    /// The time, in microseconds.
    #[must_use]
    pub fn now(&self) -> u64 {
        self.round * ROUND_US
    }

    pub(super) fn count(&mut self, event: &'static str) {
        *self.counts.entry(event).or_default() += 1;
    }

    /// Makes the first host the only voter, and starts all.
    ///
    /// # Errors
    /// A start fails.
    pub fn found(&mut self) -> Result<(), Failure> {
        let first = self.host(0);
        let ids = first.ids();
        with_newest_version(first.installed_format, || {
            SimNode::init(&first.disk, ids, first.address(), &first.settings)
        })
        .map_err(|error| Failure::new(Invariant::Recovery, format!("init: {error}")))?;
        (0..self.hosts.len()).try_for_each(|index| self.start(index))
    }

    /// Starts a host's node, unless it runs.
    ///
    /// # Errors
    /// It does not start although its disk works.
    pub fn start(&mut self, index: usize) -> Result<(), Failure> {
        if self.host(index).node.is_some() {
            return Ok(());
        }
        let _span = tracing::info_span!("node", index, round = self.round).entered();
        self.host(index).start().or_else(|exit| self.ended(index, &exit))
    }

    fn ended(&mut self, index: usize, exit: &Exit) -> Result<(), Failure> {
        tracing::debug!(?exit, "ended");
        let (host, how) =
            (self.host(index), if index.is_multiple_of(2) { Crash::Power } else { Crash::Kill });
        let is_explained = *exit == Exit::Stopped || host.is_stormy || host.disk.crashed();
        host.crash(how);
        check(is_explained, Invariant::Recovery, || format!("node {index} ended with {exit:?}"))
    }

    /// Advances the time by one round, in which every running thread gets turns.
    ///
    /// # Errors
    /// A node breaks a rule of consensus, or ends without a fault.
    pub fn round(&mut self) -> Result<(), Failure> {
        self.round_lasting(ROUND_US)
    }

    /// A round that advances the hosts' clocks by `us`. `now` counts it as an ordinary one.
    pub(crate) fn round_lasting(&mut self, us: u64) -> Result<(), Failure> {
        self.round += 1;
        self.hosts.iter().for_each(|host| host.hands.advance_us(us));
        for index in 0..self.hosts.len() {
            let _span = tracing::info_span!("node", index, round = self.round).entered();
            while let Some((to, packet)) = self.network.arrival(self.round) {
                self.host(to).node.iter().for_each(|node| node.receive(packet.clone()));
            }
            let (exit, serves) = self.host(index).step();
            if let Some(term) = serves {
                self.count("leaderships");
                let other = self.leaders.insert(term, index);
                check(other.is_none(), Invariant::Consensus, || format!("term {term} is served twice"))?;
            }
            self.transmit(index)?;
            if let Some(exit) = exit {
                self.ended(index, &exit)?;
            }
        }
        Ok(())
    }

    fn transmit(&mut self, from: usize) -> Result<(), Failure> {
        while let Some(packet) = self.host(from).node.as_ref().and_then(SimNode::take_packet) {
            let Some(to) = self.hosts.iter().position(|host| host.address() == &*packet.to) else { continue };
            let bytes = Bytes::from(packet.parts.concat());
            let seen = outline(bytes.clone())
                .ok_or_else(|| Failure::new(Invariant::Consensus, "a malformed packet"))?;
            if let (true, Some(term)) = (seen.grants_vote, seen.term)
                && let Some(voter) = self.host(from).status().and_then(|status| status.node)
            {
                let first = *self.votes.entry((voter, term)).or_insert(to);
                check(first == to, Invariant::Consensus, || {
                    format!("node {from} votes twice in term {term}")
                })?;
            }
            for (term, seq, hash) in seen.groups {
                let first = *self.groups.entry((term, seq)).or_insert(hash);
                check(first == hash, Invariant::Consensus, || {
                    format!("term {term} has two groups with seq {seq}")
                })?;
            }
            if seen.is_image {
                self.count("snapshot packets");
            }
            self.network.send(self.round, (from, to), &bytes);
        }
        Ok(())
    }

    /// Runs rounds until a condition holds.
    ///
    /// # Errors
    /// It does not hold in time, or a rule is broken.
    pub fn until(&mut self, what: &str, mut holds: impl FnMut(&mut Cluster) -> bool) -> Result<(), Failure> {
        for _ in 0..PATIENCE_ROUNDS {
            if holds(self) {
                return Ok(());
            }
            self.round()?;
        }
        let statuses: Vec<_> = self.hosts.iter().map(|host| host.status().as_ref().map(describe)).collect();
        Err(Failure::new(Invariant::Progress, format!("waited in vain until {what}: {statuses:?}")))
    }

    /// The host that serves the highest term.
    #[must_use]
    pub fn leader(&self) -> Option<usize> {
        let serving =
            self.hosts.iter().enumerate().filter_map(|(index, host)| Some((host.broker()?.0, index)));
        serving.max().map(|(_, index)| index)
    }

    /// Whether all nodes run, are current, and agree that all of them vote.
    #[must_use]
    pub fn is_whole(&self) -> bool {
        let statuses: Vec<ClusterStatus> = self.hosts.iter().filter_map(Host::status).collect();
        let is_complete = |status: &ClusterStatus| {
            let votes = |other: &ClusterStatus| {
                status.members.iter().any(|member| Some(member.id) == other.node && member.is_voter)
            };
            let takes_part = matches!(status.role, Role::Leader | Role::Follower) && status.is_current;
            takes_part && status.members.len() == statuses.len() && statuses.iter().all(votes)
        };
        statuses.len() == self.hosts.len() && self.leader().is_some() && statuses.iter().all(is_complete)
    }

    /// Asks the leader for a change and ignores the result.
    pub fn change(&mut self, change: Change) {
        if let Some(node) = self.leader().and_then(|leader| self.host(leader).node.as_ref()) {
            node.change(change, Box::new(drop));
        }
    }

    /// Asks the leader to add a host that is no member.
    pub(super) fn add_missing(&mut self) {
        let Some(status) = self.leader().and_then(|leader| self.host(leader).status()) else { return };
        let is_missing = |host: &Host| status.members.iter().all(|member| &*member.address != host.address());
        let mut hosts = self.hosts.iter().enumerate().filter(|(index, _)| Some(*index) != self.excluded);
        if let Some((_, host)) = hosts.find(|(_, host)| host.node.is_some() && is_missing(host)) {
            self.change(Change::Add(host.address().to_owned()));
        }
    }

    /// Ends all network faults and pauses, starts all nodes, and waits until the cluster is whole. Returns the leader.
    ///
    /// # Errors
    /// It does not become whole.
    pub fn heal(&mut self) -> Result<usize, Failure> {
        self.network.blocked.clear();
        self.network.fault_one_in = 0;
        for host in &mut self.hosts {
            (host.is_paused, host.is_storage_paused, host.is_raft_paused) = (false, false, false);
        }
        let (mut started, mut whole_rounds) = (Ok(()), 0);
        self.until("the cluster is whole", |cluster| {
            started = (0..cluster.hosts.len()).try_for_each(|index| cluster.start(index));
            cluster.add_missing();
            whole_rounds = if cluster.is_whole() { whole_rounds + 1 } else { 0 };
            started.is_err() || whole_rounds > 2
        })?;
        started?;
        self.leader().ok_or_else(|| Failure::new(Invariant::Progress, "there is no leader"))
    }

    /// Heals the cluster, and waits until no node has reported a critical problem for an election timeout.
    ///
    /// # Errors
    /// A problem remains.
    pub fn become_healthy(&mut self) -> Result<(), Failure> {
        self.heal()?;
        let (mut rounds, mut started) = (0, Ok(()));
        self.until("the cluster is healthy", |cluster| {
            started = (0..cluster.hosts.len()).try_for_each(|index| cluster.start(index));
            rounds = if cluster.hosts.iter().all(|host| host.problems().is_empty()) { rounds + 1 } else { 0 };
            started.is_err() || rounds > ELECTION_ROUNDS
        })?;
        started
    }

    /// Sends a command to the broker of a host, if it has one that takes it.
    pub fn send(&mut self, host: usize, command: impl FnOnce(&Handle) -> Request) -> Option<Pending> {
        let (sent, newest_term) = (self.now(), self.newest_term);
        let (term, handle) = self.host(host).broker()?;
        let in_flight = command(handle).send(handle).ok()?;
        Some(Pending { sent, term, newest_term, in_flight })
    }

    /// The response, once there is one. `Some(None)`: the request failed, or its outcome is unknown.
    ///
    /// # Errors
    /// A leader responded although a later one had responded before the request was sent.
    pub fn poll(&mut self, pending: &mut Pending) -> Result<Option<Option<Response>>, Failure> {
        let Some((reply, guard)) = pending.in_flight.poll() else { return Ok(None) };
        match &reply {
            Reply::Failed(error) => {
                if matches!(error, BrokerError::OutcomeUnknown(_)) {
                    self.count("unknown outcomes");
                }
                return Ok(Some(None));
            }
            // No client sees this before the response to its admission.
            Reply::Pop(pop) if pop.is_to_be_admitted() => {}
            _ => {
                self.count("responses");
                self.newest_term = self.newest_term.max(pending.term);
                check(pending.term >= pending.newest_term, Invariant::Consensus, || {
                    format!("term {} responds after term {}: {reply:?}", pending.term, pending.newest_term)
                })?;
            }
        }
        Ok(Some(Some((reply, guard))))
    }

    /// Sends a command to the leader until there is a response.
    ///
    /// # Errors
    /// There is none in time.
    pub fn call(&mut self, command: impl Fn(&Handle) -> Request) -> Result<Reply, Failure> {
        let mut pending = None;
        for _ in 0..PATIENCE_ROUNDS {
            pending = pending.or_else(|| self.send(self.leader()?, &command));
            self.round()?;
            match pending.as_mut().map(|pending| self.poll(pending)).transpose()?.flatten() {
                Some(Some(response)) => return Ok(delivered(response)),
                Some(None) => pending = None,
                None => {}
            }
        }
        Err(Failure::new(Invariant::Progress, "a request gets no response"))
    }

    /// Waits until all nodes have applied the same entries, cuts the power, and compares what their disks hold.
    ///
    /// # Errors
    /// A disk cannot be recovered, or two states differ.
    pub fn compare_states(&mut self) -> Result<(), Failure> {
        self.heal()?;
        self.until("all nodes have applied the same entries", |cluster| {
            let statuses = || cluster.hosts.iter().filter_map(Host::status);
            let last = statuses().map(|status| status.last_index).max();
            statuses().all(|status| Some(status.applied_index) == last)
        })?;
        let mut states: BTreeMap<Seq, Vec<Vec<u8>>> = BTreeMap::new();
        for (index, host) in self.hosts.iter_mut().enumerate() {
            host.crash(Crash::Power);
            let (layout, engine) = (Layout::new(&host.settings.data), &host.settings.engine);
            let open = || recover::<State, _>(&host.disk.fs(), &layout, engine, LogId(1), &|_, _| ());
            let recovered = with_newest_version(host.running_format, open)
                .map_err(|error| Failure::new(Invariant::Recovery, format!("node {index}: {error}")))?;
            // Recovery does not read the segments that a checkpoint covers.
            for segment in layout.indexes(&host.disk.fs()).unwrap_or_default() {
                let read = comb_storage::engine::index_file::rebuild(
                    &host.disk.fs(),
                    &layout,
                    recovered.parts.log,
                    segment,
                );
                check(
                    read.is_ok() || recovered.parts.dropped.contains(&segment),
                    Invariant::Recovery,
                    || format!("node {index}: {read:?}"),
                )?;
            }
            let mut records = Vec::new();
            Snapshot::default().slice(&recovered.machine, usize::MAX, &mut |record| {
                let mut bytes = Vec::new();
                record.encode(&mut bytes);
                records.push(bytes);
            });
            records.sort_unstable();
            let seq = recovered.parts.last_seq;
            let first = states.entry(seq).or_insert_with(|| records.clone());
            check(*first == records, Invariant::Consensus, || {
                let differing = first.iter().filter(|record| !records.contains(record));
                format!(
                    "node {index} has another state at seq {seq}; it lacks {:?}",
                    differing.collect::<Vec<_>>()
                )
            })?;
        }
        // The leader can have written one more group since it published its status.
        check(states.len() <= 2, Invariant::Consensus, || format!("the nodes end at {:?}", states.keys()))
    }
}
