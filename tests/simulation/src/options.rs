//! Simulation parameters, derived from the seed.

use std::fmt;

use berth_raft::config::Settings;

use crate::runtime::random::Random;
use crate::server::SERVERS;

/// An interval that is far longer than any simulation.
const NEVER: u64 = 1 << 50;

/// The parameters of one simulation. Times are in simulated milliseconds, and each `_every` field is the mean
/// interval between two events.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Options {
    /// The source of all random numbers.
    pub seed: u64,
    /// The class of faults to focus on.
    pub scenario: Scenario,
    /// Records a human-readable event log.
    pub verbose: bool,
    /// Duration of the chaos phase, in simulated seconds.
    pub seconds: u64,
    /// Time limit for all work to finish after the chaos phase.
    pub quiet_max: u64,
    /// Injected bug: the servers' disks acknowledge log fsyncs without performing them.
    pub disks_lie: bool,
    /// Maximum message delay under normal conditions.
    pub delay_max: u64,
    /// Message loss rate.
    pub loss_per_mille: u64,
    /// Maximum disk write latency under normal conditions.
    pub write_max: u64,
    /// Maximum clock skew.
    pub skew_max: u64,
    /// Mean interval between server crashes, by power loss or kill.
    pub server_crash_every: u64,
    /// Mean interval between network partitions.
    pub partition_every: u64,
    /// Mean interval between stalls of a server's disk.
    pub stall_every: u64,
    /// Mean interval between periods in which the disks of all servers are slow.
    pub slow_disks_every: u64,
    /// Mean interval between pauses of a server process.
    pub pause_every: u64,
    /// Mean interval between leadership transfer requests.
    pub transfer_every: u64,
    /// Mean interval between agent crashes, by power loss or kill.
    pub agent_crash_every: u64,
    /// Mean interval between changes to a host's reported properties (facts).
    pub facts_change_every: u64,
    /// Mean interval between periods in which a server's wall clock is wrong.
    pub wrong_clock_every: u64,
    /// Share of restarted agents that have a different kernel or release.
    pub facts_change_per_mille: u64,
    /// Share of crashed agents that stay down for longer than the lease.
    pub agent_lost_per_mille: u64,
    /// Share of crashed agents whose host loses power.
    pub agent_reboot_per_mille: u64,
    /// Share of crashed agents that lose their data directory.
    pub agent_wiped_per_mille: u64,
    /// Share of agent connections with extra latency toward the server.
    pub slow_session_per_mille: u64,
    /// Share of agents' reports that the leader proposes late, so that a new registration of their node can overtake them.
    /// Real servers rarely reorder proposals, but the state machine must not depend on that.
    pub late_reports_per_mille: u64,
    /// Mean interval between new client requests.
    pub request_every: u64,
    /// Share of client requests that create or update a schedule.
    pub schedules_per_mille: u64,
    /// Whether users also run services, whose health checks fail at random.
    pub services: bool,
    /// Number of log entries between two snapshots.
    pub snapshot_every: u64,
    /// Number of log entries retained after a snapshot.
    pub log_retained: u64,
    /// Number of in-flight proposals at which a leader starts batching. The simulated load is light, so most
    /// seeds use a lower value than production.
    pub batching_threshold: usize,
    /// Makes idle nodes send fewer heartbeats, as in a large cluster.
    pub idle_heartbeats: bool,
    /// Whether a second site joins as standbys.
    pub standby_site: bool,
}

