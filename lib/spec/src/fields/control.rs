//! Field definitions for the tasks that run on no node.

use berth_types::job_spec::{Approval, ChildJob};

use crate::reader::object::object;
use crate::shape::control::ChildParams;
use crate::shape::template::TemplateText;
use crate::shape::text::{ApprovalTimeoutWord, ApproverWord, Name};

object! {
    /// Waits until a user runs `berth run approve` or `berth run reject`. Its outputs are `approver` and `comment`.
    ApprovalFields, "approval" {
        /// Question for the approver, shown with the run and in the notification. Variables are expanded.
        optional message: TemplateText, aka "subject", aka "prompt", aka "description", aka "body";
        /// Lowest role that may decide: `submitter`, `admin` or `operator`.
        optional role: ApproverWord = "submitter", aka "approvers", aka "reviewers", aka "assigned_users";
        /// Result if nobody decides within the task's `timeout`: `fail`, `skip` or `approve`.
        optional on_timeout: ApprovalTimeoutWord = "fail", aka "default", aka "defaults";
    }
}

impl ApprovalFields {
    pub(crate) fn build(&self) -> Option<Approval> {
        Some(Approval {
            message: self.message.value().map(|message| message.0.clone()).unwrap_or_default(),
            role: self.role.value()?.0,
            on_timeout: self.on_timeout.value()?.0,
        })
    }
}

object! {
    /// Runs another job of the tenant for the same logical date, and waits for its result.
    ChildJobFields, "child job" {
        /// Name of the job.
        required name: Name, aka "job", aka "trigger_dag_id", aka "template";
        /// Parameter values by name. Variables are expanded.
        optional params: ChildParams, aka "parameters", aka "arguments", aka "conf", aka "with";
        /// Task of that job whose outputs become the outputs of this task.
        optional outputs_from: Name, aka "outputs", aka "output", aka "result";
    }
}

impl ChildJobFields {
    pub(crate) fn build(&self) -> Option<ChildJob> {
        let params = self.params.value().into_iter().flat_map(|params| &params.0);
        Some(ChildJob {
            name: self.name.value()?.0.clone(),
            params: params.map(|(name, value)| (name.clone(), value.value.0.clone())).collect(),
            outputs_from: self.outputs_from.value().map(|task| task.0.clone()),
        })
    }
}
