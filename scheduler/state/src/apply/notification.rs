//! Notifications: creates them for run results and missed deadlines, and tracks their delivery in the outbox
//! (`NoteDeliveries`, `RetryNotices`, `TestChannel`).
//!
//! A notice is made in the same entry as the change that it is about, so that no crash can come between them.
//!
//! Of ends, only changes are news: the first failure after a success, and the first success after a failure. Other successes are
//! told to those who ask for them.
//!
//! Deadlines:
//! ```text
//!   instant ── run ────────── deadline     late, or never started if none of its tasks has a node
//!      └────── skipped ────── deadline     never started, unless a later run has succeeded
//! ```

use std::sync::Arc;

use berth_types::command::reply::Reply;
use berth_types::command::{Delivery, DeliveryResult};
use berth_types::id::{JobHandle, NoticeHandle, RunHandle};
use berth_types::job_spec::Retry;
use berth_types::model::{Failing, News, Notice, NoticeState, OutcomeKind, Run, RunCause, RunState, Timer};
use berth_types::reason::{EndReason, SkipReason};
use berth_types::time::{Millis, Timestamp};

use super::Change;
use crate::State;

impl Change<'_> {
    /// Notes in the job's record what the end of a run means for the job. If that is news, people are told.
    pub(super) fn tell_of_end(&mut self, handle: RunHandle) {
        let run = self.state.run(handle);
        let RunState::Ended { reason, at } = &run.state else { return };
        if let RunCause::Backfill { .. } | RunCause::Repair { .. } = run.cause {
            // Such a run is about the past, and whoever asked for it looks at the backfill.
            return;
        }
        let (job, id, created, reason, at) = (run.job, run.id, run.created, reason.clone(), *at);
        let news = match (reason, self.state.job(job).failing.clone()) {
            // Somebody wanted this end. It does not say whether the job works.
            (EndReason::Cancelled(_), _) => return,
            (EndReason::Succeeded, None) => News::Succeeded { run: id },
            (EndReason::Succeeded, Some(failing)) if created < failing.newest => News::Succeeded { run: id },
            (EndReason::Succeeded, Some(failing)) => {
                self.state.tables.jobs.update(job, |job| job.failing = None);
                News::Recovered { run: id, failing }
            }
            // The run was counted when it failed first.
            (_, Some(_)) if run.retries.is_some() => return,
            (_, Some(mut failing)) => {
                let known = Arc::make_mut(&mut failing);
                known.runs = known.runs.saturating_add(1);
                known.newest = known.newest.max(created);
                self.state.tables.jobs.update(job, |job| job.failing = Some(failing));
                return;
            }
            (reason, None) => {
                let failing = Arc::new(Failing { since: at, first: id, runs: 1, newest: created });
                self.state.tables.jobs.update(job, |job| job.failing = Some(Arc::clone(&failing)));
                News::Failed { run: id, reason, failing }
            }
        };
        self.tell(job, &news);
    }

    /// Puts a notice into the outbox for each channel that wants to hear the news. The present spec of the job
    /// says which these are, also for a run of an earlier version.
    pub(super) fn tell(&mut self, job: JobHandle, news: &News) {
        if self.is_old_news {
            return;
        }
        let record = self.state.job(job);
        if matches!(news, News::Succeeded { .. }) && self.state.spec(record.spec).is_lister() {
            return;
        }
        let tenant = self.state.tenant(record.tenant);
        let notify = self.state.spec(record.spec).notify.as_ref().unwrap_or(&tenant.notify);
        let notices: Vec<Notice> = notify
            .iter()
            .filter(|notify| news.occasion().is_some_and(|occasion| notify.includes(occasion)))
            .map(|notify| Notice {
                channel: notify.channel.clone(),
                tenant: tenant.name.clone(),
                job: record.name.clone(),
                news: news.clone(),
                made: self.now,
                tries: 0,
                error: String::new(),
                state: NoticeState::Waiting { at: self.now },
            })
            .collect();
        self.spend_all(notices.len());
        for notice in notices {
            self.post(notice);
        }
    }
}

/// Shown as the one who cancelled a run.
const DEADLINE: &str = "its deadline";

