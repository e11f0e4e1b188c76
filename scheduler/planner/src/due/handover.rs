//! What a schedule owes after its cursor has started anew, as at an edit, a holiday or the end of a pause: no time whose
//! period has run, and every time that has passed but can still start.

use berth_state::State;
use berth_types::command::FireDecision;
use berth_types::id::JobHandle;
use berth_types::job_spec::{Calendar, Recurrence};
use berth_types::model::Cursor;
use berth_types::time::business::Roll;
use berth_types::time::{Millis, Timestamp};

use super::DECISIONS_MAX;
use super::timetable::{LimitedCalendar, Timetable};

/// How far back a time is searched for whose start has moved to a business day that is still ahead.
const ROLL_MAX: Millis = Millis::from_secs(31 * 24 * 3600);

/// Returns true if the leader has yet to compute the first time since the cursor started.
fn is_new(cursor: Cursor) -> bool {
    cursor.next == Some(cursor.last)
}

/// Returns the job's timetable if it may lack some of its schedule's next times, because an edit has had them repeat a
/// period. That concerns only the first times after an edit, so other schedules cost nothing.
pub(super) fn timetable_after_edit<'a>(
    state: &'a State,
    job: JobHandle,
    when: &Recurrence,
    cursor: Cursor,
) -> Option<Timetable<'a>> {
    let retimed = state.job(job).retimed;
    let is_affected = is_new(cursor) || cursor.last <= retimed || when.business_days.is_some();
    (retimed > Timestamp(0) && is_affected).then(|| Timetable::of_own_schedules(state, job))
}

/// Returns true if a scheduled time must not run, because another date stands for its period.
pub(super) fn is_repeat(timetable: &Timetable<'_>, calendar: &mut dyn Calendar, time: Timestamp) -> bool {
    let mut calendar = LimitedCalendar::for_run(calendar);
    timetable.daily_schedule_at(&mut calendar, time).is_some()
        && timetable.times(&mut calendar, time..=time, 1).is_empty()
        && !calendar.is_exhausted()
}

/// Returns the next `count` times of a job's schedule that will run, or none if it is paused or stopped.
pub fn next_times(
    state: &State,
    calendar: &mut dyn Calendar,
    handle: JobHandle,
    count: usize,
) -> Vec<Timestamp> {
    let job = state.job(handle);
    let (Some(cursor), Some(schedule)) = (job.cursor, &state.spec(job.spec).schedule) else {
        return Vec::new();
    };
    let owner = state.schedule_owner(job.tenant, &job.name, &schedule.when);
    let count = cursor.remaining.map_or(count, |left| count.min(left as usize));

    let timetable = Timetable::of_own_schedules(state, handle);
    let mut times = Vec::new();
    let mut after = cursor.last;
    while times.len() < count
        && let Some(time) = calendar.next_after(&schedule.when, owner, after)
    {
        if job.retimed == Timestamp(0) || !is_repeat(&timetable, calendar, time) {
            times.push(time);
        }
        after = time;
    }
    times
}

/// Returns the runs for the times that a new cursor has passed, but that are still owed.
pub(super) fn made_up(
    state: &State,
    calendar: &mut dyn Calendar,
    handle: JobHandle,
    when: &Recurrence,
    cursor: Cursor,
) -> Vec<FireDecision> {
    let job = state.job(handle);
    let rolls_forward = when.business_days.as_ref().is_some_and(|rule| rule.roll == Roll::Next);
    if !is_new(cursor) || (job.past_schedules.is_empty() && !rolls_forward) || state.is_at_level_1() {
        return Vec::new();
    }

    let timetable = Timetable::of_own_schedules(state, handle);
    let mut limited = LimitedCalendar::for_run(calendar);

    // A pause skips a period only if it outlasts both of its times.
    let mut moved = timetable.made_up_near(&mut limited, Timestamp(0), cursor.last);
    moved.retain(|moved| {
        moved.old_time > cursor.last
            && state.outcome(handle, moved.date).is_none()
            && !timetable.times(&mut limited, moved.date..=moved.date, 1).is_empty()
    });
    let mut dates = Vec::from_iter(moved.into_iter().map(|moved| (moved.date, true)));

    if rolls_forward {
        let decided =
            state.outcomes_back_from(handle, Timestamp(0)..=cursor.last).find(|(_, outcome)| !outcome.ad_hoc);
        let from = decided.map_or(Timestamp(0), |(date, _)| date + Millis(1)).max(cursor.last - ROLL_MAX);
        let passed = timetable.times(&mut limited, from..=cursor.last, usize::MAX);
        dates.extend(passed.into_iter().rev().take(DECISIONS_MAX).map(|date| (date, false)));
    }

    let owner = state.schedule_owner(job.tenant, &job.name, when);
    let mut decisions = Vec::new();
    for (logical_date, is_moved) in dates {
        let start = if rolls_forward { calendar.start_of(when, owner, logical_date) } else { logical_date };
        if is_moved || start > cursor.last {
            decisions.push(FireDecision {
                logical_date,
                skip: None,
                count: 1,
                moved_to: Some(start.max(cursor.last)),
            });
        }
    }
    decisions.sort_by_key(|decision| decision.logical_date);
    decisions.dedup_by_key(|decision| decision.logical_date);
    decisions
}

/// What the edit that has just replaced a schedule does to the current period.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Handover {
    /// The period has had its run, so this time of the new schedule is left out.
    LeftOut(Timestamp),
    /// The period's new time has passed, so its run for this date is due at once.
    MadeUp(Timestamp),
}

/// Returns what the last edit of a job has done to the current period, if anything.
pub fn handover(state: &State, calendar: &mut dyn Calendar, handle: JobHandle) -> Option<Handover> {
    let job = state.job(handle);
    let when = &state.spec(job.spec).schedule.as_ref()?.when;
    job.cursor.filter(|_| job.retimed >= job.updated)?;

    let timetable = Timetable::of_own_schedules(state, handle);
    let mut limited = LimitedCalendar::for_run(calendar);
    let moved = timetable.made_up_near(&mut limited, job.updated - Millis(1), job.updated);
    let mut moved = moved.into_iter().filter(|moved| moved.due >= job.updated);
    if let Some(moved) =
        moved.find(|moved| !timetable.times(&mut limited, moved.date..=moved.date, 1).is_empty())
    {
        return Some(Handover::MadeUp(moved.date));
    }

    let next = calendar.next_after(when, state.schedule_owner(job.tenant, &job.name, when), job.updated)?;
    is_repeat(&timetable, calendar, next).then_some(Handover::LeftOut(next))
}
