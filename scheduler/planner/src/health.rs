//! A job's health: whether each of its due dates can proceed without a person (`docs/design/notifications.md#stalls`).
//!
//! This is the one explainer of why a date waits. It looks at the dates that are due and have not run, and follows what
//! each waits for to the root (`owed.rs`, `trace.rs`, `findings.rs`). It also looks for runs that wait for each other
//! (`wait_graph.rs`, `deadlock.rs`), and for what keeps the job from running at all (`stoppage.rs`, `schedule.rs`).
//! Each root cause that only a person can remove is a [`Diagnosis`], which `wording.rs` puts into words.
//!
//! The leader calls [`check`] for every job in turn, and proposes the diagnoses as [`Stall`] records if they have
//! changed. The API, the metrics and the notifications all show those. `waits.rs` explains a single run in the same way.

mod batches;
mod deadlock;
mod diagnosis;
mod findings;
mod notes;
mod owed;
mod schedule;
mod stoppage;
mod trace;
mod wait_graph;
mod waits;
mod warnings;
mod wording;

use std::collections::{BTreeSet, VecDeque};

use berth_state::notifications::DATES_MAX;
use berth_state::{State, notifications, runs, store};
use berth_types::command::StallReport;
use berth_types::encoding::hash;
use berth_types::id::JobHandle;
use berth_types::job_spec::{Calendar, Overlap, UpstreamResult};
use berth_types::model::{Stall, StallKind, StalledDate, Step};
use berth_types::time::Timestamp;

use self::trace::Trace;
use crate::due::timetable::LimitedCalendar;

pub use self::batches::{backfill_note, repair_note};
pub use self::diagnosis::{Advice, Cause, Diagnosis, Idleness, Link, Remedy};
pub use self::notes::{notes_for_ad_hoc_run, notes_for_rerun, remedy_for_failed_values, unreported};
pub use self::waits::{control_wait_reason, is_in_health, run_wait_reason};
pub use self::warnings::warnings;

/// Maximum number of runs or dependencies that one search reads.
const SEARCHED_MAX: usize = 100;
/// Maximum number of stalls per job. The oldest make way for new ones.
const STALLS_MAX: usize = 100;
/// Number of stalls that a job may have even if its tenant has used up its share of memory.
const STALLS_MIN: usize = 4;
/// Maximum number of stalls that a job's health describes.
const DESCRIBED_MAX: usize = 5;

/// Explains why no node or limit can admit a step's ready tasks, with the remedy. Only the planner can tell.
pub type Obstacle = fn(&State, &Step, Timestamp) -> Option<String>;

/// The result of checking one job.
#[derive(Debug, Default)]
pub struct Checked {
    /// `None` if there is nothing new to record.
    pub report: Option<StallReport>,
    /// The records read and the schedules evaluated.
    pub work: usize,
}

/// Finds what keeps a job's due dates from proceeding at the time `now`.
pub fn check(
    state: &State,
    calendar: &mut dyn Calendar,
    obstacle: Obstacle,
    job: JobHandle,
    now: Timestamp,
) -> Checked {
    let evaluations = calendar.evaluations();
    let rejected_schedule = schedule::rejected_schedule(state, calendar, job, now);
    let schedule_work = usize::try_from(calendar.evaluations() - evaluations).unwrap_or(usize::MAX);

    if rejected_schedule.is_none() && stoppage::is_plainly_idle(state, job) {
        return Checked { report: None, work: 1 + schedule_work };
    }
    if !is_watched(state, job) {
        return check_unwatched(state, job);
    }

    let mut trace = Trace::new(state, LimitedCalendar::for_run(calendar), job, now);
    let found = find_causes(&mut trace, obstacle).into_iter().chain(rejected_schedule);
    let mut stalls = Vec::from_iter(found.map(|mut diagnosis| identify(&mut trace, &mut diagnosis)));
    carry_over(&mut trace, &mut stalls);
    let report = report_for(&mut trace, stalls);
    Checked { report, work: trace.work() + schedule_work }
}

/// Returns the causes and remedies of the stalls that [`check`] finds, as values, except for those that were dismissed.
/// [`Remedy::Dismiss`] works once the stall has been recorded.
pub fn diagnose(
    state: &State,
    calendar: &mut dyn Calendar,
    obstacle: Obstacle,
    job: JobHandle,
    now: Timestamp,
) -> Vec<Diagnosis> {
    if !is_watched(state, job) {
        return Vec::new();
    }

    let rejected_schedule = schedule::rejected_schedule(state, calendar, job, now);
    let mut trace = Trace::new(state, LimitedCalendar::for_run(calendar), job, now);
    let mut found = find_causes(&mut trace, obstacle);
    found.extend(rejected_schedule);
    found.retain_mut(|diagnosis| identify(&mut trace, diagnosis).needs_person());
    found
}

fn find_causes(trace: &mut Trace<'_>, obstacle: Obstacle) -> Vec<Diagnosis> {
    let mut found = stoppage::stuck_runs(trace, obstacle);
    let blocked = trace.blocked_dates();
    found.extend(findings::diagnoses_of(trace, blocked));
    found.extend(deadlock::deadlocks(trace));
    stoppage::add_causes(trace, &mut found);
    found
}

