//! The configuration, inputs and outputs of the supervisor.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use berth_executors::executor::{Contact, Event};
use berth_types::assignment::TenantKey;
use berth_types::id::{AttemptHandle, JournalId};
use berth_types::job_spec::ExecutorKind;
use berth_types::model::{HealthStatus, NodeFacts};
use berth_types::time::Millis;

use crate::effect::runner::Paths;
use crate::effect::{Effect, EffectResult};
use crate::protocol::{FromAgent, HighestFence, ToAgent};
use crate::supervisor::retention::Retention;
use crate::supervisor::session::SessionId;

/// Everything that the supervisor knows about its node at startup, including all of its randomness.
#[derive(Debug, Clone)]
pub struct Config {
    pub node: String,
    pub version: String,
    /// Addresses of the servers to connect to, as `host:port`. Must not be empty.
    pub servers: Vec<String>,
    /// A random ID for this agent process.
    pub incarnation: u128,
    /// The ID to use if a new journal has to be created.
    pub new_journal_id: JournalId,
    pub boot_id: String,
    /// Seed for the reconnect jitter.
    pub seed: u64,
    pub paths: Paths,
    /// The parent of all run directories.
    pub run_dirs: PathBuf,
    /// The enabled executors, whether or not they are ready.
    pub kinds: BTreeSet<ExecutorKind>,
    pub facts: NodeFacts,
    /// Whether tenants may share the node even if it has no sandbox.
    pub no_sandbox: bool,
    pub retention: Retention,
}

/// An event for the supervisor to handle.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Input {
    /// A connection was established.
    Connected(SessionId),
    /// A message from the leader.
    Message(SessionId, ToAgent),
    /// A connection closed or failed.
    Disconnected(SessionId),
    /// Why a connection or its session could not be established. It precedes `Disconnected`.
    ConnectFailed(String),
    /// Why [`Output::Contact`] has begun to fail, or `None` once it succeeds again.
    ContactProblem(Option<String>),
    /// An executor has a problem that only a self-test can confirm or clear.
    SelfTestWanted,
    Executor(Event),
    EffectResult(EffectResult),
    /// The health of a service's attempt has changed.
    Health(AttemptHandle, HealthStatus),
    /// The result of a host inspection.
    Facts(Box<NodeFacts>),
    /// The directory sizes, in bytes, of attempts that the server no longer tracks.
    Sizes(BTreeMap<AttemptHandle, u64>),
    /// The disk usage of live attempts that have a disk limit, in bytes.
    DiskUsage(BTreeMap<AttemptHandle, u64>),
    /// The tenants now blocked from writing files, with the reason, and the attempts whose working files
    /// exceed their tenant's quota.
    QuotaExceeded {
        blocked: BTreeMap<String, String>,
        stop: Vec<AttemptHandle>,
    },
    /// The forgotten attempts and uploads to delete, because they are stale or their tenants exceed their quotas.
    EvictForQuota {
        attempts: Vec<AttemptHandle>,
        uploads: Vec<String>,
    },
    /// The result of [`Output::EraseFiles`].
    FilesErased(Result<(), String>),
    /// All orphaned process trees or containers that an executor found. Sent after each scan.
    Orphans(ExecutorKind, Vec<String>),
    /// The node is shutting down: stop all attempts, with a grace period of at most `grace_max`, and start no more.
    StopAll {
        grace_max: Millis,
    },
    /// A timer expired; see [`Supervisor::next_wakeup`](crate::supervisor::Supervisor::next_wakeup).
    Tick,
}

/// An action for the caller to execute. Only [`Output::Effect`] may block.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Output {
    /// Opens a connection. The result arrives as `Connected` or `Disconnected`.
    Dial { session: SessionId, address: String },
    /// Sends a message, or drops it if the connection has closed.
    Send { session: SessionId, message: FromAgent },
    /// The leader has accepted the session, so logs can be served.
    Welcomed { session: SessionId, fence: HighestFence },
    /// Closes a connection. Further messages from it are ignored, and no `Disconnected` is required.
    Close { session: SessionId },
    /// Writes the contact file that shims read.
    Contact(Contact),
    /// Starts the health checks of a service's attempt. Their results arrive as [`Input::Health`].
    StartChecks(AttemptHandle),
    /// Stops them, because its process has exited.
    StopChecks(AttemptHandle),
    /// Deletes everything of these tenants outside the journal, and empties the trash. That can take long, so it
    /// runs in the background. The result arrives as [`Input::FilesErased`].
    EraseFiles(BTreeSet<TenantKey>),
    /// Runs an effect after all earlier ones. May block.
    Effect(Effect),
}

/// The location of an attempt's files, for log and inspection requests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AttemptLocation {
    /// The attempt's name, which is unique on the node.
    pub name: String,
    pub tenant: String,
    pub dir: PathBuf,
    pub kind: ExecutorKind,
    /// If true, the attempt's logs are complete.
    pub finished: bool,
    /// If true, the exit of a process does not end the logs.
    pub may_restart: bool,
}

/// The attempts that may have new output since the previous poll.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogSources {
    pub attempts: Vec<(AttemptHandle, AttemptLocation)>,
    /// The cursor for the next poll.
    pub cursor: u64,
}

/// Statistics exported as metrics.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Stats {
    /// Attempts that may have running processes.
    pub live: usize,
    /// Finished attempts that the servers still track.
    pub ended: usize,
    /// Attempts that the servers no longer track and whose logs are retained.
    pub forgotten: usize,
    /// Unacknowledged reports.
    pub reports: usize,
    /// Total sessions established.
    pub sessions: u64,
    /// Total messages rejected because of a stale or mismatched fencing token.
    pub rejected: u64,
    /// Total attempts started.
    pub started: u64,
    /// Current number of orphaned process trees and containers.
    pub orphans: usize,
    /// Total failures to move an attempt directory to the trash.
    pub failed_removals: u64,
    /// True while a session is open.
    pub connected: bool,
    /// True once a leader has accepted this process, until a server rejects the node. An outage does not change it.
    pub accepted: bool,
}
