//! Records what the health check has found, notifies of it, and lets users dismiss stalled dates.
//!
//! A channel hears of a cause once, from the first job that it holds up, and that job also sends the resolution.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use berth_types::command::StallReport;
use berth_types::command::reply::{Rejection, Reply};
use berth_types::encoding::hash;
use berth_types::id::JobHandle;
use berth_types::job_spec::NotificationTrigger;
use berth_types::model::{
    NotificationEvent, OutcomeKind, ParamsKey, Stall, StallCause, StallKind, StalledDate,
};
use berth_types::reason::SkipReason;
use berth_types::time::{Millis, Timestamp};

use super::{notify_channels, rules_of};
use crate::runs::DateStatus;
use crate::store::Change;
use crate::{State, hooks, runs};

/// Maximum number of other jobs, or of outcomes, that are read to recognize a cause.
const SEARCHED_MAX: usize = 1_000;
/// Maximum number of dates that a stall lists. Those that follow are listed once these have been dealt with.
pub const DATES_MAX: usize = 250;

/// Identifies what a health check has started from: the job's stalls, and the last edit of its times.
pub fn stalls_fingerprint(state: &State, job: JobHandle) -> u128 {
    let record = state.job(job);
    hash::fingerprint(&(record.stalls.clone(), record.retimed))
}

/// Returns true if two causes are one. Times that a job lacks are one cause unless it has succeeded between them.
pub fn is_same_cause(state: &State, one: &StallCause, other: &StallCause, reads: &mut usize) -> bool {
    if (one.job, one.kind, one.key) != (other.job, other.kind, other.key) {
        return false;
    }

    let after = one.last.min(other.last) + Millis(1);
    let before = one.first.max(other.first);
    if after >= before {
        return true;
    }

    let between = state.outcomes_in(one.job, after..=before - Millis(1)).take(SEARCHED_MAX);
    !between.inspect(|_| *reads += 1).any(|(_, outcome)| outcome.succeeded && !outcome.ad_hoc)
}

/// Returns the channels that subscribe to `late`, and that know of a stall's cause in no other way.
pub fn channels_to_tell(state: &State, job: JobHandle, stall: &Stall, reads: &mut usize) -> Vec<String> {
    let subscribed = rules_of(state, job).iter().filter(|rule| rule.includes(NotificationTrigger::Late));
    let mut channels: Vec<String> = subscribed.map(|rule| rule.channel.clone()).collect();
    channels.retain(|channel| stall.needs_person() && !stall.channels.contains(channel));
    if channels.is_empty() {
        return channels;
    }

    // A job inherits a hung run's stall one check later, by which time that can be over.
    let is_inherited_hang = stall.cause.kind == StallKind::Hung && stall.cause.job != job;
    let is_open = |theirs: &Stall| theirs.cause == stall.cause && theirs.needs_person();
    let culprit = state.tables.jobs().get(stall.cause.job);
    if is_inherited_hang
        && !state.is_at_level_1()
        && !culprit.is_some_and(|culprit| culprit.stalls().iter().any(is_open))
    {
        return Vec::new();
    }

    // The same name is another channel in another tenant.
    let tenant = state.job(job).tenant;
    let culprit = stall.cause.job;
    let mut informed: BTreeSet<&String> = BTreeSet::new();

    let limit = *reads + SEARCHED_MAX;
    let others = state.index.stalled_by().range((culprit, JobHandle(0))..=(culprit, JobHandle(u64::MAX)));
    for other in others.take(SEARCHED_MAX).map(|(_, other)| state.job(*other)) {
        // At worst, a channel is told twice.
        *reads += 1 + other.stalls().len();
        if *reads > limit {
            break;
        }

        // The stalls of a paused or stopped job are not kept up to date.
        if !other.enabled || other.pause.is_some() {
            continue;
        }
        for theirs in
            other.stalls().iter().filter(|theirs| theirs.needs_person() && !theirs.channels.is_empty())
        {
            if other.tenant == tenant && is_same_cause(state, &theirs.cause, &stall.cause, reads) {
                informed.extend(&theirs.channels);
            }
        }
    }

    if state.tables.jobs().get(culprit).is_some_and(|culprit| culprit.tenant == tenant) {
        let sent = triggers_sent_about(state, job, stall);
        let rules = rules_of(state, culprit).iter();
        informed.extend(
            rules.filter(|rule| sent.iter().any(|sent| rule.includes(*sent))).map(|rule| &rule.channel),
        );
    }

    channels.retain(|channel| !informed.contains(channel));
    channels
}

