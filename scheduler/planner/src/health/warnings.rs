//! Says what applying a job will strand, by tracing the dates that are about to be due as the health check would.

use std::collections::BTreeSet;

use berth_state::runs::{ALL_DATES, DAY_MARGIN, DateFormatter, DateStatus, Need, Timezone};
use berth_state::triggers::KEPT_DATES_MAX;
use berth_state::{State, notifications, runs};
use berth_types::id::JobHandle;
use berth_types::job_spec::template::Variable;
use berth_types::job_spec::{AwaitedRun, Calendar, Control, JoinPolicy};
use berth_types::model::StalledDate;
use berth_types::time::date_math::DateExpression;
use berth_types::time::{DayOrTime, Millis, Timestamp};

use super::diagnosis::Diagnosis;
use super::trace::{Gap, Trace};
use super::{RECENT_EDIT, SEARCHED_MAX, findings, full_name, is_watched, required_upstream};
use crate::due::period;
use crate::due::timetable::{LimitedCalendar, Timetable};

/// Maximum number of following jobs, and of dates and of tasks per job, that are traced.
const EXAMINED_MAX: usize = 20;
/// The work after which no further job is examined. The health check still finds what it would strand.
const WORK_MAX: usize = 100_000;
const YEAR: Millis = Millis::from_secs(366 * 24 * 3600);
/// Changes of daylight saving time move two schedules by at most this much against each other.
const SHIFT_MAX: Millis = Millis::from_secs(2 * 3600);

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

    let mut warnings = Vec::from_iter(forgotten_dates(state, job));
    let mut work = 0;
    for (position, job) in jobs.into_iter().enumerate() {
        // The health check reports stranded dates later, but nothing else tells of dropped ones.
        if work > WORK_MAX {
            warnings.extend(unexamined_dates(state, job, now));
            continue;
        }

        let mut trace = Trace::new(state, LimitedCalendar::for_run(calendar), job, now);
        warnings.extend(dropped_dates(&mut trace));
        if position <= EXAMINED_MAX && is_watched(state, job) && !state.job(job).draft {
            warnings.extend(stranded_dates(&mut trace, format_date));
            warnings.extend(cycle_of_waits(&mut trace, format_date));
            warnings.extend(changes_of_order(&mut trace));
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
        Control::Job(_) | Control::Approval(_) | Control::Delay(_) | Control::Group(_) => None,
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

    let mut dates = BTreeSet::from_iter(runs::open_dates(state, job).map(|(open, _)| open.date));
    dates.retain(|date| !trace.is_cut_short() && trace.is_dropped(*date));
    if trace.is_cut_short() {
        return unexamined_dates(state, job, now);
    }
    if dates.is_empty() {
        return None;
    }

    let mut listed = Vec::from_iter(dates.iter().take(EXAMINED_MAX).map(|date| date.rfc3339())).join(", ");
    if dates.len() > EXAMINED_MAX {
        listed += &format!(" and {} more", dates.len() - EXAMINED_MAX);
    }
    Some(format!(
        "{} will not run for {listed}, which its upstream jobs do not share; if they did before this edit and the \
         run is needed, undo the edit and backfill it first",
        full_name(state, job)
    ))
}

/// Warns about a job with open dates, if there was no time to find out which of them an edit has dropped.
fn unexamined_dates(state: &State, job: JobHandle, now: Timestamp) -> Option<String> {
    if now > state.job(job).retimed + RECENT_EDIT {
        return None;
    }

    let (oldest, _) = runs::open_dates(state, job).next()?;
    let (name, oldest) = (full_name(state, job), oldest.date.rfc3339());
    Some(format!(
        "{name} has yet to run for {oldest}, and will not run for any date that this edit has taken away; check \
         `berth job history {name}`"
    ))
}

/// Warns if a job whose times were just edited is so far behind that the edit may not have kept all of its dates.
fn forgotten_dates(state: &State, job: JobHandle) -> Option<String> {
    let record = state.job(job);
    if record.retimed < record.updated || runs::open_dates(state, job).count() < KEPT_DATES_MAX {
        return None;
    }

    let name = full_name(state, job);
    Some(format!(
        "{name} is far behind, and an edit keeps only {KEPT_DATES_MAX} of the dates that its former upstream jobs owe; \
         find the others with `berth job history {name}`, and backfill them"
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
        let Some(given) = awaited_date(state, job, awaited, date, format_date) else { continue };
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
    awaited: &AwaitedRun,
    date: Timestamp,
    format_date: DateFormatter,
) -> Option<DayOrTime> {
    let Some(template) = &awaited.date else { return Some(DayOrTime::Time(date)) };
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

/// Warns of each daily job that the job's schedule is after on some days of the coming year, and before on others.
fn changes_of_order(trace: &mut Trace<'_>) -> Vec<String> {
    let Trace { state, job, now, .. } = *trace;
    let record = state.job(job);
    let spec = state.spec(record.spec);
    let own = Timetable::of(state, job);
    if spec.schedule.is_none() || own.daily_day(&mut trace.calendar, now).is_none() {
        return Vec::new();
    }

    // A task that names a day waits for that day's run, whichever comes first.
    let after =
        spec.after.iter().filter(|after| after.join == JoinPolicy::Window).flat_map(|after| &after.jobs);
    let mut others = BTreeSet::from_iter(after.filter_map(|name| state.job_named(record.tenant, name)));
    others.extend(
        awaited_runs(state, job).filter(|(_, awaited)| awaited.date.is_none()).map(|(other, _)| other),
    );

    let times = own.times(&mut trace.calendar, now + Millis(1)..=now + YEAR, usize::MAX);
    let mut warnings = Vec::new();
    for other in others.into_iter().filter(|other| *other != job).take(EXAMINED_MAX) {
        let timetable = Timetable::of(state, other);
        if timetable.daily_day(&mut trace.calendar, now + SHIFT_MAX).is_none() {
            continue;
        }

        let mut orders = times.iter().filter_map(|&time| {
            let nearby =
                timetable.times(&mut trace.calendar, time - SHIFT_MAX..=time + SHIFT_MAX, 1).pop()?;
            Some((time, nearby <= time))
        });
        let Some((_, first)) = orders.next() else { continue };
        let Some((time, is_after)) = orders.find(|(_, is_after)| *is_after != first) else { continue };

        warnings.push(format!(
            "the order of two schedules changes: from {}, {} is due {} job {}, so its runs will read that job's \
             result from another day; give both the same time zone, or move them further apart",
            time.rfc3339(),
            full_name(state, job),
            if is_after { "after" } else { "before" },
            state.job(other).name
        ));
    }
    warnings
}
