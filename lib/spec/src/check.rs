//! The checks across fields that need the source: names and cycles, which must be resolved before a job can be built,
//! and what the built job does not retain. All other rules are in `berth_types::job_spec::rules`.

use berth_types::job_spec::ParamKind;

use crate::code::Code;
use crate::fields::JobFields;
use crate::reader::Reader;

mod expansion;
mod graph;
mod schedule;
mod task;

pub(crate) use expansion::check_expansion;
pub(crate) use graph::Graph;

/// Reports the errors. Returns the task graph, or `None` if the tasks cannot be ordered.
pub(crate) fn check(job: &JobFields, reader: &mut Reader<'_>) -> Option<Graph> {
    if let Some(schedule) = job.schedule.valid() {
        schedule::check(job, schedule, reader);
    }
    schedule::check_concurrency(job, reader);
    check_list_defaults(job, reader);

    let list = job.tasks.value()?;
    for task in &list.tasks {
        task::check(task, reader);
    }

    let graph = Graph::check(list, reader)?;
    for (position, task) in list.tasks.iter().enumerate() {
        let upstream = graph.after(position).map(|before| &list.tasks[before].value);
        task::check_partial_success(&task.value, upstream, reader);
    }

    Some(graph)
}

/// Rejects a list as the default of a parameter of another type. The built job has only its JSON text.
fn check_list_defaults(job: &JobFields, reader: &mut Reader<'_>) {
    for (_, param) in job.params.value().into_iter().flat_map(|params| &params.0) {
        let (Some(default), Some(kind)) = (param.value.default.valid(), param.value.kind.value()) else {
            continue;
        };
        if default.value.is_list && !matches!(kind.0, ParamKind::List | ParamKind::Json) {
            let message = format!("a list is not a valid value of type `{}`", kind.0.as_str());
            reader.report(default.diagnostic(Code::IllegalValue, message).help("set `type: list`"));
        }
    }
}
