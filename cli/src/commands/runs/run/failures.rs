//! The failed tasks of a run, with the last lines of their logs.

use berth_client::api::{RunView, StepState, TaskView};
use berth_client::{Client, LogFrom, LogPiece, LogQuery, LogStream, TaskFilter};
use futures_util::StreamExt;

use crate::view::task::{FailedTask, LastLines};

/// The most steps of which failed tasks are shown.
const STEPS_SHOWN: usize = 5;
/// The most failed tasks that are shown of each step.
const TASKS_SHOWN: usize = 5;
/// The number of lines of each stream.
const LINES_SHOWN: u32 = 10;

/// The first tasks of each step that ran and failed. The first of each has its last lines, because the others
/// most often failed in the same way. Leaves out what cannot be read, because the run's result is already known.
pub(crate) async fn failed_tasks(client: &Client, run: &RunView) -> Vec<FailedTask> {
    let failed_steps = run.steps.iter().filter(|step| step.failed > 0 || step.state() == StepState::Failed);
    let mut failed = Vec::new();
    for step in failed_steps.take(STEPS_SHOWN) {
        let filter = TaskFilter { task: Some(step.name.clone()), failed_only: true, ..TaskFilter::default() };
        let mut tasks = client.tasks(&run.id, filter).take(TASKS_SHOWN);
        let mut is_first = true;
        while let Some(Ok(task)) = tasks.next().await {
            let lines = if is_first { Some(last_lines(client, run, &task).await) } else { None };
            failed.push(FailedTask { task, lines });
            is_first = false;
        }
    }
    failed
}

async fn last_lines(client: &Client, run: &RunView, task: &TaskView) -> LastLines {
    LastLines {
        stdout: last_lines_of(client, run, task, LogStream::Stdout).await,
        stderr: last_lines_of(client, run, task, LogStream::Stderr).await,
    }
}

/// The last lines of a stream of a task; `None` if they cannot be read.
async fn last_lines_of(
    client: &Client,
    run: &RunView,
    task: &TaskView,
    stream: LogStream,
) -> Option<Vec<String>> {
    let query = LogQuery {
        index: task.index,
        stream: Some(stream),
        from: LogFrom::TailLines(LINES_SHOWN),
        ..LogQuery::of(&run.id, &task.name)
    };
    let mut pieces = client.logs(query);
    let mut text = Vec::new();
    while let Some(piece) = pieces.next().await {
        if let LogPiece::Data { bytes, .. } = piece.ok()? {
            text.extend_from_slice(&bytes);
        }
    }
    Some(String::from_utf8_lossy(&text).lines().map(str::to_owned).collect())
}
