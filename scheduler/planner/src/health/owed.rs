//! Finds the dates that a job owes and has no run for: its open dates, and the days that `overlap` has skipped entirely.
//!
//! A date in the ledger is owed from the moment at which it is due. It needs a person only once a schedule upstream has
//! had a run for it. If all of them have passed it over, as in a pause, it is released as `not_triggered`.

use std::collections::{BTreeMap, BTreeSet};

use berth_state::runs;
use berth_state::runs::Need;
use berth_types::id::JobHandle;
use berth_types::job_spec::{Overlap, Values};
use berth_types::model::{Outcome, OutcomeKind, ParamsKey, StalledDate};
use berth_types::reason::{EndReason, SkipReason};
use berth_types::time::{DayOrTime, Millis, Timestamp};

use super::trace::{DEPTH_MAX, Gap, Trace};
use crate::due::ledger::level1;
use crate::due::period;
use crate::due::timetable::Timetable;

/// Maximum number of dates of a job's owed range that one check reads.
const RANGE_DATES_MAX: usize = 10_000;
/// The number of outcomes among which the last skip by `overlap` is searched for, and again before each lost day.
const RECENT_OUTCOMES: usize = 3;
/// Maximum number of lost days that one check finds anew.
const LOST_DAYS_MAX: usize = 31;

/// What the schedules from which a date comes have done with it. The greatest among them counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Supply {
    PassedOver,
    Undecided,
    Triggered,
}

/// A date that a job owes.
struct Owed<'a> {
    since: Timestamp,
    values: Option<&'a Values>,
}

/// Returns each gap with the owed date that it holds up, newest first.
pub(super) fn blocked_dates(trace: &mut Trace<'_>) -> Vec<(StalledDate, Gap)> {
    let Trace { state, job, .. } = *trace;
    let mut supplies = BTreeMap::new();
    let mut owed = open_dates(trace);
    owed.extend(
        dates_of_range(trace, &mut supplies)
            .into_iter()
            .chain(lost_days(trace))
            .map(|date| (StalledDate::without_run(date), Owed { since: Timestamp(0), values: None })),
    );

    let stalled = BTreeSet::from_iter(state.job(job).stalls().iter().flat_map(|stall| &stall.dates));
    let start = trace.work();
    let mut blocked = Vec::new();
    for (recorded, Owed { since, values }) in owed.into_iter().rev() {
        if !trace.has_share_left(start) {
            trace.owed.insert(recorded);
            continue;
        }

        let is_entered = values.is_none()
            && state.due_date(job, recorded.date).is_some()
            && state.owes(job, recorded.date);
        if is_entered && !stalled.contains(&recorded) {
            let supply = supply_of_date(trace, &mut supplies, job, recorded.date, 0);
            trace.obsolete.extend((supply == Supply::PassedOver).then_some(recorded));
            if supply != Supply::Triggered {
                continue;
            }
        }

        for date in current_dates(trace, recorded) {
            trace.owed.insert(date);
            let gaps = match values {
                None => trace.gaps_of_need(&Need::of_date(state, job, date.date)),
                Some(values) => trace.gaps_of_partial_join(date.date, values),
            };
            blocked.extend(trace.overdue(date, since, gaps));
        }
    }
    blocked
}

/// Returns the job's open dates, and those of its upstream jobs that its ledger cannot have.
fn open_dates<'a>(trace: &mut Trace<'a>) -> BTreeMap<StalledDate, Owed<'a>> {
    let Trace { state, job, .. } = *trace;
    let mut dates = runs::inherited_open_dates(state, job, &mut trace.reads);
    dates.extend(runs::open_dates(state, job).inspect(|_| trace.reads += 1));
    dates
        .into_iter()
        .map(|(date, open)| (date, Owed { since: open.since, values: open.values.as_deref() }))
        .collect()
}

/// Returns the dates that an open date stands for, and releases it if there are none.
fn current_dates(trace: &mut Trace<'_>, open: StalledDate) -> Vec<StalledDate> {
    let Trace { state, job, .. } = *trace;
    if !level1::may_have_moved(state, job, open.date) {
        return vec![open];
    }

    trace.reads += runs::ancestors(state, job).count();
    let timetable = Timetable::of(state, job);
    let dates = level1::current_dates(state, &mut trace.calendar, &timetable, open);
    if !timetable.is_supported(&mut trace.calendar) || trace.is_cut_short() {
        return vec![open];
    }

    let is_own = state.tables().open_dates().get(&((job, open.date), open.key)).is_some();
    trace.obsolete.extend((is_own && dates.is_empty()).then_some(open));
    dates.into_iter().map(|date| StalledDate { date, ..open }).collect()
}

type Supplies = BTreeMap<(JobHandle, Timestamp), Supply>;

/// Returns the dates that are left in the job's owed range, and releases the range if there are none.
fn dates_of_range(trace: &mut Trace<'_>, supplies: &mut Supplies) -> Vec<Timestamp> {
    let Trace { state, job, .. } = *trace;
    let Some(range) = state.tables().owed_ranges().get(&job) else { return Vec::new() };

    let skips = state.dates_with_outcome(
        job,
        range.first..=range.last,
        runs::is_owed_skip,
        RANGE_DATES_MAX,
        &mut trace.reads,
    );
    let is_complete = skips.len() < RANGE_DATES_MAX;
    let mut dates = skips;
    dates.retain(|date| {
        !state.owes(job, *date) && supply_of_date(trace, supplies, job, *date, 0) != Supply::PassedOver
    });

    if dates.is_empty() && is_complete && !state.owes(job, range.first) {
        trace.obsolete.push(StalledDate { date: range.first, run: None, key: ParamsKey::DEFAULTS });
    }
    dates
}

