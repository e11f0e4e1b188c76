//! A single-threaded test cluster with a virtual clock, a seeded network and simulated disks. Links preserve
//! message order but may drop messages.
//!
//! A test calls `Cluster::run`, which advances the clock in steps of 5 ms. Each step may inject a crash or a
//! partition, and then lets every member receive its due messages, run its Raft driver, write to its disk and
//! apply committed entries. The faults and delays are drawn from the seed, so a failure can be replayed.
//!
//! Safety is checked throughout by `InvariantChecker`. `Cluster::heal_and_check` checks at the end that the
//! cluster recovers and has lost no acknowledged entry.

use std::collections::{BTreeMap, VecDeque};

use prost::bytes::Bytes;
use raft::eraftpb::Message;

use crate::config::{Settings, SnapshotPolicy};
use crate::driver::{ChangeRequest, Input, Response, Role, splitmix64};
use crate::entry::EntryId;
use crate::identity::{ClusterId, Identity};
use crate::machine::{Observer, StateMachine};
use crate::membership::{MemberId, Membership};
use crate::sim::disk::{Faults, SimDisk};
use crate::sim::member::Member;
use crate::sim::test_machine::TestMachine;
use crate::storage::recovery::StartMode;

const STEP_MS: u64 = 5;
const TICK_MS: u64 = 50;
/// How long a starved member runs in each period of [`Cluster::starved_ms`].
const SLICE_MS: u64 = 50;

type MessageFilter = Box<dyn Fn(&Message) -> bool>;

/// The probability of each fault per step, in thousandths.
#[derive(Debug, Clone, Default)]
pub(crate) struct FaultRates {
    pub(crate) loss: u64,
    pub(crate) crash: u64,
    pub(crate) partition: u64,
    pub(crate) ignores_fsync: bool,
}

pub(crate) struct Cluster {
    pub(crate) hosts: BTreeMap<MemberId, Host>,
    /// The messages in transit from one member to another, each with its time of arrival.
    links: BTreeMap<(MemberId, MemberId), VecDeque<(u64, Message)>>,
    /// The member that is cut off from all others, and until when.
    partition: Option<(MemberId, u64)>,
    pub(crate) now: u64,
    /// If nonzero, simulates CPU starvation: each member processes and sends messages only during a brief
    /// slice of every period of this many milliseconds. Its clock keeps ticking.
    pub(crate) starved_ms: u64,
    /// Selects messages that the network always drops.
    pub(crate) lost: Option<MessageFilter>,
    random: u64,
    settings: Settings,
    /// The payloads of the unanswered proposals, by request ID.
    requests: BTreeMap<u64, Vec<u8>>,
    next_request: u64,
    /// The proposals that were reported as successful, and must therefore survive every fault.
    pub(crate) acked: Vec<(EntryId, Vec<u8>)>,
    pub(crate) changes: Vec<Response<usize>>,
    pub(crate) reads: Vec<Response<usize>>,
    pub(crate) checker: InvariantChecker,
    seed: u64,
}

/// A simulated machine. Its disks outlive crashes of the member that runs on it.
pub(crate) struct Host {
    /// The running process, or `None` between a crash and `restart_at`.
    pub(crate) member: Option<Member<TestMachine>>,
    pub(crate) log: SimDisk,
    snapshots: SimDisk,
    pub(crate) restart_at: u64,
    /// Whether the state machine is too busy to take any work.
    pub(crate) is_applier_stalled: bool,
    disk_free_at: u64,
    /// The fixed duration of an fsync. By default writes are instant, with random pauses between them.
    fsync_ms: Option<u64>,
    /// When the write in progress finishes.
    write_ends_at: Option<u64>,
    starts: u64,
}

/// Invariant checker: all members have the same state hash at each index, and each term has one leader.
#[derive(Default)]
pub(crate) struct InvariantChecker {
    hashes: BTreeMap<u64, u128>,
    leaders: BTreeMap<u64, MemberId>,
}

impl InvariantChecker {
    fn compare(&mut self, machine: &TestMachine, applied: EntryId) {
        let hash = machine.state_hash();
        let known = *self.hashes.entry(applied.index).or_insert(hash);
        assert_eq!(known, hash, "members diverge at {}", applied.index);
    }
}

