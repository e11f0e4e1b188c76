//! Moves cluster time back, together with the timestamps that were recorded while it was ahead.
//!
//! Backoffs and timeouts keep their remaining time. Times that a user or a schedule named, such as logical dates
//! and the end of a pause, stay as they are. So do the audit log and the timestamps that order lineage records.
//!
//! All of this happens in one log entry, because afterwards old and new timestamps cannot be told apart. Like
//! loading a snapshot, it visits every record and rebuilds the index.

use berth_types::id::JobHandle;
use berth_types::model::{RootCause, Timer};
use berth_types::time::Timestamp;

use crate::recovery::tables;
use crate::runs::{SUMMARY_RETENTION, metering};
use crate::store::{Change, REPLY_RETENTION, Shift};
use crate::{State, Tables, cluster, lineage, notifications, runs, services, store, triggers};

pub(super) fn rewind(cx: &mut Change<'_>, to: Timestamp) {
    let shift = Shift { to, by: cx.now.since(to) };

    // Usage and timers go first, because they are mapped by the old timestamps in other records.
    metering::rewind_usage(cx.state, shift);
    rewind_timers(cx, shift);

    let jobs: Vec<JobHandle> = cx.state.tables.jobs().iter().map(|(handle, _)| handle).collect();
    for job in jobs {
        runs::rewind_job(cx, job, shift);
    }

    rewind_header(&mut cx.state.tables, shift);
    store::rewind_replies(cx, shift);
    cluster::rewind_cluster(cx, shift);
    runs::rewind_runs(cx, shift);
    notifications::rewind_notifications(cx, shift);
    triggers::rewind_triggers(cx, shift);
    lineage::rewind_lineage(cx, shift);
    services::rewind_services(cx, shift);
    rewind_skipped_entries(cx, shift);

    cx.state.rebuild_index();
    runs::rearm_run_timeouts(cx, to);
}

fn rewind_timers(cx: &mut Change<'_>, shift: Shift) {
    let timers = cx.state.tables.timers().iter();
    let mapped = timers.map(|(&(at, timer), ())| (timer, at, rewound_timer(cx.state, at, timer, shift)));
    let moved: Vec<_> = mapped.filter(|(_, before, after)| Some(*before) != *after).collect();

    // Disarm all timers first, because one may move to the time that another has had.
    for &(timer, before, _) in &moved {
        cx.disarm(before, timer);
    }
    for (timer, _, after) in moved {
        if let Some(at) = after {
            cx.arm(at, timer);
        }
    }
}

/// Returns when a timer is due after a rewind, or `None` if it is dropped.
fn rewound_timer(state: &State, at: Timestamp, timer: Timer, shift: Shift) -> Option<Timestamp> {
    let tables = &state.tables;
    Some(match timer {
        Timer::Fire(_) | Timer::Ledger(_) | Timer::Resume(_) | Timer::Missing { .. } => at,
        Timer::Timeout(run) => {
            // Only the run's own timeout counts from its start. The cleanup timeouts of steps use this timer too.
            let run = tables.runs().get(run).filter(|run| runs::times_out_at(state, run) == Some(at));
            match run.and_then(|run| run.started) {
                Some(started) => shift.counted_from(started, at),
                None => shift.deadline(at),
            }
        }
        Timer::QueueTimeout(run) => shift.counted_from(tables.runs().get(run)?.created, at),
        Timer::ControlTimeout(task) => shift.counted_from(state.control_attempt(task)?.started, at),
        Timer::Deadline(run) => {
            let run = tables.runs().get(run)?;
            let is_scheduled = run.cause.root() == RootCause::Schedule;
            if is_scheduled { at } else { shift.counted_from(run.created, at) }
        }
        Timer::ExpireRun(id) => shift.event(tables.summaries().get(&id)?.ended) + SUMMARY_RETENTION,
        Timer::ExpireRequest(key) => shift.event(tables.requests().get(&key)?.at) + REPLY_RETENTION,
        // It is armed again at the end of the command.
        Timer::ExpireDetails => return None,
        // `rewind_services` makes every service due, which then computes its deadlines again.
        Timer::Service(_) => return None,
        Timer::Retry(_)
        | Timer::Cancel(_)
        | Timer::Kill(_)
        | Timer::StopGang(_)
        | Timer::Evacuate(_)
        | Timer::DrainDeadline(_)
        | Timer::StopJob(_)
        | Timer::CompactRun(_)
        | Timer::Start(_)
        | Timer::RetryStep(_)
        | Timer::WorkItems
        | Timer::Postponed(_)
        | Timer::RetryInstances(_)
        | Timer::StopTenant { .. }
        | Timer::EraseTenant(_)
        | Timer::PerNodeServices(_)
        | Timer::Health(_)
        | Timer::EventQueue(_)
        | Timer::GangTimeout { .. }
        | Timer::ServiceStall { .. }
        | Timer::CompactArray { .. } => shift.deadline(at),
    })
}

fn rewind_header(tables: &mut Tables, shift: Shift) {
    let header = &mut tables.header;
    header.clock.rewound = header.clock.rewound + shift.by;
    header.ad_hoc_date = header.ad_hoc_date.min(shift.to);

    if let Some(series) = &mut header.backups {
        series.newest = series.newest.map(|at| shift.event(at));
    }
    if let Some(window) = &mut header.maintenance {
        window.until = shift.counted_from(window.started, window.until);
        window.announced = shift.counted_from(window.started, window.announced);
        shift.move_event(&mut window.started);
    }
    if let Some(restore) = &mut header.restore {
        shift.move_event(&mut restore.as_of);
        restore.resumed = restore.resumed.map(|at| shift.event(at));
    }
}

fn rewind_skipped_entries(cx: &mut Change<'_>, shift: Shift) {
    tables::skipped_entries::rewrite(cx.state, |skipped| {
        skipped.confirmed = skipped.confirmed.map(|at| shift.event(at));
    });
}
