//! The commands: everything that can enter the log.

mod data;
mod envelope;
pub mod event;
mod fire;
pub mod reply;
mod report;
mod shares;
mod scale;

use std::sync::Arc;

use crate::encoding::canonical::canonical;
use crate::id::{JournalId, NodeEpoch, NodeHandle, NoticeHandle, RequestId, RunId, TaskHandle, TokenHash};
use crate::job_spec::upload::{Bytes, UploadPart};
use crate::job_spec::{JobSpec, Values};
use crate::model::{Deed, NodeFacts, PoolSpec, Reach, Role, UserIds};
use crate::time::{Millis, Timestamp};

pub use data::{DataFacts, Emit, RepairRequest, Steer, Windows};
pub use envelope::{Envelope, Origin};
pub use fire::{Fire, FireDecision};
pub use report::{AttemptReport, AttemptUpdate, NodeReport, Trace, Traces};
pub use scale::{ProviderAnswer, ProviderCall, Scale};
pub use shares::{Reserve, TenantInTree, TenantSpec};

/// The most changes of state that one command makes. The next command continues with the rest.
pub const TRANSITIONS_MAX: usize = 4_096;

/// A request to the state machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Command {
    /// Adds a tenant or changes it. Its parent and its terms stay.
    ApplyTenant(TenantSpec),
    /// Adds or changes all these tenants, or none. `force` allows limits below the present use, and guarantees
    /// above what the nodes have.
    ApplyTenants {
        tenants: Vec<TenantInTree>,
        force: bool,
    },
    /// Deletes a tenant that owns nothing.
    DeleteTenant {
        name: String,
    },
    /// Keeps room for waiting tasks, and stops attempts that are in it.
    Reserve(Vec<Reserve>),
    /// Registers a job, starts a run of it, or both at once.
    Submit(Submit),
    /// Disables a job's schedule and cancels its active runs.
    StopJob {
        tenant: String,
        job: String,
    },
    /// Ends the waiting tasks of a run, and stops the live ones.
    CancelRun {
        run: RunId,
    },
    /// Adds a node, or notes that a new agent process runs on it.
    RegisterNode(Registration),
    /// Declares a node lost, because its lease ran out. Refused if the node has another epoch by now.
    LoseNode {
        node: NodeHandle,
        epoch: NodeEpoch,
    },
    /// Begins to empty a node, or lets it take work again if `drain` is `None`.
    DrainNode {
        node: String,
        drain: Option<DrainRequest>,
    },
    /// Forgets a node that is lost or drained and runs nothing. With `dead`, an operator declares that the
    /// machine is gone, and its tasks start elsewhere at once. The node's agent is refused until the node is
    /// admitted again.
    RemoveNode {
        node: String,
        dead: bool,
    },
    /// Gives tasks to nodes: the result of one placement pass.
    Place(Vec<Placement>),
    /// Takes a node's reports about its attempts.
    Report(NodeReport),
    /// Decides due instants of schedules: each fires or is skipped.
    Fire(Vec<Fire>),
    /// Does what the due timers ask for, except fires, with up to [`TRANSITIONS_MAX`] changes.
    Advance,
    /// Gives the hash that the leader's state had after entry `index`. Each member compares it with its own.
    CheckHash {
        index: u64,
        hash: u128,
    },
    /// Gives up the attempts of a lost node that must be gone after this time without contact.
    GiveUp {
        node: NodeHandle,
        epoch: NodeEpoch,
        silent_for: Millis,
    },
    /// Lets the agent of a removed node register again.
    AdmitNode {
        node: String,
    },
    /// Adds a pool, or replaces its settings.
    ApplyPool(PoolSpec),
    /// Deletes the settings of a pool whose machines are off.
    DeletePool {
        pool: String,
    },
    /// Lets pools grow and shrink.
    Scale(Vec<Scale>),
    /// Announces a planned outage of this length from now on, or ends it if `span` is `None`.
    Hold {
        span: Option<Millis>,
    },
    /// Sets how many seconds an attempt goes on without contact if its spec does not say. This applies to
    /// attempts that are placed from now on.
    SetStopAfter {
        seconds: u32,
    },
    /// Suspends a job's schedule, or lets it go on from now if `pause` is `None`. Active runs go on.
    PauseJob {
        tenant: String,
        job: String,
        pause: Option<PauseRequest>,
    },
    /// Deletes a job without active runs. Its past runs stay for as long as those of other jobs.
    DeleteJob {
        tenant: String,
        job: String,
    },
    /// Begins a run again that is over.
    RetryRun(RetryRun),
    /// Decides how a task of a run that is over has ended.
    MarkTask(MarkTask),
    /// Runs a job for instants that have passed.
    Backfill(BackfillRequest),
    /// Starts no more runs of a backfill, and cancels the active ones.
    CancelBackfill {
        tenant: String,
        job: String,
        id: u64,
    },
    /// Makes windows again, and then all that stands on them.
    Repair(RepairRequest),
    SteerRepair {
        id: u64,
        steer: Steer,
    },
    /// Counts missing and stale windows as made, without a run.
    Accept(Windows),
    /// Gives an arrival to the jobs of a tenant that wait for its name.
    Emit(Emit),
    /// Tells what became of tries to deliver notices.
    NoteDeliveries(Vec<Delivery>),
    /// Sends notices again now that are not delivered. The others stay as they are.
    RetryNotices(Vec<NoticeHandle>),
    /// Sends a test through a channel. `tenant` is the one that the sender sees; empty if that is all.
    TestChannel {
        channel: String,
        tenant: String,
    },
    /// Sets how much is kept of runs that are over.
    SetKeep(KeepChange),
    /// Sets the user ids of runs that are made from now on.
    SetUserIds(UserIds),
    /// Deletes a volume that no task uses, with its files.
    DeleteVolume {
        tenant: String,
        volume: String,
    },
    /// Adds a part of a folder that comes along with a spec.
    Upload(UploadPart),
    /// Gives access to whoever has the secret of a token.
    CreateToken(TokenSpec),
    /// Makes a token worthless. `tenant` is empty for a token of no tenant.
    RevokeToken {
        tenant: String,
        name: String,
    },
    /// Raises the cluster's feature level. The proposer has made sure that every member knows it.
    RaiseLevel(u32),
    /// Lets nobody in any more without a certificate or token.
    Close,
    /// Sets a secret of a tenant. Its value was encrypted by a server.
    SetSecret {
        tenant: String,
        name: String,
        sealed: Bytes,
        /// The address of the store, if it is a connection that declared data names.
        store: Option<String>,
    },
    DeleteSecret {
        tenant: String,
        name: String,
    },
    /// Only remembers what somebody does, because the deed itself is in no command.
    Note(Deed),
    /// Keeps what a node has done since the backup, until it is adopted.
    KeepTraces(Traces),
    /// Lets a restored cluster work again. Without `force` it is refused while the traces of a node are missing.
    Resume {
        force: bool,
    },
    /// Makes attempts of traces, with up to [`TRANSITIONS_MAX`] changes.
    Adopt,
}

