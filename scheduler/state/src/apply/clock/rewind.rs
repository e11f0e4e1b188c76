//! Moves cluster time back, together with the timestamps that were recorded while it was ahead.
//!
//! Backoffs and timeouts keep their remaining time. Times that a user or a schedule named, such as logical dates
//! and the end of a pause, stay as they are. So do the audit log and the timestamps that order lineage records.
//!
//! All of this happens in one log entry, because afterwards old and new timestamps cannot be told apart. Like
//! loading a snapshot, it visits every record and rebuilds the index.

use std::sync::Arc;

use berth_types::encoding::canonical::Canonical;
use berth_types::id::{JobHandle, TenantHandle};
use berth_types::model::{
    Cursor, Job, NodeState, NotificationState, OutcomeKind, RootCause, RunState, RunWait, TaskState, Timer,
};
use berth_types::time::{Millis, Timestamp};

use crate::apply::Change;
use crate::apply::retention::{REPLY_RETENTION, SUMMARY_RETENTION};
use crate::table::{ColdTable, Handle, HotTable};
use crate::{State, Tables, metering};

/// Maps timestamps from before a rewind to after it.
#[derive(Debug, Clone, Copy)]
struct Shift {
    /// The new cluster time.
    to: Timestamp,
    by: Millis,
}

impl Shift {
    /// Maps the time of a past event. One that is not in the future may predate the wrong clock, so it stays.
    fn event(self, at: Timestamp) -> Timestamp {
        self.counted_from(at, at)
    }

    /// Maps a deadline that is a fixed duration after the event at `start`.
    fn counted_from(self, start: Timestamp, due: Timestamp) -> Timestamp {
        if start > self.to { due - self.by } else { due }
    }

    /// Maps a deadline whose start is not recorded.
    fn deadline(self, due: Timestamp) -> Timestamp {
        (due - self.by).max(self.to)
    }

    fn move_event(self, at: &mut Timestamp) {
        *at = self.event(*at);
    }

    fn move_deadline(self, due: &mut Timestamp) {
        *due = self.deadline(*due);
    }
}

impl Change<'_> {
    pub(super) fn rewind(&mut self, to: Timestamp) {
        let shift = Shift { to, by: self.now.since(to) };
        // Timers go first, because they are mapped by the old timestamps in their records.
        self.rewind_timers(shift);
        let jobs: Vec<JobHandle> = self.state.tables.jobs.iter().map(|(handle, _)| handle).collect();
        for job in jobs {
            self.rewind_job(job, shift);
        }
        let tables = &mut self.state.tables;
        rewind_header(tables, shift);
        rewind_runs(tables, shift);
        rewind_tasks(tables, shift);
        rewind_services(tables, shift);
        rewind_nodes(tables, shift);
        rewind_queues(tables, shift);
        rewind_retained(tables, shift);
        metering::delete_days(self.state, (metering::day_of(to) + 1, TenantHandle(0))..);
        self.state.rebuild_index();
        self.rearm_run_timeouts(to);
    }

    /// A timeout that has fired may lie in the future again. It must then fire again, to end the tasks that were
    /// requeued in between.
    fn rearm_run_timeouts(&mut self, now: Timestamp) {
        for (_, handle) in self.state.index.active_runs.clone() {
            let run = self.state.run(handle);
            if let Some(at) =
                self.state.times_out_at(run).filter(|at| *at > now && run.state == RunState::Active)
            {
                self.arm(at, Timer::Timeout(handle));
            }
        }
    }

    fn rewind_timers(&mut self, shift: Shift) {
        let timers = self.state.tables.timers.iter();
        let mapped = timers.map(|(&(at, timer), ())| (timer, at, self.state.rewound_timer(at, timer, shift)));
        let moved: Vec<_> = mapped.filter(|(_, before, after)| Some(*before) != *after).collect();
        for &(timer, before, _) in &moved {
            self.disarm(before, timer);
        }
        for (timer, _, after) in moved {
            after.into_iter().for_each(|at| self.arm(at, timer));
        }
    }

    /// Moves a schedule's cursor back, and forgets the future times that were skipped. Those that ran keep their
    /// outcomes, which is what prevents a second run. The cursor therefore stays after every evicted outcome.
    fn rewind_job(&mut self, handle: JobHandle, shift: Shift) {
        let job = self.state.job(handle);
        let last = shift.to.max(job.evicted_until.unwrap_or_default());
        let count = self.state.spec(job.spec).schedule.as_ref().and_then(|schedule| schedule.count);
        let future = self.state.tables.outcomes.range((handle, last + Millis(1))..=(handle, Timestamp::MAX));
        let future: Vec<_> = future.map(|((_, date), outcome)| (*date, outcome.clone())).collect();
        let mut passed = 0u32;
        for (date, outcome) in future {
            passed = passed.saturating_add(outcome.count);
            if matches!(outcome.kind, OutcomeKind::Skipped(_)) && !self.state.has_fired(handle, date) {
                self.state.tables.outcomes.remove(&(handle, date));
            }
        }
        // The cursor passes these times again, which counts them again.
        let refund = |remaining: Option<u32>| Some(remaining?.saturating_add(passed).min(count?));
        self.update_schedule(handle, |job| {
            if let Some(cursor) = job.cursor.filter(|cursor| cursor.last > last) {
                job.cursor =
                    Some(Cursor { last, next: Some(last), remaining: refund(cursor.remaining), ..cursor });
            }
            job.suspended_count = refund(job.suspended_count);
            rewind_job_times(job, shift);
        });
    }
}

