//! The validation rules for control tasks, which the servers carry out themselves, without a process on a
//! node.
//!
//! A control task is an approval, a delay, a message, a wait for another run, a child job, or a *boundary* of
//! a task group: the synthetic entry before its members or the exit after them. They share `TaskSpec` with ordinary
//! tasks, so most rules here reject fields that would be ignored, such as `resources` or `env`.

use super::check_recipients;
use super::{Checked, at_most, distinct, duration, ensure, no_error, valid_name, valid_task_name};
use crate::job_spec::Message;
use crate::job_spec::template::{Template, Variable};
use crate::job_spec::{
    Approval, ApprovalTimeout, Boundary, CONTROL_ARRAY_MAX, ChildJob, Control, FailureKind, PARAMS_MAX,
    Retry, RuntimeOptions, StopOptions, TaskSpec, limits,
};
use crate::name::NameKind;
use crate::time::{DayOrTime, Millis};

/// Checks a control task. `size` is the size of its array, if the spec determines it.
pub(super) fn check(task: &TaskSpec, control: &Control, size: Option<u64>) -> Checked {
    let kind = control.as_str();
    if let Some(field) = node_field(task) {
        return ensure(field, false, format_args!("cannot be used with `{kind}`, which runs on no node"));
    }

    let fits = size.is_none_or(|size| size <= CONTROL_ARRAY_MAX.into()) || task.boundary().is_some();
    ensure("count", fits, format_args!("must be at most {CONTROL_ARRAY_MAX} with `{kind}`"))?;

    let mut variables = control.templates().into_iter().flat_map(|template| template.variables());
    let unavailable = variables
        .find(|used| matches!(used, Variable::RunDir | Variable::NodeName) || used.stored_secret().is_some());
    no_error(
        kind,
        unavailable.map(|used| format!("cannot use `{used}`, which is available only on a node")),
    )?;

    match control {
        Control::Approval(Approval { message, role, on_timeout }) => {
            at_most("approval.message", message.plain_len(), Approval::MESSAGE_BYTES_MAX)?;
            ensure(
                "approval.role",
                Approval::ROLES.contains(role),
                "must be `submitter`, `admin` or `operator`",
            )?;
            let can_apply = *on_timeout == ApprovalTimeout::Fail || task.runtime.timeout.is_some();
            ensure("approval.on_timeout", can_apply, "requires the task to set `timeout`")?;
            ensure(
                "retry",
                task.retry == Retry::default(),
                "cannot be used with `approval`; `berth run retry` asks again",
            )
        }
        Control::Delay(delay) => {
            duration("delay", *delay, limits::TIMEOUT)?;
            ensure("timeout", task.runtime.timeout.is_none(), "cannot be used with `delay`")?;
            ensure("retry", task.retry == Retry::default(), "cannot be used with `delay`")
        }
        Control::Await(awaited) => {
            valid_name("wait_for_run.job", &awaited.job, NameKind::Object)?;
            let literal = awaited.date.as_ref().and_then(Template::to_literal);
            let is_date = literal.is_none_or(|text| DayOrTime::parse(&text).is_some());
            ensure("wait_for_run.date", is_date, format_args!("must be {}", DayOrTime::EXPECTED))?;
            ensure(
                "retry",
                task.retry == Retry::default(),
                "cannot be used with `wait_for_run`; raise `timeout`",
            )
        }
        Control::Message(Message { channel, to, subject, text }) => {
            valid_name("notify.channel", channel, NameKind::Object)?;
            check_recipients("notify.to", to)?;
            at_most("notify.subject", subject.plain_len(), Message::SUBJECT_BYTES_MAX)?;
            at_most("notify.text", text.plain_len(), Message::TEXT_BYTES_MAX)?;
            ensure("notify.text", !text.is_empty(), "must not be empty")?;
            let is_repeated =
                "cannot be used with `notify`, whose delivery is repeated for a day or until `timeout`";
            ensure("retry", task.retry == Retry::default(), is_repeated)
        }
        Control::Group(boundary) => check_boundary(task, *boundary),
        Control::Job(child) => check_child_job(task, child),
    }
}

fn check_child_job(task: &TaskSpec, child: &ChildJob) -> Checked {
    let ChildJob { name, params, outputs_from, detached } = child;
    if *detached {
        ensure("job.outputs_from", outputs_from.is_none(), "cannot be used with `wait: false`")?;
        ensure(
            "timeout",
            task.runtime.timeout.is_none(),
            "cannot be used with `wait: false`; set it on the child's job",
        )?;
    }

    valid_name("job.name", name, NameKind::Object)?;
    if let Some(source) = outputs_from {
        valid_task_name("job.outputs_from", source)?;
    }

    at_most("job.params", params.len(), PARAMS_MAX)?;
    for (name, _) in params {
        valid_name("job.params", name, NameKind::Object)?;
    }
    distinct("job.params", params.iter().map(|(name, _)| name))?;

    let possible =
        [FailureKind::Failed, FailureKind::TimedOut, FailureKind::StartFailed, FailureKind::InvalidOutput];
    let impossible = task.retry.on.iter().chain(&task.retry.not_on).find(|kind| !possible.contains(kind));
    no_error("retry", impossible.map(|kind| format!("a `job` task never ends with `{kind}`; use `failed`")))
}

/// Rejects the fields that a group does not have, or that belong to its other boundary.
fn check_boundary(task: &TaskSpec, boundary: Boundary) -> Checked {
    let flow = &task.flow;
    let is_entry = boundary == Boundary::Entry;
    let fields = [
        ("retry", task.retry != Retry::default()),
        ("timeout", task.runtime.timeout.is_some()),
        ("setup", flow.setup),
        ("outputs", !flow.outputs.is_empty()),
        ("is_postcondition", flow.is_postcondition),
        ("if", !is_entry && flow.condition.is_some()),
        ("allow_failure", is_entry && flow.allow_failure.is_some()),
        ("fail_fast", is_entry && flow.fail_fast),
        ("max_parallel", is_entry && task.placement.max_parallel.is_some()),
    ];

    let subject = if is_entry { "entry" } else { "exit" };
    fields.into_iter().try_for_each(|(field, is_set)| {
        ensure(field, !is_set, format_args!("cannot be set on the {subject} of a group"))
    })
}

/// Returns a field that the task sets, and that has an effect only on a node.
fn node_field(task: &TaskSpec) -> Option<&'static str> {
    let limits = [task.memory_max, task.cpu_max, task.disk_max, task.processes];
    let stop = StopOptions::default();
    let fields = [
        ("resources", !task.resources.is_empty() || limits.iter().any(Option::is_some)),
        ("env", !task.env.is_empty()),
        ("skip_exit_codes", !task.flow.skip_exit_codes.is_empty()),
        // A protobuf spec that omits the field has zero.
        ("stop_grace", ![Millis(0), RuntimeOptions::STOP_GRACE].contains(&task.runtime.stop_grace)),
        ("stop_signal", task.runtime.stop.signal != stop.signal),
        ("stop_scope", task.runtime.stop.scope != stop.scope),
        ("network", task.runtime.network.is_some()),
        ("on_disconnect", task.on_disconnect.is_some()),
        ("constraints", !task.constraints.is_empty()),
        ("volumes", !task.volumes.is_empty()),
        ("files", !task.files.is_empty()),
        ("distinct", task.one_per_node),
        ("spread", task.placement.spread.is_some()),
        ("gang", task.placement.gang),
        ("semaphores", !task.placement.semaphores.is_empty()),
        ("security", !task.security.is_default()),
    ];
    fields.into_iter().find_map(|(field, is_set)| is_set.then_some(field))
}
