//! Reads the open dates that have no record in a ledger, such as those of feature level 1 and those that only
//! a backfill has opened. They have no day, and an edit has left them under the time of a former upstream job.

use berth_state::runs::DAY_MARGIN;
use berth_state::{State, runs};
use berth_types::id::JobHandle;
use berth_types::model::{ParamsKey, StalledDate};
use berth_types::time::Timestamp;

use crate::due::period;
use crate::due::timetable::{DAY, LimitedCalendar, Timetable};

/// Returns true if an edit may have given the day of an open date another date, or none.
pub(crate) fn may_have_moved(state: &State, job: JobHandle, date: Timestamp) -> bool {
    let record = state.job(job);
    record.retimed > Timestamp(0)
        && date < record.retimed + DAY_MARGIN
        && state.spec(record.spec).schedule.is_none()
        && state.due_date(job, date).is_none()
        && runs::has_timetable(state, job)
}

/// Returns the dates that an open date stands for. That is itself, unless an edit has moved or removed its day.
pub(crate) fn current_dates(
    state: &State,
    calendar: &mut LimitedCalendar<'_>,
    timetable: &Timetable<'_>,
    open: StalledDate,
) -> Vec<Timestamp> {
    let job = timetable.job();
    let record = state.job(job);
    if !may_have_moved(state, job, open.date) {
        return vec![open.date];
    }

    // A date in the ledger's time was never due. Only another date of its own day can take its place.
    let was_never_due = state.ledger(job).is_some_and(|ledger| ledger.covers(open.date));
    let Some(day) = timetable.daily_day(calendar, open.date) else {
        let is_dropped = !was_never_due
            && open.date <= record.retimed
            && !runs::date_sources(state, job).is_empty()
            && timetable.times(calendar, open.date..=open.date, 1).is_empty();
        return if is_dropped { Vec::new() } else { vec![open.date] };
    };

    let mut dates_on = |day| period::dates_on(state, calendar, timetable, day);
    let of_day = dates_on(day);
    if of_day.contains(&open.date) || (was_never_due && of_day.is_empty()) {
        return vec![open.date];
    }

    // In the job's former time zone, the date may have been on another day.
    let days = if open.key == ParamsKey::DEFAULTS && !was_never_due {
        vec![day - DAY, day, day + DAY]
    } else {
        vec![day]
    };
    let mut dates = Vec::from_iter(days.into_iter().flat_map(dates_on));
    dates.retain(|date| {
        let is_retained = *date >= record.created && Some(*date) > record.evicted_until;
        is_retained && !runs::outcome_for(state, job, *date, open.key).is_some_and(runs::closes_date)
    });
    dates
}
