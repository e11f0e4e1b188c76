//! Job records: registered specs, schedule cursors, the outcome of each logical date and event queues.
//!
//! These are part of the replicated state. A `Job` refers to a `SpecRecord`, which jobs and runs with
//! identical specs share. The job's `Cursor` marks how far its schedule has been processed. Each scheduled
//! time is a *logical date*, and its `Outcome` records whether it ran and succeeded, for the jobs that depend
//! on it.
//!
//! Within a spec, a task is identified by its position in the task list. `after_each` lists the upstream
//! arrays on which an array depends item by item, so that index 3 waits only for index 3.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use crate::encoding::canonical::{Digested, canonical, digest};
use crate::encoding::hash;
use crate::encoding::stored::{self, Error, Reader, Stored, Writer};
use crate::id::{ClassHandle, JobHandle, RunHandle, RunId, SpecHandle, TenantHandle};
use crate::job_spec::References;
use crate::job_spec::rules::TaskSet;
use crate::job_spec::template::{Template, Variable};
use crate::job_spec::{Count, JobSpec, Predicate, Recurrence, RunServices, TaskSpec, Values, resolve_name};
use crate::model::{Author, FailureStreak, JobSource, Stall};
use crate::reason::SkipReason;
use crate::time::Timestamp;

/// A named, versioned spec within a tenant.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Job {
    pub tenant: TenantHandle,
    /// Unique within the tenant.
    pub name: String,
    /// Starts at 1 and is incremented when the spec changes.
    pub version: u64,
    pub spec: SpecHandle,
    /// False after `job stop`. The job does not fire until it is applied again.
    pub enabled: bool,
    /// True if the job was registered by running its spec, and has never been applied. Its triggers start no runs,
    /// and running another spec replaces it.
    pub draft: bool,
    /// Incremented whenever the schedule changes.
    pub generation: u64,
    /// `None` if the job has no schedule or is stopped.
    pub cursor: Option<Cursor>,
    /// When this version was applied.
    pub updated: Timestamp,
    /// Who submitted this version. `None` if the servers generated it.
    pub author: Option<Arc<Author>>,
    pub source: Option<Arc<JobSource>>,
    /// Set while the runs of a stopped job are being cancelled.
    pub stopping: Option<Arc<Stopping>>,
    /// Previous schedules, oldest first, that still have due times that were neither run nor skipped.
    pub superseded: Vec<Superseded>,
    /// Set while the schedule is paused.
    pub pause: Option<Arc<Pause>>,
    /// Whether the job was deleted. Its record remains until its last run expires.
    pub deleted: bool,
    /// The job's current streak of failed runs, or `None` if the run for `health_date` succeeded. Cancelled
    /// runs are ignored. The streak is behind a pointer because most jobs have none.
    pub failing: Option<Arc<FailureStreak>>,
    /// The newest logical date for which a run has succeeded or failed. Runs for older dates do not affect
    /// `failing`.
    pub health_date: Timestamp,
    /// What the latest health check has found, by oldest date. `None` if it found nothing.
    pub stalls: Option<Arc<Vec<Stall>>>,
    /// Set if the job is an instance of a template.
    pub template: Option<Arc<TemplateLink>>,
    pub created: Timestamp,
    /// The schedules that the job had before its current one, oldest first. The first and the last few are retained.
    pub past_schedules: Vec<PastSchedule>,
    /// The number of scheduled times that remained when the job was paused or stopped. `None` if there is no
    /// limit, or if the count starts over.
    pub suspended_count: Option<u32>,
    /// The newest logical date whose outcome was evicted. The job's history is complete only after it.
    pub evicted_until: Option<Timestamp>,
    /// When an edit last changed the times of this job or of a job upstream of it, or zero. It only ever increases.
    pub retimed: Timestamp,
    /// Set if the job was last applied at feature level 2, and not rolled back. Otherwise, `overlap: skip` in a daily job may
    /// be a former default.
    pub has_chosen_overlap: bool,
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
    13: created,
    14: past_schedules,
    15: suspended_count,
    16: evicted_until,
    17: failing,
    18: health_date,
    19: stalls,
    20: source,
    21: author,
    22: draft,
    23: template,
    24: retimed,
    25: has_chosen_overlap since 2,
});

