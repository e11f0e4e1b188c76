//! Deterministic simulation of a cluster. The seed determines the workload, the injected faults and their
//! timing.
//!
//! ```text
//!            Client ──requests──> servers: Member (Raft driver, log, snapshots, applier) + Leader
//!              ^                    │ ^ Raft messages, chunks                 │ ^ sessions
//!              └──responses─────────┘ └── Network (delay, loss, partitions) ──┘ │
//!   EventQueue (virtual time) ──events──> all components      agents: Supervisor + FakeExecutor
//!   Faults ──crashes, partitions, stalls──> all components
//!   History <── every entry that any member applies, checked against the invariants
//! ```
//! A run has a chaos phase, followed by a quiet phase in which all faults are healed and all work must finish
//! within a time limit.
//!
//! The simulation controls the clock, network and disks. Each component has its own random number stream, so
//! that a change to one does not perturb the others.

mod agent;
mod checks;
mod client;
pub mod counts;
mod faults;
mod locks;
pub mod options;
mod outages;
mod restore;
mod runtime;
mod server;
pub mod simulation;
mod sites;

use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};

pub use counts::Counts;
pub use options::{Options, Scenario};
pub use simulation::Simulation;

/// The result of a simulation that found no violation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Report {
    /// Coverage counters.
    pub counts: Counts,
    /// The names of the commands that the state machine has accepted.
    pub commands: BTreeSet<&'static str>,
    /// A hash of all events, for verifying determinism.
    pub trace: u64,
    /// The simulated duration in milliseconds.
    pub simulated_ms: u64,
}

/// An invariant violation or panic.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    /// The options derived from the seed.
    pub options: Options,
    /// The simulated time in milliseconds at which the violation was detected, or `None` if production code
    /// panicked.
    pub at_ms: Option<u64>,
    /// The violated invariant, with details.
    pub message: String,
    /// The event log, if [`Options::verbose`] is set.
    pub log: Vec<String>,
}

impl std::fmt::Display for Violation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.at_ms {
            Some(at) => writeln!(f, "violation at {at} ms: {}", self.message)?,
            None => writeln!(f, "panic: {}", self.message)?,
        }
        let Options { seed, seconds, scenario, .. } = &self.options;
        write!(f, "replay: cargo xtask sim --seeds 1 --seed {seed} --seconds {seconds}")?;
        match scenario {
            Scenario::Any => writeln!(f)?,
            other => writeln!(f, " --scenario {}", other.name())?,
        }
        write!(f, "{}", self.options)
    }
}

/// Runs one simulation to completion.
///
/// # Errors
/// Returns the first violation.
pub fn run(options: &Options) -> Result<Report, Box<Violation>> {
    let simulation = Simulation::new(options.clone());
    let history = simulation.history();
    let violation = |at_ms, message| {
        let log = history.lock().take_log();
        Box::new(Violation { options: options.clone(), at_ms, message, log })
    };
    let ended = catch_unwind(AssertUnwindSafe(|| simulation.run()));
    match ended {
        Ok(Ok(report)) => Ok(report),
        Ok(Err((at, message))) => Err(violation(Some(at), message)),
        Err(panic) => {
            let text = panic.downcast_ref::<String>().cloned();
            let text = text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()));
            Err(violation(None, text.unwrap_or_else(|| "no message".to_owned())))
        }
    }
}

/// Selects the size of a test by `BERTH_TEST_SIZE`: `short` (the default), `full` or `long`. Only the short size
/// is meant for unoptimized builds.
///
/// # Panics
/// If the variable has another value.
pub fn size(short: u64, full: u64, long: u64) -> u64 {
    match std::env::var("BERTH_TEST_SIZE").unwrap_or_default().as_str() {
        "" | "short" => short,
        "full" => full,
        "long" => long,
        other => panic!("invalid BERTH_TEST_SIZE `{other}`: use short, full or long"),
    }
}
