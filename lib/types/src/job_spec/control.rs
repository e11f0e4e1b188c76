//! Control tasks: approvals, child jobs and delays. The servers carry them out, so they need no node (`docs/adr/0102`).

use crate::encoding::canonical::canonical;
use crate::job_spec::JobSpec;
use crate::job_spec::template::Template;
use crate::model::Role;
use crate::time::Millis;

/// The maximum size of an array of control tasks.
pub const CONTROL_ARRAY_MAX: u32 = 10_000;

/// The workload of a control task.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Control {
    Approval(Approval),
    Job(ChildJob),
    /// Succeeds after this time.
    Delay(Millis),
}

canonical!(enum Control { 1: Approval(approval), 2: Job(job), 165: Delay(duration) });

impl Control {
    /// Returns the name of the field in a spec.
    pub fn as_str(&self) -> &'static str {
        match self {
            Control::Approval(_) => "approval",
            Control::Job(_) => "job",
            Control::Delay(_) => "wait",
        }
    }

    pub fn templates(&self) -> Vec<&Template> {
        match self {
            Control::Approval(approval) => vec![&approval.message],
            Control::Job(job) => job.params.iter().map(|(_, value)| value).collect(),
            Control::Delay(_) => Vec::new(),
        }
    }
}

/// Waits until a user approves or rejects the task.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Approval {
    /// The question for the approver. May be empty.
    pub message: Template,
    /// The lowest role that may decide. One of [`Approval::ROLES`].
    pub role: Role,
    pub on_timeout: ApprovalTimeout,
}

canonical!(Approval { 1: message, 2: role, 3: on_timeout });

impl Approval {
    pub const ROLES: [Role; 3] = [Role::Submitter, Role::Admin, Role::Operator];
    /// The maximum length of the message after substitution, in bytes.
    pub const MESSAGE_BYTES_MAX: usize = 4_096;
}

/// The result of an approval that nobody decides within the task's `timeout`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ApprovalTimeout {
    #[default]
    Fail,
    Skip,
    Approve,
}

canonical!(enum ApprovalTimeout { 0: Fail, 1: Skip, 2: Approve });

impl ApprovalTimeout {
    pub const ALL: [ApprovalTimeout; 3] =
        [ApprovalTimeout::Fail, ApprovalTimeout::Skip, ApprovalTimeout::Approve];

    /// Returns the name used in specs.
    pub fn as_str(self) -> &'static str {
        match self {
            ApprovalTimeout::Fail => "fail",
            ApprovalTimeout::Skip => "skip",
            ApprovalTimeout::Approve => "approve",
        }
    }
}

/// Runs another job of the same tenant.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChildJob {
    pub name: String,
    /// Parameter values in declaration order.
    pub params: Vec<(String, Template)>,
    /// The task of the child run whose outputs become this task's outputs.
    pub outputs_from: Option<String>,
    /// If true, the task succeeds as soon as the run is created, instead of waiting for its result.
    pub detached: bool,
}

canonical!(ChildJob { 1: name, 2: params, 3: outputs_from, 4: detached });

impl ChildJob {
    /// Returns an error message if the names of the parameters or `outputs_from` do not fit the job's spec.
    pub fn mismatch(&self, job: &JobSpec) -> Option<String> {
        let given = || self.params.iter().map(|(name, _)| name);
        if let Some(name) = given().find(|name| job.params.iter().all(|param| param.name != **name)) {
            return Some(format!("it has no parameter `{name}`"));
        }
        let mut required = job.params.iter().filter(|param| param.default.is_none());
        if let Some(param) = required.find(|param| given().all(|name| *name != param.name)) {
            return Some(format!("its parameter `{}` is required, but `params` does not set it", param.name));
        }
        let source = self.outputs_from.as_ref().filter(|source| job.task(source).is_none())?;
        Some(format!("it has no task `{source}` for `outputs_from`"))
    }
}
