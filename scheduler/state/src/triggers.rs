//! Automatic run requests: from a schedule, a batch, the end of an upstream run, or an external event.

pub mod backfill;
mod batch;
mod calendar;
mod downstream;
pub mod event_queue;
mod followers;
mod ledger;
mod level1;
mod schedule;
mod tables;
#[cfg(test)]
mod tests;
pub mod timers;
mod withdrawal;

use berth_types::command::reply::Reply;
use berth_types::command::{FoundInterval, IntervalSubject};

use crate::runs;
use crate::store::{Change, Shift};

pub use self::downstream::pending_joins_of;
pub use self::schedule::has_fired;

pub(crate) use self::backfill::{backfill, stop_backfills, track_backfill_run};
pub(crate) use self::batch::{add_batch, advance_batch, control_batch, erase_batch};
pub(crate) use self::calendar::{delete_calendar, erase_calendar, reschedule, set_calendar};
pub(crate) use self::downstream::{
    DateJoin, create_downstream_run, forget_join, remap_join, resume_join, revoke_unused_successes,
    skip_downstream_jobs, skip_downstream_jobs_later, trigger_downstream, trigger_task_dependents,
    wake_downstream, wake_gap_readers,
};
pub(crate) use self::event_queue::commands::{
    check_not_poller, emit_trigger_event, enqueue_polled_events, recheck_event_queue, remove_event_queue,
    remove_poller, start_event_run, sync_event_queue,
};
pub(crate) use self::event_queue::{known_files, owner_of_poller, poller_checkpoint, poller_of};
pub(crate) use self::followers::continue_following;
pub(crate) use self::level1::rejoin_current_day;
pub(crate) use self::schedule::{begin_schedule, end_schedule, fire_all};
pub(crate) use self::tables::{OwnIndexes, OwnTables};
pub(crate) use self::withdrawal::{withdraw, withdraw_result};

/// Passes the upstream times that the leader has found to the runs, tasks and joins that wait for them.
pub(crate) fn set_intervals(cx: &mut Change<'_>, intervals: Vec<FoundInterval>) -> Reply {
    for FoundInterval { subject, interval } in intervals {
        match subject {
            IntervalSubject::Run { run, version } => runs::set_run_interval(cx, run, version, interval),
            IntervalSubject::Task(task) => runs::set_awaited_times(cx, task, interval),
            IntervalSubject::Join { join, date } => downstream::resolve_join(cx, join, date, &interval),
        }
    }
    Reply::Done
}

pub(crate) fn rewind_triggers(cx: &mut Change<'_>, shift: Shift) {
    tables::batches::rewrite(cx.state, |batch| {
        shift.move_event(&mut batch.created);
        batch.ended = batch.ended.map(|at| shift.event(at));
    });
    tables::event_queues::rewrite(cx.state, |queue| queue.due = queue.due.map(|due| shift.deadline(due)));
    tables::trigger_events::rewrite(cx.state, |event| shift.move_event(&mut event.received));
}
