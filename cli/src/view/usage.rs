//! Renders the resource usage of running tasks.

use berth_client::api::{TaskUsage, UsageReply};
use berth_client::time;
use serde_json::{Value, json};

use crate::json;
use crate::output::table::Table;
use crate::output::{labels, units};

const USAGE_COLUMNS: [&str; 7] = ["CPU", "OF", "THROTTLED", "MEMORY", "OF", "PROCESSES", "DISK"];

/// A task and its CPU usage in millicores.
pub(crate) type TaskSample = (TaskUsage, Option<u64>);

pub(crate) fn top(tasks: &[TaskSample], reply: &UsageReply, rows: usize) -> String {
    let mut table = table(["RUN", "JOB", "TASK", "NODE"]);
    for (task, rate) in tasks.iter().take(rows) {
        let names = [
            task.run.get(..12).unwrap_or(&task.run).to_owned(),
            format!("{}/{}", task.tenant, task.job),
            labels::task(&task.task, task.index, &task.value, task.array),
            task.node.clone(),
        ];
        table.row(cells(names, task, *rate));
    }

    let mut text = if tasks.is_empty() { "no tasks are running\n".to_owned() } else { table.render() };
    let omitted = tasks.len().saturating_sub(rows);
    if omitted > 0 || reply.truncated {
        let more = if reply.truncated { format!("more than {omitted}") } else { omitted.to_string() };
        text.push_str(&format!("and {more} others\n"));
    }
    if !reply.disconnected_nodes.is_empty() {
        text.push_str(&format!("no response from: {}\n", reply.disconnected_nodes.join(", ")));
    }
    text
}

/// Renders one row per running task of a run, with its average CPU usage since it started.
pub(crate) fn running(tasks: &[TaskUsage], rows: usize) -> String {
    let mut table = table(["RUNNING", "NODE", "FOR"]);
    for task in tasks.iter().take(rows) {
        let Some(used) = &task.usage else { continue };
        let elapsed_ms = time::timestamp_ms(used.time).saturating_sub(time::timestamp_ms(task.started_at));
        let names = [
            labels::task(&task.task, task.index, &task.value, task.array),
            task.node.clone(),
            units::duration(elapsed_ms),
        ];
        let average_millicores = time::duration_ms(used.cpu) * 1000 / elapsed_ms.max(1);
        table.row(cells(names, task, Some(average_millicores)));
    }
    table.render()
}

/// Creates a table with the given columns followed by the usage columns.
fn table<const N: usize>(names: [&'static str; N]) -> Table {
    Table::new(names.into_iter().chain(USAGE_COLUMNS)).right(N..N + USAGE_COLUMNS.len())
}

fn cells<const N: usize>(
    names: [String; N],
    task: &TaskUsage,
    rate: Option<u64>,
) -> impl Iterator<Item = String> {
    let used = task.usage.as_ref();
    let values = [
        rate.map(cores),
        Some(cores(task.cpu_milli)),
        used.map(|used| time::duration_ms(used.throttled)).filter(|ms| *ms > 0).map(units::duration),
        used.map(|used| units::bytes(used.memory_bytes)),
        task.memory_max_bytes.map(units::bytes),
        used.map(|used| used.processes.to_string()),
        used.and_then(|used| Some(units::bytes(used.read_bytes? + used.written_bytes?))),
    ];
    names.into_iter().chain(values.map(|figure| figure.unwrap_or_else(|| "-".to_owned())))
}

/// Formats millicores as cores: `1.52`.
fn cores(milli: u64) -> String {
    format!("{}.{:02}", milli / 1000, milli % 1000 / 10)
}

pub(crate) fn to_json(tasks: &[TaskSample], reply: &UsageReply) -> Value {
    let tasks = tasks.iter().map(|(task, rate)| {
        let mut value = json::render(task);
        value["cpu_now_milli"] = (*rate).into();
        value
    });
    json!({ "tasks": tasks.collect::<Vec<Value>>(), "disconnected_nodes": reply.disconnected_nodes, "truncated": reply.truncated })
}
