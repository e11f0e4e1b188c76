//! Computes the interval of a run with `join: window`: the scheduled times of its upstream jobs between the
//! previous scheduled time of its own job and its logical date. For `depends_on_past`, it has the previous date.
//!
//! The interval depends only on the schedules, so it is the same whatever requested the run.

use berth_types::command::RunInterval;
use berth_types::id::{JobHandle, RunHandle};
use berth_types::job_spec::{Calendar, JoinPolicy, Recurrence, ScheduleOwner};
use berth_types::model::{Interval, Job, Run};
use berth_types::time::{Millis, Timestamp};

use super::shortest_first;
use crate::runs::{DateStatus, is_regular};
use crate::{State, runs, store};

/// Maximum number of runs per command.
const RUNS_MAX: usize = 256;
/// Maximum number of calendar evaluations for one run. A command takes no further runs of a tenant once they have
/// used this many, so that a schedule with expensive exceptions cannot stall the leader.
const EVALUATIONS_MAX: u64 = 150_000;
/// Maximum number of calendar evaluations after which a command takes another run.
const COMMAND_EVALUATIONS_MAX: u64 = 4 * EVALUATIONS_MAX;

/// Computes the missing intervals of waiting runs, as many as fit in one command and with an equal share for each
/// tenant. Computes none for a tenant that has used up its share of memory, because intervals count toward it.
pub fn intervals(state: &State, calendar: &mut dyn Calendar) -> Vec<RunInterval> {
    let runs = state.index().runs_without_interval().iter().copied();
    let runs = runs.filter(|run| store::has_memory(state, state.job(state.run(*run).job).tenant));
    let tenants = shortest_first(runs, |run| state.owner_of_run(run));
    let mut intervals = Vec::new();
    let mut times = 0;
    let first = calendar.evaluations();
    for (served, runs) in tenants.iter().enumerate() {
        let until = intervals.len() + (RUNS_MAX - intervals.len()).div_ceil(tenants.len() - served);
        let limit = (calendar.evaluations() + EVALUATIONS_MAX).min(first + COMMAND_EVALUATIONS_MAX);
        for &run in runs {
            if intervals.len() >= until || times >= Interval::TIMES_MAX || calendar.evaluations() >= limit {
                break;
            }
            let Some(found) = limited_interval(state, calendar, run) else { continue };
            times += found.interval.count();
            intervals.push(found);
        }
    }
    intervals
}

/// Computes one run's interval. It overflows if that takes more than [`EVALUATIONS_MAX`].
fn limited_interval(state: &State, calendar: &mut dyn Calendar, handle: RunHandle) -> Option<RunInterval> {
    let run = state.run(handle);
    let mut limited = LimitedCalendar::new(calendar);
    let spec = state.spec(run.spec);
    let mut interval = Interval::default();
    if spec.after.as_ref().is_some_and(|after| after.join == JoinPolicy::Window) {
        interval = interval_of(state, &mut limited, run)?;
        interval.overflowed |= limited.is_exhausted();
    }
    if runs::depends_on_past(state, run.job) {
        let mut dates = ScheduledDates::of(state, run.job, &mut limited)?;
        let is_scheduled = dates.last_before(run.logical_date + Millis(1)) == Some(run.logical_date);
        interval.previous = dates.last_before(run.logical_date).filter(|_| is_scheduled);
    }
    if interval.overflowed {
        interval.times.clear();
    }
    Some(RunInterval { run: handle, version: run.version, interval })
}

/// A calendar that finds no more times once it has reached a number of evaluations.
struct LimitedCalendar<'a> {
    calendar: &'a mut dyn Calendar,
    limit: u64,
}

impl LimitedCalendar<'_> {
    fn new(calendar: &mut dyn Calendar) -> LimitedCalendar<'_> {
        LimitedCalendar { limit: calendar.evaluations() + EVALUATIONS_MAX, calendar }
    }

    fn is_exhausted(&self) -> bool {
        self.evaluations() >= self.limit
    }
}