impl Observer<TestMachine> for InvariantChecker {
    fn on_batch(&mut self, machine: &TestMachine, applied: EntryId, _: &[(EntryId, usize)]) {
        self.compare(machine, applied);
    }

    fn on_restored(&mut self, machine: &TestMachine, applied: EntryId) {
        self.compare(machine, applied);
    }
}

pub(crate) fn settings() -> Settings {
    Settings {
        snapshots: SnapshotPolicy {
            every_entries: 100,
            every_bytes: 1 << 20,
            retain_entries: 30,
            retain_bytes: 0,
            retain_bytes_max: 1 << 20,
            defer_bytes_max: 1 << 20,
        },
        promotion_lag_max: 20,
        ..Settings::default()
    }
}

impl Cluster {
    pub(crate) fn new(seed: u64, members: u64) -> Self {
        let membership = Membership::initial((1..=members).map(|id| (id, format!("member-{id}:1"))));
        let mut cluster = Self {
            hosts: BTreeMap::new(),
            links: BTreeMap::new(),
            partition: None,
            now: 0,
            starved_ms: 0,
            lost: None,
            random: seed,
            settings: settings(),
            requests: BTreeMap::new(),
            next_request: 1,
            acked: Vec::new(),
            changes: Vec::new(),
            reads: Vec::new(),
            checker: InvariantChecker::default(),
            seed,
        };

        for id in 1..=members {
            let identity = Identity { cluster: ClusterId(7), member: id, incarnation: id };
            let mode = StartMode::Bootstrap { identity: identity.clone(), membership: membership.clone() };
            cluster.add_host(identity, &mode);
        }
        cluster
    }

    pub(crate) fn join(&mut self, id: MemberId) {
        let identity = Identity { cluster: ClusterId(7), member: id, incarnation: id };
        let mode = StartMode::Join { identity: identity.clone() };
        self.add_host(identity, &mode);
    }

    fn add_host(&mut self, identity: Identity, mode: &StartMode) {
        let id = identity.member;
        let log = SimDisk::new(self.seed ^ (id << 32));
        let snapshots = SimDisk::new(self.seed ^ (id << 40));
        let member = Member::open(
            log.backend(),
            snapshots.backend(),
            mode,
            TestMachine::default(),
            &self.settings,
            self.seed,
        )
        .unwrap();

        let machine = Host {
            member: Some(member),
            log,
            snapshots,
            restart_at: 0,
            is_applier_stalled: false,
            disk_free_at: 0,
            fsync_ms: None,
            write_ends_at: None,
            starts: 1,
        };
        self.hosts.insert(id, machine);
    }

    fn random_below(&mut self, below: u64) -> u64 {
        self.random = self.random.wrapping_add(0x9e37_79b9_7f4a_7c15);
        splitmix64(self.random) % below
    }

    /// Runs for `millis` of virtual time. If `load` is set, clients propose entries.
    pub(crate) fn run(&mut self, millis: u64, rates: &FaultRates, load: bool) {
        let until = self.now + millis;
        for machine in self.hosts.values() {
            let faults = Faults { ignores_fsync: rates.ignores_fsync, ..Faults::default() };
            machine.log.set_faults(faults);
        }

        while self.now < until {
            self.now += STEP_MS;
            self.inject_faults(rates);
            if load && self.random_below(4) == 0 {
                self.propose();
            }
            let ids: Vec<MemberId> = self.hosts.keys().copied().collect();
            for id in ids {
                self.step_host(id, rates);
            }
        }
    }

    fn inject_faults(&mut self, rates: &FaultRates) {
        let victim = 1 + self.random_below(u64::try_from(self.hosts.len()).unwrap());
        if self.random_below(1_000) < rates.crash {
            let pause = self.random_below(2_000);
            self.crash(victim, pause);
        }
        if self.random_below(1_000) < rates.partition {
            self.partition = Some((victim, self.now + 500 + self.random_below(1_500)));
        }
        if self.partition.is_some_and(|(_, until)| self.now > until) {
            self.partition = None;
        }
    }

