//! Commands: every entry that can be appended to the Raft log.

mod blob;
mod condition;
mod control;
mod data;
mod envelope;
pub mod event;
mod fire;
mod identity;
mod image;
mod mask;
pub mod reply;
mod report;
mod service;
mod shares;
mod scale;

use std::sync::Arc;

use crate::blob::Blob;
use crate::encoding::Bytes;
use crate::encoding::canonical::canonical;
use crate::id::{
    AttemptHandle, JobHandle, JournalId, NodeEpoch, NodeHandle, NotificationHandle, RequestId, RunId,
    SessionId, TaskHandle, TenantId, TokenHash,
};
use crate::job_spec::{JobSpec, Values};
use crate::kv::KvWrite;
use crate::model::{
    AuditEvent, DataHost, Drain, JobSource, JoinTerms, NodeFacts, PoolSpec, RetiredKey, Role, TenantScope,
    UserIds,
};
use crate::time::business::BusinessCalendar;
use crate::time::{Millis, Timestamp};

pub use blob::CommitBlobs;
pub use condition::{ConditionResult, Verdict};
pub use control::{ControlInput, ControlStart, DecideApproval};
pub use data::{BatchAction, Emit, RepairRequest, ResolvedData, WindowSelector};
pub use envelope::{Envelope, Origin};
pub use fire::{EnteredDate, Fire, FireDecision, FoundInterval, IntervalSubject, LedgerEntry, StallReport};
pub use identity::{IdentityChange, NodeJoin, ReencryptedValue};
pub use image::ImageReport;
pub use mask::UpdateMask;
pub use report::{AttemptReport, AttemptUpdate, NodeReport, RecoveredAttempt, RecoveredAttempts};
pub use scale::{ProviderCall, ProviderResponse, Scale};
pub use service::{HealthReport, ServiceAction, ServiceDecision};
pub use shares::{DeleteScope, Reserve, TenantInTree, TenantSpec};

/// The maximum number of state transitions per command. Remaining work is continued by a later command.
pub const TRANSITIONS_MAX: usize = 4_096;

