//! Selects the logical dates of a backfill, based on the state at the time of the request.
//!
//! A backfill runs a job for past scheduled times, which become the runs' *logical dates*. The `Backfill`
//! handler calls `select`, which lists the job's dates in the requested range and filters them by mode. If a
//! daily job succeeded on May 1, failed on May 2 and did not run on May 3, mode `missing` selects May 3,
//! `failed` selects May 2 and 3, and `all` selects all three. Omissions that could surprise the user are
//! explained in the reply.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use berth_calendar::ScheduleCache;
use berth_planner::due::timetable::{Error, Timetable};
use berth_planner::health;
use berth_proto::v1::{BackfillMode, BackfillRequest, ErrorCode};
use berth_state::State;
use berth_state::apply::backfill::LOGICAL_DATES_MAX;
use berth_state::outcomes::DateStatus;
use berth_types::command::reply::Reply;
use berth_types::id::{JobHandle, RequestId};
use berth_types::job_spec::UpstreamResult;
use berth_types::name::pluralize;
use berth_types::time::{RequestedDate, Timestamp};
use tonic::Status;

use crate::api::{error_status, invalid};

/// Maximum number of scheduled times to scan.
const SCANNED_MAX: usize = 100_000;

/// Returns the backfill of this job that an earlier request with this idempotency key started. A retry must
/// reuse it, because selecting the dates again would give a different result.
pub(super) fn find_existing(state: &State, job: JobHandle, key: RequestId) -> Option<u64> {
    let Reply::BatchStarted { id } = state.tables().requests().get(&key)?.reply else { return None };
    (state.tables().batches().get(&id)?.backfill()?.job == job).then_some(id)
}

#[derive(Debug, Default)]
pub(super) struct Selection {
    /// The dates to run, in the order in which their runs are requested.
    pub(super) dates: Vec<Timestamp>,
    /// The number of dates that were left out although their run failed.
    failed: u32,
    /// The number of dates that were left out because their day has succeeded under former triggers.
    moved: u32,
    /// The commands for the dates that were left out because they failed with other values than the defaults.
    reruns: Vec<String>,
    /// When the current schedule came into force, if the range begins before that.
    edit: Option<Timestamp>,
}

impl Selection {
    /// Points out the dates in the range that will still have no successful run after the backfill.
    pub(super) fn exclusions(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for (count, reason) in [
            (self.failed, "whose run failed; use mode `failed` to retry"),
            (self.moved, "whose day succeeded before the job's triggers changed; use mode `all` to repeat"),
        ] {
            if count > 0 {
                lines.push(format!("not included: {} {reason}", pluralize(count, "date")));
            }
        }

        if let Some(command) = self.reruns.first() {
            lines.push(format!(
                "not included: {} whose run failed with other parameters than the defaults; start with {command}",
                pluralize(self.reruns.len() as u64, "date")
            ));
        }

        if let Some(edit) = self.edit {
            lines.push(format!(
                "not included: times before {} that only the current schedule has, because an earlier one was in force",
                edit.rfc3339()
            ));
        }
        lines
    }
}

