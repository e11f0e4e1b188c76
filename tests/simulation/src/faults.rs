//! Fault injection: crashes, partitions, stalls, pauses and clock errors.
//!
//! Each kind of fault has one event in the simulation's queue. `on_fault` injects it at a random target, and
//! schedules the next one. When the chaos phase ends, `heal_faults` sets `quiet`, and the cluster must
//! recover. A `doomed` process is one that is set to crash in the middle of its next actions.
//!
//! Times are simulated milliseconds, and chances are per mille: `chance(300)` is true 30% of the time. All
//! draws derive from the seed, so changing their order changes what every seed does.

use crate::agent::AGENTS;
use crate::options::Options;
use crate::runtime::events::Event;
use crate::runtime::network::{Endpoint, Partition};
use crate::runtime::random::Random;
use crate::simulation::Simulation;
use berth_agent::supervisor;
use berth_raft::driver::Input;
use berth_raft::sim::disk::Faults as DiskFaults;
use berth_types::model::HealthStatus;

/// A kind of fault. Each kind recurs at random intervals.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Fault {
    ServerCrash,
    Partition,
    /// One server's log writes hang for a while.
    Stall,
    /// Every fsync on every server is slow for a while.
    SlowDisks,
    /// A server or an agent is suspended, as by `SIGSTOP`, and handles its events afterwards.
    Pause,
    /// The Raft leader hands over to a peer.
    Transfer,
    AgentCrash,
    /// A host shuts down in an orderly way, and boots again.
    Shutdown,
    /// A server's wall clock is wrong for a while.
    WrongClock,
    /// A host's reported properties (facts) change while its agent is running.
    FactsChange,
    /// The health check of a service task has a new result.
    HealthChange,
    /// A server's disk fills up or fails an fsync.
    DiskFailure,
    /// A member is removed, and its host joins again with empty disks.
    MemberRemoval,
}

/// The faults that every scenario schedules. Depending on the options, `schedule_chaos` adds the others:
/// [`Fault::HealthChange`], [`Fault::Shutdown`] and the [`SEVERE_FAULTS`].
pub(crate) const FAULTS: [Fault; 9] = [
    Fault::ServerCrash,
    Fault::Partition,
    Fault::Stall,
    Fault::Pause,
    Fault::Transfer,
    Fault::AgentCrash,
    Fault::FactsChange,
    Fault::WrongClock,
    Fault::SlowDisks,
];

/// See [`Options::has_severe_faults`].
pub(crate) const SEVERE_FAULTS: [Fault; 2] = [Fault::DiskFailure, Fault::MemberRemoval];
/// The mean interval between two severe faults of one kind, in milliseconds.
const SEVERE_FAULT_EVERY: u64 = 20_000;
/// A server's pause of this length is shorter than a lease, and therefore safe without the leader's quorum check.
const SHORT_PAUSE_MS: u64 = 4_000;

/// The mean interval between changes to the health of service tasks, in milliseconds.
const HEALTH_CHANGE_EVERY: u64 = 1_500;

/// The mean interval between shutdowns of hosts, in milliseconds.
const SHUTDOWN_EVERY: u64 = 25_000;

/// Possible wall clock offsets, in milliseconds.
const CLOCK_OFFSETS: [i64; 5] = [-3_600_000, -10_000, 10_000, 120_000, 3_600_000];

/// Generates random faults. Disks and timing use separate random number streams.
#[derive(Debug)]
pub(crate) struct Faults {
    random: Random,
    disk: Random,
    timing: Random,
    servers: u64,
    /// All servers' disks are slow until this time.
    slow_until: u64,
    slow_fsync_ms: u64,
}

/// The circumstances of an agent crash.
#[derive(Debug)]
pub(crate) struct AgentCrash {
    /// Downtime in milliseconds.
    pub(crate) downtime: u64,
    /// The seed that selects which unsynced writes are lost, or `None` if the host does not lose power.
    pub(crate) power_loss: Option<u64>,
    pub(crate) wiped: bool,
    pub(crate) facts_change: bool,
}

impl Faults {
    pub(crate) fn new(options: &Options) -> Faults {
        Faults {
            random: Random::new(options.seed, "faults"),
            disk: Random::new(options.seed, "disk"),
            timing: Random::new(options.seed, "timing"),
            servers: options.servers(),
            slow_until: 0,
            slow_fsync_ms: 0,
        }
    }

