//! The records stored in the replicated state: tenants, jobs, runs, steps, tasks, attempts and nodes.

mod access;
mod batch;
mod blob;
mod cluster;
mod control;
mod identity;
mod image;
mod job;
mod ledger;
mod lineage;
mod node;
mod notification;
mod pool;
mod run;
mod semaphore;
mod service;
mod stall;
mod step;
mod outputs;
mod task;
mod tenant;
mod timer;
pub mod transition;
mod values;
mod version;
mod work;

pub use access::{
    AuditEvent, AuditEventKind, AuditPart, AuditRecord, PREVIOUS_VALUES_MAX, ParseRoleError, RetiredKey,
    RetiredValues, Role, Secret, Token,
};
pub use batch::{Backfill, Batch, BatchState, BatchWork, DateState, Repair};
pub use blob::{BlobHolder, BlobRecord};
pub use cluster::{
    BackupSeries, ClockHistory, Counters, Header, MaintenanceWindow, Promotion, RecoveryState, ReplayedRun,
    RequestRecord, Restore, RestorePhase, Retention, STOP_AFTER_S, SkippedEntry, TimeGap, UserIds,
};
pub use control::{AwaitedTimes, ChildStop, ControlAttempt, ControlSubject, Decision};
pub use identity::{
    CertificateClaims, CertificateSerial, JoinTerms, NodeBinding, NodeCertificate, NodeIdentity,
};
pub use image::{AttemptImage, ContainerRuntime, ImageDigest, ImagePin, ImagePins};
pub use job::{
    Cursor, EventQueue, Job, JoinInput, LatestJoin, Outcome, OutcomeKind, ParamsKey, PastSchedule, Pause,
    PendingJoin, SpecRecord, Stopping, Superseded, TRIGGER_EVENT_DATA_BYTES_MAX, TRIGGER_EVENT_ID_BYTES_MAX,
    TemplateLink, TriggerEvent,
};
pub use ledger::{DueDate, Ledger, OutcomeSpan, OwedRange};
pub use lineage::{
    Cost, DataVersion, Dataset, DatasetInput, DatasetOutput, DatasetRevision, Materialization,
    PARALLEL_DEFAULT, Rebuild, RebuildState, RevisionId, Stale, StaleCause, TargetWindow, TenantScope,
    WINDOWS_PER_PAGE, Window,
};
pub use node::{
    Drain, ExecutorStatus, Isolation, Node, NodeFacts, NodeState, Occupant, RemovedNode, Unhealthy, Volume,
    VolumeDir, Writes,
};
pub use notification::{DatasetEvent, FailureStreak, Notification, NotificationEvent, NotificationState};
pub use outputs::{OUTPUT_BYTES_MAX, OutputLine, OutputPage, Outputs, RUN_OUTPUT_BYTES_MAX};
pub use pool::{
    DEFAULT_POOL, Instance, InstanceState, POOL_ATTRIBUTE, Packing, Pool, PoolFailure, PoolFailureCause,
    PoolSpec, Scaling, Shape,
};
pub use run::{
    ChangedInput, FileLocation, Interval, ItemMark, KeptResult, Labels, Mark, PreviousTasks, RootCause, Run,
    RunCause, RunOrigin, RunRetries, RunState, RunSummary, RunWait, StepRetries,
};
pub use semaphore::Semaphore;
pub use service::{
    AttemptHealth, Crashes, HealthStatus, Leadership, ProcessExit, Release, ReplaceCause, Rollout,
    RolloutFailure, RolloutState, Service, ServiceInstance, TaskCrashes,
};
pub use stall::{OpenDate, Stall, StallCause, StallKind, StalledDate};
pub use step::{MISSING_ON_MAX, Step, StepNodes, StepState, StepTimes};
pub use task::{
    Attempt, AttemptState, BlockedOn, DoneTask, Previous, Progress, PublishedPort, RemoteJobState, Task,
    TaskState, Usage,
};
pub use tenant::{
    Claim, DEFAULT_TENANT, DataHost, Deletion, Preemption, RequestClass, Reservation, ReservationKind,
    Tenant, TenantContents, TenantDay, TenantPolicy, USAGE_RETENTION_DAYS, UsageCut,
};
pub use timer::Timer;
pub use values::{KeptSuccess, RunValues, Success, TenantVariable};
pub use version::{Author, JobSource, JobVersion};
pub use work::{CancelCause, DownstreamRequest, Followed, OutcomeRef, PostponedWork, WorkItem};

#[cfg(test)]
mod tests {
    use crate::model::{Attempt, DoneTask, Materialization, Task, Timer};
    use crate::time::Timestamp;

    #[test]
    fn high_volume_records_stay_small() {
        assert_eq!(size_of::<Option<Task>>(), 48);
        assert_eq!(size_of::<Option<Attempt>>(), 80);
        assert_eq!(size_of::<Option<DoneTask>>(), 24);
        assert_eq!(size_of::<Materialization>(), 72);
        assert_eq!(size_of::<(Timestamp, Timer)>(), 32);
    }
}
