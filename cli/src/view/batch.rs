//! Renders the plans, progress and reports of backfills and repairs.
//!
//! Both are batches of runs. A backfill runs one job for a range of scheduled dates. A repair rebuilds some
//! time windows of a job's data, such as single hours or days, and everything downstream of them, so it can
//! span jobs and tenants. A batch in the `Planned` state is only a preview.

use berth_client::api::{BatchKind, BatchState, BatchView, DateState, RepairedJob};
use berth_client::time;
use berth_spec::escape;
use berth_types::name::pluralize;

use super::lineage::{hidden, is_whole, range_names};
use super::run::assignments;
use crate::output::table::Table;
use crate::output::units;

/// Maximum number of failed or skipped dates that a report names.
const DATES_SHOWN: usize = 10;

pub(crate) fn list(batches: &[BatchView], now_ms: u64) -> String {
    let mut table = Table::new(["BATCH", "KIND", "JOB", "RANGE", "STATE", "DONE", "FAILED", "STARTED", "BY"])
        .right([0, 5, 6]);
    for batch in batches {
        table.row([
            batch.id.to_string(),
            batch.kind().to_string(),
            format!("{}/{}", batch.tenant, batch.job),
            batch.range.clone(),
            batch.state().to_string(),
            format!("{}/{}", batch.succeeded + batch.skipped, batch.total),
            batch.failed.to_string(),
            units::relative(now_ms, time::timestamp_ms(batch.created_at)),
            batch.by.clone(),
        ]);
    }
    table.render()
}

/// A one-line summary, followed by what the batch is waiting for.
pub(crate) fn progress(batch: &BatchView) -> String {
    let id = batch.id;
    let kind = batch.kind();
    let state = batch.state();
    format!("{kind} {id} is {state}: {}\n{}", counts(batch), note(batch)).trim_end().to_owned()
}

pub(crate) fn show(batch: &BatchView) -> String {
    let BatchView { id, tenant, job, range, max_parallel, .. } = batch;
    let kind = batch.kind();
    let state = batch.state();

    let mut subject = format!("of {tenant}/{job} {range}").trim_end().to_owned();
    if !batch.params.is_empty() {
        subject.push_str(&format!(" with {}", assignments(&batch.params)));
    }

    let is_planned = state == BatchState::Planned;
    let head = match (is_planned, kind) {
        (true, BatchKind::Backfill) if batch.total == 0 => {
            format!("{tenant}/{job}: nothing to backfill in that range")
        }
        (true, BatchKind::Backfill) => {
            format!("a backfill {subject} would run {}, {max_parallel} at a time", total(batch))
        }
        (true, _) => format!("a {kind} {subject} would rebuild {}, {max_parallel} at a time", total(batch)),
        (false, _) => {
            let took = match batch.ended_at.map(time::timestamp_ms) {
                Some(ended_ms) => {
                    let elapsed_ms = ended_ms.saturating_sub(time::timestamp_ms(batch.created_at));
                    format!(" after {}", units::duration(elapsed_ms))
                }
                None => String::new(),
            };
            format!("{kind} {id} {subject}: {state}{took}, {}", counts(batch))
        }
    };

    let details = if kind == BatchKind::Backfill { dates(batch) } else { jobs(batch) };
    let mut text = format!("{}\n{details}{}{}", escape(&head), note(batch), hidden(batch.hidden));
    if is_planned && batch.hidden > 0 {
        text.push_str("those time windows would be marked stale, and their tenants would be notified\n");
    }

    let estimated_ms = time::duration_ms(batch.estimated);
    if estimated_ms > 0 {
        let what = if is_planned { "estimated duration" } else { "estimated time remaining" };
        text.push_str(&format!(
            "\n{what}: about {}, based on past runs and assuming free capacity\n",
            units::duration(estimated_ms)
        ));
    }

    match state {
        BatchState::Running | BatchState::Waiting => {
            text + &format!("to wait for it: berth batch wait {id}\n")
        }
        BatchState::Paused => text + &format!("to resume it: berth batch resume {id}\n"),
        _ => text,
    }
}

fn total(batch: &BatchView) -> String {
    if batch.kind() == BatchKind::Backfill {
        return pluralize(batch.total, "date");
    }

    let has_only_tables =
        batch.range.is_empty() && batch.jobs.iter().flat_map(|job| &job.ranges).all(is_whole);
    pluralize(batch.total, if has_only_tables { "table" } else { "window" })
}

