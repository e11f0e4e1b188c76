//! The overlap policy of a schedule that sets none (`docs/concepts/schedules.md#concurrency-limit-and-overlap`).
//!
//! Skipping a time is harmless only if the next run does the same work. That holds for a job that polls every few minutes,
//! but not for one whose runs each stand for a day, a window or a date.

use super::template::{Piece, Template, Variable};
use super::{Calendar, JobSpec, Missed, Overlap, Pattern, Recurrence, ScheduleOwner, TaskSpec};
use crate::time::Timestamp;

/// The environment variable in which a task gets its logical date.
const LOGICAL_DATE_VARIABLE: &str = "BERTH_LOGICAL_DATE";
/// Sampling from a fixed time gives a spec the same meaning whenever it is read. By this one, every zone is past the epoch.
const SAMPLED_SINCE: Timestamp = Timestamp(24 * 3_600_000);

impl JobSpec {
    /// Replaces the overlap policy of the job's schedule, if it has one, with the default.
    pub fn with_default_overlap(mut self, calendar: &mut dyn Calendar) -> JobSpec {
        let needs_every_time = self.needs_every_time(calendar);
        if let Some(schedule) = &mut self.schedule {
            schedule.overlap = if needs_every_time { Overlap::BufferAll } else { Overlap::Skip };
        }
        self
    }

    fn needs_every_time(&self, calendar: &mut dyn Calendar) -> bool {
        let Some(schedule) = &self.schedule else { return false };

        // Runs that are caught up, or that have moved to the same business day, are due together.
        let are_due_together = schedule.catch_up.missed == Missed::All || schedule.when.moves_times();
        if are_due_together || self.has_windows() || self.after.is_some() || names_one_time(&schedule.when) {
            return true;
        }

        let owner = ScheduleOwner { tenant: &self.tenant, job: &self.name, calendar: None };
        schedule.when.daily_days(calendar, owner, SAMPLED_SINCE).is_some()
            || self.tells_times_apart(calendar, owner, &schedule.when)
    }

    /// Returns true if the job gives each scheduled time another date value than the one before it.
    fn tells_times_apart(
        &self,
        calendar: &mut dyn Calendar,
        owner: ScheduleOwner<'_>,
        when: &Recurrence,
    ) -> bool {
        let defaults = self.params.iter().filter_map(|param| param.default.as_ref());
        let templates = Vec::from_iter(self.tasks.iter().flat_map(TaskSpec::templates).chain(defaults));

        let mut texts = templates.iter().flat_map(|template| template.pieces()).filter_map(Piece::text);
        let mut expressions = Vec::new();
        for variable in templates.iter().copied().flat_map(Template::variables) {
            match variable {
                Variable::RunLogicalDate => return true,
                Variable::Date(expression) => expressions.push(expression),
                _ => {}
            }
        }
        if texts.any(|text| text.contains(LOGICAL_DATE_VARIABLE)) {
            return true;
        }

        let mut times = Vec::new();
        while !expressions.is_empty()
            && times.len() < Recurrence::SAMPLED_TIMES
            && let Some(time) =
                calendar.next_after(when, owner, times.last().copied().unwrap_or(SAMPLED_SINCE))
        {
            times.push(time);
        }

        let local = Vec::from_iter(times.into_iter().map(|time| calendar.wall_clock(&when.timezone, time)));
        let differ = |pair: &[Timestamp]| {
            expressions.iter().any(|date| date.render_utc(pair[0]) != date.render_utc(pair[1]))
        };
        !expressions.is_empty() && local.windows(2).all(differ)
    }
}

/// Returns true for a cron expression with one minute and one hour. Most are like that, and need no sample.
fn names_one_time(when: &Recurrence) -> bool {
    let [Pattern::Cron(text)] = &when.patterns[..] else { return false };
    let is_number = |field: &str| field.bytes().all(|byte| byte.is_ascii_digit());
    text.split_whitespace().count() == 5 && text.split_whitespace().take(2).all(is_number)
}
