//! A watchdog that detects jobs that have silently stopped running (ADR 181).
//!
//! Such a job has no failed run to report. For example, one run hangs and all later scheduled times are
//! skipped. Other subsystems call the `observe_` functions when a job is due or a run ends. Each time that
//! the job was due but made no progress is a "miss", and consecutive misses form a streak. Once `is_stalled`
//! finds the streak longer than a healthy job would have, the job is stalled and its channels are notified,
//! once.
//!
//! Suppose that an hourly job skips overlapping runs, and its longest recent success took 50 minutes. A run
//! may then take 100. If the 10:00 run hangs, the skip at 11:00 is a miss, and the one at 12:00 stalls the
//! job.
//!
//! The job's own triggers drive the watchdog, so it needs no timer. The streak ends when an automatic run
//! succeeds or fails, or when its cause goes away.

use std::collections::{BTreeSet, VecDeque};

use berth_types::id::{JobHandle, RunHandle};
use berth_types::job_spec::{JobSpec, JoinPolicy, NotificationTrigger, Notify, Overlap};
use berth_types::model::{MissCause, MissStreak, NotificationEvent, RootCause, Run, RunState, RunWait};
use berth_types::reason::{EndReason, SkipReason};
use berth_types::time::{Millis, Timestamp};

use super::health::{
    IdleReason, SEARCHED_MAX, STREAK_MIN, Stall, find_idle_upstream, has_started_tasks, is_expected_to_run,
    keeps_failing, requested_at, required_upstream, running_runs, unfinished_runs,
};
use super::{notify_channels, rules_of};
use crate::store::Change;
use crate::{State, runs};

/// Misses that can come in bursts must continue for this long.
const BURST_GRACE: Millis = Millis::from_secs(3600);
/// How long runs may execute side by side if no success shows how long they take.
const PARALLEL_GRACE: Millis = Millis::from_secs(24 * 3600);

/// An occasion on which a job was due but made no progress.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Miss {
    /// A scheduled time was skipped because of an unfinished run.
    Overlap,
    /// A schedule has added a run to the unfinished ones.
    ScheduledBacklog,
    /// An event, an input or a manual upstream run has added work behind an unfinished run.
    Backlog,
    Cancelled,
    Full,
    CatchUp,
    Upstream(IdleReason),
    Unjoined,
}

impl Miss {
    fn cause(self) -> MissCause {
        match self {
            Miss::Overlap | Miss::ScheduledBacklog | Miss::Backlog => MissCause::Unfinished,
            Miss::Cancelled => MissCause::Cancelled,
            Miss::Full => MissCause::Full,
            Miss::CatchUp => MissCause::CatchUp,
            Miss::Upstream(_) => MissCause::Upstream,
            Miss::Unjoined => MissCause::Unjoined,
        }
    }
}

/// Observes a run that has just been requested, or whose jitter has ended.
pub(crate) fn observe_due_run(cx: &mut Change<'_>, handle: RunHandle) {
    let run = cx.state.run(handle);
    if !is_automatic(run)
        || matches!(run.state, RunState::Waiting(RunWait::Until(_)) | RunState::Ended { .. })
    {
        return;
    }

    let job = run.job;
    let has_started = run.state == RunState::Active;
    let miss = if run.cause.root() == RootCause::Schedule { Miss::ScheduledBacklog } else { Miss::Backlog };
    let is_alone = unfinished_runs(cx.state, job).all(|other| other == handle);

    // A run that starts with no other in its way shows that the job works again. That is not so for a job
    // that cancels its own runs, which can start one every time and never finish any.
    if !is_alone {
        record_miss(cx, job, miss);
    } else if has_started && !cancels_own_runs(spec_of(cx.state, job)) {
        reset(cx, job);
    }
}

/// Observes events or inputs for which a job cannot start a run yet.
pub(crate) fn observe_backlog(cx: &mut Change<'_>, job: JobHandle) {
    let has_unfinished_run = unfinished_runs(cx.state, job).next().is_some();
    if has_unfinished_run {
        record_miss(cx, job, Miss::Backlog);
    }
}

/// Observes that a job's `overlap` or `deadline` is about to cancel a run.
pub(crate) fn observe_cancellation(cx: &mut Change<'_>, job: JobHandle) {
    record_miss(cx, job, Miss::Cancelled);
}

