//! Says what applying a job will strand, by tracing the dates that are about to be due as the health check would.

use std::collections::BTreeSet;

use berth_state::runs::{ALL_DATES, DAY_MARGIN, DateFormatter, DateStatus, Need, Timezone};
use berth_state::{State, notifications, runs};
use berth_types::id::JobHandle;
use berth_types::job_spec::template::{Template, Variable};
use berth_types::job_spec::{AwaitedRun, Calendar, Control};
use berth_types::model::{OutcomeKind, StalledDate};
use berth_types::reason::SkipReason;
use berth_types::time::date_math::DateExpression;
use berth_types::time::{DayOrTime, Millis, Timestamp};

use super::diagnosis::Diagnosis;
use super::trace::{Gap, Trace};
use super::{SEARCHED_MAX, findings, full_name, is_watched, required_upstream};
use crate::due::timetable::{LimitedCalendar, Timetable};
use crate::due::{ledger, period};

/// Maximum number of following jobs, and of dates and of tasks per job, that are traced.
const EXAMINED_MAX: usize = 20;
/// The work after which no further job is examined. Its notifications still tell what it has lost or waits for.
const WORK_MAX: usize = 100_000;
const YEAR: Millis = Millis::from_secs(366 * 24 * 3600);
/// For this long after an edit, applying the job again repeats the warning about the dates that it has dropped.
const RECENT_EDIT: Millis = Millis::from_secs(60);

/// Returns a warning for each cause that will strand a run of a job that has just been applied, or of a job that follows
/// it. Causes that have been reported already are left out.
pub fn warnings(
    state: &State,
    calendar: &mut dyn Calendar,
    format_date: DateFormatter,
    job: JobHandle,
    now: Timestamp,
) -> Vec<String> {
    let mut jobs = vec![job];
    if state.job(job).retimed >= state.job(job).updated {
        let followers =
            runs::descendants(state, job).into_iter().chain(runs::jobs_waiting_for(state, job, &mut 0));
        jobs.extend(BTreeSet::from_iter(followers).into_iter().filter(|other| *other != job));
    }

    let state = &ledger::with_entries(state, calendar, &jobs, now);
    let mut warnings = Vec::new();
    let mut work = 0;
    for (position, job) in jobs.into_iter().enumerate() {
        if work > WORK_MAX {
            break;
        }

        let mut trace = Trace::new(state, LimitedCalendar::for_run(calendar), job, now);
        warnings.extend(dropped_dates(&mut trace));
        if position <= EXAMINED_MAX && is_watched(state, job) && !state.job(job).draft {
            warnings.extend(stranded_dates(&mut trace, format_date));
            warnings.extend(cycle_of_waits(&mut trace, format_date));
            warnings.extend(differing_defaults(state, job));
        }
        work += trace.work();
    }
    warnings
}

fn awaited_runs(state: &State, job: JobHandle) -> impl Iterator<Item = (JobHandle, &AwaitedRun)> {
    let record = state.job(job);
    let awaited = state.spec(record.spec).tasks.iter().filter_map(move |task| match task.control()? {
        Control::Await(awaited) => Some((state.job_named(record.tenant, &awaited.job)?, awaited)),
        Control::Job(_)
        | Control::Approval(_)
        | Control::Delay(_)
        | Control::Group(_)
        | Control::Message(_) => None,
    });
    awaited.filter(move |(other, _)| runs::has_timetable(state, *other)).take(EXAMINED_MAX)
}