fn counts(batch: &BatchView) -> String {
    let verb = if batch.kind() == BatchKind::Backfill { "succeeded" } else { "rebuilt" };
    let done = format!("{} of {} {verb}", batch.succeeded, total(batch));
    let others = nonzero([(batch.skipped, "skipped"), (batch.failed, "failed")]);
    [done].into_iter().chain(others).collect::<Vec<_>>().join(", ")
}

fn nonzero<const N: usize>(counts: [(u32, &str); N]) -> impl Iterator<Item = String> {
    counts.into_iter().filter(|(count, _)| *count > 0).map(|(count, what)| format!("{count} {what}"))
}

fn note(batch: &BatchView) -> String {
    let exclusions = batch.exclusions.iter().map(String::as_str);
    exclusions.chain(batch.note.lines()).map(|line| escape(line) + "\n").collect()
}

/// Lists all dates of a planned backfill, or else those that failed or were skipped.
fn dates(batch: &BatchView) -> String {
    if batch.state() == BatchState::Planned {
        return batch
            .dates
            .iter()
            .map(|date| units::timestamp(time::timestamp_ms(date.logical_date)) + "\n")
            .collect();
    }

    let line = |state: DateState, label: &str| {
        let mut dates = batch.dates.iter().filter(|date| date.state() == state);
        let shown: Vec<_> = dates
            .by_ref()
            .take(DATES_SHOWN)
            .map(|date| units::timestamp(time::timestamp_ms(date.logical_date)))
            .collect();
        match dates.count() {
            _ if shown.is_empty() => String::new(),
            0 => format!("{label}: {}\n", shown.join(", ")),
            more => format!("{label}: {} and {more} more\n", shown.join(", ")),
        }
    };
    line(DateState::Skipped, "skipped because no run was needed") + &line(DateState::Failed, "failed")
}

/// A table of the jobs that a repair affects.
fn jobs(batch: &BatchView) -> String {
    let mut table =
        Table::new(["JOB", "WINDOWS", "COUNT", "STATE", "TIME PER RUN", "CPU TIME"]).right([2, 4, 5]);
    let duration_or_dash = |ms| if ms == 0 { "-".to_owned() } else { units::duration(ms) };
    for job in &batch.jobs {
        table.row([
            format!("{}/{}", job.tenant, job.job),
            range_names(&job.ranges),
            job.total.to_string(),
            job_counts(batch, job),
            duration_or_dash(time::duration_ms(job.estimated_run)),
            duration_or_dash(job.core_ms),
        ]);
    }
    format!("\n{}", table.render())
}

fn job_counts(batch: &BatchView, job: &RepairedJob) -> String {
    let rest =
        job.total.saturating_sub(job.succeeded + job.skipped + job.running + job.failed + job.left_stale);
    let counts = [
        (job.succeeded, "rebuilt"),
        (job.skipped, "skipped, as their inputs are unchanged"),
        (job.running, "running"),
        (job.failed, "failed"),
        (rest, if batch.ended_at.is_some() { "not rebuilt" } else { "pending" }),
        (job.left_stale, "left stale"),
    ];
    nonzero(counts).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use berth_client::api::BackfillDate;

    use super::*;

    #[test]
    fn backfill_report_names_skipped_and_failed_dates() {
        let date = |day: u64, state: DateState| BackfillDate {
            logical_date: Some(time::timestamp(day * 86_400_000)),
            state: state.into(),
        };
        let batch = BatchView {
            id: 3,
            kind: BatchKind::Backfill.into(),
            state: BatchState::Failed.into(),
            total: 3,
            succeeded: 1,
            skipped: 1,
            failed: 1,
            note: "fix the job".into(),
            dates: vec![
                date(0, DateState::Succeeded),
                date(1, DateState::Skipped),
                date(2, DateState::Failed),
            ],
            ..Default::default()
        };
        let expected = "backfill 3 is failed: 1 of 3 dates succeeded, 1 skipped, 1 failed\nfix the job";
        assert_eq!(progress(&batch), expected);
        let report = show(&batch);
        assert!(report.contains("no run was needed: 1970-01-02"), "{report}");
        assert!(report.contains("\nfailed: 1970-01-03") && report.ends_with("fix the job\n"), "{report}");
    }
}
