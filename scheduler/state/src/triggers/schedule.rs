//! Schedules: maintains each schedule's cursor and timer, and applies the `Fire` command, which creates or
//! skips the runs that are due.
//!
//! The state machine never evaluates a calendar. The leader does, and proposes a `Fire` with its decisions,
//! each of which runs one scheduled time or skips a range of them. The cursor holds the last time that was
//! decided, and a generation that increases whenever a schedule begins. A `Fire` names the cursor that it was
//! computed from, so a duplicate or outdated one is rejected.
//!
//! If a schedule ends while some of its times are due, it is kept in the job's `superseded` list until the
//! leader has decided those too. No scheduled time disappears without a record.

use berth_types::command::event::StateEvent;
use berth_types::command::reply::Reply;
use berth_types::command::{Fire, FireDecision};
use berth_types::id::JobHandle;
use berth_types::injected_bugs::{Bug, is_injected};
use berth_types::job_spec::{MISFIRE_GRACE, Schedule};
use berth_types::model::{Cursor, OutcomeKind, RunCause, Superseded};
use berth_types::reason::SkipReason;
use berth_types::time::{Millis, Timestamp};

use super::downstream::wake_downstream;
use crate::runs::{ALL_DATES, DateStatus, RunRequest, run_id};
use crate::store::Change;
use crate::{State, runs};

/// Ends a job's schedule. If some scheduled times are due but have not been run or skipped yet, the
/// leader records their outcomes later, because `apply` never computes scheduled times itself.
pub(crate) fn end_schedule(cx: &mut Change<'_>, job: JobHandle, schedule: Option<&Schedule>) {
    let now = cx.now;
    let is_at_level_1 = cx.state.is_at_level_1();
    runs::update_schedule(cx, job, |job| {
        let Some((schedule, cursor)) = schedule.zip(job.cursor.take()) else { return };
        job.suspended_count = cursor.remaining;
        if cursor.last < now && cursor.next.is_some_and(|next| next <= now) {
            let Cursor { generation, last, .. } = cursor;
            let when = schedule.when.clone();
            let shares_count = cursor.remaining.is_some() && !is_at_level_1;
            job.superseded.push(Superseded { generation, when, last, until: now, shares_count });
        }
    });
}

/// Starts a new generation of a job's schedule, which fires only at times after `last`. The leader
/// computes the first scheduled time. A `count` continues where it was suspended.
pub(crate) fn begin_schedule(
    cx: &mut Change<'_>,
    job: JobHandle,
    schedule: Option<&Schedule>,
    last: Timestamp,
) {
    // A template's schedule fires only in its instances, and that of a draft only once it is applied.
    let is_inactive = cx.state.is_template(job) || cx.state.job(job).draft;
    let schedule = if is_inactive { None } else { schedule };

    runs::update_schedule(cx, job, |job| {
        job.generation += 1;
        let generation = job.generation;
        let left = job.suspended_count.take();
        job.cursor = schedule.map(|schedule| {
            let left = left.or(schedule.count);

            // `next == last` means that the leader has yet to compute the next time, and `None` that there is
            // none.
            let next = if left == Some(0) { None } else { Some(last) };
            Cursor { generation, last, next, remaining: left }
        });
    });
}

/// Applies the leader's decisions to run or skip scheduled times that are due. Each `Fire` is a
/// compare-and-set on the schedule's cursor, so no scheduled time is handled twice. Once the Raft log
/// entry's work budget is exhausted, the remaining times stay due.
pub(crate) fn fire_all(cx: &mut Change<'_>, fires: Vec<Fire>) -> Reply {
    let mut rejected = Vec::new();
    for (at, fire) in (0u32..).zip(fires) {
        if !apply_fire(cx, fire) {
            rejected.push(at);
        }
    }
    Reply::Fired { rejected }
}

