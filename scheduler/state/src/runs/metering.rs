//! Usage metering: the resource-time that was allocated to each tenant's attempts, by UTC day (`docs/design/placement.md#usage`).
//!
//! An attempt is recorded once, when it ends. A [`UsageReport`] adds the attempts that are still live.
//!
//! An attempt is one execution of a task. It is charged its requested resources, multiplied by the time from
//! its placement to its end. One with 2 CPUs from 23:00 to 02:00 adds 2 CPU-hours to the first day and 4 to
//! the second. The sums are stored in `usage_weeks`, with one record of seven days for each week, tenant and
//! resource.

mod guarantees;
mod moves;
mod report;
#[cfg(test)]
mod tests;

use std::ops::Range;
use std::sync::Arc;

use berth_types::id::{AttemptHandle, ResourceHandle, TenantHandle};
use berth_types::injected_bugs::{Bug, is_injected};
use berth_types::model::{Attempt, AttemptState, RecoveryState, USAGE_RETENTION_DAYS};
use berth_types::resources::Resources;
use berth_types::time::{Millis, Timestamp};

use super::history::RunEnd;
use super::tables;
use crate::store::{Change, Shift};
use crate::{State, cluster};

pub use self::moves::UsagePart;
pub use self::report::{DailyUsage, UsageReport};

pub(super) use self::guarantees::count_preemption;
pub(crate) use self::moves::cut_usage;

const DAY: Millis = Millis::from_secs(86_400);
const WEEK_DAYS: u64 = 7;
/// The number of expired records that one log entry deletes from each table.
const EXPIRIES_MAX: usize = 1_000;
/// Finished attempts are not corrected for a smaller clock reset, because nodes' clocks may differ by as much.
pub const CORRECTED_LEAD_MIN: Millis = Millis::from_secs(60);

type WeekKey = (u64, (TenantHandle, ResourceHandle));

/// Returns the number of days since the Unix epoch.
pub fn day_of(time: Timestamp) -> u64 {
    time.0 / DAY.0
}

pub fn start_of_day(day: u64) -> Timestamp {
    Timestamp(day.saturating_mul(DAY.0))
}

/// Returns the first day that can be reported at `now`.
pub fn first_retained_day(now: Timestamp) -> u64 {
    (day_of(now) + 1).saturating_sub(USAGE_RETENTION_DAYS)
}

/// A half-open interval of cluster time. It is empty unless `start` is before `end`.
#[derive(Debug, Clone, Copy)]
struct Span {
    start: Timestamp,
    end: Timestamp,
}

impl Span {
    /// Returns the time for which an attempt is charged, up to `now`.
    fn of(attempt: &Attempt, now: Timestamp) -> Span {
        let start = attempt.placed;
        let AttemptState::Ended { at, .. } = attempt.state else { return Span { start, end: now } };

        // `placed` is in cluster time, but `started` and `at` are from the node's clock. Use the node's end
        // time, because an outage can delay its report. If the node's clock is behind, that end is too early,
        // so charge at least the duration that the node has measured.
        let duration = at.since(attempt.started.unwrap_or(at));
        Span { start, end: at.max(start + duration).min(now) }
    }

    fn within(self, days: Range<u64>) -> Span {
        Span { start: self.start.max(start_of_day(days.start)), end: self.end.min(start_of_day(days.end)) }
    }

    fn days(self) -> Range<u64> {
        if self.start >= self.end {
            return 0..0;
        }
        day_of(self.start)..self.end.0.div_ceil(DAY.0)
    }

    fn millis_on(self, day: u64) -> u128 {
        let part = self.within(day..day + 1);
        part.end.since(part.start).0.into()
    }
}

fn weeks_of(days: &Range<u64>) -> Range<u64> {
    days.start / WEEK_DAYS..days.end.div_ceil(WEEK_DAYS)
}

fn days_of(week: u64) -> Range<u64> {
    week * WEEK_DAYS..(week + 1) * WEEK_DAYS
}

/// Returns the end of an attempt that is being given up. If its node has not returned since a restore, that is the time of
/// the backup, because it may have ended days before the restore.
pub(super) fn end_of_lost_attempt(cx: &Change<'_>, handle: AttemptHandle) -> Timestamp {
    let Some(restore) = cx.state.restore() else { return cx.now };
    let attempt = cx.state.attempt(handle);

    let node = cx.state.tables.nodes().get(attempt.node);
    let is_missing = node.is_some_and(|node| node.recovery == RecoveryState::Missing);
    if !is_missing || handle >= restore.lost_from {
        return cx.now;
    }
    restore.as_of.max(attempt.started.unwrap_or(attempt.placed)).min(cx.now)
}

/// Adds an attempt that has just ended to its tenant's usage.
pub(super) fn record_attempt(cx: &mut Change<'_>, handle: AttemptHandle, tenant: TenantHandle) {
    let now = cx.state.time();
    let attempt = cx.state.attempt(handle);
    let resources = cx.state.class(attempt.class).resources.clone();

    let mut span = Span::of(attempt, now);
    if is_injected(Bug::UnmeteredStartup) {
        span.start = attempt.started.unwrap_or(span.end);
    }

    // Record only the days that are retained, which are normally `recent`. After the clock has jumped ahead,
    // `held_at` stays at the time before the jump for a while, in case an operator resets the clock. `held`
    // adds the days around that time, without overlapping `recent`. It is empty if there was no jump.
    let recent = first_retained_day(now)..day_of(now) + 1;
    let held_at = cx.state.retention_time(now);
    let held = first_retained_day(held_at)..recent.start.min(day_of(held_at) + USAGE_RETENTION_DAYS);

    for part in [span.within(held), span.within(recent)] {
        update_weeks(cx.state, tenant, &resources, part, u128::saturating_add);

        // The first week is part of the attempt's own transition.
        let further_weeks = weeks_of(&part.days()).skip(1).count();
        cx.spend_saturating(further_weeks * resources.iter().count());
    }
}

