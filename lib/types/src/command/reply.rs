//! Replies from the state machine.

use crate::command::event::StateEvent;
use crate::encoding::canonical::canonical;
use crate::id::{JobHandle, NodeEpoch, NodeHandle, NotificationHandle, RunId};
use crate::kv::KvOutcome;
use crate::model::{CertificateSerial, ImageDigest};
use crate::time::Timestamp;

/// The result of applying a command: its reply and the events that it emitted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Applied {
    pub reply: Reply,
    /// The emitted events, in order of occurrence.
    pub events: Vec<StateEvent>,
    /// The state machine's time when the command was applied.
    pub at: Timestamp,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reply {
    /// The command was applied, or there was nothing to do.
    Done,
    /// The job was submitted. `changed` is false if the same spec was already registered. `run` is the run
    /// that was started, if any.
    Submitted { job: JobHandle, version: u64, changed: bool, run: Option<RunId> },
    /// The node was registered. Contains its handle and its new epoch.
    Registered { node: NodeHandle, epoch: NodeEpoch },
    /// The placements were applied, except for those in `rejected`, which are identified by their position in
    /// the command.
    Placed { rejected: Vec<(u32, Rejection)> },
    /// All reports up to this sequence number have been applied.
    Reported { up_to: u64 },
    /// The decisions to run or skip scheduled times were applied, except for those in `rejected`, which are
    /// identified by their position in the command. The usual cause of a rejection is that the schedule had
    /// already advanced.
    Fired { rejected: Vec<u32> },
    /// The command was not applied.
    Rejected(Rejection),
    /// A backfill or repair was started.
    BatchStarted { id: u64 },
    /// The trigger event was delivered. `jobs` lists the jobs that accepted it, and `duplicates` those that
    /// had already received it.
    Emitted { jobs: Vec<String>, duplicates: Vec<String> },
    /// The notification was added to the outbox.
    Enqueued { notification: NotificationHandle },
    /// A host has joined as a node, and its certificate must carry this serial.
    Joined { serial: CertificateSerial },
    /// The outcome of a write to a service's sessions or keys.
    Kv(KvOutcome),
    /// The digest that the attempt must run.
    ImagePinned(ImageDigest),
    /// This many stalled dates were dismissed, and `remaining` more have exceeded the entry's budget.
    Dismissed { dates: u32, remaining: u32 },
}

canonical!(enum Reply {
    1: Done,
    2: Submitted { 1: job, 2: version, 3: changed, 4: run },
    3: Registered { 1: node, 2: epoch },
    4: Placed { 1: rejected },
    5: Reported { 1: up_to },
    6: Fired { 1: rejected },
    7: Rejected(refusal),
    8: Enqueued { 1: notification },
    9: BatchStarted { 1: id },
    10: Emitted { 1: jobs, 2: duplicates },
    11: Joined { 1: serial },
    12: ImagePinned(digest),
    13: Kv(outcome),
    14: Dismissed { 1: dates, 2: remaining },
});

