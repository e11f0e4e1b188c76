//! Side effects on the disk and the executors, requested by the supervisor and executed by [`runner`].

use berth_executors::executor::Registration;
use berth_types::command::AttemptUpdate;
use berth_types::id::{AttemptHandle, TenantId};
use berth_types::job_spec::ExecutorKind;
use berth_types::time::{Millis, Timestamp};

use crate::journal::State;
use crate::protocol::{Assignment, HighestFence};

pub mod runner;

/// An attempt that the server no longer tracks. Only its logs are retained.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Forgotten {
    /// The attempt's name, which is also the name of its directory.
    pub name: String,
    /// The tenant that is charged for the directory.
    pub tenant: String,
    pub tenant_id: TenantId,
    pub kind: ExecutorKind,
    pub at: Timestamp,
    /// True if the attempt failed. Its logs are then retained longer, since users are more likely to need
    /// them.
    pub failed: bool,
}

/// One operation on the disk or an executor. [`EffectRunner`](runner::EffectRunner) executes effects in
/// request order, because each may depend on earlier ones.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Effect {
    /// Persists the highest fencing token seen so far. No attempt starts under a token until that token is
    /// durable.
    PersistFence(HighestFence),
    /// Tells the executors which cluster and node registration new attempts belong to.
    SetHome(Registration),
    /// Records the sequence number of the last acknowledged report.
    RecordAck(u64),
    /// Persists the assignments as one batch, then starts their attempts.
    Start(Vec<Assignment>),
    /// Records the state of a service's attempt whose process has exited, then starts its next one.
    Restart { assignment: Assignment, state: State },
    /// Records an attempt's start time and stop cause.
    RecordState { name: String, state: State },
    /// Asks the attempt's executor to stop it.
    Stop { kind: ExecutorKind, attempt: AttemptHandle, grace: Millis },
    /// Checks that an attempt whose disconnect timeout has expired no longer executes.
    VerifyFrozen { kind: ExecutorKind, attempt: AttemptHandle, name: String },
    /// Records an attempt's result.
    RecordResult { name: String, attempt: AttemptHandle, end: AttemptUpdate },
    /// Records that the servers no longer track an attempt. Its executor then cleans up anything left outside
    /// the attempt directory.
    Forget { kind: ExecutorKind, attempt: AttemptHandle, name: String, at: Timestamp },
    /// Moves the directory of a forgotten attempt to the trash.
    Remove { attempt: AttemptHandle, forgotten: Forgotten },
    /// Rewrites the journal without the records of removed attempts.
    PurgeJournal,
    /// Records that the only tenant that has used the node is erased.
    Vacate,
    /// Deletes the node's copy of an upload. The next task that needs it downloads it again.
    RemoveUpload(String),
    /// Deletes all of the node's volumes except the listed ones.
    RetainVolumes(Vec<String>),
    /// Checks that the node can still run tasks, without using any tenant's input.
    SelfTest,
    /// Kills and removes an orphaned process tree or container.
    KillOrphan { kind: ExecutorKind, name: String },
}

impl Effect {
    /// Returns true for journal writes that can be postponed because nothing depends on them. Recovery
    /// already has to tolerate losing them in a crash.
    pub(crate) fn is_deferrable(&self) -> bool {
        matches!(
            self,
            Effect::RecordState { state: State { stop: None, restart: None, .. }, .. }
                | Effect::RecordResult { .. }
        )
    }
}

/// The result of an effect. Only some effects report one to the supervisor.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EffectResult {
    /// The node could not accept or restart the attempt. Nothing is running, and only a restarted one has files.
    StartFailed { attempt: AttemptHandle, cause: String },
    /// The directory of a forgotten attempt could not be moved to the trash.
    RemoveFailed { attempt: AttemptHandle, forgotten: Forgotten },
    /// [`Effect::VerifyFrozen`] has found the attempt executing.
    NotFrozen(AttemptHandle),
    /// The result of [`Effect::PurgeJournal`].
    JournalPurged(Result<(), String>),
    /// The result of [`Effect::SelfTest`]: an error message, or `None` on success.
    SelfTested(Option<String>),
}