/// Combines the sum of each day with the resource-time of `span` on that day.
fn update_weeks(
    state: &mut State,
    tenant: TenantHandle,
    resources: &Resources,
    span: Span,
    combine: impl Fn(u128, u128) -> u128,
) {
    for week in weeks_of(&span.days()) {
        for (resource, amount) in resources.iter() {
            let key = (week, (tenant, resource));
            if state.tables.usage_weeks().peek(&key).is_none() {
                cluster::retain_resource(state, resource);
                tables::usage_weeks::insert(state, key, Arc::new(days_of(week).map(|_| 0).collect()));
            }

            tables::usage_weeks::update_unindexed(state, &key, |sums| {
                for (day, sum) in days_of(week).zip(Arc::make_mut(sums).iter_mut()) {
                    *sum = combine(*sum, u128::from(amount) * span.millis_on(day));
                }
            });
        }
    }
}

fn remove_week(state: &mut State, key: WeekKey) {
    let (_, (_, resource)) = key;
    tables::usage_weeks::remove(state, &key);
    cluster::release_resource(state, resource);
}

/// Meters unmet guarantees up to `now`, and deletes expired records. The first command
/// in each second does this, so no timer is needed.
pub(crate) fn meter_until(state: &mut State, now: Timestamp) {
    let seconds = (now.0 / 1000).saturating_sub(state.time().0 / 1000);
    if seconds == 0 {
        return;
    }

    guarantees::count_owed_until(state, now);

    let first_day = first_retained_day(state.retention_time(now));
    for _ in 0..EXPIRIES_MAX {
        match state.tables.usage_weeks().first_key().copied() {
            Some(key @ (week, _)) if week < first_day / WEEK_DAYS => remove_week(state, key),
            Some(_) | None => break,
        }
    }
    for _ in 0..EXPIRIES_MAX {
        let oldest = state.tables.tenant_days().first_key().copied();
        let Some(key) = oldest.filter(|(day, _)| *day < first_day) else { break };
        tables::tenant_days::remove(state, &key);
    }
    for _ in 0..EXPIRIES_MAX {
        let oldest = state.tables.usage_cuts().first_key().copied();
        let Some(key) = oldest.filter(|(at, _)| day_of(*at) < first_day) else { break };
        tables::usage_cuts::remove(state, &key);
    }
}

/// Records the attempts that ended while the clock was ahead at their corrected times, and deletes the days that have
/// not begun. It must precede the rewind of runs and attempts.
pub(crate) fn rewind_usage(state: &mut State, shift: Shift) {
    if shift.by < CORRECTED_LEAD_MIN {
        return;
    }

    let days = first_retained_day(shift.to)..day_of(shift.to) + 1;
    let before = state.clone();
    for (_, attempt) in before.tables.attempts().iter() {
        let Some((tenant, resources, span)) = recorded_charge(&before, attempt) else { continue };
        if span.end <= shift.to {
            continue;
        }

        let corrected = Span { start: shift.event(span.start), end: shift.event(span.end) };
        update_weeks(state, tenant, resources, span.within(days.clone()), u128::saturating_sub);
        update_weeks(state, tenant, resources, corrected.within(days.clone()), u128::saturating_add);
    }

    delete_days_from(state, days.end);
    moves::rewind_cuts(state, shift);
}

/// Returns what an attempt was charged. Returns `None` if it is live, or if its run's records are partly deleted.
fn recorded_charge<'a>(state: &'a State, attempt: &Attempt) -> Option<(TenantHandle, &'a Resources, Span)> {
    if attempt.is_live() {
        return None;
    }

    let step = state.tables.steps().get(state.tables.tasks().get(attempt.task)?.step)?;
    let run = state.tables.runs().get(step.run)?;
    let class = state.tables.classes().get(&attempt.class)?;
    let recorded_by = RunEnd::of(run).map_or(state.time(), |end| end.at);
    Some((state.job(run.job).tenant, &class.resources, Span::of(attempt, recorded_by)))
}

fn delete_days_from(state: &mut State, first: u64) {
    let days = state.tables.tenant_days().clone();
    for (key, _) in days.range((first, TenantHandle(0))..) {
        tables::tenant_days::remove(state, key);
    }

    let weeks = state.tables.usage_weeks().clone();
    for (&key, sums) in weeks.range((first / WEEK_DAYS, (TenantHandle(0), ResourceHandle(0)))..) {
        let (week, _) = key;
        let kept: Vec<u128> =
            days_of(week).zip(sums.iter()).map(|(day, sum)| if day < first { *sum } else { 0 }).collect();
        if kept.iter().all(|sum| *sum == 0) {
            remove_week(state, key);
        } else {
            tables::usage_weeks::insert(state, key, Arc::new(kept));
        }
    }
}
