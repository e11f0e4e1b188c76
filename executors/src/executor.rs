//! The interface between the agent and its executors.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::SyncSender;

use berth_shim::record::{DisconnectSpec, StopSpec};
use berth_types::assignment::TenantKey;
use berth_types::id::{AttemptHandle, ClusterId, NodeEpoch};
use berth_types::job_spec::{StopOptions, StopScope, StopSignal};
use berth_types::model::{ContainerRuntime, Progress, UserIds};
use berth_types::reason::{EndReason, FailureSource};
use berth_types::time::{Millis, Timestamp};
use futures_util::future::BoxFuture;
use nix::sys::signal::Signal;
use nix::unistd::Uid;

use crate::inspect::Inspector;

/// The contents of the file that [`Launch::contact`] names.
pub use berth_shim::record::Contact;
/// An attempt's program, labels and resource limits.
pub use berth_types::assignment::{Labels, Limits, Program};
/// The executor kinds that a task can request.
pub use berth_types::job_spec::ExecutorKind as Kind;
/// Isolation features that a node may lack.
pub use berth_types::model::Isolation;
/// A host port published for an attempt.
pub use berth_types::model::PublishedPort;

pub(crate) mod exit;
pub(crate) mod function;

/// An attempt to start. Its directory exists and its assignment is on disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Launch {
    pub attempt: AttemptHandle,
    /// A human-readable name that is unique on the node and valid as a file name: `<run>.<task>.<index>.<n>`.
    pub name: String,
    /// The attempt's directory, which contains its record files and the `log/` and `task/` subdirectories.
    pub dir: PathBuf,
    /// The host's boot ID when the agent accepted the attempt. It is persisted before the executor writes
    /// anything, so a reboot can be detected even if the executor's own records are incomplete.
    pub boot_id: String,
    /// The file that records the last contact with the servers. Executors enforce the disconnect
    /// timeout by it from a separate process, because the agent may be down.
    pub contact: PathBuf,
    /// How many processes of this attempt have exited before. Only services are restarted (`docs/design/services.md`). The
    /// directory then has the log of the earlier processes, but none of their records.
    pub restarts: u32,
    /// The launch parameters sent by the servers.
    pub params: berth_types::assignment::Launch,
}

/// UID for tasks whose run has no user.
const NOBODY: u32 = 65_534;

/// Creates the `attempt.run` span, which adds the run's ID to the events of the agent and of executors. Its target is
/// the agent's, so that a log filter for only that crate enables it too.
pub fn attempt_span(attempt: AttemptHandle, labels: Option<&Labels>) -> tracing::Span {
    tracing::debug_span!(
        target: "berth_agent",
        "attempt.run",
        run = labels.map(|labels| tracing::field::display(labels.run)),
        task = labels.map(|labels| labels.task.as_str()),
        task.index = labels.map(|labels| labels.index),
        attempt.number = labels.map(|labels| labels.number),
        attempt.id = attempt.0
    )
}

impl Launch {
    /// Returns the [`attempt_span`] for a thread or task that works on this attempt.
    pub fn span(&self) -> tracing::Span {
        attempt_span(self.attempt, Some(&self.params.labels))
    }

    /// Returns the task's UID, which is also its GID. `None` under an unprivileged agent, whose tasks run as
    /// the agent's user.
    pub(crate) fn user(&self) -> Option<u32> {
        // Ignore UIDs below the minimum, even if a server sends one, because they are reserved for login and
        // system accounts.
        let user = self.params.user.filter(|user| *user >= UserIds::FIRST_MIN);
        Uid::effective().is_root().then(|| user.unwrap_or(NOBODY))
    }

    /// Returns the UID that owns the task's files in shared host directories on disk. Inside the task, these
    /// files appear to belong to the task's user. Returns `None` if the task requests a specific user, in
    /// which case it writes as that user.
    pub(crate) fn files_user(&self) -> Option<u32> {
        if self.user().is_none() || self.params.security.user.is_some() {
            return None;
        }
        self.params.tenant_user
    }

    /// Returns how the attempt is asked to stop.
    pub(crate) fn stop_spec(&self) -> StopSpec {
        let StopOptions { signal, scope } = self.params.runtime.stop;
        let signal = match signal.unwrap_or(StopSignal::Term) {
            StopSignal::Term => Signal::SIGTERM,
            StopSignal::Int => Signal::SIGINT,
            StopSignal::Hup => Signal::SIGHUP,
            StopSignal::Quit => Signal::SIGQUIT,
            StopSignal::Usr1 => Signal::SIGUSR1,
            StopSignal::Usr2 => Signal::SIGUSR2,
            StopSignal::Winch => Signal::SIGWINCH,
        };
        // `berth-transfer` stops its own child processes, and would report their death as a failure.
        let main_only = scope == StopScope::Main || self.params.program == Program::Transfer;
        StopSpec { signal, main_only, grace_ms: self.params.runtime.stop_grace.0 }
    }

