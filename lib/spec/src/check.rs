//! Cross-field validation: dependencies between tasks, and consistency within a task.

use berth_types::job_spec::JoinPolicy;

use crate::code::Code;
use crate::fields::JobFields;
use crate::reader::{Reader, Slot};

mod expansion;
mod graph;
mod outputs;
mod params;
mod schedule;
mod task;

pub(crate) use expansion::check_expansion;
pub(crate) use graph::Graph;

/// Reports all cross-field errors. Returns the task graph, or `None` if the tasks cannot be ordered.
pub(crate) fn check(job: &JobFields, reader: &mut Reader<'_>) -> Option<Graph> {
    if let Some(schedule) = job.schedule.valid() {
        schedule::check(job, schedule, reader);
    }
    schedule::check_concurrency(job, reader);
    check_gaps(job, reader);
    params::check(job, reader);

    let list = job.tasks.value()?;
    for task in &list.tasks {
        task::check(task, reader);
    }

    let graph = Graph::check(list, reader)?;
    outputs::check(list, &graph, reader);
    for (position, task) in list.tasks.iter().enumerate() {
        let upstream = graph.after(position).map(|before| &list.tasks[before].value);
        task::check_partial_success(&task.value, upstream, reader);
    }

    Some(graph)
}

/// Rejects `allow_gaps` under a join policy that has no gaps to allow.
fn check_gaps(job: &JobFields, reader: &mut Reader<'_>) {
    let Some(after) = job.after.valid() else { return };

    let has_schedule = !matches!(job.schedule, Slot::Absent);
    let join = after.value.join_policy(has_schedule);
    if after.value.allow_gaps && join != JoinPolicy::Window {
        let message = format!("`allow_gaps` cannot be used with `join: {}`", join.as_str());
        let help = "remove it, or set `join: window` and give the job a `schedule`";
        reader.report(after.diagnostic(Code::IllegalValue, message).help(help));
    }
}
