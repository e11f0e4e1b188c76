//! What an edit of `after` does at feature level 1, which has no ledger. Stored logs replay with these rules, so they
//! never change.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use berth_types::id::JobHandle;
use berth_types::job_spec::UpstreamJobs;
use berth_types::model::{JoinInput, Outcome, OutcomeKind, ParamsKey, PendingJoin};
use berth_types::time::{Millis, Timestamp};

use super::downstream::{DateJoin, ask_leader, previous_regular_date};
use crate::runs::DateStatus;
use crate::store::Change;
use crate::{State, runs};

/// Maximum number of dates that stay due when a job gets other upstream jobs.
const KEPT_DATES_MAX: usize = 100;
/// Maximum number of former upstream jobs, direct or indirect, that are searched for those dates.
const FORMER_JOBS_MAX: usize = 32;

/// Joins the current day again after a job has got other upstream jobs. They may have succeeded or failed for it
/// already, while the former triggers had yet to start its run. A day that has had a run is not repeated. The dates that
/// the former upstream jobs were due for stay due.
pub(crate) fn rejoin_current_day(cx: &mut Change<'_>, job: JobHandle, former: Option<&UpstreamJobs>) {
    const HALF_DAY: Millis = Millis::from_secs(12 * 3600);
    let spec = Arc::clone(cx.state.spec(cx.state.job(job).spec));
    let Some(after) = spec.after.as_ref().filter(|after| after.joins_by_date()) else { return };

    if let Some(former) = former {
        keep_awaited_dates(cx, job, former);
    }

    for name in &after.jobs {
        let state = &*cx.state;
        let record = state.job(job);
        let Some(upstream) = state.job_named(record.tenant, name) else { continue };
        let Some(date) = previous_regular_date(state, upstream, cx.now) else { continue };

        let is_current = cx.now.since(date) < HALF_DAY + HALF_DAY && date >= record.created;
        let is_daily =
            previous_regular_date(state, upstream, date).is_none_or(|other| date.since(other) > HALF_DAY);
        let is_closed = state.tables.outcomes().get(&(job, date)).is_some_and(runs::closes_date);
        if !is_current || !is_daily || is_closed {
            continue;
        }

        let outcome = state.tables.outcomes().get(&(upstream, date)).filter(|outcome| !outcome.no_downstream);
        let Some(&Outcome { kind: OutcomeKind::Run(id), .. }) = outcome else { continue };
        // The tasks that the job depends on can have succeeded in a run that has failed.
        let has_failed_for_job = !runs::provides(state, upstream, date, after);
        let join = match (runs::status_of(state, outcome), state.run_with_id(id)) {
            (DateStatus::Succeeded, Some(run)) => DateJoin::of(state, job, run).pending(cx),
            (DateStatus::Failed(_), _) if has_failed_for_job => {
                PendingJoin { job, upstream, time: date, input: JoinInput::Failed }
            }
            _ => continue,
        };
        ask_leader(cx, after, join, false);
    }
}

/// Opens the dates for which a job's `former` upstream jobs, or those before them, are behind.
///
/// A date is open only once a direct upstream job has a result for it, and the new upstream jobs may have had theirs
/// already. Only the leader can tell which days several jobs share, so this can open a day that was not due. The health
/// check then reports one day too many, which is better than one too few.
fn keep_awaited_dates(cx: &mut Change<'_>, job: JobHandle, former: &UpstreamJobs) {
    let state = &*cx.state;
    let record = state.job(job);
    let joined_by = |after: &UpstreamJobs| {
        let names = if after.joins_by_date() { &after.jobs[..] } else { &[] };
        Vec::from_iter(names.iter().filter_map(|name| state.job_named(record.tenant, name)))
    };

    let mut reads = 0;
    let mut backlogs = Vec::new();
    let mut visited = BTreeSet::new();
    let mut pending = VecDeque::from(joined_by(former));
    while visited.len() < FORMER_JOBS_MAX
        && let Some(upstream) = pending.pop_front()
    {
        if visited.insert(upstream) {
            let mut dates = unfinished_dates(state, upstream, &mut reads);
            dates.retain(|date| (record.created..=cx.now).contains(date));
            backlogs.push(dates);
            pending.extend(state.spec(state.job(upstream).spec).after.iter().flat_map(joined_by));
        }
    }

    cx.spend_on_reads(reads + pending.len());

    // The jobs take turns with their newest dates, so that a frequent one cannot crowd out the days of another.
    let mut kept = BTreeSet::new();
    while backlogs.iter().any(|dates| !dates.is_empty()) {
        for date in backlogs.iter_mut().filter_map(BTreeSet::pop_last) {
            if kept.len() < KEPT_DATES_MAX {
                kept.insert(date);
            }
        }
    }
    for date in kept.into_iter().rev() {
        runs::open_date(cx, job, date);
    }
}

/// Returns some of the regular dates for which a job is open, or has an unfinished run that will trigger other jobs.
fn unfinished_dates(state: &State, job: JobHandle, reads: &mut usize) -> BTreeSet<Timestamp> {
    let mut dates = BTreeSet::new();
    for run in state.index.active_runs_of(job).rev().take(KEPT_DATES_MAX).map(|run| state.run(run)) {
        *reads += 1;
        let is_regular = !runs::is_ad_hoc(state, run) && runs::params_key(state, run) == ParamsKey::DEFAULTS;
        if is_regular && !run.no_downstream {
            dates.insert(run.logical_date);
        }
    }

    for (open, _) in runs::open_dates(state, job).rev().take(KEPT_DATES_MAX) {
        *reads += 1;
        if open.key == ParamsKey::DEFAULTS {
            dates.insert(open.date);
        }
    }
    dates
}