    /// Returns the parameters for enforcing the attempt's disconnect timeout, if it has one.
    pub(crate) fn disconnect_spec(&self) -> Option<DisconnectSpec> {
        Some(DisconnectSpec {
            attempt: self.attempt.0,
            timeout_ms: self.params.disconnect_timeout?.0,
            freeze_limit_ms: self.params.freeze_limit.map(|limit| limit.0),
            grace_ms: self.params.disconnect_grace().0,
            contact: self.contact.clone(),
        })
    }
}

/// An event that an executor reports to the agent. The events of one attempt arrive in order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// The task has started running.
    Started { attempt: AttemptHandle, at: Timestamp, ports: Vec<PublishedPort> },
    /// The attempt has finished and has no processes left. Unkillable processes delay this event.
    Ended { attempt: AttemptHandle, end: AttemptResult },
}

/// The result of an attempt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AttemptResult {
    pub reason: EndReason,
    /// Start time, or `None` if the attempt never started.
    pub started: Option<Timestamp>,
    pub finished: Timestamp,
    /// Peak memory usage in bytes, or 0 if unknown.
    pub memory_peak: u64,
    /// CPU time in milliseconds, or 0 if unknown.
    pub cpu_ms: u64,
    /// Bytes that are missing from the log.
    pub log_lost: u64,
    /// Content of the file named by `BERTH_OUTPUT`. If it exceeds what a report can hold, this is only its start,
    /// and one byte too long.
    pub output: Vec<u8>,
    /// What caused the failure. Meaningless if the attempt succeeded.
    pub fault: FailureSource,
    /// True if the attempt finished after being sent a stop signal.
    pub stopped: bool,
    /// The last progress that the task reported.
    pub progress: Option<Progress>,
}

impl AttemptResult {
    /// Creates the result of an attempt that is not known to have run.
    pub fn not_started(reason: EndReason, fault: FailureSource, finished: Timestamp) -> AttemptResult {
        let started = None;
        let output = Vec::new();
        AttemptResult {
            reason,
            started,
            finished,
            memory_peak: 0,
            cpu_ms: 0,
            log_lost: 0,
            output,
            fault,
            stopped: false,
            progress: None,
        }
    }
}

/// The state of an attempt recovered after an agent restart.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Recovered {
    /// The attempt is still running. Its result will arrive as an event.
    Running { attempt: AttemptHandle, started: Timestamp, ports: Vec<PublishedPort> },
    /// The attempt finished while the agent was down.
    Ended { attempt: AttemptHandle, end: AttemptResult },
}

impl Recovered {
    pub fn attempt(&self) -> AttemptHandle {
        match self {
            Recovered::Running { attempt, .. } | Recovered::Ended { attempt, .. } => *attempt,
        }
    }
}

/// The cluster and node registration under which attempts run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Registration {
    pub cluster: ClusterId,
    /// The cluster's epoch. It increases when the cluster is restored from a backup, which can roll back node
    /// epochs.
    pub cluster_epoch: u64,
    /// The node's epoch. It increases each time any agent registers the node.
    pub epoch: NodeEpoch,
}

/// An executor's readiness and capabilities.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Health {
    /// The executor accepts work. `detail` describes it (engine version, isolation), and `missing` lists the
    /// isolation features that tasks run without.
    Ready { detail: String, missing: BTreeSet<Isolation> },
    /// The executor accepts no work. `reason` gives the cause and the remedy.
    Unavailable { reason: String },
}

/// The image that a container would run on this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ResolvedImage {
    /// The digest of the image's index, or the ID of a local image, as `sha256:<hex>`.
    pub digest: String,
    pub runtime: ContainerRuntime,
    /// Set if the digest may be out of date, because the registry was unreachable and the node used its cache.
    pub warning: Option<String>,
}

/// The reason why an image's name cannot be resolved.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImageFailure {
    pub message: String,
    pub source: FailureSource,
}

/// Resolves the names of images to digests, before their attempts start.
pub trait ImageResolver: Debug + Send + Sync {
    /// Chooses the attempt's runtime, and asks the registry for the digest unless the launch already has one. Dropping
    /// the future cancels the request.
    fn resolve(&self, launch: Launch) -> BoxFuture<'static, Result<ResolvedImage, ImageFailure>>;

    /// Gets the image of a resolved attempt onto the node. The launch has the digest that it must run. Dropping the
    /// future cancels the pull.
    fn pull(&self, launch: Launch) -> BoxFuture<'static, Result<(), ImageFailure>>;
}

