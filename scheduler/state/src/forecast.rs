//! Says what `berth operator resume` would do. It applies the real commands to a copy of the state, so it has no rules of
//! its own that could differ.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use berth_types::command::reply::Applied;
use berth_types::command::{Command, Envelope, Origin, Trace};
use berth_types::id::{EntryId, NodeHandle, RunId};
use berth_types::job_spec::Calendar;
use berth_types::model::{NodeTraces, Packing, Run, RunCause, RunState, Step, StepState, TaskState};
use berth_types::time::Timestamp;

use crate::apply::apply;
use crate::{State, due};

/// The most commands for schedules and timers that are tried.
const ROUNDS_MAX: usize = 1_000;

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Forecast {
    /// How many tasks still run, and go on.
    pub going_on: u64,
    /// How many tasks have ended since the backup, and count so.
    pub ended: u64,
    /// Runs that were cancelled after the backup.
    pub cancelled: BTreeSet<RunId>,
    /// Runs with tasks of which no node knows a final end. The former servers may have started some of these.
    pub to_run: Vec<ToRun>,
    /// Jobs that nodes know better than the backup does, by tenant and name.
    pub strays: BTreeMap<(String, String), Stray>,
    /// Directories that stay on nodes although they are no volume of the cluster, with the name of the node first.
    pub unknown_volumes: Vec<(String, String)>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ToRun {
    pub tenant: String,
    pub job: String,
    pub run: RunId,
    pub nominal: Timestamp,
    /// Tasks of the spec, each with how many of its indexes will start; 0 if it still waits for other tasks.
    pub tasks: Vec<(String, u32)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Stray {
    /// The cluster does not know the job.
    pub unknown: bool,
    /// Nodes have run a later version of the job.
    pub changed: bool,
    /// A backfill of the job began after the backup, and will not go on.
    pub backfill: bool,
    /// How many tasks still run, and will be stopped.
    pub stopped: u64,
    /// How many tasks have ended, and will not be in the history.
    pub dropped: u64,
}

/// What happens if the cluster resumes at `now`.
pub fn of_resume(before: &State, calendar: &mut dyn Calendar, now: Timestamp) -> Forecast {
    let mut after = before.clone();
    try_out(&mut after, Command::Resume { force: true }, now);
    while after.stands_still() {
        try_out(&mut after, Command::Adopt, now);
    }
    let mut forecast = Forecast::default();
    for (_, (_, trace)) in before.tables.traces.iter() {
        forecast.count(&after, trace);
    }
    for _ in 0..ROUNDS_MAX {
        match due::fires(&after, calendar, now, usize::MAX) {
            fires if !fires.is_empty() => try_out(&mut after, Command::Fire(fires), now),
            _ if due::advance_needed(&after, now) => try_out(&mut after, Command::Advance, now),
            _ => break,
        };
    }
    let active = after.index.active_runs.iter();
    forecast.to_run = active.filter_map(|(_, run)| to_run(before, &after, after.run(*run))).collect();
    for (node, dirs) in after.tables.unknown_volumes.iter() {
        forecast.unknown_volumes.extend(dirs.iter().map(|dir| (after.node(*node).name.clone(), dir.clone())));
    }
    forecast
}

impl Forecast {
    fn count(&mut self, after: &State, trace: &Trace) {
        let labels = &trace.labels;
        let job = after.tenant_named(&labels.tenant).and_then(|tenant| after.job_named(tenant, &labels.job));
        // A job that was applied since the backup is as the operator wants it.
        let old = job
            .map(|job| after.job(job))
            .filter(|job| after.restore().is_some_and(|restore| job.updated <= restore.as_of));
        let changed =
            old.zip(trace.origin.as_ref()).is_some_and(|(job, origin)| origin.version > job.version);
        let (adopted, live) = (after.tables.attempts.get(trace.attempt).is_some(), trace.is_live());
        self.going_on += u64::from(adopted && live);
        self.ended += u64::from(adopted && !live);
        if adopted && trace.is_cancelled() {
            self.cancelled.insert(labels.run);
        }
        let cause = trace.origin.as_ref().map(|origin| origin.cause);
        let backfill =
            matches!(cause, Some(RunCause::Backfill { id }) if after.tables.backfills.get(&id).is_none());
        if changed || backfill || !adopted {
            let stray = self.strays.entry((labels.tenant.clone(), labels.job.clone())).or_default();
            stray.unknown = job.is_none();
            stray.changed |= changed;
            stray.backfill |= backfill;
            stray.stopped += u64::from(!adopted && live);
            stray.dropped += u64::from(!adopted && !live);
        }
    }
}

fn to_run(before: &State, after: &State, run: &Run) -> Option<ToRun> {
    let starting = |step: &Step| {
        let open = after.index.open_tasks_of(step).map(|task| after.task(task));
        let untraced = open
            .filter(|task| task.state == TaskState::Live && before.tables.traces.get(&task.latest).is_none());
        let count = step.ready() + step.backoff + untraced.map(|_| 1).sum::<u32>();
        (count > 0 || step.state == StepState::Waiting).then(|| (after.task_spec(step).name.clone(), count))
    };
    let tasks: Vec<(String, u32)> =
        run.step_handles().filter_map(|step| starting(after.step(step))).collect();
    // What waits only for tasks that still run cannot have begun.
    let starts = match run.state {
        RunState::Active => tasks.iter().any(|(_, count)| *count > 0),
        RunState::Waiting(_) => true,
        RunState::Cancelling { .. } | RunState::Ended { .. } => false,
    };
    let job = after.job(run.job);
    let (tenant, job) = (after.tenant(job.tenant).name.clone(), job.name.clone());
    starts.then_some(ToRun { tenant, job, run: run.id, nominal: run.nominal, tasks })
}

/// Applies a command to a copy of the state.
pub fn try_out(state: &mut State, command: Command, time: Timestamp) -> Applied {
    let (header, entry) = (state.tables.header, EntryId::default());
    let envelope = Envelope {
        feature_level: header.feature_level,
        cluster_epoch: header.cluster_epoch,
        term: entry.term,
        time,
        request: None,
        actor: String::new(),
        origin: Origin::Leader,
        command,
        from: String::new(),
        deed: None,
    };
    apply(state, entry, envelope)
}

/// Sets a pool's packing strategy in a copy of the state, bypassing validation.
pub fn assume_packing(state: &mut State, pool: &str, packing: Packing) {
    state.tables.pools.update(&pool.to_owned(), |pool| pool.spec.packing = packing);
}

/// Marks a node in a copy of the state as having no attempts left to recover after a restore.
pub fn assume_recovered(state: &mut State, node: NodeHandle) {
    state.tables.nodes.update(node, |node| Arc::make_mut(node).traces = NodeTraces::Adopted);
}