    /// Simulates a power failure of one host that lasts `pause` milliseconds.
    pub(crate) fn crash(&mut self, id: MemberId, pause: u64) {
        let machine = self.hosts.get_mut(&id).unwrap();
        machine.log.crash();
        machine.snapshots.crash();
        machine.member = None;
        machine.write_ends_at = None;
        machine.restart_at = self.now + pause;
        self.links.retain(|(from, to), _| *from != id && *to != id);
    }

    fn step_host(&mut self, id: MemberId, rates: &FaultRates) {
        if self.hosts[&id].member.is_none() {
            if self.now >= self.hosts[&id].restart_at {
                self.restart(id);
            }
            return;
        }

        // The offsets keep the members from ticking and running in lockstep.
        if (self.now + id * STEP_MS).is_multiple_of(TICK_MS) {
            self.member(id).step(Input::Tick);
        }
        if self.starved_ms > 0 && (self.now + id * self.starved_ms / 3) % self.starved_ms >= SLICE_MS {
            return;
        }

        self.deliver_due_messages(id);
        self.member(id).turn().unwrap();
        if let Some(fsync_ms) = self.hosts[&id].fsync_ms {
            self.write_slowly(id, fsync_ms);
        } else if self.member(id).has_pending_write() && self.now >= self.hosts[&id].disk_free_at {
            self.member(id).write().unwrap();
            let stall =
                if self.random_below(200) == 0 { self.random_below(400) } else { self.random_below(10) };
            self.hosts.get_mut(&id).unwrap().disk_free_at = self.now + stall;
        }

        let machine = self.hosts.get_mut(&id).unwrap();
        if !machine.is_applier_stalled {
            machine.member.as_mut().unwrap().apply(&mut self.checker).unwrap();
        }
        if self.random_below(20) == 0 {
            self.member(id).build().unwrap();
        }
        self.fetch(id, rates);
        self.collect(id, rates);
    }

    fn deliver_due_messages(&mut self, id: MemberId) {
        for (from, _) in self.links.keys().copied().filter(|(_, to)| *to == id).collect::<Vec<_>>() {
            while let Some((due, _)) = self.links[&(from, id)].front() {
                if *due > self.now {
                    break;
                }
                let (_, message) = self.links.get_mut(&(from, id)).unwrap().pop_front().unwrap();
                self.member(id).step(Input::Message(message));
            }
        }
    }

    pub(crate) fn set_fsync_ms(&mut self, id: MemberId, millis: u64) {
        self.hosts.get_mut(&id).unwrap().fsync_ms = Some(millis);
    }

    /// Starts the member's pending write, or completes it once `fsync_ms` have passed.
    fn write_slowly(&mut self, id: MemberId, fsync_ms: u64) {
        let machine = self.hosts.get_mut(&id).unwrap();
        let member = machine.member.as_mut().unwrap();
        if machine.write_ends_at.is_none() && member.has_pending_write() {
            let duration_ms = if member.begin_write() { fsync_ms } else { 0 };
            machine.write_ends_at = Some(self.now + duration_ms);
        }
        if machine.write_ends_at.take_if(|at| *at <= self.now).is_some() {
            member.write().unwrap();
        }
    }

    fn restart(&mut self, id: MemberId) {
        let machine = self.hosts.get_mut(&id).unwrap();
        machine.starts += 1;
        let member = Member::open(
            machine.log.backend(),
            machine.snapshots.backend(),
            &StartMode::Existing,
            TestMachine::default(),
            &self.settings,
            self.seed ^ machine.starts,
        );
        machine.member = Some(member.unwrap());
    }

    /// Transfers the next chunk of the snapshot that the member is downloading, if any.
    fn fetch(&mut self, id: MemberId, rates: &FaultRates) {
        let Some((from, entry, number)) = self.member(id).next_chunk() else { return };
        if self.is_partitioned(id, from) || self.random_below(1_000) < rates.loss {
            return;
        }

        let Some(source) = self.hosts.get_mut(&from).and_then(|machine| machine.member.as_mut()) else {
            self.member(id).receive_chunk(entry, number, None).unwrap();
            return;
        };
        let chunk = source.serve_chunk(id, entry.index, number);
        self.member(id).receive_chunk(entry, number, chunk.as_ref()).unwrap();
    }

