//! Finds due work: scheduled times that need a decision, upstream times, and ready control tasks. The leader calls these functions
//! with its own clock and calendar, and proposes the results. No other member computes scheduled times, so
//! members may have different time zone data.
//!
//! Each schedule has a cursor at the last time that was run or skipped. A `Fire` lists the decisions for the
//! times after it, and applies only if the cursor has not moved meanwhile. One decision runs one time, or
//! skips a range of consecutive times. For a job that inherits its dates, a `Fire` moves the cursor of its ledger.
//!
//! A command is limited both in decisions and in calendar evaluations, which measure the cost of finding the
//! times. Both limits are divided between tenants, so that one tenant's backlog cannot delay the others.
//! Whatever does not fit stays due for the next command.

mod awaited;
pub mod control;
mod decisions;
mod handover;
mod intervals;
pub(crate) mod ledger;
pub(crate) mod period;
#[cfg(test)]
mod tests;
pub mod timetable;

use std::collections::{BTreeMap, BTreeSet};
use std::iter::successors;

use berth_state::State;
use berth_state::runs::DateStatus;
use berth_state::timers::{SCANNED_MAX, timers_due};
use berth_state::triggers::has_fired;
use berth_types::command::{Fire, FireDecision, TRANSITIONS_MAX};
use berth_types::id::{JobHandle, TenantHandle};
use berth_types::job_spec::{Calendar, MISFIRE_GRACE, Recurrence, ScheduleOwner};
use berth_types::model::{Job, Superseded, Timer};
use berth_types::reason::SkipReason;
use berth_types::time::Timestamp;

use self::decisions::Evaluator;
use self::timetable::LimitedCalendar;

pub use self::handover::{Handover, handover, next_times};
pub use self::intervals::intervals;

/// Maximum number of run-or-skip decisions per schedule in one command. The next command continues with the
/// rest.
pub const DECISIONS_MAX: usize = 100;
/// The number of calendar evaluations that the tenants share in one command. The next command continues with the rest.
const EVALUATIONS_MAX: usize = 50_000;
/// Minimum share of [`EVALUATIONS_MAX`] for one tenant.
const TENANT_EVALUATIONS_MIN: usize = 1_000;
/// A command stops taking further tenants after this many times [`EVALUATIONS_MAX`].
///
/// A calendar call cannot be interrupted, and may far exceed a tenant's share. Each tenant is charged at most
/// `EVALUATIONS_MAX`, so a single expensive schedule cannot cost the other tenants their turns.
const OVERDRAFTS_MAX: usize = 4;

/// Decides whether to run or skip each scheduled time that is due at `now`. Makes at most `max` decisions,
/// and no more than fit in one command; the remaining times stay due. Also computes the first scheduled time
/// of each new schedule. Top-level tenants get equal shares of the decisions and of the calendar evaluations.
pub fn fires(state: &State, calendar: &mut dyn Calendar, now: Timestamp, max: usize) -> Vec<Fire> {
    let turns = shortest_first(state, jobs_due(state, now), |due| state.owner_of_job(due.job()));
    let mut fires = Vec::new();
    let mut left = max.min(TRANSITIONS_MAX);
    let mut evaluated = 0;

    for turn in turns {
        if left == 0 || evaluated >= OVERDRAFTS_MAX * EVALUATIONS_MAX {
            break;
        }

        let evaluations = (EVALUATIONS_MAX / turn.parts).max(TENANT_EVALUATIONS_MIN);
        let mut evaluator = Evaluator::new(calendar, now, evaluations);
        let own = fires_of(state, &mut evaluator, &turn.items, now, left.div_ceil(turn.parts_left));

        left = left.saturating_sub(own.iter().map(size_of_fire).sum());
        evaluated += evaluator.spent().min(EVALUATIONS_MAX);
        fires.extend(own);
    }
    fires
}

/// Returns the number of decisions that a command counts as. Even one without any moves a cursor.
fn size_of_fire(fire: &Fire) -> usize {
    let entered =
        fire.entry.as_ref().map_or(0, |entry| entry.dates.len() + entry.dropped.len() + entry.joins.len());
    (fire.decisions.len() + entered).max(1)
}

