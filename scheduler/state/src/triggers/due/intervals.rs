//! Computes which scheduled times a waiting run depends on. The leader proposes the results as a command.
//!
//! With `join: window`, a run waits for the runs of its upstream jobs in its interval: after the previous
//! scheduled time of its own job, up to and including its logical date (the scheduled time that it stands
//! for). For a daily job after an hourly one, the run for Tuesday 00:00 waits for the 24 times from Monday
//! 01:00 to Tuesday 00:00. With `depends_on_past`, the result also names the job's own previous time.
//!
//! The interval depends only on the schedules and their history, so it is the same whatever requested the
//! run. It overflows, and lists no times, if they are too many or too expensive to compute.

use berth_types::command::RunInterval;
use berth_types::id::RunHandle;
use berth_types::job_spec::{Calendar, JoinPolicy};
use berth_types::model::{Interval, Run};
use berth_types::time::{Millis, Timestamp};

use super::shortest_first;
use super::timetable::{EVALUATIONS_MAX, LimitedCalendar, Timetable};
use crate::{State, runs, store};

/// Maximum number of runs per command.
const RUNS_MAX: usize = 256;
/// Maximum number of calendar evaluations after which a command takes another run.
const COMMAND_EVALUATIONS_MAX: u64 = 4 * EVALUATIONS_MAX;

/// Computes the missing intervals of waiting runs, as many as fit in one command and with an equal share for each
/// tenant. Computes none for a tenant that has used up its share of memory, because intervals count toward it.
pub fn intervals(state: &State, calendar: &mut dyn Calendar) -> Vec<RunInterval> {
    let runs = state.index().runs_without_interval().iter().copied();
    let runs = runs.filter(|run| store::has_memory(state, state.job(state.run(*run).job).tenant));
    let turns = shortest_first(state, runs, |run| state.owner_of_run(run));

    let mut intervals = Vec::new();
    let mut times = 0;
    let mut spent: u64 = 0;
    for turn in turns {
        let share = (RUNS_MAX - intervals.len()).div_ceil(turn.parts_left);
        let until = intervals.len() + share;
        let limit = (spent + EVALUATIONS_MAX).min(COMMAND_EVALUATIONS_MAX);
        for run in turn.items {
            if intervals.len() >= until || times >= Interval::TIMES_MAX || spent >= limit {
                break;
            }

            let mut limited = LimitedCalendar::for_run(calendar);
            let before = limited.evaluations();
            let found = limited_interval(state, &mut limited, run);
            spent += limited.evaluations() - before;

            let Some(found) = found else { continue };
            times += found.interval.count();
            intervals.push(found);
        }
    }
    intervals
}

/// Computes one run's interval. It overflows if that takes more than [`EVALUATIONS_MAX`].
fn limited_interval(
    state: &State,
    limited: &mut LimitedCalendar<'_>,
    handle: RunHandle,
) -> Option<RunInterval> {
    let run = state.run(handle);
    let spec = state.spec(run.spec);

    let mut interval = Interval::default();
    if spec.after.as_ref().is_some_and(|after| after.join == JoinPolicy::Window) {
        interval = interval_of(state, limited, run)?;
        interval.overflowed |= limited.is_exhausted();
    }

    if runs::depends_on_past(state, run.job) {
        let timetable = Timetable::of(state, run.job);
        if !timetable.is_supported(limited) {
            return None;
        }

        let is_scheduled_time = !timetable.times(limited, run.logical_date..=run.logical_date, 1).is_empty();
        if is_scheduled_time {
            interval.previous = timetable.last_before(limited, run.logical_date);
        }
    }

    if interval.overflowed {
        interval.times.clear();
    }
    Some(RunInterval { run: handle, version: run.version, interval })
}

/// Returns `None` if this release cannot evaluate one of the schedules.
fn interval_of(state: &State, calendar: &mut LimitedCalendar<'_>, run: &Run) -> Option<Interval> {
    let job = state.job(run.job);
    let until = run.logical_date;

    // The first interval is as long as any other, so ignore when the schedule begins.
    let own = Timetable::of_own_schedules(state, run.job).without_start();
    if !own.is_supported(calendar) {
        return None;
    }

    // Round the date down to a scheduled time, and go back one more. For a daily schedule at midnight, a run
    // for Tuesday 10:00 thus covers everything after Monday 00:00.
    let end = own.last_before(calendar, until + Millis(1)).unwrap_or(until);
    let from = own.last_before(calendar, end).unwrap_or_else(|| {
        // Without an earlier time, assume that the interval is as long as the next one.
        let next = own.times(calendar, end + Millis(1)..=Timestamp::MAX, 1).pop();
        next.map_or(job.created.min(until), |next| end - next.since(end))
    });

    // Collect one time more than the limit, to detect an overflow.
    let mut times = Vec::new();
    let mut room = Interval::TIMES_MAX + 1;
    for name in &state.spec(run.spec).after.as_ref()?.jobs {
        let mut of_job = Vec::new();
        if let Some(upstream) = state.job_named(job.tenant, name) {
            let timetable = Timetable::of_own_schedules(state, upstream);
            if !timetable.is_supported(calendar) {
                return None;
            }
            of_job = timetable.times(calendar, from + Millis(1)..=until, room);

            // A schedule with a `count` has no times beyond it.
            if let Some(cursor) = state.job(upstream).cursor
                && let Some(remaining) = cursor.remaining
            {
                let fired = of_job.partition_point(|time| *time <= cursor.last);
                of_job.truncate(fired + remaining as usize);
            }

            // If the upstream job was edited, wait for the dates that it really ran for, and not for past
            // times that only its new schedule produces.
            if of_job.len() < room {
                of_job = timetable.with_former_times(from + Millis(1)..=until, of_job);
                of_job.truncate(room);
            }
        }
        room -= of_job.len();
        times.push(of_job);
    }

    Some(Interval { from, times, overflowed: room == 0, previous: None })
}
