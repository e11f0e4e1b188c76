//! `Advance`: does what the due timers ask for, except the fires of schedules.

use berth_types::command::reply::Reply;
use berth_types::id::JobHandle;
use berth_types::model::{TaskState, Timer};
use berth_types::time::{Millis, Timestamp};

use super::Change;

impl Change<'_> {
    /// Handles the timers that are due, except fires, until this entry has no more room. The others stay due.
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
        for (instant, timer) in due {
            if !self.spend() {
                break;
            }
            self.disarm(instant, timer);
            self.expire(timer);
        }
        Reply::Done
    }

    fn expire(&mut self, timer: Timer) {
        match timer {
            // The leader decides fires, because it knows time zones. They arrive as commands.
            Timer::Fire(_) => {}
            Timer::Retry(task) => {
                let due = self.state.tables.tasks.get(task).map(|task| &task.state);
                if let Some(TaskState::Backoff { .. }) = due {
                    self.ready_task(task);
                }
            }
            Timer::Cancel(run) => {
                if self.state.tables.runs.get(run).is_some() {
                    self.sweep_cancelled(run);
                }
            }
            Timer::Evacuate(node) => self.evacuate(node),
            Timer::DrainDeadline(node) => {
                // An earlier drain may have armed this timer.
                let deadline =
                    self.state.tables.nodes.get(node).and_then(|node| node.drain.as_ref()?.deadline);
                if deadline.is_some_and(|deadline| deadline <= self.now) {
                    self.stop_attempts_on(node);
                }
            }
            Timer::Begin(run) => {
                if self.state.tables.runs.get(run).is_some() {
                    self.begin_run(run);
                }
            }
            Timer::Resume(job) => self.end_pause(job),
            Timer::Trouble(node) => self.try_node_again(node),
            Timer::StopJob(job) => self.go_on_stopping(job),
            Timer::Collapse(run) => self.collapse_run(run),
            Timer::ForgetRun(run) => self.forget_run(run),
            Timer::ForgetRequest(request) => self.forget_request(request),
            // Each command ends with the chores.
            Timer::Chores => {}
            Timer::Inbox(job) => self.look_at_inbox(job),
            Timer::RetryStep(step) => self.go_on_retrying(step),
            Timer::Compact { step, from } => self.compact_step(step, from),
            Timer::ForgetDetails => self.forget_details(),
            Timer::Timeout(run) => self.check_timeout(run),
            Timer::QueueTimeout(run) => self.check_queue_timeout(run),
            Timer::GangTimeout { step, .. } => self.check_gang_timeout(step, timer),
            Timer::Deadline(run) => self.deadline_passed(run),
            Timer::Missing { job, nominal } => self.instant_missed(job, nominal),
        }
    }

    pub(super) fn arm(&mut self, instant: Timestamp, timer: Timer) {
        self.state.tables.timers.insert((instant, timer), ());
    }

    pub(super) fn disarm(&mut self, instant: Timestamp, timer: Timer) {
        self.state.tables.timers.remove(&(instant, timer));
    }
}