/// Returns the triggers with which the job that causes a stall has reported the same problem, and not yet its end.
fn triggers_sent_about(state: &State, job: JobHandle, stall: &Stall) -> Vec<NotificationTrigger> {
    let cause = &stall.cause;
    let culprit = state.job(cause.job);

    let mut triggers = Vec::new();
    match cause.kind {
        // Once the job recovers, it is news that the failed date still holds something up. That the job's own later
        // runs wait for it is news at once.
        StallKind::Failed if cause.job != job && cause.key == 0 => {
            let newest = StallCause { first: culprit.health_date, last: culprit.health_date, ..*cause };
            if culprit.failing.is_some() && is_same_cause(state, cause, &newest, &mut 0) {
                triggers.push(NotificationTrigger::Failed);
            }
        }
        StallKind::Hung | StallKind::Unplaceable => {
            // A job whose runs all hang until their timeout would otherwise be reported during each of them.
            if state.keeps_failing(cause.job) {
                triggers.push(NotificationTrigger::Failed);
            }

            // A deadline may have reported the run.
            let stalls = if cause.job == job { std::slice::from_ref(stall) } else { culprit.stalls() };
            let dates = stalls.iter().filter(|own| own.cause == *cause).filter_map(|own| own.dates.first());
            let runs = dates.filter_map(|date| state.run(state.run_with_id(date.run?)?).alerts.as_deref());
            let is_deadline = |trigger: &&NotificationTrigger| {
                matches!(trigger, NotificationTrigger::Late | NotificationTrigger::NeverStarted)
            };
            triggers.extend(runs.flatten().filter(is_deadline));
        }
        StallKind::Failed
        | StallKind::Missing
        | StallKind::Discarded
        | StallKind::Untriggered
        | StallKind::Unjoined => {}
    }
    triggers
}

impl State {
    /// Returns true if a job has failed too often in a row for a coincidence.
    pub fn keeps_failing(&self, job: JobHandle) -> bool {
        self.job(job).failing.as_ref().is_some_and(|failing| failing.runs >= 3)
    }
}

/// Applies the results of health checks. The leader finds again those that are outdated or exceed the budget.
pub(crate) fn record_stalls(cx: &mut Change<'_>, reports: Vec<StallReport>) -> Reply {
    for StallReport { job, replaces, mut stalls, resolved, obsolete } in reports {
        let is_current = cx.state.tables.jobs().get(job).is_some_and(|record| !record.deleted)
            && cx.try_spend()
            && stalls_fingerprint(cx.state, job) == replaces;
        if !is_current {
            continue;
        }

        cx.spend_on_reads(obsolete.len());
        for StalledDate { date, key, .. } in obsolete {
            runs::release_date(cx, job, date, key);
        }

        let before = cx.state.job(job).stalls().to_vec();
        runs::set_stalls(cx, job, stalls.clone());
        notify_resolved(cx, job, before.iter().filter(|stall| resolved.contains(&stall.id)));

        let mut reads = before.iter().chain(&stalls).map(|stall| 1 + stall.dates.len()).sum();
        for stall in &mut stalls {
            let channels = channels_to_tell(cx.state, job, stall, &mut reads);
            let run = stall.dates.first().and_then(|date| date.run);
            let event =
                NotificationEvent::Stalled { id: stall.id, run, description: stall.description.clone() };
            notify_channels(cx, job, &event, |rule| channels.contains(&rule.channel));
            stall.channels.extend(channels);
        }
        runs::set_stalls(cx, job, stalls);
        cx.spend_on_reads(reads);
    }
    Reply::Done
}

/// Tells the channels that have heard of these stalls that they are over. The job's record must no longer have them.
fn notify_resolved<'a>(cx: &mut Change<'_>, job: JobHandle, ended: impl Iterator<Item = &'a Stall>) {
    // A stall whose middle has been remedied lives on as several with one ID.
    let mut seen = BTreeSet::from_iter(
        cx.state.job(job).stalls().iter().filter(|stall| !stall.is_dismissed).map(|stall| stall.id),
    );
    let open = cx.state.job(job).stalls().iter().filter(|stall| stall.needs_person());
    let remaining = u32::try_from(open.count()).unwrap_or(u32::MAX);

    for stall in ended.filter(|stall| seen.insert(stall.id)) {
        notify_channels(cx, job, &NotificationEvent::StallEnded { id: stall.id, remaining }, |rule| {
            stall.channels.contains(&rule.channel) && rule.includes(NotificationTrigger::Resolved)
        });
    }
}