impl Options {
    /// Derives the options from a seed.
    pub fn from_seed(seed: u64, seconds: u64) -> Options {
        let mut random = Random::new(seed, "options");
        let options = Options {
            seed,
            scenario: Scenario::Any,
            verbose: false,
            seconds,
            quiet_max: 300_000,
            disks_lie: false,
            standby_site: false,
            delay_max: random.pick(&[3, 10, 25, 60]),
            loss_per_mille: random.pick(&[0, 5, 20]),
            write_max: random.pick(&[4, 10, 25]),
            skew_max: random.pick(&[0, 50, 400]),
            server_crash_every: random.between(6_000, 20_000),
            partition_every: random.between(4_000, 15_000),
            stall_every: random.between(3_000, 12_000),
            pause_every: random.between(8_000, 30_000),
            transfer_every: random.between(15_000, 60_000),
            agent_crash_every: random.between(3_000, 10_000),
            facts_change_every: random.between(4_000, 20_000),
            wrong_clock_every: random.between(10_000, 60_000),
            facts_change_per_mille: 300,
            agent_lost_per_mille: 150,
            agent_reboot_per_mille: 250,
            agent_wiped_per_mille: 100,
            slow_session_per_mille: 200,
            late_reports_per_mille: 0,
            request_every: random.between(300, 900),
            schedules_per_mille: 120,
            services: false,
            snapshot_every: random.pick(&[60, 150, 400]),
            log_retained: random.pick(&[10, 40, 100]),
            idle_heartbeats: random.between(1, 3) == 1,
            slow_disks_every: random.between(60_000, 240_000),
            batching_threshold: random.pick(&[1, 2, 3, Settings::default().batching_threshold]),
        };

        // A quarter of the seeds retain so few log entries that a server needs a snapshot to catch up after a
        // few seconds of downtime.
        if seed.is_multiple_of(4) {
            return Options { snapshot_every: 25, log_retained: 3, ..options };
        }
        options
    }

    /// Returns the number of servers at all sites.
    pub(crate) fn servers(&self) -> u64 {
        if self.standby_site { 2 * SERVERS } else { SERVERS }
    }

    /// Returns true if disks fill up and fail, members are replaced, and servers pause for longer than a lease.
    pub(crate) fn has_severe_faults(&self) -> bool {
        self.scenario == Scenario::Any || self.has_pipelines()
    }

    /// Returns true if the users operate fixed pipelines instead of submitting random jobs.
    pub(crate) fn has_pipelines(&self) -> bool {
        matches!(self.scenario, Scenario::Pipelines | Scenario::Restore)
    }

    /// Adjusts the options for a scenario.
    pub fn with(self, scenario: Scenario) -> Options {
        match scenario {
            Scenario::Any | Scenario::Transient | Scenario::Erasure => Options { scenario, ..self },
            // Clocks must be right here. The operator resets cluster time to them, and a restored server has no
            // peers with which to compare its own.
            Scenario::Pipelines => Options { wrong_clock_every: NEVER, scenario, ..self },
            // Work may be repeated if both the servers and its node have lost their records of it.
            Scenario::Restore => Options {
                agent_reboot_per_mille: 0,
                agent_wiped_per_mille: 0,
                scenario,
                ..self.with(Scenario::Pipelines)
            },
            Scenario::AgentChurn => Options {
                // Slow writes give messages from a killed agent process time to arrive late.
                write_max: 60,
                request_every: 150,
                agent_crash_every: 300,
                facts_change_per_mille: 300,
                agent_lost_per_mille: 0,
                agent_wiped_per_mille: 0,
                slow_session_per_mille: 600,
                late_reports_per_mille: 300,
                scenario,
                ..self
            },
            Scenario::ScheduleChurn => {
                Options { request_every: 250, schedules_per_mille: 700, scenario, ..self }
            }
            Scenario::Standby => Options { standby_site: true, schedules_per_mille: 400, scenario, ..self },
            Scenario::WrongClocks => Options {
                wrong_clock_every: 3_000,
                transfer_every: 8_000,
                schedules_per_mille: 400,
                scenario,
                ..self
            },
            Scenario::SlowDisks => Options {
                slow_disks_every: 3_000,
                server_crash_every: 40_000,
                transfer_every: 15_000,
                scenario,
                ..self
            },
            Scenario::Services => Options { services: true, schedules_per_mille: 0, scenario, ..self },
            // Each new leader restarts the disconnect timeouts, so leaders must last for a node's tasks to be replaced.
            Scenario::Outages | Scenario::Blackouts => Options {
                server_crash_every: 120_000,
                partition_every: 60_000,
                stall_every: 60_000,
                pause_every: 60_000,
                transfer_every: NEVER,
                slow_disks_every: NEVER,
                agent_reboot_per_mille: 50,
                agent_wiped_per_mille: 0,
                request_every: 1_500,
                scenario,
                ..self
            },
            Scenario::LyingDisks => Options { disks_lie: true, server_crash_every: 3_000, scenario, ..self },
        }
    }
}

