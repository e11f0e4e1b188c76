//! Describes why a run or a backfill is waiting, and what would let it continue.
//!
//! `berth why` shows these messages. They are not stored: each query repeats the admission check that decides
//! whether the run may start, and describes the first obstacle (`Hold`) that it finds.

use berth_types::id::JobHandle;
use berth_types::job_spec::{JoinPolicy, RunLimit, Values};
use berth_types::model::{BatchState, DateState, Interval, ParamsKey, Run, RunCause};
use berth_types::reason::WaitReason;
use berth_types::time::Timestamp;

use super::past::describe_past;
use super::{Admission, Hold, queue_head, required_dates, required_upstream, run_shortage, unmet_dates};
use crate::State;
use crate::runs::outcomes::join::{inherited_from, input_of, values_of};
use crate::runs::outcomes::{DateStatus, run_command, status_of};
use crate::runs::semaphores::describe_shortage;

/// Maximum number of upstream dates listed in an explanation.
const LISTED_DATES_MAX: usize = 8;

impl State {
    /// Explains why a waiting run has not started. Returns `None` if it is about to start or to be skipped.
    pub fn run_wait_reason(&self, run: &Run) -> Option<WaitReason> {
        let Admission::Wait(hold) = self.admission(run) else {
            // Nothing holds this run itself, but the first run of its job's queue may be held.
            let head = queue_head(self, run).filter(|head| head.id != run.id)?;
            let what = format!("earlier run {} must start first: {}", head.id, self.run_wait_reason(head)?);
            return Some(WaitReason::Overlap { what });
        };

        let job = &self.job(run.job).name;
        let dependency = |what| WaitReason::Window { what };
        Some(match hold {
            Hold::Jitter(at) => WaitReason::Fire { at },
            Hold::Interval => dependency("finding the scheduled times that it depends on".into()),
            Hold::IntervalOverflow => dependency(format!(
                "the upstream jobs have more than {} scheduled times in this run's interval, or exceptions that take too long to evaluate; \
                 schedule job {job} more often, add a job in between, or simplify `except`",
                Interval::TIMES_MAX
            )),
            Hold::Upstream(position) => dependency(describe_upstream(self, run, position)?),
            Hold::Past(date) => dependency(describe_past(self, run, date)),
            Hold::Inputs(blocker) => dependency(blocker.describe_for(self, Some(run))),
            Hold::SameDate(other) => WaitReason::Overlap {
                what: format!("run {other} for the same logical date must finish first"),
            },
            Hold::Predecessor(old) => WaitReason::Overlap {
                what: format!("run {old}, which this instance replaces, must stop first"),
            },
            Hold::BatchLimit(id) => WaitReason::Overlap {
                what: format!("batch {id} has as many runs in progress as its `--max-parallel`"),
            },
            Hold::Semaphore => describe_shortage(self, self.job(run.job).tenant, run_shortage(self, run)?),
            Hold::Services(other) => WaitReason::Quota {
                what: format!(
                    "its services would leave no room for tasks; run {other} or another must release its services first"
                ),
            },
            Hold::JobPaused => {
                WaitReason::Paused { what: format!("the job is paused; run `berth job resume {job}`") }
            }
            Hold::BatchPaused(id) => {
                WaitReason::Paused { what: format!("batch {id} is paused; run `berth batch resume {id}`") }
            }
            Hold::Concurrency(RunLimit { runs, is_default }) => {
                let mut running = self.index.running_runs_of(run.job).map(|other| self.run(other));
                let other = running.find(|other| !(is_default && other.cause.root().is_batch()))?.id;
                let source = if is_default { ", the default for this job" } else { "" };
                let what = format!("earlier run {other} must finish first (`concurrency: {runs}`{source})");
                WaitReason::Overlap { what }
            }
        })
    }

    /// Explains why a backfill has failed, or why none of its runs is in progress.
    pub fn backfill_note(&self, id: u64) -> Option<String> {
        let batch = self.tables.batches().get(&id)?;
        let backfill = batch.backfill()?;

        if batch.state == BatchState::Failed {
            let (date, _) = backfill.dates.iter().find(|(_, state)| *state == DateState::Failed)?;
            return Some(format!(
                "the run for {} failed; fix the job, then run `berth batch resume {id}`",
                date.rfc3339()
            ));
        }

        let is_own = |run: &&Run| matches!(run.cause, RunCause::Backfill { id: own, .. } if own == id);
        if self.index.running_runs_of(backfill.job).any(|run| is_own(&self.run(run))) {
            return None;
        }

        let waiting = self.index.waiting_runs_of(backfill.job, Timestamp(0)..=Timestamp::MAX);
        let first_waiting = waiting.map(|run| self.run(run)).find(is_own)?;
        let reason = self.run_wait_reason(first_waiting)?;
        Some(format!("waiting: {reason}"))
    }
}