/// Observes a logical date that was skipped.
pub(crate) fn observe_skip(cx: &mut Change<'_>, job: JobHandle, reason: SkipReason) {
    let spec = spec_of(cx.state, job);
    let is_poller = spec.tasks.len() == 1 && spec.is_poller();
    match reason {
        SkipReason::Overlap if is_poller => observe_poller(cx, job),
        SkipReason::Overlap => record_miss(cx, job, Miss::Overlap),
        SkipReason::Full => record_miss(cx, job, Miss::Full),
        SkipReason::CatchUp => record_miss(cx, job, Miss::CatchUp),
        SkipReason::Upstream => {
            // A healthy upstream job also causes skips, when it overlaps or skips a task.
            if let Some(miss) = upstream_miss(cx, job) {
                record_miss(cx, job, miss);
            }
        }
        // A user has caused these skips, or they apply only to tasks.
        SkipReason::Paused
        | SkipReason::Superseded
        | SkipReason::Promotion
        | SkipReason::AlreadySucceeded
        | SkipReason::Condition
        | SkipReason::ExitCode
        | SkipReason::Timeout
        | SkipReason::NoItems
        | SkipReason::NotApproved => {}
    }
}

/// Observes an overlap of a poller, the job that watches for another job's trigger events. Its run lasts
/// until it finds an event, so overlaps are normal, and it is stuck only if its task does not start.
fn observe_poller(cx: &mut Change<'_>, job: JobHandle) {
    let state = &*cx.state;
    let is_polling = running_runs(state, job).any(|run| has_started_tasks(state, state.run(run)));
    if is_polling {
        reset(cx, job);
    } else {
        record_miss(cx, job, Miss::Backlog);
    }
}

/// Resets a job's watchdog if the end of this run shows that the job is no longer stuck.
pub(crate) fn observe_run_end(cx: &mut Change<'_>, handle: RunHandle, reason: &EndReason) {
    let run = cx.state.run(handle);
    let job = run.job;
    let Some(misses) = &cx.state.job(job).misses else { return };

    let is_result = match reason {
        EndReason::Skipped(_) => return,
        EndReason::Cancelled(_) if cancels_own_runs(spec_of(cx.state, job)) => return,
        EndReason::Cancelled(_) => false,
        _ => is_automatic(run),
    };

    // A manual, backfill or cancelled run does not show that the job's triggers work. But it may have caused
    // the misses by being in the way, so its end resets the streak if no other run is in progress.
    let has_made_way = misses.cause == MissCause::Unfinished && running_runs(cx.state, job).next().is_none();
    if is_result || has_made_way {
        reset(cx, job);
    }
}

/// Updates the streaks of downstream jobs after a run has finished. Those that are no longer held up are
/// reset. If the run was scheduled, the downstream jobs were due too, so those that cannot start get a miss.
pub(crate) fn observe_downstream(cx: &mut Change<'_>, handle: RunHandle) {
    let upstream = cx.state.run(handle).job;
    release_downstream(cx, upstream);

    let run = cx.state.run(handle);
    if run.root_cause() != RootCause::Schedule || run.no_downstream {
        return;
    }

    let downstream_jobs: Vec<JobHandle> = cx.state.triggered_by(run.job).collect();
    for job in downstream_jobs {
        // A job with a schedule or with unfinished runs has misses of its own.
        if spec_of(cx.state, job).schedule.is_some() || cx.state.index.active_runs_of(job).next().is_some() {
            continue;
        }

        if let Some(miss) = upstream_miss(cx, job) {
            record_miss(cx, job, miss);
        } else if has_missed_join(cx.state, job) {
            record_miss(cx, job, Miss::Unjoined);
        }
    }
}

/// Resets the watchdog of a job whose triggers were changed, resumed or deleted, unless a run is still in the way.
pub(crate) fn observe_new_triggers(cx: &mut Change<'_>, job: JobHandle) {
    let Some(misses) = &cx.state.job(job).misses else { return };
    let is_stuck = misses.cause == MissCause::Unfinished && unfinished_runs(cx.state, job).next().is_some();
    if !is_stuck {
        reset(cx, job);
    }
}