fn stranded_dates(trace: &mut Trace<'_>, format_date: DateFormatter) -> Vec<String> {
    let Trace { state, job, now, .. } = *trace;
    let timetable = Timetable::of(state, job);

    let waiting = state.index().waiting_runs_of(job, ALL_DATES).take(EXAMINED_MAX).map(|run| state.run(run));
    let mut dates = BTreeSet::from_iter(waiting.filter(|run| !run.ad_hoc).map(|run| run.logical_date));
    let next_time = timetable.times(&mut trace.calendar, now + Millis(1)..=now + YEAR, 1).pop();
    dates.extend(next_time);

    // A date that has begun is still due if one of the upstream jobs has yet to run for it.
    if state.spec(state.job(job).spec).schedule.is_none()
        && timetable.daily_day(&mut trace.calendar, now).is_some()
    {
        for date in timetable.times(&mut trace.calendar, now - DAY_MARGIN..=now, EXAMINED_MAX) {
            let needs = trace.needs_of_date(job, date).unwrap_or_default();
            if needs.iter().any(|need| has_time_ahead(trace, need, 0)) {
                dates.insert(date);
            }
        }
    }

    let mut blocked = missing_data(trace, next_time);
    for date in dates {
        // The run that fills a gap can have gaps of its own. A job that waits for its own past is followed only once.
        let mut pending = vec![(job, date, Vec::new())];
        let mut seen = BTreeSet::new();
        while let Some((waiting, time, mut chain)) = pending.pop()
            && !trace.is_cut_short()
        {
            chain.push(waiting);
            let needs = all_needs(trace, waiting, time, format_date);
            for gap in trace.gaps_of_needs(&needs) {
                let Need { job, time, status, .. } = gap.need;
                if runs::has_timetable(state, job) && seen.insert((job, time)) {
                    if status == DateStatus::Missing && !chain.contains(&job) {
                        pending.push((job, time, chain.clone()));
                    }
                    blocked.push((StalledDate::without_run(date), gap));
                }
            }
        }
    }

    let recorded = state.job(job).stalls();
    let mut findings = findings::diagnoses_of(trace, blocked);
    findings.retain(|new| {
        !recorded.iter().any(|old| notifications::is_same_cause(state, &old.cause, &new.root, &mut 0))
    });

    let name = full_name(state, job);
    let describe = |new: &Diagnosis| format!("{name} will wait: {}", new.describe(state));
    findings.iter().take(EXAMINED_MAX).map(describe).collect()
}

/// Warns if an edit has just taken away dates for which a job is waiting, such as by making it weekly.
fn dropped_dates(trace: &mut Trace<'_>) -> Option<String> {
    let Trace { state, job, now, .. } = *trace;
    if now > state.job(job).retimed + RECENT_EDIT {
        return None;
    }

    let entered = state.tables().due_dates().range((job, Timestamp(0))..=(job, Timestamp::MAX));
    let dropped = entered
        .inspect(|_| trace.reads += 1)
        .filter(|(_, record)| record.dropped == Some(state.job(job).retimed));
    let was_owed = |date: &Timestamp| {
        state
            .outcome(job, *date)
            .is_some_and(|outcome| outcome.kind == OutcomeKind::Skipped(SkipReason::Superseded))
    };
    let dates = Vec::from_iter(dropped.map(|((_, date), _)| *date).filter(was_owed));
    if dates.is_empty() {
        return None;
    }

    let mut listed = Vec::from_iter(dates.iter().take(EXAMINED_MAX).map(|date| date.rfc3339())).join(", ");
    if dates.len() > EXAMINED_MAX {
        listed += &format!(" and {} more", dates.len() - EXAMINED_MAX);
    }
    Some(format!(
        "{} will not run for {listed}, which its upstream jobs no longer have; if the run is needed, undo the edit and \
         backfill it first",
        full_name(state, job)
    ))
}

/// Warns if the job's next run will wait for itself, through the runs that it needs.
fn cycle_of_waits(trace: &mut Trace<'_>, format_date: DateFormatter) -> Option<String> {
    let Trace { state, job, now, .. } = *trace;

    // `after` alone cannot form a cycle.
    awaited_runs(state, job).next()?;
    let date = Timetable::of(state, job).times(&mut trace.calendar, now + Millis(1)..=now + YEAR, 1).pop()?;

    let mut pending = vec![(job, date)];
    let mut seen = BTreeSet::new();
    while let Some((waiting, time)) = pending.pop()
        && seen.len() < SEARCHED_MAX
    {
        for need in all_needs(trace, waiting, time, format_date) {
            // Single tasks of a run can succeed while others wait.
            if !runs::required_tasks(state, need.job, waiting).is_empty() {
                continue;
            }
            if (need.job, need.time) == (job, date) {
                return Some(format!(
                    "{} will wait forever: its run for {} needs job {}, which waits for that run; remove one of the \
                     dependencies",
                    full_name(state, job),
                    date.rfc3339(),
                    state.job(waiting).name
                ));
            }
            if need.time > now && seen.insert((need.job, need.time)) {
                pending.push((need.job, need.time));
            }
        }
    }
    None
}

