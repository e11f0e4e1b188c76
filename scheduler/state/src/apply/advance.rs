//! The `Advance` command: processes all due timers except those that fire schedules, and all work queues.

use std::collections::VecDeque;

use berth_types::command::reply::Reply;
use berth_types::model::{TaskState, Timer};
use berth_types::time::Timestamp;

use super::Change;
use crate::due;

impl Change<'_> {
    /// Processes due timers, except those that fire schedules. Tenants take turns, and the timers that exceed the
    /// budget stay due.
    pub(super) fn advance(&mut self) -> Reply {
        let queues = due::timers_by_tenant(self.state, self.now).into_values().collect();
        // The work queues keep the entry's own budget, so that timers cannot starve them.
        self.with_separate_budget(self.state.limits.transitions, |change| {
            change.take_turns(queues, Change::serve_timers);
        });
        self.queues.extend(self.state.tenants_with_work());
        Reply::Done
    }

    /// Processes one tenant's timers. Returns true if it stopped because the budget is exhausted.
    fn serve_timers(&mut self, timers: &mut VecDeque<(Timestamp, Timer)>) -> bool {
        while let Some(&(at, timer)) = timers.front() {
            if !self.try_spend() {
                return true;
            }
            timers.pop_front();
            // An earlier timer may have disarmed this one.
            if self.state.tables.timers.get(&(at, timer)).is_none() {
                continue;
            }
            self.disarm(at, timer);
            match self.state.gap_holding(self.now) {
                Some(gap)
                    if at <= gap.to && matches!(timer, Timer::ExpireRun(_) | Timer::ExpireRequest(_)) =>
                {
                    self.arm(gap.held_until(), timer);
                }
                Some(_) | None => self.handle_timer(timer),
            }
        }
        false
    }

    fn handle_timer(&mut self, timer: Timer) {
        match timer {
            // Firing a schedule needs time zone data, so the leader computes the scheduled times and proposes
            // them as commands.
            Timer::Fire(_) => {}
            Timer::Retry(task) => {
                let due = self.state.tables.tasks.get(task).map(|task| &task.state);
                if let Some(TaskState::Backoff { .. }) = due {
                    if let Some(until) = self.restart_hold(task) {
                        self.state
                            .tables
                            .tasks
                            .update(task, |task| task.state = TaskState::Backoff { until });
                        self.arm(until, timer);
                    } else {
                        self.ready_task(task);
                    }
                }
            }
            Timer::Cancel(run) | Timer::Timeout(run) => self.sweep_run(run, timer),
            Timer::Kill(run) => self.kill_attempts_of(run),
            Timer::Evacuate(node) => self.evacuate(node),
            Timer::DrainDeadline(node) => {
                // Check the current deadline, because this timer may be left over from an earlier drain.
                let deadline =
                    self.state.tables.nodes.get(node).and_then(|node| node.drain.as_ref()?.deadline);
                if deadline.is_some_and(|deadline| deadline <= self.now) {
                    self.stop_attempts_on(node);
                }
            }
            Timer::Start(run) => self.end_jitter(run),
            Timer::Resume(job) => self.end_pause(job),
            Timer::StopJob(job) => self.continue_stopping(job),
            Timer::CompactRun(run) => self.compact_run(run),
            Timer::ExpireRun(run) => self.delete_summary(run),
            Timer::ExpireRequest(request) => self.delete_cached_reply(request),
            // This timer only makes the leader propose `Advance`, which serves the work queues.
            Timer::WorkItems => {}
            Timer::Postponed(work) => self.enqueue_work(work.into()),
            Timer::RetryInstances(tenant) => self.sync_tenant_later(tenant),
            Timer::Service(job) => self.reconcile_later(job),
            Timer::PerNodeServices(from) => self.wake_per_node_services(from),
            Timer::Health(attempt) => self.check_health_deadline(attempt),
            Timer::EventQueue(job) => self.recheck_event_queue(job),
            Timer::RetryStep(step) => self.continue_retry(step),
            Timer::CompactArray { step, from } => self.compact_step(step, from),
            Timer::ExpireDetails => self.compact_expired_runs(),
            Timer::QueueTimeout(run) => self.check_queue_timeout(run),
            Timer::ControlTimeout(task) => self.time_out_control_task(task),
            Timer::GangTimeout { step, .. } => self.check_gang_timeout(step, timer),
            Timer::ServiceStall { run, progress, checks } => self.check_stall(run, progress, checks),
            Timer::Deadline(run) => self.on_deadline(run),
            Timer::Missing { job, logical_date } => self.on_missed_run(job, logical_date),
        }
    }

    pub(super) fn arm(&mut self, at: Timestamp, timer: Timer) {
        self.state.tables.timers.insert((at, timer), ());
    }

    pub(super) fn disarm(&mut self, at: Timestamp, timer: Timer) {
        self.state.tables.timers.remove(&(at, timer));
    }
}
