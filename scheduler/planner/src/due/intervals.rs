//! Finds the upstream times that waiting runs, `wait_for_run` tasks and joins depend on, by the rule in `period.rs`.
//! The leader proposes the results as a command.
//!
//! For a daily job after an hourly one, the run for Tuesday 00:00 waits for the 24 times from Monday 01:00 to Tuesday
//! 00:00. With `depends_on_past`, the result also names the job's own previous time.
//!
//! An interval depends only on the schedules and their history, so it is the same whatever requested the run. It
//! overflows, and lists no times, if they are too many or too expensive to compute.

use berth_state::{State, runs, store};
use berth_types::command::{FoundInterval, IntervalSubject};
use berth_types::id::{RunHandle, TaskHandle, TenantHandle};
use berth_types::job_spec::{Calendar, JoinPolicy};
use berth_types::model::{ControlSubject, Interval, PendingJoin};

use super::timetable::{EVALUATIONS_MAX, LimitedCalendar, Timetable};
use super::{period, shortest_first};

/// Maximum number of intervals per command.
const INTERVALS_MAX: usize = 256;
/// Maximum number of calendar evaluations after which a command takes another interval.
const COMMAND_EVALUATIONS_MAX: u64 = 4 * EVALUATIONS_MAX;

/// Something that waits for an interval.
#[derive(Debug, Clone, Copy)]
enum Request {
    Join(PendingJoin),
    Run(RunHandle),
    Task(TaskHandle),
}

impl Request {
    fn owner(self, state: &State) -> Option<TenantHandle> {
        match self {
            Request::Join(join) => state.owner_of_job(join.job),
            Request::Run(run) => state.owner_of_run(run),
            Request::Task(task) => Some(state.tenant_of_step(state.step(state.task(task).step))),
        }
    }
}

/// Computes the missing intervals, as many as fit in one command and with an equal share for each tenant. Computes none
/// for the runs of a tenant that has used up its share of memory, because intervals count toward it.
pub fn intervals(state: &State, calendar: &mut dyn Calendar) -> Vec<FoundInterval> {
    // The leader asks after every message, and usually nothing waits.
    let index = state.index();
    let joins = state.tables().pending_joins();
    if joins.is_empty() && index.runs_without_interval().is_empty() && index.outdated_waits().is_empty() {
        return Vec::new();
    }

    let runs = index.runs_without_interval().iter().copied();
    let runs = runs.filter(|run| store::has_memory(state, state.job(state.run(*run).job).tenant));
    let requests = joins.iter().map(|(join, ())| Request::Join(*join));
    let requests = requests.chain(index.outdated_waits().iter().copied().map(Request::Task));
    let turns = shortest_first(state, requests.chain(runs.map(Request::Run)), |request| request.owner(state));

    let mut intervals = Vec::new();
    let mut times = 0;
    let mut spent: u64 = 0;
    for turn in turns {
        let share = (INTERVALS_MAX - intervals.len()).div_ceil(turn.parts_left);
        let until = intervals.len() + share;
        let limit = (spent + EVALUATIONS_MAX).min(COMMAND_EVALUATIONS_MAX);
        for request in turn.items {
            if intervals.len() >= until || times >= Interval::TIMES_MAX || spent >= limit {
                break;
            }

            let mut limited = LimitedCalendar::for_run(calendar);
            let before = limited.evaluations();
            let found = match request {
                Request::Join(join) => interval_of_join(state, &mut limited, join),
                Request::Run(run) => interval_of_run(state, &mut limited, run),
                Request::Task(task) => interval_of_task(state, &mut limited, task),
            };
            spent += limited.evaluations() - before;

            let Some(found) = found else { continue };
            times += found.interval.count();
            intervals.push(found);
        }
    }
    intervals
}

fn interval_of_run(
    state: &State,
    calendar: &mut LimitedCalendar<'_>,
    handle: RunHandle,
) -> Option<FoundInterval> {
    let run = state.run(handle);

    let mut interval = Interval::default();
    if let Some(after) = runs::upstream_by_timetable(state, run) {
        interval = period::needs_of(state, calendar, run.job, after, run.logical_date)?;
    }

    if runs::depends_on_past(state, run.job) {
        let timetable = Timetable::of(state, run.job);
        if !timetable.is_supported(calendar) {
            return None;
        }

        let is_scheduled_time = !timetable.times(calendar, run.logical_date..=run.logical_date, 1).is_empty();
        if is_scheduled_time {
            interval.previous = timetable.last_before(calendar, run.logical_date);
        }
    }

    interval.retimed = state.job(run.job).retimed;
    Some(FoundInterval { subject: IntervalSubject::Run { run: handle, version: run.version }, interval })
}

fn interval_of_join(
    state: &State,
    calendar: &mut LimitedCalendar<'_>,
    join: PendingJoin,
) -> Option<FoundInterval> {
    if !Timetable::of(state, join.job).is_supported(calendar) {
        return None;
    }

    let has_upstream = state.tables().jobs().get(join.upstream).is_some();
    let found =
        has_upstream.then(|| period::date_for(state, calendar, join.job, join.upstream, join.time)).flatten();
    let (date, mut interval) = found.unzip();

    // Jobs that are matched by day list the time even if it has no date, so that it is joined in no other way.
    let is_unshared = match state.spec(state.job(join.job).spec).after.as_ref().filter(|_| date.is_none()) {
        Some(after) if after.join == JoinPolicy::Latest => {
            period::have_same_days(state, calendar, join.job, after)?
        }
        Some(_) if has_upstream && !state.is_at_level_1() => {
            period::is_matched_by_day(state, calendar, join.job, join.upstream, join.time)
        }
        Some(_) | None => false,
    };
    if is_unshared {
        interval = Some(Interval { times: vec![vec![join.time]], ..Interval::default() });
    }

    let retimed = state.job(join.job).retimed;
    let interval = Interval { retimed, overflowed: calendar.is_exhausted(), ..interval.unwrap_or_default() };
    Some(FoundInterval { subject: IntervalSubject::Join { join, date }, interval })
}

fn interval_of_task(
    state: &State,
    calendar: &mut LimitedCalendar<'_>,
    task: TaskHandle,
) -> Option<FoundInterval> {
    let ControlSubject::Date { job, awaited, .. } = &state.live_control_attempt(task)?.subject else {
        return None;
    };

    let mut interval = Interval::default();
    if let Some(record) = state.tables().jobs().get(*job) {
        let times = period::awaited_times(state, calendar, *job, awaited.given)?;
        interval.retimed = record.retimed;
        interval.overflowed = calendar.is_exhausted() || times.len() > Interval::TIMES_MAX;
        if !interval.overflowed {
            interval.times.push(times);
        }
    }
    Some(FoundInterval { subject: IntervalSubject::Task(task), interval })
}