/// Observes the dependencies of and on a job that was applied or resumed. A job whose upstream job has no active
/// trigger may never be due again, so it is stalled at once.
pub(crate) fn observe_dependencies(cx: &mut Change<'_>, job: JobHandle) {
    let mut dependents = vec![job];
    if spec_of(cx.state, job).is_only_run_on_demand() {
        dependents.extend(cx.state.triggered_by(job));
    }

    for dependent in dependents {
        let miss = upstream_miss(cx, dependent);
        if let Some(miss @ Miss::Upstream(IdleReason::NotApplied | IdleReason::Unscheduled)) = miss {
            record_miss(cx, dependent, miss);
        }
    }
    release_downstream(cx, job);
}

/// Ends the streaks of the direct and indirect downstream jobs that no upstream job holds up any longer. Those beyond
/// the search limit end with their job's next run.
fn release_downstream(cx: &mut Change<'_>, job: JobHandle) {
    let mut pending: VecDeque<JobHandle> = held_downstream(cx.state, job).collect();
    for _ in 0..SEARCHED_MAX {
        let Some(downstream) = pending.pop_front() else { return };
        if upstream_miss(cx, downstream).is_none() {
            end_streak(cx, downstream);

            let reads = cx.state.triggered_by(downstream).count();
            cx.spend_on_reads(reads);
            pending.extend(held_downstream(cx.state, downstream));
        }
    }
}

/// Returns the direct downstream jobs whose latest miss was caused by an upstream job.
fn held_downstream(state: &State, job: JobHandle) -> impl Iterator<Item = JobHandle> + '_ {
    state.triggered_by(job).filter(move |downstream| {
        state.job(*downstream).misses.as_ref().is_some_and(|misses| misses.cause == MissCause::Upstream)
    })
}

fn upstream_miss(cx: &mut Change<'_>, job: JobHandle) -> Option<Miss> {
    let reads = spec_of(cx.state, job).after.as_ref().map_or(0, |after| after.jobs.len());
    cx.spend_on_reads(reads);
    find_idle_upstream(cx.state, job).map(|idle| Miss::Upstream(idle.reason))
}

/// Returns true if every upstream job has succeeded since the job's last miss, but for different logical dates. The
/// slowest one sets the pace, so a join of an hourly and a daily job does not miss every hour.
fn has_missed_join(state: &State, job: JobHandle) -> bool {
    let Some(after) = &spec_of(state, job).after else { return false };
    if after.join != JoinPolicy::SameRun {
        return false;
    }

    let last_miss = state.job(job).misses.as_ref().map_or(Timestamp(0), |misses| misses.last);
    let has_new_success = |handle: JobHandle| {
        let upstream = state.job(handle);
        let has_succeeded = match after.tasks_of(&upstream.name) {
            [] => upstream.failing.is_none(),
            // A task may be meant to run only on some dates.
            tasks => runs::are_tasks_done(state, handle, upstream.health_date, tasks),
        };
        has_succeeded && upstream.health_date > last_miss
    };

    let dates = || required_upstream(state, job).map(move |upstream| state.job(upstream).health_date);
    dates().min() != dates().max() && required_upstream(state, job).all(has_new_success)
}

fn record_miss(cx: &mut Change<'_>, job: JobHandle, miss: Miss) {
    let before = cx.state.job(job).misses.as_deref();
    // The times that are caught up after an outage are all due at once, and count as one.
    if !is_expected_to_run(cx.state, job) || before.is_some_and(|misses| misses.last == cx.now) {
        return;
    }

    let mut misses = before.cloned().unwrap_or_else(|| MissStreak::new(cx.now, miss.cause()));
    misses.last = cx.now;
    misses.cause = miss.cause();
    misses.count = misses.count.saturating_add(1);
    misses.overlaps = misses.overlaps.saturating_add(u32::from(miss == Miss::Overlap));

    let becomes_stalled = !misses.stalled && is_stalled(cx, job, miss, &misses);
    misses.stalled |= becomes_stalled;
    if becomes_stalled {
        misses.channels = channels_to_notify(cx.state, job, misses.cause);
    }

    runs::record_misses(cx, job, Some(misses));
    if becomes_stalled {
        notify_stalled(cx, job);
    }
}