canonical!(enum Command {
    1: ApplyTenant(spec),
    2: Submit(submit),
    3: StopJob { 1: tenant, 2: job },
    4: CancelRun { 1: run },
    5: RegisterNode(registration),
    6: LoseNode { 1: node, 2: epoch },
    7: DrainNode { 1: node, 2: drain },
    8: RemoveNode { 1: node, 2: dead },
    9: Place(placements),
    10: Report(report),
    11: Fire(fires),
    12: Advance,
    13: CheckHash { 1: index, 2: hash },
    14: GiveUp { 1: node, 2: epoch, 3: silent_for },
    15: AdmitNode { 1: node },
    16: Hold { 1: span },
    17: SetStopAfter { 1: seconds },
    18: PauseJob { 1: tenant, 2: job, 3: pause },
    19: DeleteJob { 1: tenant, 2: job },
    20: RetryRun(retry),
    21: MarkTask(mark),
    22: ApplyTenants { 1: tenants, 2: force },
    23: DeleteTenant { 1: name },
    24: Reserve(changes),
    30: NoteDeliveries(deliveries),
    31: RetryNotices(notices),
    32: TestChannel { 1: channel, 2: tenant },
    40: Backfill(request),
    41: CancelBackfill { 1: tenant, 2: job, 3: id },
    50: SetKeep(change),
    60: SetUserIds(ids),
    61: DeleteVolume { 1: tenant, 2: volume },
    62: Upload(part),
    70: CreateToken(spec),
    71: RevokeToken { 1: tenant, 2: name },
    72: Close,
    73: SetSecret { 1: tenant, 2: name, 3: sealed, 4: store },
    74: DeleteSecret { 1: tenant, 2: name },
    75: Note(deed),
    80: KeepTraces(traces),
    81: Resume { 1: force },
    82: Adopt,
    90: RaiseLevel(level),
    110: ApplyPool(spec),
    111: DeletePool { 1: pool },
    112: Scale(changes),
    120: Repair(request),
    121: SteerRepair { 1: id, 2: steer },
    122: Accept(windows),
    123: Emit(emit),
});