/// The reason a command was rejected. Each one maps to an error code that clients can act on.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Rejection {
    /// The log entry's term differs from the command's.
    #[error("the proposer is no longer the leader")]
    StaleTerm,
    /// The cluster was restored from a backup after the command was proposed.
    #[error("the command was proposed before the cluster was restored")]
    StaleClusterEpoch,
    #[error("the idempotency key was already used for a different request")]
    KeyReused,
    #[error("tenant `{0}` not found")]
    UnknownTenant(String),
    #[error("job `{job}` not found in tenant `{tenant}`")]
    UnknownJob { tenant: String, job: String },
    #[error("run {0} not found")]
    UnknownRun(RunId),
    #[error("node `{0}` not found")]
    UnknownNode(String),
    #[error("pool `{0}` is not configured")]
    UnknownPool(String),
    /// A single task requests more than the tenant's limit.
    #[error("task `{task}` requests {requested} of {resource}, but tenant `{tenant}` is limited to {limit}")]
    NeverFits { tenant: String, task: String, resource: String, requested: u64, limit: u64 },
    /// The command is malformed. The sender should have validated it.
    #[error("{0}")]
    Invalid(String),
    #[error("{what}: the limit is {limit}")]
    Full { what: String, limit: u64 },
    /// The tenant holds as much of a shared resource as it may. The amounts are formatted for display.
    #[error(
        "cannot allocate {resource}: tenant `{tenant}` holds {held} and its share is {share}, given what other \
         tenants and its parent hold; delete what is no longer needed, or ask an operator for more capacity"
    )]
    OverShare { tenant: String, resource: String, held: String, share: String },
    #[error("the node has registered again with a newer epoch")]
    StaleEpoch,
    #[error("gap in the report sequence: expected report {expected}")]
    ReportMissing { expected: u64 },
    /// The node is lost, draining or unhealthy.
    #[error("the node is unschedulable: {0}")]
    NodeUnschedulable(String),
    #[error(
        "node `{node}` still has {attempts} attempts; wait for them to finish, stop them with \
         `berth node drain {node} --deadline 1m --wait`, or use `--dead` if the host is gone"
    )]
    NodeBusy { node: String, attempts: u64 },
    /// The node holds the only copy of the files of active runs.
    #[error(
        "node `{node}` holds the files of active runs ({runs}), which cannot run elsewhere; cancel \
         them or wait for them to finish"
    )]
    NodeHasFiles { node: String, runs: u64 },
    /// The node has a valid lease and is not drained.
    #[error("node `{0}` is in service; drain it first, or stop its agent")]
    NodeInService(String),
    /// The node lacks the free resources or the executor, or cannot access the run's files.
    #[error("the task does not fit on the node: {0}")]
    DoesNotFit(String),
    #[error("tenant `{tenant}` has reached its {resource} limit")]
    OverLimit { tenant: String, resource: String },
    #[error("the task is not ready for placement")]
    NotReady,
    #[error("node `{0}` was removed; run `berth node admit {0}` to readmit it")]
    NodeRemoved(String),
    #[error("job `{job}` still has active runs ({runs}); cancel them with `berth job stop`")]
    JobBusy { job: String, runs: u64 },
    #[error("run {0} has not finished; wait for it, or cancel it with `berth run cancel {0}`")]
    RunNotFinished(RunId),
    #[error("run {0} has no failed tasks; use `--from TASK` to rerun a task and everything downstream of it")]
    NothingFailed(RunId),
    /// The run's directory is unreachable, and it holds files from tasks that the retry would not rerun.
    #[error(
        "the run's files exist only on {node}; run `berth run retry {run} {from}` to rerun the \
         tasks that use them in a new directory"
    )]
    FilesUnavailable { run: RunId, node: String, from: String },
    #[error(
        "version {version} of the job is incompatible with this run: {what}; start a new run with \
         `berth job run`"
    )]
    SpecDiffers { version: u64, what: String },
    /// The run has been compacted to a summary.
    #[error("the task details of run {0} have expired; start a new run with `berth job run`")]
    DetailsExpired(RunId),
    /// Other jobs depend on this job.
    #[error("{0}; update or delete the downstream job first")]
    JobHasDownstream(String),
    #[error("batch {0} not found; run `berth batch list` to see backfills and repairs")]
    UnknownBatch(u64),
    #[error("volume `{volume}` not found in tenant `{tenant}`")]
    UnknownVolume { tenant: String, volume: String },
    #[error("calendar `{name}` not found in tenant `{tenant}`")]
    UnknownCalendar { tenant: String, name: String },
    /// The object to delete is still in use.
    #[error("{0}")]
    InUse(String),
    /// An admin asked for a change that only an operator may make.
    #[error("permission denied: {0}")]
    Denied(String),
    #[error("token `{0}` not found")]
    UnknownToken(String),
    #[error("semaphore `{0}` not found")]
    UnknownSemaphore(String),
    #[error("secret `{0}` not found")]
    UnknownSecret(String),
    #[error("variable `{0}` not found")]
    UnknownVariable(String),
    #[error(
        "cannot use sessions or keys: the cluster was restored; retry once it has been resumed and the sessions \
         from before the restore have expired"
    )]
    LocksSuspended,
    #[error("cannot use sessions or keys until the node has reported this instance's restart; retry")]
    NotCurrentProcess,
}

canonical!(enum Rejection {
    1: StaleTerm,
    2: StaleClusterEpoch,
    3: KeyReused,
    4: UnknownTenant(name),
    5: UnknownJob { 1: tenant, 2: job },
    6: UnknownRun(id),
    7: UnknownNode(name),
    8: NeverFits { 1: tenant, 2: task, 3: resource, 4: requested, 5: limit },
    9: Invalid(what),
    10: Full { 1: what, 2: limit },
    11: StaleEpoch,
    12: ReportMissing { 1: expected },
    13: NodeUnschedulable(why),
    14: NodeBusy { 1: node, 2: attempts },
    15: NodeHasFiles { 1: node, 2: runs },
    16: NodeInService(name),
    17: DoesNotFit(why),
    18: OverLimit { 1: tenant, 2: resource },
    19: NotReady,
    20: NodeRemoved(name),
    21: JobBusy { 1: job, 2: runs },
    22: JobHasDownstream(what),
    23: OverShare { 1: tenant, 2: resource, 3: held, 4: share },
    24: RunNotFinished(id),
    25: NothingFailed(id),
    26: FilesUnavailable { 1: run, 2: node, 3: from },
    27: SpecDiffers { 1: version, 2: what },
    28: DetailsExpired(id),
    29: UnknownBatch(id),
    30: UnknownPool(name),
    31: UnknownVolume { 1: tenant, 2: volume },
    32: InUse(what),
    33: Denied(what),
    34: UnknownToken(name),
    35: UnknownSecret(name),
    36: UnknownSemaphore(name),
    37: UnknownCalendar { 1: tenant, 2: name },
    38: LocksSuspended,
    39: NotCurrentProcess,
    40: UnknownVariable(name) since 2,
});
