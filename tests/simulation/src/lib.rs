//! The simulated cluster. The seed decides everything: what goes wrong, when, and what the users ask of the
//! cluster.
//!
//! ```text
//!            Client ──asks──> servers: Member (raft driver, log, snapshots, applier) + Leader
//!              ^                 │ ^ raft messages, chunks           │ ^ sessions
//!              └──answers────────┘ └── Network (delay, loss, cuts) ──┘ │
//!   EventQueue (virtual time) ──events──> all of them      agents: Supervisor + FakeExecutor
//!   Faults ──crashes, cuts, stalls──> all of them
//!   History <── every entry that any member applies: the invariants
//! ```
//! First comes chaos, then quiet: all faults are mended, and everything must be over within a time limit.
//!
//! The simulation owns clock, network and disks. Each concern has its own sequence of random numbers, so that
//! a change in one does not affect the others.

mod agent;
mod checks;
mod client;
pub mod counts;
mod faults;
pub mod options;
mod runtime;
mod server;
pub mod simulation;

use std::panic::{AssertUnwindSafe, catch_unwind};

pub use counts::Counts;
pub use options::{Options, Weather};
pub use simulation::Simulation;

/// The result of a run without a violation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Report {
    /// How often things happened.
    pub counts: Counts,
    /// A hash over everything that happened.
    pub trace: u64,
    /// Simulated milliseconds.
    pub simulated_ms: u64,
}

/// A rule that did not hold.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    /// The options that follow from the seed.
    pub options: Options,
    /// When it was found, in simulated milliseconds; `None` when production code panicked.
    pub at_ms: Option<u64>,
    /// Which rule was broken, and where.
    pub what: String,
    /// What happened, if the options asked for it.
    pub story: Vec<String>,
}

impl std::fmt::Display for Violation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.at_ms {
            Some(at) => writeln!(f, "violation at {at} ms: {}", self.what)?,
            None => writeln!(f, "panic: {}", self.what)?,
        }
        let Options { seed, seconds, weather, .. } = &self.options;
        write!(f, "replay: cargo xtask sim --seeds 1 --seed {seed} --seconds {seconds}")?;
        match weather {
            Weather::Any => writeln!(f)?,
            other => writeln!(f, " --weather {}", other.name())?,
        }
        write!(f, "{}", self.options)
    }
}

/// Runs one simulation to its end.
///
/// # Errors
/// The first rule that did not hold.
pub fn run(options: &Options) -> Result<Report, Box<Violation>> {
    let simulation = Simulation::new(options.clone());
    let history = simulation.history();
    let violation = |at_ms, what| {
        let story = history.lock().take_story();
        Box::new(Violation { options: options.clone(), at_ms, what, story })
    };
    let ended = catch_unwind(AssertUnwindSafe(|| simulation.run()));
    match ended {
        Ok(Ok(report)) => Ok(report),
        Ok(Err((at, what))) => Err(violation(Some(at), what)),
        Err(panic) => {
            let text = panic.downcast_ref::<String>().cloned();
            let text = text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()));
            Err(violation(None, text.unwrap_or_else(|| "without a message".to_owned())))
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
