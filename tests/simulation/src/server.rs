//! A server: the production member over simulated disks, driven by the event queue.

mod clocks;
pub(crate) mod leader;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use berth_raft::config::{Settings, SnapshotPolicy};
use berth_raft::driver::{Answer, Input, Role};
use berth_raft::entry::EntryId;
use berth_raft::identity::{ClusterId, Identity};
use berth_raft::machine::Observer;
use berth_raft::membership::Membership;
use berth_raft::sim::disk::{Faults as DiskFaults, SimDisk};
use berth_raft::sim::member::Member;
use berth_raft::storage::recovery::Birth;
use berth_scheduler::clock::{self, Boot, Clock, Frame};
use berth_scheduler::leader::{ConnectionId, Leader, NotApplied, Ticket};
use berth_scheduler::raft_log::views::{Publisher, Views};
use berth_types::command::reply::Applied;
use berth_types::id;
use berth_types::time::Timestamp;
use raft::eraftpb::Message;

use crate::checks::machine::{CheckedMachine, Shared, Watcher};
use crate::options::Options;
use crate::runtime::events::{Event, Life};
use crate::runtime::network::Site;
use crate::server::leader::Arrival;
use crate::simulation::Simulation;

pub(crate) const SERVERS: u64 = 3;
pub(crate) const CLUSTER: id::ClusterId = id::ClusterId(7);
/// The time between two ticks of consensus.
const TICK_MS: u64 = 50;
/// The time between two ticks of the leader.
const LEAD_TICK_MS: u64 = 100;

/// A machine with a server, or with what a server left.
#[derive(Debug)]
pub(crate) struct Server {
    pub(crate) id: u64,
    pub(crate) life: Life,
    pub(crate) log: SimDisk,
    pub(crate) snapshots: SimDisk,
    pub(crate) up: Option<Running>,
    /// The power fails during the next writes.
    pub(crate) doomed: bool,
    /// Until then the disk does nothing.
    pub(crate) stalled_until: u64,
    /// Until then the process is paused.
    pub(crate) paused_until: u64,
    /// By how much the wall clock is wrong at the moment, in addition to its skew.
    pub(crate) wrong: i64,
    born: bool,
    skew: u64,
}

/// The outcome of a proposal, with its term.
pub(crate) type Outcome = (u64, Ticket, Result<(EntryId, Arc<Applied>), NotApplied>);

#[derive(Debug)]
pub(crate) struct Running {
    pub(crate) member: Member<CheckedMachine>,
    watcher: Watcher,
    pub(crate) views: Views,
    pub(crate) clock: Clock,
    pub(crate) frame: Frame,
    pub(crate) leader: Option<Leader>,
    /// The last entry of the view that the leader has.
    pub(crate) seen: EntryId,
    pub(crate) arrivals: VecDeque<Arrival>,
    pub(crate) outcomes: VecDeque<Outcome>,
    /// The connections of agents that are open here.
    pub(crate) agents: BTreeSet<ConnectionId>,
    pub(crate) waiting: BTreeMap<u64, Waiting>,
    pub(crate) requests: u64,
    pub(crate) turning: bool,
    started: u64,
    last_tick: u64,
    batching: Batching,
    writing: bool,
    applying: bool,
    building: bool,
    fetching: bool,
}

/// The state of proposal batching after the previous turn.
#[derive(Debug, Default)]
struct Batching {
    held: usize,
    leads: bool,
    deadline: Option<Duration>,
    /// Consecutive ticks at which the member held proposals without leading.
    stranded_ticks: u32,
}

/// What waits for the outcome of a proposal.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Waiting {
    Leader(u64, Ticket),
    Client { request: usize, try_number: u32 },
}

impl Server {
    pub(crate) fn new(id: u64, options: &Options, skew: u64) -> Server {
        Server {
            id,
            life: 0,
            log: SimDisk::new(options.seed ^ (id << 32)),
            snapshots: SimDisk::new(options.seed ^ (id << 40)),
            up: None,
            doomed: false,
            stalled_until: 0,
            paused_until: 0,
            wrong: 0,
            born: false,
            skew,
        }
    }

    /// The time on the server's wall clock.
    pub(crate) fn wall(&self, now: u64) -> Timestamp {
        Timestamp((crate::simulation::EPOCH + now + self.skew).saturating_add_signed(self.wrong))
    }

    pub(crate) fn clocks(&self, now: u64) -> clock::Now {
        clock::Now { wall: self.wall(now), boot: Boot(now) }
    }

