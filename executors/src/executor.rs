//! The interface between the agent and whatever runs attempts.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::SyncSender;

use berth_shim::record::DisconnectSpec;
use berth_types::id::{AttemptHandle, ClusterId, NodeEpoch};
use berth_types::model::{Progress, UserIds};
use berth_types::reason::{EndReason, Fault};
use berth_types::time::{Millis, Timestamp};
use nix::unistd::Uid;

use crate::inspect::Inspector;

/// What an attempt runs, and what it may use.
pub use berth_types::assignment::{Labels, Limits, Program};
/// The kinds of executor a task can ask for.
pub use berth_types::job_spec::ExecutorKind as Kind;
/// What can be missing of the isolation of tasks.
pub use berth_types::model::Isolation;
/// Ports of the node that lead to an attempt.
pub use berth_types::model::Published;

pub(crate) mod exit;

/// An attempt to start. Its directory exists, and its order is on disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Launch {
    pub attempt: AttemptHandle,
    /// A readable name, unique on the node, fit for a file name: `<run>.<task>.<index>.<n>`.
    pub name: String,
    /// The attempt's directory: records, `log/`, `task/`.
    pub dir: PathBuf,
    /// The boot of this machine in which the agent took the attempt on. This is on disk before anything else,
    /// so it shows a reboot even when the reboot has torn the executor's own records.
    pub boot_id: String,
    /// The file with the last contact to the servers. The agent stops an attempt whose leash is over. An
    /// executor has another process do that as well, because the agent may be gone.
    pub contact: PathBuf,
    /// What it runs, and how, as the servers ordered it.
    pub what: berth_types::assignment::Launch,
}

/// The user of tasks whose run has none.
const NOBODY: u32 = 65_534;

/// Tasks of one array have the same user, rights and limits. So one of them can use what was made for the one before.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Array {
    run: berth_types::id::RunId,
    user: u32,
    task: String,
}

impl Launch {
    /// The array to which the task belongs; `None` if there is no other task in it.
    pub(crate) fn array(&self) -> Option<Array> {
        let (labels, env) = (&self.what.labels, &self.what.env);
        let has_others = env.iter().any(|(name, value)| name == "BERTH_TASK_COUNT" && value != "1");
        Some(Array { run: labels.run, user: self.user().filter(|_| has_others)?, task: labels.task.clone() })
    }

    /// The number of the task's user and group; `None` if the agent is not root, so that its tasks run as itself.
    pub(crate) fn user(&self) -> Option<u32> {
        // The smaller numbers belong to people and to the system, whatever a server says.
        let user = self.what.user.filter(|user| *user >= UserIds::FIRST_MIN);
        Uid::effective().is_root().then(|| user.unwrap_or(NOBODY))
    }

    /// The user to whom files in the node's own directories belong on the disk that the task sees as its own. A task that
    /// asks for a certain user writes as this one.
    pub(crate) fn files_user(&self) -> Option<u32> {
        self.what.tenant_user.filter(|_| self.user().is_some() && self.what.rights.user.is_none())
    }

    /// What a process must know to stop the attempt for want of contact; `None` without a leash.
    pub(crate) fn leash_order(&self) -> Option<DisconnectSpec> {
        let (span, grace_ms) = (self.what.leash?, self.what.grace_of_leash().0);
        Some(DisconnectSpec { span_ms: span.0, grace_ms, contact: self.contact.clone() })
    }
}

/// What an executor reports to the agent. The events of one attempt come in sequence.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// The program runs.
    Started { attempt: AttemptHandle, at: Timestamp, ports: Vec<Published> },
    /// The attempt is over, and nothing of it runs any more. Processes that cannot be killed delay this
    /// event.
    Ended { attempt: AttemptHandle, end: End },
}

/// How an attempt ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct End {
    pub reason: EndReason,
    /// When it began to run; `None` if it never did.
    pub started: Option<Timestamp>,
    /// When it ended.
    pub finished: Timestamp,
    /// The largest memory use seen, in bytes; 0 if unknown.
    pub memory_peak: u64,
    /// Processor time used, in milliseconds; 0 if unknown.
    pub cpu_ms: u64,
    /// What the program wrote to the file named by `BERTH_OUTPUT`.
    pub output: Vec<u8>,
    /// Whose fault the failure is; means nothing after a success.
    pub fault: Fault,
    /// It ended after the signal to stop was sent.
    pub stopped: bool,
    /// How far it said that it was.
    pub progress: Option<Progress>,
}