/// A request to the state machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Command {
    /// Creates or updates several tenants atomically. `force` allows limits below current usage and
    /// guarantees above cluster capacity.
    ApplyTenants {
        tenants: Vec<(TenantInTree, UpdateMask)>,
        force: bool,
        /// The tenant of the admin who asks, and who may change only its descendants. `None` for an operator.
        admin: Option<String>,
    },
    /// Deletes a tenant, reserves its name, and begins to erase its data.
    DeleteTenant {
        name: String,
        scope: DeleteScope,
        /// If set, the name must belong to this tenant.
        id: Option<TenantId>,
        /// The tenant whose admin makes the request, or `None` for an operator.
        admin: Option<String>,
    },
    /// Allows a new tenant to take the name of a deleted one.
    ReleaseTenantName {
        name: String,
    },
    /// Records that a host has deleted the files of all erasures up to and including the number `through`.
    ConfirmErasures {
        host: DataHost,
        through: u64,
    },
    /// Reserves node capacity for pending tasks and preempts the attempts that occupy it.
    Reserve(Vec<Reserve>),
    /// Registers a job, starts a run of it, or does both atomically.
    Submit(Submit),
    /// Disables a job's schedule and cancels its active runs.
    StopJob {
        tenant: String,
        job: String,
    },
    /// Cancels a run's pending tasks and stops its live attempts, and then runs its `finally` tasks.
    CancelRun {
        run: RunId,
        /// Cancels the `finally` tasks too, even if the run is already being cancelled.
        skip_finally: bool,
    },
    /// Cancels a run without its `finally` tasks, and kills its attempts without a grace period.
    KillRun {
        run: RunId,
    },
    /// Adds a node, or records that its agent has restarted.
    RegisterNode(Registration),
    /// Marks a node as lost because its lease expired. Rejected if the node's epoch has changed.
    MarkNodeLost {
        node: NodeHandle,
        epoch: NodeEpoch,
    },
    /// Stops placing tasks on a node, but leaves its service instances there.
    CordonNode {
        node: String,
    },
    /// Starts draining a node, or ends the drain or cordon if `drain` is `None`.
    DrainNode {
        node: String,
        drain: Option<DrainRequest>,
    },
    /// Removes an idle node that is lost or drained. With `dead`, the operator asserts that the host is gone,
    /// and its tasks are rescheduled immediately. The node's certificate is revoked, and its agent cannot
    /// register until the node is readmitted.
    RemoveNode {
        node: String,
        dead: bool,
    },
    /// Assigns tasks to nodes. This is the result of one placement pass.
    Place(Vec<Placement>),
    /// Applies a node's attempt reports.
    Report(NodeReport),
    /// Processes each scheduled time that is due, by either starting a run or skipping it.
    Fire(Vec<Fire>),
    /// Tells waiting runs, `wait_for_run` tasks and joins which times of their upstream jobs they depend on.
    SetIntervals(Vec<FoundInterval>),
    /// Records the results of health checks, and sends the notifications about them.
    RecordStalls(Vec<StallReport>),
    /// Gives up on a job's stalled dates in this inclusive range, and cancels their runs.
    DismissDates {
        tenant: String,
        job: String,
        from: Timestamp,
        until: Timestamp,
        /// If set, only this stall is dismissed. It need not have dates.
        stall: Option<u64>,
    },
    /// Starts, skips or fails the tasks whose `if` the leader has evaluated.
    ResolveConditions(Vec<ConditionResult>),
    /// Processes the timers that are due, except for job schedules, and the work queues of all tenants. Each of the
    /// two has a budget of [`TRANSITIONS_MAX`] state transitions.
    Advance,
    /// Records that a member has skipped the log entry at `index`. All members then compare their states.
    ConfirmSkip {
        index: u64,
    },
    /// Carries the leader's state hash after entry `index`, for each member to compare with its own.
    CheckHash {
        index: u64,
        hash: u128,
    },
    /// Abandons the attempts on a lost node that are guaranteed to have stopped, given their disconnect
    /// timeout and that the node has been disconnected for `disconnected_for`.
    AbandonAttempts {
        node: NodeHandle,
        epoch: NodeEpoch,
        disconnected_for: Millis,
        /// The part of `disconnected_for` in which no other node could have taken over the work.
        outage: Millis,
    },
    /// Allows the agent of a removed node to register again.
    AdmitNode {
        node: String,
    },
    /// Changes the certificate or the binding of a node name.
    ChangeIdentity {
        node: String,
        change: IdentityChange,
    },
    /// Replaces ciphertexts after the secrets key was rotated. The secrets' versions do not change.
    ReencryptSecrets(Vec<ReencryptedValue>),
    /// Deletes former values of secrets that no run needs for masking any more.
    ForgetSecretValues(Vec<RetiredKey>),
    /// Creates or updates a pool.
    ApplyPool {
        spec: PoolSpec,
        mask: UpdateMask,
    },
    /// Deletes the settings of a pool whose instances have all terminated.
    DeletePool {
        pool: String,
    },
    /// Applies autoscaling decisions.
    Scale(Vec<Scale>),
    /// Starts a maintenance window of this duration now, or ends the current one if `duration` is `None`.
    SetMaintenance {
        duration: Option<Millis>,
    },
    /// Sets the default disconnect timeout. It applies only to attempts placed afterwards.
    SetStopAfter {
        seconds: u32,
    },
    /// Pauses a job, or resumes it from now if `pause` is `None`. Runs that have started are not affected.
    PauseJob {
        tenant: String,
        job: String,
        pause: Option<PauseRequest>,
    },
    /// Deletes a job that has no active runs. Its finished runs are subject to normal retention.
    DeleteJob {
        tenant: String,
        job: String,
    },
    /// Retries a finished run.
    RetryRun(RetryRun),
    /// Marks a task of a finished run as succeeded or failed.
    MarkTask(MarkTask),
    /// Starts control tasks. Those that are outdated or exceed the entry's budget are left as they are.
    StartControlTasks(Vec<ControlStart>),
    DecideApproval(DecideApproval),
    /// Creates or updates a semaphore. Fields that are `None` are left unchanged. A new one needs `permits`.
    SetSemaphore {
        tenant: String,
        name: String,
        permits: Option<u32>,
        description: Option<String>,
    },
    DeleteSemaphore {
        tenant: String,
        name: String,
    },
    /// Scales, restarts, promotes or rolls back a service.
    ControlService {
        tenant: String,
        service: String,
        action: ServiceAction,
    },
    /// Applies the leader's decisions. Those that are outdated or exceed the entry's budget are ignored.
    DecideServices(Vec<ServiceDecision>),
    /// Records the health of attempts. Those that are not live service tasks on the node are ignored.
    RecordHealth(HealthReport),
    /// Pins the image of a live attempt, unless its run or service has already pinned that name.
    PinImage(ImageReport),
    /// Changes the sessions or keys of the service of which this live attempt is an instance.
    WriteKv {
        attempt: AttemptHandle,
        write: KvWrite,
        /// When the instance made the request, in milliseconds on its node's boot clock.
        requested_ms: u64,
        /// How often the node had restarted the attempt, which identifies the calling process.
        restarts: u32,
    },
    /// Ends sessions that were not renewed in time. Those that exceed the entry's budget are left as they are.
    ExpireSessions(Vec<(JobHandle, SessionId)>),
    /// Runs a job for past logical dates.
    Backfill(BackfillRequest),
    /// Rebuilds time windows of a dataset, and everything downstream of them.
    Repair(RepairRequest),
    /// Pauses, resumes or cancels a backfill or repair.
    ControlBatch {
        id: u64,
        action: BatchAction,
    },
    /// Marks missing and stale time windows as materialized without running the job.
    Accept(WindowSelector),
    /// Delivers a trigger event to the tenant's jobs that subscribe to its name.
    Emit(Emit),
    /// Records the results of notification delivery attempts.
    RecordDeliveries(Vec<Delivery>),
    /// Retries undelivered notifications now. Delivered ones are ignored.
    RetryNotifications(Vec<NotificationHandle>),
    /// Sends a test notification. `tenant` is the sender's tenant, or empty for a cluster-wide caller.
    TestChannel {
        channel: String,
        tenant: String,
    },
    /// Changes the retention of finished runs.
    SetRetention(RetentionUpdate),
    /// Sets the memory that all tenants' jobs and unfinished runs may use on each server.
    SetStateMemory {
        bytes: u64,
    },
    /// Sets the UID range for new runs.
    SetUserIds(UserIds),
    /// Sets cluster time to a wall-clock time that an operator has confirmed.
    ResetClock(Timestamp),
    /// Deletes an unused volume and its files.
    DeleteVolume {
        tenant: String,
        volume: String,
    },
    /// Creates or updates a business calendar, and reschedules the jobs that use it.
    SetCalendar {
        tenant: String,
        name: String,
        calendar: BusinessCalendar,
        mask: UpdateMask,
    },
    /// Deletes a business calendar that no job uses.
    DeleteCalendar {
        tenant: String,
        name: String,
    },
    /// Charges new blobs to a tenant's share, and starts or renews their leases.
    ReserveBlobs {
        tenant: String,
        blobs: Vec<Blob>,
    },
    CommitBlobs(CommitBlobs),
    /// Deletes the records of unused blobs whose leases have expired.
    CollectBlobs,
    /// Sets the disk space that all tenants' blobs may use on each server.
    SetBlobSpace {
        bytes: u64,
    },
    /// Creates a bearer token.
    CreateToken(TokenSpec),
    /// Revokes a token and its descendants. `tenant` is empty for a cluster-wide token.
    RevokeToken {
        tenant: String,
        name: String,
        /// Keeps the tokens that it created, which pass to its own parent.
        keep_created: bool,
    },
    /// Records that these tokens were just used.
    RecordTokenUse(Vec<TokenHash>),
    /// Gives the cluster its identity, unless it has one. From feature level 2, that is taken from the idempotency key.
    StartBackups,
    /// Records that a scheduled backup with every change before this time has been stored.
    RecordBackup(Timestamp),
    /// Raises the cluster's feature level. The server that proposes this command has already checked that
    /// every member supports the new level.
    RaiseLevel(u32),
    /// Requires a certificate or token for all requests.
    RequireAuth,
    /// Sets a tenant's secret. The value has already been encrypted by a server.
    SetSecret {
        tenant: String,
        name: String,
        ciphertext: Bytes,
        /// The address of the store, if this secret holds a connection that jobs use for their declared
        /// inputs or outputs.
        store: Option<String>,
        /// Whether the secret holds a connection to a database, which the state machine cannot tell from the ciphertext.
        is_database: bool,
        /// See [`crate::model::Secret::shared`].
        shared: bool,
        /// See [`crate::model::Secret::source`].
        source: Option<String>,
    },
    DeleteSecret {
        tenant: String,
        name: String,
    },
    /// Creates or replaces a tenant's variable.
    SetVariable {
        tenant: String,
        name: String,
        value: String,
        /// Whether the tenant's descendants inherit it.
        shared: bool,
    },
    DeleteVariable {
        tenant: String,
        name: String,
    },
    /// Records the token of a live attempt whose task has `api`, in place of an earlier one.
    IssueTaskToken {
        attempt: AttemptHandle,
        hash: TokenHash,
    },
    /// Records an audit event for an action that has no command of its own.
    RecordAudit(AuditEvent),
    /// After a restore from backup, stores the attempts that a node ran since the backup was taken.
    /// [`Command::Adopt`] later turns them into regular attempts.
    RecordRecoveredAttempts(RecoveredAttempts),
    /// Resumes a restored cluster. Without `force`, it is rejected until every node has reported its
    /// attempts.
    Resume {
        force: bool,
        /// After a promotion, applies each schedule's catch-up policy to the times that the lost site may have
        /// fired, instead of skipping them.
        catch_up: bool,
    },
    /// Turns the attempts that nodes reported after a restore into regular attempts. Performs at most
    /// [`TRANSITIONS_MAX`] state transitions.
    Adopt,
}

