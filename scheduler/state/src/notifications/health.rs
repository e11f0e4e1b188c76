//! A job's health: whether it has stopped running, and why (ADR 181).
//!
//! The API, the metrics and notifications all report [`State::job_health`]. `watchdog.rs` decides when a job has missed
//! enough runs to count as stalled.
//!
//! A job can stop running without any run failing: a hung run makes it skip every scheduled time, or an
//! upstream job (one that it lists in `after`) is paused. A "miss" is an occasion on which the job was due
//! and made no progress. Only the streak of misses is stored. The run or upstream job to blame is looked up
//! on each query.

use std::collections::{BTreeSet, VecDeque};

use berth_types::id::{JobHandle, RunHandle};
use berth_types::job_spec::UpstreamResult;
use berth_types::model::{MissCause, Run, RunState, RunWait};
use berth_types::name::pluralize;
use berth_types::time::Timestamp;

use crate::State;
use crate::runs::{ALL_DATES, required_tasks};

/// This many consecutive misses or failures are no longer a coincidence.
pub(super) const STREAK_MIN: u32 = 3;
/// Maximum number of runs or dependencies that one search reads.
pub(super) const SEARCHED_MAX: usize = 100;

/// The reason a job does not run, although nobody has paused or stopped it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Health {
    /// The job keeps being due, and finishes no run.
    Stalled(Stall),
    /// Nothing triggers the job, because of a direct or indirect upstream job.
    Blocked(IdleJob),
    /// Nothing triggers the job, because the schedules of the jobs that it joins have no time in common.
    Disjoint,
    /// The schedule that drives the job, which belongs to the given job, has no times left.
    Ended(JobHandle),
}

/// The cause of a stalled job's latest miss.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stall {
    /// This run has not finished, and later ones are skipped or pile up behind it.
    Unfinished(RunHandle),
    /// The job's `overlap` policy or `deadline` cancels its runs before they finish.
    Cancelled,
    /// Runs are skipped because there is no room for them.
    Full,
    /// Scheduled times are skipped because the servers reach them too late.
    CatchUp,
    Upstream(IdleJob),
    /// The upstream jobs succeed, but never for the same logical date.
    Unjoined,
}

/// A job that provides no results to its downstream jobs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IdleJob {
    pub job: JobHandle,
    pub reason: IdleReason,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IdleReason {
    Stopped,
    Paused,
    /// The job is a draft, so its triggers are inactive.
    NotApplied,
    Stalled,
    Failing,
    /// The job's schedule was removed, and it has no other trigger.
    Unscheduled,
    Ended,
}

impl State {
    /// Returns why a job has stopped running, or `None` if it is healthy, paused, stopped or a draft.
    ///
    /// The state machine cannot evaluate schedules, so `is_disjoint` decides on [`Health::Disjoint`].
    pub fn job_health(&self, job: JobHandle, is_disjoint: impl FnOnce() -> bool) -> Option<Health> {
        if !is_expected_to_run(self, job) {
            return None;
        }
        if let Some(stall) = self.job_stall(job) {
            return Some(Health::Stalled(stall));
        }
        if has_schedule_ended(self, job) {
            return Some(Health::Ended(job));
        }
        if is_disjoint() {
            return Some(Health::Disjoint);
        }

        let idle = find_idle_ancestor(self, job)?;
        Some(if idle.reason == IdleReason::Ended { Health::Ended(idle.job) } else { Health::Blocked(idle) })
    }

    /// Returns the cause if the job's health is [`Health::Stalled`]. For other jobs, this takes constant time.
    pub fn job_stall(&self, job: JobHandle) -> Option<Stall> {
        let misses = self.job(job).misses.as_ref()?;
        if !misses.stalled || !is_expected_to_run(self, job) {
            return None;
        }

        Some(match misses.cause {
            MissCause::Unfinished => Stall::Unfinished(unfinished_runs(self, job).next()?),
            MissCause::Cancelled => Stall::Cancelled,
            MissCause::Full => Stall::Full,
            MissCause::CatchUp => Stall::CatchUp,
            MissCause::Upstream => Stall::Upstream(find_idle_upstream(self, job)?),
            MissCause::Unjoined => Stall::Unjoined,
        })
    }
}

impl Health {
    /// Returns false if the job has stopped because a spec says so.
    pub fn needs_attention(self) -> bool {
        !matches!(self, Health::Ended(_))
    }

