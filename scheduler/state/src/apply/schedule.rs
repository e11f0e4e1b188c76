//! Begins and ends the schedule of a job, and sets its timer.

use berth_types::id::JobHandle;
use berth_types::job_spec::Schedule;
use berth_types::model::{Cursor, Job, Superseded, Timer};
use berth_types::time::Timestamp;

use super::Change;

impl Change<'_> {
    /// Ends a job's schedule. If due instants are not decided yet, the leader records an outcome for them
    /// later: `apply` itself computes no instants.
    pub(super) fn end_schedule(&mut self, job: JobHandle, schedule: Option<&Schedule>) {
        let now = self.now;
        self.change_schedule(job, |job| {
            let Some((schedule, cursor)) = schedule.zip(job.cursor.take()) else { return };
            if cursor.last < now && cursor.next.is_some_and(|next| next <= now) {
                let Cursor { generation, last, .. } = cursor;
                let when = schedule.when.clone();
                job.superseded.push(Superseded { generation, when, last, until: now });
            }
        });
    }

    /// Starts a new generation of the schedule. It fires only instants after `last`. The leader finds the first
    /// one. `left` is how many instants are left of a schedule that was suspended.
    pub(super) fn begin_schedule(
        &mut self,
        job: JobHandle,
        schedule: Option<&Schedule>,
        left: Option<u32>,
        last: Timestamp,
    ) {
        self.change_schedule(job, |job| {
            job.generation += 1;
            let generation = job.generation;
            job.cursor = schedule.map(|schedule| {
                let left = left.or(schedule.count);
                Cursor { generation, last, next: Some(last).filter(|_| left != Some(0)), left }
            });
        });
    }

    /// Changes the state of a job's schedules, and sets its timer to match.
    pub(super) fn change_schedule(&mut self, handle: JobHandle, change: impl FnOnce(&mut Job)) {
        let (before, after) = self.state.tables.jobs.update(handle, |job| {
            let before = job.due_at();
            change(job);
            (before, job.due_at())
        });
        if let Some(instant) = before {
            self.disarm(instant, Timer::Fire(handle));
        }
        if let Some(instant) = after {
            self.arm(instant, Timer::Fire(handle));
        }
    }
}