impl State {
    /// Returns when a timer is due after a rewind, or `None` if it is dropped.
    fn rewound_timer(&self, at: Timestamp, timer: Timer, shift: Shift) -> Option<Timestamp> {
        let tables = &self.tables;
        Some(match timer {
            Timer::Fire(_) | Timer::Resume(_) | Timer::Missing { .. } => at,
            Timer::Timeout(run) => {
                let run = tables.runs.get(run).filter(|run| self.times_out_at(run) == Some(at));
                run.and_then(|run| run.started)
                    .map_or(shift.deadline(at), |started| shift.counted_from(started, at))
            }
            Timer::QueueTimeout(run) => shift.counted_from(tables.runs.get(run)?.created, at),
            Timer::ControlTimeout(task) => shift.counted_from(self.control_attempt(task)?.started, at),
            Timer::Deadline(run) => match tables.runs.get(run)? {
                run if run.cause.root() == RootCause::Schedule => at,
                run => shift.counted_from(run.created, at),
            },
            Timer::ExpireRun(id) => shift.event(tables.summaries.get(&id)?.ended) + SUMMARY_RETENTION,
            Timer::ExpireRequest(key) => shift.event(tables.requests.get(&key)?.at) + REPLY_RETENTION,
            // It is armed again at the end of the command.
            Timer::ExpireDetails => return None,
            // `rewind_services` makes every service due, which then computes its deadlines again.
            Timer::Service(_) => return None,
            Timer::Retry(_)
            | Timer::Cancel(_)
            | Timer::Kill(_)
            | Timer::Evacuate(_)
            | Timer::DrainDeadline(_)
            | Timer::StopJob(_)
            | Timer::CompactRun(_)
            | Timer::Start(_)
            | Timer::RetryStep(_)
            | Timer::WorkItems
            | Timer::Postponed(_)
            | Timer::RetryInstances(_)
            | Timer::PerNodeServices(_)
            | Timer::Health(_)
            | Timer::EventQueue(_)
            | Timer::GangTimeout { .. }
            | Timer::ServiceStall { .. }
            | Timer::CompactArray { .. } => shift.deadline(at),
        })
    }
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

fn rewind_job_times(job: &mut Job, shift: Shift) {
    shift.move_event(&mut job.created);
    shift.move_event(&mut job.updated);
    job.health_date = job.health_date.min(shift.to);
    job.superseded.retain(|schedule| schedule.last < shift.to);
    let superseded = job.superseded.iter_mut().map(|schedule| &mut schedule.until);
    for until in superseded.chain(job.past_schedules.iter_mut().map(|schedule| &mut schedule.until)) {
        *until = (*until).min(shift.to);
    }
    if let Some(pause) = &mut job.pause {
        shift.move_event(&mut Arc::make_mut(pause).since);
    }
    if let Some(failing) = &mut job.failing {
        shift.move_event(&mut Arc::make_mut(failing).since);
    }
}

fn rewind_runs(tables: &mut Tables, shift: Shift) {
    rewrite_hot(&mut tables.runs, |run| {
        shift.move_event(&mut run.created);
        run.started = run.started.map(|at| shift.event(at));
        match &mut run.state {
            RunState::Ended { at, .. } => shift.move_event(at),
            RunState::Waiting(RunWait::Until(due)) => shift.move_deadline(due),
            RunState::Waiting(_) | RunState::Active | RunState::Cancelling { .. } => {}
        }
        if let Some(retries) = &mut run.retries {
            shift.move_event(&mut Arc::make_mut(retries).at);
        }
    });
    rewrite_hot(&mut tables.steps, |step| {
        step.times.iter_mut().for_each(|at| shift.move_event(at));
        step.cleanup_until = step.cleanup_until.map(|due| shift.deadline(due))
    });
    rewrite(&mut tables.batches, |batch| {
        shift.move_event(&mut batch.created);
        batch.ended = batch.ended.map(|at| shift.event(at));
    });
}

fn rewind_tasks(tables: &mut Tables, shift: Shift) {
    rewrite_hot(&mut tables.tasks, |task| {
        if let TaskState::Backoff { until } = &mut task.state {
            shift.move_deadline(until);
        }
    });
    // An attempt's other times come from its node's clock.
    rewrite_hot(&mut tables.attempts, |attempt| shift.move_event(&mut attempt.placed));
    rewrite(&mut tables.control_attempts, |attempt| {
        let attempt = Arc::make_mut(attempt);
        attempt.expires = attempt.expires.map(|due| shift.counted_from(attempt.started, due));
        shift.move_event(&mut attempt.started);
        attempt.ended.iter_mut().for_each(|(_, at)| shift.move_event(at));
    });
    rewrite(&mut tables.reservations, |reservation| {
        shift.move_event(&mut reservation.since);
        reservation.free_at = reservation.free_at.map(|due| shift.deadline(due));
    });
}

fn rewind_services(tables: &mut Tables, shift: Shift) {
    rewrite(&mut tables.health, |health| shift.move_event(&mut health.since));
    rewrite(&mut tables.services, |service| {
        shift.move_event(&mut service.scaled);
        shift.move_event(&mut service.rollout.started);
        service.recycled = service.recycled.min(shift.to);
        service.due = Some(shift.to);
    });
    for (job, _) in tables.services.iter() {
        tables.timers.insert((shift.to, Timer::Service(*job)), ());
    }
}

fn rewind_nodes(tables: &mut Tables, shift: Shift) {
    rewrite_hot(&mut tables.nodes, |node| {
        let node = Arc::make_mut(node);
        if let NodeState::Lost { at } | NodeState::Replaced { at } = &mut node.state {
            shift.move_event(at);
        }
        if let Some(unhealthy) = &mut node.unhealthy {
            shift.move_event(&mut unhealthy.since);
        }
        if let Some(drain) = &mut node.drain {
            shift.move_event(&mut drain.since);
            drain.deadline = drain.deadline.map(|due| shift.deadline(due));
        }
    });
    rewrite(&mut tables.pools, |pool| shift.move_event(&mut pool.applied));
    rewrite(&mut tables.instances, |instance| {
        shift.move_event(&mut instance.since);
        shift.move_event(&mut instance.requested);
        instance.registered = instance.registered.map(|at| shift.event(at));
    });
}

fn rewind_queues(tables: &mut Tables, shift: Shift) {
    rewrite(&mut tables.notifications, |notification| {
        let notification = Arc::make_mut(notification);
        shift.move_event(&mut notification.created);
        match &mut notification.state {
            NotificationState::Delivered { at } | NotificationState::Abandoned { at } => shift.move_event(at),
            NotificationState::Waiting { at } => shift.move_deadline(at),
        }
    });
    rewrite(&mut tables.datasets, |dataset| shift.move_event(&mut dataset.notified));
    rewrite(&mut tables.event_queues, |queue| queue.due = queue.due.map(|due| shift.deadline(due)));
    rewrite(&mut tables.trigger_events, |event| shift.move_event(&mut event.received));
}

/// Rewinds the records that expire.
fn rewind_retained(tables: &mut Tables, shift: Shift) {
    rewrite(&mut tables.summaries, |summary| {
        shift.move_event(&mut summary.created);
        shift.move_event(&mut summary.ended);
    });
    rewrite(&mut tables.requests, |request| shift.move_event(&mut request.at));
    rewrite(&mut tables.blobs, |blob| shift.move_event(&mut blob.leased));
    rewrite(&mut tables.tokens, |token| {
        token.expires = token.expires.map(|due| shift.counted_from(token.created, due));
        shift.move_event(&mut token.created);
        token.last_used = token.last_used.map(|at| shift.event(at));
    });
    rewrite(&mut tables.skipped_entries, |skipped| {
        skipped.confirmed = skipped.confirmed.map(|at| shift.event(at));
    });
}

/// Applies `change` to every record. Unchanged records stay shared with older views.
fn rewrite<K: Ord + Clone + Canonical, V: Clone + PartialEq + Canonical>(
    table: &mut ColdTable<K, V>,
    change: impl Fn(&mut V),
) {
    let before = table.clone();
    for (key, record) in before.iter() {
        if let Some(changed) = changed(record, &change) {
            table.insert(key.clone(), changed);
        }
    }
}

/// Like [`rewrite`], for a [`HotTable`].
fn rewrite_hot<K: Handle, V: Clone + PartialEq + Canonical>(
    table: &mut HotTable<K, V>,
    change: impl Fn(&mut V),
) {
    let before = table.clone();
    for (key, record) in before.iter() {
        if let Some(changed) = changed(record, &change) {
            table.update(key, |record| *record = changed);
        }
    }
}

fn changed<V: Clone + PartialEq>(record: &V, change: impl Fn(&mut V)) -> Option<V> {
    let mut changed = record.clone();
    change(&mut changed);
    (changed != *record).then_some(changed)
}
