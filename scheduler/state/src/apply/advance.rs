//! The `Advance` command: processes all due timers except those that fire schedules.

use berth_types::command::reply::Reply;
use berth_types::id::JobHandle;
use berth_types::model::{TaskState, Timer};
use berth_types::time::{Millis, Timestamp};

use super::Change;

impl Change<'_> {
    /// Processes due timers, except those that fire schedules, until the Raft log entry's work budget is
    /// exhausted. The remaining timers stay due.
    pub(super) fn advance(&mut self) -> Reply {
        let later = (self.now + Millis(1), Timer::Fire(JobHandle(0)));
        let due: Vec<(Timestamp, Timer)> = self
            .state
            .tables
            .timers
            .range(..later)
            .map(|(key, ())| *key)
            .filter(|(_, timer)| !matches!(timer, Timer::Fire(_)))
            .take(self.budget)
            .collect();
        for (at, timer) in due {
            if !self.try_spend() {
                break;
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
        Reply::Done
    }

    fn handle_timer(&mut self, timer: Timer) {
        match timer {
            // Firing a schedule needs time zone data, so the leader computes the scheduled times and proposes
            // them as commands.
            Timer::Fire(_) => {}
            Timer::Retry(task) => {
                let due = self.state.tables.tasks.get(task).map(|task| &task.state);
                if let Some(TaskState::Backoff { .. }) = due {
                    self.ready_task(task);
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
            Timer::ClearUnhealthy(node) => self.end_cooldown(node),
            Timer::StopJob(job) => self.continue_stopping(job),
            Timer::CompactRun(run) => self.compact_run(run),
            Timer::ExpireRun(run) => self.delete_summary(run),
            Timer::ExpireRequest(request) => self.delete_cached_reply(request),
            // Pending work items are processed at the end of every command.
            Timer::WorkItems => {}
            Timer::Postponed(work_item) => self.enqueue_work(work_item),
            Timer::EventQueue(job) => self.recheck_event_queue(job),
            Timer::RetryStep(step) => self.continue_retry(step),
            Timer::CompactArray { step, from } => self.compact_step(step, from),
            Timer::ExpireDetails => self.compact_expired_runs(),
            Timer::QueueTimeout(run) => self.check_queue_timeout(run),
            Timer::GangTimeout { step, .. } => self.check_gang_timeout(step, timer),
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
