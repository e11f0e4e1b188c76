//! Field definitions for the tasks that run on no node.

use crate::reader::Slot;
use crate::shape::collection::OneOrMore;
use berth_types::job_spec::Message;
use berth_types::job_spec::template::Template;
use berth_types::job_spec::{Approval, ChildJob};

use crate::reader::object::object;
use crate::shape::control::ChildParams;
use crate::shape::template::TemplateText;
use crate::shape::text::{ApprovalTimeoutWord, ApproverWord, Flag, Name, TaskName};

object! {
    /// Waits until a user runs `berth run approve` or `berth run reject`. Its outputs are `approver` and `comment`.
    ApprovalFields, "approval" {
        /// Question for the approver, shown with the run and in the notification. Variables are expanded.
        optional message: TemplateText, with Variables, aka "subject", aka "prompt", aka "description", aka "body";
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
    /// Sends a message through a channel, and succeeds once it has been delivered. Variables are expanded, and stay text.
    MessageFields, "message" {
        /// Channel name, as defined with `berth channel set` or in the servers' channels file.
        required channel: Name, aka "name";
        /// Email recipients, instead of the channel's own. They must be in one of the channel's `domains`.
        optional to: OneOrMore<TemplateText>, with Variables, aka "recipients", aka "email";
        /// Subject or title. By default, it names the job and the task.
        optional subject: TemplateText, with Variables, aka "title";
        /// The message, as plain text.
        required text: TemplateText, with Variables, aka "message", aka "body", aka "html_content";
    }
}

impl MessageFields {
    pub(crate) fn build(&self) -> Option<Message> {
        Some(Message {
            channel: self.channel.value()?.0.clone(),
            to: recipients(&self.to),
            subject: self.subject.value().map(|subject| subject.0.clone()).unwrap_or_default(),
            text: self.text.value()?.0.clone(),
        })
    }
}

pub(crate) fn recipients(to: &Slot<OneOrMore<TemplateText>>) -> Vec<Template> {
    to.value().into_iter().flat_map(|list| &list.0).map(|address| address.value.0.clone()).collect()
}

object! {
    /// Runs another job of the tenant for the same logical date.
    ChildJobFields, "child job" {
        /// Name of the job.
        required name: Name, aka "job", aka "trigger_dag_id", aka "template";
        /// Parameter values by name. Variables are expanded.
        optional params: ChildParams, with Variables, aka "parameters", aka "arguments", aka "conf", aka "with";
        /// Task of that job whose outputs become the outputs of this task.
        optional outputs_from: TaskName, aka "outputs", aka "output", aka "result";
        /// Whether to wait for the run's result. If false, the task succeeds as soon as the run is created.
        optional wait: Flag = "true", aka "wait_for_completion", aka "detach", aka "async";
    }
}

object! {
    /// The run that a task waits for.
    AwaitedRunFields, "wait_for_run" {
        /// Name of a job in the same tenant.
        required job: Name, aka "name", aka "external_dag_id";
        /// A day or an RFC 3339 timestamp, such as `${run.date-1d}`. A day stands for all of the job's scheduled times
        /// on it, or else its last earlier one. A timestamp stands for its last scheduled time until then. For a job
        /// without scheduled times, it is the exact logical date. Defaults to this run's logical date.
        optional date: TemplateText, with Variables, aka "logical_date", aka "as_of", aka "execution_date",
            aka "execution_delta";
    }
}

impl ChildJobFields {
    pub(crate) fn build(&self) -> Option<ChildJob> {
        let params = self.params.value().into_iter().flat_map(|params| &params.0);
        Some(ChildJob {
            name: self.name.value()?.0.clone(),
            params: params.map(|(name, value)| (name.clone(), value.value.0.clone())).collect(),
            outputs_from: self.outputs_from.value().map(|task| task.0.clone()),
            detached: !self.wait.value()?.0,
        })
    }
}

#[cfg(test)]
mod tests {
    use berth_types::job_spec::{Control, JobSpec};
    use berth_types::time::Millis;

    fn parse(task: &str) -> Result<JobSpec, String> {
        let head = "apiVersion: berth/v1\nkind: Job\nname: j\nparams: { p: { default: '' } }";
        let text = format!("{head}\ndefaults: {{ env: {{ A: b }} }}\ntasks: [{{ name: t, {task} }}]");
        let job = crate::parse(text.as_bytes(), "j").map_err(|report| report.render(false))?.job;
        assert_eq!(crate::parse(crate::to_yaml(&job).as_bytes(), "j").unwrap().job, job);
        Ok(job)
    }

    #[test]
    fn wait_takes_a_file_that_does_not_look_like_a_duration() {
        assert_eq!(parse("delay: 1m30s").unwrap().tasks[0].control(), Some(&Control::Delay(Millis(90_000))));
        for file in ["./20s", "2026.done", "{ exists: 20s }", "'${params.p}/s'"] {
            assert_eq!(parse(&format!("wait: {file}")).unwrap().tasks[0].control(), None);
        }
    }

    #[test]
    fn child_can_be_detached_and_parameters_can_be_empty() {
        let job = parse("job: { name: c, wait: false, params: { q: '' } }").unwrap();
        let child = job.tasks[0].child_job().unwrap();
        assert!(child.detached && child.params[0].1.is_empty());
        assert_eq!(job.params[0].constant_value(None).as_deref(), Some(""));
    }

    #[test]
    fn reports_errors() {
        for (task, expected) in [
            ("wait: 20s", "use a task with `delay: 20s`"),
            ("delay: 20", "a duration with a unit"),
            ("delay: 1.5 hours", "a duration with a unit"),
            ("delay: '${params.p}'", "a duration with a unit"),
            ("wait: { for: 20s }", "a duration is not a condition"),
            ("fake: {}, preconditions: 20s", "a duration is not a condition"),
            ("wait: '2025-01-01T00:00:00Z'", "a time is not a condition"),
            ("wait: { for: '2025-01-01 09:00' }", "a time is not a condition"),
            ("fake: {}, preconditions: '2025-01-01'", "a time is not a condition"),
            ("delay: 20s, timeout: 1s", "cannot be used with `delay`"),
            ("delay: 20s, resources: { cpu: 1 }", "runs on no node"),
            ("delay: 20s, if: run.weekday == 0", "not between 1 and 7"),
            ("delay: 20s, if: run.date == '20261229'", "not a date"),
            ("approval: { timeout: 1h }", "`tasks.timeout`"),
            ("job: { name: c, wait: false, outputs_from: x }", "cannot be used with `wait: false`"),
            ("job: { name: c, wait: false }, timeout: 1h", "cannot be used with `wait: false`"),
        ] {
            let error = parse(task).unwrap_err();
            assert!(error.contains(expected), "{task}: {error}");
        }
    }
}