    /// The time on the server's monotonic clock.
    pub(crate) fn steady(&self, now: u64) -> u64 {
        now - self.up.as_ref().map_or(0, |up| up.started)
    }

    fn open(&mut self, options: &Options, history: &Shared, now: u64) -> Result<Running, String> {
        let membership = Membership::first((1..=SERVERS).map(|id| (id, format!("member-{id}:1"))));
        let identity = Identity { cluster: ClusterId(CLUSTER.0), member: self.id, incarnation: self.id };
        let birth = if self.born { Birth::Existing } else { Birth::Bootstrap { identity, membership } };
        let settings = settings(options);
        let initial = CheckedMachine::new(history.clone());
        let seed = options.seed ^ self.life;
        let member =
            Member::open(self.log.backend(), self.snapshots.backend(), &birth, initial, &settings, seed)
                .map_err(|error| format!("server {} does not start from its disk: {error:?}", self.id))?;
        self.born = true;
        let (publisher, views) = Publisher::new();
        let mut watcher = Watcher { publisher, history: history.clone(), restored: 0 };
        watcher.on_restored(member.machine(), member.applied());
        watcher.restored = 0;
        let clocks = self.clocks(now);
        let mut clock = Clock::new(clocks, false);
        let frame = clock.look(clocks, views.latest().state.time());
        Ok(Running {
            member,
            watcher,
            views,
            clock,
            frame,
            leader: None,
            seen: EntryId::default(),
            arrivals: VecDeque::new(),
            outcomes: VecDeque::new(),
            agents: BTreeSet::new(),
            waiting: BTreeMap::new(),
            requests: 0,
            turning: false,
            started: now,
            last_tick: now,
            batching: Batching::default(),
            writing: false,
            applying: false,
            building: false,
            fetching: false,
        })
    }
}

/// The settings of production, except that snapshots are taken often enough to matter within a minute.
fn settings(options: &Options) -> Settings {
    Settings {
        snapshots: SnapshotPolicy {
            every_entries: options.snapshot_every,
            keep_entries: options.log_kept,
            keep_bytes: 0,
            ..SnapshotPolicy::default()
        },
        batching_threshold: options.batching_threshold,
        ..Settings::default()
    }
}

impl Simulation {
    pub(crate) fn server(&mut self, id: u64) -> &mut Server {
        let at = usize::try_from(id - 1).expect("ids are small");
        &mut self.servers[at]
    }

    /// The process of a server, if it is still the one with this number.
    pub(crate) fn running(&mut self, id: u64, life: Life) -> Option<&mut Running> {
        let server = self.server(id);
        server.up.as_mut().filter(|_| server.life == life)
    }

    pub(crate) fn start_server(&mut self, id: u64) {
        let (now, options, history) = (self.now, self.options.clone(), self.history.clone());
        let server = self.server(id);
        server.life += 1;
        // A server that was to lose power may have been killed before.
        server.log.set_faults(DiskFaults { lies_about_sync: options.disks_lie, ..DiskFaults::default() });
        server.snapshots.set_faults(DiskFaults::default());
        if server.born && self.faults.interrupts_recovery() {
            self.doom(id);
        }
        let server = self.server(id);
        match server.open(&options, &history, now) {
            Ok(running) => server.up = Some(running),
            Err(_) if server.doomed => return self.server_loses_power(id),
            Err(what) => return self.fail(what),
        }
        let life = server.life;
        self.events.plan(now + 7 * id, Event::RaftTick { server: id, life });
        self.events.plan(now + 11 * id, Event::LeadTick { server: id, life });
        self.events.plan(now, Event::ClockRound { server: id, life });
        self.settle(id);
    }

    /// Makes the next writes of this server end in the middle.
    pub(crate) fn doom(&mut self, id: u64) {
        let (log, snapshots) = (self.faults.writes_left(), self.faults.writes_left());
        let lies = self.options.disks_lie;
        let server = self.server(id);
        server.doomed = true;
        server.log.set_faults(DiskFaults {
            dies_after: Some(log),
            lies_about_sync: lies,
            ..DiskFaults::default()
        });
        server.snapshots.set_faults(DiskFaults { dies_after: Some(snapshots), ..DiskFaults::default() });
    }

    pub(crate) fn server_loses_power(&mut self, id: u64) {
        let server = self.server(id);
        let torn = server.log.unsynced() + server.snapshots.unsynced() > 0;
        server.log.crash();
        server.snapshots.crash();
        self.counts.torn_writes += u64::from(torn);
        self.server_is_gone(id);
    }

    /// Ends the process. Its machine runs on.
    pub(crate) fn server_is_killed(&mut self, id: u64) {
        let server = self.server(id);
        server.log.kill();
        server.snapshots.kill();
        self.server_is_gone(id);
    }

