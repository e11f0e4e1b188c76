//! Groups gaps by their cause, and chooses the remedies of each.
//!
//! Successive times that one job lacks are one cause, however many dates they hold up.

use std::collections::{BTreeMap, BTreeSet};

use berth_state::runs::{DateStatus, Need};
use berth_state::{State, notifications, runs};
use berth_types::id::JobHandle;
use berth_types::model::{
    OutcomeKind, ParamsKey, Run, RunCause, RunState, StallCause, StallKind, StalledDate,
};
use berth_types::reason::SkipReason;
use berth_types::time::Millis;

use super::STALLS_MAX;
use super::diagnosis::{Advice, Cause, Diagnosis, Remedy};
use super::trace::{Gap, Trace};
use crate::backfill::Mode;
use crate::due::timetable::Timetable;

/// Maximum number of commands in a remedy, for times that no single command covers.
const COMMANDS_MAX: usize = 5;
/// Maximum number of times that are added to a remedy although nothing needs them yet.
const FURTHER_TIMES_MAX: usize = 2_000;

/// The gaps that have one cause, and the dates that they hold up.
struct Finding {
    cause: StallCause,
    /// In the order of their times. Never empty.
    gaps: Vec<Gap>,
    dates: BTreeSet<StalledDate>,
    /// Set if the remedy of another finding may cover these times too, because they lie between its own.
    is_enclosed: bool,
}

fn cause_of(state: &State, gap: &Gap) -> StallCause {
    let Need { job, time, status, ref values } = gap.need;

    // Runs that were cancelled behind a failed date are part of that failure.
    let has_failed = matches!(status, DateStatus::Failed(_)) || runs::depends_on_past(state, job);
    let kind = if has_failed { StallKind::Failed } else { StallKind::Missing };
    let key = ParamsKey::of(state.spec(state.job(job).spec), values.as_ref()).0;
    StallCause { job, kind, key, first: time, last: time }
}

fn findings_of(trace: &mut Trace<'_>, blocked: Vec<(StalledDate, Gap)>) -> Vec<Finding> {
    let state = trace.state;
    let mut by_time: BTreeMap<StallCause, (Gap, BTreeSet<StalledDate>)> = BTreeMap::new();
    for (date, gap) in blocked {
        by_time.entry(cause_of(state, &gap)).or_insert_with(|| (gap, BTreeSet::new())).1.insert(date);
    }

    let mut findings: Vec<Finding> = Vec::new();
    for (cause, (gap, dates)) in by_time {
        match findings.last_mut() {
            Some(last) if notifications::is_same_cause(state, &last.cause, &cause, &mut trace.reads) => {
                last.cause.last = cause.last;
                last.gaps.push(gap);
                last.dates.extend(dates);
            }
            Some(_) | None => findings.push(Finding { cause, gaps: vec![gap], dates, is_enclosed: false }),
        }
    }

    for finding in &mut findings {
        finding.add_further_times(trace);
    }
    mark_enclosed(&mut findings);
    findings
}

/// Marks each finding whose times lie strictly within the range of another for the same job, such as a failed time among
/// missing ones. Only [`STALLS_MAX`] ranges are compared, to bound the work.
fn mark_enclosed(findings: &mut [Finding]) {
    let causes = findings.iter().map(|finding| finding.cause);
    let ranges = Vec::from_iter(causes.filter(|cause| cause.first < cause.last).rev().take(STALLS_MAX));

    for finding in findings {
        let own = finding.cause;
        finding.is_enclosed = ranges.iter().any(|other| {
            (other.job, other.key) == (own.job, own.key) && other.first < own.first && own.last < other.last
        });
    }
}

/// Returns a diagnosis for each cause among the gaps, each of which is paired with a date that it holds up.
pub(super) fn diagnoses_of(trace: &mut Trace<'_>, blocked: Vec<(StalledDate, Gap)>) -> Vec<Diagnosis> {
    let Trace { state, job, .. } = *trace;
    findings_of(trace, blocked).into_iter().map(|finding| finding.diagnose(state, job)).collect()
}

impl Finding {
    /// Adds the rest of an outage or a pause, which later runs will need, so that one remedy covers all of it.
    fn add_further_times(&mut self, trace: &mut Trace<'_>) {
        let Trace { state, now, .. } = *trace;
        let job = self.cause.job;
        let is_plain =
            self.cause.kind == StallKind::Missing && self.cause.key == 0 && self.gaps[0].window.is_none();
        if !is_plain || job == trace.job || state.spec(state.job(job).spec).schedule.is_none() {
            return;
        }

        // Nothing follows from a run that a user has requested for a date of their choice.
        let is_requested = |date: &StalledDate| {
            let run = date.run.and_then(|run| state.run_with_id(run));
            run.is_some_and(|run| {
                matches!(state.run(run).cause, RunCause::Manual(_) | RunCause::Backfill { .. })
            })
        };
        if self.dates.iter().all(is_requested) {
            return;
        }

        let timetable = Timetable::of(state, job);
        for _ in 0..FURTHER_TIMES_MAX {
            let Some(time) = timetable.times(&mut trace.calendar, self.cause.last + Millis(1)..=now, 1).pop()
            else {
                return;
            };

            let need = Need::of_date(state, job, time);
            let is_missing = need.status == DateStatus::Missing && !trace.is_dismissed(job, time);
            if !is_missing || trace.gaps_of_need(&need).is_empty() {
                return;
            }
            self.cause.last = time;
            self.gaps.push(Gap { need, window: None });
        }
    }