    /// Describes the cause and its remedy.
    pub fn describe(self, state: &State) -> String {
        match self {
            Health::Stalled(stall) => stall.describe(state),
            Health::Blocked(idle) => idle.describe(state),
            Health::Disjoint => {
                "its upstream jobs have no scheduled time in common; align their schedules, or set `join: latest`"
                    .to_owned()
            }
            Health::Ended(job) => format!("the schedule of job {} has no times left", state.job(job).name),
        }
    }
}

impl Stall {
    /// Describes the cause and its remedy.
    pub fn describe(self, state: &State) -> String {
        let text = match self {
            Stall::Unfinished(run) => return describe_unfinished(state, state.run(run)),
            Stall::Upstream(idle) => return idle.describe(state),
            Stall::Cancelled => {
                "its runs are cancelled before they finish; allow them more time, or change `overlap` or `deadline`"
            }
            Stall::Full => {
                "its runs are skipped because the tenant has no room for more; see `berth tenant show`, and \
                 cancel runs that are not needed. With `after`, the upstream runs of one date may instead have too \
                 many combinations of parameters"
            }
            Stall::CatchUp => {
                "its scheduled times are skipped because the servers reach them too late; set `catch_up: latest`"
            }
            Stall::Unjoined => {
                "its upstream jobs succeed, but never for the same logical date; align their schedules, or set \
                 `join: latest`"
            }
        };
        text.to_owned()
    }
}

impl IdleJob {
    fn describe(self, state: &State) -> String {
        let job = state.job(self.job);
        let name = format!("{}/{}", state.tenant(job.tenant).name, job.name);
        let problem = match self.reason {
            IdleReason::Stopped => format!("is stopped; run `berth job resume {name}`"),
            IdleReason::Paused => format!("is paused; run `berth job resume {name}`"),
            IdleReason::NotApplied => {
                "has inactive triggers; activate them with `berth job apply`".to_owned()
            }
            IdleReason::Stalled => format!("is stalled; see `berth why {name}`"),
            IdleReason::Failing => format!("keeps failing; see `berth job show {name}`"),
            IdleReason::Unscheduled => "no longer has a schedule; restore it, or change `after`".to_owned(),
            IdleReason::Ended => {
                "has no scheduled times left; extend its schedule, or change `after`".to_owned()
            }
        };
        format!("upstream job {} {problem}", job.name)
    }
}

fn describe_unfinished(state: &State, run: &Run) -> String {
    let id = run.id;
    let since = Timestamp(requested_at(run).0 / 1000 * 1000).rfc3339();

    // The times that are caught up after an outage count as one, so this is a lower bound.
    let skips = match state.job(run.job).misses.as_ref().map_or(0, |misses| misses.overlaps) {
        0 => String::new(),
        count => format!(", and the job has skipped at least {}", pluralize(count, "scheduled time")),
    };

    if has_started_tasks(state, run) {
        return format!(
            "run {id} from {since} has not finished{skips}; if it hangs, run `berth run cancel {id}`"
        );
    }
    format!(
        "run {id} from {since} has not started{skips}; see `berth why {id}`, or run `berth run cancel {id}`"
    )
}

pub(super) fn is_expected_to_run(state: &State, job: JobHandle) -> bool {
    let job = state.job(job);
    job.enabled && job.pause.is_none() && !job.draft
}

pub(super) fn keeps_failing(state: &State, job: JobHandle) -> bool {
    state.job(job).failing.as_ref().is_some_and(|failing| failing.runs >= STREAK_MIN)
}

/// Returns when a run was meant to start, or was last retried.
pub(super) fn requested_at(run: &Run) -> Timestamp {
    run.retries.as_ref().map_or(run.queued_since(), |retries| retries.at)
}

pub(super) fn has_started_tasks(state: &State, run: &Run) -> bool {
    state.task_steps(run).any(|step| step.attempts > 0)
}

/// Returns a job's first runs in progress, except for those of backfills and repairs.
pub(super) fn running_runs(state: &State, job: JobHandle) -> impl Iterator<Item = RunHandle> + '_ {
    let runs = state.index.running_runs_of(job).take(SEARCHED_MAX);
    runs.filter(move |run| !state.run(*run).cause.root().is_batch())
}

