//! Control tasks: approvals, child jobs, delays, messages and waits for a run. The servers carry them out, without a node.

use crate::encoding::canonical::canonical;
use crate::job_spec::template::Template;
use crate::job_spec::{Boundary, JobSpec};
use crate::model::Role;
use crate::time::Millis;

/// The maximum size of an array of control tasks.
pub const CONTROL_ARRAY_MAX: u32 = 10_000;

/// The start of the path of a violation that is about a job which calls the spec's job. That job's name follows.
pub const CALLED_BY_PATH: &str = "called_by.";

/// The workload of a control task.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Control {
    Approval(Approval),
    Job(ChildJob),
    Await(AwaitedRun),
    /// Succeeds after this time.
    Delay(Millis),
    /// Gets its result from the state machine, without an attempt.
    Group(Boundary),
    Message(Message),
}

canonical!(enum Control { 1: Approval(approval), 2: Job(job), 3: Group(boundary), 4: Await(run), 5: Delay(duration), 6: Message(message) since 2 });

impl Control {
    /// Returns the name of the field in a spec.
    pub fn as_str(&self) -> &'static str {
        match self {
            Control::Approval(_) => "approval",
            Control::Job(_) => "job",
            Control::Await(_) => "wait_for_run",
            Control::Delay(_) => "delay",
            Control::Group(_) => "tasks",
            Control::Message(_) => "notify",
        }
    }

    pub fn templates(&self) -> Vec<&Template> {
        match self {
            Control::Approval(approval) => vec![&approval.message],
            Control::Job(job) => job.params.iter().map(|(_, value)| value).collect(),
            Control::Await(run) => run.date.iter().collect(),
            Control::Message(message) => message.to.iter().chain([&message.subject, &message.text]).collect(),
            Control::Delay(_) | Control::Group(_) => Vec::new(),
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

/// Sends a message through a channel, and succeeds once it has been delivered.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Message {
    pub channel: String,
    /// Email recipients, instead of the channel's own. Each can be a list, separated by commas.
    pub to: Vec<Template>,
    /// May be empty.
    pub subject: Template,
    pub text: Template,
}

canonical!(Message { 1: channel, 2: to, 3: subject, 4: text });

impl Message {
    /// The maximum lengths after substitution, in bytes.
    pub const SUBJECT_BYTES_MAX: usize = 1_024;
    pub const TEXT_BYTES_MAX: usize = 16 * 1024;
    pub const RECIPIENTS_BYTES_MAX: usize = 4_096;
    /// The number of an array's messages that are in the outbox at once, unless it sets `max_parallel`.
    pub const PARALLEL_DEFAULT: u32 = 32;
}

/// Waits until a job of the same tenant has succeeded for a logical date.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AwaitedRun {
    pub job: String,
    /// A day, which stands for the job's scheduled times on it, or an RFC 3339 timestamp, which stands for its last one
    /// until then. `None` is the logical date of the waiting run.
    pub date: Option<Template>,
}

canonical!(AwaitedRun { 1: job, 2: date });

impl JobSpec {
    /// Returns the names of the other jobs that tasks run or wait for.
    pub fn called_jobs(&self) -> impl Iterator<Item = &String> {
        let names = self.tasks.iter().filter_map(|task| match task.control()? {
            Control::Job(child) => Some(&child.name),
            Control::Await(awaited) => Some(&awaited.job),
            Control::Approval(_) | Control::Delay(_) | Control::Group(_) | Control::Message(_) => None,
        });
        names.filter(|name| **name != self.name)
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
    /// Returns an error message if the parameters, as far as they are literal, or `outputs_from` do not fit the job's spec.
    pub fn mismatch(&self, job: &JobSpec) -> Option<String> {
        let given = || self.params.iter().map(|(name, _)| name);
        if let Some(name) = given().find(|name| job.params.iter().all(|param| param.name != **name)) {
            return Some(format!("it has no parameter `{name}`"));
        }

        let mut required = job.params.iter().filter(|param| param.default.is_none());
        if let Some(param) = required.find(|param| given().all(|name| *name != param.name)) {
            return Some(format!("its parameter `{}` is required, but `params` does not set it", param.name));
        }

        for (name, value) in &self.params {
            let literal = value.to_literal();
            if let Some(expected) = literal.and_then(|value| job.param(name)?.mismatch(&value)) {
                return Some(format!("its parameter `{name}` must be {expected}"));
            }
        }

        let source = self.outputs_from.as_ref()?;
        if job.task(source).is_some_and(|(_, task)| !task.is_exit()) {
            return None;
        }
        Some(format!("it has no task `{source}` for `outputs_from`"))
    }
}