/// Makes up to `max` decisions for these jobs.
fn fires_of(
    state: &State,
    evaluator: &mut Evaluator<'_>,
    jobs: &[Due],
    now: Timestamp,
    max: usize,
) -> Vec<Fire> {
    let mut fires = Vec::new();
    let mut left = max;
    let mut visited = BTreeSet::new();
    for &due in jobs {
        let Due::Schedule(handle) = due else {
            if left == 0 || evaluator.is_exhausted() {
                break;
            }
            let Some(job) = ledger::first_to_enter(state, due.job(), now, &mut visited) else { continue };
            let entry = evaluator
                .charge(|calendar| ledger::entry(state, &mut LimitedCalendar::for_run(calendar), job, now));
            left = left.saturating_sub(entry.as_ref().map_or(0, size_of_fire));
            fires.extend(entry);
            continue;
        };

        let job = state.job(handle);
        for schedule in &job.superseded {
            let owner = state.schedule_owner(job.tenant, &job.name, &schedule.when);
            if left > 0 && !evaluator.is_exhausted() && evaluator.supports(&schedule.when, owner) {
                let fire = fire_superseded(evaluator, handle, owner, schedule, now);
                fires.push(end_skip_before_runs(state, evaluator, &schedule.when, owner, fire));
                left -= 1;
            }
        }

        if left == 0 || evaluator.is_exhausted() {
            break;
        }
        if let Some(fire) = fire(state, evaluator, handle, job, left.min(DECISIONS_MAX)) {
            left = left.saturating_sub(size_of_fire(&fire));
            fires.push(fire);
        }
    }
    fires
}

/// One tenant's items, and its share of a command.
struct Turn<T> {
    items: Vec<T>,
    /// The tenant gets one in this many parts of the whole.
    parts: usize,
    /// The tenant gets one in this many parts of what the earlier turns have left.
    parts_left: usize,
}

/// Groups items by tenant. Top-level tenants get equal shares, which their descendants divide. Small trees and tenants
/// come first, so that the others can use what they leave of their shares.
///
/// For example, if one tree has only the tenant `a` and another has `b` and `c`, their `parts` are 2, 4 and
/// 4, and their `parts_left` are 2, 2 and 1. If `a` uses only 10 of 100 decisions, `b` may use 45, and `c`
/// the rest.
fn shortest_first<T: Copy>(
    state: &State,
    items: impl Iterator<Item = T>,
    owner_of: impl Fn(T) -> Option<TenantHandle>,
) -> Vec<Turn<T>> {
    let mut trees: BTreeMap<TenantHandle, BTreeMap<TenantHandle, Vec<T>>> = BTreeMap::new();
    for item in items.take(SCANNED_MAX) {
        let Some(tenant) = owner_of(item) else { continue };
        let tree = trees.entry(state.index().quotas.top(tenant)).or_default();
        tree.entry(tenant).or_default().push(item);
    }

    let mut trees: Vec<Vec<Vec<T>>> = trees.into_values().map(|tree| tree.into_values().collect()).collect();
    trees.sort_by_cached_key(|tree| (tree.len(), tree.iter().map(Vec::len).sum::<usize>()));

    let tree_count = trees.len();
    let mut turns = Vec::new();
    for (trees_served, mut tree) in trees.into_iter().enumerate() {
        tree.sort_by_key(Vec::len);
        let members = tree.len();
        for (served, items) in tree.into_iter().enumerate() {
            let parts_left = (tree_count - trees_served) * members - served;
            turns.push(Turn { items, parts: tree_count * members, parts_left });
        }
    }
    turns
}

/// A job whose cursor has to move.
#[derive(Debug, Clone, Copy)]
enum Due {
    Schedule(JobHandle),
    Ledger(JobHandle),
}

impl Due {
    fn job(self) -> JobHandle {
        let (Due::Schedule(job) | Due::Ledger(job)) = self;
        job
    }
}