/// A job that is paused or stopped keeps its stalls until their dates have succeeded all the same.
fn check_unwatched(state: &State, job: JobHandle) -> Checked {
    let mut work = 1;
    let (over, stalls): (Vec<Stall>, Vec<Stall>) =
        state.job(job).stalls().iter().cloned().partition(|stall| {
            work += stall.dates.len();
            let has_succeeded = |stalled: &StalledDate| {
                runs::outcome_for(state, job, stalled.date, stalled.key)
                    .is_some_and(|outcome| outcome.succeeded)
            };
            !stall.dates.is_empty() && stall.dates.iter().all(has_succeeded)
        });
    if over.is_empty() {
        return Checked { report: None, work };
    }

    let resolved = over.iter().map(|stall| stall.id).collect();
    let replaces = notifications::stalls_fingerprint(state, job);
    Checked { report: Some(StallReport { job, replaces, stalls, resolved, obsolete: Vec::new() }), work }
}

/// Returns the stall of a diagnosis, with the identity of the recorded one with the same cause, or else a new one. The
/// diagnosis gets the dismissal of that stall as an alternative.
fn identify(trace: &mut Trace<'_>, diagnosis: &mut Diagnosis) -> Stall {
    let Trace { state, job, now, .. } = *trace;
    let mut stall = Stall {
        id: 0,
        cause: diagnosis.root,
        dates: diagnosis.dates.iter().copied().take(DATES_MAX).collect(),
        description: String::new(),
        is_remedied: false,
        is_dismissed: false,
        channels: Vec::new(),
    };

    let is_same =
        |old: &&Stall| notifications::is_same_cause(state, &old.cause, &stall.cause, &mut trace.reads);
    let recorded = state.job(job).stalls().iter().filter(is_same);

    match recorded.min_by_key(|old| (old.cause != stall.cause, old.is_remedied)) {
        Some(old) => {
            stall.id = old.id;
            stall.channels.clone_from(&old.channels);
            stall.is_dismissed = old.is_dismissed && stall.dates.is_empty();

            // A stall whose middle has been remedied lives on as several with one ID. Whichever ends last must tell all
            // channels that have heard of any.
            let parts = state.job(job).stalls().iter().filter(|part| part.id == old.id);
            for channel in parts.flat_map(|part| &part.channels) {
                if !stall.channels.contains(channel) {
                    stall.channels.push(channel.clone());
                }
            }
        }
        None => stall.id = hash::checksum(&(stall.cause, (job, now))).below(1 << 48),
    }

    if stall.cause.kind.is_about_times() && !stall.dates.is_empty() {
        diagnosis.alternatives.insert(0, Remedy::Dismiss { job, stall: stall.id });
    }
    stall.description = diagnosis.describe(state);
    stall
}

/// Adds the recorded stalls that were not found again, but are not over: their dates have yet to run.
fn carry_over(trace: &mut Trace<'_>, stalls: &mut Vec<Stall>) {
    let found: BTreeSet<u64> = stalls.iter().map(|stall| stall.id).collect();
    for old in trace.state.job(trace.job).stalls().iter().filter(|old| !found.contains(&old.id)) {
        let is_unsettled = old.dates.iter().any(|date| trace.is_unsettled(*date));

        // The dates that `depends_on_past` waits for are known only through the runs behind them.
        let is_about_past = old.cause.job == trace.job && old.cause.kind == StallKind::Failed;
        if trace.may_have_missed_stalls() && (is_unsettled || is_about_past || old.dates.is_empty()) {
            stalls.push(old.clone());
        } else if is_unsettled {
            stalls.push(Stall { is_remedied: true, ..old.clone() });
        }
    }
}

/// Returns the report that makes these the job's stalls, or `None` if it would change nothing.
fn report_for(trace: &mut Trace<'_>, mut stalls: Vec<Stall>) -> Option<StallReport> {
    let Trace { state, job, .. } = *trace;
    let recorded = state.job(job).stalls();

    let is_over = |id: &u64| stalls.iter().all(|stall| stall.id != *id);
    let resolved = recorded.iter().map(|old| old.id).filter(is_over).collect();

    // A stall that makes way for newer ones is not resolved. It is found again once there is room.
    let has_memory = store::has_memory(state, state.job(job).tenant);
    let limit = if has_memory { STALLS_MAX } else { recorded.len().max(STALLS_MIN) };
    stalls.sort_by_key(|stall| (stall.dates.first().map_or(Timestamp::MAX, |date| date.date), stall.cause));
    stalls.drain(..stalls.len().saturating_sub(limit));

    let mut has_news =
        |stall| !notifications::channels_to_tell(state, job, stall, &mut trace.reads).is_empty();
    if stalls == recorded && !stalls.iter().any(&mut has_news) && trace.obsolete.is_empty() {
        return None;
    }

    let replaces = notifications::stalls_fingerprint(state, job);
    Some(StallReport { job, replaces, stalls, resolved, obsolete: std::mem::take(&mut trace.obsolete) })
}