/// Follows a date that a job owes back to the schedules from which it comes.
fn supply_of_date(
    trace: &mut Trace<'_>,
    known: &mut Supplies,
    job: JobHandle,
    date: Timestamp,
    depth: usize,
) -> Supply {
    let state = trace.state;
    if let Some(supply) = known.get(&(job, date)) {
        return *supply;
    }
    if state.spec(state.job(job).spec).schedule.is_some() || depth >= DEPTH_MAX {
        return Supply::Triggered;
    }

    let Some(times) =
        period::upstream_dates(state, &mut trace.calendar, job, date).filter(|_| !trace.is_cut_short())
    else {
        return Supply::Undecided;
    };
    trace.reads += times.len();

    let supplies =
        times.into_iter().map(|(upstream, time)| supply_of_time(trace, known, upstream, time, depth));
    let supply = supplies.max().unwrap_or(Supply::Triggered);
    known.insert((job, date), supply);
    supply
}

fn supply_of_time(
    trace: &mut Trace<'_>,
    known: &mut Supplies,
    job: JobHandle,
    time: Timestamp,
    depth: usize,
) -> Supply {
    let state = trace.state;
    let schedule = state.spec(state.job(job).spec).schedule.as_ref();

    match state.outcome(job, time).map(|outcome| outcome.kind) {
        Some(OutcomeKind::Run(run)) => {
            // The run that has replaced it starts the downstream jobs instead.
            let is_replaced = schedule.is_some_and(|schedule| schedule.overlap == Overlap::CancelOther)
                && matches!(state.run_result(run), Some(EndReason::Cancelled(_)));
            if is_replaced { Supply::PassedOver } else { Supply::Triggered }
        }
        Some(OutcomeKind::Skipped(SkipReason::Full)) => Supply::Triggered,
        _ if state.owes(job, time) && state.due_date(job, time).is_none() => Supply::Triggered,
        _ if state.owes(job, time) => supply_of_date(trace, known, job, time, depth + 1),
        Some(OutcomeKind::Skipped(SkipReason::Upstream)) if state.is_in_owed_range(job, time) => {
            supply_of_date(trace, known, job, time, depth + 1)
        }
        Some(OutcomeKind::Skipped(_)) => Supply::PassedOver,
        None if time > trace.now || !state.has_entered(job, time) || !trace.has_passed(job, time) => {
            Supply::Undecided
        }
        None if trace.has_queued_work(job) => Supply::Undecided,
        None => Supply::PassedOver,
    }
}

pub(super) fn is_overlap(outcome: &Outcome) -> bool {
    outcome.kind == OutcomeKind::Skipped(SkipReason::Overlap)
}

/// Returns the last time of each day on which `overlap` has skipped all of the job's times.
fn lost_days(trace: &mut Trace<'_>) -> BTreeSet<Timestamp> {
    let Trace { state, job, .. } = *trace;
    let record = state.job(job);
    let spec = state.spec(record.spec);

    // A poller's run lasts until it finds something.
    if spec.schedule.is_none() || spec.is_poller() {
        return BTreeSet::new();
    }

    let last_skip = |until: Timestamp| {
        let mut recent = state.outcomes_back_from(job, Timestamp(0)..=until).take(RECENT_OUTCOMES);
        recent.find(|(_, outcome)| is_overlap(outcome)).map(|(date, _)| date)
    };
    let stalled = record.stalls().iter().flat_map(|stall| &stall.dates).map(|stalled| stalled.date);
    let mut lost =
        BTreeSet::from_iter(stalled.filter(|date| state.outcome(job, *date).is_some_and(is_overlap)));
    let mut skip = last_skip(Timestamp::MAX);
    if lost.is_empty() && skip.is_none() {
        return lost;
    }

    let timetable = Timetable::of(state, job);
    for searched in 0..LOST_DAYS_MAX {
        let Some(date) = skip else { break };
        if searched > 0 && !is_lost(trace, &timetable, date) {
            break;
        }

        lost.insert(date);
        let day = DayOrTime::Day(timetable.day_of(&trace.calendar, date));
        skip = last_skip(*timetable.span(&trace.calendar, day).start() - Millis(1));
    }

    lost.retain(|date| is_lost(trace, &timetable, *date));
    lost
}

/// Returns true if a skip is the last time of its day, and all others were skipped too.
fn is_lost(trace: &mut Trace<'_>, timetable: &Timetable<'_>, date: Timestamp) -> bool {
    let Trace { state, job, .. } = *trace;

    // In a daily job, `skip` is no default, so somebody has chosen to do without such days.
    let template = state.job(job).template.as_ref().and_then(|link| state.tables().jobs().get(link.job));
    if template.unwrap_or(state.job(job)).has_chosen_overlap
        && timetable.daily_day(&mut trace.calendar, date).is_some()
    {
        return false;
    }

    let day = timetable.span(&trace.calendar, DayOrTime::Day(timetable.day_of(&trace.calendar, date)));
    let is_other = |outcome: &Outcome| !outcome.ad_hoc && !is_overlap(outcome);
    state.dates_with_outcome(job, day.clone(), is_other, 1, &mut trace.reads).is_empty()
        && timetable.times(&mut trace.calendar, date + Millis(1)..=*day.end(), 1).is_empty()
}