canonical!(enum Command {
    1: Submit(submit),
    2: StopJob { 1: tenant, 2: job },
    3: CancelRun { 1: run, 2: skip_finally },
    4: RegisterNode(registration),
    5: MarkNodeLost { 1: node, 2: epoch },
    6: DrainNode { 1: node, 2: drain },
    7: RemoveNode { 1: node, 2: dead },
    8: Place(placements),
    9: Report(report),
    10: Fire(fires),
    11: Advance,
    12: CheckHash { 1: index, 2: hash },
    13: AbandonAttempts { 1: node, 2: epoch, 3: disconnected_for, 4: outage },
    14: AdmitNode { 1: node },
    15: SetMaintenance { 1: duration },
    16: SetStopAfter { 1: seconds },
    17: PauseJob { 1: tenant, 2: job, 3: pause },
    18: DeleteJob { 1: tenant, 2: job },
    19: RetryRun(retry),
    20: MarkTask(mark),
    21: ApplyTenants { 1: tenants, 2: force, 3: admin },
    22: DeleteTenant { 1: name, 2: scope, 3: id, 4: admin },
    23: Reserve(changes),
    24: SetIntervals(intervals),
    25: KillRun { 1: run },
    26: ConfirmSkip { 1: index },
    27: RecordDeliveries(deliveries),
    28: RetryNotifications(notifications),
    29: TestChannel { 1: channel, 2: tenant },
    30: Backfill(request),
    31: ControlBatch { 1: id, 2: action },
    32: SetRetention(change),
    33: ResetClock(time),
    34: SetStateMemory { 1: bytes },
    35: SetUserIds(ids),
    36: DeleteVolume { 1: tenant, 2: volume },
    37: CreateToken(spec),
    38: RevokeToken { 1: tenant, 2: name, 3: keep_created },
    39: RequireAuth,
    40: SetSecret { 1: tenant, 2: name, 3: ciphertext, 4: store, 5: is_database, 6: shared since 2, 7: source since 2 },
    41: DeleteSecret { 1: tenant, 2: name },
    42: RecordAudit(event),
    43: RecordTokenUse(tokens),
    44: ChangeIdentity { 1: node, 2: change },
    45: ReencryptSecrets(values),
    46: RecordRecoveredAttempts(traces),
    47: Resume { 1: force, 2: catch_up },
    48: Adopt,
    49: RaiseLevel(level),
    50: ApplyPool { 1: spec, 2: mask },
    51: DeletePool { 1: pool },
    52: Scale(changes),
    53: Repair(request),
    54: Accept(windows),
    55: Emit(emit),
    56: ResolveConditions(results),
    57: StartControlTasks(starts),
    58: DecideApproval(decision),
    59: SetSemaphore { 1: tenant, 2: name, 3: permits, 4: description },
    60: DeleteSemaphore { 1: tenant, 2: name },
    61: SetCalendar { 1: tenant, 2: name, 3: calendar, 4: mask },
    62: DeleteCalendar { 1: tenant, 2: name },
    63: ReserveBlobs { 1: tenant, 2: blobs },
    64: CommitBlobs(commit),
    65: CollectBlobs,
    66: SetBlobSpace { 1: bytes },
    67: PinImage(report),
    68: ControlService { 1: tenant, 2: service, 3: action },
    69: DecideServices(decisions),
    70: RecordHealth(report),
    71: CordonNode { 1: node },
    72: WriteKv { 1: attempt, 2: write, 3: requested_ms, 4: restarts },
    73: ExpireSessions(sessions),
    74: StartBackups,
    75: RecordBackup(as_of),
    76: ReleaseTenantName { 1: name },
    77: ConfirmErasures { 1: host, 2: through },
    78: RecordStalls(reports),
    79: DismissDates { 1: tenant, 2: job, 3: from, 4: until, 5: stall },
    80: ForgetSecretValues(keys) since 2,
    81: SetVariable { 1: tenant, 2: name, 3: value, 4: shared } since 2,
    82: DeleteVariable { 1: tenant, 2: name } since 2,
    83: IssueTaskToken { 1: attempt, 2: hash } since 2,
});

