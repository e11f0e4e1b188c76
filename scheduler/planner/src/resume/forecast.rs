//! Dry run of `berth operator resume`. It applies the real commands to a copy of the state, so the prediction
//! cannot diverge from the actual behavior.
//!
//! A cluster that was restored from a backup is frozen: it starts nothing, while its nodes report the
//! attempts (executions of tasks) that they have run since the backup. Resuming "adopts" these recovered
//! attempts into the state, and runs whatever work is left. The forecast tells the operator beforehand what
//! will continue, what will be stopped, and what may run a second time. A promotion is a restore from a
//! standby server's state.

use std::collections::{BTreeMap, BTreeSet};
use std::iter::successors;

use berth_state::forecast::simulate;
use berth_state::runs::DateFormatter;
use berth_state::{State, timers, triggers};
use berth_types::command::{Command, Fire, RecoveredAttempt};
use berth_types::id::RunId;
use berth_types::job_spec::Calendar;
use berth_types::model::{OutcomeKind, Run, RunCause, RunState, Step, StepState, TaskState};
use berth_types::reason::SkipReason;
use berth_types::time::Timestamp;

use super::adoption;
use crate::due;

/// Maximum number of schedule and timer commands to simulate.
const ROUNDS_MAX: usize = 1_000;

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Forecast {
    /// Number of tasks that are still running and will continue.
    pub running: u64,
    /// Number of tasks that finished after the backup was taken and whose results the restored cluster will
    /// adopt.
    pub ended: u64,
    /// Runs that were cancelled after the backup.
    pub cancelled: BTreeSet<RunId>,
    /// Runs that have tasks whose final result is not known to any node. Some of these tasks may have started
    /// before the restore.
    pub pending_runs: Vec<PendingRun>,
    /// Jobs for which the attempts found on nodes do not match the backup, keyed by tenant and job name.
    pub diverged_jobs: BTreeMap<(String, String), DivergedJob>,
    /// Volume directories that the cluster does not recognize and leaves in place, as `(node name,
    /// directory)`.
    pub unknown_volumes: Vec<(String, String)>,
    /// The scheduled times that are skipped after a promotion, keyed by tenant and job name.
    pub skipped: BTreeMap<(String, String), SkippedTimes>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SkippedTimes {
    pub first: Timestamp,
    pub last: Timestamp,
    pub count: u64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PendingRun {
    pub tenant: String,
    pub job: String,
    pub run: RunId,
    pub logical_date: Timestamp,
    /// The name of each task, with the number of its array indexes that will start. The number is 0 if the
    /// task is still waiting for upstream tasks.
    pub tasks: Vec<(String, u32)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct DivergedJob {
    /// The job is not in the backup.
    pub unknown: bool,
    /// Nodes have run a later version of the job than the one in the backup.
    pub changed: bool,
    /// A backfill or repair of the job was started after the backup was taken, and will not be resumed.
    pub backfill: bool,
    /// Number of running tasks that will be stopped.
    pub stopped: u64,
    /// Number of finished tasks that will be missing from the history.
    pub dropped: u64,
}

/// Predicts the effects of resuming the cluster at `now`.
pub fn plan_resume(
    before: &State,
    calendar: &mut dyn Calendar,
    format_date: DateFormatter,
    now: Timestamp,
    catch_up: bool,
) -> Forecast {
    let mut after = before.clone();
    simulate(&mut after, Command::Resume { force: true, catch_up }, now);
    while after.is_frozen()
        && let Some(command) = adoption(&after, format_date, calendar)
    {
        simulate(&mut after, command, now);
    }

    let mut forecast = Forecast::default();
    for (_, (_, recovered)) in before.tables().recovered().iter() {
        forecast.count_attempt(&after, recovered);
    }

    forecast.simulate_leader(&mut after, calendar, now);

    let active = after.index().active_runs().iter();
    forecast.pending_runs =
        active.filter_map(|(_, run)| pending_run(before, &after, after.run(*run))).collect();
    for (node, dirs) in after.tables().unknown_volumes().iter() {
        forecast.unknown_volumes.extend(dirs.iter().map(|dir| (after.node(*node).name.clone(), dir.clone())));
    }
    forecast
}

impl Forecast {
    /// Does what the leader would do next, until nothing more is due.
    fn simulate_leader(&mut self, after: &mut State, calendar: &mut dyn Calendar, now: Timestamp) {
        for _ in 0..ROUNDS_MAX {
            let fires = due::fires(after, calendar, now, usize::MAX);
            let intervals = due::intervals(after, calendar);
            if !fires.is_empty() {
                simulate(after, Command::Fire(fires.clone()), now);
                for fire in &fires {
                    self.count_skipped(after, calendar, fire);
                }
            } else if !intervals.is_empty() {
                simulate(after, Command::SetIntervals(intervals), now);
            } else if timers::advance_needed(after, now) {
                simulate(after, Command::Advance, now);
            } else {
                break;
            }
        }
    }

    /// Adds the scheduled times that `fire` has skipped because of a promotion.
    fn count_skipped(&mut self, after: &State, calendar: &mut dyn Calendar, fire: &Fire) {
        let job = after.job(fire.job);
        let mut previous = fire.expected;
        let when = after.spec(job.spec).schedule.as_ref().map(|schedule| &schedule.when);

        for last in fire.decisions.iter().map(|decision| decision.logical_date) {
            if let Some(outcome) = after.outcome(fire.job, last)
                && outcome.kind == OutcomeKind::Skipped(SkipReason::Promotion)
            {
                let key = (after.tenant(job.tenant).name.clone(), job.name.clone());
                let times = self.skipped.entry(key).or_insert_with(|| {
                    // One decision can skip all scheduled times after `previous`, up to `last`. Nodes may
                    // have reported runs for the earliest ones, so find the first time that has had no run.
                    let next = |at: &Timestamp| {
                        calendar.next_after(when?, after.schedule_owner(job.tenant, &job.name, when?), *at)
                    };
                    let covered = successors(Some(previous), next).skip(1);
                    let first = covered
                        .take_while(|at| *at < last)
                        .find(|at| !triggers::has_fired(after, fire.job, *at));
                    SkippedTimes { first: first.unwrap_or(last), last, count: 0 }
                });
                times.last = times.last.max(last);
                times.count += u64::from(outcome.count);
            }
            previous = last;
        }
    }

    /// Records whether a recovered attempt was adopted, and how its job differs from the backup.
    fn count_attempt(&mut self, after: &State, recovered: &RecoveredAttempt) {
        let labels = &recovered.labels;
        let job = after
            .live_tenant_with_id(labels.tenant_id)
            .and_then(|tenant| after.job_named(tenant, &labels.job));

        // Ignore jobs that were updated after the backup, because their spec already reflects the operator's
        // intent.
        let old = job
            .map(|job| after.job(job))
            .filter(|job| after.restore().is_some_and(|restore| job.updated <= restore.as_of));
        let changed =
            old.zip(recovered.origin.as_ref()).is_some_and(|(job, origin)| origin.version > job.version);

        let adopted = after.tables().attempts().get(recovered.attempt).is_some();
        let live = recovered.is_live();
        self.running += u64::from(adopted && live);
        self.ended += u64::from(adopted && !live);
        if adopted && recovered.is_cancelled() {
            self.cancelled.insert(labels.run);
        }

        let cause = recovered.origin.as_ref().map(|origin| origin.cause);
        let backfill = matches!(
            cause,
            Some(RunCause::Backfill { id, .. } | RunCause::Repair { id, .. })
                if after.tables().batches().get(&id).is_none()
        );

        if changed || backfill || !adopted {
            let diverged = self.diverged_jobs.entry((labels.tenant.clone(), labels.job.clone())).or_default();
            diverged.unknown = job.is_none();
            diverged.changed |= changed;
            diverged.backfill |= backfill;
            diverged.stopped += u64::from(!adopted && live);
            diverged.dropped += u64::from(!adopted && !live);
        }
    }
}

/// Lists the tasks that a run would start after the resume, or returns `None` if it would start none.
fn pending_run(before: &State, after: &State, run: &Run) -> Option<PendingRun> {
    let starting = |step: &Step| {
        let open = after.index().open_tasks_of(step).map(|task| after.task(task));

        // A task that was running at the time of the backup, and that no node has reported, may have to run
        // again.
        let unrecovered = open.filter(|task| {
            task.state == TaskState::Live
                && task
                    .latest_attempt()
                    .is_some_and(|attempt| before.tables().recovered().get(&attempt).is_none())
        });
        let count = step.ready() + step.blocked + step.backoff + unrecovered.map(|_| 1).sum::<u32>();
        (count > 0 || step.state == StepState::Waiting).then(|| (after.task_spec(step).name.clone(), count))
    };
    let tasks: Vec<(String, u32)> = after.task_steps(run).filter_map(starting).collect();

    // Steps that are still waiting for upstream tasks cannot have started, so they do not count.
    let starts = match run.state {
        RunState::Active => tasks.iter().any(|(_, count)| *count > 0),
        RunState::Waiting(_) => true,
        RunState::Cancelling { runs_finally, .. } => runs_finally && !tasks.is_empty(),
        RunState::Ended { .. } => false,
    };

    let job = after.job(run.job);
    let tenant = after.tenant(job.tenant).name.clone();
    let job = job.name.clone();
    starts.then_some(PendingRun { tenant, job, run: run.id, logical_date: run.logical_date, tasks })
}