pub(super) fn select(
    state: &State,
    job: JobHandle,
    request: &BackfillRequest,
    now: Timestamp,
) -> Result<Selection, Status> {
    let timetable = Timetable::of(state, job);
    let (from, until) = requested_range(&timetable, request, now)?.into_inner();
    let range = from..=until.min(state.time());
    let candidates = dates_in_range(state, job, &timetable, range)?;

    // The state retains only a job's recent outcomes. An older date would look as if it had never run, and
    // would be repeated although the mode asks to leave successes alone.
    let mode = request.mode();
    let evicted_until = state.job(job).evicted_until;
    if mode != BackfillMode::All && candidates.first().is_some_and(|first| Some(*first) <= evicted_until) {
        let message = "the start time is earlier than the job's retained history (see `berth job history`); \
            choose a later start time, or use mode `all`";
        return Err(invalid("from", message));
    }

    // If the schedule has moved from 02:00 to 04:00, a day that succeeded at 02:00 has no outcome for 04:00.
    // Find such dates, so that their days do not run twice.
    let moved =
        timetable.former_times(&mut ScheduleCache::default(), &candidates).map_err(cannot_backfill)?;

    let mut selection = Selection { edit: timetable.edit_after(from), ..Selection::default() };
    for date in candidates {
        // A backfill uses the job's default parameters. If this date failed with other values, a success with
        // the defaults would hide that failure, so give the user the command that repeats it instead.
        if mode != BackfillMode::All
            && let Some(remedy) = health::remedy_for_failed_values(state, job, date)
        {
            selection.reruns.push(remedy.describe(state));
            continue;
        }

        match (mode, state.date_status(job, date)) {
            (BackfillMode::All, _) => selection.dates.push(date),
            _ if state.is_backfilled(job, date, request.no_downstream) => {}
            _ if moved.contains_key(&date) => selection.moved += 1,
            (_, DateStatus::Unfinished(_)) => {}

            // A date that has succeeded gets here if a downstream job lacks its run. The requested run is
            // then skipped, but triggers that job.
            (_, DateStatus::Missing | DateStatus::Succeeded)
            | (BackfillMode::Failed, DateStatus::Failed(_)) => {
                selection.dates.push(date);
            }
            (BackfillMode::Missing | BackfillMode::Unspecified, DateStatus::Failed(_)) => {
                selection.failed += 1;
            }
        }
    }

    if selection.dates.len() > LOGICAL_DATES_MAX {
        return Err(too_many_dates());
    }
    if request.newest_first {
        selection.dates.reverse();
    }
    Ok(selection)
}

/// Parses the request's `from` and `until`. The end defaults to `now`.
fn requested_range(
    timetable: &Timetable<'_>,
    request: &BackfillRequest,
    now: Timestamp,
) -> Result<RangeInclusive<Timestamp>, Status> {
    let span = |field: &str, text: &str| match RequestedDate::parse(text) {
        Some(date) => Ok(timetable.requested_span(&ScheduleCache::default(), date, now)),
        None => Err(invalid(field, RequestedDate::EXPECTED)),
    };

    let from = *span("from", &request.from)?.start();
    let until = if request.until.is_empty() { now } else { *span("until", &request.until)?.end() };
    if from > until {
        return Err(invalid(
            "until",
            "the end of the range, which defaults to now, is earlier than its start",
        ));
    }

    Ok(from..=until)
}

/// Returns a job's logical dates in an inclusive range. They are the times of its schedule. If it has none,
/// they are the times that its upstream schedules have in common, and the dates in its own history.
fn dates_in_range(
    state: &State,
    job: JobHandle,
    timetable: &Timetable<'_>,
    range: RangeInclusive<Timestamp>,
) -> Result<BTreeSet<Timestamp>, Status> {
    let spec = state.spec(state.job(job).spec);
    if spec.after.as_ref().is_some_and(|after| after.on != UpstreamResult::Succeeded) {
        let message = "cannot backfill a job with `on: failed` or `on: ended`, because only an upstream \
            run can trigger it; use `berth job run JOB --as-of TIME`";
        return Err(invalid("job", message));
    }

    let history = state.tables().outcomes().range((job, Timestamp(0))..=(job, Timestamp::MAX));
    let mut history = history.map(|((_, date), _)| *date).peekable();
    if !timetable.has_schedule() && history.peek().is_none() {
        let message = "cannot backfill a job that has no schedule, no scheduled upstream job and no \
            history; use `berth job run JOB --as-of TIME`";
        return Err(invalid("job", message));
    }

    let times = timetable
        .requested_times(&mut ScheduleCache::default(), range.clone(), SCANNED_MAX + 1)
        .map_err(cannot_backfill)?;
    if times.len() > SCANNED_MAX {
        return Err(too_many_dates());
    }

    let mut dates = BTreeSet::from_iter(times);
    if spec.schedule.is_none() {
        dates.extend(history.filter(|date| range.contains(date)));
    }
    Ok(dates)
}

fn cannot_backfill(error: Error) -> Status {
    error_status(ErrorCode::Invalid, format!("cannot backfill the job: {error}"))
}

