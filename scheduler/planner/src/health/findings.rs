//! Groups gaps by their cause, and puts each cause and its remedy into words.
//!
//! Successive times that one job lacks are one cause, however many dates they hold up.

use std::collections::{BTreeMap, BTreeSet};

use berth_state::notifications::DATES_MAX;
use berth_state::runs::{DateStatus, Need};
use berth_state::{State, notifications, runs};
use berth_types::id::JobHandle;
use berth_types::model::{OutcomeKind, ParamsKey, Stall, StallCause, StallKind, StalledDate};
use berth_types::name::pluralize;
use berth_types::reason::SkipReason;
use berth_types::time::{Millis, Timestamp};

use super::trace::{Gap, Trace};
use super::{STALLS_MAX, full_name};
use crate::due::timetable::Timetable;

/// Maximum number of commands in a remedy, for times that no single command covers.
const COMMANDS_MAX: usize = 5;
/// Maximum number of times that are added to a remedy although nothing needs them yet.
const FURTHER_TIMES_MAX: usize = 2_000;
/// Maximum length of the commands in a remedy, which contain parameter values.
const REMEDY_BYTES_MAX: usize = 2_000;

/// The gaps that have one cause, and the dates that they hold up.
pub(super) struct Finding {
    pub(super) cause: StallCause,
    /// In the order of their times. Never empty.
    gaps: Vec<Gap>,
    pub(super) dates: BTreeSet<StalledDate>,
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

pub(super) fn findings_of(trace: &mut Trace<'_>, blocked: Vec<(StalledDate, Gap)>) -> Vec<Finding> {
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

pub(super) fn stalls_of(trace: &mut Trace<'_>, blocked: Vec<(StalledDate, Gap)>) -> Vec<Stall> {
    let Trace { state, job, .. } = *trace;
    let stall_of = |finding: Finding| {
        let dates: Vec<StalledDate> = finding.dates.iter().copied().take(DATES_MAX).collect();
        let description = format!("{}; {}", finding.describe(state, job), finding.remedy(state));
        new_stall(finding.cause, dates, description)
    };
    findings_of(trace, blocked).into_iter().map(stall_of).collect()
}

/// Returns a stall that has yet to be matched with the recorded ones.
pub(super) fn new_stall(cause: StallCause, dates: Vec<StalledDate>, description: String) -> Stall {
    Stall { id: 0, cause, dates, description, is_remedied: false, is_dismissed: false, channels: Vec::new() }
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

    /// Says what the dates of `job` lack.
    pub(super) fn describe(&self, state: &State, job: JobHandle) -> String {
        let first = &self.gaps[0];
        let problem = match first.need.status {
            DateStatus::Failed(_) => "has failed",
            DateStatus::Missing | DateStatus::Unfinished(_) => "has no run",
            DateStatus::Succeeded => "has no usable result",
        };

        let dates = BTreeSet::from_iter(self.dates.iter().map(|date| date.date));
        let oldest = dates.first().copied().unwrap_or_default();
        let own = with_others(oldest, dates.len(), "later date");
        if let Some(window) = first.window {
            let windows = state.grid(window.dataset).name(&self.window_numbers());
            let problem = if state.is_stale(window) { "stale" } else { "missing" };
            return format!(
                "the run for {own} needs {} {windows}, which is {problem}",
                state.dataset_name(window.dataset)
            );
        }

        let times = with_others(first.need.time, self.gaps.len(), "later time");
        if first.need.job != job || first.need.time != oldest {
            let name = &state.job(first.need.job).name;
            return format!("the run for {own} needs job {name} for {times}, which {problem}");
        }

        let consequence = if runs::depends_on_past(state, job) { ", and later runs wait for it" } else { "" };
        format!("its date {times} {problem}{consequence}")
    }

    fn window_numbers(&self) -> std::ops::Range<u32> {
        let numbers = || self.gaps.iter().filter_map(|gap| Some(gap.window?.number));
        numbers().min().unwrap_or_default()..numbers().max().unwrap_or_default() + 1
    }

    /// Lists the commands that supply what is lacking.
    pub(super) fn remedy(&self, state: &State) -> String {
        let job = self.cause.job;
        let name = full_name(state, job);

        let is_before_job =
            self.cause.kind == StallKind::Missing && self.cause.first < state.job(job).created;
        if is_before_job && runs::jobs_waiting_for(state, job, &mut 0).contains(&job) {
            return format!(
                "each run of {name} waits for an earlier one, so none can be the first; replace its `wait_for_run` with \
                 `depends_on_past`"
            );
        }

        let mut commands = Vec::new();
        if !state.job(job).enabled {
            commands.push(format!("berth job resume {name}"));
        }

        if let Some(window) = self.gaps[0].window {
            let windows = state.grid(window.dataset).name(&self.window_numbers());
            commands.push(format!("berth repair {} --window {windows}", state.dataset_name(window.dataset)));
        } else {
            let needs: Vec<Need> = self.gaps.iter().map(|gap| gap.need.clone()).collect();
            commands.extend(commands_for(state, &name, &needs, self.is_enclosed));
        }

        let text = format!("run `{}`", commands.join("`, then `"));
        if text.len() > REMEDY_BYTES_MAX {
            return format!("run job {name} for these times with the same parameters");
        }
        text
    }
}

fn commands_for(state: &State, name: &str, mut needs: &[Need], is_enclosed: bool) -> Vec<String> {
    // A backfill would skip a time with an empty period again, which a run that a user starts does not.
    let has_empty_period = needs.iter().any(|need| {
        let outcome = state.tables().outcomes().get(&(need.job, need.time));
        outcome.is_some_and(|outcome| outcome.kind == OutcomeKind::Skipped(SkipReason::Upstream))
            && state.spec(state.job(need.job).spec).schedule.is_some()
    });

    let mut commands = Vec::new();
    while let [first, rest @ ..] = needs
        && commands.len() < COMMANDS_MAX
    {
        // A retry keeps the tasks that have succeeded. One backfill is simpler for several times, but a job with
        // `depends_on_past` has one failure, and the rest have merely waited for it. Only a backfill does nothing
        // if another remedy has already run the time.
        let is_backfill = (!rest.is_empty() || is_enclosed)
            && !has_empty_period
            && first.values.is_none()
            && first.status != DateStatus::Succeeded;
        let prefers_retry = !is_backfill || (commands.is_empty() && runs::depends_on_past(state, first.job));
        match first.status {
            DateStatus::Failed(run) if prefers_retry && state.run_with_id(run).is_some() => {
                commands.push(format!("berth run retry {run}"));
            }
            _ if is_backfill => {
                commands.push(runs::backfill_command(name, first.time, rest.last().unwrap_or(first).time));
                break;
            }
            _ => commands.extend(runs::command_for(name, &needs[..1])),
        }
        needs = rest;
    }
    commands
}

/// Formats the first of `count` times, as in `2027-03-01T00:00:00Z (and 2 later dates)`.
fn with_others(first: Timestamp, count: usize, noun: &str) -> String {
    match count {
        0 | 1 => first.rfc3339(),
        _ => format!("{} (and {})", first.rfc3339(), pluralize(count - 1, noun)),
    }
}