/// The reason a job does not run, although nobody has paused or stopped it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Health {
    /// This job has a date that cannot proceed without a person.
    Stalled(JobHandle),
    /// Nothing triggers the job, because somebody has paused or stopped this direct or indirect upstream job.
    Blocked(JobHandle),
    /// The schedule that drives the job, which belongs to the given job, has no times left.
    Ended(JobHandle),
}

/// Returns why a job does not run, or `None` if it is healthy, paused or stopped.
pub fn job_health(state: &State, job: JobHandle) -> Option<Health> {
    if !is_watched(state, job) {
        return None;
    }
    if is_stalled(state, job) {
        return Some(Health::Stalled(job));
    }
    if state.job(job).draft {
        return None;
    }
    if has_schedule_ended(state, job) {
        return Some(Health::Ended(job));
    }
    find_idle_ancestor(state, job)
}

/// Returns true if the job's health is [`Health::Stalled`].
pub fn is_stalled(state: &State, job: JobHandle) -> bool {
    open_stalls(state, job).next().is_some()
}

impl Health {
    /// Returns false if the job has stopped because a spec says so.
    pub fn needs_attention(self) -> bool {
        !matches!(self, Health::Ended(_))
    }

    /// Describes the causes and their remedies, starting with that of the oldest date.
    pub fn describe(self, state: &State) -> String {
        match self {
            Health::Stalled(job) => {
                let mut stalls = open_stalls(state, job).map(|stall| stall.description.as_str());
                let text = Vec::from_iter(stalls.by_ref().take(DESCRIBED_MAX)).join(wording::ALSO);
                match stalls.count() {
                    0 => text,
                    more => format!("{text}. Later dates have {more} more causes"),
                }
            }
            Health::Blocked(job) => {
                let record = state.job(job);
                let problem = if record.enabled { "paused" } else { "stopped" };
                format!(
                    "upstream job {} is {problem}; run {}",
                    record.name,
                    Remedy::Resume(job).describe(state)
                )
            }
            Health::Ended(job) => format!("the schedule of job {} has no times left", state.job(job).name),
        }
    }
}

/// Returns the name by which a command finds a job, whatever the user's default tenant is.
fn full_name(state: &State, job: JobHandle) -> String {
    let job = state.job(job);
    format!("{}/{}", state.tenant(job.tenant).name, job.name)
}

/// Returns true if a job is expected to run, which a draft is only on request. Services have a health of their own.
fn is_watched(state: &State, handle: JobHandle) -> bool {
    let job = state.job(handle);
    let spec = state.spec(job.spec);
    job.enabled && job.pause.is_none() && spec.service.is_none() && !spec.is_template()
}

/// Returns the stalls of a job that need a person now.
fn open_stalls(state: &State, job: JobHandle) -> impl Iterator<Item = &Stall> {
    state.job(job).stalls().iter().filter(move |stall| stall.needs_person() && is_watched(state, job))
}

fn cancels_own_runs(state: &State, job: JobHandle) -> bool {
    let spec = state.spec(state.job(job).spec);
    spec.schedule.as_ref().is_some_and(|schedule| schedule.overlap == Overlap::CancelOther)
        || spec.deadline.is_some_and(|deadline| deadline.cancel)
}

fn has_schedule_ended(state: &State, handle: JobHandle) -> bool {
    let job = state.job(handle);
    job.cursor.is_some_and(|cursor| cursor.next.is_none())
        && state.spec(job.spec).events.is_none()
        && state.index().active_runs_of(handle).next().is_none()
}

/// Returns the direct upstream jobs without whose results a job cannot run.
fn required_upstream(state: &State, job: JobHandle) -> impl Iterator<Item = JobHandle> + '_ {
    let job = state.job(job);
    let after = state.spec(job.spec).after.iter();
    let required = after.filter(|after| match after.on {
        UpstreamResult::Succeeded => !after.allow_gaps,
        // Any one of several upstream jobs starts the job.
        UpstreamResult::Ended => after.jobs.len() == 1,
        UpstreamResult::Failed => false,
    });
    required.flat_map(|after| &after.jobs).filter_map(move |name| state.job_named(job.tenant, name))
}

/// Finds the nearest upstream job that is paused or stopped, or whose schedule has ended.
fn find_idle_ancestor(state: &State, job: JobHandle) -> Option<Health> {
    let mut pending: VecDeque<JobHandle> = required_upstream(state, job).collect();
    let mut visited = BTreeSet::new();

    for _ in 0..SEARCHED_MAX {
        let upstream = pending.pop_front()?;
        let record = state.job(upstream);
        if !record.enabled || record.pause.is_some() {
            return Some(Health::Blocked(upstream));
        }
        if has_schedule_ended(state, upstream) {
            return Some(Health::Ended(upstream));
        }
        if pending.len() < SEARCHED_MAX && visited.insert(upstream) {
            pending.extend(required_upstream(state, upstream));
        }
    }
    None
}
