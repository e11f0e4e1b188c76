//! Selects the logical dates of a backfill, based on the state at the time of the request.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use berth_calendar::{CompiledSchedule, SearchBudget};
use berth_proto::v1::{BackfillMode, BackfillRequest};
use berth_state::State;
use berth_state::apply::backfill::LOGICAL_DATES_MAX;
use berth_state::outcomes::DateStatus;
use berth_types::command::reply::Reply;
use berth_types::id::{JobHandle, RequestId};
use berth_types::job_spec::UpstreamResult;
use berth_types::name::pluralize;
use berth_types::time::{Millis, Timestamp};
use tonic::Status;

use crate::api::invalid;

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
}

impl Selection {
    /// Points out the dates in the range that will still have no successful run after the backfill. The CLI
    /// recognizes this note by its first words, to keep it while it waits for the batch.
    pub(super) fn note(&self) -> Option<String> {
        let dates = pluralize(self.failed, "date");
        (self.failed > 0)
            .then(|| format!("not included: {dates} whose run failed; use mode `failed` to retry"))
    }
}

pub(super) fn select(state: &State, job: JobHandle, request: &BackfillRequest) -> Result<Selection, Status> {
    if request.from_ms > request.until_ms {
        return Err(invalid("until_ms", "the end of the range is earlier than its start"));
    }
    let until = Timestamp(request.until_ms).min(state.time());
    let candidates = dates_in_range(state, job, Timestamp(request.from_ms), until)?;
    let mode = request.mode();
    let evicted_until = state.job(job).evicted_until;
    if mode != BackfillMode::All && candidates.first().is_some_and(|first| Some(*first) <= evicted_until) {
        let message = "the start time is earlier than the job's retained history (see `berth job history`); \
            choose a later start time, or use mode `all`";
        return Err(invalid("from_ms", message));
    }
    let mut selection = Selection::default();
    for date in candidates {
        match (mode, state.date_status(job, date)) {
            (BackfillMode::All, _) => selection.dates.push(date),
            _ if state.is_backfilled(job, date, request.no_downstream) => {}
            (_, DateStatus::Unfinished(_)) => {}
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

/// Returns a job's logical dates in an inclusive range. They are the times of its schedule. If it has none,
/// they are the times that its upstream schedules have in common, and the dates in its own history.
fn dates_in_range(
    state: &State,
    job: JobHandle,
    from: Timestamp,
    until: Timestamp,
) -> Result<BTreeSet<Timestamp>, Status> {
    let spec = state.spec(state.job(job).spec);
    if spec.after.as_ref().is_some_and(|after| after.on != UpstreamResult::Succeeded) {
        let message = "cannot backfill a job with `on: failed` or `on: ended`, because only an upstream \
            run can trigger it; use `berth job run JOB --as-of TIME`";
        return Err(invalid("job", message));
    }
    let mut schedules = Vec::new();
    let mut budget = SearchBudget::default();
    for source in state.scheduled_sources(job) {
        let source = state.job(source);
        if let Some(schedule) = &state.spec(source.spec).schedule {
            let owner = state.schedule_owner(source.tenant, &source.name, &schedule.when);
            let compiled = budget.compile(&schedule.when, owner);
            schedules.push(
                compiled.ok_or_else(|| invalid("job", "a schedule is invalid or has too many exceptions"))?,
            );
        }
    }
    let history = state.tables().outcomes().range((job, Timestamp(0))..=(job, Timestamp::MAX));
    let mut history = history.map(|((_, date), _)| *date).peekable();
    if schedules.is_empty() && history.peek().is_none() {
        let message = "cannot backfill a job that has no schedule, no scheduled upstream job and no \
            history; use `berth job run JOB --as-of TIME`";
        return Err(invalid("job", message));
    }
    let mut dates = common_times(&schedules, from..=until, &mut budget).ok_or_else(too_many_dates)?;
    if spec.schedule.is_none() {
        dates.extend(history.filter(|date| (from..=until).contains(date)));
    }
    Ok(dates)
}

/// Returns the times in an inclusive range that are in every schedule, or `None` if the range is too long to
/// scan.
fn common_times(
    schedules: &[CompiledSchedule],
    range: RangeInclusive<Timestamp>,
    budget: &mut SearchBudget,
) -> Option<BTreeSet<Timestamp>> {
    let (mut from, until) = range.into_inner();
    let mut times = BTreeSet::new();
    for _ in 0..=SCANNED_MAX {
        let next = schedules.iter().map(|schedule| budget.next_after(schedule, from - Millis(1)));
        let next = next.collect::<Option<BTreeSet<Timestamp>>>().unwrap_or_default();
        if budget.is_exhausted() {
            break;
        }
        let Some(&latest) = next.last().filter(|latest| **latest <= until) else { return Some(times) };
        from = latest;
        if next.len() == 1 {
            times.insert(latest);
            from = latest + Millis(1);
        }
    }
    None
}

/// The error for a range that exceeds either `LOGICAL_DATES_MAX` or `SCANNED_MAX`.
fn too_many_dates() -> Status {
    let message = "a backfill can run at most 10,000 dates and examine at most 100,000 scheduled times; \
        choose a shorter range";
    invalid("range", message)
}

#[cfg(test)]
mod tests {
    use berth_types::job_spec::{Pattern, Recurrence, ScheduleOwner};

    use super::*;

    const HOUR_MS: u64 = 3_600_000;

    /// Returns the common hours on 1970-01-02 of schedules that fire at multiples of these hours.
    fn common_hours(periods: &[u64]) -> Vec<u64> {
        let compile = |period| {
            let when = Recurrence::new(Pattern::Cron(format!("0 */{period} * * *")));
            CompiledSchedule::new(&when, ScheduleOwner { tenant: "acme", job: "load", calendar: None })
                .unwrap()
        };
        let schedules: Vec<_> = periods.iter().map(compile).collect();
        let times = common_times(
            &schedules,
            Timestamp(24 * HOUR_MS)..=Timestamp(48 * HOUR_MS),
            &mut SearchBudget::default(),
        )
        .unwrap();
        times.iter().map(|time| time.0 / HOUR_MS - 24).collect()
    }

    #[test]
    fn note_starts_with_the_words_that_the_cli_recognizes() {
        let note = Selection { dates: Vec::new(), failed: 2 }.note().unwrap();
        assert!(note.starts_with("not included: 2 dates"), "{note}");
    }

    #[test]
    fn size_error_states_both_limits() {
        assert_eq!((LOGICAL_DATES_MAX, SCANNED_MAX), (10_000, 100_000));
        let status = too_many_dates();
        let text = status.message();
        assert!(text.contains("10,000 dates") && text.contains("100,000 scheduled times"), "{text}");
        assert!(!text.contains("until_ms"), "{text}");
    }

    #[test]
    fn common_times_are_in_every_schedule_and_include_both_ends() {
        assert_eq!(common_hours(&[6]), [0, 6, 12, 18, 24]);
        assert_eq!(common_hours(&[4, 6]), [0, 12, 24]);
        assert_eq!(common_hours(&[5, 7]), [0, 24]);
        assert!(common_hours(&[]).is_empty());
    }
}