impl Calendar for LimitedCalendar<'_> {
    fn supports(&mut self, when: &Recurrence, owner: ScheduleOwner<'_>) -> bool {
        self.is_exhausted() || self.calendar.supports(when, owner)
    }

    fn next_after(
        &mut self,
        when: &Recurrence,
        owner: ScheduleOwner<'_>,
        after: Timestamp,
    ) -> Option<Timestamp> {
        if self.is_exhausted() { None } else { self.calendar.next_after(when, owner, after) }
    }

    fn evaluations(&self) -> u64 {
        self.calendar.evaluations()
    }
}

/// The logical dates that schedules give a job: its own times, or those that all of its upstream schedules share.
pub(crate) struct ScheduledDates<'a> {
    schedules: Vec<(&'a Recurrence, ScheduleOwner<'a>)>,
    calendar: LimitedCalendar<'a>,
}

impl<'a> ScheduledDates<'a> {
    /// The maximum number of times that are tried in search of one that all schedules share.
    const CANDIDATES_MAX: usize = 1_000;

    /// Returns `None` if one of the schedules cannot be evaluated now.
    pub(crate) fn of(state: &'a State, job: JobHandle, calendar: &'a mut dyn Calendar) -> Option<Self> {
        let schedules = runs::date_sources(state, job).into_iter().map(|source| {
            let job = state.job(source);
            let when = &state.spec(job.spec).schedule.as_ref()?.when;
            let owner = state.schedule_owner(job.tenant, &job.name, when);
            calendar.supports(when, owner).then_some((when, owner))
        });
        Some(ScheduledDates {
            schedules: schedules.collect::<Option<_>>()?,
            calendar: LimitedCalendar::new(calendar),
        })
    }

    /// Returns the last date before `until`, or `None` if there is none or the search takes too long.
    pub(crate) fn last_before(&mut self, mut until: Timestamp) -> Option<Timestamp> {
        for _ in 0..Self::CANDIDATES_MAX {
            let times = self.schedules.iter().map(|(when, owner)| {
                let mut next_after =
                    |time| self.calendar.next_after(when, *owner, time).filter(|next| *next > time);
                previous_time(&mut next_after, until)
            });
            let times: Vec<Timestamp> = times.collect::<Option<_>>()?;
            let earliest = *times.iter().min().filter(|_| !self.calendar.is_exhausted())?;
            if times.iter().all(|time| *time == earliest) {
                return Some(earliest);
            }
            until = earliest + Millis(1);
        }
        None
    }
}

/// Returns `None` if this release cannot evaluate one of the schedules.
fn interval_of(state: &State, calendar: &mut dyn Calendar, run: &Run) -> Option<Interval> {
    let job = state.job(run.job);
    let spec = state.spec(run.spec);
    let until = run.logical_date;
    // Use the schedule that the run was created under, so that editing it does not move the interval.
    let past =
        job.past_schedules.iter().find(|past| past.until > run.created).and_then(|past| past.when.as_ref());
    // The first interval is as long as any other, so ignore when the schedule begins.
    let own = Recurrence { not_before: None, ..past.unwrap_or(&spec.schedule.as_ref()?.when).clone() };
    let owner = state.schedule_owner(job.tenant, &job.name, &own);
    if !calendar.supports(&own, owner) {
        return None;
    }
    let mut next_after = |time| calendar.next_after(&own, owner, time).filter(|next| *next > time);
    // A date between two scheduled times also covers the last complete interval before it.
    let end = previous_time(&mut next_after, until + Millis(1)).unwrap_or(until);
    let from = previous_time(&mut next_after, end)
        .or_else(|| Some(end - next_after(end)?.since(end)))
        .unwrap_or(job.created.min(until));
    let mut times = Vec::new();
    let mut room = Interval::TIMES_MAX + 1;
    for name in &spec.after.as_ref()?.jobs {
        let mut of_job = Vec::new();
        if let Some(upstream) = state.job_named(job.tenant, name) {
            of_job = scheduled_times(state, calendar, state.job(upstream), from, until, room)?;
            of_job.extend(failed_dates(state, upstream, from, until));
            of_job.sort_unstable();
            of_job.dedup();
            of_job.truncate(room);
        }
        room -= of_job.len();
        times.push(of_job);
    }
    Some(Interval { from, times, overflowed: room == 0, previous: None })
}

