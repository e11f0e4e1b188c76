//! Says what one run or control task waits for. Nothing is stored: each query repeats the check that holds it.
//!
//! A wait for other dates is traced like a job's health, and has the same cause and remedy if it needs a person. Lists
//! ask for every step, so this trace is short and evaluates no schedule. What lies beyond it is in the job's health.

use berth_state::runs::admission::{self, Admission, Hold};
use berth_state::runs::{self, DateStatus};
use berth_state::{State, notifications, semaphores};
use berth_types::id::{JobHandle, TaskHandle};
use berth_types::job_spec::{Calendar, Count, Recurrence, RunLimit, ScheduleOwner};
use berth_types::model::{ControlSubject, Interval, Run, RunState, Stall, StallKind, StalledDate, Step};
use berth_types::reason::WaitReason;
use berth_types::time::Timestamp;

use super::diagnosis::{Diagnosis, Remedy};
use super::trace::{Gap, Trace};
use super::wording::{ALSO, describe_alternative, name_of_tasks};
use super::{DESCRIBED_MAX, findings, open_stalls, stoppage};
use crate::due::timetable::LimitedCalendar;

/// Maximum number of upstream dates that a reason lists.
const LISTED_DATES_MAX: usize = 8;
/// Maximum number of records that the trace of one wait reads. It covers the times of a full interval.
const READS_MAX: usize = 2 * Interval::TIMES_MAX;

/// Explains why a waiting run has not started. Returns `None` if it is about to start or to be skipped.
pub fn run_wait_reason(state: &State, run: &Run) -> Option<WaitReason> {
    let Admission::Wait(hold) = state.admission(run) else {
        // Nothing holds this run itself, but the first run of its job's queue may be held.
        let head = admission::queue_head(state, run).filter(|head| head.id != run.id)?;
        let what = format!("earlier run {} must start first: {}", head.id, run_wait_reason(state, head)?);
        return Some(WaitReason::Overlap { what });
    };

    let job = &state.job(run.job).name;
    let dependency = |what| WaitReason::Window { what };
    let diagnosed = describe_all(state, &diagnose_run(state, run, hold));
    Some(match hold {
        Hold::Jitter(at) => WaitReason::Fire { at },
        Hold::Interval => dependency("finding the scheduled times that it depends on".into()),
        Hold::IntervalOverflow => dependency(format!(
            "the upstream jobs have more than {} scheduled times in this run's interval, or exceptions that take too long to evaluate; \
             schedule job {job} more often, add a job in between, or simplify `except`",
            Interval::TIMES_MAX
        )),
        Hold::Upstream(position) => {
            dependency(diagnosed.or_else(|| list_upstream_times(state, run, position))?)
        }
        Hold::Past(date) => {
            let what = diagnosed.unwrap_or_else(|| name_past_date(state, run, date));
            dependency(format!("`depends_on_past`: {what}"))
        }
        Hold::Inputs(blocker) => {
            dependency(diagnosed.unwrap_or_else(|| blocker.describe_for(state, Some(run))))
        }
        Hold::SameDate(other) => {
            WaitReason::Overlap { what: format!("run {other} for the same logical date must finish first") }
        }
        Hold::Predecessor(old) => {
            WaitReason::Overlap { what: format!("run {old}, which this instance replaces, must stop first") }
        }
        Hold::BatchLimit(id) => WaitReason::Overlap {
            what: format!("batch {id} has as many runs in progress as its `--max-parallel`"),
        },
        Hold::Semaphore => semaphores::describe_shortage(
            state,
            state.job(run.job).tenant,
            admission::run_shortage(state, run)?,
        ),
        Hold::Services(other) => WaitReason::Quota {
            what: format!(
                "its services would leave no room for tasks; run {other} or another must release its services first"
            ),
        },
        Hold::JobPaused => WaitReason::Paused {
            what: format!("the job is paused; run {}", Remedy::Resume(run.job).describe(state)),
        },
        Hold::BatchPaused(id) => WaitReason::Paused {
            what: format!("batch {id} is paused; run {}", Remedy::ResumeBatch(id).describe(state)),
        },
        Hold::Concurrency(RunLimit { runs, is_default }) => {
            let mut running = state.index().running_runs_of(run.job).map(|other| state.run(other));
            let other = running.find(|other| !(is_default && other.cause.root().is_batch()))?.id;
            let source = if is_default { ", the default for this job" } else { "" };
            let what = format!("earlier run {other} must finish first (`concurrency: {runs}`{source})");
            WaitReason::Overlap { what }
        }
    })
}