/// Ends the stalls of a job that is being deleted.
pub(crate) fn resolve_all_stalls(cx: &mut Change<'_>, job: JobHandle) {
    let Some(before) = cx.state.job(job).stalls.clone() else { return };
    runs::set_stalls(cx, job, Vec::new());
    notify_resolved(cx, job, before.iter());
}

/// Gives up on a job's stalled dates in a range: cancels their runs, and records them as skipped.
pub(crate) fn dismiss_dates(
    cx: &mut Change<'_>,
    tenant: &str,
    name: &str,
    range: RangeInclusive<Timestamp>,
    id: Option<u64>,
) -> Result<Reply, Rejection> {
    let job = runs::resolve_job(cx, tenant, name)?;
    let before = cx.state.job(job).stalls().to_vec();
    let is_selected = |stall: &Stall| stall.needs_person() && id.is_none_or(|id| stall.id == id);

    // A stall without dates lies in no range, but is among all that a job has.
    let is_unbounded = range.contains(&Timestamp(0)) && range.contains(&Timestamp::LATEST);
    let is_silenced = |stall: &Stall| is_selected(stall) && stall.dates.is_empty() && is_unbounded;

    let dates = before.iter().filter(|stall| is_selected(stall)).flat_map(|stall| &stall.dates).copied();
    let dates: BTreeSet<StalledDate> = dates.filter(|date| range.contains(&date.date)).collect();
    if dates.is_empty() && !before.iter().any(is_silenced) {
        let stalled = before.iter().filter(|stall| stall.needs_person()).flat_map(|stall| &stall.dates);
        let oldest = stalled.map(|stalled| stalled.date).min();
        let other = oldest.map_or_else(String::new, |date| format!(", but {} is", date.rfc3339()));
        return Err(Rejection::Invalid(format!(
            "cannot dismiss dates of job `{name}`: none of them is stalled{other}; see `berth why {tenant}/{name}`"
        )));
    }
    cx.spend_on_reads(before.iter().map(|stall| 1 + stall.dates.len()).sum());

    // Each command makes progress, whatever its budget.
    let mut dismissed = BTreeSet::new();
    for date in &dates {
        dismiss_date(cx, job, *date);
        dismissed.insert(*date);
        if !cx.has_budget() {
            break;
        }
    }

    let mut stalls = before.clone();
    stalls.retain_mut(|stall| {
        let listed = stall.dates.len();
        stall.dates.retain(|date| !dismissed.contains(date));
        if listed == 0 || !stall.dates.is_empty() {
            return true;
        }

        // Only the next check can tell whether a full list has left out further dates.
        stall.is_remedied = true;
        listed >= DATES_MAX
    });
    for stall in stalls.iter_mut().filter(|stall| is_silenced(stall)) {
        stall.is_dismissed = true;
        stall.channels.clear();
    }
    runs::set_stalls(cx, job, stalls);
    notify_resolved(cx, job, before.iter().filter(|stall| !stall.is_dismissed));

    let count = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
    Ok(Reply::Dismissed { dates: count(dismissed.len()), remaining: count(dates.len() - dismissed.len()) })
}

fn dismiss_date(cx: &mut Change<'_>, job: JobHandle, stalled: StalledDate) {
    let StalledDate { date, run, key } = stalled;
    cx.spend_saturating(1);
    if key != ParamsKey::DEFAULTS {
        return runs::close_date(cx, job, date, key);
    }

    // The date may have got another run since the check. A run with its own parameters does not stand for the date.
    let outcome = cx.state.outcome(job, date);
    let is_given_up = match (run, cx.state.date_status(job, date)) {
        (_, DateStatus::Succeeded) | (None, DateStatus::Unfinished(_)) => false,
        (None, DateStatus::Missing | DateStatus::Failed(_)) => true,
        (Some(run), _) => {
            outcome.is_some_and(|outcome| outcome.kind == OutcomeKind::Run(run) && !outcome.ad_hoc)
        }
    };

    if let Some(run) = run.and_then(|run| cx.state.run_with_id(run)) {
        let by = cx.actor.clone();
        cx.spend_on_reads(cx.state.run(run).steps.into());
        runs::cancel_run(cx, run, &by);
    }
    if is_given_up {
        runs::record_skip(cx, job, date, SkipReason::Dismissed, 1);
        // A run with `allow_gaps` waits for a date that has failed, but not for one that is missing.
        hooks::wake_downstream(cx, job, date..=date);
    }
}
