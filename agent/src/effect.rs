//! The side effects that the supervisor requests on the disk and the executors. [`runner`] carries them out.

use std::collections::BTreeSet;

use berth_executors::executor::Home;
use berth_types::command::AttemptUpdate;
use berth_types::id::AttemptHandle;
use berth_types::job_spec::ExecutorKind;
use berth_types::time::{Millis, Timestamp};

use crate::journal::State;
use crate::protocol::{FolderPart, HighestFence, Order};

pub mod runner;

/// One operation on the disk or on an executor. [`EffectRunner`](runner::EffectRunner) performs effects
/// in the sequence in which they are requested, because each one relies on those before it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Effect {
    /// Makes the highest fence durable. Nothing is started under it before that.
    Learn(HighestFence),
    /// Tells the executors to which cluster and registration new attempts belong.
    Welcomed(Home),
    /// Records the number of the last acknowledged report.
    NoteReported(u64),
    /// Makes all the orders durable together, and then starts their attempts.
    Begin(Vec<Order>),
    /// Records since when an attempt runs, and why it was asked to stop.
    NoteState { name: String, state: State },
    /// Asks the attempt's executor to stop it.
    Stop { kind: ExecutorKind, attempt: AttemptHandle, grace: Millis },
    /// Records how an attempt ended.
    NoteEnd { name: String, attempt: AttemptHandle, end: AttemptUpdate },
    /// Records that the servers need nothing more of an attempt. Its executor then removes what the attempt
    /// left outside its directory.
    Forget { kind: ExecutorKind, attempt: AttemptHandle, name: String, at: Timestamp },
    /// Moves the directory of a forgotten attempt to the trash.
    Remove { attempt: AttemptHandle, name: String, kind: ExecutorKind },
    /// Writes down a part of a folder that came along with a spec.
    KeepFolder(FolderPart),
    /// Deletes all such folders but these.
    KeepFolders(BTreeSet<String>),
    /// Deletes all volumes of the node but these.
    KeepVolumes(Vec<String>),
    /// Tests what every task needs of the node, after a failure of the node.
    TryOut,
    /// Kills and removes what belongs to no attempt.
    KillRogue { kind: ExecutorKind, name: String },
}

impl Effect {
    /// True for notes that nothing relies on. An agent can die before it has written them, however soon it tries.
    pub(crate) fn can_wait(&self) -> bool {
        matches!(self, Effect::NoteState { state: State { stop: None, .. }, .. } | Effect::NoteEnd { .. })
    }
}

/// The result of an effect, where the supervisor needs it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Answer {
    /// The node could not take on an attempt, for this cause. Nothing of it is on the disk, and nothing runs.
    NotBegun { attempt: AttemptHandle, cause: String },
    /// The directory of a forgotten attempt could not be moved to the trash.
    NotRemoved { attempt: AttemptHandle, name: String, kind: ExecutorKind },
    /// The result of [`Effect::TryOut`]: what is wrong, if something is.
    TriedOut(Option<String>),
}