impl Job {
    pub fn stalls(&self) -> &[Stall] {
        self.stalls.as_deref().map_or(&[], Vec::as_slice)
    }

    /// Returns when the leader next has to evaluate the job's schedules.
    pub fn due_at(&self) -> Option<Timestamp> {
        let superseded = self.superseded.first().map(|schedule| schedule.until);
        superseded.or_else(|| self.cursor?.next)
    }

    /// Returns the next scheduled time, once the leader has computed it.
    pub fn next_fire(&self) -> Option<Timestamp> {
        let cursor = self.cursor?;
        cursor.next.filter(|next| *next > cursor.last)
    }
}

/// Links a child tenant's copy of a job (an instance) to the template that it was generated from, and records
/// the template's state when the copy was last updated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TemplateLink {
    /// The template. Its record can be removed before the instance's.
    pub job: JobHandle,
    pub version: u64,
    /// Whether the template was paused.
    pub paused: bool,
    /// True if the instance's own pause came from the template, and therefore ends with the template's.
    pub inherited_pause: bool,
}

canonical!(TemplateLink { 1: job, 2: version, 3: paused, 4: inherited_pause });

/// The state of a paused schedule.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pause {
    /// The user who paused the schedule.
    pub by: String,
    pub note: String,
    pub since: Timestamp,
    /// When the schedule resumes automatically.
    pub until: Option<Timestamp>,
}

canonical!(Pause { 1: by, 2: note, 3: since, 4: until });

/// A schedule that was in effect from the end of the previous one until `until`. A job's first schedule has no start.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PastSchedule {
    /// `None` stands for several schedules that are no longer retained.
    pub when: Option<Recurrence>,
    pub until: Timestamp,
}

canonical!(PastSchedule { 1: when, 2: until });

/// The progress of cancelling a stopped job's runs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Stopping {
    /// The user who stopped the job.
    pub by: String,
    /// The next run to cancel. All earlier runs have been cancelled.
    pub from: RunHandle,
    /// The first run created after the job was stopped. Cancellation ends before this run.
    pub until: RunHandle,
}

canonical!(Stopping { 1: by, 2: from, 3: until });

/// A job's current position in its schedule. Each `Fire` command includes the cursor that it expects
/// (compare-and-swap), so every scheduled time is run or skipped exactly once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Cursor {
    /// The job's generation when this schedule took effect. `Fire` commands for older generations are
    /// rejected.
    pub generation: u64,
    /// The last scheduled time that was run or skipped.
    pub last: Timestamp,
    /// The next scheduled time, or `None` if the schedule has ended. It equals `last` until the leader
    /// computes it.
    pub next: Option<Timestamp>,
    /// The number of scheduled times remaining, or `None` if unlimited.
    pub remaining: Option<u32>,
}

canonical!(Cursor { 1: generation, 2: last, 3: next, 4: remaining });

/// A schedule that was changed or stopped before all its due times were run or skipped.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Superseded {
    /// The job's generation when this schedule took effect.
    pub generation: u64,
    pub when: Recurrence,
    /// The last scheduled time that was run or skipped.
    pub last: Timestamp,
    /// When the schedule ended.
    pub until: Timestamp,
    /// Whether its remaining times use up the `count` of the job's current schedule.
    pub shares_count: bool,
}

canonical!(Superseded { 1: generation, 2: when, 3: last, 4: until, 5: shares_count since 2 });

