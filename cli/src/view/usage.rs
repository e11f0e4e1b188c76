//! What running tasks use.

use berth_client::api::{TaskUsage, UsageReply};
use serde_json::{Value, json};

use crate::table::Table;
use crate::{json, units, words};

/// A task, and its use of processors in thousandths of a core.
pub(crate) type Measured = (TaskUsage, Option<u64>);

pub(crate) fn top(tasks: &[Measured], reply: &UsageReply, rows: usize) -> String {
    let mut table = Table::new([
        "RUN",
        "JOB",
        "TASK",
        "NODE",
        "CPU",
        "OF",
        "WAITED",
        "MEMORY",
        "OF",
        "PROCESSES",
        "DISK",
    ])
    .right([4, 5, 6, 7, 8, 9, 10]);
    for (task, rate) in tasks.iter().take(rows) {
        let used = task.usage.as_ref();
        let dash = |text: Option<String>| text.unwrap_or_else(|| "-".to_owned());
        let throttled = used.map(|used| used.throttled_ms).filter(|ms| *ms > 0);
        let disk = used.and_then(|used| Some(units::bytes(used.read_bytes? + used.written_bytes?)));
        table.row([
            task.run.get(..12).unwrap_or(&task.run).to_owned(),
            format!("{}/{}", task.tenant, task.job),
            words::task(&task.task, task.index, task.array),
            task.node.clone(),
            dash(rate.map(cores)),
            cores(task.cpu_milli),
            dash(throttled.map(units::span)),
            dash(used.map(|used| units::bytes(used.memory_bytes))),
            dash(task.memory_max_bytes.map(units::bytes)),
            dash(used.map(|used| used.processes.to_string())),
            dash(disk),
        ]);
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
    let mut table = Table::new(["RUNNING", "NODE", "FOR", "CPU", "MEMORY", "OF"]).right([2, 3, 4, 5]);
    for task in tasks.iter().take(rows) {
        let Some(used) = &task.usage else { continue };
        let ran = used.time_ms.saturating_sub(task.started_ms);
        table.row([
            words::task(&task.task, task.index, task.array),
            task.node.clone(),
            units::span(ran),
            cores(used.cpu_ms * 1000 / ran.max(1)),
            units::bytes(used.memory_bytes),
            task.memory_max_bytes.map_or_else(|| "-".to_owned(), units::bytes),
        ]);
    }
    table.render()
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