/// Returns [`running_runs`], followed by the first runs that are due and wait to start.
pub(super) fn unfinished_runs(state: &State, job: JobHandle) -> impl Iterator<Item = RunHandle> + '_ {
    let waiting = state.index.waiting_runs_of(job, ALL_DATES).take(SEARCHED_MAX).filter(move |run| {
        let run = state.run(*run);
        !run.cause.root().is_batch() && !matches!(run.state, RunState::Waiting(RunWait::Until(_)))
    });
    running_runs(state, job).chain(waiting)
}

fn has_schedule_ended(state: &State, handle: JobHandle) -> bool {
    let job = state.job(handle);
    job.cursor.is_some_and(|cursor| cursor.next.is_none())
        && state.spec(job.spec).events.is_none()
        && state.index.active_runs_of(handle).next().is_none()
}

/// Returns the direct upstream jobs without whose results a job cannot run.
pub(super) fn required_upstream(state: &State, job: JobHandle) -> impl Iterator<Item = JobHandle> + '_ {
    let job = state.job(job);
    let after = state.spec(job.spec).after.iter();
    let required = after.filter(|after| match after.on {
        UpstreamResult::Succeeded => !after.allow_gaps,
        // Any one of several upstream jobs starts the job.
        UpstreamResult::Ended => after.jobs.len() == 1,
        UpstreamResult::Failed => false,
    });
    required.flat_map(|after| &after.jobs).filter_map(move |name| state.job_named(job.tenant, name))
}

/// Finds a direct upstream job that keeps a job from running.
pub(super) fn find_idle_upstream(state: &State, job: JobHandle) -> Option<IdleJob> {
    required_upstream(state, job).find_map(|upstream| check_upstream(state, upstream, job))
}

/// Like [`find_idle_upstream`], but continues with indirect upstream jobs, nearest first.
fn find_idle_ancestor(state: &State, job: JobHandle) -> Option<IdleJob> {
    let edges_of = |job| required_upstream(state, job).map(move |upstream| (upstream, job));
    let mut edges: VecDeque<(JobHandle, JobHandle)> = edges_of(job).collect();
    let mut visited = BTreeSet::new();

    for _ in 0..SEARCHED_MAX {
        let (upstream, downstream) = edges.pop_front()?;
        if let Some(idle) = check_upstream(state, upstream, downstream) {
            return Some(idle);
        }
        if edges.len() < SEARCHED_MAX && visited.insert(upstream) {
            edges.extend(edges_of(upstream));
        }
    }
    None
}

/// Returns why `upstream` provides no results to `downstream`, if that is so.
fn check_upstream(state: &State, upstream: JobHandle, downstream: JobHandle) -> Option<IdleJob> {
    let job = state.job(upstream);
    let spec = state.spec(job.spec);

    // With `on: ended`, runs that fail or are cancelled start the downstream job too.
    let after = state.spec(state.job(downstream).spec).after.as_ref();
    let needs_success = after.is_some_and(|after| after.on == UpstreamResult::Succeeded);
    let is_stalled = job
        .misses
        .as_ref()
        .is_some_and(|misses| misses.stalled && (needs_success || misses.cause != MissCause::Cancelled));

    // The tasks that a downstream job depends on can succeed in a run that fails.
    let needs_whole_runs = required_tasks(state, upstream, downstream).is_empty();

    // Removing a schedule is a problem only if the job has not run since. `health_date` is the date of its
    // latest result, and a later one than the schedule's end shows that something else starts the job.
    let past = job.past_schedules.last();
    let last_ran_on_schedule = past.is_some_and(|past| past.when.is_some() && job.health_date <= past.until);

    let reason = if !job.enabled {
        IdleReason::Stopped
    } else if job.pause.is_some() {
        IdleReason::Paused
    } else if state.has_inactive_triggers(upstream) {
        IdleReason::NotApplied
    } else if is_stalled {
        IdleReason::Stalled
    } else if keeps_failing(state, upstream) && needs_success && needs_whole_runs {
        IdleReason::Failing
    } else if last_ran_on_schedule && spec.is_only_run_on_demand() {
        IdleReason::Unscheduled
    } else if has_schedule_ended(state, upstream) {
        IdleReason::Ended
    } else {
        return None;
    };
    Some(IdleJob { job: upstream, reason })
}
