//! Approvals: the notification that requests one, and the `DecideApproval` command. The API checks the user's role.

use berth_types::command::DecideApproval;
use berth_types::command::reply::{Rejection, Reply};
use berth_types::id::TaskHandle;
use berth_types::job_spec::Count;
use berth_types::model::{ControlAttempt, ControlSubject, Decision, NotificationEvent, Outputs};
use berth_types::reason::EndReason;

use super::lifecycle::{complete_control_task, end_control_task, store_control_attempt};
use super::run_of_task;
use crate::runs::run::stop::stop_reason;
use crate::store::Change;
use crate::{hooks, store};

pub(super) fn request_approval(cx: &mut Change<'_>, task: TaskHandle, message: String) -> ControlSubject {
    let task = cx.state.task(task);
    let step = cx.state.step(task.step);
    let run = cx.state.run(step.run);
    let spec = cx.state.task_spec(step);

    let event = NotificationEvent::ApprovalRequested {
        run: run.id,
        task: spec.name.clone(),
        index: (spec.count != Count::Single).then_some(task.index),
        message: message.clone(),
    };
    hooks::notify(cx, run.job, &event);
    ControlSubject::Approval { message, decision: None }
}

pub(crate) fn decide_approval(cx: &mut Change<'_>, request: &DecideApproval) -> Result<Reply, Rejection> {
    let (task, mut attempt) = find_pending_approval(cx, request).map_err(|cause| {
        let verb = if request.approved { "approve" } else { "reject" };
        Rejection::Invalid(format!("cannot {verb} task `{}` of run {}: {cause}", request.task, request.run))
    })?;
    if request.approved {
        // Without room for its outputs, the task would fail although the user was told that it is approved.
        let tenant = cx.state.job(run_of_task(cx.state, task).job).tenant;
        store::check_overdraft(cx.state, tenant)?;
    }

    if let ControlSubject::Approval { decision, .. } = &mut attempt.subject {
        *decision = Some(Decision { by: cx.actor.clone(), comment: request.comment.clone() });
    }
    store_control_attempt(cx, task, attempt);

    if request.approved {
        complete_control_task(cx, task, Ok(outputs(&cx.actor, &request.comment)));
    } else {
        end_control_task(cx, task, EndReason::Rejected(cx.actor.clone().into()));
    }
    Ok(Reply::Done)
}

fn find_pending_approval(
    cx: &Change<'_>,
    request: &DecideApproval,
) -> Result<(TaskHandle, ControlAttempt), String> {
    let run = cx.state.run(cx.state.run_with_id(request.run).ok_or("the run has finished")?);
    let found = cx.state.spec(run.spec).task(&request.task).filter(|(_, spec)| spec.approval().is_some());
    let (position, _) = found.ok_or("it is not an approval")?;
    let step = cx.state.step(run.step(position));

    let index = match request.index {
        Some(index) => index,
        None if step.size <= 1 => 0,
        None => return Err("it is an array; add `--index`".to_owned()),
    };
    let attempt = if index < step.size { cx.state.control_attempt(step.task(index)) } else { None };
    let attempt = attempt.ok_or("it is not waiting for approval")?;

    match (&attempt.ended, &attempt.subject) {
        (Some((EndReason::Succeeded, _)), ControlSubject::Approval { decision: Some(decision), .. }) => {
            Err(format!("{} has already approved it", decision.by))
        }
        (Some((reason, _)), _) => Err(format!("it has already finished: {reason}")),
        // A timer is about to end the task.
        (None, _) if attempt.expires.is_some_and(|at| at <= cx.now) || stop_reason(cx, step).is_some() => {
            Err("it has timed out or was cancelled".to_owned())
        }
        (None, _) => Ok((step.task(index), attempt.clone())),
    }
}

/// Returns the outputs of an approved task.
pub(super) fn outputs(approver: &str, comment: &str) -> Outputs {
    let values = [("approver", approver), ("comment", comment)];
    let inline = values.map(|(key, value)| (key.to_owned(), vec![value.to_owned()])).into();
    Outputs { inline, ..Outputs::default() }
}