/// Returns a job's failed logical dates in `(from, until]`. They may have been backfilled under a schedule that has
/// changed since. Ad hoc dates are left out.
fn failed_dates(
    state: &State,
    job: JobHandle,
    from: Timestamp,
    until: Timestamp,
) -> impl Iterator<Item = Timestamp> {
    let dates = state.tables().outcomes().range((job, from)..=(job, until)).map(|((_, date), _)| *date);
    dates.filter(move |date| {
        *date > from && is_regular(date) && matches!(state.date_status(job, *date), DateStatus::Failed(_))
    })
}

/// Returns up to `max` scheduled times of a job in `(from, until]`, each from the schedule that was in effect
/// then. Times before the job was created follow its current schedule, as a backfill does.
fn scheduled_times(
    state: &State,
    calendar: &mut dyn Calendar,
    job: &Job,
    from: Timestamp,
    until: Timestamp,
    max: usize,
) -> Option<Vec<Timestamp>> {
    let current = state.spec(job.spec).schedule.as_ref().map(|schedule| &schedule.when);
    let past = job.past_schedules.iter().map(|past| (past.when.as_ref().or(current), past.until));
    let periods = [(current, job.created)].into_iter().chain(past).chain([(current, Timestamp::MAX)]);
    let mut times = Vec::new();
    let mut start = from;
    for (when, end) in periods {
        if let Some(when) = when.filter(|_| start < end.min(until)) {
            let owner = state.schedule_owner(job.tenant, &job.name, when);
            if !calendar.supports(when, owner) {
                return None;
            }
            let mut last = start;
            while times.len() < max
                && let Some(next) = calendar.next_after(when, owner, last)
                && next > last
                && next <= end.min(until)
            {
                times.push(next);
                last = next;
            }
        }
        start = start.max(end);
    }
    // A schedule with a `count` has no times beyond it.
    if let Some((cursor, remaining)) = job.cursor.and_then(|cursor| Some((cursor, cursor.remaining?))) {
        times.truncate(times.partition_point(|time| *time <= cursor.last) + remaining as usize);
    }
    Some(times)
}

/// Finds the last scheduled time before `until`. Calendars only search forward, so this looks back over doubling
/// spans until it finds any earlier time, and then bisects.
fn previous_time(
    next_after: &mut impl FnMut(Timestamp) -> Option<Timestamp>,
    until: Timestamp,
) -> Option<Timestamp> {
    let mut first_after = |time| next_after(time).filter(|next| *next < until);
    let spans =
        std::iter::successors(Some(1_000u64), |span| (*span < until.0).then(|| span.saturating_mul(2)));
    let mut found = spans.map(|span| until - Millis(span)).find_map(&mut first_after)?;
    let mut empty_after = until;
    while let Some(later) = first_after(found) {
        let middle = Timestamp(later.0.midpoint(empty_after.0));
        found = first_after(middle).unwrap_or_else(|| {
            empty_after = middle;
            later
        });
    }
    Some(found)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn previous_time_matches_a_linear_search(
            times in prop::collection::btree_set(1u64..10_000_000, 0..200),
            until in 1u64..10_000_000,
        ) {
            let mut next_after = |after: Timestamp| times.range(after.0 + 1..).next().copied().map(Timestamp);
            let expected = times.range(..until).next_back().copied().map(Timestamp);
            prop_assert_eq!(previous_time(&mut next_after, Timestamp(until)), expected);
        }
    }
}