impl Command {
    /// Returns an operator's command to delete whichever tenant has this name.
    pub fn delete_tenant(name: &str, scope: DeleteScope) -> Command {
        Command::DeleteTenant { name: name.to_owned(), scope, id: None, admin: None }
    }

    /// Returns a command that creates these tenants or replaces all of their settings.
    pub fn replace_tenants(tenants: Vec<TenantInTree>, force: bool) -> Command {
        let tenants = tenants.into_iter().map(|tenant| (tenant, UpdateMask::all())).collect();
        Command::ApplyTenants { tenants, force, admin: None }
    }
}

/// A request to create a token. It contains only the hash of the secret.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TokenSpec {
    /// The tenant that the token is scoped to, or empty for all tenants.
    pub tenant: String,
    pub name: String,
    pub role: Role,
    pub hash: TokenHash,
    /// How long the token is valid, or `None` for as long as its parent.
    pub lifetime: Option<Millis>,
    /// Must be empty unless the role is `node`.
    pub join: JoinTerms,
    /// The token that authenticated the request.
    pub parent: Option<TokenHash>,
    /// The user who is signing in through single sign-on.
    pub user: Option<String>,
}

canonical!(TokenSpec { 1: tenant, 2: name, 3: role, 4: hash, 5: lifetime, 6: parent, 7: user, 8: join });

