//! The notification outbox: pending notifications and their delivery state.

use std::sync::Arc;

use crate::encoding::canonical::canonical;
use crate::id::RunId;
use crate::id::TaskHandle;
use crate::job_spec::NotificationTrigger;
use crate::reason::{EndReason, SkipReason};
use crate::time::Timestamp;

/// A notification for one channel. It stores names rather than handles, because the job may be deleted before
/// delivery.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Notification {
    pub channel: String,
    /// The job's tenant or, for a test notification, the sender's tenant. Empty if the sender has
    /// cluster-wide access.
    pub tenant: String,
    /// The job's name. Empty if the notification is not about a job.
    pub job: String,
    pub event: NotificationEvent,
    pub created: Timestamp,
    /// The number of delivery attempts since creation or the last manual retry.
    pub attempts: u32,
    /// The last delivery error, or empty.
    pub error: String,
    pub state: NotificationState,
    /// Email recipients, instead of the channel's own. Each can be a list, separated by commas.
    pub to: Vec<String>,
}

canonical!(Notification {
    1: channel,
    2: tenant,
    3: job,
    4: event,
    5: created,
    6: attempts,
    7: error,
    8: state,
    9: to since 2,
});

impl Notification {
    /// Creates a notification that is due, is about no job, and goes to the channel's own recipients.
    pub fn new(channel: String, tenant: String, event: NotificationEvent, now: Timestamp) -> Notification {
        Notification {
            channel,
            tenant,
            job: String::new(),
            event,
            created: now,
            attempts: 0,
            error: String::new(),
            state: NotificationState::Waiting { at: now },
            to: Vec::new(),
        }
    }
}

/// The event that a notification reports.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NotificationEvent {
    /// A run failed.
    Failed { run: RunId, reason: EndReason, failing: Arc<FailureStreak> },
    /// A run succeeded after the failures described by `failing`.
    Recovered { run: RunId, failing: Arc<FailureStreak> },
    /// A run succeeded after it had been reported as failed or late.
    Resolved { run: RunId },
    /// A run started but had not finished by its deadline, `due`.
    Late { run: RunId, logical_date: Timestamp, due: Timestamp },
    /// No run for `logical_date` had started by its deadline, `due`. The run is either still waiting or was
    /// skipped.
    NeverStarted { run: Option<RunId>, logical_date: Timestamp, due: Timestamp, skipped: Option<SkipReason> },
    /// A date of the job cannot proceed without a person. `id` is that of the [`crate::model::Stall`], and `run` is
    /// the run for its oldest date, if there is one.
    Stalled { id: u64, run: Option<RunId>, description: String },
    /// The dates of a stall have run or were dismissed. `remaining` is the number of the job's other stalls.
    StallEnded { id: u64, remaining: u32 },
    /// A run succeeded, as did the previous one.
    Succeeded { run: RunId },
    /// A task is waiting for approval. `index` is set if it belongs to an array.
    ApprovalRequested { run: RunId, task: String, index: Option<u32>, message: String },
    /// Time windows of the job's dataset changed state, for example by becoming stale.
    Data(Arc<DatasetEvent>),
    /// An instance of a service keeps crashing, most recently with `reason`.
    CrashLoop { run: RunId, index: u32, reason: EndReason },
    /// No instance of a service is in a crash loop any more.
    CrashLoopEnded,
    /// The update of a service to `version` failed because of the instance `run`.
    UpdateFailed { run: RunId, version: u64, reason: String, reverted: bool },
    /// A test of the channel, requested by `by`.
    Test { by: String },
    /// The task `name` sends a message, whose content is in the control attempt of `task`.
    Message { run: RunId, name: String, task: TaskHandle },
}

canonical!(enum NotificationEvent {
    1: Failed { 1: run, 2: reason, 3: failing },
    2: Recovered { 1: run, 2: failing },
    3: Late { 1: run, 2: logical_date, 3: due },
    4: NeverStarted { 1: run, 2: logical_date, 3: due, 4: skipped },
    5: Succeeded { 1: run },
    6: Stalled { 1: run, 2: description, 3: id },
    7: StallEnded { 1: id, 2: remaining },
    8: Test { 1: by },
    9: Data(windows),
    10: ApprovalRequested { 1: run, 2: task, 3: index, 4: message },
    11: Resolved { 1: run },
    12: CrashLoop { 1: run, 2: index, 3: reason },
    13: CrashLoopEnded,
    14: UpdateFailed { 1: run, 2: version, 3: reason, 4: reverted },
    15: Message { 1: run, 2: name, 3: task } since 2,
});

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DatasetEvent {
    pub trigger: NotificationTrigger,
    /// The start of the time range that contains the affected windows.
    pub from: Timestamp,
    /// The end of the time range that contains the affected windows, exclusive.
    pub until: Timestamp,
    /// The job's output URIs, as written in its spec.
    pub outputs: Vec<String>,
    pub description: String,
    /// A CLI command that shows the details.
    pub command: String,
}