    /// Puts the member's outgoing messages on the network, and records its responses to clients.
    fn collect(&mut self, id: MemberId, rates: &FaultRates) {
        let status = self.member(id).status().clone();
        if status.role == Role::Leader {
            let known = *self.checker.leaders.entry(status.term).or_insert(id);
            assert_eq!(known, id, "two leaders in term {}", status.term);
        }

        for message in self.member(id).take_messages() {
            let to = message.to;
            let is_lost = self.lost.as_ref().is_some_and(|lost| lost(&message));
            if is_lost || self.is_partitioned(id, to) || self.random_below(1_000) < rates.loss {
                // The sender notices only half of the losses.
                if self.random_below(2) == 0 {
                    self.member(id).step(Input::Unreachable { peer: to });
                }
                continue;
            }

            // A message never arrives before the previous one on the same link.
            let delay = 1 + self.random_below(20);
            let link = self.links.entry((id, to)).or_default();
            let due = link.back().map_or(0, |(due, _)| *due).max(self.now + delay);
            link.push_back((due, message));
        }

        for response in self.member(id).take_responses() {
            match response {
                Response::Proposal { request, result } => {
                    let text = self.requests.remove(&request).unwrap();
                    if let Ok((entry, _)) = result {
                        self.acked.push((entry, text));
                    }
                }
                Response::Change { .. } | Response::Transfer { .. } => self.changes.push(response),
                Response::Read { .. } => self.reads.push(response),
            }
        }
    }

    fn is_partitioned(&self, a: MemberId, b: MemberId) -> bool {
        self.partition.is_some_and(|(victim, _)| victim == a || victim == b)
    }

    pub(crate) fn member(&mut self, id: MemberId) -> &mut Member<TestMachine> {
        self.hosts.get_mut(&id).unwrap().member.as_mut().unwrap()
    }

    /// The leader of the highest term.
    pub(crate) fn leader(&self) -> Option<(MemberId, u64)> {
        self.hosts
            .iter()
            .filter_map(|(id, machine)| Some((*id, machine.member.as_ref()?.status().leader_ready_term?)))
            .max_by_key(|(_, term)| *term)
    }

    pub(crate) fn propose(&mut self) {
        let Some((leader, term)) = self.leader() else { return };
        let request = self.next_request;
        self.next_request += 1;

        let length = usize::try_from(self.random_below(200)).unwrap();
        let text = format!("{request}:{}", "x".repeat(length)).into_bytes();
        self.requests.insert(request, text.clone());
        self.member(leader).step(Input::Propose { request, term, data: Bytes::from(text) });
    }

    pub(crate) fn change(&mut self, change: ChangeRequest) {
        let (leader, _) = self.leader().expect("there is a leader");
        self.member(leader).step(Input::Change { request: 0, change });
    }

    /// Runs without faults until all members converge, then checks that no acknowledged entry was lost.
    pub(crate) fn heal_and_check(&mut self) {
        self.partition = None;
        for machine in self.hosts.values_mut() {
            machine.restart_at = machine.restart_at.min(self.now);
        }
        self.run(12_000, &FaultRates::default(), true);
        self.run(3_000, &FaultRates::default(), false);

        let (leader, _) = self.leader().expect("the cluster elects a leader again");
        let membership = self.member(leader).status().membership.clone();
        let applied = self.member(leader).applied();
        let lines = self.member(leader).machine().lines.clone();
        for member in membership.members() {
            let own = self.member(member.id);
            assert_eq!(own.applied(), applied, "member {} has not caught up", member.id);
            assert_eq!(own.machine().lines, lines, "member {} has a different state", member.id);
        }

        let mut by_text = std::collections::BTreeSet::new();
        for line in lines.iter() {
            assert!(by_text.insert(line.clone()), "an entry was applied twice");
        }
        for (entry, text) in &self.acked {
            assert!(by_text.contains(text), "acknowledged entry {entry:?} was lost");
        }
        assert!(!self.acked.is_empty());
    }
}
