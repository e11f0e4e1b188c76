//! What running tasks use.

use berth_client::api::{TaskUsage, UsageReply};
use serde_json::{Value, json};

use crate::json;
use crate::output::table::Table;
use crate::output::{units, words};

const FIGURES: [&str; 7] = ["CPU", "OF", "WAITED", "MEMORY", "OF", "PROCESSES", "DISK"];

/// A task, and its use of processors in thousandths of a core.
pub(crate) type Measured = (TaskUsage, Option<u64>);

pub(crate) fn top(tasks: &[Measured], reply: &UsageReply, rows: usize) -> String {
    let mut table = table(["RUN", "JOB", "TASK", "NODE"]);
    for (task, rate) in tasks.iter().take(rows) {
        let names = [
            task.run.get(..12).unwrap_or(&task.run).to_owned(),
            format!("{}/{}", task.tenant, task.job),
            words::task(&task.task, task.index, task.array),
            task.node.clone(),
        ];
        table.row(cells(names, task, *rate));
    }
    let mut text = if tasks.is_empty() { "no task runs now\n".to_owned() } else { table.render() };
    let left = tasks.len().saturating_sub(rows);
    if left > 0 || reply.cut {
        let more = if reply.cut { format!("more than {left}") } else { left.to_string() };
        text.push_str(&format!("and {more} others\n"));
    }
    if !reply.silent_nodes.is_empty() {
        text.push_str(&format!("not heard: {}\n", reply.silent_nodes.join(", ")));
    }
    text
}

/// A line for each running task of a run, with its use of processors since it began.
pub(crate) fn running(tasks: &[TaskUsage], rows: usize) -> String {
    let mut table = table(["RUNNING", "NODE", "FOR"]);
    for task in tasks.iter().take(rows) {
        let Some(used) = &task.usage else { continue };
        let ran = used.time_ms.saturating_sub(task.started_ms);
        let names = [words::task(&task.task, task.index, task.array), task.node.clone(), units::span(ran)];
        table.row(cells(names, task, Some(used.cpu_ms * 1000 / ran.max(1))));
    }
    table.render()
}

/// A table with these columns, and then those of the figures.
fn table<const N: usize>(names: [&'static str; N]) -> Table {
    Table::new(names.into_iter().chain(FIGURES)).right(N..N + FIGURES.len())
}

fn cells<const N: usize>(
    names: [String; N],
    task: &TaskUsage,
    rate: Option<u64>,
) -> impl Iterator<Item = String> {
    let used = task.usage.as_ref();
    let figures = [
        rate.map(cores),
        Some(cores(task.cpu_milli)),
        used.map(|used| used.throttled_ms).filter(|ms| *ms > 0).map(units::span),
        used.map(|used| units::bytes(used.memory_bytes)),
        task.memory_max_bytes.map(units::bytes),
        used.map(|used| used.processes.to_string()),
        used.and_then(|used| Some(units::bytes(used.read_bytes? + used.written_bytes?))),
    ];
    names.into_iter().chain(figures.map(|figure| figure.unwrap_or_else(|| "-".to_owned())))
}

/// Thousandths of a core as `1.52`.
fn cores(milli: u64) -> String {
    format!("{}.{:02}", milli / 1000, milli % 1000 / 10)
}

pub(crate) fn to_json(tasks: &[Measured], reply: &UsageReply) -> Value {
    let tasks = tasks.iter().map(|(task, rate)| {
        let mut value = json::usage(task);
        value["cpu_now_milli"] = (*rate).into();
        value
    });
    json!({ "tasks": tasks.collect::<Vec<Value>>(), "silent_nodes": reply.silent_nodes, "cut": reply.cut })
}