/// A partial update of [`crate::model::Retention`]. Fields that are `None` are left unchanged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct RetentionUpdate {
    pub succeeded: Option<Millis>,
    pub failed: Option<Millis>,
    pub bytes: Option<u64>,
}

canonical!(RetentionUpdate { 1: succeeded, 2: failed, 3: bytes });

/// A request to register a job, to start a run of it, or both.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Submit {
    pub tenant: String,
    pub job: String,
    /// The spec to register. `None` keeps the registered one.
    pub spec: Option<Arc<JobSpec>>,
    /// The file that `spec` came from. `None` keeps the recorded one.
    pub source: Option<Arc<JobSource>>,
    /// The note of the new version, if `spec` creates one.
    pub note: String,
    /// The idempotency key of the run to start, or `None` to only register the job.
    pub start: Option<RequestId>,
    /// Parameter values. Omitted parameters use their defaults.
    pub params: Values,
    /// The run's logical date. `None` means now.
    pub as_of: Option<Timestamp>,
    /// Whether `as_of` lies outside the job's sequence of dates, as an omitted one always does.
    pub ad_hoc: bool,
    /// Do not trigger downstream jobs.
    pub no_downstream: bool,
    /// Start the run regardless of the job's concurrency limits and upstream jobs.
    pub force: bool,
    /// The time zone offsets and store addresses for the spec's inputs and outputs. `None` if it declares
    /// none.
    pub facts: Option<ResolvedData>,
    /// Whether `spec` is an earlier version of the job, whose defaults may be those of an earlier release.
    pub is_rollback: bool,
}

canonical!(Submit {
    1: tenant,
    2: job,
    3: spec,
    4: start,
    5: params,
    6: as_of,
    7: no_downstream,
    8: force,
    9: ad_hoc,
    10: source,
    11: note,
    12: facts,
    13: is_rollback since 2,
});

/// A request to run a job for past logical dates.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BackfillRequest {
    pub tenant: String,
    pub job: String,
    /// The logical dates to run, in the order in which they start. The server that received the request
    /// computed them from the job's schedule.
    pub logical_dates: Vec<Timestamp>,
    /// The maximum number of concurrently active runs.
    pub max_parallel: u32,
    /// Do not trigger downstream jobs.
    pub no_downstream: bool,
    /// Also run dates that have already succeeded.
    pub rerun: bool,
    /// Parameter values for all of the runs.
    pub params: Values,
}

