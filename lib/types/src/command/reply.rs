//! The replies of the state machine.

use crate::command::event::Event;
use crate::encoding::canonical::canonical;
use crate::id::{JobHandle, NodeEpoch, NodeHandle, NoticeHandle, RunId};
use crate::time::Timestamp;

/// The reply to a command, and the changes that the command made.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Applied {
    pub reply: Reply,
    /// In the order in which they happened.
    pub events: Vec<Event>,
    /// The state's time when the command was applied.
    pub at: Timestamp,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reply {
    /// The command was carried out, or there was nothing left to do.
    Done,
    /// `changed` is false if the job already was as requested. `run` is the run that was started, if any.
    Submitted { job: JobHandle, version: u64, changed: bool, run: Option<RunId> },
    /// The node's handle and its new epoch.
    Registered { node: NodeHandle, epoch: NodeEpoch },
    /// The refused placements, by position in the command.
    Placed { refused: Vec<(u32, Refusal)> },
    /// All reports up to this number are applied.
    Reported { up_to: u64 },
    /// The refused fires, by position in the command. Most often their cursor had moved.
    Fired { refused: Vec<u32> },
    /// The command was not carried out.
    Refused(Refusal),
    /// A backfill has begun.
    Backfilling { id: u64 },
    /// A repair has begun.
    Repairing { id: u64 },
    /// These jobs have taken an arrival, and those had it already.
    Emitted { jobs: Vec<String>, repeated: Vec<String> },
    /// The notice is in the outbox.
    Posted { notice: NoticeHandle },
}

canonical!(enum Reply {
    1: Done,
    2: Submitted { 1: job, 2: version, 3: changed, 4: run },
    3: Registered { 1: node, 2: epoch },
    4: Placed { 1: refused },
    5: Reported { 1: up_to },
    6: Fired { 1: refused },
    7: Refused(refusal),
    30: Posted { 1: notice },
    40: Backfilling { 1: id },
    41: Repairing { 1: id },
    42: Emitted { 1: jobs, 2: repeated },
});

/// Why a command was refused. The list is closed, and each reason has a code that clients can act on.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The term of the log entry is not the term of the command.
    #[error("the proposer was no longer the leader")]
    StaleTerm,
    /// The cluster was restored from a backup after the command was made.
    #[error("the command belongs to an earlier life of the cluster")]
    StaleClusterEpoch,
    #[error("the request key was used before for another request")]
    KeyReused,
    #[error("no tenant `{0}`")]
    UnknownTenant(String),
    #[error("no job `{job}` in tenant `{tenant}`")]
    UnknownJob { tenant: String, job: String },
    #[error("no run {0}")]
    UnknownRun(RunId),
    #[error("no node `{0}`")]
    UnknownNode(String),
    #[error("pool `{0}` has no settings")]
    UnknownPool(String),
    /// One task alone asks for more than the tenant may ever use.
    #[error("task `{task}` asks for {asked} of {resource}; the limit of tenant `{tenant}` is {limit}")]
    NeverFits { tenant: String, task: String, resource: String, asked: u64, limit: u64 },
    /// The command is malformed. Its sender should have seen that.
    #[error("{0}")]
    Invalid(String),
    #[error("{what}: {limit} is the most")]
    Full { what: String, limit: u64 },
    #[error("the node has registered anew")]
    StaleEpoch,
    #[error("the report with number {expected} is missing before these")]
    ReportMissing { expected: u64 },
    /// The node is lost, draining or set aside.
    #[error("the node takes no work: {0}")]
    NodeClosed(String),
    #[error(
        "node `{node}` still has {attempts} attempts; wait until they end (`berth node drain {node} --deadline 1m --wait` stops them), or \
         remove the node with `--dead` if its machine is gone"
    )]
    NodeBusy { node: String, attempts: u64 },
    /// Active runs have their files only on this node.
    #[error(
        "node `{node}` has the files of {runs} active runs, which could run nowhere else; cancel them, or let them end"
    )]
    NodeHasFiles { node: String, runs: u64 },
    /// The node's lease holds, and the node is not drained.
    #[error("node `{0}` is in service; drain it first, or stop its agent")]
    NodeInService(String),
    /// The node lacks free resources or the executor, or it cannot use the run's files.
    #[error("the node cannot take it: {0}")]
    DoesNotFit(String),
    #[error("the limit of tenant `{tenant}` on {resource} is used up")]
    OverLimit { tenant: String, resource: String },
    #[error("the task does not wait for a place")]
    NotReady,
    #[error("node `{0}` was removed; `berth node admit {0}` lets it in again")]
    NodeRemoved(String),
    #[error("job `{job}` has {runs} active runs; `berth job stop` cancels them")]
    JobBusy { job: String, runs: u64 },
    #[error("run {0} is not over; wait for its end, or end it with `berth run cancel {0}`")]
    RunNotOver(RunId),
    #[error("nothing failed in run {0}; `--from TASK` repeats a task and all that comes after it")]
    NothingFailed(RunId),
    /// Tasks that would be kept have files in the run's directory, which cannot be reached.
    #[error(
        "the files of the run are only on {node}; `berth run retry {run} {from}` repeats the tasks that use them, in a \
         new directory"
    )]
    FilesGone { run: RunId, node: String, from: String },
    #[error(
        "version {version} of the job does not go on with this run: {what}; `berth job run` starts a new run"
    )]
    SpecDiffers { version: u64, what: String },
    /// Only the summary of the run is left.
    #[error("the tasks of run {0} are no longer kept; `berth job run` starts a new run")]
    DetailsGone(RunId),
    /// Other jobs follow the job.
    #[error("{0}; change or delete that first")]
    JobFollowed(String),
    #[error("the job has no backfill {0}; `berth job show` lists them")]
    UnknownBackfill(u64),
    #[error("tenant `{tenant}` has no volume `{volume}`")]
    UnknownVolume { tenant: String, volume: String },
    /// What is to be removed is needed.
    #[error("{0}")]
    InUse(String),
    #[error("no token `{0}`")]
    UnknownToken(String),
    #[error("the tenant has no secret `{0}`")]
    UnknownSecret(String),
}

canonical!(enum Refusal {
    1: StaleTerm,
    2: StaleClusterEpoch,
    3: KeyReused,
    4: UnknownTenant(name),
    5: UnknownJob { 1: tenant, 2: job },
    6: UnknownRun(id),
    7: UnknownNode(name),
    8: NeverFits { 1: tenant, 2: task, 3: resource, 4: asked, 5: limit },
    9: Invalid(what),
    10: Full { 1: what, 2: limit },
    11: StaleEpoch,
    12: ReportMissing { 1: expected },
    13: NodeClosed(why),
    14: NodeBusy { 1: node, 2: attempts },
    15: NodeHasFiles { 1: node, 2: runs },
    16: NodeInService(name),
    17: DoesNotFit(why),
    18: OverLimit { 1: tenant, 2: resource },
    19: NotReady,
    20: NodeRemoved(name),
    21: JobBusy { 1: job, 2: runs },
    22: JobFollowed(what),
    30: RunNotOver(id),
    31: NothingFailed(id),
    32: FilesGone { 1: run, 2: node, 3: from },
    33: SpecDiffers { 1: version, 2: what },
    34: DetailsGone(id),
    40: UnknownBackfill(id),
    50: UnknownPool(name),
    60: UnknownVolume { 1: tenant, 2: volume },
    61: InUse(what),
    70: UnknownToken(name),
    71: UnknownSecret(name),
});