/// The error for a range that exceeds either `LOGICAL_DATES_MAX` or `SCANNED_MAX`.
fn too_many_dates() -> Status {
    let message = "a backfill can run at most 10,000 dates and examine at most 100,000 scheduled times; \
        choose a shorter range";
    invalid("range", message)
}

#[cfg(test)]
mod tests {
    use berth_planner::testing::Leader;
    use berth_state::testing::{Cluster, every, submit};
    use berth_types::fixtures::{test_job, test_task, timestamp};
    use berth_types::job_spec::{JobSpec, Overlap, Pattern, Recurrence, Schedule, UpstreamJobs};
    use berth_types::reason::EndReason;
    use berth_types::time::Millis;

    use super::*;

    #[test]
    fn size_error_states_both_limits() {
        assert_eq!((LOGICAL_DATES_MAX, SCANNED_MAX), (10_000, 100_000));
        let status = too_many_dates();
        let text = status.message();
        assert!(text.contains("10,000 dates") && text.contains("100,000 scheduled times"), "{text}");
    }

    #[test]
    fn other_triggers_make_no_finished_day_missing() {
        const HOUR: u64 = 3_600_000;
        let job = |name: &str| test_job(name, vec![test_task("t", &[])]);
        let scheduled = |name: &str, hours: u64| JobSpec {
            schedule: every(Millis(hours * HOUR), Overlap::Skip),
            ..job(name)
        };
        let after = |name: &str, upstream: &str| JobSpec {
            after: Some(UpstreamJobs::from_entries([upstream])),
            ..job(name)
        };

        for edit in [after("report", "daily"), scheduled("report", 24), after("load", "daily")] {
            let mut cluster = Cluster::new();
            cluster.now = Timestamp(30 * HOUR);
            let specs = [scheduled("daily", 24), scheduled("load", 7), after("report", "load")];
            let [_, load, report] = specs.map(|spec| match cluster.execute(submit(spec, None)) {
                Reply::Submitted { job, .. } => job,
                other => panic!("{other:?}"),
            });
            cluster.fire_all();

            cluster.now = Timestamp(35 * HOUR);
            let node = cluster.node("n1");
            cluster.fire_all();
            for job in [load, report] {
                let run = cluster.state.index().running_runs_of(job).next().unwrap();
                let attempt = cluster.place(cluster.task(run, 0, 0), node).unwrap();
                cluster.end(attempt, EndReason::Succeeded);
            }

            cluster.now = Timestamp(50 * HOUR);
            cluster.execute(submit(edit, None));
            let request = BackfillRequest { from: "1d".into(), ..BackfillRequest::default() };
            let selection = select(&cluster.state, report, &request, cluster.now).unwrap();
            assert_eq!((selection.dates, selection.moved), (vec![Timestamp(48 * HOUR)], 1));
        }
    }

    #[test]
    fn range_includes_its_last_day_in_the_time_zone_of_the_job() {
        let pattern = Pattern::Cron("0 2,23 * * *".into());
        let when = Recurrence { timezone: "America/New_York".into(), ..Recurrence::new(pattern) };
        let schedule = Some(Schedule::new(when, Overlap::Skip));
        let spec = JobSpec { schedule, ..test_job("load", vec![test_task("t", &[])]) };
        let mut cluster = Cluster::new();
        cluster.now = timestamp("2026-12-22T12");
        let Reply::Submitted { job, .. } = cluster.execute(submit(spec, None)) else { panic!() };

        let dates = |from: &str, until: &str| {
            let request =
                BackfillRequest { from: from.into(), until: until.into(), ..BackfillRequest::default() };
            select(&cluster.state, job, &request, cluster.now).ok().map(|selection| selection.dates)
        };
        let expected = Some(vec![timestamp("2026-12-20T07"), timestamp("2026-12-21T04")]);
        assert_eq!(dates("2026-12-20", "2026-12-20"), expected);
        assert_eq!(dates("2d", "2d"), expected);
        assert_eq!(dates("0d", ""), Some(vec![timestamp("2026-12-22T07")]));
        assert_eq!(dates("2026-12-21", "2026-12-20"), None);
    }
}