impl End {
    /// Makes the end of an attempt of which nothing ever ran, as far as is known.
    pub fn not_started(reason: EndReason, fault: Fault, finished: Timestamp) -> End {
        let (started, output) = (None, Vec::new());
        End {
            reason,
            started,
            finished,
            memory_peak: 0,
            cpu_ms: 0,
            output,
            fault,
            stopped: false,
            progress: None,
        }
    }
}

/// An attempt of which an executor found traces after a restart of the agent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Found {
    /// It still runs; its end will come as an event.
    Running { attempt: AttemptHandle, started: Timestamp, ports: Vec<Published> },
    /// It ended while no agent watched it.
    Ended { attempt: AttemptHandle, end: End },
}

impl Found {
    pub fn attempt(&self) -> AttemptHandle {
        match self {
            Found::Running { attempt, .. } | Found::Ended { attempt, .. } => *attempt,
        }
    }
}

/// The cluster and the registration for which a node runs attempts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Home {
    pub cluster: ClusterId,
    /// Grows when the cluster is restored from a backup, which may set the node's epochs back.
    pub cluster_epoch: u64,
    /// The node's registration. It grows with each one, whichever agent made it.
    pub epoch: NodeEpoch,
}

/// Whether an executor can take work, and what it offers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Health {
    /// It takes work. `detail` describes it (engine version, isolation). Tasks run without the parts of
    /// isolation in `missing`.
    Ready { detail: String, missing: BTreeSet<Isolation> },
    /// It takes no work. `reason` says why, and what would help.
    Unavailable { reason: String },
}

/// Starts and stops the attempts of one kind on this machine, and finds them again after a restart.
///
/// No call blocks for longer than a local file operation. Work that takes time runs elsewhere, and its result
/// is an [`Event`] on the channel with which the executor was made.
///
/// The caller starts an attempt at most once. `start` refuses (with [`EndReason::StartFailed`]) when it finds
/// traces of an earlier start of the same attempt.
pub trait Executor: Send {
    fn kind(&self) -> Kind;

    /// Whether it can take work now.
    fn health(&self) -> Health;

    /// What tasks can ask for that it runs, and whether it can take that now.
    fn offers(&self) -> Vec<(Kind, Health)> {
        vec![(self.kind(), self.health())]
    }

    /// Tests what every attempt needs of the machine, after one could not be started for want of it. May take
    /// as long as a start.
    ///
    /// # Errors
    /// A text for people that says what is still wrong.
    fn try_out(&mut self) -> Result<(), String> {
        Ok(())
    }

    /// Receives visitors of the attempts; `None` if there can be none.
    fn visits(&self) -> Option<Arc<dyn Inspector>> {
        None
    }

    /// Looks for the given attempts after a restart of the agent, and takes over those that run. They are the
    /// attempts of this kind that the agent's journal knows as started and not yet acknowledged. An attempt
    /// that left no trace is absent from the answer.
    fn recover(&mut self, known: Vec<Launch>) -> Vec<Found>;

    /// Starts an attempt. The events `Started` and then `Ended` follow, or `Ended` alone.
    fn start(&mut self, launch: Launch);

    /// Asks an attempt to end, and kills it after `grace`. Unknown attempts are ignored.
    fn stop(&mut self, attempt: AttemptHandle, grace: Millis);

    /// Removes what is left of an attempt outside its directory, because its end is acknowledged.
    fn remove(&mut self, attempt: AttemptHandle);

    /// Returns what runs on this machine under this executor and belongs to no attempt that it was told of:
    /// leftovers of a data directory that was wiped. To be called after [`Executor::recover`]. An executor
    /// that removes leftovers by itself returns none.
    fn rogues(&mut self) -> Vec<String> {
        Vec::new()
    }

    /// Notes that a cluster has accepted the agent as its node. This comes before any attempt is started, and
    /// again whenever it changes. The cluster has then given up what an earlier registration with another
    /// journal had on this node.
    fn welcomed(&mut self, _home: Home) {}

    /// Kills everything of a rogue and removes it, in the background. A rogue that is still there is returned
    /// again by [`Executor::rogues`].
    fn kill_rogue(&mut self, _name: &str) {}
}

/// The channel for an executor's events. When it is full, the executor's own threads wait, never the agent.
pub type EventSink = SyncSender<Event>;