/// Explains what a live control task waits for. Returns `None` for any other task.
pub fn control_wait_reason(state: &State, handle: TaskHandle) -> Option<WaitReason> {
    let attempt = state.live_control_attempt(handle)?;
    match &attempt.subject {
        ControlSubject::None => attempt.expires.map(|until| WaitReason::Delay { until }),
        ControlSubject::Message { notification, .. } => {
            let notification = state.tables().notifications().get(notification)?;
            let mut what =
                format!("its message has yet to be delivered through channel `{}`", notification.channel);
            if !notification.error.is_empty() {
                what += &format!("; the last attempt failed: {}", notification.error);
            }
            Some(WaitReason::Delivery { what })
        }
        ControlSubject::Approval { .. } => {
            let task = state.task(handle);
            let step = state.step(task.step);
            let run = state.run(step.run).id;
            let spec = state.task_spec(step);

            let index =
                if spec.count == Count::Single { String::new() } else { format!(" --index {}", task.index) };
            let role = spec.approval()?.role;
            let name = &spec.name;

            Some(WaitReason::Approval {
                what: format!(
                    "a user with the {role} role must approve or reject it: `berth run approve {run} {name}{index}`"
                ),
            })
        }
        ControlSubject::Date { job, date, .. } => {
            let diagnosed = describe_all(state, &diagnose_task(state, handle));
            Some(WaitReason::Window {
                what: diagnosed.unwrap_or_else(|| name_awaited_time(state, handle, *job, *date)),
            })
        }
        ControlSubject::Child { run, .. } => {
            let child = state.run(state.run_with_id(*run)?);
            let is_waiting = matches!(child.state, RunState::Waiting(_));
            let hold = if is_waiting { run_wait_reason(state, child) } else { None };
            let status = match hold {
                Some(hold) => format!("has not started: {hold}"),
                None => "must finish".to_owned(),
            };

            let what = format!("run {run} of job {} {status}", state.job(child.job).name);
            Some(WaitReason::ChildRun { what })
        }
    }
}

/// Returns true if the health of a step's job describes every cause that the step's wait reason does.
pub fn is_in_health(state: &State, step: &Step, reason: &WaitReason) -> bool {
    let run = state.run(step.run);
    let stalls = Vec::from_iter(open_stalls(state, run.job).take(DESCRIBED_MAX));
    let may_repeat = matches!(
        reason,
        WaitReason::Window { .. } | WaitReason::ChildRun { .. } | WaitReason::Semaphore { .. }
    );
    if stalls.is_empty() || !may_repeat {
        return false;
    }

    let is_waiting = matches!(run.state, RunState::Waiting(_));
    let key = stoppage::key_of_task((!is_waiting).then(|| &state.task_spec(step).name));
    let is_obstacle = |stall: &&Stall| {
        (stall.cause.job, stall.cause.kind, stall.cause.key) == (run.job, StallKind::Unplaceable, key)
            && stall.dates.iter().any(|date| date.run == Some(run.id))
    };
    if stalls.iter().any(is_obstacle) {
        return true;
    }

    let diagnoses = if is_waiting {
        diagnose_waiting_run(state, run)
    } else {
        let task = state.index().open_tasks_of(step).find(|task| state.live_control_attempt(*task).is_some());
        task.map(|task| diagnose_task(state, task)).unwrap_or_default()
    };
    let is_recorded = |diagnosis: &Diagnosis| {
        stalls.iter().any(|stall| notifications::is_same_cause(state, &stall.cause, &diagnosis.root, &mut 0))
    };
    !diagnoses.is_empty() && diagnoses.iter().all(is_recorded)
}

fn diagnose_waiting_run(state: &State, run: &Run) -> Vec<Diagnosis> {
    if !matches!(run.state, RunState::Waiting(_)) {
        return Vec::new();
    }

    match state.admission(run) {
        Admission::Wait(hold) => diagnose_run(state, run, hold),
        Admission::Start | Admission::Skip(_) => Vec::new(),
    }
}

fn diagnose_run(state: &State, run: &Run, hold: Hold) -> Vec<Diagnosis> {
    match hold {
        Hold::Upstream(_) | Hold::Inputs(_) => diagnose(state, run, |trace| trace.gaps_of_upstream(run)),
        Hold::Past(date) if date < run.logical_date => {
            let mut needs = runs::unmet_past(state, run.job, Some(run), date);
            needs.retain(|need| !matches!(need.status, DateStatus::Unfinished(_)));

            let mut diagnoses = diagnose(state, run, |trace| trace.gaps_of_needs(&needs));
            for diagnosis in &mut diagnoses {
                diagnosis.alternatives = vec![forced(run)];
            }
            diagnoses
        }
        _ => Vec::new(),
    }
}

fn diagnose_task(state: &State, task: TaskHandle) -> Vec<Diagnosis> {
    if let Some(child) = state.live_control_attempt(task).and_then(|attempt| attempt.child()) {
        let child = state.run_with_id(child).map(|child| state.run(child));
        return child.map(|child| diagnose_waiting_run(state, child)).unwrap_or_default();
    }

    let run = state.run(state.step(state.task(task).step).run);
    diagnose(state, run, |trace| trace.gaps_of_task(task))
}

