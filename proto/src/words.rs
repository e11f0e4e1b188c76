//! The words for states and reasons, in every output the same.

use berth_types::{job_spec, model};

use crate::convert::Choice;
use crate::v1::{
    AttemptState, EndReason, ExecutorKind, ExecutorOffer, JobKind, MachineState, MemberRole, NodeState,
    NodeView, NoticeState, NoticeView, Notify, Occasion, Role, RunState, RunView, StepState, TaskState,
    TokenView, WaitReason, wait_reason,
};

pub fn role(role: Role) -> &'static str {
    model::Role::from_proto(role.into(), "").map_or("unknown", model::Role::as_str)
}

/// The reason of an end, such as `succeeded` or `failed(exit code 3)`; empty if there is none.
pub fn reason(reason: Option<&EndReason>) -> String {
    let Some(reason) = reason else { return String::new() };
    match crate::convert::reason::from_proto(reason.clone()) {
        Ok(reason) => reason.to_string(),
        Err(_) => "unknown to this release".to_owned(),
    }
}

/// The reason without its detail, such as `failed`.
pub fn reason_word(reason: &EndReason) -> &'static str {
    crate::convert::reason::from_proto(reason.clone()).map_or("unknown", |reason| reason.word())
}

/// The kind of a wait.
pub fn wait_word(wait: &WaitReason) -> &'static str {
    use wait_reason::Kind;
    match wait.kind() {
        Kind::Unspecified => "unknown",
        Kind::Dependency => "dependency",
        Kind::Window => "window",
        Kind::Quota => "quota",
        Kind::Placement => "placement",
        Kind::Retry => "retry",
        Kind::Fire => "fire",
        Kind::Turn => "turn",
    }
}

/// Who is told about jobs, such as `ops-mail, chat on failed`.
pub fn notify(notify: &[Notify]) -> String {
    let one = |notify: &Notify| {
        let on: Vec<&str> = notify.on().map(occasion).collect();
        if on.is_empty() {
            notify.channel.clone()
        } else {
            format!("{} on {}", notify.channel, on.join(" and "))
        }
    };
    if notify.is_empty() {
        "nobody".to_owned()
    } else {
        notify.iter().map(one).collect::<Vec<_>>().join(", ")
    }
}

pub fn occasion(occasion: Occasion) -> &'static str {
    job_spec::Occasion::from_proto(occasion.into(), "").map_or("unknown", job_spec::Occasion::word)
}

/// The occasion of a message, or `test`.
pub fn news(notice: &NoticeView) -> &'static str {
    match notice.occasion {
        Some(_) => occasion(notice.occasion()),
        None => "test",
    }
}

pub fn notice_state(state: NoticeState) -> &'static str {
    match state {
        NoticeState::Unspecified => "unknown",
        NoticeState::Waiting => "waiting",
        NoticeState::Delivered => "delivered",
        NoticeState::GivenUp => "given_up",
    }
}

/// Such as `ready`, `ready, without control groups and pid namespace` or `unavailable`.
pub fn offer(offer: &ExecutorOffer) -> String {
    let known = offer.missing.iter().map(|part| model::Isolation::from_proto(*part, ""));
    let missing: Vec<&str> =
        known.map(|part| part.map_or("something unknown to this release", model::Isolation::words)).collect();
    match (offer.ready, missing.as_slice()) {
        (false, _) => "unavailable".to_owned(),
        (true, []) => "ready".to_owned(),
        (true, missing) => format!("ready, without {}", missing.join(" and ")),
    }
}

/// The state of a run, or the reason of its end.
pub fn run(run: &RunView) -> String {
    match run.state() {
        RunState::Ended => reason(run.reason.as_ref()),
        state => run_state(state).to_owned(),
    }
}

/// Where a run stands, in one word: those of `berth run list --state`, `cancelling`, and `stale` for a success that was
/// overtaken.
pub fn run_status(run: &RunView) -> &'static str {
    match run.state() {
        RunState::Unspecified => "unknown",
        RunState::Waiting => "waiting",
        RunState::Active => "running",
        RunState::Cancelling => "cancelling",
        RunState::Ended if run.stale => "stale",
        RunState::Ended => match run.reason.as_ref().map_or("unknown", reason_word) {
            word @ ("succeeded" | "cancelled" | "unknown") => word,
            _ => "failed",
        },
    }
}

pub fn run_state(state: RunState) -> &'static str {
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

pub fn attempt_state(state: AttemptState) -> &'static str {
    match state {
        AttemptState::Unspecified => "unknown",
        AttemptState::Starting => "starting",
        AttemptState::Running => "running",
        AttemptState::Stopping => "stopping",
        AttemptState::Ended => "ended",
    }
}

/// Such as `ready`, `ready, drained`, `ready, set aside` or `lost`.
pub fn node(node: &NodeView) -> String {
    let state = node_state(node.state());
    match (&node.drain, node.attempts, &node.trouble) {
        (None, _, None) => state.to_owned(),
        (None, _, Some(_)) => format!("{state}, set aside"),
        (Some(_), 0, _) => format!("{state}, drained"),
        (Some(_), _, _) => format!("{state}, draining"),
    }
}

pub fn machine_state(state: MachineState) -> &'static str {
    match state {
        MachineState::Unspecified => "unknown",
        MachineState::Asked => "asked",
        MachineState::Starting => "starting",
        MachineState::Up => "up",
        MachineState::Leaving => "leaving",
        MachineState::Off => "off",
    }
}

pub fn node_state(state: NodeState) -> &'static str {
    match state {
        NodeState::Unspecified => "unknown",
        NodeState::Ready => "ready",
        NodeState::Lost => "lost",
    }
}

pub fn executor(kind: ExecutorKind) -> &'static str {
    job_spec::ExecutorKind::from_proto(kind.into(), "").map_or("unknown", job_spec::ExecutorKind::word)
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
    }
}

/// Such as `count[3]`, or `merge` for a task without an array.
pub fn task(name: &str, index: u32, array: bool) -> String {
    if array { format!("{name}[{index}]") } else { name.to_owned() }
}

/// The name of a token with its tenant, as people write it.
pub fn token_name(token: &TokenView) -> String {
    if token.tenant.is_empty() { token.name.clone() } else { format!("{}/{}", token.tenant, token.name) }
}