impl Change<'_> {
    /// Sets the timer for the deadline of a new run.
    pub(super) fn watch_run(&mut self, handle: RunHandle) {
        if let Some(due) = self.state.deadline_of(self.state.run(handle)) {
            self.arm(due, Timer::Deadline(handle));
        }
    }

    /// Removes the timer of [`Change::watch_run`], because the run is over. A run that begins again is not watched
    /// again, because somebody looks after it.
    pub(super) fn forget_deadline(&mut self, handle: RunHandle) {
        if let Some(due) = self.state.deadline_of(self.state.run(handle)) {
            self.disarm(due, Timer::Deadline(handle));
        }
    }

    /// Tells people that a run is not over at its deadline. Cancels the run if its job says so.
    pub(super) fn deadline_passed(&mut self, handle: RunHandle) {
        let Some(run) = self.state.tables.runs.get(handle) else { return };
        let (Some(deadline), Some(due)) = (self.state.spec(run.spec).deadline, self.state.deadline_of(run))
        else {
            return;
        };
        let begun = match run.state {
            RunState::Waiting(_) => false,
            RunState::Active => run.step_handles().any(|step| self.state.step(step).opened > 0),
            // Somebody wanted this end.
            RunState::Cancelling { .. } | RunState::Ended { .. } => return,
        };
        let (job, id, nominal) = (run.job, run.id, run.nominal);
        let news = match begun {
            true => News::Late { run: id, nominal, due },
            false => News::NeverStarted { run: Some(id), nominal, due, skipped: None },
        };
        self.tell(job, &news);
        if deadline.cancel {
            self.cancel_run(handle, DEADLINE);
        }
    }

    /// Sets the timer for the deadline of an instant that got no run. Of several such instants in a row, only the
    /// first is watched: the cause is most often the same.
    pub(super) fn watch_instant(&mut self, job: JobHandle, nominal: Timestamp, kind: OutcomeKind) {
        let Some(deadline) = self.state.spec(self.state.job(job).spec).deadline else { return };
        let earlier = self.state.tables.outcomes.range((job, Timestamp(0))..(job, nominal)).next_back();
        if is_missing(kind) && !earlier.is_some_and(|(_, outcome)| is_missing(outcome.kind)) {
            self.arm(nominal + deadline.after, Timer::Missing { job, nominal });
        }
    }

    /// Tells people that nothing has run for an instant, unless a later run has made up for it.
    pub(super) fn instant_missed(&mut self, job: JobHandle, nominal: Timestamp) {
        if let Some((due, reason)) = self.state.missed(job, nominal) {
            self.tell(job, &News::NeverStarted { run: None, nominal, due, skipped: Some(reason) });
        }
    }
}

impl State {
    /// When a run should have succeeded. `None` if its job has no deadline, or the run is one of a backfill.
    fn deadline_of(&self, run: &Run) -> Option<Timestamp> {
        let deadline = self.spec(run.spec).deadline?;
        let from = match run.cause {
            RunCause::Schedule { .. } | RunCause::After => run.nominal,
            // Such a run may be for an instant long ago.
            RunCause::Manual(_) | RunCause::Inputs { .. } | RunCause::Arrivals { .. } => run.created,
            RunCause::Backfill { .. } | RunCause::Repair { .. } => return None,
        };
        Some(from + deadline.after)
    }

    /// The deadline of an instant for which nothing has run and no later run has made up, and why it was skipped.
    fn missed(&self, job: JobHandle, nominal: Timestamp) -> Option<(Timestamp, SkipReason)> {
        let record = self.tables.jobs.get(job).filter(|job| job.enabled)?;
        let deadline = self.spec(record.spec).deadline?;
        // A backfill may have run the instant since.
        let OutcomeKind::Skipped(reason) = self.tables.outcomes.get(&(job, nominal))?.kind else {
            return None;
        };
        let mut since = self.tables.outcomes.range((job, nominal)..=(job, Timestamp::FAR));
        let made_up = since.any(|(_, outcome)| outcome.succeeded);
        (!made_up).then_some((nominal + deadline.after, reason))
    }
}

/// True if an instant should have had a run and got none.
fn is_missing(kind: OutcomeKind) -> bool {
    match kind {
        OutcomeKind::Skipped(
            SkipReason::Overlap | SkipReason::CatchUp | SkipReason::Full | SkipReason::Upstream,
        ) => true,
        // Somebody wanted this.
        OutcomeKind::Skipped(SkipReason::Paused | SkipReason::Superseded) | OutcomeKind::Run(_) => false,
    }
}