/// Diagnoses the gaps that `follow` finds for a run.
fn diagnose(state: &State, run: &Run, follow: impl FnOnce(&mut Trace<'_>) -> Vec<Gap>) -> Vec<Diagnosis> {
    let mut calendar = NoCalendar;
    let mut trace = Trace::new(state, LimitedCalendar::for_run(&mut calendar), run.job, state.time());
    trace.reads_max = READS_MAX;

    let date = StalledDate::of_run(run.logical_date, run.id);
    let blocked = follow(&mut trace).into_iter().map(|gap| (date, gap)).collect();
    findings::diagnoses_of(&mut trace, blocked)
}

fn describe_all(state: &State, diagnoses: &[Diagnosis]) -> Option<String> {
    let texts =
        Vec::from_iter(diagnoses.iter().take(DESCRIBED_MAX).map(|diagnosis| diagnosis.describe(state)));
    (!texts.is_empty()).then(|| texts.join(ALSO))
}

pub(super) fn forced(run: &Run) -> Remedy {
    Remedy::ForceRun { job: run.job, time: run.logical_date, values: run.params.as_deref().cloned() }
}

/// Lists the times for which a run still needs the upstream job at `position` in `after`.
fn list_upstream_times(state: &State, run: &Run, position: usize) -> Option<String> {
    let after = admission::required_upstream(state, run)?;
    let name = &after.jobs[position];
    let tasks = after.tasks_of(name);
    let unmet = Vec::from_iter(admission::unmet_dates(state, run, after, position));

    let describe = |(date, status): &(Timestamp, DateStatus)| {
        let status = match status {
            DateStatus::Missing => "no run",
            DateStatus::Unfinished(_) => "not finished",
            DateStatus::Failed(_) => "failed",
            // A successful date is unmet if its data is out of date, or if a required task did not succeed.
            DateStatus::Succeeded if tasks.is_empty() => "stale",
            DateStatus::Succeeded => "the run succeeded without it",
        };
        format!("{} ({status})", date.rfc3339())
    };
    let mut listed = Vec::from_iter(unmet.iter().take(LISTED_DATES_MAX).map(describe));
    if unmet.len() > LISTED_DATES_MAX {
        listed.push(format!("and {} more", unmet.len() - LISTED_DATES_MAX));
    }

    let scope = match admission::required_dates(state, run, after, position).len() {
        1 => String::new(),
        required => format!("{} of {required} scheduled times: ", unmet.len()),
    };
    let force = findings::force_for(run).map(|force| describe_alternative(state, &force)).unwrap_or_default();
    let tasks = name_of_tasks(tasks);
    Some(format!("{tasks}upstream job {name} has not succeeded for {scope}{}{force}", listed.join(", ")))
}

/// Returns true if the outcome of the date that `depends_on_past` makes a run wait for is no longer known. The run's own
/// date stands for one that cannot even be named.
pub(super) fn is_forgotten_past(state: &State, run: &Run, date: Timestamp) -> bool {
    date == run.logical_date || state.has_forgotten(run.job, date)
}

/// Names the earlier date that `depends_on_past` makes a run wait for.
fn name_past_date(state: &State, run: &Run, date: Timestamp) -> String {
    if is_forgotten_past(state, run, date) {
        let command = forced(run).describe(state);
        return format!("the previous run is no longer in the job's history; check it, then run {command}");
    }

    let has_outcome = state.outcome(run.job, date).is_some();
    if !has_outcome && state.spec(run.spec).after.is_some() {
        return format!("the upstream runs for {} have not finished", date.rfc3339());
    }
    format!("the run for {} has not finished", date.rfc3339())
}

/// Names the first time that a `wait_for_run` task still needs. `date` is the time by which it is indexed.
fn name_awaited_time(state: &State, task: TaskHandle, job: JobHandle, date: Timestamp) -> String {
    let Some(record) = state.tables().jobs().get(job).filter(|job| !job.deleted) else {
        return "the job that it waits for was deleted; cancel this run".to_owned();
    };

    let name = &record.name;
    let Some(first) = runs::awaited_needs(state, task).into_iter().next() else {
        return format!("job {name} for {} is about to be checked", date.rfc3339());
    };

    let status = match first.status {
        DateStatus::Unfinished(run) => format!("is in progress as run {run}"),
        DateStatus::Missing if first.time > state.time() => "is not due yet".to_owned(),
        DateStatus::Missing => "has no run yet".to_owned(),
        DateStatus::Failed(_) => "has failed, and is due to run again".to_owned(),
        DateStatus::Succeeded => "is stale, and is due to run again".to_owned(),
    };
    format!("job {name} for {} {status}", first.time.rfc3339())
}

/// Supports no schedule, so that a trace ends where it would have to evaluate one.
struct NoCalendar;

impl Calendar for NoCalendar {
    fn supports(&mut self, _: &Recurrence, _: ScheduleOwner<'_>) -> bool {
        false
    }

    fn next_after(&mut self, _: &Recurrence, _: ScheduleOwner<'_>, _: Timestamp) -> Option<Timestamp> {
        None
    }

    fn evaluations(&self) -> u64 {
        0
    }
}
