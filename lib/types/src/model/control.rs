//! Records of control tasks: approvals, child jobs, delays and messages.

use std::sync::Arc;

use crate::encoding::canonical::canonical;
use crate::id::NotificationHandle;
use crate::id::{JobHandle, RunId};
use crate::reason::EndReason;
use crate::time::{DayOrTime, Timestamp};

/// The latest attempt of a control task. It takes the place of an [`crate::model::Attempt`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ControlAttempt {
    pub started: Timestamp,
    /// When the task's `timeout` or delay expires.
    pub expires: Option<Timestamp>,
    /// The result and its time, once the attempt has finished.
    pub ended: Option<(EndReason, Timestamp)>,
    pub subject: ControlSubject,
}

canonical!(ControlAttempt { 1: started, 2: expires, 3: ended, 4: subject });

/// The thing that a control task waits for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ControlSubject {
    /// The task is a delay, or the attempt failed to start.
    None,
    Approval {
        message: String,
        decision: Option<Decision>,
    },
    Child {
        run: RunId,
        /// Why and how the child run is being stopped.
        stop: Option<(EndReason, ChildStop)>,
    },
    /// The task waits until a job has succeeded for all of the awaited times.
    Date {
        job: JobHandle,
        /// The time whose success wakes the task next.
        date: Timestamp,
        awaited: Arc<AwaitedTimes>,
        /// Set from an edit of the job's timetable until the leader has found the times again.
        is_outdated: bool,
    },
    /// The task waits until this notification has been delivered. The content is here, where the run pays for it.
    Message {
        notification: NotificationHandle,
        subject: String,
        text: String,
    },
}

canonical!(enum ControlSubject { 1: None, 2: Approval { 1: message, 2: decision }, 3: Child { 1: run, 2: stop }, 4: Date { 1: job, 2: date, 3: awaited, 4: is_outdated }, 5: Message { 1: notification, 2: subject, 3: text } since 2 });

/// The logical dates of another job that a `wait_for_run` task waits for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AwaitedTimes {
    /// The task's `date`, or else the logical date of its run.
    pub given: DayOrTime,
    /// In ascending order.
    pub times: Vec<Timestamp>,
    /// The other job's [`crate::model::Job::retimed`] when the times were found.
    pub retimed: Timestamp,
}

canonical!(AwaitedTimes { 1: given, 2: times, 3: retimed });

/// A user's response to an approval. The attempt's result shows whether it was approved.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Decision {
    pub by: String,
    pub comment: String,
}

canonical!(Decision { 1: by, 2: comment });

/// The ways to stop a child run, from the gentlest to the harshest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ChildStop {
    Cancel,
    SkipFinally,
    Kill,
}

canonical!(enum ChildStop { 1: Cancel, 2: SkipFinally, 3: Kill });

impl ControlAttempt {
    pub fn child(&self) -> Option<RunId> {
        if let ControlSubject::Child { run, .. } = self.subject { Some(run) } else { None }
    }

    /// Returns why and how the child run is being stopped.
    pub fn stop(&self) -> Option<&(EndReason, ChildStop)> {
        if let ControlSubject::Child { stop, .. } = &self.subject { stop.as_ref() } else { None }
    }
}
