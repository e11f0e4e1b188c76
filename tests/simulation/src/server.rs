//! A simulated server: the production Raft member on simulated disks, driven by the event queue.
//!
//! Each event handler gives the member one input, or completes one of its I/O operations, and then calls
//! `drive`. That sends the member's messages, routes the outcomes of proposals to their `Waiter`s, and
//! schedules an event for each kind of pending I/O: writing the log, applying entries, and building or
//! fetching a snapshot. Those events have random delays, so each seed interleaves them differently.
//!
//! A `Server` holds what survives a crash, such as the disks, and `Running` is the process. Each start
//! increments the generation, and events for an earlier generation are ignored. Times are simulated
//! milliseconds.

mod clocks;
pub(crate) mod leader;
mod members;
pub(crate) mod notifier;
mod quorum;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use berth_raft::config::{Settings, SnapshotPolicy};
use berth_raft::driver::{Input, Response, Role};
use berth_raft::entry::EntryId;
use berth_raft::identity::{ClusterId, Identity};
use berth_raft::machine::Observer;
use berth_raft::membership::Membership;
use berth_raft::sim::disk::{Faults as DiskFaults, SimDisk};
use berth_raft::sim::member::Member;
use berth_raft::storage::recovery::StartMode;
use berth_scheduler::clock::{self, BootTime, Calibration, Clock};
use berth_scheduler::leader::{ConnectionId, Leader, NotApplied, ProposalId};
use berth_scheduler::notifier::InFlight;
use berth_scheduler::raft_log::views::{Publisher, Views};
use berth_state::State;
use berth_types::command::reply::Applied;
use berth_types::id;
use berth_types::time::Timestamp;
use raft::eraftpb::Message;

use crate::checks::machine::{CheckedMachine, SharedHistory, Watcher};
use crate::locks::Call;
use crate::options::Options;
use crate::runtime::events::{Event, Generation};
use crate::runtime::network::Endpoint;
use crate::server::leader::{AgentEvent, LateReport};
use crate::server::quorum::Quorum;
use crate::simulation::Simulation;

/// The number of servers at each site.
pub(crate) const SERVERS: u64 = 3;
/// The server that founds the cluster, and adds the others.
const FOUNDER: u64 = 1;
pub(crate) const CLUSTER: id::ClusterId = id::ClusterId(7);
/// The Raft tick interval.
const TICK_MS: u64 = 50;
/// The leader tick interval.
const LEADER_TICK_MS: u64 = 100;

/// A server host. It outlives the server process.
#[derive(Debug)]
pub(crate) struct Server {
    pub(crate) id: u64,
    /// The Raft ID of the latest member on this host. It equals `id` until that member is replaced.
    pub(crate) member_id: u64,
    /// How the next process starts, or `None` while the host waits to join the cluster again.
    pub(crate) start_mode: Option<StartMode>,
    /// A disk is full or fails its next fsync.
    pub(crate) has_failing_disk: bool,
    pub(crate) generation: Generation,
    pub(crate) log: SimDisk,
    pub(crate) snapshots: SimDisk,
    pub(crate) up: Option<Running>,
    /// The host will lose power during its next writes.
    pub(crate) doomed: bool,
    /// The disk is stalled until this time.
    pub(crate) stalled_until: u64,
    /// The process is paused until this time.
    pub(crate) paused_until: u64,
    /// The currently injected wall clock offset, in addition to the skew.
    pub(crate) clock_offset: i64,
    skew: u64,
}

/// The outcome of a proposal, with its term.
pub(crate) type Outcome = (u64, ProposalId, Result<(EntryId, Arc<Applied>), NotApplied>);

#[derive(Debug)]
pub(crate) struct Running {
    pub(crate) member: Member<CheckedMachine>,
    watcher: Watcher,
    pub(crate) views: Views,
    pub(crate) clock: Clock,
    /// The latest result of `clock`, which converts the host's clocks to the server's estimate of the time.
    pub(crate) frame: Calibration,
    pub(crate) leader: Option<Leader>,
    quorum: Quorum,
    deliveries: InFlight,
    /// The last log entry in the latest state view that the leader has received.
    pub(crate) seen: EntryId,
    pub(crate) agent_events: VecDeque<AgentEvent>,
    pub(crate) outcomes: VecDeque<Outcome>,
    pub(crate) late_reports: Vec<LateReport>,
    /// Open agent connections.
    pub(crate) agents: BTreeSet<ConnectionId>,
    /// The proposals without an outcome, by request number.
    pub(crate) waiting: BTreeMap<u64, Waiter>,
    /// The latest request number.
    pub(crate) requests: u64,
    /// Whether a `LeaderTurn` event is scheduled.
    pub(crate) turning: bool,
    started: u64,
    last_tick: u64,
    batching: Batching,