/// A token as somebody wants it. Its secret stays with them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TokenSpec {
    /// The only tenant that its bearer sees; empty for all.
    pub tenant: String,
    pub name: String,
    pub role: Role,
    pub hash: TokenHash,
    /// How long it is valid; `None` for ever.
    pub lifetime: Option<Millis>,
}

canonical!(TokenSpec { 1: tenant, 2: name, 3: role, 4: hash, 5: lifetime });

/// Other values for [`crate::model::Keep`]. What is `None` stays as it is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct KeepChange {
    pub succeeded: Option<Millis>,
    pub failed: Option<Millis>,
    pub bytes: Option<u64>,
}

canonical!(KeepChange { 1: succeeded, 2: failed, 3: bytes });

/// A request to register a job, to start a run of it, or both.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Submit {
    pub tenant: String,
    pub job: String,
    /// The spec to register. `None` keeps the registered one.
    pub spec: Option<Arc<JobSpec>>,
    /// The key of the run to start. `None` starts no run.
    pub start: Option<RequestId>,
    /// The values of the run's parameters. Those that are left out have their defaults.
    pub params: Values,
    /// The instant for which the run is. `None` means now.
    pub as_of: Option<Timestamp>,
    /// The run starts no jobs that follow this one.
    pub alone: bool,
    /// `None` if there is no spec with data.
    pub facts: Option<DataFacts>,
}

canonical!(Submit { 1: tenant, 2: job, 3: spec, 4: start, 5: params, 6: as_of, 7: alone, 40: facts });

/// The instants for which a job is to run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BackfillRequest {
    pub tenant: String,
    pub job: String,
    /// In the order in which the runs start. The server that took the request has found them in the job's schedule.
    pub instants: Vec<Timestamp>,
    /// How many runs may be active at the same time.
    pub max_parallel: u32,
    /// The runs start no jobs that follow this one.
    pub alone: bool,
}

canonical!(BackfillRequest { 1: tenant, 2: job, 3: instants, 4: max_parallel, 5: alone });

/// How long a schedule is suspended, and why.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PauseRequest {
    /// What other people should know.
    pub note: String,
    /// When the schedule goes on by itself. `None` if somebody has to say so.
    pub until: Option<Timestamp>,
}

canonical!(PauseRequest { 1: note, 2: until });

/// A request to repeat what failed in a run that is over, and to keep what succeeded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RetryRun {
    pub run: RunId,
    /// Tasks of the spec that are repeated with all that comes after them, even if they succeeded.
    pub from: Vec<String>,
    /// Goes on with the newest version of the job instead of the run's own.
    pub current: bool,
    /// After its success, also repeats the runs of other jobs that stand on this one.
    pub downstream: bool,
    /// Also repairs what stands on the run's window, in these tenants.
    pub repair: Option<Reach>,
}

canonical!(RetryRun { 1: run, 2: from, 3: current, 4: downstream, 40: repair });

/// A person's word about a task of a run that is over. What waited for the task goes on with it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MarkTask {
    pub run: RunId,
    pub task: String,
    /// True if the task counts as succeeded from now on, false if it counts as failed.
    pub succeeded: bool,
    /// Why.
    pub note: String,
}

canonical!(MarkTask { 1: run, 2: task, 3: succeeded, 4: note });

/// What an agent tells the servers when it comes up.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Registration {
    pub name: String,
    /// Identifies the agent's data directory. An agent with another journal does not know the node's earlier
    /// attempts.
    pub journal: JournalId,
    pub facts: NodeFacts,
}

canonical!(Registration { 1: name, 2: journal, 3: facts });

/// How a node is to be emptied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DrainRequest {
    /// How long running attempts may go on. Zero stops them at once, `None` lets them end by themselves.
    pub stop_after: Option<Millis>,
}

canonical!(DrainRequest { 1: stop_after });

/// One task given to one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Placement {
    /// A task that is ready, or the next index of its step that has no record yet.
    pub task: TaskHandle,
    pub node: NodeHandle,
    /// The node's epoch at the time of the placement pass.
    pub epoch: NodeEpoch,
}

canonical!(Placement { 1: task, 2: node, 3: epoch });

/// What became of one try to deliver a notice.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Delivery {
    pub notice: NoticeHandle,
    pub result: DeliveryResult,
}

canonical!(Delivery { 1: notice, 2: result });

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DeliveryResult {
    /// The receiver has confirmed the notice.
    Delivered,
    /// The receiver has not confirmed it. It is tried again, at the earliest after `wait`.
    Failed { why: String, wait: Millis },
}

canonical!(enum DeliveryResult { 1: Delivered, 2: Failed { 1: why, 2: wait } });
