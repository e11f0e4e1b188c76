//! Finds what is due now: instants of schedules that need a decision, and other timers. The leader calls these
//! functions with its clock and its calendar, and proposes the results. No other member computes instants of
//! schedules, so members may have different time zone data.
//!
//! ```text
//!   cursor.last                          now - EPSILON            now
//!       │ missed: the job's catch-up decides  │ each runs           │
//!       └─────────────────────────────────────┴─────────────────────┘
//! ```

mod decisions;
#[cfg(test)]
mod tests;

use decisions::Walk;

use berth_types::command::{Fire, FireDecision, TRANSITIONS_MAX};
use berth_types::id::JobHandle;
use berth_types::job_spec::{Calendar, Owner};
use berth_types::model::{Job, Superseded, Timer};
use berth_types::reason::SkipReason;
use berth_types::time::{Millis, Timestamp};

use crate::State;

/// An instant that is late by at most this time always runs. This covers elections and restarts.
pub const EPSILON: Millis = Millis::from_secs(300);
/// The most decisions about one schedule in one command. The next command continues with the rest.
pub const DECISIONS_MAX: usize = 100;
/// The most instants that are looked at for one command. The next command continues with the rest.
const INSTANTS_MAX: usize = 50_000;

/// Decides the instants that are due at `now`: at most `max`, and never more than one command carries. The
/// others are still due after these are applied. A new schedule gets its next instant.
pub fn fires(state: &State, calendar: &mut dyn Calendar, now: Timestamp, max: usize) -> Vec<Fire> {
    let mut left = max.min(TRANSITIONS_MAX);
    let mut walk = Walk::new(calendar, now, INSTANTS_MAX);
    let mut fires = Vec::new();
    for handle in jobs_due(state, now) {
        let Some(job) = state.tables().jobs.get(handle) else { continue };
        let owner = Owner { tenant: &state.tenant(job.tenant).name, job: &job.name };
        let understood: Vec<&Superseded> =
            job.superseded.iter().take(left).filter(|old| walk.understands(&old.when, owner)).collect();
        for schedule in understood {
            fires.push(settle(&mut walk, handle, owner, schedule, now));
            left -= 1;
        }
        if left == 0 || walk.is_tired() {
            break;
        }
        if let Some(fire) = fire(state, &mut walk, handle, job, owner, left.min(DECISIONS_MAX)) {
            left = left.saturating_sub(fire.decisions.len().max(1));
            fires.push(fire);
        }
    }
    fires
}

/// The instant of the first timer, fires included.
pub fn next_instant(state: &State) -> Option<Timestamp> {
    state.tables().timers.iter().next().map(|((at, _), ())| *at)
}

/// True if a timer other than a fire is due. Then [`berth_types::command::Command::Advance`] has work to do.
pub fn advance_needed(state: &State, now: Timestamp) -> bool {
    timers_due(state, now).any(|timer| !matches!(timer, Timer::Fire(_)))
}

fn jobs_due(state: &State, now: Timestamp) -> impl Iterator<Item = JobHandle> + '_ {
    timers_due(state, now).filter_map(|timer| match timer {
        Timer::Fire(job) => Some(job),
        Timer::Retry(_)
        | Timer::Cancel(_)
        | Timer::Evacuate(_)
        | Timer::DrainDeadline(_)
        | Timer::StopJob(_)
        | Timer::Collapse(_)
        | Timer::ForgetRun(_)
        | Timer::ForgetRequest(_)
        | Timer::Trouble(_)
        | Timer::Begin(_)
        | Timer::Resume(_)
        | Timer::RetryStep(_)
        | Timer::Chores
        | Timer::Inbox(_)
        | Timer::Timeout(_)
        | Timer::QueueTimeout(_)
        | Timer::GangTimeout { .. }
        | Timer::Deadline(_)
        | Timer::Missing { .. }
        | Timer::Compact { .. }
        | Timer::ForgetDetails => None,
    })
}

fn timers_due(state: &State, now: Timestamp) -> impl Iterator<Item = Timer> + '_ {
    state.tables().timers.iter().take_while(move |((at, _), ())| *at <= now).map(|((_, timer), ())| *timer)
}

fn fire(
    state: &State,
    walk: &mut Walk<'_>,
    handle: JobHandle,
    job: &Job,
    owner: Owner<'_>,
    max: usize,
) -> Option<Fire> {
    let cursor = job.cursor?;
    let schedule = state.spec(job.spec).schedule.as_ref()?;
    if !walk.understands(&schedule.when, owner) {
        return None;
    }
    let (decisions, next) = walk.decide(schedule, owner, cursor, max);
    let asks = !decisions.is_empty() || next != cursor.next;
    asks.then_some(Fire {
        job: handle,
        generation: cursor.generation,
        expected: cursor.last,
        decisions,
        next,
    })
}

/// Makes one decision for the instants that a schedule had left when it ended. A single one that has just passed
/// still runs, if the job has another schedule now.
fn settle(
    walk: &mut Walk<'_>,
    job: JobHandle,
    owner: Owner<'_>,
    schedule: &Superseded,
    now: Timestamp,
) -> Fire {
    let Superseded { generation, when, last: expected, until } = schedule;
    let (span, next) = walk.count(when, owner, *expected, *until);
    let decision = span.map(|(nominal, count)| {
        let runs = count == 1 && nominal + EPSILON >= now;
        FireDecision { nominal, skip: (!runs).then_some(SkipReason::Superseded), count }
    });
    Fire {
        job,
        generation: *generation,
        expected: *expected,
        decisions: decision.into_iter().collect(),
        next,
    }
}