    // Each flag is set while the event that completes that kind of I/O is scheduled.
    writing: bool,
    applying: bool,
    building: bool,
    fetching: bool,
}

/// The state of the member's proposal batching when it was last observed.
#[derive(Debug, Default)]
struct Batching {
    /// The number of proposals that wait for the next batch.
    held: usize,
    leads: bool,
    deadline: Option<Duration>,
    /// Number of consecutive ticks at which the member still had batched proposals although it was not the
    /// leader.
    stranded_ticks: u32,
}

/// The party waiting for a proposal's outcome.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Waiter {
    Leader(u64, ProposalId),
    Client { request: usize, attempt: u32 },
    Instance(Call),
    Notifier(id::NotificationHandle),
}

impl Server {
    pub(crate) fn new(id: u64, options: &Options, skew: u64) -> Server {
        let identity = identity(id);
        let start_mode = if id == FOUNDER {
            let size = usize::try_from(SERVERS).expect("the cluster is small");
            StartMode::Bootstrap { identity, membership: Membership::founded(id, peer_address(id), size) }
        } else {
            StartMode::Join { identity }
        };

        Server {
            id,
            member_id: id,
            start_mode: Some(start_mode),
            has_failing_disk: false,
            generation: 0,
            log: SimDisk::new(options.seed ^ (id << 32)),
            snapshots: SimDisk::new(options.seed ^ (id << 40)),
            up: None,
            doomed: false,
            stalled_until: 0,
            paused_until: 0,
            clock_offset: 0,
            skew,
        }
    }

    /// The time on the server's wall clock.
    pub(crate) fn wall(&self, now: u64) -> Timestamp {
        Timestamp((crate::simulation::EPOCH + now + self.skew).saturating_add_signed(self.clock_offset))
    }

    pub(crate) fn clocks(&self, now: u64) -> clock::Now {
        clock::Now { wall: self.wall(now), boot: BootTime(now) }
    }

    /// The time on the server's monotonic clock.
    pub(crate) fn monotonic(&self, now: u64) -> u64 {
        now - self.up.as_ref().map_or(0, |up| up.started)
    }

