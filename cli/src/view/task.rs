//! Renders tasks and their attempts.
//!
//! An attempt is one execution of a task on a node, so a task that was retried has several, oldest first.

use berth_client::api::{AttemptView, ContainerRuntime, PreemptionCause, TaskState, TaskView};
use berth_client::time;
use berth_spec::escape;
use serde_json::{Value, json};

use crate::json;
use crate::output::table::Table;
use crate::output::{labels, units};
use crate::view::progress;

/// A task that ran and failed.
#[derive(Debug, Clone)]
pub(crate) struct FailedTask {
    pub(crate) task: TaskView,
    /// The tail of its output, or `None` if that was not fetched.
    pub(crate) lines: Option<LastLines>,
}

/// The last lines of a task's output. A stream is `None` if it could not be read.
#[derive(Debug, Clone)]
pub(crate) struct LastLines {
    pub(crate) stdout: Option<Vec<String>>,
    pub(crate) stderr: Option<Vec<String>>,
}

impl LastLines {
    /// Returns each stream's lines below its name. They are not escaped.
    pub(crate) fn render(&self) -> Vec<String> {
        if self.stdout.is_none() && self.stderr.is_none() {
            return vec!["its logs are currently unavailable".to_owned()];
        }

        let mut rendered = Vec::new();
        for (stream, lines) in [("stdout", &self.stdout), ("stderr", &self.stderr)] {
            let Some(lines) = lines.as_ref().filter(|lines| !lines.is_empty()) else { continue };
            rendered.push(stream.to_owned());
            rendered.extend(lines.iter().map(|line| format!("| {line}")));
        }
        rendered
    }
}

pub(super) fn failure(failed: &FailedTask) -> String {
    let task = &failed.task;
    let name = labels::task(&task.name, task.index, &task.value, task.array);
    let attempt = task.attempts.last();
    let location = attempt.map(|a| format!(", attempt {} on {}", a.number, a.node)).unwrap_or_default();
    let reason = labels::reason(task.reason.as_ref());
    let mut text = format!("{}\n", escape(&format!("{name}{location}: {reason}")));

    if reason == "oom_killed" {
        text.push_str(&oom_hint(task));
    }
    if reason == "disk_exceeded" {
        text.push_str(
            "  the task exceeded its `disk_max`, or its tenant exceeded its disk quota on the node; \
         write less,\n",
        );
        text.push_str(
            "  delete a volume (`berth volume list`), or ask an operator to raise `agent.tenant_disk_quota`\n",
        );
    }

    for line in failed.lines.iter().flat_map(LastLines::render) {
        text.push_str(&format!("  {}\n", escape(&line)));
    }
    text
}

pub(crate) fn failed_to_json(failed: &[FailedTask]) -> Value {
    let failed = failed.iter().map(|failed| {
        let mut value = json::render(&failed.task);
        value["last_lines"] = failed
            .lines
            .as_ref()
            .map(|lines| json!({ "stdout": lines.stdout, "stderr": lines.stderr }))
            .into();
        value
    });
    failed.collect::<Vec<Value>>().into()
}

/// Explains an OOM kill with the task's peak usage and limit.
fn oom_hint(task: &TaskView) -> String {
    let Some(limit) = task.memory_max_bytes else { return String::new() };
    let peak = task.attempts.last().and_then(|attempt| attempt.memory_peak_bytes);
    let used = peak.map(|peak| format!("peak usage was {}, and ", units::bytes(peak))).unwrap_or_default();
    format!("  {used}the memory limit is {}; raise `resources.memory`\n", units::bytes(limit))
}

/// An attempt's node, container runtime and published ports: `n1 (sandbox, http 32768)`.
fn node_with_details(attempt: &AttemptView) -> String {
    let mut details: Vec<String> =
        attempt.ports.iter().map(|(name, port)| format!("{name} {port}")).collect();
    if attempt.runtime() != ContainerRuntime::Unspecified {
        details.insert(0, attempt.runtime().to_string());
    }

    if details.is_empty() {
        attempt.node.clone()
    } else {
        format!("{} ({})", attempt.node, details.join(", "))
    }
}

/// The state of a task or, if it has finished, its result.
fn task_state(task: &TaskView) -> String {
    if task.state() != TaskState::Ended {
        return task.state().to_string();
    }

    let result = match task.reason.as_ref().map_or("unknown", labels::reason_kind) {
        word @ ("succeeded" | "cancelled" | "skipped" | "unknown") => word,
        "upstream_failed" => "not run",
        _ => "failed",
    };
    result.to_owned()
}

/// Formats an attempt's duration, measured from placement so that it includes pulling the image and starting
/// the container. Docker often reports a run time of zero for short commands.
fn attempt_duration(attempt: &AttemptView, now_ms: u64) -> String {
    let placed_ms = time::timestamp_ms(attempt.placed_at);
    let ended_ms = attempt.ended_at.map_or(now_ms, time::timestamp_ms);
    units::duration(ended_ms.saturating_sub(placed_ms))
}

/// Returns why a task is disconnected, waiting or unsuccessful, followed by the progress that it has reported.
fn explain_state(task: &TaskView, now_ms: u64) -> String {
    let disconnection = labels::disconnection(task.disconnection.as_ref(), now_ms);
    let wait = labels::wait(task.wait.as_ref(), now_ms);
    let reason = labels::reason(task.reason.as_ref());
    let why = [disconnection, wait, reason].into_iter().find(|text| !text.is_empty() && text != "succeeded");

    let reported = task.attempts.last().and_then(|attempt| attempt.progress.as_ref());
    let progress_line = reported.map(progress::line).unwrap_or_default();
    match why {
        Some(why) if progress_line.is_empty() => why,
        Some(why) => format!("{why}: {progress_line}"),
        None => progress_line,
    }
}

pub(crate) fn tasks(tasks: &[TaskView], now_ms: u64) -> String {
    let mut table = Table::new(["TASK", "STATE", "ATTEMPT", "NODE", "TOOK", "WHY"]).right([2]);
    for task in tasks {
        let attempt = task.attempts.last();
        let took = attempt.map(|attempt| attempt_duration(attempt, now_ms)).unwrap_or_default();
        table.row([
            labels::task(&task.name, task.index, &task.value, task.array),
            task_state(task),
            attempt.map_or_else(|| "-".to_owned(), |a| a.number.to_string()),
            attempt.map_or_else(|| "-".to_owned(), node_with_details),
            took,
            explain_state(task, now_ms),
        ]);

        // Earlier attempts, newest first, each with its end reason.
        for earlier in task.attempts.iter().rev().skip(1) {
            table.row([
                String::new(),
                String::new(),
                earlier.number.to_string(),
                node_with_details(earlier),
                attempt_duration(earlier, now_ms),
                match earlier.preemption() {
                    PreemptionCause::Unspecified => labels::reason(earlier.reason.as_ref()),
                    cause @ PreemptionCause::Reclaim => format!("preempted({cause})"),
                },
            ]);
        }
    }
    table.render()
}
