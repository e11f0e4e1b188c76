//! Checks between fields: how tasks relate to each other, and how the fields of one task fit together.

use crate::fields::JobFields;
use crate::reader::Reader;

mod graph;
mod outputs;
mod params;
mod schedule;
mod task;

pub(crate) use graph::Graph;

/// Notes every mistake between fields. Returns the order of the tasks, or `None` if they cannot be ordered.
pub(crate) fn check(job: &JobFields, reader: &mut Reader<'_>) -> Option<Graph> {
    if let Some(schedule) = job.schedule.good() {
        schedule::check(job, schedule, reader);
    }
    params::check(job, reader);
    let list = job.tasks.value()?;
    for task in &list.tasks {
        task::check(task, reader);
    }
    let graph = Graph::check(list, reader)?;
    outputs::check(list, &graph, reader);
    Some(graph)
}