/// An error whose type depends on the implementation of a trait. Its message includes its causes.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// Deletes what tenants have left outside the agent's directories.
pub trait Eraser: Debug + Send + Sync {
    /// Erases tenants that have no attempts left. It can be repeated, and an error describes what remains.
    fn erase(&self, tenants: BTreeSet<TenantKey>) -> BoxFuture<'static, Result<(), BoxError>>;
}

/// Starts and stops attempts on this host, and recovers them after a restart.
///
/// No method blocks for longer than a local file operation. Slow work runs in the background and reports an
/// [`Event`] on the channel passed to the executor's constructor.
///
/// The caller starts each attempt at most once. `start` fails with [`EndReason::StartFailed`] if it finds
/// evidence of an earlier start. The exception is an attempt that has ended and gets a higher [`Launch::restarts`].
pub trait Executor: Send {
    /// Returns the kinds of programs that this executor can run and recover; at least one.
    fn kinds(&self) -> &'static [Kind];

    /// Reports whether the executor currently accepts work.
    fn health(&self) -> Health;

    /// Lists the executor kinds that the node accepts, with the health of each.
    fn offered_kinds(&self) -> Vec<(Kind, Health)> {
        self.kinds().iter().map(|kind| (*kind, self.health())).collect()
    }

    /// Checks that the host still provides what every attempt needs. Called after a start has failed in a way
    /// that the host may have caused. A failure marks the node unhealthy, so the check must not depend on any
    /// tenant's input. May take as long as starting an attempt.
    ///
    /// # Errors
    /// Returns the first problem that remains.
    fn self_test(&mut self) -> Result<(), BoxError> {
        Ok(())
    }

    /// Returns true if the executor has a problem that only [`Executor::self_test`] can confirm or clear, such as a
    /// probe of the host that has failed.
    fn needs_self_test(&self) -> bool {
        false
    }

    /// Returns the inspector for this executor's attempts, if it supports inspection.
    fn inspector(&self) -> Option<Arc<dyn Inspector>> {
        None
    }

    /// Returns the resolver for this executor's images. Without one, images are not pinned to a digest.
    fn image_resolver(&self) -> Option<Arc<dyn ImageResolver>> {
        None
    }

    /// Returns the eraser, if this executor stores data outside the agent's directories.
    fn eraser(&self) -> Option<Arc<dyn Eraser>> {
        None
    }

    /// Returns a future to await before starting an attempt, if it may need a token of a node identity that has not
    /// been fetched, or a secret from another store. If that is still missing afterwards, the start fails with the cause.
    fn wait_for_tokens(&self, _launch: &Launch) -> Option<BoxFuture<'static, ()>> {
        None
    }

    /// Recovers attempts after an agent restart and adopts the running ones. `known` lists the attempts of
    /// this kind that the journal records as started and not yet acknowledged. Attempts of which the executor
    /// has no record are omitted from the result.
    ///
    /// # Errors
    /// Fails if the records of an attempt stay unreadable. The agent must then exit, because the attempt may be running.
    fn recover(&mut self, known: Vec<Launch>) -> io::Result<Vec<Recovered>>;

    /// Starts an attempt. This emits `Started` followed by `Ended`, or only `Ended`.
    fn start(&mut self, launch: Launch);

    /// Stops an attempt. Its stop signal is sent once, to the processes that its [`StopOptions`] select. The
    /// attempt ends when its last process has exited, and any that remain after `grace` are killed. A later
    /// call can only shorten the grace period. A frozen attempt does not run again. Unknown attempts are ignored.
    fn stop(&mut self, attempt: AttemptHandle, grace: Millis);

    /// Returns true if the started attempt in `dir` is neither finished nor frozen.
    fn is_executing(&mut self, _attempt: AttemptHandle, _dir: &Path) -> bool {
        true
    }

    /// Releases the resources that an attempt holds outside its directory. Called once its result has been
    /// acknowledged.
    fn remove(&mut self, attempt: AttemptHandle);

    /// Lists workloads on this host that belong to no known attempt, such as those left after the data
    /// directory was wiped. Call this after [`Executor::recover`]. Executors that remove orphans
    /// automatically return none.
    fn orphans(&mut self) -> Vec<String> {
        Vec::new()
    }

    /// Called when the agent has registered with a cluster: before any attempt starts, and whenever the
    /// registration changes. By then, the cluster has abandoned any attempts that earlier agents on this node
    /// started with a different journal.
    fn on_registered(&mut self, _registration: Registration) {}

    /// Kills and removes an orphan in the background. If it survives, [`Executor::orphans`] returns it again.
    fn kill_orphan(&mut self, _name: &str) {}
}

/// The channel for an executor's events. A full channel blocks the executor's threads, never the agent.
pub type EventSink = SyncSender<Event>;