fn jobs_due(state: &State, now: Timestamp) -> impl Iterator<Item = Due> + '_ {
    let timers = timers_due(state, now).filter_map(|timer| match timer {
        Timer::Fire(job) => Some(Due::Schedule(job)),
        Timer::Ledger(job) => Some(Due::Ledger(job)),
        _ => None,
    });

    // Once an upgrade is finalized, the first entry of each job migrates its open dates.
    let migrated = state.index().jobs_without_ledger();
    let migrated =
        (!migrated.is_empty() && !state.is_at_level_1()).then(|| migrated.iter().copied().map(Due::Ledger));
    timers.chain(migrated.into_iter().flatten())
}

/// Makes up to `max` decisions for a job's current schedule. Returns `None` if there is nothing to propose.
fn fire(
    state: &State,
    evaluator: &mut Evaluator<'_>,
    handle: JobHandle,
    job: &Job,
    max: usize,
) -> Option<Fire> {
    let cursor = job.cursor?;
    let schedule = state.spec(job.spec).schedule.as_ref()?;
    let owner = state.schedule_owner(job.tenant, &job.name, &schedule.when);
    if !evaluator.supports(&schedule.when, owner) {
        return None;
    }

    let mut made_up = Vec::new();
    if cursor.next == Some(cursor.last) {
        made_up =
            evaluator.charge(|calendar| handover::made_up(state, calendar, handle, &schedule.when, cursor));
    }

    let timetable = handover::timetable_after_edit(state, handle, &schedule.when, cursor);
    let (decisions, next) = evaluator.decide(schedule, owner, cursor, job.updated, timetable.as_ref(), max);
    if decisions.is_empty() && made_up.is_empty() && next == cursor.next {
        return None;
    }

    let fire = Fire { decisions, ..Fire::new(handle, cursor.generation, cursor.last, next) };
    let mut fire = end_skip_before_runs(state, evaluator, &schedule.when, owner, fire);
    if !made_up.is_empty() {
        fire.decisions.splice(..0, made_up);
    }
    Some(fire)
}

/// Shortens a range of skipped times so that it ends at a time without a run, and leaves the rest to the next command.
///
/// The range is recorded as the outcome of its last time. If a restore, a clock reset or a user has given that time a run,
/// the earlier times would otherwise be skipped without a record. Only the first decision can be a range.
fn end_skip_before_runs(
    state: &State,
    evaluator: &mut Evaluator<'_>,
    when: &Recurrence,
    owner: ScheduleOwner<'_>,
    fire: Fire,
) -> Fire {
    let job = fire.job;
    let has_run =
        |at: Timestamp| has_fired(state, job, at) || state.date_status(job, at) != DateStatus::Missing;
    let Some(range) = fire.decisions.first().copied() else { return fire };
    if range.count <= 1 || !has_run(range.logical_date) {
        return fire;
    }

    // Walk through the range again from the cursor, to find its last time without a run.
    let times = successors(Some(fire.expected), |at| evaluator.next(when, owner, *at)).skip(1);
    let Some((count, last)) = (1..range.count).zip(times).filter(|(_, at)| !has_run(*at)).last() else {
        return fire;
    };

    let decision = FireDecision { skip: range.skip, count, ..evaluator.run_for(when, owner, last) };
    let next = evaluator.next(when, owner, last).map(|at| evaluator.run_for(when, owner, at).due());
    Fire { decisions: vec![decision], next, ..fire }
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
    let Superseded { generation, when, last: expected, until, .. } = schedule;
    let (skipped, next) = evaluator.count(when, owner, *expected, *until);
    let decision = skipped.map(|(logical_date, count)| {
        let runs = count == 1 && logical_date + MISFIRE_GRACE >= now;
        let moved_to = evaluator.run_for(when, owner, logical_date).moved_to;
        let skip = if runs { None } else { Some(SkipReason::Superseded) };
        FireDecision { logical_date, skip, count, moved_to }
    });

    Fire { decisions: decision.into_iter().collect(), ..Fire::new(job, *generation, *expected, next) }
}