    fn diagnose(self, state: &State, job: JobHandle) -> Diagnosis {
        let Finding { cause: root, gaps, dates, is_enclosed } = self;
        let mut remedies = Vec::new();
        let mut alternatives = Vec::new();
        if !state.job(root.job).enabled {
            remedies.push(Remedy::Resume(root.job));
        }

        let cause = if let Some(first) = gaps[0].window {
            let numbers = || gaps.iter().filter_map(|gap| Some(gap.window?.number));
            let windows = numbers().min().unwrap_or_default()..numbers().max().unwrap_or_default() + 1;
            remedies.push(Remedy::Repair { dataset: first.dataset, windows: windows.clone() });
            Cause::LackingData { dataset: first.dataset, windows, is_stale: state.is_stale(first) }
        } else {
            let needs = Vec::from_iter(gaps.into_iter().map(|gap| gap.need));
            let unrequested =
                Vec::from_iter(needs.iter().filter(|need| !starts_on_resume(state, need)).cloned());
            remedies.extend(remedies_for(state, &unrequested, is_enclosed));

            let oldest = dates.first().and_then(|date| state.run_with_id(date.run?));
            alternatives.extend(oldest.and_then(|run| force_for(state.run(run))));
            Cause::LackingTimes(needs)
        };

        let is_before_job = root.kind == StallKind::Missing && root.first < state.job(root.job).created;
        if is_before_job && runs::jobs_waiting_for(state, root.job, &mut 0).contains(&root.job) {
            remedies = vec![Remedy::Advice(Advice::UseDependsOnPast(root.job))];
        }
        Diagnosis { job, root, cause, dates: Vec::from_iter(dates), remedies, alternatives }
    }
}

/// Returns true if the inputs for a time have arrived while its job was stopped.
fn starts_on_resume(state: &State, need: &Need) -> bool {
    let key = ParamsKey::of(state.spec(state.job(need.job).spec), need.values.as_ref());
    state.tables().open_dates().get(&((need.job, need.time), key)).is_some_and(|open| open.held.is_some())
}

/// Returns the advice to force a run that waits for its upstream jobs, if a user has requested it.
pub(super) fn force_for(run: &Run) -> Option<Remedy> {
    let is_manual = matches!(run.cause, RunCause::Manual(_)) && run.retries.is_none();
    (is_manual && matches!(run.state, RunState::Waiting(_))).then_some(Remedy::Advice(Advice::StartWithForce))
}

/// Returns what supplies one time. A retry keeps the tasks that have succeeded.
pub(super) fn remedy_for(state: &State, need: &Need) -> Remedy {
    match need.status {
        DateStatus::Failed(run) if state.run_with_id(run).is_some() => Remedy::Retry(run),
        _ => Remedy::Run { job: need.job, time: need.time, values: need.values.clone() },
    }
}

fn remedies_for(state: &State, mut needs: &[Need], is_enclosed: bool) -> Vec<Remedy> {
    // A backfill would skip a time with an empty period again, which a run that a user starts does not.
    let has_empty_period = needs.iter().any(|need| {
        let outcome = state.outcome(need.job, need.time);
        outcome.is_some_and(|outcome| outcome.kind == OutcomeKind::Skipped(SkipReason::Upstream))
            && state.spec(state.job(need.job).spec).schedule.is_some()
    });

    let mut remedies = Vec::new();
    while let [first, rest @ ..] = needs
        && remedies.len() < COMMANDS_MAX
    {
        // One backfill is simpler for several times, but a job with `depends_on_past` has one failure, and the rest
        // have merely waited for it. Only a backfill does nothing if another remedy has already run the time.
        let is_backfill = (!rest.is_empty() || is_enclosed)
            && !has_empty_period
            && first.values.is_none()
            && first.status != DateStatus::Succeeded;
        let single = remedy_for(state, first);
        let prefers_retry = matches!(single, Remedy::Retry(_))
            && remedies.is_empty()
            && runs::depends_on_past(state, first.job);
        if is_backfill && !prefers_retry {
            let until = rest.last().unwrap_or(first).time;
            let is_forgotten = needs.iter().any(|need| state.has_forgotten(need.job, need.time));
            let mode = if is_forgotten { Mode::All } else { Mode::Failed };
            remedies.push(Remedy::Backfill { job: first.job, from: first.time, until, mode });
            break;
        }

        remedies.push(single);
        needs = rest;
    }
    remedies
}
