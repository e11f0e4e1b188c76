//! Job records: registered specs, schedule cursors, backfills, event queues and uploaded directories.
//!
//! An external event is an [`Arrival`]; `Event` is the type for state changes.

use std::ops::Range;
use std::sync::Arc;

use crate::encoding::canonical::{Digested, canonical, digest};
use crate::encoding::hash;
use crate::encoding::stored::{Error, Reader, Stored, Writer};
use crate::id::{ClassHandle, JobHandle, RunHandle, RunId, SpecHandle, TenantHandle};
use crate::job_spec::{JobSpec, When};
use crate::model::Failing;
use crate::reason::SkipReason;
use crate::time::Timestamp;

/// A named, versioned spec within a tenant.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Job {
    pub tenant: TenantHandle,
    /// Unique within the tenant.
    pub name: String,
    /// Counted from 1. It rises when the spec changes.
    pub version: u64,
    pub spec: SpecHandle,
    /// False after `job stop`. The job does not fire until it is applied again.
    pub enabled: bool,
    /// Rises with every change of the schedule.
    pub generation: u64,
    /// `None` if the job has no schedule or is stopped.
    pub cursor: Option<Cursor>,
    /// When this version was applied.
    pub updated: Timestamp,
    /// Set while the runs of a stopped job are being cancelled.
    pub stopping: Option<Arc<Stopping>>,
    /// Earlier schedules with instants that the leader still has to decide, oldest first.
    pub superseded: Vec<Superseded>,
    /// Set while the schedule is suspended.
    pub pause: Option<Arc<Pause>>,
    /// True after the job was deleted. The record stays until its last run is forgotten.
    pub deleted: bool,
    /// `None` if the last run succeeded. Runs that were cancelled do not count. The record is apart, because most
    /// jobs have none.
    pub failing: Option<Arc<Failing>>,
}

canonical!(Job {
    1: tenant,
    2: name,
    3: version,
    4: spec,
    5: enabled,
    6: generation,
    7: cursor,
    8: updated,
    9: stopping,
    10: superseded,
    11: pause,
    12: deleted,
    30: failing,
});

impl Job {
    /// When the leader has to look at the schedules of the job again.
    pub fn due_at(&self) -> Option<Timestamp> {
        let superseded = self.superseded.first().map(|schedule| schedule.until);
        superseded.or_else(|| self.cursor?.next)
    }

    /// The instant for which the job is scheduled, once the leader has found it.
    pub fn next_fire(&self) -> Option<Timestamp> {
        let cursor = self.cursor?;
        cursor.next.filter(|next| *next > cursor.last)
    }
}

/// Why and for how long a schedule is suspended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pause {
    /// Who asked for it.
    pub by: String,
    pub note: String,
    pub since: Timestamp,
    /// When the schedule goes on by itself.
    pub until: Option<Timestamp>,
    /// How many instants the schedule still has. `None` if their number has no limit.
    pub left: Option<u32>,
}

canonical!(Pause { 1: by, 2: note, 3: since, 4: until, 5: left });

/// How far the cancelling of a stopped job's runs has come.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Stopping {
    /// Who stopped the job.
    pub by: String,
    /// Runs before this one are cancelled.
    pub from: RunHandle,
    /// Runs from this one on were made after the job was stopped.
    pub until: RunHandle,
}

canonical!(Stopping { 1: by, 2: from, 3: until });

/// How far a schedule has been decided. A fire names the cursor that it expects, so each instant is decided
/// once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Cursor {
    /// The job's generation when the schedule began. Fires of an older schedule are refused.
    pub generation: u64,
    /// The last instant that was decided.
    pub last: Timestamp,
    /// The next instant. It equals `last` until the leader has found it. `None` if nothing follows.
    pub next: Option<Timestamp>,
    /// How many instants the schedule still has. `None` if their number has no limit.
    pub left: Option<u32>,
}

canonical!(Cursor { 1: generation, 2: last, 3: next, 4: left });

/// A schedule that was changed or stopped before all its due instants were decided.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Superseded {
    /// The job's generation when the schedule began.
    pub generation: u64,
    pub when: When,
    /// The last instant that was decided.
    pub last: Timestamp,
    /// When the schedule ended.
    pub until: Timestamp,
}

canonical!(Superseded { 1: generation, 2: when, 3: last, 4: until });

/// What was decided about one due instant.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Outcome {
    pub kind: OutcomeKind,
    /// How many instants the decision is about. It is more than 1 if missed instants were skipped together.
    pub count: u32,
    /// Whether the run has succeeded.
    pub succeeded: bool,
}

canonical!(Outcome { 1: kind, 2: count, 3: succeeded });

