//! Human-readable labels for states and reasons.

use berth_types::{job_spec, model};

use crate::convert::ProtoEnum;
use crate::v1::{
    EndReason, ExecutorKind, ExecutorStatus, InstanceState, JobKind, MemberRole, NodeState, NodeView,
    NotificationState, NotificationTrigger, NotificationView, Notify, Role, RunState, RunView, StepState,
    TaskState, TokenView, WaitReason, wait_reason,
};

pub fn role(role: Role) -> &'static str {
    model::Role::from_proto(role.into(), "").map_or("unknown", model::Role::as_str)
}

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

pub fn wait_kind(wait: &WaitReason) -> &'static str {
    use wait_reason::Kind;
    match wait.kind() {
        Kind::Unspecified => "unknown",
        Kind::Dependency => "dependency",
        Kind::Condition => "condition",
        Kind::Window => "window",
        Kind::Quota => "quota",
        Kind::MaxParallel => "max_parallel",
        Kind::Semaphore => "semaphore",
        Kind::Approval => "approval",
        Kind::ChildRun => "child_run",
        Kind::Delay => "delay",
        Kind::Placement => "placement",
        Kind::Retry => "retry",
        Kind::Scheduled => "scheduled",
        Kind::PreviousRun => "previous_run",
        Kind::Paused => "paused",
    }
}

/// Formats notification settings, such as `ops-mail, chat on failed`.
pub fn notify(notify: &[Notify]) -> String {
    let format = |notify: &Notify| {
        let on: Vec<&str> = notify.on().map(trigger).collect();
        if on.is_empty() {
            notify.channel.clone()
        } else {
            format!("{} on {}", notify.channel, on.join(" and "))
        }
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
        None => "test",
    }
}

pub fn notification_state(state: NotificationState) -> &'static str {
    match state {
        NotificationState::Unspecified => "unknown",
        NotificationState::Waiting => "waiting",
        NotificationState::Delivered => "delivered",
        NotificationState::Abandoned => "abandoned",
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
        state => run_state(state).to_owned(),
    }
}

/// Returns a one-word run status. It is one of the values that `berth run list --state` accepts, or
/// `cancelling`, or `stale` for a successful run whose upstream job has run again.
pub fn run_status(run: &RunView) -> &'static str {
    match run.state() {
        RunState::Unspecified => "unknown",
        RunState::Waiting => "waiting",
        RunState::Active => "running",
        RunState::Cancelling => "cancelling",
        RunState::Ended if run.stale => "stale",
        RunState::Ended => match run.reason.as_ref().map_or("unknown", reason_kind) {
            kind @ ("succeeded" | "cancelled" | "skipped" | "unknown") => kind,
            _ => "failed",
        },
    }
}

fn run_state(state: RunState) -> &'static str {
    match state {
        RunState::Unspecified => "unknown",
        RunState::Waiting => "waiting",
        RunState::Active => "active",
        RunState::Cancelling => "cancelling",
        RunState::Ended => "ended",
    }
}

pub fn step_state(state: StepState) -> &'static str {
    match state {
        StepState::Unspecified => "unknown",
        StepState::Waiting => "waiting",
        StepState::Open => "open",
        StepState::Succeeded => "succeeded",
        StepState::Failed => "failed",
        StepState::Cancelled => "cancelled",
        StepState::Skipped => "skipped",
    }
}

pub fn task_state(state: TaskState) -> &'static str {
    match state {
        TaskState::Unspecified => "unknown",
        TaskState::Waiting => "waiting",
        TaskState::Starting => "starting",
        TaskState::Running => "running",
        TaskState::Stopping => "stopping",
        TaskState::Ended => "ended",
    }
}

/// Formats a node's status, such as `ready`, `ready, drained`, `ready, unhealthy` or `lost`.
pub fn node(node: &NodeView) -> String {
    let state = node_state(node.state());
    if node.certificate.as_ref().is_some_and(|certificate| certificate.revoked) {
        return format!("{state}, revoked");
    }
    match (&node.drain, node.attempts, &node.unhealthy) {
        (None, _, None) => state.to_owned(),
        (None, _, Some(_)) => format!("{state}, unhealthy"),
        (Some(drain), _, _) if drain.cordon => format!("{state}, cordoned"),
        (Some(drain), 0, _) if !drain.awaits_runs => format!("{state}, drained"),
        (Some(_), _, _) => format!("{state}, draining"),
    }
}

pub fn instance_state(state: InstanceState) -> &'static str {
    match state {
        InstanceState::Unspecified => "unknown",
        InstanceState::Requested => "requested",
        InstanceState::Starting => "starting",
        InstanceState::Up => "up",
        InstanceState::Terminating => "terminating",
        InstanceState::Off => "off",
    }
}

fn node_state(state: NodeState) -> &'static str {
    match state {
        NodeState::Unspecified => "unknown",
        NodeState::Ready => "ready",
        NodeState::Lost => "lost",
    }
}

pub fn executor(kind: ExecutorKind) -> &'static str {
    job_spec::ExecutorKind::from_proto(kind.into(), "").map_or("unknown", job_spec::ExecutorKind::as_str)
}

pub fn job_kind(kind: JobKind) -> &'static str {
    match kind {
        JobKind::Unspecified => "unknown",
        JobKind::Job => "job",
        JobKind::Service => "service",
    }
}

pub fn member_role(role: MemberRole) -> &'static str {
    match role {
        MemberRole::Unspecified => "unknown",
        MemberRole::Leader => "leader",
        MemberRole::Voter => "voter",
        MemberRole::Learner => "learner",
        MemberRole::Standby => "standby",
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