/// Decides whether a streak, which ends with `miss`, is more than a healthy job would have.
fn is_stalled(cx: &mut Change<'_>, job: JobHandle, miss: Miss, misses: &MissStreak) -> bool {
    let elapsed = cx.now.since(misses.since);
    let is_repeated = misses.count >= STREAK_MIN;
    match miss {
        Miss::Overlap => is_overlap_excessive(cx, job, misses),
        Miss::ScheduledBacklog => is_repeated && elapsed > backlog_grace(cx, job),
        Miss::Backlog => is_repeated && elapsed > BURST_GRACE && elapsed > backlog_grace(cx, job),
        Miss::CatchUp => is_repeated && elapsed > BURST_GRACE,
        // The upstream job has already had a streak of its own.
        Miss::Upstream(IdleReason::Stalled | IdleReason::Failing) => true,
        // Nothing triggers the upstream job, so there may never be a second miss to wait for.
        Miss::Upstream(IdleReason::NotApplied | IdleReason::Unscheduled) => true,
        Miss::Cancelled | Miss::Full | Miss::Upstream(_) => is_repeated,
        Miss::Unjoined => is_repeated && elapsed > longest_gap(&recent_successes(cx, job)),
    }
}

/// Returns true if the runs that cause a job's skips have taken too long. If nothing shows how long a run
/// should take, the number of skips decides.
fn is_overlap_excessive(cx: &mut Change<'_>, job: JobHandle, misses: &MissStreak) -> bool {
    let Some(limit) = duration_limit(cx, job) else { return misses.overlaps >= STREAK_MIN };

    // With several runs in progress, the job keeps running unless even the newest is overdue.
    let state = &*cx.state;
    let request_time = |run: RunHandle| requested_at(state.run(run));
    let newest = running_runs(state, job).map(request_time).max();
    let requested = newest.or_else(|| unfinished_runs(state, job).next().map(request_time));
    requested.is_some_and(|requested| cx.now.since(requested) > limit)
}

/// Returns how long work may pile up without any run finishing.
fn backlog_grace(cx: &mut Change<'_>, job: JobHandle) -> Millis {
    if let Some(limit) = duration_limit(cx, job) {
        return limit;
    }

    // The usual duration is unknown. If a second run is executing tasks, the runs proceed side by side and
    // may simply be long. Otherwise they are queuing up, and get no extra time.
    let Some(second) = running_runs(cx.state, job).nth(1) else { return Millis(0) };
    runs::spend_on_steps(cx, second);
    if has_started_tasks(cx.state, cx.state.run(second)) { PARALLEL_GRACE } else { Millis(0) }
}

/// Returns how long a run may take: twice the longest recent success, or the job's deadline if that is longer. Returns
/// `None` if the job has neither.
fn duration_limit(cx: &mut Change<'_>, job: JobHandle) -> Option<Millis> {
    let successes = recent_successes(cx, job);
    let longest = successes.iter().map(|success| success.ended.since(success.requested)).max();
    let deadline = spec_of(cx.state, job).deadline.map(|deadline| deadline.after);
    longest.map(|longest| longest + longest).max(deadline)
}

struct Success {
    requested: Timestamp,
    ended: Timestamp,
}

/// Returns the successes among a job's latest finished runs, newest first. Those of batches wait behind all other runs,
/// and are left out.
fn recent_successes(cx: &mut Change<'_>, job: JobHandle) -> Vec<Success> {
    let state = &*cx.state;
    let mut successes = Vec::new();
    let mut finished = 0;
    let mut reads = 0;

    for run in state.index.runs_of(job).rev().map(|run| state.run(run)) {
        reads += 1;
        let RunState::Ended { reason, at } = &run.state else { continue };
        if *reason == EndReason::Succeeded && !run.cause.root().is_batch() {
            successes.push(Success { requested: requested_at(run), ended: *at });
        }

        finished += 1;
        if finished == SEARCHED_MAX {
            break;
        }
    }

    for id in state.index.summaries_of(job).rev().take(SEARCHED_MAX - finished) {
        reads += 1;
        let Some(summary) = state.tables.summaries().get(&id) else { continue };
        if summary.reason == EndReason::Succeeded && !summary.cause.root().is_batch() {
            successes.push(Success { requested: summary.created, ended: summary.ended });
        }
    }

    cx.spend_on_reads(reads);
    successes
}

