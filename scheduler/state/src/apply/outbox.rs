//! `NoteDeliveries`, `RetryNotices` and `TestChannel`: the outbox, from which the leader sends notices until their
//! receivers have confirmed them.

use std::sync::Arc;

use berth_types::command::reply::Reply;
use berth_types::command::{Delivery, DeliveryResult};
use berth_types::id::NoticeHandle;
use berth_types::job_spec::Retry;
use berth_types::model::{News, Notice, NoticeState};
use berth_types::time::Millis;

use super::Change;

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