    /// Returns a random clock skew of at most `max`.
    pub(crate) fn skew(&mut self, max: u64) -> u64 {
        self.random.between(0, max)
    }

    /// Returns a random short delay of at most `max`.
    pub(crate) fn short_delay(&mut self, max: u64) -> u64 {
        self.timing.between(0, max)
    }

    /// Decides randomly whether the leader receives a new state view before it receives the outcomes of the
    /// proposals that produced that view.
    pub(crate) fn view_first(&mut self) -> bool {
        self.timing.chance(300)
    }

    /// Decides randomly whether the leader proposes an agent's report late, and returns the delay.
    pub(crate) fn report_delay(&mut self, options: &Options) -> Option<u64> {
        let is_late =
            options.late_reports_per_mille > 0 && self.timing.chance(options.late_reports_per_mille);
        is_late.then(|| self.timing.between(100, 1_000))
    }

    /// Returns how many of `all` actions a process completes before it crashes.
    pub(crate) fn actions_before_crash(&mut self, all: usize) -> usize {
        let all = u64::try_from(all).unwrap_or(0);
        usize::try_from(self.timing.below(all + 1)).unwrap_or(0)
    }

    pub(crate) fn write_time(&mut self, max: u64) -> u64 {
        self.disk.between(1, max)
    }

    /// Returns the extra fsync latency while the servers' disks are slow.
    pub(crate) fn slow_fsync_ms(&self, now: u64) -> Option<u64> {
        (now < self.slow_until).then_some(self.slow_fsync_ms)
    }

    /// Returns the time an agent's disk and executors take for one batch of effects. Occasionally the disk
    /// stalls for longer than a lease.
    pub(crate) fn agent_disk_time(&mut self, quiet: bool) -> u64 {
        if self.disk.chance(3) && !quiet { self.disk.between(1_000, 20_000) } else { self.disk.below(4) }
    }

    /// Returns how many writes a disk completes before an injected power failure.
    pub(crate) fn writes_left(&mut self) -> u64 {
        self.disk.below(12)
    }

    pub(crate) fn interrupts_recovery(&mut self) -> bool {
        self.disk.chance(30)
    }

    /// Returns the downtime of a crashed server.
    pub(crate) fn server_downtime(&mut self) -> u64 {
        if self.random.chance(200) {
            self.random.between(2_000, 8_000)
        } else {
            self.random.between(50, 2_000)
        }
    }

    pub(crate) fn agent_crash(&mut self, options: &Options, quiet: bool) -> AgentCrash {
        let lost = self.random.chance(options.agent_lost_per_mille) && !quiet;
        let is_brief = self.random.chance(700);
        let downtime = if lost {
            self.random.between(5_500, 12_000)
        } else if is_brief {
            self.random.between(2, 400)
        } else {
            self.random.between(400, 4_000)
        };

        let wiped = self.random.chance(options.agent_wiped_per_mille) && !quiet;
        let seed = self.random.next();
        let power_loss = (wiped || self.random.chance(options.agent_reboot_per_mille)).then_some(seed);
        let facts_change = self.random.chance(options.facts_change_per_mille);
        AgentCrash { downtime, power_loss, wiped, facts_change }
    }

    fn mean_interval_ms(options: &Options, fault: Fault) -> u64 {
        match fault {
            Fault::ServerCrash => options.server_crash_every,
            Fault::Partition => options.partition_every,
            Fault::Stall => options.stall_every,
            Fault::SlowDisks => options.slow_disks_every,
            Fault::Pause => options.pause_every,
            Fault::Transfer => options.transfer_every,
            Fault::AgentCrash => options.agent_crash_every,
            Fault::FactsChange => options.facts_change_every,
            Fault::WrongClock => options.wrong_clock_every,
            Fault::Shutdown => SHUTDOWN_EVERY,
            Fault::HealthChange => HEALTH_CHANGE_EVERY,
            Fault::DiskFailure | Fault::MemberRemoval => SEVERE_FAULT_EVERY,
        }
    }

    fn pick_server(&mut self) -> u64 {
        self.random.between(1, self.servers)
    }

    fn pick_agent(&mut self) -> usize {
        usize::try_from(self.random.below(AGENTS as u64)).unwrap_or(0)
    }

