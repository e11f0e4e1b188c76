//! Simulation parameters, derived from the seed.

use std::fmt;

use berth_raft::config::Settings;

use crate::runtime::random::Random;

/// Everything that a seed decides. Times are in simulated milliseconds; `_every` is the mean time between two
/// events.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Options {
    /// The source of all random numbers.
    pub seed: u64,
    /// What the simulation concentrates on.
    pub weather: Weather,
    /// Whether to record what happens, as text for people.
    pub tells_story: bool,
    /// How long the chaos lasts, in simulated seconds.
    pub seconds: u64,
    /// How long after the chaos everything must be over.
    pub quiet_max: u64,
    /// The servers' disks confirm syncs of the log that they did not do: a planted bug.
    pub disks_lie: bool,
    /// The longest ordinary delay of a message.
    pub delay_max: u64,
    /// How many of a thousand messages are lost.
    pub loss_per_mille: u64,
    /// The longest ordinary write.
    pub write_max: u64,
    /// By how much clocks are wrong at most.
    pub skew_max: u64,
    /// A server loses power or is killed.
    pub server_crash_every: u64,
    /// A network cut begins.
    pub cut_every: u64,
    /// A server's disk stalls.
    pub stall_every: u64,
    /// The disks of all servers become slow for a while.
    pub slow_disks_every: u64,
    /// A server is paused for a while.
    pub pause_every: u64,
    /// Leadership is transferred on request.
    pub transfer_every: u64,
    /// An agent is killed, or its machine loses power.
    pub agent_crash_every: u64,
    /// A machine changes what it offers.
    pub facts_change_every: u64,
    /// A server's wall clock is set wrong for a while.
    pub wrong_clock_every: u64,
    /// How many of a thousand returning agents have another kernel or another release.
    pub facts_change_per_mille: u64,
    /// How many of a thousand crashed agents stay away for longer than the lease.
    pub agent_lost_per_mille: u64,
    /// How many of a thousand crashed agents lose their directory.
    pub agent_wiped_per_mille: u64,
    /// How many of a thousand connections of agents are slow towards the server.
    pub slow_session_per_mille: u64,
    /// The client makes a request.
    pub ask_every: u64,
    /// How many of a thousand requests apply a schedule.
    pub schedules_per_mille: u64,
    /// Entries between two snapshots.
    pub snapshot_every: u64,
    /// How many entries the log keeps after a snapshot.
    pub log_kept: u64,
    /// Unanswered proposals from which a leader batches. The load is light, so most seeds lower it.
    pub batching_threshold: usize,
    /// Whether nodes without attempts send fewer heartbeats, as in a large cluster.
    pub nodes_rest: bool,
}

impl Options {
    /// Returns the options that a seed decides.
    pub fn of_seed(seed: u64, seconds: u64) -> Options {
        let mut random = Random::new(seed, "options");
        let options = Options {
            seed,
            weather: Weather::Any,
            tells_story: false,
            seconds,
            quiet_max: 300_000,
            disks_lie: false,
            delay_max: random.pick(&[3, 10, 25, 60]),
            loss_per_mille: random.pick(&[0, 5, 20]),
            write_max: random.pick(&[4, 10, 25]),
            skew_max: random.pick(&[0, 50, 400]),
            server_crash_every: random.between(6_000, 20_000),
            cut_every: random.between(4_000, 15_000),
            stall_every: random.between(3_000, 12_000),
            pause_every: random.between(8_000, 30_000),
            transfer_every: random.between(15_000, 60_000),
            agent_crash_every: random.between(3_000, 10_000),
            facts_change_every: random.between(4_000, 20_000),
            wrong_clock_every: random.between(10_000, 60_000),
            facts_change_per_mille: 300,
            agent_lost_per_mille: 150,
            agent_wiped_per_mille: 100,
            slow_session_per_mille: 200,
            ask_every: random.between(300, 900),
            schedules_per_mille: 120,
            snapshot_every: random.pick(&[60, 150, 400]),
            log_kept: random.pick(&[10, 40, 100]),
            nodes_rest: random.between(1, 3) == 1,
            slow_disks_every: random.between(60_000, 240_000),
            batching_threshold: random.pick(&[1, 2, 3, Settings::default().batching_threshold]),
        };
        // With so short a log, a server that was away for a few seconds needs a snapshot.
        if seed.is_multiple_of(4) { Options { snapshot_every: 25, log_kept: 3, ..options } } else { options }
    }

    /// Returns the options of the same seed in another weather.
    pub fn with(self, weather: Weather) -> Options {
        match weather {
            Weather::Any => self,
            Weather::RestlessAgents => Options {
                // Slow writes leave time for late messages.
                write_max: 60,
                ask_every: 150,
                agent_crash_every: 300,
                facts_change_per_mille: 300,
                agent_lost_per_mille: 0,
                agent_wiped_per_mille: 0,
                slow_session_per_mille: 600,
                weather,
                ..self
            },
            Weather::RestlessSchedules => {
                Options { ask_every: 250, schedules_per_mille: 700, weather, ..self }
            }
            Weather::WrongClocks => Options {
                wrong_clock_every: 3_000,
                transfer_every: 8_000,
                schedules_per_mille: 400,
                weather,
                ..self
            },
            Weather::SlowDisks => Options {
                slow_disks_every: 3_000,
                server_crash_every: 40_000,
                transfer_every: 15_000,
                weather,
                ..self
            },
            Weather::LyingDisks => Options { disks_lie: true, server_crash_every: 3_000, weather, ..self },
        }
    }
}

/// What a simulation concentrates on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Weather {
    /// All faults, as the seed decides.
    Any,
    /// Agents are killed very often and return at once. Their connections deliver late what the process
    /// before has sent.
    RestlessAgents,
    /// Schedules change very often, close to the instants at which they fire.
    RestlessSchedules,
    /// Nearly always one server has a wrong wall clock, and leadership changes often.
    WrongClocks,
    /// Nearly always an fsync takes 0.6 to 1.5 s on all servers.
    SlowDisks,
    /// The servers' disks confirm syncs that they did not do: a planted bug.
    LyingDisks,
}

impl Weather {
    /// Returns the weather with this name on the command line.
    pub fn named(name: &str) -> Option<Weather> {
        let all = [
            Weather::Any,
            Weather::RestlessAgents,
            Weather::RestlessSchedules,
            Weather::WrongClocks,
            Weather::SlowDisks,
            Weather::LyingDisks,
        ];
        all.into_iter().find(|weather| weather.name() == name)
    }

    /// Its name on the command line.
    pub fn name(self) -> &'static str {
        match self {
            Weather::Any => "any",
            Weather::RestlessAgents => "restless-agents",
            Weather::RestlessSchedules => "restless-schedules",
            Weather::WrongClocks => "wrong-clocks",
            Weather::SlowDisks => "slow-disks",
            Weather::LyingDisks => "lying-disks",
        }
    }
}

impl fmt::Display for Options {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self:?}")
    }
}
