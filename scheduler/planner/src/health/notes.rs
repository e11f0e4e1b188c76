//! What the API tells a user about a job's dates besides its health: the causes that are not stalls yet, and what a
//! requested run leaves undone.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use berth_state::runs::{self, DateStatus, Need};
use berth_state::{State, notifications};
use berth_types::id::JobHandle;
use berth_types::job_spec::{Calendar, JoinPolicy, UpstreamJobs, UpstreamResult};
use berth_types::model::{Outcome, ParamsKey, StallKind, StalledDate};
use berth_types::time::Timestamp;

use super::diagnosis::{Diagnosis, Remedy};
use super::trace::{Gap, Trace};
use super::{DESCRIBED_MAX, SEARCHED_MAX, findings, full_name, open_stalls, required_upstream};
use crate::due::period;
use crate::due::timetable::LimitedCalendar;

/// Maximum number of records that are read for one request.
const READS_MAX: usize = 20_000;

/// Returns what holds up the dates of a job with `after`, except for what its health describes. That includes a run that
/// may still come from elsewhere. The newest causes come first.
pub fn unreported(
    state: &State,
    calendar: &mut dyn Calendar,
    job: JobHandle,
    now: Timestamp,
) -> Vec<Diagnosis> {
    let mut diagnoses = diagnose_dates(state, calendar, job, now, &mut 0);
    diagnoses.retain(|diagnosis| {
        let mut described = open_stalls(state, job).take(DESCRIBED_MAX);
        !described.any(|stall| notifications::is_same_cause(state, &stall.cause, &diagnosis.root, &mut 0))
    });
    diagnoses.truncate(DESCRIBED_MAX);
    diagnoses
}

/// Returns a note for each failure of `job` that holds up a downstream job, which an ad hoc run does not release.
pub fn notes_for_ad_hoc_run(
    state: &State,
    calendar: &mut dyn Calendar,
    job: JobHandle,
    now: Timestamp,
) -> Vec<String> {
    let mut work = 0;
    let mut found: Vec<Diagnosis> = Vec::new();
    for downstream in state.downstream_of(job) {
        if work > READS_MAX {
            break;
        }

        for new in diagnose_dates(state, calendar, downstream, now, &mut work) {
            let is_known = found
                .iter()
                .any(|known| notifications::is_same_cause(state, &known.root, &new.root, &mut work));
            if (new.root.job, new.root.kind) == (job, StallKind::Failed)
                && !is_known
                && found.len() < DESCRIBED_MAX
            {
                found.push(new);
            }
        }
    }

    let describe = |failure: &Diagnosis| {
        let name = full_name(state, failure.job);
        format!("this run does not replace an earlier one: {name} still waits: {}", failure.describe(state))
    };
    found.iter().map(describe).collect()
}

/// Traces a job's due dates without waiting for what may still come. Adds the cost to `work`.
fn diagnose_dates(
    state: &State,
    calendar: &mut dyn Calendar,
    job: JobHandle,
    now: Timestamp,
    work: &mut usize,
) -> Vec<Diagnosis> {
    if state.spec(state.job(job).spec).after.is_none() {
        return Vec::new();
    }

    let mut trace = Trace::new(state, LimitedCalendar::for_run(calendar), job, now);
    trace.reads_max = READS_MAX;
    trace.has_grace = false;

    let mut blocked = trace.blocked_dates();
    blocked.extend(blocked_requests(&mut trace));
    let mut diagnoses = findings::diagnoses_of(&mut trace, blocked);
    diagnoses.sort_by_key(|diagnosis| Reverse(diagnosis.root.last));
    *work += trace.work();
    diagnoses
}

/// Traces the values for which users have recently run the upstream jobs, and for which the job has no run. Without a
/// schedule, nothing makes those due.
fn blocked_requests(trace: &mut Trace<'_>) -> Vec<(StalledDate, Gap)> {
    let Trace { state, job, .. } = *trace;
    let spec = state.spec(state.job(job).spec);
    let joins_by_date = spec.after.as_ref().is_some_and(UpstreamJobs::joins_by_date);
    if spec.params.is_empty() || !joins_by_date || runs::has_timetable(state, job) {
        return Vec::new();
    }

    let mut seen = BTreeSet::new();
    let mut blocked = Vec::new();
    for upstream in required_upstream(state, job) {
        for (date, outcome) in recent_outcomes(state, upstream) {
            if trace.is_cut_short() {
                return blocked;
            }

            let given = runs::values_of(state, upstream, outcome);
            trace.reads += 1 + runs::value_reads(given);
            let values = runs::inherited_from(state, job, given);
            let key = ParamsKey::of(spec, Some(&values));
            let stalled = StalledDate { date, run: None, key };

            // A variant starts only the jobs that declare all of its parameters.
            let is_partial = outcome.variant && given != Some(&values);
            let is_request = key != ParamsKey::DEFAULTS && !outcome.ad_hoc && !is_partial;
            if is_request && runs::outcome_for(state, job, date, key).is_none() && seen.insert(stalled) {
                let gaps = trace.gaps_of_partial_join(date, &values);
                blocked.extend(gaps.into_iter().filter(|gap| gap.need.job != job).map(|gap| (stalled, gap)));
            }
        }
    }
    blocked
}

/// Returns the latest outcomes of a job for any values, starting with those that stand for their dates.
fn recent_outcomes(state: &State, job: JobHandle) -> impl Iterator<Item = (Timestamp, &Outcome)> {
    let (first, last) = ((job, Timestamp(0)), (job, Timestamp::MAX));
    let main = state.tables().outcomes().range(first..=last);
    let others = state.tables().other_outcomes().range((first, ParamsKey::DEFAULTS)..=(last, ParamsKey::MAX));

    let main = main.rev().take(SEARCHED_MAX).map(|(&(_, date), outcome)| (date, outcome));
    main.chain(others.rev().take(SEARCHED_MAX).map(|(&((_, date), _), outcome)| (date, outcome)))
}

/// Returns a note for each failed run of a downstream job that a new success of `job` for `date` does not repeat.
pub fn notes_for_rerun(
    state: &State,
    calendar: &mut dyn Calendar,
    job: JobHandle,
    date: Timestamp,
) -> Vec<String> {
    let describe = |downstream: JobHandle| {
        let after = state.spec(state.job(downstream).spec).after.as_ref()?;
        if after.on != UpstreamResult::Succeeded {
            return None;
        }

        let own_date = match after.join {
            JoinPolicy::Window => runs::runs_of_period(state, downstream, job, date).last()?.0,
            JoinPolicy::SameRun | JoinPolicy::Latest => {
                period::matching_dates(state, calendar, downstream, job, date).0
            }
        };
        let need = Need::of_date(state, downstream, own_date);
        let DateStatus::Failed(_) = need.status else { return None };

        Some(format!(
            "{} has failed for {}, and does not run again by itself; afterwards, run {}",
            full_name(state, downstream),
            own_date.rfc3339(),
            findings::remedy_for(state, &need).describe(state)
        ))
    };
    state.triggered_by(job).filter_map(describe).collect()
}

/// If a date has failed with other values than the defaults, which a backfill cannot give it, returns what repeats it.
pub fn remedy_for_failed_values(state: &State, job: JobHandle, date: Timestamp) -> Option<Remedy> {
    let outcome = state.outcome(job, date)?;
    let has_failed = matches!(runs::status_of(state, Some(outcome)), DateStatus::Failed(_));
    (has_failed && outcome.params_key != ParamsKey::DEFAULTS)
        .then(|| findings::remedy_for(state, &Need::of_date(state, job, date)))
}