/// What happened for one logical date of a job: either it has a run, whatever started it, or it was skipped.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Outcome {
    pub kind: OutcomeKind,
    /// The number of scheduled times covered. It exceeds 1 if missed times were skipped together.
    pub count: u32,
    /// Whether the run succeeded.
    pub succeeded: bool,
    /// The tasks that succeeded, among those that downstream jobs depended on when the run finished. `None`
    /// if `succeeded` applies to all of them. It is kept here because the run's steps are deleted earlier.
    pub succeeded_tasks: Option<Arc<Vec<String>>>,
    /// The parameter values that a downstream job inherits. It may start only after this run's record is
    /// gone, so they are kept here. For a failed run all values are kept, so that it can be repeated.
    pub params: Option<Arc<Values>>,
    /// Whether an upstream job has replaced the run's input since.
    pub stale: bool,
    /// Whether the run triggers no downstream jobs, for example because it is a child run.
    pub no_downstream: bool,
    pub params_key: ParamsKey,
    /// Whether the date is only the time at which a run was requested. See [`crate::model::Run::ad_hoc`].
    pub ad_hoc: bool,
    /// Whether the run counts only for its own parameters, and never for its date as a whole.
    pub variant: bool,
    /// The run's time zone, or `None` for UTC. It says to which day the date belongs, even after an edit of `after`.
    pub timezone: Option<Arc<String>>,
}

canonical!(Outcome {
    1: kind,
    2: count,
    3: succeeded,
    4: succeeded_tasks,
    5: params,
    6: stale,
    7: no_downstream,
    8: params_key,
    9: ad_hoc,
    10: variant,
    11: timezone
});

/// The fingerprint of those parameter values of a run that differ from the defaults of its job version.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ParamsKey(pub u128);

canonical!(ParamsKey(_));

impl ParamsKey {
    /// The key of a run that has only default values, whatever those are.
    pub const DEFAULTS: ParamsKey = ParamsKey(0);
    pub const MAX: ParamsKey = ParamsKey(u128::MAX);

    /// Returns the key of a run of `spec` that was given these values.
    pub fn of(spec: &JobSpec, given: Option<&Values>) -> ParamsKey {
        let Some(given) = given else { return ParamsKey::DEFAULTS };

        let mut overrides = Values::new();
        for param in &spec.params {
            if let Some(value) = param.override_in(given) {
                overrides.insert(param.name.clone(), value.clone());
            }
        }

        if overrides.is_empty() { ParamsKey::DEFAULTS } else { ParamsKey(hash::fingerprint(&overrides)) }
    }
}

impl Outcome {
    /// Stands for a finished run in an [`crate::model::OutcomeSpan`], which keeps no IDs.
    pub const EARLIER_RUN: RunId = RunId(0);