/// Applies as many of one schedule's decisions as possible, and advances its cursor. Returns false if none
/// was considered, because the job is gone, the cursor has moved or the work budget is exhausted.
fn apply_fire(cx: &mut Change<'_>, fire: Fire) -> bool {
    if !cx.has_budget() {
        return false;
    }

    if let Some(entry) = &fire.entry {
        return super::ledger::enter(cx, &fire, entry);
    }

    let Some(job) = cx.state.tables.jobs().get(fire.job) else { return false };
    if let Some(at) = job.superseded.iter().position(|old| matches_cursor(&fire, old.generation, old.last)) {
        return fire_superseded(cx, fire, at);
    }

    let Some(cursor) = job.cursor else { return false };
    if !matches_cursor(&fire, cursor.generation, cursor.last) && !is_injected(Bug::FireWithoutCompare) {
        return false;
    }

    let mut last = cursor.last;
    let mut next = fire.next;
    let mut left = cursor.remaining;
    let made_up = fire.decisions.iter().take_while(|decision| decision.logical_date <= cursor.last);
    for &decision in made_up {
        let is_owed =
            !cx.state.is_at_level_1() && cx.state.outcome(fire.job, decision.logical_date).is_none();
        if is_owed && left != Some(0) {
            cx.spend_saturating(1);
            left = left.map(|left| left - 1);
            decide(cx, fire.job, cursor.generation, decision, None);
        }
    }

    let mut before = cursor.last;
    for (decision, following) in with_following_time(&fire) {
        if decision.logical_date <= last {
            continue;
        }
        // A time of the former schedule may have used up the count since the leader made this decision.
        if left == Some(0) && !cx.state.is_at_level_1() {
            break;
        }
        // The clock may have been set back since the leader made this decision.
        if decision.due() > cx.now || !cx.try_spend() {
            // This decision stays due. A skipped range names only its last time, so set `next` to `last`,
            // which has the leader compute the first one again.
            next = Some(if decision.count > 1 { last } else { decision.due() });
            break;
        }

        last = decision.logical_date;
        left = left.map(|left| left.saturating_sub(decision.count));
        if let Some(decision) = without_fired(cx, fire.job, decision, before) {
            decide(cx, fire.job, cursor.generation, decision, following);
        }
        before = decision.logical_date;
    }

    // The schedule has used up its `count`.
    if left == Some(0) {
        next = None;
    }

    runs::update_schedule(cx, fire.job, |job| {
        job.cursor = Some(Cursor { last, next, remaining: left, ..cursor })
    });
    wake_downstream(cx, fire.job, cursor.last..=last);
    true
}

/// Adjusts a run-or-skip decision to exclude the scheduled times that had already fired before the
/// cluster was restored from a backup or its clock was reset. Returns `None` if the decision's latest
/// scheduled time is one of them. The leader proposes such a decision only if all of its times have runs.
fn without_fired(
    cx: &Change<'_>,
    job: JobHandle,
    decision: FireDecision,
    before: Timestamp,
) -> Option<FireDecision> {
    if cx.state.restore().is_none() && cx.state.tables.header.clock.rewound == Millis(0) {
        return Some(decision);
    }

    let has_fired = |logical_date| has_fired(cx.state, job, logical_date);
    let earlier = cx.state.tables.outcomes().range((job, before)..(job, decision.logical_date));
    let fired = earlier.filter(|((_, at), _)| *at > before && has_fired(*at)).count();
    let count = decision.count.saturating_sub(u32::try_from(fired).unwrap_or(u32::MAX)).max(1);
    (!has_fired(decision.logical_date)).then_some(FireDecision { count, ..decision })
}

/// Applies the leader's decisions for a schedule that has been replaced. Its remaining scheduled times
/// are skipped. As an exception, a time that has only just passed still runs if the job still has a
/// schedule.
fn fire_superseded(cx: &mut Change<'_>, fire: Fire, at: usize) -> bool {
    let Superseded { mut last, until, shares_count, .. } = cx.state.job(fire.job).superseded[at].clone();
    let mut next = fire.next;
    for (decision, following) in with_following_time(&fire) {
        let logical_date = decision.logical_date;
        // Either the leader made this decision before the schedule ended, or the Raft log entry's work
        // budget is exhausted. The leader will re-evaluate the remaining times.
        if logical_date > until || !cx.try_spend() {
            next = Some(until);
            break;
        }

        let before = std::mem::replace(&mut last, logical_date);
        if shares_count && !use_up_count(cx, fire.job, decision.count) {
            continue;
        }
        let Some(decision) = without_fired(cx, fire.job, decision, before) else {
            continue;
        };
        let runs = has_active_schedule(cx, fire.job) && logical_date + MISFIRE_GRACE >= cx.now;
        let skip = if runs { decision.skip } else { Some(SkipReason::Superseded) };
        decide(cx, fire.job, fire.generation, FireDecision { skip, ..decision }, following);
    }

    runs::update_schedule(cx, fire.job, |job| match next {
        Some(next) if next <= until => job.superseded[at].last = last,
        _ => drop(job.superseded.remove(at)),
    });
    wake_downstream(cx, fire.job, ALL_DATES);
    true
}

