//! Tracks which attempts of a task remain to be printed.

use std::collections::VecDeque;

use berth_client::api::TaskView;

/// The read position within one task's attempts.
#[derive(Debug, Default)]
pub(super) struct TaskCursor {
    pub(super) task: TaskView,
    /// Number of the latest attempt queued for reading, or 0 if there is none.
    pub(super) latest: u32,
    /// The attempt being read, or the last one read.
    pub(super) current: Option<u32>,
    pub(super) next: VecDeque<u32>,
    /// True while the task's logs are being read, or the task is waiting for a log stream.
    pub(super) busy: bool,
}

impl TaskCursor {
    /// Queues attempts that have started but have not been read: the latest one when the task is first seen,
    /// and every new one after that. If `only` is set, only that attempt is queued. Returns true if a log
    /// stream now has to be opened for the task.
    pub(super) fn observe(&mut self, task: TaskView, only: Option<u32>) -> bool {
        let is_new = self.task.name.is_empty();
        let started: Vec<u32> = task
            .attempts
            .iter()
            .filter(|attempt| attempt.started_at.is_some() && only.is_none_or(|only| only == attempt.number))
            .map(|attempt| attempt.number)
            .collect();
        if is_new {
            self.latest = started.last().map_or(0, |last| last.saturating_sub(1));
        }
        self.task = task;

        for number in started {
            if number > self.latest {
                self.latest = number;
                self.next.push_back(number);
            }
        }

        if self.busy || self.next.is_empty() {
            return false;
        }
        self.busy = true;
        true
    }
}

#[cfg(test)]
mod tests {
    use berth_client::api::AttemptView;

    use super::*;

    fn task(started: &[bool]) -> TaskView {
        let attempt = |(number, started): (u32, &bool)| AttemptView {
            number,
            started_at: started.then_some(berth_client::time::timestamp(1)),
            ..AttemptView::default()
        };
        TaskView {
            name: "load".into(),
            attempts: (1..).zip(started).map(attempt).collect(),
            ..TaskView::default()
        }
    }

    #[test]
    fn reads_latest_attempt_then_each_retry() {
        let mut cursor = TaskCursor::default();
        assert!(cursor.observe(task(&[true, true]), None));
        assert_eq!(cursor.next, [2]);
        // The third attempt never started, so it has no output. Later attempts queue behind the second.
        assert!(!cursor.observe(task(&[true, true, false, true]), None));
        assert!(!cursor.observe(task(&[true, true, false, true, true]), None));
        assert_eq!(cursor.next, [2, 4, 5]);
    }

    #[test]
    fn reads_pending_task_from_first_attempt() {
        let mut cursor = TaskCursor::default();
        assert!(!cursor.observe(task(&[false]), None));
        assert!(cursor.observe(task(&[true]), None));
        assert_eq!(cursor.next, [1]);
    }

    #[test]
    fn reads_only_the_requested_attempt() {
        let mut cursor = TaskCursor::default();
        assert!(cursor.observe(task(&[true, true, true]), Some(2)));
        assert_eq!(cursor.next, [2]);
    }
}
