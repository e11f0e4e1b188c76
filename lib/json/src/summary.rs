//! Messages that JSON represents by a more readable summary. Each summary is itself a protobuf message, so it
//! is rendered and described like any other.

use std::collections::{BTreeSet, VecDeque};

use berth_proto::convert::job_spec;
use berth_proto::internal::{ResultSummary, SpecSummary, spec_summary};
use berth_proto::labels;
use berth_proto::v1::{EndReason, JobSpec, TaskRole, TaskSpec, TriggerRule, end_reason, task_spec};
use prost_reflect::{DynamicMessage, MessageDescriptor};

use crate::descriptors::{descriptor_of, from_dynamic, to_dynamic};

#[derive(Debug, Clone, Copy)]
pub(crate) enum Summary {
    Result,
    Spec,
}

/// Returns the summary for this message type, if it has one. A summary is a simpler, more readable message
/// that JSON output shows in place of the original.
pub(crate) fn find(message: &MessageDescriptor) -> Option<Summary> {
    match message.full_name() {
        "berth.v1.EndReason" => Some(Summary::Result),
        "berth.v1.JobSpec" => Some(Summary::Spec),
        _ => None,
    }
}

impl Summary {
    pub(crate) fn descriptor(self) -> MessageDescriptor {
        match self {
            Summary::Result => descriptor_of::<ResultSummary>(),
            Summary::Spec => descriptor_of::<SpecSummary>(),
        }
    }

    pub(crate) fn convert(self, message: &DynamicMessage) -> DynamicMessage {
        match self {
            Summary::Result => to_dynamic(&summarize_result(&from_dynamic(message))),
            Summary::Spec => to_dynamic(&summarize_spec(from_dynamic(message))),
        }
    }
}

fn summarize_result(reason: &EndReason) -> ResultSummary {
    let number = |kind| (reason.kind() == kind).then_some(reason.number);
    ResultSummary {
        kind: labels::reason_kind(reason).to_owned(),
        text: labels::reason(Some(reason)),
        exit_code: number(end_reason::Kind::FailedExit),
        signal: number(end_reason::Kind::FailedSignal),
    }
}

fn is_boundary(task: &TaskSpec) -> bool {
    matches!(task.program, Some(task_spec::Program::GroupEntry(_) | task_spec::Program::GroupExit(_)))
}

/// Returns the positions of the real tasks that a task directly follows. Of a group, those are its last tasks.
fn upstream_tasks(spec: &JobSpec, task: &TaskSpec) -> Vec<usize> {
    let after = |task: &TaskSpec| {
        Vec::from_iter(task.after.iter().map(|at| *at as usize).filter(|at| *at < spec.tasks.len()))
    };
    let mut pending = VecDeque::from(after(task));
    let mut seen = BTreeSet::new();
    let mut found = Vec::new();

    while let Some(at) = pending.pop_front() {
        let upstream = &spec.tasks[at];
        if !seen.insert(at) {
            continue;
        }
        if !is_boundary(upstream) {
            found.push(at);
            continue;
        }

        // An exit stands for those members that no other member follows.
        if matches!(upstream.program, Some(task_spec::Program::GroupExit(_))) {
            let members = after(upstream);
            let implied = BTreeSet::from_iter(members.iter().flat_map(|member| after(&spec.tasks[*member])));
            pending.extend(members.into_iter().filter(|member| !implied.contains(member)));
            continue;
        }

        // A member that follows another one needs no second path to the start of its group.
        let is_sibling = |other: &usize| {
            let rest = spec.tasks[*other].name.strip_prefix(&upstream.name);
            *other != at && rest.is_some_and(|rest| rest.starts_with('.'))
        };
        if !after(task).iter().any(is_sibling) {
            pending.extend(after(upstream));
        }
    }
    found
}

fn kind_of(program: &task_spec::Program) -> &'static str {
    use task_spec::Program;
    match program {
        Program::Exec(_) => "exec",
        Program::Container(_) => "container",
        Program::Fake(_) => "fake",
        Program::Transfer(_) => "transfer",
        Program::Wait(_) => "wait",
        Program::Remote(_) => "remote",
        Program::Sql(_) => "sql",
        Program::Approval(_) => "approval",
        Program::Job(_) => "job",
        Program::Python(_) => "python",
        Program::Delay(_) => "delay",
        Program::Notify(_) => "notify",
        Program::WaitForRun(_) => "wait_for_run",
        Program::GroupEntry(_) | Program::GroupExit(_) => "group",
    }
}

fn summarize_task(spec: &JobSpec, task: &TaskSpec) -> spec_summary::Task {
    use task_spec::Count;
    let unless = |value: i32, default: i32| if value == default { 0 } else { value };
    spec_summary::Task {
        name: task.name.clone(),
        after: upstream_tasks(spec, task).into_iter().map(|at| spec.tasks[at].name.clone()).collect(),
        kind: task.program.as_ref().map_or("unknown", kind_of).to_owned(),
        condition: labels::condition(&task.condition).to_owned(),
        trigger_rule: unless(task.trigger_rule, TriggerRule::AllSuccess.into()),
        handler: unless(task.role, TaskRole::Tasks.into()),
        array: !matches!(task.count, None | Some(Count::Single(_))),
        size: match &task.count {
            Some(Count::Fixed(size)) => Some(*size),
            Some(Count::Each(each)) => u32::try_from(each.values.len()).ok(),
            None | Some(Count::Single(_) | Count::LengthOf(_) | Count::CountParam(_) | Count::PerNode(_)) => {
                None
            }
        },
    }
}

fn summarize_spec(spec: JobSpec) -> SpecSummary {
    let tasks = spec.tasks.iter().filter(|task| !is_boundary(task)).map(|task| summarize_task(&spec, task));
    let entries =
        spec.tasks.iter().filter(|task| matches!(task.program, Some(task_spec::Program::GroupEntry(_))));
    let groups = entries.map(|entry| summarize_task(&spec, entry)).collect();
    let upload = spec.upload.clone();

    let params = spec.params.iter().map(|param| spec_summary::Param {
        name: param.name.clone(),
        kind: param.kind,
        default_value: param.default_value.clone(),
        description: param.description.clone(),
        options: param.options.clone(),
    });
    let tasks = tasks.collect();
    let params = params.collect();

    let yaml = job_spec::from_proto(spec).ok().map(|spec| berth_spec::to_yaml(&spec));
    SpecSummary { yaml, tasks, params, groups, upload }
}
