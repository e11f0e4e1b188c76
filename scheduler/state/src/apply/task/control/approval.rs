//! Approvals: the notification that requests one, and the `DecideApproval` command. The API checks the user's role.

use berth_types::command::DecideApproval;
use berth_types::command::reply::{Rejection, Reply};
use berth_types::id::TaskHandle;
use berth_types::job_spec::Count;
use berth_types::model::{ControlAttempt, ControlSubject, Decision, NotificationEvent, Outputs};
use berth_types::reason::EndReason;

use crate::apply::Change;

impl Change<'_> {
    pub(super) fn request_approval(&mut self, task: TaskHandle, message: String) -> ControlSubject {
        let task = self.state.task(task);
        let step = self.state.step(task.step);
        let (run, spec) = (self.state.run(step.run), self.state.task_spec(step));
        let event = NotificationEvent::ApprovalRequested {
            run: run.id,
            task: spec.name.clone(),
            index: (spec.count != Count::Single).then_some(task.index),
            message: message.clone(),
        };
        self.notify(run.job, &event);
        ControlSubject::Approval { message, decision: None }
    }

    pub(in crate::apply) fn decide_approval(&mut self, request: &DecideApproval) -> Result<Reply, Rejection> {
        let (task, mut attempt) = self.find_pending_approval(request).map_err(|cause| {
            let verb = if request.approved { "approve" } else { "reject" };
            Rejection::Invalid(format!(
                "cannot {verb} task `{}` of run {}: {cause}",
                request.task, request.run
            ))
        })?;
        if request.approved {
            // Without room for its outputs, the task would fail although the user was told that it is approved.
            let tenant = self.state.job(self.state.run_of_task(task).job).tenant;
            self.state.check_overdraft(tenant)?;
        }
        if let ControlSubject::Approval { decision, .. } = &mut attempt.subject {
            *decision = Some(Decision { by: self.actor.clone(), comment: request.comment.clone() });
        }
        self.store_control_attempt(task, attempt);
        if request.approved {
            self.complete_control_task(task, Ok(outputs(&self.actor, &request.comment)));
        } else {
            self.end_control_task(task, EndReason::Rejected(self.actor.clone().into()));
        }
        Ok(Reply::Done)
    }

    fn find_pending_approval(
        &self,
        request: &DecideApproval,
    ) -> Result<(TaskHandle, ControlAttempt), String> {
        let run = self.state.run(self.state.run_with_id(request.run).ok_or("the run has finished")?);
        let found =
            self.state.spec(run.spec).task(&request.task).filter(|(_, spec)| spec.approval().is_some());
        let step = self.state.step(run.step(found.ok_or("it is not an approval")?.0));
        let index = request.index.or((step.size <= 1).then_some(0)).ok_or("it is an array; add `--index`")?;
        let attempt = self.state.control_attempt(step.task(index)).filter(|_| index < step.size);
        let attempt = attempt.ok_or("it is not waiting for approval")?;
        match (&attempt.ended, &attempt.subject) {
            (Some((EndReason::Succeeded, _)), ControlSubject::Approval { decision: Some(decision), .. }) => {
                Err(format!("{} has already approved it", decision.by))
            }
            (Some((reason, _)), _) => Err(format!("it has already finished: {reason}")),
            // A timer is about to end the task.
            (None, _)
                if attempt.expires.is_some_and(|at| at <= self.now) || self.stop_reason(step).is_some() =>
            {
                Err("it has timed out or was cancelled".to_owned())
            }
            (None, _) => Ok((step.task(index), attempt.clone())),
        }
    }
}

/// Returns the outputs of an approved task.
pub(super) fn outputs(approver: &str, comment: &str) -> Outputs {
    let values = [("approver", approver), ("comment", comment)];
    let inline = values.map(|(key, value)| (key.to_owned(), vec![value.to_owned()])).into();
    Outputs { inline, ..Outputs::default() }
}
