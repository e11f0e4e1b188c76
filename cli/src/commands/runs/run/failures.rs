//! The failed tasks of a run, with the last lines of their logs.

use berth_client::api::{RunView, StepState};
use berth_client::{Client, LogFrom, LogItem, LogQuery, LogStream, TaskFilter};
use futures_util::StreamExt;

use crate::view::task::{FailedTask, LastLines};

/// Maximum number of failed steps to show.
const STEPS_SHOWN: usize = 5;
/// Maximum number of failed tasks to show per step.
const TASKS_SHOWN: usize = 5;
/// Log lines to show per stream.
const LINES_SHOWN: u32 = 10;

/// Fetches the first few failed tasks of each step. Only the first gets a log tail, because the others
/// usually failed the same way. Read errors are ignored, since the run's result is already known.
pub(crate) async fn failed_tasks(client: &Client, run: &RunView) -> Vec<FailedTask> {
    let failed_steps = run.steps.iter().filter(|step| step.failed > 0 || step.state() == StepState::Failed);
    let mut failed_steps: Vec<_> = failed_steps.collect();
    // Tolerated failures come last, because they did not fail the run.
    failed_steps.sort_by_key(|step| step.tolerated);

    let mut failed = Vec::new();
    for step in failed_steps.into_iter().take(STEPS_SHOWN) {
        let filter = TaskFilter { task: Some(step.name.clone()), failed_only: true, ..TaskFilter::default() };
        let mut tasks = client.tasks(&run.id, filter).take(TASKS_SHOWN);

        let mut is_first = true;
        while let Some(Ok(task)) = tasks.next().await {
            let lines = if is_first && !task.attempts.is_empty() {
                let query = LogQuery { index: task.index, ..LogQuery::new(&run.id, &task.name) };
                Some(last_lines(client, &query).await)
            } else {
                None
            };
            failed.push(FailedTask { task, lines });
            is_first = false;
        }
    }
    failed
}

/// Reads the tail of both streams of the attempt that `query` selects.
pub(crate) async fn last_lines(client: &Client, query: &LogQuery) -> LastLines {
    LastLines {
        stdout: last_lines_of(client, query, LogStream::Stdout).await,
        stderr: last_lines_of(client, query, LogStream::Stderr).await,
    }
}

/// The tail of one of a task's streams, or `None` if it cannot be read.
async fn last_lines_of(client: &Client, query: &LogQuery, stream: LogStream) -> Option<Vec<String>> {
    let query = LogQuery { stream: Some(stream), from: LogFrom::TailLines(LINES_SHOWN), ..query.clone() };
    let mut chunks = client.logs(query);

    let mut text = Vec::new();
    while let Some(chunk) = chunks.next().await {
        if let LogItem::Data { bytes, .. } = chunk.ok()? {
            text.extend_from_slice(&bytes);
        }
    }
    Some(String::from_utf8_lossy(&text).lines().map(str::to_owned).collect())
}
