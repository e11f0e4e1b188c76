//! The records of the state: what is known about tenants, jobs, runs, steps, tasks, attempts and nodes.

mod attempt;
mod backfill;
mod deed;
mod done;
mod header;
mod inbox;
mod job;
mod keep;
mod labels;
mod made;
mod node;
mod notice;
mod output;
mod pool;
mod progress;
mod published;
mod repair;
mod reservation;
mod restore;
mod retries;
mod run;
mod secret;
mod stage;
mod step;
mod task;
mod tenant;
mod tenant_day;
mod terms;
mod timer;
mod token;
pub mod transition;
mod upload;
mod usage;
mod user_ids;
mod volume;

pub use attempt::{Attempt, AttemptState, Previous};
pub use backfill::Backfill;
pub use deed::{Deed, DeedKind, DeedRecord};
pub use done::DoneTask;
pub use header::{Counters, Header, Hold, RequestRecord, STOP_AFTER_S};
pub use inbox::{ARRIVAL_DATA_BYTES_MAX, ARRIVAL_ID_BYTES_MAX, Arrival, Inbox};
pub use job::{Cursor, Job, Outcome, OutcomeKind, Pause, SpecRecord, Stopping, Superseded};
pub use keep::Keep;
pub use labels::{Labels, RunOrigin};
pub use made::{Chore, Made, Making, PAGE, Seal, Stale, StaleCause, Window};
pub use node::{Drain, ExecutorOffer, Isolation, Node, NodeFacts, NodeState, Removed, Trouble, Writes};
pub use notice::{DataNews, Failing, News, Notice, NoticeState};
pub use output::{OUTPUT_BYTES_MAX, Outputs, RUN_OUTPUT_BYTES_MAX};
pub use pool::{
    DEFAULT_POOL, Machine, MachineState, POOL_ATTRIBUTE, Packing, Pool, PoolSpec, Scaling, Shape,
};
pub use progress::Progress;
pub use published::Published;
pub use repair::{PARALLEL_DEFAULT, Reach, Rebuild, RebuildState, Repair, RepairState};
pub use reservation::{Preemption, PreemptionCause, Reservation, ReservationKind};
pub use restore::{NodeTraces, Restore, RestorePhase};
pub use retries::{EarlierTasks, Mark, RunRetries, StepRetries};
pub use run::{Files, Run, RunCause, RunState, RunSummary, RunWait};
pub use secret::{EARLIER_MAX, Secret};
pub use stage::{Cost, Read, Recipe, Stage, Write};
pub use step::{LACKING_MAX, Step, StepState};
pub use task::{Task, TaskState};
pub use tenant::{DEFAULT_TENANT, RequestClass, Tenant};
pub use tenant_day::{DAYS_KEPT, TenantDay};
pub use terms::Terms;
pub use timer::Timer;
pub use token::{NoSuchRole, Role, Token};
pub use upload::Upload;
pub use usage::Usage;
pub use user_ids::UserIds;
pub use volume::Volume;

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