impl Outcome {
    /// The outcome of a single instant whose run has just been made, or that is skipped.
    pub fn new(kind: OutcomeKind) -> Outcome {
        Outcome { kind, count: 1, succeeded: false }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OutcomeKind {
    /// This run was made.
    Run(RunId),
    Skipped(SkipReason),
}

canonical!(enum OutcomeKind { 1: Run(id), 2: Skipped(reason) });

/// An interned spec without the names of its tenant and job, with derived values that the state machine needs often.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SpecRecord {
    pub spec: Arc<JobSpec>,
    /// How many jobs and runs refer to the spec.
    pub users: u64,
    /// For each task, the positions of the tasks that come directly after it. Derived.
    pub dependents: Arc<Vec<Vec<u16>>>,
    /// The request class of each task.
    pub classes: Digested<Vec<ClassHandle>>,
    /// The hash of the spec. Derived. It is kept because the record changes with every use.
    pub key: u128,
}

// The spec and the classes of a handle never change. So they are hashed once, and not at every use: the key
// stands for the spec.
digest!(SpecRecord { 1: users, 2: key, 3: classes } without { spec, dependents });

impl SpecRecord {
    /// Makes the record of a spec. `classes` holds the request class of each task.
    pub fn new(spec: Arc<JobSpec>, users: u64, classes: Vec<ClassHandle>) -> SpecRecord {
        let (dependents, key) = (Arc::new(dependents_of(&spec)), hash::of(&*spec));
        SpecRecord { spec, users, dependents, classes: classes.into(), key }
    }
}

/// `dependents` and `key` are not stored, because they are derived from the spec.
impl Stored for SpecRecord {
    fn write(&self, to: &mut Writer) {
        self.spec.write(to);
        self.users.write(to);
        self.classes.write(to);
    }

    fn read(from: &mut Reader<'_>) -> Result<Self, Error> {
        let (spec, users, classes) = (Arc::<JobSpec>::read(from)?, u64::read(from)?, Vec::read(from)?);
        if classes.len() != spec.tasks.len() {
            return Err(Error::Wrong("a spec has a request class for each of its tasks"));
        }
        if (0u16..).zip(&spec.tasks).any(|(place, task)| task.after.iter().any(|before| *before >= place)) {
            return Err(Error::Wrong("each task of a spec comes after those that it depends on"));
        }
        Ok(SpecRecord::new(spec, users, classes))
    }
}

#[cfg(any(test, feature = "fixtures"))]
impl crate::encoding::stored::sampled::Sampled for SpecRecord {
    fn sample(from: &mut crate::encoding::stored::sampled::Random) -> SpecRecord {
        let mut spec = JobSpec::sample(from);
        for (place, task) in (0u16..).zip(&mut spec.tasks) {
            task.after.retain(|before| *before < place);
        }
        let classes = spec.tasks.iter().map(|_| ClassHandle::sample(from)).collect();
        SpecRecord::new(Arc::new(spec), u64::sample(from), classes)
    }
}

/// Returns for each task the positions of the tasks that come directly after it.
fn dependents_of(spec: &JobSpec) -> Vec<Vec<u16>> {
    let mut dependents = vec![Vec::new(); spec.tasks.len()];
    for (place, task) in (0u16..).zip(&spec.tasks) {
        for &before in &task.after {
            dependents[usize::from(before)].push(place);
        }
    }
    dependents
}

/// Runs of a job for instants that have passed, a few at a time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Backfill {
    pub job: JobHandle,
    /// Who asked for it.
    pub by: String,
    pub created: Timestamp,
    /// The instants in the order in which their runs start.
    pub instants: Arc<Vec<Timestamp>>,
    /// How many of them have a run, or need none any more.
    pub started: u32,
    /// How many runs are active.
    pub active: u32,
    pub succeeded: u32,
    pub failed: u32,
    /// How many runs may be active at the same time.
    pub max_parallel: u32,
    /// When the last run ended, or when nothing was left after a cancel.
    pub ended: Option<Timestamp>,
    /// True if the runs start no jobs that follow this one.
    pub alone: bool,
}

canonical!(Backfill {
    1: job,
    2: by,
    3: created,
    4: instants,
    5: started,
    6: active,
    7: succeeded,
    8: failed,
    9: max_parallel,
    10: ended,
    11: alone,
});

pub const ARRIVAL_ID_BYTES_MAX: usize = 200;
pub const ARRIVAL_DATA_BYTES_MAX: usize = 4096;

/// The arrivals of one job. They have rising numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Inbox {
    /// The oldest one that is remembered.
    pub first: u64,
    /// The oldest one that no run has taken.
    pub first_waiting: u64,
    pub next: u64,
    /// The instant of its timer.
    pub due: Option<Timestamp>,
}

canonical!(Inbox { 1: first, 2: first_waiting, 3: next, 4: due });

impl Inbox {
    pub fn waiting(&self) -> Range<u64> {
        self.first_waiting..self.next
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Arrival {
    /// Empty for a file.
    pub name: String,
    pub id: String,
    /// One line for the run. Only its beginning is kept after that.
    pub data: String,
    pub at: Timestamp,
    /// `None` while it waits.
    pub run: Option<RunId>,
}

canonical!(Arrival { 1: name, 2: id, 3: data, 4: at, 5: run });

/// What is known of a folder. Its parts are in a table of their own.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Upload {
    /// The number of its parts.
    pub parts: u32,
    /// How many of them are there.
    pub here: u32,
    pub bytes: u64,
    /// When it came or a spec named it last.
    pub used: Timestamp,
    /// The jobs whose specs have named it.
    pub jobs: Vec<JobHandle>,
}

canonical!(Upload { 1: parts, 2: here, 3: bytes, 4: used, 5: jobs });
