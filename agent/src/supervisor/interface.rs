//! The configuration, inputs and outputs of the supervisor.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use berth_executors::executor::Event;
use berth_types::id::{AttemptHandle, JournalId};
use berth_types::job_spec::ExecutorKind;
use berth_types::model::NodeFacts;

use crate::clock::Boot;
use crate::disk::retention::Retention;
use crate::effect::runner::Paths;
use crate::effect::{Answer, Effect};
use crate::protocol::{FromAgent, HighestFence, ToAgent};
use crate::session::SessionId;

/// What the supervisor is told once, at its start.
#[derive(Debug, Clone)]
pub struct Config {
    pub node: String,
    pub version: String,
    /// Where servers listen for agents, `host:port`; at least one.
    pub servers: Vec<String>,
    /// Drawn at random when the process started.
    pub incarnation: u128,
    /// The id for a new journal, if there is none yet.
    pub fresh_journal: JournalId,
    pub boot_id: String,
    /// The seed for the random waits between connections.
    pub seed: u64,
    pub paths: Paths,
    /// The directory that holds the directories of runs.
    pub run_dirs: PathBuf,
    /// The executors that this node offers, whether they are ready or not.
    pub kinds: BTreeSet<ExecutorKind>,
    pub facts: NodeFacts,
    pub retention: Retention,
}

/// All that can happen to an agent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Input {
    /// A connection is made.
    Connected(SessionId),
    /// A message came from the leader.
    Said(SessionId, ToAgent),
    /// A connection ended or could not be made.
    Disconnected(SessionId),
    Executor(Event),
    /// An effect has a result that the supervisor needs.
    Answer(Answer),
    /// The machine was examined.
    Facts(Box<NodeFacts>),
    /// How many bytes the directories of forgotten attempts take.
    Sizes(BTreeMap<AttemptHandle, u64>),
    /// How many bytes live attempts with such a limit have on the disk.
    OnDisk(BTreeMap<AttemptHandle, u64>),
    /// The tenants that may leave no more files from now on, each with an explanation, and the attempts whose working
    /// files are too large for the budget of their tenant.
    OverBudget {
        barred: BTreeMap<String, String>,
        stop: Vec<AttemptHandle>,
    },
    /// Everything that an executor sees and that belongs to none of its attempts. It comes after each check.
    Orphans(ExecutorKind, Vec<String>),
    /// The agent ends: stops all attempts and starts no more.
    StopAll,
    /// Time has passed; see [`Supervisor::wake`](crate::supervisor::Supervisor::wake).
    Tick,
}

/// All that an agent does to the world around it. Only [`Output::Perform`] may take long.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Output {
    /// Opens a connection. The result comes as `Connected` or `Disconnected`.
    Dial { session: SessionId, address: String },
    /// Sends a message. It is dropped when the connection is gone.
    Send { session: SessionId, message: FromAgent },
    /// The leader has welcomed the session, so that logs may be served.
    Welcomed { session: SessionId, known: HighestFence },
    /// Ends a connection. Its later messages are ignored, and `Disconnected` is not needed.
    HangUp { session: SessionId },
    /// Writes the last contact to the servers, for the supervisors of attempts.
    Contact(Boot),
    /// Performs an effect after all earlier ones. This may take long.
    Perform(Effect),
}

/// Where an attempt's directory is, for those who look at it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Located {
    /// Unique on the node.
    pub name: String,
    pub dir: PathBuf,
    pub kind: ExecutorKind,
    /// The attempt is over, so its logs are complete.
    pub over: bool,
}

/// The attempts that may have written something since an earlier look.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Writers {
    pub attempts: Vec<(AttemptHandle, Located)>,
    /// For the next look.
    pub cursor: u64,
}

/// Figures for metrics.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Figures {
    /// Attempts of which something may run.
    pub live: usize,
    /// Attempts that are over and not forgotten.
    pub ended: usize,
    /// Attempts of which only logs are left.
    pub forgotten: usize,
    /// Reports that are not acknowledged.
    pub reports: usize,
    /// Sessions that were welcomed so far.
    pub sessions: u64,
    /// Messages that the fence refused so far.
    pub refused: u64,
    /// Attempts started so far.
    pub started: u64,
    /// What runs now and belongs to no attempt.
    pub rogues: usize,
    /// How often the directory of an attempt could not be moved to the trash.
    pub not_removed: u64,
    /// True while a session is open.
    pub connected: bool,
}