/// Warns of each parameter whose default differs from that of an upstream job. Runs with the defaults always match.
fn differing_defaults(state: &State, job: JobHandle) -> Vec<String> {
    let params = &state.spec(state.job(job).spec).params;
    let awaited = awaited_runs(state, job).map(|(other, _)| other);
    let others = BTreeSet::from_iter(required_upstream(state, job).chain(awaited));

    let mut warnings = Vec::new();
    for other in others.into_iter().take(EXAMINED_MAX).map(|other| state.job(other)) {
        for theirs in &state.spec(other.spec).params {
            let ours =
                params.iter().find(|ours| ours.name == theirs.name).and_then(|ours| ours.default.as_ref());
            if let Some((ours, default)) = ours.zip(theirs.default.as_ref())
                && ours != default
            {
                warnings.push(format!(
                    "the default of `{}` is `{ours}` in {} and `{default}` in job {}, but their runs with the defaults count \
                     as matching; give both the same default, or rename one parameter",
                    theirs.name,
                    full_name(state, job),
                    other.name
                ));
            }
        }
    }
    warnings.truncate(EXAMINED_MAX);
    warnings
}

/// Returns the data in `inputs` that the job's next run needs, and that a schedule has already passed over.
fn missing_data(trace: &mut Trace<'_>, next_time: Option<Timestamp>) -> Vec<(StalledDate, Gap)> {
    let Trace { state, job, now, .. } = *trace;
    let Some(dataset) = state.dataset_of(job) else { return Vec::new() };

    // A job that its inputs start is next due when the current window ends.
    let grid = state.grid(dataset);
    let is_input_triggered = state.spec(state.job(job).spec).is_input_triggered();
    let date = if is_input_triggered { Some(grid.range(grid.at(now)).end) } else { next_time };
    let Some(date) = date else { return Vec::new() };
    let Some(window) = runs::window_of(state, job, date) else { return Vec::new() };

    // Data that no schedule produces may still come from elsewhere.
    let mut gaps = trace.gaps_of_data(window, state.dataset(dataset).revision);
    gaps.retain(|gap| gap.need.job != job && runs::has_timetable(state, gap.need.job));
    gaps.into_iter().map(|gap| (StalledDate::without_run(date), gap)).collect()
}

/// Returns what a run of `job` for `date` would wait for, by `after` and by `wait_for_run`.
fn all_needs(
    trace: &mut Trace<'_>,
    job: JobHandle,
    date: Timestamp,
    format_date: DateFormatter,
) -> Vec<Need> {
    let state = trace.state;
    trace.reads += state.spec(state.job(job).spec).tasks.len();

    let mut needs = trace.needs_of_date(job, date).unwrap_or_default();
    for (other, awaited) in awaited_runs(state, job) {
        let given = match &awaited.date {
            Some(template) => awaited_date(state, job, template, date, format_date),
            None => Some(DayOrTime::Time(period::awaited_time(state, &mut trace.calendar, job, other, date))),
        };
        let Some(given) = given else { continue };
        let times = period::awaited_times(state, &mut trace.calendar, other, given).unwrap_or_default();
        let unmet = times.into_iter().map(|time| Need::of_date(state, other, time));
        needs.extend(unmet.filter(|need| need.status != DateStatus::Succeeded));
    }
    needs
}

/// Returns true if a need is for a scheduled time that is still ahead, or goes back to one.
fn has_time_ahead(trace: &mut Trace<'_>, need: &Need, depth: usize) -> bool {
    if need.time > trace.now {
        return true;
    }

    let is_scheduled = trace.state.spec(trace.state.job(need.job).spec).schedule.is_some();
    if is_scheduled || depth >= EXAMINED_MAX || trace.is_cut_short() {
        return false;
    }
    let needs = trace.needs_of_date(need.job, need.time).unwrap_or_default();
    needs.iter().any(|need| has_time_ahead(trace, need, depth + 1))
}

/// Returns the `date` of a `wait_for_run` task in the run for `date`, unless it depends on more than that.
fn awaited_date(
    state: &State,
    job: JobHandle,
    template: &Template,
    date: Timestamp,
    format_date: DateFormatter,
) -> Option<DayOrTime> {
    let zone = runs::timezone_of(state, job, date, Timezone::OfSource, &mut 0);
    let format = |expression: &DateExpression| {
        format_date(zone.as_deref().map_or("", String::as_str), date, expression)
    };

    let text = template.render(|variable| {
        let value = match variable {
            Variable::RunLogicalDate => Some(date.rfc3339()),
            Variable::RunDate => {
                DateExpression::parse("run.date:%F").and_then(Result::ok).and_then(|day| format(&day))
            }
            Variable::Date(expression) => format(expression),
            _ => None,
        };
        value.ok_or(())
    });
    DayOrTime::parse(&text.ok()?)
}