/// Deducts times of a former schedule from the `count` that the current one continues. Returns false if none was left.
fn use_up_count(cx: &mut Change<'_>, job: JobHandle, times: u32) -> bool {
    let mut was_left = true;
    runs::update_schedule(cx, job, |job| {
        let left = job.cursor.as_mut().map_or(&mut job.suspended_count, |cursor| &mut cursor.remaining);
        was_left = *left != Some(0);
        *left = left.map(|left| left.saturating_sub(times));
        if let Some(cursor) = job.cursor.as_mut().filter(|cursor| cursor.remaining == Some(0)) {
            cursor.next = None;
        }
    });
    was_left
}

/// Returns true if the job is enabled, not paused, and has a schedule.
fn has_active_schedule(cx: &Change<'_>, job: JobHandle) -> bool {
    let record = cx.state.job(job);
    record.enabled && record.pause.is_none() && cx.state.spec(record.spec).schedule.is_some()
}

/// Runs or skips one scheduled time. `following` is the scheduled time after it, if any.
fn decide(
    cx: &mut Change<'_>,
    job: JobHandle,
    generation: u64,
    decision: FireDecision,
    following: Option<Timestamp>,
) {
    let FireDecision { logical_date, skip, count, moved_to } = decision;

    // After the promotion of a standby site, the former servers may have run this time without replicating
    // that.
    let may_have_fired = cx.state.restore().is_some_and(|restore| restore.skips(decision.due()));
    let skip = if may_have_fired { Some(SkipReason::Promotion) } else { skip };

    let request = RunRequest { moved_to, ..RunRequest::new(RunCause::Schedule { generation }, logical_date) };
    let requested = match skip {
        Some(reason) => Err(reason),
        None => request_scheduled_run(cx, job, request, following),
    };

    // A manual run or a backfill may already have a run for this date.
    if let (Err(reason), DateStatus::Missing) = (requested, cx.state.date_status(job, logical_date)) {
        runs::record_skip(cx, job, logical_date, reason, count);
    }
    cx.emit(StateEvent::FireDecided { job, logical_date });
}

fn request_scheduled_run(
    cx: &mut Change<'_>,
    job: JobHandle,
    request: RunRequest,
    following: Option<Timestamp>,
) -> Result<(), SkipReason> {
    runs::check_run_capacity(cx, job).map_err(|_| SkipReason::Full)?;
    let start = request.moved_to.unwrap_or(request.logical_date)
        + jitter_delay(cx, job, request.logical_date, following);
    let not_before = (start > cx.now).then_some(start);

    // Admission skips a date that has succeeded, so no other run has to make way for it.
    if not_before.is_none() && cx.state.date_status(job, request.logical_date) != DateStatus::Succeeded {
        runs::apply_overlap_policy(cx, job, runs::existing_runs(cx).end)?;
    }

    runs::request_run(cx, job, RunRequest { not_before, ..request });
    Ok(())
}

/// Returns a fraction of the schedule's `jitter`, or of the time until the following run if that is shorter.
/// The fraction is fixed for each job, so jitter spreads jobs apart but never brings a job's own runs closer.
fn jitter_delay(
    cx: &Change<'_>,
    job: JobHandle,
    logical_date: Timestamp,
    following: Option<Timestamp>,
) -> Millis {
    const STEPS: u64 = 1 << 20;
    let schedule = cx.state.spec(cx.state.job(job).spec).schedule.as_ref();
    let Some(jitter) = schedule.map(|schedule| schedule.jitter).filter(|jitter| jitter.0 > 0) else {
        return Millis(0);
    };

    let longest = following.map_or(jitter, |following| jitter.min(following.since(logical_date)));
    let seed = run_id(cx.state, job, RunCause::Schedule { generation: 0 }, Timestamp(0));
    let steps = Millis(STEPS - 1).jitter(seed.0).0;
    Millis(longest.0.saturating_mul(steps) / STEPS)
}

/// Returns true if a job's schedule has created a run for this time.
pub fn has_fired(state: &State, job: JobHandle, logical_date: Timestamp) -> bool {
    let id = run_id(state, job, RunCause::Schedule { generation: 0 }, logical_date);
    let outcome = state.outcome(job, logical_date);
    state.has_run(id) || outcome.is_some_and(|outcome| outcome.kind == OutcomeKind::Run(id))
}

/// Pairs each of a command's decisions with the next scheduled time after it.
fn with_following_time(fire: &Fire) -> impl Iterator<Item = (FireDecision, Option<Timestamp>)> + '_ {
    let following = fire.decisions.iter().skip(1).map(|decision| Some(decision.logical_date));
    fire.decisions.iter().copied().zip(following.chain([fire.next]))
}

/// Returns true if the `Fire` was computed from this position of the schedule's cursor.
fn matches_cursor(fire: &Fire, generation: u64, last: Timestamp) -> bool {
    (fire.generation, fire.expected) == (generation, last)
}
