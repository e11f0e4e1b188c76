//! Messages that JSON represents by a more readable summary. Each summary is itself a protobuf message, so it
//! is rendered and described like any other.

use berth_proto::convert::job_spec;
use berth_proto::labels;
use berth_proto::v1::{EndReason, JobSpec, ResultSummary, SpecSummary, end_reason, spec_summary};
use prost::Name;
use prost_reflect::{DynamicMessage, MessageDescriptor};

use crate::descriptors::{descriptor_of, to_dynamic};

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

fn from_dynamic<M: Name + Default>(message: &DynamicMessage) -> M {
    message.transcode_to().expect("the message was decoded with this type's descriptor")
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

fn summarize_spec(spec: JobSpec) -> SpecSummary {
    let tasks = spec.tasks.iter().map(|task| {
        let upstream = task.after.iter().filter_map(|index| spec.tasks.get(*index as usize));
        spec_summary::Task {
            name: task.name.clone(),
            after: upstream.map(|task| task.name.clone()).collect(),
        }
    });
    let params = spec.params.iter().map(|param| spec_summary::Param {
        name: param.name.clone(),
        kind: param.kind,
        default_value: param.default_value.clone(),
        description: param.description.clone(),
        options: param.options.clone(),
    });
    let (tasks, params) = (tasks.collect(), params.collect());
    let yaml = job_spec::from_proto(spec).ok().map(|spec| berth_spec::to_yaml(&spec));
    SpecSummary { yaml, tasks, params }
}
