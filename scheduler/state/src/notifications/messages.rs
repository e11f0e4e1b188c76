//! The messages of `notify` tasks. One passes through the outbox like any notification, and its task ends with it.

use berth_types::id::{NotificationHandle, TaskHandle};
use berth_types::model::{ControlSubject, Notification, NotificationEvent, NotificationState};
use berth_types::reason::EndReason;

use super::{enqueue_notification, update_notification};
use crate::store::Change;
use crate::{State, runs};

impl State {
    /// Returns the subject and the text of a message, while its task waits for it.
    pub fn message_content(&self, handle: NotificationHandle, task: TaskHandle) -> Option<(&str, &str)> {
        match &self.live_control_attempt(task)?.subject {
            ControlSubject::Message { notification, subject, text } if *notification == handle => {
                Some((subject, text))
            }
            _ => None,
        }
    }
}

/// Adds the message of a task that starts to the outbox.
pub(crate) fn send_message(
    cx: &mut Change<'_>,
    task: TaskHandle,
    channel: String,
    to: Vec<String>,
) -> Result<NotificationHandle, EndReason> {
    let step = cx.state.step(cx.state.task(task).step);
    let run = cx.state.run(step.run);
    let job = cx.state.job(run.job);
    let event = NotificationEvent::Message { run: run.id, name: cx.state.task_spec(step).name.clone(), task };
    let tenant = cx.state.tenant(job.tenant).name.clone();
    let notification =
        Notification { job: job.name.clone(), to, ..Notification::new(channel, tenant, event, cx.now) };

    let handle = enqueue_notification(cx, notification);
    if cx.state.tables.notifications().get(&handle).is_none() {
        return Err(undelivered("the outbox is full"));
    }
    Ok(handle)
}

/// Keeps a message from being sent after its task has ended.
pub(crate) fn withdraw_message(cx: &mut Change<'_>, handle: NotificationHandle) {
    let at = cx.now;
    update_notification(cx, handle, |notification| {
        if let NotificationState::Waiting { .. } = notification.state {
            notification.state = NotificationState::Abandoned { at };
            "its task has ended".clone_into(&mut notification.error);
        }
    });
}

/// Ends the task that waits for a notification, if there is one. An empty `error` means that it was delivered.
pub(super) fn end_sender(
    cx: &mut Change<'_>,
    handle: NotificationHandle,
    event: &NotificationEvent,
    error: &str,
) {
    if let NotificationEvent::Message { task, .. } = *event
        && cx.state.message_content(handle, task).is_some()
    {
        runs::end_control_task(
            cx,
            task,
            if error.is_empty() { EndReason::Succeeded } else { undelivered(error) },
        );
    }
}

fn undelivered(cause: &str) -> EndReason {
    EndReason::StartFailed(format!("cannot deliver the message: {cause}").into())
}