    fn pick_partition(&mut self) -> Partition {
        let server = self.pick_server();
        let other = server % self.servers + 1;
        let agent = Endpoint::Agent(self.pick_agent());

        match self.random.below(8) {
            0 => Partition::Outbound(Endpoint::Server(server)),
            1 => Partition::Inbound(Endpoint::Server(server)),
            2 => Partition::Isolated(Endpoint::Server(server)),
            3 => Partition::FromPeers(server),
            4 => Partition::OneWay(Endpoint::Server(server), Endpoint::Server(other)),
            5 => Partition::Between(Endpoint::Server(server), Endpoint::Server(other)),
            6 => Partition::Isolated(agent),
            _ => Partition::Between(agent, Endpoint::Server(server)),
        }
    }
}

impl Simulation {
    pub(crate) fn schedule_fault(&mut self, fault: Fault) {
        let gap = self.faults.random.gap(Faults::mean_interval_ms(&self.options, fault));
        self.events.schedule(self.now + gap, Event::Fault(fault));
    }

    pub(crate) fn on_fault(&mut self, fault: Fault) {
        if self.quiet {
            return;
        }

        match fault {
            Fault::ServerCrash => self.crash_random_server(),
            Fault::Partition => self.start_random_partition(),
            Fault::Stall => {
                let server = self.faults.pick_server();
                let duration = self.faults.disk.between(100, 3_000);
                self.server(server).stalled_until = self.now + duration;
                self.counts.stalls += 1;
            }
            Fault::SlowDisks => {
                self.faults.slow_until = self.now + self.faults.disk.between(5_000, 15_000);
                self.faults.slow_fsync_ms = self.faults.disk.between(600, 1_500);
                self.counts.slow_disk_periods += 1;
            }
            Fault::Pause => self.pause_random_process(),
            Fault::Transfer => self.transfer_leadership(),
            Fault::AgentCrash => self.crash_random_agent(),
            Fault::Shutdown => {
                let agent = self.faults.pick_agent();
                self.shut_down_host(agent);
            }
            Fault::FactsChange => {
                let agent = self.faults.pick_agent();
                self.change_node_facts(agent);
            }
            Fault::HealthChange => self.change_random_health(),
            Fault::DiskFailure => self.fail_random_disk(),
            Fault::MemberRemoval => {
                let server = self.faults.pick_server();
                self.remove_member(server);
            }
            Fault::WrongClock => {
                let server = self.faults.pick_server();
                let by = self.faults.random.pick(&CLOCK_OFFSETS);
                let duration = self.faults.random.between(1_000, 15_000);
                self.skew_clock(server, by, duration);
            }
        }

        self.schedule_fault(fault);
    }

    fn start_random_partition(&mut self) {
        let partition = self.faults.pick_partition();
        let duration = if self.faults.random.chance(200) {
            self.faults.random.between(3_000, 10_000)
        } else {
            self.faults.random.between(100, 3_000)
        };

        let number = self.network.partition(partition);
        self.counts.partitions += 1;
        self.history.lock().log_event(|| format!("partition {number}: {partition:?} for {duration}"));
        self.events.schedule(self.now + duration, Event::Heal(number));
    }

    /// Asks every server that considers itself the leader to hand over to a peer.
    fn transfer_leadership(&mut self) {
        let mut leaders = Vec::new();
        for id in 1..=self.options.servers() {
            if self.server(id).up.as_ref().is_some_and(|running| running.leader.is_some()) {
                leaders.push(id);
            }
        }

        for id in leaders {
            if let Some(running) = self.server(id).up.as_mut() {
                let held = running.member.buffered_proposals();
                running.member.step(Input::Transfer { request: 0, to: None });
                self.counts.batching_transfers += u64::from(held > 0);
            }
            self.drive(id);
        }
    }

    fn crash_random_server(&mut self) {
        let id = self.faults.pick_server();
        if self.server(id).up.is_none() {
            return;
        }

        match self.faults.random.below(3) {
            0 => self.kill_server(id),
            1 => self.power_off_server(id),
            _ => {
                // Power fails during one of the next writes, or after a second at the latest.
                self.arm_power_failure(id);
                let generation = self.server(id).generation;
                self.events.schedule(self.now + 1_000, Event::CrashServer { server: id, generation });
            }
        }
    }