    /// Creates the outcome of a single scheduled time that was just fired or skipped.
    pub fn new(kind: OutcomeKind) -> Outcome {
        Outcome {
            kind,
            count: 1,
            succeeded: false,
            succeeded_tasks: None,
            params: None,
            stale: false,
            no_downstream: false,
            params_key: ParamsKey::DEFAULTS,
            ad_hoc: false,
            variant: false,
            timezone: None,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OutcomeKind {
    /// The last run that started or succeeded for the logical date, or else one that is waiting to start.
    Run(RunId),
    Skipped(SkipReason),
}

canonical!(enum OutcomeKind { 1: Run(id), 2: Skipped(reason) });

/// An interned job spec, stored without its tenant and job names, together with cached values derived from
/// it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SpecRecord {
    pub spec: Arc<JobSpec>,
    /// The number of jobs and runs that refer to the spec.
    pub users: u64,
    /// For each task, the positions in the spec of the tasks that directly depend on it. Derived from `spec`.
    pub dependents: Arc<Vec<Vec<u16>>>,
    /// The run-scoped services, if there are any. Derived from `spec`.
    pub services: Option<Arc<RunServices>>,
    /// The tenant's variables and the previous success, if the spec uses any. Derived from `spec`.
    pub references: Option<Arc<References>>,
    /// The `(source, reader)` positions of every pair of tasks in which one reads the other's outputs, in
    /// ascending order. Derived from `spec`.
    output_edges: Arc<[(u16, u16)]>,
    /// The same pairs as `(reader, source)`, in ascending order.
    input_edges: Arc<[(u16, u16)]>,
    /// The `(reader, source)` pairs in which each task reads only its own item of the source, in ascending order.
    /// They are not among the other edges.
    item_edges: Arc<[(u16, u16)]>,
    /// The `(upstream, downstream)` pairs of `after_each`, in ascending order.
    each_edges: Arc<[(u16, u16)]>,
    /// The positions of the tasks and of the exits of groups, ordered by name. Derived from `spec`.
    by_name: Arc<[u16]>,
    /// The request class (interned placement requirements) of each task.
    pub classes: Digested<Vec<ClassHandle>>,
    /// The fingerprint of `spec`, cached because the record is rehashed whenever `users` changes.
    pub key: u128,
    /// The result of [`SpecRecord::memory_of`]. Derived from `spec`.
    pub memory: u64,
}

// The spec and the classes are immutable, so they are hashed only once. `key` stands in for the spec.
digest!(SpecRecord { 1: users, 2: key, 3: classes } without {
    spec, dependents, services, references, output_edges, input_edges, item_edges, each_edges, by_name, memory
});

impl SpecRecord {
    /// Creates a record for `spec`. `classes` must hold the request class of each task.
    pub fn new(spec: Arc<JobSpec>, users: u64, classes: Vec<ClassHandle>) -> SpecRecord {
        let dependents = Arc::new(dependents_of(&spec));
        let key = hash::fingerprint(&*spec);

        let mut edges = output_edges_of(&spec);
        let each_edges = each_edges_of(&spec);
        let item_edges = take_item_edges(&spec, &mut edges);
        let reversed: BTreeSet<(u16, u16)> = edges.iter().map(|&(source, reader)| (reader, source)).collect();
        let output_edges = edges.into_iter().collect();
        let input_edges = reversed.into_iter().collect();

        let memory = SpecRecord::memory_of(&spec);
        let mut by_name: Vec<u16> = (0..=u16::MAX).take(spec.tasks.len()).collect();
        by_name.retain(|position| !spec.tasks[usize::from(*position)].is_entry());
        by_name.sort_by_key(|position| &spec.tasks[usize::from(*position)].name);

        SpecRecord {
            services: RunServices::of(&spec).map(Arc::new),
            references: References::of(&spec).map(Arc::new),
            spec,
            by_name: by_name.into(),
            users,
            dependents,
            output_edges,
            input_edges,
            item_edges: item_edges.into_iter().collect(),
            each_edges: each_edges.into_iter().collect(),
            classes: classes.into(),
            key,
            memory,
        }
    }

    /// Like [`JobSpec::task`], in logarithmic time.
    pub fn position_of(&self, name: &str) -> Option<u16> {
        let name_at = |position: &u16| self.spec.tasks[usize::from(*position)].name.as_str();
        let found = self.by_name.binary_search_by_key(&name, name_at).ok()?;
        Some(self.by_name[found])
    }

    /// Returns the position of the task that a template or the condition of `reader` means by `name`.
    pub fn resolve(&self, reader: &TaskSpec, name: &str) -> Option<u16> {
        resolve_name(&reader.name, name, |name| self.position_of(name))
    }

    /// Returns the positions of the tasks that read the outputs of the task at `source`.
    pub fn output_readers(&self, source: u16) -> impl Iterator<Item = u16> {
        neighbors(&self.output_edges, source)
    }

    /// Returns the positions of the tasks whose outputs the task at `reader` reads.
    pub fn output_sources(&self, reader: u16) -> impl Iterator<Item = u16> {
        neighbors(&self.input_edges, reader)
    }

    /// Returns true if each task of the array at `reader` sees only its own item of the array at `source`.
    pub fn reads_own_item(&self, reader: u16, source: u16) -> bool {
        self.item_edges.binary_search(&(reader, source)).is_ok()
    }

    /// Returns the positions of the tasks that list the task at `upstream` in `after_each`.
    pub fn item_dependents(&self, upstream: u16) -> impl Iterator<Item = u16> {
        neighbors(&self.each_edges, upstream)
    }

    /// Estimates the memory in bytes that a server needs for a spec, including the request classes and resource
    /// names that are interned for it.
    pub fn memory_of(spec: &JobSpec) -> u64 {
        const SPEC_BYTES: u64 = 1024;
        const TASK_BYTES: u64 = 1536;

        // A class is stored in its table and in an index, and so is a resource name.
        let interned =
            |task: &TaskSpec| 2 * (stored::footprint(&task.resources) + stored::footprint(&task.constraints));
        let tasks = spec.tasks.iter().map(|task| TASK_BYTES + interned(task));
        SPEC_BYTES + stored::footprint(spec) + tasks.sum::<u64>()
    }
}

/// Returns the second element of each sorted pair whose first element is `position`.
fn neighbors(edges: &[(u16, u16)], position: u16) -> impl Iterator<Item = u16> {
    let rest = &edges[edges.partition_point(|(first, _)| *first < position)..];
    rest.iter().take_while(move |(first, _)| *first == position).map(|(_, second)| *second)
}

/// `dependents`, the edges, `key` and `memory` are not stored, because they are derived from the spec.
impl Stored for SpecRecord {
    fn write(&self, to: &mut Writer) {
        self.spec.write(to);
        self.users.write(to);
        self.classes.write(to);
    }

    fn read(from: &mut Reader<'_>) -> Result<Self, Error> {
        let spec = Arc::<JobSpec>::read(from)?;
        let users = u64::read(from)?;
        let classes = Vec::read(from)?;

        if classes.len() != spec.tasks.len() {
            return Err(Error::Invalid("a spec must have one request class per task"));
        }
        for (position, task) in (0u16..).zip(&spec.tasks) {
            if task.after.iter().any(|upstream| *upstream >= position) {
                return Err(Error::Invalid("the tasks of a spec must be in topological order"));
            }
        }

        Ok(SpecRecord::new(spec, users, classes))
    }
}

impl stored::sampled::Sampled for SpecRecord {
    fn sample(from: &mut stored::sampled::Random) -> SpecRecord {
        let mut spec = JobSpec::sample(from);
        for (position, task) in (0u16..).zip(&mut spec.tasks) {
            task.after.retain(|upstream| *upstream < position);
        }
        let classes = spec.tasks.iter().map(|_| ClassHandle::sample(from)).collect();
        SpecRecord::new(Arc::new(spec), u64::sample(from), classes)
    }
}

/// Returns the `(upstream, downstream)` pairs of `after_each`.
fn each_edges_of(spec: &JobSpec) -> BTreeSet<(u16, u16)> {
    let mut edges = BTreeSet::new();
    for (position, task) in (0u16..).zip(&spec.tasks) {
        edges.extend(task.flow.after_each.iter().map(|upstream| (*upstream, position)));
    }
    edges
}

/// Returns the `(source, reader)` pairs in which a task's count, templates or condition use another's outputs.
fn output_edges_of(spec: &JobSpec) -> BTreeSet<(u16, u16)> {
    let mut edges = BTreeSet::new();
    // The positions by name are built on first use, because most specs refer to no outputs.
    let mut positions: Option<BTreeMap<&str, u16>> = None;
    for (reader, task) in (0u16..).zip(&spec.tasks) {
        if let Count::LengthOf { task: source, .. } = task.count {
            edges.insert((source, reader));
        }

        let in_templates =
            task.templates().flat_map(Template::variables).filter_map(|variable| match variable {
                Variable::Output { task: source, .. } => Some(source.as_str()),
                _ => None,
            });
        for name in in_templates.chain(task.flow.condition.iter().flat_map(Predicate::sources)) {
            // The entry and the exit of a task group have the same name. The exit comes later, so it wins in
            // the map.
            let positions = positions
                .get_or_insert_with(|| spec.tasks.iter().map(|task| task.name.as_str()).zip(0..).collect());
            let source = resolve_name(&task.name, name, |name| positions.get(name).copied());
            if let Some(source) = source
                && source < reader
            {
                edges.insert((source, reader));
            }
        }
    }

    edges
}

/// Removes the `(source, reader)` pairs that a chain of `after_each` connects, and returns them reversed.
///
/// In such a pair, each task of the reader sees only the output of the source's task with the same index.
/// Tasks are in topological order, so one pass finds each task's ancestors along `after_each`.
fn take_item_edges(spec: &JobSpec, edges: &mut BTreeSet<(u16, u16)>) -> BTreeSet<(u16, u16)> {
    let mut ancestors: BTreeMap<u16, TaskSet> = BTreeMap::new();
    for (position, task) in (0u16..).zip(&spec.tasks).filter(|(_, task)| !task.flow.after_each.is_empty()) {
        let mut own = TaskSet::new(position.into());
        for upstream in task.flow.after_each.iter().filter(|upstream| **upstream < position) {
            own.insert(usize::from(*upstream));
            if let Some(further) = ancestors.get(upstream) {
                own.union_with(further);
            }
        }
        ancestors.insert(position, own);
    }

    let is_connected = |&(source, reader): &(u16, u16)| {
        ancestors.get(&reader).is_some_and(|own| own.contains(source.into()))
    };
    edges.extract_if(.., is_connected).map(|(source, reader)| (reader, source)).collect()
}

/// Returns, for each task, the positions in the spec of the tasks that directly depend on it.
fn dependents_of(spec: &JobSpec) -> Vec<Vec<u16>> {
    let mut dependents = vec![Vec::new(); spec.tasks.len()];
    for (position, task) in (0u16..).zip(&spec.tasks) {
        for &upstream in &task.after {
            dependents[usize::from(upstream)].push(position);
        }
    }
    dependents
}

/// The unused upstream successes of a job with `join: latest`.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct LatestJoin {
    /// A bitmask of the upstream jobs that have succeeded, by position in `after`.
    pub succeeded: u64,
    /// The newest logical date among those successes.
    pub logical_date: Timestamp,
    /// The time zone of the run for `logical_date`.
    pub timezone: Option<Arc<String>>,
    /// Whether `logical_date` is ad hoc.
    pub ad_hoc: bool,
}

canonical!(LatestJoin { 1: succeeded, 2: logical_date, 3: timezone, 4: ad_hoc });

/// A result of an upstream job, for which the leader has yet to find the date of the downstream job `job`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct PendingJoin {
    pub job: JobHandle,
    pub upstream: JobHandle,
    /// The logical date of the upstream job.
    pub time: Timestamp,
    pub input: JoinInput,
}