    fn open(
        &mut self,
        mode: &StartMode,
        options: &Options,
        history: &SharedHistory,
        now: u64,
    ) -> Result<Running, String> {
        let is_restored = matches!(mode, StartMode::Restore { .. });
        let state = if is_restored { history.lock().latest().clone() } else { State::new() };
        let settings = settings(options);
        let initial = CheckedMachine::new(history.clone(), state);
        let seed = options.seed ^ self.generation;
        let member =
            Member::open(self.log.backend(), self.snapshots.backend(), mode, initial, &settings, seed)
                .map_err(|error| format!("server {} cannot recover from its disk: {error:?}", self.id))?;
        self.start_mode = Some(StartMode::Existing);

        // Publish the recovered state. Recovery does not count as the installation of a snapshot.
        let (publisher, views) = Publisher::new();
        let mut watcher = Watcher { publisher, history: history.clone(), restored: 0 };
        watcher.on_restored(member.machine(), member.applied());
        watcher.restored = 0;

        let clocks = self.clocks(now);
        let is_only_member = member.status().membership.members().count() == 1;
        let mut clock = Clock::new(clocks, is_only_member);
        let frame = clock.calibrate(clocks, clock::StateTime::of(&views.latest().state));

        Ok(Running {
            member,
            watcher,
            views,
            clock,
            frame,
            leader: None,
            quorum: Quorum::Unconfirmed,
            deliveries: InFlight::default(),
            seen: EntryId::default(),
            agent_events: VecDeque::new(),
            outcomes: VecDeque::new(),
            late_reports: Vec::new(),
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

pub(crate) fn identity(member: u64) -> Identity {
    Identity { cluster: ClusterId(CLUSTER.0), member, incarnation: member }
}

/// The address at which its peers reach a server.
pub(crate) fn peer_address(server: u64) -> String {
    format!("member-{server}:1")
}

/// Returns the production settings, except that snapshots are frequent enough to occur within a minute.
fn settings(options: &Options) -> Settings {
    Settings {
        snapshots: SnapshotPolicy {
            every_entries: options.snapshot_every,
            retain_entries: options.log_retained,
            retain_bytes: 0,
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

    /// Returns a server's process, unless it has been restarted since `generation`.
    pub(crate) fn running(&mut self, id: u64, generation: Generation) -> Option<&mut Running> {
        let server = self.server(id);
        if server.generation != generation {
            return None;
        }
        server.up.as_mut()
    }

    pub(crate) fn start_server(&mut self, id: u64) {
        let now = self.now;
        let options = self.options.clone();
        let history = self.history.clone();
        let server = self.server(id);
        let Some(mode) = server.start_mode.clone() else { return };

        server.generation += 1;
        server.has_failing_disk = false;

        // Clear any power failure that was armed before the previous process was killed.
        server.log.set_faults(DiskFaults { ignores_fsync: options.disks_lie, ..DiskFaults::default() });
        server.snapshots.set_faults(DiskFaults::default());
        if mode == StartMode::Existing && self.faults.interrupts_recovery() {
            self.arm_power_failure(id);
        }

        let server = self.server(id);
        match server.open(&mode, &options, &history, now) {
            Ok(running) => server.up = Some(running),
            Err(_) if server.doomed => return self.power_off_server(id),
            Err(message) => return self.fail(message),
        }

        // The offsets keep the servers from ticking in lockstep.
        let generation = server.generation;
        self.events.schedule(now + 7 * id, Event::RaftTick { server: id, generation });
        self.events.schedule(now + 11 * id, Event::LeaderTick { server: id, generation });
        self.events.schedule(now, Event::ClockPoll { server: id, generation });
        self.drive(id);
    }

    /// Arms a power failure that interrupts one of this server's next writes.
    pub(crate) fn arm_power_failure(&mut self, id: u64) {
        let log = self.faults.writes_left();
        let snapshots = self.faults.writes_left();
        let lies = self.options.disks_lie;
        let server = self.server(id);
        server.doomed = true;
        server.log.set_faults(DiskFaults {
            power_loss_after: Some(log),
            ignores_fsync: lies,
            ..DiskFaults::default()
        });
        server
            .snapshots
            .set_faults(DiskFaults { power_loss_after: Some(snapshots), ..DiskFaults::default() });
    }

    pub(crate) fn power_off_server(&mut self, id: u64) {
        let server = self.server(id);
        let torn = server.log.unsynced() + server.snapshots.unsynced() > 0;
        server.log.crash();
        server.snapshots.crash();

        self.counts.torn_writes += u64::from(torn);
        self.on_server_down(id);
    }

    /// Kills the process. The host keeps running.
    pub(crate) fn kill_server(&mut self, id: u64) {
        let server = self.server(id);
        server.log.kill();
        server.snapshots.kill();
        self.on_server_down(id);
    }

    fn on_server_down(&mut self, id: u64) {
        let downtime = self.faults.server_downtime();
        let now = self.now;
        let server = self.server(id);
        server.up = None;
        server.doomed = false;
        server.paused_until = 0;
        let generation = server.generation;

        self.counts.server_crashes += 1;
        self.close_server_connections(id);
        self.events.schedule(now + downtime, Event::RestartServer { server: id, generation });
    }

    fn step(&mut self, id: u64, generation: Generation, input: Input<Arc<Applied>>) {
        if let Some(running) = self.running(id, generation) {
            running.member.step(input);
            self.drive(id);
        }
    }

    pub(crate) fn on_raft_tick(&mut self, id: u64, generation: Generation) {
        let now = self.now;
        let Some(running) = self.running(id, generation) else { return };
        let elapsed_ticks = (now - running.last_tick) / TICK_MS;
        running.last_tick = now;

        // A member that has stepped down must promptly answer the proposals that it was batching.
        let batching = &mut running.batching;
        batching.stranded_ticks =
            if batching.held > 0 && !batching.leads { batching.stranded_ticks + 1 } else { 0 };
        if batching.stranded_ticks > 2 {
            return self.fail(format!("server {id} still holds proposals after it stepped down"));
        }

        // A process that was paused has missed ticks.
        if elapsed_ticks > 1 {
            running.member.step(Input::TicksMissed { ticks: elapsed_ticks - 1 });
        }
        self.events.schedule(now + TICK_MS, Event::RaftTick { server: id, generation });
        self.step(id, generation, Input::Tick);
    }

    pub(crate) fn on_leader_tick(&mut self, id: u64, generation: Generation) {
        if self.running(id, generation).is_some() {
            self.events.schedule(self.now + LEADER_TICK_MS, Event::LeaderTick { server: id, generation });
            self.leader_tick(id);
            self.deliver_notifications(id);
            self.drive(id);
        }
    }

    pub(crate) fn on_raft(&mut self, from: u64, to: u64, generation: Generation, message: Message) {
        if !self.network.is_partitioned(Endpoint::Server(from), Endpoint::Server(to)) {
            self.step(to, generation, Input::Message(message));
        }
    }

    pub(crate) fn on_written(&mut self, id: u64, generation: Generation) {
        let now = self.now;
        let stalled_until = self.server(id).stalled_until;
        let Some(running) = self.running(id, generation) else { return };
        if stalled_until > now {
            return self.events.schedule(stalled_until, Event::Written { server: id, generation });
        }

        running.writing = false;
        let written = running.member.write();
        self.finish_io(id, written.err());
    }

    pub(crate) fn on_apply(&mut self, id: u64, generation: Generation) {
        let Some(running) = self.running(id, generation) else { return };
        running.applying = false;
        let applied = running.member.apply(&mut running.watcher);
        let installs = std::mem::take(&mut running.watcher.restored);
        self.counts.snapshot_installs += installs;
        self.finish_io(id, applied.err());
    }

    pub(crate) fn on_build(&mut self, id: u64, generation: Generation) {
        let Some(running) = self.running(id, generation) else { return };
        running.building = false;
        let built = running.member.build();
        self.counts.snapshots_built += 1;
        self.finish_io(id, built.err());
    }

    /// Fetches the next chunk of a snapshot from the peer that has it.
    pub(crate) fn on_fetch(&mut self, id: u64, generation: Generation) {
        let Some(running) = self.running(id, generation) else { return };
        running.fetching = false;
        let Some((from, entry, number)) = running.member.next_chunk() else { return };
        let member_id = self.server(id).member_id;
        let Some(from) = self.host_of(from) else {
            let Some(running) = self.running(id, generation) else { return };

            // The member that had the snapshot has been replaced. Passing no chunk makes this fetch fail.
            let abandoned = running.member.receive_chunk(entry, number, None);
            return self.finish_io(id, abandoned.err());
        };

        // The fetch fails if the peer is unreachable, paused or down.
        let here = Endpoint::Server(id);
        let there = Endpoint::Server(from);
        let cut = self.network.is_partitioned(here, there)
            || self.network.is_partitioned(there, here)
            || self.network.drops_message();
        let paused = self.server(from).paused_until > self.now;
        let source = if cut || paused { None } else { self.server(from).up.as_mut() };
        let chunk = source.and_then(|source| source.member.serve_chunk(member_id, entry.index, number));
        self.drive(from);

        let Some(running) = self.running(id, generation) else { return };
        let taken = running.member.receive_chunk(entry, number, chunk.as_ref());
        self.finish_io(id, taken.err());
    }

    /// Continues after a disk operation. An error that no injected fault explains fails the simulation.
    fn finish_io(&mut self, id: u64, error: Option<berth_raft::storage::recovery::Error>) {
        match error {
            None => self.drive(id),
            Some(_) if self.server(id).doomed => self.power_off_server(id),
            Some(_) if self.server(id).has_failing_disk => self.on_disk_failure(id),
            Some(error) => self.fail(format!("server {id} cannot use its disk: {error}")),
        }
    }

    /// Runs the Raft driver, executes its outputs, and schedules the operations that take time.
    pub(crate) fn drive(&mut self, id: u64) {
        let Some(running) = self.server(id).up.as_mut() else { return };
        if let Err(error) = running.member.turn() {
            return self.finish_io(id, Some(error));
        }

        let status = running.member.status().clone();
        let messages = running.member.take_messages();
        let responses = running.member.take_responses();
        let member_id = self.server(id).member_id;

        if status.removed {
            return self.wipe_server(id);
        }
        if status.role == Role::Leader {
            self.history.lock().record_leader(status.term, member_id);
        }

        for message in messages {
            self.send(id, message);
        }
        for response in responses {
            self.handle_response(id, response);
        }

        self.observe_batching(id);
        self.update_leadership(id, status.leader_ready_term);
        self.schedule_io(id);
    }

    /// Counts the proposals held for the next batch, checks that none is lost, and schedules the batch's
    /// deadline.
    fn observe_batching(&mut self, id: u64) {
        let server = self.server(id);
        let generation = server.generation;
        let Some(running) = server.up.as_mut() else { return };
        let member = &running.member;
        if running.waiting.len() != member.pending_proposals() {
            return self.fail(format!("server {id} dropped a proposal without responding"));
        }

        let held = member.buffered_proposals();
        let deadline = member.batch_deadline();
        let leads = member.status().role == Role::Leader;
        let current = Batching { held, leads, deadline, ..running.batching };
        let previous = std::mem::replace(&mut running.batching, current);

        self.counts.batched_proposals += held.saturating_sub(previous.held) as u64;
        self.counts.batching_step_downs += u64::from(previous.leads && !leads && held > 0);

        if deadline != previous.deadline
            && let Some(at) = deadline
        {
            let at = u64::try_from(at.as_millis()).expect("virtual time fits 64 bits");
            self.events.schedule(at, Event::BatchDeadline { server: id, generation });
        }
    }

    fn send(&mut self, from: u64, message: Message) {
        let Some(to) = self.host_of(message.to) else { return };
        if self.network.is_partitioned(Endpoint::Server(from), Endpoint::Server(to))
            || self.network.drops_message()
        {
            if self.network.detects_loss()
                && let Some(running) = self.server(from).up.as_mut()
            {
                running.member.step(Input::Unreachable { peer: message.to });
            }
            return;
        }

        let at = self.network.arrival_time(from, to, self.now);
        let generation = self.server(to).generation;
        self.events.schedule(at, Event::Raft { from, to, generation, message: Box::new(message) });
    }

    fn handle_response(&mut self, id: u64, response: Response<Arc<Applied>>) {
        if let Response::Read { request, result } = response {
            self.on_quorum_read(id, request, result.is_ok());
            return self.on_lock_read_index(request, result.ok());
        }

        let Response::Proposal { request, result } = response else { return };
        if result.is_ok() && self.faults.slow_fsync_ms(self.now).is_some() {
            self.counts.slow_commits += 1;
        }

        let Some(running) = self.server(id).up.as_mut() else { return };
        match running.waiting.remove(&request) {
            Some(Waiter::Leader(term, ticket)) => {
                running.outcomes.push_back((term, ticket, result.map_err(NotApplied::from)));
                self.schedule_leader_turn(id);
            }
            Some(Waiter::Instance(call)) => {
                self.on_lock_written(call, result.as_ref().ok().map(|(_, applied)| &applied.reply))
            }
            Some(Waiter::Notifier(notification)) => running.deliveries.finish(notification),
            Some(Waiter::Client { request, attempt }) => self.respond_to_client(id, request, attempt, result),
            None => {}
        }
    }

    fn schedule_io(&mut self, id: u64) {
        let now = self.now;
        let mut write_ms = self.faults.write_time(self.options.write_max);
        let slow_fsync_ms = self.faults.slow_fsync_ms(now);
        let apply_ms = self.faults.short_delay(2);
        let build_ms = self.faults.short_delay(40);
        let fetch_ms = self.network.delay();
        let server = self.server(id);
        let generation = server.generation;
        let disk_free = server.stalled_until.max(now);
        let Some(running) = server.up.as_mut() else { return };

        let wants_write = running.member.has_pending_write();
        let wants_apply = running.member.has_pending_apply();
        let wants_build = running.member.has_pending_snapshot();
        let wants_chunk = running.member.next_chunk().is_some();

        let write_now = claim(&mut running.writing, wants_write);
        if write_now
            && let Some(delay) = slow_fsync_ms
            && running.member.begin_write()
        {
            write_ms += delay;
        }

        let apply_now = claim(&mut running.applying, wants_apply);
        let build_now = claim(&mut running.building, wants_build);
        let fetch_now = claim(&mut running.fetching, wants_chunk);
        let has_new_view = running.leader.is_some()
            && running.quorum == Quorum::Confirmed
            && running.views.latest().applied > running.seen;

        if write_now {
            self.events.schedule(disk_free + write_ms, Event::Written { server: id, generation });
        }
        if apply_now {
            self.events.schedule(now + apply_ms, Event::Apply { server: id, generation });
        }
        if build_now {
            self.events.schedule(now + build_ms, Event::Build { server: id, generation });
        }
        if fetch_now {
            self.events.schedule(now + fetch_ms, Event::Fetch { server: id, generation });
        }
        if has_new_view {
            self.schedule_leader_turn(id);
        }
    }
}

/// Sets `scheduled` if the work is `needed`. Returns true if it was not set before, in which case the caller
/// must schedule the work.
fn claim(scheduled: &mut bool, needed: bool) -> bool {
    if !needed || *scheduled {
        return false;
    }

    *scheduled = true;
    true
}