    /// Makes a disk fail until its server restarts.
    fn fail_random_disk(&mut self) {
        let id = self.faults.pick_server();
        let random = &mut self.faults.disk;
        // The files are sparse, so a full disk also rejects writes that do not extend them.
        let capacity = random.chance(500).then(|| random.below(64 << 10));
        let faults = DiskFaults { capacity, fail_next_sync: capacity.is_none(), ..DiskFaults::default() };
        let is_log = random.chance(700);
        self.history.lock().log_event(|| format!("a disk of server {id} fails: {faults:?}"));

        let server = self.server(id);
        server.has_failing_disk = true;
        let disk = if is_log { &server.log } else { &server.snapshots };
        disk.set_faults(faults);
    }

    /// Stops a server whose disk has returned an error. Its unsynced writes may or may not survive.
    pub(crate) fn on_disk_failure(&mut self, id: u64) {
        self.counts.disk_failures += 1;
        if self.faults.disk.chance(500) { self.kill_server(id) } else { self.power_off_server(id) }
    }

    pub(crate) fn on_crash_server(&mut self, id: u64, generation: u64) {
        let server = self.server(id);
        if server.generation == generation && server.doomed && server.up.is_some() {
            self.power_off_server(id);
        }
    }

    fn pause_random_process(&mut self) {
        let duration = self.faults.random.between(200, 7_000);
        self.counts.pauses += 1;

        if self.faults.random.chance(400) {
            let agent = self.faults.pick_agent();
            let until = self.now + duration;
            self.agents[agent].paused_until = until;
            self.agents[agent].unsupervised.push((self.now, until));
        } else {
            let server = self.faults.pick_server();
            let duration = if self.options.has_severe_faults() {
                // Stretch the pause to at most 10.5 seconds, so that it outlasts a lease more often.
                let long_pause_ms = duration * 3 / 2;

                // End the pause soon after the chaos phase at the latest. `heal_faults` cannot cut it short,
                // because the server's events have already been rescheduled for its end.
                long_pause_ms.min(self.chaos_until.saturating_sub(self.now) + SHORT_PAUSE_MS)
            } else {
                duration.min(SHORT_PAUSE_MS)
            };
            self.server(server).paused_until = self.now + duration;
        }
    }

    pub(crate) fn change_random_health(&mut self) {
        let number = self.faults.pick_agent();
        let agent = &self.agents[number];
        let random = &mut self.faults.random;
        let mut attempts = agent.world.running();
        attempts.retain(|attempt| self.history.lock().latest().is_service_attempt(*attempt));

        if !attempts.is_empty() && agent.paused_until <= self.now {
            let status = HealthStatus {
                ready: random.chance(500),
                over_memory: random.chance(200),
                message: String::new(),
                crashes: None,
            };
            let generation = agent.generation;
            let input = supervisor::Input::Health(random.pick(&attempts), status);
            self.feed_agent(number, generation, input);
        }
    }

    fn crash_random_agent(&mut self) {
        let agent = self.faults.pick_agent();
        let how = self.faults.random.below(3);
        let writes = self.faults.disk.below(6);
        let Some(process) = self.agents[agent].up.as_mut() else { return };

        // The agent dies at once, partway through its next actions, or when its disk fails.
        match how {
            0 => self.crash_agent(agent),
            1 => process.doomed = true,
            _ => self.agents[agent].disk.lock().fail_after(writes),
        }
    }

    /// Stops injecting faults, and heals those in progress. Crashed processes restart at their scheduled
    /// times, and events that a pause has postponed stay postponed.
    pub(crate) fn heal_faults(&mut self) {
        self.quiet = true;
        self.network.heal_all();
        self.faults.slow_until = 0;

        for id in 1..=self.options.servers() {
            self.correct_clock(id);
            let lies = self.options.disks_lie;
            let server = self.server(id);
            server.stalled_until = 0;
            server.paused_until = 0;

            // A power failure that is already armed happens now, so that it cannot interrupt the recovery.
            // Lying disks keep their faults, because they are an injected bug that the checks must detect.
            if server.doomed && server.up.is_some() {
                self.power_off_server(id);
            } else if !lies {
                let server = self.server(id);
                server.log.set_faults(Default::default());
                server.snapshots.set_faults(Default::default());
            }
        }

        for agent in &mut self.agents {
            agent.paused_until = 0;
            agent.disk.lock().repair();
            if let Some(process) = agent.up.as_mut() {
                process.doomed = false;
            }
        }
    }
}