canonical!(BackfillRequest {
    1: tenant,
    2: job,
    3: logical_dates,
    4: max_parallel,
    5: no_downstream,
    6: rerun,
    7: params since 2,
});

/// A request to pause a schedule.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PauseRequest {
    /// The reason for the pause, shown to other users.
    pub note: String,
    /// When to resume automatically. `None` pauses indefinitely.
    pub until: Option<Timestamp>,
}

canonical!(PauseRequest { 1: note, 2: until });

/// A request to retry the failed tasks of a run, keeping those that succeeded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RetryRun {
    pub run: RunId,
    /// Tasks to rerun, along with everything downstream of them, even if they succeeded. If an entry selects one item, as in
    /// `load[3]`, other failed tasks are not retried.
    pub from: Vec<String>,
    /// Use the job's latest version instead of the version that the run started with.
    pub current: bool,
    /// Once the run succeeds, also rerun its downstream runs.
    pub downstream: bool,
    /// If set, also rebuild the time windows that depend on this run's window, limited to the tenants in this
    /// scope.
    pub repair: Option<TenantScope>,
}

canonical!(RetryRun { 1: run, 2: from, 3: current, 4: downstream, 5: repair });

/// Splits `load[3]` into a task's name and an index. Any other text is returned as a name.
pub fn split_item(task: &str) -> (&str, Option<u32>) {
    if let Some(rest) = task.strip_suffix(']')
        && let Some((name, index)) = rest.split_once('[')
        && let Ok(index) = index.parse()
    {
        return (name, Some(index));
    }
    (task, None)
}

/// A manual override of a finished task's result. Downstream tasks resume accordingly.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MarkTask {
    pub run: RunId,
    /// A task's name, or one item as in `load[3]`.
    pub task: String,
    /// Whether to mark the task as succeeded or as failed.
    pub succeeded: bool,
    /// The reason for the override.
    pub note: String,
    /// The outputs of a task that is marked as succeeded, as `KEY=VALUE`. Without any, they are unknown.
    pub outputs: Vec<String>,
}

canonical!(MarkTask { 1: run, 2: task, 3: succeeded, 4: note, 5: outputs since 2 });

/// The registration that an agent sends at startup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Registration {
    pub name: String,
    /// Identifies the agent's data directory. An agent with a different journal has no record of the node's
    /// earlier attempts.
    pub journal: JournalId,
    pub facts: NodeFacts,
}

canonical!(Registration { 1: name, 2: journal, 3: facts });

/// Options for draining a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DrainRequest {
    /// How long running attempts may continue. Zero stops them immediately, and `None` lets them finish.
    pub stop_after: Option<Millis>,
    /// Whether to kill the attempts at that time, instead of giving them their grace period.
    pub force: bool,
}

canonical!(DrainRequest { 1: stop_after, 2: force });

impl DrainRequest {
    /// Returns true if this request, made at `now`, would stop a node's work sooner than its current drain does.
    pub fn tightens(&self, current: Option<&Drain>, now: Timestamp) -> bool {
        let Some(current) = current.filter(|drain| !drain.cordon) else { return true };
        let Some(stop_after) = self.stop_after else { return false };
        let Some(deadline) = current.deadline else { return true };

        let remaining = deadline.since(now);
        stop_after < remaining || (stop_after == remaining && self.force && !current.force)
    }
}

/// The assignment of one task to one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Placement {
    /// The task to place. It is either an existing task that is ready, or the next task of an array, whose
    /// record has not been created yet.
    pub task: TaskHandle,
    pub node: NodeHandle,
    /// The node's epoch when the scheduler chose this placement.
    pub epoch: NodeEpoch,
}

canonical!(Placement { 1: task, 2: node, 3: epoch });

/// The result of one attempt to deliver a notification.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Delivery {
    pub notification: NotificationHandle,
    pub result: DeliveryResult,
}

canonical!(Delivery { 1: notification, 2: result });

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DeliveryResult {
    /// The receiver acknowledged the notification.
    Delivered,
    /// Delivery failed and is retried no earlier than `wait` from now.
    Failed { error: String, wait: Millis },
    /// Only some recipients accepted the notification. It is not retried, because they would get it again.
    PartlyDelivered { error: String },
    /// The channel does not allow what the notification asks for, so another attempt would not help.
    Refused { error: String },
}

canonical!(enum DeliveryResult { 1: Delivered, 2: Failed { 1: error, 2: wait }, 3: PartlyDelivered { 1: error }, 4: Refused { 1: error } since 2 });