canonical!(DatasetEvent { 1: trigger, 2: from, 3: until, 4: outputs, 5: description, 6: command });

impl NotificationEvent {
    /// Returns the trigger that notification rules are matched against, or `None` for a test or a message.
    pub fn trigger(&self) -> Option<NotificationTrigger> {
        match self {
            NotificationEvent::Failed { .. }
            | NotificationEvent::CrashLoop { .. }
            | NotificationEvent::UpdateFailed { .. } => Some(NotificationTrigger::Failed),
            NotificationEvent::Recovered { .. } | NotificationEvent::CrashLoopEnded => {
                Some(NotificationTrigger::Recovered)
            }
            NotificationEvent::Resolved { .. } | NotificationEvent::StallEnded { .. } => {
                Some(NotificationTrigger::Resolved)
            }
            NotificationEvent::Late { .. } | NotificationEvent::Stalled { .. } => {
                Some(NotificationTrigger::Late)
            }
            NotificationEvent::ApprovalRequested { .. } => Some(NotificationTrigger::ApprovalRequested),
            NotificationEvent::NeverStarted { .. } => Some(NotificationTrigger::NeverStarted),
            NotificationEvent::Succeeded { .. } => Some(NotificationTrigger::Succeeded),
            NotificationEvent::Data(event) => Some(event.trigger),
            NotificationEvent::Test { .. } | NotificationEvent::Message { .. } => None,
        }
    }

    /// Returns true if the event reports a successful run or a recovery.
    pub fn is_success(&self) -> bool {
        matches!(
            self,
            NotificationEvent::Recovered { .. }
                | NotificationEvent::Resolved { .. }
                | NotificationEvent::CrashLoopEnded
                | NotificationEvent::StallEnded { .. }
                | NotificationEvent::Succeeded { .. }
        )
    }

    /// Returns the run that caused the event.
    pub fn run(&self) -> Option<RunId> {
        match self {
            NotificationEvent::Failed { run, .. }
            | NotificationEvent::Recovered { run, .. }
            | NotificationEvent::Resolved { run }
            | NotificationEvent::Late { run, .. }
            | NotificationEvent::CrashLoop { run, .. }
            | NotificationEvent::UpdateFailed { run, .. }
            | NotificationEvent::ApprovalRequested { run, .. }
            | NotificationEvent::Message { run, .. }
            | NotificationEvent::Succeeded { run } => Some(*run),
            NotificationEvent::NeverStarted { run, .. } | NotificationEvent::Stalled { run, .. } => *run,
            NotificationEvent::Data(_)
            | NotificationEvent::StallEnded { .. }
            | NotificationEvent::CrashLoopEnded
            | NotificationEvent::Test { .. } => None,
        }
    }

    /// Returns the name used in CLI output and notifications.
    pub fn as_str(&self) -> &'static str {
        if let NotificationEvent::Message { .. } = self {
            return "message";
        }
        self.trigger().map_or("test", NotificationTrigger::as_str)
    }
}

/// The delivery state of a notification. When the outbox is full, notifications are evicted in variant order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum NotificationState {
    /// The receiver acknowledged the notification.
    Delivered { at: Timestamp },
    /// Delivery kept failing for too long.
    Abandoned { at: Timestamp },
    /// The next delivery attempt is due at this time.
    Waiting { at: Timestamp },
}

canonical!(enum NotificationState { 1: Delivered { 1: at }, 2: Abandoned { 1: at }, 3: Waiting { 1: at } });

/// A job's consecutive failures since its last success.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FailureStreak {
    /// When the first failed run finished.
    pub since: Timestamp,
    /// The first failed run.
    pub first: RunId,
    /// The number of failed runs.
    pub runs: u32,
}

canonical!(FailureStreak { 1: since, 2: first, 3: runs });