    fn server_is_gone(&mut self, id: u64) {
        let away = self.faults.server_away();
        let now = self.now;
        let server = self.server(id);
        server.up = None;
        server.doomed = false;
        server.paused_until = 0;
        let life = server.life;
        self.counts.server_crashes += 1;
        self.server_connections_end(id);
        self.events.plan(now + away, Event::RestartServer { server: id, life });
    }

    fn step(&mut self, id: u64, life: Life, input: Input<Arc<Applied>>) {
        if let Some(running) = self.running(id, life) {
            running.member.step(input);
            self.settle(id);
        }
    }

    pub(crate) fn on_raft_tick(&mut self, id: u64, life: Life) {
        let now = self.now;
        let Some(running) = self.running(id, life) else { return };
        let elapsed_ticks = (now - std::mem::replace(&mut running.last_tick, now)) / TICK_MS;
        let batching = &mut running.batching;
        batching.stranded_ticks =
            if batching.held > 0 && !batching.leads { batching.stranded_ticks + 1 } else { 0 };
        if batching.stranded_ticks > 2 {
            return self.fail(format!("server {id} still holds proposals after it stepped down"));
        }
        if elapsed_ticks > 1 {
            running.member.step(Input::TicksMissed { ticks: elapsed_ticks - 1 });
        }
        self.events.plan(now + TICK_MS, Event::RaftTick { server: id, life });
        self.step(id, life, Input::Tick);
    }

    pub(crate) fn on_lead_tick(&mut self, id: u64, life: Life) {
        if self.running(id, life).is_some() {
            self.events.plan(self.now + LEAD_TICK_MS, Event::LeadTick { server: id, life });
            self.lead_tick(id);
            self.settle(id);
        }
    }

    pub(crate) fn on_raft(&mut self, from: u64, to: u64, life: Life, message: Message) {
        if !self.network.is_cut(Site::Server(from), Site::Server(to)) {
            self.step(to, life, Input::Message(message));
        }
    }

    pub(crate) fn on_written(&mut self, id: u64, life: Life) {
        let (now, stalled_until) = (self.now, self.server(id).stalled_until);
        let Some(running) = self.running(id, life) else { return };
        if stalled_until > now {
            return self.events.plan(stalled_until, Event::Written { server: id, life });
        }
        running.writing = false;
        let written = running.member.write();
        self.go_on(id, written.err());
    }

    pub(crate) fn on_apply(&mut self, id: u64, life: Life) {
        let Some(running) = self.running(id, life) else { return };
        running.applying = false;
        let applied = running.member.apply(&mut running.watcher);
        let installs = std::mem::take(&mut running.watcher.restored);
        self.counts.snapshot_installs += installs;
        self.go_on(id, applied.err());
    }

    pub(crate) fn on_build(&mut self, id: u64, life: Life) {
        let Some(running) = self.running(id, life) else { return };
        running.building = false;
        let built = running.member.build();
        self.counts.snapshots_built += 1;
        self.go_on(id, built.err());
    }

    /// Fetches the next chunk of a snapshot from the peer that has it.
    pub(crate) fn on_fetch(&mut self, id: u64, life: Life) {
        let Some(running) = self.running(id, life) else { return };
        running.fetching = false;
        let Some((from, entry, number)) = running.member.wants_chunk() else { return };
        let (here, there) = (Site::Server(id), Site::Server(from));
        let cut =
            self.network.is_cut(here, there) || self.network.is_cut(there, here) || self.network.loses();
        let paused = self.server(from).paused_until > self.now;
        let source = self.server(from).up.as_mut().filter(|_| !cut && !paused);
        let chunk = source.and_then(|source| source.member.serve_chunk(id, entry.index, number));
        self.settle(from);
        let Some(running) = self.running(id, life) else { return };
        let taken = running.member.take_chunk(entry, number, chunk.as_ref());
        self.go_on(id, taken.err());
    }

    fn go_on(&mut self, id: u64, error: Option<berth_raft::storage::recovery::Error>) {
        match error {
            None => self.settle(id),
            Some(_) if self.server(id).doomed => self.server_loses_power(id),
            Some(error) => self.fail(format!("server {id} cannot use its disk: {error}")),
        }
    }

