//! The records of the state: what is known about tenants, jobs, runs, steps, tasks, attempts and nodes.

mod access;
mod cluster;
mod job;
mod lineage;
mod node;
mod notification;
mod pool;
mod run;
mod step;
mod task;
mod tenant;
mod timer;
pub mod transition;

pub use access::{Deed, DeedKind, DeedRecord, EARLIER_MAX, NoSuchRole, Role, Secret, Token};
pub use cluster::{
    Counters, Header, Hold, Keep, NodeTraces, RequestRecord, Restore, RestorePhase, STOP_AFTER_S, UserIds,
};
pub use job::{
    ARRIVAL_DATA_BYTES_MAX, ARRIVAL_ID_BYTES_MAX, Arrival, Backfill, Cursor, Inbox, Job, Outcome,
    OutcomeKind, Pause, SpecRecord, Stopping, Superseded, Upload,
};
pub use lineage::{
    Chore, Cost, Made, Making, PAGE, PARALLEL_DEFAULT, Reach, Read, Rebuild, RebuildState, Recipe, Repair,
    RepairState, Seal, Stage, Stale, StaleCause, Window, Write,
};
pub use node::{
    Drain, ExecutorOffer, Isolation, Node, NodeFacts, NodeState, Removed, Trouble, Volume, Writes,
};
pub use notification::{DataNews, Failing, News, Notice, NoticeState};
pub use pool::{
    DEFAULT_POOL, Machine, MachineState, POOL_ATTRIBUTE, Packing, Pool, PoolSpec, Scaling, Shape,
};
pub use run::{
    EarlierTasks, Files, Labels, Mark, Run, RunCause, RunOrigin, RunRetries, RunState, RunSummary, RunWait,
    StepRetries,
};
pub use step::{LACKING_MAX, Step, StepState};
pub use task::{
    Attempt, AttemptState, DoneTask, OUTPUT_BYTES_MAX, Outputs, Previous, Progress, Published,
    RUN_OUTPUT_BYTES_MAX, Task, TaskState, Usage,
};
pub use tenant::{
    DAYS_KEPT, DEFAULT_TENANT, Preemption, PreemptionCause, RequestClass, Reservation, ReservationKind,
    Tenant, TenantDay, Terms,
};
pub use timer::Timer;

#[cfg(test)]
mod tests {
    use crate::model::{Attempt, DoneTask, Made, Task, Timer};
    use crate::time::Timestamp;

    #[test]
    fn records_of_which_there_are_millions_stay_small() {
        assert_eq!(size_of::<Option<Task>>(), 48);
        assert_eq!(size_of::<Option<Attempt>>(), 80);
        assert_eq!(size_of::<Option<DoneTask>>(), 24);
        assert_eq!(size_of::<Made>(), 56);
        assert_eq!(size_of::<(Timestamp, Timer)>(), 32);
    }
}
