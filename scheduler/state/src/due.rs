//! Finds due work: scheduled times that need a decision, and other timers. The leader calls these functions
//! with its own clock and calendar, and proposes the results. No other member computes scheduled times, so
//! members may have different time zone data.

mod decisions;
mod intervals;
#[cfg(test)]
mod tests;

use decisions::Evaluator;
pub use intervals::intervals;

use berth_types::command::{Fire, FireDecision, TRANSITIONS_MAX};
use berth_types::id::JobHandle;
use berth_types::job_spec::{Calendar, MISFIRE_GRACE, ScheduleOwner};
use berth_types::model::{Job, Superseded, Timer};
use berth_types::reason::SkipReason;
use berth_types::time::Timestamp;

use crate::State;

/// Maximum number of run-or-skip decisions per schedule in one command. The next command continues with the
/// rest.
pub const DECISIONS_MAX: usize = 100;
/// Maximum number of scheduled times evaluated for one command. The next command continues with the rest.
const EVALUATIONS_MAX: usize = 50_000;

/// Decides whether to run or skip each scheduled time that is due at `now`. Makes at most `max` decisions,
/// and no more than fit in one command; the remaining times stay due. Also computes the first scheduled time
/// of each new schedule.
pub fn fires(state: &State, calendar: &mut dyn Calendar, now: Timestamp, max: usize) -> Vec<Fire> {
    let mut left = max.min(TRANSITIONS_MAX);
    let mut evaluator = Evaluator::new(calendar, now, EVALUATIONS_MAX);
    let mut fires = Vec::new();
    for handle in jobs_due(state, now) {
        let Some(job) = state.tables().jobs.get(handle) else { continue };
        let owner = ScheduleOwner { tenant: &state.tenant(job.tenant).name, job: &job.name };
        let supported: Vec<&Superseded> =
            job.superseded.iter().take(left).filter(|old| evaluator.supports(&old.when, owner)).collect();
        for schedule in supported {
            fires.push(fire_superseded(&mut evaluator, handle, owner, schedule, now));
            left -= 1;
        }
        if left == 0 || evaluator.is_exhausted() {
            break;
        }
        if let Some(fire) = fire(state, &mut evaluator, handle, job, owner, left.min(DECISIONS_MAX)) {
            left = left.saturating_sub(fire.decisions.len().max(1));
            fires.push(fire);
        }
    }
    fires
}

/// Returns the time of the earliest timer of any kind, including schedule timers.
pub fn next_timer(state: &State) -> Option<Timestamp> {
    state.tables().timers.iter().next().map(|((at, _), ())| *at)
}

/// Returns true if any timer other than a schedule timer is due, meaning that
/// [`berth_types::command::Command::Advance`] has work to do.
pub fn advance_needed(state: &State, now: Timestamp) -> bool {
    timers_due(state, now).any(|timer| !matches!(timer, Timer::Fire(_)))
}

fn jobs_due(state: &State, now: Timestamp) -> impl Iterator<Item = JobHandle> + '_ {
    timers_due(state, now).filter_map(|timer| match timer {
        Timer::Fire(job) => Some(job),
        Timer::Retry(_)
        | Timer::Cancel(_)
        | Timer::Kill(_)
        | Timer::Evacuate(_)
        | Timer::DrainDeadline(_)
        | Timer::StopJob(_)
        | Timer::CompactRun(_)
        | Timer::ExpireRun(_)
        | Timer::ExpireRequest(_)
        | Timer::ClearUnhealthy(_)
        | Timer::Start(_)
        | Timer::Resume(_)
        | Timer::RetryStep(_)
        | Timer::WorkItems
        | Timer::Postponed(_)
        | Timer::EventQueue(_)
        | Timer::Timeout(_)
        | Timer::QueueTimeout(_)
        | Timer::GangTimeout { .. }
        | Timer::Deadline(_)
        | Timer::Missing { .. }
        | Timer::CompactArray { .. }
        | Timer::ExpireDetails => None,
    })
}

fn timers_due(state: &State, now: Timestamp) -> impl Iterator<Item = Timer> + '_ {
    state.tables().timers.iter().take_while(move |((at, _), ())| *at <= now).map(|((_, timer), ())| *timer)
}

fn fire(
    state: &State,
    evaluator: &mut Evaluator<'_>,
    handle: JobHandle,
    job: &Job,
    owner: ScheduleOwner<'_>,
    max: usize,
) -> Option<Fire> {
    let cursor = job.cursor?;
    let schedule = state.spec(job.spec).schedule.as_ref()?;
    if !evaluator.supports(&schedule.when, owner) {
        return None;
    }
    let (decisions, next) = evaluator.decide(schedule, owner, cursor, max);
    let has_changes = !decisions.is_empty() || next != cursor.next;
    has_changes.then_some(Fire {
        job: handle,
        generation: cursor.generation,
        expected: cursor.last,
        decisions,
        next,
    })
}

/// Builds a single decision that skips the remaining due times of a schedule that has been replaced. As an
/// exception, if only one time remains and it has just passed, it still runs, provided that the job has a new
/// schedule.
fn fire_superseded(
    evaluator: &mut Evaluator<'_>,
    job: JobHandle,
    owner: ScheduleOwner<'_>,
    schedule: &Superseded,
    now: Timestamp,
) -> Fire {
    let Superseded { generation, when, last: expected, until } = schedule;
    let (skipped, next) = evaluator.count(when, owner, *expected, *until);
    let decision = skipped.map(|(logical_date, count)| {
        let runs = count == 1 && logical_date + MISFIRE_GRACE >= now;
        FireDecision { logical_date, skip: (!runs).then_some(SkipReason::Superseded), count }
    });
    Fire {
        job,
        generation: *generation,
        expected: *expected,
        decisions: decision.into_iter().collect(),
        next,
    }
}
