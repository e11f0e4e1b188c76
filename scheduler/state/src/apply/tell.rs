//! Decides what is news about a job. A notice is made in the same entry as the change that it is about, so that no
//! crash can come between them.
//!
//! Of ends, only changes are news: the first failure after a success, and the first success after a failure. Other successes are
//! told to those who ask for them.
//! `deadline.rs` has what is news without an end.

use std::sync::Arc;

use berth_types::id::{JobHandle, RunHandle};
use berth_types::model::{Failing, News, Notice, NoticeState, RunCause, RunState};
use berth_types::reason::EndReason;

use super::Change;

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
