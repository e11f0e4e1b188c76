//! Applies the leader's entries to the ledger of a job that inherits its dates (`runs/ledger.rs`).
//!
//! Like a schedule, a ledger has a cursor, and an entry applies only if that has not moved and nothing has been edited
//! since. An entry starts no downstream run by itself. It passes on the results that the upstream jobs already have, which
//! then take the same path as any later result.

use berth_types::command::{EnteredDate, Fire, LedgerEntry};
use berth_types::id::JobHandle;
use berth_types::model::{Ledger, NotificationEvent, ParamsKey, RunCause};
use berth_types::reason::SkipReason;
use berth_types::time::Timestamp;

use super::downstream::wake_downstream;
use super::tables;
use crate::runs::RunRequest;
use crate::store::Change;
use crate::{State, notifications, runs};

/// Returns false if the entry is outdated.
pub(super) fn enter(cx: &mut Change<'_>, fire: &Fire, entry: &LedgerEntry) -> bool {
    let job = fire.job;
    let state = &*cx.state;
    let is_current = !state.is_at_level_1()
        && state
            .tables
            .jobs()
            .get(job)
            .is_some_and(|record| !record.deleted && record.retimed == entry.retimed)
        && state.ledger(job).map_or(Timestamp(0), Ledger::until) == fire.expected
        && entry.until <= cx.now;
    if !is_current {
        return false;
    }

    cx.spend_saturating(
        1 + entry.dates.len() + entry.dropped.len() + entry.replaced.len() + entry.joins.len(),
    );
    move_cursor(cx, fire, entry);

    for date in &entry.replaced {
        if cx.state.due_date(job, *date).is_none() {
            runs::close_date(cx, job, *date, ParamsKey::DEFAULTS);
        }
    }
    for date in &entry.dates {
        enter_date(cx, job, date);
    }
    drop_dates(cx, job, &entry.dropped);

    for join in entry.joins.iter().filter(|join| join.job == job) {
        tables::pending_joins::insert(cx.state, *join, ());
    }
    for date in &entry.starts {
        start_date(cx, job, *date);
    }

    // A run with `allow_gaps` waits for a date until it has been entered.
    let dates = || entry.dates.iter().map(|date| date.logical_date);
    if let Some((first, last)) = dates().min().zip(dates().max()) {
        wake_downstream(cx, job, first..=last);
    }
    true
}

fn move_cursor(cx: &mut Change<'_>, fire: &Fire, entry: &LedgerEntry) {
    let now = cx.now;
    let is_first = cx.state.ledger(fire.job).is_none();
    runs::update_ledger(cx, fire.job, |ledger| {
        // The edits before a migration need no entry, however many the migration takes.
        if is_first {
            ledger.retimed = entry.retimed;
        }
        if let Some(since) = entry.since {
            let since = since.clamp(ledger.until(), entry.until.max(ledger.until()));
            ledger.spans.push((since, since));
        }
        if let Some((_, until)) = ledger.spans.last_mut() {
            *until = entry.until.max(*until);
        }

        ledger.is_active = entry.is_active;
        ledger.next = fire.next;
        ledger.retry_at = entry.retry_at;
        if entry.is_partial {
            ledger.outdated.get_or_insert(now);
            return;
        }

        ledger.next_day = entry.next_day;
        ledger.retimed = entry.retimed;
        if ledger.revision == fire.generation {
            ledger.outdated = None;
        }
    });
}

fn enter_date(cx: &mut Change<'_>, job: JobHandle, entered: &EnteredDate) {
    let EnteredDate { logical_date: date, ref record, was_owed } = *entered;
    let nearby = (job, date - runs::DAY_MARGIN)..=(job, date + runs::DAY_MARGIN);
    let has_day = || cx.state.tables.due_dates().range(nearby).any(|(_, other)| other.day == record.day);
    if cx.state.due_date(job, date).is_some() || (record.day.is_some() && has_day()) {
        return;
    }

    runs::insert_due_date(cx, job, date, record.clone());
    let may_have_run =
        cx.state.outcome(job, date).is_some_and(runs::closes_date) || cx.state.has_forgotten(job, date);
    if may_have_run || cx.state.owes(job, date) {
        return;
    }

    if !was_owed && was_suspended(cx.state, job, record.due) {
        runs::record_skip(cx, job, date, SkipReason::Paused, 1);
    } else {
        runs::open_date(cx, job, date);
    }
}

/// Returns true if a job is stopped, or if a time lies in its current pause.
fn was_suspended(state: &State, job: JobHandle, time: Timestamp) -> bool {
    let job = state.job(job);
    let pause = job.pause.as_ref();
    !job.enabled
        || pause.is_some_and(|pause| pause.since <= time && pause.until.is_none_or(|until| time <= until))
}

/// Tells the job's channels of each owed day that an edit has taken away. Of frequent times, the first stands for all.
fn drop_dates(cx: &mut Change<'_>, job: JobHandle, dates: &[Timestamp]) {
    let mut has_told = false;
    for &logical_date in dates {
        let Some(record) = cx.state.due_date(job, logical_date).cloned() else { continue };
        if runs::drop_date(cx, job, logical_date) && (record.day.is_some() || !has_told) {
            let skipped = Some(SkipReason::Superseded);
            let event = NotificationEvent::NeverStarted { run: None, logical_date, due: record.due, skipped };
            notifications::notify(cx, job, &event);
            has_told = true;
        }
    }
}

/// Requests the run of an owed date that no upstream job will start, because the job now has a schedule.
fn start_date(cx: &mut Change<'_>, job: JobHandle, date: Timestamp) {
    let record = cx.state.job(job);
    if cx.state.owes(job, date) && record.enabled && runs::check_run_capacity(cx, job).is_ok() {
        let request = RunRequest::new(RunCause::Schedule { generation: record.generation }, date);
        runs::request_run(cx, job, RunRequest { moved_to: Some(cx.now), ..request });
    }
}