canonical!(PendingJoin { 1: job, 2: upstream, 3: time, 4: input });

/// What has become of one date of an upstream job.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum JoinInput {
    Skipped,
    Failed,
    /// `run` has succeeded. Downstream runs with a lower handle than `outdates` have read an earlier result.
    Succeeded {
        run: RunHandle,
        outdates: RunHandle,
    },
    /// A success for these values no longer holds. See [`crate::model::WorkItem::Withdraw`].
    Withdrawn {
        key: ParamsKey,
        had_succeeded: bool,
    },
}

canonical!(enum JoinInput {
    1: Skipped,
    2: Failed,
    3: Succeeded { 1: run, 2: outdates },
    4: Withdrawn { 1: key, 2: had_succeeded } since 2,
});

pub const TRIGGER_EVENT_ID_BYTES_MAX: usize = 200;
pub const TRIGGER_EVENT_DATA_BYTES_MAX: usize = 4096;

/// A job's queue of trigger events, as a range of sequence numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct EventQueue {
    /// The sequence number of the oldest retained event.
    pub first: u64,
    /// The sequence number of the oldest event not yet consumed by a run.
    pub first_waiting: u64,
    pub next: u64,
    /// When the queue's timer is due.
    pub due: Option<Timestamp>,
}

canonical!(EventQueue { 1: first, 2: first_waiting, 3: next, 4: due });

impl EventQueue {
    pub fn waiting(&self) -> Range<u64> {
        self.first_waiting..self.next
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TriggerEvent {
    /// The event's name. Empty for a new file, and the location of the queue for a message.
    pub name: String,
    pub id: String,
    /// The one-line payload passed to the run. It is truncated once a run has consumed the event.
    pub data: String,
    /// Identifies the event and the run that it starts. Strictly increasing, so it can be ahead of `received`.
    pub at: Timestamp,
    pub received: Timestamp,
    /// The run that consumed the event, or `None` while it is queued.
    pub run: Option<RunId>,
}

canonical!(TriggerEvent { 1: name, 2: id, 3: data, 4: at, 5: run, 6: received });