/// The waits between the tries of a delivery. The time limits the tries, not their number.
const RETRY: Retry = Retry {
    max_attempts: u32::MAX,
    initial: Millis::from_secs(5),
    factor_milli: 2000,
    max: Millis::from_secs(3600),
    jitter: Millis(0),
    on: Vec::new(),
    not_on: Vec::new(),
};
/// A notice that is older than this is given up when a try fails.
const GIVE_UP_AFTER: Millis = Millis::from_secs(24 * 3600);
/// It is tried at least this often, because the servers may have been down for that time.
const TRIES_MIN: u32 = 10;

impl Change<'_> {
    /// Puts a notice into the outbox. If there is no room, another one is forgotten.
    pub(super) fn post(&mut self, notice: Notice) -> NoticeHandle {
        let handle = NoticeHandle(self.state.tables.header.next.notice);
        self.state.tables.header.next.notice += 1;
        self.state.index.notices.insert((notice.state, handle));
        self.state.tables.notices.insert(handle, Arc::new(notice));
        while self.state.tables.notices.len() > self.state.ceilings.notices {
            self.forget_notice();
        }
        handle
    }

    /// Makes room in the outbox. The oldest one that was delivered goes first. If all notices wait, the one with
    /// the longest wait goes, because it has failed most often.
    fn forget_notice(&mut self) {
        let notices = &mut self.state.index.notices;
        let settled = notices.get_min().filter(|(state, _)| !matches!(state, NoticeState::Waiting { .. }));
        let forgotten = settled.or_else(|| notices.get_max()).copied().expect("there are notices");
        notices.remove(&forgotten);
        self.state.tables.notices.remove(&forgotten.1);
    }

    /// Takes what became of tries to deliver notices.
    pub(super) fn note_deliveries(&mut self, deliveries: Vec<Delivery>) -> Reply {
        for Delivery { notice, result } in deliveries {
            self.note_delivery(notice, result);
        }
        Reply::Done
    }

    fn note_delivery(&mut self, handle: NoticeHandle, result: DeliveryResult) {
        // The notice may have been forgotten, or an earlier command may have told the same.
        let Some(notice) = self.state.tables.notices.get(&handle) else { return };
        let NoticeState::Waiting { .. } = notice.state else { return };
        let tries = notice.tries.saturating_add(1);
        let too_old = tries >= TRIES_MIN && self.now.since(notice.made) >= GIVE_UP_AFTER;
        // Whoever tries a channel waits for the answer. The same test an hour later would only confuse.
        let gives_up = too_old || matches!(notice.news, News::Test { .. });
        let (state, error) = match result {
            DeliveryResult::Delivered => (NoticeState::Delivered { at: self.now }, String::new()),
            DeliveryResult::Failed { why, .. } if gives_up => (NoticeState::GivenUp { at: self.now }, why),
            DeliveryResult::Failed { why, wait } => {
                let wait = RETRY.backoff(tries, 0).max(wait.min(RETRY.max));
                (NoticeState::Waiting { at: self.now + wait }, why)
            }
        };
        self.change_notice(handle, |notice| {
            (notice.tries, notice.error, notice.state) = (tries, error, state);
        });
    }

    /// Makes notices due now that were given up or wait for their next try. They begin anew with short waits.
    pub(super) fn retry_notices(&mut self, notices: &[NoticeHandle]) -> Reply {
        let now = self.now;
        for &handle in notices {
            match self.state.tables.notices.get(&handle).map(|notice| notice.state) {
                None | Some(NoticeState::Delivered { .. }) => {}
                Some(NoticeState::GivenUp { .. } | NoticeState::Waiting { .. }) => {
                    self.spend();
                    self.change_notice(handle, |notice| {
                        (notice.tries, notice.state) = (0, NoticeState::Waiting { at: now });
                    });
                }
            }
        }
        Reply::Done
    }

    /// Sends a test through a channel, on the way of all notices.
    pub(super) fn test_channel(&mut self, channel: String, tenant: String) -> Reply {
        let notice = self.post(Notice {
            channel,
            tenant,
            job: String::new(),
            news: News::Test { by: self.actor.clone() },
            made: self.now,
            tries: 0,
            error: String::new(),
            state: NoticeState::Waiting { at: self.now },
        });
        Reply::Posted { notice }
    }

    fn change_notice(&mut self, handle: NoticeHandle, change: impl FnOnce(&mut Notice)) {
        let notices = &mut self.state.index.notices;
        self.state.tables.notices.update(&handle, |notice| {
            notices.remove(&(notice.state, handle));
            let notice = Arc::make_mut(notice);
            change(notice);
            notices.insert((notice.state, handle));
        });
    }
}
