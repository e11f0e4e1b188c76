//! Human-readable labels for states and reasons.

use berth_types::{job_spec, model};

use crate::convert::ProtoEnum;
use crate::v1::{
    EndReason, ExecutorStatus, NodeView, NotificationTrigger, NotificationView, Notify, RunState, RunStatus,
    RunView, TokenView, end_reason,
};

/// Formats an end reason, such as `succeeded` or `failed(exit code 3)`. Empty for `None`.
pub fn reason(reason: Option<&EndReason>) -> String {
    let Some(reason) = reason else { return String::new() };
    match crate::convert::reason::from_proto(reason.clone()) {
        Ok(reason) => reason.to_string(),
        Err(_) => "unknown to this release".to_owned(),
    }
}

/// Returns a task's `if` as its author wrote it. The Python SDK appends that to the CEL as a comment.
pub fn condition(text: &str) -> &str {
    text.rsplit_once(" // python: ").map_or(text, |(_, written)| written)
}

/// Returns the end reason without details, such as `failed`.
pub fn reason_kind(reason: &EndReason) -> &'static str {
    crate::convert::reason::from_proto(reason.clone()).map_or("unknown", |reason| reason.as_str())
}

/// Formats notification settings, such as `ops-mail, chat on failed`.
pub fn notify(notify: &[Notify]) -> String {
    let format = |notify: &Notify| {
        let on: Vec<&str> = notify.on().map(trigger).collect();
        let mut text = notify.channel.clone();
        if !notify.to.is_empty() {
            text = format!("{text} to {}", notify.to.join(" and "));
        }
        if on.is_empty() { text } else { format!("{text} on {}", on.join(" and ")) }
    };
    if notify.is_empty() {
        "none".to_owned()
    } else {
        notify.iter().map(format).collect::<Vec<_>>().join(", ")
    }
}

fn trigger(trigger: NotificationTrigger) -> &'static str {
    job_spec::NotificationTrigger::from_proto(trigger.into(), "")
        .map_or("unknown", job_spec::NotificationTrigger::as_str)
}

/// Returns the name of the event that triggered a notification, or `test` for a test notification.
pub fn notification_trigger(notification: &NotificationView) -> &'static str {
    match notification.trigger {
        Some(_) => trigger(notification.trigger()),
        None if notification.task.is_empty() => "test",
        None => "message",
    }
}

/// Formats an executor's status, such as `ready`, `ready, without cgroups and pid namespace` or
/// `unavailable`.
pub fn executor_status(executor_status: &ExecutorStatus) -> String {
    let known = executor_status.missing.iter().map(|feature| model::Isolation::from_proto(*feature, ""));
    let missing: Vec<&str> =
        known.map(|feature| feature.map_or("an unknown feature", model::Isolation::description)).collect();
    match (executor_status.ready, missing.as_slice()) {
        (false, _) => "unavailable".to_owned(),
        (true, []) => "ready".to_owned(),
        (true, missing) => format!("ready, without {}", missing.join(" and ")),
    }
}

/// Returns the state of an active run, or the result of a finished run.
pub fn run(run: &RunView) -> String {
    match run.state() {
        RunState::Ended => reason(run.reason.as_ref()),
        state => state.to_string(),
    }
}

/// Returns the status of a run. It is one of the values that `berth run list --state` accepts, or
/// `cancelling`, or `stale` for a successful run whose upstream job has run again.
pub fn run_status(run: &RunView) -> RunStatus {
    match run.state() {
        RunState::Unspecified => RunStatus::Unspecified,
        RunState::Waiting => RunStatus::Waiting,
        RunState::Active => RunStatus::Running,
        RunState::Cancelling => RunStatus::Cancelling,
        RunState::Ended if run.stale => RunStatus::Stale,
        RunState::Ended => match run.reason.as_ref().map(EndReason::kind) {
            None | Some(end_reason::Kind::Unspecified) => RunStatus::Unspecified,
            Some(end_reason::Kind::Succeeded) => RunStatus::Succeeded,
            Some(end_reason::Kind::Cancelled) => RunStatus::Cancelled,
            Some(end_reason::Kind::Skipped) => RunStatus::Skipped,
            Some(_) => RunStatus::Failed,
        },
    }
}

/// Formats a node's status, such as `ready`, `ready, drained`, `ready, unhealthy` or `lost`.
pub fn node(node: &NodeView) -> String {
    let state = node.state();
    if node.certificate.as_ref().is_some_and(|certificate| certificate.revoked) {
        return format!("{state}, revoked");
    }
    match (&node.drain, node.attempts, &node.unhealthy) {
        (None, _, None) => state.to_string(),
        (None, _, Some(_)) => format!("{state}, unhealthy"),
        (Some(drain), _, _) if drain.cordon => format!("{state}, cordoned"),
        (Some(drain), 0, _) if !drain.awaits_runs => format!("{state}, drained"),
        (Some(_), _, _) => format!("{state}, draining"),
    }
}

/// Formats a task name: `clean[de]` for a task with a value, `count[3]` for another array task, otherwise just
/// `merge`.
pub fn task(name: &str, index: u32, value: &str, array: bool) -> String {
    match value {
        _ if !array => name.to_owned(),
        "" => format!("{name}[{index}]"),
        value => format!("{name}[{value}]"),
    }
}

/// Formats a token name as `TENANT/NAME`, or `NAME` for a cluster-wide token.
pub fn token_name(token: &TokenView) -> String {
    if token.tenant.is_empty() { token.name.clone() } else { format!("{}/{}", token.tenant, token.name) }
}