/// The class of faults that a simulation focuses on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scenario {
    /// All faults, at rates derived from the seed.
    Any,
    /// Like `Any`, but without failing disks, the replacement of members, and long pauses of servers.
    Transient,
    /// Users backfill, repair, trigger, approve and pause fixed jobs, and an operator resets the clock.
    Pipelines,
    /// All servers are lost while the pipelines run. The agents continue with a restored server or, if the seed is even,
    /// a promoted one.
    Restore,
    /// Agents are killed frequently and restart immediately, while messages from the previous process are
    /// still in flight.
    AgentChurn,
    /// Schedules change frequently, close to their scheduled times.
    ScheduleChurn,
    /// The cluster has a standby site. It switches over, and standbys are promoted while the sites are partitioned.
    Standby,
    /// One server almost always has a wrong wall clock, and leadership changes frequently.
    WrongClocks,
    /// On all servers, fsyncs take 0.6 to 1.5 s for almost the entire simulation.
    SlowDisks,
    /// Services are updated, scaled and restarted beside the jobs, and their instances crash or become unready.
    /// The instances of two services compete for a leader lock.
    Services,
    /// Two nodes are cut off, and then all servers are down, each for longer than the disconnect timeout.
    Outages,
    /// The servers keep running, but are cut off from all nodes for longer than the disconnect timeout.
    Blackouts,
    /// Like `Transient`, while an operator keeps erasing a busy tenant and creating another with its name.
    Erasure,
    /// Injected bug: the servers' disks acknowledge fsyncs without performing them.
    LyingDisks,
}

impl Scenario {
    /// The scenarios in which all invariants must hold.
    pub const WITHOUT_BUGS: [Scenario; 13] = [
        Scenario::Any,
        Scenario::Transient,
        Scenario::Pipelines,
        Scenario::Restore,
        Scenario::AgentChurn,
        Scenario::ScheduleChurn,
        Scenario::Standby,
        Scenario::WrongClocks,
        Scenario::SlowDisks,
        Scenario::Services,
        Scenario::Outages,
        Scenario::Blackouts,
        Scenario::Erasure,
    ];

    /// Looks up a scenario by its command-line name.
    pub fn from_name(name: &str) -> Option<Scenario> {
        Scenario::WITHOUT_BUGS
            .into_iter()
            .chain([Scenario::LyingDisks])
            .find(|scenario| scenario.name() == name)
    }

    /// Returns the scenario's command-line name.
    pub fn name(self) -> &'static str {
        match self {
            Scenario::Any => "any",
            Scenario::Transient => "transient",
            Scenario::Pipelines => "pipelines",
            Scenario::Restore => "restore",
            Scenario::AgentChurn => "agent-churn",
            Scenario::ScheduleChurn => "schedule-churn",
            Scenario::Standby => "standby",
            Scenario::WrongClocks => "wrong-clocks",
            Scenario::SlowDisks => "slow-disks",
            Scenario::Services => "services",
            Scenario::Outages => "outages",
            Scenario::Blackouts => "blackouts",
            Scenario::Erasure => "erasure",
            Scenario::LyingDisks => "lying-disks",
        }
    }
}

impl fmt::Display for Options {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self:?}")
    }
}