/// Lists the dates for which a run still needs the upstream job at `position` in `after`, and suggests a
/// remedy.
fn describe_upstream(state: &State, run: &Run, position: usize) -> Option<String> {
    let after = required_upstream(state, run)?;
    let name = &after.jobs[position];
    let required = required_dates(state, run, after, position).len();
    let unmet: Vec<(Timestamp, DateStatus)> = unmet_dates(state, run, after, position).collect();
    let tasks = after.tasks_of(name);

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
    let mut listed: Vec<String> = unmet.iter().take(LISTED_DATES_MAX).map(describe).collect();
    if unmet.len() > LISTED_DATES_MAX {
        listed.push(format!("and {} more", unmet.len() - LISTED_DATES_MAX));
    }

    let scope = match required {
        1 => String::new(),
        _ => format!("{} of {required} scheduled times: ", unmet.len()),
    };
    let part = if tasks.is_empty() { String::new() } else { format!("task {} of ", tasks.join(" or ")) };
    let mut text = format!("{part}upstream job {name} has not succeeded for {scope}{}", listed.join(", "));

    let mut absent = unmet_needs(state, run);
    absent.retain(|need| {
        state.job(need.job).name == *name
            && need.time <= state.time()
            && matches!(need.status, DateStatus::Missing | DateStatus::Failed(_))
    });
    if let Some(command) = command_for(name, &absent) {
        text += &format!("; run `{command}`");
    } else if tasks.is_empty() && unmet.iter().any(|(_, status)| *status == DateStatus::Succeeded) {
        text += &format!("; run `berth repair {name} --stale`");
    }

    if matches!(run.cause, RunCause::Manual(_)) && run.retries.is_none() {
        text += "; to start without it, cancel this run and use `--force`";
    }
    Some(text)
}

/// Returns the upstream times that a waiting run still needs.
pub fn unmet_needs(state: &State, run: &Run) -> Vec<Need> {
    let Some(after) = required_upstream(state, run) else { return Vec::new() };

    let mut needs = Vec::new();
    for (position, name) in after.jobs.iter().enumerate() {
        let Some(job) = state.job_named(state.job(run.job).tenant, name) else { continue };
        needs.extend(Need::collect(unmet_dates(state, run, after, position).map(|(time, status)| {
            // A period can build on the ordinary runs whatever its values, and one backfill supplies all of those.
            let lacks_any_run = status == DateStatus::Missing && state.date_status(job, time) == status;
            if after.join == JoinPolicy::Window && lacks_any_run {
                Need::of_date(state, job, time)
            } else {
                Need::of(state, run, job, time)
            }
        })));
    }
    needs
}

/// A time for which a job has to succeed, but has not.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Need {
    pub job: JobHandle,
    pub time: Timestamp,
    /// `Succeeded` means that the result is stale, or lacks a required task.
    pub status: DateStatus,
    /// The values with which the job has to run, or `None` for its defaults.
    pub values: Option<Values>,
}

impl Need {
    /// Collects needs up to a few with values, which can be large. Each of those takes a command of its own anyway.
    pub fn collect(needs: impl Iterator<Item = Need>) -> Vec<Need> {
        let mut collected = Vec::new();
        let mut with_values = 0;
        for need in needs {
            with_values += usize::from(need.values.is_some());
            collected.push(need);
            if with_values == LISTED_DATES_MAX {
                break;
            }
        }
        collected
    }

    /// Describes a time of an upstream job, for the parameters that it shares with a run.
    pub(crate) fn of(state: &State, run: &Run, job: JobHandle, time: Timestamp) -> Need {
        let input = input_of(state, run, job, time, &mut 0);
        let given = input.map_or(run.params.as_deref(), |input| values_of(state, job, input));
        Need::with_values(state, job, time, status_of(state, input), given)
    }

    /// Describes a time of a job as a whole.
    pub fn of_date(state: &State, job: JobHandle, time: Timestamp) -> Need {
        let outcome = state.tables.outcomes().get(&(job, time));
        let given = outcome.and_then(|outcome| values_of(state, job, outcome));
        Need::with_values(state, job, time, status_of(state, outcome), given)
    }

    pub(in crate::runs) fn with_values(
        state: &State,
        job: JobHandle,
        time: Timestamp,
        status: DateStatus,
        given: Option<&Values>,
    ) -> Need {
        let values = inherited_from(state, job, given);
        let key = ParamsKey::of(state.spec(state.job(job).spec), Some(&values));
        Need { job, time, status, values: (key != ParamsKey::DEFAULTS).then_some(values) }
    }
}

/// Returns the command that runs the job `name` for these needs, or for the first if no command covers all.
pub fn command_for(name: &str, needs: &[Need]) -> Option<String> {
    let (first, last) = (needs.first()?, needs.last()?);

    // A backfill can only run the defaults, and leaves successes alone.
    if needs.len() > 1 && first.values.is_none() && first.status != DateStatus::Succeeded {
        return Some(backfill_command(name, first.time, last.time));
    }
    Some(run_command(name, first.time, first.values.as_ref()))
}

/// Returns the command that runs the job `name` for those of its times in a range that have failed or have no run.
pub fn backfill_command(name: &str, from: Timestamp, until: Timestamp) -> String {
    format!("berth job backfill {name} --from {} --until {} --mode failed", from.rfc3339(), until.rfc3339())
}