fn longest_gap(successes: &[Success]) -> Millis {
    successes.windows(2).map(|pair| pair[0].requested.since(pair[1].requested)).max().unwrap_or_default()
}

/// Returns the channels that subscribe to `late`, and that learn of the problem in no other way.
fn channels_to_notify(state: &State, job: JobHandle, cause: MissCause) -> Vec<String> {
    let mut run_alerts: BTreeSet<NotificationTrigger> = BTreeSet::new();
    if matches!(cause, MissCause::Unfinished | MissCause::Cancelled) {
        for alerts in unfinished_runs(state, job).filter_map(|run| state.run(run).alerts.as_ref()) {
            run_alerts.extend(alerts.iter().copied());
        }
    }

    let idle = find_idle_upstream(state, job);
    let is_informed = |own: &Notify| {
        // A deadline may have reported the run that is in the way.
        let was_sent = |trigger: NotificationTrigger| run_alerts.contains(&trigger) && own.includes(trigger);
        if was_sent(NotificationTrigger::Late) || was_sent(NotificationTrigger::NeverStarted) {
            return true;
        }

        // The channel already knows that the job is failing. Without this check, a job whose runs all hang
        // until their timeout would be reported as stalled during each of them.
        if keeps_failing(state, job) && own.includes(NotificationTrigger::Failed) {
            return true;
        }

        // If an upstream job is the cause, that job may have notified the same channel of its own problem.
        let Some(idle) = idle else { return false };
        let trigger = match idle.reason {
            IdleReason::Stalled => NotificationTrigger::Late,
            IdleReason::Failing => NotificationTrigger::Failed,
            IdleReason::Stopped
            | IdleReason::Paused
            | IdleReason::NotApplied
            | IdleReason::Unscheduled
            | IdleReason::Ended => {
                return false;
            }
        };
        rules_of(state, idle.job).iter().any(|rule| rule.channel == own.channel && rule.includes(trigger))
    };

    let subscribed = rules_of(state, job).iter().filter(|rule| rule.includes(NotificationTrigger::Late));
    subscribed.filter(|rule| !is_informed(rule)).map(|rule| rule.channel.clone()).collect()
}

fn notify_stalled(cx: &mut Change<'_>, job: JobHandle) {
    let (Some(stall), Some(misses)) = (cx.state.job_stall(job), cx.state.job(job).misses.clone()) else {
        return;
    };

    let mut run = None;
    if let Stall::Unfinished(handle) = stall {
        runs::spend_on_steps(cx, handle);
        run = Some(cx.state.run(handle).id);
    }

    let event = NotificationEvent::Stalled { run, description: stall.describe(cx.state) };
    notify_channels(cx, job, &event, |rule| is_recipient(&misses, rule, NotificationTrigger::Late));
}

/// Ends a job's streak of misses, and those that it has caused downstream.
fn reset(cx: &mut Change<'_>, job: JobHandle) {
    let was_stalled = cx.state.job(job).misses.as_ref().is_some_and(|misses| misses.stalled);
    end_streak(cx, job);
    if was_stalled {
        release_downstream(cx, job);
    }
}

/// Ends a job's streak of misses, and resolves the alerts about it.
fn end_streak(cx: &mut Change<'_>, job: JobHandle) {
    let Some(misses) = cx.state.job(job).misses.clone() else { return };
    runs::record_misses(cx, job, None);
    notify_channels(cx, job, &NotificationEvent::StallEnded, |rule| {
        is_recipient(&misses, rule, NotificationTrigger::Resolved)
    });
}

fn is_recipient(misses: &MissStreak, rule: &Notify, trigger: NotificationTrigger) -> bool {
    misses.channels.contains(&rule.channel) && rule.includes(trigger)
}

/// Returns true if one of the job's own triggers requested the run.
fn is_automatic(run: &Run) -> bool {
    !run.cause.is_explicit() && !run.cause.root().is_batch() && run.cause.instance_index().is_none()
}

fn cancels_own_runs(spec: &JobSpec) -> bool {
    spec.schedule.as_ref().is_some_and(|schedule| schedule.overlap == Overlap::CancelOther)
        || spec.deadline.is_some_and(|deadline| deadline.cancel)
}

fn spec_of(state: &State, job: JobHandle) -> &JobSpec {
    state.spec(state.job(job).spec)
}