    /// Lets the driver decide, carries out what it wants, and plans the work that takes time.
    pub(crate) fn settle(&mut self, id: u64) {
        let Some(running) = self.server(id).up.as_mut() else { return };
        if let Err(error) = running.member.turn() {
            return self.go_on(id, Some(error));
        }
        let status = running.member.status().clone();
        let messages = running.member.take_messages();
        let answers = running.member.take_answers();
        if status.role == Role::Leader {
            self.history.lock().leads(status.term, id);
        }
        for message in messages {
            self.send(id, message);
        }
        for answer in answers {
            self.answer(id, answer);
        }
        self.observe_batching(id);
        self.lead_or_not(id, status.leader_ready_term);
        self.plan_work(id);
    }

    /// Counts held proposals, checks that none is lost, and schedules the batcher's deadline.
    fn observe_batching(&mut self, id: u64) {
        let server = self.server(id);
        let life = server.life;
        let Some(running) = server.up.as_mut() else { return };
        let member = &running.member;
        if running.waiting.len() != member.unanswered_proposals() {
            return self.fail(format!("server {id} has dropped a proposal without an answer"));
        }
        let (held, deadline) = (member.held_proposals(), member.batch_deadline());
        let leads = member.status().role == Role::Leader;
        let current = Batching { held, leads, deadline, ..running.batching };
        let previous = std::mem::replace(&mut running.batching, current);
        self.counts.batched_proposals += held.saturating_sub(previous.held) as u64;
        self.counts.batching_step_downs += u64::from(previous.leads && !leads && held > 0);
        if let Some(at) = deadline.filter(|_| deadline != previous.deadline) {
            let at = u64::try_from(at.as_millis()).expect("virtual time fits 64 bits");
            self.events.plan(at, Event::BatchDeadline { server: id, life });
        }
    }

    fn send(&mut self, from: u64, message: Message) {
        let to = message.to;
        if self.network.is_cut(Site::Server(from), Site::Server(to)) || self.network.loses() {
            if self.network.tells_of_loss()
                && let Some(running) = self.server(from).up.as_mut()
            {
                running.member.step(Input::Unreachable { peer: to });
            }
            return;
        }
        let at = self.network.arrival(from, to, self.now);
        let life = self.server(to).life;
        self.events.plan(at, Event::Raft { from, to, life, message: Box::new(message) });
    }

    fn answer(&mut self, id: u64, answer: Answer<Arc<Applied>>) {
        let Answer::Proposal { request, result } = answer else { return };
        self.counts.slow_commits +=
            u64::from(result.is_ok() && self.faults.slow_fsync_ms(self.now).is_some());
        let Some(running) = self.server(id).up.as_mut() else { return };
        match running.waiting.remove(&request) {
            Some(Waiting::Leader(term, ticket)) => {
                running.outcomes.push_back((term, ticket, result.map_err(NotApplied::from)));
                self.plan_lead_turn(id);
            }
            Some(Waiting::Client { request, try_number }) => {
                self.answer_client(id, request, try_number, result)
            }
            None => {}
        }
    }

    fn plan_work(&mut self, id: u64) {
        let now = self.now;
        let mut write = self.faults.write_time(self.options.write_max);
        let slow_fsync_ms = self.faults.slow_fsync_ms(now);
        let (apply, build, fetch) = (self.faults.short(2), self.faults.short(40), self.network.delay());
        let server = self.server(id);
        let (life, disk_free) = (server.life, server.stalled_until.max(now));
        let Some(running) = server.up.as_mut() else { return };
        let (wants_write, wants_apply) = (running.member.wants_write(), running.member.wants_apply());
        let (wants_build, wants_chunk) =
            (running.member.wants_build(), running.member.wants_chunk().is_some());
        let write_now = begins(&mut running.writing, wants_write);
        if write_now
            && let Some(delay) = slow_fsync_ms
            && running.member.begin_write()
        {
            write += delay;
        }
        let apply_now = begins(&mut running.applying, wants_apply);
        let build_now = begins(&mut running.building, wants_build);
        let fetch_now = begins(&mut running.fetching, wants_chunk);
        let news = running.leader.is_some() && running.views.latest().applied > running.seen;
        if write_now {
            self.events.plan(disk_free + write, Event::Written { server: id, life });
        }
        if apply_now {
            self.events.plan(now + apply, Event::Apply { server: id, life });
        }
        if build_now {
            self.events.plan(now + build, Event::Build { server: id, life });
        }
        if fetch_now {
            self.events.plan(now + fetch, Event::Fetch { server: id, life });
        }
        if news {
            self.plan_lead_turn(id);
        }
    }
}

/// Returns true when work is wanted and not yet planned, and marks it as planned.
fn begins(on_its_way: &mut bool, wanted: bool) -> bool {
    wanted && !std::mem::replace(on_its_way, true)
}
